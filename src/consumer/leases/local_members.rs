//! Detects members on this host whose process has exited, so that their leases need not expire.
//! Only the kernel can show that. A closed connection is not enough, because the handler may still be running.
//!
//! Each member stores its token in a field of the ownership hash, which is named
//! `process:<incarnation>,<TTL>,<server time at start>`. If it can identify its process, it appends
//! `:<scope>:<PID>:<start time>`. A restart under the same name therefore changes the length of the
//! hash, which the older process polls. The server time decides between two processes with the same name, and an
//! expiry beyond the TTL shows that the clock was set back.
//!
//! The processes form a ring by start time, in which each polls only its predecessors. A member checks
//! all processes once when a renewal lists them.

use std::{cmp::Reverse, collections::VecDeque};

use crate::{
    base::os,
    wire::{LeaseHolder, hash_of},
};

/// The number of released members to remember.
const MAX_RELEASED: usize = 64;

/// The number of processes to poll. With two, one frozen process does not hide an exit.
const WATCHED_PROCESSES: usize = 2;

/// Identifies a process on this host. Ordered by start time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct LocalProcess {
    start_time: u64,
    pub(super) pid: u32,
}

impl LocalProcess {
    fn has_exited(self) -> bool {
        os::has_exited(self.pid, self.start_time)
    }
}

/// Another member whose PID is valid in this process.
#[derive(Clone, Debug)]
pub(super) struct LocalMember {
    pub(super) token: LeaseHolder,
    /// The name of its process field.
    pub(super) field: String,
    pub(super) process: LocalProcess,
}

#[derive(Debug, Default)]
pub(super) struct LocalMembers {
    /// Empty before the first connection.
    own_field: String,
    /// The hash of [`os::pid_scope`].
    scope: Option<String>,
    own_process: LocalProcess,
    /// The members of other processes: first those that had exited, then the nearest predecessors.
    members: Vec<LocalMember>,
    /// Clones of a VM snapshot share a scope, so a member that seems to have exited may renew
    /// again. It is released only once per connection.
    released: VecDeque<LeaseHolder>,
}

impl LocalMembers {
    /// Call this for each new connection. `server_ms` is the server's time.
    pub(super) fn on_connect(&mut self, token: &LeaseHolder, ttl_ms: u64, server_ms: u64) {
        // A failover may have restored the leases that were released.
        self.released.clear();
        if !self.own_field.is_empty() {
            return;
        }

        let pid = std::process::id();
        let name = token.process_field(ttl_ms);
        self.scope = os::pid_scope().map(|scope| format!("{:016x}", hash_of(scope.as_bytes())));
        let start_time = os::start_time(pid);
        self.own_process = LocalProcess {
            start_time: start_time.unwrap_or(0),
            pid,
        };
        self.own_field = match (&self.scope, start_time) {
            (Some(scope), Some(start)) => format!("{name},{server_ms}:{scope}:{pid}:{start}"),
            _ => format!("{name},{server_ms}"),
        };
    }

    /// Returns the name of this member's process field.
    pub(super) fn own_field(&self) -> &str {
        &self.own_field
    }

    /// Replaces the members with the local ones among the process fields of a renewal.
    pub(super) fn update(&mut self, fields: &[(String, LeaseHolder)]) {
        let parse = |(field, token): &(String, LeaseHolder)| {
            let mut parts = field.split(':').skip(2);
            let is_local = parts.next()? == self.scope.as_ref()?;
            let member = LocalMember {
                token: token.clone(),
                field: field.clone(),
                process: LocalProcess {
                    pid: parts.next()?.parse().ok()?,
                    start_time: parts.next()?.parse().ok()?,
                },
            };
            (is_local && !self.released.contains(token)).then_some(member)
        };

        let own = self.own_process;
        self.members = fields.iter().filter_map(parse).collect();
        self.members.retain(|member| member.process != own);
        self.members
            .sort_by_key(|member| (member.process > own, Reverse(member.process)));
        self.members
            .sort_by_cached_key(|member| !member.process.has_exited());
    }

    /// Returns one member of each process to poll.
    fn watched(&self) -> impl Iterator<Item = &LocalMember> {
        let processes = self.members.chunk_by(|a, b| a.process == b.process);
        processes.take(WATCHED_PROCESSES).map(|members| &members[0])
    }

    /// Returns a watched member whose process has exited.
    pub(super) fn find_exited(&self) -> Option<LocalMember> {
        self.watched()
            .find(|member| member.process.has_exited())
            .cloned()
    }

    pub(super) fn mark_released(&mut self, token: LeaseHolder) {
        self.members.retain(|member| member.token != token);
        self.released.push_front(token);
        self.released.truncate(MAX_RELEASED);
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn each_process_polls_its_two_predecessors() {
        // None of these exists, so all rank alike. Each has two members.
        let pid = i32::MAX.unsigned_abs();
        let field = |n| {
            (
                format!("process:{n}:scope:{pid}:{}", n / 2),
                LeaseHolder::read(b"b#2"),
            )
        };
        let fields: Vec<_> = (0..200).map(field).collect();
        for (start_time, expected) in [(0, [99, 98]), (1, [0, 99]), (50, [49, 48])] {
            let mut members = LocalMembers {
                scope: Some("scope".into()),
                own_process: LocalProcess { start_time, pid },
                ..LocalMembers::default()
            };
            members.update(&fields);
            let watched: Vec<_> = members.watched().map(|m| m.process.start_time).collect();
            assert_eq!(watched, expected);
        }
    }

    #[test]
    fn member_has_exited_only_if_its_process_is_gone_from_this_scope() {
        let me = LeaseHolder::read(b"a#1");
        let other = LeaseHolder::read(b"b#2");
        let connected = || {
            let mut members = LocalMembers::default();
            members.on_connect(&me, 1, 1);
            members
        };
        let scope = connected().scope.unwrap();

        let pid = std::process::id();
        let start = os::start_time(pid).unwrap();
        let unused = i32::MAX;
        for (case, process, has_exited) in [
            ("running", format!(":{scope}:{pid}:{start}"), false),
            ("gone", format!(":{scope}:{unused}:{start}"), true),
            ("PID reused", format!(":{scope}:{pid}:{}", start - 1), true),
            ("other scope", format!(":0:{unused}:{start}"), false),
            ("invalid PID", format!(":{scope}:0:{start}"), false),
            ("unidentified", String::new(), false),
        ] {
            let fields = [(format!("process:2{process}"), other.clone())];
            let mut members = connected();
            members.own_process = LocalProcess::default(); // It would not be checked.
            members.update(&fields);
            assert_eq!(members.find_exited().is_some(), has_exited, "{case}");
            members.mark_released(other.clone());
            members.update(&fields);
            assert!(members.find_exited().is_none(), "{case}");
        }
    }
}
