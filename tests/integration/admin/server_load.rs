//! Admin operations use bounded commands, and reading changes nothing.

use streamlane::{
    admin::reset::ResetTo,
    config::{OnError, StartFrom, Trim},
    testing::Reply,
    *,
};

use crate::support::*;

#[test]
fn admin_operations_do_not_scan_keyspace() {
    let server = server();
    let streams = open(&server.url(), "no-key-scan", 2);
    for n in 0..50 {
        run_command(
            &server,
            &[
                "XADD",
                &format!("re:d:{{decoy-{n}}}:c"),
                "*",
                "no",
                "letter",
            ],
        );

        run_command(
            &server,
            &["SET", &format!("re:s:{{no-key-scan}}:{n}x"), "decoy"],
        );
    }

    publish(&streams, "no-key-scan", 0..3);
    let consumer = worker(&streams, "no-key-scan")
        .on_error(OnError::Retry)
        .retries(0);
    let consumer = consumer.handler(|_| Err("never")?).start().unwrap();
    let dead = wait_for_dead_letters(&streams, "no-key-scan", 3);
    let _ = consumer.stop();
    run_command(&server, &["CONFIG", "RESETSTAT"]);

    let admin = streams.admin();
    let all = dead_letter_admin(&streams, "no-key-scan");
    all.replay(&[dead[0].id]).unwrap();
    let replayed = all.clone().to_all_consumers().replay_all(1000).unwrap();
    assert_eq!((replayed.replayed, replayed.already_replayed), (2, 1));
    assert_eq!(all.delete_all().unwrap(), 3);

    admin.ownership("no-key-scan", "c").unwrap();
    admin
        .reset("no-key-scan", "d", ResetTo::Start)
        .create()
        .preview()
        .unwrap();
    for command in ["keys", "scan"] {
        assert_eq!(call_count(&server, command), 0, "{command}");
    }

    assert!(
        call_count(&server, "xrange") > 0,
        "command statistics should be recorded"
    );
}

#[test]
fn trim_and_delete_use_bounded_reads() {
    let server = server();
    let layout = crate::support::retention::dropping()
        .partitions(1)
        .max_len(5)
        .trim(Trim::Exact);
    let settings = settings(&server.url(), "bounded-reads", 1).with_topic("bounded-reads", layout);
    let streams = Streams::open(settings).unwrap();
    publish(&streams, "bounded-reads", 0..100);
    assert_eq!(stream_len(&server, "bounded-reads", 0), 5);

    for command in ["xrange", "xrevrange", "xread"] {
        assert_eq!(call_count(&server, command), 0, "{command}");
    }

    let consumer = worker(&streams, "bounded-reads")
        .start_from(StartFrom::Beginning)
        .on_error(OnError::Retry)
        .retries(0);
    let consumer = consumer.handler(|_| Err("never")?).start().unwrap();
    wait_for_dead_letters(&streams, "bounded-reads", 5);

    let _ = consumer.stop();
    let copy = "
        local letter = redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)[1][2]
        for _ = 1, 1200 do redis.call('XADD', KEYS[1], '*', unpack(letter)) end";
    run_command(&server, &["EVAL", copy, "1", "re:d:{bounded-reads}:c"]);
    run_command(&server, &["CONFIG", "SET", "slowlog-max-len", "100000"]);
    run_command(&server, &["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    assert_eq!(
        dead_letter_admin(&streams, "bounded-reads")
            .message_type("T")
            .count()
            .unwrap(),
        1205
    );
    assert_eq!(
        dead_letter_admin(&streams, "bounded-reads")
            .delete_all()
            .unwrap(),
        1205
    );

    let log = run_command(&server, &["SLOWLOG", "GET", "-1"]);
    let ranges = log.items().iter().filter_map(|entry| {
        let args: Vec<String> = entry.items()[3].items().iter().map(Reply::text).collect();
        let at = args.iter().position(|a| a == "COUNT");
        // Background threads can send ZRANGE at any time.
        match &*args[0] {
            "XRANGE" | "XREVRANGE" => Some(args[at.unwrap() + 1].parse::<u32>().unwrap()),
            _ => None,
        }
    });
    let ranges: Vec<u32> = ranges.collect();
    assert!(ranges.len() > 4, "{ranges:?}");
    assert!(ranges.iter().all(|count| *count <= 500), "{ranges:?}");
}

#[test]
fn reading_dead_letters_does_not_modify_them() {
    let server = server();
    let streams = open(&server.url(), "peek-dlq", 1);
    publish(&streams, "peek-dlq", 0..3);
    let consumer = worker(&streams, "peek-dlq")
        .on_error(OnError::Retry)
        .retries(0)
        .handler(|_| Err("never")?);
    let consumer = consumer.start().unwrap();
    let first = wait_for_dead_letters(&streams, "peek-dlq", 3);
    let _ = consumer.stop();
    let stored = || run_command(&server, &["XINFO", "STREAM", "re:d:{peek-dlq}:c", "FULL"]);
    let before = stored();

    let all = dead_letter_admin(&streams, "peek-dlq");
    for _ in 0..3 {
        assert_eq!(all.page(None, 100).unwrap().items, first);
        assert_eq!(all.page(Some(first[1].id), 1).unwrap().items, first[1..2]);
        assert_eq!(all.get(first[2].id).unwrap().as_ref(), Some(&first[2]));
    }

    // This also holds if one of them is corrupt.
    run_command(&server, &["XADD", "re:d:{peek-dlq}:c", "*", "no", "letter"]);
    let before_junk = stored();
    all.page(None, 100).unwrap_err();
    assert_eq!(all.page(None, 3).unwrap_err().kind(), ErrorKind::Protocol);
    assert_eq!(stored(), before_junk);
    assert_ne!(before, before_junk);
}
