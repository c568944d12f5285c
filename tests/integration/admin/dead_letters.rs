//! Listing, deleting and replaying dead letters.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::dead_letters::{DeadLetter, DeadLetterReason, DeadLetters},
    config::{OnError, TopicSettings},
    consumer::ConsumerBuilder,
    testing::PrivateServer,
    *,
};

use crate::support::*;

/// Publishes `n` messages to two partitions and dead-letters the odd ones.
fn with_dead_letters(topic: &str, n: u32) -> (PrivateServer, Streams) {
    let server = server();
    let streams = open(&server.url(), topic, 2);
    let publisher = streams.publisher(topic).unwrap();
    for i in 0..n {
        let of_type = if i % 3 == 0 { "Third" } else { "Other" };
        let key = format!("k{i}");
        let body = i.to_string();
        let record = Record::new(of_type, &body).key(&key);
        let record = record.header("n", "1").partition(i / 2 % 2);
        publisher.send(&record).unwrap();
    }

    consume(&streams, topic);
    assert_eq!(read_dead_letters(&streams, topic).len(), n as usize / 2);
    (server, streams)
}

/// Drains the topic, dead-lettering odd numbers.
fn consume(streams: &Streams, topic: &str) {
    let consumer = streams.consumer(topic).name("c").handler(|m| {
        let n: u32 = body_text(m).parse()?;
        if n % 4 == 1 {
            return Err("one").or_dead_letter();
        }
        if n % 2 == 1 {
            Err("odd")?;
        }
        Ok(())
    });
    let consumer = dead_lettering(consumer);
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
}

fn dead_lettering(builder: ConsumerBuilder) -> ConsumerBuilder {
    builder
        .on_error(OnError::DeadLetter)
        .retries(1)
        .retry_backoff(Duration::ZERO)
        .retry_backoff_max(Duration::ZERO)
}

fn bodies(letters: &[DeadLetter]) -> Vec<u32> {
    let body = |l: &DeadLetter| String::from_utf8_lossy(l.body().unwrap()).parse().unwrap();
    let mut bodies: Vec<u32> = letters.iter().map(body).collect();
    bodies.sort_unstable();
    bodies
}

/// Collects all pages.
fn by_pages(letters: &DeadLetters, page_size: usize) -> Vec<DeadLetter> {
    let mut all = Vec::new();
    let mut from = None;
    loop {
        let page = letters.page(from, page_size).unwrap();
        assert!(page.items.len() <= page_size);
        all.extend(page.items);
        from = page.next;
        if from.is_none() {
            return all;
        }
    }
}

#[test]
fn dead_letters_are_paginated_and_filtered() {
    let (server, streams) = with_dead_letters("lists", 400);
    let all = streams.admin().dead_letters("lists", "c");
    let odd: Vec<u32> = (0..400).filter(|n| n % 2 == 1).collect();
    for page_size in [1, 7, 100, 200, 1000] {
        let listed = by_pages(&all, page_size);
        assert!(listed.is_sorted_by_key(|l| l.id), "the oldest first");
        assert_eq!(bodies(&listed), odd);
    }
    assert_eq!(all.count().unwrap(), 200);

    let odd_where = |wanted: fn(u32) -> bool| -> Vec<u32> {
        odd.iter().copied().filter(|n| wanted(*n)).collect()
    };
    let third = all.clone().message_type("Third");

    let handler = all.clone().reason(DeadLetterReason::Handler);
    let second = all.clone().partition(1);
    let both = third.clone().partition(1).reason(DeadLetterReason::Retries);
    for (some, expected) in [
        (third, odd_where(|n| n % 3 == 0)),
        (handler, odd_where(|n| n % 4 == 1)),
        (second, odd_where(|n| n / 2 % 2 == 1)),
        (
            both,
            odd_where(|n| n % 3 == 0 && n / 2 % 2 == 1 && n % 4 == 3),
        ),
        (all.clone().message_type("Nobody's"), Vec::new()),
    ] {
        assert_eq!(bodies(&by_pages(&some, 13)), expected);
        assert_eq!(some.count().unwrap(), expected.len() as u64);
    }

    let listed = by_pages(&all, 1000);
    let middle = &listed[100];
    let at = middle.id.timestamp();
    let since = by_pages(&all.clone().since(at), 1000);
    let until = by_pages(&all.clone().until(at), 1000);
    let same = listed
        .iter()
        .filter(|l| l.id.ms() == middle.id.ms())
        .count();
    assert_eq!(since.len() + until.len(), 200 + same);
    assert!(since.iter().all(|l| l.id.ms() >= middle.id.ms()) && since.contains(middle));
    assert!(until.iter().all(|l| l.id.ms() <= middle.id.ms()) && until.contains(middle));
    let shown = all.clone().partition(9).get(middle.id).unwrap();
    assert_eq!(shown.as_ref(), Some(middle), "show ignores filters");
    assert_eq!(all.get(StreamId::new(1, 1)).unwrap(), None);

    let line = middle.to_string();
    for part in [
        middle.id.to_string(),
        middle.last_id.to_string(),
        "Other".into(),
        "lists[".into(),
    ] {
        assert!(
            line.contains(&part) || middle.message_type() != Some(b"Other"),
            "{line}"
        );
    }

    let none = streams.admin().dead_letters("lists", "nobody");
    assert_eq!((none.count().unwrap(), by_pages(&none, 10).len()), (0, 0));
    let stats = server.command(&["INFO", "commandstats"]).unwrap().text();
    assert!(
        !stats.contains("cmdstat_keys:") && !stats.contains("cmdstat_scan:"),
        "{stats}"
    );
}

#[test]
fn dead_letters_are_deleted_by_id_or_filter() {
    let (server, streams) = with_dead_letters("deletes", 100);
    let all = streams.admin().dead_letters("deletes", "c");
    let listed = read_dead_letters(&streams, "deletes");
    let two = [listed[0].id, listed[7].id];
    assert_eq!(all.delete(&two).unwrap(), 2);
    assert_eq!(all.delete(&two).unwrap(), 0);
    assert_eq!(all.get(two[0]).unwrap(), None);

    let handler = all.clone().reason(DeadLetterReason::Handler);
    let n = handler.count().unwrap();
    assert_eq!(handler.delete_all().unwrap(), n);
    assert_eq!(
        (handler.count().unwrap(), all.count().unwrap()),
        (0, 48 - n)
    );

    all.clone().to_all_consumers().replay_all(1000).unwrap();
    assert_eq!(all.delete_all().unwrap(), 48 - n);
    assert_eq!((all.count().unwrap(), all.delete_all().unwrap()), (0, 0));

    // One metadata field per partition remains.
    let meta_fields = server.command(&["HLEN", "re:d:{deletes}:c:meta"]).unwrap();
    assert_eq!(meta_fields.int(), Some(2));
    assert!(all.page(None, 10).unwrap().items.is_empty());
}

#[test]
fn replay_keeps_partition_and_original_id() {
    let (_server, streams) = with_dead_letters("again-comes", 4);
    let all = streams.admin().dead_letters("again-comes", "c");
    let before = read_dead_letters(&streams, "again-comes");
    assert_eq!(bodies(&before), [1, 3]);
    let letter = &before[0];
    let to_all = all.clone().to_all_consumers();
    assert_eq!(to_all.replay(&[letter.id]).unwrap().replayed, 1);

    let new = all.get(letter.id).unwrap().unwrap().replayed.unwrap();
    assert_eq!(to_all.replay(&[letter.id]).unwrap().already_replayed, 1);
    assert_eq!(all.clone().unreplayed().count().unwrap(), 1);
    assert_eq!(
        all.replay(&[StreamId::new(1, 1)]).unwrap().not_found,
        [StreamId::new(1, 1)]
    );

    let seen = Seen::default();
    let calls = seen.clone();
    let consumer = streams
        .consumer("again-comes")
        .name("other")
        .handler(move |m| {
            calls.push(m.to_owned());
            Ok(())
        });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    let copies: Vec<_> = seen
        .all()
        .into_iter()
        .filter(|m| *m.body == *letter.body().unwrap())
        .collect();
    let [first, second] = &copies[..] else {
        panic!("{copies:?}");
    };

    assert_eq!((first.id, second.id), (letter.last_id, new));
    assert_eq!(
        (second.partition, &second.key),
        (letter.partition, &first.key)
    );
    assert_eq!(second.message_type, first.message_type);
    let headers: BTreeMap<_, _> = second.headers.iter().cloned().collect();
    let id = letter.first_id.to_string();
    assert_eq!(*headers[&b"streamlane-first-id"[..]], *id.as_bytes());
    assert_eq!(*headers[&b"n"[..]], *b"1");
    assert_eq!(headers.len(), 2);

    // The original ID survives repeated failures and replays.
    for n in 2..4 {
        consume(&streams, "again-comes");
        let now = read_dead_letters(&streams, "again-comes");
        let matching: Vec<_> = now.iter().filter(|l| l.body() == letter.body()).collect();
        assert_eq!(matching.len(), n);

        let last = matching.last().unwrap();
        assert!(matching.iter().all(|l| l.first_id == letter.first_id));
        assert!(last.last_id > letter.last_id && last.replayed.is_none());
        assert_eq!(
            all.clone()
                .to_all_consumers()
                .replay(&[last.id])
                .unwrap()
                .replayed,
            1
        );
    }
}

#[test]
fn concurrent_replays_publish_once() {
    let (server, streams) = with_dead_letters("races", 200);
    let all = streams.admin().dead_letters("races", "c");
    let length = |p: u32| {
        let key = format!("re:s:{{races}}:{p}");
        server.command(&["XLEN", &key]).unwrap().int().unwrap()
    };
    assert_eq!(length(0) + length(1), 200);

    let done: Vec<_> = thread::scope(|scope| {
        let run = || all.clone().to_all_consumers().replay_all(100_000).unwrap();
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(run)).collect();
        threads.into_iter().map(|t| t.join().unwrap()).collect()
    });
    assert_eq!(
        done.iter().map(|d| d.replayed).sum::<u64>(),
        100,
        "{done:?}"
    );
    assert!(
        done.iter().all(|d| d.replayed + d.already_replayed == 100),
        "{done:?}"
    );
    assert_eq!(length(0) + length(1), 300);
    let again = all.clone().to_all_consumers().replay_all(100_000).unwrap();
    assert_eq!((again.replayed, again.already_replayed), (0, 100));
}

#[test]
fn replay_respects_rate_and_filter() {
    let (_server, streams) = with_dead_letters("rates", 40);
    let all = streams.admin().dead_letters("rates", "c");
    let begun = Instant::now();
    let second = all.clone().partition(1);
    let done = second.clone().to_all_consumers().replay_all(20).unwrap();
    assert_eq!(
        (done.replayed, done.already_replayed, done.malformed),
        (10, 0, 0)
    );
    assert!(
        begun.elapsed() >= Duration::from_millis(450),
        "9 pauses of 50 ms"
    );

    let unreplayed = by_pages(&all.clone().unreplayed(), 100);
    assert!(unreplayed.len() == 10 && unreplayed.iter().all(|l| l.partition == 0));
    let e = all.clone().to_all_consumers().replay_all(0).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument);
}

#[test]
fn invalid_replays_are_rejected() {
    let server = server();
    let streams = open(&server.url(), "cannot", 1);
    drop(streams.publisher("cannot").unwrap());
    server
        .command(&["XADD", "re:s:{cannot}:0", "*", "t", "no body"])
        .unwrap();
    publish(&streams, "cannot", 1..2);
    consume(&streams, "cannot");

    let all = streams.admin().dead_letters("cannot", "c");
    let listed = read_dead_letters(&streams, "cannot");
    assert_eq!(listed[0].reason, Some(DeadLetterReason::Malformed));
    assert_eq!(
        all.clone()
            .to_all_consumers()
            .replay(&[listed[0].id])
            .unwrap()
            .malformed,
        1
    );

    // The target stream is missing.
    server
        .command(&["RENAME", "re:s:{cannot}:0", "away"])
        .unwrap();
    let e = all
        .clone()
        .to_all_consumers()
        .replay(&[listed[1].id])
        .unwrap_err();
    assert!(e.to_string().contains("re:s:{cannot}:0"), "{e}");
    assert_eq!(all.clone().unreplayed().count().unwrap(), 2);

    server
        .command(&["RENAME", "away", "re:s:{cannot}:0"])
        .unwrap();
    let done = all.clone().to_all_consumers().replay_all(1000).unwrap();
    assert_eq!((done.replayed, done.malformed), (1, 1));

    // An entry that is not a valid dead letter.
    server
        .command(&["XADD", "re:d:{cannot}:x", "*", "b", "body"])
        .unwrap();
    let e = streams
        .admin()
        .dead_letters("cannot", "x")
        .page(None, 1)
        .unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Protocol, "{e}");
}

#[test]
fn dead_letter_keys_follow_prefix_and_topic_hash_tag() {
    let server = server();
    let spread = TopicSettings::default()
        .partitions(2)
        .co_locate_partitions(false);
    let settings = Settings::default().url(server.url());
    let settings = settings.key_prefix("x:").with_topic("mine", spread);
    let streams = Streams::open(settings).unwrap();
    publish_to(&streams, "mine", 1, &["1"]);
    consume(&streams, "mine");

    let letters = read_dead_letters(&streams, "mine");
    assert_eq!((letters.len(), letters[0].partition), (1, 1));
    let length = |key: &str| server.command(&["XLEN", key]).unwrap().int();
    assert_eq!(length("x:d:{mine}:c"), Some(1));

    // A replay also uses the prefix.
    let topic = TopicSettings::default().partitions(1);
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.key_prefix("x:").with_topic("ours", topic)).unwrap();
    publish_to(&streams, "ours", 0, &["1"]);
    consume(&streams, "ours");

    let done = streams
        .admin()
        .dead_letters("ours", "c")
        .to_all_consumers()
        .replay_all(10);
    assert_eq!(done.unwrap().replayed, 1);
    assert_eq!(length("x:s:{ours}:0"), Some(2));
}

#[test]
fn mistaken_replay_to_a_partition_that_no_longer_exists_is_refused() {
    let (server, streams) = with_dead_letters("t", 4);
    drop(streams);
    let admin = connect_admin(&server);
    admin
        .delete("t")
        .discard()
        .repeat()
        .force()
        .apply()
        .unwrap();
    consume(&open(&server.url(), "t", 1), "t");

    let letters = || admin.dead_letters("t", "c");
    let id = letters().partition(1).page(None, 1).unwrap().items[0].id;
    for letters in [letters(), letters().to_all_consumers()] {
        for result in [letters.replay(&[id]), letters.partition(1).replay_all(100)] {
            let e = result.unwrap_err();
            assert_eq!(e.kind(), ErrorKind::NotFound, "{e}");
            assert!(e.to_string().contains("partition 1"), "{e}");
        }
    }

    assert_eq!(letters().unreplayed().count().unwrap(), 2);
    assert_eq!(letters().partition(0).replay_all(100).unwrap().replayed, 1);
}
