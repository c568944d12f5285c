//! The reclaimer thread: resets the idle time of in-flight entries and claims the pending entries
//! of dead members. It never reads messages or calls handlers.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use redis::Value;

use crate::{
    assignment::Fence,
    commands,
    commands::is_group_missing,
    config::AckDelete,
    consumer::lane::RETRIES,
    error::{Error, ErrorKind, Result},
    metrics::TrimReason,
    net::{Connection, Interrupt, STOP, ShortReplyReader, Target},
    runtime::{LogThrottle, clock, log},
    scripts::{KEEP_ALIVE, LIVE_MEMBERS, Script, with_eval_fallback},
    wire::{LeaseHolder, StreamId},
};

mod orphans;

use super::{
    checkpoint::CheckScope, discovery::Discovery, in_flight::InFlight, shared::GroupContext,
};
use crate::{
    commands::{TrimOptions, TrimStrategy, has_holes, trim},
    retention::{LowWatermark, low_watermark, readers},
};

/// The interval for membership checks and checkpoints.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// No entries are claimed for a lane that has been busy with one batch for this long.
const BUSY_MS: u64 = 2000;
/// The maximum number of entries per keep-alive request, to avoid blocking the server.
const MAX_KEEP_ALIVE_IDS: usize = 2000;
/// Warn only after this many blocked deletions in a row, because a starting consumer blocks
/// deletion briefly.
const BLOCKED_WARNING_THRESHOLD: u32 = 5;
/// In-flight entries are refreshed at least this often, because `RedisEvents` members claim any entry
/// that has been idle for 30 s.
const MAX_REFRESH_MS: u64 = 8000;

/// Settings for claiming other members' entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReclaimConfig {
    /// The idle time after which an entry is claimed.
    pub(crate) idle: Duration,
    /// How often to scan for idle entries.
    pub(crate) interval: Duration,
    /// The time without a heartbeat after which a member is dead.
    pub(crate) ttl: Duration,
    /// Whether all members read all partitions, so that any member may claim any entry.
    pub(crate) is_work_queue: bool,
}

/// Manages the pending entries of a consumer group.
pub(crate) struct Reclaimer {
    name: String,
    group: Arc<GroupContext>,
    config: ReclaimConfig,
    fence: Arc<Fence>,
    target: Arc<Target>,
    client_name: String,
    interrupt: Arc<Interrupt>,
    connection: Option<Connection>,
    commands: Vec<u8>,
    replies: ShortReplyReader,
    /// The live members at the last check.
    live: BTreeSet<String>,
    /// Whether membership changed during a round.
    has_changed: bool,
    /// When each dead member was first noticed.
    dead: BTreeMap<String, Instant>,
    /// Whether this round found a dead member.
    saw_dead: bool,
    /// Lanes scanned for dead members' entries since the last membership change.
    scanned: BTreeSet<u32>,
    /// The `XAUTOCLAIM` cursor of each lane.
    cursors: BTreeMap<u32, StreamId>,
    /// When the next scan for idle entries starts, by lane.
    next_scans: BTreeMap<u32, Instant>,
    /// Cleared once the server rejects `XTRIM ... ACKED`.
    supports_acked: bool,
    /// Lanes with entries to delete once the other readers have processed them.
    undeleted: BTreeSet<u32>,
    /// Consecutive attempts in which the low watermark was unknown.
    blocked_rounds: u32,
    /// The scan for other consumers that is in progress.
    discovery: Option<Discovery>,
    next_discovery: Instant,
    quiet_discovery: LogThrottle,
    next_check: Instant,
    next_search: Instant,
    log_throttle: LogThrottle,
    claimed_throttle: LogThrottle,
    deleted_throttle: LogThrottle,
    blocked_throttle: LogThrottle,
}

impl Reclaimer {
    pub(crate) fn new(
        name: String,
        group: Arc<GroupContext>,
        config: ReclaimConfig,
        fence: Arc<Fence>,
        (target, client_name): (Arc<Target>, String),
        interrupt: Arc<Interrupt>,
    ) -> Self {
        Self {
            name,
            group,
            config,
            fence,
            target,
            client_name,
            interrupt,
            connection: None,
            commands: Vec::new(),
            replies: ShortReplyReader::default(),
            live: BTreeSet::new(),
            has_changed: false,
            dead: BTreeMap::new(),
            saw_dead: false,
            scanned: BTreeSet::new(),
            cursors: BTreeMap::new(),
            next_scans: BTreeMap::new(),
            supports_acked: true,
            undeleted: BTreeSet::new(),
            blocked_rounds: 0,
            discovery: None,
            next_discovery: clock::now(),
            quiet_discovery: LogThrottle::default(),
            next_check: clock::now(),
            next_search: clock::now(),
            log_throttle: LogThrottle::default(),
            claimed_throttle: LogThrottle::default(),
            deleted_throttle: LogThrottle::default(),
            blocked_throttle: LogThrottle::default(),
        }
    }

    /// Runs until the predicate returns `true` or the thread is stopped.
    pub(crate) fn run(&mut self, is_done: impl Fn() -> bool) {
        let pause = (self.config.idle / 10).clamp(Duration::from_millis(10), CHECK_INTERVAL / 4);
        while !is_done() && self.interrupt.bits() & STOP == 0 {
            // A member whose own lease may have expired must not claim entries.
            if self.fence.is_valid_strict()
                && let Err(e) = self.run_once().and_then(|()| self.scan_pending())
            {
                self.connection = None;
                // Other consumers can appear unnoticed until the next scan succeeds.
                self.group.deletes_on_ack.store(false, Relaxed);
                if self.interrupt.bits() & STOP == 0 {
                    log::warn_throttled!(
                        self.log_throttle,
                        "cannot manage pending entries, retrying: {e} (event=reclaim_failed \
                         {}){suppressed}",
                        self.name
                    );
                }
            }
            self.interrupt.pause(pause.min(self.config.interval));
        }
    }

    fn run_once(&mut self) -> Result<()> {
        let lanes = self.group.lanes.all();
        for (_, stream, in_flight) in &lanes {
            self.keep_alive(stream, in_flight)?;
        }
        let now = clock::now();
        if now < self.next_check {
            return self.continue_discovery();
        }
        self.next_check = now + CHECK_INTERVAL;
        for (n, stream, in_flight) in &lanes {
            let moved = in_flight.needs_checkpoint();
            if moved {
                self.checkpoint(*n, stream, in_flight, CheckScope::All)?;
            } else if !in_flight.is_idle() {
                self.checkpoint(*n, stream, in_flight, CheckScope::Gaps)?;
            }
            let deletes = self.group.ack_delete != AckDelete::None && *n != RETRIES;
            if deletes && moved && !self.group.deletes_on_ack.load(Relaxed) {
                self.undeleted.insert(*n);
            }
            if moved {
                in_flight.mark_checkpointed();
            }
        }
        let may_delete = self.group.ack_delete == AckDelete::Immediate
            || lanes.iter().any(|(n, ..)| self.undeleted.contains(n));
        if may_delete && self.discovery.is_none() && now >= self.next_discovery {
            self.discovery = Some(Discovery::new(&self.group));
        }
        self.continue_discovery()?;
        let changed = self.refresh_members()? | mem::take(&mut self.has_changed);
        let due = now >= self.next_search;
        if due {
            self.next_search = now + self.config.interval;
        }
        if changed || due {
            self.scanned.clear();
        }
        let (mut connected, was_dead) = (None, !self.dead.is_empty());
        self.saw_dead = false;
        for (n, stream, in_flight) in &lanes {
            if !can_take_more(in_flight) {
                continue;
            }
            if was_dead || !self.scanned.contains(n) {
                self.claim_from_dead_members(*n, stream, in_flight, &mut connected)?;
                self.scanned.insert(*n);
            }
        }
        if !self.saw_dead {
            self.dead.clear();
        }
        Ok(())
    }

    fn keep_alive(&mut self, stream: &[u8], in_flight: &InFlight) -> Result<()> {
        let age = (self.config.idle.as_millis() as u64 / 3).min(MAX_REFRESH_MS);
        let ids = in_flight.older_than(age);
        if ids.is_empty() {
            return Ok(());
        }
        let at_ms = clock::coarse_ms();
        let texts: Vec<String> = ids.iter().map(StreamId::to_string).collect();
        let member = &Arc::clone(&self.group).member;
        for texts in texts.chunks(MAX_KEEP_ALIVE_IDS) {
            let mut args: Vec<&str> = vec![&member.group, &member.name];
            args.extend(texts.iter().map(String::as_str));
            // The stream or group is gone. The lane detects that itself.
            if self.run_script(&KEEP_ALIVE, &[stream], &args)?.is_none() {
                return Ok(());
            }
        }
        in_flight.mark_refreshed(at_ms);
        Ok(())
    }

    /// Writes a checkpoint and checks for gaps.
    fn checkpoint(
        &mut self,
        n: u32,
        stream: &[u8],
        in_flight: &InFlight,
        depth: CheckScope,
    ) -> Result<()> {
        self.connection()?;
        let Self {
            group: plan,
            connection: Some(connection),
            commands,
            replies: inbox,
            ..
        } = self
        else {
            return Ok(());
        };
        Self::ignore_missing(plan.check(
            connection,
            (commands, inbox),
            (n, stream, in_flight),
            depth,
        ))?;
        Ok(())
    }

    /// Continues the scan for other consumers. Once it is complete, deletes the entries that all have processed.
    fn continue_discovery(&mut self) -> Result<()> {
        let Some(mut discovery) = self.discovery.take_if(|d| clock::now() >= d.search.next) else {
            return Ok(());
        };
        let group = Arc::clone(&self.group);
        let complete = match discovery.step(self.connection()?, &group) {
            Err(e) if e.is_connection_reusable() => {
                group.deletes_on_ack.store(false, Relaxed);
                log::warn_throttled!(
                    self.quiet_discovery,
                    "AckDelete deletes nothing because the scan for other consumers failed: {e} \
                     (event=ack_delete_suspended topic={} consumer={}); grant +scan, or set AckDelete to None{suppressed}",
                    group.topic,
                    group.member.group
                );
                return Ok(());
            }
            complete => complete?,
        };
        if !complete {
            self.discovery = Some(discovery);
            return Ok(());
        }
        self.next_discovery = clock::now() + discovery.search.cooldown();
        let mut lanes = group.lanes.all();
        lanes.retain(|(n, ..)| *n != RETRIES);
        for (n, stream, _) in &lanes {
            if self.undeleted.contains(n) {
                self.delete_processed(*n, stream, &discovery)?;
            }
        }
        if group.ack_delete != AckDelete::Immediate {
            return Ok(());
        }
        let streams = lanes.iter().map(|(_, stream, _)| &**stream);
        let other = discovery.other_consumer(self.connection()?, &group, streams);
        let Some(other) = Self::ignore_missing(other)? else {
            return Ok(());
        };
        if !group.deletes_on_ack.swap(other.is_none(), Relaxed) {
            // Entries acknowledged up to now were not deleted.
            self.undeleted.extend(lanes.iter().map(|(n, ..)| n));
        }
        if let Some(other) = other
            && self.quiet_discovery.permit().is_some()
        {
            log::warn!(
                "AckDelete Immediate acts as AllGroups because the topic has another consumer \
                 (event=ack_delete_deferred topic={} consumer={} other={}); set AckDelete to AllGroups, or \
                 remove an unused consumer with `streamlane consumers forget`",
                group.topic,
                group.member.group,
                other.escape_debug()
            );
        }
        Ok(())
    }

    /// Deletes the entries that all readers have processed.
    fn delete_processed(&mut self, n: u32, stream: &[u8], discovery: &Discovery) -> Result<()> {
        let group = Arc::clone(&self.group);
        let location = (&*group.topic, n, stream);
        let all = readers(
            self.connection()?,
            &group.key_names,
            location,
            &discovery.consumers,
            group.timeout,
        );
        let low = match all {
            Err(e) if e.is_connection_reusable() => LowWatermark::Unknown(e.to_string()),
            all => low_watermark(&all?),
        };
        let low = match low {
            LowWatermark::At(low) => discovery.delivered.get(&n).map_or(low, |id| low.min(*id)),
            LowWatermark::Unknown(reason) => {
                self.blocked_rounds += 1;
                if self.blocked_rounds > BLOCKED_WARNING_THRESHOLD {
                    log::warn_throttled!(
                        self.blocked_throttle,
                        "cannot delete acknowledged messages (AckDelete AllGroups), so the \
                         stream keeps growing: {reason} (event=ack_delete_blocked {} key={}){suppressed}",
                        self.name,
                        stream.escape_ascii()
                    );
                }
                return Ok(());
            }
        };
        self.blocked_rounds = 0;
        let delivered = group.checkpoints.lock().get(&n).map(|mark| mark.delivered);
        if delivered.is_none_or(|delivered| low >= delivered) {
            self.undeleted.remove(&n);
        }
        let n_deleted = match self.delete_upto(stream, low.next()) {
            Err(e) if e.is_connection_reusable() && is_group_missing(&e) => 0,
            done => done?,
        };
        let trims = group.trims.for_partition(&group.topic, n);
        trims.add(TrimReason::Ack, n_deleted);
        Ok(())
    }

    /// Deletes the entries before `id` and returns their number.
    fn delete_upto(&mut self, stream: &[u8], id: StreamId) -> Result<u64> {
        let timeout = self.group.timeout;
        if self.supports_acked && !has_holes(self.connection()?, stream, id, timeout)? {
            // With ACKED (Redis 8.2 and later), the server also protects unacknowledged entries.
            match commands::xtrim_acked(stream, id).run(self.connection()?, timeout) {
                Err(e) if e.is_connection_reusable() && e.server_code() == Some("ERR") => {
                    self.supports_acked = false;
                }
                done => return done,
            }
        }
        let exact = true;
        let options = TrimOptions { exact, timeout };
        let interrupt = Arc::clone(&self.interrupt);
        let mut should_continue = |_| interrupt.bits() & STOP == 0;
        let strategy = TrimStrategy::MinId(id);
        trim(
            self.connection()?,
            stream,
            strategy,
            options,
            &mut should_continue,
        )
    }

    /// Refreshes the live members. Returns `true` if they changed.
    fn refresh_members(&mut self) -> Result<bool> {
        let group = Arc::clone(&self.group);
        let keys = [
            group.keys.ownership.as_bytes(),
            group.keys.expiries.as_bytes(),
        ];
        let Some(Value::Array(values)) = self.run_script(&LIVE_MEMBERS, &keys, &[])? else {
            return Ok(false);
        };
        let live = values.iter().filter_map(|value| match value {
            Value::BulkString(text) => Some(member_name(&LeaseHolder::read(text))),
            _ => None,
        });
        let live: BTreeSet<String> = live.collect();
        let changed = live != self.live;
        self.live = live;
        Ok(changed)
    }

    /// Returns `true` if any member may claim entries of this stream. Otherwise only the partition
    /// owner's lane does.
    fn is_shared(&self, n: u32) -> bool {
        self.config.is_work_queue || n == RETRIES
    }

    /// Runs a script. Returns `None` if the stream or group is missing or the key has the wrong
    /// type.
    fn run_script(
        &mut self,
        script: &Script,
        keys: &[&[u8]],
        args: &[&str],
    ) -> Result<Option<Value>> {
        let done = with_eval_fallback(|form| {
            let (name, text) = script.command_and_script(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(text).arg(keys.len()).arg(keys).arg(args);
            let timeout = self.group.timeout;
            self.connection()?.call(&cmd, timeout)
        });
        let keys: Vec<_> = keys.iter().map(|k| String::from_utf8_lossy(k)).collect();
        let keys: Vec<&str> = keys.iter().map(|k| &**k).collect();
        Self::ignore_missing(done.map_err(|e| script.with_acl_hint(e, &keys)))
    }

    fn query(&mut self, cmd: &redis::Cmd) -> Result<Option<Value>> {
        let timeout = self.group.timeout;
        let done = self.connection()?.call(cmd, timeout);
        Self::ignore_missing(done)
    }

    fn ignore_missing<T>(done: Result<T>) -> Result<Option<T>> {
        match done {
            Err(e)
                if e.is_connection_reusable()
                    && (is_group_missing(&e) || e.server_code() == Some("WRONGTYPE")) =>
            {
                Ok(None)
            }
            done => done.map(Some),
        }
    }

    fn connection(&mut self) -> Result<&mut Connection> {
        if self.connection.as_ref().is_none_or(Connection::is_outdated) {
            let (target, name) = (&self.target, &self.client_name);
            let dialled =
                Connection::dial(target, name, Some(&self.interrupt), self.group.timeout)?;
            self.connection = Some(dialled);
        }
        let none = || Error::new(ErrorKind::Io, "manage pending entries", "not connected");
        self.connection.as_mut().ok_or_else(none)
    }
}

/// Whether a lane could process claimed entries now. Otherwise they are left for other members.
fn can_take_more(in_flight: &InFlight) -> bool {
    !(in_flight.is_busy_for(BUSY_MS) || in_flight.is_paused() || in_flight.cannot_read())
}

/// Returns this process's member name: `<pod>#<incarnation>`.
pub(crate) fn member_name(claimant: &LeaseHolder) -> String {
    format!("{}#{}", claimant.pod(), claimant.incarnation())
}

/// Returns `true` for a member name generated by this library. Only those members send heartbeats.
pub(crate) fn is_streamlane_member(name: &str) -> bool {
    let incarnation = name.rsplit_once('#').map(|(_, i)| i);
    incarnation.is_some_and(|i| i.len() == 8 && i.bytes().all(|b| b.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_member_names_by_incarnation_suffix() {
        for (name, own) in [
            ("svc-0#0a1b2c3d", true),
            ("a#b#0a1b2c3d", true),
            ("svc-0", false),
            ("svc-0#", false),
            ("svc-0#0a1b2c3", false),
            ("svc-0#0a1b2c3g", false),
        ] {
            assert_eq!(is_streamlane_member(name), own, "{name}");
        }
    }
}
