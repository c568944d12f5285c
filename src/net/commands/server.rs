//! Server and transaction commands.

use std::{collections::HashMap, time::Duration};

use super::{
    history::if_available,
    request::{Request, request, run_each, script},
};
use crate::{
    error::Result,
    net::{
        Connection, PeerList, ReplicationReport,
        routing::NODE_OF,
        scripts::{NO_ARGS, scripts},
    },
};

scripts! {
    HAS_REPLICA = "has_replica", "no-writes", [];
}

pub(crate) fn ping() -> Request<()> {
    request("PING", NO_ARGS)
}

/// Returns the server time in Unix milliseconds.
pub(crate) fn time() -> Request<u64> {
    request("TIME", NO_ARGS).try_map(|(seconds, micros): (u64, u32)| {
        let ms = u128::from(seconds) * 1000 + u128::from(micros / 1000);
        let ms = i64::try_from(ms).map_err(|_| "the time is out of range")?;
        Ok(ms.cast_unsigned())
    })
}

/// Returns the fields of the default `INFO` sections.
pub(crate) fn info() -> Request<HashMap<String, String>> {
    info_fields(None)
}

/// Returns the fields of `INFO replication`.
pub(crate) fn info_replication() -> Request<HashMap<String, String>> {
    info_fields(Some("replication"))
}

/// Returns the replication state of the server.
pub(crate) fn replication_report() -> Request<ReplicationReport> {
    request("INFO", &ReplicationReport::SECTIONS[..])
        .map(|text: String| ReplicationReport::parse(&text))
}

/// Returns a cluster node's list of its peers. Reads the time with `INFO`, because some roles lack `TIME`.
pub(crate) fn peer_list(c: &mut Connection, timeout: Duration) -> Result<PeerList> {
    let time_ms = replication_report().run(c, timeout)?.time_ms;
    let nodes = request::<String>("CLUSTER", "NODES").run(c, timeout)?;
    Ok(PeerList::parse(&nodes, time_ms))
}

/// Sends a `WAIT` that returns at once.
pub(crate) fn try_wait() -> Request<()> {
    request("WAIT", (0, 1))
}

fn info_fields(section: Option<&str>) -> Request<HashMap<String, String>> {
    request("INFO", section).map(|text: String| {
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        fields
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    })
}

/// The memory of one server, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct MemoryInfo {
    /// The memory that counts towards `maxmemory`.
    pub(crate) used: u64,
    /// `maxmemory`, or 0 if it is unset or unknown.
    pub(crate) limit: u64,
    /// Whether the server has an eviction policy.
    pub(crate) evicts: bool,
}

/// Returns a section of `INFO` from the node that has the [`routing_key`](Connection::routing_key).
fn node_info(section: &str, routing_key: Option<&[u8]>) -> Request<String> {
    request("INFO", (section, routing_key.map(|key| (NODE_OF, key))))
}

/// Returns the memory of the node that has the [`routing_key`](Connection::routing_key). It uses no script, because
/// some managed services forbid `INFO` there.
pub(crate) fn server_memory(routing_key: Option<&[u8]>) -> Request<MemoryInfo> {
    node_info("memory", routing_key).map(|text| {
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
        let bytes = |name| field(name).and_then(|n| n.parse().ok()).unwrap_or(0_u64);
        MemoryInfo {
            used: bytes("used_memory:").saturating_sub(bytes("mem_not_counted_for_evict:")),
            limit: bytes("maxmemory:"),
            evicts: field("maxmemory_policy:").is_some_and(|policy| policy.contains('-')),
        }
    })
}

/// Returns whether the node that has `key` has a connected replica, or `false` if `INFO` is unavailable. Takes one round
/// trip, and includes that node in the next `WAIT`. A tool that announces port 0 does not count.
///
/// Only the script follows a redirect, and only the plain `INFO` works where scripts may not call it.
pub(crate) fn has_replica(
    c: &mut Connection,
    key: impl AsRef<[u8]>,
    timeout: Duration,
) -> Result<bool> {
    let key = key.as_ref();
    let plain = node_info("replication", c.routing_key(key));
    let is_replica = |line: &str| line.contains("state=online") && !line.contains(",port=0,");
    let requests = [
        script(&HAS_REPLICA, key, NO_ARGS),
        plain.map(move |text| text.lines().any(is_replica)),
    ];
    let mut replies = run_each(c, requests, timeout)?.into_iter();
    let mut next = || replies.next().unwrap_or(Ok(false));
    Ok(next()? || if_available(next())?.unwrap_or(false))
}

/// Returns whether `user` has the ACL permissions for `command`, without running it.
pub(crate) fn acl_dryrun(user: &str, command: &[&str]) -> Request<bool> {
    request("ACL", ("DRYRUN", user, command)).map(|reply: String| reply == "OK")
}

pub(crate) fn config_get(names: &[&str]) -> Request<HashMap<String, String>> {
    request("CONFIG", ("GET", names))
}

pub(crate) fn client_list() -> Request<String> {
    request("CLIENT", ("LIST", "TYPE", "normal"))
}

pub(crate) fn client_list_id(id: u64) -> Request<String> {
    request("CLIENT", ("LIST", "ID", id))
}

pub(crate) fn client_kill(id: u64) -> Request<()> {
    request("CLIENT", ("KILL", "ID", id))
}

pub(crate) fn unwatch() -> Request<()> {
    request("UNWATCH", NO_ARGS)
}

pub(crate) fn discard() -> Request<()> {
    request("DISCARD", NO_ARGS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        base::clock,
        net::{Interrupt, Target},
        testing::PrivateServer,
    };

    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn replica_that_announces_port_0_does_not_count() {
        let builder = || PrivateServer::builder().config("repl-diskless-sync no");
        let primary = builder().tcp().start().unwrap();
        let target = Target::parse(&primary.url()).unwrap();
        let mut c = target.connect("test", None, LONG).unwrap();

        // A server without TCP announces port 0.
        let replicas = [builder(), builder().tcp()].map(|builder| builder.start().unwrap());
        for (count, replica) in (1..).zip(&replicas) {
            let port = primary.port().to_string();
            replica.command(&["REPLICAOF", "127.0.0.1", &port]).unwrap();
            let deadline = clock::after(LONG);
            let info = || primary.command(&["INFO", "replication"]).unwrap().text();
            while info().matches("state=online").count() < count {
                assert!(clock::now() < deadline, "{}", info());
                Interrupt::default().pause(Duration::from_millis(10));
            }

            let in_script: bool = script(&HAS_REPLICA, "k", NO_ARGS)
                .run(&mut c, LONG)
                .unwrap();
            assert_eq!(in_script, count == 2);
            assert_eq!(has_replica(&mut c, "k", LONG).unwrap(), count == 2);
        }
    }
}
