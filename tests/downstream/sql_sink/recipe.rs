use std::path::{Path, PathBuf};

use rusqlite::{Connection, ErrorCode};
use streamlane::handler::{Schema, typed_batch};
use streamlane::{Consumer, MessageType, OrAction, Streams, message::Json};

#[derive(serde::Deserialize)]
struct Reading {
    /// Chosen once by the publisher, such as a UUID.
    event_id: String,
    celsius: f64,
}

impl MessageType for Reading {
    const MESSAGE_TYPE: &'static str = "Reading";
}

impl Schema for Reading {
    type Of<'a> = Reading;
}

pub fn archive(streams: &Streams, database: PathBuf) -> streamlane::Result<Consumer> {
    let consumer = streams.consumer("readings").name("archive");
    let consumer = consumer.batch_handler_factory(move |_partition| {
        let database = database.clone();
        typed_batch::<Reading>(Json::default(), move |readings, batch| {
            match insert(&database, readings) {
                Err(e) if is_bad_row(&e) => Err(e).or_dead_letter()?,
                result => result.or_block()?, // Retries until the database is back.
            }
            batch.done_all();
            Ok(())
        })
    });
    consumer.start()
}

fn insert(database: &Path, readings: &[Reading]) -> rusqlite::Result<()> {
    // `INSERT OR IGNORE` would also drop a row that violates another constraint.
    let sql = "INSERT INTO readings VALUES (?1, ?2) ON CONFLICT (event_id) DO NOTHING";

    let mut db = Connection::open(database)?; // Or take a connection from a pool.
    let tx = db.transaction()?;
    for reading in readings {
        tx.execute(sql, (&reading.event_id, reading.celsius))?;
    }
    tx.commit()
}

fn is_bad_row(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
}
