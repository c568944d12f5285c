//! Settings: declaration, loading, validation and display.

#[macro_use]
mod key;
mod bind;
mod check;
mod codec;
mod compat;
mod consumer;
mod load;
mod problem;
mod producer;
pub(crate) mod root;
mod secret;
pub(crate) mod show;
mod source;
mod topic;
mod url;

#[cfg(test)]
pub(crate) use self::show::settings_table;
pub(crate) use self::{
    codec::{Named, is_list, is_secret},
    key::{Origins, Section, SectionKind, SettingKey, SettingOrigin},
    root::Settings,
    url::{Address, ConnectOptions},
};
pub use self::{
    consumer::{
        AckDelete, ConsumerSettings, Delivery, Instances, OnError, Persist, PositionAhead,
        ReadMode, StartFrom,
    },
    producer::ProducerSettings,
    secret::Secret,
    topic::{TopicSettings, Trim},
    url::ConnectionString,
};
