CREATE TABLE readings (
    event_id varchar(64) NOT NULL UNIQUE,
    celsius  float8 NOT NULL CHECK (celsius >= -273.15)
);

CREATE ROLE archive LOGIN; -- Set its password with \password in psql.
GRANT INSERT, SELECT (event_id) ON readings TO archive;
ALTER ROLE archive SET statement_timeout = '10s'; -- Also ends the wait for a lock.
