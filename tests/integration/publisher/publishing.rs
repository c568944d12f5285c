//! Publishing: wire format, validation, routing and batch results.

use std::{collections::BTreeMap, thread, time::Duration};

use streamlane::{
    config::{TopicSettings, Trim},
    testing::Reply,
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    *,
};

/// Returns the received commands, except the handshake and configuration checks. Removes their tokens.
fn commands(stub: &Stub) -> Vec<String> {
    let seen = stub.received();
    let own = |s: &&crate::support::harness::ReceivedCommand| {
        !["HELLO", "CLIENT", "PING", "CONFIG"].contains(&&*s.name()) && s.text() != "INFO"
    };
    seen.iter()
        .filter(own)
        .map(|command| command.text().split(" u ").next().unwrap().to_owned())
        .collect()
}

#[test]
fn all_message_fields_round_trip() {
    let server = server();
    let streams = open(&server.url(), "orders", 8);
    let publisher = streams.publisher("orders").unwrap();
    let body = "naïve\0日本";
    let id = publisher
        .send(
            &Record::new("OrderPlaced", body)
                .key("order-1")
                .correlation_id("c-1")
                .traceparent("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")
                .header("source", "web"),
        )
        .unwrap()
        .id;
    let seen = Seen::default();
    let handler_seen = seen.clone();

    let handle = move |m: &Message<'_>| -> HandlerResult {
        handler_seen.push((m.partition(), m.timestamp(), m.to_owned()));
        Ok(())
    };
    let _consumer = streams
        .consumer("orders")
        .name("c")
        .handler(handle)
        .start()
        .unwrap();

    let (partition, at, m) = seen.wait_for(1).remove(0);
    assert_eq!(
        (m.id, &*m.body, &*m.key),
        (id, body.as_bytes(), &b"order-1"[..])
    );
    assert_eq!(
        (&*m.message_type, &*m.correlation_id),
        (&b"OrderPlaced"[..], &b"c-1"[..])
    );
    assert!(m.traceparent.unwrap().starts_with(b"00-4bf9"));
    assert_eq!(m.headers, [((*b"source").into(), (*b"web").into())]);
    assert_eq!(at, std::time::UNIX_EPOCH + Duration::from_millis(id.ms()));

    // XXH3-64 of "order-1" is 5fc46503368e2876
    assert_eq!(u64::from(partition), 0x5fc4_6503_368e_2876 % 8);
}

#[test]
fn explicit_partition_overrides_key() {
    let server = server();
    let streams = open(&server.url(), "orders", 8);
    let publisher = streams.publisher("orders").unwrap();
    for p in 0..8 {
        publisher
            .send(&Record::new("T", "B").key("same").partition(p))
            .unwrap();
        let all = entries(&server, "orders", p);
        assert_eq!(all.len(), 1, "partition {p}");
        assert_eq!(all[0].1, ["b", "B", "t", "T", "k", "same"]);
    }

    let beyond = publisher.send(&Record::new("T", "B").partition(8));
    assert_publish_fails(beyond, ErrorKind::Argument, Outcome::NotApplied);
    let batch = [
        Record::new("T", "B").partition(99),
        Record::new("T", "B").partition(0),
    ];
    let mut results = publisher.send_batch(&batch);
    assert!(results.pop().unwrap().is_ok());

    let e = assert_publish_fails(
        results.pop().unwrap(),
        ErrorKind::Argument,
        Outcome::NotApplied,
    );
    assert!(
        e.to_string().contains("99") && e.to_string().contains('8'),
        "{e}"
    );
}

#[test]
fn invalid_message_is_rejected_before_sending() {
    let stub = Stub::start(|_, _| StubResponse::Default).unwrap();
    let settings = settings(&stub.url(), "orders", 4).max_message_bytes(10_000);
    let publisher = Streams::open(settings)
        .unwrap()
        .publisher("orders")
        .unwrap();
    let before = commands(&stub);
    let draft = || Record::new("T", "B");

    let names: Vec<_> = (0..65).map(|n| n.to_string()).collect();
    let many = names.iter().fold(draft(), |d, n| d.header(n, ""));
    let e = assert_publish_fails(
        publisher.send(&many),
        ErrorKind::Argument,
        Outcome::NotApplied,
    );
    assert!(e.to_string().contains("64"), "{e}");

    let value = "v".repeat(8192);
    let long = publisher.send(&draft().header("x", &value));
    let e = assert_publish_fails(long, ErrorKind::Argument, Outcome::NotApplied);
    assert!(e.to_string().contains("8192"), "{e}");

    let large = "x".repeat(10_000);
    for too_large in [
        publisher.publish("", "", large.clone() + "x"),
        publisher.publish(&large, "T", ""),
        publisher
            .send(&draft().correlation_id(&large))
            .map(StreamId::from),
        publisher
            .send(&draft().traceparent(&large))
            .map(StreamId::from),
    ] {
        let e = assert_publish_fails(too_large, ErrorKind::TooLarge, Outcome::NotApplied);
        assert!(
            e.to_string().contains("max_message_bytes") && !e.is_retryable(),
            "{e}"
        );
    }

    assert_eq!(
        commands(&stub),
        before,
        "invalid messages must not reach the server"
    );
}

#[test]
fn topic_creation_and_publish_match_redis_events_commands() {
    let server = server();
    let mut client = server.client().unwrap();
    let stub = Stub::start(move |args, _| {
        client.send(args).unwrap();
        StubResponse::Reply(client.receive().unwrap())
    })
    .unwrap();

    let topic = TopicSettings::default().partitions(4).trim(Trim::None);
    let settings = Settings::default().url(stub.url()).with_topic("t1", topic);
    let publisher = Streams::open(settings).unwrap().publisher("t1").unwrap();
    for n in 0..3 {
        let body = format!("body-{n}");
        let key = format!("key-{n}");
        let draft = Record::new("T", &body).key(&key).correlation_id("c1");
        publisher
            .send(&draft.header("source", "web").header("k", "v"))
            .unwrap();
    }

    // The delay scheduler polls in the background, and read-only scripts measure the topic.
    let foreground = || {
        let mut all = commands(&stub);
        all.retain(|c| !c.starts_with("SCRIPT LOAD"));
        all.retain(|c| c != "EXISTS re:dl:{t1}" && !c.contains("flags=no-writes"));
        all
    };
    let sent = foreground();
    let created = server
        .command(&["HGET", "re:m:{t1}", "createdUtc"])
        .unwrap()
        .text();
    let makes = sent.iter().find(|c| c.starts_with("XGROUP"));
    let group = makes.and_then(|c| c.split(' ').nth(3)).unwrap();
    assert!(group.starts_with("__streamlane-ensure-"), "{group}");

    let read = "HMGET re:m:{t1} partitions v partitioner coLocated".to_owned();
    let info = "INFO server stats replication".to_owned(); // In the handshake of each connection.
    let mut want = vec![info.clone(), info.clone(), read.clone()];

    // Probe for streams under other keys.
    want.extend(["EXISTS re:s:{t1}:0", "EXISTS re:s:t1:0"].map(String::from));

    // Probe for streams that outlived their metadata.
    want.extend((0..64).map(|p| format!("EXISTS re:s:{{t1}}:{p}")));
    want.extend(
        [
            "HSETNX re:m:{t1} maxHistoryBytes 67108864",
            "HSETNX re:m:{t1} maxLen 10000",
            "HSETNX re:m:{t1} trim None",
            "HSETNX re:m:{t1} whenFull Reject",
            "HSETNX re:m:{t1} partitioner xxh3",
            "HSETNX re:m:{t1} coLocated true",
            "HSETNX re:m:{t1} v 1",
            "HSETNX re:m:{t1} partitions 4",
        ]
        .map(str::to_owned),
    );

    want.push(format!("HSETNX re:m:{{t1}} createdUtc {created}"));
    want.push(read);
    want.extend((0..4).map(|p| format!("EXISTS re:s:{{t1}}:{p}")));
    want.push(format!("XGROUP DESTROY re:s:{{t1}}:0 {group}")); // Checks the permission.
    want.extend((0..4).flat_map(|p| {
        [
            format!("XGROUP CREATE re:s:{{t1}}:{p} {group} $ MKSTREAM"),
            format!("XGROUP DESTROY re:s:{{t1}}:{p} {group}"),
        ]
    }));

    want.push(
        "HMGET re:m:{t1} maxHistoryBytes maxLen trim clampReleaseThreshold retentionSeconds whenFull \
         maxBacklog maxBacklogBytes retentionVersion partitions v coLocated sourceId"
            .into(),
    );

    // The first lengths size the requests that measure the partitions.
    for _ in 0..2 {
        want.extend((0..4).map(|p| format!("XLEN re:s:{{t1}}:{p}")));
    }
    want.push("INFO memory".into());
    want.push("MEMORY USAGE re:di:{t1} SAMPLES 200".into());
    want.extend(["ZADD re:topics 0 t1".to_owned(), info]); // Not part of RedisEvents.
    want.extend([(0, 0), (1, 1), (2, 0)].map(|(n, p)| {
        format!("XADD re:s:{{t1}}:{p} * b body-{n} t T k key-{n} c c1 h 6:source3:web1:k1:v")
    }));
    assert_eq!(sent, want);

    let [date, rest] = created.split('.').collect::<Vec<_>>()[..] else {
        panic!("{created}");
    };
    assert!(
        date.len() == 19 && rest.len() == 13 && rest.ends_with("+00:00"),
        "{created}"
    );

    let record = server.command(&["HGETALL", "re:m:{t1}"]).unwrap();
    assert_eq!(record.items().len(), 18);
    let groups = server.command(&["XINFO", "GROUPS", "re:s:{t1}:0"]).unwrap();
    assert_eq!(groups.items().len(), 0, "the temporary group is destroyed");

    // A second publisher does not recreate the topic.
    Streams::connect(stub.url())
        .unwrap()
        .publisher("t1")
        .unwrap()
        .publish("key-0", "T", "")
        .unwrap();

    let repeated = foreground().split_off(want.len());
    let reads = repeated.iter().filter(|c| !c.starts_with("XADD"));
    let harmless = [
        "HMGET",
        "EXISTS",
        "XLEN",
        "MEMORY USAGE",
        "INFO",
        "ZADD re:topics ",
    ];
    assert!(
        reads
            .clone()
            .all(|c| harmless.iter().any(|h| c.starts_with(h))),
        "{repeated:?}"
    );
    assert!(reads.count() == 20, "{repeated:?}");
}

#[test]
fn xadd_uses_recorded_trim_mode() {
    for (trim, words) in [
        (Trim::Approx, "MAXLEN ~ 1234567 "),
        (Trim::Exact, "MAXLEN 1234567 "),
        (Trim::None, ""),
    ] {
        let value = move |field: &Vec<u8>| match &field[..] {
            b"partitions" | b"v" => Reply::bulk("1"),
            b"partitioner" => Reply::bulk("xxh3"),
            b"maxLen" => Reply::bulk("1234567"),
            b"trim" => Reply::bulk(format!("{trim:?}")),
            _ => Reply::Nil,
        };
        let stub = Stub::start(move |args, _| match &args[0][..] {
            b"HMGET" => StubResponse::Reply(Reply::Array(args[2..].iter().map(value).collect())),
            b"EXISTS" => StubResponse::Reply(Reply::Int((args.len() == 2).into())),
            b"XLEN" => StubResponse::Reply(Reply::Int(0)),
            b"XADD" => StubResponse::Reply(Reply::bulk("1-0")),
            _ => StubResponse::Default,
        })
        .unwrap();

        let settings = Settings::default().url(stub.url());
        let publisher = Streams::open(settings)
            .unwrap()
            .publisher("orders")
            .unwrap();
        let draft = Record::new("OrderPlaced", "{}")
            .key("order-1")
            .correlation_id("c1");
        assert_eq!(
            publisher.send(&draft.header("source", "web")).unwrap().id,
            StreamId::new(1, 0)
        );

        publisher.publish("", "", "").unwrap();
        let sent = commands(&stub);
        let head = format!("XADD re:s:{{orders}}:0 {words}*");
        let full = format!("{head} b {{}} t OrderPlaced k order-1 c c1 h 6:source3:web");
        assert_eq!(sent[sent.len() - 2..], [full, format!("{head} b  t  k ")]);
    }
}

#[test]
fn each_message_of_a_batch_has_its_own_result() {
    let mut n = 0;
    let stub = xadd_stub(move |_| {
        n += 1;
        StubResponse::Reply(match n {
            4 | 5 => Reply::Error("OOM command not allowed when used memory > 'maxmemory'".into()),
            n => Reply::bulk(format!("{n}-0")),
        })
    });
    let settings = settings(&stub.url(), "orders", 1).max_message_bytes(100);
    let publisher = Streams::open(settings)
        .unwrap()
        .publisher("orders")
        .unwrap();

    let large = "x".repeat(101);
    let bodies = ["a", "b", &large, "c", "d", "e"];
    let results = publisher.send_batch(&bodies.map(|b| Record::new("T", b)));
    assert_eq!(results.len(), 6);

    for (result, id) in [(&results[0], 1), (&results[1], 2), (&results[3], 3)] {
        assert_eq!(result.as_ref().unwrap().id, StreamId::new(id, 0));
    }

    let mut results = results.into_iter();
    assert_publish_fails(
        results.nth(2).unwrap(),
        ErrorKind::TooLarge,
        Outcome::NotApplied,
    );

    for result in results.skip(1) {
        let e = assert_publish_fails(result, ErrorKind::Server, Outcome::NotApplied);
        assert_eq!(e.server_error_kind(), Some(ServerErrorKind::OutOfMemory));
        assert_eq!(e.key(), Some("re:s:{orders}:0"));
        assert_eq!(e.endpoint(), Some(&*stub.addr().to_string()));
    }

    assert_eq!(stub.count("XADD"), 5);
    let after = publisher.send_batch(&[Record::new("T", "after")]);
    assert!(after.iter().all(Result::is_ok));
    assert_eq!(
        xadd_connections(&stub).len(),
        1,
        "the connection is reused after an error reply"
    );

    let sent_before = commands(&stub);
    assert!(publisher.send_batch(&[]).is_empty());
    assert_eq!(commands(&stub), sent_before, "an empty batch sends nothing");
}

#[test]
fn large_batch_has_one_chunk_in_flight() {
    let server = server();
    let relay = testing::Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "orders", 2 * SECOND);
    let publisher = streams.publisher("orders").unwrap().dedicated();
    publisher.publish("", "T", "B").unwrap();
    relay.fault(testing::Direction::Replies, testing::Fault::Swallow);
    let many = vec![Record::new("T", "B"); 2000];
    let results = publisher.send_batch(&many);
    assert_eq!(results.len(), 2000);

    let unknown = results.iter().take_while(|r| {
        r.as_ref()
            .is_err_and(|e| e.outcome() == Outcome::Unknown && e.kind() == ErrorKind::Timeout)
    });
    let sent = unknown.count();
    assert!((1..1000).contains(&sent), "{sent} in flight");

    for result in &results[sent..] {
        assert_eq!(result.as_ref().unwrap_err().outcome(), Outcome::NotApplied);
    }
    assert_eq!(
        usize::try_from(stream_len(&server, "orders", 0)),
        Ok(1 + sent)
    );
}

#[test]
fn large_batch_is_stored_in_order() {
    let server = server();
    let publisher = open(&server.url(), "many", 1).publisher("many").unwrap();
    let bodies: Vec<_> = (0..3000)
        .map(|n| format!("{n:04} {}", "x".repeat(1000)))
        .collect();
    let batch: Vec<_> = bodies
        .iter()
        .map(|b| Record::new("T", b).key("k"))
        .collect();
    let ids: Vec<_> = publisher
        .send_batch(&batch)
        .into_iter()
        .map(|ack| ack.unwrap().id)
        .collect();
    let stored = entries(&server, "many", 0);
    assert_eq!(stored.len(), 3000);

    for ((id, body), (stored_id, fields)) in ids.iter().zip(&bodies).zip(&stored) {
        assert!(
            id.to_string() == *stored_id && fields[1] == *body,
            "{id} {stored_id}"
        );
    }
}

#[test]
fn shared_publisher_keeps_key_order_across_threads() {
    let server = server();
    let publisher = open(&server.url(), "shared", 4)
        .publisher("shared")
        .unwrap();
    let threads: Vec<_> = (0..8)
        .map(|t| {
            let publisher = publisher.clone();
            thread::spawn(move || {
                let publish = |n: u32| {
                    publisher
                        .publish(format!("k{t}"), "T", format!("{t} {n}"))
                        .unwrap()
                };
                (0..150).map(publish).collect::<Vec<_>>()
            })
        })
        .collect();
    let mut returned = BTreeMap::new();
    for (t, thread) in threads.into_iter().enumerate() {
        let ids = thread.join().unwrap();
        assert!(ids.is_sorted_by(|a, b| a < b), "thread {t}");
        let bodies = ids
            .iter()
            .enumerate()
            .map(|(n, id)| (format!("{t} {n}"), id.to_string()));
        returned.extend(bodies);
    }

    let stored = (0..4).flat_map(|p| entries(&server, "shared", p));
    let stored: BTreeMap<_, _> = stored.map(|(id, f)| (f[1].clone(), id)).collect();
    assert_eq!(stored.len(), 8 * 150);
    assert_eq!(stored, returned, "each caller gets its own message's ID");
}

#[test]
fn publish_uses_one_command_per_message() {
    const N: u32 = 1000;

    let server = server();
    let streams = open(&server.url(), "one-command", 4);
    publish(&streams, "one-command", 0..1);
    let all = || -> u64 {
        let stats = run_command(&server, &["INFO", "commandstats"]).text();
        let calls = stats.split(":calls=").skip(1);
        calls
            .map(|rest| rest.split(',').next().unwrap().parse::<u64>().unwrap())
            .sum()
    };

    let all_before = all();
    let xadds_before = call_count(&server, "xadd");
    publish(&streams, "one-command", 0..N);

    let all_after = all();
    let xadds_after = call_count(&server, "xadd");
    assert_eq!(xadds_after - xadds_before, u64::from(N));
    let others = all_after - all_before - u64::from(N);
    assert!(others < u64::from(N) / 4, "{others} in the background");
}
