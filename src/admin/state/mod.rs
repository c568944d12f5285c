//! Lists, reads, changes and deletes the tables of [keyed state](crate::state::KeyedState).
//!
//! For one value, use [`Admin::state_value`], [`Admin::set_state_value`] or [`Admin::delete_state_value`]. For tables, use
//! [`Admin::state_tables`], [`Admin::export_state`], [`Admin::import_state`] or [`Admin::delete_state`].
//!
//! A table has no index, so calls on a whole table use a throttled `SCAN`. They take a few seconds per million keys on
//! the server, and the [timeout](Admin::with_timeout) applies to each round trip.

mod change;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

pub use self::change::{ChangeState, ChangeStatePreview};
use super::{
    Admin,
    client::AdminClient,
    context::AdminContext,
    members::Leases,
    operation::{Effects, Operation, write_warnings},
    paging::REPLY_BYTES,
};
use crate::{
    base::{Escaped, counted, log},
    error::{Error, ErrorKind, Result},
    net::{
        Connection,
        commands::{self, RequestTuple, Work},
    },
    state::{INVALID_NAME, is_valid_name, key_hash},
    wire::escape_glob,
};

const DELETE: &str = "delete a state table";
/// Keys per round trip.
const CHUNK: usize = Work::COMMAND.per_round_trip();

/// The size of a table. It is approximate while keys are added or deleted on the server.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StateTable {
    /// The name of the [`KeyedState`](crate::state::KeyedState).
    pub name: String,
    /// The number of values.
    pub values: u64,
    /// The memory of the keys and values in bytes, or `None` if `MEMORY USAGE` is unavailable.
    pub memory_bytes: Option<u64>,
}

/// A value of a table, with its key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StateEntry {
    /// The key that the handler has used.
    pub key: Vec<u8>,
    /// The stored bytes. They are JSON, unless another client has written them.
    pub value: Vec<u8>,
    /// When the value expires, on the server's clock. `None` if it is permanent.
    pub expires_at: Option<SystemTime>,
}

impl StateEntry {
    /// Creates a permanent entry for [`Admin::import_state`].
    pub fn new(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            expires_at: None,
        }
    }

    /// Returns the hash that identifies the key in errors. They name the key itself only if it is a message's key.
    pub fn key_hash(&self) -> String {
        key_hash(&self.key)
    }
}

impl Admin {
    /// Lists the tables that have values, sorted by name. Blocks while it scans every primary node.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error.
    pub fn state_tables(&self) -> Result<Vec<StateTable>> {
        list_tables(&self.context).map_err(|e| e.with_operation("list state tables"))
    }

    /// Returns the value of `table` for `key`, or `None` if there is none. Blocks for a few round trips.
    ///
    /// # Errors
    ///
    /// Fails if the table name is invalid, or if Redis is unreachable or returns an error.
    pub fn state_value(&self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<StateEntry>> {
        let context = &self.context;
        let key = context.keys.keyed_state(table, key.as_ref());
        TableClient::run(context, table, "read state", |client| {
            let connection = &mut client.connection;
            Ok(read_entries(connection, &[&key], client.prefix.len(), context.timeout)?.pop())
        })
    }

    /// Passes each value of `table` to `visit` once, in no particular order, until it returns `false`.
    ///
    /// Blocks while it scans the keyspace, and keeps the table's keys in memory. **The result is not a snapshot.** To
    /// get values that are consistent with each other, pause the consumers that write the table.
    ///
    /// # Errors
    ///
    /// Same as [`state_value`](Self::state_value). Also fails while the table's cluster slot is migrating.
    pub fn export_state(
        &self,
        table: &str,
        mut visit: impl FnMut(StateEntry) -> bool,
    ) -> Result<()> {
        let timeout = self.context.timeout;
        TableClient::run(&self.context, table, "export state", |client| {
            let prefix_len = client.prefix.len();
            let mut seen = HashSet::new();
            client.scan(|c, found| {
                let is_new = |key: &&Vec<u8>| seen.insert(key[prefix_len..].to_vec());
                let keys: Vec<_> = found.iter().filter(is_new).collect();
                let sizes = commands::run_all(c, keys.iter().map(commands::strlen), timeout)?;

                let mut done = 0;
                while done < keys.len() {
                    let part = &keys[done..][..values_in_round_trip(sizes[done..].iter().copied())];
                    let entries = read_entries(c, part, prefix_len, timeout)?;
                    done += part.len();

                    if !entries.into_iter().all(&mut visit) {
                        return Ok(false);
                    }
                }
                Ok(true)
            })
        })
    }

    /// Returns a builder that deletes all values of `table`.
    ///
    /// Call [`preview`](DeleteState::preview) or [`apply`](DeleteState::apply) to run it.
    pub fn delete_state(&self, table: impl Into<String>) -> DeleteState {
        DeleteState {
            operation: Operation::new(self, ""),
            table: table.into(),
        }
    }
}

fn list_tables(context: &AdminContext) -> Result<Vec<StateTable>> {
    let timeout = context.timeout;
    let pattern = context.keys.keyed_states_pattern();
    let mut tables = BTreeMap::new();

    // The first connection discovers the nodes of a cluster.
    context.release(context.connect_to_registry(context.deadline())?);
    for node in context.target.nodes() {
        let mut connection = context.connect_to(&node, context.deadline())?;
        commands::scan(&mut connection, &pattern, timeout, |c, found| {
            for keys in found.chunks(CHUNK) {
                let requests = keys.iter().map(commands::sampled_memory_usage);
                for (key, bytes) in keys.iter().zip(commands::run_each(c, requests, timeout)?) {
                    let Some(name) = context.keys.keyed_state_name(key) else {
                        continue;
                    };

                    let bytes = commands::if_available(bytes)?;
                    let table = tables.entry(name.to_owned()).or_insert_with(|| StateTable {
                        name: name.into(),
                        values: 0,
                        memory_bytes: Some(0),
                    });
                    table.values += 1;
                    table.memory_bytes = table.memory_bytes.and_then(|sum| Some(sum + bytes?));
                }
            }
            Ok(true)
        })?;
    }

    Ok(tables.into_values().collect())
}

/// Reads the values and expiry times of Redis keys, and omits the missing ones.
fn read_entries(
    connection: &mut Connection,
    keys: &[&Vec<u8>],
    prefix_len: usize,
    timeout: Duration,
) -> Result<Vec<StateEntry>> {
    let values: Vec<_> = keys.iter().map(commands::get).collect();
    let expiries: Vec<_> = keys.iter().map(commands::pexpiretime).collect();
    let (values, expiries) = (values, expiries).run(connection, timeout)?;

    let mut entries = Vec::new();
    for ((key, value), expiry) in keys.iter().zip(values).zip(expiries) {
        // A value that has expired between the two commands must not look permanent.
        let (Some(value), expiry @ -1..) = (value?, expiry?) else {
            continue;
        };
        let expiry = u64::try_from(expiry).ok();
        entries.push(StateEntry {
            key: key[prefix_len..].to_vec(),
            value,
            expires_at: expiry.map(|ms| UNIX_EPOCH + Duration::from_millis(ms)),
        });
    }
    Ok(entries)
}

/// Returns how many leading values of these sizes to transfer in one round trip. At least one.
fn values_in_round_trip(sizes: impl Iterator<Item = usize>) -> usize {
    let mut total = 0;
    let fitting = sizes.take_while(|size| {
        total += *size;
        total <= REPLY_BYTES
    });
    fitting.count().max(1)
}

/// A builder that deletes a table, created by [`Admin::delete_state`].
///
/// The deletion is not atomic, and does not change the progress of any consumer. Afterwards, handlers read `None`.
#[derive(Clone, Debug)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct DeleteState {
    /// Has no topic.
    operation: Operation,
    table: String,
}

/// The expected effect of deleting a table.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DeleteStatePreview {
    /// The table name.
    pub table: String,
    /// The number of values. Any of them requires [`discard`](DeleteState::discard).
    pub values: u64,
    /// Describes the running transactional consumers of the key prefix. Any of them requires
    /// [`force`](DeleteState::force), because Redis has no record of which tables a handler uses.
    pub alive: Vec<String>,
}

impl DeleteStatePreview {
    fn with_effects<T>(&self, f: impl FnOnce(Effects<'_>) -> T) -> T {
        let discarded = (self.values > 0).then(|| counted(self.values, "value", "values"));
        f(Effects {
            users: &self.alive,
            discarded: discarded.as_slice(),
            ..Effects::default()
        })
    }
}

impl fmt::Display for DeleteStatePreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "delete state table {}", Escaped(&self.table))?;
        self.with_effects(|effects| write_warnings(f, effects))
    }
}

impl DeleteState {
    /// Allows losing the table's values.
    pub fn discard(mut self) -> Self {
        self.operation.discard = true;
        self
    }

    /// Deletes the table even if transactional consumers are running. Values that they write meanwhile can remain.
    pub fn force(mut self) -> Self {
        self.operation.force = true;
        self
    }

    /// Counts the values and finds the running consumers, without deleting anything. Blocks for two scans.
    ///
    /// # Errors
    ///
    /// Same as [`Admin::export_state`].
    pub fn preview(&self) -> Result<DeleteStatePreview> {
        let context = &self.operation.admin.context;
        TableClient::run(context, &self.table, DELETE, |client| {
            let mut values = 0;
            client.scan(|_, keys| {
                values += keys.len() as u64;
                Ok(true)
            })?;

            Ok(DeleteStatePreview {
                table: self.table.clone(),
                values,
                alive: client.running_consumers()?,
            })
        })
    }

    /// Checks a preview as [`apply`](Self::apply) checks the current state. Does not block.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`] if the deletion needs [`force`](Self::force) or [`discard`](Self::discard).
    pub fn check(&self, preview: &DeleteStatePreview) -> Result<()> {
        let subject = format!("table={}", self.table);
        preview.with_effects(|effects| self.operation.check_subject(&subject, effects))
    }

    /// Deletes the table and returns the number of deleted values. Blocks for three scans.
    ///
    /// # Errors
    ///
    /// Same as [`preview`](Self::preview) and [`check`](Self::check). Some values may already be deleted
    /// after an error. Safe to retry.
    pub fn apply(&self) -> Result<u64> {
        self.check(&self.preview()?)?;

        let context = &self.operation.admin.context;
        let table = &self.table;
        let mut deleted = 0;
        let result = TableClient::run(context, table, DELETE, |client| {
            client.scan(|c, keys| {
                if !context.report_progress(deleted) {
                    return Ok(false);
                }
                deleted += commands::unlink(keys).run(c, context.timeout)?;
                Ok(context.report_progress(deleted))
            })
        });

        if deleted > 0 {
            log::warn!(
                "state deleted on request (event=admin_change table={table} keys={deleted})"
            );
        }
        result.map(|()| deleted)
    }
}

/// A connection to the server of one table. All keys of a table are in one cluster slot.
struct TableClient<'a> {
    context: &'a AdminContext,
    connection: Connection,
    /// The part that all keys of the table share.
    prefix: String,
}

impl<'a> TableClient<'a> {
    /// Validates the name, connects and calls `f`. Adds `operation` to errors.
    fn run<T>(
        context: &'a AdminContext,
        table: &str,
        operation: &'static str,
        f: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        if !is_valid_name(table) {
            return Err(Error::new(ErrorKind::Argument, operation, INVALID_NAME));
        }

        let prefix = context.keys.keyed_state(table, b"");
        let connection = context.connect_for_key(&prefix, context.deadline());
        let result = connection.and_then(|connection| {
            let mut client = Self {
                context,
                connection,
                prefix: String::from_utf8_lossy(&prefix).into_owned(),
            };
            let value = f(&mut client)?;
            context.release(client.connection);
            Ok(value)
        });
        result.map_err(|e| e.with_operation(operation))
    }

    /// Passes the table's keys to `visit` in chunks, until it returns `false`. A key may be passed more than once.
    fn scan(
        &mut self,
        mut visit: impl FnMut(&mut Connection, &[Vec<u8>]) -> Result<bool>,
    ) -> Result<()> {
        let timeout = self.context.timeout;
        let pattern = format!("{}*", escape_glob(&self.prefix));
        commands::require_stable_slot(&mut self.connection, &self.prefix, timeout)?;

        commands::scan(&mut self.connection, &pattern, timeout, |c, found| {
            for keys in found.chunks(CHUNK) {
                if !visit(c, keys)? {
                    return Ok(false);
                }
            }
            Ok(true)
        })?;

        // A migration that has started since hides keys too.
        commands::require_stable_slot(&mut self.connection, &self.prefix, timeout)
    }

    fn is_empty(&mut self) -> Result<bool> {
        let mut is_empty = true;
        self.scan(|_, _| {
            is_empty = false;
            Ok(false)
        })?;
        Ok(is_empty)
    }

    /// Describes the running consumers that have a high-water mark. Those on other nodes cannot use the table.
    fn running_consumers(&mut self) -> Result<Vec<String>> {
        let context = self.context;
        let connection = &mut self.connection;
        let pattern = context.keys.marks_pattern();
        let mut consumers = BTreeSet::new();
        commands::scan(connection, &pattern, context.timeout, |_, found| {
            let marks = found.iter().filter_map(|key| context.keys.read(key));
            consumers.extend(marks.map(|mark| (mark.topic.to_owned(), mark.consumer.to_owned())));
            Ok(true)
        })?;

        let mut running = Vec::new();
        for (topic, consumer) in consumers {
            let deadline = context.deadline();
            let mut client = AdminClient::new(context, &topic, connection, deadline);
            if Leases::load(&mut client, &consumer)?.exist {
                running.push(format!(
                    "consumer {consumer} of topic {topic}, which is transactional and may write to any table"
                ));
            }
        }
        Ok(running)
    }
}
