//! `SENTINEL FAILOVER` with two replicas, for a topic with `wait_for_replicas`.

use std::thread;

use streamlane::{config::TopicSettings, testing::PrivateServer, *};

use super::serial_guard;
use crate::support::{replication::*, *};

fn info(server: &PrivateServer, field: &str) -> String {
    // Sentinel closes the connections of a server that it reconfigures.
    let reply = (0..5).find_map(|_| server.command(&["INFO", "replication"]).ok());
    let text = reply.unwrap().text();
    let value = text.lines().find_map(|line| line.strip_prefix(field));
    value.unwrap_or_default().to_owned()
}

fn fail_over(wait_for_replicas: u32, pauses: bool) {
    let builder = PrivateServer::builder()
        .tcp()
        .config("repl-diskless-sync no");
    let [primary, first] = replicated_pair(builder.clone());
    let replicas = [first, builder.start().unwrap()];
    demote(&replicas[1], &primary);
    wait_until("the second replica", || is_linked(&replicas[1]));

    let sentinel = sentinel_for(PrivateServer::builder(), primary.port());
    let sentinel = sentinel.start().unwrap();
    let url = format!("redis+sentinel://{}/{SERVICE}", host_list([&sentinel]));
    let topic = TopicSettings::default()
        .partitions(1)
        .wait_for_replicas(wait_for_replicas);
    let settings = Settings::default().url(url);
    let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
    let acknowledged = Seen::default();
    let stop = Switch::default();
    let publisher = streams.publisher("t").unwrap();
    let ids = acknowledged.clone();
    let stopped = stop.clone();
    let publishing = thread::spawn(move || {
        while !stopped.is_on() {
            if let Ok(id) = publisher.publish("k", "T", "") {
                ids.push(id.to_string());
            }
            thread::sleep(ms(10));
        }
    });
    acknowledged.wait_for(1);

    if pauses {
        run_command(&primary, &["CLIENT", "PAUSE", "60000", "WRITE"]);
        let offset = |server| info(server, "master_repl_offset:");
        wait_until("equal offsets", || {
            replicas.iter().all(|r| offset(r) == offset(&primary))
        });
    }

    wait_until("the failover to start", || {
        sentinel.command(&["SENTINEL", "FAILOVER", SERVICE]).is_ok()
    });
    wait_until("the replicas to leave", || {
        info(&primary, "connected_slaves:") == "0"
    });
    run_command(&primary, &["CLIENT", "UNPAUSE"]);

    let promoted = replicas
        .iter()
        .find(|r| info(r, "role:") == "master")
        .unwrap();
    demote(&primary, promoted); // Sentinel does this too, but only after about 10 s.
    acknowledged.wait_for(acknowledged.len() + 2);

    stop.turn_on();
    publishing.join().unwrap();
    let stored: Vec<_> = entries(promoted, "t", 0).into_iter().map(|e| e.0).collect();
    let lost = acknowledged
        .all()
        .into_iter()
        .filter(|id| !stored.contains(id));
    assert_eq!(lost.count(), 0);
}

#[test]
fn nothing_is_lost_if_writes_are_paused() {
    let _serial = serial_guard();
    fail_over(1, true);
}

#[test]
fn nothing_is_lost_if_publishers_wait_for_both_replicas() {
    let _serial = serial_guard();
    fail_over(2, false);
}
