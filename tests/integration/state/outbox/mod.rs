//! Tests of the outbox and the event store.

mod event_store;
mod transactions;
mod update;
