//! The snapshots of a topic with requests, and of their reply stream.

use streamlane::*;

use super::{read_snapshots, snapshot::Snapshot};
use crate::support::{instance::metric, *};

pub const FOLDER: &str = "request_snapshots";
const TOPIC: &str = "quotes";

pub fn record() -> Snapshot {
    let server = server();
    let streams = open(&server.url(), TOPIC, 1);
    let requester = streams.requester(TOPIC).unwrap();
    requester
        .request(&Record::new("T", "expired"), SHORT)
        .unwrap_err();
    streams
        .publisher(TOPIC)
        .unwrap()
        .publish("", "T", "ordinary")
        .unwrap();

    Snapshot::take(&server)
}

#[test]
fn stored_request_keeps_its_deadline() {
    for snapshot in read_snapshots(FOLDER) {
        let server = server();
        snapshot.load(&server);

        let streams = Streams::connect(server.url()).unwrap();
        let seen = Seen::default();
        let calls = seen.clone();
        let engine = streams
            .consumer(TOPIC)
            .name("c")
            .transactional_reply_handler(move |m, _| {
                calls.push(body_text(m));
                Ok(())
            });
        let _engine = engine.start().unwrap();

        assert_eq!(seen.wait_for(1), ["ordinary"]);
        assert_eq!(metric(&streams, "streams.requests.expired"), 1);
    }
}
