//! Tests of the tools for unit tests: `TestConsumer` and `MemoryPublisher`.

mod consumer;
mod publisher;
mod shared_state;
