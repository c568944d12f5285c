//! Dead-lettering by ordered consumers: triggers, contents and atomicity with the position.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use streamlane::{
    admin::dead_letters::{DeadLetter, DeadLetterReason},
    config::{Commit, ConsumerSettings, OnError, StartFrom},
    consumer::ConsumerBuilder,
    handler::Action,
    testing::{PrivateServer, Reply},
    *,
};

use crate::support::*;

/// Returns a builder that retries twice without backoff and then dead-letters.
fn dead_lettering(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = streams.consumer(topic).name("c");
    builder
        .on_error(OnError::DeadLetter)
        .retries(2)
        .retry_backoff(Duration::ZERO)
        .retry_backoff_max(Duration::ZERO)
}

fn last_ids(letters: &[DeadLetter]) -> Vec<StreamId> {
    letters.iter().map(|l| l.last_id).collect()
}

/// Returns the raw fields of an entry.
fn fields(server: &PrivateServer, topic: &str, id: StreamId) -> Vec<(String, String)> {
    let key = format!("re:s:{{{topic}}}:0");
    let id = id.to_string();
    let range = server.command(&["XRANGE", &key, &id, &id]).unwrap();
    let pair = |p: &[Reply]| (p[0].text(), p[1].text());
    let entry = range.items()[0].items()[1].items();
    entry.chunks(2).map(pair).collect()
}

fn dead_letter_fields(letter: &DeadLetter) -> Vec<(String, String)> {
    let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
    letter
        .fields
        .iter()
        .map(|(n, v)| (text(n), text(v)))
        .collect()
}

/// Returns a handler that fails on the message with this body.
fn failing_at(
    body: &'static str,
    seen: &Seen<String>,
) -> impl Fn(&Message<'_>) -> HandlerResult + use<> {
    let seen = seen.clone();
    move |m: &Message<'_>| {
        seen.push(format!("{} {}", body_text(m), m.attempt()));
        if body_text(m) == body {
            Err(LedgerDown)?;
        }
        Ok(())
    }
}

/// Adds three malformed entries, then a valid one with unusual fields.
fn odd_entries(server: &PrivateServer, topic: &str) -> Vec<StreamId> {
    let key = format!("re:s:{{{topic}}}:0");
    let add = |fields: &[&str]| -> StreamId {
        let cmd = [&["XADD", &key, "*"], fields].concat();
        server.command(&cmd).unwrap().text().parse().unwrap()
    };
    vec![
        add(&[
            "t", "NoBody", "k", "", "t", "Again", "!error", "theirs", "", "nameless",
        ]),
        add(&["b", "no type", "x", "1", "x", "2", "x", "1"]),
        add(&["b", "x", "t", "T", "h", "9:broken"]),
        add(&[
            "z", "unknown", "b", "first", "t", "T", "b", "", "c", "", "p", "", "!", "13",
        ]),
    ]
}

#[test]
fn malformed_entry_is_dead_lettered_with_all_fields() {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

    let policy: Configure = |b| b.on_error(OnError::DeadLetter).retries(3);
    let hook: Configure = |b| {
        let malformed = |e: &Failure| {
            let e = e.downcast_ref::<Error>()?;
            (e.kind() == ErrorKind::Malformed).then_some(Action::DeadLetter)
        };
        b.on_error(OnError::Discard).classify(malformed)
    };

    let server = server();
    for (topic, configure) in [("odd-policy", policy), ("odd-hook", hook)] {
        let streams = open(&server.url(), topic, 1);
        drop(streams.publisher(topic).unwrap());
        let ids = odd_entries(&server, topic);
        let seen = Seen::default();
        let calls = seen.clone();
        let consumer = configure(streams.consumer(topic).name("c")).handler(move |m| {
            calls.push(m.id());
            Err("no").or_dead_letter()
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), [ids[3]], "only the valid message is delivered");
        let letters = read_dead_letters(&streams, topic);
        assert_eq!(last_ids(&letters), ids);

        for (letter, id) in letters.iter().zip(&ids) {
            assert_eq!(dead_letter_fields(letter), fields(&server, topic, *id));
            let reason = if *id == ids[3] {
                DeadLetterReason::Handler
            } else {
                DeadLetterReason::Malformed
            };
            assert_eq!(letter.reason, Some(reason));
        }

        let present: Vec<_> = letters
            .iter()
            .map(|l| (l.body().is_some(), l.key().is_some()))
            .collect();

        // Absent and empty fields stay distinct.
        assert_eq!(
            present,
            [(false, true), (true, false), (true, false), (true, false)]
        );
        assert_eq!(
            letters[3].body(),
            Some(&b""[..]),
            "the last occurrence of a field wins"
        );
    }

    // Under `discard` without the hook, malformed entries are skipped.
    let streams = open(&server.url(), "odd-skip", 1);
    drop(streams.publisher("odd-skip").unwrap());
    odd_entries(&server, "odd-skip");
    let consumer = streams
        .consumer("odd-skip")
        .on_error(OnError::Discard)
        .name("c")
        .handler(|_| Ok(()))
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(consumer.partitions()[0].skipped, 3);
    assert!(read_dead_letters(&streams, "odd-skip").is_empty());
}

#[test]
fn dead_letter_keeps_fields_and_truncates_error() {
    let server = server();
    let streams = open(&server.url(), "parts", 1);
    let publisher = streams.publisher("parts").unwrap();
    let body: Vec<u8> = (0..300_000u32).map(|i| (i % 251) as u8).collect();
    let full = Record::new("Order\0Placed", &body)
        .key("")
        .header("tenant", "a:b")
        .correlation_id("c1")
        .traceparent("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
    publisher.send(&full).unwrap();
    publisher.publish("k", "", "").unwrap();

    let many: Vec<String> = (0..3500)
        .flat_map(|n| [format!("f{n}"), n.to_string()])
        .collect();
    let mut entry = vec!["XADD", "re:s:{parts}:0", "*", "b", "x", "t", "T"];
    entry.extend(many.iter().map(String::as_str));
    server.command(&entry).unwrap();

    let consumer = dead_lettering(&streams, "parts").handler(|_| Err("ä".repeat(2000).into()));
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let letters = read_dead_letters(&streams, "parts");
    assert_eq!(letters.len(), 3);

    let entries = server
        .command(&["XRANGE", "re:s:{parts}:0", "-", "+"])
        .unwrap();
    for (letter, entry) in letters.iter().zip(entries.items()) {
        let raw = |reply: &Reply| match reply {
            Reply::Bulk(bytes) => bytes.clone(),
            other => panic!("{other:?}"),
        };
        let entry = entry.items()[1].items().chunks(2);
        let entry: Vec<_> = entry.map(|p| (raw(&p[0]), raw(&p[1]))).collect();
        assert_eq!(letter.fields, entry[..letter.fields.len()]);
        assert_eq!(letter.fields.len() + letter.omitted, entry.len());
        assert_eq!(letter.error, "ä".repeat(512));
    }

    assert_eq!(
        letters.iter().map(|l| l.omitted).collect::<Vec<_>>(),
        [0, 0, 502]
    );
    assert_eq!(letters[0].body(), Some(&body[..]));
}

#[test]
fn whole_batch_is_retried_unless_progress_is_reported() {
    let server = server();
    for (topic, marks) in [("marked", true), ("unmarked", false)] {
        let streams = open(&server.url(), topic, 1);
        let ids = publish_to(&streams, topic, 0, &["0", "1", "2", "3"]);
        let seen = Seen::default();
        let calls = seen.clone();

        let one = move |m: &Message<'_>| -> HandlerResult {
            if body_text(m) == "1" {
                Err(LedgerDown)?;
            }
            Ok(())
        };
        let consumer = dead_lettering(&streams, topic).batch_handler(move |b| {
            let bodies: Vec<_> = b.messages().map(|m| body_text(&m)).collect();
            calls.push(bodies.join(""));
            if marks {
                mark_each(b, one)
            } else {
                mark_together(b, one)
            }
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

        let dead_lettered = last_ids(&read_dead_letters(&streams, topic));
        assert_eq!(dead_lettered, [ids[1]]);
        if marks {
            assert_eq!(seen.all(), ["0123", "123", "123", "23"]);
        } else {
            assert_eq!(
                seen.all(),
                ["0123", "0123", "0123", "0", "1", "1", "1", "2", "3"]
            );
        }
    }
}

#[test]
fn dead_letter_commits_position_in_every_commit_mode() {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

    let hour = Duration::from_hours(1);
    let cases: [(&str, Configure); 4] = [
        ("async", |b| b),
        ("batch", |b| b.commit(Commit::Batch)),
        ("message", |b| b.commit(Commit::Message)),
        ("nowhere", |b| {
            b.commit(Commit::Never).start_from(StartFrom::Beginning)
        }),
    ];
    let server = server();
    for (topic, configure) in cases {
        let streams = open(&server.url(), topic, 1);
        let ids = publish_to(&streams, topic, 0, &["0", "1", "2", "3"]);
        let seen = Seen::default();
        let calls = seen.clone();
        let mut builder = dead_lettering(&streams, topic);
        if topic != "nowhere" {
            builder = builder.commit_interval(hour);
        }

        let consumer = configure(builder).handler(move |m| {
            calls.push(body_text(m));
            match &*body_text(m) {
                "1" => Err(LedgerDown)?,
                // Block so that the position stays at the dead letter.
                "2" => Err(LedgerDown).or_block(),
                _ => Ok(()),
            }
        });
        let consumer = consumer.start().unwrap();
        wait_until("the next message to be delivered", || {
            seen.all().last().is_some_and(|b| b == "2")
        });

        let position = (topic != "nowhere").then_some(ids[1]);
        assert_eq!(stored_position(&server, topic, "c", 0), position, "{topic}");
        assert_eq!(
            last_ids(&read_dead_letters(&streams, topic)),
            [ids[1]],
            "{topic}"
        );

        if position.is_some() {
            let key = format!("re:p:{{{topic}}}:c:meta");
            let ordinal = server.command(&["HGET", &key, "0:ordinal"]).unwrap().text();
            assert_eq!(ordinal, format!("{} 2", ids[1]), "{topic}");
        }

        let _ = consumer.stop();
        assert_eq!(read_dead_letters(&streams, topic).len(), 1, "{topic}");
    }
}

#[test]
fn dead_letters_are_trimmed_by_count_and_age() {
    capture_logs();
    let server = server();
    for (topic, max_len, age) in [
        ("few-parks", 100, Duration::ZERO),
        ("brief", 100_000, Duration::from_secs(4)),
    ] {
        let streams = open(&server.url(), topic, 1);
        publish(&streams, topic, 0..150);
        let consumer = dead_lettering(&streams, topic)
            .dead_letters_max_len(max_len)
            .dead_letters_max_age(age)
            .dead_letters_evict(true)
            .handler(|_| Err(LedgerDown).or_dead_letter())
            .start()
            .unwrap();
        wait_until("the dead letters", || {
            consumer.partitions()[0].dead_lettered == 150
        });

        wait_until("the dead letters to expire", || {
            age.is_zero() || read_dead_letters(&streams, topic).is_empty()
        });
        publish(&streams, topic, 150..300);
        wait_until("the dead letters", || {
            consumer.partitions()[0].dead_lettered == 300
        });

        // Approximate trimming removes whole nodes of 100 entries.
        let kept = read_dead_letters(&streams, topic);
        assert!((100..=200).contains(&kept.len()), "{topic}: {}", kept.len());
        assert_eq!(
            kept.last().unwrap().body(),
            Some(&b"299"[..]),
            "the newest is kept"
        );

        // The lane reports only trimming by count.
        let displaced = if max_len == 100 { 300 - kept.len() } else { 0 };
        wait_until("the evictions to be counted", || {
            instance::metric(&streams, "streams.dead.displaced") == displaced as u64
        });

        let _ = consumer.stop();
        let lines = logged(&["ERROR", topic, "event=dead_letters_evicted", "max_len"]);
        assert_eq!(lines.is_empty(), displaced == 0, "{lines:?}");
    }
}

#[test]
fn dead_letter_logs_and_keys_are_bounded() {
    let (server, streams, _) = topic_with_messages("litters", 100);
    let consumer = dead_lettering(&streams, "litters")
        .handler(|_| Err(LedgerDown)?)
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(consumer.partitions()[0].dead_lettered, 100);

    assert_eq!(
        logged(&[
            "ERROR",
            "topic=litters partition=0 consumer=c",
            "event=message_dead_lettered"
        ])
        .len(),
        1
    );
    assert_eq!(
        logged(&[
            "WARN",
            "topic=litters partition=0 consumer=c",
            "event=dead_letters_suppressed",
            "count=99)"
        ])
        .len(),
        1
    );
    assert!(logged(&["ERROR", "topic=litters partition=0 consumer=c"]).len() <= 2);

    let keys = server.command(&["KEYS", "*d:{litters}*"]).unwrap();
    let mut keys: Vec<_> = keys.items().iter().map(Reply::text).collect();
    keys.sort();
    assert_eq!(keys, ["re:d:{litters}:c", "re:d:{litters}:c:meta"]);
    let marks = server.command(&["HLEN", "re:d:{litters}:c:meta"]).unwrap();
    assert_eq!(marks.int(), Some(1), "one for each partition");
}

#[test]
fn dead_letter_settings_are_applied_and_validated() {
    let (server, _streams, ids) = topic_with_messages("dlq-settings", 1);
    let entry = ConsumerSettings::new("dlq-settings")
        .name("c")
        .on_error(OnError::DeadLetter)
        .retries(1)
        .retry_backoff(Duration::ZERO);
    let settings = settings(&server.url(), "dlq-settings", 1).with_consumer(entry);
    let streams = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let consumer = streams
        .consumer("dlq-settings")
        .handler(failing_at("0", &seen));
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["0 1", "0 2"]);
    assert_eq!(last_ids(&read_dead_letters(&streams, "dlq-settings")), ids);

    let e = streams
        .consumer("dlq-settings")
        .on_error(OnError::Discard)
        .handler(|_| Ok(()))
        .start()
        .map(drop)
        .unwrap_err();
    let error_text = e.to_string();
    assert!(
        error_text.contains("retries") && error_text.contains("on_error"),
        "{error_text}"
    );
}

/// Starts a consumer whose handler waits for `go` and then requests dead-lettering.
fn gated_consumer(
    streams: &Streams,
    topic: &str,
    go: &Arc<AtomicU32>,
    calls: &Seen<String>,
) -> Consumer {
    let go = Arc::clone(go);
    let calls = calls.clone();
    let builder = streams
        .consumer(topic)
        .name("c")
        .commit_interval(Duration::from_millis(20));
    let consumer = builder.handler(move |m| {
        calls.push(body_text(m));
        while go.load(SeqCst) == 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(LedgerDown).or_dead_letter()
    });
    consumer.start().unwrap()
}

#[test]
fn stale_owner_cannot_write_dead_letter() {
    let (server, streams, ids) = topic_with_messages("superseded", 1);
    let go = Arc::default();
    let calls = Seen::default();
    let consumer = gated_consumer(&streams, "superseded", &go, &calls);
    calls.wait_for(1);

    let set_owner = |by: &str| {
        let set = ["HSET", "re:o:{superseded}:c", "0", by];
        server.command(&set).unwrap();
    };

    let own_lease = server
        .command(&["HGET", "re:o:{superseded}:c", "0"])
        .unwrap();
    set_owner("other|else");
    go.store(1, SeqCst);

    // A lease renewal may detect the takeover before the write does.
    let is_logged = |text| !logged(&["superseded", text]).is_empty();
    let refused =
        || is_logged("another instance owns the partition") || is_logged("event=partition_lost");
    wait_until("the write to be fenced", refused);
    assert!(read_dead_letters(&streams, "superseded").is_empty());
    assert_eq!(
        stored_position(&server, "superseded", "c", 0),
        Some(StreamId::MIN)
    );

    set_owner(&own_lease.text());
    wait_until("the dead letter", || {
        !read_dead_letters(&streams, "superseded").is_empty()
    });

    let _ = consumer.stop();
    assert_eq!(last_ids(&read_dead_letters(&streams, "superseded")), ids);
    assert_eq!(stored_position(&server, "superseded", "c", 0), Some(ids[0]));
}

#[test]
fn pending_reset_takes_precedence_over_dead_letter() {
    let (server, streams, ids) = topic_with_messages("reset-first", 3);
    let go = Arc::default();
    let calls = Seen::default();
    let consumer = gated_consumer(&streams, "reset-first", &go, &calls);
    calls.wait_for(1);

    // Reset past the message that is still in the handler.
    let marker = ids[1].to_string();
    let reset = ["HSET", "re:p:{reset-first}:c", "__reset:0", &marker];
    server.command(&reset).unwrap();
    go.store(1, SeqCst);
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(calls.all(), ["0", "2"]);
    assert_eq!(
        last_ids(&read_dead_letters(&streams, "reset-first")),
        ids[2..]
    );
}
