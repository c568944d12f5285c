//! Tests of the `wire` module.
//!
//! `content` tests message fields, `keyspace` and `key_isolation` key names, `redisevents`
//! interoperability, `stored_formats` the data of earlier releases, and `untrusted` corrupt data.

mod content;
mod key_isolation;
mod keyspace;
mod redisevents;
mod stored_formats;
mod untrusted;
