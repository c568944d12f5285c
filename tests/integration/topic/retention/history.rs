//! Which processed messages a topic keeps, and that keeping or deleting them does not hold up publishers.

use std::thread;

use streamlane::{
    config::{EntryFormat, TopicSettings, Trim, WhenFull},
    health::Cause,
    publisher::DeliveryTime,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::*;

fn one_partition() -> TopicSettings {
    TopicSettings::default().partitions(1)
}

/// Starts a server with the topic `t`, whose consumer `c` has processed nothing.
fn server_with(of_topic: TopicSettings) -> PrivateServer {
    let server = server();
    connect_admin(&server).create("t", of_topic).unwrap();
    run_command(&server, &["HSET", "re:c:{t}", "c", "positions"]);
    server
}

/// Commits a future date, so that every message counts as processed at once.
fn keep_up(server: &PrivateServer) {
    let future = StreamId::new(2 * PAST_MS, 0).before().to_string();
    run_command(server, &["HSET", &positions_key("t"), "0", &future]);
}

fn open_fast(url: &str) -> Streams {
    Streams::open(Settings::default().url(url).topic_refresh(SHORT)).unwrap()
}

fn send(publisher: &Publisher, count: usize, bytes: usize) {
    let body = vec![b'x'; bytes];
    for result in publisher.send_batch(&vec![Record::new("T", &body[..]); count]) {
        result.unwrap();
    }
}

/// Sets `maxmemory` so that `percent` of it is in use.
fn set_used_share(server: &PrivateServer, percent: u64) {
    let info = command_text(server, &["INFO", "memory"]);
    let used = info.lines().find_map(|l| l.strip_prefix("used_memory:"));
    let limit = used.unwrap().parse::<u64>().unwrap() * 100 / percent;
    run_command(server, &["CONFIG", "SET", "maxmemory", &limit.to_string()]);
}

/// Adds about 60 MB of keys that can be evicted.
fn add_cache(server: &PrivateServer) {
    let script = "local value = string.rep('x', 20000)
        for i = 1, 3000 do redis.call('SET', 'cached' .. i, value, 'EX', 3600) end";
    run_command(server, &["EVAL", script, "0"]);
}

fn wait_for_refreshes(server: &PrivateServer) {
    let start = call_count(server, "hmget");
    wait_until("refreshes", || call_count(server, "hmget") >= start + 8);
}

#[test]
fn resend_finds_its_message_behind_more_than_max_len_others() {
    let server = server_with(one_partition());
    keep_up(&server);
    let relay = Relay::to(&server).unwrap();
    let cut_off = Streams::connect(relay.url()).unwrap();
    let mut buffered = cut_off.buffered("t").unwrap();
    buffered.enqueue(&Record::new("T", "first")).unwrap();
    assert!(buffered.flush(WAIT_TIMEOUT).error.is_none());

    relay.fault(Direction::Replies, Fault::Swallow);
    buffered.enqueue(&Record::new("T", "transfer")).unwrap();
    wait_until("the write", || stream_len(&server, "t", 0) == 2);
    let other = open_fast(&server.url()).publisher("t").unwrap();
    send(&other, 12_000, 1);
    wait_for_refreshes(&server);

    relay.heal();
    relay.reset();
    assert_eq!(buffered.flush(3 * WAIT_TIMEOUT).queued, 0);
    let bodies = stored_bodies(&server, "t", 0);
    assert_eq!(bodies.last().unwrap(), "x", "the transfer was sent again");
    assert_eq!(bodies.len(), 12_002);
}

#[test]
fn messages_before_the_resend_window_are_trimmed_to_max_len() {
    let server = server_with(one_partition());
    add_many(&server, &stream_key("t", 0), 0..15_000);
    let streams = open_fast(&server.url());
    let consumer = recording(streams.consumer("t").name("c"), &Seen::default());
    let _consumer = consumer.start().unwrap();
    wait_until("the trim", || stream_len(&server, "t", 0) <= 10_100);
    assert!(stream_len(&server, "t", 0) >= 10_000);
}

#[test]
fn unprocessed_messages_before_the_resend_window_are_kept() {
    let server = server_with(one_partition());
    add_many(&server, &stream_key("t", 0), 0..15_000);
    retention::set_position(&server, "t", "c", 999);

    let publisher = open_fast(&server.url()).publisher("t").unwrap();
    send(&publisher, 1, 1);
    wait_until("the trim", || stream_len(&server, "t", 0) <= 14_200);
    wait_for_refreshes(&server);
    let kept = stream_len(&server, "t", 0);
    assert!(kept >= 14_001, "{kept}");
}

#[test]
fn untrimmed_topic_rejects_instead_of_deleting() {
    let server = server_with(one_partition().trim(Trim::None));
    keep_up(&server);
    let publisher = open_fast(&server.url()).publisher("t").unwrap();
    send(&publisher, 2000, 5000);
    for percent in [72, 77, 88] {
        set_used_share(&server, percent);
        wait_for_refreshes(&server);
        assert_eq!(stream_len(&server, "t", 0), 2000, "{percent}");
    }

    let e = publisher.publish("", "T", "x").unwrap_err();
    assert_eq!(e.kind(), ErrorKind::TopicFull);
    assert!(e.to_string().contains("trim is none"), "{e}");
}

#[test]
fn health_warns_before_and_after_history_is_deleted_for_memory() {
    let server = server_with(one_partition());
    keep_up(&server);
    add_cache(&server);
    let streams = open_fast(&server.url());
    let publisher = streams.publisher("t").unwrap();
    for _ in 0..200 {
        send(&publisher, 10, 5000);
    }

    set_used_share(&server, 72);
    wait_until("the warning", || streams.health().cause == Cause::Full);
    wait_for_refreshes(&server);
    assert_eq!(stream_len(&server, "t", 0), 2000);
    let last_trim = || {
        streams
            .admin()
            .describe("t")
            .unwrap()
            .unwrap()
            .memory_trimmed
    };
    assert_eq!(last_trim(), None);

    set_used_share(&server, 77);
    wait_until("the note for operators", || last_trim().is_some());
    wait_until("the trim", || stream_len(&server, "t", 0) < 2000);
    wait_for_refreshes(&server);
    assert_eq!(streams.health().cause, Cause::Full);
}

#[test]
fn unknown_stored_value_deletes_nothing() {
    for (field, value) in [
        ("whenFull", "reject"),
        ("whenFull", "Block"),
        ("trim", "none"),
        ("maxLen", "1,000,000"),
    ] {
        let server = server_with(one_partition().when_full(WhenFull::DropOldest));
        run_command(&server, &["HSET", "re:m:{t}", field, value]);
        send(&open_fast(&server.url()).publisher("t").unwrap(), 10_500, 1);
        assert_eq!(stream_len(&server, "t", 0), 10_500, "{field} {value}");
    }
}

#[test]
fn default_history_has_a_size_limit() {
    let server = server_with(one_partition());
    keep_up(&server);
    let publisher = open_fast(&server.url()).publisher("t").unwrap();
    for _ in 0..45 {
        send(&publisher, 10, 200_000);
    }
    wait_until("the trim", || stream_len(&server, "t", 0) <= 340);
    assert!(stream_len(&server, "t", 0) >= 250);
}

#[test]
fn size_limit_applies_only_until_max_len_is_chosen() {
    type Choose = fn(&PrivateServer);
    let explicit = || one_partition().max_len(10_000);

    // Columns: the settings at creation, a later change, and the publisher's settings.
    let rows: [(&str, TopicSettings, Choose, TopicSettings); 5] = [
        (
            "expiring",
            one_partition(),
            |server| {
                // Only an earlier release records an age limit with the default length.
                run_command(server, &["HSET", "re:m:{t}", "retentionSeconds", "3600"]);
            },
            one_partition(),
        ),
        ("created", explicit(), |_| {}, one_partition()),
        (
            "chosen before the first message",
            one_partition(),
            |_| {},
            explicit(),
        ),
        (
            "altered",
            one_partition(),
            |server| {
                let alter = connect_admin(server).alter("t");
                alter.max_len(10_000).apply().unwrap();
            },
            one_partition(),
        ),
        (
            "created by another client",
            one_partition(),
            |server| {
                run_command(server, &["HDEL", "re:m:{t}", "maxHistoryBytes"]);
            },
            one_partition(),
        ),
    ];
    for (name, at_creation, choose, of_publisher) in rows {
        let server = server_with(at_creation);
        keep_up(&server);
        choose(&server);

        let settings = Settings::default().url(server.url()).topic_refresh(SHORT);
        let streams = Streams::open(settings.with_topic("t", of_publisher)).unwrap();
        let publisher = streams.publisher("t").unwrap();
        for _ in 0..40 {
            send(&publisher, 10, 200_000);
        }
        wait_for_refreshes(&server);
        streams.stop().unwrap();
        assert_eq!(stream_len(&server, "t", 0), 400, "{name}");
    }
}

#[test]
fn many_small_messages_do_not_hide_later_large_ones() {
    // The size of the large messages, and the number of small ones after each.
    for (bytes, small) in [(200_000, 0), (20_000, 0), (200_000, 5)] {
        let server = server_with(one_partition().max_backlog_bytes(16 << 20));
        let publisher = open_fast(&server.url()).publisher("t").unwrap();
        send(&publisher, 12_000, 400);

        let mut batch = vec![Record::new("T", vec![b'x'; bytes])];
        batch.resize(1 + small, Record::new("T", "x"));
        let is_limited = (0..(13 << 20) / bytes).any(|_| publisher.send_batch(&batch)[0].is_err());
        assert!(is_limited, "{bytes} {small}");
    }
}

#[test]
fn credit_of_forty_clients_fits_into_the_free_memory() {
    let server = server_with(one_partition());
    run_command(&server, &["CONFIG", "SET", "maxmemory", "64mb"]);
    let open = |_| {
        let streams = Streams::connect(server.url()).unwrap();
        let publisher = streams.publisher("t").unwrap();
        send(&publisher, 1, 1);
        publisher
    };
    let publishers: Vec<_> = (0..40).map(open).collect();

    // Without measurements, each client spends all of its credit.
    run_command(&server, &["ACL", "SETUSER", "default", "-xlen"]);
    let body = vec![b'x'; 50_000];
    for publisher in &publishers {
        let e = (0..2000).find_map(|_| publisher.publish("", "T", &body).err());
        assert_eq!(e.unwrap().server_code(), Some("NOPERM"));
    }
}

#[test]
fn small_backlog_fits_on_a_server_that_other_keys_fill() {
    for (policy, percent, idle_topics) in [("noeviction", 85, 50), ("volatile-lru", 100, 0)] {
        let server = server_with(one_partition());
        let streams = open_fast(&server.url());
        let open = |n| streams.publisher(format!("idle{n}")).unwrap();
        let idle: Vec<_> = (0..idle_topics).map(open).collect();
        for publisher in &idle {
            send(publisher, 1, 1);
        }

        add_cache(&server);
        run_command(&server, &["CONFIG", "SET", "maxmemory-policy", policy]);
        set_used_share(&server, percent);

        // The consumer commits after every 500 KB.
        let publisher = streams.publisher("t").unwrap();
        for n in 1..=1000 {
            let id = publisher.publish("", "T", [b'x'; 5000]).expect(policy);
            if n % 100 == 0 {
                run_command(
                    &server,
                    &["HSET", &positions_key("t"), "0", &id.to_string()],
                );
            }
        }
    }
}

#[test]
fn restarted_service_and_listings_do_not_wait_for_a_scan() {
    let server = server_with(one_partition());
    keep_up(&server);
    send(
        &open_fast(&server.url()).publisher("t").unwrap(),
        1000,
        5000,
    );

    // On a busy machine, one command for all keys would outlast the client's timeout.
    for prefix in numbers(0..10) {
        run_command(&server, &["DEBUG", "POPULATE", "50000", &prefix]);
    }
    set_used_share(&server, 90);

    // A scan takes 1000 calls.
    let relay = Relay::to(&server).unwrap();
    relay.fault(Direction::Replies, Fault::Delay(ms(10)));
    let streams = Streams::connect(relay.url()).unwrap();
    assert_eq!(streams.admin().consumers("t").unwrap(), ["c"]);
    assert_eq!(streams.admin().backlogs("t").unwrap().len(), 1);

    send(&streams.publisher("t").unwrap(), 1, 1);
    assert_eq!(call_count(&server, "scan"), 0);
}

#[test]
fn other_processes_do_not_repeat_a_scan() {
    let server = server_with(one_partition().max_len(1).trim(Trim::Exact));
    keep_up(&server);
    run_command(&server, &["DEBUG", "POPULATE", "100000"]);
    run_command(&server, &["HSET", "re:p:{t}:peer", "0", "1-0"]);
    connect_admin(&server).share("t").unwrap();
    let first = open_fast(&server.url()).publisher("t").unwrap();
    send(&first, 5, 1);
    wait_up_to(3 * WAIT_TIMEOUT, "the scan", || {
        command_int(&server, &["HEXISTS", "re:c:{t}", "peer"]) == 1
    });

    let calls = call_count(&server, "scan");
    let second = open_fast(&server.url()).publisher("t").unwrap();
    send(&second, 5, 1);
    wait_for_refreshes(&server);
    assert_eq!(call_count(&server, "scan"), calls);
}

#[test]
fn callers_neither_measure_nor_trim_on_a_nearly_full_server() {
    let server = server_with(one_partition());
    keep_up(&server);
    add_cache(&server);
    set_used_share(&server, 85);
    let relay = Relay::to(&server).unwrap();
    let streams = Streams::connect(relay.url()).unwrap();
    let publisher = streams.publisher("t").unwrap();
    send(&publisher, 1, 1);

    // Several credits and reserves.
    let mut monitor = server.client().unwrap();
    monitor.command(&["MONITOR"]).unwrap();
    let recorder = thread::spawn(move || {
        let lines = std::iter::repeat_with(|| monitor.receive().unwrap().text());
        let lines = lines.take_while(|line| !line.contains("that-is-all"));
        lines.collect::<Vec<_>>()
    });
    relay.fault(Direction::Replies, Fault::Delay(ms(10)));
    for _ in 0..500 {
        publisher.publish("", "T", [b'x'; 5000]).unwrap();
    }

    // Each of these exceeds a credit.
    for _ in 0..3 {
        send(&publisher, 1, 300_000);
    }
    publisher
        .schedule(&Record::new("T", "x"), DeliveryTime::After(HOUR))
        .unwrap();
    let clients = command_text(&server, &["CLIENT", "LIST"]);
    run_command(&server, &["ECHO", "that-is-all"]);

    let is_background = |client: &&str| {
        ["credit", "topics", "delays"]
            .iter()
            .any(|name| client.contains(&format!("streams-{name}")))
    };
    let lines = recorder.join().unwrap();
    for client in clients.lines().filter(|client| !is_background(client)) {
        let address = client.split(' ').find_map(|f| f.strip_prefix("addr="));
        let address = format!("{}]", address.unwrap());
        for line in lines.iter().filter(|line| line.contains(&address)) {
            let housekeeping = ["XLEN", "SCAN", "XTRIM", "MEMORY"];
            assert!(!housekeeping.iter().any(|c| line.contains(c)), "{line}");
        }
    }
    assert!(stream_len(&server, "t", 0) < 400);
}

#[test]
fn untrimmed_topic_with_retention_deletes_only_processed_and_expired_messages() {
    let server = server_with(one_partition().trim(Trim::None).retention(SECOND));
    add_many(&server, &stream_key("t", 0), 0..500);
    retention::set_position(&server, "t", "c", 150);
    let publisher = open_fast(&server.url()).publisher("t").unwrap();
    send(&publisher, 1, 1);
    wait_until("the trim", || stream_len(&server, "t", 0) == 351);
    wait_for_log(&["event=retention_blocked topic=t ", "consumer=c "]);

    keep_up(&server);
    wait_until("the rest", || stream_len(&server, "t", 0) == 0);
}

#[test]
fn consumer_trims_only_its_own_partitions() {
    let server = server_with(one_partition().partitions(2).max_len(1).trim(Trim::Exact));
    for partition in 0..2 {
        add_many(&server, &stream_key("t", partition), 0..10);
        let field = partition.to_string();
        run_command(
            &server,
            &["HSET", &positions_key("t"), &field, &retention::old_id(9)],
        );
    }

    let streams = Streams::connect(server.url()).unwrap();
    let consumer = streams.consumer("t").name("c").max_partitions(1);
    let _consumer = recording(consumer, &Seen::default()).start().unwrap();
    let length = || stream_len(&server, "t", 0) + stream_len(&server, "t", 1);
    wait_until("the trim", || length() < 20);
    thread::sleep(SECOND);
    assert_eq!(length(), 11);
}

#[test]
fn large_processed_message_after_small_ones_does_not_block_a_full_server() {
    for (format, small) in [
        (EntryFormat::Plain, 30),
        (EntryFormat::Plain, 250),
        (EntryFormat::Packed, 30),
    ] {
        let server = server_with(one_partition().format(format));
        keep_up(&server);
        let earlier = open_fast(&server.url()).publisher("t").unwrap();
        send(&earlier, small, 1);
        send(&earlier, 1, 900_000);
        drop(earlier);

        // The reserve is about 500 KB.
        add_cache(&server);
        set_used_share(&server, 94);
        let publisher = open_fast(&server.url()).publisher("t").unwrap();
        wait_until("room", || publisher.publish("", "T", "x").is_ok());
    }
}

#[test]
fn publisher_is_admitted_when_another_client_has_freed_the_room() {
    let server = server_with(one_partition());
    keep_up(&server);
    let earlier = open_fast(&server.url()).publisher("t").unwrap();
    send(&earlier, 400, 10_000);
    drop(earlier);
    add_cache(&server);
    set_used_share(&server, 90);

    // All clients measure before the first one trims.
    let relay = Relay::to(&server).unwrap();
    relay.fault(Direction::Replies, Fault::Delay(ms(20)));
    let settings = Settings::default()
        .url(relay.url())
        .publish_timeout(3 * WAIT_TIMEOUT);
    thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                let streams = Streams::open(settings.clone()).unwrap();
                send(&streams.publisher("t").unwrap(), 1, 1);
            });
        }
    });
}

#[test]
fn silent_connection_for_credit_is_replaced_before_a_publish_times_out() {
    // One credit is two messages.
    let server = server_with(one_partition().max_backlog(64));
    let relay = Relay::to(&server).unwrap();
    let settings = Settings::default()
        .url(relay.url())
        .publish_timeout(WAIT_TIMEOUT)
        .connect_timeout(2 * WAIT_TIMEOUT)
        .topic_refresh(2 * WAIT_TIMEOUT);
    let publisher = Streams::open(settings).unwrap().publisher("t").unwrap();
    for _ in 0..10 {
        publisher.publish("", "T", "x").unwrap();
    }

    relay.fault_existing(Direction::Replies, Fault::Swallow);
    let reconnected = publisher.dedicated();
    for _ in 0..10 {
        reconnected.publish("", "T", "x").unwrap();
    }
}

#[test]
fn credit_of_many_topics_is_renewed_after_the_client_is_stopped_and_dropped() {
    let server = server();
    let names: Vec<_> = (0..200).map(|n| format!("t{n}")).collect();
    let mut settings = Settings::default().url(server.url());
    for name in &names {
        settings = settings.with_topic(name, one_partition().max_backlog(64));
    }

    let streams = Streams::open(settings).unwrap();
    let open = |name| streams.publisher(name).unwrap();
    let publishers: Vec<_> = names.iter().map(open).collect();
    streams.stop().unwrap();
    drop(streams);

    for _ in 0..8 {
        for publisher in &publishers {
            publisher.publish("", "T", "x").unwrap();
        }
    }
}

#[test]
fn consumer_with_an_unknown_registration_keeps_its_messages() {
    for value in ["Positions", "ordered", ""] {
        let server = server_with(one_partition().max_len(1).trim(Trim::Exact));
        keep_up(&server);
        add_many(&server, &stream_key("t", 0), 0..100);
        retention::set_position(&server, "t", "peer", 40);
        run_command(&server, &["HSET", "re:c:{t}", "peer", value]);

        let publisher = open_fast(&server.url()).publisher("t").unwrap();
        send(&publisher, 1, 1);
        wait_until("the trim", || stream_len(&server, "t", 0) < 100);
        assert_eq!(stream_len(&server, "t", 0), 61, "{value}");
    }
}

#[test]
fn partitions_share_a_trim_for_memory() {
    const FILL: &str = "local body = string.rep('x', 20000)
        for n = 1, ARGV[2] do redis.call('XADD', KEYS[1], n .. '-0', 'b', body, 't', 'T') end
        redis.call('HSET', 're:p:{t}:c', ARGV[1], ARGV[3] .. '-0')";

    // The stored and the processed messages of partition 0, and of each of the 15 others.
    for (name, first, others) in [
        ("even", (100, 100), (100, 100)),
        ("lagging", (100, 50), (100, 50)),
        ("one hot partition", (1500, 1500), (2, 2)),
        ("one processed partition", (400, 400), (80, 0)),
    ] {
        let server = server_with(TopicSettings::default().partitions(16));
        for p in 0..16 {
            let (stored, processed) = if p == 0 { first } else { others };
            let args = [p, stored, processed].map(|n| n.to_string());
            let key = stream_key("t", p);
            run_command(
                &server,
                &["EVAL", FILL, "1", &key, &args[0], &args[1], &args[2]],
            );
        }
        let total = || (0..16).map(|p| stream_len(&server, "t", p)).sum::<i64>();
        let before = total();

        let _publisher = open_fast(&server.url()).publisher("t").unwrap();
        wait_for_refreshes(&server);
        set_used_share(&server, 77);
        wait_until(name, || total() * 100 / before < 97);
        wait_for_refreshes(&server);

        // 72% of `maxmemory` holds about 93% of the messages.
        let kept = total() * 100 / before;
        assert!(kept >= 86, "{name}: {kept}%");
    }
}

#[test]
fn alter_deletes_nothing_by_size_that_its_preview_omits() {
    type Change = fn(admin::topics::AlterTopic) -> admin::topics::AlterTopic;
    let dropping = one_partition().when_full(WhenFull::DropOldest);

    // The last column is whether the size limit is in effect, both before and after the change.
    let rows: [(TopicSettings, Change, bool); 5] = [
        (
            one_partition().max_len(9999).retention(HOUR),
            |a| a.retention(None),
            false,
        ),
        (
            one_partition().trim(Trim::None),
            |a| a.trim(Trim::Exact),
            false,
        ),
        (dropping, |a| a.when_full(WhenFull::Reject), false),
        (one_partition(), |a| a.retention(None), true),
        (one_partition(), |a| a.max_backlog(5000), true),
    ];
    for (row, (of_topic, change, is_limited)) in rows.into_iter().enumerate() {
        let server = server_with(of_topic);
        // Stands for the default of 64 MiB.
        run_command(&server, &["HSET", "re:m:{t}", "maxHistoryBytes", "50000"]);
        let publisher = open_fast(&server.url()).publisher("t").unwrap();
        send(&publisher, 100, 5000);
        // Without a resend window.
        run_command(
            &server,
            &[
                "HSET",
                "re:m:{t}",
                "maxLen",
                "9999",
                "retentionVersion",
                "9",
            ],
        );
        keep_up(&server);

        let alter = change(connect_admin(&server).alter("t"));
        let preview = alter.preview().unwrap();
        assert_eq!((preview.deleted, alter.apply().unwrap()), (0, 0));
        if is_limited {
            wait_until("the trim", || stream_len(&server, "t", 0) < 100);
        } else {
            wait_for_refreshes(&server);
            assert_eq!(stream_len(&server, "t", 0), 100, "row {row}");
        }
        assert_eq!(preview.after.max_history_bytes.is_some(), is_limited);
    }
}

#[test]
fn alter_scans_only_if_the_change_can_delete() {
    let server = server_with(one_partition().max_len(9999).retention(HOUR));
    add_many(&server, &stream_key("t", 0), 0..10);
    keep_up(&server);
    retention::set_position(&server, "t", "unregistered", 3);
    let admin = connect_admin(&server);
    admin.share("t").unwrap();

    for (alter, deleted) in [
        (admin.alter("t").max_backlog(5), 0),
        (admin.alter("t").max_backlog_bytes(1 << 30), 0),
        (admin.alter("t").retention(None), 0),
        (admin.alter("t").retention(Some(DAY)), 4),
        (admin.alter("t").max_len(1), 4),
    ] {
        let scans = call_count(&server, "scan");
        let preview = alter.preview().unwrap();
        alter.apply().unwrap();

        let has_scanned = call_count(&server, "scan") > scans;
        assert_eq!(
            (preview.deleted, has_scanned),
            (deleted, deleted > 0),
            "{preview}"
        );
    }
}

#[test]
fn alter_announces_that_it_enables_trims_for_memory() {
    let server = server_with(one_partition().trim(Trim::None));
    let admin = connect_admin(&server);

    // Each change starts from the previous one.
    for (alter, is_announced) in [
        (admin.alter("t").max_backlog(5000), false),
        (admin.alter("t").trim(Trim::Approx), true),
        (admin.alter("t").trim(Trim::Exact), false),
        (admin.alter("t").when_full(WhenFull::DropOldest), false),
        (admin.alter("t").when_full(WhenFull::Reject), true),
        (admin.alter("t").trim(Trim::None), false),
        (admin.alter("t").max_len(50_000), true),
    ] {
        let preview = alter.preview().unwrap().to_string();
        assert_eq!(preview.contains("maxmemory"), is_announced, "{preview}");
        alter.apply().unwrap();
    }
}
