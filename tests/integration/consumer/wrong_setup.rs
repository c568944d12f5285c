//! A mistake in a consumer's setup is refused or reported.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use streamlane::{
    config::ConsumerSettings,
    consumer::ConsumerBuilder,
    health::{Cause, Status},
    *,
};

use crate::support::{
    case::{Case, assert_contains},
    *,
};

fn different_filters_are_reported_while_both_run(mode: Mode) {
    let case = Case::new(mode, 2);
    let start = |pod, types: &[&str]| {
        let configure = |b: ConsumerBuilder| b.filter(types.iter().copied());
        case.start_as(pod, configure, case.handler()).unwrap()
    };
    let old = start("old", &["Mail", "Push"]);
    let new = start("new", &["Push", "Sms"]);

    let difference = [
        r#"only old handles {"Mail"}"#,
        r#"only new handles {"Sms"}"#,
    ];
    for instance in [&old, &new] {
        wait_until("the difference to degrade health", || {
            let health = instance.streams.health();
            let is_named = |text: &&str| health.description.contains(*text);
            health.status == Status::Degraded
                && health.is_ready()
                && difference.iter().all(is_named)
        });
    }

    // The deployment ends. Neither the order of the types nor a repeated one is a difference.
    let _ = old.stop();
    let next = start("next", &["Sms", "Push", "Sms"]);
    new.wait_for_cause(Cause::Healthy);
    next.wait_for_cause(Cause::Healthy);
    let lines = case.logged(&["WARN", "event=filters_differ"]);
    assert_eq!(lines.len(), 2, "{lines:#?}");
    assert_contains(&lines[0], &difference);
}
in_modes!(different_filters_are_reported_while_both_run: ordered, work_queue, leased_queue);

fn filter_that_matches_nothing_is_logged_once(mode: Mode) {
    let rows: [(&[&str], usize); 3] = [
        (&["OrderPlacd"], 1),
        (&["OrderPlacd", "Rare"], 1),
        (&["Rare"], 0),
    ];
    for (wanted, warnings) in rows {
        let case = Case::new(mode, 1);
        case.publish(0, &["Rare"]);
        case.publish(0, &["OrderPlaced"; 250]);
        case.consume(|b| b.filter(wanted.iter().copied()), case.handler());

        let lines = case.logged(&["WARN", "event=filter_unmatched", wanted[0], "OrderPlaced"]);
        assert_eq!(lines.len(), warnings, "{lines:#?}");
    }
}
in_modes!(filter_that_matches_nothing_is_logged_once: ordered, work_queue, packed, double);

fn filter_does_not_skip_entries_without_a_type(mode: Mode) {
    let case = Case::new(mode, 1);
    let untyped = ["b x", "b x type T", "foo bar"];
    for fields in untyped.into_iter().chain(["b x t U", "t U", "b x t T"]) {
        case.append(0, fields);
    }

    assert_eq!(case.consume(|b| b.filter(["T"]), case.handler()), 3);
    assert_eq!(case.calls.all().len(), 1);
}
in_modes!(filter_does_not_skip_entries_without_a_type: ordered, keyed, transactional, work_queue, pool, packed, double,
    batch, batch_queue, polling, packed_batch, double_leased_batch);

fn batch_has_the_malformed_entries_that_pass_its_filter(mode: Mode) {
    for (types, fields) in [(&["T"][..], "t T"), (&[], "b x")] {
        let case = Case::new(mode, 1);
        case.append(0, fields);

        let dead_letters = case.consume(|b| b.filter(types.iter().copied()), case.handler());
        assert_eq!((dead_letters, case.calls.len()), (0, 1));
    }
}
in_modes!(batch_has_the_malformed_entries_that_pass_its_filter: batch, polling);

fn consumer_without_a_name_is_refused_before_it_writes(mode: Mode) {
    let case = Case::new(mode, 1);
    let base = || Settings::default().url(case.server.url());
    let imported = |json| {
        let settings = Settings::import_redis_events_with(json, []).unwrap();
        settings.url(case.server.url())
    };
    let entry = || ConsumerSettings::new("fresh");
    let executable = base().default_consumer_name();
    let start = |settings, name: Option<&str>| {
        let streams = Streams::open(settings).unwrap();
        let mut builder = streams.consumer("fresh").delivery(mode.delivery);
        if let Some(name) = name {
            builder = builder.name(name);
        }
        let consumer = builder.handler(case.handler()).start();
        consumer.map(|consumer| consumer.name().to_owned())
    };

    for (settings, name, remedy) in [
        (base(), None, "`consumer_name`"),
        (base(), Some(" "), "`name`"),
        (base().consumer_name(""), None, "`consumer_name`"),
        (base().with_consumer(entry()), None, "`name`"),
        (
            imported(r#"{"Consumers": [{"Topic": "fresh"}]}"#),
            None,
            "`Consumer`",
        ),
    ] {
        let e = start(settings, name).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config);
        let old_name = format!("only {executable:?} keeps its progress");
        assert_contains(&e.to_string(), &["needs a name", remedy, &old_name]);
    }
    let streams = Streams::open(base()).unwrap();
    let e = streams.consumer("fresh").start_polling().unwrap_err();
    assert_contains(&e.to_string(), &["needs a name"]);
    assert!(!exists(&case.server, &stream_key("fresh", 0)));

    for (settings, name, expected) in [
        (base(), Some("c"), "c"),
        (base().consumer_name("service"), None, "service"),
        (base().with_consumer(entry().name("entry")), None, "entry"),
        (
            base().with_consumer(entry()),
            Some(&*executable),
            &executable,
        ),
        (imported(r#"{"Consumer": "peer"}"#), None, "peer"),
    ] {
        assert_eq!(start(settings, name).unwrap(), expected);
    }

    let reader = streams.reader("fresh").handler(case.handler());
    drop(reader.start().unwrap());
    testing::TestConsumer::with_settings(&base(), "fresh", |c| c.handler(|_| Ok(()))).unwrap();
}
in_modes!(consumer_without_a_name_is_refused_before_it_writes: ordered, work_queue);

fn entry_for_another_topic_is_refused_or_logged(mode: Mode) {
    let case = Case::new(mode, 1);
    let entry = |topic| ConsumerSettings::new(topic).delivery(mode.delivery);
    let settings = case.settings.clone().consumer_name("service");
    let settings = settings.with_consumer(entry("orders").name("billing"));
    let streams = Streams::open(settings.with_consumer(entry("refunds"))).unwrap();
    let start = |builder: ConsumerBuilder| builder.handler(case.handler()).start();

    let e = start(streams.consumer("order").name("billing")).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config);
    assert_contains(&e.to_string(), &["billing", "\"orders\"", "\"order\""]);
    assert!(!exists(&case.server, &stream_key("order", 0)));

    for (topic, name, warnings) in [
        (case.topic.clone(), Some("billing"), 1), // The settings list this topic.
        (unique_topic(), Some("service"), 1),
        (unique_topic(), None, 1),
        (unique_topic(), Some("audit"), 0),
    ] {
        let builder = match name {
            Some(name) => streams.consumer(&topic).name(name),
            None => streams.consumer(&topic),
        };
        let _ = start(builder).unwrap().stop();

        let lines = logged(&[
            "WARN",
            &format!("event=consumer_entry_ignored topic={topic})"),
        ]);
        assert_eq!(lines.len(), warnings, "{name:?}");
    }
}
in_modes!(entry_for_another_topic_is_refused_or_logged: ordered, work_queue);

fn entry_for_another_consumer_of_the_topic_is_logged(mode: Mode) {
    for (entry_name, warnings) in [
        ("sendr", 1),
        ("webhook-sender", 1),
        ("service", 1),
        ("sender", 0),
    ] {
        let case = Case::new(mode, 1);
        let entry = ConsumerSettings::new(&case.topic).name(entry_name);
        let settings = case.settings.clone().consumer_name("service");
        let streams = Streams::open(settings.with_consumer(entry)).unwrap();

        let builder = streams.consumer(&case.topic).name("sender");
        let builder = builder.delivery(mode.delivery).handler(case.handler());
        let _ = builder.start().unwrap().stop();

        let lines = case.logged(&["WARN", "event=consumer_entry_ignored", entry_name]);
        assert_eq!(lines.len(), warnings, "{entry_name}");
    }
}
in_modes!(entry_for_another_consumer_of_the_topic_is_logged: ordered, work_queue);

fn warnings_about_a_weak_dependency_name_the_rate_limit(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["refused", "slow"]);

    let builder = mode.configure(case.streams.consumer(&case.topic));
    let has_refused = AtomicBool::new(false);
    let builder = builder.handler_timeout(SHORT).handler(move |m| {
        if !has_refused.swap(true, Relaxed) {
            return Err("HTTP 429").or_retry_after(SOON);
        }
        wait_until("the timeout", || m.check_cancelled().is_err());
        m.check_cancelled()?;
        Ok(())
    });
    let _consumer = builder.start().unwrap();

    for event in ["event=message_deferred", "event=handler_timed_out"] {
        wait_until(event, || !case.logged(&[event]).is_empty());
        assert_contains(&case.logged(&[event])[0], &["rate_limit"]);
    }
}
in_modes!(warnings_about_a_weak_dependency_name_the_rate_limit: ordered, pool);

fn polling_without_a_commit_is_logged(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a"; 11]);
    let builder = mode.configure(case.streams.consumer(&case.topic));
    let mut consumer = builder.start_polling().unwrap();

    // A loop that makes progress may drop a batch.
    for _ in 0..10 {
        drop(consumer.poll(WAIT_TIMEOUT).unwrap().unwrap());
        let batch = consumer.poll(WAIT_TIMEOUT).unwrap().unwrap();
        batch.commit_first(1);
    }
    assert_eq!(case.logged(&["event=batch_not_committed"]), [""; 0]);

    for _ in 0..20 {
        drop(consumer.poll(WAIT_TIMEOUT).unwrap().unwrap());
    }
    case.only_line(&["WARN", "event=batch_not_committed"]);
}
in_modes!(polling_without_a_commit_is_logged: ordered, work_queue, leased_queue);
