//! The thread that looks after what is pending in a consumer's group: it keeps alive what handlers are at, and
//! makes pending here what members had that are no more. It never reads messages, and runs no user code.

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

/// How often it looks who lives, and writes down how far the group is.
const LOOK: Duration = Duration::from_secs(1);
/// A lane that has been at the same for so long is not given more to do, if another can have it.
const BUSY_MS: u64 = 2000;
/// How many entries are kept alive by one command: more would hold the server up.
const KEPT: usize = 2000;
/// Whoever begins is in the way of deleting for a moment, which is not worth a word.
const ENOUGH: u32 = 5;
/// In-flight entries are refreshed at least this often, because `RedisEvents` members claim any entry
/// that has been idle for 30 s.
const MAX_REFRESH_MS: u64 = 8000;

/// The terms on which entries of others are claimed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    /// From when on an entry that nobody gave a sign of is claimed.
    pub(crate) idle: Duration,
    /// How often such entries are looked for.
    pub(crate) interval: Duration,
    /// When a member is no more that gave no sign of life.
    pub(crate) ttl: Duration,
    /// Whether members share the partitions, so that what is pending of one is for any other to take over.
    pub(crate) shares: bool,
}

/// Looks after what is pending.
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
    /// Who lived at the last look.
    live: BTreeSet<String>,
    /// Whether that has changed in the middle of a turn.
    has_changed: bool,
    /// Since when members are known to live no more.
    dead: BTreeMap<String, Instant>,
    /// Some of them were met in this turn.
    saw_dead: bool,
    /// The lanes that have looked for what the dead had since anything changed. Others were not there, or busy.
    looked: BTreeSet<u32>,
    /// Where the search for idle entries goes on, by lane.
    cursors: BTreeMap<u32, String>,
    /// Whether the server may know how to trim what its groups have acknowledged, and nothing else.
    looks_at_groups: bool,
    /// Lanes in whose streams there is something left to be deleted when others have finished it.
    undeleted: BTreeSet<u32>,
    /// How often in a row it could not be told up to where that is.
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

    /// Works until `over`, which is asked every now and then, or until it is stopped.
    pub(crate) fn run(&mut self, over: impl Fn() -> bool) {
        let pause = (self.terms.idle / 10).clamp(Duration::from_millis(10), LOOK / 4);
        while !over() && self.interrupt.bits() & STOP == 0 {
            // Who may be taken for dead has no say in what is whose.
            if self.fence.holds_for_certain()
                && let Err(e) = self.turn()
            {
                self.connection = None;
                // Other consumers can appear unnoticed until the next scan succeeds.
                self.plan.deletes_on_ack.store(false, Relaxed);
                if self.interrupt.bits() & STOP == 0
                    && let Some(more) = self.quiet.permit()
                {
                    log::warn!(
                        "{}: cannot look after what is pending: {e}; it keeps trying{}",
                        self.name,
                        HeldBack(more)
                    );
                }
            }
            self.interrupt.pause(pause);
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
            if hand.is_busy_for(BUSY_MS) || hand.is_paused() {
                continue;
            }
            let shared = self.shares(*n);
            if was_dead || !self.looked.contains(n) {
                self.take_from_the_dead(*n, stream, hand, &mut connected)?;
                self.looked.insert(*n);
            }
            if shared && due {
                self.claim_idle(*n, stream, hand)?;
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
            // Of a stream that is gone nothing can be kept alive, and the lane finds out for itself.
            if self.run_script(&KEEP, &[stream], &args)?.is_none() {
                return Ok(());
            }
        }
        hand.kept(at_ms);
        Ok(())
    }

    /// Writes down how far the group is, and finds what it misses.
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

    /// Deletes what every reader has finished.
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
                        "{}: nothing is deleted (AckDelete AllGroups), and the stream {} grows: {why}{}",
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

    /// Deletes what lies before `id`, and says how many entries that were.
    fn delete_upto(&mut self, stream: &[u8], id: StreamId) -> Result<u64> {
        let timeout = self.plan.timeout;
        if self.looks_at_groups && !has_holes(self.connection()?, stream, id, timeout)? {
            // From Redis 8.2 on the server itself leaves alone what a group has not acknowledged by then.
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

    /// Looks who lives; whether that has changed.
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

    /// Whether what is pending of one member in a lane's stream is for any other to take over; else that is for
    /// whoever owns the partition, whose lane does it.
    fn shares(&self, n: u32) -> bool {
        self.terms.shares || n == RETRIES
    }

    /// What a script answers; `None` for a refusal that has to do with this stream alone.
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
        let none = || Error::new(ErrorKind::Io, "look after what is pending", "not connected");
        self.connection.as_mut().ok_or_else(none)
    }
}

/// What a process calls itself in groups: its pod, and what tells one start of it from another.
pub(crate) fn member_of(claimant: &Claimant) -> String {
    format!("{}#{}", claimant.pod(), claimant.incarnation())
}

/// Whether a member's name is one of those that this library gives: those have a presence of their own.
pub(crate) fn is_ours(name: &str) -> bool {
    let incarnation = name.rsplit_once('#').map(|(_, i)| i);
    incarnation.is_some_and(|i| i.len() == 8 && i.bytes().all(|b| b.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_our_own_end_in_an_incarnation() {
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
