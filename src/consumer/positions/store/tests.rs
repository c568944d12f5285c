//! Position store tests against a real server.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::consumer::lane::WhenLettersFull;
use crate::{
    net::Target,
    testing::{
        PrivateServer, Reply,
        stub::{Stub, StubResponse},
    },
    wire::{DeadLetterMetadata, DeadLetterReason, LeaseHolder, ParsedDeadLetter, Position},
};

const LONG: Duration = Duration::from_secs(20);

struct Fixture {
    server: PrivateServer,
    connection: Connection,
    store: PositionStore,
}

impl Fixture {
    fn new() -> Self {
        let server = PrivateServer::start().unwrap();
        let target = Target::parse(&server.url()).unwrap();
        let connection = target.connect("store", None, LONG).unwrap();
        let store = new_store(&server.url());
        Self {
            server,
            connection,
            store,
        }
    }

    /// Returns a fixture whose store has the lease of partition 0.
    fn as_owner() -> Self {
        let fixture = Self::new();
        let set_owner = [
            "HSET",
            "re:o:{t}:c",
            "0",
            fixture.store.lease.token().as_str(),
        ];
        fixture.server.command(&set_owner).unwrap();
        fixture
    }

    fn set(&self, fields: &[&str]) {
        let cmd = [&["HSET", "re:p:{t}:c"], fields].concat();
        self.server.command(&cmd).unwrap();
    }

    fn get(&self, field: &str) -> String {
        let reply = self.server.command(&["HGET", "re:p:{t}:c", field]);
        reply.unwrap().text()
    }

    fn commit_reset(&mut self, marker: &str, to: u64) -> bool {
        let marker = StoredMarker::parse(marker.as_bytes()).unwrap();
        let to = StreamId::new(to, 0);
        let connection = &mut self.connection;
        let commit_result = self
            .store
            .force_commit(connection, 0, Some(&marker), to, LONG)
            .unwrap();
        commit_result == PositionCommit::Stored
    }
}

/// Creates a lease that uses the expiry set. The test writes the lease entries itself.
fn lease(url: &str) -> Arc<Lease> {
    let me = InstanceId::derive("me");
    Lease::for_test(url, LONG, LONG, LeaseHolder::new(me, "me"))
}

fn new_store(url: &str) -> PositionStore {
    let lease = lease(url);
    PositionStore::new(&lease, &Partitions::new(&lease.env, Arc::default()))
}

fn at(ms: u64) -> Position {
    Position {
        id: StreamId::new(ms, 0),
        ordinal: Some(ms),
        version: 2,
    }
}

#[test]
fn commit_checks_lease_reset_marker_and_stored_position() {
    let mut fixture = Fixture::new();
    let lease = Arc::clone(&fixture.store.lease);
    let me = lease.token().as_str();
    let hash = "re:o:{t}:c";
    let set = "re:e:{t}:c";

    for (p, owner) in [
        ("0", me),
        ("1", "other-instance"),
        ("3", me),
        ("4", me),
        ("5", me),
        ("6", me),
    ] {
        fixture.server.command(&["HSET", hash, p, owner]).unwrap();
    }

    fixture.server.command(&["ZADD", set, "1", "5"]).unwrap(); // Expired.
    fixture.server.command(&["ZADD", set, "1e15", "6"]).unwrap();
    let max = "18446744073709551615-18446744073709551615|x";
    fixture.set(&[
        "3",
        "7-0|x",
        "__reset:3",
        "1-0",
        "4",
        "20-0|x",
        "6",
        "not an id",
    ]);
    fixture.set(&["0", "9-18446744073709551615|x"]);
    let positions: Vec<_> = (0..7).map(|p| (p, at(10))).collect();

    let mut commit_results = Vec::new();
    let store = &mut fixture.store;
    let connection = &mut fixture.connection;
    for _ in 0..2 {
        commit_results.clear();
        store
            .commit(connection, &positions, LONG, |i, f| {
                assert_eq!(i, commit_results.len());
                commit_results.push(f);
            })
            .unwrap();
        assert_eq!(
            commit_results,
            [
                PositionCommit::Stored,
                PositionCommit::NotOwner,
                PositionCommit::NoLease,
                PositionCommit::ResetPending,
                PositionCommit::Stale,
                PositionCommit::NoLease,
                PositionCommit::Stored
            ]
        );
    }

    assert!(fixture.get("0").starts_with("10-0|") && fixture.get("6").starts_with("10-0|"));
    assert_eq!([1, 2, 5].map(|p| fixture.get(&p.to_string())), ["", "", ""]);
    assert_eq!(
        [3, 4].map(|p| fixture.get(&p.to_string())),
        ["7-0|x", "20-0|x"]
    );

    let ordinal = |p| {
        let field = format!("{p}:ordinal");
        fixture
            .server
            .command(&["HGET", "re:p:{t}:c:meta", &field])
            .unwrap()
            .text()
    };
    assert_eq!([0, 1, 4].map(ordinal), ["10-0 10", "", ""]);

    // IDs beyond the precision of Lua numbers.
    fixture.set(&["0", max]);
    let almost = Position {
        id: StreamId::new(u64::MAX, u64::MAX - 1),
        ..at(0)
    };
    let mut commit_result = None;
    let store = &mut fixture.store;
    let connection = &mut fixture.connection;
    store
        .commit(connection, &[(0, almost)], LONG, |_, f| {
            commit_result = Some(f);
        })
        .unwrap();
    assert_eq!(commit_result, Some(PositionCommit::Stale));
}

#[test]
fn only_owner_can_move_position_back() {
    let mut fixture = Fixture::new();
    let lease = Arc::clone(&fixture.store.lease);
    let moves = |fixture: &mut Fixture, marker: Option<&str>| {
        let marker = marker.map(|m| StoredMarker::parse(m.as_bytes()).unwrap());
        let to = StreamId::new(1, 0);
        let c = &mut fixture.connection;
        fixture
            .store
            .force_commit(c, 0, marker.as_ref(), to, LONG)
            .unwrap()
    };

    let set_owner = |fixture: &Fixture, owner: &str| {
        let cmd = ["HSET", "re:o:{t}:c", "0", owner];
        fixture.server.command(&cmd).unwrap();
    };

    fixture.set(&["0", "9-0|x"]);
    assert_eq!(moves(&mut fixture, None), PositionCommit::NoLease);
    set_owner(&fixture, "other-instance");
    assert_eq!(moves(&mut fixture, Some("1-0")), PositionCommit::NotOwner);
    assert_eq!(fixture.get("0"), "9-0|x");

    set_owner(&fixture, lease.token().as_str());
    fixture.set(&["__reset:0", "5-0|a"]);
    assert_eq!(
        moves(&mut fixture, None),
        PositionCommit::ResetPending,
        "a pending reset takes precedence"
    );
    assert_eq!(moves(&mut fixture, Some("5-0|a")), PositionCommit::Stored);
    assert!(fixture.get("0").starts_with("1-0|") && fixture.get("__reset:0").is_empty());
}

#[test]
fn reset_commit_requires_matching_marker() {
    let mut fixture = Fixture::as_owner();
    let position = |id: &str| format!("{id}|{}", InstanceId::derive("me"));
    fixture.set(&["0", "9-0", "__reset:0", "5-0|a", "__reset:1", "5-0|a"]);
    assert!(
        !fixture.commit_reset("5-0|b", 5),
        "a different marker is stored"
    );
    assert_eq!(fixture.get("0"), "9-0");
    assert!(fixture.commit_reset("5-0|a", 5));
    assert_eq!(
        (fixture.get("0"), fixture.get("__reset:0")),
        (position("5-0"), String::new())
    );
    assert_eq!(
        fixture.get("__reset:1"),
        "5-0|a",
        "other partitions must be unaffected"
    );
    assert!(
        fixture.commit_reset("5-0|a", 6),
        "a deleted marker must not block the commit"
    );
    assert_eq!(fixture.get("0"), position("6-0"));
}

#[test]
fn loads_markers_per_partition_and_ignores_invalid_ones() {
    let mut fixture = Fixture::new();
    fixture.set(&["0", "1-0|x", "0:updatedUtc", "now", "__reset:0", "5-0"]);
    fixture.set(&[
        "__reset:2",
        "not-an-id",
        "__reset:notanumber",
        "6-0",
        "__reset:3",
        "7-0|?",
    ]);
    let target = |p| {
        let loaded = fixture.store.load(&mut fixture.connection, p..p + 1, LONG);
        loaded.unwrap().marker.map(|m| m.reset.target.ms())
    };
    assert_eq!([0, 1, 2, 3].map(target), [Some(5), None, None, Some(7)]);

    let mut seen = Vec::new();
    let poll = |out: &mut Vec<u8>| fixture.store.encode_marker_poll(out, &[3, 1, 0]);
    let each =
        |i, value: &[u8]| seen.push((i, StoredMarker::parse(value).map(|m| m.reset.target.ms())));
    let reply = fixture.connection.request(LONG, poll).unwrap();
    reply.for_each_value(3, each).unwrap();

    assert_eq!(seen, [(0, Some(7)), (2, Some(5))]);
}

/// Dead-letters the message with ID `ms-0`.
fn dead_letter(
    fixture: &mut Fixture,
    ms: u64,
    position: bool,
) -> (PositionCommit, Option<StreamId>) {
    let id = StreamId::new(ms, 0);
    let request = PendingDeadLetter {
        metadata: DeadLetterMetadata {
            topic: "t",
            partition: 0,
            first: id,
            last: id,
            attempts: 1,
            deliveries: 2,
            error: "no",
            consumer: "c",
            reason: DeadLetterReason::Retries,
            omitted: 0,
            payload: None,
        },
        fields: &[("b", "body"), ("t", "T"), ("b", "again")].map(|(n, v)| (n.into(), v.into())),
        since_first_failure: Duration::from_secs(2),
        since_last_failure: Duration::from_secs(1),
        max_len: 1000,
        when_full: WhenLettersFull::Reject,
    };

    let store = &mut fixture.store;
    let connection = &mut fixture.connection;
    let (commit_result, written) = store
        .dead_letter(connection, &request, position.then(|| at(ms)), None, LONG)
        .unwrap();
    (commit_result, written.map(|written| written.id))
}

/// Returns the IDs of the dead-lettered messages, in order.
fn dead_lettered_ids(fixture: &Fixture) -> Vec<u64> {
    let all = fixture.server.command(&["XRANGE", "re:d:{t}:c", "-", "+"]);
    let all = all.unwrap();
    let letter = |entry: &crate::testing::Reply| {
        let fields = entry.items()[1].items().chunks(2);
        let pairs = fields.map(|p| (p[0].text().into_bytes(), p[1].text().into_bytes()));
        let letter = ParsedDeadLetter::parse(pairs.collect()).unwrap();
        assert_eq!(letter.fields.len(), 3);
        assert_eq!(letter.until_ms - letter.since_ms, 1000);
        letter.last.ms()
    };
    all.items().iter().map(letter).collect()
}

#[test]
fn dead_letter_commits_position_and_is_idempotent() {
    let mut fixture = Fixture::as_owner();
    fixture.set(&["0", "3-0|x"]);
    let (commit_result, letter) = dead_letter(&mut fixture, 5, true);
    assert_eq!(commit_result, PositionCommit::Stored);
    assert!(fixture.get("0").starts_with("5-0|"));

    // A retry after a lost reply.
    assert_eq!(
        dead_letter(&mut fixture, 5, true),
        (PositionCommit::Stored, letter)
    );

    // A stale writer moved the position back.
    fixture.set(&["0", "4-0|x"]);
    assert_eq!(
        dead_letter(&mut fixture, 5, true),
        (PositionCommit::Stored, letter)
    );
    assert!(fixture.get("0").starts_with("5-0|"));
    assert_eq!(dead_lettered_ids(&fixture), [5]);

    // Another instance already processed the message.
    fixture.set(&["0", "8-0|x"]);
    assert_eq!(
        dead_letter(&mut fixture, 7, true),
        (PositionCommit::Stale, None)
    );
    assert_eq!(
        dead_letter(&mut fixture, 8, true),
        (PositionCommit::Stale, None)
    );

    let (commit_result, next) = dead_letter(&mut fixture, 10, true);
    assert!(commit_result == PositionCommit::Stored && next > letter);
    assert_eq!(dead_lettered_ids(&fixture), [5, 10]);
    let ordinal = fixture
        .server
        .command(&["HGET", "re:p:{t}:c:meta", "0:ordinal"]);
    assert_eq!(ordinal.unwrap().text(), "10-0 10");

    // After a rewind, the last dead letter is written again only if it was deleted or replayed.
    fixture.set(&["0", "9-0|x"]);
    assert_eq!(
        dead_letter(&mut fixture, 10, true),
        (PositionCommit::Stored, next)
    );

    fixture.set(&["0", "9-0|x"]);
    let mark = [
        "HSET",
        "re:d:{t}:c:meta",
        &next.unwrap().to_string(),
        "1 2-0",
    ];
    fixture.server.command(&mark).unwrap();
    let third = dead_letter(&mut fixture, 10, true).1;
    assert!(third > next);

    fixture.set(&["0", "9-0|x"]);
    let delete = ["XDEL", "re:d:{t}:c", &third.unwrap().to_string()];
    fixture.server.command(&delete).unwrap();
    assert!(dead_letter(&mut fixture, 10, true).1 > third);
    assert_eq!(dead_lettered_ids(&fixture), [5, 10, 10]);
}

#[test]
fn dead_letter_is_idempotent_without_positions() {
    let mut fixture = Fixture::as_owner();
    fixture.set(&["__reset:0", "1-0"]); // Ignored if positions are not persisted.
    let first = dead_letter(&mut fixture, 5, false);
    assert_eq!(dead_letter(&mut fixture, 5, false), first);
    assert!(dead_letter(&mut fixture, 6, false).1 > first.1);
    assert_eq!(dead_lettered_ids(&fixture), [5, 6]);
    assert_eq!(fixture.get("0"), "");
}

#[test]
fn dead_letter_checks_lease_and_reset_marker() {
    let mut fixture = Fixture::new();
    let lease = Arc::clone(&fixture.store.lease);
    let me = lease.token().as_str();
    for (owner, commit_result) in [
        ("", PositionCommit::NoLease),
        ("other-instance", PositionCommit::NotOwner),
    ] {
        if !owner.is_empty() {
            let set_owner = ["HSET", "re:o:{t}:c", "0", owner];
            fixture.server.command(&set_owner).unwrap();
        }
        assert_eq!(dead_letter(&mut fixture, 5, true), (commit_result, None));
        assert_eq!(dead_letter(&mut fixture, 5, false), (commit_result, None));
    }

    let set_owner = ["HSET", "re:o:{t}:c", "0", me];
    fixture.server.command(&set_owner).unwrap();
    let over = ["ZADD", "re:e:{t}:c", "5", "0"];
    fixture.server.command(&over).unwrap();
    let expired = dead_letter(&mut fixture, 5, true);
    let lasts = ["ZADD", "re:e:{t}:c", "1e15", "0"];
    fixture.server.command(&lasts).unwrap();
    assert_eq!(expired, (PositionCommit::NoLease, None));

    fixture.set(&["__reset:0", "1-0"]);
    assert_eq!(
        dead_letter(&mut fixture, 5, true),
        (PositionCommit::ResetPending, None)
    );
    assert!(dead_lettered_ids(&fixture).is_empty() && fixture.get("0").is_empty());

    fixture
        .server
        .command(&["HDEL", "re:p:{t}:c", "__reset:0"])
        .unwrap();
    assert_eq!(dead_letter(&mut fixture, 5, true).0, PositionCommit::Stored);
    assert_eq!(dead_lettered_ids(&fixture), [5]);
    assert!(fixture.get("0").starts_with("5-0|"));

    // If the XADD fails, the position must not move.
    fixture
        .server
        .command(&["SET", "re:d:{t}:c", "mine"])
        .unwrap();

    let id = StreamId::new(6, 0);
    let request = PendingDeadLetter {
        metadata: DeadLetterMetadata {
            topic: "t",
            partition: 0,
            first: id,
            last: id,
            attempts: 0,
            deliveries: 1,
            error: "",
            consumer: "c",
            reason: DeadLetterReason::Handler,
            omitted: 0,
            payload: None,
        },
        fields: &[],
        since_first_failure: Duration::ZERO,
        since_last_failure: Duration::ZERO,
        max_len: 1000,
        when_full: WhenLettersFull::Reject,
    };
    let rejected =
        fixture
            .store
            .dead_letter(&mut fixture.connection, &request, Some(at(6)), None, LONG);
    assert!(rejected.unwrap_err().to_string().contains("WRONGTYPE"));
    assert!(fixture.get("0").starts_with("5-0|"));
}

/// Includes values of equal length whose string order differs from their ID order.
#[test]
fn commit_compares_ids_numerically() {
    let mut fixture = Fixture::as_owner();
    let writer = |length: usize| "7".repeat(length);
    for (stored, own, commit_result) in [
        (
            format!("10-12345|{}", writer(28)),
            (10, 2),
            PositionCommit::Stale,
        ),
        (
            format!("10-12345|{}", writer(28)),
            (10, 12346),
            PositionCommit::Stored,
        ),
        (
            format!("10-1|{}", writer(36)),
            (10, 23456),
            PositionCommit::Stored,
        ),
        (
            format!("9-99|{}", writer(32)),
            (10, 1),
            PositionCommit::Stored,
        ),
        (
            format!("10-2|{}", writer(32)),
            (10, 1),
            PositionCommit::Stale,
        ),
        (
            format!("10-2|{}", writer(32)),
            (10, 2),
            PositionCommit::Stored,
        ),
        (
            format!("10-9|{}", writer(31)),
            (10, 10),
            PositionCommit::Stored,
        ),
        (
            format!("100-9|{}", writer(31)),
            (20, 10),
            PositionCommit::Stale,
        ),
        (
            format!("010-3|{}", writer(31)),
            (10, 2),
            PositionCommit::Stale,
        ),
        (
            format!("010-3|{}", writer(31)),
            (10, 4),
            PositionCommit::Stored,
        ),
        ("10-5".to_owned(), (10, 4), PositionCommit::Stale),
        ("10-5".to_owned(), (10, 5), PositionCommit::Stored),
        ("|-".to_owned(), (0, 1), PositionCommit::Stored),
    ] {
        fixture.set(&["0", &stored]);
        let position = Position {
            id: StreamId::new(own.0, own.1),
            ..at(0)
        };
        let mut actual = None;
        let store = &mut fixture.store;
        let connection = &mut fixture.connection;
        store
            .commit(connection, &[(0, position)], LONG, |_, f| actual = Some(f))
            .unwrap();
        assert_eq!(actual, Some(commit_result), "{own:?} over {stored}");

        let kept = fixture.get("0") == stored;
        assert_eq!(
            kept,
            commit_result == PositionCommit::Stale,
            "{own:?} over {stored}"
        );
    }
}

/// Another instance can start between the reads of ordinals and positions.
#[test]
fn concurrent_start_is_not_mistaken_for_lost_position() {
    let mut calls = 0;
    let stub = Stub::start(move |args, _| match &args[0][..] {
        b"HMGET" => {
            calls += 1;
            let value = |field: &[u8]| match (calls, field) {
                (1, _) | (_, b"partitions") => Reply::Nil,
                (_, b"0") => Reply::bulk("0-0|x"),
                _ => Reply::bulk("0-0 0"),
            };
            StubResponse::Reply(Reply::Array(args[2..].iter().map(|f| value(f)).collect()))
        }
        _ => StubResponse::Default,
    })
    .unwrap();
    let target = Target::parse(&stub.url()).unwrap();
    let mut connection = target.connect("store", None, LONG).unwrap();

    let store = new_store(&stub.url());
    let LoadedPositions { positions, .. } = store.load(&mut connection, 0..1, LONG).unwrap();
    let began = ReadPosition {
        id: StreamId::MIN,
        ordinal: None,
    };
    assert_eq!(positions, [LoadedPosition::At(began)]);
}

#[test]
fn buffer_of_a_clone_does_not_grow_with_the_stream_info() {
    let fixture = Fixture::new();
    let mut store = fixture.store.clone();
    store.encode_load_stream_info(&mut Vec::new(), 0);
    let capacity = store.text.capacity();

    let id = StreamId::new(u64::MAX, u64::MAX);
    let longest = StreamInfo {
        first: Some(id),
        last: id,
        added: u64::MAX,
        removed: u64::MAX,
        ..StreamInfo::default()
    };
    store.encode_save_stream_info(&mut Vec::new(), 0, &longest);

    assert_eq!(store.text.capacity(), capacity);
}
