//! Tests of the `config` module.
//!
//! `acl` tests the ACL rules, `startup` the effect of settings on startup, and `threads` the thread hook.

mod acl;
mod startup;
mod threads;
