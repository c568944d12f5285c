//! Reads the facts about a server that [`LossRisk::find`](super::LossRisk::find) judges.

use std::{collections::BTreeMap, path::Path};

use crate::{
    base::Deadline,
    error::{ErrorKind, Result},
    metrics::ServerMemory,
    net::{Connection, Info, Replicas, ServerVersion, commands},
};

/// The start of the name of a `PrivateServer`'s directory, which is deleted with the server.
pub(crate) const PRIVATE_DIR_PREFIX: &str = "streamlane-tmp-";

/// The result of a query that a server can refuse.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Fact<T> {
    /// The server has replied.
    Known(T),
    /// The user lacks the ACL permission.
    Denied,
    /// The server lacks the command or the value, or was not queried.
    #[default]
    Unknown,
}

impl<T> Fact<T> {
    /// An outage remains an error, so that it cannot make a server pass.
    pub(crate) fn of(reply: Result<T>) -> Result<Self> {
        match reply {
            Ok(value) => Ok(Self::Known(value)),
            Err(e) if e.is_denied() => Ok(Self::Denied),
            Err(e) if e.is_permanent_rejection() || e.kind() == ErrorKind::Protocol => {
                Ok(Self::Unknown)
            }
            Err(e) => Err(e),
        }
    }

    /// Returns the value, unless it is denied or unknown.
    pub fn known(&self) -> Option<&T> {
        match self {
            Self::Known(value) => Some(value),
            Self::Denied | Self::Unknown => None,
        }
    }
}

/// The facts that only some callers need. Each costs a round trip, or an entry in the server's ACL log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExtraFacts<'a> {
    /// The key prefix, if the default user must be able to replay another user's writes.
    pub(crate) replayed_prefix: Option<&'a str>,
    /// Whether to try `WAIT` on a server that may have a replica.
    pub(crate) wait: bool,
    /// Whether `wait_for_fsync` is used.
    pub(crate) fsync: bool,
    /// Whether the settings are read even if `INFO` is denied.
    pub(crate) replaces_denied_info: bool,
    /// Further names for `CONFIG GET`.
    pub(crate) settings: &'a [&'static str],
}

/// What one user can read about one server.
#[derive(Clone, Debug, Default)]
pub struct ServerFacts {
    /// The default sections.
    pub info: Fact<Info>,
    /// From `INFO`, or else from `HELLO`.
    pub version: Option<ServerVersion>,
    /// The results of `CONFIG GET`. Managed servers often disable it, so it provides only what `INFO` lacks.
    pub settings: BTreeMap<&'static str, Fact<String>>,
    /// Whether a restart replays all writes from the AOF, which can depend on the ACL permissions of the default user.
    pub replays_aof: Fact<bool>,
    /// The result of `WAIT`, if that was tried.
    pub wait: Option<Fact<()>>,
}

impl ServerFacts {
    /// Blocks for one to four round trips, and writes nothing.
    pub(crate) fn read(
        c: &mut Connection,
        extra: ExtraFacts<'_>,
        deadline: Deadline,
    ) -> Result<Self> {
        let info = Fact::of(commands::info(&[]).run(c, deadline))?;
        let from_hello = || ServerVersion::new(c.server_product()?, c.server_version()?);
        let mut facts = Self {
            version: info
                .known()
                .and_then(ServerVersion::from_info)
                .or_else(from_hello),
            info,
            ..Self::default()
        };

        // A proxy can reject a request for several settings if it lacks one.
        let mut names = facts.missing_settings(extra);
        names.extend(extra.settings);
        let requests = names.iter().map(|name| commands::config_get(&[name]));
        for (name, reply) in names.iter().zip(commands::run_each(c, requests, deadline)?) {
            let value = match Fact::of(reply)? {
                Fact::Known(mut values) => values.remove(*name).map_or(Fact::Unknown, Fact::Known),
                Fact::Denied => Fact::Denied,
                Fact::Unknown => Fact::Unknown,
            };
            facts.settings.insert(name, value);
        }

        facts.replays_aof = match (extra.replayed_prefix, facts.replays_as_default_user()) {
            (None, _) | (_, Some(false)) => Fact::Known(true),
            (Some(prefix), Some(true)) => can_default_user_write(c, prefix, deadline)?,
            (_, None) => Fact::Unknown,
        };

        if extra.wait && facts.replicas().may_exist() {
            facts.wait = Some(Fact::of(commands::try_wait().run(c, deadline))?);
        }
        Ok(facts)
    }

    /// Returns the settings that the rules need, and that `INFO` does not show.
    fn missing_settings(&self, extra: ExtraFacts<'_>) -> Vec<&'static str> {
        let is_judged = self.info != Fact::Denied || extra.replaces_denied_info;
        let lacks_policy = is_judged && self.field("maxmemory_policy").is_none();
        let settings = [
            ("appendonly", is_judged && self.has_aof().is_none()),
            ("save", is_judged && self.has_aof() != Some(true)),
            ("maxmemory-policy", lacks_policy),
            ("maxmemory", lacks_policy),
            ("appendfsync", extra.fsync && self.confirms_without_fsync()),
        ];
        let missing = settings.into_iter().filter(|(_, is_missing)| *is_missing);
        missing.map(|(name, _)| name).collect()
    }

    /// Returns the facts that `user` could read, or `None` if the connected user cannot find that out. Blocks for one
    /// round trip.
    #[cfg(feature = "admin")]
    pub(crate) fn as_seen_by(
        &self,
        user: &str,
        c: &mut Connection,
        deadline: Deadline,
    ) -> Result<Option<Self>> {
        let commands: [&[&str]; 4] = [
            &["INFO"],
            &["CONFIG", "GET", "save"],
            &["ACL", "DRYRUN", "default", "PING"],
            &["WAIT", "0", "1"],
        ];
        let requests = commands.map(|command| commands::acl_dryrun(user, command));
        let replies = commands::run_each(c, requests, deadline)?;
        // The reply is an error if the server lacks the command.
        let [info, config, dry_run, wait] = [0, 1, 2, 3].map(|i| matches!(replies[i], Ok(false)));
        if replies.iter().all(Result::is_err) || self.info == Fact::Denied && !info {
            return Ok(None);
        }

        let mut facts = self.clone();
        if info {
            facts.info = Fact::Denied;
        }
        if config {
            facts
                .settings
                .values_mut()
                .for_each(|value| *value = Fact::Denied);
        }
        if dry_run && self.replays_as_default_user() == Some(true) {
            facts.replays_aof = Fact::Denied;
        }
        facts.wait = self.wait.map(|own| match own {
            Fact::Unknown => Fact::Unknown,
            _ if wait => Fact::Denied,
            _ => Fact::Known(()),
        });
        Ok(Some(facts))
    }

    /// Returns a field of `INFO`.
    pub fn field(&self, name: &str) -> Option<&str> {
        self.info.known()?.field(name)
    }

    /// Returns a result of `CONFIG GET`.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name)?.known().map(String::as_str)
    }

    /// Returns a field of `INFO`, or else the setting with that name.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.field(name)
            .or_else(|| self.setting(name))?
            .parse()
            .ok()
    }

    /// Returns whether the user lacks the ACL permission to read a setting that was requested.
    pub fn is_denied(&self, setting: &str) -> bool {
        self.settings.get(setting) == Some(&Fact::Denied)
    }

    /// Returns whether the AOF is enabled.
    pub fn has_aof(&self) -> Option<bool> {
        let from_info = self.field("aof_enabled").map(|flag| flag != "0");
        from_info.or_else(|| Some(self.setting("appendonly")? == "yes"))
    }

    /// Returns the `maxmemory-policy`.
    pub fn eviction_policy(&self) -> Option<&str> {
        self.field("maxmemory_policy")
            .or_else(|| self.setting("maxmemory-policy"))
    }

    /// Returns whether the eviction policy applies. A proxy does not report its limit, but always has one.
    pub fn may_have_memory_limit(&self) -> bool {
        self.number("maxmemory") != Some(0)
    }

    /// Returns the memory by which publishers and health checks judge the server. A limit that is unknown is `None`.
    pub fn memory(&self) -> Option<ServerMemory> {
        self.field("used_memory")?;
        let memory = self.info.known()?.memory();
        Some(ServerMemory {
            used: memory.used,
            limit: Some(memory.limit).filter(|limit| *limit > 0),
        })
    }

    /// Returns the replicas, which are hidden if `INFO` is unavailable.
    pub fn replicas(&self) -> Replicas {
        let listed = |info: &Info| Replicas::of(info, info.is_in_cluster());
        self.info.known().map_or(Replicas::Hidden, listed)
    }

    /// Returns whether the AOF is on, and is replayed with the permissions of the default user.
    fn replays_as_default_user(&self) -> Option<bool> {
        let is_affected = self
            .version
            .as_ref()
            .and_then(ServerVersion::replays_aof_as_default_user);
        match (self.has_aof(), is_affected) {
            (Some(false), _) | (_, Some(false)) => Some(false),
            (has_aof, is_affected) => has_aof.and(is_affected),
        }
    }

    pub(super) fn confirms_without_fsync(&self) -> bool {
        self.version
            .as_ref()
            .is_some_and(ServerVersion::confirms_without_fsync)
    }

    /// Returns whether this is a `PrivateServer`, of any process.
    pub(super) fn is_private(&self) -> bool {
        let file = self.field("config_file").map(Path::new);
        let dir = file.and_then(|file| file.parent()?.file_name()?.to_str());
        dir.is_some_and(|dir| dir.starts_with(PRIVATE_DIR_PREFIX))
    }
}

/// Checks whether the default user can write the keys with `prefix`. Blocks for one round trip.
fn can_default_user_write(
    c: &mut Connection,
    prefix: &str,
    deadline: Deadline,
) -> Result<Fact<bool>> {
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
    let allowed = commands::run_all(c, requests, deadline);
    Fact::of(allowed.map(|allowed| !allowed.contains(&false)))
}
