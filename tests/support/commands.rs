//! Key names, and raw commands that inspect or change server state.

use std::fmt::Write as _;

use streamlane::{
    testing::{Client, PrivateServer, Reply},
    *,
};

use super::{PAST_MS, WAIT_TIMEOUT};

pub fn stream_key(topic: &str, partition: u32) -> String {
    format!("re:s:{{{topic}}}:{partition}")
}

pub fn positions_key(topic: &str) -> String {
    format!("re:p:{{{topic}}}:c")
}

pub fn run_command(server: &PrivateServer, command: &[&str]) -> Reply {
    server.command(command).unwrap()
}

pub fn command_int(server: &PrivateServer, command: &[&str]) -> i64 {
    run_command(server, command).int().unwrap()
}

pub fn command_text(server: &PrivateServer, command: &[&str]) -> String {
    server.command(command).unwrap().text()
}

pub fn exists(server: &PrivateServer, key: &str) -> bool {
    command_int(server, &["EXISTS", key]) == 1
}

/// Returns a command's call count, including calls from scripts.
pub fn call_count(server: &PrivateServer, command: &str) -> u64 {
    let all = run_command(server, &["INFO", "commandstats"]).text();
    let found = all.split(&format!("cmdstat_{command}:calls=")).nth(1);
    found.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
}

/// Returns the call counts of `WAIT` and `WAITAOF`.
pub fn wait_counts(server: &PrivateServer) -> [u64; 2] {
    ["wait", "waitaof"].map(|command| call_count(server, command))
}

/// Returns whether the server's version has the command.
pub fn knows(server: &PrivateServer, command: &str) -> bool {
    !run_command(server, &["COMMAND", "INFO", command]).items()[0]
        .items()
        .is_empty()
}

/// Returns whether the server has `WAITAOF`. If not, the caller omits a check.
pub fn has_waitaof(server: &PrivateServer) -> bool {
    let is_known = knows(server, "waitaof");
    if !is_known {
        super::harness::not_run("the server lacks WAITAOF");
    }
    is_known
}

pub fn stream_len(server: &PrivateServer, topic: &str, partition: u32) -> i64 {
    let len = server.command(&["XLEN", &stream_key(topic, partition)]);
    len.unwrap().int().unwrap()
}

/// Every entry of a partition: its id and its fields, without the publisher's token.
pub fn entries(server: &PrivateServer, topic: &str, partition: u32) -> Vec<(String, Vec<String>)> {
    let range = server.command(&["XRANGE", &stream_key(topic, partition), "-", "+"]);
    let text = |fields: &Reply| {
        let pairs = fields
            .items()
            .chunks(2)
            .filter(|pair| pair[0].text() != "u");
        pairs.flatten().map(Reply::text).collect()
    };

    let range = range.unwrap();
    let pair = |e: &Reply| (e.items()[0].text(), text(&e.items()[1]));
    range.items().iter().map(pair).collect()
}

pub fn stored_bodies(server: &PrivateServer, topic: &str, partition: u32) -> Vec<String> {
    entries(server, topic, partition)
        .into_iter()
        .map(|(_, fields)| fields[1].clone())
        .collect()
}

/// How many messages of a stream are pending in group `c`.
pub fn pending_count(server: &PrivateServer, key: &str) -> i64 {
    let summary = server.command(&["XPENDING", key, "c"]).unwrap();
    summary.items()[0].int().unwrap()
}

/// Returns the committed position of a partition, if any.
pub fn stored_position(
    server: &PrivateServer,
    topic: &str,
    consumer: &str,
    partition: u32,
) -> Option<StreamId> {
    let key = format!("re:p:{{{topic}}}:{consumer}");
    let value = server
        .command(&["HGET", &key, &partition.to_string()])
        .unwrap();
    value.text().split('|').next()?.parse().ok()
}

/// Returns the sorted IDs of the clients whose name contains `name`.
pub fn connections(server: &PrivateServer, name: &str) -> Vec<u64> {
    let list = server.command(&["CLIENT", "LIST"]).unwrap().text();
    let field = |line: &str, name: &str| -> Option<String> {
        let mut fields = line.split(' ');
        fields.find_map(|f| f.strip_prefix(name)?.strip_prefix('=').map(str::to_owned))
    };
    let mut ids: Vec<u64> = list
        .lines()
        .filter(|l| field(l, "name").is_some_and(|n| n.contains(name)))
        .filter_map(|l| field(l, "id")?.parse().ok())
        .collect();
    ids.sort_unstable();
    ids
}

/// Returns the lines of `CLIENT LIST` for the lanes that are blocked in a read.
pub fn blocked_lanes(server: &PrivateServer) -> Vec<String> {
    let clients = command_text(server, &["CLIENT", "LIST"]);
    let is_blocked = |c: &&str| c.contains(" name=streams-rd") && c.contains(" flags=b");
    clients.lines().filter(is_blocked).map(Into::into).collect()
}

/// Adds entries with the IDs `<PAST_MS + n>-0`, using pipelining.
pub fn add_many(server: &PrivateServer, key: &str, range: std::ops::Range<u64>) {
    let mut client = server.client().unwrap();
    let mut at = range.start;
    while at < range.end {
        let end = (at + 10_000).min(range.end);
        let mut bytes = String::new();
        for n in at..end {
            let id = format!("{}-0", PAST_MS + n);
            let _ = write!(
                bytes,
                "*9\r\n$4\r\nXADD\r\n${}\r\n{key}\r\n${}\r\n{id}\r\n$1\r\nb\r\n$1\r\nx\r\n$1\r\nt\r\n$1\r\nT\r\n$1\r\nk\r\n$1\r\ny\r\n",
                key.len(),
                id.len()
            );
        }

        client.send_bytes(bytes.as_bytes()).unwrap();
        for _ in at..end {
            client.receive().unwrap();
        }
        at = end;
    }
}

/// Replaces a key with a string so that hash commands fail.
pub fn set_wrong_type(server: &PrivateServer, key: &str) {
    server.command(&["SET", key, "no hash"]).unwrap();
}

/// Records the server's commands with `MONITOR`.
pub struct Monitor(Client);

impl Monitor {
    pub fn of(server: &PrivateServer) -> Self {
        let mut client = server.client().unwrap();
        client.set_timeout(WAIT_TIMEOUT).unwrap();
        client.command(&["MONITOR"]).unwrap();
        Self(client)
    }

    /// Returns the arguments of the recorded commands that begin with `start`.
    pub fn commands(mut self, server: &PrivateServer, start: &[&str]) -> Vec<Vec<String>> {
        self.take_commands(server, start)
    }

    /// Like [`commands`](Self::commands), but continues to record.
    pub fn take_commands(&mut self, server: &PrivateServer, start: &[&str]) -> Vec<Vec<String>> {
        server.command(&["ECHO", "that-is-all"]).unwrap();
        let mut found = Vec::new();
        loop {
            let line = self.0.receive().unwrap().text();
            let words: Vec<String> = line.split_once("] ").map_or_default(|(_, words)| {
                words
                    .split(' ')
                    .map(|w| w.trim_matches('"').to_owned())
                    .collect()
            });
            if words.iter().any(|w| w == "that-is-all") {
                return found;
            }

            if words.len() > start.len()
                && words
                    .iter()
                    .zip(start)
                    .all(|(w, s)| w.eq_ignore_ascii_case(s))
            {
                found.push(words);
            }
        }
    }
}

/// Returns a counter from `INFO stats`.
pub fn server_stat(server: &PrivateServer, name: &str) -> u64 {
    let info = command_text(server, &["INFO", "stats"]);
    let value = info
        .lines()
        .find_map(|l| l.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap().trim().parse().unwrap()
}
