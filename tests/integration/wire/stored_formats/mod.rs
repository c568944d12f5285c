//! Checks that this version finishes the work that earlier releases have left in Redis.
//!
//! Each file in `snapshots` holds the keys of a busy service as one release wrote them, and a ledger of its messages. With
//! `STREAMLANE_WRITE=1`, the tests first add the files that this version lacks. **Never replace a file:** if it fails, so
//! would an upgrade.
//!
//! `latest`, `grown_latest`, `packed` and `requests` have their own snapshots.

mod grown_latest;
mod latest;
mod packed;
mod record;
mod requests;
mod service;
mod snapshot;

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Once},
};

use streamlane::{
    __private::keys_table, admin::dead_letters::DeadLetterReason, idempotency::ClaimResult,
    state::AppendResult, testing::PrivateServer, *,
};

use self::{service::*, snapshot::Snapshot};
use crate::support::*;

#[test]
fn snapshots_have_every_kind_of_key_and_their_work_is_processed() {
    let mut missing = documented_kinds();
    for snapshot in read_snapshots(latest::FOLDER).chain(read_snapshots(requests::FOLDER)) {
        missing = &missing - &snapshot.kinds();
    }
    for snapshot in read_snapshots("snapshots") {
        missing = &missing - &snapshot.kinds();
        finish(&snapshot);
    }

    assert!(
        missing.is_empty(),
        "no snapshot has the keys {missing:?}; create them in record.rs, raise the version if it already has a snapshot, \
         and run this test with STREAMLANE_WRITE=1 and all features on Redis 7.0"
    );
}

fn folder(name: &str) -> PathBuf {
    let this_file = Path::new(env!("CARGO_MANIFEST_DIR")).join(file!());
    this_file.with_file_name(name)
}

fn add_missing_snapshot(folder_name: &str, record: fn() -> Snapshot) {
    let file = folder(folder_name).join(concat!(env!("CARGO_PKG_VERSION"), ".txt"));
    if !file.exists() {
        fs::write(file, record().to_string()).unwrap();
    }
}

fn read_snapshots(folder_name: &str) -> impl Iterator<Item = Snapshot> {
    static RECORDED: Once = Once::new();
    if env::var_os("STREAMLANE_WRITE").is_some() {
        RECORDED.call_once(|| {
            add_missing_snapshot("snapshots", record::record);
            add_missing_snapshot(latest::FOLDER, latest::record);
            add_missing_snapshot(requests::FOLDER, requests::record);
        });
    }

    folder(folder_name).read_dir().unwrap().map(|file| {
        let file = file.unwrap().path();
        eprintln!("loading {}", file.display());
        Snapshot::parse(&fs::read_to_string(file).unwrap())
    })
}

/// Returns the first column of the guide's table of keys.
fn documented_kinds() -> BTreeSet<String> {
    let table = keys_table();
    let rows = table.lines().skip(2);
    rows.map(|row| row.split('`').nth(1).unwrap().to_owned())
        .collect()
}

/// Starts a new instance on the keys of `snapshot`, and checks its work against the ledger.
fn finish(snapshot: &Snapshot) {
    let server = server();
    snapshot.load(&server);
    let streams = open_instance(&server, "successor");

    let calls = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&calls);
    let hook: Hook = Arc::new(move |m| {
        log.lock()
            .unwrap()
            .push((m.consumer().to_owned(), check(m)));
        Ok(())
    });
    let received = |consumer: &str| -> BTreeSet<String> {
        let calls = calls.lock().unwrap();
        let own = calls.iter().filter(|(name, _)| name == consumer);
        own.map(|(_, message)| message.clone()).collect()
    };
    let remaining = |topic, consumer| {
        &members(&server, &published_key(topic)) - &members(&server, &processed_key(consumer))
    };
    let wait_for = |topic, consumer| {
        let expected = remaining(topic, consumer);
        assert!(!expected.is_empty(), "{consumer} has no work");
        testing::eventually(TOO_LONG, || received(consumer).len() >= expected.len());
        // The forwarder has committed nothing, so it also receives the processed messages.
        if consumer != FORWARDER {
            assert_eq!(received(consumer), expected, "{consumer}");
        }
    };

    continue_application(&streams);
    for consumer in FAILING {
        replay_dead_letters(&streams, consumer);
    }
    let _consumers =
        CONSUMERS.map(|(topic, name)| start(&streams, topic, name, &hook, |builder| builder));

    for (topic, consumer) in CONSUMERS.into_iter().filter(|(_, name)| *name != PAUSED) {
        wait_for(topic, consumer);
    }
    assert_eq!(received(PAUSED), BTreeSet::new());
    streams.admin().resume(ORDERS, PAUSED, None).unwrap();
    wait_for(ORDERS, PAUSED);

    // Effects before and after the snapshot add up to one for each message.
    let orders = Vec::from_iter(members(&server, &published_key(ORDERS)));
    for topic in [RECEIPTS, COPIES] {
        wait_up_to(TOO_LONG, topic, || {
            let stored = stored_bodies(&server, topic, 0);
            orders.iter().all(|name| stored.contains(name))
        });
    }
    // A stop can time out on a busy machine, which leaves the results unchanged.
    let _ = streams.stop();
    for topic in [RECEIPTS, COPIES] {
        let mut stored = stored_bodies(&server, topic, 0);
        stored.sort();
        assert_eq!(stored, orders, "{topic}");
    }

    let counts = open_instance(&server, "reader").state_reader(COUNTS);
    for name in &orders {
        assert_eq!(counts.get(name).unwrap(), Some(1), "{name}");
    }

    // Check again, in case a processed message was delivered last.
    for (topic, consumer) in CONSUMERS {
        wait_for(topic, consumer);
    }
}

/// Checks the state that `record::start_application` has left.
fn continue_application(streams: &Streams) {
    let publisher = streams.publisher(ORDERS).unwrap();
    let again = publisher.send(&record_of(DEDUPED).dedupe(DEDUPED, DAY));
    assert!(again.unwrap().repeated);
    assert!(publisher.cancel_named(CANCELLED).unwrap());

    let payments = streams.idempotency("payments").unwrap();
    let claim = |id| payments.claim(id, DAY);
    assert!(matches!(claim("completed"), Ok(ClaimResult::Completed)));
    assert_eq!(
        claim("claimed").unwrap_err().kind(),
        streamlane::ErrorKind::Conflict
    );

    let store = streams.event_store(EVENTS).unwrap();
    let limits = streams.admin().describe(EVENTS).unwrap().unwrap().limits;
    assert_eq!(limits.trim, config::Trim::None);
    let events = store.read("ann", StreamId::default(), 10).unwrap();
    let bodies: Vec<_> = events.iter().map(|event| &event.body[..]).collect();
    assert_eq!(bodies, [b"opened"]);
    let appended = store.append("ann", 1, &[record_of("closed")]).unwrap();
    assert!(matches!(appended, AppendResult::Appended(_)));

    #[cfg(feature = "event-sourcing")]
    {
        use streamlane::event_sourcing::ViewStore;
        assert_eq!(views(streams).get("ann").unwrap(), Some(7));
    }
}

fn replay_dead_letters(streams: &Streams, consumer: &str) {
    let letters = streams.admin().dead_letters(ORDERS, consumer);
    let page = letters.page(None, 100).unwrap().items;
    for letter in &page {
        assert_eq!(letter.error, REFUSAL, "{letter:?}");
        assert_eq!(letter.reason, Some(DeadLetterReason::Handler), "{letter:?}");
        assert_eq!((&*letter.topic, &*letter.consumer), (ORDERS, consumer));
    }

    // One of them was replayed just before the snapshot.
    let ids: Vec<_> = page.iter().map(|letter| letter.id).collect();
    let summary = letters.replay(&ids).unwrap();
    let counts = (summary.replayed, summary.already_replayed);
    assert_eq!(counts, (2, 1), "{consumer}: {summary:?}");
}

fn members(server: &PrivateServer, key: &str) -> BTreeSet<String> {
    let reply = run_command(server, &["SMEMBERS", key]);
    reply.items().iter().map(testing::Reply::text).collect()
}
