//! Tests of the `wire` module.
//!
//! `content` tests message fields, `keyspace` and `key_isolation` key names, `redisevents`
//! interoperability, and `untrusted` corrupt data.

mod content;
mod key_isolation;
mod keyspace;
mod redisevents;
mod untrusted;
