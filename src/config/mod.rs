//! The sections and values of [`Settings`].
//!
//! [`TopicSettings`] configures partitions and retention, [`ConsumerSettings`] a consumer, and
//! [`BufferedPublisherSettings`] a buffered publisher. The most important choices are [`Delivery`], [`OnError`] and
//! [`Commit`].
//!
//! Settings come from code, or from any format that Serde reads. See the [configuration
//! guide](crate::guide::services#configuration).
//!
//! [`on_thread_start`] configures the library's threads, for the whole process.
//!
#![doc = include_str!("../docs/links.txt")]
#![doc = include_str!("tls.md")]

// Declarations: `root`, `topic`, `consumer` and `publisher`, written with `section`, `codec` and `units`.
// Loading: `load` reads a `document`, and `redis_events` imports that library's files. `file` limits their size.
// Connecting: `url` parses and masks the server address.
// Security: `tls`, `credentials`, `secret` and `acl`.
// Output: `validate` collects `problem`s, and `display` formats the summary and the key table.
// `durability` decides what each kind of write waits for. `suggestion` names the server in suggested commands.

#[macro_use]
mod section;
pub(crate) mod acl;
mod codec;
mod consumer;
mod credentials;
pub(crate) mod display;
pub(crate) mod document;
mod durability;
pub(crate) mod file;
mod load;
mod problem;
mod publisher;
mod redis_events;
pub(crate) mod root;
mod secret;
pub(crate) mod suggestion;
mod tls;
mod topic;
pub(crate) mod units;
mod url;
mod validate;

#[cfg(test)]
pub(crate) use self::display::settings_table;
#[cfg(feature = "tls")]
pub(crate) use self::tls::TlsOptions;
pub use self::{
    acl::AclRole,
    consumer::{AckDelete, Assignment, Commit, ConsumerSettings, Delivery, OnError, StartFrom},
    credentials::Credentials,
    publisher::BufferedPublisherSettings,
    secret::Secret,
    tls::PemSource,
    topic::{EntryFormat, TopicSettings, Trim, WhenFull},
    url::ConnectionString,
};
pub(crate) use self::{
    acl::AclRules,
    codec::{FormattedDuration, FormattedSize},
    consumer::{PartitionFilter, ResolvedSettings},
    credentials::CredentialsProvider,
    durability::Durability,
    root::Settings,
    suggestion::command_builder,
    topic::expiry_interval,
    url::{Address, ConnectOptions},
};
pub use crate::base::thread::{ThreadRole, on_thread_start};
