//! The comparison of our outcomes with Docker's. Wins and losses follow the same rule.

use std::collections::BTreeSet;
use std::fmt;

use super::exceptions::Excuse;
use super::outcomes::{Measure, Outcome, Outcomes, Run};
use super::story::Story;
use super::timeline::{Kind, Timeline};

#[derive(Debug, PartialEq)]
enum Judgement {
    Worse,
    /// Worse, but only for the reasons of the exceptions with these names.
    Excused(BTreeSet<&'static str>),
    Better,
}

/// An outcome in which our run differs from all of Docker's.
struct Difference {
    judgement: Judgement,
    /// Such as `web:below-scale`.
    outcome: String,
    /// Our value and Docker's, for each of its runs.
    values: Vec<(f64, f64)>,
}

/// The result of a whole story. An excused loss does not fail the test, but is a loss here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rating {
    Better,
    Equal,
    Worse,
    /// Better in one outcome, and worse in another.
    Mixed,
}

pub(super) struct Verdict(Vec<Difference>);

impl Verdict {
    /// Compares our run with those of Docker, of which there must be at least one.
    pub(super) fn of(story: &Story, docker: &[Timeline], ours: &Timeline) -> Verdict {
        let hosts = story.host_names();
        let ours = Run::new(ours, &hosts);
        let docker = Vec::from_iter(docker.iter().map(|it| Run::new(it, &hosts)));
        let pairs = Vec::from_iter(docker.iter().map(|run| Outcomes::of_both(&ours, run)));
        let outcomes: BTreeSet<&Outcome> = pairs
            .iter()
            .flatten()
            .flat_map(|it| it.values.keys())
            .collect();
        let mut differences = Vec::new();
        for outcome in outcomes {
            if let Some(judgement) = judge(outcome, story, &pairs) {
                let values = pairs
                    .iter()
                    .map(|[own, other]| (own.get(outcome), other.get(outcome)));
                differences.push(Difference {
                    judgement,
                    outcome: format!("{}:{}", outcome.0, outcome.1),
                    values: values.collect(),
                });
            }
        }
        Verdict(differences)
    }

    pub(super) fn rating(&self) -> Rating {
        let wins = self.0.iter().any(|it| it.judgement == Judgement::Better);
        let loses = self.0.iter().any(|it| it.judgement != Judgement::Better);
        match (wins, loses) {
            (true, false) => Rating::Better,
            (false, false) => Rating::Equal,
            (false, true) => Rating::Worse,
            (true, true) => Rating::Mixed,
        }
    }

    pub(super) fn needs_exception(&self) -> bool {
        self.0
            .iter()
            .any(|it| matches!(it.judgement, Judgement::Excused(_)))
    }

    /// Returns the outcomes that fail the story unless they are known.
    pub(super) fn failures(&self) -> BTreeSet<String> {
        let worse = self.0.iter().filter(|it| it.judgement == Judgement::Worse);
        worse.map(|it| it.outcome.clone()).collect()
    }
}

/// Judges one outcome. Each pair has our outcomes, and those of one of Docker's runs.
fn judge(outcome: &Outcome, story: &Story, pairs: &[[Outcomes<'_>; 2]]) -> Option<Judgement> {
    if pairs
        .iter()
        .all(|[ours, docker]| docker.loses_to(ours, outcome, 0.0))
    {
        // A drain by `swarmctl` is measured only from the end of that command, so it would always win.
        let [ours, _] = &pairs[0];
        let uses_swarmctl = ours.run.timeline.events(Kind::Swarmctl).next().is_some();
        if outcome.1 == Measure::SlowDrain && uses_swarmctl {
            return None;
        }
        return Some(Judgement::Better);
    }
    if !pairs
        .iter()
        .all(|[ours, docker]| ours.loses_to(docker, outcome, 0.0))
    {
        return None;
    }
    // As with any loss, the part that no exception explains must be worse than in every run.
    for [ours, docker] in pairs {
        let excuse = Excuse::of(outcome, story, ours, docker);
        if !ours.loses_to(docker, outcome, excuse.amount) {
            return Some(Judgement::Excused(excuse.exceptions));
        }
    }
    Some(Judgement::Worse)
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Difference {
            judgement,
            outcome,
            values,
        } in &self.0
        {
            let (ours, docker): (Vec<f64>, Vec<f64>) = values.iter().copied().unzip();
            writeln!(
                f,
                "{judgement:?}: {outcome} is {:.1}, and with Docker {docker:.1?}",
                ours[0]
            )?;
        }
        Ok(())
    }
}

/// Compares runs that begin with one replica of `web` on `n1`, and then have these events.
fn example(docker: &[&str], ours: &str) -> Verdict {
    let run = |events: &str| {
        let text = format!(
            "0 asked web v1+mount:d; 0 service web 1 -; 0 start web.1#1 n1 v1+mount:d :80; \
             0 up web.1#1; {events}; 60 end story"
        );
        Timeline::parse(&Story::parse(&text).0).unwrap()
    };
    let docker = Vec::from_iter(docker.iter().map(|it| run(it)));
    Verdict::of(&Story::parse("cluster hosts=2"), &docker, &run(ours))
}

#[test]
fn each_kind_of_harm_fails_a_story() {
    // Compares our run with Docker's runs, and checks in which outcomes ours is worse. A run is a
    // list of events, each with its second, its `timeline::Kind` and its details. For example, "9
    // up web.1#2" means that the second container of `web.1` became healthy after 9 s.
    let check = |docker: &[&str], ours: &str, expected: &[&str]| {
        assert_eq!(
            Vec::from_iter(example(docker, ours).failures()),
            expected,
            "{ours}"
        );
    };

    // Returns a run in which `web` exits at second 10, and is up again on `host` at second `at`.
    let restart = |at: u32, host: &str| {
        format!("10 exit web.1#1; {at} start web.1#2 {host} v1+mount:d; {at} up web.1#2")
    };

    // An outage may exceed Docker's worst by 3 seconds or by a fifth, whichever is more.
    check(&[""], &restart(13, "n1"), &[]);
    check(&[""], &restart(14, "n1"), &["web:below-scale"]);
    check(&["", &restart(40, "n1")], &restart(46, "n1"), &[]);
    check(
        &[&restart(40, "n1")],
        &restart(47, "n1"),
        &["web:below-scale"],
    );

    // Each other harm fails under its own name.
    check(&[""], "9 service web 1 updating", &["web:update-hangs"]);
    check(&[""], "9 start web.1#2 n1 v1+mount:d", &["web:two-writers"]);
    check(&[""], "9 > remove web", &["web:surplus"]);
    check(&[""], "9 refused 4 no", &["line4:refused"]);
    check(
        &[""],
        "9 > discard k; 9 start a.1#2 n1 v1+secret:k",
        &["a:removed-secret"],
    );
    check(
        &[""],
        "9 start a.1#2 n1 v1 :80; 9 up a.1#2",
        &["a:shared-address", "a:surplus", "web:shared-address"],
    );
    check(
        &["9 asked web v2; 9 exit web.1#1; 9 start web.1#2 n1 v2; 9 up web.1#2"],
        "9 asked web v2",
        &["web:old-release"],
    );
    check(
        &["9 > remove-node n1; 9 exit web.1#1"],
        "9 > remove-node n1",
        &["web:left-behind"],
    );
    check(
        &["9 asked web v2"],
        "9 asked web v2; 10 exec web",
        &["web:stale-exec"],
    );

    // A service is also down while one that it needs is.
    let site = "1 service a 1 -; 1 start a.1#9 n2 v1+needs:web; 1 up a.1#9";
    check(
        &[site],
        &format!("{site}; {}", restart(14, "n1")),
        &["a:below-scale", "web:below-scale"],
    );

    // The exception "waits-for-data" needs a lost host, and does not excuse the service's other
    // outcomes.
    let moved = restart(10, "n2");
    check(&[&moved], &restart(30, "n1"), &["web:below-scale"]);
    check(
        &[&format!("9 > drain n1; {moved}")],
        "9 > drain n1; 20 exit web.1#1",
        &["web:slow-drain"],
    );
    check(
        &[&format!("9 > drain n1; {moved}")],
        "9 > drain n1; 9 exit web.1#1; 20 > activate n1",
        &["web:below-scale", "web:old-release"],
    );

    // That exception ends soon after the host has returned: 5 s later it still holds, but not 15 s.
    let returns_at = |at: u32| {
        format!(
            "9 > drain n1; 10 exit web.1#1; 20 > activate n1; \
                 {at} start web.1#2 n1 v1+mount:d; {at} up web.1#2"
        )
    };
    let docker = format!("9 > drain n1; {moved}; 20 > activate n1");
    check(&[&docker], &returns_at(25), &[]);
    check(&[&docker], &returns_at(35), &["web:below-scale"]);

    // The drain has missed the service in Docker's run. That excuses one stop, and no more.
    check(&["5 > drain n2"], &format!("5 > drain n1; {moved}"), &[]);
    check(&["9 > drain n2"], "9 > drain n1", &["web:slow-drain"]);
}

#[test]
fn both_managers_get_the_same_allowances() {
    let outage = "10 exit web.1#1; 30 start web.1#2 n1 v1+mount:d; 30 up web.1#2";
    let update = |at: u32| {
        format!("9 asked web v2; {at} exit web.1#1; {at} start web.1#2 n1 v2; {at} up web.1#2")
    };
    let ratings = |a: &str, b: &str| [example(&[b], a).rating(), example(&[a], b).rating()];
    assert_eq!(ratings("", outage), [Rating::Better, Rating::Worse]);
    assert_eq!(ratings("9 refused 4 no", outage), [Rating::Mixed; 2]);

    // A lost host that has hit only one side.
    assert_eq!(
        ratings(
            "9 > unplug n2; 9 > plug-in n2",
            &format!("9 > unplug n1; 9 > plug-in n1; {outage}")
        ),
        [Rating::Equal; 2]
    );

    // An end state that one side has reached only at the last moment.
    assert_eq!(ratings(&update(58), "9 asked web v2"), [Rating::Equal; 2]);
    assert_eq!(
        ratings(&update(50), "9 asked web v2"),
        [Rating::Better, Rating::Worse]
    );

    // The same drain, with a command that waits for it.
    let guide = "9 > drain n1; 9 swarmctl begins; 15 exit web.1#1; 15 swarmctl ends";
    assert_eq!(
        example(&["9 > drain n1; 15 exit web.1#1"], guide).rating(),
        Rating::Equal
    );

    // One run of Docker that is like ours cancels a win as well as a loss.
    assert_eq!(example(&[outage, ""], "").rating(), Rating::Equal);
    assert_eq!(example(&[outage, ""], outage).rating(), Rating::Equal);
}
