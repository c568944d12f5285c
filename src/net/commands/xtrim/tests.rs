#![allow(clippy::unwrap_used)]

use super::*;
use crate::{net::Target, testing::PrivateServer};

const LONG: Duration = Duration::from_secs(20);

struct Fixture {
    server: PrivateServer,
    connection: Connection,
}

/// Fills stream `s` with `n` entries, starting at ID 1-0.
fn fixture(server: PrivateServer, n: u64) -> Fixture {
    let target = Target::parse(&server.url()).unwrap();
    let connection = target.connect("test", None, LONG).unwrap();
    for i in 1..=n {
        server
            .command(&["XADD", "s", &format!("{i}-0"), "b", "x"])
            .unwrap();
    }
    Fixture { server, connection }
}

impl Fixture {
    fn trim(&mut self, before: StreamId, exact: bool) -> u64 {
        let timeout = LONG;
        let options = TrimOptions { exact, timeout };
        trim(&mut self.connection, b"s", before, options, &mut |_| true).unwrap()
    }

    fn first(&self) -> String {
        let entries = self
            .server
            .command(&["XRANGE", "s", "-", "+", "COUNT", "1"]);
        let entries = entries.unwrap();
        entries
            .items()
            .first()
            .map_or(String::new(), |e| e.items()[0].text())
    }

    fn len(&self) -> i64 {
        self.server.command(&["XLEN", "s"]).unwrap().int().unwrap()
    }
}

#[test]
fn approximate_trim_drops_nodes_and_exact_trim_the_rest() {
    let mut w = fixture(PrivateServer::start().unwrap(), 3350);
    let id = |ms| StreamId::new(ms, 0);
    assert_eq!(w.trim(id(1151), false), 1100);
    assert_eq!((w.len(), &*w.first()), (2250, "1101-0"));
    assert_eq!(w.trim(id(1151), true), 50);
    assert_eq!((w.len(), &*w.first()), (2200, "1151-0"));
    assert_eq!(w.trim(StreamId::MIN, true), 0);
    assert_eq!(w.trim(id(3231), false), 2050);
    assert_eq!(w.trim(id(3231), true), 30);
    assert_eq!((w.len(), &*w.first()), (120, "3231-0"));
    assert_eq!(w.trim(StreamId::MAX, true), 120);

    w.server.command(&["DEL", "s"]).unwrap();
    assert_eq!(w.trim(id(9), true), 0, "no stream");
}

#[test]
fn trim_stops_when_callback_returns_false() {
    let mut w = fixture(PrivateServer::start().unwrap(), 2500);
    let options = TrimOptions {
        exact: true,
        timeout: LONG,
    };
    let before = StreamId::MAX;
    let mut progress = Vec::new();

    let mut should_continue = |deleted| {
        progress.push(deleted);
        deleted < 2000
    };
    let done = trim(
        &mut w.connection,
        b"s",
        before,
        options,
        &mut should_continue,
    )
    .unwrap();
    assert_eq!((done, w.len()), (2000, 500));
    assert_eq!(progress, [1000, 2000]);
}

#[test]
fn trims_nodes_larger_than_one_step() {
    let server = PrivateServer::builder()
        .config("stream-node-max-entries 3000")
        .config("stream-node-max-bytes 0")
        .start()
        .unwrap();
    let mut w = fixture(server, 7000);
    assert_eq!(w.trim(StreamId::new(6501, 0), false), 6000);
    assert_eq!(w.len(), 1000);
}

#[test]
fn exact_trim_leaves_no_empty_node() {
    for tail in [150, 199] {
        let mut w = fixture(PrivateServer::start().unwrap(), 300);
        for i in tail..=200 {
            let id = format!("{i}-0");
            w.server.command(&["XDEL", "s", &id]).unwrap();
        }

        let left = tail - 101;
        let done = w.trim(StreamId::new(tail, 0), true);
        assert_eq!(done, 100 + left, "{tail}");
        let info = w.server.command(&["XINFO", "STREAM", "s"]).unwrap();
        let nodes = info
            .items()
            .chunks(2)
            .find(|pair| pair[0].text() == "radix-tree-keys")
            .map(|pair| pair[1].int());
        assert_eq!(nodes, Some(Some(1)), "the node of 101 to 200 is gone");
        let reloaded = w.server.command(&["DEBUG", "RELOAD"]).unwrap();
        assert_eq!(reloaded.text(), "OK");
        assert_eq!(w.len(), 100);
    }
}
