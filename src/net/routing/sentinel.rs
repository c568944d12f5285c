//! Finds the primary through Redis Sentinel.
//!
//! All sentinels are polled. Unlike a subscription to `+switch-master`, polling cannot miss an
//! announcement, and it returns the epoch that identifies an outdated sentinel.

use std::collections::HashMap;

use super::monitor::{Discovery, Host, POLL_TIMEOUT, PrimarySelection, TopologyProblem};
use crate::{
    config::{AclRole, AclRules, Address},
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    net::{connection::Connection, handshake::RequiredRole},
};

#[derive(Clone)]
pub(super) struct Sentinel {
    service: String,
}

/// The primary according to one sentinel.
pub(super) struct Announcement {
    primary: Address,
    /// Increases with each failover.
    epoch: u64,
}

impl Sentinel {
    pub(super) fn new(service: &str) -> Self {
        Self {
            service: service.to_owned(),
        }
    }

    fn query(&self, c: &mut Connection) -> Result<Announcement> {
        let command = |name| redis::cmd("SENTINEL").arg(name).arg(&self.service).take();
        // During a failover, `MASTER` returns the new epoch with the old address. The second command
        // returns an address that is at least as recent as the epoch.
        let state: HashMap<String, String> = c.query(&command("MASTER"), POLL_TIMEOUT)?;
        let (host, port): (String, u16) =
            c.query(&command("GET-MASTER-ADDR-BY-NAME"), POLL_TIMEOUT)?;
        let epoch = state.get("config-epoch").and_then(|n| n.parse().ok());
        let host = host.into();
        Ok(Announcement {
            primary: Address::Tcp { host, port },
            epoch: epoch.unwrap_or(0),
        })
    }
}

impl Discovery for Sentinel {
    type Report = Announcement;

    const ROLE: RequiredRole = RequiredRole::Sentinel;

    fn poll(&mut self, connection: &mut Connection) -> Result<Announcement> {
        self.query(connection).map_err(|e| {
            if !e.reply_contains("No such master") {
                return e;
            }
            let message = format!(
                "the service {:?} is unknown; SENTINEL MASTERS lists the service names",
                self.service
            );
            e.with_kind(ErrorKind::Config).with_message(message)
        })
    }

    /// Selects the announcement with the highest epoch.
    fn select(hosts: &[Host<Announcement>], current: Option<&Address>) -> PrimarySelection {
        let reachable = hosts.iter().filter(|h| h.is_reachable()).count();
        // A minority may have missed a failover, so it cannot override the last replies of the
        // others. A majority can, because epochs restart when the sentinels are reconfigured.
        let has_majority = reachable * 2 > hosts.len();
        let voters = hosts.iter().filter(|h| h.is_reachable() || !has_majority);
        let announcements = voters.filter_map(|h| h.report.as_ref());
        let newest = announcements.clone().max_by_key(|a| {
            let votes = announcements.clone().filter(|b| b.primary == a.primary);
            (a.epoch, votes.count(), Some(&a.primary) == current)
        });
        let problem = (reachable == 0 && newest.is_some()).then(|| {
            let e = discovery_error(hosts);
            TopologyProblem::SentinelsDown(format!("a failover would not be noticed: {e}"))
        });
        let primary = newest.map(|a| a.primary.clone());
        PrimarySelection {
            primary: primary.ok_or_else(|| discovery_error(hosts)),
            problem,
        }
    }
}

/// Returns the most specific error of the sentinels, with a remedy.
fn discovery_error(hosts: &[Host<Announcement>]) -> Error {
    const SUMMARY: &str = "no sentinel reports a primary";
    let errors = hosts.iter().filter_map(|h| h.error.as_ref());
    let Some(e) = errors.min_by_key(|e| (e.is_retryable(), e.server_code().is_none())) else {
        return Error::new(ErrorKind::Connect, "connect", SUMMARY);
    };
    let remedy = match e.server_error_kind() {
        Some(ServerErrorKind::Auth) => "; check sentinelUser and sentinelPassword".into(),
        Some(ServerErrorKind::NoPermission) => format!(
            "; grant {} on the sentinels",
            AclRules::of(AclRole::Sentinel).list()
        ),
        _ => String::new(),
    };
    let kind = match e.kind() {
        kind @ (ErrorKind::Config | ErrorKind::Protocol) => kind,
        _ => ErrorKind::Connect,
    };
    e.clone()
        .with_kind(kind)
        .with_outcome(Outcome::NotApplied)
        .with_message(format!("{SUMMARY}: {}{remedy}", e.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_announcement_is_selected() {
        let address = |name: &str| Address::Unix(name.into());
        // Each sentinel is a primary, an epoch, and `?` if it has become unreachable.
        for (sentinels, expected) in [
            ("a0 a0 b1", "b"),
            ("a0 b1? b1?", "b"),
            ("a0 a0 b1?", "a"),
            ("b0 b0 a0", "b"),
            ("a0 b0", "a"),
            ("a0? b1? a0?", "b"),
        ] {
            let host = |text: &str| Host {
                address: address("sentinel"),
                report: Some(Announcement {
                    primary: address(&text[..1]),
                    epoch: text[1..2].parse().unwrap(),
                }),
                error: text.ends_with('?').then(|| Error::config("down")),
            };
            let hosts: Vec<_> = sentinels.split(' ').map(host).collect();
            let selected = Sentinel::select(&hosts, Some(&address("a"))).primary;
            assert_eq!(selected.unwrap(), address(expected), "{sentinels}");
        }
    }
}
