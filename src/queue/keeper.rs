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
    AckDelete, Result, StreamId, TrimReason, clock,
    consume::RETRIES,
    error::{Error, ErrorKind},
    fence::Fence,
    log,
    net::{
        Connection, Inbox, Interrupt, STOP, Target,
        script::{Script, by_hash_first},
    },
    quiet::{HeldBack, Quiet},
    wire::Claimant,
};

mod orphans;

use super::{
    birth::is_gone,
    discovery::Discovery,
    hand::Hand,
    look::Depth,
    low_water::{Low, low_water, readers},
    plan::GroupPlan,
    scripts::{KEEP, LIVE},
    trim::{How, Leave, has_holes, trim},
};

/// The interval for membership checks and checkpoints.
const LOOK: Duration = Duration::from_secs(1);
/// No entries are claimed for a lane that has been busy with one batch for this long.
const BUSY_MS: u64 = 2000;
/// The maximum number of entries per keep-alive request, to avoid blocking the server.
const KEPT: usize = 2000;
/// Warn only after this many blocked deletions in a row, because a starting consumer blocks
/// deletion briefly.
const ENOUGH: u32 = 5;
/// In-flight entries are refreshed at least this often, because `RedisEvents` members claim any entry
/// that has been idle for 30 s.
const MAX_REFRESH_MS: u64 = 8000;

/// Settings for claiming other members' entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    /// The idle time after which an entry is claimed.
    pub(crate) idle: Duration,
    /// How often to scan for idle entries.
    pub(crate) interval: Duration,
    /// The time without a heartbeat after which a member is dead.
    pub(crate) ttl: Duration,
    /// Whether all members read all partitions, so that any member may claim any entry.
    pub(crate) shares: bool,
}

/// Manages the pending entries of a consumer group.
pub(crate) struct Keeper {
    name: String,
    plan: Arc<GroupPlan>,
    terms: Terms,
    fence: Arc<Fence>,
    target: Arc<Target>,
    client_name: String,
    interrupt: Arc<Interrupt>,
    connection: Option<Connection>,
    commands: Vec<u8>,
    inbox: Inbox,
    /// The live members at the last check.
    live: BTreeSet<String>,
    /// Whether membership changed during a round.
    has_changed: bool,
    /// When each dead member was first noticed.
    dead: BTreeMap<String, Instant>,
    /// Whether this round found a dead member.
    saw_dead: bool,
    /// Lanes scanned for dead members' entries since the last membership change.
    looked: BTreeSet<u32>,
    /// The `XAUTOCLAIM` cursor of each lane.
    cursors: BTreeMap<u32, StreamId>,
    /// When the next scan for idle entries starts, by lane.
    next_scans: BTreeMap<u32, Instant>,
    /// Cleared once the server rejects `XTRIM ... ACKED`.
    looks_at_groups: bool,
    /// Lanes with entries to delete once the other readers have processed them.
    undeleted: BTreeSet<u32>,
    /// Consecutive attempts in which the low watermark was unknown.
    in_the_way: u32,
    /// The scan for other consumers that is in progress.
    discovery: Option<Discovery>,
    next_discovery: Instant,
    quiet_discovery: Quiet,
    next_look: Instant,
    next_search: Instant,
    quiet: Quiet,
    quiet_taken: Quiet,
    quiet_gone: Quiet,
    quiet_undeleted: Quiet,
}

impl Keeper {
    pub(crate) fn new(
        name: String,
        plan: Arc<GroupPlan>,
        terms: Terms,
        fence: Arc<Fence>,
        (target, client_name): (Arc<Target>, String),
        interrupt: Arc<Interrupt>,
    ) -> Self {
        Self {
            name,
            plan,
            terms,
            fence,
            target,
            client_name,
            interrupt,
            connection: None,
            commands: Vec::new(),
            inbox: Inbox::default(),
            live: BTreeSet::new(),
            has_changed: false,
            dead: BTreeMap::new(),
            saw_dead: false,
            looked: BTreeSet::new(),
            cursors: BTreeMap::new(),
            next_scans: BTreeMap::new(),
            looks_at_groups: true,
            undeleted: BTreeSet::new(),
            in_the_way: 0,
            discovery: None,
            next_discovery: clock::now(),
            quiet_discovery: Quiet::default(),
            next_look: clock::now(),
            next_search: clock::now(),
            quiet: Quiet::default(),
            quiet_taken: Quiet::default(),
            quiet_gone: Quiet::default(),
            quiet_undeleted: Quiet::default(),
        }
    }

    /// Runs until the predicate returns `true` or the thread is stopped.
    pub(crate) fn run(&mut self, over: impl Fn() -> bool) {
        let pause = (self.terms.idle / 10).clamp(Duration::from_millis(10), LOOK / 4);
        while !over() && self.interrupt.bits() & STOP == 0 {
            // A member whose own lease may have expired must not claim entries.
            if self.fence.holds_for_certain()
                && let Err(e) = self.turn().and_then(|()| self.scan_pending())
            {
                self.connection = None;
                // Other consumers can appear unnoticed until the next scan succeeds.
                self.plan.deletes_on_ack.store(false, Relaxed);
                if self.interrupt.bits() & STOP == 0
                    && let Some(more) = self.quiet.permit()
                {
                    log::warn!(
                        "cannot manage pending entries, retrying: {e} (event=reclaim_failed \
                         {}){}",
                        self.name,
                        HeldBack(more)
                    );
                }
            }
            self.interrupt.pause(pause.min(self.terms.interval));
        }
    }

    fn turn(&mut self) -> Result<()> {
        let lanes = self.plan.lanes.all();
        for (_, stream, hand) in &lanes {
            self.keep_alive(stream, hand)?;
        }
        let now = clock::now();
        if now < self.next_look {
            return self.continue_discovery();
        }
        self.next_look = now + LOOK;
        for (n, stream, hand) in &lanes {
            let moved = hand.has_moved();
            if moved {
                self.look(*n, stream, hand, Depth::All)?;
            } else if !hand.waits() {
                self.look(*n, stream, hand, Depth::Gaps)?;
            }
            let deletes = self.plan.ack_delete != AckDelete::None && *n != RETRIES;
            if deletes && moved && !self.plan.deletes_on_ack.load(Relaxed) {
                self.undeleted.insert(*n);
            }
            if moved {
                hand.marked();
            }
        }
        let may_delete = self.plan.ack_delete == AckDelete::Immediate
            || lanes.iter().any(|(n, ..)| self.undeleted.contains(n));
        if may_delete && self.discovery.is_none() && now >= self.next_discovery {
            self.discovery = Some(Discovery::new(&self.plan));
        }
        self.continue_discovery()?;
        let changed = self.look_who_lives()? | mem::take(&mut self.has_changed);
        let due = now >= self.next_search;
        if due {
            self.next_search = now + self.terms.interval;
        }
        if changed || due {
            self.looked.clear();
        }
        let (mut connected, was_dead) = (None, !self.dead.is_empty());
        self.saw_dead = false;
        for (n, stream, hand) in &lanes {
            if !can_take_more(hand) {
                continue;
            }
            if was_dead || !self.looked.contains(n) {
                self.take_from_the_dead(*n, stream, hand, &mut connected)?;
                self.looked.insert(*n);
            }
        }
        if !self.saw_dead {
            self.dead.clear();
        }
        Ok(())
    }

    fn keep_alive(&mut self, stream: &[u8], hand: &Hand) -> Result<()> {
        let age = (self.terms.idle.as_millis() as u64 / 3).min(MAX_REFRESH_MS);
        let ids = hand.older_than(age);
        if ids.is_empty() {
            return Ok(());
        }
        let at_ms = clock::coarse_ms();
        let texts: Vec<String> = ids.iter().map(StreamId::to_string).collect();
        let member = &Arc::clone(&self.plan).member;
        for texts in texts.chunks(KEPT) {
            let mut args: Vec<&str> = vec![&member.group, &member.name];
            args.extend(texts.iter().map(String::as_str));
            // The stream or group is gone. The lane detects that itself.
            if self.run_script(&KEEP, &[stream], &args)?.is_none() {
                return Ok(());
            }
        }
        hand.kept(at_ms);
        Ok(())
    }

    /// Writes a checkpoint and checks for gaps.
    fn look(&mut self, n: u32, stream: &[u8], hand: &Hand, depth: Depth) -> Result<()> {
        self.connection()?;
        let Self {
            plan,
            connection: Some(connection),
            commands,
            inbox,
            ..
        } = self
        else {
            return Ok(());
        };
        Self::unless_gone(plan.look(connection, (commands, inbox), (n, stream, hand), depth))?;
        Ok(())
    }

    /// Continues the scan for other consumers. Once it is complete, deletes the entries that all have processed.
    fn continue_discovery(&mut self) -> Result<()> {
        let Some(mut discovery) = self.discovery.take_if(|d| clock::now() >= d.search.next) else {
            return Ok(());
        };
        let plan = Arc::clone(&self.plan);
        let complete = match discovery.step(self.connection()?, &plan) {
            Err(e) if e.keeps_connection() => {
                plan.deletes_on_ack.store(false, Relaxed);
                if let Some(more) = self.quiet_discovery.permit() {
                    log::warn!(
                        "AckDelete deletes nothing because the scan for other consumers failed: {e} \
                         (event=ack_delete_suspended topic={} consumer={}); grant +scan, or set AckDelete to None{}",
                        plan.topic,
                        plan.member.group,
                        HeldBack(more)
                    );
                }
                return Ok(());
            }
            complete => complete?,
        };
        if !complete {
            self.discovery = Some(discovery);
            return Ok(());
        }
        self.next_discovery = clock::now() + discovery.search.cooldown();
        let mut lanes = plan.lanes.all();
        lanes.retain(|(n, ..)| *n != RETRIES);
        for (n, stream, _) in &lanes {
            if self.undeleted.contains(n) {
                self.delete_finished(*n, stream, &discovery)?;
            }
        }
        if plan.ack_delete != AckDelete::Immediate {
            return Ok(());
        }
        let streams = lanes.iter().map(|(_, stream, _)| &**stream);
        let other = discovery.other_consumer(self.connection()?, &plan, streams);
        let Some(other) = Self::unless_gone(other)? else {
            return Ok(());
        };
        if !plan.deletes_on_ack.swap(other.is_none(), Relaxed) {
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
                plan.topic,
                plan.member.group,
                other.escape_debug()
            );
        }
        Ok(())
    }

    /// Deletes the entries that all readers have processed.
    fn delete_finished(&mut self, n: u32, stream: &[u8], discovery: &Discovery) -> Result<()> {
        let plan = Arc::clone(&self.plan);
        let of = (&*plan.topic, n, stream);
        let all = readers(
            self.connection()?,
            &plan.names,
            of,
            &discovery.consumers,
            plan.timeout,
        );
        let low = match all {
            Err(e) if e.keeps_connection() => Low::Unknown(e.to_string()),
            all => low_water(&all?),
        };
        let low = match low {
            Low::At(low) => discovery.delivered.get(&n).map_or(low, |id| low.min(*id)),
            Low::Unknown(why) => {
                self.in_the_way += 1;
                if self.in_the_way > ENOUGH
                    && let Some(more) = self.quiet_undeleted.permit()
                {
                    log::warn!(
                        "cannot delete acknowledged messages (AckDelete AllGroups), so the \
                         stream keeps growing: {why} (event=ack_delete_blocked {} key={}){}",
                        self.name,
                        stream.escape_ascii(),
                        HeldBack(more)
                    );
                }
                return Ok(());
            }
        };
        self.in_the_way = 0;
        let delivered = plan.marks.lock().get(&n).map(|mark| mark.delivered);
        if delivered.is_none_or(|delivered| low >= delivered) {
            self.undeleted.remove(&n);
        }
        let n_deleted = match self.delete_upto(stream, low.next()) {
            Err(e) if e.keeps_connection() && is_gone(&e) => 0,
            done => done?,
        };
        let trims = plan.trims.of(&plan.topic, n);
        trims.add(TrimReason::Ack, n_deleted);
        Ok(())
    }

    /// Deletes the entries before `id` and returns their number.
    fn delete_upto(&mut self, stream: &[u8], id: StreamId) -> Result<u64> {
        let timeout = self.plan.timeout;
        if self.looks_at_groups && !has_holes(self.connection()?, stream, id, timeout)? {
            // With ACKED (Redis 8.2 and later), the server also protects unacknowledged entries.
            let mut careful = redis::cmd("XTRIM");
            careful
                .arg(stream)
                .arg("MINID")
                .arg("=")
                .arg(id.to_string());
            match self.connection()?.ask(careful.arg("ACKED"), timeout) {
                Err(e) if e.keeps_connection() && e.server_code() == Some("ERR") => {
                    self.looks_at_groups = false;
                }
                done => return done,
            }
        }
        let exact = true;
        let how = How { exact, timeout };
        let interrupt = Arc::clone(&self.interrupt);
        let mut goes_on = |_| interrupt.bits() & STOP == 0;
        let leave = Leave::From(id);
        trim(self.connection()?, stream, leave, how, &mut goes_on)
    }

    /// Refreshes the live members. Returns `true` if they changed.
    fn look_who_lives(&mut self) -> Result<bool> {
        let plan = Arc::clone(&self.plan);
        let keys = [
            plan.keys.ownership.as_bytes(),
            plan.keys.expiries.as_bytes(),
        ];
        let Some(Value::Array(values)) = self.run_script(&LIVE, &keys, &[])? else {
            return Ok(false);
        };
        let live = values.iter().filter_map(|value| match value {
            Value::BulkString(text) => Some(member_of(&Claimant::read(text))),
            _ => None,
        });
        let live: BTreeSet<String> = live.collect();
        let changed = live != self.live;
        self.live = live;
        Ok(changed)
    }

    /// Returns `true` if any member may claim entries of this stream. Otherwise only the partition
    /// owner's lane does.
    fn shares(&self, n: u32) -> bool {
        self.terms.shares || n == RETRIES
    }

    /// Runs a script. Returns `None` if the stream or group is missing or the key has the wrong
    /// type.
    fn run_script(
        &mut self,
        script: &Script,
        keys: &[&[u8]],
        args: &[&str],
    ) -> Result<Option<Value>> {
        let done = by_hash_first(|form| {
            let (name, text) = script.named(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(text).arg(keys.len()).arg(keys).arg(args);
            let timeout = self.plan.timeout;
            self.connection()?.call(&cmd, timeout)
        });
        let keys: Vec<_> = keys.iter().map(|k| String::from_utf8_lossy(k)).collect();
        let keys: Vec<&str> = keys.iter().map(|k| &**k).collect();
        Self::unless_gone(done.map_err(|e| script.saying_what_to_grant(e, &keys)))
    }

    fn ask(&mut self, cmd: &redis::Cmd) -> Result<Option<Value>> {
        let timeout = self.plan.timeout;
        let done = self.connection()?.call(cmd, timeout);
        Self::unless_gone(done)
    }

    fn unless_gone<T>(done: Result<T>) -> Result<Option<T>> {
        match done {
            Err(e)
                if e.keeps_connection()
                    && (is_gone(&e) || e.server_code() == Some("WRONGTYPE")) =>
            {
                Ok(None)
            }
            done => done.map(Some),
        }
    }

    fn connection(&mut self) -> Result<&mut Connection> {
        if self.connection.as_ref().is_none_or(Connection::is_outdated) {
            let (target, name) = (&self.target, &self.client_name);
            let dialled = Connection::dial(target, name, Some(&self.interrupt), self.plan.timeout)?;
            self.connection = Some(dialled);
        }
        let none = || Error::new(ErrorKind::Io, "manage pending entries", "not connected");
        self.connection.as_mut().ok_or_else(none)
    }
}

/// Whether a lane could process claimed entries now. Otherwise they are left for other members.
fn can_take_more(hand: &Hand) -> bool {
    !(hand.is_busy_for(BUSY_MS) || hand.is_paused() || hand.cannot_read())
}

/// Returns this process's member name: `<pod>#<incarnation>`.
pub(crate) fn member_of(claimant: &Claimant) -> String {
    format!("{}#{}", claimant.pod(), claimant.incarnation())
}

/// Returns `true` for a member name generated by this library. Only those members send heartbeats.
pub(crate) fn is_ours(name: &str) -> bool {
    let incarnation = name.rsplit_once('#').map(|(_, i)| i);
    incarnation.is_some_and(|i| i.len() == 8 && i.bytes().all(|b| b.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_member_names_by_incarnation_suffix() {
        for (name, ours) in [
            ("svc-0#0a1b2c3d", true),
            ("a#b#0a1b2c3d", true),
            ("svc-0", false),
            ("svc-0#", false),
            ("svc-0#0a1b2c3", false),
            ("svc-0#0a1b2c3g", false),
        ] {
            assert_eq!(is_ours(name), ours, "{name}");
        }
    }
}
