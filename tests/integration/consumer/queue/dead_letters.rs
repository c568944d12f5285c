//! Queue entries that are dead-lettered: malformed, oversized or delivered too often.

use std::thread;

use streamlane::{admin::dead_letters::DeadLetterReason, config::OnError, *};

use crate::support::{queue::*, *};

#[test]
fn delivery_count_comes_from_server() {
    let server = server();
    let streams = open(&server.url(), "server-count", 1);
    publish(&streams, "server-count", 0..1);
    leave_pending(&server, "server-count", "ghost");
    set_delivery_count(&server, "server-count", "3");

    let seen = Seen::default();
    let builder = worker(&streams, "server-count")
        .on_error(OnError::Retry)
        .retries(0)
        .claim_idle(ms(100))
        .claim_interval(ms(50));
    let _consumer = builder
        .handler(recording_handler(&seen, |_| true))
        .start()
        .unwrap();
    let letter = wait_for_dead_letters(&streams, "server-count", 1).remove(0);
    assert_eq!((letter.deliveries, letter.attempts), (4, 0));
    assert_eq!(seen.all()[0].attempt, 4);
}

#[test]
fn entry_over_max_deliveries_is_dead_lettered_without_delivery() {
    let server = server();
    let streams = open(&server.url(), "over-limit", 1);
    publish(&streams, "over-limit", 0..2);
    leave_pending(&server, "over-limit", "ghost");
    let id = set_delivery_count(&server, "over-limit", "1000");
    let seen = Seen::default();
    let builder = retrying(&streams, "over-limit")
        .claim_idle(ms(100))
        .claim_interval(ms(50));
    let _consumer = builder
        .handler(recording_handler(&seen, |_| false))
        .start()
        .unwrap();

    let letter = wait_for_dead_letters(&streams, "over-limit", 1).remove(0);
    assert_eq!(letter.reason, Some(DeadLetterReason::Deliveries));
    assert_eq!(letter.last_id.to_string(), id);
    assert!(letter.deliveries >= 1000, "{letter}");
    seen.wait_for(1);
    wait_until_drained(&server, "over-limit", 1);
    assert_eq!(bodies(&seen.all()), ["1"]);
}

#[test]
fn entry_claimed_during_a_reread_keeps_its_delivery_count() {
    for (first_type, counts, delivered, dead) in [
        ("T", ["2", "1"], 1..2, Some(DeadLetterReason::Deliveries)),
        ("T", ["1", "1"], 0..2, None),
        (
            "Filtered",
            ["1", "2"],
            0..0,
            Some(DeadLetterReason::Deliveries),
        ),
    ] {
        let server = server();
        let topic = "claim-race";
        let streams = open(&server.url(), topic, 1);
        let key = stream_key(topic, 0);
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("key", first_type, "0").unwrap();
        publisher.publish("key", "T", "1").unwrap();
        let ids = orphan(&server, &key, 2);

        // The member gains the second entry before it lists its pending entries, and the first before it reads them.
        let mut steps = vec![("XREADGROUP", 3, 0), ("XPENDING", 6, 1)];
        let front = proxy::intercepting_proxy(&server, move |args, client| {
            let (_, member, entry) = steps.pop_if(|(command, member, ..)| {
                proxy::is_command(args, command)
                    && args.len() > *member
                    && args.contains(&key.clone().into_bytes())
            })?;
            let member = str::from_utf8(&args[member]).unwrap();
            let claim = [
                "XCLAIM",
                &key,
                "c",
                member,
                "0",
                &ids[entry],
                "RETRYCOUNT",
                counts[entry],
            ];
            proxy::forward(client, &claim.map(Vec::from));
            None
        });

        let seen = Seen::default();
        let builder = retrying(&open(&front.url(), topic, 1), topic).max_deliveries(2);
        let _consumer = recording(builder.filter(["T"]), &seen).start().unwrap();
        wait_until_drained(&server, topic, 1);
        assert_eq!(seen.all(), numbers(delivered));
        let letter = read_dead_letters(&streams, topic).pop();
        assert_eq!(letter.and_then(|letter| letter.reason), dead);
    }
}

#[test]
fn claimed_malformed_entry_is_dead_lettered_once() {
    let server = server();
    let streams = open(&server.url(), "claimed-junk", 1);
    publish(&streams, "claimed-junk", 0..1);
    let junk = [
        "XADD",
        &stream_key("claimed-junk", 0),
        "*",
        "timestamp",
        "not-a-number",
    ];
    let junk = run_command(&server, &junk).text();
    leave_pending(&server, "claimed-junk", "ghost");

    let seen = Seen::default();
    let _consumer = retrying(&streams, "claimed-junk")
        .claim_idle(ms(100))
        .claim_interval(ms(50))
        .handler(recording_handler(&seen, |_| false))
        .start()
        .unwrap();
    let letter = wait_for_dead_letters(&streams, "claimed-junk", 1).remove(0);
    assert_eq!(letter.reason, Some(DeadLetterReason::Malformed));
    assert_eq!(letter.last_id.to_string(), junk);
    wait_until_drained(&server, "claimed-junk", 1);

    thread::sleep(ms(400)); // Allow several claim scans.
    assert_eq!(wait_for_dead_letters(&streams, "claimed-junk", 1).len(), 1);
    assert_eq!(bodies(&seen.all()), ["0"]);
}

#[test]
fn malformed_entries_in_topic_or_retry_stream_skip_handler() {
    let server = server();
    let streams = open(&server.url(), "malformed-entry", 1);
    publish(&streams, "malformed-entry", 0..1);
    let seen = Seen::default();
    let builder = retrying(&streams, "malformed-entry");
    let handle = recording_handler(&seen, |m| m.attempt() < 4);
    let _consumer = builder.handler(handle).start().unwrap();
    let letter = wait_for_dead_letters(&streams, "malformed-entry", 1).remove(0);
    let all = dead_letter_admin(&streams, "malformed-entry");
    all.replay(&[letter.id]).unwrap();
    wait_for_dead_letters(&streams, "malformed-entry", 2);

    // A replay preserves all fields, except for the publisher's token.
    for call in seen.all() {
        assert_eq!((&*call.body, &call.fields[..]), ("0", &letter.fields[..3]));
    }
    assert_eq!(seen.len(), 6);

    for key in ["re:s:{malformed-entry}:0", "re:rt:{malformed-entry}:c"] {
        run_command(
            &server,
            &["XADD", key, "*", "\u{3}\u{1}topi", "\u{3}\u{1}ab"],
        );
        run_command(&server, &["XADD", key, "*", "b", "a body and no type"]);
    }

    let dead = wait_for_dead_letters(&streams, "malformed-entry", 6);
    let junk = dead[2..].iter();
    assert!(
        junk.clone()
            .all(|l| l.reason == Some(DeadLetterReason::Malformed)),
        "{dead:?}"
    );
    wait_until_drained(&server, "malformed-entry", 1);
    assert_eq!(seen.len(), 6);
}

/// A retry would silently drop fields, whereas a dead letter records how many were omitted.
#[test]
fn message_with_too_many_fields_is_dead_lettered_without_retry() {
    let server = server();
    let streams = open(&server.url(), "many-fields", 1);
    let calls = Seen::default();
    let handle = {
        let calls = calls.clone();
        move |_: &Message<'_>| -> HandlerResult {
            calls.push(());
            Err("no such account".into())
        }
    };

    let consumer = worker(&streams, "many-fields")
        .on_error(OnError::Retry)
        .retries(3)
        .handler(handle)
        .start()
        .unwrap();

    let mut add = vec!["XADD".to_owned(), stream_key("many-fields", 0), "*".into()];
    add.extend(["b", "x", "t", "T"].map(str::to_owned));
    add.extend((0..3500).flat_map(|n| [format!("f{n}"), n.to_string()]));
    server.command(&add).unwrap();

    let letters = || {
        streams
            .admin()
            .dead_letters("many-fields", "c")
            .page(None, 10)
            .unwrap()
            .items
    };
    wait_until("the dead letter", || letters().len() == 1);
    assert_eq!(
        (letters()[0].fields.len(), letters()[0].omitted),
        (3000, 502)
    );
    assert_eq!(calls.len(), 1);
    let _ = consumer.stop();
}

#[test]
fn forged_reference_reads_and_deletes_nothing() {
    let server = server();
    let streams = open(&server.url(), "forged-ref", 1);
    let length = "secret".len();
    let others = "re:x:{other}:0123456789abcdef0123456789abcdef";
    for key in ["victim", others] {
        run_command(&server, &["SET", key, "secret"]);
    }

    let forged = [
        "victim".to_owned(),
        others.to_owned(),
        format!("victim {length}"),
        format!("{others} {length}"),
        format!("../{{other}}:0123456789abcdef0123456789abcdef {length}"),
        "* 99999999999999999999".to_owned(),
    ];
    let publisher = streams.publisher("forged-ref").unwrap();
    for reference in &forged {
        let draft = Record::new("T", "mine")
            .header("x-payload-ref", reference)
            .header("x", reference);
        publisher.send(&draft).unwrap();
        run_command(
            &server,
            &[
                "XADD",
                &stream_key("forged-ref", 0),
                "*",
                "b",
                "",
                "t",
                "T",
                "x",
                reference,
            ],
        );
    }

    let seen = Seen::default();
    let builder = retrying(&streams, "forged-ref");
    let consumer = builder
        .handler(recording_handler(&seen, |m| m.attempt() == 1))
        .start()
        .unwrap();
    seen.wait_for(2 * forged.len());
    wait_until_drained(&server, "forged-ref", 1);

    consumer.drain(WAIT_TIMEOUT).unwrap();
    for call in seen.all() {
        assert!(call.body.is_empty() || call.body == "mine", "{call:?}");
    }

    for key in ["victim", others] {
        assert_eq!(
            run_command(&server, &["GET", key]).text(),
            "secret",
            "{key}"
        );
    }
}
