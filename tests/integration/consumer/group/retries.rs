//! Queue retries and dead letters: atomicity with the acknowledgement, timing and attempt counts.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Instant,
};

use streamlane::{
    admin::{ReplayResult, ReplayTo},
    consumer::LaneState,
    testing::Reply,
    *,
};

use super::fixtures::*;

/// Other partitions must keep running in the meantime.
#[test]
fn entry_stays_pending_until_dead_letter_is_written() {
    let server = server();
    let topic = "r59-wrongtype";
    let (streams, seen) = (open(&server.url(), topic, 2), Seen::default());
    let (key, all) = ("re:d:{r59-wrongtype}:c", seen.clone());
    server.command(&["SET", key, "x"]).unwrap();
    let builder = member(&streams, topic).retry(0);
    let consumer = builder.shared(move |m: &Message<'_>| {
        all.push(text(m));
        if text(m) == "bad" {
            Err("no such account")?;
        }
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    let ids = publish_to(&streams, topic, 0, &["bad", "good"]);
    let reason_contains = |text: &str| {
        let lanes = consumer.partitions();
        lanes[0].state != LaneState::Running && lanes[0].reason.contains(text)
    };
    wait_until("the lane to name the key", || {
        reason_contains(key) && reason_contains("WRONGTYPE")
    });
    let begun = Instant::now();
    publish_to(&streams, topic, 1, &["elsewhere"]);
    wait_until("the other partition", || {
        seen.all().contains(&"elsewhere".into())
    });
    assert!(begun.elapsed() < RECOVERY_LIMIT, "{:?}", begun.elapsed());
    thread::sleep(ms(300));
    let waits = pending_entries(&server, &stream(topic, 0));
    assert!(
        waits.iter().any(|(id, ..)| *id == ids[0].to_string()),
        "{waits:?}"
    );

    server.command(&["DEL", key]).unwrap();
    wait_until("the next message", || seen.all().contains(&"good".into()));
    assert_drained(&server, topic, 2);
    let all = read_dead_letters(&streams, topic);
    assert_eq!((all.len(), all[0].first_id), (1, ids[0]));
    assert_eq!(seen.len(), 3, "no redelivery: {:?}", seen.all());
}

#[test]
fn dead_letters_retries_and_acks_are_written_during_oom() {
    let server = server();
    let topic = "r59-oom";
    let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
    let (all, held) = (seen.clone(), Arc::new(AtomicBool::new(true)));
    let hold = Arc::clone(&held);
    let builder = member(&streams, topic).retry(1).retry_delays(SHORT, SHORT);
    let builder = builder.shared(move |m: &Message<'_>| {
        while hold.load(SeqCst) {
            thread::sleep(ms(2));
        }
        all.push(text(m));
        match &*text(m) {
            "hopeless" => Err("no such account").or_dead_letter(),
            "bad" => Err("no such account".into()),
            _ => Ok(()),
        }
    });
    let ids = publish_to(&streams, topic, 0, &["hopeless", "bad", "good"]);
    let consumer = builder.start().unwrap();
    wait_until("all entries to become pending", || {
        pending(&server, &stream(topic, 0)) == 3
    });
    server
        .command(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();
    let publisher = streams.publisher(topic).unwrap();
    assert!(
        publisher.publish("k", "T", "x").is_err(),
        "the server should be out of memory"
    );
    held.store(false, SeqCst);
    let begun = Instant::now();
    wait_until("the other dead letter", || {
        read_dead_letters(&streams, topic).len() == 2
    });
    assert!(begun.elapsed() < RECOVERY_LIMIT, "{:?}", begun.elapsed());
    assert_drained(&server, topic, 1);
    assert_eq!(read_dead_letters(&streams, topic)[0].first_id, ids[0]);
    assert_eq!(read_dead_letters(&streams, topic)[1].first_id, ids[1]);
    assert_eq!(seen.len(), 4);
    drop(consumer);
}

/// 200 always-failing messages keep the retry lane busy.
#[test]
fn failing_retries_do_not_delay_other_messages() {
    const PAUSE: Duration = ms(400);
    let server = server();
    let topic = "r60-many";
    let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
    let all = seen.clone();
    let builder = member(&streams, topic).retry(3).retry_jitter(0);
    let builder = builder.retry_delays(PAUSE, PAUSE * 2);
    let consumer = builder.shared(move |m: &Message<'_>| {
        all.push((text(m), m.attempt(), Instant::now()));
        match text(m).split_once(' ') {
            Some(("bad", _)) => Err("no such account".into()),
            Some(("good", _)) if m.attempt() == 1 => Err("not yet".into()),
            _ => Ok(()),
        }
    });
    let _consumer = consumer.start().unwrap();
    let publisher = streams.publisher(topic).unwrap();
    let publish = |body: String| publisher.publish("k", "T", body).unwrap();
    for n in 0..200 {
        publish(format!("bad {n}"));
    }
    publish("good one".into());
    let calls = |prefix: &str| -> Vec<(String, u32, Instant)> {
        let mut all = seen.all();
        all.retain(|(body, ..)| body.starts_with(prefix));
        all
    };
    wait_until("the first failures", || calls("good").len() == 1);
    let begun = Instant::now();
    for n in 0..100 {
        publish(format!("new {n}"));
    }
    wait_until("the new messages", || calls("new").len() == 100);
    let took = begun.elapsed();
    assert!(took < RECOVERY_LIMIT, "new messages were delayed: {took:?}");
    wait_until("the successful retry", || calls("good").len() == 2);
    let good = calls("good");
    let late = good[1].2.duration_since(good[0].2).saturating_sub(PAUSE);
    assert!(late < RECOVERY_LIMIT, "{late:?} late");
    wait_until("dead letters", || {
        read_dead_letters(&streams, topic).len() == 200
    });
    assert_drained(&server, topic, 1);

    // Check the backoff between attempts.
    let bad = calls("bad");
    assert_eq!(bad.len(), 800, "four attempts each");
    for n in 0..200 {
        let body = format!("bad {n}");
        let mut of: Vec<_> = bad.iter().filter(|(b, ..)| *b == body).collect();
        of.sort_by_key(|(_, attempt, _)| *attempt);
        for (pair, pause) in of.windows(2).zip([PAUSE, PAUSE * 2, PAUSE * 2]) {
            assert_eq!(pair[1].1, pair[0].1 + 1, "{body}");
            let delay = pair[1].2.duration_since(pair[0].2);
            // Allow for the server's millisecond resolution.
            assert!(
                delay + ms(2) >= pause,
                "{body}: {delay:?} after {}",
                pair[0].1
            );
        }
    }
}

#[test]
fn attempt_number_spans_claims_and_retries_until_replay() {
    let server = server();
    let topic = "r63-attempts";
    let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
    let ids = publish_to(&streams, topic, 0, &["x"]);
    orphan(&server, &stream(topic, 0), 1);
    let all = seen.clone();
    let builder = member(&streams, topic).retry(2).retry_delays(SHORT, SHORT);
    let builder = builder.claim_idle(ms(300)).claim_interval(ms(50));
    let consumer = builder.shared(move |m: &Message<'_>| {
        all.push((m.attempt(), m.id(), m.partition()));
        // Long enough for an idle time reset, which must not count as a delivery.
        thread::sleep(ms(400));
        Err("no such account".into())
    });
    let _consumer = consumer.start().unwrap();
    wait_until("a dead letter", || {
        read_dead_letters(&streams, topic).len() == 1
    });
    let of = |attempt| (attempt, ids[0], 0);
    assert_eq!(seen.all(), [of(2), of(3), of(4)]);
    let letter = read_dead_letters(&streams, topic).remove(0);
    assert_eq!((letter.attempts, letter.deliveries), (2, 4));
    assert_eq!((letter.first_id, letter.partition), (ids[0], 0));

    // A replay restarts the count.
    let all = streams.admin().dead_letters(topic, "c");
    let replay = all.replay(letter.id, ReplayTo::ThisConsumer).unwrap();
    assert!(matches!(replay, ReplayResult::Replayed(_)), "{replay:?}");
    wait_until("another dead letter", || {
        read_dead_letters(&streams, topic).len() == 2
    });
    assert_drained(&server, topic, 1);
    assert_eq!(seen.all()[3..], [of(1), of(2), of(3)]);
    let again = &read_dead_letters(&streams, topic)[1];
    assert_eq!((again.attempts, again.deliveries), (2, 3));
    assert_eq!(again.first_id, ids[0], "the original ID is kept");
    let length = server.command(&["XLEN", &stream(topic, 0)]).unwrap();
    assert_eq!(length, Reply::Int(1), "the topic stream is unchanged");
}
