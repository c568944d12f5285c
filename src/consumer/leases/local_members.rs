//! Detects members on this host whose process has exited, so that their leases need not expire.
//!
//! Each member stores its token in a field of the ownership hash, which is named
//! `process:<incarnation>,<TTL>,<server time at start>`. If it can identify its process, it appends
//! `:<scope>:<PID>:<start time>`. A restart under the same name therefore changes the length of the
//! hash, which the older process polls.

use std::collections::VecDeque;

use crate::{
    base::os,
    wire::{LeaseHolder, hash_of},
};

/// The number of released members to remember.
const MAX_RELEASED: usize = 64;

/// Another member whose PID is valid in this process.
#[derive(Clone, Debug)]
pub(super) struct LocalMember {
    pub(super) token: LeaseHolder,
    /// The name of its process field.
    pub(super) field: String,
    pub(super) pid: u32,
    start_time: u64,
}

#[derive(Debug, Default)]
pub(super) struct LocalMembers {
    /// Empty before the first connection.
    own_field: String,
    /// The hash of [`os::pid_scope`].
    scope: Option<String>,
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
        self.own_field = match (&self.scope, os::start_time(pid)) {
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
                pid: parts.next()?.parse().ok()?,
                start_time: parts.next()?.parse().ok()?,
            };
            (is_local && !self.released.contains(token)).then_some(member)
        };

        let others = fields.iter().filter(|(field, _)| *field != self.own_field);
        self.members = others.filter_map(parse).collect();
    }

    /// Returns a member whose process has exited.
    pub(super) fn find_exited(&self) -> Option<LocalMember> {
        self.members
            .iter()
            .find(|m| os::has_exited(m.pid, m.start_time))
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
            members.update(&fields);
            assert_eq!(members.find_exited().is_some(), has_exited, "{case}");
            members.mark_released(other.clone());
            members.update(&fields);
            assert!(members.find_exited().is_none(), "{case}");
        }
    }
}
