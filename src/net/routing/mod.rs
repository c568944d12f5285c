//! Chooses the server to connect to.
//!
//! - `target`: the handle that the rest of the crate uses.
//! - `redirect`: retries after `MOVED`, `ASK` and similar replies.
//! - `router`: detects the kind of deployment and delegates to one of the next two modules.
//! - `standalone`: finds the primary among the configured addresses.
//! - `cluster`: finds the Redis Cluster node that owns a hash slot.
//! - `slot_map`: parses `CLUSTER SLOTS` and `MOVED`.

mod cluster;
mod redirect;
mod router;
mod slot_map;
mod standalone;
mod target;

pub(crate) use self::{
    redirect::{RedirectState, follow_redirects, is_redirect},
    target::Target,
};
