//! The layout of a plan as text. The manager has worded its phrases.

use swarm_manager::api::admin::{PlanReport, PlanVerb, QuorumPlan, ServicePlan};
use swarm_manager::cli::output::sanitize;

/// Renders what the action would do.
pub fn effects(report: &PlanReport) -> String {
    let name_lengths = report.services.iter().map(|service| service.name.len());
    let name_width = name_lengths.max().unwrap_or(0);

    let mut lines = Vec::new();
    for service in &report.services {
        lines.extend(service_lines(service, name_width));
    }
    for object in &report.objects {
        let sign = sign(object.verb());
        lines.push(format!("{sign} {} {}", object.kind, object.name));
    }

    if let Some(quorum) = &report.quorum {
        lines.push(quorum_line(quorum));
    }
    for warning in &report.warnings {
        lines.push(format!("! {warning}"));
    }
    if !report.refusal.is_empty() {
        lines.push(format!("! The command would fail: {}", report.refusal));
    }
    join(&lines)
}

/// Renders what was wrong before the action, and what the plan assumes.
pub fn caveats(report: &PlanReport) -> String {
    let mut lines = Vec::new();
    if !report.existing_problems.is_empty() {
        lines.push("Already wrong:".to_owned());
    }
    for problem in &report.existing_problems {
        lines.push(format!("  {problem}"));
    }

    if !report.assumptions.is_empty() {
        lines.push(format!("Assumed: {}.", report.assumptions.join(", ")));
    }
    join(&lines)
}

/// Counts the services of a deploy. A service counts as updated if its tasks change although its spec
/// does not, as when a job runs again or a paused update goes on.
pub fn deploy_summary(report: &PlanReport) -> String {
    let count = |verb| {
        report
            .services
            .iter()
            .filter(|service| service.verb() == verb)
            .count()
    };
    format!(
        "{} to create, {} to update, {} to remove, {} unchanged",
        count(PlanVerb::Create),
        count(PlanVerb::Update) + count(PlanVerb::Keep),
        count(PlanVerb::Remove),
        report.unchanged_services
    )
}

/// Counts the replicas that a drain or a loss affects.
pub fn node_summary(report: &PlanReport) -> String {
    let moved: u64 = report.services.iter().map(|service| service.moved).sum();
    let groups = report.services.iter().flat_map(|service| &service.unplaced);
    let unplaced: u64 = groups.map(|group| group.replicas).sum();
    format!("{moved} to move, {unplaced} without a place")
}

/// Returns a line each for the service's changes, its effects and every warning. The first of them
/// begins with the service's name.
fn service_lines(service: &ServicePlan, name_width: usize) -> Vec<String> {
    let mut details = Vec::new();
    for phrases in [&service.changes, &service.effects] {
        if !phrases.is_empty() {
            details.push(phrases.join("; "));
        }
    }

    let mut details = details.into_iter();
    let first = details.next().unwrap_or_default();
    let sign = sign(service.verb());
    let mut lines = vec![format!("{sign} {:name_width$}  {first}", service.name)];

    let indent = " ".repeat(name_width + 2);
    for detail in details {
        lines.push(format!("{indent}  {detail}"));
    }
    for warning in &service.warnings {
        lines.push(format!("{indent}! {warning}"));
    }
    lines
}

fn sign(verb: PlanVerb) -> char {
    match verb {
        PlanVerb::Keep => ' ',
        PlanVerb::Create => '+',
        PlanVerb::Update => '~',
        PlanVerb::Remove => '-',
    }
}

fn quorum_line(quorum: &QuorumPlan) -> String {
    let counts = format!(
        "{} of {} left, {} needed",
        quorum.remaining, quorum.managers, quorum.needed
    );
    if quorum.is_kept {
        format!("The managers keep their quorum: {counts}.")
    } else {
        format!("! The managers lose their quorum: {counts}. No task is replaced.")
    }
}

fn join(lines: &[String]) -> String {
    let mut text = String::new();
    for line in lines {
        text.push_str(sanitize(line).trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The phrases are those of the simulation's script `plan_readme`.
    #[test]
    fn readme_shows_what_is_printed() {
        let service = |name: &str, verb: PlanVerb| ServicePlan {
            name: name.into(),
            verb: verb.into(),
            ..Default::default()
        };
        let db = ServicePlan {
            changes: vec!["image postgres:17.5 -> postgres:17.6".into()],
            effects: vec!["down for one restart".into()],
            ..service("shop_db", PlanVerb::Update)
        };
        let mailer = ServicePlan {
            warnings: vec!["its data stays in shop_spool on n2".into()],
            ..service("shop_mailer", PlanVerb::Remove)
        };
        let search = ServicePlan {
            effects: vec!["2 replicas".into()],
            ..service("shop_search", PlanVerb::Create)
        };
        let web = ServicePlan {
            changes: vec!["image shop:41 -> shop:42".into()],
            effects: vec![
                "3 replicas are replaced".into(),
                "at least 2 serve throughout".into(),
            ],
            ..service("shop_web", PlanVerb::Update)
        };
        let report = PlanReport {
            services: vec![db, mailer, search, web],
            unchanged_services: 1,
            ..Default::default()
        };
        let readme = std::fs::read_to_string("README.md").unwrap();
        for text in [effects(&report), deploy_summary(&report)] {
            assert!(readme.contains(&text), "the README lacks:\n{text}");
        }
    }

    #[test]
    fn services_are_aligned_and_free_of_control_characters() {
        let db = ServicePlan {
            name: "shop_db".into(),
            verb: PlanVerb::Update.into(),
            changes: vec!["image db:1 -> db:2".into(), "label a\u{1b}\nb".into()],
            effects: vec!["down for one restart".into()],
            warnings: vec!["starts with a new volume".into()],
            ..Default::default()
        };
        let mailer = ServicePlan {
            name: "shop_mailer".into(),
            verb: PlanVerb::Remove.into(),
            ..Default::default()
        };
        let report = PlanReport {
            services: vec![db, mailer],
            unchanged_services: 4,
            refusal: "port 80 is in use".into(),
            ..Default::default()
        };
        assert_eq!(
            effects(&report),
            "\
~ shop_db      image db:1 -> db:2; label a  b
               down for one restart
             ! starts with a new volume
- shop_mailer
! The command would fail: port 80 is in use
"
        );
        assert_eq!(
            deploy_summary(&report),
            "0 to create, 1 to update, 1 to remove, 4 unchanged"
        );
    }
}
