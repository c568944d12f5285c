//! The backlog of a consumer whose position has no entry count, behind a long history of processed messages.

use std::time::UNIX_EPOCH;

use streamlane::{
    admin::reset::ResetTo,
    config::{Delivery, EntryFormat, StartFrom, TopicSettings},
    testing::PrivateServer,
    *,
};

use crate::support::{
    harness::{PrivateCluster, StubResponse},
    proxy::{forward, has_arg, intercepting_proxy, is_command},
    retention::*,
    *,
};

const LIMIT: u64 = 400;
const HISTORY: u64 = 1000;
/// Too far from both ends of the history for a measurement to read either part.
const POSITION: u64 = 800;
const BATCH: u64 = 50;

fn limited() -> TopicSettings {
    let of_topic = TopicSettings::default().partitions(1);
    of_topic.max_len(100_000).max_backlog(LIMIT)
}

fn server_with_history() -> PrivateServer {
    let server = server();
    connect_admin(&server).create("t", limited()).unwrap();
    add_many(&server, &stream_key("t", 0), 0..HISTORY);
    server
}

fn register_without_count(server: &PrivateServer) {
    run_command(server, &["HSET", "re:c:{t}", "c", "positions"]);
    set_position(server, "t", "c", POSITION);
}

/// Starts and stops a consumer that processes nothing.
fn start_at(url: &str, delivery: Delivery, unix_ms: u64) {
    let streams = Streams::connect(url).unwrap();
    let builder = streams.consumer("t").name("c").delivery(delivery);
    let builder = builder.start_from(StartFrom::Timestamp(UNIX_EPOCH + ms(unix_ms)));
    let builder = builder.batch_size(1).handler(|_| Err("down").or_block());
    drop(builder.start().unwrap());
}

fn send(streams: &Streams, partition: u32, count: u64) -> Result<Vec<StreamId>> {
    let batch = vec![Record::new("T", "x").partition(partition); count as usize];
    let acks = streams.publisher("t")?.send_batch(&batch);
    acks.into_iter().map(|ack| Ok(ack?.id)).collect()
}

/// Asserts that the partition accepts about `LIMIT` messages, from clients that each send one batch.
#[track_caller]
fn fill(settings: &Settings, partition: u32, name: &str) -> Vec<StreamId> {
    let mut ids = Vec::new();
    while ids.len() as u64 <= LIMIT {
        let streams = Streams::open(settings.clone()).unwrap();
        match send(&streams, partition, BATCH) {
            Err(e) if e.kind() == ErrorKind::TopicFull => break,
            sent => ids.extend(sent.unwrap()),
        }
    }

    let accepted = ids.len() as u64;
    let expected = LIMIT - (HISTORY - POSITION)..=LIMIT;
    assert!(expected.contains(&accepted), "{name}: {accepted}");
    ids
}

#[test]
fn publishing_continues_and_a_burst_is_stopped() {
    type Prepare = fn(&PrivateServer);
    let rows: [(&str, Prepare); 5] = [
        ("ordered", |server| {
            start_at(&server.url(), Delivery::Ordered, PAST_MS + POSITION);
        }),
        ("queue", |server| {
            start_at(&server.url(), Delivery::WorkQueue, PAST_MS + POSITION);
        }),
        ("count of an earlier position", |server| {
            register_without_count(server);
            let stale = format!("{} 201", old_id(200));
            run_command(server, &["HSET", "re:p:{t}:c:meta", "0:ordinal", &stale]);
        }),
        ("baseline of lost writes", |server| {
            register_without_count(server);
            let lost = format!("{} 5000", old_id(4999));
            run_command(server, &["HSET", "re:m:{t}", "0:backlogBaseline", &lost]);
        }),
        ("invalid baseline", |server| {
            register_without_count(server);
            run_command(server, &["HSET", "re:m:{t}", "0:backlogBaseline", "?"]);
        }),
    ];
    for (name, prepare) in rows {
        let server = server_with_history();
        prepare(&server);

        fill(&Settings::default().url(server.url()), 0, name);
        let backlog = connect_admin(&server).backlogs("t").unwrap().remove(0);
        assert!(backlog.is_full() && backlog.messages < HISTORY, "{name}");
    }
}

#[test]
fn publishing_continues_after_a_reset_that_is_too_far_to_count() {
    for (count_limit, is_counted) in [(HISTORY, true), (BATCH, false)] {
        let server = server_with_history();
        let to = ResetTo::Id(old_id(POSITION).parse().unwrap());
        let reset = connect_admin(&server).reset("t", "c", to).create();
        reset.count_limit(count_limit).apply().unwrap();

        let stored = command_int(&server, &["HEXISTS", "re:p:{t}:c:meta", "0:ordinal"]);
        assert_eq!(stored == 1, is_counted);
        fill(&Settings::default().url(server.url()), 0, "reset");
    }
}

/// The history is years older than the new messages, so the time of a position says nothing about its backlog.
#[test]
fn each_commit_without_a_count_makes_room_for_a_limited_burst() {
    let server = server_with_history();
    register_without_count(&server);

    for _ in 0..3 {
        let ids = fill(&Settings::default().url(server.url()), 0, "200 behind");
        let position = ids[ids.len() - 200].to_string();
        run_command(&server, &["HSET", &positions_key("t"), "0", &position]);

        let reported = connect_admin(&server).backlogs("t").unwrap().remove(0);
        assert!(reported.messages <= 200, "{reported:?}");
    }
}

#[test]
fn packed_partition_accepts_a_limited_burst() {
    let server = server();
    let of_topic = limited().format(EntryFormat::Packed).max_backlog(100_000);
    let streams = open_with_topic(&server.url(), "t", of_topic);
    let send_entries = |size| {
        (0..130)
            .flat_map(|_| send(&streams, 0, size).unwrap())
            .max()
    };
    let start_ms = send_entries(4).unwrap().ms() + 1;
    wait_until("the next millisecond", || {
        send(&streams, 0, 1).unwrap()[0].ms() >= start_ms
    });
    send_entries(1);

    start_at(&server.url(), Delivery::Ordered, start_ms);
    let alter = streams.admin().alter("t").max_backlog(LIMIT);
    alter.apply().unwrap();
    fill(&Settings::default().url(server.url()), 0, "packed");
}

#[test]
fn partitions_on_other_cluster_nodes_accept_a_limited_burst() {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let of_topic = limited().partitions(3).co_locate_partitions(false);
    let settings = Settings::default().url(cluster.url());
    let settings = settings.with_topic("t", of_topic.clone());
    let admin = Streams::open(settings.clone()).unwrap().admin();
    admin.create("t", of_topic).unwrap();

    let home = cluster.owner("re:m:{t}").unwrap();
    run_command(home, &["HSET", "re:c:{t}", "c", "positions"]);
    let mut has_other_node = false;
    for partition in 0..3 {
        let key = format!("re:s:t:{partition}");
        let node = cluster.owner(&key).unwrap();
        has_other_node |= node.port() != home.port();
        add_many(node, &key, 0..HISTORY);

        let field = partition.to_string();
        run_command(home, &["HSET", "re:p:{t}:c", &field, &old_id(POSITION)]);
        fill(&settings, partition, &key);
    }
    assert!(has_other_node);
}

#[test]
fn all_messages_count_while_no_baseline_can_be_stored() {
    let server = server_with_history();
    register_without_count(&server);

    let writes = call_count(&server, "hset");
    connect_admin(&server).backlogs("t").unwrap();
    assert_eq!(call_count(&server, "hset"), writes, "a report only reads");

    run_command(&server, &["ACL", "SETUSER", "default", "-hset"]);
    let sent = send(&Streams::connect(server.url()).unwrap(), 0, 1);
    assert_publish_fails(sent, ErrorKind::TopicFull, Outcome::NotApplied);
}

#[test]
fn baseline_does_not_recreate_deleted_metadata() {
    let server = server_with_history();
    register_without_count(&server);

    let recreated = Seen::default();
    let record = recreated.clone();
    let proxy = intercepting_proxy(&server, move |args, client| {
        if is_command(args, "HGET") || !has_arg(args, "0:backlogBaseline") {
            return None;
        }

        client.command(&["DEL", "re:m:{t}"]).unwrap();
        let reply = forward(client, args);
        record.push(client.command(&["EXISTS", "re:m:{t}"]).unwrap().int());
        Some(StubResponse::Reply(reply))
    });

    let _publisher = Streams::connect(proxy.url())
        .unwrap()
        .publisher("t")
        .unwrap();
    assert_eq!(recreated.wait_for(1)[0], Some(0));
}
