//! The worker pool, and the distribution of slow jobs.

use std::{collections::BTreeSet, thread};

use streamlane::{
    config::{Delivery, TopicSettings},
    consumer::ConsumerBuilder,
    *,
};

use super::child::ChildConfig;
use crate::support::{queue::*, *};

/// Starts a consumer whose handler passes `gate` and then records the body.
fn start_gated(builder: ConsumerBuilder, gate: &HandlerGate, done: &Seen<String>) -> Consumer {
    let gate = gate.clone();
    let done = done.clone();
    let builder = builder.handler(move |m| {
        gate.enter(m)?;
        done.push(body_text(m));
        Ok(())
    });
    builder.start().unwrap()
}

#[test]
fn pool_runs_exactly_n_calls_for_any_partition_count_and_for_retries() {
    let server = server();
    for (topic, partitions, attempts) in
        [("pool-1", 1, 1), ("pool-12", 12, 1), ("pool-retry", 2, 2)]
    {
        let streams = open(&server.url(), topic, partitions);
        let gate = HandlerGate::default();
        let done = Seen::default();
        let entry = gate.clone();
        let record = done.clone();
        let builder = retrying(&streams, topic).concurrency(8).handler(move |m| {
            if m.attempt() < attempts {
                return Err("first attempt".into());
            }
            entry.enter(m)?;
            record.push(body_text(m));
            Ok(())
        });

        // Due retries must not wait for a blocking read to end.
        let consumer = builder.block_timeout(LONG_BLOCK).start().unwrap();
        wait_until_running(&consumer);

        for n in 0..60 {
            publish_to(&streams, topic, n % partitions, &[&n.to_string()]);
        }
        gate.wait_for(7);

        thread::sleep(SHORT);
        assert_eq!(consumer.in_flight(), 8, "{topic}");
        gate.open();
        done.wait_for(60);

        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(sort_numeric(done.all()), numbers(0..60));
        assert_eq!(
            consumer.partitions().iter().map(|p| p.handled).sum::<u64>(),
            60
        );
        assert_drained(&server, topic, partitions);
    }
}

#[test]
fn stop_uncounts_the_jobs_that_no_worker_has_taken() {
    let server = server();
    let topic = "pool-untaken";
    let streams = open(&server.url(), topic, 1);
    publish(&streams, topic, 0..600);
    let gate = HandlerGate::default();
    let key = stream_key(topic, 0);
    let entry = gate.clone();

    // Fast jobs make the reads larger than the pool.
    let builder = worker(&streams, topic).concurrency(1).handler(move |m| {
        if body_text(m) == "300" {
            entry.enter(m)?;
            while !m.is_interrupted() {
                thread::sleep(ms(5));
            }
        }
        Ok(())
    });
    let consumer = builder.start().unwrap();
    gate.wait_for(0);

    gate.open();
    let _ = consumer.stop();
    let counts = pending_entries(&server, &key)
        .into_iter()
        .map(|entry| entry.deliveries);
    assert_eq!(counts.collect::<BTreeSet<_>>(), [0].into());
}

#[test]
fn slow_members_read_only_the_jobs_that_they_can_start() {
    let server = server();
    for (topic, workers) in [("hoard-lane", 1), ("hoard-pool", 2)] {
        let pods = ["a", "b", "c"].map(|pod| open_as_pod(&server, topic, 1, pod));
        publish(&pods[0], topic, 0..32);
        let gate = HandlerGate::default();
        let done = Seen::default();
        let _members = pods.each_ref().map(|streams| match workers {
            1 => start_gated(worker(streams, topic), &gate, &done),
            n => start_gated(worker(streams, topic).concurrency(n), &gate, &done),
        });

        let running = 3 * workers as usize;
        for round in 1..=3 {
            gate.wait_for(round * running - 1);
            thread::sleep(SHORT);
            assert_eq!(
                pending_entries(&server, &stream_key(topic, 0)).len(),
                running,
                "{topic}"
            );
            gate.release(running);
        }
    }
}

#[test]
fn fast_handlers_keep_large_reads() {
    for kind in ["lane", "pool", "batches"] {
        let (server, streams, _) = topic_with_messages("fast-jobs", 0);
        add_many(&server, &stream_key("fast-jobs", 0), 0..5000);
        let builder = worker(&streams, "fast-jobs").block_timeout(LONG_BLOCK);
        let builder = match kind {
            "lane" => builder.handler(|_| Ok(())),
            "pool" => builder.concurrency(4).handler(|_| Ok(())),
            _ => builder.concurrency(4).batch_handler(mark_all),
        };
        let consumer = builder.start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(consumer.partitions()[0].handled, 5000);
        let reads = call_count(&server, "xreadgroup");
        assert!(reads < 250, "{kind}: {reads} reads");
    }
}

#[test]
fn running_jobs_are_not_redelivered_by_reconnects_or_claims() {
    let (server, streams, _) = topic_with_messages("pool-reread", 3);
    let key = stream_key("pool-reread", 0);
    let gate = HandlerGate::default();
    let done = Seen::default();
    let builder = worker(&streams, "pool-reread")
        .concurrency(8)
        .claim_idle(SECOND);
    let consumer = start_gated(builder, &gate, &done);
    gate.wait_for(2);

    // Entries of a lost reply, between entries that are running.
    add_pending_for(&server, &key, &member_names(&server, &key)[0], 3..5);
    publish(&streams, "pool-reread", 5..6);
    gate.wait_for(3);
    wait_until("a refresh of the running jobs", || {
        call_count(&server, "xclaim") > 0
    });

    run_command(&server, &["CLIENT", "KILL", "TYPE", "normal"]);
    gate.wait_for(5);
    gate.open();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(sort_numeric(done.all()), numbers(0..6));
}

#[test]
fn pause_and_shutdown_lose_and_repeat_nothing() {
    let (server, streams, _) = topic_with_messages("pool-stop", 200);
    let done = Seen::default();
    for round in 1..=4 {
        let gate = HandlerGate::default();
        let consumer = start_gated(
            worker(&streams, "pool-stop")
                .concurrency(4)
                .max_deliveries(0),
            &gate,
            &done,
        );
        gate.release(20);
        gate.wait_for(23);

        consumer.pause();
        gate.release(30);
        wait_until("the running calls to end", || consumer.in_flight() == 0);

        thread::sleep(SOON);
        assert_eq!(done.len(), round * 50 - 26);
        consumer.resume();
        done.wait_for(round * 50);
        assert_eq!(
            assert_prompt("stop", || consumer.stop()).still_running,
            [0; 0]
        );
    }
    assert_eq!(sort_numeric(done.all()), numbers(0..200));
    assert_drained(&server, "pool-stop", 1);
}

#[test]
fn killed_pools_lose_nothing() {
    let (server, _streams, _) = topic_with_messages("pool-kill", 400);
    let job = ChildConfig {
        concurrency: Some(8),
        work: Some(SOON),
        ttl: Some(TTL),
        ..ChildConfig::new(&server, "pool-kill", "pod")
    };
    for calls in [40, 120, 200] {
        let child = job.start();
        job.wait_for_calls(calls);
        child.kill();
    }

    let _child = job.start();
    wait_until("every job to finish", || {
        BTreeSet::from_iter(job.processed()).len() == 400
    });
    assert_drained(&server, "pool-kill", 1);
}

#[test]
fn suspected_poison_messages_run_one_at_a_time() {
    let (server, streams, ids) = topic_with_messages("pool-poison", 3);
    let key = stream_key("pool-poison", 0);
    leave_pending(&server, "pool-poison", "dead#00000000");
    for id in ids {
        run_command(
            &server,
            &[
                "XCLAIM",
                &key,
                "c",
                "dead#00000000",
                "0",
                &id.to_string(),
                "RETRYCOUNT",
                "3",
            ],
        );
    }

    let gate = HandlerGate::default();
    let done = Seen::default();
    let consumer = start_gated(
        retrying(&streams, "pool-poison").concurrency(4),
        &gate,
        &done,
    );
    gate.wait_for(0);

    thread::sleep(SHORT);
    assert_eq!(consumer.in_flight(), 1);

    // The lane lowers an entry's count for one round trip before it rereads the entry.
    wait_until("only the running delivery to be counted", || {
        let pending = pending_entries(&server, &key);
        pending.iter().map(|e| e.deliveries).sum::<i64>() == 10
    });

    gate.open();
    done.wait_for(3);
}

#[test]
fn invalid_combinations_are_refused_with_the_fix() {
    let (_server, streams, _) = topic_with_messages("pool-invalid", 0);
    let pool = || worker(&streams, "pool-invalid").concurrency(2);
    let start = |builder: ConsumerBuilder| builder.handler(|_| Ok(())).start().unwrap_err();
    for (e, fix) in [
        (
            start(pool().delivery(Delivery::LeasedQueue)),
            "use ordered or work_queue",
        ),
        (start(pool().concurrency(0)), "1 to 1024"),
        (start(pool().max_in_flight(1)), "remove one"),
        (start(pool().on_assigned(|_| {})), "use leased_queue"),
        (pool().start_polling().unwrap_err(), "set a handler"),
    ] {
        assert!(
            e.kind() == ErrorKind::Config && e.to_string().contains(fix),
            "{e}"
        );
    }
}

#[test]
fn idle_lanes_of_a_busy_pool_leave_jobs_to_other_members() {
    let server = server();
    let topic = &*unique_topic();
    let [a, b] = ["a", "b"].map(|pod| open_as_pod(&server, topic, 2, pod));
    let gate = HandlerGate::default();
    let done = Seen::default();
    let member = |streams| worker(streams, topic).block_timeout(LONG_BLOCK);
    let _busy = start_gated(member(&a).concurrency(1), &gate, &done);
    wait_until_idle(&a);

    publish_to(&a, topic, 0, &["slow"]);
    gate.wait_for(0);

    // Redis serves the oldest blocked read first.
    let _free = recording(member(&b), &done).start().unwrap();
    wait_until_idle(&b);

    thread::sleep(2 * SECOND);
    publish_to(&a, topic, 1, &["next"]);
    wait_up_to(5 * SECOND, "the free member", || done.len() == 1);
}

#[test]
fn lane_that_waits_for_a_worker_reports_its_backlog() {
    let server = server();
    let topic = &*unique_topic();
    let gate = HandlerGate::default();
    let streams = open_with_fast_sampling(&server, topic, 2);
    let builder = worker(&streams, topic).concurrency(1);
    let _consumer = gate.on(builder).start().unwrap();
    wait_until_idle(&streams);

    publish_to(&streams, topic, 0, &["slow"]);
    gate.wait_for(0);
    wait_until_lanes_block(&server, &format!("{topic}:c:p1"), 0);

    // The lane may still read once, but then takes at most `batch_size` jobs.
    publish_to(&streams, topic, 1, &["waiting"; 200]);
    wait_until("the backlog", || {
        let p = partition_status(&streams, topic, 1).unwrap();
        !p.caught_up && p.unread > Some(0) && p.lag > Some(SECOND)
    });
}

/// Starts one worker, which dead-letters each job except `ok`.
fn start_failing(builder: ConsumerBuilder, max_len: u64, calls: &Seen<String>) -> Consumer {
    let calls = calls.clone();
    let builder = builder.concurrency(1).dead_letters_max_len(max_len);
    let builder = builder.handler(move |m| {
        calls.push(body_text(m));
        if m.body() == b"ok" {
            return Ok(());
        }
        Err("invalid").or_dead_letter()
    });
    builder.start().unwrap()
}

#[test]
fn jobs_that_wait_for_room_keep_their_payloads_and_survive_a_stop() {
    let server = server();
    let topic = &*unique_topic();
    let of_topic = TopicSettings::default()
        .partitions(3)
        .claim_check_above(1024);
    let streams = open_with_topic(&server.url(), topic, of_topic);
    let bodies: Vec<_> = (0..6).map(|n| n.to_string().repeat(1 + 600 * n)).collect();
    for (body, n) in bodies.iter().zip(0..) {
        publish_to(&streams, topic, n % 3, &[body]);
    }

    let calls = Seen::default();
    let consumer = start_failing(worker(&streams, topic), 3, &calls);
    calls.wait_for(6);

    for partition in 0..3 {
        publish_to(&streams, topic, partition, &["ok"]);
    }
    calls.wait_for(9);

    let _ = consumer.stop();
    let pending = (0..3).flat_map(|p| pending_entries(&server, &stream_key(topic, p)));
    assert_eq!(
        pending.map(|entry| entry.deliveries).collect::<Vec<_>>(),
        [0; 3]
    );

    let consumer = start_failing(worker(&streams, topic), 3, &calls);
    calls.wait_for(12);
    let payloads = run_command(&server, &["KEYS", "re:x:*"]);
    assert!(!payloads.items().is_empty());

    for key in payloads.items() {
        run_command(&server, &["DEL", &key.text()]); // As if the payloads had expired.
    }

    let mut letters = wait_for_dead_letters(&streams, topic, 3);
    dead_letter_admin(&streams, topic).delete_all().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    letters.extend(wait_for_dead_letters(&streams, topic, 3));
    let stored = letters
        .iter()
        .map(|l| l.body().unwrap().escape_ascii().to_string());
    assert_eq!(sorted(stored.collect()), bodies);
    assert_eq!(calls.len(), 12);
    assert_drained(&server, topic, 3);
}

#[test]
fn jobs_that_wait_for_room_are_bounded() {
    let server = server();
    let topic = &*unique_topic();
    let streams = open(&server.url(), topic, 1);
    publish_batch(&streams, topic, 0..2200);
    let calls = Seen::default();
    let consumer = start_failing(worker(&streams, topic), 1100, &calls);

    // Each job takes its own round trips, which is slow on a busy machine. The timeout therefore applies to each step.
    for n in (100..=2100).step_by(100) {
        calls.wait_for(n);
    }

    // The dead letters, the waiting jobs, and one on the worker.
    calls.wait_for(1100 + 1000 + 1);
    thread::sleep(SHORT);
    assert_eq!(calls.len(), 2101);

    let letters = dead_letter_admin(&streams, topic);
    letters.delete_all().unwrap();
    for n in (100..=1100).step_by(100) {
        wait_until("more dead letters", || letters.count().unwrap() >= n);
    }

    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(sort_numeric(calls.all()), numbers(0..2200));
    assert_drained(&server, topic, 1);
}

#[test]
fn jobs_that_wait_for_room_do_not_hold_up_later_ones() {
    let server = server();
    let topic = &*unique_topic();
    let gate = HandlerGate::default();
    let streams = open(&server.url(), topic, 1);
    let calls = Seen::default();
    let entry = gate.clone();
    let record = calls.clone();
    let builder = worker(&streams, topic)
        .on_error(config::OnError::DeadLetter)
        .retries(0);
    let builder = builder
        .concurrency(4)
        .dead_letters_max_len(1)
        .handler(move |m| {
            if m.body() == b"long" {
                return entry.enter(m);
            }
            record.push(body_text(m));
            Err("down".into())
        });
    let consumer = builder.start().unwrap();
    publish_to(&streams, topic, 0, &["long"]);
    gate.wait_for(0);

    publish(&streams, topic, 0..15);
    calls.wait_for(15);
    publish_to(&streams, topic, 0, &["later"]);
    calls.wait_for(16);

    gate.open();
    wait_until("no failing call", || consumer.partitions()[0].attempt == 0);
}
