//! The background thread that commits positions and polls for reset markers, one group of
//! partitions at a time.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use crate::{
    ConsumerSettings, Result, clock,
    error::{Error, ErrorKind},
    log,
    monitor::Meters,
    net::{Connection, Inbox, Interrupt, Target},
    ownership::Lease,
    position::{Snapshot, Table},
    quiet::{HeldBack, Quiet},
};

use super::{
    fenced::Fate,
    resets::Resets,
    store::{GROUP, PositionStore},
};

/// Requests an immediate commit of all positions.
pub(crate) const FLUSH: u32 = 1 << 1;

/// Periodically commits the in-memory positions to Redis.
pub(crate) struct Flusher {
    name: String,
    table: Arc<Table>,
    resets: Arc<Resets>,
    store: PositionStore,
    target: Arc<Target>,
    client_name: String,
    interrupt: Arc<Interrupt>,
    /// Notified after each full flush, successful or not.
    flushed: Arc<Interrupt>,
    connection: Option<Connection>,
    dirty: Vec<(u32, Snapshot)>,
    /// The commit result for each element of `dirty`.
    fates: Vec<Fate>,
    /// The partitions of the current group to poll for reset markers.
    owned: Vec<u32>,
    commands: Vec<u8>,
    inbox: Inbox,
    /// The start of the current commit outage, if it was logged.
    announced: Option<Instant>,
    quiet: Quiet,
    quiet_polls: Quiet,
    quiet_fates: Quiet,
    meters: Arc<Meters>,
    timeout: Duration,
}

/// The consumer state that the flusher works on.
pub(crate) struct Kept {
    pub(crate) table: Arc<Table>,
    pub(crate) resets: Arc<Resets>,
    pub(crate) store: PositionStore,
    pub(crate) meters: Arc<Meters>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Rhythm {
    /// How often each partition is committed and polled.
    pub(crate) interval: Duration,
    /// Whether to commit periodically. In the sync modes the lanes commit, and the flusher only
    /// does the final commit.
    pub(crate) stores: bool,
}

impl Rhythm {
    pub(crate) fn of(settings: &ConsumerSettings) -> Self {
        Self {
            interval: settings.persist_interval,
            stores: !settings.persist.is_sync(),
        }
    }
}

impl Flusher {
    pub(crate) fn new(
        name: String,
        kept: Kept,
        target: Arc<Target>,
        client_name: String,
        [interrupt, flushed]: [Arc<Interrupt>; 2],
        timeout: Duration,
    ) -> Self {
        let Kept {
            table,
            resets,
            store,
            meters,
        } = kept;
        Self {
            name,
            store,
            target,
            client_name,
            interrupt,
            flushed,
            connection: None,
            dirty: Vec::with_capacity(GROUP),
            fates: Vec::with_capacity(GROUP),
            owned: Vec::with_capacity(GROUP),
            commands: Vec::with_capacity(GROUP * 256),
            inbox: Inbox::default(),
            announced: None,
            quiet: Quiet::default(),
            quiet_polls: Quiet::default(),
            quiet_fates: Quiet::default(),
            meters,
            timeout,
            resets,
            table,
        }
    }

    /// Commits and polls each partition once per interval, until a bit of `until` is set. Requests
    /// are spread over the interval to avoid load spikes. [`FLUSH`] triggers an immediate commit.
    pub(crate) fn run(&mut self, rhythm: Rhythm, until: u32) {
        // Connect early so that the first commit is fast. A failure is reported when a commit
        // fails.
        self.connection = self.dial().ok();
        let mut group = 0;
        loop {
            let groups = self.groups().max(1);
            let pause = (rhythm.interval / groups as u32).max(Duration::from_millis(1));
            if !self.interrupt.sleep(pause, until | FLUSH) {
                group %= groups;
                // Skip the poll after a failed commit, so that one outage is logged once.
                if !rhythm.stores || self.flush_group(group) {
                    self.look_for_resets(group);
                }
                group += 1;
            } else if self.interrupt.bits() & until != 0 {
                return;
            } else {
                self.flush_all();
            }
        }
    }

    /// Returns the number of partition groups, which grows with the topic.
    fn groups(&self) -> usize {
        (self.table.len() as usize).div_ceil(GROUP)
    }

    /// Commits all changed positions. Returns the partitions that remain uncommitted.
    pub(crate) fn flush_all(&mut self) -> Vec<u32> {
        self.interrupt.clear(FLUSH); // Clear first, so that a later request triggers another flush.
        for group in 0..self.groups() {
            if !self.flush_group(group) {
                break; // Each remaining group would wait for its own timeout.
            }
        }
        self.flushed.wake();
        (0..self.table.len())
            .filter(|p| self.unstored(*p).is_some())
            .collect()
    }

    fn partitions_of(&self, group: usize) -> Range<u32> {
        let first = (group * GROUP) as u32;
        first..(first + GROUP as u32).min(self.table.len())
    }

    /// Returns the uncommitted position, unless a reset is in progress.
    fn unstored(&self, p: u32) -> Option<Snapshot> {
        let now = self.table.unstored(p)?;
        (!self.resets.is_under_way(p)).then_some(now)
    }

    /// Returns `false` if the request failed or was not sent. Individual positions may be rejected
    /// even on `true`.
    fn flush_group(&mut self, group: usize) -> bool {
        self.dirty.clear();
        for p in self.partitions_of(group) {
            let now = self.unstored(p);
            self.dirty.extend(now.map(|now| (p, now)));
        }
        if self.dirty.is_empty() {
            return true;
        }
        if self
            .lease()
            .is_some_and(|lease| !lease.fence().holds_for_certain())
        {
            return false; // The leases may have expired.
        }
        self.fates.clear();
        let written = self.ask("store positions", |f, connection| {
            let Self {
                store,
                commands,
                inbox,
                dirty,
                fates,
                timeout,
                ..
            } = f;
            let each = |_, fate| fates.push(fate);
            store.store(connection, (commands, inbox), dirty, *timeout, each)
        });
        match written {
            Ok(()) => {
                self.succeeded();
                self.heed_fates(group);
                true
            }
            Err(e) => {
                self.failed(&e);
                false
            }
        }
    }

    fn heed_fates(&mut self, group: usize) {
        let (mut reset, mut disowned) = (false, false);
        for ((p, written), fate) in self.dirty.iter().zip(&self.fates) {
            match fate {
                Fate::Stored => self.table.stored(*p, written.version),
                Fate::Behind => {
                    // The stored position already covers these messages.
                    self.table.stored(*p, written.version);
                    if self.resets.stored(*p) > written.id {
                        continue; // Our own lane committed it, for example with a dead letter.
                    }
                    if let Some(more) = self.quiet_fates.permit() {
                        log::warn!(
                            "commit skipped: another writer stored a later position \
                             (event=commit_stale {} partition={p} id={}){}",
                            self.name,
                            written.id,
                            HeldBack(more)
                        );
                    }
                    continue;
                }
                Fate::Reset => reset = true,
                Fate::Unclaimed => disowned = true,
                Fate::Anothers => {
                    // Discard it: the new owner resumes from the stored position.
                    self.table.stored(*p, written.version);
                    disowned = true;
                }
            }
            if *fate != Fate::Stored {
                log::debug!(
                    "commit rejected: {1} ({0} partition={p})",
                    self.name,
                    fate.why()
                );
            }
        }
        if let Some(lease) = self.lease().filter(|_| disowned) {
            lease.desk().look_again();
        }
        if reset {
            self.look_for_resets(group);
        }
    }

    fn lease(&self) -> Option<&Arc<Lease>> {
        self.store.lease()
    }

    /// Polls a group's reset markers and signals the affected lanes.
    fn look_for_resets(&mut self, group: usize) {
        self.owned.clear();
        for p in self.partitions_of(group) {
            if self.resets.is_owned(p) {
                self.owned.push(p);
            }
        }
        if self.owned.is_empty() {
            return;
        }
        self.commands.clear();
        self.store
            .render_marker_poll(&mut self.commands, &self.owned);
        let looked = self.ask("look for reset markers", |f, connection| {
            let (name, owned, resets) = (&f.name, &f.owned, &f.resets);
            let found = |i: usize, value: &[u8]| {
                let p = owned[i];
                if let Some(reset) = resets.found(p, value) {
                    log::warn!(
                        "reset marker found: {reset} (event=reset_found {name} partition={p})"
                    );
                }
            };
            f.inbox
                .ask_fields(connection, &f.commands, owned.len(), f.timeout, found)
        });
        match looked {
            // Only this thread sees this rejection. The lanes report an unreachable server.
            Err(e) if e.kind() == ErrorKind::Server => {
                if let Some(more) = self.quiet_polls.permit() {
                    log::warn!(
                        "reset poll failed, retrying: {e} (event=reset_poll_failed {self}){}",
                        HeldBack(more)
                    );
                }
            }
            Err(e) => log::debug!("reset poll failed: {e} ({self})"),
            Ok(()) => {}
        }
    }

    /// Runs commands on the cached connection, reconnecting if needed.
    fn ask(
        &mut self,
        operation: &'static str,
        run: impl FnOnce(&mut Self, &mut Connection) -> Result<()>,
    ) -> Result<()> {
        // Servers close idle connections. Reconnecting is safe because nothing was sent yet.
        let kept = self.connection.take();
        let kept = kept.and_then(|mut c| c.check_idle().is_ok().then_some(c));
        let mut connection = match kept {
            Some(connection) => connection,
            None => self.dial()?,
        };
        let done = run(self, &mut connection);
        if done.as_ref().err().is_none_or(Error::keeps_connection) {
            self.connection = Some(connection);
        }
        done.map_err(|e| {
            let e = e.during(operation).on_key(self.store.key());
            self.target.about(e)
        })
    }

    fn dial(&self) -> Result<Connection> {
        let (name, interrupt) = (&self.client_name, Some(&self.interrupt));
        Connection::dial(&self.target, name, interrupt, self.timeout)
    }

    /// Logs a failed commit. The positions stay in the table for the next flush.
    fn failed(&mut self, e: &Error) {
        *self.meters.commit_error.lock() = Some(e.to_string());
        self.meters.flush_failures.fetch_add(1, Ordering::Relaxed);
        if let Some(more) = self.quiet.permit() {
            self.announced.get_or_insert_with(clock::now);
            log::warn!(
                "position commit failed, retrying: {e} (event=commit_failed {self} \
                 count={}){}",
                self.dirty.len(),
                HeldBack(more)
            );
        }
    }

    fn succeeded(&mut self) {
        *self.meters.commit_error.lock() = None;
        if let Some(since) = self.announced.take() {
            // Do not reset the throttle, or a flapping server would flood the log.
            let seconds = since.elapsed().as_secs_f64();
            log::info!(
                "position commits resumed after {seconds:.1} s (event=commit_recovered {self})"
            );
        }
    }
}

impl fmt::Display for Flusher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
