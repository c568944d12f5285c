//! Claims the pending entries of dead members and entries that have been idle too long.

use std::sync::Arc;

use redis::Value;

use super::{MAX_KEEP_ALIVE_IDS, Reclaimer, can_take_more, is_streamlane_member};
use crate::{
    commands,
    commands::StreamInfo,
    consumer::group::{
        group_recovery::missed_field,
        in_flight::InFlight,
        shared::LaneSource,
        xclaim::{ClaimedEntries, claim_pending, format_ids},
    },
    error::Result,
    net::KnownServerBug,
    runtime::{clock, log},
    scripts::REMOVE_MEMBER,
    wire::StreamId,
};

/// The maximum number of claim requests per member in one round.
const MAX_CLAIM_ROUNDS: usize = 10;
/// The `COUNT` of `XAUTOCLAIM`.
const AUTOCLAIM_COUNT: usize = 100;
/// `XAUTOCLAIM` calls per stream and turn. Each call inspects up to ten times [`AUTOCLAIM_COUNT`] pending entries.
const MAX_SCAN_CALLS: usize = 20;
/// The map of dead members is cleared when it reaches this size.
const MAX_DEAD_MEMBERS: usize = 10_000;

impl Reclaimer {
    /// Claims the entries of dead members, and removes dead members that have none.
    pub(super) fn claim_from_dead_members(
        &mut self,
        n: u32,
        stream: &[u8],
        in_flight: &InFlight,
        connected: &mut Option<String>,
    ) -> Result<()> {
        let group = Arc::clone(&self.group);
        let members = commands::xinfo_consumers(stream, &group.member.group);
        for commands::MemberInfo { name, pending, .. } in
            members.run(self.connection()?, group.timeout)?
        {
            if pending > 0 && !self.is_shared(n) && *name != *group.member.name {
                // The previous owner's blocking read can still receive entries after it lost the
                // partition.
                in_flight.signal_strays();
            }
            if *name == *group.member.name
                || !is_streamlane_member(&name)
                || self.live.contains(&name)
            {
                continue;
            }
            if !self.dead.contains_key(&name) {
                // The member may have joined since the last check.
                self.has_changed |= self.refresh_members()?;
                if self.live.contains(&name) {
                    continue;
                }
            }
            self.saw_dead = true;
            let now = clock::now();
            if self.dead.len() >= MAX_DEAD_MEMBERS {
                self.dead.clear();
            }
            let since = *self.dead.entry(name.clone()).or_insert(now);
            let confirmed_dead = now.duration_since(since) >= self.config.ttl;
            if pending == 0 {
                if confirmed_dead {
                    let missed = missed_field(n, &name);
                    let args = [&*group.member.group, &name, &missed];
                    let keys = [stream, group.keys.meta.as_bytes()];
                    self.run_script(&REMOVE_MEMBER, &keys, &args)?;
                    log::debug!(
                        "removed dead group member ({} partition={} member={name:?})",
                        self.name,
                        label(n)
                    );
                }
                continue;
            }
            if !self.is_shared(n) {
                continue;
            }
            // A process whose heartbeat was overwritten by another with the same pod name may still
            // be running.
            if !confirmed_dead
                && self.has_same_pod_name(&name)
                && self.is_connected(&name, connected)?
            {
                continue;
            }
            let mut all = ClaimedEntries::default();
            let source_key = (LaneSource::from_lane(n), stream);
            let connection = self.connection()?;
            let taken = claim_pending(
                connection,
                &group,
                source_key,
                (&name, MAX_CLAIM_ROUNDS),
                &mut all,
            );
            // Even a failed request may have claimed entries.
            in_flight.signal_claimed();
            if all.entries > 0 {
                log::throttled!(
                    log::Level::Info,
                    self.claimed_throttle,
                    "claimed pending messages of a dead member (event=pending_claimed {} \
                     partition={} count={} member={name:?}){}{suppressed}",
                    self.name,
                    label(n),
                    all.entries,
                    if all.more { "; more remain" } else { "" }
                );
            }
            if !all.deleted.is_empty() {
                log::error_throttled!(
                    self.deleted_throttle,
                    "pending messages were deleted from the stream and are lost \
                     (event=pending_deleted {} partition={} count={} member={name:?} \
                     ids=[{}]){suppressed}",
                    self.name,
                    label(n),
                    all.deleted.len(),
                    format_ids(&all.deleted)
                );
                in_flight.record_lost(all.deleted.len() as u64);
            }
            match taken {
                Err(e) if e.is_connection_reusable() => {
                    log::debug!(
                        "cannot claim pending messages: {e} ({} member={name:?})",
                        self.name
                    );
                }
                taken => taken?,
            }
        }
        Ok(())
    }

    /// Scans each shared stream's whole pending list once per claim interval. A lane has a cursor while its scan is
    /// incomplete, so a long scan continues on the next turn.
    pub(super) fn scan_pending(&mut self) -> Result<()> {
        let now = clock::now();
        for (n, stream, in_flight) in self.group.lanes.all() {
            if !self.is_shared(n) || !can_take_more(&in_flight) {
                continue;
            }
            if let Some(cursor) = self.cursors.remove(&n) {
                self.claim_idle(n, &stream, &in_flight, cursor)?;
            } else if self.next_scans.get(&n).is_none_or(|next| now >= *next) {
                self.next_scans.insert(n, now + self.config.interval);
                self.claim_idle(n, &stream, &in_flight, StreamId::MIN)?;
            }
        }
        Ok(())
    }

    /// Claims entries that have exceeded the idle timeout.
    fn claim_idle(
        &mut self,
        n: u32,
        stream: &[u8],
        in_flight: &InFlight,
        from: StreamId,
    ) -> Result<()> {
        // A known XAUTOCLAIM bug was already logged at startup.
        let bug = self
            .connection()?
            .server_version()
            .and_then(KnownServerBug::of);
        if bug.is_some_and(|t| t.no_autoclaim) {
            return Ok(());
        }
        let mut cursor = from.max(self.first_to_claim(stream)?.unwrap_or_default());
        let mut total = 0;
        for _ in 0..MAX_SCAN_CALLS {
            let Some((next, claimed)) = self.claim_page(n, stream, in_flight, cursor)? else {
                return Ok(());
            };
            cursor = next;
            total += claimed;
            if total >= AUTOCLAIM_COUNT {
                break; // Give other members a chance to claim a share.
            }
        }
        self.cursors.insert(n, cursor);
        Ok(())
    }

    /// Runs one `XAUTOCLAIM`. Returns the next cursor and the number of claimed entries, or `None` at the end.
    fn claim_page(
        &mut self,
        n: u32,
        stream: &[u8],
        in_flight: &InFlight,
        cursor: StreamId,
    ) -> Result<Option<(StreamId, usize)>> {
        let group = Arc::clone(&self.group);
        let member = (&*group.member.group, &*group.member.name);
        let cmd = commands::xautoclaim(stream, member, self.config.idle, cursor, AUTOCLAIM_COUNT);
        // Entries may have been claimed even if the reply is lost.
        let reply = self
            .query(&cmd)
            .inspect_err(|_| in_flight.signal_claimed())?;
        let Some(Value::Array(reply)) = reply else {
            return Ok(None);
        };
        if let Some(Value::Array(claimed)) =
            reply.get(1).filter(|c| **c != Value::Array(Vec::new()))
        {
            log::info!(
                "claimed idle messages (event=idle_claimed {} partition={} count={} \
                 min_idle={:?})",
                self.name,
                label(n),
                claimed.len(),
                self.config.idle
            );
            in_flight.signal_claimed();
        }
        if let Some(Value::Array(gone)) = reply.get(2)
            && !gone.is_empty()
        {
            let ids: Vec<_> = gone
                .iter()
                .filter_map(|id| StreamId::parse(text(id)?.as_bytes()))
                .collect();
            log::error!(
                "pending messages were deleted from the stream and are lost \
                 (event=pending_deleted {} partition={} count={} ids=[{}])",
                self.name,
                label(n),
                gone.len(),
                format_ids(&ids),
            );
            in_flight.record_lost(gone.len() as u64);
        }
        let next = reply.first().and_then(text);
        let next = next.and_then(|id| StreamId::parse(id.as_bytes()));
        let claimed = reply
            .get(1)
            .and_then(Value::as_sequence)
            .map_or(0, <[Value]>::len);
        Ok(next
            .filter(|id| *id != StreamId::MIN)
            .map(|id| (id, claimed)))
    }

    /// Returns the stream's first ID if a live member is processing a trimmed entry.
    ///
    /// `XAUTOCLAIM` must start there. It drops trimmed entries from the pending list, which would
    /// make their acknowledgement fail.
    fn first_to_claim(&mut self, stream: &[u8]) -> Result<Option<StreamId>> {
        let timeout = self.group.timeout;
        let info = StreamInfo::without_bodies(self.connection()?, stream, timeout)?;
        let upto = info.first.map_or(StreamId::MAX, StreamId::before);
        let (group, range) = (&self.group.member.group, (StreamId::MIN, upto));
        let gone = commands::xpending(stream, group, range, MAX_KEEP_ALIVE_IDS, None);
        let gone = gone.allow_missing().run(self.connection()?, timeout)?;
        let has_live_owner = |entry: &commands::PendingEntry| {
            *entry.member == *self.group.member.name || self.live.contains(&entry.member)
        };
        let is_in_flight = gone.iter().any(has_live_owner);
        Ok(is_in_flight.then(|| info.first.unwrap_or(StreamId::MAX)))
    }

    /// Returns `true` if a live member has the same pod name.
    fn has_same_pod_name(&self, name: &str) -> bool {
        let pod = |name: &str| name.rsplit_once('#').map(|(pod, _)| pod.to_owned());
        self.live.iter().any(|l| pod(l) == pod(name))
    }

    /// Returns `false` only if `CLIENT LIST` shows that the member has no connection.
    fn is_connected(&mut self, name: &str, list: &mut Option<String>) -> Result<bool> {
        let Some((_, incarnation)) = name.rsplit_once('#') else {
            return Ok(true);
        };
        // If our client name was truncated, the other member's may be too.
        let (_, own) = self.group.member.name.rsplit_once('#').unwrap_or_default();
        if !self.client_name.ends_with(own) {
            return Ok(true);
        }
        if list.is_none() {
            *list = match self.query(&commands::client_list()) {
                Err(e) if !e.is_connection_reusable() => return Err(e),
                // Any error reply, including NOPERM, means unknown.
                result => result.ok().flatten().and_then(|value| text(&value)),
            };
        }
        let ending = format!("-{incarnation} ");
        Ok(list.as_ref().is_none_or(|list| list.contains(&ending)))
    }
}

/// Formats a lane number for the `partition=` log key.
fn label(lane: u32) -> String {
    match LaneSource::from_lane(lane) {
        LaneSource::Partition(p) => p.to_string(),
        LaneSource::Retries => "retry".into(),
    }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(text) => Some(String::from_utf8_lossy(text).into_owned()),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}
