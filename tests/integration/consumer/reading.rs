//! Read modes, type filters, draining and lane threads.

use std::{
    sync::{Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

use streamlane::{config::StartFrom, testing::PrivateServer, *};

use crate::support::*;

#[test]
fn drain_finishes_with_empty_or_deleted_tail() {
    let server = server();
    // An empty topic.
    let (_streams, consumer, _) = idle_consumer(&server, "empty");
    assert_prompt("draining an empty topic", || consumer.drain(WAIT_TIMEOUT)).unwrap();

    // The last entries are deleted before and during the drain.
    let streams = open(&server.url(), "deleted", 1);
    let ids = publish_to(&streams, "deleted", 0, &["0", "1", "2", "3"]);
    let delete = |id: StreamId| {
        let xdel = ["XDEL", "re:s:{deleted}:0", &id.to_string()];
        server.command(&xdel).unwrap();
    };
    delete(ids[3]);

    let entered = Seen::default();
    let (hold, held) = mpsc::channel::<()>();
    let enter = entered.clone();
    let held = Mutex::new(held);
    let consumer = streams
        .consumer("deleted")
        .name("c")
        .start_from(StartFrom::Beginning)
        .batch_size(1)
        .block_timeout(Duration::from_millis(50))
        .read_ahead(false);
    let consumer = consumer.handler(move |m| {
        enter.push(m.id());
        if m.body() == b"0" {
            let _ = held.lock().unwrap().recv();
        }
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    entered.wait_for(1);

    thread::scope(|s| {
        let drain = s.spawn(|| assert_prompt("draining", || consumer.drain(WAIT_TIMEOUT)));
        wait_until("the drain to query the last ID", || {
            let stats = server.command(&["INFO", "commandstats"]).unwrap().text();
            stats.contains("cmdstat_xrevrange")
        });
        wait_until("the drain to be waiting", || !drain.is_finished());
        delete(ids[2]);
        drop(hold);
        drain.join().unwrap().unwrap();
        assert_eq!(consumer.stop().positions, [ids[1]]);
    });
    assert_eq!(entered.all(), ids[..2]);
}

fn reads(server: &PrivateServer) -> u64 {
    let stats = server.command(&["INFO", "commandstats"]).unwrap().text();
    let line = stats
        .lines()
        .find_map(|l| l.strip_prefix("cmdstat_xread:calls="));
    line.map_or(0, |l| l.split(',').next().unwrap().parse().unwrap())
}

#[test]
fn read_ahead_prefetches_one_batch() {
    for (topic, ahead, while_busy) in [("ahead", true, 2), ("behind", false, 1)] {
        let server = server();
        let streams = open(&server.url(), topic, 1);
        let bodies = ["0", "1", "2", "3", "4", "5", "6", "7", "8"];
        publish_to(&streams, topic, 0, &bodies);
        let entered = Seen::default();
        let seen = Seen::default();
        let (hold, held) = mpsc::channel::<()>();
        let enter = entered.clone();
        let record = seen.clone();
        let held = Mutex::new(held);
        let consumer = streams
            .consumer(topic)
            .name("c")
            .batch_size(3)
            .read_ahead(ahead);
        let consumer = consumer.batch_handler(move |batch| {
            enter.push(());
            let _ = held.lock().unwrap().recv();
            for m in batch.messages() {
                record.push(String::from_utf8_lossy(m.body()).into_owned());
            }
            batch.done_all();
            Ok(())
        });
        let mut monitor = Monitor::of(&server);
        let consumer = consumer.start().unwrap();

        entered.wait_for(1);
        let mut lane_reads = 0;
        wait_until("the expected number of reads", || {
            let reads = monitor.take_commands(&server, &["XREAD"]);
            let key = stream_key(topic, 0);
            lane_reads += reads.iter().filter(|read| read.contains(&key)).count();
            lane_reads >= while_busy
        });
        assert_eq!(lane_reads, while_busy, "{topic}");

        drop(hold);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), bodies);
    }
}

#[test]
fn poll_mode_backs_off_when_idle() {
    let server = server();
    let streams = open(&server.url(), "polls", 1);
    let seen = Seen::default();
    let cap = Duration::from_millis(200);
    let consumer = streams.consumer("polls").name("c");
    let consumer = recording(consumer.poll_interval(cap), &seen)
        .start()
        .unwrap();

    // 0, 1, 2, 4 ... 128 ms, then the cap
    wait_until("the backoff to reach its cap", || reads(&server) >= 9);
    let start = Instant::now();
    let before = reads(&server);
    wait_until("five more polls", || reads(&server) >= before + 5);
    assert!(
        start.elapsed() >= cap * 4,
        "five polls in {:?}",
        start.elapsed()
    );

    publish(&streams, "polls", 0..50);
    assert_eq!(seen.wait_for(50).len(), 50);
    let list = server.command(&["CLIENT", "LIST"]).unwrap().text();
    let lane = list
        .lines()
        .find(|l| l.contains("streams-rd:polls"))
        .unwrap();
    assert!(
        !lane.contains("flags=b"),
        "poll mode must not use LONG_BLOCK: {lane}"
    );
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn spinning_lane_delivers_and_drains() {
    let server = server();
    let streams = open(&server.url(), "spins", 1);
    let seen = Seen::default();
    let consumer = streams
        .consumer("spins")
        .name("c")
        .block_timeout(LONG_BLOCK);
    let consumer = recording(consumer.spin(Duration::from_millis(2)), &seen)
        .start()
        .unwrap();
    for n in 0..20 {
        publish(&streams, "spins", n..n + 1);
        seen.wait_for(n as usize + 1);
    }
    assert_prompt("draining", || consumer.drain(WAIT_TIMEOUT)).unwrap();
}

#[test]
fn lane_thread_is_named_and_runs_on_assigned() {
    let server = server();
    let streams = open(&server.url(), "orders-of-ours", 3);
    let begun = Seen::default();
    let seen = Seen::default();
    let name = || thread::current().name().unwrap_or_default().to_owned();
    let hook = begun.clone();
    let record = seen.clone();
    let consumer = streams
        .consumer("orders-of-ours")
        .name("c")
        .on_assigned(move |p| hook.push((p, name())))
        .handler_factory(move |p| {
            let record = record.clone();
            record.push((p, name()));
            move |_: &Message<'_>| {
                record.push((p, name()));
                Ok(())
            }
        });
    let consumer = consumer.start().unwrap();
    for p in 0..3 {
        publish_to(&streams, "orders-of-ours", p, &["x"]);
    }
    seen.wait_for(6);

    let mut begun = begun.all();
    begun.sort();
    let names: Vec<(u32, String)> = (0..3)
        .map(|p| (p, format!("lane{p}-orders-of-ours")))
        .collect();
    assert_eq!(begun, names, "the hook runs once per lane");
    assert!(
        seen.all().iter().all(|call| names.contains(call)),
        "{:?}",
        seen.all()
    );

    // Linux truncates thread names to 15 bytes.
    let lanes = || {
        thread_names()
            .iter()
            .filter(|t| t.contains("-orders-o"))
            .count()
    };

    assert!(
        thread_names().contains(&"lane2-orders-of".to_owned()),
        "{:?}",
        thread_names()
    );
    assert_eq!(lanes(), 3);
    let _ = consumer.stop();

    // The kernel still lists a thread briefly after it is joined.
    wait_until("the lane threads to exit", || lanes() == 0);
}

#[test]
fn lag_includes_a_pause_that_followed_an_empty_read() {
    let server = server();
    let topic = &*unique_topic();
    let gate = HandlerGate::default();
    let streams = open_with_fast_sampling(&server, topic, 1);
    let consumer = gate.on(streams.consumer(topic).name("c")).start().unwrap();
    publish(&streams, topic, 0..1);
    gate.release(1);
    wait_until("the message", || consumer.partitions()[0].handled == 1);

    thread::sleep(SHORT);
    consumer.pause(); // The brief read after the message is not cancelled.
    wait_until_lanes_block(&server, topic, 0);

    publish(&streams, topic, 1..2);
    thread::sleep(3 * SECOND);
    consumer.resume();
    gate.wait_for(1);
    let lag = consumer.partitions()[0].lag;
    assert!(lag > Some(2 * SECOND), "{lag:?}");
}
