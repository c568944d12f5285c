//! Runs the guide's relay for an SQL outbox against SQLite and Redis.
//!
//! It is in this crate so that the library's own tests and benchmarks need not compile SQLite.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::mpsc,
    time::Duration,
};

use rusqlite::Connection;
use streamlane::{
    Publisher, Record, Result, Settings, Streams,
    config::TopicSettings,
    publisher::{DeliveryTime, Publish, PublishAck, ScheduledMessage},
    testing::PrivateServer,
};
use tempfile::TempDir;

use self::recipe::relay;

mod recipe;

const SCHEMA: &str = include_str!("schema.sql");
const TIMEOUT: Duration = Duration::from_mins(1);

/// A database and a server, which outlive the relays of a test.
struct Site {
    dir: TempDir,
    server: PrivateServer,
}

impl Site {
    fn new() -> Self {
        let site = Self {
            dir: TempDir::new().unwrap(),
            server: PrivateServer::start().unwrap(),
        };
        site.db().execute_batch(SCHEMA).unwrap();
        site
    }

    fn db(&self) -> Connection {
        Connection::open(self.dir.path().join("shop.db")).unwrap()
    }

    fn open(&self) -> Streams {
        let settings = Settings::default()
            .url(self.server.url())
            .publish_timeout(TIMEOUT)
            .max_message_bytes(1024)
            .with_topic("orders", TopicSettings::default());
        Streams::open(settings).unwrap()
    }

    /// Commits a row whose event ID is also its body. Without a position, SQLite assigns one.
    fn insert(&self, position: Option<u32>, event: &str) {
        let sql = "INSERT INTO outbox VALUES (?1, ?2, 'ann', 'Placed', ?3)";
        let row = (position, event, event.as_bytes());
        self.db().execute(sql, row).unwrap();
    }

    /// Runs the relay once with new connections, as a new process would.
    fn relay(&self) -> anyhow::Result<usize> {
        self.relay_with(|_| {})
    }

    /// Like `relay`, but calls `hook` with the body of each message between its publish and its delete.
    fn relay_with(&self, hook: impl Fn(&[u8]) + Send + Sync) -> anyhow::Result<usize> {
        let streams = self.open();
        let publisher = streams.publisher("orders")?;
        relay(&self.db(), &AfterSend { publisher, hook })
    }

    /// Returns the bodies that a consumer has not received yet.
    fn consume(&self) -> Vec<String> {
        let (sender, bodies) = mpsc::channel();
        let streams = self.open();
        let builder = streams.consumer("orders").name("test").handler(move |m| {
            assert!(m.key() == "ann" && m.message_type() == "Placed");
            Ok(sender.send((m.id(), String::from_utf8(m.body().to_vec())?))?)
        });
        builder.start().unwrap().drain(TIMEOUT).unwrap();

        // A redelivery has the same stream ID, unlike a second copy.
        let mut received: Vec<_> = bodies.try_iter().collect();
        received.sort();
        received.dedup();
        received.into_iter().map(|(_, body)| body).collect()
    }
}

struct AfterSend<F> {
    publisher: Publisher,
    hook: F,
}

impl<F: Fn(&[u8]) + Send + Sync> Publish for AfterSend<F> {
    fn send(&self, record: &Record<'_>) -> Result<PublishAck> {
        let ack = self.publisher.send(record)?;
        (self.hook)(record.body());
        Ok(ack)
    }

    fn send_batch(&self, _: &[Record<'_>]) -> Vec<Result<PublishAck>> {
        panic!("the relay must delete each row before it sends the next");
    }

    fn schedule(&self, record: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
        self.publisher.schedule(record, when)
    }

    fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool> {
        self.publisher.cancel(delayed)
    }

    fn schedule_named(&self, name: &str, record: &Record<'_>, when: DeliveryTime) -> Result<()> {
        self.publisher.schedule_named(name, record, when)
    }

    fn cancel_named(&self, name: &str) -> Result<bool> {
        self.publisher.cancel_named(name)
    }
}

#[test]
fn guide_shows_the_tested_code() {
    let page = include_str!("../../../src/docs/recipes.md");
    assert!(page.contains(&format!("```sql\n{SCHEMA}```")));
    assert!(page.contains(&format!("```rust,ignore\n{}```", include_str!("recipe.rs"))));
}

#[test]
fn crash_between_publish_and_delete_stores_each_row_once() {
    let site = Site::new();
    for event in ["a", "b", "c"] {
        site.insert(None, event);
    }

    let crash = || site.relay_with(|body| assert_ne!(body, b"b", "the relay crashes"));
    assert!(catch_unwind(AssertUnwindSafe(crash)).is_err());

    assert_eq!(site.relay().unwrap(), 2, "b is sent again");
    assert_eq!(site.relay().unwrap(), 0);
    assert_eq!(site.consume(), ["a", "b", "c"]);
}

/// SQLite has one writer at a time, so the test assigns the positions that concurrent transactions would have drawn.
#[test]
fn rows_that_commit_out_of_order_are_published() {
    let site = Site::new();
    site.insert(Some(3), "first");

    let commit_during_relay = |_: &[u8]| site.insert(Some(2), "during");
    assert_eq!(site.relay_with(commit_during_relay).unwrap(), 1);
    assert_eq!(site.relay().unwrap(), 1);

    site.insert(Some(1), "after");
    assert_eq!(site.relay().unwrap(), 1);
    assert_eq!(site.consume(), ["first", "during", "after"]);
}

/// SQLite assigns position 1 again once the table is empty.
#[test]
fn reused_position_is_not_a_duplicate() {
    let site = Site::new();
    for event in ["a", "b"] {
        site.insert(None, event);
        assert_eq!(site.relay().unwrap(), 1);
    }

    assert_eq!(site.consume(), ["a", "b"]);
}

#[test]
fn overlapping_relays_store_each_row_once_and_in_order() {
    let site = Site::new();
    for event in ["a", "b", "c"] {
        site.insert(None, event);
    }

    let overtake = |body: &[u8]| {
        if body == b"a" {
            assert_eq!(site.relay().unwrap(), 3);
            site.insert(None, "d"); // Reuses the position of a, which the first relay has yet to delete.
        }
    };
    assert_eq!(site.relay_with(overtake).unwrap(), 3);

    assert_eq!(site.relay().unwrap(), 1);
    assert_eq!(site.consume(), ["a", "b", "c", "d"]);
}

#[test]
fn refused_row_is_kept_and_holds_up_later_rows() {
    let site = Site::new();
    for event in ["a", "b", "c"] {
        site.insert(None, event);
    }
    let set_body = |body: &[u8]| {
        let sql = "UPDATE outbox SET body = ?1 WHERE event_id = 'b'";
        site.db().execute(sql, [body]).unwrap()
    };

    set_body(&[0; 2048]);
    assert!(site.relay().is_err());

    set_body(b"b");
    assert_eq!(site.relay().unwrap(), 2);
    assert_eq!(site.consume(), ["a", "b", "c"]);
}

#[test]
fn body_of_any_sqlite_type_is_published() {
    let site = Site::new();
    for (event, body) in [
        ("a", "'grün'"),
        ("b", "''"),
        ("c", "42"),
        ("d", "x'610062'"),
    ] {
        let sql = format!("INSERT INTO outbox VALUES (NULL, ?1, 'ann', 'Placed', {body})");
        site.db().execute(&sql, [event]).unwrap();
    }

    assert_eq!(site.relay().unwrap(), 4);
    assert_eq!(site.consume(), ["grün", "", "42", "a\0b"]);
}
