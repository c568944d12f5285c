//! Records published and processed messages and checks them against each other.

use std::{
    fs,
    path::{Path, PathBuf},
};

use streamlane::{
    StreamId,
    testing::{PrivateServer, Reply},
};

use crate::support::harness::{Checker, Event, Kind, Line, Recorder, Report, Rules};

/// Event logs in the server's directory, which is deleted with the server.
pub struct Logs {
    pub published: PathBuf,
    pub handled: PathBuf,
}

impl Logs {
    pub fn of(server: &PrivateServer) -> Self {
        Self::named(server.dir(), "")
    }

    /// Uses a file name prefix so that several pairs of logs can share a directory.
    pub fn named(dir: &Path, prefix: &str) -> Self {
        let path = |name| dir.join(format!("{prefix}{name}.log"));
        Self {
            published: path("published"),
            handled: path("handled"),
        }
    }

    pub fn recorder(path: &PathBuf) -> Recorder {
        Recorder::append(path).unwrap()
    }

    /// Calls `f` for each worker event, including kills.
    pub fn each_handled(&self, f: impl FnMut(Event<'_>)) {
        Self::each(&self.handled, f);
    }

    /// Calls `f` for each publish that succeeded or has an unknown outcome.
    pub fn each_published(&self, f: impl FnMut(Event<'_>)) {
        Self::each(&self.published, f);
    }

    fn each(path: &Path, mut f: impl FnMut(Event<'_>)) {
        let log = fs::read(path).unwrap_or_default();
        for line in log.split(|b| *b == b'\n').flat_map(Line::parse) {
            if let Line::Event(event) = line.unwrap() {
                f(event);
            }
        }
    }

    /// Asserts that the processed messages match the published ones under `rules`.
    #[track_caller]
    pub fn check(&self, rules: Rules) -> Report {
        let mut checker = Checker::new(rules);
        checker.add_file(&self.published).unwrap();
        checker.add_file(&self.handled).unwrap();
        let report = checker.finish();
        eprintln!("{report}");
        assert!(report.is_clean(), "{report}");
        report
    }
}

/// Creates an event identified by `number` instead of the entry ID, so that storing a number twice
/// counts as a duplicate. The number is also the key, so an unknown outcome applies only to that
/// message.
pub fn numbered(kind: Kind, topic: &str, number: u64) -> Event<'_> {
    Event {
        key: number.to_string().into_bytes().into(),
        ..Event::now(kind, topic, 0, (number, 0), b"")
    }
}

/// Like `numbered`, but identified by the entry ID.
pub fn by_id(kind: Kind, topic: &str, id: StreamId, number: u64) -> Event<'_> {
    Event {
        id: (id.ms(), id.seq()),
        ..numbered(kind, topic, number)
    }
}

/// Returns the ID and numeric body of each entry in `stream`.
pub fn numbered_entries(server: &PrivateServer, stream: &str) -> Vec<(StreamId, u64)> {
    let range = server.command(&["XRANGE", stream, "-", "+"]).unwrap();
    let entry = |e: &Reply| {
        let body = e.items()[1].items()[1].text();
        let id = e.items()[0].text();
        (id.parse().unwrap(), body.parse().unwrap())
    };
    range.items().iter().map(entry).collect()
}
