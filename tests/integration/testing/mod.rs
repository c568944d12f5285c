//! Tests of the tools for unit tests: `TestConsumer`, `MemoryPublisher` and `MemoryRequester`.

mod consumer;
mod latest;
mod publisher;
mod requests;
mod shared_state;
