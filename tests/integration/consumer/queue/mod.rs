//! Tests of the `consumer::queue` module.

mod ack_delete;
mod acknowledgement;
mod basics;
mod checkpoints;
mod child;
mod dead_letters;
mod dead_members;
mod flow_control;
mod gaps;
mod leased;
mod members;
mod pending;
mod pool;
mod recovery;
mod replay;
mod resets;
mod retries;
mod retry_content;
