use std::time::Duration;

use postgres::{Client, Config, Error, NoTls, error::SqlState, types::Type};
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

/// `database` is, for example, `"postgres://archive@localhost/weather".parse()?`.
pub fn archive(streams: &Streams, mut database: Config) -> streamlane::Result<Consumer> {
    // These end a call if the network drops its packets.
    database.connect_timeout(Duration::from_secs(5));
    database.tcp_user_timeout(Duration::from_secs(10));
    database.keepalives_idle(Duration::from_secs(5));
    database.keepalives_interval(Duration::from_secs(5));

    let consumer = streams.consumer("readings").name("archive");
    // Reports a frozen server, which triggers none of the other timeouts.
    let consumer = consumer.handler_timeout(Duration::from_secs(20));
    let consumer = consumer.batch_handler_factory(move |_partition| {
        let database = database.clone();
        let mut connection = None;
        typed_batch::<Reading>(Json::default(), move |readings, batch| {
            let client = match &mut connection {
                Some(client) => client,
                None => connection.insert(database.connect(NoTls).or_block()?),
            };

            match insert(client, readings) {
                Ok(_) => batch.done_all(),
                Err(e) if is_bad_row(&e) => return Err(e).or_dead_letter(),
                Err(e) => {
                    connection = None; // The retry reconnects.
                    return Err(e).or_block();
                }
            }
            Ok(())
        })
    });
    consumer.start()
}

fn insert(client: &mut Client, readings: &[Reading]) -> Result<u64, Error> {
    let event_ids: Vec<&str> = readings.iter().map(|r| r.event_id.as_str()).collect();
    let celsius: Vec<f64> = readings.iter().map(|r| r.celsius).collect();

    // A cast to `varchar(64)[]` would silently truncate a long ID.
    let sql = "INSERT INTO readings (event_id, celsius)
               SELECT * FROM unnest($1::text[], $2::float8[])
               ON CONFLICT (event_id) DO NOTHING";

    // `execute` would prepare a named statement, which PgBouncer can mix up with another client's.
    client.execute_typed(
        sql,
        &[
            (&event_ids, Type::TEXT_ARRAY),
            (&celsius, Type::FLOAT8_ARRAY),
        ],
    )
}

fn is_bad_row(error: &Error) -> bool {
    error.as_db_error().is_some_and(|e| match *e.code() {
        SqlState::STRING_DATA_RIGHT_TRUNCATION => true, // Too long.
        SqlState::CHARACTER_NOT_IN_REPERTOIRE => true,  // A NUL byte.
        // A missing table partition has this code too, but names no constraint.
        SqlState::CHECK_VIOLATION => e.constraint().is_some(),
        _ => false,
    })
}
