//! Typed state by key, on a server and in the test consumer.

use std::{thread, time::Duration};

use streamlane::testing::{Disposition, PrivateServer, TestConsumer, TestMessage};

use super::*;
use crate::support::case::assert_contains;

/// Runs the words of the body on the balance of the message's key, and publishes the resulting balance.
fn wallet(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    let mut account = m.key().to_string();
    for word in body_text(m).split(' ') {
        match word {
            "delete" => tx.delete(BALANCES, &account)?,
            "zero" => tx.set(BALANCES, &account, &0)?,
            "fail" => return Err("no".into()),
            "count" => {
                tx.read(&Command::new("XLEN").key(stream_key("payments", 0)))?;
            }
            "raw-read" => {
                tx.read(&Command::new("GET").key(key_of(&account)))?;
            }
            "raw-write" => tx.command(Command::new("DEL").key("other").arg(key_of(&account)))?,
            _ if let Some(other) = word.strip_prefix('@') => account = other.into(),
            cents => {
                let balance = tx.get(BALANCES, &account)?.unwrap_or(0);
                tx.set(BALANCES, &account, &(balance + cents.parse::<i64>()?))?;
            }
        }
    }

    let balance = tx.get(BALANCES, &account)?;
    Ok(tx.send("payments", &Record::json("Balance", &balance)?)?)
}

fn key_of(account: &str) -> String {
    format!("re:kv:{{balances}}:{account}")
}

fn send<'a>(bank: &Bank, messages: impl IntoIterator<Item = (&'a str, &'a str)>) {
    let record = |(key, body)| Record::new("T", body).key(key);
    let records: Vec<_> = messages.into_iter().map(record).collect();
    let ids = bank
        .streams
        .publisher("orders")
        .unwrap()
        .send_batch(&records);
    assert!(ids.iter().all(Result::is_ok));
}

fn receipts(server: &PrivateServer) -> Vec<String> {
    stored_bodies(server, "payments", 0)
}

#[test]
fn handler_sees_all_earlier_writes_except_those_of_failed_messages() {
    // The key, the body, and the receipt or a part of the error.
    let cases = [
        ("ann", "5", Ok("105")),
        ("ann", "1 1", Ok("107")),
        ("ann", "-7 @bob 7", Ok("7")),
        ("bob", "count 1", Ok("8")),
        ("ann", "-50 @bob 50 fail", Err("no")),
        ("cem", "zero fail", Err("no")),
        ("bob", "delete", Ok("null")),
        ("bob", "2", Ok("2")),
        ("dia", "zero count 3", Ok("3")),
        ("dia", "delete", Ok("null")),
        ("", "1", Err("key is empty")),
        ("ann", "1 raw-read", Err("use get, set or delete")),
        ("ann", "1 raw-write", Err("use get, set or delete")),
        ("ann", "0", Ok("100")),
    ];
    let accounts = ["ann", "bob", "cem", "dia"];
    let balances = [Some(100), Some(2), None, None];
    let expected: Vec<_> = cases
        .iter()
        .filter_map(|(_, _, result)| result.ok())
        .collect();

    let server = server();
    let bank = Bank::open(&server.url());
    run_command(&server, &["SET", &key_of("ann"), "100"]);
    run_command(&server, &["SET", &key_of("text"), "\"secret\""]);
    send(&bank, cases.map(|(key, body, _)| (key, body)));
    bank.start(wallet).drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(receipts(&server), expected);
    assert_eq!(
        read_dead_letters(&bank.streams, "orders").len(),
        cases.len() - expected.len()
    );

    let reader = bank.streams.state_reader(BALANCES);
    assert_eq!(accounts.map(|a| reader.get(a).unwrap()), balances);
    assert_eq!(command_text(&server, &["GET", &key_of("bob")]), "2");
    for e in [
        reader.get("text").unwrap_err(),
        reader.get_many(["ann", "text"]).unwrap_err(),
    ] {
        assert!(e.kind() == ErrorKind::MalformedState && !format!("{e} {e:?}").contains("secret"));
    }

    // One command reads all values, so no transaction can lie between two.
    let before = call_count(&server, "mget");
    assert_eq!(reader.get_many(accounts).unwrap(), balances);
    assert_eq!(reader.get_many(["cem"]).unwrap(), [None]);
    assert_eq!(
        reader.get_many(vec!["bob"; 10_000]).unwrap(),
        vec![Some(2); 10_000]
    );
    assert!(reader.get_many([""; 0]).unwrap().is_empty());
    for refused in [
        reader.get_many(["ann", ""]),
        reader.get_many(std::iter::repeat("ann")),
    ] {
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Argument);
    }
    assert_eq!(call_count(&server, "mget"), before + 3);

    let mut double = TestConsumer::new("orders", |b| b.transactional_handler(wallet)).unwrap();
    double.set_state(BALANCES, "ann", &100).unwrap();
    double
        .set_state(KeyedState::new("balances"), "text", &"secret")
        .unwrap();
    double.set_reply(
        &Command::new("XLEN").key(stream_key("payments", 0)),
        Reply::Int(0),
    );

    for (key, body, result) in cases {
        let report = double.deliver(&TestMessage::new(key, "T", body));
        match result {
            Ok(_) => assert_eq!(report.disposition, Disposition::Processed),
            Err(text) => assert!(report.errors[0].contains(text), "{report:?}"),
        }
    }

    let published = double.published("payments");
    let bodies: Vec<_> = published.iter().map(|m| body_text(&m.message())).collect();
    assert_eq!(bodies, expected);
    assert_eq!(
        accounts.map(|a| double.state(BALANCES, a).unwrap()),
        balances
    );

    let report = double.deliver(&TestMessage::new("text", "T", "1"));
    assert_eq!(report.disposition, Disposition::Blocked);
}

#[test]
fn undecodable_value_blocks_until_it_is_repaired_or_its_message_is_skipped() {
    let server = server();
    let bank = Bank::open(&server.url());
    for account in ["bob", "cem"] {
        run_command(&server, &["SET", &key_of(account), "{}"]);
    }
    send(
        &bank,
        [("ann", "1"), ("bob", "2"), ("cem", "3"), ("ann", "4")],
    );
    let consumer = bank.start(wallet);
    let status = wait_for_state(&consumer, 0, consumer::LaneState::Blocked);
    assert_eq!(status.reported_cause, health::Cause::Blocked);
    assert!(status.reason.contains("#[serde(default)]"), "{status:?}");
    assert_eq!(receipts(&server), ["1"]);

    let id = status.message_id.unwrap();
    bank.streams
        .admin()
        .skip("orders", "c", 0, id)
        .apply()
        .unwrap();
    run_command(&server, &["SET", &key_of("cem"), "10"]);
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(receipts(&server), ["1", "13", "5"]);
    assert_eq!(read_dead_letters(&bank.streams, "orders").len(), 1);
}

#[test]
fn batch_loads_and_writes_its_keys_once_however_they_repeat() {
    for accounts in [1, 10, 300] {
        let server = server();
        let bank = Bank::open(&server.url());
        let keys = numbers(0..accounts);
        send(
            &bank,
            keys.iter().cycle().take(300).map(|key| (&**key, "1")),
        );

        let builder = bank.builder().batch_size(100).transactional_handler(wallet);
        builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        let balance = bank.streams.state_reader(BALANCES).get("0").unwrap();
        assert_eq!(balance, Some(300 / i64::try_from(keys.len()).unwrap()));

        // A slow machine commits more than once per batch.
        let commits = call_count(&server, "mset");
        assert!((3..30).contains(&commits), "{commits}");

        // The first value is loaded alone, because its size is unknown.
        let reads = call_count(&server, "mget");
        assert!((2 * commits..=2 * commits + 1).contains(&reads), "{reads}");
    }
}

#[test]
fn change_by_another_writer_reruns_the_handler_only_if_the_value_was_read() {
    // The other writer sets the key during the first call for `ann`.
    for (key, body, expected, calls) in [
        ("ann", "1", ["51", "0"], 2),
        ("cem", "@cem 1", ["51", "0"], 2),
        ("bob", "1", ["1", "0"], 1),
        ("ann", "1 count", ["51", "0"], 2),
        ("ann", "1 fail", ["0"; 2], 2),
    ] {
        let server = server();
        let bank = Bank::open(&server.url());
        send(&bank, [("eve", "zero"), ("ann", body), ("bob", "zero")]);
        let client = parking_lot::Mutex::new(server.client().unwrap());
        let attempts = Seen::default();
        let seen = attempts.clone();
        let consumer = bank.start(move |m, tx| {
            let result = wallet(m, tx);
            if m.key() == "ann" {
                seen.push(m.attempt());
                if seen.len() == 1 {
                    client.lock().command(&["SET", &key_of(key), "50"])?;
                }
            }
            result
        });
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(receipts(&server).last_chunk().unwrap(), &expected, "{body}");
        assert_eq!(attempts.all(), vec![1; calls], "{body}");
    }
}

#[test]
fn state_name_must_be_a_valid_hash_tag() {
    for (name, is_valid) in [
        ("a:b ü|~", true),
        ("", false),
        ("a{", false),
        ("}", false),
        ("a\n", false),
    ] {
        let state = std::panic::catch_unwind(|| KeyedState::<u8>::new(name));
        assert_eq!(state.is_ok(), is_valid, "{name:?}");
    }
}

const TEXTS: KeyedState<String> = KeyedState::new("texts");

/// Stores a text of `bytes` for each key.
fn store_texts(server: &PrivateServer, keys: &[String], bytes: usize) {
    let json = format!("\"{}\"", "x".repeat(bytes));
    for key in keys {
        run_command(server, &["SET", &format!("re:kv:{{texts}}:{key}"), &json]);
    }
}

#[test]
fn large_values_are_read_about_once() {
    const LOAD_BYTES: u64 = 128 * 1024;

    // Values of medium size are loaded ahead, and read again by the commit. Each commit can leave one load unused, and
    // a busy machine commits more often. The writes exceed the size of one transaction.
    let mut excessive = Vec::new();
    for (bytes, count, body, max_percent, unused_per_commit) in [
        (40_000, 16, "write", 140, 0),
        (40_000, 16, "read", 140, 0),
        (40_000, 16, "slow", 140, 0),
        (20_000, 30, "write", 220, LOAD_BYTES),
        (30_000, 16, "slow", 220, LOAD_BYTES),
    ] {
        let server = server();
        let bank = Bank::open(&server.url());
        let keys = numbers(0..count);
        store_texts(&server, &keys, bytes);
        send(&bank, keys.iter().map(|key| (&**key, body)));
        run_command(&server, &["CONFIG", "RESETSTAT"]);

        let consumer = bank.start(|m, tx| {
            let text = tx.get(TEXTS, m.key())?.ok_or("no text")?;
            match m.body() {
                b"write" => tx.set(TEXTS, m.key(), &(text + "y"))?,
                b"slow" => thread::sleep(ms(60)),
                _ => {}
            }
            wallet(&TestMessage::new("total", "T", "1").message(), tx)
        });
        consumer.drain(TOO_LONG).unwrap();
        assert_eq!(receipts(&server).len(), keys.len());

        let total = (bytes * keys.len()) as u64;
        let sent = server_stat(&server, "total_net_output_bytes");
        let unused = call_count(&server, "exec") * unused_per_commit;
        let percent = 100 * sent.saturating_sub(unused) / total;
        if percent > max_percent {
            excessive.push(format!("{body} of {bytes} bytes: {percent} %"));
        }
    }
    assert!(excessive.is_empty(), "{excessive:?}");
}

#[test]
fn change_of_a_large_value_reruns_the_handler_whatever_follows_the_read() {
    for body in ["nothing", "commit", "new-topic", "fail"] {
        let server = server();
        let bank = Bank::open(&server.url());
        store_texts(&server, &numbers(0..2), 50_000);
        send(&bank, [("0", "nothing"), ("1", body)]);

        let client = parking_lot::Mutex::new(server.client().unwrap());
        let consumer = bank.start(move |m, tx| {
            let len = tx.get(TEXTS, m.key())?.ok_or("no text")?.len();
            match m.body() {
                b"commit" => drop(tx.read(&Command::new("XLEN").key(stream_key("payments", 0)))?),
                b"new-topic" => tx.send("audit", &Record::new("T", ""))?,
                _ => {}
            }

            if m.key() == "1" && len > 3 {
                client
                    .lock()
                    .command(&["SET", "re:kv:{texts}:1", "\"new\""])?;
                if m.body() == b"fail" {
                    return Err("too long".into());
                }
            }
            Ok(tx.send("payments", &Record::json("Length", &len)?)?)
        });
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(receipts(&server), ["50000", "3"], "{body}");
    }
}

#[test]
fn decoding_error_identifies_the_value_without_its_key() {
    let server = server();
    let bank = Bank::open(&server.url());
    run_command(&server, &["SET", &key_of("secret"), "{}"]);
    send(&bank, [("ann", "@secret 1")]);
    let _consumer = bank.start(wallet);

    let entry = bank.streams.admin().state_value("balances", "secret");
    let hash = entry.unwrap().unwrap().key_hash();
    let read = bank.streams.state_reader(BALANCES).get("secret");
    for text in [
        bank.wait_for_state(LaneState::Blocked),
        read.unwrap_err().to_string(),
    ] {
        assert_contains(
            &text,
            &[
                "{balances}",
                &hash,
                "state export",
                "state set",
                "serde(default)",
            ],
        );
        assert!(!text.contains("secret"), "{text}");
    }
}

/// Reads the balance of the message's key, and then writes it with the lifetimes that the body names.
fn renew(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    tx.get(BALANCES.ttl(HOUR), m.key())?;
    for word in body_text(m).split_whitespace() {
        match word {
            "fail" => return Err("no".into()),
            "delete" => tx.delete(BALANCES.ttl(HOUR), m.key())?,
            "permanent" => tx.set(BALANCES, m.key(), &1)?,
            hours => tx.set(BALANCES.ttl(HOUR * hours.parse::<u32>()?), m.key(), &1)?,
        }
    }
    Ok(())
}

#[test]
fn last_successful_write_sets_the_time_to_live() {
    // The key, its messages, and its remaining hours. Each value starts with two hours.
    let cases: [(&str, &[&str], Option<u64>); 7] = [
        ("read", &[""], Some(2)),
        ("renewed", &["3"], Some(3)),
        ("shortened", &["3", "4 1"], Some(1)),
        ("failed", &["3", "permanent fail"], Some(3)),
        ("limited", &["permanent", "1"], Some(1)),
        ("permanent", &["1", "permanent"], None),
        ("deleted", &["1", "delete"], Some(0)),
    ];

    let server = server();
    let bank = Bank::open(&server.url());
    let mut double = TestConsumer::new("orders", |b| b.transactional_handler(renew)).unwrap();
    for (key, bodies, _) in cases {
        run_command(&server, &["SET", &key_of(key), "1", "EX", "7200"]);
        send(&bank, bodies.iter().map(|body| (key, *body)));

        double.set_state(BALANCES.ttl(2 * HOUR), key, &1).unwrap();
        for body in bodies {
            let _ = double.deliver(&TestMessage::new(key, "T", *body));
        }
    }

    bank.start(renew).drain(WAIT_TIMEOUT).unwrap();
    for (key, _, hours) in cases {
        let seconds = command_int(&server, &["TTL", &key_of(key)]);
        let remaining = (seconds != -1).then(|| seconds.max(0).unsigned_abs().div_ceil(3600));
        assert_eq!(remaining, hours, "{key}");
    }

    for passed in 0..5 {
        for (key, _, hours) in cases {
            let exists = double.state(BALANCES, key).unwrap().is_some();
            assert_eq!(exists, hours.is_none_or(|h| h > passed), "{key} {passed}");
        }
        assert_eq!(double.advance(HOUR), []);
    }

    for invalid in [Duration::ZERO, Duration::from_micros(999), Duration::MAX] {
        assert!(std::panic::catch_unwind(|| BALANCES.ttl(invalid)).is_err());
    }
}

#[test]
fn value_that_expires_before_the_commit_reruns_the_handler() {
    for bytes in [1, 50_000] {
        let server = server();
        let bank = Bank::open(&server.url());
        store_texts(&server, &numbers(0..2), bytes);
        send(&bank, [("0", ""), ("1", "")]);

        let client = parking_lot::Mutex::new(server.client().unwrap());
        let consumer = bank.start(move |m, tx| {
            let expires = m.key() == "1";
            if expires {
                client
                    .lock()
                    .command(&["PEXPIRE", "re:kv:{texts}:1", "200"])?;
            }
            let exists = tx.get(TEXTS, m.key())?.is_some();
            if expires && exists {
                thread::sleep(ms(210));
            }
            Ok(tx.send("payments", &Record::json("Exists", &exists)?)?)
        });
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(receipts(&server), ["true", "false"]);
    }
}
