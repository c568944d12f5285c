//! Integration tests. Each starts its own server; `STREAMLANE_TEST_SERVER` selects the binary.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    unreachable_pub
)]

mod admin;
mod basics;
mod batches;
mod bounds;
mod budget;
mod buffered;
mod called_off;
mod clustered;
mod clustered_troubles;
mod configured;
mod content;
mod contract;
mod conversions;
mod delayed;
mod deliveries;
mod entry_ids;
mod every_mode;
mod every_way;
mod following;
mod foreign;
mod forgetting;
mod forwarder;
mod gaps;
mod growth;
mod health;
#[cfg(feature = "http")]
mod http;
mod idempotency;
mod json_publishing;
mod keyspace;
mod lag;
mod lease_failover;
mod lease_life;
mod lease_recipes;
mod leases;
mod lifecycle;
mod looking;
mod looking_apart;
mod metrics;
mod million;
mod once;
mod outage;
mod outbox;
mod outcomes;
mod parking;
mod payloads;
mod positions;
#[allow(dead_code)]
#[path = "../common/process.rs"]
mod process;
mod publish_faults;
mod publishing;
mod queue_faults;
mod queue_gaps;
mod queue_outcomes;
mod queue_recipes;
mod queues;
mod reading;
mod redisevents;
mod refusals;
mod registers;
mod replaying;
mod resets;
mod retention;
mod routing;
mod shapes;
mod sharing;
mod sockets;
mod spans;
mod start;
mod state_store;
mod statics;
mod support;
mod topic_limits;
mod topics;
mod trimming;
mod typed;
