//! Detects members on this host whose process has exited, so that their leases need not expire.
//!
//! Each member stores its token in the field `process:<incarnation>:<scope>:<PID>:<start time>` of
//! the ownership hash, or in `process:<incarnation>` if it cannot identify its process. A restart
//! under the same name therefore changes the length of the hash, which the older process polls.

use std::collections::VecDeque;

use crate::{
    runtime::os,
    wire::{LeaseHolder, PROCESS, hash_of},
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

#[derive(Debug)]
pub(super) struct LocalMembers {
    own_field: String,
    /// The hash of [`os::pid_scope`].
    scope: Option<String>,
    members: Vec<LocalMember>,
    /// Clones of a VM snapshot share a scope, so a member that seems to have exited may renew
    /// again. It is released only once.
    released: VecDeque<LeaseHolder>,
}

impl LocalMembers {
    pub(super) fn new(token: &LeaseHolder) -> Self {
        let (pid, incarnation) = (std::process::id(), token.incarnation());
        let scope = os::pid_scope().map(|scope| format!("{:016x}", hash_of(scope.as_bytes())));
        let own_field = match (&scope, os::start_time(pid)) {
            (Some(scope), Some(start)) => format!("{PROCESS}{incarnation}:{scope}:{pid}:{start}"),
            _ => format!("{PROCESS}{incarnation}"),
        };
        Self {
            own_field,
            scope,
            members: Vec::new(),
            released: VecDeque::new(),
        }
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
        let mut members = self.members.iter();
        members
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
        let (me, other) = (LeaseHolder::read(b"a#1"), LeaseHolder::read(b"b#2"));
        let (scope, pid) = (LocalMembers::new(&me).scope.unwrap(), std::process::id());
        let (start, unused) = (os::start_time(pid).unwrap(), i32::MAX);
        for (case, process, has_exited) in [
            ("running", format!(":{scope}:{pid}:{start}"), false),
            ("gone", format!(":{scope}:{unused}:{start}"), true),
            ("PID reused", format!(":{scope}:{pid}:{}", start - 1), true),
            ("other scope", format!(":0:{unused}:{start}"), false),
            ("invalid PID", format!(":{scope}:0:{start}"), false),
            ("unidentified", String::new(), false),
        ] {
            let fields = [(format!("process:2{process}"), other.clone())];
            let mut members = LocalMembers::new(&me);
            members.update(&fields);
            assert_eq!(members.find_exited().is_some(), has_exited, "{case}");
            members.mark_released(other.clone());
            members.update(&fields);
            assert!(members.find_exited().is_none(), "{case}");
        }
    }
}
