//! Writes and deletes individual values of a table.

use std::{
    collections::HashMap,
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::de::IgnoredAny;

use super::{CHUNK, StateEntry, TableClient, values_in_round_trip};
use crate::{
    admin::{
        Admin,
        operation::{Effects, Operation, write_warnings},
    },
    base::{Escaped, clock, log},
    error::{Error, ErrorKind, Result},
    message::is_too_deep,
    net::commands::{self, Expiry, Request},
    publisher::check_ttl,
};

const OPERATION: &str = "change state";

impl Admin {
    /// Returns a builder that writes `entries` to `table`, such as those of [`export_state`](Self::export_state).
    ///
    /// Each value gets the expiry time of its entry, or none. Entries that have expired are skipped, and the table's other
    /// keys stay. Values are stored as given, even if they are not JSON.
    pub fn import_state(
        &self,
        table: impl Into<String>,
        entries: impl IntoIterator<Item = StateEntry>,
    ) -> ChangeState {
        let changes = entries.into_iter().map(|entry| Change {
            key: entry.key,
            action: Action::Restore(entry.value, entry.expires_at),
        });
        ChangeState::new(self, table.into(), changes.collect())
    }

    /// Returns a builder that sets the value of `table` for `key` to the JSON text `json`.
    ///
    /// With a `ttl`, the value expires after that time. Otherwise it keeps its expiry time, and a new value has none.
    pub fn set_state_value(
        &self,
        table: impl Into<String>,
        key: impl AsRef<[u8]>,
        json: impl Into<Vec<u8>>,
        ttl: Option<Duration>,
    ) -> ChangeState {
        let change = Change {
            key: key.as_ref().into(),
            action: Action::Set(json.into(), ttl),
        };
        ChangeState::new(self, table.into(), [change].into())
    }

    /// Returns a builder that deletes the value of `table` for `key`.
    pub fn delete_state_value(
        &self,
        table: impl Into<String>,
        key: impl AsRef<[u8]>,
    ) -> ChangeState {
        let change = Change {
            key: key.as_ref().into(),
            action: Action::Delete,
        };
        ChangeState::new(self, table.into(), [change].into())
    }
}

struct Change {
    key: Vec<u8>,
    action: Action,
}

enum Action {
    /// Any bytes, and when they expire.
    Restore(Vec<u8>, Option<SystemTime>),
    /// JSON, and its new time to live.
    Set(Vec<u8>, Option<Duration>),
    Delete,
}

impl Change {
    fn value(&self) -> Option<&[u8]> {
        match &self.action {
            Action::Restore(value, _) | Action::Set(value, _) => Some(value),
            Action::Delete => None,
        }
    }

    fn is_malformed(&self) -> bool {
        let is_json = |text| serde_json::from_str::<IgnoredAny>(text).is_ok();
        self.value()
            .is_some_and(|value| is_too_deep(value) || !str::from_utf8(value).is_ok_and(is_json))
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        matches!(self.action, Action::Restore(_, Some(at)) if clock::unix_ms(at) <= now_ms)
    }

    /// The reply is the number of changed values. Only a change that `may_discard` affects an existing value.
    fn request(&self, key: &[u8], may_discard: bool) -> Request<u64> {
        let (value, expiry) = match &self.action {
            Action::Restore(value, None) => (value, Expiry::Never),
            Action::Restore(value, Some(at)) => (value, Expiry::AtMs(clock::unix_ms(*at))),
            Action::Set(value, None) => (value, Expiry::Keep),
            Action::Set(value, Some(ttl)) => (value, Expiry::AfterMs(clock::ceil_ms(*ttl))),
            Action::Delete => return commands::unlink(key),
        };
        commands::set(key, value, expiry, may_discard).map(u64::from)
    }
}

/// A builder that changes values of a table, created by [`Admin::import_state`], [`Admin::set_state_value`] or
/// [`Admin::delete_state_value`].
///
/// Each value changes atomically, but an import as a whole does not. A running handler that has read the old value is called
/// again. **The change overwrites anything that handlers have written before it**, so stop the consumers, unless they are
/// blocked by the value.
///
/// ```no_run
/// # fn repair(admin: &streamlane::admin::Admin) -> streamlane::Result<()> {
/// let repair = admin.set_state_value("balances", "ann", "120", None);
/// println!("{}", repair.preview()?);
/// repair.discard().force().apply()?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct ChangeState {
    /// Has no topic.
    operation: Operation,
    table: String,
    changes: Arc<[Change]>,
}

/// The expected effect of a [`ChangeState`].
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ChangeStatePreview {
    /// The table name.
    pub table: String,
    /// The number of values with a new key.
    pub added: u64,
    /// The number of existing values that are overwritten. Any of them requires [`discard`](ChangeState::discard).
    pub replaced: u64,
    /// The number of existing values that are deleted. Any of them requires [`discard`](ChangeState::discard).
    pub deleted: u64,
    /// The number of entries that are skipped, because their expiry time has passed on the server.
    pub expired: u64,
    /// How many of the written values are not JSON, or are nested 128 levels deep. A handler cannot decode them.
    pub malformed: u64,
    /// Whether the change adds the first values of the table, so its name may be mistyped.
    pub creates_table: bool,
    /// Describes the running transactional consumers of the key prefix. Any of them requires
    /// [`force`](ChangeState::force), because Redis has no record of which tables a handler uses.
    pub alive: Vec<String>,
}

impl ChangeStatePreview {
    /// Returns the number of values that are added, replaced or deleted.
    pub fn changed(&self) -> u64 {
        self.added + self.replaced + self.deleted
    }

    fn with_effects<T>(&self, f: impl FnOnce(Effects<'_>) -> T) -> T {
        let lost = self.replaced + self.deleted;
        let discarded = (lost > 0).then(|| format!("{lost} stored value(s)"));
        f(Effects {
            users: &self.alive,
            discarded: discarded.as_slice(),
            ..Effects::default()
        })
    }
}

impl fmt::Display for ChangeStatePreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "change state table {}", Escaped(&self.table))?;
        for (count, verb, detail) in [
            (self.added, "  add", ""),
            (self.replaced, "  replace", ""),
            (self.deleted, "  delete", ""),
            (self.expired, "  skip", " whose expiry time has passed"),
            (
                self.malformed,
                "Warning: writes",
                " with invalid JSON, or nested too deeply",
            ),
        ] {
            if count > 0 {
                write!(f, "\n{verb} {count} value(s){detail}")?;
            }
        }
        if self.creates_table {
            f.write_str("\nWarning: creates the table; check its name")?;
        }
        self.with_effects(|effects| write_warnings(f, effects))
    }
}

impl ChangeState {
    fn new(admin: &Admin, table: String, changes: Arc<[Change]>) -> Self {
        Self {
            operation: Operation::new(admin, ""),
            table,
            changes,
        }
    }

    /// Allows replacing or deleting stored values.
    pub fn discard(mut self) -> Self {
        self.operation.discard = true;
        self
    }

    /// Changes the table even if transactional consumers are running.
    pub fn force(mut self) -> Self {
        self.operation.force = true;
        self
    }

    /// Validates the whole input and reports its effect, without changing anything.
    ///
    /// Blocks for up to two scans, which find the running consumers and the table, and for a round trip per 250 values.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`] if a key is empty or repeated, an expiry is out of range, or the value of
    /// [`set_state_value`](Admin::set_state_value) is not JSON or is nested 128 levels deep. Otherwise fails like [`Admin::export_state`].
    pub fn preview(&self) -> Result<ChangeStatePreview> {
        self.run(|client| {
            let (mut preview, _) = self.plan(client)?;
            preview.creates_table =
                preview.added > 0 && preview.replaced == 0 && client.is_empty()?;
            Ok(preview)
        })
    }

    /// Checks a preview as [`apply`](Self::apply) checks the current state. Does not block.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`] if the change needs [`force`](Self::force) or [`discard`](Self::discard).
    pub fn check(&self, preview: &ChangeStatePreview) -> Result<()> {
        let subject = format!("table={}", self.table);
        preview.with_effects(|effects| self.operation.check_subject(&subject, effects))
    }

    /// Applies the change and returns the number of changed values.
    ///
    /// Blocks like [`preview`](Self::preview), and for a further round trip per 250 values or 1 MiB. Without
    /// [`discard`](Self::discard), a value that another client adds meanwhile stays, and is not counted.
    ///
    /// # Errors
    ///
    /// Same as [`preview`](Self::preview) and [`check`](Self::check). If Redis fails, some values may already be written.
    /// Retry with `discard` only if no handler has written these keys since, because a retry overwrites its changes. A blocked
    /// partition resumes by itself once its value is repaired.
    pub fn apply(&self) -> Result<u64> {
        let mut changed = 0;
        let result = self.run(|client| {
            let (preview, changes) = self.plan(client)?;
            self.check(&preview)?;
            self.write(client, &changes, &mut changed)
        });

        if changed > 0 {
            let table = &self.table;
            log::warn!(
                "state changed on request (event=admin_change table={table} keys={changed})"
            );
        }
        result.map(|()| changed)
    }

    fn run<T>(&self, f: impl FnOnce(&mut TableClient<'_>) -> Result<T>) -> Result<T> {
        validate(&self.changes)?;
        TableClient::run(&self.operation.admin.context, &self.table, OPERATION, f)
    }

    /// Returns the preview, and the changes that have an effect.
    fn plan(&self, client: &mut TableClient<'_>) -> Result<(ChangeStatePreview, Vec<&Change>)> {
        let context = client.context;
        let mut preview = ChangeStatePreview {
            table: self.table.clone(),
            alive: client.running_consumers()?,
            ..ChangeStatePreview::default()
        };

        let connection = &mut client.connection;
        commands::require_stable_slot(connection, &client.prefix, context.timeout)?;
        let now_ms = commands::time().run(connection, context.timeout)?;

        let mut effective = Vec::new();
        for chunk in self.changes.chunks(CHUNK) {
            let keys = chunk.iter().map(|change| self.key_of(change));
            let found = commands::run_all(connection, keys.map(commands::exists), context.timeout)?;
            for (change, exists) in chunk.iter().zip(found) {
                match (change.value(), exists) {
                    _ if change.has_expired(now_ms) => {
                        preview.expired += 1;
                        continue;
                    }
                    (None, false) => continue,
                    (None, true) => preview.deleted += 1,
                    (Some(_), false) => preview.added += 1,
                    (Some(_), true) => preview.replaced += 1,
                }
                preview.malformed += u64::from(change.is_malformed());
                effective.push(change);
            }
        }
        Ok((preview, effective))
    }

    /// Adds each value to `changed` once it is written, also before an error.
    fn write(
        &self,
        client: &mut TableClient<'_>,
        mut rest: &[&Change],
        changed: &mut u64,
    ) -> Result<()> {
        let context = client.context;
        while context.report_progress(*changed) && !rest.is_empty() {
            let sizes = rest.iter().map(|c| c.value().map_or(0, <[u8]>::len));
            let (part, later) = rest.split_at(values_in_round_trip(sizes.take(CHUNK)));
            rest = later;

            let requests = part
                .iter()
                .map(|change| change.request(&self.key_of(change), self.operation.discard));
            let replies = commands::run_each(&mut client.connection, requests, context.timeout)?;
            *changed += replies.iter().flatten().sum::<u64>();
            if let Some(e) = replies.into_iter().find_map(Result::err) {
                context.report_progress(*changed);
                return Err(e);
            }
        }
        Ok(())
    }

    fn key_of(&self, change: &Change) -> Vec<u8> {
        let keys = &self.operation.admin.context.keys;
        keys.keyed_state(&self.table, &change.key)
    }
}

/// Errors name an entry by its number, from 1, because they must not contain its key or value.
fn validate(changes: &[Change]) -> Result<()> {
    // Redis rejects a later time.
    let max_expiry = UNIX_EPOCH + Duration::from_millis(i64::MAX.unsigned_abs());
    let mut numbers = HashMap::with_capacity(changes.len());
    for (n, change) in (1_usize..).zip(changes) {
        let refuse = |reason: &str| {
            let message = match changes.len() {
                1 => format!("nothing was changed: {reason}"),
                _ => format!("nothing was changed: in entry {n}, {reason}"),
            };
            Err(Error::new(ErrorKind::Argument, OPERATION, message))
        };

        if change.key.is_empty() {
            return refuse("the key is empty");
        }
        if let Some(first) = numbers.insert(&change.key, n) {
            return refuse(&format!("the key is the same as in entry {first}"));
        }

        match change.action {
            Action::Set(ref value, _) if is_too_deep(value) => {
                return refuse("the value is nested too deeply (128 levels or more)");
            }
            Action::Set(..) if change.is_malformed() => {
                return refuse("the value is not JSON; a string needs double quotes");
            }
            Action::Set(_, Some(ttl)) => check_ttl(OPERATION, ttl)?,
            Action::Restore(_, Some(at)) if at > max_expiry => {
                return refuse("the expiry time is out of range");
            }
            _ => {}
        }
    }
    Ok(())
}

impl fmt::Debug for ChangeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeState")
            .field("table", &self.table)
            .field("changes", &self.changes.len())
            .finish_non_exhaustive()
    }
}
