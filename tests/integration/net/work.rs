//! The work of one background or admin request, during which the server's other clients wait.

use std::thread;

use streamlane::{
    admin::reset::ResetTo,
    config::{AckDelete, TopicSettings},
    publisher::DeliveryTime,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{retention::old_id, round_trips::RoundTrips, *};

/// Starts a server whose topic `t` has 1200 messages per partition. The consumer `c` has processed half of them.
fn server_with_backlog(partitions: u32) -> PrivateServer {
    let server = server();
    let of_topic = TopicSettings::default().partitions(partitions);
    connect_admin(&server).create("t", of_topic).unwrap();
    run_command(&server, &["HSET", "re:c:{t}", "c", "positions"]);
    add_many(&server, "template", 0..1200);

    let fill = "for p = 0, ARGV[1] - 1 do
        redis.call('COPY', 'template', 're:s:{t}:' .. p, 'REPLACE')
        redis.call('HSET', 're:p:{t}:c', p, ARGV[2])
        redis.call('HSET', 're:p:{t}:c:meta', p .. ':ordinal', ARGV[2] .. ' 600')
    end";
    run_command(
        &server,
        &["EVAL", fill, "0", &partitions.to_string(), &old_id(599)],
    );
    server
}

/// Returns the highest sum of `amount` over the commands called `name` in one script call.
fn most_per_script(
    server: &PrivateServer,
    monitor: Monitor,
    name: &str,
    amount: fn(&[String]) -> usize,
) -> usize {
    let commands = monitor.commands(server, &[]);
    let sum = |call: &[Vec<String>]| {
        call.iter()
            .filter(|c| c[0] == name)
            .map(|c| amount(c))
            .sum::<usize>()
    };
    let calls = commands.split(|command| command[0].starts_with("EVAL"));
    calls.map(sum).max().unwrap()
}

fn last_number(command: &[String]) -> usize {
    command.last().unwrap().parse().unwrap_or(0)
}

#[test]
fn round_trips_do_not_grow_with_the_partitions() {
    let server = server_with_backlog(40);
    // Nearly full partitions need every kind of measurement.
    connect_admin(&server)
        .alter("t")
        .max_backlog(2000)
        .apply()
        .unwrap();
    let relay = RoundTrips::to(&server);
    let streams = Streams::connect(relay.url()).unwrap();
    let admin = streams.admin();

    let _publisher = streams.publisher("t").unwrap();
    admin
        .create("wide", TopicSettings::default().partitions(600))
        .unwrap();
    admin.describe("wide").unwrap();
    admin.progress("t", "c").unwrap();
    assert_eq!(admin.backlogs("t").unwrap()[39].messages, 600);
    wait_until("the janitor", || {
        relay.of("streams-topics").concat().contains("\nXREVRANGE")
    });

    let round_trips = relay.of("");
    for (request, limit) in [
        ("'SAMPLES', 1000)", 2),
        ("\nXREVRANGE", 1),
        ("\nEVAL", 16),
        ("\nEXISTS", 250),
        ("\nCREATE", 250),
    ] {
        let most = round_trips
            .iter()
            .map(|r| r.matches(request).count())
            .max()
            .unwrap();
        assert!((1..=limit).contains(&most), "{most} of {request:?}");
    }
}

#[test]
fn publish_over_a_slow_network_does_not_wait_for_all_partitions_to_be_measured() {
    let server = server_with_backlog(400);
    let relay = Relay::to(&server).unwrap();
    relay.fault(Direction::Replies, Fault::Delay(ms(30)));
    let settings = Settings::default().url(relay.url()).topic_refresh(NEVER);
    let streams = Streams::open(settings).unwrap();

    let publisher = streams.publisher("t").unwrap();
    publisher
        .send(&Record::new("T", "x").partition(399))
        .unwrap();
    assert!(call_count(&server, "memory|usage") < 400);

    relay.heal();
    wait_until("the other partitions", || {
        call_count(&server, "memory|usage") > 400
    });
}

#[test]
fn preview_counts_in_short_pages() {
    let server = server_with_backlog(1);
    let monitor = Monitor::of(&server);
    let reset = connect_admin(&server).reset("t", "c", ResetTo::Start);
    assert_eq!(reset.preview().unwrap().total_to_reprocess(), 600);

    let most = most_per_script(&server, monitor, "XRANGE", last_number);
    assert!((1..=100).contains(&most), "{most}");
}

#[test]
fn due_timers_are_published_in_short_calls_of_one_round_trip() {
    for (count, bytes, limit) in [(400, 1, 40), (36, 50_000, 3)] {
        let server = server();
        let relay = RoundTrips::to(&server);
        let streams = open(relay.url(), "t", 1);
        let publisher = streams.publisher("t").unwrap();
        let record = Record::new("T", vec![b'x'; bytes]);
        for _ in 0..count {
            publisher
                .schedule(&record, DeliveryTime::After(HOUR))
                .unwrap();
        }

        let monitor = Monitor::of(&server);
        run_command(
            &server,
            &[
                "ZUNIONSTORE",
                "re:dl:{t}",
                "1",
                "re:dl:{t}",
                "WEIGHTS",
                "0.5",
            ],
        );
        wait_until("all timers", || stream_len(&server, "t", 0) == count);
        let most = most_per_script(&server, monitor, "XADD", |_| 1);
        assert!((1..=limit).contains(&most), "{most} of {bytes} bytes");

        // A poll can come between any two calls, so one pair is enough.
        let is_call =
            |request: &String| request.contains("EVALSHA") && request.contains("re:s:{t}:0");
        assert!(
            relay
                .of("streams-delays")
                .windows(2)
                .any(|pair| pair.iter().all(is_call))
        );
    }
}

#[test]
fn payloads_are_deleted_in_short_calls() {
    for (count, bytes, limit) in [(150, 2000, 40), (20, 1 << 20, 8)] {
        let server = server();
        let of_topic = TopicSettings::default()
            .partitions(1)
            .claim_check_above(1024);
        let settings = Settings::default().url(server.url()).topic_refresh(SHORT);
        let streams = Streams::open(settings.with_topic("t", of_topic)).unwrap();
        let publisher = streams.publisher("t").unwrap();
        for _ in 0..count {
            publisher.publish("", "T", vec![b'x'; bytes]).unwrap();
        }

        let monitor = Monitor::of(&server);
        run_command(&server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "0"]);
        wait_until("the deletion", || call_count(&server, "del") >= count);
        let most = most_per_script(&server, monitor, "DEL", |_| 1);
        assert!((1..=limit).contains(&most), "{most} of {bytes} bytes");
    }
}

#[test]
fn large_messages_are_trimmed_in_short_calls() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let publisher = streams.publisher("t").unwrap();
    for _ in 0..100 {
        let id = publisher.publish("", "T", vec![b'x'; 200_000]).unwrap();
        run_command(
            &server,
            &["HSET", &positions_key("t"), "0", &id.to_string()],
        );
    }

    let monitor = Monitor::of(&server);
    assert_eq!(streams.admin().alter("t").max_len(1).apply().unwrap(), 99);
    let most = most_per_script(&server, monitor, "XTRIM", last_number);
    assert!((1..=45).contains(&most), "{most}");
}

#[test]
fn small_dead_letter_samples_few_of_the_others() {
    let server = server();
    run_command(&server, &["CONFIG", "SET", "maxmemory", "1gb"]);
    add_many(&server, "re:d:{t}:c", 0..30_000);
    let streams = open(&server.url(), "t", 1);
    publish(&streams, "t", 0..1);

    let monitor = Monitor::of(&server);
    let consumer = streams
        .consumer("t")
        .name("c")
        .handler(|_| Err("no").or_dead_letter());
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let samples = monitor.commands(&server, &["MEMORY", "USAGE", "re:d:{t}:c"]);
    assert_eq!(samples.iter().map(|c| last_number(c)).max(), Some(200));
}

#[test]
fn jobs_are_kept_alive_in_short_calls() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    publish_batch(&streams, "t", 0..600);

    let monitor = Monitor::of(&server);
    let finished = Switch::default();
    let is_finished = finished.clone();
    let builder = worker(&streams, "t").batch_size(500).claim_idle(3 * SECOND);
    let consumer = builder.batch_handler(move |batch| {
        while batch.len() > 100 && !is_finished.is_on() {
            thread::sleep(SOON);
        }
        batch.done_all();
        Ok(())
    });
    let _consumer = consumer.start().unwrap();
    wait_until("a refresh", || call_count(&server, "xclaim") > 0);
    finished.turn_on();

    let most = most_per_script(&server, monitor, "XCLAIM", <[String]>::len);
    assert!((1..=100).contains(&most), "{most}");
}

#[test]
fn keys_are_scanned_only_for_a_shared_topic() {
    for policy in [AckDelete::AllGroups, AckDelete::Immediate] {
        let server = server();
        let streams = open(&server.url(), "t", 1);
        let consumer = worker(&streams, "t").ack_delete(policy);
        let _consumer = recording(consumer, &Seen::default()).start().unwrap();
        publish(&streams, "t", 0..10);
        wait_until("the deletion", || stream_len(&server, "t", 0) == 0);
        streams.admin().backlogs("t").unwrap();
        assert_eq!(streams.admin().consumers("t").unwrap(), ["c"]);
        assert_eq!(call_count(&server, "scan"), 0);

        streams.admin().share("t").unwrap();
        run_command(&server, &["HSET", "re:p:{t}:peer", "0", "0-0"]);
        publish(&streams, "t", 0..1);
        wait_until("the discovery", || {
            command_int(&server, &["HEXISTS", "re:c:{t}", "peer"]) == 1
        });
    }
}
