//! Tests of the outbox and the event store.

mod state_store;
mod transactions;
mod update;
