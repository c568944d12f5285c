//! Server-generated entry IDs, including streams whose last ID is in the future or at the maximum.

use std::time::SystemTime;

use streamlane::{testing::PrivateServer, *};

use crate::support::*;

const STREAM: &str = "re:s:{orders}:0";

/// Publishes one message through each API.
fn publish_with_each_api(streams: &Streams) -> Vec<(&'static str, Result<StreamId>)> {
    let message = TestMessage {
        key: "k",
        body: "B",
        partition: None,
    };
    publish_apis(streams, "orders")
        .into_iter()
        .map(|(api, send)| (api, send(message)))
        .collect()
}

#[test]
fn all_publish_apis_use_server_generated_ids() {
    let server = server();
    let monitor = Monitor::of(&server);
    let results = publish_with_each_api(&open(&server.url(), "orders", 1));
    let apis = results.len();
    for (api, result) in results {
        assert!(result.is_ok(), "{api}: {result:?}");
    }
    assert_eq!(entries(&server, "orders", 0).len(), apis);

    let adds = monitor.commands(&server, &["XADD", STREAM]);
    assert_eq!(adds.len(), apis);
    for add in adds {
        let body = add.iter().position(|arg| arg == "b").unwrap();
        assert_eq!(add[body - 1], "*", "{add:?}");
    }
}

/// Adds an entry with an explicit ID, like a client with a wrong clock.
fn add_with_id(server: &PrivateServer, id: &str) {
    let entry = ["XADD", STREAM, id, "b", "ahead", "t", "T", "k", "k"];
    server.command(&entry).unwrap();
}

#[test]
fn ids_continue_from_future_last_id() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("orders").name("c"), &seen);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let hour = now.unwrap().as_millis() as u64 + 3_600_000;
    add_with_id(&server, &format!("{hour}-0"));
    let soon = streams.publisher("orders").unwrap().publish("k", "T", "1");
    assert_eq!(soon.unwrap(), StreamId::new(hour, 1));

    add_with_id(&server, "9999999999999-5");
    for (api, result) in publish_with_each_api(&streams) {
        let id = result.unwrap();
        assert!(id > StreamId::new(9_999_999_999_999, 0) || api == "event store");
    }

    let all = entries(&server, "orders", 0);
    let first = all.iter().position(|(id, _)| id == "9999999999999-5");
    for (n, (id, _)) in (5..).zip(&all[first.unwrap()..]) {
        assert_eq!(*id, format!("9999999999999-{n}"));
    }

    let consumer = consumer.start().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.len(), all.len());
    let (last, _) = all.last().unwrap();
    let position = stored_position(&server, "orders", "c", 0).unwrap();
    assert_eq!(position.to_string(), *last);
}

#[test]
fn exhausted_ids_fail_with_non_retryable_error() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let first = streams.publisher("orders").unwrap().publish("k", "T", "1");
    first.unwrap();
    add_with_id(&server, "18446744073709551615-18446744073709551615");

    for (api, result) in publish_with_each_api(&streams) {
        let e = result.unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Server, "{api}: {e}");
        assert!(!e.is_retryable(), "{api}: {e}");
        assert!(e.to_string().contains("exhausted"), "{api}: {e}");

        // The state write precedes the failing XADD, and MULTI/EXEC does not roll back.
        let applied = e.partial_failure().is_some();
        assert_eq!(applied, api == "event store", "{api}: {e}");
        let outcome = if applied {
            Outcome::Applied
        } else {
            Outcome::NotApplied
        };
        assert_eq!(e.outcome(), outcome, "{api}: {e}");
        let names_it = e.key() == Some(STREAM) || e.to_string().contains(STREAM);
        assert!(names_it || api == "forwarder", "{api}: {e}");
    }
    assert_eq!(stream_len(&server, "orders", 0), 2);
}
