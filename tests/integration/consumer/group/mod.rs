//! Tests of the `consumer::group` module.

mod acknowledgement;
pub(crate) mod basics;
mod child;
mod dead_members;
mod delivery;
mod edge_cases;
mod fixtures;
mod gaps;
mod integrity;
mod members;
mod outcomes;
mod pending;
mod proxy;
mod recovery;
mod replay;
mod retries;
mod retry_content;
mod robustness;
mod scenarios;
