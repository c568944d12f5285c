//! Consuming streams that another client writes. The producer is the `redis` crate.

use std::time::UNIX_EPOCH;

use streamlane::{
    admin::{dead_letters::DeadLetterReason, reset::ResetTo, trim::TrimTo},
    config::{AckDelete, Delivery, OnError, StartFrom, TopicSettings},
    testing::PrivateServer,
    *,
};

use crate::support::{harness::PrivateCluster, *};

fn xadd(server: &PrivateServer, key: &str, fields: &str) {
    let mut client = redis::Client::open(server.tcp_url()).unwrap();
    let fields: Vec<_> = fields.split(' ').collect();
    redis::cmd("XADD")
        .arg((key, "*", fields))
        .exec(&mut client)
        .unwrap();
}

fn raw(keys: &[&str]) -> TopicSettings {
    TopicSettings::default().stream_keys(keys.iter().copied())
}

fn mapped(keys: &[&str]) -> TopicSettings {
    raw(keys)
        .body_field("value")
        .key_field("key")
        .type_field("op")
}

/// Returns the bodies of the unprocessed messages.
fn drain(builder: consumer::ConsumerBuilder) -> Result<Vec<String>> {
    let seen = Seen::default();
    recording(builder.name("c").block_timeout(SHORT), &seen)
        .start()?
        .drain(WAIT_TIMEOUT)?;
    Ok(sorted(seen.all()))
}

/// Checks delivery, retries, dead letters, replay, stored progress, resets and deletion.
fn check_consuming(url: &str, mode: Delivery, keys: [&str; 2], xadd: impl Fn(&str, &str)) {
    // The standard field names have no special meaning here.
    const FAILING: &str = "key 2 value fail op u b  t T x 1 h 9: c 7";

    let topic = keys[0];
    xadd(keys[0], "key 1 value {} op r");
    let streams = open_with_topic(url, topic, mapped(&keys));
    let builder = || {
        streams
            .consumer(topic)
            .name("c")
            .delivery(mode)
            .block_timeout(SHORT)
    };
    let to_all = mode != Delivery::WorkQueue;
    let on_error = if to_all {
        OnError::DeadLetter
    } else {
        OnError::Retry
    };
    let retrying = builder()
        .classify(|failure| {
            let kind = failure.downcast_ref::<Error>()?.kind();
            (kind == ErrorKind::Malformed).then_some(handler::Action::ApplyPolicy)
        })
        .on_error(on_error)
        .retries(1)
        .retry_backoff(SHORT)
        .retry_backoff_max(SHORT);

    let seen = Seen::default();
    let calls = seen.clone();
    let consumer = retrying.handler(move |m: &Message<'_>| {
        let extras = m.headers().iter().count() + m.correlation_id().as_bytes().len();
        let fields = m
            .fields()
            .flat_map(<[_; 2]>::from)
            .collect::<Vec<_>>()
            .join(&b' ');

        let key = m.key();
        let kind = m.message_type();
        let fields = fields.escape_ascii();
        calls.push(format!(
            "{}|{key}|{kind}|{}|{extras}|{fields}",
            m.partition(),
            body_text(m)
        ));

        match calls.len() {
            2 | 3 => Err("failed".into()),
            _ => Ok(()),
        }
    });
    let consumer = consumer.start().unwrap();
    assert_eq!(seen.wait_for(1), ["0|1|r|{}|0|key 1 value {} op r"]);

    xadd(keys[1], FAILING);
    let operator = Streams::connect(url).unwrap();
    let letter = wait_for_dead_letters(&operator, topic, 1).remove(0);
    let parts = [letter.key(), letter.message_type(), letter.body()];
    assert_eq!(parts, ["2", "u", "fail"].map(|part| Some(part.as_bytes())));

    replaying(dead_letter_admin(&operator, topic), to_all)
        .replay(&[letter.id])
        .unwrap();
    assert_eq!(
        seen.wait_for(4)[1..],
        [&*format!("1|2|u|fail|0|{FAILING}"); 3]
    );

    xadd(keys[0], "key 3 op r");
    let reason = wait_for_dead_letters(&operator, topic, 2)[1].reason;
    assert_eq!(reason, Some(DeadLetterReason::Malformed));
    consumer.drain(WAIT_TIMEOUT).unwrap();

    let mut tail = operator.admin().tail(topic, ResetTo::End).unwrap();
    xadd(keys[1], "value new op c");
    assert_eq!(tail.next(WAIT_TIMEOUT).unwrap()[0].body(), b"new");
    assert_eq!(drain(builder()).unwrap(), ["new"]);

    operator
        .admin()
        .reset(topic, "c", ResetTo::Start)
        .repeat()
        .apply()
        .unwrap();
    assert_eq!(drain(builder().filter(["c"])).unwrap(), ["new"]);

    operator
        .admin()
        .delete(topic)
        .dead_letters()
        .discard()
        .repeat()
        .apply()
        .unwrap();
}

fn every_mode_consumes_retries_and_replays(Mode { delivery, .. }: Mode) {
    let server = server();
    check_consuming(&server.url(), delivery, ["cdc", "cdc:2"], |key, fields| {
        xadd(&server, key, fields);
    });
}
in_modes!(every_mode_consumes_retries_and_replays: ordered, work_queue, leased_queue);

fn streams_may_be_on_different_cluster_nodes(Mode { delivery, .. }: Mode) {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let topic = &*unique_topic();
    let is_elsewhere =
        |key: &String| cluster.owner(key).unwrap().port() != cluster.owner(topic).unwrap().port();
    let other = (0..100)
        .map(|n| format!("{{{n}}}{topic}"))
        .find(is_elsewhere)
        .unwrap();
    check_consuming(&cluster.url(), delivery, [topic, &other], |key, fields| {
        xadd(cluster.owner(key).unwrap(), key, fields);
    });

    let keys = cluster
        .nodes()
        .iter()
        .map(|node| command_int(node, &["DBSIZE"]));
    assert_eq!(
        keys.sum::<i64>(),
        2 + i64::from(delivery != Delivery::WorkQueue),
        "only the streams and the marker of a replay to all consumers remain"
    );
}
in_modes!(streams_may_be_on_different_cluster_nodes: ordered, work_queue, leased_queue);

#[test]
fn entry_without_a_mapping_is_retried_with_its_raw_fields() {
    let server = server();
    let seen = Seen::default();
    xadd(&server, "sensor", "t 21");
    let streams = open_with_topic(&server.url(), "raw", raw(&["sensor"]));
    let calls = seen.clone();
    let builder = worker(&streams, "raw")
        .on_error(OnError::Retry)
        .retries(1)
        .retry_backoff(SHORT)
        .retry_backoff_max(SHORT);
    let consumer = builder.handler(move |m: &Message<'_>| {
        calls.push(format!(
            "{}{}{}",
            m.message_type(),
            body_text(m),
            m.field("t").unwrap()
        ));
        Err("failed".into())
    });
    let _consumer = consumer.start().unwrap();
    assert_eq!(seen.wait_for(2), ["21", "21"]);
}

#[test]
fn entries_are_deleted_only_on_request() {
    let server = server();
    add_many(&server, "kept", 1..10_501);
    let length = || command_int(&server, &["XLEN", "kept"]);
    let streams = open_with_topic(&server.url(), "kept", raw(&["kept"]));
    assert_eq!(drain(worker(&streams, "kept")).unwrap().len(), 10_500);

    // Another process mistakes the topic for an ordinary one.
    let limits = TopicSettings::default().max_len(1).retention(ms(1000));
    let other = open_with_topic(&server.url(), "kept", limits);
    let admin = other.admin();
    let publish = |s: &Streams| s.publisher("kept")?.publish("k", "T", "x");
    for e in [
        publish(&other).err(),
        publish(&streams).err(),
        drain(other.consumer("kept")).err(),
        admin.grow("kept", 2).apply().err(),
        streams.admin().grow("kept", 2).apply().err(),
    ] {
        let e = e.unwrap();
        assert!(e.to_string().contains("stream_keys"), "{e}");
    }

    admin
        .delete_consumer("kept", "c")
        .discard()
        .repeat()
        .apply()
        .unwrap();
    admin.delete("kept").apply().unwrap();
    assert_eq!((length(), command_int(&server, &["DBSIZE"])), (10_500, 1));

    assert!(admin.create("kept", raw(&["kept"])).unwrap());
    admin
        .trim("kept", TrimTo::Length(100))
        .discard()
        .apply()
        .unwrap();
    assert_eq!(length(), 100);

    let deleting = worker(&streams, "kept").ack_delete(AckDelete::Immediate);
    drain(deleting.start_from(StartFrom::Beginning)).unwrap();
    assert_eq!(length(), 0);
    add_many(&server, "kept", 20_000..20_010);
    drain(worker(&streams, "kept")).unwrap();
    let alter = admin.alter("kept").max_len(1000).trim(config::Trim::Exact);
    assert_refused(alter.retention(Some(SECOND)).apply(), "--older-than");
    admin.trim("kept", TrimTo::Age(SECOND)).apply().unwrap();
    assert!(length() <= 1);
}

#[test]
fn invalid_layouts_are_refused_with_the_fix() {
    let server = server();
    let admin = admin_with_topic(&server, "ordinary", 1);
    admin.create("two", raw(&["a", "b"])).unwrap();
    assert_eq!(logged(&["event=stream_key_missing topic=two"]).len(), 2);

    run_command(&server, &["SET", "text", "x"]);
    for (name, topic, fix) in [
        ("ordinary", mapped(&["a"]), "topics delete ordinary"),
        ("two", mapped(&["b", "a"]), r#"["a","b"]; begin the list"#),
        ("two", mapped(&["a"]), "begin the list"),
        ("new", mapped(&["text"]), "not a stream"),
        ("new", mapped(&["a", "a"]), "each stream once"),
        ("new", mapped(&["re:s:{new}:0"]), "belongs to streamlane"),
        ("new", mapped(&["a}"]), "no hash tag"),
        ("new", mapped(&[]), "without stream_keys"),
        ("new", mapped(&["a"]).partitions(2), "with stream_keys"),
        ("new", mapped(&["a"]).max_len(5), "streamlane trim"),
        ("new", raw(&["a"]), "has no type_field"),
    ] {
        let settings = Settings::default().url(server.url());
        let streams = Streams::open(settings.with_topic(name, topic));
        let e = streams
            .and_then(|s| drain(s.consumer(name).filter(["c"])))
            .unwrap_err();
        assert!(
            e.kind() == ErrorKind::Config && e.to_string().contains(fix),
            "{fix}: {e}"
        );
    }
}

#[test]
fn metadata_is_restored_and_keys_can_be_appended() {
    let server = server();
    let seen = Seen::default();
    let settings = Settings::default().url(server.url()).topic_refresh(ms(100));
    let old = Streams::open(settings.with_topic("more", mapped(&["a"]))).unwrap();
    let consumer = recording(old.consumer("more").name("old"), &seen)
        .start()
        .unwrap();
    run_command(&server, &["DEL", "re:m:{more}"]);
    wait_until("the metadata", || {
        command_int(&server, &["HEXISTS", "re:m:{more}", "streamKeys"]) == 1
    });
    assert_eq!(
        command_text(&server, &["HGET", "re:m:{more}", "trim"]),
        "None"
    );

    xadd(&server, "b", "value 2");
    let new = open_with_topic(&server.url(), "more", mapped(&["a", "b"]));
    assert_eq!(drain(new.consumer("more")).unwrap(), ["2"]);
    wait_until("the warning", || {
        !logged(&["event=stream_keys_outdated topic=more"]).is_empty()
    });
    assert_eq!(consumer.owned(), [0]);
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn ordinary_consumer_warns_of_a_stream_with_the_topic_name() {
    let server = server();
    xadd(&server, "a-stream", "key 1 value {}");
    run_command(&server, &["SET", "a-string", "x"]);
    let streams = Streams::connect(server.url()).unwrap();
    for (topic, warnings) in [("a-stream", 1), ("a-string", 0), ("no-key", 0)] {
        assert_eq!(drain(streams.consumer(topic)).unwrap(), [""; 0]);
        assert_eq!(
            logged(&["WARN", "event=stream_not_consumed", topic]).len(),
            warnings
        );
    }
}

/// Connects with one topic on `keys`, under a key prefix.
fn open_on(server: &PrivateServer, prefix: &str, topic: &str, keys: &[&str]) -> Streams {
    let settings = Settings::default().url(server.url());
    Streams::open(settings.key_prefix(prefix).with_topic(topic, mapped(keys))).unwrap()
}

#[track_caller]
fn assert_refused<T>(result: Result<T>, text: &str) {
    let e = result.err().expect("the call must fail");
    assert!(e.to_string().contains(text), "{text}: {e}");
}

/// The key prefix and name of a second topic on the stream of `re:` and `a`.
const OTHER_TOPICS: [(&str, &str); 2] = [("re:", "b"), ("other:", "a")];

#[test]
fn consumer_group_belongs_to_one_topic() {
    for (prefix, topic) in OTHER_TOPICS {
        let server = server();
        xadd(&server, "cdc", "value 1 op c");
        xadd(&server, "cdc", "value 2 op u");
        let first = open_on(&server, "re:", "a", &["cdc"]);
        let second = open_on(&server, prefix, topic, &["own", "cdc"]);
        assert_eq!(drain(worker(&first, "a").filter(["c"])).unwrap(), ["1"]);
        assert_refused(drain(worker(&second, topic)), "belongs to topic \"a\"");

        let admin = second.admin();
        let reset = admin.reset(topic, "c", ResetTo::Start).force();
        assert_refused(reset.apply(), "belongs to topic");
        let delete = admin.delete_consumer(topic, "c").repeat();
        assert_refused(delete.apply(), "belongs to topic");

        // An ordered consumer can have the same name.
        assert_eq!(drain(second.consumer(topic)).unwrap(), ["1", "2"]);
        delete.apply().unwrap();
        assert_eq!(
            run_command(&server, &["XINFO", "GROUPS", "cdc"])
                .items()
                .len(),
            1
        );
        assert_eq!(drain(worker(&first, "a")).unwrap(), [""; 0]);

        first
            .admin()
            .delete_consumer("a", "c")
            .repeat()
            .apply()
            .unwrap();
        assert_eq!(drain(worker(&second, topic)).unwrap(), ["1", "2"]);

        admin.delete(topic).repeat().apply().unwrap();
        drain(worker(&first, "a")).unwrap();
    }
}

#[test]
fn consumer_group_of_another_application_is_protected() {
    let server = server();
    xadd(&server, "cdc", "value 1 op c");
    run_command(&server, &["XGROUP", "CREATE", "cdc", "c", "0"]);
    let streams = open_on(&server, "re:", "joined", &["cdc"]);
    let admin = streams.admin();

    let check_admin_calls = || {
        let reset = admin.reset("joined", "c", ResetTo::Start);
        assert_refused(reset.apply(), "another application");
        assert!(admin.delete_consumer("joined", "c").apply().is_err());
    };
    check_admin_calls();
    run_command(&server, &["XGROUP", "CREATECONSUMER", "cdc", "c", "app"]);

    let builder = || worker(&streams, "joined");
    assert_refused(drain(builder().filter(["u"])), "another application");
    assert_eq!(drain(builder()).unwrap(), ["1"]);
    assert_eq!(
        logged(&["WARN", "event=group_shared topic=joined"]).len(),
        1
    );

    check_admin_calls();
    admin
        .delete_consumer("joined", "c")
        .repeat()
        .force()
        .apply()
        .unwrap();
}

#[test]
fn stream_of_a_topic_with_another_prefix_is_refused() {
    let server = server();
    let admin = admin_with_topic(&server, "orders", 1);
    let spread = TopicSettings::default().co_locate_partitions(false);
    admin.create("spread", spread).unwrap();
    for key in ["re:s:{orders}:0", "re:s:spread:0"] {
        let streams = open_on(&server, "other:", "copy", &[key]);
        assert_refused(drain(streams.consumer("copy")), "belongs to streamlane");
    }
    let streams = open_on(&server, "other:", "copy", &["events:{orders}:0"]);
    drain(streams.consumer("copy")).unwrap();
}

#[test]
fn entries_are_kept_for_the_consumers_of_other_topics() {
    for (prefix, topic) in OTHER_TOPICS {
        let server = server();
        let first = open_on(&server, "re:", "a", &["cdc"]);
        let second = open_on(&server, prefix, topic, &["own", "cdc"]);
        let deleting = |mode| drain(worker(&first, "a").ack_delete(mode));
        drain(second.consumer(topic)).unwrap();
        for _ in 0..3 {
            xadd(&server, "cdc", "value 1");
        }
        assert_refused(deleting(AckDelete::Immediate), "ack_delete immediate");
        assert_eq!(deleting(AckDelete::AllGroups).unwrap().len(), 3);
        let trim = first.admin().trim("a", TrimTo::Length(1));
        assert_eq!(trim.apply().unwrap().partitions[0].trimmed, 0);
        assert_eq!(drain(second.consumer(topic)).unwrap().len(), 3);

        trim.apply().unwrap();
        assert!(command_int(&server, &["XLEN", "cdc"]) <= 1);

        second
            .admin()
            .delete_consumer(topic, "c")
            .discard()
            .repeat()
            .apply()
            .unwrap();
        deleting(AckDelete::Immediate).unwrap();
        assert_refused(drain(second.consumer(topic)), "ack_delete immediate");
    }
}

#[test]
fn group_on_the_first_stream_counts_as_a_reader_of_all() {
    let server = server();
    add_many(&server, "second", 0..5);
    run_command(
        &server,
        &["XGROUP", "CREATE", "first", "app", "0", "MKSTREAM"],
    );
    let streams = open_with_topic(&server.url(), "t", raw(&["first", "second"]));
    drain(streams.consumer("t")).unwrap();

    // An operator's process has no settings for the topic.
    let admin = connect_admin(&server);
    let trimmed = admin.trim("t", TrimTo::Length(1)).apply().unwrap();
    assert_eq!(
        (
            trimmed.partitions[1].trimmed,
            &trimmed.partitions[1].held_by[..]
        ),
        (0, &["app".into()][..])
    );
    assert_refused(admin.alter("t").max_len(1).apply(), "streamlane trim");

    let by_age = admin.trim("t", TrimTo::Age(SECOND)).apply().unwrap();
    assert_eq!(by_age.partitions[1].trimmed, 0);
}

fn entry_without_a_required_field_reaches_no_handler(Mode { delivery, .. }: Mode) {
    let typos = [("body", "op", "body_field"), ("value", "Op", "type_field")];
    let topic = &*unique_topic();
    for (body, kind, setting) in typos {
        let server = server();
        xadd(&server, "cdc", "value 1 body 1 op c Op c");
        xadd(&server, "cdc", "value 2 op c");
        let fields = raw(&["cdc"]).body_field(body).type_field(kind);
        let streams = open_with_topic(&server.url(), topic, fields);
        let policy = config::OnError::Discard;
        for name in ["messages", "batches", "polling"] {
            let builder = streams.consumer(topic).name(name).delivery(delivery);
            let builder = builder.filter(["c"]).on_error(policy).block_timeout(SHORT);
            let seen = Seen::default();
            let calls = Seen::default();

            let wait_until_blocked = |consumer: &Consumer| {
                let status = wait_for_state(consumer, 0, consumer::LaneState::Blocked);
                assert!(status.reason.contains(setting), "{}", status.reason);
            };
            if name == "polling" {
                let mut consumer = builder.start_polling().unwrap();
                let batch = consumer.poll(WAIT_TIMEOUT).unwrap().unwrap();
                assert_eq!(batch.len(), 1);
                batch.commit();
                wait_until_blocked(consumer.consumer());
            } else if name == "batches" {
                let sizes = calls.clone();
                let builder = builder.batch_handler(move |batch| {
                    sizes.push(batch.len());
                    batch.done_all();
                    Ok(())
                });
                wait_until_blocked(&builder.start().unwrap());
                assert_eq!(calls.all(), [1]);
            } else {
                wait_until_blocked(&recording(builder, &seen).start().unwrap());
                assert_eq!(seen.all(), ["1"]);
            }
        }
    }
}
in_modes!(entry_without_a_required_field_reaches_no_handler: ordered, work_queue, leased_queue);

#[test]
fn entry_without_an_optional_field_is_delivered_with_a_warning() {
    let server = server();
    for _ in 0..2 {
        xadd(&server, "cdc", "value 1 Key 1 Op c");
    }
    let streams = open_on(&server, "re:", "optional", &["cdc"]);
    assert_eq!(drain(streams.consumer("optional")).unwrap(), ["1", "1"]);
    for setting in ["key_field", "type_field"] {
        let lines = logged(&["WARN", "event=field_missing topic=optional", setting]);
        assert_eq!(lines.len(), 1, "{setting}");
    }
}

/// A counter, seconds and microseconds.
const ID_BASES: [u64; 3] = [1, PAST_MS / 1000, PAST_MS * 1000];
const NOT_TIMES: &str = "not Unix times";

fn xadd_with_id(server: &PrivateServer, ms: u64) {
    let id = format!("{ms}-0");
    run_command(server, &["XADD", "cdc", &id, "value", "x"]);
}

#[test]
fn calls_that_need_times_refuse_other_ids() {
    let date = UNIX_EPOCH + ms(PAST_MS);
    for base in ID_BASES {
        let server = server();
        let streams = open_on(&server, "re:", "t", &["cdc"]);
        let admin = streams.admin();
        admin.create("t", mapped(&["cdc"])).unwrap();

        // The IDs of an empty stream are still unknown.
        let mut tail = admin.tail("t", ResetTo::Date(date)).unwrap();
        let seen = Seen::default();
        let dated = |mode: Delivery, name: &str| {
            let builder = streams.consumer("t").name(format!("{name}{mode:?}"));
            builder
                .delivery(mode)
                .block_timeout(SHORT)
                .start_from(StartFrom::Timestamp(date))
        };
        let start = |mode: &Delivery| recording(dated(*mode, "early"), &seen).start().unwrap();
        let early: Vec<_> = ALL_MODES.iter().map(start).collect();
        xadd_with_id(&server, base);
        seen.wait_for(early.len());
        let entry = tail.next(WAIT_TIMEOUT).unwrap().remove(0);
        assert!(!entry.to_string().contains("Z\n"), "{entry}");

        for mode in ALL_MODES {
            assert_refused(recording(dated(*mode, "late"), &seen).start(), NOT_TIMES);
        }
        assert_eq!(admin.consumers("t").unwrap().len(), early.len());

        let reset = admin.reset("t", "earlyOrdered", ResetTo::Date(date));
        assert_refused(reset.force().apply(), NOT_TIMES);
        assert_refused(admin.tail("t", ResetTo::Date(date)), NOT_TIMES);
        assert_refused(
            admin.trim("t", TrimTo::Age(DAY)).discard().apply(),
            NOT_TIMES,
        );
    }
}

fn lag_is_not_derived_from_other_ids(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    for n in 1..4 {
        xadd_with_id(&server, n);
    }
    let settings = Settings::default().url(server.url());
    let settings = settings.sample_interval(SAMPLE_INTERVAL);
    let streams = Streams::open(settings.with_topic(topic, mapped(&["cdc"]))).unwrap();
    let builder = streams
        .consumer(topic)
        .name("c")
        .delivery(delivery)
        .batch_size(1);
    let _consumer = builder.handler(|_| Err("down").or_block()).start().unwrap();
    let lag = || partition_status(&streams, topic, 0)?.lag;
    wait_until("the lag to grow", || lag() >= Some(SECOND));
    assert!(lag() < Some(HOUR), "{:?}", lag());
    assert_eq!(
        streams.admin().progress(topic, "c").unwrap().time_lag(),
        None
    );
}
in_modes!(lag_is_not_derived_from_other_ids: ordered, work_queue, leased_queue);

#[test]
fn replay_leaves_the_next_id_to_the_owner() {
    for (base, is_time) in [(1, false), (PAST_MS, true)] {
        let server = server();
        xadd_with_id(&server, base);
        let streams = open_on(&server, "re:", "t", &["cdc"]);
        let builder = streams.consumer("t").name("c");
        let consumer = builder.handler(|_| Err("failed").or_dead_letter());
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

        let letter = wait_for_dead_letters(&streams, "t", 1).remove(0);
        let replayed = dead_letter_admin(&streams, "t")
            .to_all_consumers()
            .replay(&[letter.id]);
        assert_eq!(replayed.is_ok(), is_time, "{replayed:?}");

        let length = command_int(&server, &["XLEN", "cdc"]);
        assert_eq!(length, 1 + i64::from(is_time));
        let next = format!("{}-0", base + 1);
        let added = command_text(&server, &["XADD", "cdc", &next, "value", "x"]);
        assert_eq!(added, next);
    }
}
