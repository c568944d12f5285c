CREATE TABLE readings (
    event_id varchar(64) NOT NULL UNIQUE,
    celsius  float8 NOT NULL CHECK (celsius >= -273.15)
);
