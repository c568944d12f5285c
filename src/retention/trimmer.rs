//! The retention thread: acquires trim locks and schedules sweeps.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    Result, StreamId,
    backoff::jittered,
    clock,
    consume::Search,
    error::{Error, ErrorKind, ServerClass},
    log,
    net::{
        Connection, Deadline, Lines, STOP, Target,
        script::{Script, by_hash_first},
    },
    publish::RELEASE,
    queue::{How, Leave, trim},
    quiet::{HeldBack, Quiet},
    wire::topic::field,
};

use super::{
    ADDED, GRACE, Shared, Topic,
    sweep::{Cut, PartitionSweep, Place, Policy, Strangers, sweep},
};

/// The TTL of a trim lock.
const LEASE: Duration = Duration::from_secs(6);
/// How often locks are renewed or acquired.
const LOOK: Duration = Duration::from_secs(2);
/// Delay after a failure.
const REST: Duration = Duration::from_secs(3);
/// The interval between scans for unregistered consumers.
const SEARCH: Duration = Duration::from_mins(10);
/// The maximum and minimum interval between dead-letter trims.
const LETTERS: [Duration; 2] = [Duration::from_mins(1), Duration::from_secs(1)];
/// Caps the stored partition count, in case it is corrupt.
const MOST_PARTITIONS: u32 = 65_536;

/// The ACL permissions that trimming needs.
const RIGHTS: &str = "+evalsha +eval +get +set +pexpire +del +time +hget +hgetall +exists +scan +xlen +xrange \
                      +xtrim +xdel +xinfo +xpending";

/// Acquires or renews a lock. `KEYS`: the lock. `ARGV`: token, TTL in ms. Returns 1 if held.
const HOLD: Script = Script {
    text: "#!lua flags=allow-oom
local holder = redis.call('GET', KEYS[1])
if holder == ARGV[1] then
    redis.call('PEXPIRE', KEYS[1], ARGV[2])
elseif holder then
    return 0
else
    redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
end
return 1",
    sha1: "8efa2cb0368d63486e6788ad94d5c4ea98d0de2a",
    commands: "+eval +evalsha +get +set +pexpire",
};

pub(super) struct Trimmer {
    shared: Arc<Shared>,
    lines: Lines,
    watched: Vec<Watched>,
    /// When to next renew or acquire locks.
    look: Instant,
    /// The end of the backoff after a failure.
    rest: Instant,
    /// The scan in progress. Servers are scanned one at a time.
    search: Option<(Arc<Target>, Search)>,
    next_search: Instant,
    /// From this time on, a due sweep starts the next search early.
    search_cooldown: Instant,
    /// The next trim time of each dead-letter stream, by key.
    letters: BTreeMap<String, Instant>,
    quiet: Quiet,
}

/// The trimming state of one topic.
struct Watched {
    topic: Arc<Topic>,
    lease: String,
    held: bool,
    due: Instant,
    /// Consumers found by scanning for position keys.
    strangers: BTreeSet<String>,
    /// Whether the current scan covers this topic, and whether such a scan has completed.
    searched: [bool; 2],
    /// Partitions whose unread entries are currently not protected.
    released: BTreeSet<u32>,
    quiet: Quiet,
    quiet_failed: Quiet,
}

impl Trimmer {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let (now, terms) = (clock::now(), &shared.terms);
        Self {
            lines: Lines::new(&terms.client_name, &shared.interrupt, terms.timeout),
            shared,
            watched: Vec::new(),
            // Start after a delay, so that short-lived processes do not trim.
            look: now + jittered(LOOK / 8),
            rest: now,
            search: None,
            next_search: now,
            search_cooldown: now,
            letters: BTreeMap::new(),
            quiet: Quiet::default(),
        }
    }

    pub(super) fn run(&mut self) {
        let interrupt = Arc::clone(&self.shared.interrupt);
        loop {
            let wait = self.next().saturating_duration_since(clock::now());
            interrupt.sleep(wait, STOP | ADDED);
            if interrupt.bits() & STOP != 0 {
                self.hand_back();
                return;
            }
            interrupt.clear(ADDED);
            let unused = self.collect();
            if let Err(e) = self.turn(&unused) {
                self.lines.clear();
                self.rest = clock::now() + REST;
                self.look = self.rest;
                self.failed(&e);
            }
        }
    }

    /// Returns when the next task is due.
    fn next(&self) -> Instant {
        let held = self.watched.iter().filter(|w| w.held);
        let sweeps = held.map(|w| w.due);
        let step = self.search.as_ref().map(|(_, s)| s.next);
        let letters = self.letters.values().copied();
        let next = sweeps
            .chain(step)
            .chain(letters)
            .fold(self.look, Instant::min);
        next.max(self.rest)
    }

    /// Refreshes the watched topics. Returns the removed ones whose lock is still held.
    fn collect(&mut self) -> Vec<Watched> {
        let mut topics = self.shared.topics.lock();
        topics.retain(|_, t| t.partitions.strong_count() > 0);
        let is_unused = |w: &mut Watched| {
            let topic = topics.get(&w.topic.name);
            topic.is_none_or(|t| !Arc::ptr_eq(t, &w.topic))
        };
        let unused = self.watched.extract_if(.., is_unused);
        let unused = unused.filter(|w| w.held).collect();
        for topic in topics.values() {
            if !self.watched.iter().any(|w| Arc::ptr_eq(topic, &w.topic)) {
                let lease = self.shared.terms.keys.trim_lease(&topic.name);
                self.watched.push(Watched::new(Arc::clone(topic), lease));
            }
        }
        drop(topics);
        let mut letters = self.shared.letters.lock();
        letters.retain(|_, l| l.partitions.strong_count() > 0);
        self.letters.retain(|key, _| letters.contains_key(key));
        for (key, l) in letters.iter() {
            let first = || clock::now() + often(l.age);
            self.letters.entry(key.clone()).or_insert_with(first);
        }
        unused
    }

    /// Runs all tasks that are due.
    fn turn(&mut self, unused: &[Watched]) -> Result<()> {
        let is_idle = self.watched.is_empty() && self.letters.is_empty();
        if is_idle && unused.is_empty() {
            self.lines.clear();
            self.look = clock::now() + LOOK;
            return Ok(());
        }
        for w in unused {
            self.give_back(&w.topic.home, &w.lease)?;
        }
        let mut done = Ok(());
        if clock::now() >= self.look {
            done = self.hold();
        }
        done = done.and(self.search_before_sweep());
        done = done.and(self.for_each_topic(|trimmer, i| {
            if trimmer.watched[i].held && clock::now() >= trimmer.watched[i].due {
                trimmer.sweep(i)?;
            }
            Ok(())
        }));
        if !self.watched.iter().any(|w| w.held) {
            done?;
            done = Ok(());
        }
        done.and(self.trim_letters().and_then(|()| self.find_strangers()))
    }

    /// Scans for new unregistered consumers when a sweep is due, so that it keeps their unread entries.
    fn search_before_sweep(&mut self) -> Result<()> {
        let now = clock::now();
        let held = || self.watched.iter().filter(|w| w.held);
        let is_idle = self.search.is_none() && held().all(|w| w.searched[0]);
        if is_idle && now >= self.search_cooldown && held().any(|w| now >= w.due) {
            self.next_search = now;
            self.find_strangers()?;
        }
        Ok(())
    }

    /// Calls `f` for each topic. After an error, skips the other topics on that server and treats
    /// their locks as lost.
    fn for_each_topic(&mut self, mut f: impl FnMut(&mut Self, usize) -> Result<()>) -> Result<()> {
        let (mut all, mut away) = (Ok(()), Vec::<Arc<Target>>::new());
        for i in 0..self.watched.len() {
            let home = Arc::clone(&self.watched[i].topic.home);
            if away.iter().any(|server| server.is_beside(&home)) {
                continue;
            }
            if let Err(e) = f(self, i) {
                self.lines.clear();
                self.beside(&home).for_each(|w| w.held = false);
                away.push(home);
                all = Err(e);
            }
        }
        all
    }

    /// Renews held locks and acquires free ones.
    fn hold(&mut self) -> Result<()> {
        self.look = clock::now() + jittered(LOOK);
        let shared = Arc::clone(&self.shared);
        let ms = clock::ceil_ms(LEASE).to_string();
        self.for_each_topic(|trimmer, i| trimmer.hold_one(i, &shared, &ms))
    }

    fn hold_one(&mut self, i: usize, shared: &Shared, ms: &str) -> Result<()> {
        let (home, lease) = (&self.watched[i].topic.home, self.watched[i].lease.clone());
        let args = [shared.terms.token.as_bytes(), ms.as_bytes()];
        let connection = self.lines.to(home)?;
        let held = by_hash_first(|form| {
            let cmd = HOLD.on_key(form, lease.as_bytes(), &args);
            connection.ask::<i64>(&cmd, shared.terms.timeout)
        });
        let w = &mut self.watched[i];
        match held {
            Ok(held) => {
                if held == 1 && !mem::replace(&mut w.held, held == 1) {
                    log::info!(
                        "this process now trims the topic by age (event=retention_started \
                     topic={})",
                        w.topic.name
                    );
                }
                w.held = held == 1;
            }
            Err(e) if e.keeps_connection() => {
                connection.heed(&e);
                w.held = false;
                let e = e.on_key(lease.as_bytes());
                self.failed(&e);
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Trims the partitions of a topic.
    fn sweep(&mut self, i: usize) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let (terms, topic) = (&shared.terms, Arc::clone(&self.watched[i].topic));
        let w = &mut self.watched[i];
        let now = clock::now();
        w.due += topic.interval;
        if w.due <= now {
            w.due = now + topic.interval;
        }
        let found = facts(self.lines.to(&topic.home)?, &shared, &topic);
        let (server_ms, partitions, policy) = match found {
            Err(e) if e.keeps_connection() => {
                self.sweep_failed(i, None, &e);
                return Ok(());
            }
            found => found?,
        };
        let partitions = partitions.max(topic.partitions.upgrade().map_or(0, |p| p.readable()));
        let Some(policy) = policy else {
            return Ok(());
        };
        let cutoff = policy.cutoff(server_ms);
        let mut partition = 0;
        while partition < partitions {
            let renewed = if clock::now() >= self.look {
                self.hold()
            } else {
                Ok(())
            };
            if !self.watched[i].held || shared.interrupt.bits() & STOP != 0 {
                return renewed;
            }
            let stream = terms.keys.stream(&topic.name, partition, topic.co_located);
            let place = Place {
                keys: &terms.keys,
                topic: &topic.name,
                partition,
                stream: stream.as_bytes(),
            };
            let w = &self.watched[i];
            let strangers = Strangers {
                names: &w.strangers,
                complete: w.searched[1],
            };
            let counts = terms.counts.of(&topic.name, partition);
            let (renew_at, is_cut_short) = (self.look, Cell::new(false));
            let cut = Cut {
                connection: self.lines.to(&topic.home)?,
                stream: stream.as_bytes(),
                counts: &counts,
                timeout: terms.timeout,
                goes_on: &mut |_| {
                    is_cut_short.set(clock::now() >= renew_at);
                    !is_cut_short.get() && shared.interrupt.bits() & STOP == 0
                },
                trimmed: 0,
            };
            let done = sweep(cut, &place, (&policy, cutoff), strangers);
            match done {
                Ok(done) => {
                    if self.watched[i].tell(&done) {
                        done.held_by.iter().for_each(|name| counts.released(name));
                    }
                }
                Err(e) if e.keeps_connection() => {
                    if let Ok(connection) = self.lines.to(&topic.home) {
                        connection.heed(&e);
                    }
                    let e = e.on_key(stream.as_bytes());
                    self.sweep_failed(i, Some(partition), &e);
                }
                Err(e) => return Err(e),
            }
            // Repeat an interrupted partition after renewing the lock.
            partition += u32::from(!is_cut_short.get());
        }
        Ok(())
    }

    /// Logs a failure that affects only one topic or partition.
    fn sweep_failed(&mut self, i: usize, partition: Option<u32>, e: &Error) {
        let w = &mut self.watched[i];
        if let Some(more) = w.quiet_failed.permit() {
            let (topic, more) = (&w.topic.name, HeldBack(more));
            let of = partition.map_or(String::new(), |p| format!(" partition={p}"));
            let grant = grant(e, self.shared.terms.keys.prefix(), topic);
            log::error!(
                "cannot trim by age, retrying: {e} (event=retention_sweep_failed \
                 topic={topic}{of}){more}{grant}"
            );
        }
    }

    /// Deletes expired dead letters.
    fn trim_letters(&mut self) -> Result<()> {
        let now = clock::now();
        let due = self.letters.iter().filter(|(_, due)| **due <= now);
        let due: Vec<String> = due.map(|(key, _)| key.clone()).collect();
        let shared = Arc::clone(&self.shared);
        for key in due {
            let found = shared.letters.lock().get(&key).cloned();
            let Some(letters) = found else {
                continue;
            };
            self.letters.insert(key.clone(), now + often(letters.age));
            let timeout = shared.terms.timeout;
            let mut goes_on = |_| shared.interrupt.bits() & STOP == 0;
            let connection = self.lines.to(&letters.home)?;
            let done = server_ms(connection, timeout).and_then(|ms| {
                let age = u64::try_from(letters.age.as_millis()).unwrap_or(u64::MAX);
                let from = StreamId::new(ms.saturating_sub(age), 0);
                let how = How {
                    exact: true,
                    timeout,
                };
                let stream = key.as_bytes();
                trim(connection, stream, Leave::From(from), how, &mut goes_on)
            });
            match done {
                Ok(0) => {}
                Ok(n) => {
                    let [topic, consumer] = &letters.of;
                    let all = &shared.terms.letters;
                    all.count(topic, consumer, |counts| counts.trimmed += n);
                    log::info!(
                        "deleted expired dead letters (event=dead_letters_expired topic={topic} \
                     consumer={consumer} count={n} key={key})"
                    );
                }
                Err(e) if e.keeps_connection() => {
                    connection.heed(&e);
                    self.failed(&e.on_key(key.as_bytes()));
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Looks for positions of services that write no register, a step at a time: when a lease is taken, and
    /// before sweeps.
    fn find_strangers(&mut self) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let now = clock::now();
        if self.search.is_none() {
            if now >= self.next_search {
                self.next_search = now + jittered(SEARCH);
                self.watched.iter_mut().for_each(|w| w.searched[0] = false);
            }
            let next = self.watched.iter().find(|w| w.held && !w.searched[0]);
            let home = next.map(|w| Arc::clone(&w.topic.home));
            self.search = home.map(|home| {
                self.beside(&home).for_each(|w| w.searched[0] = true);
                (home, Search::new(&shared.terms.keys, None))
            });
        }
        let Some((home, mut search)) = self.search.take() else {
            return Ok(());
        };
        if search.next > now {
            self.search = Some((home, search));
            return Ok(());
        }
        let (keys, timeout) = (&shared.terms.keys, shared.terms.timeout);
        let step = |c: &mut Connection| search.step(c, keys, timeout);
        match self.lines.to(&home).and_then(step) {
            Err(e) if e.keeps_connection() => {
                self.failed(&e);
                return Ok(());
            }
            Err(e) => {
                self.beside(&home).for_each(|w| w.searched[0] = false);
                return Err(e);
            }
            Ok(found) => {
                for (topic, consumer) in found {
                    if let Some(w) = self.watched.iter_mut().find(|w| w.topic.name == topic) {
                        w.strangers.insert(consumer);
                    }
                }
            }
        }
        if search.done {
            self.search_cooldown = now + search.cooldown();
            self.beside(&home)
                .for_each(|w| w.searched[1] |= w.searched[0]);
        } else {
            self.search = Some((home, search));
        }
        Ok(())
    }

    /// Returns the topics stored on the given server.
    fn beside(&mut self, home: &Target) -> impl Iterator<Item = &mut Watched> {
        self.watched
            .iter_mut()
            .filter(|w| w.topic.home.is_beside(home))
    }

    /// Releases all locks so that other processes can take over immediately.
    fn hand_back(&mut self) {
        for w in mem::take(&mut self.watched).iter().filter(|w| w.held) {
            if self.lines.is_empty() || self.give_back(&w.topic.home, &w.lease).is_err() {
                return; // The remaining locks expire.
            }
        }
    }

    /// Deletes a lock if this process holds it.
    fn give_back(&mut self, home: &Target, lease: &str) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let (token, timeout) = (
            shared.terms.token.as_bytes(),
            shared.terms.timeout.min(GRACE),
        );
        let connection = self.lines.to(home)?;
        let given = by_hash_first(|form| {
            connection.call(&RELEASE.on_key(form, lease.as_bytes(), &[token]), timeout)
        });
        match given {
            // The lock expires anyway.
            Err(e) if e.keeps_connection() => log::debug!("cannot release the trim lock: {e}"),
            given => drop(given?),
        }
        Ok(())
    }

    fn failed(&mut self, e: &Error) {
        // Other threads already report an unreachable server.
        let told_elsewhere = matches!(
            e.kind(),
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout | ErrorKind::Stopped
        );
        if told_elsewhere {
            log::debug!("cannot trim topics by age: {e}");
        } else if let Some(more) = self.quiet.permit() {
            let grant = grant(e, self.shared.terms.keys.prefix(), "<topic>");
            log::warn!(
                "cannot trim topics by age, retrying: {e} (event=retention_failed){}{grant}",
                HeldBack(more)
            );
        }
    }
}

impl Watched {
    fn new(topic: Arc<Topic>, lease: String) -> Self {
        Self {
            lease,
            held: false,
            due: clock::now() + topic.interval,
            strangers: BTreeSet::new(),
            searched: [false; 2],
            released: BTreeSet::new(),
            quiet: Quiet::default(),
            quiet_failed: Quiet::default(),
            topic,
        }
    }

    /// Logs the result of a sweep. Returns `true` if it newly reached the release threshold.
    fn tell(&mut self, done: &PartitionSweep) -> bool {
        let PartitionSweep {
            partition: p,
            trimmed,
            unread,
            length,
            ..
        } = done;
        let (topic, names) = (&self.topic.name, done.held_by.join(","));
        log::debug!(
            "retention sweep finished (topic={topic} partition={p} trimmed={trimmed} \
         length={length})"
        );
        if done.released {
            let finished = done.finished.unwrap_or_default();
            if self.released.insert(*p) {
                log::error!(
                    "deleted unread messages because a lagging consumer reached \
                     ClampReleaseThreshold (event=retention_forced topic={topic} \
                     partition={p} consumer={names} count={unread} position={finished} \
                     length={length}); if the consumer is no longer in use, delete it"
                );
                return true;
            }
            if *unread > 0
                && let Some(more) = self.quiet.permit()
            {
                log::warn!(
                    "deleted more unread messages (event=retention_still_forced \
                     topic={topic} partition={p} consumer={names} count={unread}){}",
                    HeldBack(more)
                );
            }
            return false;
        }
        if self.released.remove(p) {
            log::info!(
                "unread messages are protected again (event=unread_protected topic={topic} \
             partition={p})"
            );
        }
        if !done.held_by.is_empty()
            && *length > 0
            && let Some(more) = self.quiet.permit()
        {
            log::warn!(
                "keeping unread messages older than RetentionSeconds \
                 (event=retention_blocked topic={topic} partition={p} consumer={names} \
                 position={} length={length}){}",
                done.finished.unwrap_or_default(),
                HeldBack(more)
            );
        }
        false
    }
}

/// Returns the server's time, the topic's partition count and its current age limit.
fn facts(
    connection: &mut Connection,
    shared: &Shared,
    topic: &Topic,
) -> Result<(u64, u32, Option<Policy>)> {
    let (keys, timeout) = (&shared.terms.keys, shared.terms.timeout);
    let ms = server_ms(connection, timeout)?;
    let mut cmd = redis::cmd("HGET");
    cmd.arg(keys.topic_meta(&topic.name)).arg(field::PARTITIONS);
    let partitions: Option<u32> = connection.ask(&cmd, timeout)?;
    let partitions = partitions.unwrap_or(0).min(MOST_PARTITIONS);
    let in_use = topic.partitions.upgrade().filter(|_| partitions > 0);
    let limits = in_use.map(|p| {
        p.limits
            .load(connection, partitions, Deadline::after(timeout))
    });
    Ok((ms, partitions, limits.transpose()?.and_then(Policy::of)))
}

/// Returns the server time in Unix milliseconds.
pub(crate) fn server_ms(connection: &mut Connection, timeout: Duration) -> Result<u64> {
    let (seconds, micros): (u64, u64) = connection.ask(&redis::cmd("TIME"), timeout)?;
    Ok(seconds * 1000 + micros / 1000)
}

/// Returns the trim interval for dead letters with this maximum age.
fn often(age: Duration) -> Duration {
    let [most, least] = LETTERS;
    (age / 10).clamp(least, most)
}

/// Returns the ACL hint to append for a permission error, or an empty string.
fn grant(e: &Error, prefix: &str, topic: &str) -> String {
    if e.server_class() != Some(ServerClass::NoPermission) {
        return String::new();
    }
    format!("; trimming needs ACL SETUSER <user> {RIGHTS} ~{prefix}*{{{topic}}}*")
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::Weak;

    use super::*;
    use crate::testing::PrivateServer;

    #[test]
    fn lock_script_matches_hash_and_is_exclusive() {
        let server = PrivateServer::start().unwrap();
        let known = server.command(&["SCRIPT", "LOAD", HOLD.text]).unwrap();
        assert_eq!(known.text(), HOLD.sha1);
        let hold = |who: &str| {
            let args = ["EVAL", HOLD.text, "1", "lease", who, "60000"];
            server.command(&args).unwrap().int()
        };
        let holds = ["a", "a", "b"].map(hold);
        assert_eq!(holds, [Some(1), Some(1), Some(0)]);
        let ttl = server.command(&["PTTL", "lease"]).unwrap().int().unwrap();
        assert!((1..=60_000).contains(&ttl), "{ttl}");
    }

    #[test]
    fn release_threshold_is_reported_once_until_recovery() {
        let topic = Topic {
            name: "orders".into(),
            home: Target::parse("redis://127.0.0.1:1").unwrap().into(),
            interval: Duration::ZERO,
            co_located: true,
            partitions: Weak::new(),
        };
        let mut watched = Watched::new(topic.into(), String::new());
        let mut tell = |partition, released| {
            watched.tell(&PartitionSweep {
                partition,
                cutoff: StreamId::MIN,
                trimmed: 10,
                unread: 10,
                length: 5,
                finished: None,
                held_by: vec!["old".into()],
                released,
            })
        };
        let sweeps = [(0, true), (0, true), (1, true), (0, false), (0, true)];
        let told = sweeps.map(|(partition, released)| tell(partition, released));
        assert_eq!(told, [true, false, true, false, true]);
    }

    #[test]
    fn dead_letter_trim_interval_scales_with_max_age() {
        let seconds = Duration::from_secs;
        for (age, want) in [(1, 1), (10, 1), (50, 5), (600, 60), (86_400, 60)] {
            assert_eq!(often(seconds(age)), seconds(want), "{age}");
        }
    }
}
