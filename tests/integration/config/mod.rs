//! Tests of the `config` module.

mod acl;
mod startup;
