//! Replaying the dead letters of a queue.

use std::collections::BTreeMap;

use streamlane::config::OnError;
use streamlane::*;

use crate::support::{queue::*, *};

/// Returns a body of 100 kB.
fn large(n: u32) -> String {
    format!("{n} ").repeat(50_000)
}

#[test]
fn large_body_reaches_every_group_and_replay() {
    let server = server();
    let streams = open(&server.url(), "large-body", 1);
    let _ = second_group(&streams, "large-body")
        .handler(|_| Ok(()))
        .start()
        .unwrap()
        .stop();

    let seen = Seen::default();
    let late = Seen::default();
    let builder = worker(&streams, "large-body")
        .on_error(OnError::Retry)
        .retries(0);
    let consumer = builder
        .handler(recording_handler(&seen, |m| m.body().starts_with(b"1")))
        .start()
        .unwrap();
    publish_to(&streams, "large-body", 0, &[&large(0), &large(1)]);
    let letter = wait_for_dead_letters(&streams, "large-body", 1).remove(0);
    wait_until_drained(&server, "large-body", 1);
    assert_eq!(letter.body(), Some(large(1).as_bytes()));

    let _ = consumer.stop();
    let d = second_group(&streams, "large-body").handler(recording_handler(&late, |_| false));
    let d = d.start().unwrap();
    let all = dead_letter_admin(&streams, "large-body");
    late.wait_for(2);

    all.clone().to_all_consumers().replay(&[letter.id]).unwrap();
    let calls = late.wait_for(3);
    assert_eq!(bodies(&calls), [large(0), large(1), large(1)]);
    let _ = d.stop();

    // A new ordered consumer also receives all three.
    let again = Seen::default();
    let ordered = recording(streams.consumer("large-body").name("e"), &again);
    ordered.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(again.all(), [large(0), large(1), large(1)]);
}

#[test]
fn replay_keeps_key_and_headers() {
    let server = server();
    let streams = open(&server.url(), "replay-fields", 1);
    let seen = Seen::default();
    let fixed = Switch::default();
    let is_fixed = fixed.clone();
    let builder = worker(&streams, "replay-fields")
        .on_error(OnError::Retry)
        .retries(0);
    let handle = recording_handler(&seen, move |_| !is_fixed.is_on());
    let _consumer = builder.handler(handle).start().unwrap();

    let received = Seen::default();
    let others = received.clone();
    let ordered = streams
        .consumer("replay-fields")
        .name("e")
        .handler(move |m: &Message<'_>| {
            let header = |name| m.headers().get(name).unwrap().map(<[u8]>::to_vec);
            let texts = [
                m.key(),
                m.message_type(),
                m.correlation_id(),
                m.traceparent().unwrap(),
            ];
            others.push((
                texts.map(|t| t.to_string()),
                header("h"),
                header("streamlane-first-id"),
            ));
            Ok(())
        });
    let _ordered = ordered.start().unwrap();

    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let publisher = streams.publisher("replay-fields").unwrap();
    let draft = Record::new("T", "body").key("k").header("h", "v");
    let id = publisher
        .send(&draft.correlation_id("c-1").traceparent(trace))
        .unwrap()
        .id;
    let letter = wait_for_dead_letters(&streams, "replay-fields", 1).remove(0);
    fixed.turn_on();

    let all = dead_letter_admin(&streams, "replay-fields");
    all.clone().to_all_consumers().replay(&[letter.id]).unwrap();
    let received = received.wait_for(2);
    let texts = ["k", "T", "c-1", trace].map(str::to_owned);
    assert_eq!(received[0], (texts.clone(), Some(b"v".to_vec()), None));
    assert_eq!(
        received[1],
        (
            texts,
            Some(b"v".to_vec()),
            Some(id.to_string().into_bytes())
        )
    );
    seen.wait_for(2);
}

#[test]
fn failed_replay_writes_nothing() {
    let server = server();
    let streams = open(&server.url(), "replay-atomic", 1);
    let consumer = worker(&streams, "replay-atomic")
        .on_error(OnError::Retry)
        .retries(0)
        .handler(|_| Err("never")?)
        .start()
        .unwrap();
    publish_to(&streams, "replay-atomic", 0, &[&large(0)]);
    let letter = wait_for_dead_letters(&streams, "replay-atomic", 1).remove(0);
    wait_until_drained(&server, "replay-atomic", 1);

    let _ = consumer.stop();
    let keys = || {
        let keys = run_command(&server, &["KEYS", "*"]);
        let sizes = keys.items().iter().map(|key| {
            let key = key.text();
            let len = server.command(&["XLEN", &key]).ok();
            (key, len)
        });
        sizes.collect::<BTreeMap<_, _>>()
    };

    let all = dead_letter_admin(&streams, "replay-atomic");
    let to_all = all.clone().to_all_consumers();
    for (config, letters) in [
        ("maxmemory", &to_all),
        ("min-replicas-to-write", &to_all),
        ("min-replicas-to-write", &all),
    ] {
        let before = keys();
        run_command(&server, &["CONFIG", "SET", config, "1"]);
        let e = letters.replay(&[letter.id]).unwrap_err();
        assert_eq!(e.outcome(), Outcome::NotApplied, "{e}");
        run_command(&server, &["CONFIG", "SET", config, "0"]);
        assert_eq!(keys(), before, "{config}");
    }

    let done = all.clone().to_all_consumers().replay(&[letter.id]).unwrap();
    assert_eq!(done.replayed, 1, "{done:?}");
    assert_eq!(stream_len(&server, "replay-atomic", 0), 2);
}

#[test]
fn dead_letter_is_replayed_to_original_partition() {
    let server = server();
    let streams = open(&server.url(), "same-partition", 3);
    let seen = Seen::default();
    let builder = worker(&streams, "same-partition")
        .on_error(OnError::Retry)
        .retries(1)
        .retry_backoff(TICK)
        .retry_backoff_max(TICK);

    let handle = recording_handler(&seen, |m| m.attempt() < 3);
    let _consumer = builder.handler(handle).start().unwrap();
    publish_to(&streams, "same-partition", 2, &["body"]);
    let letter = wait_for_dead_letters(&streams, "same-partition", 1).remove(0);
    assert_eq!(
        (letter.partition, stream_len(&server, "same-partition", 2)),
        (2, 1)
    );

    let all = dead_letter_admin(&streams, "same-partition");
    all.clone().to_all_consumers().replay(&[letter.id]).unwrap();
    assert_eq!(stream_len(&server, "same-partition", 2), 2);
    let calls = seen.wait_for(3);
    assert!(calls.iter().all(|call| call.partition == 2), "{calls:?}");
}

#[test]
fn failed_replay_keeps_dead_letter() {
    let server = server();
    let streams = open(&server.url(), "replay-fails", 1);
    let seen = Seen::default();
    let fixed = Switch::default();
    let is_fixed = fixed.clone();
    let _consumer = worker(&streams, "replay-fails")
        .on_error(OnError::Retry)
        .retries(0)
        .handler(recording_handler(&seen, move |_| !is_fixed.is_on()))
        .start()
        .unwrap();

    publish(&streams, "replay-fails", 0..1);
    let first = wait_for_dead_letters(&streams, "replay-fails", 1)[0].id;
    let all = dead_letter_admin(&streams, "replay-fails");
    run_command(&server, &["CONFIG", "SET", "min-replicas-to-write", "1"]);
    let e = all.replay(&[first]).unwrap_err();
    assert_eq!(e.server_code(), Some("NOREPLICAS"), "{e}");

    run_command(&server, &["CONFIG", "SET", "min-replicas-to-write", "0"]);
    assert_eq!(
        wait_for_dead_letters(&streams, "replay-fails", 1)[0].replayed,
        None
    );

    // The replayed message fails again and creates a second dead letter.
    let replayed = all.replay(&[first]).unwrap();
    assert_eq!(replayed.replayed, 1, "{replayed:?}");
    let both = wait_for_dead_letters(&streams, "replay-fails", 2);
    assert!(both[0].replayed.is_some() && both[1].replayed.is_none());
    assert_eq!(both[0].first_id, both[1].first_id);

    fixed.turn_on();
    all.replay(&[both[1].id]).unwrap();
    seen.wait_for(3);
    wait_until_drained(&server, "replay-fails", 1);
    assert_eq!(
        (
            seen.len(),
            wait_for_dead_letters(&streams, "replay-fails", 2).len()
        ),
        (3, 2)
    );
}

#[test]
fn retry_or_replay_creates_one_copy() {
    let server = server();
    let streams = open(&server.url(), "one-copy", 1);
    let seen = Seen::default();
    let fails = |m: &Message<'_>| m.attempt() == 1 || m.body() == b"1" && m.attempt() < 4;
    let _consumer = retrying(&streams, "one-copy")
        .handler(recording_handler(&seen, fails))
        .start()
        .unwrap();
    publish(&streams, "one-copy", 0..2);
    let letter = &wait_for_dead_letters(&streams, "one-copy", 1)[0];
    wait_until_drained(&server, "one-copy", 1);

    let calls = seen.all();
    let of = |body: &str| calls.iter().filter(|call| call.body == body).count();
    assert_eq!((of("0"), of("1")), (2, 3));
    let info = run_command(&server, &["XINFO", "STREAM", "re:rt:{one-copy}:c"]);
    let at = info
        .items()
        .iter()
        .position(|i| i.text() == "entries-added");
    assert_eq!(
        info.items()[at.unwrap() + 1].int(),
        Some(3),
        "one entry per retry"
    );
    assert_eq!(stream_len(&server, "one-copy", 0), 2);

    let all = dead_letter_admin(&streams, "one-copy");
    let to_all = all.clone().to_all_consumers();
    assert_eq!(to_all.replay(&[letter.id]).unwrap().replayed, 1);
    assert_eq!(to_all.replay(&[letter.id]).unwrap().already_replayed, 1);
    assert_eq!(stream_len(&server, "one-copy", 0), 3);
}
