//! The round trips between a lost connection and the resend of its message.

use std::thread;

use streamlane::{
    __private::forward_at,
    config::TopicSettings,
    testing::{Direction, Fault, Relay, eventually},
    *,
};

use crate::support::{round_trips::RoundTrips, *};

fn open_through(trips: &RoundTrips) -> (Relay, Streams) {
    let relay = Relay::to_addr(trips.url()["redis://".len()..].parse().unwrap()).unwrap();
    let settings = Settings::default().url(relay.url());
    let settings = settings.with_topic("t", TopicSettings::default().partitions(1));
    let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();
    (relay, streams)
}

/// Breaks the connections unnoticed with `fault`, and publishes once in each way. Passes the number of new connections and
/// their round trips after the handshake to `check`.
fn publish_after(fault: fn(&testing::PrivateServer, &Relay), check: fn(&str, usize, &[String])) {
    for path in ["send", "batch", "buffered"] {
        let server = server();
        // As on a server that has run for a while, the client IDs are higher than those after a restart.
        for _ in 0..100 {
            server.client().unwrap().command(&["PING"]).unwrap();
        }
        let trips = RoundTrips::to(&server);
        let (relay, streams) = open_through(&trips);

        let record = || Record::new("T", "body");
        let publisher = streams.publisher("t").unwrap();
        let buffered = (path == "buffered").then(|| streams.buffered("t").unwrap());
        let publish = || match &buffered {
            Some(buffered) => {
                final_result(buffered.enqueue_tracked(&record())?, WAIT_TIMEOUT).map(drop)
            }
            None if path == "send" => publisher.send(&record()).map(drop),
            None => publisher.send_batch(&[record()]).remove(0).map(drop),
        };
        publish().unwrap();

        let known = trips.connections();
        fault(&server, &relay);
        publish().unwrap();

        let mut new = trips.by_connection_since(known);
        new.retain(|trips| trips.iter().any(|t| t.contains("XADD") || is_search(t)));
        check(path, new.len(), &new.concat());
        assert_eq!(stream_len(&server, "t", 0), 2, "{path}");
    }
}

fn is_search(trip: &str) -> bool {
    trip.contains("max-deleted-entry-id") && trip.contains("wanted")
}

#[test]
fn message_sent_to_a_restarted_server_is_resent_after_one_request_on_one_connection() {
    let restart = |server: &testing::PrivateServer, relay: &Relay| {
        relay.fault_existing(Direction::Replies, Fault::BlackHole);
        relay.fault_existing(Direction::Requests, Fault::CutAfter(0));
        run_command(server, &["SAVE"]);
        server.kill();
        server.restart().unwrap();
    };
    publish_after(restart, |path, connections, trips| {
        assert_eq!((connections, trips.len()), (1, 2), "{path}");
        assert!(is_search(&trips[0]) && trips[1].contains("XADD"), "{path}");
    });
}

#[test]
fn message_whose_reply_was_lost_is_not_resent() {
    let lose_reply = |_: &_, relay: &Relay| {
        relay.fault_existing(Direction::Replies, Fault::CutAfter(0));
    };
    publish_after(lose_reply, |path, _, trips| {
        assert!(!trips.iter().any(|trip| trip.contains("XADD")), "{path}");
        // The search can fail or block, so the old connection must be closed before it.
        assert!(trips[0].contains("LIST") && !is_search(&trips[0]), "{path}");
    });
}

#[test]
fn first_script_after_an_outage_is_sent_with_its_source() {
    for is_forwarder in [true, false] {
        let server = server();
        let trips = RoundTrips::to(&server);
        let (relay, streams) = open_through(&trips);
        let forwarder = streams.forwarder("t").unwrap();
        let publisher = streams.publisher("t").unwrap();
        let publish = |id: &str| {
            if is_forwarder {
                let records = [(); 3].map(|()| Record::new("T", "body"));
                forward_at(&forwarder, (id, StreamId::new(1, 0)), &records).unwrap();
            } else {
                let records =
                    [1, 2, 3].map(|n| Record::new("T", "body").dedupe(format!("{id}{n}"), HOUR));
                publisher
                    .send_batch_into(&records, &mut Vec::new())
                    .unwrap();
            }
        };
        publish("before");

        let known = trips.connections();
        relay.fault(Direction::Requests, Fault::CutAfter(0));
        relay.reset();
        run_command(&server, &["SCRIPT", "FLUSH"]);
        let accepted = relay.accepted();
        thread::scope(|s| {
            s.spawn(|| publish("during"));
            assert!(eventually(WAIT_TIMEOUT, || relay.accepted() > accepted + 4));
            relay.heal();
        });
        publish("after");

        let new = trips.by_connection_since(known).concat();
        let sends = |id: &str| -> Vec<_> {
            let sends = new
                .iter()
                .filter(|trip| trip.contains(id) && trip.contains("body"));
            sends
                .map(|trip| trip.matches("\r\nEVAL\r\n").count())
                .collect()
        };
        assert_eq!([sends("during"), sends("after")], [[1], [0]]);
        assert_eq!(stream_len(&server, "t", 0), 9);
    }
}
