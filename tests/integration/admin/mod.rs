//! Tests of the `admin` module.

mod cancellation;
mod consumers;
mod dead_letters;
mod inspection;
mod large_topic;
mod payload_inspection;
mod reset;
mod server_load;
mod tail;
mod topics;
mod trim;
