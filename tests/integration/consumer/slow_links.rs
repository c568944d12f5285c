//! Work that the library retries without end finishes on a link that is slower than its timeouts.

use std::{net::SocketAddr, sync::Arc, thread, time::Duration};

use parking_lot::FairMutex;
use streamlane::{
    config::TopicSettings,
    consumer::ConsumerBuilder,
    state::Command,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{
    harness::{Hook, tap_in_chunks},
    *,
};

const TOPIC: &str = "slow";
const TIMEOUT: Duration = Duration::from_millis(250);
/// At most 10 KB a second on each connection.
const SLOW: Fault = Fault::Trickle(Duration::from_micros(100));
/// Takes more than ten timeouts on the slow link.
const HUGE: usize = 28_000;
/// Takes three timeouts on the slow link.
const LARGE: usize = 8_000;

struct SlowLink {
    streams: Streams,
    direct: Streams,
    relay: Relay,
    server: PrivateServer,
}

impl SlowLink {
    fn start(topic: &TopicSettings) -> Self {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let settings = |url: String| {
            let topic = topic.clone().partitions(1);
            Settings::default().url(url).with_topic(TOPIC, topic)
        };
        Self {
            streams: Streams::open(settings(relay.url()).publish_timeout(TIMEOUT)).unwrap(),
            direct: Streams::open(settings(server.url())).unwrap(),
            relay,
            server,
        }
    }

    fn consumer(&self, mode: Mode) -> ConsumerBuilder {
        mode.builder(&self.streams, TOPIC).read_timeout(TIMEOUT)
    }

    /// Slows the link down once the consumer runs, and then publishes one message.
    fn publish(&self, consumer: &Consumer, direction: Direction, bytes: usize) {
        wait_until_running(consumer);
        self.relay.fault(direction, SLOW);
        publish_to(&self.direct, TOPIC, 0, &[&"x".repeat(bytes)]);
    }
}

/// Starts a proxy whose connections share about 100 KB a second, and returns its URL. A relay limits each separately.
fn shared_link(target: SocketAddr) -> String {
    let wire = Arc::new(FairMutex::new(()));
    let take_turns = move || -> Hook {
        let wire = Arc::clone(&wire);
        Box::new(move |packet| {
            let _turn = wire.lock();
            thread::sleep(Duration::from_micros(10 * packet.len() as u64));
            Ok(())
        })
    };
    let address = tap_in_chunks(target, 1000, move |_| [take_turns(), take_turns()]);
    format!("redis://{address}")
}

fn receives_a_huge_message(mode: Mode, topic: &TopicSettings) {
    let link = SlowLink::start(topic);
    let seen = Seen::default();
    let calls = seen.clone();
    let consumer = mode.set_handler(link.consumer(mode), move |m| {
        calls.push(m.body().len());
        Ok(())
    });
    let consumer = consumer.start().unwrap();

    link.publish(&consumer, Direction::Replies, HUGE);
    assert_eq!(seen.wait_for(1), [HUGE]);
    link.relay.heal();
}

fn entry_arrives(mode: Mode) {
    receives_a_huge_message(mode, &TopicSettings::default());
}
in_modes!(entry_arrives: ordered, work_queue);

#[test]
fn external_payload_arrives() {
    let topic = TopicSettings::default().claim_check_above(1024);
    receives_a_huge_message(Mode::ORDERED, &topic);
}

#[test]
fn transaction_reads_a_large_value() {
    let link = SlowLink::start(&TopicSettings::default());
    run_command(&link.server, &["SET", "value", &"x".repeat(LARGE)]);
    let seen = Seen::default();
    let calls = seen.clone();
    let consumer = link.consumer(Mode::ORDERED);
    let consumer = consumer.transactional_handler(move |_, tx| {
        calls.push(());
        tx.read(&Command::new("GET").key("value"))?;
        tx.command(Command::new("INCR").key("done"))?;
        Ok(())
    });
    let consumer = consumer.start().unwrap();

    link.publish(&consumer, Direction::Replies, 1);
    wait_until("the commit", || exists(&link.server, "done"));
    assert!(seen.len() <= 3, "{} calls", seen.len());
    link.relay.heal();
}

/// Checks that the allowance for an upload is kept after a success, so that later messages need one call each.
fn uploads_outputs(start: impl FnOnce(&SlowLink, Seen<()>) -> ConsumerBuilder) {
    const MESSAGES: usize = 4;
    let link = SlowLink::start(&TopicSettings::default());
    let calls = Seen::default();
    let consumer = start(&link, calls.clone()).start().unwrap();

    // The server caches the scripts, whose source is larger than an output.
    let outputs =
        || usize::try_from(command_int(&link.server, &["XLEN", &stream_key("out", 0)])).unwrap();
    publish_to(&link.direct, TOPIC, 0, &["x"]);
    wait_until("the first output", || outputs() == 1);
    let earlier_calls = calls.len();

    for n in 1..=MESSAGES {
        link.publish(&consumer, Direction::Requests, LARGE);
        wait_until("an output", || outputs() == 1 + n);
    }
    let calls = calls.len() - earlier_calls;
    assert!(calls < 2 * MESSAGES, "{calls} calls");
    link.relay.heal();
}

#[test]
fn transaction_uploads_its_outputs() {
    uploads_outputs(|link, calls| {
        let consumer = link.consumer(Mode::ORDERED);
        consumer.transactional_handler(move |m, tx| {
            calls.push(());
            tx.send("out", &Record::new("T", m.body()).partition(0))?;
            Ok(())
        })
    });
}

#[test]
fn forwarder_uploads_its_outputs() {
    uploads_outputs(|link, calls| {
        let forwarder = link.streams.forwarder("out").unwrap();
        let consumer = link.consumer(Mode::ORDERED);
        consumer.forwarding_handler(forwarder, move |m, out| {
            calls.push(());
            out.push(Record::new("T", m.body()).partition(0));
            Ok(())
        })
    });
}

/// Alone, each transfer would fit into its timeout.
#[test]
fn partitions_that_share_a_link_receive_and_upload_their_messages() {
    const PARTITIONS: u32 = 6;
    const BYTES: usize = 20_000;

    let server = server();
    let relay = Relay::to(&server).unwrap();
    let direct = open(&server.url(), TOPIC, PARTITIONS);
    for partition in 0..PARTITIONS {
        publish_to(&direct, TOPIC, partition, &[&"x".repeat(BYTES)]);
    }

    let settings = settings(&shared_link(relay.addr()), TOPIC, PARTITIONS);
    let streams = Streams::open(settings.publish_timeout(TIMEOUT)).unwrap();
    let seen = Seen::default();
    let calls = seen.clone();
    let consumer = Mode::ORDERED.builder(&streams, TOPIC).read_timeout(TIMEOUT);
    let consumer = consumer.transactional_handler(move |m, tx| {
        calls.push(());
        tx.command(Command::new("RPUSH").key("outputs").arg(m.body()))?;
        Ok(())
    });
    let _consumer = consumer.start().unwrap();

    wait_up_to(TOO_LONG, "the outputs", || {
        command_int(&server, &["LLEN", "outputs"]) == i64::from(PARTITIONS)
    });
    assert!(
        seen.len() <= 4 * PARTITIONS as usize,
        "{} calls",
        seen.len()
    );
}

#[test]
fn buffered_publisher_uploads_each_message_once() {
    let link = SlowLink::start(&TopicSettings::default());
    let buffered = link.streams.buffered(TOPIC).unwrap();
    let enqueue = |body: &String| buffered.enqueue_tracked(&Record::new("T", body)).unwrap();
    let bodies = [("a", 1), ("b", LARGE), ("c", HUGE)].map(|(text, bytes)| text.repeat(bytes));
    enqueue(&bodies[0]).wait(WAIT_TIMEOUT).unwrap();

    link.relay.fault(Direction::Requests, SLOW);
    for mut receipt in [&bodies[1], &bodies[2]].map(enqueue) {
        receipt.wait(WAIT_TIMEOUT).unwrap();
    }

    link.relay.heal();
    assert_eq!(stored_bodies(&link.server, TOPIC, 0), bodies);
}

/// Each sender finds its connection silent in turn. If their timeouts doubled, the last would exceed the time limit.
fn assert_silence_costs_one_timeout_each<S>(
    open: impl Fn(&Streams) -> S,
    send: impl Fn(&S, u64, &Record<'_>) -> bool,
) {
    const SENDERS: u64 = 4;

    let link = SlowLink::start(&TopicSettings::default());
    let connect = |n| {
        let settings = settings(&link.relay.url(), TOPIC, 1).publish_timeout(SECOND);
        let sender = open(&Streams::open(settings).unwrap());
        wait_until("a connection", || send(&sender, n, &Record::new("T", "x")));
        sender
    };
    let senders: Vec<_> = (0..SENDERS).map(connect).collect();

    // Small requests still pass, so no check of an idle connection replaces it.
    let stall = Fault::Trickle(ms(2));
    link.relay.fault_existing(Direction::Requests, stall);
    let body = "x".repeat(100_000);
    let record = Record::new("T", &body);
    for (sender, n) in senders.iter().zip(SENDERS..) {
        assert_prompt("the upload", || {
            wait_until("the upload", || send(sender, n, &record));
        });
    }

    let stored = stored_bodies(&link.server, TOPIC, 0);
    assert_eq!(stored.len(), 2 * senders.len());
    link.relay.heal();
}

#[test]
fn silent_connections_of_buffered_publishers_cost_one_timeout_each() {
    assert_silence_costs_one_timeout_each(
        |streams| streams.buffered(TOPIC).unwrap(),
        |buffered, _, record| {
            let mut receipt = buffered.enqueue_tracked(record).unwrap();
            receipt.wait(TOO_LONG).is_ok()
        },
    );
}

#[test]
fn silent_connections_of_forwarders_cost_one_timeout_each() {
    assert_silence_costs_one_timeout_each(
        |streams| streams.forwarder(TOPIC).unwrap(),
        |forwarder, n, record| {
            let source = ("source", StreamId::new(PAST_MS, n));
            __private::forward_at(forwarder, source, std::slice::from_ref(record)).is_ok()
        },
    );
}

fn dead_letter_is_stored(mode: Mode) {
    let link = SlowLink::start(&TopicSettings::default());
    let consumer = mode.set_handler(link.consumer(mode), |_| Err("rejected").or_dead_letter());
    let consumer = consumer.start().unwrap();

    link.publish(&consumer, Direction::Requests, LARGE);
    let letters = format!("re:d:{{{TOPIC}}}:c");
    wait_until("the dead letter", || exists(&link.server, &letters));
    assert_eq!(command_int(&link.server, &["XLEN", &letters]), 1);
    link.relay.heal();
}
in_modes!(dead_letter_is_stored: ordered, work_queue, pool);

#[test]
fn stop_does_not_wait_for_a_moving_reply() {
    const ENDLESS: usize = 900_000;
    let link = SlowLink::start(&TopicSettings::default());
    let seen = Seen::default();
    let consumer = recording(link.consumer(Mode::ORDERED), &seen);
    let consumer = consumer.start().unwrap();

    link.publish(&consumer, Direction::Replies, ENDLESS);
    thread::sleep(2 * TIMEOUT);
    consumer.stop().into_result().unwrap();
    assert_eq!(seen.len(), 0);
}

#[test]
fn stop_keeps_its_deadline_during_the_upload_of_a_transaction() {
    const ENDLESS: usize = 900_000;
    let link = SlowLink::start(&TopicSettings::default());
    let seen = Seen::default();
    let calls = seen.clone();
    let consumer = link.consumer(Mode::ORDERED).shutdown_timeout(TIMEOUT);
    let consumer = consumer.transactional_handler(move |m, tx| {
        calls.push(());
        tx.command(Command::new("SET").key("output").arg(m.body()))?;
        Ok(())
    });
    let consumer = consumer.start().unwrap();

    // The first upload has timed out, so the second has more time than the stop.
    link.publish(&consumer, Direction::Requests, ENDLESS);
    seen.wait_for(2);
    let _ = assert_prompt("the stop", || consumer.stop());
    assert!(!exists(&link.server, "output"));
    link.relay.heal();
}

#[test]
fn timeout_of_a_caller_names_its_setting() {
    let link = SlowLink::start(&TopicSettings::default());
    let publisher = link.streams.publisher(TOPIC).unwrap();
    wait_until("a connection", || publisher.publish("k", "T", "x").is_ok());
    link.relay.fault(Direction::Requests, SLOW);

    // The first size shares a connection, and the second does not.
    for bytes in [HUGE, 100_000] {
        wait_until("an error that names the setting", || {
            let e = publisher.publish("k", "T", "x".repeat(bytes)).unwrap_err();
            e.to_string().contains("raise publish_timeout")
        });
    }
}
