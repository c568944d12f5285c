//! The sections and values of [`Settings`].
//!
//! [`TopicSettings`] configures partitions and retention, [`ConsumerSettings`] a consumer, and
//! [`ProducerSettings`] a publisher. The most important choices are [`Delivery`], [`OnError`] and
//! [`Persist`].
//!
//! Settings come from JSON, environment variables or code. See the [configuration
//! guide](crate::guide::configuration).

// Declarations: `root`, `topic`, `consumer` and `producer`, written with `section` and `codec`.
// Loading: `load` flattens a `source` and `bind`s it; `compat` covers RedisEvents-only keys.
// Security: `tls`, `credentials`, `secret` and `acl`.
// Output: `validate` collects `problem`s, and `display` formats the summary and the key table.

#[macro_use]
mod section;
pub(crate) mod acl;
mod bind;
mod codec;
mod compat;
mod consumer;
mod credentials;
pub(crate) mod display;
mod load;
mod problem;
mod producer;
pub(crate) mod root;
mod secret;
mod source;
mod tls;
mod topic;
mod url;
mod validate;

#[cfg(test)]
pub(crate) use self::display::settings_table;
#[cfg(feature = "tls")]
pub(crate) use self::tls::TlsOptions;
pub use self::{
    acl::AclRole,
    compat::Defaults,
    consumer::{
        AckDelete, ConsumerSettings, Delivery, Instances, OnError, Persist, PositionAhead,
        ReadMode, StartFrom,
    },
    credentials::Credentials,
    producer::ProducerSettings,
    secret::Secret,
    tls::PemSource,
    topic::{TopicSettings, Trim, WhenFull},
    url::ConnectionString,
};
pub(crate) use self::{
    acl::AclRules,
    codec::{Named, is_list, is_secret},
    credentials::CredentialsProvider,
    root::Settings,
    section::{Origins, Section, SectionKind, SettingKey, SettingOrigin},
    url::{Address, ConnectOptions},
};
