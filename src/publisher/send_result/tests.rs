use super::*;
use crate::{config::Address, net::HistoryId};

const A: u64 = 1;
const B: u64 = 2;
const ID: StreamId = StreamId::new(7, 0);

fn server(history: u64) -> Server {
    Server {
        node: None,
        history: Some(HistoryId::Known(history)),
    }
}

/// Returns a message that was sent to partition 0 of the server with `history`, and had no reply.
fn unanswered(history: u64, token: u64) -> Doubt {
    let e = Error::new(ErrorKind::Io, "publish", "connection lost").with_outcome(Outcome::Unknown);
    let client = ClientId::with_history(server(history).history);
    Doubt::new(Stamp::with_token(0, token), e.with_details(client))
}

fn found(token: u64) -> Findings {
    Findings {
        ids: [(token, vec![ID])].into(),
        incomplete: None,
    }
}

fn trimmed() -> Findings {
    Findings {
        incomplete: Some("trimmed".into()),
        ..Findings::default()
    }
}

fn failed_wait() -> Result<()> {
    Err(Error::new(ErrorKind::NotDurable, "publish", "no replica"))
}

fn refusal() -> Error {
    Error::server("publish", b"READONLY replica")
}

fn describe(result: &SendResult) -> String {
    match result {
        SendResult::Stored(ack) => format!("stored as {}", ack.id),
        SendResult::Unsent(e, None) => format!("unsent, {:?}", e.outcome()),
        SendResult::Unsent(e, Some(_)) => format!("missed, {:?}", e.outcome()),
        SendResult::InDoubt(doubt) if doubt.ack.is_some() => "unconfirmed".into(),
        SendResult::InDoubt(_) => "in doubt".into(),
        SendResult::Undecided(_) => "undecided".into(),
    }
}

/// Returns a message whose first send to A was missed on B, and whose second had no reply.
fn resent_to_b(partition: u32) -> Doubt {
    let missed = unanswered(A, 1)
        .decide(&Evidence::new(server(B)))
        .routed
        .result;
    let second = Doubt {
        stamp: Stamp::with_token(partition, 2),
        ..unanswered(B, 2)
    };
    let mut result = SendResult::InDoubt(Box::new(second));
    result.follow(&missed, Deadline::after(Duration::from_secs(1)));
    match result {
        SendResult::InDoubt(doubt) => *doubt,
        other => panic!("{other:?}"),
    }
}

#[test]
fn evidence_decides_the_result() {
    let sent = || unanswered(A, 1);
    let acknowledged = || Doubt {
        ack: Some(PublishAck::new(ID)),
        ..sent()
    };
    let deduplicated = || Doubt {
        is_deduplicated: true,
        ..sent()
    };
    let resent = || resent_to_b(0);
    let on = |history| Evidence::new(server(history));
    let open = || Evidence {
        old: OldConnection::MayBeOpen,
        ..on(A)
    };

    // The last two columns are whether the message is counted as stored, and as a possible duplicate.
    #[rustfmt::skip]
    let table = [
        (sent(), Evidence { last: found(1), ..on(A) }, "stored as 7-0", true, false),
        (sent(), Evidence { last: found(1), wait: Some(failed_wait()), ..on(A) }, "unconfirmed", true, false),
        (sent(), Evidence { last: found(9), ..on(A) }, "unsent, NotApplied", false, false),
        (sent(), on(B), "missed, Unknown", false, false),
        (sent(), Evidence::new(Server::default()), "missed, Unknown", false, false),
        (sent(), open(), "unsent, Unknown", false, true),
        (sent(), Evidence { last: trimmed(), ..open() }, "undecided", false, false),
        (acknowledged(), Evidence { last: found(1), ..on(B) }, "stored as 7-0", false, false),
        (acknowledged(), Evidence { old: OldConnection::MayBeOpen, ..on(B) }, "missed, Unknown", false, false),
        (deduplicated(), on(A), "unsent, NotApplied", false, false),
        (deduplicated(), on(B), "unsent, Unknown", false, false),
        (deduplicated(), open(), "unsent, Unknown", false, false),
        (deduplicated(), Evidence { last: trimmed(), ..on(A) }, "unsent, Unknown", false, false),
        (resent(), Evidence { earlier: found(1), ..on(A) }, "stored as 7-0", true, false),
        (resent(), Evidence { earlier: trimmed(), ..on(A) }, "undecided", false, false),
        (resent(), Evidence { earlier: trimmed(), ..on(B) }, "missed, Unknown", false, false),
        (Doubt { may_be_stored: true, ..sent() }, on(A), "unsent, Unknown", false, false),
    ];
    for (row, (doubt, evidence, result, is_counted, may_duplicate)) in table.into_iter().enumerate()
    {
        let decision = doubt.decide(&evidence);
        let actual = (
            describe(&decision.routed.result),
            decision.found.is_some(),
            decision.may_duplicate,
        );
        assert_eq!(
            actual,
            (result.into(), is_counted, may_duplicate),
            "row {row}"
        );
    }
}

#[test]
fn miss_holds_until_the_server_changes() {
    let other_node = Server {
        node: Some(Address::Unix("other".into())),
        history: None,
    };
    for (next, expected) in [
        (server(B), "missed, Unknown"),
        (Server::default(), "missed, Unknown"),
        (server(A), "in doubt"),
        (other_node, "in doubt"),
    ] {
        let missed = unanswered(A, 1).decide(&Evidence::new(server(B))).routed;
        let mut refused = RoutedResult::unsent(3, refusal());
        refused
            .result
            .follow(&missed.result, Deadline::after(Duration::from_secs(1)));

        refused.follow_server(|_| next.clone());
        assert_eq!(describe(&refused.result), expected, "{next:?}");
        assert_eq!(
            refused.partition,
            if expected == "in doubt" { 0 } else { 3 }
        );
    }
}

#[test]
fn message_that_is_found_by_its_first_token_keeps_the_second_until_it_is_confirmed() {
    let evidence = Evidence {
        earlier: found(1),
        wait: Some(failed_wait()),
        ..Evidence::new(server(A))
    };
    let routed = resent_to_b(3).decide(&evidence).routed;
    let SendResult::InDoubt(doubt) = routed.result else {
        panic!("{routed:?}")
    };
    assert_eq!(routed.partition, 0);
    assert_eq!(doubt.earlier_sends(&server(B)).len(), 1);

    let evidence = Evidence {
        earlier: found(2),
        ..Evidence::new(server(B))
    };
    let routed = doubt.decide(&evidence).routed;
    assert_eq!(
        (routed.partition, &*describe(&routed.result)),
        (3, "stored as 7-0")
    );
}

#[test]
fn later_failure_is_not_applied_only_if_the_earlier_one_is() {
    for outcome in [Outcome::NotApplied, Outcome::Unknown] {
        let earlier = unanswered(A, 1).error.with_outcome(outcome);
        let merged = merge_errors(earlier, refusal(), Deadline::after(Duration::from_secs(1)));
        assert_eq!(
            (merged.kind(), merged.outcome()),
            (ErrorKind::Server, outcome)
        );
    }
}
