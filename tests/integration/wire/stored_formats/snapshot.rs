//! The keys of a server, as the commands that recreate them.
//!
//! A file has one command per line. Arguments are separated by spaces, and escape other bytes as in a URL.

use std::{
    collections::BTreeSet,
    fmt,
    time::{Duration, SystemTime},
};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use streamlane::{
    __private::keys_of,
    testing::{PrivateServer, Reply},
};

use crate::support::DAY;

const HEADER: &str = "# Generated; see ../mod.rs. Taken at Unix time (ms) ";
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'\'');
const EMPTY: &str = "''";

/// The age of a loaded snapshot. Its leases have expired, and its retries and timers of an hour are due.
const AGE: Duration = Duration::from_hours(2);

type Command = Vec<Vec<u8>>;

pub struct Snapshot {
    taken_ms: u64,
    commands: Vec<Command>,
}

impl Snapshot {
    /// Copies all keys atomically.
    pub fn take(server: &PrivateServer) -> Self {
        let script = include_str!("snapshot.lua");
        let reply = server.command(&["EVAL", script, "0"]).unwrap();
        let [time, commands] = reply.items() else {
            panic!("{reply:?}");
        };

        let bytes = |arg: &Reply| match arg {
            Reply::Bulk(bytes) => bytes.clone(),
            number => number.text().into_bytes(),
        };
        let command = |args: &Reply| args.items().iter().map(bytes).collect();
        Self {
            taken_ms: time.text().parse().unwrap(),
            commands: commands.items().iter().map(command).collect(),
        }
    }

    pub fn parse(text: &str) -> Self {
        let mut lines = text.lines();
        let time = lines.next().unwrap().strip_prefix(HEADER).unwrap();
        let decode = |word| match word {
            EMPTY => Vec::new(),
            word => percent_decode_str(word).collect(),
        };
        Self {
            taken_ms: time.parse().unwrap(),
            commands: lines
                .filter(|line| !line.is_empty())
                .map(|line| line.split(' ').map(decode).collect())
                .collect(),
        }
    }

    /// Returns the rows of the guide's table that the keys match.
    pub fn kinds(&self) -> BTreeSet<String> {
        self.commands.iter().filter_map(kind_of).collect()
    }

    pub fn add_missing_kinds(&mut self, other: &Self) {
        let present = self.kinds();
        let is_missing = |c: &&Command| kind_of(c).is_some_and(|kind| !present.contains(&kind));
        let missing = other.commands.iter().filter(is_missing);
        self.commands.extend(missing.cloned());
    }

    /// Creates the keys. Their timestamps are moved to [`AGE`] ago, so that the date of the test does not matter.
    /// Each TTL continues where it was.
    pub fn load(&self, server: &PrivateServer) {
        let then = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap()
            .saturating_sub(AGE);
        let to_ms = then.as_millis() as u64;

        let mut client = server.client().unwrap();
        for command in &self.commands {
            let shifted = |arg: &Vec<u8>| shift_times(arg, self.taken_ms, to_ms);
            let args: Command = command.iter().map(shifted).collect();
            let reply = client.command(&args);
            let is_ok = !matches!(reply, Err(_) | Ok(Reply::Error(_)));
            assert!(is_ok, "{}: {reply:?}", line_of(command));
        }
    }
}

impl fmt::Display for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}{}", self.taken_ms)?;
        for of_key in self.commands.chunk_by(|a, b| key_of(a) == key_of(b)) {
            writeln!(f)?;
            for command in of_key {
                writeln!(f, "{}", line_of(command))?;
            }
        }
        Ok(())
    }
}

fn line_of(command: &Command) -> String {
    let encode = |arg: &Vec<u8>| match &arg[..] {
        [] => EMPTY.to_owned(),
        bytes => percent_encode(bytes, ESCAPED).to_string(),
    };
    command.iter().map(encode).collect::<Vec<_>>().join(" ")
}

fn key_of(command: &Command) -> &[u8] {
    let has_subcommand = command[0] == b"XGROUP";
    &command[1 + usize::from(has_subcommand)]
}

fn kind_of(command: &Command) -> Option<String> {
    Some(keys_of("re:", key_of(command)).pop()?.pattern)
}

/// Adds `to_ms - from_ms` to each decimal number that is a time near `from_ms`, in milliseconds or microseconds.
/// The number of digits stays the same, so length prefixes remain valid.
fn shift_times(text: &[u8], from_ms: u64, to_ms: u64) -> Vec<u8> {
    let max_distance_ms = (100 * DAY).as_millis() as u64;
    let shift = |word: &[u8]| {
        let number: u64 = str::from_utf8(word).ok()?.parse().ok()?;
        let is_near = |unit: &u64| (number / unit).abs_diff(from_ms) < max_distance_ms;
        let unit = [1, 1000].into_iter().find(is_near)?;
        let shifted = number + to_ms * unit - from_ms * unit;
        Some(format!("{shifted:00$}", word.len()).into_bytes())
    };

    text.chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit())
        .flat_map(|word| shift(word).unwrap_or_else(|| word.to_vec()))
        .collect()
}
