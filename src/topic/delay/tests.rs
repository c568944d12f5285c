#![allow(clippy::unwrap_used)]

use std::time::Duration;

use super::{
    item::Destination,
    queue::{PublishDueResult, SCHEDULE},
    *,
};
use crate::{
    error::{Result, ServerErrorKind},
    net::{Connection, Target},
    testing::{PrivateServer, Reply},
};

const LONG: Duration = Duration::from_secs(20);

const QUEUE: &str = "re:dl:{t}";
const META: &str = "re:m:{t}";
const ITEMS: &str = "re:di:{t}";
const DEAD_LETTERS: &str = "re:d:{t}:c";

struct Fixture {
    server: PrivateServer,
    connection: Connection,
}

fn fixture() -> Fixture {
    fixture_with(PrivateServer::start().unwrap())
}

fn fixture_with(server: PrivateServer) -> Fixture {
    let target = Target::parse(&server.url()).unwrap();
    let connection = target.connect("test", None, LONG).unwrap();
    Fixture { server, connection }
}

fn streams(n: usize) -> Vec<String> {
    (0..n).map(|p| format!("re:s:{{t}}:{p}")).collect()
}

/// Builds an item for stream `target` with the single field `b`.
fn item(target: u32, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    item::write_header(&mut out, Destination::Stream(target), 1);
    item::write_string(&mut out, b"b");
    item::write_string(&mut out, body);
    out
}

impl Fixture {
    fn command<A: AsRef<[u8]>>(&self, args: &[A]) -> Reply {
        self.server.command(args).unwrap()
    }

    fn count(&self, command: &str, key: &str) -> i64 {
        self.command(&[command, key]).int().unwrap()
    }

    /// Adds an item that is due in `ms` milliseconds.
    fn add(&self, id: &str, ms: i64, item: &[u8]) {
        self.add_at(id, self.now_ms() + ms, item);
    }

    fn add_at(&self, id: &str, due: i64, item: &[u8]) {
        let due = due.to_string();
        let added = self.command(&[&b"HSET"[..], ITEMS.as_bytes(), id.as_bytes(), item]);
        assert_eq!(added.int(), Some(1));
        self.command(&["ZADD", QUEUE, &due, id]);
    }

    fn now_ms(&self) -> i64 {
        let time = self.command(&["TIME"]);
        let part = |i: usize| time.items()[i].int().unwrap();
        part(0) * 1000 + part(1) / 1000
    }

    fn run(&mut self, targets: usize, letters: Option<&str>) -> Result<PublishDueResult> {
        let letter: [&[u8]; 19] = [
            b"*",
            b"!",
            b"12",
            b"!consumer",
            b"c",
            b"!topic",
            b"t",
            b"!partition",
            b"0",
            b"!first",
            b"0-0",
            b"!last",
            b"0-0",
            b"!attempts",
            b"0",
            b"!deliveries",
            b"0",
            b"!reason",
            b"malformed",
        ];
        let due = DelayQueue {
            indexes: &[],
            queue: QUEUE.as_bytes(),
            items: ITEMS.as_bytes(),
            dead_letters: letters.map(|key| (key.as_bytes(), &letter[..])),
            meta: Some(META.as_bytes()),
            targets: &streams(targets),
            limit: None,
            skip: &Skip::default(),
        };
        due.publish(&mut self.connection, LONG)
    }

    fn bodies(&self, partition: u32) -> Vec<Vec<u8>> {
        let key = format!("re:s:{{t}}:{partition}");
        let range = self.command(&["XRANGE", &key, "-", "+"]);
        let entries = range.items().iter();
        entries
            .map(|e| match &e.items()[1].items()[1] {
                Reply::Bulk(body) => body.clone(),
                other => panic!("{other:?}"),
            })
            .collect()
    }

    fn texts(&self, partition: u32) -> Vec<String> {
        let bodies = self.bodies(partition).into_iter();
        bodies.map(|b| String::from_utf8(b).unwrap()).collect()
    }
}

#[test]
fn due_items_are_published_by_time_then_id() {
    let mut fixture = fixture();
    assert_eq!(
        fixture.run(2, None).unwrap().next,
        None,
        "the queue should be empty"
    );

    let now = fixture.now_ms();
    for (id, ms, target, body) in [
        ("2", -5, 1, "third"),
        ("1", -5, 1, "second"),
        ("9", -500, 1, "first"),
        ("3", -1, 0, "alone"),
        ("4", 60_000, 1, "later"),
    ] {
        fixture.add_at(id, now + ms, &item(target, body.as_bytes()));
    }

    let moved = fixture.run(2, None).unwrap();
    assert_eq!((moved.published, moved.postponed.len()), (4, 0));
    let next = moved.next.unwrap();
    assert!(
        next > Duration::from_secs(30) && next <= Duration::from_mins(1),
        "{next:?}"
    );
    assert_eq!(fixture.texts(1), ["first", "second", "third"]);
    assert_eq!(fixture.texts(0), ["alone"]);
    let again = fixture.run(2, None).unwrap();
    assert_eq!(again.published, 0, "a retry must not publish duplicates");
    assert_eq!(
        (fixture.count("ZCARD", QUEUE), fixture.count("HLEN", ITEMS)),
        (1, 1)
    );
}

#[test]
fn script_call_is_limited_by_count_and_bytes() {
    let mut fixture = fixture();
    let now = fixture.now_ms();
    for n in 0..80 {
        fixture.add_at(&format!("{n:03}"), now, &item(0, n.to_string().as_bytes()));
    }

    let moved: Vec<_> = (0..3).map(|_| fixture.run(1, None).unwrap()).collect();
    let counts: Vec<_> = moved.iter().map(|m| m.published).collect();
    assert_eq!(counts, [33, 33, 14]);
    assert_eq!(
        moved[0].next,
        Some(Duration::ZERO),
        "more items are already due"
    );
    assert_eq!(moved[2].next, None);
    let all: Vec<_> = (0..80).map(|n| n.to_string()).collect();
    assert_eq!(fixture.texts(0), all);
    assert_eq!(fixture.command(&["EXISTS", QUEUE, ITEMS]).int(), Some(0));

    for n in 0..5 {
        fixture.add(&n.to_string(), -1000, &item(0, &vec![b'x'; 80_000]));
    }

    let counts: Vec<_> = (0..3)
        .map(|_| fixture.run(1, None).unwrap().published)
        .collect();
    assert_eq!(counts, [2, 2, 1]);
}

#[test]
fn binary_and_large_items_are_preserved() {
    let mut fixture = fixture();
    let all: Vec<u8> = (0..=255).collect();
    let large = all.repeat(20_000_000 / all.len());
    fixture.add("1", -3, &item(0, &all));
    fixture.add("2", -2, &item(0, &large));
    fixture.add("3", -1, &item(0, b""));

    let mut many = Vec::new();
    item::write_header(&mut many, Destination::Stream(0), 3000);
    for n in 0..3000 {
        item::write_string(&mut many, format!("field-{n}").as_bytes());
        item::write_string(&mut many, if n % 2 == 0 { b"" } else { &all });
    }

    fixture.add("4", -1, &many);
    while fixture.run(1, None).unwrap().next.is_some() {}
    let bodies = fixture.bodies(0);
    assert_eq!(bodies.len(), 4);
    assert!(bodies[0] == all && bodies[1] == large && bodies[2].is_empty());
    let last = fixture.command(&["XREVRANGE", "re:s:{t}:0", "+", "-", "COUNT", "1"]);
    let fields = last.items()[0].items()[1].items();
    assert_eq!(fields.len(), 6000);

    for n in 0..3000 {
        assert_eq!(fields[2 * n], Reply::bulk(format!("field-{n}")));
        let value: &[u8] = if n % 2 == 0 { b"" } else { &all };
        assert_eq!(fields[2 * n + 1], Reply::bulk(value));
    }
}

#[test]
fn the_script_maps_a_hash_like_a_publisher() {
    let mut fixture = fixture();
    for count in [1, 2, 7, 1000] {
        // Lua's numbers cannot represent the larger ones.
        for hash in [0, 1 << 32, (1 << 53) + 1, u64::MAX - 1, u64::MAX] {
            let destination = Destination::KeyHash(hash);
            let mut bytes = Vec::new();
            item::write_header(&mut bytes, destination, 1);
            item::write_string(&mut bytes, b"b");
            item::write_string(&mut bytes, b"x");
            assert_eq!(item::parse(&bytes).unwrap().0, destination);

            fixture.command(&["FLUSHALL"]);
            fixture.add("1", -5, &bytes);
            fixture.run(count as usize, None).unwrap();
            assert_eq!(
                fixture.texts(destination.index(count)),
                ["x"],
                "{hash} % {count}"
            );
        }
    }
}

#[test]
fn items_wait_during_a_hold_and_until_the_caller_knows_all_partitions() {
    let mut fixture = fixture();
    for (field, value, published) in [
        ("partitions", "3", 0),
        ("partitions", "2", 1),
        ("partitions", "1", 1),
        ("partitions", "65537", 1),
        ("partitions", "1e3", 1),
        ("delaysHeldUntilMs", "99999999999999", 0),
        ("delaysHeldUntilMs", "1", 1),
        ("delaysHeldUntilMs", "x", 1),
    ] {
        fixture.command(&["FLUSHALL"]);
        fixture.command(&["HSET", META, field, value]);
        fixture.add("1", -5, &item(0, b"x"));

        let result = fixture.run(2, None).unwrap();
        assert_eq!(result.published, published, "{field}={value}");
        assert_eq!(result.next.is_some(), published == 0, "{field}={value}");
    }
}

#[test]
fn corrupt_item_does_not_block_others() {
    let mut fixture = fixture();
    fixture.command(&["SET", "re:s:{t}:1", "no stream"]);
    let good = item(0, b"good");
    let mut cut = good.clone();
    cut.pop();

    let mut more = good.clone();
    more.push(0xc0);
    let bad: [(&str, &[u8]); 9] = [
        ("bytes", b"\xc1\xff"),
        ("empty", b""),
        ("cut", &cut),
        ("more", &more),
        ("number", b"\x07"),
        ("nil inside", b"\x93\xa11\xa1b\xc0"),
        ("number inside", b"\x93\xa11\xa1b\x07"),
        ("odd", b"\x94\xa11\xa1b\xa0\xa1c"),
        ("no number", b"\x93\xa1x\xa1b\xa0"),
    ];
    for (i, (_, bytes)) in bad.iter().enumerate() {
        fixture.add(&format!("0{i}"), -10, bytes);
    }

    fixture.add("10", -9, &item(1, b"wrong type"));
    fixture.add("11", -9, &item(7, b"unknown"));
    fixture.add("12", -9, b"\x93\xa21x\xa1b\xa0");
    fixture.add("13", -9, &item(1, b"wrong type"));
    fixture.command(&["ZADD", QUEUE, "5", "20"]); // without an item
    fixture.add("30", -1, &good);

    let moved = fixture.run(2, None).unwrap();
    assert_eq!(
        (moved.published, moved.postponed.len()),
        (1, 14),
        "{moved:?}"
    );
    assert_eq!(fixture.texts(0), ["good"]);

    let reason = |id: &str| {
        let found = moved.postponed.iter().find(|(i, _)| i == id);
        found.unwrap().1.clone()
    };
    for (i, (description, _)) in bad.iter().enumerate() {
        assert!(
            reason(&format!("0{i}")).contains("corrupt"),
            "{description}"
        );
    }

    assert!(reason("10").starts_with("WRONGTYPE"), "{}", reason("10"));
    assert!(reason("11").contains("partition"));
    assert!(reason("20").contains("missing"));

    for (id, description) in [
        (
            "00",
            "; cannot dead-letter it: no dead-letter stream; retrying",
        ),
        ("00", "; retrying in a minute"),
        ("10", "; retrying in a minute"),
        ("11", "; retrying in a second"),
    ] {
        assert!(reason(id).contains(description), "{id}: {}", reason(id));
    }
    assert!(!reason("20").contains("again"), "{}", reason("20"));
    assert!(!reason("13").is_empty());

    // Failed items are postponed by a minute, or by a second for an unknown partition.
    assert_eq!(
        (fixture.count("ZCARD", QUEUE), fixture.count("HLEN", ITEMS)),
        (13, 13)
    );
    let now = fixture.now_ms();
    for (id, least, max) in [
        ("00", 30_000, 60_000),
        ("10", 30_000, 60_000),
        ("11", -20_000, 1000),
    ] {
        let due = fixture.command(&["ZSCORE", QUEUE, id]).int().unwrap() - now;
        assert!(due > least && due <= max, "{id}: {due}");
    }
    assert!(moved.next.unwrap() <= Duration::from_secs(1));
}

#[test]
fn corrupt_item_is_dead_lettered_if_configured() {
    let mut fixture = fixture();
    fixture.add("1", -2, b"\xc1\xff");
    fixture.add("2", -1, &item(0, b"good"));
    let moved = fixture.run(1, Some(DEAD_LETTERS)).unwrap();
    assert_eq!(
        (moved.published, moved.postponed.len(), moved.next),
        (1, 1, None)
    );
    let kept = "the item is corrupt; dead-lettered";
    assert_eq!(moved.postponed[0].1, kept);

    let letters = fixture.command(&["XRANGE", DEAD_LETTERS, "-", "+"]);
    let fields = letters.items()[0].items()[1].items();
    let pairs = fields.chunks(2).map(|pair| match pair {
        [Reply::Bulk(name), Reply::Bulk(value)] => (name.clone(), value.clone()),
        other => panic!("{other:?}"),
    });
    let letter = crate::wire::ParsedDeadLetter::parse(pairs.collect()).unwrap();
    assert_eq!(letter.fields, [(b"item".to_vec(), b"\xc1\xff".to_vec())]);
    assert!(
        letter.error.contains("corrupt") && letter.since_ms > 0,
        "{letter:?}"
    );
    assert_eq!(
        letter.reason,
        Some(crate::wire::DeadLetterReason::Malformed)
    );

    // The item stays queued if dead-lettering fails.
    fixture.command(&["SET", DEAD_LETTERS, "no stream"]);
    fixture.add("3", -2, b"\xc1\xff");
    let moved = fixture.run(1, Some(DEAD_LETTERS)).unwrap();
    assert_eq!((moved.published, fixture.count("ZCARD", QUEUE)), (0, 1));
    let reason = &moved.postponed[0].1;
    assert!(
        reason.contains("cannot dead-letter it: WRONGTYPE"),
        "{reason}"
    );
    assert!(reason.ends_with("retrying in a minute"), "{reason}");
}

#[test]
fn items_stay_queued_when_server_rejects_writes() {
    let mut fixture = fixture();
    fixture.add("1", -2, &item(0, b"one"));
    fixture.add("2", -1, &item(0, b"two"));
    fixture.command(&["CONFIG", "SET", "maxmemory", "1"]); // Does not prevent the final run.
    fixture.command(&["REPLICAOF", "127.0.0.1", "1"]);

    let e = fixture.run(1, None).unwrap_err();
    assert_eq!(
        e.server_error_kind(),
        Some(ServerErrorKind::ReadOnly),
        "{e}"
    );

    fixture.command(&["REPLICAOF", "NO", "ONE"]);
    let mut fixture = fixture_with(fixture.server);
    assert_eq!(
        (fixture.count("ZCARD", QUEUE), fixture.count("HLEN", ITEMS)),
        (2, 2)
    );
    assert_eq!(fixture.run(1, None).unwrap().published, 2);
}

/// Another process may have the permission, so the item must not be postponed.
#[test]
fn items_stay_queued_without_xadd_permission() {
    let fixture = fixture();
    fixture.add("1", -2, &item(0, b"one"));
    fixture.command(&["ACL", "SETUSER", "poor", "on", ">x", "~*", "+@all", "-xadd"]);
    let path = fixture.server.socket_path();
    let target = Target::parse(&format!("unix://poor:x@{}", path.display())).unwrap();

    let connection = target.connect("test", None, LONG).unwrap();
    let mut fixture = Fixture {
        connection,
        ..fixture
    };
    let refused = match fixture.run(1, None) {
        Ok(moved) => {
            assert_eq!((moved.published, moved.postponed.len()), (0, 0));
            moved.error.unwrap()
        }
        Err(e) => e,
    };

    assert!(refused.is_connection_reusable(), "{refused}");
    assert_eq!(
        (fixture.count("ZCARD", QUEUE), fixture.count("HLEN", ITEMS)),
        (1, 1)
    );
    let due = fixture.command(&["ZSCORE", QUEUE, "1"]).int().unwrap();
    assert!(due < fixture.now_ms(), "the due time should be unchanged");
}

/// Runs the schedule script and returns its raw reply.
fn schedule(fixture: &Fixture, mode: &str, ms: &str, token: &str) -> String {
    // The marker of the previous call would make this one a duplicate.
    let marker = "marker:{t}";
    fixture.command(&["DEL", marker]);

    let item = item(0, b"x");
    let args: [&[u8]; 14] = [
        b"EVAL",
        SCHEDULE.text.as_bytes(),
        b"4",
        QUEUE.as_bytes(),
        ITEMS.as_bytes(),
        b"re:dl:{t}:mover",
        marker.as_bytes(),
        token.as_bytes(),
        b"3000",
        mode.as_bytes(),
        ms.as_bytes(),
        b"",
        &item,
        b"60000",
    ];
    fixture.command(&args).text()
}

#[test]
fn ids_with_equal_due_time_sort_in_insertion_order() {
    let mut fixture = fixture();
    let due = (fixture.now_ms() + 3_600_000).to_string();
    let token = |n: u32| format!("{:016x}", u64::MAX - u64::from(n));
    let ids: Vec<_> = (0..500)
        .map(|n| schedule(&fixture, "at", &due, &token(n)))
        .collect();
    let ids: Vec<_> = ids.iter().map(|a| a.split(' ').nth(1).unwrap()).collect();
    assert!(
        ids.is_sorted() && ids.iter().all(|id| id.len() == 33),
        "{ids:?}"
    );
    let members = fixture.command(&["ZRANGE", QUEUE, "0", "-1"]);
    let members: Vec<_> = members.items().iter().map(Reply::text).collect();
    assert_eq!(members, ids);

    // The order also holds after the clock has moved backwards.
    let ahead = "9000000000000000-00000000000000ff";
    fixture.command(&["ZADD", QUEUE, &due, ahead]);
    let next = schedule(&fixture, "at", &due, &token(0));
    assert!(next.contains("9000000000000001-"), "{next}");

    fixture.command(&["ZREM", QUEUE, ahead]);
    fixture.command(&["ZUNIONSTORE", QUEUE, "1", QUEUE, "WEIGHTS", "0"]); // Makes all items due.
    while fixture.run(1, None).unwrap().next.is_some() {}
    assert_eq!(fixture.count("XLEN", "re:s:{t}:0"), 501);
}

#[test]
fn scheduling_earliest_imminent_item_takes_the_lease() {
    let fixture = fixture();
    let holder = || fixture.command(&["GET", "re:dl:{t}:mover"]).text();
    let [one, two] = [1, 2].map(|n: u64| format!("{n:016x}"));
    assert!(!schedule(&fixture, "after", "60000", &one).contains('!'));
    assert_eq!(holder(), "", "no item is due soon");
    assert!(schedule(&fixture, "after", "1500", &one).ends_with('!'));
    assert_eq!(holder(), one);

    let ttl = fixture.count("PTTL", "re:dl:{t}:mover");
    assert!(ttl > 0 && ttl <= 3000, "{ttl}");
    assert!(!schedule(&fixture, "after", "1900", &two).contains('!'));
    assert_eq!(holder(), one, "a later item must not take the lease");
    assert!(schedule(&fixture, "after", "10", &two).ends_with('!'));
    assert_eq!(holder(), two);
    assert!(
        schedule(&fixture, "at", "0", &one).ends_with('!'),
        "in the past"
    );
    assert_eq!(schedule(&fixture, "at", "99999999999999", &one), "far");
    assert_eq!(fixture.count("ZCARD", QUEUE), 5);
}

#[test]
fn replacing_the_last_skipped_item_does_not_skip_others() {
    let mut fixture = fixture();
    fixture.add("other", -1000, &item(1, b"x"));
    fixture.add("replaced", 60_000, &item(0, b"x"));
    let queue = DelayQueue {
        indexes: &[],
        queue: QUEUE.as_bytes(),
        items: ITEMS.as_bytes(),
        dead_letters: None,
        meta: Some(META.as_bytes()),
        targets: &streams(2),
        limit: None,
        skip: &Skip {
            is_full: vec![true, false],
            last: b"replaced".into(),
        },
    };

    let result = queue.publish(&mut fixture.connection, LONG).unwrap();
    assert_eq!(result.published, 1);
}
