//! A backlog is sent in chunks, and the next one is encoded while one is in flight.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Barrier,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use streamlane::{
    admin::entries::StoredEntry,
    config::{BufferedPublisherSettings, EntryFormat, TopicSettings},
    publisher::Partitioner,
    testing::{self, Client, Direction, PrivateServer, Relay},
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    proxy::{forward, intercepting_proxy, is_command, pass_through},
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

/// Returns settings with which the buffered publisher waits for `messages`, so that they are one backlog.
fn one_batch_of(messages: u32, url: &str) -> Settings {
    let buffered = BufferedPublisherSettings::default()
        .batch_size(messages)
        .linger(WAIT_TIMEOUT);
    Settings::default()
        .url(url)
        .with_buffered_publisher("t", buffered)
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
            assert_stored(&Streams::connect(server.url()).unwrap(), &ids, &case);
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

#[test]
fn prepared_chunk_is_not_sent_after_the_previous_one_fills_the_partition() {
    /// The share of a partition in the first chunk.
    const FIRST_CHUNK: usize = 512 / PARTITIONS as usize;

    for format in [EntryFormat::Plain, EntryFormat::Packed] {
        let server = server();
        let settings = one_batch_of(MESSAGES, &server.url()).publish_timeout(SHORT);
        let topic = topic(format).max_backlog(100);
        let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
        let consumer = recording(streams.consumer("t").name("c"), &Seen::default());
        drop(consumer.start().unwrap());

        let mut buffered = streams.buffered("t").unwrap();
        let enqueue = |n| buffered.enqueue_tracked(&record(n)).unwrap();
        let _receipts: Vec<_> = (0..MESSAGES).map(enqueue).collect();
        wait_until("a full partition", || {
            let error = buffered.flush(SHORT).error;
            error.is_some_and(|e| e.kind() == ErrorKind::TopicFull)
        });
        for partition in 0..PARTITIONS {
            let len = stored_messages(&streams, "t", partition).unwrap().len();
            assert_eq!(len, FIRST_CHUNK, "{format:?}");
        }
        let _ = buffered.close(Duration::ZERO);
    }
}

#[test]
fn unsolicited_reply_is_not_matched_to_the_next_chunk() {
    const CHUNKS: u32 = 3;
    // Each of these is a chunk of one command.
    let large = |n| Record::new("T", vec![n as u8; 128 << 10]).partition(0);

    for api in [Api::Batch, Api::Buffered] {
        let server = server();
        let topic = topic(EntryFormat::Plain);
        connect_admin(&server).create("t", topic).unwrap();
        let proxy = intercepting_proxy(&server, |args, client| {
            is_command(args, "XADD").then(|| {
                let id = forward(client, args).text();
                StubResponse::Bytes(format!("${}\r\n{id}\r\n", id.len()).repeat(2).into())
            })
        });
        let streams = Streams::open(one_batch_of(CHUNKS, &proxy.url())).unwrap();

        let records: Vec<_> = (0..CHUNKS).map(large).collect();
        let ids: Vec<_> = match api {
            Api::Batch => {
                let acks = streams.publisher("t").unwrap().send_batch(&records);
                acks.into_iter().map(|ack| ack.unwrap().id).collect()
            }
            Api::Buffered => {
                let buffered = streams.buffered("t").unwrap();
                let enqueue = |record| buffered.enqueue_tracked(record).unwrap();
                let receipts: Vec<_> = records.iter().map(enqueue).collect();
                let wait = |receipt| final_result(receipt, WAIT_TIMEOUT).unwrap();
                receipts.into_iter().map(wait).collect()
            }
        };

        let stored = stored_messages(&Streams::connect(server.url()).unwrap(), "t", 0).unwrap();
        let stored: Vec<_> = stored.iter().map(StoredEntry::id).collect();
        assert_eq!(ids, stored, "{api:?}");
    }
}

#[test]
fn stored_message_completes_while_a_large_one_is_written() {
    for format in [EntryFormat::Plain, EntryFormat::Packed] {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let settings = one_batch_of(2, &relay.url()).publish_timeout(WAIT_TIMEOUT);
        let streams = Streams::open(settings.with_topic("t", topic(format))).unwrap();
        let mut buffered = streams.buffered("t").unwrap();
        let _first = buffered.enqueue_tracked(&record(0)).unwrap();
        buffered.flush(WAIT_TIMEOUT).into_result().unwrap();

        // The large message exceeds the socket buffers, and would take minutes.
        let slow = testing::Fault::Trickle(Duration::from_micros(20));
        relay.fault_existing(Direction::Requests, slow);
        let small = buffered.enqueue_tracked(&record(0)).unwrap();
        let large = Record::new("T", vec![0; 16 << 20]);
        let large = buffered.enqueue_tracked(&large).unwrap();

        final_result(small, WAIT_TIMEOUT / 2).unwrap();
        relay.heal();
        final_result(large, WAIT_TIMEOUT).unwrap();
    }
}

/// Selects the last partition. Before the topic grows, the key `gate` waits twice at the barrier.
struct LastPartition(Arc<Barrier>);

impl Partitioner for LastPartition {
    fn name(&self) -> &'static str {
        "last"
    }

    fn partition(&self, key: &[u8], partitions: u32) -> u32 {
        if key == b"gate" && partitions == PARTITIONS {
            self.0.wait();
            self.0.wait();
        }
        partitions - 1
    }
}

#[test]
fn prepared_chunk_is_routed_again_after_the_topic_grows() {
    const FIRST_CHUNK: u32 = 512;

    let server = server();
    let gate = Arc::new(Barrier::new(2));
    let topic = topic(EntryFormat::Plain).partitioner(LastPartition(Arc::clone(&gate)));
    let settings = one_batch_of(MESSAGES, &server.url()).topic_refresh(SHORT);
    let settings = settings.publish_timeout(WAIT_TIMEOUT);
    let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
    let mut buffered = streams.buffered("t").unwrap();
    for n in 0..MESSAGES {
        let key = if n == FIRST_CHUNK { "gate" } else { "k" };
        buffered.enqueue(&Record::new("T", "").key(key)).unwrap();
    }

    gate.wait();
    grow_topic(&server, "t", PARTITIONS + 1);
    let publisher = streams.publisher("t").unwrap();
    let probe = Record::new("T", "").partition(PARTITIONS);
    wait_until("the new partition", || publisher.send(&probe).is_ok());
    gate.wait();

    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    let lengths = [PARTITIONS - 1, PARTITIONS].map(|p| stream_len(&server, "t", p));
    assert_eq!(
        lengths,
        [FIRST_CHUNK, MESSAGES - FIRST_CHUNK + 1].map(i64::from)
    );
}
