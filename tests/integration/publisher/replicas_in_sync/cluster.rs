//! Each cluster node has its own replicas in sync, and `wait_for_fsync` adds to their wait.

use std::thread;

use streamlane::{
    config::TopicSettings,
    publisher::Unconfirmed,
    testing::{Aof, PrivateServer, Relay},
    *,
};

use super::{TOPIC, fixtures::*};
use crate::support::{replication::Replicated, *};

#[test]
fn batch_of_a_spread_topic_waits_for_each_node_separately() {
    const PARTITIONS: u32 = 12;

    let cluster = replicated_cluster(PrivateServer::builder(), 3);
    let (primaries, replicas) = cluster.nodes().split_at(3);
    let [frozen, _, alone] = [0, 1, 2].map(|n| &primaries[n]);
    replicas[2].kill();
    wait_until("the last primary to have no replica", || {
        command_text(alone, &["INFO", "replication"]).contains("connected_slaves:0")
    });

    let topic = TopicSettings::default().partitions(PARTITIONS);
    let settings = limited_settings(&frozen.tcp_url(), WAIT_TIMEOUT);
    let settings = settings.with_topic(TOPIC, topic.co_locate_partitions(false));
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher(TOPIC).unwrap();
    let record = |partition| Record::new("T", "").partition(partition);
    let batch: Vec<_> = (0..PARTITIONS).map(record).collect();
    let send_all = || {
        for result in publisher.send_batch(&batch) {
            result.unwrap();
        }
    };
    wait_until("two nodes with a replica in sync", || {
        send_all();
        in_sync(&streams) == [0, 1, 1]
    });

    let before = [0, 1].map(|n| call_count(&primaries[n], "wait"));
    send_all();
    for (primary, before) in primaries.iter().zip(before) {
        assert!(call_count(primary, "wait") > before);
    }

    replicas[0].pause().unwrap();
    let hasty = publisher.clone().with_timeout(2 * FAILING_TIMEOUT);
    for (partition, result) in hasty.send_batch(&batch).into_iter().enumerate() {
        let key = format!("re:s:{TOPIC}:{partition}");
        let owner = cluster.owner(&key).unwrap();
        let id = if owner.port() == frozen.port() {
            let e = assert_publish_fails(result, ErrorKind::NotDurable, Outcome::Unknown);
            Unconfirmed::of(&e).unwrap().ids[0]
        } else {
            result.unwrap_or_else(|e| panic!("{key}: {e}")).id
        };
        let last = run_command(owner, &["XREVRANGE", &key, "+", "-", "COUNT", "1"]);
        assert_eq!(last.items()[0].items()[0].text(), id.to_string(), "{key}");
    }

    replicas[0].resume().unwrap();
    send_all();
    assert!(call_count(alone, "xadd") > 0);
    assert_eq!(call_count(alone, "wait"), 0);
}

#[test]
fn replica_leaves_while_its_primary_announces_another_address() {
    let cluster = replicated_cluster(PrivateServer::builder(), 1);
    let [primary, replica] = [0, 1].map(|n| &cluster.nodes()[n]);
    let settings = limited_settings(&primary.tcp_url(), WAIT_TIMEOUT);
    let (streams, publisher) = open_in_sync(primary, settings);
    let relay = Relay::to(primary).unwrap();

    replica.pause().unwrap();
    thread::scope(|s| {
        let call = s.spawn(|| publisher.publish("", "T", ""));
        wait_until("the message", || stream_len(primary, TOPIC, 0) == 1);

        let port = relay.addr().port().to_string();
        run_command(primary, &["CONFIG", "SET", "cluster-announce-port", &port]);
        wait_for_in_sync(&streams, &[]); // No publisher has connected to the new address.
        replica.kill();
        call.join().unwrap().unwrap();
    });
}

fn assert_fsync_needs_only_the_primarys_disk(primary: &PrivateServer, replica: &PrivateServer) {
    if !has_waitaof(primary) {
        return;
    }

    run_command(replica, &["CONFIG", "SET", "appendonly", "no"]);
    let settings = limited_settings(&primary.tcp_url(), WAIT_TIMEOUT);
    let topic = settings.topic(TOPIC).wait_for_fsync(true);
    let (streams, publisher) = open_in_sync(primary, settings.with_topic(TOPIC, topic));
    for (name, publish) in publish_apis(&streams, TOPIC) {
        // The first call can connect, which sends a trial of `WAITAOF`.
        for _ in 0..2 {
            run_command(primary, &["CONFIG", "RESETSTAT"]);
            publish(TestMessage::default()).unwrap_or_else(|e| panic!("{name}: {e}"));
            let counts = wait_counts(primary);
            assert!(!counts.contains(&0), "{name}: {counts:?}");
        }
    }

    replica.pause().unwrap();
    let hasty = publisher.with_timeout(FAILING_TIMEOUT);
    assert_not_durable("send", || hasty.publish("", "T", "").map(drop));
}

#[test]
fn fsync_also_waits_for_a_replica_without_an_aof() {
    let pair = Replicated::start_with(|server| server.aof(Aof::Always));
    assert_fsync_needs_only_the_primarys_disk(&pair.primary, &pair.replica);
}

#[test]
fn fsync_also_waits_for_a_replica_without_an_aof_in_a_cluster() {
    let cluster = replicated_cluster(PrivateServer::builder().aof(Aof::Always), 1);
    assert_fsync_needs_only_the_primarys_disk(&cluster.nodes()[0], &cluster.nodes()[1]);
}
