//! Paginated inspection of entries, pending entries and consumer groups.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use streamlane::{
    admin::entries::StoredEntry,
    config::{Delivery, OnError},
    consumer::LaneId,
    testing::PrivateServer,
    *,
};

use crate::support::*;

fn id(n: u64) -> StreamId {
    StreamId::new(PAST_MS + n, 0)
}

/// Makes `n` entries pending for `member` with a plain `XREADGROUP`.
fn deliver_to(server: &PrivateServer, key: &str, group: &str, member: &str, n: u64) {
    let n = n.to_string();
    server
        .command(&[
            "XREADGROUP",
            "GROUP",
            group,
            member,
            "COUNT",
            &n,
            "STREAMS",
            key,
            ">",
        ])
        .unwrap();
}

#[test]
fn entries_are_paginated_in_both_directions() {
    let server = server();
    let admin = admin_with_topic(&server, "paged", 2);
    add_many(&server, "re:s:{paged}:1", 0..250);
    for newest_first in [false, true] {
        let mut entries = admin.entries("paged", 1);
        if newest_first {
            entries = entries.newest_first();
        }

        let mut seen = Vec::new();
        let mut from = None;
        let mut pages = 0;
        loop {
            let page = entries.page(from, 60).unwrap();
            assert!(page.items.len() <= 60);
            seen.extend(page.items.iter().map(StoredEntry::id));
            pages += 1;
            from = page.next;
            if from.is_none() {
                break;
            }
        }

        let mut expected: Vec<_> = (0..250).map(id).collect();
        if newest_first {
            expected.reverse();
        }
        assert_eq!((seen, pages), (expected, 5));

        let some = entries.since(id(10)).until(id(19));
        let page = some.page(None, 4).unwrap();
        let ids: Vec<_> = page.items.iter().map(StoredEntry::id).collect();
        let (expected, next) = if newest_first {
            ([19, 18, 17, 16], id(15))
        } else {
            ([10, 11, 12, 13], id(14))
        };
        assert_eq!(ids, expected.map(id));
        let rest = some.page(page.next, 100).unwrap();
        assert_eq!(rest.items.len(), 6);

        if !newest_first {
            assert_eq!(rest.items[0].id(), next);
        }
        assert_eq!(rest.next, None);
    }

    let none = admin.entries("paged", 0).page(None, 10).unwrap();
    assert_eq!((none.items.len(), none.next), (0, None));
    let e = admin.entries("paged", 2).page(None, 1).unwrap_err();
    assert!(e.to_string().contains("partition 2 does not exist"), "{e}");
    let e = admin.entries("paged-never", 0).page(None, 1).unwrap_err();
    assert!(e.to_string().contains("does not exist"), "{e}");
}

#[test]
fn entry_lookup_and_recent_entries_across_partitions() {
    let server = server();
    let streams = open(&server.url(), "lookup", 3);
    let publisher = streams.publisher("lookup").unwrap();
    let stored = publisher
        .send(
            &Record::new("OrderPlaced", "{}")
                .key("k-1")
                .header("source", "web")
                .partition(2),
        )
        .unwrap()
        .id;
    let admin = streams.admin();
    let entry = admin.entry("lookup", 2, stored).unwrap().unwrap();
    assert_eq!((entry.id(), entry.partition()), (stored, 2));
    assert_eq!(entry.message_type(), "OrderPlaced");
    assert_eq!(entry.key(), "k-1");
    assert_eq!(entry.headers().get("source"), Ok(Some(&b"web"[..])));
    assert_eq!(
        entry.json::<serde_json::Value>().unwrap(),
        serde_json::json!({})
    );
    assert_eq!((entry.body(), entry.malformed()), (&b"{}"[..], None));
    assert!(entry.correlation_id().is_empty() && entry.traceparent().is_none());

    let lines = entry.to_string();
    for line in [
        "type      OrderPlaced",
        "key       k-1",
        "headers   1  source=web",
        "body      2 bytes",
        "          {}",
    ] {
        assert!(lines.lines().any(|l| l == line), "{line} in\n{lines}");
    }
    assert_eq!(admin.entry("lookup", 2, stored.next()).unwrap(), None);
    assert_eq!(admin.entry("lookup", 1, stored).unwrap(), None);

    // Spread future IDs over the partitions.
    let far = stored.ms() + 1_000_000;
    for n in 0..90 {
        let key = format!("re:s:{{lookup}}:{}", n % 3);
        let id = format!("{}-0", far + n);
        server.command(&["XADD", &key, &id, "b", ""]).unwrap();
    }

    let recent = admin.recent("lookup", 40).unwrap();
    let ids: Vec<_> = recent.iter().map(|e| e.id().ms() - far).collect();
    assert_eq!(ids, (50..90).rev().collect::<Vec<_>>());
    assert!(
        recent
            .iter()
            .all(|e| u64::from(e.partition()) == (e.id().ms() - far) % 3)
    );
    assert!(recent[0].to_string().contains("malformed:"));
    assert_eq!(admin.recent("lookup", 1000).unwrap().len(), 91);
}

#[test]
fn page_size_is_limited_by_bytes() {
    let server = server();
    let streams = open(&server.url(), "bulky", 1);
    let publisher = streams.publisher("bulky").unwrap();
    for n in 0..30_u8 {
        publisher.publish("k", "T", vec![n; 1 << 20]).unwrap();
    }

    let entries = streams.admin().entries("bulky", 0);
    let mut n = 0;
    let mut from = None;
    loop {
        let page = entries.page(from, 1000).unwrap();
        let bytes: usize = page.items.iter().map(|e| e.body().len()).sum();
        assert!(bytes <= 33 << 20, "{bytes}");
        n += page.items.len();
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    assert_eq!(n, 30);
}

#[test]
fn pending_entries_are_filtered_by_partition_member_and_idle_time() {
    let server = server();
    let admin = admin_with_topic(&server, "stuck", 2);
    let key = |p: u32| format!("re:s:{{stuck}}:{p}");
    let none = admin.pending("stuck", "g");
    assert_eq!(none.page(None, 10).unwrap().items, []);
    assert_eq!(none.count().unwrap(), 0);

    for p in 0..2 {
        add_many(&server, &key(p), 0..1300);
        server
            .command(&["XGROUP", "CREATE", &key(p), "g", "0"])
            .unwrap();
    }

    deliver_to(&server, &key(0), "g", "a", 700);
    deliver_to(&server, &key(0), "g", "b", 500);
    deliver_to(&server, &key(1), "g", "b", 100);

    // Give one entry a high idle time and delivery count.
    let old = (PAST_MS + 3).to_string() + "-0";
    server
        .command(&[
            "XCLAIM",
            &key(0),
            "g",
            "a",
            "0",
            &old,
            "IDLE",
            "3600000",
            "RETRYCOUNT",
            "9",
        ])
        .unwrap();

    let all = admin.pending("stuck", "g");
    let mut seen = Vec::new();
    let mut from = None;
    loop {
        let page = all.page(from, 450).unwrap();
        assert!(page.items.len() == 450 || page.next.is_none());
        seen.extend(page.items.into_iter().map(|m| (m.partition, m.id)));
        from = page.next;
        if from.is_none() {
            break;
        }
    }

    let first = (0..1200).map(|n| (LaneId::Partition(0), id(n)));
    let expected: Vec<_> = first
        .chain((0..100).map(|n| (LaneId::Partition(1), id(n))))
        .collect();
    assert_eq!(seen, expected);
    assert_eq!(all.count().unwrap(), 1300);

    let of_b = all.clone().member("b");
    let page = of_b.page(None, 10_000).unwrap();
    assert_eq!(page.items.len(), 600);
    assert!(page.items.iter().all(|m| m.member == "b"));
    let there = of_b.partition(1);
    assert_eq!(there.page(None, 10_000).unwrap().items.len(), 100);
    assert_eq!(there.count().unwrap(), 100);

    let idle = all.clone().min_idle(Duration::from_mins(30));
    let page = idle.page(None, 10).unwrap();
    assert_eq!((page.items.len(), page.next), (1, None));
    let m = &page.items[0];
    assert_eq!((m.id, m.deliveries, &*m.member), (id(3), 9, "a"));
    assert!(m.idle >= Duration::from_hours(1));
    let e = all.partition(7).page(None, 1).unwrap_err();
    assert!(e.to_string().contains("partition 7 does not exist"), "{e}");

    let progress = admin.progress("stuck", "g").unwrap();
    assert_eq!((progress.partitions.len(), progress.pending()), (2, 1300));
    let p = &progress.partitions[0];
    assert_eq!((p.position, p.oldest), (Some(id(1199)), Some(id(0))));
    assert_eq!((p.lag, p.pending), (Some(100), Some(1200)));
    assert_eq!(progress.partitions[1].lag, Some(1200));

    // The lag in XINFO GROUPS is unreliable after XDEL.
    let ids: Vec<_> = (1250..1300).map(|n| id(n).to_string()).collect();
    let key = key(0);
    let mut delete = vec!["XDEL", &key];
    delete.extend(ids.iter().map(String::as_str));
    server.command(&delete).unwrap();
    let progress = admin.progress("stuck", "g").unwrap();
    assert_eq!(progress.partitions[0].lag, Some(50));
}

#[test]
fn group_inspection_includes_retries() {
    let server = server();
    let streams = open_as_pod(&server, "retrying", 1, "svc-0");
    let entered = Seen::default();
    let seen = Seen::default();
    let enter = entered.clone();
    let leave = seen.clone();
    let gate = Arc::new(AtomicBool::new(false));
    let open = Arc::clone(&gate);

    let consumer = streams
        .consumer("retrying")
        .name("c")
        .delivery(Delivery::WorkQueue)
        .block_timeout(Duration::from_millis(100))
        .on_error(OnError::Retry)
        .retries(3)
        .retry_backoff(Duration::from_millis(50))
        .retry_backoff_max(Duration::from_millis(50))
        .handler(move |m: &Message<'_>| -> HandlerResult {
            enter.push(m.attempt());
            match (m.body(), m.attempt()) {
                (b"0", 1) => Err("again")?,
                (b"1", 1) => Err("in an hour").or_retry_after(Duration::from_hours(1))?,
                (b"0", _) => {
                    while !open.load(Relaxed) {
                        thread::sleep(Duration::from_millis(5));
                    }
                }
                _ => {}
            }

            leave.push(());
            Ok(())
        })
        .start()
        .unwrap();

    publish(&streams, "retrying", 0..2);
    entered.wait_for(3);

    let admin = streams.admin();
    wait_until("the second retry to be scheduled", || {
        let group = admin.progress("retrying", "c").unwrap();
        group.scheduled_retries > 0
    });
    let page = admin.pending("retrying", "c").page(None, 10).unwrap();
    let partitions: BTreeSet<_> = page.items.iter().map(|m| m.partition).collect();
    assert!(partitions.contains(&LaneId::Retry), "{page:?}");
    assert!(page.items.iter().all(|m| m.member.starts_with("svc-0#")));

    let progress = admin.progress("retrying", "c").unwrap();
    let retries = admin.pending("retrying", "c").partition(LaneId::Retry);
    assert_eq!(retries.count().unwrap(), 1);
    assert_eq!((progress.scheduled_retries, progress.dead_letters), (1, 0));

    gate.store(true, Relaxed);
    seen.wait_for(1);
    let _ = consumer.stop();
}

#[test]
fn group_lag_is_counted_after_trim_or_delete() {
    let server = server();
    let admin = admin_with_topic(&server, "behind", 1);
    let key = "re:s:{behind}:0";
    add_many(&server, key, 0..20_000);
    server
        .command(&["XGROUP", "CREATE", key, "g", "0"])
        .unwrap();

    // Counting has a time limit, after which it returns a lower bound.
    let read_lag = || {
        let started = std::time::Instant::now();
        let p = admin.progress("behind", "g").unwrap().partitions.remove(0);
        assert!(p.lag.is_none() || p.lag_above.is_none());
        let is_complete = p.lag.is_some() || p.lag_above == Some(10_000);
        assert!(is_complete || started.elapsed() >= ms(500), "{p:?}");
        (p.lag, p.lag_above)
    };
    let assert_lag = |entries: u64| {
        wait_until("the lag to be counted", || match read_lag() {
            (Some(lag), _) => {
                assert_eq!(lag, entries);
                true
            }
            (None, above) => {
                assert!(above < Some(entries));
                false
            }
        });
    };

    let trim = |from: u64| {
        let minid = ["XTRIM", key, "MINID", &id(from).to_string()];
        assert_ne!(server.command(&minid).unwrap().int(), Some(0));
    };

    deliver_to(&server, key, "g", "m", 500);
    assert_lag(19_500);
    trim(100);

    // Counting stops at 10,000 entries, or earlier at the time limit.
    let lag = read_lag();
    assert!(matches!(lag, (None, Some(1..=10_000))), "{lag:?}");

    let before = call_count(&server, "eval");
    read_lag();
    let reads = call_count(&server, "eval") - before;
    assert!(
        reads <= 130,
        "pages should hold about 80 entries: {reads} reads"
    );

    // Trim past the last delivered ID, then delete some later entries.
    trim(18_500);
    assert_lag(1_500);

    deliver_to(&server, key, "g", "m", 1000);
    assert_lag(500);
    for n in [19_700, 19_701, 19_999] {
        let hole = id(n).to_string();
        let deleted = server.command(&["XDEL", key, &hole]).unwrap();
        assert_eq!(deleted.int(), Some(1));
    }

    assert_lag(497);
    let from = format!("({}", id(19_499));
    let rest = server.command(&["XRANGE", key, &from, "+"]).unwrap();
    assert_eq!(rest.items().len(), 497, "the lag should match XRANGE");

    deliver_to(&server, key, "g", "m", 10_000);
    assert_lag(0);
}

#[test]
fn progress_is_available_without_xrange_permission() {
    let server = server();
    let streams = open(&server.url(), "no-range", 1);
    publish(&streams, "no-range", 0..1);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("no-range").name("c"), &seen);
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    let waits = publish_to(&streams, "no-range", 0, &["1", "2"])[0];
    let rules = "ACL SETUSER far on >p ~* &* +@all -xrange";
    let rules: Vec<_> = rules.split(' ').collect();
    server.command(&rules).unwrap();
    let url = server.tcp_url().replacen("redis://", "redis://far:p@", 1);
    let all = [streams, Streams::connect(url).unwrap()];
    let results = all.map(|streams| {
        let progress = streams.admin().progress("no-range", "c").unwrap();
        let p = &progress.partitions[0];
        (p.lag, p.oldest)
    });
    assert_eq!(results, [(Some(2), Some(waits)), (Some(2), None)]);
}
