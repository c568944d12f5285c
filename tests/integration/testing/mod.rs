//! Tests of the tools for unit tests: `TestConsumer` and `MemoryPublisher`.

mod consumer;
mod latest;
mod publisher;
mod shared_state;
