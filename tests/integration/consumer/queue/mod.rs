//! Tests of the `consumer::queue` module.
//!
//! - `basics`, `leased`, `pool`, `flow_control`: delivery.
//! - `acknowledgement`, `ack_delete`, `pending`: pending entries.
//! - `retries`, `retry_content`, `dead_letters`, `replay`: messages that fail.
//! - `members`, `dead_members`: membership. `child` runs a member that a test can kill.
//! - `checkpoints`, `resets`, `recovery`, `gaps`: groups that are moved, lost or trimmed.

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
