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

#[cfg(test)]
pub(crate) use self::show::settings_table;
pub(crate) use self::{
    codec::{Named, is_list, is_secret},
    key::{Origins, Section, SectionKind, SettingKey, SettingOrigin},
    root::Settings,
};
pub use self::{
    consumer::{
        AckDelete, ConsumerSettings, Delivery, Instances, OnError, Persist, PositionAhead,
        ReadMode, StartFrom,
    },
    producer::ProducerSettings,
    secret::{ConnectionString, Secret},
    topic::{TopicSettings, Trim},
};
