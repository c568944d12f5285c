//! One server's report of its deployment.
//!
//! Node IDs identify a cluster, because an address can pass to another one. This rule applies to every new connection
//! and every slot map.

use std::time::Duration;

use redis::{FromRedisValue, InfoDict};

use super::slot_map::SlotMap;
use crate::{
    config::Address,
    error::{Error, ErrorKind, Result},
    net::connection::Connection,
};

/// The slot map according to one server. Outside a cluster, that server has all slots.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) source: Address,
    pub(super) map: SlotMap,
    /// Increases with each failover.
    pub(super) epoch: u64,
    pub(super) is_cluster: bool,
    /// The node reports `cluster_state:fail`, so its map may be outdated.
    pub(super) is_down: bool,
    /// The node knows no other node.
    is_alone: bool,
}

impl View {
    pub(super) fn standalone(address: &Address) -> Self {
        Self {
            source: address.clone(),
            map: SlotMap::default().into_single_node(address),
            epoch: 0,
            is_cluster: false,
            is_down: false,
            is_alone: true,
        }
    }

    /// Queries a server in one round trip. Fails for a cluster node that knows no assigned slot.
    pub(super) fn read(c: &mut Connection, timeout: Duration) -> Result<Self> {
        let command = |name| redis::cmd("CLUSTER").arg(name).take();
        let replies = c.pipeline(&[command("INFO"), command("SLOTS")], timeout)?;
        let invalid = || {
            let message = "unexpected reply to CLUSTER SLOTS";
            Error::new(ErrorKind::Protocol, "connect", message).with_endpoint(c.endpoint())
        };
        let [info, slots] = <[_; 2]>::try_from(replies).map_err(|_| invalid())?;

        // `CLUSTER INFO` is optional, because the ACL may deny it.
        let info = info.ok().and_then(|v| InfoDict::from_redis_value(v).ok());
        let field = |name| info.as_ref()?.get::<String>(name);
        let is_alone = field("cluster_known_nodes").as_deref() == Some("1");
        let queried = match c.address() {
            Address::Resolved { host, socket } => format!("{host}:{}", socket.port()),
            address => address.to_string(),
        };
        let mut map = match slots {
            Ok(slots) => SlotMap::parse(&slots, &queried).ok_or_else(invalid)?,
            Err(e) if e.is_retryable() => return Err(e),
            Err(_) if !c.is_in_cluster() => return Ok(Self::standalone(c.address())),
            Err(_) if is_alone => SlotMap::default(),
            Err(e) => {
                let grant = "cluster discovery requires the ACL permission +cluster|slots";
                let description = format!("{}: {grant}", e.message());
                return Err(e.with_message(description));
            }
        };

        if is_alone && field("cluster_slots_assigned").as_deref() != Some("0") {
            map = map.into_single_node(c.address());
        }
        if map.nodes().is_empty() {
            return Err(cluster_down(c.address(), "no slot with a known address"));
        }

        let epoch = field("cluster_current_epoch").and_then(|n| n.parse().ok());
        Ok(Self {
            source: c.address().clone(),
            map,
            epoch: epoch.unwrap_or(0),
            is_cluster: true,
            is_down: field("cluster_state").as_deref() == Some("fail"),
            is_alone,
        })
    }

    /// Returns whether `other` describes the same deployment, possibly at a later time.
    ///
    /// One shared ID is not always enough, because a removed node can take its ID to another cluster.
    pub(super) fn includes(&self, other: &Self) -> bool {
        let ours = self.map.ids();
        let theirs = other.map.ids();
        if ours.is_empty() || theirs.is_empty() {
            return ours == theirs && self.is_cluster == other.is_cluster;
        }
        let has_left = other.is_alone && ours.len() > 1;
        !has_left && 2 * ours.intersection(theirs).count() >= ours.len().min(theirs.len())
    }

    /// Returns the most reliable view of one deployment.
    pub(super) fn newest<'a>(views: impl Iterator<Item = &'a Self>) -> Option<&'a Self> {
        views.max_by_key(|view| (!view.is_down, view.epoch))
    }

    /// Returns the newest view of the deployment that most servers belong to, and their number.
    ///
    /// Fails after a tie, or if that cluster is down. `views` must not be empty.
    pub(super) fn elect(views: &[Self]) -> Result<(&Self, usize)> {
        let members = |of: &Self| views.iter().filter(|view| of.includes(view)).count();
        let most = views.iter().map(members).max().unwrap_or_default();
        let leaders = views.iter().filter(|view| members(view) == most);
        let best = Self::newest(leaders.clone()).expect("there is a view");
        if let Some(rival) = leaders.into_iter().find(|view| !best.includes(view)) {
            let message = format!(
                "{} and {} belong to different deployments; remove the wrong address from the \
                 connection string",
                best.source, rival.source
            );
            let e = Error::new(ErrorKind::Connect, "connect", message);
            return Err(e.with_endpoint(best.source.to_string()));
        }

        if best.is_down {
            let state =
                "cluster_state:fail; run `CLUSTER NODES` there to find the failed primaries";
            return Err(cluster_down(&best.source, state));
        }
        Ok((best, most))
    }
}

fn cluster_down(node: &Address, state: &str) -> Error {
    let reply = format!("CLUSTERDOWN the node reports {state}");
    let e = Error::server("connect", reply.as_bytes());
    e.with_kind(ErrorKind::Connect)
        .with_endpoint(node.to_string())
}

#[cfg(test)]
mod tests {
    use redis::Value;

    use super::*;

    #[test]
    fn deployment_is_identified_by_node_ids() {
        // Each letter is a node ID. `!` marks a node that knows no others.
        let view = |ids: &str| {
            let text = |text: String| Value::BulkString(text.into());
            let node =
                |id: char| Value::Array(vec![text("h".into()), Value::Int(1), text(id.into())]);
            let nodes = ids.trim_end_matches('!').chars().map(node);
            let range = [Value::Int(0), Value::Int(9)].into_iter().chain(nodes);
            let slots = Value::Array(vec![Value::Array(range.collect())]);

            View {
                map: SlotMap::parse(&slots, "h:1").unwrap(),
                is_alone: ids.ends_with('!'),
                ..View::standalone(&Address::Unix("s".into()))
            }
        };

        for (known, other, expected) in [
            ("abc", "abx", true),
            ("abc", "c", true),
            ("ab", "bx", true),
            ("a!", "abc", true),
            ("abc", "xyz", false),
            ("abc", "cxy", false),
            ("abc", "c!", false),
            ("abc", "", false),
        ] {
            let is_included = view(known).includes(&view(other));
            assert_eq!(is_included, expected, "{known} {other}");
        }
    }
}
