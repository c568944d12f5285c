//! Aggregates, projections and views. Requires the `event-sourcing` feature.
//!
//! A [`Repository`] rebuilds an [`Aggregate`] from its [`Event`]s, and stores and publishes new
//! ones. A [`Projector`] consumes the published events and updates a [`ViewStore`].
//!
#![doc = include_str!("../docs/links.txt")]
#![doc = include_str!("examples.md")]

// `repository` is the write side; `projector` and `view_store` are the read side. Both use `event`
// and `error`. This module uses only the public API of the crate.

mod error;
mod event;
mod projector;
mod repository;
mod view_store;

pub use self::{
    error::StoreError,
    event::Event,
    projector::Projector,
    repository::{Aggregate, Entity, Repository},
    view_store::{MemoryViewStore, RedisViewStore, ViewStore},
};
