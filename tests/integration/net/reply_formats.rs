//! Empty, malformed and oversized replies.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc::{Receiver, Sender, channel},
    },
    time::Duration,
};

use streamlane::{
    consumer::LaneState,
    health::{Cause, Status},
    testing::{Client, PrivateServer, Reply, eventually},
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    *,
};

/// Starts a proxy. `script` receives each command and a function that forwards it, and returns
/// `None` to pass it through. `BLOCK` is removed from reads.
fn scripted_proxy(
    server: &PrivateServer,
    mut script: impl FnMut(&[Vec<u8>], &mut dyn FnMut() -> Reply) -> Option<StubResponse>
    + Send
    + 'static,
) -> Stub {
    let mut client = server.client().unwrap();
    Stub::start(move |args, _| {
        let mut forward = || forward_nonblocking(&mut client, args);
        match script(args, &mut forward) {
            Some(answer) => answer,
            None => StubResponse::Reply(forward()),
        }
    })
    .unwrap()
}

fn forward_nonblocking(client: &mut Client, args: &[Vec<u8>]) -> Reply {
    let mut args = args.to_vec();
    if let Some(at) = args.iter().position(|a| a == b"BLOCK") {
        args.drain(at..at + 2);
    }
    client.send(&args).unwrap();
    client.receive().unwrap()
}

fn is_read(args: &[Vec<u8>]) -> bool {
    args[0] == b"XREAD"
}

/// Returns the partition that an `XREAD` targets.
fn partition(args: &[Vec<u8>]) -> usize {
    let key = String::from_utf8_lossy(&args[args.len() - 2]);
    key.rsplit(':').next().unwrap().parse().unwrap()
}

/// Replies with `template`, in which `KEY` stands for the stream that an `XREAD` targets.
fn with_key(template: &str, args: &[Vec<u8>]) -> StubResponse {
    let key = Reply::bulk(&args[args.len() - 2]).to_bytes();
    let key = String::from_utf8(key).unwrap();
    StubResponse::Bytes(template.replace("KEY", &key).into_bytes())
}

fn fill(server: &PrivateServer, topic: &str, partitions: usize) {
    for p in 0..partitions {
        let key = format!("re:s:{{{topic}}}:{p}");
        for id in ["5-0", "5-1"] {
            let body = format!("{p} {id}");
            let xadd = ["XADD", &key, id, "b", &body, "t", "T", "k", "K"];
            server.command(&xadd).unwrap();
        }
    }
}

/// Returns the bodies that [`fill`] adds, sorted.
fn filled(partitions: usize) -> Vec<String> {
    let both = |p| [format!("{p} 5-0"), format!("{p} 5-1")];
    (0..partitions).flat_map(both).collect()
}

#[test]
fn immediate_empty_replies_cause_backoff_not_errors() {
    let encodings = [
        "*0\r\n",
        "*-1\r\n",
        "$-1\r\n",
        "*1\r\n*2\r\nKEY*0\r\n",
        "*1\r\n*2\r\nKEY*-1\r\n",
    ];

    let server = server();
    let full = Arc::new(AtomicBool::new(false));
    let script_full = Arc::clone(&full);
    let stub = scripted_proxy(&server, move |args, _| {
        if !is_read(args) || script_full.load(SeqCst) {
            return None;
        }
        Some(with_key(encodings[partition(args)], args))
    });
    let streams = open(&stub.url(), "empty", encodings.len() as u32);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("empty").name("c"), &seen)
        .start()
        .unwrap();

    let reads = || {
        let mut by_partition: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for s in stub.received().iter().filter(|s| is_read(&s.args)) {
            by_partition
                .entry(partition(&s.args))
                .or_default()
                .push(s.at);
        }
        by_partition
    };

    wait_until("25 reads of each partition", || {
        let reads = reads();
        reads.len() == encodings.len() && reads.values().all(|at| at.len() >= 25)
    });

    for (p, at) in reads() {
        for window in at.windows(21) {
            let took = window[20] - window[0];
            assert!(
                took >= Duration::from_secs(1),
                "{:?}: 21 reads in {took:?}",
                encodings[p]
            );
        }
    }

    for p in consumer.partitions() {
        assert_eq!(
            (p.state, p.failures, p.connects),
            (LaneState::Running, 0, 1),
            "{p}: {}",
            p.reason
        );
    }
    assert_eq!(streams.health().status, Status::Healthy);

    fill(&server, "empty", encodings.len());
    full.store(true, SeqCst);
    let seen = seen.wait_for(2 * encodings.len());
    assert_eq!(sorted(seen), filled(encodings.len()));
}

#[test]
fn lane_recovers_from_malformed_replies() {
    let wrong = [
        ("%1\r\nKEY*0\r\n", "unknown type byte"),
        ("*2\r\nKEY*0\r\n", "more than one stream"),
        (
            "*1\r\n*1\r\n*2\r\nKEY*0\r\n",
            "not a pair of key and entries",
        ),
        (
            "*1\r\n*2\r\nKEY*1\r\n*1\r\n$3\r\n1-0\r\n",
            "not a pair of id and fields",
        ),
        (
            "*1\r\n*2\r\nKEY*1\r\n*2\r\n$5\r\nabc-1\r\n*0\r\n",
            "invalid entry id",
        ),
        ("*1\r\n*2\r\nKEY*1\r\n*-1\r\n", "only nil entries"),
        (
            "*1\r\n*2\r\nKEY*1\r\n*2\r\n$3\r\n0-0\r\n*0\r\n",
            "at or before one already read",
        ),
        ("+OK\r\n", "a scalar instead of"),
        ("HTTP/1.1 400 Bad Request\r\n", "unknown type byte"),
    ];
    let n = wrong.len();
    let server = server();
    fill(&server, "wrong", n);

    let good = Arc::new(AtomicBool::new(false));
    let script_good = Arc::clone(&good);
    let stub = scripted_proxy(&server, move |args, _| {
        let corrupt = is_read(args) && !script_good.load(SeqCst);
        corrupt.then(|| with_key(wrong[partition(args)].0, args))
    });
    let streams = open(&stub.url(), "wrong", n as u32);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("wrong").name("c"), &seen)
        .start()
        .unwrap();
    wait_until("every lane to be refused", || {
        consumer
            .partitions()
            .iter()
            .all(|p| p.state == LaneState::Refused)
    });

    for (p, (_, because)) in consumer.partitions().iter().zip(wrong) {
        let key = format!("re:s:{{wrong}}:{}", p.partition);
        for part in [because, &key, &stub.addr().to_string()] {
            assert!(p.reason.contains(part), "{part:?} in {}", p.reason);
        }
        assert_eq!(p.position.id, StreamId::MIN);
    }

    let health = streams.health();
    assert_eq!(
        (health.status, health.cause),
        (Status::Unhealthy, Cause::Refused)
    );
    assert_eq!(seen.len(), 0);

    good.store(true, SeqCst);
    assert_eq!(sorted(seen.wait_for(2 * n)), filled(n));
    wait_until_running(&consumer);
    assert_eq!(streams.health().status, Status::Healthy);
}

/// Publishes and consumes through the proxy twice, restarting the consumer in between.
fn assert_round_trip(stub: &Stub) {
    let streams = open(&stub.url(), "orders", 2);
    let mut published = 0..0;
    for round in 0..2 {
        let seen = Seen::default();
        published = published.end..published.end + 20;
        publish(&streams, "orders", published.clone());
        let consumer = recording(streams.consumer("orders").name("c"), &seen)
            .start()
            .unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        let want: Vec<_> = published.clone().map(|n| n.to_string()).collect();
        assert_eq!(seen.all(), want, "round {round}");
    }
}

#[test]
fn handshake_falls_back_without_hello() {
    for refusal in [
        "ERR unknown command 'HELLO'",
        "NOPROTO unsupported protocol version",
    ] {
        let server = server();
        let stub = scripted_proxy(&server, move |args, _| {
            (args[0] == b"HELLO").then(|| StubResponse::Reply(Reply::Error(refusal.into())))
        });
        assert_round_trip(&stub);
        assert!(stub.count("HELLO") > 0);
    }
}

/// Starts a consumer whose handler sends each ID and then blocks until cancelled.
fn one_at_a_time(streams: &Streams, sender: Sender<StreamId>) -> Consumer {
    let builder = streams.consumer("ids").name("c").batch_size(1);
    let one = move |_| {
        let sender = sender.clone();
        move |m: &Message<'_>| -> HandlerResult {
            sender.send(m.id()).unwrap();
            assert!(
                eventually(WAIT_TIMEOUT, || m.is_interrupted()),
                "the handler should be cancelled"
            );
            Ok(())
        }
    };
    builder.handler_factory(one).start().unwrap()
}

#[test]
fn restart_resumes_within_same_millisecond() {
    let server = server();
    let all = ["1-0", "1-1", "1-2", "2-0", "2-18446744073709551615", "3-0"];
    for id in all {
        server
            .command(&["XADD", "re:s:{ids}:0", id, "b", "B", "t", "T"])
            .unwrap();
    }

    let mut handled = Vec::new();
    let mut stopped_ones = Vec::new();
    for _ in all {
        let streams = open(&server.url(), "ids", 1);
        let (sender, receiver): (_, Receiver<StreamId>) = channel();
        let consumer = one_at_a_time(&streams, sender);
        let id = receiver.recv_timeout(WAIT_TIMEOUT).unwrap();
        let stopped = consumer.stop();
        // A stopped handle must not block the next start.
        stopped_ones.push(consumer);
        assert!(stopped.uncommitted.is_empty() && stopped.still_running.is_empty());
        handled.push(id);
        handled.extend(receiver.try_iter());
    }

    let handled: Vec<_> = handled.iter().map(StreamId::to_string).collect();
    assert_eq!(handled, all);
    let streams = open(&server.url(), "ids", 1);
    let (sender, receiver) = channel();
    let consumer = one_at_a_time(&streams, sender);
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(receiver.try_iter().count(), 0, "no message is redelivered");
}

#[test]
fn entry_above_output_buffer_limit_is_reported_until_limit_is_raised() {
    let limited = PrivateServer::builder()
        .tcp()
        .config("client-output-buffer-limit normal 300kb 0 0")
        .start()
        .unwrap();
    let streams = open(&limited.url(), "huge", 1);
    let publisher = streams.publisher("huge").unwrap();
    publisher.publish("key", "T", vec![b'x'; 900_000]).unwrap();

    let seen = Seen::default();
    let consumer = recording(streams.consumer("huge").name("c").batch_size(2), &seen)
        .start()
        .unwrap();
    wait_until("the reason to name the limit", || {
        consumer.partitions()[0]
            .reason
            .contains("client-output-buffer-limit")
    });

    let status = &consumer.partitions()[0];
    assert_eq!(
        (status.state, status.position.id),
        (LaneState::Disconnected, StreamId::MIN)
    );
    assert!(status.reason.contains("re:s:{huge}:0"), "{}", status.reason);

    let raise = [
        "CONFIG",
        "SET",
        "client-output-buffer-limit",
        "normal 0 0 0",
    ];
    limited.command(&raise).unwrap();
    assert_eq!(seen.wait_for(1)[0].len(), 900_000);
}
