//! `Idempotency` waits for the replicas in sync, like a publish.

use streamlane::idempotency::{ClaimResult, Idempotency};

use super::*;
use crate::support::replication::Replicated;

const MARKER: &str = "re:dedupe:{payments}:id";

/// Calls the second argument just before the request that must wait.
type Call = fn(&Idempotency, &dyn Fn()) -> Result<()>;

const CLAIM: Call = |payments, before| {
    before();
    // Dropping the claim would delete its marker.
    payments.claim("id", HOUR).map(std::mem::forget)
};
const TRY_BEGIN: Call = |payments, before| {
    before();
    payments.try_begin("id", HOUR).map(drop)
};
const COMPLETE: Call = |payments, before| {
    let claim = payments.claim("id", HOUR).unwrap().acquired().unwrap();
    before();
    claim.complete(HOUR).map(drop)
};

/// Each call, and whether another caller has just completed the ID.
const CALLS: [(&str, (Call, bool)); 5] = [
    ("claim", (CLAIM, false)),
    ("try_begin", (TRY_BEGIN, false)),
    ("complete", (COMPLETE, false)),
    ("claim of a completed ID", (CLAIM, true)),
    ("try_begin of a completed ID", (TRY_BEGIN, true)),
];

fn connect(pair: &Replicated, timeout: Duration) -> Idempotency {
    let settings = Settings::default().url(pair.primary.url());
    let streams = Streams::open(settings.publish_timeout(timeout)).unwrap();
    streams.idempotency("payments").unwrap()
}

fn complete_as_another_caller(pair: &Replicated) {
    run_command(&pair.primary, &["SET", MARKER, "1"]);
}

#[test]
fn call_fails_while_the_replica_lacks_the_marker() {
    check_rows(CALLS, |(call, is_completed)| {
        let pair = Replicated::start();
        let stall = || {
            pair.stall();
            if is_completed {
                complete_as_another_caller(&pair);
            }
        };

        let e = call(&connect(&pair, 2 * SECOND), &stall).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::NotDurable, "{e}");
    });
}

#[test]
fn marker_is_on_a_slow_replica_when_the_call_returns() {
    let rows = CALLS.map(|row| (row.0, row));
    check_rows(rows, |(name, (call, is_completed))| {
        let pair = Replicated::start();
        let slow_down = || {
            pair.slow_down(QUIET_TIME);
            if is_completed {
                complete_as_another_caller(&pair);
            }
        };

        call(&connect(&pair, WAIT_TIMEOUT), &slow_down).unwrap();
        assert!(exists(&pair.replica, MARKER));
        if is_completed || name == "complete" {
            assert_eq!(command_text(&pair.replica, &["GET", MARKER]), "1");
        }
    });
}

#[test]
fn payment_is_charged_once_despite_a_failover() {
    let servers = Deployment::start(Topology::Pair, Mode::ORDERED);
    let payments = servers.open().idempotency("payments").unwrap();
    let charges = Seen::default();
    let pay = || -> Result<()> {
        if let ClaimResult::Acquired(claim) = payments.claim("id", HOUR)? {
            charges.push(());
            let _ = claim.complete(HOUR)?;
        }
        Ok(())
    };
    let deliver = || wait_until("the payment", || pay().is_ok());

    servers.freeze();
    thread::scope(|s| {
        s.spawn(deliver);
        wait_until("the claim", || exists(servers.primary(), MARKER));
        thread::sleep(QUIET_TIME);
        servers.fail_over();
    });
    deliver();
    assert_eq!(charges.len(), 1);
}

#[test]
fn id_is_free_after_a_call_that_the_replica_did_not_confirm() {
    check_rows([("claim", CLAIM), ("try_begin", TRY_BEGIN)], |call| {
        let pair = Replicated::start();
        let e = call(&connect(&pair, 2 * SECOND), &|| pair.stall()).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::NotDurable, "{e}");

        pair.catch_up();
        assert!(connect(&pair, WAIT_TIMEOUT).try_begin("id", HOUR).unwrap());
    });
}
