//! Runs the guide's batch handler against PostgreSQL and Redis.

use std::{
    env,
    io::{self, Read},
    ops::Range,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};
use streamlane::{
    Consumer, Record, Settings, Streams,
    admin::dead_letters::DeadLetters,
    config::ConsumerSettings,
    health::Cause,
    testing::{PrivateServer, eventually},
};

use self::{
    recipe::archive,
    server::{PgBouncer, Postgres},
};

mod pgbouncer;
mod recipe;
mod server;

const SCHEMA: &str = include_str!("schema.sql");
const ROLE: &str = "archive";
const TIMEOUT: Duration = Duration::from_mins(1);
/// Health must show every outage within this time.
const MAX_UNREPORTED: Duration = Duration::from_secs(30);

/// Applies only to later objects, so the schema must grant access to its own.
const GRANT_NEW_OBJECTS: &str = "
    ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO archive;
    ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO archive";

/// Also records the inserts that the unique index ignores.
const RECORD_INSERTS: &str = "
    CREATE TABLE inserts (backend int, transaction bigint);
    CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO inserts VALUES (pg_backend_pid(), txid_current()); RETURN NEW; END';
    CREATE TRIGGER record BEFORE INSERT ON readings FOR EACH ROW EXECUTE FUNCTION record()";

struct Sink {
    streams: Streams,
    pooler: Option<PgBouncer>,
    db: Postgres,
    server: PrivateServer,
}

impl Sink {
    fn new() -> Self {
        let server = PrivateServer::start().unwrap();
        let sink = Self {
            streams: Streams::connect(server.url()).unwrap(),
            pooler: None,
            db: Postgres::new(),
            server,
        };

        sink.execute(SCHEMA);
        sink.execute(GRANT_NEW_OBJECTS);
        sink.execute(RECORD_INSERTS);
        sink
    }

    fn pooled(setting: &str) -> Self {
        let mut sink = Self::new();
        sink.pooler = Some(PgBouncer::start(&sink.db, setting));
        sink
    }

    fn database_url(&self) -> String {
        match &self.pooler {
            Some(pooler) => pooler.url(),
            None => self.db.url(ROLE),
        }
    }

    fn execute(&self, sql: &str) {
        self.db.connect().batch_execute(sql).unwrap();
    }

    fn number(&self, sql: &str) -> i64 {
        self.db.connect().query_one(sql, &[]).unwrap().get(0)
    }

    fn count(&self, table: &str) -> i64 {
        self.number(&format!("SELECT count(*) FROM {table}"))
    }

    fn send(&self, partition: u32, event_id: &str, celsius: impl Into<Value>) {
        let body = json!({ "event_id": event_id, "celsius": celsius.into() }).to_string();
        let record = Record::new("Reading", &body).partition(partition);
        let publisher = self.streams.publisher("readings").unwrap();
        publisher.send(&record).unwrap();
    }

    /// Publishes good rows to two partitions.
    fn publish(&self, events: Range<i64>) {
        for event in events {
            self.send(event as u32 % 2, &event.to_string(), 20.5);
        }
    }

    fn start(&self) -> Consumer {
        archive(&self.streams, self.database_url().parse().unwrap()).unwrap()
    }

    /// Starts a consumer whose partition 0 has a connection, and whose partition 1 has none.
    fn start_connected(&self) -> Consumer {
        self.publish(0..1);
        let consumer = self.start();
        assert!(eventually(TIMEOUT, || self.count("readings") == 1));
        consumer
    }

    fn drain(&self) {
        self.start().drain(TIMEOUT).unwrap();
    }

    /// Waits until health reports this problem for both partitions.
    #[track_caller]
    fn wait_for_problem(&self, cause: Cause, reason: &str) {
        let is_reported = eventually(MAX_UNREPORTED, || {
            let mut problems = self.streams.health().problems;
            problems.retain(|p| p.cause == cause && p.reason.contains(reason));
            problems.len() == 2
        });
        assert!(is_reported, "{reason}: {:?}", self.streams.health());
    }

    #[track_caller]
    fn assert_resumes(&self, consumer: Consumer, rows: i64) {
        consumer.drain(TIMEOUT).unwrap();
        assert_eq!(self.dead_letters().count().unwrap(), 0);
        assert_eq!(self.count("readings"), rows);
    }

    fn dead_letters(&self) -> DeadLetters {
        self.streams.admin().dead_letters("readings", "archive")
    }
}

#[test]
fn guide_shows_the_tested_code() {
    let page = include_str!("../../../src/docs/recipes.md");
    assert!(page.contains(&format!("```sql\n{SCHEMA}```")));
    assert!(page.contains(&format!("\n{}```", include_str!("recipe.rs"))));
}

/// Consumes without periodic commits, until this process is killed or its parent exits.
fn run_child(url: &str, database: &str) {
    let consumer = ConsumerSettings::new("readings").name("archive");
    let consumer = consumer.commit_interval(Duration::from_hours(1));
    let streams = Streams::open(Settings::default().url(url).with_consumer(consumer)).unwrap();

    let _consumer = archive(&streams, database.parse().unwrap()).unwrap();
    io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

#[test]
fn kills_and_repeated_publishes_store_each_row_once() {
    if let Ok(url) = env::var("SINK_URL") {
        return run_child(&url, &env::var("SINK_DATABASE").unwrap());
    }

    let sink = Sink::new();
    for start in [0, 400, 800] {
        sink.publish(start..start + 400);
        let mut child = Command::new(env::current_exe().unwrap())
            .arg("kills_and_repeated_publishes_store_each_row_once")
            .env("SINK_URL", sink.server.url())
            .env("SINK_DATABASE", sink.database_url())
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

    sink.publish(1100..1300);
    sink.drain();
    assert_eq!(sink.count("readings"), 1300);
    assert_eq!(sink.dead_letters().count().unwrap(), 0);
}

#[test]
fn each_partition_keeps_its_connection_and_inserts_whole_batches() {
    let sink = Sink::new();
    sink.publish(0..1000);
    sink.assert_resumes(sink.start(), 1000);

    let distinct = |column| sink.number(&format!("SELECT count(DISTINCT {column}) FROM inserts"));
    assert_eq!(distinct("backend"), 2);
    // A lane's first reads are smaller than `batch_size`.
    assert!(distinct("transaction") < 30);
}

#[test]
fn only_bad_rows_are_dead_lettered_and_a_replay_stores_them() {
    let sink = Sink::new();
    sink.execute("ALTER TABLE readings ADD CONSTRAINT not_hot CHECK (celsius < 99)");
    let bad_rows = [
        (&*"x".repeat(65), json!(20.5)),
        ("nul\0byte", json!(20.5)),
        ("cold", json!(-300.5)),
        ("hot", json!(1e300)),
        ("text", json!("warm")),
    ];
    for (start, (event_id, celsius)) in (0..).step_by(60).zip(bad_rows) {
        sink.publish(start..start + 30);
        sink.send(0, event_id, celsius);
        sink.publish(start + 29..start + 60); // Repeats an ID within the batch.
    }

    sink.drain();
    assert_eq!(sink.count("readings"), 300);
    assert_eq!(sink.dead_letters().count().unwrap(), 5);
    let connections = sink.number("SELECT count(DISTINCT backend) FROM inserts");
    assert_eq!(connections, 2);

    sink.execute("ALTER TABLE readings DROP CONSTRAINT not_hot, ALTER event_id TYPE text");
    for _ in 0..2 {
        sink.dead_letters().replay_all(1000).unwrap();
        sink.drain();
        assert_eq!(sink.count("readings"), 302);
    }
}

#[test]
fn fault_of_the_schema_blocks_until_it_is_fixed() {
    let (create_table, _) = SCHEMA.split_once(';').unwrap();
    for (fault, error, fix) in [
        (
            "ALTER TABLE readings ADD site text NOT NULL",
            "violates not-null constraint",
            "ALTER TABLE readings ALTER site SET DEFAULT ''",
        ),
        (
            "DROP TABLE readings;
             CREATE TABLE readings (event_id text UNIQUE, celsius float8) PARTITION BY LIST (event_id)",
            "no partition of relation",
            "CREATE TABLE others PARTITION OF readings DEFAULT",
        ),
        (
            "ALTER TABLE readings ADD n serial; SELECT setval('readings_n_seq', 2147483647)",
            "reached maximum value",
            "ALTER SEQUENCE readings_n_seq RESTART",
        ),
        (
            "CREATE SEQUENCE wide START 2147483648; ALTER TABLE readings ADD n int DEFAULT nextval('wide')",
            "integer out of range",
            "ALTER TABLE readings ALTER n TYPE bigint",
        ),
        ("DROP TABLE readings", "does not exist", create_table),
    ] {
        let sink = Sink::new();
        let consumer = sink.start_connected();
        sink.execute("TRUNCATE readings");
        sink.execute(fault);
        sink.publish(0..200);
        sink.wait_for_problem(Cause::Blocked, error);

        sink.execute(fix);
        sink.assert_resumes(consumer, 200);
    }
}

#[test]
fn restart_of_the_server_rejects_no_row() {
    let mut sink = Sink::new();
    let consumer = sink.start_connected();
    sink.db.stop();
    sink.publish(1..200);
    sink.wait_for_problem(Cause::Blocked, "error connecting");

    sink.db.start();
    sink.assert_resumes(consumer, 200);
}

#[test]
fn table_lock_is_reported_and_rejects_no_row() {
    check_table_lock(&Sink::new());
}

fn check_table_lock(sink: &Sink) {
    let consumer = sink.start_connected();
    let mut lock = sink.db.connect();
    lock.batch_execute("BEGIN; LOCK TABLE readings").unwrap();
    sink.publish(1..200);
    sink.wait_for_problem(Cause::Blocked, "statement timeout");

    drop(lock);
    sink.assert_resumes(consumer, 200);
}

/// The calls outlast `handler_timeout`, which must not make the error policy apply, whether they succeed or fail.
#[test]
fn frozen_server_is_reported_and_rejects_no_row() {
    for calls_fail in [false, true] {
        let sink = Sink::new();
        let consumer = sink.start_connected();
        if calls_fail {
            sink.execute("ALTER TABLE readings RENAME TO hidden");
        }

        let frozen = sink.db.freeze();
        sink.publish(1..200);
        sink.wait_for_problem(Cause::Stalled, "handler_timeout");

        drop(frozen);
        if calls_fail {
            sink.wait_for_problem(Cause::Blocked, "does not exist");
            sink.execute("ALTER TABLE hidden RENAME TO readings");
        }
        sink.assert_resumes(consumer, 200);
    }
}
