//! Tests of the outbox and the event store.
//!
//! `transactions` tests commits, `update` retries on conflict, and `event_store` event streams.

mod event_store;
mod round_trips;
mod timers;
mod transactions;
mod update;
