//! Tests of the `config` module.
//!
//! `acl` tests the ACL rules, `acl_denials` a missing permission, `startup` the effect of settings on startup, and
//! `threads` the thread hook.

pub mod acl;
mod acl_denials;
mod data_loss;
mod startup;
mod threads;
