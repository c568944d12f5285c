//! Tests of the `config` module.
//!
//! `acl` tests the ACL rules, and `startup` the effect of settings on startup.

mod acl;
mod startup;
