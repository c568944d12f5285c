//! A client never uses another `co_locate_partitions` than its topic.

use streamlane::{
    config::TopicSettings,
    health::{Cause, Status},
    publisher::DeliveryTime,
    testing::PrivateServer,
    *,
};

use crate::support::{
    case::{Case, assert_contains},
    cluster::single_node_cluster,
    harness::PrivateCluster,
    *,
};

const SETTING: &str = "co_locate_partitions";
const METADATA: &str = "re:m:{t}";

fn layout(is_co_located: bool, partitions: u32) -> TopicSettings {
    let topic = TopicSettings::default().partitions(partitions);
    topic.co_locate_partitions(is_co_located)
}

fn client(server: &PrivateServer, topic: TopicSettings) -> Streams {
    let settings = Settings::default().url(server.url()).topic_refresh(SHORT);
    Streams::open(settings.with_topic("t", topic)).unwrap()
}

/// Replaces the metadata in one step, so that no client restores it in between. The old streams stay, as if a running
/// client had recreated them.
fn recreate(server: &PrivateServer, topic: &str, new: TopicSettings) {
    let settings = Settings::default().url(server.url()).key_prefix("new:");
    let admin = Streams::open(settings).unwrap().admin();
    assert!(admin.create(topic, new).unwrap());

    let [from, to] = ["new", "re"].map(|prefix| format!("{prefix}:m:{{{topic}}}"));
    run_command(server, &["RENAME", &from, &to]);
    for key in run_command(server, &["KEYS", "new:*"]).items() {
        run_command(server, &["DEL", &key.text()]);
    }
}

fn wait_for_refreshes(server: &PrivateServer) {
    let start = call_count(server, "hmget");
    wait_until("refreshes", || call_count(server, "hmget") >= start + 8);
}

#[track_caller]
fn assert_refused<T>(result: Result<T>) {
    let e = assert_publish_fails(result.map(drop), ErrorKind::Config, Outcome::NotApplied);
    assert_contains(&e.to_string(), &[SETTING]);
}

#[test]
fn running_publishers_fail_while_the_topic_has_another_layout() {
    for (server, was_co_located) in [(single_node_cluster(), true), (server(), false)] {
        let old = client(&server, layout(was_co_located, 2).max_len(50_000));
        let mut apis = publish_apis(&old, "t");
        apis.retain(|(name, _)| *name != "buffered");
        let publisher = old.publisher("t").unwrap();
        let mut buffered = old.buffered("t").unwrap();
        let record = Record::new("T", "x");

        recreate(&server, "t", layout(!was_co_located, 1));
        let metadata = run_command(&server, &["HGETALL", METADATA]);
        wait_until("a report", || old.health().cause == Cause::Misconfigured);

        for (_, publish) in apis.iter().chain(&apis) {
            assert_refused(publish(TestMessage::default()));
        }
        assert_refused(publisher.dedicated().send(&record));
        assert_refused(publisher.schedule(&record, DeliveryTime::After(HOUR)));
        let receipt = buffered.enqueue_tracked(&record).unwrap();
        wait_until("an attempt", || buffered.flush(SHORT).error.is_some());

        // The old client neither changes the metadata nor restores it.
        assert_eq!(run_command(&server, &["HGETALL", METADATA]), metadata);
        run_command(&server, &["DEL", METADATA]);
        wait_for_refreshes(&server);
        assert_eq!(command_int(&server, &["EXISTS", METADATA]), 0);
        assert_refused(publisher.send(&record));

        recreate(&server, "t", layout(was_co_located, 2));
        final_result(receipt, WAIT_TIMEOUT).unwrap();
        for (_, publish) in &apis {
            publish(TestMessage::default()).unwrap();
        }
    }
}

#[test]
fn transactional_handler_blocks_while_its_output_has_another_layout() {
    let server = server();
    let streams = client(&server, layout(true, 1));
    let builder = streams.consumer("source").name("c");
    let builder = builder.transactional_handler(|m, tx| {
        tx.send("t", &Record::new("T", m.body()))?;
        Ok(())
    });
    let _consumer = builder.start().unwrap();
    let stored = || command_int(&server, &["XLEN", "re:s:{t}:0"]);
    publish(&streams, "source", 0..1);
    wait_until("the first output", || stored() == 1);

    recreate(&server, "t", layout(false, 1));
    let has_problem = |cause| streams.health().problems.iter().any(|p| p.cause == cause);
    wait_until("a report", || has_problem(Cause::Misconfigured));
    publish(&streams, "source", 1..2);
    wait_until("the message to block", || {
        let partitions = streams.partitions();
        partitions.iter().any(|p| p.reason.contains(SETTING))
    });
    assert_eq!(stored(), 1);

    recreate(&server, "t", layout(true, 1));
    wait_until("the second output", || stored() == 2);
}

fn running_consumer_leaves_a_topic_with_another_layout(mode: Mode) {
    for was_co_located in [true, false] {
        let mut case = Case::with_topic(mode, layout(was_co_located, 1));
        case.settings = case.settings.clone().topic_refresh(SHORT);
        let old = case.start(|b| b);
        let seen = Seen::default();
        let unrelated = recording(old.streams.consumer("other").name("c"), &seen);
        let _unrelated = unrelated.start().unwrap();

        let new = layout(!was_co_located, 1);
        recreate(&case.server, &case.topic, new.clone());
        wait_until("a report", || {
            let health = old.streams.health();
            health.status == Status::Unhealthy && health.description.contains(SETTING)
        });

        case.settings = case.settings.clone().with_topic(&case.topic, new);
        let next = case.start_as("b", |b| b, case.handler()).unwrap();
        publish(&next.streams, &case.topic, 0..3);
        publish(&next.streams, "other", 0..1);
        case.processed.wait_for(3);
        assert_eq!(seen.wait_for(1), ["0"]);
        case.only_line(&["event=consumer_failed", SETTING]);
    }
}
in_modes!(running_consumer_leaves_a_topic_with_another_layout: ordered, work_queue, polling);

#[test]
fn recorded_layout_wins_over_leftover_streams() {
    for was_co_located in [true, false] {
        let server = server();
        let old = client(&server, layout(was_co_located, 1));
        publish(&old, "t", 0..1);
        recreate(&server, "t", layout(!was_co_located, 1));
        publish(&client(&server, layout(!was_co_located, 1)), "t", 0..3);

        let topic = old.admin().describe("t").unwrap().unwrap();
        assert_eq!((topic.co_located, topic.entries()), (!was_co_located, 3));
        assert_handles_are_rejected(&old, "t");
        for builder in [old.consumer("t").name("c"), old.reader("t")] {
            assert_refused(builder.handler(|_| Ok(())).start());
        }
    }
}

#[test]
fn leftover_streams_are_neither_deleted_nor_adopted_silently() {
    let server = server();
    let admin = client(&server, layout(false, 1)).admin();
    run_command(&server, &["XADD", "re:s:{t}:0", "*", "b", "x", "t", "T"]);
    assert_refused(admin.create("t", layout(false, 1)));

    recreate(&server, "t", layout(false, 1));
    let e = admin.delete("t").apply().unwrap_err();
    assert_contains(&e.to_string(), &[SETTING]);
    assert_eq!(command_int(&server, &["XLEN", "re:s:{t}:0"]), 1);

    admin.delete("t").discard().apply().unwrap();
    assert!(admin.create("t", layout(false, 1)).unwrap());
    admin.delete("t").apply().unwrap();
}

#[test]
fn layout_is_probed_before_it_is_recorded() {
    let server = single_node_cluster();
    run_command(&server, &["XADD", "re:s:{t}:0", "*", "b", "x", "t", "T"]);
    let spread = client(&server, layout(false, 1));
    assert_refused(spread.publisher("t"));

    // RedisEvents records no layout.
    run_command(&server, &["HSET", METADATA, "partitions", "1", "v", "1"]);
    assert_refused(spread.publisher("t"));
    let streams = client(&server, layout(true, 1));
    let publisher = streams.publisher("t").unwrap();
    wait_for_refreshes(&server);
    publisher.publish("k", "T", "x").unwrap();

    run_command(&server, &["DEL", METADATA]);
    wait_until("the restored layout", || {
        command_int(&server, &["HEXISTS", METADATA, "coLocated"]) == 1
    });
    publisher.publish("k", "T", "x").unwrap();
}

#[test]
fn ordinary_topic_is_created_and_restored_without_a_second_node() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let owner = |key: &str| cluster.owner(key).unwrap();
    let other = |topic: &str| owner(&format!("re:s:{topic}:0"));
    let mut topics = (0..100).map(|n| format!("t{n}"));
    let topic = topics.find(|t| owner(t).port() != other(t).port()).unwrap();
    let (home, other) = (owner(&topic), other(&topic));
    let probes = call_count(other, "exists");

    let _publisher = client(home, layout(true, 1)).publisher(&topic).unwrap();
    let metadata = format!("re:m:{{{topic}}}");
    run_command(home, &["DEL", &metadata]);
    wait_until("the restored metadata", || {
        command_int(home, &["HEXISTS", &metadata, "partitions"]) == 1
    });
    assert_eq!(call_count(other, "exists"), probes);
}
