//! Tests of the `wire` module.

mod content;
mod key_isolation;
mod keyspace;
mod redisevents;
mod untrusted;
