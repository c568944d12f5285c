//! Reads the settings of servers, and refuses the writes that they would lose.
//!
//! A server that has passed is not checked again, so no later change stops a running service. The result is stored for
//! the server's hash slots, because those remain after a failover. A refusal is not stored, so the next attempt notices
//! a correction.

use std::{
    array,
    collections::{HashMap, HashSet},
    fmt,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::loss_risk::{AofReplay, LossFacts, LossRisk, WriteKind};
use crate::{
    base::{Deadline, lock::Mutex, log},
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        Connection, KnownServerBug, Target, commands, confirms_without_fsync,
        replays_aof_as_default_user,
    },
};

/// The timeout of the check at startup. It is short, because the first writer repeats a check that has failed.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);

const SLOTS: u16 = 16_384;

/// Returns whether an address belongs to this machine.
pub(crate) type AddressTest = fn(&IpAddr) -> bool;

/// Remembers which servers of one client are safe for each kind of write.
#[derive(Debug)]
pub(crate) struct DurabilityCheck {
    target: Arc<Target>,
    prefix: String,
    is_loopback: AddressTest,
    /// By [`WriteKind`].
    passed: [SlotSet; 3],
    /// Each risk of an endpoint is logged once.
    logged: Mutex<HashSet<(String, LossRisk)>>,
}

impl DurabilityCheck {
    pub(crate) fn new(target: &Arc<Target>, prefix: &str, is_loopback: AddressTest) -> Self {
        let allows_loss = target.options().allows_data_loss;
        Self {
            target: Arc::clone(target),
            prefix: prefix.into(),
            is_loopback,
            passed: [allows_loss, allows_loss, false].map(SlotSet::new),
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

        let _ = self.inspect(connection, false, Deadline::after(STARTUP_TIMEOUT));
    }

    /// Lets the server of a new handle pass now, so that a change before the handle's first write cannot stop it.
    pub(crate) fn check_early(
        &self,
        slot: u16,
        connection: &mut Connection,
        deadline: Deadline,
    ) -> Result<()> {
        if !self.has_passed(WriteKind::Messages, slot) {
            self.inspect(connection, false, deadline)?;
        }
        Ok(())
    }

    /// Returns whether [`Self::require`] would succeed without a request.
    #[inline]
    pub(crate) fn has_passed(&self, kind: WriteKind, slot: u16) -> bool {
        self.passed[kind as usize].contains(slot)
    }

    /// Fails with [`ErrorKind::Config`] if the server of `slot` would lose writes of `kind`. Opens another connection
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

    /// Like [`Self::require`], for a caller without a connection. Makes one attempt to connect.
    #[cold]
    pub(crate) fn connect_and_require(
        &self,
        kind: WriteKind,
        slot: u16,
        deadline: Deadline,
    ) -> Result<()> {
        let server = self.target.for_slot(slot);
        let timeout = server.options().effective_connect_timeout();
        let mut connection = server
            .connect("streams-check", None, timeout.min(deadline.remaining()))
            .map_err(|e| e.with_outcome(Outcome::NotApplied))?;
        self.check_server(kind, &mut connection, deadline)
    }

    #[cold]
    fn check_server(
        &self,
        kind: WriteKind,
        connection: &mut Connection,
        deadline: Deadline,
    ) -> Result<()> {
        let mut risks = self
            .inspect(connection, kind == WriteKind::Synced, deadline)
            .map_err(|e| e.with_outcome(Outcome::NotApplied))?;
        risks.retain(|risk| risk.refuses(kind));
        if risks.is_empty() {
            return Ok(());
        }
        let refused = refusal(kind, &risks).with_endpoint(connection.endpoint());
        Err(refused.with_outcome(Outcome::NotApplied))
    }

    /// Returns the risks of a server, logs them, and records the kinds of writes that have passed.
    fn inspect(
        &self,
        connection: &mut Connection,
        waits_for_fsync: bool,
        deadline: Deadline,
    ) -> Result<Vec<LossRisk>> {
        let fields = read_fields(connection, waits_for_fsync, deadline)?;
        let field = |name: &str| fields.get(name).map(String::as_str);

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

        let risks = LossRisk::find(&LossFacts {
            field,
            aof_replay,
            is_local: connection.is_local(self.is_loopback),
            waits_for_fsync,
        });

        let kinds = [WriteKind::Messages, WriteKind::ExpiringKeys];
        let synced = waits_for_fsync.then_some(WriteKind::Synced);
        for kind in kinds.into_iter().chain(synced) {
            if !risks.iter().any(|risk| risk.refuses(kind)) {
                let slots = (0..SLOTS).filter(|slot| self.target.reaches(connection, *slot));
                slots.for_each(|slot| self.passed[kind as usize].insert(slot));
            }
        }

        for risk in &risks {
            self.log_once(connection.endpoint(), *risk);
        }
        Ok(risks)
    }

    fn log_once(&self, endpoint: &str, risk: LossRisk) {
        let is_new = self.logged.lock().insert((endpoint.into(), risk));
        if is_new {
            log::warn!(
                "{}; {} (event=server_not_durable server={endpoint})",
                risk.problem(),
                risk.remedy()
            );
        }
    }
}

fn refusal(kind: WriteKind, risks: &[LossRisk]) -> Error {
    let describe = |risk: &LossRisk| format!("{}; {}", risk.problem(), risk.remedy());
    let risks: Vec<_> = risks.iter().map(describe).collect();
    let waiver = match kind {
        WriteKind::Synced => "",
        _ => "; to accept the loss instead, add allowDataLoss=true to the URL",
    };
    Error::config(format!("{}{waiver}", risks.join("; also, ")))
}

/// Returns the fields of `INFO`, and the settings that [`LossRisk::find`] needs for this server.
fn read_fields(
    connection: &mut Connection,
    waits_for_fsync: bool,
    deadline: Deadline,
) -> Result<HashMap<String, String>> {
    let mut fields = if_readable(commands::info().run(connection, deadline))?;
    if let (Some(product), Some(version)) =
        (connection.server_product(), connection.server_version())
    {
        // `INFO` may be denied.
        let name = format!("{product}_version");
        fields.entry(name).or_insert_with(|| version.into());
    }

    // Managed servers often disable `CONFIG`, so it provides only the settings that `INFO` lacks.
    let field = |name: &str| fields.get(name).map(String::as_str);
    let setting = match (field("aof_enabled"), LossRisk::is_replicated(field)) {
        _ if waits_for_fsync && confirms_without_fsync(field) => "appendfsync",
        (Some("0"), true) => "save",
        _ => return Ok(fields),
    };
    let config = commands::config_get(&[setting]).run(connection, deadline);
    fields.extend(if_readable(config)?);
    Ok(fields)
}

/// Checks whether the default user can write the keys with `prefix`. `info` returns a field of `INFO`. Blocks for one
/// round trip if the AOF is on and the version is affected.
pub(crate) fn read_aof_replay<'a>(
    connection: &mut Connection,
    info: impl Fn(&str) -> Option<&'a str>,
    prefix: &str,
    deadline: Deadline,
) -> Result<AofReplay> {
    match (info("aof_enabled"), replays_aof_as_default_user(&info)) {
        (Some("0"), _) | (_, Some(false)) => return Ok(AofReplay::Safe),
        (None, _) | (_, None) => return Ok(AofReplay::Unknown),
        _ => {}
    }

    // The keys are of different kinds, because an ACL pattern can cover only some.
    let key = |kind| format!("{prefix}{kind}:{{streamlane}}");
    let writes: [&[&str]; 5] = [
        &["XADD", &key("s"), "*", "field", ""],
        &["HSET", &key("p"), "field", ""],
        &["ZADD", &key("dl"), "0", ""],
        &["SET", &key("kv"), ""],
        &["DEL", &key("kv")],
    ];

    let requests = writes.map(|command| commands::acl_dryrun("default", command));
    let allowed = commands::run_all(connection, requests, deadline);
    if_readable(allowed.map(|allowed| {
        if allowed.contains(&false) {
            AofReplay::LosesData
        } else {
            AofReplay::Safe
        }
    }))
}

/// Returns the default if the server denies or lacks the command. An outage remains an error, so that it cannot make a
/// server pass.
fn if_readable<T: Default>(reply: Result<T>) -> Result<T> {
    match reply {
        Err(e) if e.is_permanent_rejection() || e.kind() == ErrorKind::Protocol => Ok(T::default()),
        reply => reply,
    }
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

    fn insert(&self, slot: u16) {
        self.0[usize::from(slot / 64)].fetch_or(1 << (slot % 64), Relaxed);
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotSet").finish_non_exhaustive()
    }
}
