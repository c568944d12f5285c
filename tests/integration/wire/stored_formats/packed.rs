//! The snapshots of a packed topic. Messages 1 to 3 are in a compressed entry, and message 4 is in an uncompressed one.

use streamlane::*;

use super::read_snapshots;
use crate::support::*;

const FOLDER: &str = "packed_snapshots";
const TOPIC: &str = "ticks";

#[test]
fn compressed_and_uncompressed_entries_are_read_with_all_fields() {
    for snapshot in read_snapshots(FOLDER) {
        let server = server();
        snapshot.load(&server);

        let entries = run_command(&server, &["XRANGE", &stream_key(TOPIC, 0), "-", "+"]);
        let block_field = |entry: &testing::Reply| entry.items()[1].items()[2].text();
        let fields: Vec<_> = entries.items().iter().map(block_field).collect();
        assert_eq!(fields, ["lz4", "messages"]);

        // The offsets continue after the snapshot.
        let streams = Streams::connect(server.url()).unwrap();
        let ack = streams.publisher(TOPIC).unwrap().send(&record(5));
        assert_eq!(ack.unwrap().id.seq(), 5);

        let seen = Seen::default();
        let calls = seen.clone();
        let consumer = streams.consumer(TOPIC).name("c").handler(move |m| {
            let texts = [
                Some(m.message_type()),
                Some(m.key()),
                Some(m.correlation_id()),
                m.traceparent(),
                m.header("unit"),
                m.header("n"),
            ];
            let texts = texts.map(|text| text.map(|text| text.to_string()));
            calls.push((m.id().seq(), texts, m.body().to_vec(), m.max_retries()));
            Ok(())
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

        let expected = (1..=5).map(|n| (u64::from(n), texts(n).map(Some), body(n), Some(n)));
        assert_eq!(seen.all(), expected.collect::<Vec<_>>());
    }
}

/// Returns message `n` as the snapshots have it.
fn record(n: u32) -> Record<'static> {
    let [message_type, key, correlation_id, traceparent, unit, number] = texts(n);
    Record::new(message_type, body(n))
        .key(key)
        .correlation_id(correlation_id)
        .traceparent(traceparent)
        .header("unit", unit)
        .header("n", number)
        .max_retries(n)
}

fn texts(n: u32) -> [String; 6] {
    [
        format!("Tick{n}"),
        format!("key{n}"),
        format!("correlation{n}"),
        format!("00-0af7651916cd43dd8448eb211c80319c-b7ad6b716920333{n}-01"),
        "cents".into(),
        n.to_string(),
    ]
}

fn body(n: u32) -> Vec<u8> {
    [format!("body {n} ").as_bytes(), b"\0\xff\r\n"].concat()
}
