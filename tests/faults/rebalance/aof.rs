//! Reconstructs the writes from the server's append-only file (AOF).

use std::{collections::BTreeMap, fs};

use streamlane::{StreamId, testing::PrivateServer};

use crate::workload::{ownership_key, positions_key};

/// A committed position.
#[derive(Clone, Debug)]
pub struct CommittedPosition {
    pub partition: u32,
    pub id: StreamId,
    /// The instance that committed the position.
    pub writer: String,
}

/// Returns all committed positions, oldest first, and asserts that they strictly increase per
/// partition. The server must be stopped and must not have rewritten its AOF.
#[track_caller]
pub fn positions_only_rise(server: &PrivateServer) -> Vec<CommittedPosition> {
    // Before the first message, each owner can store the initial position.
    positions_in_order(server, |before, stored| {
        before.id < stored.id || before.id == StreamId::MIN
    })
}

/// Like [`positions_only_rise`], with a custom rule for consecutive positions of a partition.
#[track_caller]
pub fn positions_in_order(
    server: &PrivateServer,
    is_ordered: impl Fn(&CommittedPosition, &CommittedPosition) -> bool,
) -> Vec<CommittedPosition> {
    let mut latest = BTreeMap::new();
    let all = positions(server);
    for stored in &all {
        let before = latest.insert(stored.partition, stored);
        assert!(
            before.is_none_or(|before| is_ordered(before, stored)),
            "{stored:?} was stored after {before:?}"
        );
    }
    all
}

/// Returns the successive lease holders of each partition, ignoring renewals.
pub fn lease_owners(server: &PrivateServer) -> BTreeMap<u32, Vec<String>> {
    let mut all: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for command in commands(server) {
        let [name, key, fields @ ..] = &command[..] else {
            continue;
        };

        let sets = ["HSET", "HSETNX"];
        if *key != ownership_key() || !sets.iter().any(|n| n.eq_ignore_ascii_case(name)) {
            continue;
        }

        for pair in fields.as_chunks::<2>().0 {
            if let Ok(p) = pair[0].parse() {
                let claims = all.entry(p).or_default();
                if claims.last() != Some(&pair[1]) {
                    claims.push(pair[1].clone());
                }
            }
        }
    }

    all
}

fn positions(server: &PrivateServer) -> Vec<CommittedPosition> {
    let mut all = Vec::new();
    for command in commands(server) {
        let [name, key, fields @ ..] = &command[..] else {
            continue;
        };
        if *key != positions_key() {
            continue;
        }

        // At startup, HSETNX stores the initial position.
        let known = ["HSET", "HSETNX"]
            .iter()
            .any(|n| n.eq_ignore_ascii_case(name));
        assert!(known, "{command:?}");

        all.extend(fields.as_chunks::<2>().0.iter().map(|field| {
            let (id, writer) = field[1].split_once('|').unwrap();
            CommittedPosition {
                partition: field[0].parse().unwrap(),
                id: id.parse().unwrap(),
                writer: writer.to_owned(),
            }
        }));
    }

    all
}

/// Returns all commands in the AOF, oldest first.
fn commands(server: &PrivateServer) -> Vec<Vec<String>> {
    let files = fs::read_dir(server.dir().join("appendonlydir")).unwrap();
    let logs = files.map(|f| f.unwrap().path());
    let logs: Vec<_> = logs
        .filter(|f| f.to_str().unwrap().ends_with(".incr.aof"))
        .collect();
    let [log] = &logs[..] else {
        panic!("expected exactly one AOF: {logs:?}")
    };

    let log = fs::read(log).unwrap();
    let mut rest = &log[..];
    let mut commands = Vec::new();
    while !rest.is_empty() {
        let args = number(&mut rest, b'*');
        let arg = |rest: &mut &[u8]| {
            let length = number(rest, b'$');
            let (text, after) = rest.split_at(length);
            *rest = &after[2..];
            String::from_utf8_lossy(text).into_owned()
        };
        commands.push((0..args).map(|_| arg(&mut rest)).collect());
    }

    commands
}

/// Parses a RESP length line such as `*3` or `$5`.
fn number(rest: &mut &[u8], prefix: u8) -> usize {
    let end = rest.iter().position(|b| *b == b'\r').unwrap();
    let (line, after) = rest.split_at(end);
    assert_eq!(line[0], prefix, "{:?}", String::from_utf8_lossy(line));
    *rest = &after[2..];
    str::from_utf8(&line[1..]).unwrap().parse().unwrap()
}
