CREATE TABLE readings (
    event_id TEXT NOT NULL UNIQUE,
    celsius  REAL NOT NULL CHECK (celsius >= -273.15)
);
