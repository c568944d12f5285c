//! Refuses the writes that a server would lose.
//!
//! A pass is stored for the server's hash slots, so that a write only loads an atomic. The topic watcher repeats the
//! check, because settings can change and a promoted replica has its own. A refusal is not stored, so the next attempt
//! notices a correction.

use std::{
    array,
    collections::{BTreeSet, HashSet},
    fmt,
    net::IpAddr,
    slice,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::Duration,
};

use super::{
    loss_risk::{AofReplay, LossFacts, LossRisk, WriteKind},
    server_settings::{ServerSettings, read_aof_replay, refuses_wait},
};
use crate::{
    background::Round,
    base::{Deadline, lock::Mutex, log},
    error::{Error, Outcome, Result},
    net::{Connection, KnownServerBug, Target},
};

/// The timeout of the check at startup. It is short, because the first writer repeats a check that has failed.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);

const SLOTS: u16 = 16_384;

/// Returns whether an address belongs to this machine.
pub(crate) type AddressTest = fn(&IpAddr) -> bool;

/// Marks the error of a write that the server would lose.
struct Refused;

/// Returns whether `e` refuses a server, which an operator can correct, and not a message.
pub(crate) fn is_server_refusal(e: &Error) -> bool {
    e.details::<Refused>().is_some()
}

/// Remembers which servers of one client are safe for each kind of write.
#[derive(Debug)]
pub(crate) struct DurabilityCheck {
    target: Arc<Target>,
    prefix: String,
    is_loopback: AddressTest,
    /// By [`WriteKind`].
    passed: [SlotSet; WriteKind::ALL.len()],
    /// The slots that this client writes to.
    watched: Mutex<BTreeSet<u16>>,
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
            passed: WriteKind::ALL.map(|kind| SlotSet::new(is_waived(target, kind))),
            watched: Mutex::default(),
            has_changed: AtomicBool::new(false),
            has_withdrawn: AtomicBool::new(false),
            idle: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    /// Warns about the known bugs and the risks of the client's first server.
    pub(super) fn check_at_startup(&self, connection: &mut Connection) {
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

        let _ = self.inspect(connection, &[], Deadline::after(STARTUP_TIMEOUT));
    }

    /// Includes the servers of `slots` in each [`Self::refresh`].
    pub(crate) fn watch(&self, slots: impl IntoIterator<Item = u16>) {
        self.watched.lock().extend(slots);
    }

    /// Checks the watched servers again. Returns `true` if results of [`Self::has_passed`] are out of date.
    pub(super) fn refresh(&self, round: &mut Round) -> bool {
        let watched = self.watched.lock().clone();
        let mut servers: Vec<_> = watched.iter().map(|s| self.target.for_slot(*s)).collect();
        servers.retain(|server| !self.revocable_kinds(slice::from_ref(server)).is_empty());

        let timeout = round.timeout();
        round.for_each_server(
            &mut servers,
            |server| server,
            |c, servers, _| {
                let kinds = self.revocable_kinds(servers);
                self.inspect(c, &kinds, Deadline::after(timeout)).map(drop)
            },
        );
        self.has_changed.swap(false, Acquire)
    }

    fn revocable_kinds(&self, servers: &[Arc<Target>]) -> Vec<WriteKind> {
        let has_passed = |kind| servers.iter().any(|s| self.has_passed(kind, s.slot()));
        let is_revocable = |kind: &WriteKind| !is_waived(&self.target, *kind) && has_passed(*kind);
        WriteKind::ALL.into_iter().filter(is_revocable).collect()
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
        let mut connection = match self.take_idle(&server) {
            Some(connection) => connection,
            None => {
                let timeout = server.options().effective_connect_timeout();
                server
                    .connect("streams-check", None, timeout.min(deadline.remaining()))
                    .map_err(|e| e.with_outcome(Outcome::NotApplied))?
            }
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
        let mut risks = self
            .inspect(connection, &[kind], deadline)
            .map_err(|e| e.with_outcome(Outcome::NotApplied))?;
        risks.retain(|risk| risk.refuses(kind));
        if risks.is_empty() {
            return Ok(());
        }
        let refused = refusal(kind, &risks).with_endpoint(connection.endpoint());
        Err(refused.with_outcome(Outcome::NotApplied))
    }

    /// Returns the risks of a server, logs them, and records which kinds of writes pass. Sends the commands that
    /// only one kind needs if that is among the `needed` ones.
    fn inspect(
        &self,
        connection: &mut Connection,
        needed: &[WriteKind],
        deadline: Deadline,
    ) -> Result<Vec<LossRisk>> {
        let waits_for_fsync = needed.contains(&WriteKind::Synced);
        let settings = ServerSettings::read(connection, waits_for_fsync, deadline)?;
        let field = |name: &str| settings.field(name);

        // The default user can replay its own writes. A provider can return any user.
        let options = self.target.options();
        let is_other_user = options
            .credentials()
            .is_some_and(|(user, _)| user != "default");
        let aof_replay = if is_other_user || options.provider.is_some() {
            read_aof_replay(connection, field, &self.prefix, deadline)?
        } else {
            AofReplay::Safe
        };

        let tries_wait = settings.has_replica() && needed.contains(&WriteKind::Replicated);
        let is_reached = |slot: &u16| self.target.reaches(connection, *slot);
        let slots: Vec<_> = (0..SLOTS).filter(is_reached).collect();
        let had_passed = |slot: &u16| self.has_passed(WriteKind::Messages, *slot);
        let mut risks = LossRisk::find(&LossFacts {
            field,
            aof_replay,
            is_development: (cfg!(debug_assertions) || settings.is_private())
                && connection.is_local(self.is_loopback),
            trusts_backlog: settings.lacks_config || slots.iter().any(had_passed),
            waits_for_fsync,
            refuses_wait: tries_wait && refuses_wait(connection, deadline)?,
        });

        // Only a writer logs this, so the first one must inspect the server itself.
        let is_postponed = needed.is_empty() && risks.contains(&LossRisk::UncheckedReplay);
        risks.retain(|risk| !is_postponed || *risk != LossRisk::UncheckedReplay);

        let is_judged = |kind: &WriteKind| match kind {
            _ if is_waived(&self.target, *kind) => false,
            WriteKind::Messages | WriteKind::ExpiringKeys => !is_postponed,
            WriteKind::Replies => true,
            WriteKind::Replicated => tries_wait || !settings.has_replica(),
            WriteKind::Synced => waits_for_fsync,
        };

        // The settings of a demoted server say nothing about its successor.
        if field("role") != Some("slave") {
            for kind in WriteKind::ALL.into_iter().filter(is_judged) {
                self.record(kind, &slots, !risks.iter().any(|risk| risk.refuses(kind)));
            }
        }

        self.log_changes(connection.endpoint(), &risks, needed);
        Ok(risks)
    }

    fn record(&self, kind: WriteKind, slots: &[u16], passes: bool) {
        let passed = &self.passed[kind as usize];
        if slots.iter().all(|slot| passed.contains(*slot) == passes) {
            return;
        }

        slots.iter().for_each(|slot| passed.set(*slot, passes));
        if self.has_withdrawn.fetch_or(!passes, Relaxed) || !passes {
            self.has_changed.store(true, Release);
        }
    }

    fn log_changes(&self, endpoint: &str, risks: &[LossRisk], needed: &[WriteKind]) {
        let has_ended = |risk: &LossRisk| {
            !risks.contains(risk) && needed.iter().any(|kind| risk.refuses(*kind))
        };
        self.logged
            .lock()
            .retain(|(server, risk)| server != endpoint || !has_ended(risk));

        for risk in risks {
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

/// Returns whether `allowDataLoss` accepts any server for `kind`. A false confirmation is never acceptable.
fn is_waived(target: &Target, kind: WriteKind) -> bool {
    target.options().allows_data_loss && kind != WriteKind::Synced
}

fn refusal(kind: WriteKind, risks: &[LossRisk]) -> Error {
    let describe = |risk: &LossRisk| format!("{}; {}", risk.problem(), risk.remedy());
    let risks: Vec<_> = risks.iter().map(describe).collect();
    let waiver = match kind {
        WriteKind::Synced => "",
        _ => "; to accept the loss instead, add allowDataLoss=true to the URL",
    };
    Error::config(format!("{}{waiver}", risks.join("; also, "))).with_details(Refused)
}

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

    fn set(&self, slot: u16, is_member: bool) {
        let (word, bit) = (&self.0[usize::from(slot / 64)], 1 << (slot % 64));
        if is_member {
            word.fetch_or(bit, Relaxed);
        } else {
            word.fetch_and(!bit, Relaxed);
        }
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotSet").finish_non_exhaustive()
    }
}
