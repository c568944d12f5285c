//! Finds the primary through Redis Sentinel.
//!
//! All sentinels are polled. Unlike a subscription to `+switch-master`, polling cannot miss an
//! announcement, and it returns the epoch that identifies an outdated sentinel.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use super::{
    monitor::{Discovery, Host, POLL_TIMEOUT, PrimarySelection, TopologyProblem},
    survey::most_specific,
};
use crate::{
    base::clock,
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
    /// Identifies a primary with several addresses. `None` until the sentinel has reached it.
    run_id: Option<String>,
    /// Includes replicas that are down or retired.
    replicas: Option<u32>,
    /// When the primary last replied to this sentinel. `None` while the sentinel doubts or replaces it.
    reached_at: Option<Instant>,
}

impl Announcement {
    fn agrees_with(&self, other: &Self) -> bool {
        self.primary == other.primary || self.run_id.is_some() && self.run_id == other.run_id
    }
}

impl Sentinel {
    pub(super) fn new(service: &str) -> Self {
        Self {
            service: service.to_owned(),
        }
    }

    fn query(&self, c: &mut Connection) -> Result<Announcement> {
        let command = |name| redis::cmd("SENTINEL").arg(name).arg(&self.service).take();
        let started = clock::now();
        // During a failover, `MASTER` returns the new epoch with the old address. The second command
        // returns an address that is at least as recent as the epoch.
        let state: HashMap<String, String> = c.query(&command("MASTER"), POLL_TIMEOUT)?;
        let (host, port): (String, u16) =
            c.query(&command("GET-MASTER-ADDR-BY-NAME"), POLL_TIMEOUT)?;
        let epoch = state.get("config-epoch").and_then(|n| n.parse().ok());
        let host = host.into();

        let is_undisputed = state.get("flags").is_some_and(|flags| flags == "master");
        let silence = state.get("last-ok-ping-reply").filter(|_| is_undisputed);
        let silence = silence.and_then(|ms| ms.parse().ok());

        Ok(Announcement {
            primary: Address::Tcp { host, port },
            epoch: epoch.unwrap_or(0),
            run_id: state.get("runid").filter(|id| !id.is_empty()).cloned(),
            replicas: state.get("num-slaves").and_then(|n| n.parse().ok()),
            reached_at: silence.and_then(|ms| started.checked_sub(Duration::from_millis(ms))),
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

    /// Selects the primary that most sentinels announce at the highest epoch. A tie selects none.
    fn select(hosts: &[Host<Announcement>], current: Option<&Address>) -> PrimarySelection {
        let reachable = hosts.iter().filter(|h| h.is_reachable()).count();
        // A minority may have missed a failover, so it cannot override the last replies of the
        // others. A majority can, because epochs restart when the sentinels are reconfigured.
        let has_majority = reachable * 2 > hosts.len();
        let voters = hosts.iter().filter(|h| h.is_reachable() || !has_majority);
        let mut votes: Vec<_> = voters
            .filter_map(|h| Some((h, h.report.as_ref()?)))
            .collect();
        let epoch = votes.iter().map(|(_, a)| a.epoch).max();
        votes.retain(|(_, a)| Some(a.epoch) == epoch);

        let support = |a: &Announcement| {
            let mut agreeing = votes.iter().filter(|(_, b)| a.agrees_with(b));
            (
                agreeing.clone().count(),
                agreeing.any(|(h, _)| h.is_reachable()),
            )
        };
        let best = votes
            .iter()
            .max_by_key(|(_, a)| (support(a), Some(&a.primary) == current));
        let Some((source, best)) = best else {
            return PrimarySelection {
                primary: Err(discovery_error(hosts)),
                origin: None,
                problem: None,
                known_replicas: None,
                reached_at: None,
            };
        };

        let rivals = || votes.iter().filter(|(_, a)| !a.agrees_with(best));
        let conflict = |action: &str| {
            let describe =
                |(h, a): &(&Host<_>, &Announcement)| format!("{}: {}", h.address, a.primary);
            let votes: Vec<_> = votes.iter().map(describe).collect();
            format!(
                "the sentinels announce different primaries at the same epoch ({}), so {action}; \
                 correct the wrong sentinels with SENTINEL REMOVE and SENTINEL MONITOR",
                votes.join(", ")
            )
        };

        let mut primary = Ok(best.primary.clone());
        let mut problem = None;
        if rivals().any(|(_, a)| support(a) == support(best)) {
            let message = conflict("all commands are refused");
            let e = Error::new(ErrorKind::Connect, "connect", message.clone());
            primary = Err(e.with_endpoint(source.address.to_string()));
            problem = Some(TopologyProblem::MultiplePrimaries(message));
        } else if rivals().any(|(h, _)| h.is_reachable()) {
            let message = conflict("the client follows the majority");
            problem = Some(TopologyProblem::MultiplePrimaries(message));
        } else if reachable == 0 {
            let message = format!(
                "a failover would not be noticed: {}",
                discovery_error(hosts)
            );
            problem = Some(TopologyProblem::SentinelsDown(message));
        }

        let origin = Some(format!(
            "the sentinel {} announced this address; if it is wrong, check sentinel monitor, \
             sentinel announce-hostnames, replica-announce-ip and replica-announce-port",
            source.address
        ));

        let agreeing = votes.iter().filter(|(_, a)| a.agrees_with(best));
        let mut reached: Vec<_> = agreeing.filter_map(|(_, a)| a.reached_at).collect();
        reached.sort_unstable();

        PrimarySelection {
            reached_at: reached.iter().rev().nth(hosts.len() / 2).copied(),
            primary,
            origin,
            problem,
            known_replicas: votes.iter().filter_map(|(_, a)| a.replicas).max(),
        }
    }
}

/// Returns the most specific error of the sentinels, with a remedy.
fn discovery_error(hosts: &[Host<Announcement>]) -> Error {
    const SUMMARY: &str = "no sentinel reports a primary";

    let errors = hosts.iter().filter_map(|h| h.error.as_ref());
    let Some(e) = most_specific(errors) else {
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
    fn primary_counts_as_reached_since_the_oldest_reply_to_a_majority() {
        let start = clock::now();
        let at = |seconds: u32| start + Duration::from_secs(seconds.into());
        // Each sentinel is the time of its last reply from the primary, or `-` if it doubts the primary.
        for (sentinels, expected) in [
            ("951", Some(5)),
            ("9-1", Some(1)),
            ("9--", None),
            ("91", Some(1)),
            ("9", Some(9)),
        ] {
            let host = |time: char| {
                let mut host = Host::new(Address::Unix("sentinel".into()));
                host.report = Some(Announcement {
                    primary: Address::Unix("primary".into()),
                    epoch: 0,
                    run_id: None,
                    replicas: None,
                    reached_at: time.to_digit(10).map(at),
                });
                host
            };

            let hosts: Vec<_> = sentinels.chars().map(host).collect();
            let reached_at = Sentinel::select(&hosts, None).reached_at;
            assert_eq!(reached_at, expected.map(at), "{sentinels}");
        }
    }

    #[test]
    fn newest_announcement_is_selected() {
        let address = |name: &str| Address::Unix(name.into());
        // Each sentinel is a primary, an epoch, and `?` if it has become unreachable. `A` is an alias of `a`.
        for (sentinels, expected, is_conflict) in [
            ("a0 a0 b1", Some("b"), false),
            ("a0 b1? b1?", Some("b"), false),
            ("a0 a0 b1?", Some("a"), false),
            ("a0? b1? a0?", Some("b"), false),
            ("a0 A0", Some("a"), false),
            ("a0? b0", Some("b"), false),
            ("b0 b0 a0", Some("b"), true),
            ("a0 b0", None, true),
            ("a1 b1 a0", None, true),
        ] {
            let host = |text: &str| {
                let mut host = Host::new(address("sentinel"));
                host.report = Some(Announcement {
                    primary: address(&text[..1]),
                    epoch: text[1..2].parse().unwrap(),
                    run_id: Some(text[..1].to_lowercase()),
                    replicas: None,
                    reached_at: None,
                });
                host.error = text.ends_with('?').then(|| Error::config("down"));
                host
            };

            let hosts: Vec<_> = sentinels.split(' ').map(host).collect();
            let selection = Sentinel::select(&hosts, Some(&address("a")));
            assert_eq!(selection.primary.ok(), expected.map(address), "{sentinels}");
            let problem = selection.problem;
            let is_reported = matches!(problem, Some(TopologyProblem::MultiplePrimaries(_)));
            assert_eq!(is_reported, is_conflict, "{sentinels}");
        }
    }
}
