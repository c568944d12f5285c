//! Refuses the writes that a server would lose.
//!
//! A pass is stored for the server's hash slots, so that a write only loads an atomic. The topic watcher repeats the
//! check, because settings can change and a promoted replica has its own. A refused call checks the server
//! again, so that it notices a correction.

use std::{
    array,
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::{Duration, Instant},
};

use super::{
    facts::{ExtraFacts, ServerFacts},
    loss_risk::{Assumptions, LossRisk},
    write_kind::WriteKind,
};
use crate::{
    background::Round,
    base::{Deadline, clock, lock::Mutex, log},
    config::Durability,
    error::{Error, Outcome, Result},
    net::{Connection, KnownServerBug, Target},
};

/// The timeout of the check at startup. It is short, because the first writer repeats a check that has failed.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Refused calls check a server at most this often in each [`CHECK_PERIOD`]. A check costs it as much as ten writes.
const MAX_CHECKS: u32 = 20;
const CHECK_PERIOD: Duration = Duration::from_millis(100);

const SLOTS: u16 = 16_384;

/// Returns whether an address belongs to this machine.
pub(crate) type AddressTest = fn(&IpAddr) -> bool;

/// A slot that this client has written to, and a kind of write that a handle always needs there.
type WatchKey = (u16, Option<WriteKind>);

/// Marks the error of a write that the server would lose.
struct Refused;

/// Returns whether `e` refuses a server, which an operator can correct, and not a message.
pub(crate) fn is_server_refusal(e: &Error) -> bool {
    e.details::<Refused>().is_some()
}

/// Shows that a handle is open. See [`DurabilityCheck::watch`].
#[derive(Debug)]
pub(crate) struct ServerWatch(
    #[expect(dead_code, reason = "its references are counted")] Vec<Arc<()>>,
);

/// Remembers which servers of one client are safe for each kind of write.
#[derive(Debug)]
pub(crate) struct DurabilityCheck {
    target: Arc<Target>,
    prefix: String,
    is_loopback: AddressTest,
    /// By [`WriteKind`].
    passed: [SlotSet; WriteKind::ALL.len()],
    /// Each [`ServerWatch`] has a reference to its entries.
    watched: Mutex<BTreeMap<WatchKey, Arc<()>>>,
    problems: Mutex<Vec<String>>,
    refusals: Mutex<HashMap<(String, WriteKind), Refusals>>,
    /// Whether a pass was withdrawn or restored since the last [`Self::refresh`].
    has_changed: AtomicBool,
    has_withdrawn: AtomicBool,
    /// Connections to refused servers. Without them, each refused call would open one.
    idle: Mutex<Vec<Connection>>,
    /// Each risk of an endpoint is logged once, until it ends.
    logged: Mutex<HashSet<(String, LossRisk)>>,
}

impl DurabilityCheck {
    pub(crate) fn new(target: &Arc<Target>, prefix: &str, is_loopback: AddressTest) -> Self {
        Self {
            target: Arc::clone(target),
            prefix: prefix.into(),
            is_loopback,
            passed: WriteKind::ALL.map(|kind| SlotSet::new(kind.is_waived(target.options()))),
            watched: Mutex::default(),
            problems: Mutex::default(),
            refusals: Mutex::default(),
            has_changed: AtomicBool::new(false),
            has_withdrawn: AtomicBool::new(false),
            idle: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    /// Warns about the known bugs and the risks of the client's first server. `durability` is that of the service.
    pub(crate) fn check_at_startup(&self, connection: &mut Connection, durability: Durability) {
        if let Some(bug) = connection
            .server_version()
            .and_then(KnownServerBug::for_version)
        {
            log::warn!(
                "this server version has a known bug: {1}; {2} (event=known_server_bug \
                 server={0}); upgrade to {3} or later",
                connection.endpoint(),
                bug.description,
                bug.workaround,
                bug.fixed_in
            );
        }

        let risks = self.inspect(connection, None, Deadline::after(STARTUP_TIMEOUT));
        // With the waiver, no writer checks the server again.
        if let Ok(risks) = risks
            && self.target.options().allows_data_loss
        {
            self.log_changes(
                connection.endpoint(),
                &risks,
                &[WriteKind::of_wait(durability)],
            );
        }
    }

    /// Includes the servers of `slots` in each later [`Self::refresh`], because another handle may rely on their pass.
    /// While the result exists, a refusal of `kinds` is also among the [`Self::problems`].
    pub(crate) fn watch(
        &self,
        slots: impl IntoIterator<Item = u16>,
        kinds: impl Iterator<Item = WriteKind> + Clone,
    ) -> ServerWatch {
        // A handle can also need other kinds, such as for a dedupe ID.
        let kinds = kinds.map(Some).chain([None]);
        let mut watched = self.watched.lock();
        let keys = slots
            .into_iter()
            .flat_map(|slot| kinds.clone().map(move |kind| (slot, kind)));
        ServerWatch(
            keys.map(|key| Arc::clone(watched.entry(key).or_default()))
                .collect(),
        )
    }

    /// Checks the watched servers again. Returns `true` if results of [`Self::has_passed`] are out of date.
    pub(crate) fn refresh(&self, round: &mut Round) -> bool {
        let mut servers = Vec::new();
        for (&(slot, kind), handles) in &*self.watched.lock() {
            if !kind
                .unwrap_or(WriteKind::Messages)
                .is_waived(self.target.options())
            {
                let is_open = Arc::strong_count(handles) > 1;
                servers.push((self.target.for_slot(slot), kind, is_open));
            }
        }

        let timeout = round.timeout();
        let mut problems = Vec::new();
        round.for_each_server(
            &mut servers,
            |(server, ..)| server,
            |c, servers, _| {
                let needed: Vec<_> = servers.iter().filter_map(|(_, kind, _)| *kind).collect();
                let risks = self.inspect(c, Some(&needed), Deadline::after(timeout))?;
                let mut open = servers.iter().filter(|(.., is_open)| *is_open);
                let refusal = open.find_map(|(_, kind, _)| refusal((*kind)?, &risks));
                problems.extend(refusal.map(|e| format!("{}: {}", c.endpoint(), e.message())));
                Ok(())
            },
        );

        *self.problems.lock() = problems;
        self.has_changed.swap(false, Acquire)
    }

    /// Describes the servers on which the last refresh has refused an open handle's writes.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.problems.lock().clone()
    }

    /// Returns whether [`Self::require`] would succeed without a request.
    #[inline]
    pub(crate) fn has_passed(&self, kind: WriteKind, slot: u16) -> bool {
        self.passed[kind as usize].contains(slot)
    }

    /// Fails with a `Config` error if the server of `slot` would lose writes of `kind`. Opens another connection
    /// if `connection` leads to another cluster node.
    #[inline]
    pub(crate) fn require(
        &self,
        kind: WriteKind,
        slot: u16,
        connection: &mut Connection,
        deadline: Deadline,
    ) -> Result<()> {
        if self.has_passed(kind, slot) {
            return Ok(());
        }
        self.require_now(kind, slot, connection, deadline)
    }

    /// Like [`Self::require`], for a caller that does not [watch](Self::watch) the server, so that a pass may be old.
    #[cold]
    pub(crate) fn require_now(
        &self,
        kind: WriteKind,
        slot: u16,
        connection: &mut Connection,
        deadline: Deadline,
    ) -> Result<()> {
        if kind.is_waived(self.target.options()) {
            return Ok(());
        }
        if self.target.reaches(connection, slot) && connection.needs_idle_home() {
            return self.check_server(kind, connection, deadline);
        }
        self.connect_and_require(kind, slot, deadline)
    }

    /// Like [`Self::require`], for a caller without a connection. Makes at most one attempt to connect.
    #[cold]
    pub(crate) fn connect_and_require(
        &self,
        kind: WriteKind,
        slot: u16,
        deadline: Deadline,
    ) -> Result<()> {
        let server = self.target.for_slot(slot);
        let mut connection = if let Some(connection) = self.take_idle(&server) {
            connection
        } else {
            let timeout = server.options().effective_connect_timeout();
            server
                .connect("streams-check", None, timeout.min(deadline.remaining()))
                .map_err(|e| e.with_outcome(Outcome::NotApplied))?
        };

        let checked = self.check_server(kind, &mut connection, deadline);
        if self.has_passed(kind, slot) {
            self.idle.lock().clear();
        } else if checked.as_ref().err().is_none_or(is_server_refusal) {
            self.idle.lock().push(connection);
        }
        checked
    }

    fn take_idle(&self, server: &Target) -> Option<Connection> {
        let mut idle = self.idle.lock();
        let index = idle.iter().position(|c| server.can_reuse(c))?;
        let mut connection = idle.swap_remove(index);
        drop(idle);
        connection.check_idle().is_ok().then_some(connection)
    }

    #[cold]
    fn check_server(
        &self,
        kind: WriteKind,
        connection: &mut Connection,
        deadline: Deadline,
    ) -> Result<()> {
        let key = (connection.endpoint().to_owned(), kind);
        if let Some(e) = self.refusals.lock().get(&key).and_then(Refusals::reusable) {
            return Err(e);
        }

        let risks = self
            .inspect(connection, Some(&[kind]), deadline)
            .map_err(|e| e.with_outcome(Outcome::NotApplied))?;
        let Some(e) = refusal(kind, &risks) else {
            self.refusals.lock().remove(&key);
            return Ok(());
        };

        let e = e.with_endpoint(&*key.0).with_outcome(Outcome::NotApplied);
        let mut refusals = self.refusals.lock();
        let earlier = refusals.remove(&key);
        refusals.insert(key, Refusals::add(earlier, e.clone()));
        Err(e)
    }

    /// Returns the risks of a server, logs them, and records which kinds of writes pass. Sends the commands that
    /// only one kind needs if that is among the `needed` ones, which are `None` at startup.
    fn inspect(
        &self,
        connection: &mut Connection,
        needed: Option<&[WriteKind]>,
        deadline: Deadline,
    ) -> Result<Vec<LossRisk>> {
        let is_startup = needed.is_none();
        let needed = needed.unwrap_or_default();
        let options = self.target.options();
        let extra = ExtraFacts {
            replayed_prefix: options.may_be_other_user().then_some(&self.prefix),
            wait: needed.iter().any(|kind| kind.needs_wait()),
            fsync: needed.contains(&WriteKind::Synced),
            settings: &[],
            replaces_denied_info: options.is_managed,
        };
        let facts = ServerFacts::read(connection, extra, deadline)?;

        let slots = self.slots_of(connection);
        let assumed = Assumptions {
            is_managed: options.is_managed,
            is_development: (cfg!(debug_assertions) || facts.is_private())
                && connection.is_local(self.is_loopback),
            trusts_backlog: self.passed[WriteKind::Messages as usize].has_any(&slots),
        };
        let mut risks = LossRisk::find(&facts, assumed);

        // Only a writer logs this, so the first one must inspect the server itself.
        let is_postponed = is_startup && risks.contains(&LossRisk::UncheckedReplay);
        risks.retain(|risk| !is_postponed || *risk != LossRisk::UncheckedReplay);

        let is_wait_checked = extra.wait || !facts.replicas().may_exist();
        let is_judged = |kind: &WriteKind| match kind {
            _ if kind.is_waived(options) => false,
            WriteKind::Messages | WriteKind::ExpiringKeys => !is_postponed,
            WriteKind::Replies | WriteKind::Unconfirmed => true,
            WriteKind::InSync | WriteKind::Counted | WriteKind::Delivery => is_wait_checked,
            WriteKind::Synced => extra.fsync,
        };

        // No writer may pass with a connection that was opened without `INFO`.
        if facts.info.known().is_some() {
            self.target
                .replica_sets()
                .on_info_accepted(connection.address());
        }

        // The settings of a demoted server say nothing about its successor.
        if facts.field("role") != Some("slave") {
            for kind in WriteKind::ALL.into_iter().filter(is_judged) {
                self.record(kind, &slots, !risks.iter().any(|risk| risk.refuses(kind)));
            }
        }

        self.log_changes(connection.endpoint(), &risks, needed);
        Ok(risks)
    }

    /// Returns the slots of the server that `connection` leads to.
    fn slots_of(&self, connection: &Connection) -> SlotMask {
        if !connection.is_in_cluster() {
            return [u64::MAX; _];
        }

        let mut mask = [0; _];
        for slot in (0..SLOTS).filter(|slot| self.target.reaches(connection, *slot)) {
            mask[usize::from(slot / 64)] |= 1 << (slot % 64);
        }
        mask
    }

    fn record(&self, kind: WriteKind, slots: &SlotMask, passes: bool) {
        if !self.passed[kind as usize].set(slots, passes) {
            return;
        }
        if self.has_withdrawn.fetch_or(!passes, Relaxed) || !passes {
            self.has_changed.store(true, Release);
        }
    }

    fn log_changes(&self, endpoint: &str, risks: &[LossRisk], needed: &[WriteKind]) {
        let is_needed = |risk: &LossRisk| needed.iter().any(|kind| risk.refuses(*kind));
        let has_ended = |risk: &LossRisk| !risks.contains(risk) && is_needed(risk);
        self.logged
            .lock()
            .retain(|(server, risk)| server != endpoint || !has_ended(risk));

        for risk in risks
            .iter()
            .filter(|r| r.concerns_all_clients() || is_needed(r))
        {
            let is_new = self.logged.lock().insert((endpoint.into(), *risk));
            if is_new {
                log::warn!(
                    "{}; {} (event=server_not_durable server={endpoint})",
                    risk.problem(),
                    risk.remedy()
                );
            }
        }
    }
}

/// Returns the error for writes of `kind`, if one of `risks` affects them.
fn refusal(kind: WriteKind, risks: &[LossRisk]) -> Option<Error> {
    let describe = |risk: &LossRisk| format!("{}; {}", risk.problem(), risk.remedy());
    let risks: Vec<_> = risks
        .iter()
        .filter(|r| r.refuses(kind))
        .map(describe)
        .collect();
    let waiver = if kind.can_be_waived() {
        "; to accept the loss instead, add allowDataLoss=true to the URL"
    } else {
        ""
    };
    let message = format!("{}{waiver}", risks.join("; also, "));
    (!risks.is_empty()).then(|| Error::config(message).with_details(Refused))
}

/// The checks that have refused one kind of write on one server, within a [`CHECK_PERIOD`].
#[derive(Debug)]
struct Refusals {
    until: Instant,
    count: u32,
    last: Error,
}

impl Refusals {
    fn add(earlier: Option<Self>, last: Error) -> Self {
        let earlier = earlier.filter(|earlier| clock::now() < earlier.until);
        let (until, count) =
            earlier.map_or((clock::after(CHECK_PERIOD), 0), |e| (e.until, e.count));
        Self {
            until,
            count: count + 1,
            last,
        }
    }

    /// Returns the last refusal if the period has no check left.
    fn reusable(&self) -> Option<Error> {
        (self.count >= MAX_CHECKS && clock::now() < self.until).then(|| self.last.clone())
    }
}

/// One bit for each hash slot.
type SlotMask = [u64; SLOTS as usize / 64];

/// A set of hash slots that is read without a lock.
struct SlotSet([AtomicU64; SLOTS as usize / 64]);

impl SlotSet {
    fn new(is_full: bool) -> Self {
        let bits = if is_full { u64::MAX } else { 0 };
        Self(array::from_fn(|_| AtomicU64::new(bits)))
    }

    #[inline]
    fn contains(&self, slot: u16) -> bool {
        self.0[usize::from(slot / 64)].load(Relaxed) & (1 << (slot % 64)) != 0
    }

    fn has_any(&self, slots: &SlotMask) -> bool {
        let mut words = self.0.iter().zip(slots);
        words.any(|(word, mask)| word.load(Relaxed) & mask != 0)
    }

    /// Adds or removes `slots`. Returns whether that has changed the set.
    fn set(&self, slots: &SlotMask, is_member: bool) -> bool {
        let mut has_changed = false;
        for (word, mask) in self.0.iter().zip(slots) {
            let change = |bits: u64| {
                Some(if is_member { bits | mask } else { bits & !mask }).filter(|new| *new != bits)
            };
            has_changed |= word.try_update(Relaxed, Relaxed, change).is_ok();
        }
        has_changed
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotSet").finish_non_exhaustive()
    }
}
