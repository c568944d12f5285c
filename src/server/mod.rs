//! What a client knows about its servers.
//!
//! - `durability_check`: refuses the writes that a server would lose, by the rules in `loss_risk` and the `facts`.
//!   `write_kind` decides which checks a writer must pass.
//! - `replica_watch`: keeps the replicas in sync up to date, and checks whether a name has moved.
//! - `barrier_connection`: the connection on which a late wait for replicas writes its barrier.

mod barrier_connection;
mod durability_check;
mod facts;
mod loss_risk;
mod replica_watch;
mod write_kind;

#[cfg(feature = "testing")]
pub(crate) use self::facts::PRIVATE_DIR_PREFIX;
pub(crate) use self::{
    durability_check::{AddressTest, DurabilityCheck, ServerWatch, is_server_refusal},
    replica_watch::{check_name, find_replicas, poll_replicas},
    write_kind::WriteKind,
};
#[cfg(feature = "admin")]
pub(crate) use self::{facts::ExtraFacts, loss_risk::Assumptions};
pub use self::{
    facts::{Fact, ServerFacts},
    loss_risk::LossRisk,
};
