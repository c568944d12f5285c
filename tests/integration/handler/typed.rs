//! Typed handlers: decode errors and custom codecs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use serde::Deserialize;
use streamlane::{
    config::OnError,
    consumer::{ConsumerBuilder, LaneState},
    handler::{Action, BatchHandler, Codec, MessageHandler, Schema, typed, typed_batch},
    message::Json,
    testing::PrivateServer,
    *,
};

use crate::support::*;

#[derive(Deserialize)]
struct Order<'a> {
    id: u32,
    customer: &'a str,
}

impl MessageType for Order<'_> {
    const MESSAGE_TYPE: &'static str = "T";
}

impl Schema for Order<'static> {
    type Of<'a> = Order<'a>;
}

/// Publishes one message per word. Numbers become JSON orders with escapes; other words are sent
/// unchanged.
fn topic_of(server: &PrivateServer, topic: &str, words: &str) -> (Streams, Vec<StreamId>) {
    let streams = open(&server.url(), topic, 1);
    let bodies: Vec<String> = words
        .split(' ')
        .map(|w| match w.parse::<u32>() {
            Ok(n) => format!(r#"{{"id":{n},"customer":"\u0041\"{n}"}}"#),
            Err(_) => w.to_owned(),
        })
        .collect();
    let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
    let ids = publish_to(&streams, topic, 0, &bodies);
    (streams, ids)
}

fn skipping(streams: &Streams, topic: &str) -> ConsumerBuilder {
    streams.consumer(topic).name("c").on_error(OnError::Discard)
}

/// Asserts that the orders match the batch's messages, and returns their IDs joined by spaces.
fn words(orders: &[Order<'_>], batch: &Batch<'_>) -> String {
    assert_eq!(orders.len(), batch.len());
    let pairs = orders.iter().zip(batch).map(|(order, message)| {
        assert_eq!(order.customer, format!("A\"{}", order.id));
        let body = String::from_utf8_lossy(message.body());
        assert!(
            body.contains(&format!(r#"{{"id":{},"#, order.id)) && body.contains(r"\u0041"),
            "{body}"
        );
        order.id.to_string()
    });
    pairs.collect::<Vec<_>>().join(" ")
}

#[test]
fn decode_error_skips_only_that_message() {
    let table: [(&str, &str, &[&str], u64); 7] = [
        ("none", "0 1 2 3 4 5", &["0 1 2 3 4 5"], 0),
        ("first", "x 1 2 3 4 5", &["1 2 3 4 5"], 1),
        ("middle", "0 1 x 3 4 5", &["0 1", "3 4 5"], 1),
        ("last", "0 1 2 3 4 x", &["0 1 2 3 4"], 1),
        ("several", "0 x y 3 x 5", &["0", "3", "5"], 3),
        ("all", "x x x x x x", &[], 6),
        // Valid JSON that does not match the schema.
        ("other", r#"0 {"id":1} [] {"id":"3"} 4 5"#, &["0", "4 5"], 3),
    ];
    let server = server();
    for (topic, bodies, calls, skipped) in table {
        let (streams, ids) = topic_of(&server, topic, bodies);
        let seen = Seen::default();
        let record = seen.clone();
        let builder = skipping(&streams, topic).name("batches").batch_size(6);
        let consumer = builder.batch_handler_factory(move |_| {
            let record = record.clone();
            typed_batch::<Order>(Json::default(), move |orders, batch| {
                record.push(words(orders, batch));
                batch.done_all();
                Ok(())
            })
        });
        let consumer = consumer.start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        let stopped = consumer.stop();
        assert_eq!(seen.all(), calls, "{topic}");
        assert_eq!(stopped.positions, [ids[5]], "{topic}");

        let outcome = |c: &Consumer| {
            let p = &c.partitions()[0];
            (p.handled, p.skipped, p.failures)
        };
        assert_eq!(
            outcome(&consumer),
            (6 - skipped, skipped, skipped),
            "{topic}"
        );

        // A message handler behaves the same.
        let seen = Seen::default();
        let record = seen.clone();
        let consumer = skipping(&streams, topic)
            .name("messages")
            .handler_factory(move |_| {
                let record = record.clone();
                typed::<Order>(Json::default(), move |order, message| {
                    record.push(order.id.to_string());
                    assert!(message.body().starts_with(b"{"));
                    Ok(())
                })
            });
        let consumer = consumer.start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();

        assert_eq!(seen.all().join(" "), calls.join(" "), "{topic}");
        assert_eq!(
            outcome(&consumer),
            (6 - skipped, skipped, skipped),
            "{topic}"
        );
    }

    let log_lines = logged(&[
        "ERROR",
        "topic=middle partition=0 consumer=batches",
        "cannot decode",
    ]);
    let id = |line: &str| line.matches("message ").count();
    assert!(
        log_lines.len() == 1 && id(&log_lines[0]) == 1,
        "{log_lines:?}"
    );
}

/// The handler's result for its first batch, which is `0 1` of `0 1 x 3 4 5`.
type FirstResult = fn(&Batch<'_>) -> HandlerResult;

#[test]
fn handler_result_applies_only_to_delivered_messages() {
    const RETRY_DELAY: Duration = Duration::from_millis(1);

    let table: [(&str, FirstResult, &[&str], u64, u64); 7] = [
        // A plain error splits only the delivered messages.
        (
            "unsaid",
            |_| Err(LedgerDown)?,
            &["0 1", "0", "1", "3 4 5"],
            5,
            1,
        ),
        (
            "done-0",
            |b| {
                b.done(0);
                Err(LedgerDown)?
            },
            &["0 1", "1", "3 4 5"],
            4,
            2,
        ),
        (
            "done-1",
            |b| {
                b.done(1);
                Err(LedgerDown)?
            },
            &["0 1", "3 4 5"],
            4,
            2,
        ),
        // Progress is clamped to the delivered messages.
        (
            "done-6",
            |b| {
                b.done(6);
                Err(LedgerDown)?
            },
            &["0 1", "3 4 5"],
            5,
            1,
        ),
        (
            "retried",
            |_| Err(LedgerDown).or_retry_after(RETRY_DELAY),
            &["0 1", "0 1", "3 4 5"],
            5,
            1,
        ),
        (
            "blocked",
            |b| {
                b.done(1);
                Err(LedgerDown).or_block()
            },
            &["0 1", "1", "3 4 5"],
            5,
            1,
        ),
        (
            "panics",
            |_| panic!("a bug"),
            &["0 1", "0", "1", "3 4 5"],
            5,
            1,
        ),
    ];
    let server = server();
    for (topic, first_result, calls, handled, skipped) in table {
        let (streams, ids) = topic_of(&server, topic, "0 1 x 3 4 5");
        let seen = Seen::default();
        let record = seen.clone();
        let builder = skipping(&streams, topic).batch_size(6);
        let consumer = builder.batch_handler_factory(move |_| {
            let record = record.clone();
            typed_batch::<Order>(Json::default(), move |orders, batch| {
                record.push(words(orders, batch));
                if record.len() == 1 {
                    return first_result(batch);
                }
                batch.done_all();
                Ok(())
            })
        });
        let consumer = consumer.start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        let stopped = consumer.stop();
        assert_eq!(seen.all(), calls, "{topic}");
        assert_eq!(stopped.positions, [ids[5]], "{topic}");

        let status = &consumer.partitions()[0];
        assert_eq!(
            (status.handled, status.skipped),
            (handled, skipped),
            "{topic}"
        );
    }
}

#[test]
fn strict_policy_stops_at_undecodable_message() {
    let server = server();
    for (topic, policy) in [("stop", OnError::StopPartition), ("fail", OnError::Fail)] {
        let (streams, ids) = topic_of(&server, topic, "0 1 x 3");
        let seen = Seen::default();
        let record = seen.clone();
        let builder = streams.consumer(topic).name("c").on_error(policy);
        let consumer = builder.batch_handler_factory(move |_| {
            let record = record.clone();
            typed_batch::<Order>(Json::default(), move |orders, batch| {
                record.push(words(orders, batch));
                batch.done_all();
                Ok(())
            })
        });
        let consumer = consumer.start().unwrap();
        let status = wait_for_state(&consumer, 0, LaneState::Stopped);
        assert_eq!(seen.all(), ["0 1"], "{topic}");
        assert_eq!(status.position.id, ids[1], "{topic}");

        for part in ["cannot decode", &ids[2].to_string()] {
            assert!(status.reason.contains(part), "{part}: {}", status.reason);
        }
    }
}

#[test]
fn malformed_entry_is_treated_as_decode_error() {
    let server = server();
    let (streams, _) = topic_of(&server, "no-message", "0");
    let key = "re:s:{no-message}:0";
    let xadd = |fields: &[&str]| {
        server
            .command(&[&["XADD", key, "*"], fields].concat())
            .unwrap();
    };

    let good = |n: u32| format!(r#"{{"id":{n},"customer":"\u0041\"{n}"}}"#);
    xadd(&["b", &good(1), "k", ""]); // without a type
    xadd(&["b", &good(2), "t", "T", "k", ""]);
    let seen = Seen::default();
    let record = seen.clone();
    let consumer = skipping(&streams, "no-message").batch_handler_factory(move |_| {
        let record = record.clone();
        typed_batch::<Order>(Json::default(), move |orders, batch| {
            record.push(words(orders, batch));
            batch.done_all();
            Ok(())
        })
    });
    let consumer = consumer.start().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["0", "2"]);
    assert_eq!(consumer.partitions()[0].skipped, 1);
}

// -- custom codecs, using only the public API

/// A serde codec that borrows directly from the body.
#[derive(Clone)]
struct BorrowingCodec;

impl<'a, V: Deserialize<'a>> Codec<'a, V> for BorrowingCodec {
    fn decode(&mut self, body: &'a [u8], _: &'a mut Vec<u8>) -> HandlerResult<V> {
        Ok(serde_json::from_slice(body)?)
    }
}

#[derive(Deserialize)]
struct Tag<'a>(&'a str);

impl MessageType for Tag<'_> {
    const MESSAGE_TYPE: &'static str = "T";
}

impl Schema for Tag<'static> {
    type Of<'a> = Tag<'a>;
}

fn borrows_from(part: &str, whole: &[u8]) -> bool {
    whole.as_ptr_range().contains(&part.as_ptr())
}

#[test]
fn serde_codec_borrows_from_body() {
    let server = server();
    let (streams, _) = topic_of(&server, "straight", r#""a" "b" nonsense "c""#);
    let seen = Seen::default();
    let record = seen.clone();

    let one_by_one = move |_| {
        let record = record.clone();
        typed::<Tag>(BorrowingCodec, move |Tag(tag), message| {
            assert!(borrows_from(tag, message.body()));
            record.push(tag.to_owned());
            Ok(())
        })
    };

    let consumer = skipping(&streams, "straight")
        .handler_factory(one_by_one)
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["a", "b", "c"]);
    assert_eq!(consumer.partitions()[0].skipped, 1);
}

/// A non-serde codec that subtracts one from each byte. `!` is a decode error, `?` panics and
/// corrupts the codec, and `@` fails once with `Block`.
struct ShiftCodec {
    broken: bool,
    registry: Arc<AtomicU32>,
}

impl Clone for ShiftCodec {
    fn clone(&self) -> Self {
        assert!(!self.broken, "the corrupted codec was cloned");
        Self {
            broken: false,
            registry: Arc::clone(&self.registry),
        }
    }
}

trait FromText<'a> {
    fn from_text(text: &'a str) -> Self;
}

/// A value without serde support.
struct Letters<'a>(Vec<&'a str>);

impl<'a> FromText<'a> for Letters<'a> {
    fn from_text(text: &'a str) -> Self {
        Self(text.split('-').collect())
    }
}

#[derive(Debug)]
struct Unshiftable;

impl std::fmt::Display for Unshiftable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("not shifted")
    }
}

impl std::error::Error for Unshiftable {}

impl<'a, V: FromText<'a>> Codec<'a, V> for ShiftCodec {
    fn decode(&mut self, body: &'a [u8], buffer: &'a mut Vec<u8>) -> HandlerResult<V> {
        assert!(!self.broken, "the codec should be recreated after a panic");
        assert!(buffer.is_empty());
        match body {
            b"!" => return Err(Unshiftable)?,
            b"?" => {
                self.broken = true;
                panic!("a bug in a codec");
            }
            b"@" if self.registry.fetch_add(1, SeqCst) == 0 => Err(LedgerDown).or_block()?,
            _ => {}
        }

        buffer.extend(body.iter().map(|b| b - 1));
        Ok(V::from_text(std::str::from_utf8(buffer)?))
    }
}

impl MessageType for Letters<'_> {
    const MESSAGE_TYPE: &'static str = "T";
}

impl Schema for Letters<'static> {
    type Of<'a> = Letters<'a>;
}

fn collect(codec: ShiftCodec, seen: Seen<String>) -> impl MessageHandler {
    typed::<Letters>(codec, move |Letters(letters), message| {
        assert!(!borrows_from(letters[0], message.body()));
        seen.push(letters.concat());
        Ok(())
    })
}

fn collect_batches(codec: ShiftCodec, seen: Seen<String>) -> impl BatchHandler {
    typed_batch::<Letters>(codec, move |values, batch| {
        for (value, m) in values.iter().zip(batch) {
            let packed: Vec<u8> = value.0.join("-").bytes().map(|b| b + 1).collect();
            assert_eq!(m.body(), packed, "the body is as it was received");
        }
        let words: Vec<String> = values.iter().map(|v| v.0.concat()).collect();
        seen.push(words.join(" "));
        batch.done_all();
        Ok(())
    })
}

#[test]
fn custom_codec_decodes_into_scratch_buffer() {
    let server = server();
    // "b.c" decodes to "a-b".
    let table: [(&str, &str, &[&str], u64); 5] = [
        ("fine", "b.c d e.f", &["ab c de"], 0),
        ("refused", "b.c d ! ! e.f", &["ab c", "de"], 2),
        ("panicking", "b.c d ? e.f", &["ab c", "de"], 1),
        ("panicking-first", "? ? b.c d e.f", &["ab c de"], 2),
        ("waiting", "b.c d @ e.f", &["ab c", "? de"], 0),
    ];
    for (topic, bodies, calls, skipped) in table {
        let (streams, _) = topic_of(&server, topic, bodies);
        let codec = || ShiftCodec {
            broken: false,
            registry: Arc::default(),
        };

        let outcome = |consumer: ConsumerBuilder| {
            let consumer = consumer.start().unwrap();
            consumer.drain(WAIT_TIMEOUT).unwrap();
            consumer.partitions()[0].skipped
        };

        let seen = Seen::default();
        let record = seen.clone();
        let batches = skipping(&streams, topic).name("batches");
        let shift = codec();
        let batches =
            batches.batch_handler_factory(move |_| collect_batches(shift.clone(), record.clone()));
        assert_eq!(outcome(batches), skipped, "{topic}");
        assert_eq!(seen.all(), calls, "{topic}");

        let seen = Seen::default();
        let record = seen.clone();
        let messages = skipping(&streams, topic).name("messages");
        let shift = codec();
        let messages = messages.handler_factory(move |_| collect(shift.clone(), record.clone()));
        assert_eq!(outcome(messages), skipped, "{topic}");
        assert_eq!(seen.all().join(" "), calls.join(" "), "{topic}");
    }

    let log_lines = logged(&[
        "ERROR",
        "topic=refused partition=0 consumer=batches",
        "Unshiftable",
        "not shifted",
    ]);
    assert_eq!(log_lines.len(), 1, "{log_lines:?}");

    let log_lines = logged(&[
        "ERROR",
        "topic=panicking partition=0 consumer=batches",
        "the codec panicked: a bug in a codec",
    ]);
    assert_eq!(log_lines.len(), 1, "{log_lines:?}");
}

#[test]
fn classify_hook_can_inspect_codec_error() {
    let server = server();
    let (streams, ids) = topic_of(&server, "classified", "b ! c");
    let classify = |e: &Failure| e.is::<Unshiftable>().then_some(Action::Stop);
    let codec = ShiftCodec {
        broken: false,
        registry: Arc::default(),
    };
    let seen = Seen::default();
    let record = seen.clone();
    let builder = skipping(&streams, "classified")
        .classify(classify)
        .batch_handler_factory(move |_| collect_batches(codec.clone(), record.clone()));
    let consumer = builder.start().unwrap();
    let status = wait_for_state(&consumer, 0, LaneState::Stopped);
    assert_eq!(
        (seen.all(), status.position.id),
        (vec!["a".to_owned()], ids[0])
    );
}

#[test]
fn handler_is_reused_if_factory_panics() {
    let server = server();
    let (streams, _) = topic_of(&server, "stays", "0 1 2 x 4");
    let seen = Seen::default();
    let made = AtomicU32::new(0);
    let record = seen.clone();
    let builder = streams.consumer("stays").name("c").batch_size(2);
    let consumer = builder.batch_handler_factory(move |_| {
        // The factory panics on its second call.
        assert_eq!(made.fetch_add(1, SeqCst), 0);
        let record = record.clone();
        typed_batch::<Order>(Json::default(), move |orders, batch| {
            record.push(words(orders, batch));
            assert!(record.len() > 1, "a bug at first");
            batch.done_all();
            Ok(())
        })
    });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["0 1", "0", "1", "2", "4"]);
}
