//! The catch-up range of a new or rewound consumer is kept for it, but is not backlog.

use std::time::UNIX_EPOCH;

use streamlane::{
    admin::reset::ResetTo,
    config::{Delivery, EntryFormat, StartFrom, TopicSettings, Trim},
    consumer::ConsumerBuilder,
    *,
};

use crate::support::{harness::PrivateCluster, *};

const LIMIT: u64 = 400;
const PROCESSED: u64 = 1000;
const BATCH: u64 = 50;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Kind {
    Ordered,
    Queue,
    Transactional,
    Timestamp,
}

use Kind::*;

fn untrimmed() -> TopicSettings {
    TopicSettings::default().partitions(1).trim(Trim::None)
}

/// The topic `t`, whose last partition has the messages.
struct Fixture {
    settings: Settings,
    streams: Streams,
    partition: u32,
}

impl Fixture {
    fn new(url: &str, of_topic: TopicSettings) -> Self {
        let partition = of_topic.partitions.unwrap() - 1;
        let settings = Settings::default().url(url).with_topic("t", of_topic);
        Self {
            streams: Streams::open(settings.clone()).unwrap(),
            settings,
            partition,
        }
    }

    /// The consumer `old` has processed every message, and the backlog is limited.
    fn with_processed(url: &str, of_topic: TopicSettings, kind: Kind) -> Self {
        let fixture = Self::new(url, of_topic);
        for _ in 0..PROCESSED / BATCH {
            fixture.send().unwrap();
        }
        assert_eq!(fixture.catch_up("old", kind), PROCESSED);
        let alter = fixture.streams.admin().alter("t");
        alter.max_backlog(LIMIT).apply().unwrap();
        fixture
    }

    /// Publishes one batch from a new client, which has to measure the backlog.
    fn send(&self) -> Result<()> {
        let record = Record::new("T", &[b'x'; 1000][..]).partition(self.partition);
        let streams = Streams::open(self.settings.clone())?;
        let acks = streams
            .publisher("t")?
            .send_batch(&vec![record; BATCH as usize]);
        acks.into_iter().try_for_each(|ack| ack.map(drop))
    }

    /// Returns how many messages the partition accepts.
    fn fill(&self) -> u64 {
        for batches in 0..=PROCESSED / BATCH {
            match self.send() {
                Err(e) if e.kind() == ErrorKind::TopicFull => return batches * BATCH,
                sent => sent.unwrap(),
            }
        }
        panic!("the backlog is not limited");
    }

    fn backlog(&self) -> metrics::Backlog {
        let mut all = self.streams.admin().backlogs("t").unwrap();
        all.remove(self.partition as usize)
    }

    fn builder(&self, name: &str, kind: Kind) -> ConsumerBuilder {
        let builder = self.streams.consumer("t").name(name);
        match kind {
            Queue => builder.delivery(Delivery::WorkQueue),
            Timestamp => builder.start_from(StartFrom::Timestamp(UNIX_EPOCH + ms(PAST_MS))),
            Ordered | Transactional => builder,
        }
    }

    /// Starts and stops a consumer that processes nothing.
    fn try_out(&self, name: &str, kind: Kind) {
        let builder = self.builder(name, kind).batch_size(1);
        let builder = match kind {
            Transactional => builder.transactional_handler(|_, _| Err("down").or_block()),
            _ => builder.handler(|_| Err("down").or_block()),
        };
        drop(builder.start().unwrap());
    }

    /// Runs a consumer up to the end, and returns how many messages it has processed.
    fn catch_up(&self, name: &str, kind: Kind) -> u64 {
        let seen = Seen::default();
        let record = seen.clone();
        let handle = move || {
            record.push(());
            Ok(())
        };
        let builder = self.builder(name, kind);
        let builder = match kind {
            Transactional => builder.transactional_handler(move |_, _| handle()),
            _ => builder.handler(move |_| handle()),
        };
        builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        seen.len() as u64
    }

    fn delete(&self, name: &str) {
        let delete = self.streams.admin().delete_consumer("t", name);
        delete.discard().repeat().force().apply().unwrap();
    }

    fn rewind(&self, name: &str) {
        let reset = self.streams.admin().reset("t", name, ResetTo::Start);
        reset.create().repeat().keep_pending().apply().unwrap();
    }
}

#[test]
fn new_consumer_catches_up_and_only_later_messages_fill_the_backlog() {
    let long = |max_len| TopicSettings::default().partitions(1).max_len(max_len);
    let packed = untrimmed().format(EntryFormat::Packed);
    let rows = [
        (untrimmed(), Ordered, Ordered),
        (untrimmed(), Ordered, Queue),
        (untrimmed(), Queue, Timestamp),
        (untrimmed(), Transactional, Transactional),
        (long(100_000), Queue, Queue),
        (long(PROCESSED).trim(Trim::Exact), Ordered, Ordered),
        (packed, Ordered, Ordered),
    ];
    for (row, (of_topic, old, new)) in rows.into_iter().enumerate() {
        let server = server();
        let fixture = Fixture::with_processed(&server.url(), of_topic, old);
        fixture.try_out("new", new);
        assert_eq!(fixture.backlog().messages, 0, "row {row}");
        assert_eq!(fixture.fill(), LIMIT, "row {row}");

        // Neither the progress of another consumer nor a restart makes room.
        assert_eq!(fixture.catch_up("old", old), LIMIT, "row {row}");
        fixture.try_out("new", new);
        let backlog = fixture.backlog();
        assert_eq!(backlog.messages, LIMIT, "row {row}");
        assert_eq!(backlog.slowest, ["new"], "row {row}");
        assert_eq!(fixture.fill(), 0, "row {row}");

        assert_eq!(fixture.catch_up("new", new), PROCESSED + LIMIT, "row {row}");
        fixture.send().unwrap();
    }
}

#[test]
fn catch_up_range_does_not_count_towards_the_size_limit() {
    let server = server();
    let fixture = Fixture::with_processed(&server.url(), untrimmed(), Ordered);
    let alter = fixture.streams.admin().alter("t").max_backlog(1_000_000);
    alter.max_backlog_bytes(LIMIT * 1000).apply().unwrap();

    fixture.try_out("new", Ordered);
    assert_eq!(fixture.backlog().bytes, 0);
    assert_eq!(fixture.fill(), LIMIT);
}

#[test]
fn jobs_that_are_processed_after_a_stuck_one_do_not_count() {
    let server = server();
    let fixture = Fixture::with_processed(&server.url(), untrimmed(), Ordered);
    fixture.try_out("queue", Queue);
    fixture.delete("old");
    assert_eq!(fixture.fill(), LIMIT);

    // The first job stays pending.
    let key = stream_key("t", 0);
    let read = ["XREADGROUP", "GROUP", "queue", "m", "NOACK", "STREAMS"];
    run_command(&server, &[&read[..], &[&key, ">"]].concat());
    assert!(fixture.backlog().messages < BATCH);

    fixture.try_out("new", Ordered);
    assert!(fixture.backlog().messages < BATCH);
}

#[test]
fn catch_up_range_of_a_spread_topic_does_not_count() {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let of_topic = untrimmed().partitions(3).co_locate_partitions(false);
    let fixture = Fixture::with_processed(&cluster.url(), of_topic, Queue);
    fixture.try_out("ordered", Ordered);
    fixture.try_out("queue", Queue);
    assert_eq!(fixture.fill(), LIMIT);
}

#[test]
fn event_store_accepts_appends_while_a_new_projection_is_behind() {
    let server = server();
    let of_topic = TopicSettings::default().partitions(1).max_backlog(LIMIT);
    let fixture = Fixture::new(&server.url(), of_topic);
    let append = || {
        let store = Streams::open(fixture.settings.clone())?.event_store("t")?;
        store.append_always("entity", &vec![Record::new("T", "x"); LIMIT as usize])
    };
    append().unwrap();
    fixture.catch_up("old", Ordered);

    fixture.try_out("new", Ordered);
    append().unwrap();
    assert_eq!(append().unwrap_err().kind(), ErrorKind::TopicFull);
}

#[test]
fn reset_leaves_the_backlog_as_it_is() {
    for (kind, name) in [(Ordered, "old"), (Queue, "old"), (Ordered, "created")] {
        let server = server();
        let fixture = Fixture::with_processed(&server.url(), untrimmed(), kind);
        fixture.send().unwrap();
        fixture.rewind(name);
        assert_eq!(fixture.backlog().messages, BATCH, "{kind:?} {name}");
        assert_eq!(fixture.fill(), LIMIT - BATCH, "{kind:?} {name}");

        fixture.catch_up("other", Ordered);
        fixture.rewind(name);
        assert_eq!(fixture.fill(), 0, "{kind:?} {name}");
        assert_eq!(fixture.catch_up(name, kind), PROCESSED + LIMIT);
    }
}

#[test]
fn messages_that_no_consumer_has_processed_are_always_backlog() {
    let server = server();
    let fixture = Fixture::new(&server.url(), untrimmed().max_backlog(LIMIT));
    assert_eq!(fixture.fill(), LIMIT);

    fixture.try_out("a", Ordered);
    for (new, replaced) in [("b", "a"), ("a", "b")] {
        fixture.try_out(new, Ordered);
        fixture.delete(replaced);
        assert_eq!(fixture.fill(), 0, "{new}");
    }
}

#[test]
fn deleting_and_starting_a_consumer_does_not_grow_a_trimmed_topic() {
    let server = server();
    let of_topic = TopicSettings::default().partitions(1).max_len(PROCESSED);
    let fixture = Fixture::with_processed(&server.url(), of_topic, Ordered);
    fixture.try_out("a", Ordered);
    assert_eq!(fixture.fill(), LIMIT);

    // The consumers overlap, so that no trim runs between them.
    fixture.catch_up("old", Ordered);
    fixture.try_out("b", Ordered);
    fixture.delete("a");
    assert_eq!(fixture.fill(), 0);
    assert_eq!(fixture.backlog().slowest, ["b"]);
}

#[test]
fn catch_up_range_is_copied_inherited_and_deleted_with_its_consumer() {
    let server = server();
    let fixture = Fixture::with_processed(&server.url(), untrimmed(), Ordered);
    fixture.try_out("new", Ordered);
    fixture.send().unwrap();
    fixture.catch_up("old", Ordered);

    let copy = fixture.streams.admin().copy_consumer("t", "new", "copy");
    copy.apply().unwrap();
    fixture.delete("new");
    fixture.delete("old");
    fixture.try_out("later", Queue);
    let backlog = fixture.backlog();
    assert_eq!(backlog.messages, BATCH);
    assert_eq!(backlog.slowest, ["copy", "later"]);

    fixture.delete("copy");
    fixture.delete("later");
    let keys = server.command(&["KEYS", "re:p:*"]).unwrap();
    assert!(keys.items().is_empty(), "{keys:?}");
}

#[test]
fn everything_counts_without_a_valid_end_of_the_catch_up_range() {
    let server = server();
    let fixture = Fixture::with_processed(&server.url(), untrimmed(), Ordered);
    fixture.try_out("new", Ordered);

    let meta = "re:p:{t}:new:meta";
    for value in ["?", "99999999999999-0 1", "1-0 5000"] {
        run_command(&server, &["HSET", meta, "0:historyEnd", value]);
        assert_eq!(fixture.backlog().messages, PROCESSED, "{value}");
    }

    // An earlier release has stored none, and a restart must not hide that consumer's backlog.
    run_command(&server, &["HDEL", meta, "0:historyEnd"]);
    fixture.try_out("new", Ordered);
    assert_eq!(fixture.fill(), 0);
}
