//! Tests of the `wire` module.

mod content;
mod keyspace;
mod redisevents;
