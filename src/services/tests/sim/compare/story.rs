//! Stories, and their generation from the grammar in `grammar.txt`.

use std::collections::BTreeMap;

use goldenscript::{Command, Context, Runner};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::super::random::choose;
use super::super::script::ScriptResult;
use super::files::read_sections;
use crate::services::testutil::arguments::take_parsed;

/// The seeds from this one on expand the symbol `stack story`, and the others `story`.
pub(super) const FIRST_STACK_SEED: u64 = 1_000_000;

/// The commands of a story. The first is `cluster`; [`super::player`] lists the others.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Story(pub Vec<String>);

impl Story {
    /// Splits a text at semicolons and line breaks.
    pub(super) fn parse(text: &str) -> Story {
        let commands = text.split([';', '\n']);
        let commands = commands.map(|it| Vec::from_iter(it.split_whitespace()).join(" "));
        Story(commands.filter(|it| !it.is_empty()).collect())
    }

    pub(super) fn line(&self) -> String {
        self.0.join("; ")
    }

    pub(super) fn commands(&self) -> Vec<Command> {
        struct Collector(Vec<Command>);
        impl Runner for Collector {
            type Command = Command;

            fn run(&mut self, command: &Command, _: &Context) -> ScriptResult<String> {
                self.0.push(command.clone());
                Ok(String::new())
            }
        }
        let mut collector = Collector(Vec::new());
        let script = format!("{}\n---\n", self.0.join("\n"));
        goldenscript::generate(&mut collector, &script).expect("parse the story");
        collector.0
    }

    /// Returns true if a host is drained, and later booted or activated.
    pub(super) fn has_patch_day(&self) -> bool {
        let mut later = self.0.iter().skip_while(|it| !it.starts_with("drain "));
        later.any(|it| it.starts_with("boot ") || it.starts_with("activate "))
    }

    pub(super) fn host_names(&self) -> Vec<String> {
        let count = take_parsed::<u8>(&mut self.commands()[0].consume_args(), "hosts");
        let numbers = 1..=count.expect("a number of hosts").unwrap_or(1);
        numbers.map(|number| format!("n{number}")).collect()
    }
}

/// The templates of each symbol.
pub(super) struct Grammar(BTreeMap<String, Vec<String>>);

impl Grammar {
    pub(super) fn load() -> Grammar {
        Grammar(read_sections("grammar.txt"))
    }

    pub(super) fn generate(&self, seed: u64) -> Story {
        let symbol = if seed < FIRST_STACK_SEED {
            "story"
        } else {
            "stack story"
        };
        Story::parse(&self.expand(symbol, &mut StdRng::seed_from_u64(seed), &mut 1))
    }

    /// Expands a symbol. `serial` is the last number that has replaced a `%`.
    fn expand(&self, symbol: &str, rng: &mut StdRng, serial: &mut u32) -> String {
        let template = self.0.get(symbol).and_then(|it| it.choose(rng));
        let template = template.unwrap_or_else(|| panic!("the grammar lacks [{symbol}]"));
        let mut text = choose(template.clone(), rng);
        if text.contains('%') {
            *serial += 1;
            text = text.replace('%', &serial.to_string());
        }
        while let Some((before, rest)) = text.split_once('<') {
            let (symbol, after) = rest.split_once('>').expect("a closing bracket");
            text = format!("{before}{}{after}", self.expand(symbol, rng, serial));
        }
        text
    }
}
