//! Runs a row of the table in its modes.

use std::{env, thread};

use crate::{
    modes::{self, Choice},
    support::{Mode, process::current_test},
};

/// The ways in which `TestConsumer` consumes. It ignores the settings of the topic and the server.
const DOUBLES: [(&str, Mode); 5] = [
    ("double", Mode::DOUBLE),
    ("double_keyed", Mode::DOUBLE_KEYED),
    ("double_transactional", Mode::DOUBLE_TRANSACTIONAL),
    ("double_pool", Mode::DOUBLE_POOL),
    ("double_leased_batch", Mode::DOUBLE_LEASED_BATCH),
];

/// A promise, which holds in every mode that none of its exceptions matches.
pub struct Row {
    pub name: &'static str,
    pub test: fn(Mode),
    pub exceptions: &'static [fn(Mode) -> bool],
}

impl Row {
    /// Runs each way to consume with default settings, and the test doubles.
    pub fn run_basic(&self) {
        self.run(|_| {
            let doubles = DOUBLES.iter().filter(|(_, mode)| self.applies(*mode));
            let mut cells = named(modes::basic(&|mode| self.applies(mode)));
            cells.extend(doubles.map(|(name, mode)| ((*name).to_owned(), *mode)));
            cells
        });
    }

    /// Runs the generated modes: all of them with `STREAMLANE_MODES=all`, and otherwise a sample.
    #[cfg(feature = "slow-tests")]
    pub fn run_combined(&self) {
        let seed = self
            .name
            .bytes()
            .fold(0, |n, b| (n * 31 + usize::from(b)) % 1_000_003);
        self.run(|is_all| {
            let select = if is_all {
                modes::pairwise
            } else {
                modes::sample
            };
            named(select(&|mode| self.applies(mode), seed))
        });
    }

    fn applies(&self, mode: Mode) -> bool {
        !self.exceptions.iter().any(|matches| matches(mode))
    }

    fn find_mode(&self, name: &str) -> Mode {
        let double = DOUBLES.iter().find(|double| double.0 == name);
        let mode = double.map_or_else(
            || {
                let choice = Choice::parse(name);
                assert!(choice.can_start(), "no consumer can be {name}");
                choice.mode()
            },
            |double| double.1,
        );
        assert!(self.applies(mode), "the row has an exception for {name}");
        mode
    }

    /// Runs the cells in turn, or only the one that `STREAMLANE_MODES` names.
    fn run(&self, cells: impl FnOnce(bool) -> Vec<(String, Mode)>) {
        let cells = match &*env::var("STREAMLANE_MODES").unwrap_or_default() {
            "" => cells(false),
            "all" => cells(true),
            name => vec![(name.to_owned(), self.find_mode(name))],
        };
        assert!(!cells.is_empty(), "the exceptions leave no mode");

        let mut failed = Vec::new();
        for (name, mode) in cells {
            println!("cell {} {name}", self.name);
            let test = self.test;
            let thread = thread::Builder::new().name(format!("{} {name}", current_test()));
            if thread.spawn(move || test(mode)).unwrap().join().is_err() {
                failed.push(name);
            }
        }
        assert!(
            failed.is_empty(),
            "failed in {failed:?}; set STREAMLANE_MODES to one of them to repeat it"
        );
    }
}

fn named(choices: Vec<Choice>) -> Vec<(String, Mode)> {
    let cell = |choice: Choice| (choice.to_string(), choice.mode());
    choices.into_iter().map(cell).collect()
}
