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

use std::{fmt::Debug, thread};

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

/// Checks all rows at the same time, and returns the results. Panics with the names of all rows that have failed.
#[track_caller]
fn check_all<R: Debug + Sync, T: Send>(rows: &[R], check: impl Fn(&R) -> T + Sync) -> Vec<T> {
    let results: Vec<_> = thread::scope(|s| {
        let start = |row| {
            let (builder, check) = (thread::Builder::new().name(format!("{row:?}")), &check);
            builder.spawn_scoped(s, move || check(row)).unwrap()
        };
        let threads: Vec<_> = rows.iter().map(start).collect();
        threads.into_iter().map(|t| t.join().ok()).collect()
    });

    let failed = rows.iter().zip(&results).filter(|(_, r)| r.is_none());
    let failed: Vec<_> = failed.map(|(row, _)| row).collect();
    assert!(failed.is_empty(), "failed cells: {failed:?}");
    results.into_iter().flatten().collect()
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
