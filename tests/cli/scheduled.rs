//! `streamlane delayed` and `streamlane retries`.

use std::{sync::mpsc, time::Duration};

use streamlane::{
    Message, Record, Settings, Streams,
    config::{Delivery, OnError, TopicSettings},
    publisher::DeliveryTime,
};

use crate::support::*;

const HOUR: Duration = Duration::from_hours(1);

#[test]
fn scheduled_messages_are_listed_shown_run_and_cancelled() {
    let large = "x".repeat(2000);
    let bodies = [r#"{"n":0}"#, &large, "2", "3"];
    for (kind, names, co_located) in [
        ("delayed", "t", true),
        ("delayed", "t", false),
        ("retries", "t c", true),
    ] {
        let server = server();
        let cli = |verb: &str, rest: &str| {
            let line = format!("{kind} {verb} {names} {rest}");
            run(&server, &line.split_whitespace().collect::<Vec<_>>())
        };

        let topic = TopicSettings::default()
            .partitions(2)
            .co_locate_partitions(co_located)
            .claim_check_above(1024);
        let streams =
            Streams::open(Settings::default().url(server.url()).with_topic("t", topic)).unwrap();
        let (handled, received) = mpsc::channel();
        let queue = streams
            .consumer("t")
            .name("c")
            .delivery(Delivery::WorkQueue);
        let queue = queue
            .on_error(OnError::Retry)
            .retry_backoff(HOUR)
            .retry_backoff_max(HOUR);
        let queue = queue.handler(move |m: &Message<'_>| match (kind, m.attempt()) {
            ("retries", 1) => Err("not yet".into()),
            _ => Ok(handled.send(m.body().to_vec())?),
        });
        let _queue = queue.start().unwrap();

        let publisher = streams.publisher("t").unwrap();
        for (n, body) in (0..).zip(bodies) {
            let record = Record::new("T", body).key("k").partition(n % 2);
            if kind == "delayed" {
                publisher
                    .schedule(&record, DeliveryTime::After(HOUR * (n + 1)))
                    .unwrap();
            } else {
                publisher.send(&record).unwrap();
            }
        }

        let list = || cli("list", "--json").objects(0);
        assert!(eventually(TIMEOUT, || list().len() == bodies.len()));
        let listed = list();
        assert!(listed.is_sorted_by_key(|entry| entry["due"].as_str().unwrap().to_owned()));

        let ids: Vec<_> = (0..)
            .zip(bodies)
            .map(|(n, body)| {
                let entry = listed
                    .iter()
                    .find(|e| e["message"]["body"] == body)
                    .unwrap();
                assert!(entry["message"]["partition"] == n % 2 && entry["message"]["key"] == "k");
                assert_eq!(entry["attempts"], u32::from(kind == "retries"));
                entry["id"].as_str().unwrap()
            })
            .collect();
        assert!(cli("list", "--limit 3").stdout(0).contains("truncated"));

        let admin = streams.admin();
        let schedule = if kind == "delayed" {
            admin.delayed("t")
        } else {
            admin.retries("t", "c")
        };
        let last = schedule
            .page(schedule.page(None, 3).unwrap().next, 3)
            .unwrap();
        assert!(
            last.items.len() == 1 && listed[3]["id"] == *last.items[0].id && last.next.is_none()
        );
        assert!(cli("show", ids[0]).stdout(0).contains(bodies[0]));
        cli("show", "unknown").stderr(1);

        assert_eq!(
            cli("run", &format!("{} -y --json", ids[1])).object(0)["count"],
            1
        );
        assert_eq!(received.recv_timeout(TIMEOUT).unwrap(), large.as_bytes());
        let cancelled = cli(
            "cancel",
            &format!("{} {} -y --discard --json", ids[0], ids[1]),
        );
        assert_eq!(
            cancelled.object(1)["count"],
            1,
            "only one was still scheduled"
        );
        assert_eq!(cli("run", "--all -y --json").object(0)["count"], 2);

        let mut rest = [(); 2].map(|()| received.recv_timeout(TIMEOUT).unwrap());
        rest.sort();
        assert_eq!(rest, [b"2", b"3"]);
        // A due retry is listed until it is acknowledged.
        assert!(eventually(TIMEOUT, || list().is_empty()) && received.try_recv().is_err());
    }
}

#[test]
fn running_delayed_messages_keeps_their_order() {
    let server = server();
    let streams = seed_topic(&server, "t", 1, 0);
    let publisher = streams.publisher("t").unwrap();
    for hours in [3, 1, 4, 2] {
        let record = Record::new("T", hours.to_string()).key("k");
        let time = DeliveryTime::After(HOUR * hours);
        publisher.schedule(&record, time).unwrap();
    }

    run(&server, &["delayed", "run", "t", "--all", "-y"]).stdout(0);
    assert!(eventually(TIMEOUT, || ids(&server, "re:s:{t}:0").len() == 4));
    let bodies = run(&server, &["tail", "t", "--raw"]).stdout(0);
    assert_eq!(bodies, "1\n2\n3\n4\n");
}

#[test]
fn named_messages_are_shown_and_cancelled_by_name() {
    let server = server();
    let publisher = seed_topic(&server, "t", 2, 0).publisher("t").unwrap();
    let record = Record::new("T", "x");
    let after = |hours| DeliveryTime::After(HOUR * hours);
    publisher
        .schedule_named("expire:7", &record, after(1))
        .unwrap();
    publisher
        .schedule_named("a\x1b[2J", &record, after(2))
        .unwrap();
    publisher.schedule(&record, after(3)).unwrap();

    let listed = run(&server, &["delayed", "list", "t", "--json"]).objects(0);
    let names: Vec<_> = listed.iter().map(|entry| entry["name"].as_str()).collect();
    assert_eq!(names, [Some("expire:7"), Some("a\x1b[2J"), None]);
    let table = run(&server, &["delayed", "list", "t"]).stdout(0);
    let shown = run(&server, &["delayed", "show", "t", "a\x1b[2J"]).stdout(0);
    assert!(table.contains("expire:7") && !(table + &shown).contains('\x1b'));

    run(
        &server,
        &["delayed", "cancel", "t", "expire:7", "--discard", "-y"],
    )
    .stdout(0);
    assert!(!publisher.cancel_named("expire:7").unwrap());
}
