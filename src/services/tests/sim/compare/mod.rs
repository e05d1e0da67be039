//! The comparison with Docker's manager: in no story may a user get a worse result from ours.
//!
//! The simulation's oracle checks the rules that we have thought of, so it cannot find a wrong rule.
//! Docker's manager can. A [`story`] is a script that uses only Docker's features. The [`player`]
//! runs it on the simulation's hosts, and their containers make a [`timeline`]. Docker's side runs
//! in [`real_time`] and is recorded in [`files`]; ours runs in virtual time. The [`verdict`] compares
//! the [`outcomes`] of both, not their steps. Real [`engines`] can take the place of the hosts.
//!
//! | Variable | Effect |
//! |---|---|
//! | `SWARM_TEST_SEED=7,20..30` | selects these stories |
//! | `SWARM_TEST_PRINT=1` | prints the timelines of every story |
//! | `SWARM_TEST_STORIES=MODE` | runs Docker; see [`Mode`]. The `make` targets `…-stories` set it |
//! | `SWARM_TEST_JOBS=N` | runs this many stories at once |

mod client;
mod engines;
mod files;
mod outcomes;
mod player;
mod real_time;
mod story;
mod timeline;
mod verdict;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::env;

use anyhow::{Result, anyhow, bail, ensure};
use parking_lot::Mutex;
use strum_macros::EnumString;

use super::random::{parse_seeds, shrink};
use crate::testutil::scale::short_or_full;
use files::Recordings;
use real_time::{Program, WorkerKind};
use story::{Grammar, Story};
use timeline::{Timeline, side_by_side};
use verdict::{Judgement, Verdict};

/// The seeds below this must be recorded.
const STORIES: u64 = 500;
/// `make test` compares the seeds below this, and every story that has ever failed.
const SHORT_STORIES: u64 = 100;
/// The number of stories that [`Mode::Try`] draws.
const FRESH_STORIES: u64 = 100;
/// Docker's runs vary, so a story fails only if we are worse than this many. If a tie between two
/// hosts decides an outcome, Docker wins it three times in one story of 8, and six times in one of 64.
const RUNS_TO_BLAME: usize = 6;

#[derive(Clone, Copy, PartialEq, EnumString)]
#[strum(serialize_all = "lowercase")]
enum Mode {
    /// Compares with the recordings. This is the default, and needs no Engine.
    Compare,
    /// Records the runs that are missing or outdated.
    Record,
    /// Runs fresh seeds on both managers, and records nothing.
    Try,
    /// Removes from failing stories what they do not need in order to fail.
    Shrink,
    /// Checks that real Engines as workers give the same verdict as the model hosts.
    Verify,
}

struct Comparison {
    grammar: Grammar,
    recordings: Mutex<Recordings>,
    known_failures: BTreeMap<u64, BTreeSet<String>>,
    /// The number of stories that have an outcome with each judgement.
    tally: Mutex<BTreeMap<Judgement, usize>>,
}

/// Plays a story in virtual time. Only one does at once, lest it delay the runs in real time.
fn simulate(story: &Story) -> Result<Timeline> {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    player::simulate(story)
}

/// Adds runs of Docker's manager until the story passes, or has enough runs to fail.
fn complete_runs(
    story: &Story,
    runs: &mut Vec<Timeline>,
    ours: &Timeline,
    kind: WorkerKind,
) -> Result<()> {
    // The number of runs after each round. Those of one round run at once.
    let totals = match kind {
        WorkerKind::Model => [1, 3, RUNS_TO_BLAME],
        WorkerKind::Engine => [1, 2, 3],
    };
    for total in totals {
        if !runs.is_empty() && Verdict::of(story, runs, ours).failures().is_empty() {
            break;
        }
        let run = || real_time::run(story, Program::Docker, kind);
        std::thread::scope(|scope| {
            for thread in Vec::from_iter((runs.len()..total).map(|_| scope.spawn(run))) {
                runs.push(thread.join().expect("a run catches its panics")?);
            }
            anyhow::Ok(())
        })?;
    }
    Ok(())
}

impl Comparison {
    fn recorded_runs(&self, seed: u64, story: &Story) -> Result<Vec<Timeline>> {
        let recordings = self.recordings.lock();
        Ok(recordings
            .runs(seed, story)
            .map_err(|it| anyhow!(it))?
            .to_vec())
    }

    fn default_seeds(&self, mode: Mode) -> BTreeSet<u64> {
        let mut seeds = BTreeSet::from_iter(0..STORIES);
        seeds.extend(self.recordings.lock().seeds());
        seeds.extend(self.known_failures.keys());
        match mode {
            // An outdated story stays, so that it fails.
            Mode::Compare => seeds.retain(|&seed| {
                let runs = self.recorded_runs(seed, &self.grammar.generate(seed));
                seed < short_or_full(SHORT_STORIES, u64::MAX)
                    || self.known_failures.contains_key(&seed)
                    || runs.is_err()
            }),
            Mode::Record => {}
            Mode::Try => {
                let first = rand::random_range(10_000..1_000_000_000);
                seeds = (first..first + FRESH_STORIES).collect();
            }
            Mode::Shrink | Mode::Verify => panic!("select the stories with SEEDS"),
        }
        seeds
    }

    fn run(&self, mode: Mode, seed: u64) -> Result<()> {
        let story = &self.grammar.generate(seed);
        let recorded = self.recorded_runs(seed, story);
        let mut runs = match mode {
            Mode::Record | Mode::Try => recorded.unwrap_or_default(),
            _ => recorded?,
        };
        let mut ours = simulate(story)?;
        let mut expected = self.known_failures.get(&seed).cloned().unwrap_or_default();
        if matches!(mode, Mode::Record | Mode::Try) {
            let count = runs.len();
            let result = complete_runs(story, &mut runs, &ours, WorkerKind::Model);
            if mode == Mode::Record && runs.len() > count {
                let mut recordings = self.recordings.lock();
                recordings.insert(seed, story.clone(), runs.clone());
                recordings.save();
                println!("recorded story {seed}");
            }
            result?;
        }
        let verdict = Verdict::of(story, &runs, &ours);
        let failures = verdict.failures();
        if !failures.is_empty() && runs.len() < RUNS_TO_BLAME {
            print_story(seed, story, &runs, &ours);
            bail!(
                "{failures:?} are worse than with Docker; to see if Docker varies, run {}",
                files::command(seed)
            );
        }
        match mode {
            Mode::Compare | Mode::Record | Mode::Try => {}
            Mode::Shrink => return print_shrunk(seed, story, &verdict),
            Mode::Verify => {
                expected = failures;
                ours = real_time::run(story, Program::Swarmd, WorkerKind::Engine)?;
                runs.clear();
                complete_runs(story, &mut runs, &ours, WorkerKind::Engine)?;
            }
        }
        self.judge(seed, story, &runs, &ours, &expected)
    }

    /// Fails unless exactly the `expected` outcomes are worse than Docker's.
    fn judge(
        &self,
        seed: u64,
        story: &Story,
        runs: &[Timeline],
        ours: &Timeline,
        expected: &BTreeSet<String>,
    ) -> Result<()> {
        let verdict = Verdict::of(story, runs, ours);
        for judgement in BTreeSet::from_iter(verdict.0.iter().map(|it| it.judgement)) {
            *self.tally.lock().entry(judgement).or_default() += 1;
        }
        let failures = verdict.failures();
        if failures != *expected || env::var_os("SWARM_TEST_PRINT").is_some() {
            print_story(seed, story, runs, ours);
        }
        let (new, fixed) = (&failures - expected, expected - &failures);
        ensure!(
            new.is_empty() && fixed.is_empty(),
            "fails newly in {new:?}, and no longer in {fixed:?}; \
             its line in known-failures.txt would be `{seed} {}`",
            Vec::from_iter(failures).join(" ")
        );
        Ok(())
    }
}

fn print_story(seed: u64, story: &Story, docker: &[Timeline], ours: &Timeline) {
    let verdict = Verdict::of(story, docker, ours);
    let timelines = side_by_side(&docker[0], ours);
    println!("Story {seed}: {}\n{verdict}{timelines}", story.line());
}

fn print_shrunk(seed: u64, story: &Story, verdict: &Verdict) -> Result<()> {
    let failures = verdict.failures();
    ensure!(!failures.is_empty(), "it does not fail");
    let shrunk = shrink(story.0.clone(), |commands| {
        let story = &Story(commands.to_vec());
        let Ok(ours) = simulate(story) else {
            return false;
        };
        let mut runs = Vec::new();
        let fails = complete_runs(story, &mut runs, &ours, WorkerKind::Model).is_ok()
            && !Verdict::of(story, &runs, &ours)
                .failures()
                .is_disjoint(&failures);
        if fails {
            println!("story {seed} still fails as: {}", story.line());
        }
        fails
    });
    println!("story {seed} shrinks to: {}", Story(shrunk).line());
    Ok(())
}

mod counted {
    use super::*;

    #[test]
    fn no_story_is_worse_than_with_docker() {
        let mode: Mode =
            env::var("SWARM_TEST_STORIES").map_or(Mode::Compare, |it| it.parse().expect("a mode"));
        let jobs: usize =
            env::var("SWARM_TEST_JOBS").map_or(1, |it| it.parse().expect("a number of jobs"));
        let comparison = Comparison {
            grammar: Grammar::load(),
            recordings: Mutex::new(Recordings::load()),
            known_failures: files::known_failures(),
            tally: Mutex::default(),
        };
        let seeds: BTreeSet<u64> = match env::var("SWARM_TEST_SEED") {
            Ok(list) => list.split(',').flat_map(parse_seeds).collect(),
            Err(_) => comparison.default_seeds(mode),
        };
        let (count, seeds, errors) = (seeds.len(), Mutex::new(seeds), Mutex::new(Vec::new()));
        let next_seed = || seeds.lock().pop_first();
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| {
                    while let Some(seed) = next_seed() {
                        if let Err(error) = comparison.run(mode, seed) {
                            errors.lock().push(format!("[{seed}] {error:#}"));
                        }
                    }
                });
            }
        });
        println!("{count} stories: {:?}", comparison.tally.lock());
        let errors = errors.into_inner();
        assert!(errors.is_empty(), "\n{}", errors.join("\n"));
    }
}
