use std::time::Duration;

use rusqlite::{Connection, Result};
use streamlane::{Record, publisher::Publish};

/// Must exceed the longest time for which the relay or the database can be down.
const DEDUPE_TTL: Duration = Duration::from_hours(24);

/// Publishes and deletes the oldest rows of the outbox, and returns their number.
pub fn relay(db: &Connection, topic: &impl Publish) -> anyhow::Result<usize> {
    // Always read from the start, because a row with a lower position can commit later.
    // SQLite needs the cast, because it keeps a string as text even in a BLOB column.
    let mut oldest = db.prepare(
        "SELECT event_id, message_key, message_type, CAST(body AS BLOB)
         FROM outbox ORDER BY position LIMIT 100",
    )?;
    let rows: Vec<(String, String, String, Vec<u8>)> = oldest
        .query_map([], |row| row.try_into())?
        .collect::<Result<_>>()?;

    for (event_id, key, message_type, body) in &rows {
        // Stop at the first error, so that no later row overtakes this one.
        let record = Record::new(message_type, body).key(key);
        topic.send(&record.dedupe(event_id, DEDUPE_TTL))?;

        // After a crash here, the row is sent again, and its dedupe ID prevents a second copy.
        db.execute("DELETE FROM outbox WHERE event_id = ?1", [event_id])?;
    }

    Ok(rows.len())
}
