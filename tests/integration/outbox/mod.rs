//! Tests of the `outbox` module.

mod event_store;
mod transactions;
mod update;
