//! The comparison with Docker's manager: in no story may a user get a worse result from ours.
//!
//! The simulation's oracle checks the rules that we have thought of, so it cannot find a wrong rule.
//! Docker's manager can. A [`story`] is a script that uses only Docker's features. The [`player`]
//! runs it on the simulation's hosts, and their containers make a [`timeline`]. Docker's side runs
//! in [`real_time`] and is recorded in [`files`]; ours runs in virtual time. The [`verdict`] compares
//! the [`outcomes`] of both, not their steps, and [`exceptions`] excuse the intended losses. Real
//! [`engines`] can take the place of the hosts.
//!
//! | Variable | Effect |
//! |---|---|
//! | `SWARM_TEST_SEED=7,20..30` | selects these stories |
//! | `SWARM_TEST_PRINT=1` | prints the timelines of every story |
//! | `SWARM_TEST_STORIES=MODE` | runs Docker; see [`Mode`]. The `make` targets `…-stories` set it |
//! | `SWARM_TEST_JOBS=N` | runs this many stories at once |
//! | `SWARM_TEST_RUNS=N` | asks for this many runs of Docker instead of [`RUNS_TO_DECIDE`] |

mod client;
mod engines;
mod exceptions;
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
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use parking_lot::Mutex;
use strum_macros::EnumString;

use super::random::{parse_seeds, shrink};
use crate::testutil::scale::{is_quick, seed_count};
use files::{Known, Recordings};
use player::Commands;
use real_time::{Program, WorkerKind};
use story::{FIRST_STACK_SEED, Grammar, Story};
use timeline::{Timeline, side_by_side};
use verdict::{Rating, Verdict};

/// `make test-integration` compares this many stories of each kind, and those that have been fixed
/// or excused.
const SHORT_STORIES: u64 = 20;
/// The number of stories of each kind that [`Mode::Try`] draws.
const FRESH_STORIES: u64 = 50;
/// Docker's runs vary, so a win or a loss must hold against this many. If a tie between two hosts
/// decides an outcome, Docker wins it three times in one story of 8, and six times in one of 64.
const RUNS_TO_DECIDE: usize = 6;
/// The least time between two writes of the recordings, each of which replaces the whole file.
const SAVE_INTERVAL: Duration = Duration::from_secs(20);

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
    /// Compares the recordings with the programs on `PATH` in real time, such as an older version.
    Replay,
}

/// Our timelines of one story. A patch day has two.
type Plays = BTreeMap<Commands, Timeline>;

/// The numbers of stories.
#[derive(Default)]
struct Tally {
    ratings: BTreeMap<Rating, usize>,
    /// Those of the worse and mixed stories that have a loss which no exception explains.
    unexcused: usize,
    /// The stories that have no rating, because they differ from Docker in too few runs to tell.
    undecided: usize,
}

struct Comparison {
    grammar: Grammar,
    recordings: Mutex<Recordings>,
    saved_at: Mutex<Instant>,
    known: BTreeMap<u64, Known>,
    runs_to_decide: usize,
    tallies: Mutex<BTreeMap<Commands, Tally>>,
}

/// Plays a story on our manager with each set of commands that it has.
fn play_each(story: &Story, play: impl Fn(Commands) -> Result<Timeline>) -> Result<Plays> {
    let mut plays = Plays::from([(Commands::Docker, play(Commands::Docker)?)]);
    if story.has_patch_day() {
        plays.insert(Commands::Guide, play(Commands::Guide)?);
    }
    Ok(plays)
}

/// Plays a story in virtual time. Only one does at once, lest it delay the runs in real time.
fn simulate(story: &Story) -> Result<Plays> {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    play_each(story, |commands| player::simulate(story, commands))
}

fn play_in_real_time(story: &Story, kind: WorkerKind) -> Result<Plays> {
    play_each(story, |commands| {
        real_time::run(story, Program::Swarmd(commands), kind)
    })
}

fn verdicts(story: &Story, docker: &[Timeline], ours: &Plays) -> BTreeMap<Commands, Verdict> {
    ours.iter()
        .map(|(commands, run)| (*commands, Verdict::of(story, docker, run)))
        .collect()
}

/// Returns the losses that no exception explains. Those with the guide's commands begin with `guide:`.
fn failures(verdicts: &BTreeMap<Commands, Verdict>) -> BTreeSet<String> {
    let mut failures = BTreeSet::new();
    for (commands, verdict) in verdicts {
        let prefix = match commands {
            Commands::Docker => "",
            Commands::Guide => "guide:",
        };
        failures.extend(verdict.failures().iter().map(|it| format!("{prefix}{it}")));
    }
    failures
}

/// Adds runs of Docker's manager, all at once, until there are `total`.
fn add_runs(story: &Story, runs: &mut Vec<Timeline>, total: usize, kind: WorkerKind) -> Result<()> {
    let run = || real_time::run(story, Program::Docker, kind);
    std::thread::scope(|scope| {
        for thread in Vec::from_iter((runs.len()..total).map(|_| scope.spawn(run))) {
            runs.push(thread.join().expect("a run catches its panics")?);
        }
        Ok(())
    })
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
        let mut seeds = BTreeSet::from_iter(self.recordings.lock().seeds());
        seeds.extend(self.known.keys());
        let is_among_first =
            |seed: u64| seed % FIRST_STACK_SEED < seed_count(SHORT_STORIES, u64::MAX);

        match mode {
            Mode::Compare if is_quick() => seeds.retain(|&seed| is_among_first(seed)),
            // An outdated story stays, so that it fails.
            Mode::Compare => seeds.retain(|&seed| {
                is_among_first(seed)
                    || self
                        .known
                        .get(&seed)
                        .is_some_and(|it| it.is_fixed || it.is_excused)
                    || self
                        .recordings
                        .lock()
                        .runs(seed, &self.grammar.generate(seed))
                        .is_err()
            }),
            Mode::Record => {}
            Mode::Try => {
                let first: u64 = rand::random_range(100_000..FIRST_STACK_SEED - FRESH_STORIES);
                let fresh = first..first + FRESH_STORIES;
                seeds = fresh
                    .flat_map(|seed| [seed, FIRST_STACK_SEED + seed])
                    .collect();
            }
            Mode::Shrink | Mode::Verify | Mode::Replay => panic!("select the stories with SEEDS"),
        }
        seeds
    }

    /// Returns the number of Docker's runs after each round. Those of one round run at once.
    fn rounds(&self) -> [usize; 3] {
        [1, self.runs_to_decide.min(3), self.runs_to_decide]
    }

    fn run(&self, mode: Mode, seed: u64) -> Result<()> {
        let story = &self.grammar.generate(seed);
        let recorded = self.recorded_runs(seed, story);
        let mut runs = match mode {
            Mode::Record | Mode::Try => recorded.unwrap_or_default(),
            _ => recorded?,
        };
        runs.truncate(self.runs_to_decide);

        let mut ours = match mode {
            Mode::Replay => play_in_real_time(story, WorkerKind::Model)?,
            _ => simulate(story)?,
        };
        let mut known = self.known.get(&seed).cloned().unwrap_or_default();

        match mode {
            Mode::Compare | Mode::Replay => {}
            Mode::Record | Mode::Try => {
                for total in self.rounds() {
                    if runs.len() >= total {
                        continue;
                    }
                    // A further run can only remove a difference.
                    let is_equal = |verdict: &Verdict| verdict.rating() == Rating::Equal;
                    if !runs.is_empty() && verdicts(story, &runs, &ours).values().all(is_equal) {
                        break;
                    }
                    add_runs(story, &mut runs, total, WorkerKind::Model)?;
                    if mode == Mode::Record {
                        self.record(seed, story, &runs);
                    }
                }
            }
            Mode::Shrink => {
                return self.print_shrunk(seed, story, &failures(&verdicts(story, &runs, &ours)));
            }
            Mode::Verify => {
                known = Known {
                    failures: failures(&verdicts(story, &runs, &ours)),
                    ..Known::default()
                };
                ours = play_in_real_time(story, WorkerKind::Engine)?;
                runs.clear();
                for total in 1..=3 {
                    add_runs(story, &mut runs, total, WorkerKind::Engine)?;
                    if failures(&verdicts(story, &runs, &ours)).is_empty() {
                        break;
                    }
                }
            }
        }

        let verdicts = verdicts(story, &runs, &ours);
        self.count(&verdicts, runs.len());
        let result = self.check(seed, &verdicts, runs.len(), &known);
        if result.is_err() || env::var_os("SWARM_TEST_PRINT").is_some() {
            for (commands, verdict) in &verdicts {
                let timelines = side_by_side(&runs[0], &ours[commands]);
                println!(
                    "Story {seed} ({commands:?} commands): {}\n{verdict}{timelines}",
                    story.line()
                );
            }
        }
        result
    }

    fn record(&self, seed: u64, story: &Story, runs: &[Timeline]) {
        let mut recordings = self.recordings.lock();
        recordings.insert(seed, story.clone(), runs.to_vec());
        let mut saved_at = self.saved_at.lock();
        if saved_at.elapsed() >= SAVE_INTERVAL {
            recordings.save();
            *saved_at = Instant::now();
        }
        println!("recorded story {seed} (runs: {})", runs.len());
    }

    fn count(&self, verdicts: &BTreeMap<Commands, Verdict>, runs: usize) {
        let mut tallies = self.tallies.lock();
        for (commands, verdict) in verdicts {
            let tally = tallies.entry(*commands).or_default();
            if verdict.rating() != Rating::Equal && runs < self.runs_to_decide {
                tally.undecided += 1;
                continue;
            }
            *tally.ratings.entry(verdict.rating()).or_default() += 1;
            if !verdict.failures().is_empty() {
                tally.unexcused += 1;
            }
        }
    }

    /// Fails unless a story's verdicts are exactly what is `known` about it.
    fn check(
        &self,
        seed: u64,
        verdicts: &BTreeMap<Commands, Verdict>,
        runs: usize,
        known: &Known,
    ) -> Result<()> {
        let failures = failures(verdicts);
        let new = &failures - &known.failures;
        let fixed = &known.failures - &failures;

        ensure!(
            new.is_empty() || runs >= self.runs_to_decide,
            "{new:?} are worse than with Docker; to see if Docker varies, run {}",
            files::command(seed)
        );
        ensure!(
            new.is_empty() && fixed.is_empty(),
            "fails newly in {new:?}, and no longer in {fixed:?}; \
             its line in known-failures.txt would be `{seed} {}`",
            Vec::from_iter(failures).join(" ")
        );

        if verdicts.values().any(Verdict::needs_exception) {
            ensure!(
                !known.is_fixed,
                "is listed as fixed, but needs an exception"
            );
        } else {
            ensure!(
                !known.is_excused,
                "is listed as excused, but needs no exception"
            );
        }
        Ok(())
    }

    fn print_shrunk(&self, seed: u64, story: &Story, original: &BTreeSet<String>) -> Result<()> {
        ensure!(!original.is_empty(), "it does not fail");
        let shrunk = shrink(story.0.clone(), |commands| {
            let story = &Story(commands.to_vec());
            let Ok(ours) = simulate(story) else {
                return false;
            };
            let mut runs = Vec::new();
            for total in self.rounds() {
                if add_runs(story, &mut runs, total, WorkerKind::Model).is_err()
                    || failures(&verdicts(story, &runs, &ours)).is_disjoint(original)
                {
                    return false;
                }
            }
            println!("story {seed} still fails as: {}", story.line());
            true
        });
        println!("story {seed} shrinks to: {}", Story(shrunk).line());
        Ok(())
    }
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
            saved_at: Mutex::new(Instant::now()),
            known: files::known_stories(),
            runs_to_decide: env::var("SWARM_TEST_RUNS")
                .map_or(RUNS_TO_DECIDE, |it| it.parse().expect("a number of runs")),
            tallies: Mutex::default(),
        };
        let seeds: BTreeSet<u64> = match env::var("SWARM_TEST_SEED") {
            Ok(list) => list.split(',').flat_map(parse_seeds).collect(),
            Err(_) => comparison.default_seeds(mode),
        };
        assert!(!seeds.is_empty(), "there is no story to compare");
        let seeds = Mutex::new(seeds);
        let errors = Mutex::new(Vec::new());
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
        if mode == Mode::Record {
            comparison.recordings.lock().save();
        }
        for (commands, tally) in comparison.tallies.lock().iter() {
            println!(
                "{commands:?} commands: {:?}; {} of them with an unexcused loss; {} more undecided",
                tally.ratings, tally.unexcused, tally.undecided
            );
        }
        let errors = errors.into_inner();
        assert!(errors.is_empty(), "\n{}", errors.join("\n"));
    }
}
