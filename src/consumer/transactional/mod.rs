//! Commits the effects of a transactional handler together with its progress. `ordered::transactional` adds this to a lane.
//!
//! - `transactions`: calls the handler for consecutive messages. `joined_letters` adds their dead letters.
//! - `mark`: stores the progress with the effects. `partial_commit` describes a commit that Redis has applied in part.
//! - `contention`: decides how a lane reacts to conflicts, for example with `reservations`.

mod contention;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod joined_letters;
mod mark;
#[cfg(feature = "admin")]
mod partial_commit;
mod reservations;
mod transactions;

pub(crate) use self::{
    mark::read_mark,
    reservations::Reservations,
    transactions::{Origin, Transactions},
};

#[cfg(feature = "admin")]
pub(crate) use self::{
    joined_letters::ADD_DEAD_LETTERS, mark::DETECT_ERRORS, partial_commit::PartialCommit,
};
