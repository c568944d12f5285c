//! Tests every way to write a message, in two tables.
//!
//! - `promises` checks each path against each promise.
//! - `cuts` closes the connection at each command of each path.
//!
//! `path` lists the rows, `writers` calls the API of each, and `case` reads what it has stored. A new path does not
//! compile without its cells, and `tests/structure` requires a path for each public function that takes a `Record`.

mod case;
mod cuts;
mod path;
mod promises;
mod writers;

use std::{
    collections::BTreeMap,
    fmt::Debug,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Mutex,
    thread,
};

use self::path::WritePath;

/// Whether a column of a table applies to a path.
enum Cell {
    Applies,
    Exempt(&'static str),
}

/// Returns the paths to which a column applies.
fn rows(column: impl Fn(WritePath) -> Cell) -> Vec<WritePath> {
    let applies = |path: &WritePath| match column(*path) {
        Cell::Applies => true,
        Cell::Exempt(reason) => {
            println!("{path:?} is exempt: {reason}");
            false
        }
    };
    WritePath::ALL.iter().copied().filter(applies).collect()
}

/// Checks all rows at the same time.
#[track_caller]
fn check_all<R: Debug + Sync, T: Send>(rows: &[R], check: impl Fn(&R) -> T + Sync) -> Vec<T> {
    check_on_threads(rows.len(), rows, check)
}

/// Returns the result for each row. Panics with the names of all rows that have failed.
#[track_caller]
fn check_on_threads<R: Debug + Sync, T: Send>(
    threads: usize,
    rows: &[R],
    check: impl Fn(&R) -> T + Sync,
) -> Vec<T> {
    // The slowest paths are the last ones, so they start first.
    let waiting = Mutex::new(Vec::from_iter(rows.iter().enumerate()));
    let results = Mutex::new(BTreeMap::new());
    let work = || {
        let next = || waiting.lock().unwrap().pop();
        while let Some((index, row)) = next() {
            match catch_unwind(AssertUnwindSafe(|| check(row))) {
                Ok(result) => drop(results.lock().unwrap().insert(index, result)),
                Err(_) => eprintln!("{row:?} has failed"),
            }
        }
    };
    thread::scope(|s| {
        for _ in 0..threads {
            s.spawn(work);
        }
    });

    let results = results.into_inner().unwrap();
    let failed = (0..rows.len()).filter(|index| !results.contains_key(index));
    let failed: Vec<_> = failed.map(|index| &rows[index]).collect();
    assert!(failed.is_empty(), "failed cells: {failed:?}");
    results.into_values().collect()
}

/// The column of both tables for a server with a replica.
fn waits_for_replicas(path: WritePath) -> Cell {
    use WritePath::*;

    match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Outbox
        | Update | EventStore | Forwarder | Timer | NamedTimer | OutboxTimer | OutboxNamedTimer
        | Request | TransactionalRequest | ReplayToTopic | ReplayToConsumer => Cell::Applies,
        HandlerOutput | HandlerTimer | HandlerNamedTimer | DueTimer => {
            Cell::Exempt("a failover that loses it also loses its cause, which is then repeated")
        }
        Reply | TransactionalReply => Cell::Exempt("the requester waits before it returns a reply"),
    }
}
