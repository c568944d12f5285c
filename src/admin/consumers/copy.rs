//! Copies the progress of a stopped consumer to a new name.

use std::{collections::BTreeSet, fmt};

use crate::{
    admin::{
        Admin,
        client::AdminClient,
        consumer_state::{ConsumerLoader, ConsumerState},
        operation::{CRASHED_INSTANCES, Operation},
        unprocessed,
    },
    base::{counted, log},
    error::{Error, ErrorKind, Result},
    net::{
        commands,
        scripts::{write_despite_oom, write_each_despite_oom},
    },
    topic::{CommitMode, register_consumer},
    wire::{Keys, StreamId, check_consumer, check_new_consumer},
};

const OPERATION: &str = "copy consumer";

impl Admin {
    /// Returns a builder that copies the progress of the stopped consumer `from` to the unused name `to`.
    ///
    /// Call [`preview`](CopyConsumer::preview) or [`apply`](CopyConsumer::apply) to run it.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// streams.admin().copy_consumer("orders", "billing", "invoicing").apply()?;
    /// # Ok(()) }
    /// ```
    pub fn copy_consumer(
        &self,
        topic: impl Into<String>,
        from: impl Into<String>,
        to: impl Into<String>,
    ) -> CopyConsumer {
        CopyConsumer {
            operation: Operation::new(self, topic).with_consumer(from),
            to: to.into(),
        }
    }
}

/// A builder that copies a consumer's progress, created by [`Admin::copy_consumer`].
///
/// The new consumer resumes where a restart of the old one would. It gets the positions or consumer groups, the
/// high-water marks of a transactional handler, and any pauses, skip requests and unapplied resets. It holds back
/// retention at once. Keyed state belongs to no consumer, so it needs no copy.
///
/// The old consumer is unchanged. To finish a rename, [delete](Admin::delete_consumer) it, or its backlog fills the
/// topic. If both run, each processes every later message.
#[derive(Clone, Debug)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct CopyConsumer {
    operation: Operation,
    to: String,
}

/// The progress that a copy gives to the new consumer. Displays as one line per partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CopyConsumerPreview {
    /// The committed position of each partition, or `None` if it has none.
    pub positions: Vec<Option<StreamId>>,
}

impl CopyConsumerPreview {
    fn new(source: &ConsumerState) -> Self {
        Self {
            positions: source.partitions.iter().map(|p| p.position).collect(),
        }
    }
}

impl fmt::Display for CopyConsumerPreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (partition, position) in self.positions.iter().enumerate() {
            if partition > 0 {
                writeln!(f)?;
            }
            match position {
                Some(id) => write!(f, "partition {partition} is committed up to {id}")?,
                None => write!(f, "partition {partition} has no position")?,
            }
        }
        Ok(())
    }
}

impl CopyConsumer {
    /// Makes the checks of [`apply`](Self::apply) and reports the progress, without copying it. Blocks for at most the
    /// timeout.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::NotFound`] if the topic does not exist or the old consumer has no progress. Returns
    /// [`ErrorKind::Argument`] if the new name is in use, or if the old consumer:
    ///
    /// - is running, or has crashed and its leases have not expired,
    /// - has pending messages, retries, replays or unreplayed dead letters, which the new one would never receive, or
    /// - has `ack_delete = "immediate"`, which allows no second consumer.
    ///
    /// Also fails if Redis is unreachable or returns an error.
    pub fn preview(&self) -> Result<CopyConsumerPreview> {
        self.operation.run(OPERATION, |client| {
            let streams = client.streams()?;
            let source = self.load_checked(client, &streams)?;
            Ok(CopyConsumerPreview::new(&source))
        })
    }

    /// Copies the progress, and returns the preview that it acted on. Start neither consumer until it returns. Blocks
    /// for at most the timeout.
    ///
    /// # Errors
    ///
    /// Same as [`preview`](Self::preview). After an error of Redis, the copy may be incomplete: delete the new
    /// consumer, and copy again.
    pub fn apply(&self) -> Result<CopyConsumerPreview> {
        let operation = &self.operation;
        let to = &self.to;
        operation.run(OPERATION, |client| {
            let streams = client.streams()?;
            let source = self.load_checked(client, &streams)?;

            self.write(client, &streams, &source).map_err(|e| {
                let cause = e.message();
                let text = format!(
                    "{cause}; the copy may be incomplete, so delete consumer {to:?} and copy again"
                );
                e.with_message(text)
            })?;

            log::warn!("consumer copied on request (event=admin_change {operation} to={to})");
            Ok(CopyConsumerPreview::new(&source))
        })
    }

    /// Loads the old consumer. Fails unless a copy would neither lose nor repeat messages.
    fn load_checked(
        &self,
        client: &mut AdminClient<'_>,
        streams: &[String],
    ) -> Result<ConsumerState> {
        let operation = &self.operation;
        let admin = &operation.admin;
        let from = operation.consumer();
        let to = &self.to;
        check_consumer(to)?;
        check_new_consumer(to)?;

        let source = ConsumerLoader::new(client, 0, streams)?.load(client, from)?;
        if source.partitions.iter().all(|p| p.position.is_none()) {
            let message =
                format!("the consumer has no stored progress ({operation}); check the name");
            return Err(Error::new(ErrorKind::NotFound, OPERATION, message));
        }

        let mut stored_state = |name: &str| {
            admin
                .delete_consumer(&operation.topic, name)
                .inspect(client, streams)
        };
        let old = stored_state(from)?;
        let new = stored_state(to)?;

        let mut unfinished = unprocessed::failed_messages(admin, client, from, true)?;
        if old.pending > 0 {
            unfinished.push(counted(old.pending, "pending message", "pending messages"));
        }

        let reason = if !new.is_empty() {
            format!("consumer {to:?} already exists; choose an unused name")
        } else if source.leases.exist || !old.alive.is_empty() {
            format!("the consumer is running; stop all its instances; {CRASHED_INSTANCES}")
        } else if !unfinished.is_empty() {
            format!(
                "{to:?} would never receive {}; first let the consumer finish its messages, and replay or \
                 delete its dead letters",
                unfinished.join(", ")
            )
        } else if source.mode == CommitMode::DeletingGroup {
            "ack_delete immediate allows no second consumer; first run it with ack_delete all_groups"
                .into()
        } else {
            return Ok(source);
        };

        let message = format!("nothing was changed ({operation}), because {reason}");
        Err(Error::new(ErrorKind::Argument, OPERATION, message))
    }

    fn write(
        &self,
        client: &mut AdminClient<'_>,
        streams: &[String],
        source: &ConsumerState,
    ) -> Result<()> {
        let keys = client.keys;
        let topic = client.topic;
        let to = &self.to;

        // Register first, so that an incomplete copy is listed.
        register_consumer(client, to, streams, source.mode)?;

        let old_keys = progress_hashes(keys, topic, self.operation.consumer(), streams);
        let new_keys = progress_hashes(keys, topic, to, streams);
        let hashes = client.run_all(
            old_keys
                .iter()
                .map(commands::hgetall::<Vec<(Vec<u8>, Vec<u8>)>>),
        )?;
        let mut copies = Vec::new();
        for (key, mut fields) in new_keys.into_iter().zip(hashes) {
            // With the checkpoint of the old retry stream, a queue would report its new one as lost.
            fields.retain(|(name, _)| !name.starts_with(b"retries:"));
            if !fields.is_empty() {
                let write = commands::hset(&key, &fields).into_cmd();
                copies.push((key, write));
            }
        }

        let timeout = client.timeout();
        for reply in write_each_despite_oom(client.connection, copies, timeout)? {
            reply?;
        }

        if !source.mode.is_group() {
            return Ok(());
        }

        for (stream, progress) in streams.iter().zip(&source.partitions) {
            let Some(id) = progress.position else {
                continue;
            };
            let entries_read = progress.ordinal.map_or(-1, u64::cast_signed);
            let create = commands::xgroup_create(stream.as_bytes(), to, &id.to_string()).into_cmd();
            let timeout = client.timeout();
            write_despite_oom(client.connection, stream.as_bytes(), &[create], timeout)?;
            client.run(&commands::xgroup_setid(stream, to, id, entries_read))?;
        }
        Ok(())
    }
}

/// Returns the keys of the hashes that decide where a consumer resumes, in the same order for every name.
fn progress_hashes(keys: &Keys, topic: &str, name: &str, streams: &[String]) -> Vec<String> {
    let mut hashes = vec![keys.pauses(topic, name), keys.positions_meta(topic, name)];
    for (partition, stream) in (0..).zip(streams) {
        hashes.push(keys.mark(topic, name, partition));
        hashes.push(keys.checkpoints(topic, name, stream.as_bytes()));
    }
    hashes.push(keys.positions(topic, name));

    let mut seen = BTreeSet::new();
    hashes.retain(|key| seen.insert(key.clone()));
    hashes
}
