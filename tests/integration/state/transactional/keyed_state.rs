//! Typed state by key, on a server and in the test consumer.

use streamlane::testing::{Disposition, PrivateServer, TestConsumer, TestMessage};

use super::*;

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
    let e = reader.get("text").unwrap_err();
    assert!(e.kind() == ErrorKind::Malformed && !format!("{e} {e:?}").contains("secret"));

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
        assert_eq!(call_count(&server, "mget"), 2 * commits);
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
