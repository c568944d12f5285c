//! Retries preserve message content, and corrupt retry items do not block other messages.

use std::{collections::BTreeMap, thread, time::Instant};

use streamlane::{
    admin::dead_letters::{DeadLetter, DeadLetterReason},
    config::OnError,
    publisher::DeliveryTime,
    testing::{PrivateServer, Reply},
    *,
};

use crate::support::{queue::*, *};

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

/// An owned copy of a delivered message.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Delivered {
    fields: Fields,
    key: Vec<u8>,
    body: Vec<u8>,
    message_type: Vec<u8>,
    headers: Fields,
    partition: u32,
}

impl Delivered {
    fn of(m: &Message<'_>) -> Self {
        let own = |(n, v): (&[u8], &[u8])| (n.to_vec(), v.to_vec());
        Self {
            fields: m.fields().map(own).collect(),
            key: m.key().as_bytes().to_vec(),
            body: m.body().to_vec(),
            message_type: m.message_type().as_bytes().to_vec(),
            headers: m
                .headers()
                .iter()
                .map(|pair| pair.unwrap())
                .map(own)
                .collect(),
            partition: m.partition(),
        }
    }
}

fn fields_of(entry: &Reply) -> Fields {
    let bytes = |r: &Reply| match r {
        Reply::Bulk(bytes) => bytes.clone(),
        other => other.text().into_bytes(),
    };
    let pairs = entry.items()[1].items().chunks(2);
    pairs.map(|p| (bytes(&p[0]), bytes(&p[1]))).collect()
}

fn add(server: &PrivateServer, key: &str, fields: &[&[u8]]) {
    let mut add: Vec<&[u8]> = vec![b"XADD", key.as_bytes(), b"*"];
    add.extend(fields);
    server.command(&add).unwrap();
}

/// Includes reserved field names and the difference between absent and empty fields.
#[test]
fn every_byte_of_a_message_survives_retries_dead_letters_and_replays() {
    let server = server();
    let topic = "same-bytes";
    let key = stream_key(topic, 1);
    let streams = open(&server.url(), topic, 2);
    let all: Vec<u8> = (0..=255).collect();
    let draft = Record::new("T", &all)
        .key(b"k\0\r\n\xff")
        .header("name", b"\0value\xff")
        .header("empty", "")
        .correlation_id("corr")
        .partition(1);

    // The outbox adds no token, which a replay would remove.
    let outbox = streams.outbox(topic).unwrap();
    let _ = outbox.transaction().send(&draft).commit().unwrap();
    add(&server, &key, &[b"b", b"", b"t", b"T", b"k", b""]);
    add(&server, &key, &[b"b", b"", b"t", b"T"]);

    // A missing body is malformed, unlike an empty one.
    add(&server, &key, &[b"t", b"T", b"k", b"no body"]);
    add(
        &server,
        &key,
        &[
            b"x", b"y", b"b", b"1", b"t", b"T", b"b", b"2", b"!", b"9", b"!first", b"0-0", b"", b"",
        ],
    );

    let entries = server.command(&["XRANGE", &key, "-", "+"]).unwrap();
    let mut published: BTreeMap<StreamId, Fields> = entries
        .items()
        .iter()
        .map(|e| (e.items()[0].text().parse().unwrap(), fields_of(e)))
        .collect();
    assert_eq!(published.len(), 5);

    let seen = Seen::default();
    let given = seen.clone();
    let builder = member(&streams, topic)
        .on_error(OnError::Retry)
        .retries(2)
        .retry_backoff(SHORT)
        .retry_backoff_max(SHORT);
    let consumer = builder.handler(move |m: &Message<'_>| {
        given.push((m.id(), Delivered::of(m)));
        Err("no such account".into())
    });
    let _consumer = consumer.start().unwrap();
    wait_until("dead letters", || {
        read_dead_letters(&streams, topic).len() == published.len()
    });

    let first = read_dead_letters(&streams, topic);
    let admin = streams.admin().dead_letters(topic, "c");
    let done = admin.replay_all(1000).unwrap();
    assert_eq!((done.replayed, done.malformed), (4, 1));
    wait_until("the dead letters of the replayed messages", || {
        read_dead_letters(&streams, topic).len() == 5 + 4
    });
    assert_drained(&server, topic, 2);

    for letter in read_dead_letters(&streams, topic) {
        assert_eq!(letter.fields, published[&letter.first_id], "{letter}");
        assert_eq!((letter.partition, letter.omitted), (1, 0));
    }

    let letter_of = |id: &StreamId| first.iter().find(|l| l.first_id == *id).unwrap();
    let keys: Vec<_> = published
        .keys()
        .map(|id| letter_of(id).key().map(<[u8]>::to_vec))
        .collect();
    assert_eq!(
        keys[1..3],
        [Some(vec![]), None],
        "an empty key differs from a missing one"
    );

    let malformed = |l: &&DeadLetter| l.reason == Some(DeadLetterReason::Malformed);
    let malformed: Vec<_> = first.iter().filter(malformed).collect();
    assert_eq!(malformed.len(), 1);
    assert_eq!(
        (malformed[0].body(), malformed[0].key()),
        (None, Some(&b"no body"[..]))
    );
    published.remove(&malformed[0].first_id);

    let mut by_id: BTreeMap<StreamId, Vec<Delivered>> = BTreeMap::new();
    for (id, given) in seen.all() {
        by_id.entry(id).or_default().push(given);
    }
    assert_eq!(
        by_id.keys().collect::<Vec<_>>(),
        published.keys().collect::<Vec<_>>()
    );

    for (id, times) in by_id {
        assert_eq!(
            times.len(),
            6,
            "{id}: three attempts before the replay and three after"
        );
        assert!(times.iter().all(|t| *t == times[0]), "{id}: {times:#?}");
        assert_eq!(times[0].fields, published[&id]);
        assert_eq!(times[0].partition, 1);
    }
}

/// Covers both the delay queue and the retry stream.
#[test]
fn corrupt_retry_items_do_not_block_other_messages() {
    let server = server();
    let topic = "broken-items";
    let streams = open(&server.url(), topic, 2);
    let seen = Seen::default();
    let all = seen.clone();
    let builder = member(&streams, topic)
        .on_error(OnError::Retry)
        .retries(2)
        .retry_backoff(SHORT)
        .retry_backoff_max(SHORT);
    let consumer = builder.handler(move |m: &Message<'_>| {
        all.push(body_text(m));
        if body_text(m).starts_with("later") && m.attempt() == 1 {
            Err("not yet")?;
        }
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    wait_until_running(&consumer);

    let [bucket, items, retries] = ["r", "ri", "rt"].map(|kind| format!("re:{kind}:{{{topic}}}:c"));
    for n in 0..50 {
        let item = format!("0-{n}-1-0");
        server.command(&["HSET", &items, &item, "garbage"]).unwrap();
        server.command(&["ZADD", &bucket, "1", &item]).unwrap();
    }

    // A due item without a payload.
    server.command(&["ZADD", &bucket, "2", "0-0-2-0"]).unwrap();
    add(&server, &retries, &[b"!", b"4000000000"]);
    add(&server, &retries, &[b"!", b"6", b"!partition", b"x"]);
    let begun = Instant::now();

    for p in 0..2 {
        publish_to(
            &streams,
            topic,
            p,
            &[&format!("new {p}"), &format!("later {p}")],
        );
    }

    let received =
        |body: &str, times: usize| seen.all().iter().filter(|b| *b == body).count() == times;
    wait_until("all valid messages", || {
        (0..2).all(|p| received(&format!("new {p}"), 1) && received(&format!("later {p}"), 2))
    });
    assert!(begun.elapsed() < RECLAIM_LIMIT, "{:?}", begun.elapsed());
    assert_drained(&server, topic, 2);

    let broken = read_dead_letters(&streams, topic);
    let malformed = broken
        .iter()
        .filter(|l| l.reason == Some(DeadLetterReason::Malformed));
    assert!(
        malformed.count() >= 50,
        "corrupt items should be dead-lettered: {}",
        broken.len()
    );
    wait_until_running(&consumer);
}

#[test]
fn binary_fields_survive_delay_and_retry_queues() {
    let server = server();
    let streams = open(&server.url(), "binary-fields", 1);
    let all: Vec<u8> = (0..=255).collect();
    let seen = Seen::default();
    let builder = retrying(&streams, "binary-fields");
    let handle = recording_handler(&seen, |m| m.attempt() < 3);
    let _consumer = builder.handler(handle).start().unwrap();
    let publisher = streams.publisher("binary-fields").unwrap();

    let draft = || {
        let draft = Record::new(&all, &all).key(&all);
        draft.header("h", &all).correlation_id(&all)
    };
    publisher.send(&draft()).unwrap();
    publisher
        .schedule(&draft(), DeliveryTime::After(TICK))
        .unwrap();

    let calls = seen.wait_for(6);
    for call in &calls {
        assert_eq!(call.fields, calls[0].fields);
        for name in ["b", "t", "k"] {
            let found = call.fields.iter().find(|(n, _)| n == name.as_bytes());
            assert_eq!(found.unwrap().1, all, "{name}");
        }
    }
    wait_until_drained(&server, "binary-fields", 1);

    thread::sleep(TICK);
    assert_eq!(seen.len(), 6);
}

#[test]
fn retry_and_replay_keep_id_and_timestamp() {
    let server = server();
    let streams = open(&server.url(), "same-identity", 1);
    let times = Seen::default();
    let recorded = times.clone();
    let builder = retrying(&streams, "same-identity");
    let _consumer = builder
        .handler(move |m| {
            recorded.push((m.id(), m.timestamp()));
            Err("never")?
        })
        .start()
        .unwrap();

    let id = publish_to(&streams, "same-identity", 0, &["body"])[0];
    let letter = wait_for_dead_letters(&streams, "same-identity", 1).remove(0);
    assert_eq!(
        (letter.first_id, letter.last_failure > letter.first_failure),
        (id, true)
    );

    let all = dead_letter_admin(&streams, "same-identity");
    all.replay(&[letter.id]).unwrap();
    assert_eq!(
        wait_for_dead_letters(&streams, "same-identity", 2)[1].first_id,
        id
    );
    assert_eq!(times.all(), vec![(id, id.timestamp()); 6]);
}

#[test]
fn retry_adds_bounded_size_overhead() {
    let server = server();
    let streams = open(&server.url(), "retry-overhead", 1);
    let body = "x".repeat(200_000);
    let seen = Seen::default();
    let gate = Switch::default();
    let held = gate.clone();
    let builder = retrying(&streams, "retry-overhead");
    let handle = recording_handler(&seen, move |m| {
        if m.attempt() == 2 {
            testing::eventually(WAIT_TIMEOUT, || held.is_on());
        }
        m.attempt() < 3
    });
    let _consumer = builder.handler(handle).start().unwrap();
    publish_to(&streams, "retry-overhead", 0, &[&body]);
    seen.wait_for(2);

    let size = |key: &str| -> usize {
        let entries = run_command(&server, &["XRANGE", key, "-", "+"]);
        let fields = entries.items()[0].items()[1].items();
        fields.iter().map(|f| f.text().len()).sum()
    };
    let published = size(&stream_key("retry-overhead", 0));
    let again = size("re:rt:{retry-overhead}:c");
    gate.turn_on();

    let calls = seen.wait_for(3);
    assert!(calls.iter().all(|call| call.body == body), "byte for byte");
    assert!(again <= published + 200, "{published}, then {again}");
    wait_until_drained(&server, "retry-overhead", 1);
}

#[test]
fn empty_and_absent_key_stay_distinct() {
    let server = server();
    let streams = open(&server.url(), "empty-key", 1);
    let seen = Seen::default();
    let fixed = Switch::default();
    let is_fixed = fixed.clone();
    let builder = worker(&streams, "empty-key")
        .on_error(OnError::Retry)
        .retries(1)
        .retry_backoff(TICK)
        .retry_backoff_max(TICK);
    let handle = recording_handler(&seen, move |_| !is_fixed.is_on());
    let _consumer = builder.handler(handle).start().unwrap();
    let publisher = streams.publisher("empty-key").unwrap();

    // This library always writes the key field; other publishers may omit it.
    publisher.send(&Record::new("T", "empty")).unwrap();
    let later = Record::new("T", "empty").key("");
    publisher
        .schedule(&later, DeliveryTime::After(TICK))
        .unwrap();

    for _ in 0..2 {
        run_command(
            &server,
            &[
                "XADD",
                &stream_key("empty-key", 0),
                "*",
                "b",
                "none",
                "t",
                "T",
            ],
        );
    }

    let dead = wait_for_dead_letters(&streams, "empty-key", 4);
    fixed.turn_on();
    for letter in &dead {
        let key = (letter.body() == Some(b"empty")).then_some(&b""[..]);
        assert_eq!(letter.key(), key, "{letter}");
        dead_letter_admin(&streams, "empty-key")
            .replay(&[letter.id])
            .unwrap();
    }

    let calls = seen.wait_for(12);
    for call in &calls {
        let key = call.fields.iter().find(|(name, _)| name == b"k");
        let wanted = (call.body == "empty").then(|| (b"k".to_vec(), Vec::new()));
        assert_eq!(key.cloned(), wanted, "{call:?}");
    }
    assert_eq!(calls.iter().filter(|call| call.body == "empty").count(), 6);
}

#[test]
fn empty_and_absent_body_stay_distinct() {
    let server = server();
    let streams = open(&server.url(), "empty-body", 1);
    let seen = Seen::default();
    let builder = retrying(&streams, "empty-body");
    let _consumer = builder
        .handler(recording_handler(&seen, |m| m.attempt() < 3))
        .start()
        .unwrap();
    let publisher = streams.publisher("empty-body").unwrap();
    publisher.send(&Record::new("T", "")).unwrap();
    publisher
        .schedule(&Record::new("T", ""), DeliveryTime::After(ms(10)))
        .unwrap();
    let calls = seen.wait_for(6);
    wait_until_drained(&server, "empty-body", 1);

    for call in &calls {
        let body: Vec<_> = call
            .fields
            .iter()
            .filter(|(name, _)| name == b"b")
            .collect();
        assert_eq!(body, [&(b"b".to_vec(), Vec::new())], "{call:?}");
        assert!(call.body.is_empty());
    }

    // A missing body is malformed and must not turn into an empty one.
    run_command(
        &server,
        &["XADD", &stream_key("empty-body", 0), "*", "t", "T"],
    );

    let letter = wait_for_dead_letters(&streams, "empty-body", 1).remove(0);
    assert_eq!(
        (letter.body(), letter.message_type()),
        (None, Some(&b"T"[..]))
    );
    assert_eq!(seen.len(), 6);
}

/// Characters that would break naive escaping.
const CONTROL: &str = "\n\t\r\0\x01\x1f\"'\\{}[]:,\u{7f}\u{2028}";

#[test]
fn headers_survive_retry_dead_letter_and_replay() {
    let server = server();
    let streams = open(&server.url(), "control-chars", 1);
    let seen = Seen::default();
    let fixed = Switch::default();
    let is_fixed = fixed.clone();
    let consumer = worker(&streams, "control-chars")
        .on_error(OnError::Retry)
        .retries(1)
        .retry_backoff(TICK)
        .retry_backoff_max(TICK);
    let _consumer = consumer
        .handler(recording_handler(&seen, move |m| {
            assert_eq!(m.headers().get(CONTROL).unwrap(), Some(CONTROL.as_bytes()));
            !is_fixed.is_on()
        }))
        .start()
        .unwrap();

    let publisher = streams.publisher("control-chars").unwrap();
    let draft = Record::new("T", "body").key(CONTROL);
    publisher.send(&draft.header(CONTROL, CONTROL)).unwrap();
    let letter = wait_for_dead_letters(&streams, "control-chars", 1).remove(0);
    fixed.turn_on();

    let all = dead_letter_admin(&streams, "control-chars");
    all.replay(&[letter.id]).unwrap();
    let calls = seen.wait_for(3);
    let mut fields = letter.fields.clone();
    fields.retain(|(name, _)| name != b"u"); // `Call` omits the token.
    assert_eq!(fields, calls[0].fields);
    assert!(
        letter.error.contains("no such account"),
        "the handler should not have panicked: {letter}"
    );
    assert_eq!(calls[0].fields, calls[1].fields);
    assert_eq!(letter.key(), Some(CONTROL.as_bytes()));
}

#[test]
fn corrupt_retry_item_is_dead_lettered() {
    let server = server();
    let streams = open(&server.url(), "corrupt-item", 1);
    publish(&streams, "corrupt-item", 0..3);
    for (n, junk) in ["", "no item", "\u{93}\u{1}", "null", "0"]
        .iter()
        .enumerate()
    {
        let item = format!("bad-{n}");
        run_command(&server, &["HSET", "re:ri:{corrupt-item}:c", &item, junk]);
        run_command(&server, &["ZADD", "re:r:{corrupt-item}:c", "1", &item]);
    }

    run_command(
        &server,
        &[
            "ZADD",
            "re:r:{corrupt-item}:c",
            "1",
            "there is no such item",
        ],
    );

    let seen = Seen::default();
    let builder = retrying(&streams, "corrupt-item");
    let handle = recording_handler(&seen, |m| m.attempt() < 3);
    let _consumer = builder.handler(handle).start().unwrap();
    assert_eq!(seen.wait_for(9).len(), 9);
    wait_until_drained(&server, "corrupt-item", 1);

    let dead = wait_for_dead_letters(&streams, "corrupt-item", 5);
    assert!(
        dead.iter()
            .all(|l| l.reason == Some(DeadLetterReason::Malformed)),
        "{dead:?}"
    );
    assert!(!exists(&server, "re:ri:{corrupt-item}:c"));
}

#[test]
fn reserved_looking_headers_do_not_affect_retries() {
    let server = server();
    let streams = open(&server.url(), "reserved-names", 1);
    let publisher = streams.publisher("reserved-names").unwrap();
    let names = [
        "x-defer-ack",
        "x-retry-group",
        "x-max-retries",
        "retryCount",
        "!",
        "!attempts",
    ];
    for name in names {
        let draft = Record::new("T", name);
        publisher
            .send(&draft.header(name, "true").header("n", "1000000"))
            .unwrap();
        run_command(
            &server,
            &[
                "XADD",
                &stream_key("reserved-names", 0),
                "*",
                "b",
                name,
                "t",
                "T",
                name,
                "true",
            ],
        );
    }

    let seen = Seen::default();
    let builder = retrying(&streams, "reserved-names");
    let handle = recording_handler(&seen, |m| m.attempt() == 1);
    let _consumer = builder.handler(handle).start().unwrap();
    let calls = seen.wait_for(4 * names.len());
    wait_until_drained(&server, "reserved-names", 1);

    for name in names {
        let of: Vec<_> = calls.iter().filter(|call| call.body == name).collect();
        assert_eq!(of.len(), 4, "{name}: {of:?}");
        assert_eq!(
            of.iter().filter(|call| call.attempt == 2).count(),
            2,
            "{name}"
        );
    }
    assert_eq!(seen.len(), 4 * names.len());
}
