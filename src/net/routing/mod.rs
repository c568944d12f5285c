//! Chooses the server to connect to.
//!
//! - `target`: the handle that the rest of the crate uses.
//! - `dialer`: connects in the background for a caller with a short timeout.
//! - `redirect`: retries until a deadline, such as after `MOVED` or `ASK`.
//! - `router`: detects the kind of deployment and delegates to the modules below.
//! - `survey`: queries several servers at once. Each reply is a `view`, which identifies a deployment.
//! - `monitor`: polls the configured hosts with `sentinel` or `replication` to select the primary.
//!   `worker` runs the thread of each host.
//! - `primary`: keeps all connections on the selected primary.
//! - `cluster`: finds the Redis Cluster node that owns a hash slot. `cluster_monitor` polls the slot map.
//! - `key_router`: routes each command of a cluster connection by its key, over one `link` per node.
//!   It sends a wait to each node with writes.
//! - `slot_map`: parses `CLUSTER SLOTS`, `MOVED` and `ASK`.

mod cluster;
mod cluster_monitor;
mod dialer;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod key_router;
mod link;
mod monitor;
mod primary;
mod redirect;
mod replication;
mod router;
mod sentinel;
mod slot_map;
mod survey;
mod target;
#[cfg(all(test, not(loom)))]
mod tests;
mod view;
mod worker;

pub(crate) use self::{
    dialer::Dialer,
    key_router::NODE_OF,
    monitor::TopologyProblem,
    redirect::{RedirectState, follow_redirects, is_redirect, retry_until, retry_write},
    target::Target,
};
