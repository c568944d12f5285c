//! Test messages and `TestConsumer`.

use std::time::Duration;

use streamlane::{
    config::{ConsumerSettings, Delivery, OnError},
    consumer::{ConsumerBuilder, HasHandler},
    producer::Record,
    testing::{
        DeliveryReport,
        Disposition::{self, *},
        TestBatch, TestConsumer, TestMessage,
    },
    *,
};

use crate::support::*;

type Options = fn(ConsumerBuilder) -> ConsumerBuilder;

/// Fails in the way that the body names.
fn obey(m: &Message<'_>) -> HandlerResult {
    match m.body() {
        b"ok" => Ok(()),
        b"twice" if m.attempt() > 2 => Ok(()),
        b"block" => Err("no").or_block(),
        b"stop" => Err("no").or_stop(),
        b"dead" => Err("no").or_dead_letter(),
        b"later" => Err("no").or_retry_after(ms(1)),
        b"panic" => panic!("no"),
        _ => Err("no".into()),
    }
}

/// Uses each body as the type too.
fn messages(bodies: &[&str]) -> Vec<TestMessage> {
    bodies.iter().map(|b| TestMessage::new("k", b, b)).collect()
}

fn dispositions(reports: &[DeliveryReport]) -> Vec<Disposition> {
    reports.iter().map(|r| r.disposition).collect()
}

#[test]
fn policies_and_actions_determine_the_report() {
    let leased: Options = |c| c.delivery(Delivery::LeasedQueue);
    // Columns: options, body, its disposition and failures, the next message in the same and in another partition.
    #[rustfmt::skip]
    let table: [(Options, _, _, _, _); _] = [
        (|c| c, "ok", Processed, 0, [Processed; 2]),
        (|c| c, "fail", Skipped, 1, [Processed; 2]),
        (|c| c, "panic", Skipped, 1, [Processed; 2]),
        (|c| c, "later", Skipped, 2, [Processed; 2]),
        (|c| c, "dead", DeadLettered, 1, [Processed; 2]),
        (|c| c, "block", Blocked, 10, [Pending, Processed]),
        (|c| c, "stop", PartitionStopped, 1, [Pending, Processed]),
        (|c| c.filter(["ok"]), "fail", Filtered, 0, [Processed; 2]),
        (|c| c.on_error(OnError::Fail), "fail", ConsumerFailed, 1, [Pending; 2]),
        (|c| c.dead_letter_after(3), "fail", DeadLettered, 4, [Processed; 2]),
        (|c| c.dead_letter_after(3), "twice", Processed, 2, [Processed; 2]),
        (|c| c.delivery(Delivery::WorkQueue), "fail", Skipped, 1, [Processed; 2]),
        (leased, "fail", DeadLettered, 6, [Processed; 2]),
        (leased, "twice", Processed, 2, [Processed; 2]),
        (|c| c.on_error(OnError::BestEffort).delivery(Delivery::LeasedQueue), "fail", Skipped, 1, [Processed; 2]),
    ];
    let handlers: [fn(ConsumerBuilder) -> ConsumerBuilder<HasHandler>; _] = [
        |c| c.handler(obey),
        |c| c.batch_size(1).handler(obey),
        |c| c.batch_handler(|batch| batch.each(obey)),
    ];
    for (options, body, disposition, failures, [same, other]) in table {
        for handler in handlers {
            let mut consumer = TestConsumer::new("t", |c| handler(options(c))).unwrap();
            let mut input = messages(&["ok", body, "ok"]);
            input.push(input[0].clone().with_partition(1));
            let reports = consumer.deliver_all(&input);
            assert_eq!(
                dispositions(&reports),
                [Processed, disposition, same, other],
                "{body}"
            );
            assert_eq!(reports[1].errors.len(), failures, "{body}: {reports:?}");
            assert_eq!(consumer.deliver(&input[0]).disposition, Processed);
        }
    }
}

#[test]
fn handler_calls_and_dead_letters_match_a_real_consumer() {
    let server = server();
    let bodies = ["ok", "twice", "fail", "later", "dead", "panic"];
    for_modes("same", ALL_MODES, |mode, topic| {
        let configure = |c: ConsumerBuilder, calls: Seen<String>| {
            let c = match mode {
                Delivery::Ordered => c.dead_letter_after(2).dead_letter_delays(ms(1), ms(1)),
                Delivery::WorkQueue => c.retry(2).retry_delays(ms(1), ms(1)),
                // The default policy.
                _ => c.retry_delays(ms(1), ms(1)),
            };
            c.name("c").delivery(mode).handler(move |m| {
                calls.push(format!(
                    "{} {} {} {}",
                    m.topic(),
                    m.consumer(),
                    body_text(m),
                    m.attempt()
                ));
                obey(m)
            })
        };
        let (simulated, real) = (Seen::default(), Seen::default());
        let mut consumer = TestConsumer::new(topic, |c| configure(c, simulated.clone())).unwrap();
        let reports = consumer.deliver_all(&messages(&bodies));
        assert_eq!(dispositions(&reports[2..]), [DeadLettered; 4]);

        let streams = open(&server.url(), topic, 1);
        publish_to(&streams, topic, 0, &bodies);
        let _consumer = configure(streams.consumer(topic), real.clone())
            .start()
            .unwrap();
        wait_for_dead_letters(&streams, topic, 4);
        assert_eq!(
            sorted(real.wait_for(simulated.len())),
            sorted(simulated.all())
        );
    });
}

#[test]
fn settings_apply_and_delays_are_recorded() {
    let entry = ConsumerSettings::new("t").delivery(Delivery::LeasedQueue);
    let settings = Settings::default().with_consumer(entry.retry_attempts(3).retry_jitter(0));
    assert!(settings.summary().contains("OnError=Retry"));
    let mut consumer = TestConsumer::with_settings(&settings, "t", |c| c.handler(obey)).unwrap();
    for report in consumer.deliver_all(&messages(&["fail", "block"])) {
        assert_eq!(report.retry_delays[..3], [1, 2, 4].map(Duration::from_secs));
    }
    let limited = TestMessage::from_record(&Record::new("T", "fail").max_attempts(1));
    assert_eq!(consumer.deliver(&limited).errors, ["no", "no"]);

    let unused_hook = TestConsumer::new("t", |c| {
        c.delivery(Delivery::WorkQueue)
            .on_assigned(drop)
            .handler(obey)
    });
    assert!(unused_hook.is_err_and(|e| e.to_string().contains("on_assigned")));
    let invalid = TestConsumer::new("t", |c| c.retry(1).handler(obey));
    assert_eq!(invalid.unwrap_err().kind(), ErrorKind::Config);
}

#[test]
fn batch_fails_as_a_whole_without_progress_marks() {
    let configure = |c: ConsumerBuilder| {
        let c = c.batch_size(2).dead_letter_after(1);
        c.batch_handler(|batch| batch.messages().try_for_each(|m| obey(&m)))
    };
    let mut consumer = TestConsumer::new("t", configure).unwrap();
    let reports = consumer.deliver_all(&messages(&["ok", "fail", "ok"]));
    assert_eq!(
        dispositions(&reports),
        [DeadLettered, DeadLettered, Processed]
    );
}

#[test]
fn handler_state_lasts_until_a_panic() {
    let counting = |_| {
        let mut calls = 0;
        move |m: &Message<'_>| {
            obey(m)?;
            calls += 1;
            Err(calls.to_string().into())
        }
    };
    let mut consumer = TestConsumer::new("t", |c| c.messages(counting)).unwrap();
    let input = messages(&["ok", "ok", "panic", "ok"]);
    let errors: Vec<_> = input
        .iter()
        .flat_map(|m| consumer.deliver(m).errors)
        .collect();
    assert_eq!(errors, ["1", "2", "the handler panicked: no", "1"]);
}

#[test]
fn batch_exposes_messages_and_cancellation() {
    let first = TestMessage::new("k", "T", "a");
    assert_eq!(first.message().topic(), "test");
    let first = first
        .with_topic("orders")
        .with_attempt(3)
        .with_id(StreamId::new(5, 0));
    assert_eq!(first.message().topic(), "orders");
    let second = TestMessage::json("k", "T", &7).with_field("op", "insert");
    let owner = TestBatch::new(&[first, second.with_id(StreamId::new(6, 0))]);
    let batch = owner.batch();
    let last = batch.get(1).unwrap();
    assert_eq!(
        (batch.len(), batch.topic(), last.attempt()),
        (2, "orders", 3)
    );
    assert_eq!(
        (last.id(), last.json::<u8>().unwrap()),
        (StreamId::new(6, 0), 7)
    );
    assert_eq!(last.fields().last(), Some((&b"op"[..], &b"insert"[..])));
    assert!(!batch.is_cancelled());
    owner.cancel();
    assert!(batch.is_cancelled() && last.is_cancelled());
}
