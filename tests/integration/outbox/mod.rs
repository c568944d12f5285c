//! Tests of the `outbox` module.

mod state_store;
mod transactions;
mod update;
