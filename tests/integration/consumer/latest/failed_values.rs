//! A reader is not loaded while the latest message of a key has failed.

use std::time::Duration;

use serde::Deserialize;
use streamlane::{config::OnError, consumer::PollingConsumer, handler::Action};

use super::*;

#[derive(Deserialize)]
struct Price(#[expect(dead_code)] u32);

impl MessageType for Price {
    const MESSAGE_TYPE: &'static str = "T";
}

const BAD: &str = "\"secret\"";

fn decode(m: &Message<'_>) -> HandlerResult {
    if m.malformed().is_some() {
        return Err(LedgerDown.into()); // Only a batch can have such a message.
    }
    if !m.is_deletion() {
        m.json::<Price>()?;
    }
    Ok(())
}

fn builder(streams: &Streams) -> ConsumerBuilder {
    let reader = streams.reader("t").start_from(StartFrom::LatestPerKey);
    reader.delay_readiness()
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Kind {
    Single,
    Batch,
    MarkedBatch,
    Json,
    Polled,
}

enum Running {
    Pushed(Consumer),
    Polled(PollingConsumer),
}

impl Running {
    fn start(streams: &Streams, kind: Kind) -> Self {
        let reader = builder(streams);
        let reader = match kind {
            Kind::Single => reader.handler(decode),
            Kind::Batch => reader.batch_handler(|batch| {
                batch.iter().try_for_each(|m| decode(&m))?;
                mark_all(batch)
            }),
            Kind::MarkedBatch => reader.batch_handler(|batch| {
                for (i, m) in batch.iter().enumerate() {
                    decode(&m)?;
                    batch.done(i + 1);
                }
                Ok(())
            }),
            Kind::Json => reader.json_handler(|_: Price, _| Ok(())),
            Kind::Polled => return Self::Polled(reader.start_polling().unwrap()),
        };
        Self::Pushed(reader.start().unwrap())
    }

    fn is_loaded(&mut self) -> Result<bool> {
        match self {
            Self::Pushed(reader) => reader.is_loaded(),
            Self::Polled(reader) => {
                if let Some(batch) = reader.try_poll()? {
                    batch.each(decode);
                }
                reader.consumer().is_loaded()
            }
        }
    }

    /// Waits until the error names the message `id`.
    #[track_caller]
    fn wait_for_failure(&mut self, streams: &Streams, id: &str) {
        let name = format!("message {id} in partition ");
        wait_until(&name, || {
            self.is_loaded().is_err_and(|e| {
                let text = e.to_string();
                assert!(!text.contains("secret"), "{text}");
                e.kind() == ErrorKind::Incomplete && text.contains(&name)
            })
        });
        assert!(!streams.health().is_ready());
    }

    #[track_caller]
    fn wait_until_ready(&mut self, streams: &Streams) {
        wait_until("the reader to be loaded and ready", || {
            self.is_loaded().unwrap_or(false) && streams.health().is_ready()
        });
    }
}

fn publish_bad(streams: &Streams, key: &str) -> String {
    let publisher = streams.publisher("t").unwrap();
    publisher.publish(key, "T", BAD).unwrap().to_string()
}

#[test]
fn reader_is_loaded_only_while_no_latest_message_has_failed() {
    use Kind::*;

    for kind in [Single, Batch, MarkedBatch, Json, Polled] {
        let server = server();
        let streams = open_latest(&server.url(), short_topic(1, 100));
        set(&streams, &[("a", "1"), ("b", "1")]);
        let id = publish_bad(&streams, "c");

        let mut reader = Running::start(&streams, kind);
        reader.wait_for_failure(&streams, &id);
        set(&streams, &[("c", "2")]);
        reader.wait_until_ready(&streams);

        // A failure that is corrected in the same batch does not count. The next does, although other keys succeed.
        set(&streams, &[("a", BAD), ("a", "2"), ("b", "2")]);
        let (first, second) = (publish_bad(&streams, "b"), publish_bad(&streams, "c"));
        set(&streams, &[("a", "3")]);
        reader.wait_for_failure(&streams, &first);
        set(&streams, &[("b", "3")]);
        reader.wait_for_failure(&streams, &second);

        // An entry without a type is malformed.
        let add = ["XADD", &stream_key("t", 0), "*", "b", "1", "k", "c"];
        reader.wait_for_failure(&streams, &command_text(&server, &add));
        match kind {
            Json => set(&streams, &[("c", "3")]),
            _ => delete(&streams, "c"),
        }
        reader.wait_until_ready(&streams);
    }
}

#[test]
fn many_failed_keys_are_repaired_in_other_partitions() {
    // The reader records 10,000 keys, and finds the others with a reload.
    for (count, text) in [(300, "300 keys"), (10_100, "many keys")] {
        let server = server();
        let streams = open_latest(&server.url(), short_topic(1, 100_000));
        let keys = numbers(0..count);
        let all = |body| Vec::from_iter(keys.iter().map(|key| (&**key, body)));
        set(&streams, &all(BAD));
        let reader = builder(&streams).handler(decode).start().unwrap();
        let wait_for_failures = |text: &str| {
            wait_until(text, || {
                reader
                    .is_loaded()
                    .is_err_and(|e| e.to_string().contains(text))
            });
        };
        wait_for_failures(text);

        grow_topic(&server, "t", 3);
        let grown = open_latest(&server.url(), TopicSettings::default());
        set(&grown, &all("1")[1..]);
        wait_for_failures("1 key");
        delete(&grown, "0");
        wait_until("the load", || reader.is_loaded().unwrap_or(false));
    }
}

#[test]
fn blocked_or_stopped_lane_is_not_loaded() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 100));
    let id = publish_bad(&streams, "a");

    let is_fixed = Switch::default();
    let accepts_all = is_fixed.clone();
    let reader = builder(&streams).handler(move |m| match decode(m) {
        Err(_) if !accepts_all.is_on() => Err(Failure::new(Action::Block, "no price")),
        _ => Ok(()),
    });
    let reader = reader.start().unwrap();
    let wait_for_block = |id: &str| {
        wait_until("the error to name the message", || {
            let result = reader.wait_until_loaded(Duration::ZERO);
            result.is_err_and(|e| e.to_string().contains(id) && e.to_string().contains("no price"))
        });
        assert!(!reader.is_loaded().unwrap() && !streams.health().is_ready());
    };

    // The load needs only the latest message of the key.
    wait_for_block(&id);
    set(&streams, &[("a", "1")]);
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();

    let stopping = builder(&streams).on_error(OnError::StopPartition);
    let stopping = stopping.handler(decode).start().unwrap();
    stopping.wait_until_loaded(WAIT_TIMEOUT).unwrap();

    let id = publish_bad(&streams, "a");
    wait_for_block(&id);
    is_fixed.turn_on();
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();

    wait_until_stopped(&stopping);
    let e = stopping.is_loaded().unwrap_err();
    assert!(
        e.kind() == ErrorKind::Stopped && e.to_string().contains(&id),
        "{e}"
    );
}

#[test]
fn message_above_the_size_limit_is_named() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 100));
    set(&streams, &[("a", "1")]);
    let viewer = Settings::default()
        .url(server.url())
        .max_message_bytes(1000);
    let viewer = Streams::open(viewer).unwrap();
    let mirror = Mirror::start(&viewer);
    mirror.loaded();

    let (stream, body) = (stream_key("t", 0), "x".repeat(2 << 20));
    let id = command_text(
        &server,
        &["XADD", &stream, "*", "b", &body, "t", "T", "k", "a"],
    );
    wait_until("the error to name the message", || {
        let result = mirror.reader.wait_until_loaded(Duration::ZERO);
        result.is_err_and(|e| e.to_string().contains(&id))
    });

    // An entry that is deleted before the index has it would be a loss.
    set(&streams, &[("a", "2"), ("b", "2")]);
    wait_until("the index", || {
        command_int(&server, &["HEXISTS", &index_key(0), "b"]) == 1
    });
    run_command(&server, &["XDEL", &stream, &id]);
    mirror.wait_for(&values([("a", "2"), ("b", "2")]));
}

#[test]
fn lane_that_stops_after_its_last_message_is_not_loaded() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 100));
    set(&streams, &[]);
    let reader = builder(&streams).on_error(OnError::StopPartition);
    let reader = reader.batch_handler(|batch| {
        batch.done_all();
        Err(LedgerDown.into())
    });
    let reader = reader.start().unwrap();
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();

    set(&streams, &[("a", "1")]);
    wait_until_stopped(&reader);
    assert_eq!(reader.is_loaded().unwrap_err().kind(), ErrorKind::Stopped);
}

#[test]
fn reader_that_heals_a_gap_is_loaded_only_after_the_corrected_value() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 1));
    set(&streams, &[("a", "1")]);
    let gate = HandlerGate::default();
    let corrected = gate.clone();
    let reader = builder(&streams).handler(move |m| match &*body_text(m) {
        BAD => Err(Failure::new(Action::Block, "no price")),
        "2" => corrected.enter(m),
        _ => Ok(()),
    });
    let reader = reader.start().unwrap();
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();

    // One script appends both, and trims the first.
    set(&streams, &[("a", BAD), ("b", "1")]);
    wait_until("the block", || !reader.is_loaded().unwrap());
    set(&streams, &[("a", "2")]);
    gate.wait_for(0);
    assert!(!reader.is_loaded().unwrap());
    gate.open();
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();
}
