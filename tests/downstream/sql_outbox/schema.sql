CREATE TABLE outbox (
    position     INTEGER PRIMARY KEY, -- In PostgreSQL: BIGINT GENERATED ALWAYS AS IDENTITY.
    event_id     TEXT NOT NULL UNIQUE, -- Never reused, such as a UUID.
    message_key  TEXT NOT NULL,
    message_type TEXT NOT NULL,
    body         BLOB NOT NULL
);
