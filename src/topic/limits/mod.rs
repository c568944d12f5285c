//! The retention limits recorded in a topic's metadata, and this process's cached copy of them.
//!
//! Settings create a topic, and `Admin::alter` changes it. A setting that differs from the record changes nothing,
//! because one outdated service could otherwise delete messages or fill the server. Creation lasts until the first
//! message: services start in any order, so until then settings can choose the limits that are still open.
//! `when_full` is not one of them, because a running service relies on the default `reject`. Afterwards, settings can
//! still raise an open limit, because its default would delete messages that the service relies on.
//!
//! Each change increases the record's version. A record that is lower without a newer version was lost, for example in a
//! failover, and is restored.
//!
//! The default length would delete the events that a later projection needs, so an event store raises a record without a
//! chosen limit to `trim = "none"`, whoever created the topic.
//!
//! RedisEvents takes its limits from the settings at every start, so imported settings raise the record.
//!
//! - `effective`: the limits that apply, with their defaults. `record`: their stored form.
//! - `cache`: reads and writes the record. `state` decides which record applies.
//! - `mismatch`: compares the record with the settings.

mod cache;
mod effective;
mod mismatch;
mod record;
mod state;

pub(super) use self::cache::{KnownMetadata, LimitsCache};
#[cfg_attr(not(feature = "admin"), allow(unreachable_pub))]
pub use self::effective::RetentionLimits;
#[cfg(feature = "admin")]
pub(crate) use self::record::UNLIMITED;
pub(crate) use self::record::{LIFTED, RetentionRecord};
