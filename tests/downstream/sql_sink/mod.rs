//! Runs the guide's batch handler against SQLite and Redis.

use std::{
    env,
    io::{self, Read},
    ops::Range,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use rusqlite::Connection;
use streamlane::{
    Record, Settings, Streams,
    admin::dead_letters::DeadLetters,
    config::ConsumerSettings,
    consumer::LaneState,
    testing::{PrivateServer, eventually},
};
use tempfile::TempDir;

use self::recipe::archive;

mod recipe;

const SCHEMA: &str = include_str!("schema.sql");
const TIMEOUT: Duration = Duration::from_mins(1);

/// Also records the inserts that the unique index ignores.
const RECORD_INSERTS: &str = "
    CREATE TABLE inserts (event_id TEXT);
    CREATE TRIGGER record BEFORE INSERT ON readings BEGIN INSERT INTO inserts VALUES (NEW.event_id); END";

struct Sink {
    streams: Streams,
    db: Connection,
    path: PathBuf,
    server: PrivateServer,
    _dir: TempDir,
}

impl Sink {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("readings.db");
        let server = PrivateServer::start().unwrap();
        let sink = Self {
            streams: Streams::connect(server.url()).unwrap(),
            db: Connection::open(&path).unwrap(),
            path,
            server,
            _dir: dir,
        };

        sink.db.busy_timeout(TIMEOUT).unwrap();
        sink.execute(SCHEMA);
        sink.execute(RECORD_INSERTS);
        sink
    }

    fn execute(&self, sql: &str) {
        self.db.execute_batch(sql).unwrap();
    }

    fn count(&self, table: &str) -> u32 {
        let sql = format!("SELECT count(*) FROM {table}");
        self.db.query_row(&sql, [], |row| row.get(0)).unwrap()
    }

    fn publish(&self, events: Range<u32>, celsius: &str) {
        let publisher = self.streams.publisher("readings").unwrap();
        for event in events {
            let body = format!(r#"{{"event_id":"{event}","celsius":{celsius}}}"#);
            publisher.send(&Record::new("Reading", &body)).unwrap();
        }
    }

    fn drain(&self) {
        let consumer = archive(&self.streams, self.path.clone()).unwrap();
        consumer.drain(TIMEOUT).unwrap();
    }

    fn dead_letters(&self) -> DeadLetters {
        self.streams.admin().dead_letters("readings", "archive")
    }
}

#[test]
fn guide_shows_the_tested_code() {
    let page = include_str!("../../../src/docs/consuming.md");
    assert!(page.contains(&format!("```sql\n{SCHEMA}```")));
    assert!(page.contains(&format!("\n{}```", include_str!("recipe.rs"))));
}

/// Consumes without periodic commits, until this process is killed or its parent exits.
fn run_child(url: &str, database: PathBuf) {
    let consumer = ConsumerSettings::new("readings").name("archive");
    let consumer = consumer.commit_interval(Duration::from_hours(1));
    let streams = Streams::open(Settings::default().url(url).with_consumer(consumer)).unwrap();

    let _consumer = archive(&streams, database).unwrap();
    io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

#[test]
fn kills_and_repeated_publishes_store_each_row_once() {
    if let Ok(url) = env::var("SINK_URL") {
        return run_child(&url, env::var_os("SINK_DATABASE").unwrap().into());
    }

    let sink = Sink::new();
    for start in [0, 400, 800] {
        sink.publish(start..start + 400, "20.5");
        let mut child = Command::new(env::current_exe().unwrap())
            .arg("kills_and_repeated_publishes_store_each_row_once")
            .env("SINK_URL", sink.server.url())
            .env("SINK_DATABASE", &sink.path)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();

        let has_progress = eventually(TIMEOUT, || sink.count("readings") > start);
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(has_progress);
    }

    sink.drain();
    assert!(sink.count("inserts") > 1200, "no message was redelivered");
    assert_eq!(sink.count("readings"), 1200);

    sink.publish(1100..1300, "20.5");
    sink.drain();
    assert_eq!(sink.count("readings"), 1300);
    assert_eq!(sink.dead_letters().count().unwrap(), 0);
}

#[test]
fn only_bad_rows_are_dead_lettered_and_a_replay_stores_them() {
    let sink = Sink::new();
    sink.execute(
        "CREATE TRIGGER refuse BEFORE INSERT ON readings WHEN NEW.celsius > 99
         BEGIN SELECT RAISE(ABORT, 'too hot'); END",
    );
    sink.publish(0..20, "20.5");
    sink.publish(20..23, "100.5");
    sink.publish(23..24, "-300.5");
    sink.publish(24..25, "\"warm\"");
    sink.publish(25..300, "20.5");

    sink.drain();
    assert_eq!(sink.count("readings"), 295);
    assert_eq!(sink.dead_letters().count().unwrap(), 5);

    sink.execute("DROP TRIGGER refuse");
    sink.dead_letters().replay_all(1000).unwrap();
    sink.drain();
    assert_eq!(sink.count("readings"), 298);
    assert_eq!(sink.dead_letters().unreplayed().count().unwrap(), 2);
}

#[test]
fn outage_of_the_database_rejects_no_row() {
    let sink = Sink::new();
    sink.execute("DROP TABLE readings");
    sink.publish(0..10, "20.5");

    let consumer = archive(&sink.streams, sink.path.clone()).unwrap();
    let is_blocked = || {
        consumer
            .partitions()
            .iter()
            .any(|p| p.state == LaneState::Blocked)
    };
    assert!(eventually(TIMEOUT, is_blocked));

    sink.execute(SCHEMA);
    consumer.drain(TIMEOUT).unwrap();
    assert_eq!(sink.count("readings"), 10);
    assert_eq!(sink.dead_letters().count().unwrap(), 0);
}
