//! A backlog is sent in chunks, and the next one is encoded while one is in flight.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Barrier,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use streamlane::{
    config::{EntryFormat, TopicSettings},
    testing::{Client, PrivateServer},
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    proxy::{forward, is_command, pass_through},
    *,
};

const MESSAGES: u32 = 6000;
const PARTITIONS: u32 = 2;

#[derive(Clone, Copy, Debug)]
enum Api {
    Batch,
    Buffered,
}

/// What happens to the third chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Refused,
    RequestLost,
    ReplyLost,
    ScriptsFlushed,
}

fn for_each_case(test: impl Fn(EntryFormat, Api)) {
    for format in [EntryFormat::Plain, EntryFormat::Packed] {
        test(format, Api::Batch);
        test(format, Api::Buffered);
    }
}

fn topic(format: EntryFormat) -> TopicSettings {
    TopicSettings::default()
        .partitions(PARTITIONS)
        .format(format)
        .max_len(100_000)
}

/// A large chunk of these has several packed entries per partition.
fn record(n: u32) -> Record<'static> {
    Record::new("T", format!("{n:100}")).partition(n % PARTITIONS)
}

/// Asserts that each partition has exactly the messages with an ID, in order and under that ID.
fn assert_stored(streams: &Streams, ids: &[Option<StreamId>], case: &str) {
    for partition in 0..PARTITIONS {
        let sent = (0..).zip(ids).filter(|(n, _)| n % PARTITIONS == partition);
        let expected = sent.filter_map(|(n, id)| Some(((*id)?, record(n).body().to_vec())));

        let stored = stored_messages(streams, "t", partition).unwrap();
        let stored = stored.iter().map(|m| (m.id(), m.body().to_vec()));
        assert!(stored.eq(expected), "{case}: partition {partition}");
    }
}

/// Holds the first chunk at `gate`, so that a backlog forms, and counts the `chunks`.
fn proxy(
    server: &PrivateServer,
    fault: Fault,
    gate: Arc<Barrier>,
    chunks: Arc<AtomicUsize>,
) -> Stub {
    let address = ([127, 0, 0, 1], server.port());
    let connect = move || Client::connect(address.into()).unwrap();
    let mut control = connect();
    let mut run = move |line: &str| {
        let args: Vec<_> = line.split(' ').map(Vec::from).collect();
        forward(&mut control, &args);
    };

    let mut connections = BTreeMap::new();
    let script = move |args: &[Vec<u8>], number| {
        if ["HELLO", "CLIENT"].iter().any(|c| is_command(args, c)) {
            return StubResponse::Default;
        }
        if is_command(args, "MULTI") {
            match (chunks.fetch_add(1, SeqCst), fault) {
                (0, _) => _ = gate.wait(),
                (2, Fault::Refused) => run("CONFIG SET min-replicas-to-write 1"),
                (2, Fault::ScriptsFlushed) => run("SCRIPT FLUSH"),
                _ => {}
            }
        }

        let ends_third = is_command(args, "EXEC") && chunks.load(SeqCst) == 3;
        if ends_third && fault == Fault::RequestLost {
            return StubResponse::Close;
        }
        let reply = pass_through(connections.entry(number).or_insert_with(connect), args);
        match fault {
            Fault::ReplyLost if ends_third => return StubResponse::Close,
            Fault::Refused if ends_third => run("CONFIG SET min-replicas-to-write 0"),
            _ => {}
        }
        reply
    };
    Stub::start(script).unwrap()
}

#[test]
fn prepared_chunk_does_not_overtake_one_that_fails() {
    use Fault::{Refused, ReplyLost, RequestLost, ScriptsFlushed};

    for_each_case(|format, api| {
        for fault in [Refused, RequestLost, ReplyLost, ScriptsFlushed] {
            let case = format!("{format:?}, {api:?}, {fault:?}");
            let server = PrivateServer::builder().tcp().start().unwrap();
            connect_admin(&server).create("t", topic(format)).unwrap();

            let gate = Arc::new(Barrier::new(match api {
                Api::Batch => 1,
                Api::Buffered => 2,
            }));
            let chunks = Arc::new(AtomicUsize::new(0));
            let proxy = proxy(&server, fault, Arc::clone(&gate), Arc::clone(&chunks));
            let settings = Settings::default().url(proxy.url());
            let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();

            let records: Vec<_> = (0..MESSAGES).map(record).collect();
            let ids: Vec<_> = match api {
                Api::Batch => {
                    let acks = streams.publisher("t").unwrap().send_batch(&records);
                    acks.into_iter().map(|ack| Some(ack.unwrap().id)).collect()
                }
                Api::Buffered => {
                    let buffered = streams.buffered("t").unwrap();
                    let enqueue = |record| buffered.enqueue_tracked(record).unwrap();
                    let receipts: Vec<_> = records.iter().map(enqueue).collect();
                    gate.wait();
                    let wait = |receipt| Some(final_result(receipt, WAIT_TIMEOUT).unwrap());
                    receipts.into_iter().map(wait).collect()
                }
            };

            assert!(
                chunks.load(SeqCst) > 3,
                "{case}: no chunk follows the fault"
            );
            assert_stored(&Streams::connect(&server.url()).unwrap(), &ids, &case);
        }
    });
}

#[test]
fn invalid_message_in_a_later_chunk_fails_alone() {
    const INVALID: [u32; 4] = [512, 1024, 1500, MESSAGES - 1];

    for_each_case(|format, api| {
        let server = server();
        let settings = Settings::default().url(server.url());
        let streams = Streams::open(settings.with_topic("t", topic(format))).unwrap();
        let mut records: Vec<_> = (0..MESSAGES).map(record).collect();
        for n in INVALID {
            records[n as usize] = record(n).partition(PARTITIONS);
        }

        let ids: Vec<_> = match api {
            Api::Batch => {
                let acks = streams.publisher("t").unwrap().send_batch(&records);
                acks.into_iter().map(|ack| Some(ack.ok()?.id)).collect()
            }
            Api::Buffered => {
                let buffered = streams.buffered("t").unwrap();
                let receipts: Vec<_> = records
                    .iter()
                    .map(|record| buffered.enqueue_tracked(record).ok())
                    .collect();
                let wait = |receipt: Option<_>| final_result(receipt?, WAIT_TIMEOUT).ok();
                receipts.into_iter().map(wait).collect()
            }
        };

        let case = format!("{format:?}, {api:?}");
        let failed = (0..).zip(&ids).filter(|(_, id)| id.is_none());
        assert!(failed.map(|(n, _): (u32, _)| n).eq(INVALID), "{case}");
        assert_stored(&streams, &ids, &case);
    });
}

#[test]
fn backlog_stops_at_a_full_partition_and_continues_in_order() {
    const MAX_BACKLOG: u64 = 600;
    /// The largest chunk.
    const OVERSHOOT: u64 = 1536;

    for format in [EntryFormat::Plain, EntryFormat::Packed] {
        let server = server();
        let topic = topic(format).max_backlog(MAX_BACKLOG);
        let settings = Settings::default().url(server.url()).publish_timeout(SHORT);
        let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
        let mut buffered = streams.buffered("t").unwrap();

        let seen = Seen::default();
        let consumer = || {
            let builder = streams.consumer("t").name("c").commit_interval(SOON);
            recording(builder, &seen).start().unwrap()
        };
        drop(consumer());

        let enqueue = |n| buffered.enqueue_tracked(&record(n)).unwrap();
        let receipts: Vec<_> = (0..2 * MESSAGES).map(enqueue).collect();
        wait_until("a full partition", || {
            let error = buffered.flush(SHORT).error;
            error.is_some_and(|e| e.kind() == ErrorKind::TopicFull)
        });
        for partition in 0..PARTITIONS {
            let len = stored_messages(&streams, "t", partition).unwrap().len();
            assert!(len as u64 <= MAX_BACKLOG + OVERSHOOT, "{format:?}: {len}");
        }

        let _consumer = consumer();
        let wait = |receipt| Some(final_result(receipt, WAIT_TIMEOUT).unwrap());
        let ids: Vec<_> = receipts.into_iter().map(wait).collect();
        assert_stored(&streams, &ids, &format!("{format:?}"));
    }
}
