//! The files in `tests/data/stories`. Each has sections that begin with a line `[NAME]`, and
//! comments that begin with `#`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;

use super::super::host::MODEL_VERSION;
use super::story::Story;
use super::timeline::Timeline;

const DIRECTORY: &str = "tests/data/stories";
const RECORDINGS: &str = "recordings.txt";

pub(super) fn read_sections(file: &str) -> BTreeMap<String, Vec<String>> {
    let text = fs::read_to_string(format!("{DIRECTORY}/{file}")).expect(file);
    let mut sections = BTreeMap::<String, Vec<String>>::new();
    let mut name = "";
    for line in text
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        match line.strip_prefix('[') {
            Some(rest) => name = rest.trim_end_matches(']'),
            None => sections
                .entry(name.to_owned())
                .or_default()
                .push(line.to_owned()),
        }
    }
    sections
}

/// The entries of `known-failures.txt` for one story.
#[derive(Clone, Default)]
pub(super) struct Known {
    /// The outcomes that are worse than Docker's without an exception, such as `web:below-scale`.
    pub failures: BTreeSet<String>,
    /// Whether it is in the section `fixed`, and so must pass without an exception.
    pub is_fixed: bool,
    /// Whether it is in the section `excused`, and so must need an exception.
    pub is_excused: bool,
}

pub(super) fn known_stories() -> BTreeMap<u64, Known> {
    let mut stories = BTreeMap::<u64, Known>::new();
    for (section, lines) in read_sections("known-failures.txt") {
        for line in &lines {
            let (seed, outcomes) = line.split_once(' ').unwrap_or((line.as_str(), ""));
            let known = stories.entry(seed.parse().expect(line)).or_default();
            known
                .failures
                .extend(outcomes.split_whitespace().map(str::to_owned));
            known.is_fixed |= section == "fixed";
            known.is_excused |= section == "excused";
        }
    }
    stories
}

struct Recording {
    model_version: u32,
    story: Story,
    runs: Vec<Timeline>,
}

/// The runs of Docker's manager, by seed.
#[derive(Default)]
pub(super) struct Recordings(BTreeMap<u64, Recording>);

impl Recordings {
    pub(super) fn load() -> Recordings {
        let parse = |seed: &str, lines: &[String]| {
            let mut parts = lines.split(|line| line == "run");
            let [model, story] = parts.next()? else {
                return None;
            };
            let recording = Recording {
                model_version: model.strip_prefix("model ")?.parse().ok()?,
                story: Story::parse(story),
                runs: parts.map(Timeline::parse).collect::<Option<_>>()?,
            };
            Some((seed.parse::<u64>().ok()?, recording))
        };
        let sections = read_sections(RECORDINGS).into_iter();
        let recordings = sections.map(|(seed, lines)| {
            parse(&seed, &lines).unwrap_or_else(|| {
                panic!(
                    "[{seed}] in {RECORDINGS} is damaged; delete it and run {}",
                    command(&seed)
                )
            })
        });
        Recordings(recordings.collect())
    }

    /// Replaces the file atomically, so that an interrupted recorder can resume.
    pub(super) fn save(&self) {
        let mut text = "# Written by `make record-stories`. Do not edit.\n".to_owned();
        for (seed, it) in &self.0 {
            writeln!(
                text,
                "\n[{seed}]\nmodel {}\n{}",
                it.model_version,
                it.story.line()
            )
            .unwrap();
            for run in &it.runs {
                write!(text, "run\n{run}").unwrap();
            }
        }
        let partial = format!("{DIRECTORY}/{RECORDINGS}.partial");
        fs::write(&partial, text).expect("write the recordings");
        fs::rename(partial, format!("{DIRECTORY}/{RECORDINGS}")).expect("replace the recordings");
    }

    pub(super) fn seeds(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Returns the runs of a story. Fails if there are none for this text and this host model.
    pub(super) fn runs(&self, seed: u64, story: &Story) -> Result<&[Timeline], String> {
        let problem = match self.0.get(&seed).filter(|it| !it.runs.is_empty()) {
            None => "has not been recorded",
            Some(it) if it.story != *story => "has changed since it was recorded",
            Some(it) if it.model_version != MODEL_VERSION => "was recorded with another host model",
            Some(it) => return Ok(&it.runs),
        };
        Err(format!("story {seed} {problem}; run {}", command(seed)))
    }

    pub(super) fn insert(&mut self, seed: u64, story: Story, runs: Vec<Timeline>) {
        self.0.insert(
            seed,
            Recording {
                model_version: MODEL_VERSION,
                story,
                runs,
            },
        );
    }
}

/// Returns the command that records a story.
pub(super) fn command(seed: impl std::fmt::Display) -> String {
    format!("`make record-stories SEEDS={seed}`")
}

#[test]
fn outdated_recording_names_the_command_that_renews_it() {
    let story = Story::parse("cluster; deploy web");
    let mut recordings = Recordings::default();
    let assert_refused = |recordings: &Recordings, story: &Story, problem: &str| {
        let error = recordings.runs(7, story).unwrap_err();
        assert!(error.contains(problem), "{error}");
        assert!(error.contains("make record-stories SEEDS=7"), "{error}");
    };
    assert_refused(&recordings, &story, "not been recorded");
    recordings.insert(7, story.clone(), vec![Timeline::default()]);
    assert!(recordings.runs(7, &story).is_ok());
    assert_refused(
        &recordings,
        &Story::parse("cluster; deploy db"),
        "has changed",
    );
    recordings.0.get_mut(&7).unwrap().model_version += 1;
    assert_refused(&recordings, &story, "another host model");
}
