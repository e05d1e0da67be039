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

/// Compares our run with Docker's runs, and checks in which outcomes ours is worse.
///
/// A run is a list of events, each with its second, its [`Kind`] and its details. For example,
/// "9 up web.1#2" means that the second container of `web.1` became healthy after 9 s, and
/// "9 > drain n1" is an operator's command. In the empty run, `web` just keeps serving.
#[track_caller]
fn assert_failures(docker: &[&str], ours: &str, expected: &[&str]) {
    let failures = Vec::from_iter(example(docker, ours).failures());
    assert_eq!(failures, expected, "{ours}");
}

/// Returns a run in which `web` exits at second 10, and is up again on `host` at second `at`.
fn restart(at: u32, host: &str) -> String {
    format!("10 exit web.1#1; {at} start web.1#2 {host} v1+mount:d; {at} up web.1#2")
}

#[test]
fn outage_fails_a_story_only_beyond_the_tolerance() {
    // An outage may exceed Docker's by 3 s. Docker has none here.
    assert_failures(&[""], &restart(13, "n1"), &[]);
    assert_failures(&[""], &restart(14, "n1"), &["web:below-scale"]);

    // It may also exceed Docker's worst by a fifth, which is 6 s of these 30 s.
    let slow = restart(40, "n1");
    assert_failures(&["", &slow], &restart(46, "n1"), &[]);
    assert_failures(&[&slow], &restart(47, "n1"), &["web:below-scale"]);

    // The service `a` needs `web`, so it counts as down for as long as `web` is.
    let site = "1 service a 1 -; 1 start a.1#9 n2 v1+needs:web; 1 up a.1#9";
    let ours = format!("{site}; {}", restart(14, "n1"));
    assert_failures(&[site], &ours, &["a:below-scale", "web:below-scale"]);
}

#[test]
fn each_kind_of_harm_fails_a_story() {
    // An update never ends.
    assert_failures(&[""], "9 service web 1 updating", &["web:update-hangs"]);

    // A second container starts on the volume `d` while the first still runs.
    assert_failures(&[""], "9 start web.1#2 n1 v1+mount:d", &["web:two-writers"]);

    // A container serves on after its service was removed.
    assert_failures(&[""], "9 > remove web", &["web:surplus"]);

    // The request in line 4 of the story fails, with the error "no".
    assert_failures(&[""], "9 refused 4 no", &["line4:refused"]);

    // A container starts with the secret `k`, which has been removed.
    let ours = "9 > discard k; 9 start a.1#2 n1 v1+secret:k";
    assert_failures(&[""], ours, &["a:removed-secret"]);

    // A container serves on the port of `web`. It is also surplus, because no service `a` exists.
    let ours = "9 start a.1#2 n1 v1 :80; 9 up a.1#2";
    let expected = ["a:shared-address", "a:surplus", "web:shared-address"];
    assert_failures(&[""], ours, &expected);

    // Only Docker rolls out the requested revision.
    let docker = "9 asked web v2; 9 exit web.1#1; 9 start web.1#2 n1 v2; 9 up web.1#2";
    assert_failures(&[docker], "9 asked web v2", &["web:old-release"]);

    // Only Docker stops the container on a removed node.
    let docker = "9 > remove-node n1; 9 exit web.1#1";
    assert_failures(&[docker], "9 > remove-node n1", &["web:left-behind"]);

    // A script runs a command in a container that still has the old revision.
    let ours = "9 asked web v2; 10 exec web";
    assert_failures(&["9 asked web v2"], ours, &["web:stale-exec"]);
}

/// Docker restarts `web` on another host, without its volume. We wait for the host that has the
/// data, and the exception "waits-for-data" excuses that outage.
#[test]
fn waiting_for_data_is_excused_only_while_its_host_is_away() {
    // There is no excuse if the host has never been away.
    let moved = restart(10, "n2");
    assert_failures(&[&moved], &restart(30, "n1"), &["web:below-scale"]);

    // A drain of the host excuses the outage, but not that our container is slow to stop.
    let docker = format!("9 > drain n1; {moved}");
    assert_failures(
        &[&docker],
        "9 > drain n1; 20 exit web.1#1",
        &["web:slow-drain"],
    );

    // Nor does it excuse a replica that never comes back after the host has.
    let ours = "9 > drain n1; 9 exit web.1#1; 20 > activate n1";
    assert_failures(&[&docker], ours, &["web:below-scale", "web:old-release"]);

    // The host returns at second 20. The excuse still holds 5 s later, but not 15 s later.
    let returns_at = |at: u32| {
        format!(
            "9 > drain n1; 10 exit web.1#1; 20 > activate n1; \
             {at} start web.1#2 n1 v1+mount:d; {at} up web.1#2"
        )
    };
    let docker = format!("9 > drain n1; {moved}; 20 > activate n1");
    assert_failures(&[&docker], &returns_at(25), &[]);
    assert_failures(&[&docker], &returns_at(35), &["web:below-scale"]);
}

/// The two runs may drain different hosts, so that only ours has to move `web`.
#[test]
fn drain_that_hits_only_our_run_excuses_one_stop() {
    // Our container stops 5 s after the drain.
    let ours = format!("5 > drain n1; {}", restart(10, "n2"));
    assert_failures(&["5 > drain n2"], &ours, &[]);

    // Our container never stops.
    assert_failures(&["9 > drain n2"], "9 > drain n1", &["web:slow-drain"]);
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
