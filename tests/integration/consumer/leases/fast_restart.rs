//! Taking over the leases of a previous process. The leases never expire within a test.

use std::{env, io, time::Duration};

use streamlane::{
    config::Delivery,
    consumer::{ConsumerBuilder, LeaseState},
    testing::PrivateServer,
    *,
};

use crate::support::{
    leases::save_leases,
    process::{Process, is_child},
    *,
};

/// The URL, topic and delivery mode of the child process.
const JOB: &str = "STREAMLANE_RESTART_JOB";
/// The test that calls the entry point in a child process.
const HOST: &str = "consumer::leases::fast_restart::live_process_with_the_same_name_stops_before_its_next_renewal::ordered";

fn builder(streams: &Streams, topic: &str, mode: Delivery) -> ConsumerBuilder {
    let builder = streams.consumer(topic).name("c").delivery(mode);
    builder
        .lease_ttl(Duration::from_mins(30))
        .lease_renew(Duration::from_mins(10))
}

/// Entry point of the child process. Its handler hangs.
fn child() {
    let job = env::var(JOB).unwrap();
    let (url, topic, mode): (String, String, usize) = serde_json::from_str(&job).unwrap();
    let streams = open(&url, &topic, 2);
    let mut signal = redis::Client::open(url).unwrap();
    let (called, calls) = std::sync::mpsc::channel();
    let consumer = builder(&streams, &topic, ALL_MODES[mode]).handler(move |_: &Message<'_>| {
        called.send(()).unwrap();
        io::stdin().lines().for_each(drop);
        std::process::exit(2) // The parent has exited.
    });
    let _consumer = consumer.start().unwrap();

    for () in calls {
        redis::cmd("INCR").arg("calls").exec(&mut signal).unwrap();
    }
}

/// Starts a process that has one message in flight.
fn start_child(server: &PrivateServer, topic: &str, mode: Delivery, pod: &str) -> Process {
    publish_to(&open(&server.url(), topic, 2), topic, 0, &["in flight"]);
    let mode = ALL_MODES.iter().position(|m| *m == mode);
    let job = serde_json::to_string(&(server.tcp_url(), topic, mode)).unwrap();
    let vars = [(JOB, &*job), ("POD_NAME", pod)];
    let child = Process::start(HOST, &vars);
    wait_until("a handler call", || {
        command_int(server, &["DEL", "calls"]) == 1
    });
    child
}

#[cfg(target_os = "linux")]
fn restart_without_a_name_takes_over_from_a_killed_process(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let seen = Seen::default();
    start_child(&server, topic, delivery, "").kill();
    let roll_back = save_leases(&server, topic);
    let streams = open(&server.url(), topic, 2);
    let consumer = recording(builder(&streams, topic, delivery), &seen)
        .start()
        .unwrap();
    let ownership = consumer.ownership();
    assert!(
        ownership.members.len() == 1 && ownership.is_fully_assigned(),
        "{ownership}"
    );
    assert_eq!(seen.wait_for(1), ["in flight"]);

    roll_back();
    publish_to(&open(&server.url(), topic, 2), topic, 1, &["next"]);
    wait_until("the second takeover", || {
        let releases = logged(&[&format!("process that has exited (topic={topic} ")]);
        releases.len() == 2 && seen.all().contains(&"next".to_owned())
    });

    let _ = consumer.stop();
    let leases = format!("re:o:{{{topic}}}:c");
    assert_eq!(command_int(&server, &["EXISTS", &leases]), 0);
}
#[cfg(target_os = "linux")]
in_modes!(restart_without_a_name_takes_over_from_a_killed_process: ordered, work_queue, leased_queue);

#[test]
#[cfg(target_os = "linux")]
fn frozen_process_keeps_its_leases_until_it_is_a_zombie() {
    let server = server();
    let seen = Seen::default();
    let topic = "zombie";
    let mode = Delivery::Ordered;
    let mut child = start_child(&server, topic, mode, "");
    child.freeze();

    let streams = open(&server.url(), topic, 2);
    let consumer = recording(builder(&streams, topic, mode), &seen)
        .start()
        .unwrap();
    assert_eq!(consumer.owned(), [0; 0]);

    child.0.kill().unwrap();
    assert_eq!(seen.wait_for(1), ["in flight"]);
    assert_eq!(
        wait_for_log(&["process that has exited (topic=zombie"]).len(),
        1
    );
}

fn restart_with_the_same_name_takes_over_from_a_frozen_process(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let seen = Seen::default();
    let child = start_child(&server, topic, delivery, "a");
    child.freeze();

    let streams = open_as_pod(&server, topic, 2, "a");
    let consumer = recording(builder(&streams, topic, delivery), &seen)
        .start()
        .unwrap();
    assert_eq!(consumer.owned(), [0, 1]);
    assert_eq!(seen.wait_for(1), ["in flight"]);
}
in_modes!(restart_with_the_same_name_takes_over_from_a_frozen_process: ordered, leased_queue);

fn live_process_with_the_same_name_stops_before_its_next_renewal(Mode { delivery, .. }: Mode) {
    if is_child(JOB) {
        return child();
    }

    let topic = &*unique_topic();
    let server = server();

    // A second address bypasses the in-process duplicate check.
    let [(_, older, stale), (streams, _newer, seen)] =
        [server.url(), server.tcp_url()].map(|url| {
            let streams = Streams::open(settings(&url, topic, 2).instance_name("a")).unwrap();
            let seen = Seen::default();
            let consumer = recording(builder(&streams, topic, delivery), &seen)
                .start()
                .unwrap();
            (streams, consumer, seen)
        });
    wait_until("the older process to stop", || {
        older.ownership().lease_state == LeaseState::Superseded
    });
    publish_to(&streams, topic, 0, &["next"]);

    // In a work queue, the older process may have fetched the message.
    let _ = older.stop();
    assert_eq!(seen.wait_for(1), ["next"]);
    assert_eq!(stale.len(), 0);
}
in_modes!(live_process_with_the_same_name_stops_before_its_next_renewal: ordered, work_queue, leased_queue);
