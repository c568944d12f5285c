//! The snapshots of a topic with `keep_latest`. Most of its values are no longer in its streams.

use streamlane::{
    config::{StartFrom, TopicSettings, Trim, WhenFull},
    testing::PrivateServer,
    *,
};

use super::{read_snapshots, snapshot::Snapshot};
use crate::support::*;

pub const FOLDER: &str = "latest_snapshots";
const TOPIC: &str = "prices";
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

pub fn record() -> Snapshot {
    let server = server();
    let topic = TopicSettings::default().partitions(2).keep_latest(true);
    let topic = topic
        .when_full(WhenFull::DropOldest)
        .trim(Trim::Exact)
        .max_len(1);
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic(TOPIC, topic)).unwrap();

    let publisher = streams.publisher(TOPIC).unwrap();
    for value in ["old", "new"] {
        for key in KEYS {
            let record = Record::new("Price", value).key(key).header("unit", "cents");
            publisher.send(&record).unwrap();
        }
    }
    publisher.send(&Record::deletion("a")).unwrap();

    Snapshot::take(&server)
}

#[test]
fn snapshots_are_loaded_and_updated() {
    for snapshot in read_snapshots(FOLDER) {
        let server = server();
        snapshot.load(&server);
        let unchanged = |key| format!("{key} Price new cents");
        assert_eq!(load(&server), ["b", "c", "d", "e", "f"].map(unchanged));

        // The topic's record turns `keep_latest` on. A wrong head would count as missed messages.
        let publisher = Streams::connect(server.url())
            .unwrap()
            .publisher(TOPIC)
            .unwrap();
        for key in ["b", "c", "d", "e"] {
            publisher.send(&Record::deletion(key)).unwrap();
        }
        let record = Record::new("Price", "back")
            .key("a")
            .header("unit", "euros");
        publisher.send(&record).unwrap();
        assert_eq!(load(&server), ["a Price back euros".into(), unchanged("f")]);
    }
}

/// Returns the messages that a new reader loads, by key.
fn load(server: &PrivateServer) -> Vec<String> {
    let streams = Streams::connect(server.url()).unwrap();
    let seen = Seen::default();
    let calls = seen.clone();
    let reader = streams.reader(TOPIC).start_from(StartFrom::LatestPerKey);
    let reader = reader.handler(move |m| {
        let unit = m.header("unit").ok_or("no unit")?;
        calls.push(format!(
            "{} {} {} {unit}",
            m.key(),
            m.message_type(),
            body_text(m)
        ));
        Ok(())
    });
    reader
        .start()
        .unwrap()
        .wait_until_loaded(WAIT_TIMEOUT)
        .unwrap();

    let mut messages = seen.all();
    messages.sort();
    messages
}
