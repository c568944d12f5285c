//! The number and order of TLS handshakes.

use std::{thread, time::Duration};

use streamlane::{
    Consumer, ErrorKind, Settings, Streams,
    config::Delivery,
    consumer::LaneState,
    testing::{Direction, Fault, PrivateServer, Relay},
};

use crate::support::{tls::Pki, *};

const PARTITIONS: u32 = 40;
const LANE: &str = "streams-rd";
/// The handshakes of a process with one server at a time.
const LIMIT: u64 = 2;
/// Above the limit, because the relay and the server cannot be queried at the same time.
const FEW: usize = 6;

/// A TLS server behind a relay, which counts the handshakes.
struct Link {
    pki: Pki,
    server: PrivateServer,
    relay: Relay,
    topic: String,
}

impl Link {
    fn new() -> Self {
        let pki = Pki::new();
        let server = pki.server().start().unwrap();
        let relay = Relay::to(&server).unwrap();
        Self {
            pki,
            server,
            relay,
            topic: unique_topic(),
        }
    }

    fn settings(&self) -> Settings {
        let settings = settings(&self.relay.url(), &self.topic, PARTITIONS);
        self.pki.trust(settings)
    }

    fn consume(&self, streams: &Streams, delivery: Delivery) -> Consumer {
        let builder = streams.consumer(&*self.topic).name("c").delivery(delivery);
        recording(builder, &Seen::default()).start().unwrap()
    }

    /// Starts an instance behind the relay and one with a direct link, and waits until they share the partitions.
    /// A lane may fail for three times `renew`.
    fn share_partitions(&self, renew: Duration) -> [Consumer; 2] {
        let urls = [
            ("relayed", self.relay.url()),
            ("direct", self.server.tcp_url()),
        ];
        let consumers = urls.map(|(name, url)| {
            let settings = self.settings().url(url).instance_name(name);
            let streams = Streams::open(settings.connect_timeout(2 * renew)).unwrap();
            let builder = streams.consumer(&*self.topic).name("c");
            let builder = builder.lease_ttl(9 * renew).lease_renew(renew);
            // On a busy machine, an outage and the slow handshakes after it can outlast the default.
            let builder = builder.takeover_timeout(NEVER);
            let builder = builder.shutdown_timeout(SECOND);
            recording(builder, &Seen::default()).start().unwrap()
        });

        wait_up_to(TOO_LONG, "equal shares", || {
            consumers.iter().all(runs_half_of_the_partitions)
        });
        consumers
    }

    fn kill_lanes(&self) {
        for id in connections(&self.server, LANE) {
            run_command(&self.server, &["CLIENT", "KILL", "ID", &id.to_string()]);
        }
    }

    fn delay_new_connections(&self, delay: Duration) {
        self.relay
            .fault_new(Direction::Replies, Fault::Delay(delay));
    }

    fn count(&self, name: &str) -> usize {
        connections(&self.server, name).len()
    }

    /// Waits until `count` lanes are connected. Returns the most handshakes that were seen in progress.
    fn wait_for_lanes(&self, count: usize) -> usize {
        let mut peak = 0;
        wait_up_to(TOO_LONG, "the lanes", || {
            // A connection that opens or closes during the query must not count as a handshake.
            let open = self.relay.open();
            let named = self.count("streams-");
            peak = peak.max(open.min(self.relay.open()).saturating_sub(named));
            self.count(LANE) >= count
        });
        peak
    }
}

fn runs_half_of_the_partitions(consumer: &Consumer) -> bool {
    let lanes = consumer.partitions();
    let running = lanes.iter().filter(|lane| lane.state == LaneState::Running);
    let half = PARTITIONS as usize / 2;
    consumer.owned().len() == half && running.count() == half
}

fn recovery_makes_few_handshakes_at_a_time_and_one_per_connection(Mode { delivery, .. }: Mode) {
    let link = Link::new();
    let streams = Streams::open(link.settings()).unwrap();
    let _consumer = link.consume(&streams, delivery);
    let lanes = total_lanes(delivery, PARTITIONS as usize);
    link.wait_for_lanes(lanes);

    link.relay.refuse_new(true).unwrap();
    link.relay.close();
    wait_until("the disconnect", || link.count(LANE) == 0);
    let before = link.relay.accepted();
    link.delay_new_connections(ms(100));
    link.relay.refuse_new(false).unwrap();

    let peak = link.wait_for_lanes(lanes);
    let handshakes = (link.relay.accepted() - before) as usize;
    assert!(peak <= FEW, "{peak} handshakes at a time");
    assert!(handshakes <= link.relay.open() + FEW, "{handshakes}");
}
in_modes!(recovery_makes_few_handshakes_at_a_time_and_one_per_connection: ordered, work_queue, leased_queue);

#[test]
fn clients_of_a_process_share_the_limit() {
    const CLIENTS: u64 = 16;

    let link = Link::new();
    let open = || Streams::open(link.settings().connect_timeout(TOO_LONG)).unwrap();
    let _first = open();

    let before = link.relay.accepted();
    let handshakes = || link.relay.accepted() - before;
    link.relay.fault_new(Direction::Replies, Fault::BlackHole);
    thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(open);
        }
        wait_until("the handshakes", || handshakes() >= LIMIT);
        thread::sleep(2 * SECOND);

        let started = handshakes();
        link.relay.heal();
        assert_eq!(started, LIMIT);
    });
}

/// A handshake fits into `connect_timeout`, but not together with the wait for its turn.
fn slow_handshakes_are_not_abandoned(Mode { delivery, .. }: Mode) {
    const CLIENTS: usize = 5;

    let link = Link::new();
    let start = |_| {
        let topic = unique_topic();
        let settings = link.pki.trust(settings(&link.relay.url(), &topic, 2));
        let streams = Streams::open(settings).unwrap();
        let builder = streams.consumer(topic).name("c").delivery(delivery);
        recording(builder, &Seen::default()).start().unwrap()
    };
    let _consumers: Vec<_> = (0..CLIENTS).map(start).collect();
    link.wait_for_lanes(CLIENTS * total_lanes(delivery, 2));

    link.delay_new_connections(ms(950));
    let closed = || {
        link.relay
            .accepted()
            .saturating_sub(link.relay.open() as u64)
    };
    let expected = closed() + link.count(LANE) as u64;
    link.kill_lanes();
    // Until the relay notices, a killed connection would count as a handshake.
    wait_until("the relay to close the lanes", || closed() >= expected);
    let peak = link.wait_for_lanes(2 * CLIENTS);
    link.relay.heal();

    let server = link.relay.addr().to_string();
    assert_eq!(logged(&["event=connect_failed", &server]), [""; 0]);
    assert!(peak <= FEW, "{peak} handshakes at a time");
}
in_modes!(slow_handshakes_are_not_abandoned: ordered, work_queue);

#[test]
fn lanes_wait_for_longer_than_the_connect_timeout_without_failing() {
    let link = Link::new();
    link.delay_new_connections(ms(100));
    let streams = Streams::open(link.settings().connect_timeout(3 * SECOND)).unwrap();
    let _consumer = link.consume(&streams, Delivery::Ordered);

    let peak = link.wait_for_lanes(PARTITIONS as usize);
    assert!(peak <= FEW, "{peak} handshakes at a time");
    assert_eq!(warned(&link.topic), [""; 0]);
}

#[test]
fn lanes_that_wait_for_their_turn_keep_their_leases() {
    let link = Link::new();
    let [relayed, _direct] = link.share_partitions(3 * SECOND);
    let owned = relayed.owned();

    link.relay.refuse_new(true).unwrap();
    link.relay.close();
    wait_until("a failure of every lane", || {
        let lanes = relayed.partitions();
        lanes.iter().all(|lane| lane.state != LaneState::Running)
    });

    // The last lane waits for about twice as long as a lane may fail.
    link.delay_new_connections(ms(600));
    link.relay.refuse_new(false).unwrap();
    wait_up_to(TOO_LONG, "the recovery", || {
        assert_eq!(relayed.owned(), owned);
        runs_half_of_the_partitions(&relayed)
    });

    let released = logged(&["event=unreadable_partitions_released", &link.topic]);
    assert_eq!(released, [""; 0]);
}

/// Checks that all partitions move, although most of their lanes are waiting for a turn at any time.
fn check_release_of_leases(fault: Fault) {
    let link = Link::new();
    let [relayed, direct] = link.share_partitions(SECOND);

    link.relay.fault_new(Direction::Replies, fault);
    link.kill_lanes();
    wait_up_to(TOO_LONG, "the handover", || {
        direct.owned().len() == PARTITIONS as usize
    });

    wait_for_log(&["event=unreadable_partitions_released", &link.topic]);
    link.relay.heal();
    drop(relayed);
}

#[test]
fn lanes_whose_handshakes_are_refused_release_their_leases() {
    check_release_of_leases(Fault::CutAfter(0));
}

#[test]
fn lanes_whose_handshakes_hang_release_their_leases() {
    check_release_of_leases(Fault::BlackHole);
}

#[test]
fn publisher_and_stop_do_not_wait_for_the_lanes() {
    let link = Link::new();
    let settings = link.settings().connect_timeout(TOO_LONG);
    let streams = Streams::open(settings.publish_timeout(TOO_LONG)).unwrap();
    let consumer = link.consume(&streams, Delivery::Ordered);
    link.wait_for_lanes(PARTITIONS as usize);

    link.delay_new_connections(ms(400));
    link.kill_lanes();
    link.wait_for_lanes(2);

    let before = link.relay.accepted();
    let publisher = streams.publisher(&*link.topic).unwrap();
    publisher.publish("k", "T", "x").unwrap();
    let lanes = link.count(LANE);
    assert!(lanes < PARTITIONS as usize - 8, "{lanes} lanes came first");

    let _ = assert_prompt("the stop", || consumer.stop());
    let handshakes = link.relay.accepted() - before;
    assert!(handshakes < u64::from(PARTITIONS) - 2, "{handshakes}");
}

/// Makes two handshakes of lanes hang, as in a silent failover behind one address. Later connections work.
fn hold_all_turns(link: &Link) {
    link.wait_for_lanes(PARTITIONS as usize);
    link.relay.fault_new(Direction::Replies, Fault::BlackHole);
    let before = link.relay.accepted();
    link.kill_lanes();
    wait_until("the handshakes", || link.relay.accepted() >= before + LIMIT);

    thread::sleep(SCHEDULING_SLACK);
    link.relay.fault_new(Direction::Replies, Fault::Pass);
}

#[test]
fn hanging_handshakes_hold_up_the_others_only_until_their_timeout() {
    let link = Link::new();
    let streams = Streams::open(link.settings().connect_timeout(3 * SECOND)).unwrap();
    let _consumer = link.consume(&streams, Delivery::Ordered);

    hold_all_turns(&link);
    link.wait_for_lanes(PARTITIONS as usize);
}

#[test]
fn timeout_of_a_caller_includes_the_wait_for_a_turn() {
    let link = Link::new();
    let streams = Streams::open(link.settings().connect_timeout(TOO_LONG)).unwrap();
    let _consumer = link.consume(&streams, Delivery::Ordered);

    hold_all_turns(&link);
    let settings = link.settings().connect_timeout(SECOND);
    let e = assert_prompt("the call", || open_error(settings));
    assert_eq!(e.kind(), ErrorKind::Connect);
    link.relay.heal();
}
