//! Deletes the stored state of a consumer.

use std::fmt;

use crate::{
    admin::{
        Admin,
        client::AdminClient,
        consumer_state::ConsumerLoader,
        members::{Leases, active_foreign_members, require_own_group},
        operation::{Effects, Operation, write_warnings},
        unprocessed,
    },
    base::{Deadline, Escaped, counted, log},
    error::Result,
    net::commands::{self, Work},
    topic::{CommitMode, Member, leave_streams},
    wire::{Keys, StreamId},
};

/// Pending entries per `XACK`.
const ACK_CHUNK: usize = Work::COMMAND.per_round_trip();
/// Maximum unread entries to count per partition, if the stored counters do not give their number.
const COUNT_LIMIT: u64 = 10_000;

impl Admin {
    /// Returns a builder that deletes the stored state of an unused consumer.
    ///
    /// Call [`preview`](DeleteConsumer::preview) or [`apply`](DeleteConsumer::apply) to run it.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let delete_consumer = streams.admin().delete_consumer("orders", "old-billing");
    /// println!("{}", delete_consumer.preview()?);
    ///
    /// // Accepts that a restart would repeat messages. This still fails while the consumer has a backlog.
    /// delete_consumer.repeat().apply()?; // It no longer holds back retention.
    /// # Ok(()) }
    /// ```
    pub fn delete_consumer(
        &self,
        topic: impl Into<String>,
        consumer: impl Into<String>,
    ) -> DeleteConsumer {
        DeleteConsumer {
            operation: Operation::new(self, topic).with_consumer(consumer),
            dead_letters: false,
            previewed: None,
        }
    }
}

/// A builder that deletes a consumer, created by [`Admin::delete_consumer`].
///
/// Deletes the consumer's positions and their metadata, high-water marks, leases, consumer groups with their pending
/// entries, scheduled retries and registry entry. Dead letters are kept unless
/// [`dead_letters`](Self::dead_letters) is set. A consumer that later uses the same name
/// starts as a new consumer.
#[derive(Clone, Debug)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct DeleteConsumer {
    operation: Operation,
    dead_letters: bool,
    previewed: Option<DeleteConsumerPreview>,
}

/// The state that deleting a consumer removes.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DeleteConsumerPreview {
    /// Live instances, and group members that were active in the last minute. These prevent
    /// deletion unless it is forced.
    pub alive: Vec<String>,
    /// The keys to delete.
    pub keys: Vec<String>,
    /// The partitions in which the consumer has a group.
    pub groups: Vec<u32>,
    /// The number of pending messages in those groups.
    pub pending: u64,
    /// The number of messages scheduled for retry.
    pub scheduled_retries: u64,
    /// The number of dead letters. They are kept by default.
    pub dead_letters: u64,
    /// Describes the unprocessed messages: unread and pending messages, retries, and dead letters that are deleted
    /// without a replay. Any of them requires [`discard`](DeleteConsumer::discard).
    pub unprocessed: Vec<String>,
    /// Describes the processed messages that the topic still holds, which run again if the consumer restarts. Any of
    /// them requires [`repeat`](DeleteConsumer::repeat).
    pub repeated: Vec<String>,
    /// Whether the consumer is in the topic's consumer registry.
    pub registered: bool,
}

impl DeleteConsumerPreview {
    /// Returns `true` if there is nothing to delete.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.groups.is_empty() && !self.registered
    }

    fn effects(&self) -> Effects<'_> {
        Effects {
            users: &self.alive,
            discarded: &self.unprocessed,
            repeated: &self.repeated,
        }
    }
}

impl fmt::Display for DeleteConsumerPreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("no stored state");
        }

        for key in &self.keys {
            writeln!(f, "deletes the key {}", Escaped(key))?;
        }

        let groups = self.groups.len();
        let dead_letters = self.dead_letters;
        write!(
            f,
            "the consumer has a group in {groups} partition(s), and {dead_letters} dead letter(s)"
        )?;
        write_warnings(f, self.effects())
    }
}

impl DeleteConsumer {
    /// Also deletes the consumer's dead letters. They are kept by default.
    pub fn dead_letters(mut self) -> Self {
        self.dead_letters = true;
        self
    }

    /// Proceeds even if [unprocessed](DeleteConsumerPreview::unprocessed) messages are discarded.
    pub fn discard(mut self) -> Self {
        self.operation.discard = true;
        self
    }

    /// Proceeds even if a restart of the consumer would [repeat](DeleteConsumerPreview::repeated) messages.
    pub fn repeat(mut self) -> Self {
        self.operation.repeat = true;
        self
    }

    /// Proceeds even if the consumer is running. It then stores its progress again at its next commit.
    pub fn force(mut self) -> Self {
        self.operation.force = true;
        self
    }

    /// Treats the consumer as running if it has more scheduled retries, or more dead letters to delete, than in
    /// `preview`. Deleting it then requires [`force`](Self::force).
    pub fn limit_to(mut self, preview: &DeleteConsumerPreview) -> Self {
        self.previewed = Some(preview.clone());
        self
    }

    /// Reports the state that would be deleted, without deleting it. Blocks for at most the
    /// timeout.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or if Redis is unreachable or returns an error.
    pub fn preview(&self) -> Result<DeleteConsumerPreview> {
        self.operation.run("preview consumer deletion", |client| {
            let streams = client.streams()?;
            self.inspect(client, &streams)
        })
    }

    /// Checks a preview as [`apply`](Self::apply) checks the current state. Does not block.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`](crate::ErrorKind::Argument) if the deletion needs [`force`](Self::force),
    /// [`discard`](Self::discard) or [`repeat`](Self::repeat).
    pub fn check(&self, preview: &DeleteConsumerPreview) -> Result<()> {
        self.operation.check(preview.effects())
    }

    /// Deletes the consumer, and returns the preview that it acted on. Blocks for at most the timeout.
    ///
    /// # Errors
    ///
    /// Same as [`preview`](Self::preview) and [`check`](Self::check). On an
    /// [existing stream](crate::guide::consuming#existing-streams), also fails if the group is not this topic's. Some state
    /// may already be deleted after other errors. Safe to retry.
    pub fn apply(&self) -> Result<DeleteConsumerPreview> {
        let operation = &self.operation;
        let consumer = self.operation.consumer();
        operation.run("delete consumer", |client| {
            let streams = client.streams()?;
            let found = self.inspect(client, &streams)?;
            if self.has_new_failures(&found) {
                operation.require_force_for_later("retries or dead letters")?;
            }

            for partition in &found.groups {
                require_own_group(client, operation, &streams[*partition as usize])?;
            }

            self.check(&found)?;
            for partition in &found.groups {
                destroy_group(client, &streams[*partition as usize], consumer)?;
            }

            client.run_all(found.keys.iter().map(commands::unlink))?;
            leave_streams(client, Some(consumer), &streams)?;

            // Unregister last, so that a partly deleted consumer is still listed.
            let registry = client.keys.consumers(client.topic);
            client.run(&commands::hdel(registry, consumer))?;
            log::warn!("consumer deleted on request (event=admin_change {operation})");
            Ok(found)
        })
    }

    fn has_new_failures(&self, found: &DeleteConsumerPreview) -> bool {
        self.previewed.as_ref().is_some_and(|preview| {
            found.scheduled_retries > preview.scheduled_retries
                || self.dead_letters && found.dead_letters > preview.dead_letters
        })
    }

    pub(super) fn inspect(
        &self,
        client: &mut AdminClient<'_>,
        streams: &[String],
    ) -> Result<DeleteConsumerPreview> {
        let keys = client.keys;
        let topic = client.topic;
        let name = self.operation.consumer();
        let members = Leases::load(client, name)?.members;
        let mut alive: Vec<_> = members
            .iter()
            .map(|m| Member::from(m).to_string())
            .collect();

        let mut groups = Vec::new();
        let mut pending = 0;
        let mode = client.registered()?.remove(name);
        for ((partition, stream), group) in (0..).zip(streams).zip(client.group(streams, name)?) {
            let Some(group) = group else { continue };
            if mode.is_some_and(|mode| !mode.is_group()) && keys.is_existing(stream.as_bytes()) {
                continue; // An unrelated group has the name of this ordered consumer.
            }
            groups.push(partition);
            pending += group.pending;
            let mut members = active_foreign_members(client, stream, name)?;
            members.retain(|member| !alive.contains(member));
            alive.extend(members);
        }

        let sizes = [
            commands::xlen(keys.dead_letters(topic, name)),
            commands::zcard(keys.retry_queue(topic, name)),
        ];
        let sizes = client.run_each(sizes)?;
        let dead_letters = *sizes[0].as_ref().unwrap_or(&0);
        let scheduled_retries = *sizes[1].as_ref().unwrap_or(&0);

        let admin = &self.operation.admin;
        let mut discarded = unprocessed::failed_messages(admin, client, name, self.dead_letters)?;
        if pending > 0 {
            discarded.insert(0, counted(pending, "pending message", "pending messages"));
        }

        let candidates = self.candidate_keys(keys, topic, streams);
        let exists = client.run_all(candidates.iter().map(commands::exists))?;
        let stored_keys = candidates
            .into_iter()
            .zip(exists)
            .filter_map(|(key, exists)| exists.then_some(key))
            .collect();

        let mut report = DeleteConsumerPreview {
            alive,
            keys: stored_keys,
            groups,
            pending,
            scheduled_retries,
            dead_letters,
            unprocessed: discarded,
            repeated: Vec::new(),
            registered: mode.is_some(),
        };
        if !report.is_empty() && mode != Some(CommitMode::Untracked) {
            add_progress(client, streams, name, &mut report)?;
        }
        Ok(report)
    }

    /// Returns the keys to delete, whether or not they exist.
    fn candidate_keys(&self, keys: &Keys, topic: &str, streams: &[String]) -> Vec<String> {
        let name = self.operation.consumer();
        let mut own = vec![
            keys.positions(topic, name),
            keys.positions_meta(topic, name),
            keys.ownership(topic, name),
            keys.expiries(topic, name),
            keys.wakeups(topic, name),
            keys.states(topic, name),
            keys.pauses(topic, name),
            keys.retries(topic, name),
            keys.retry_queue(topic, name),
            keys.retry_items(topic, name),
            keys.rate_limit(topic, name),
            keys.queue_lock(topic, name),
        ];
        let checkpoints = streams
            .iter()
            .map(|stream| keys.checkpoints(topic, name, stream.as_bytes()));
        for key in checkpoints {
            if !own.contains(&key) {
                own.push(key);
            }
        }

        own.extend((0..streams.len() as u32).map(|p| keys.mark(topic, name, p)));
        if self.dead_letters {
            own.push(keys.dead_letters(topic, name));
            own.push(keys.dead_letters_meta(topic, name));
        }
        own
    }
}

/// Adds the unread messages, and the processed ones that the topic still holds.
fn add_progress(
    client: &mut AdminClient<'_>,
    streams: &[String],
    name: &str,
    report: &mut DeleteConsumerPreview,
) -> Result<()> {
    let state = ConsumerLoader::new(client, 0, streams)?.load(client, name)?;
    let mut unread = 0;
    let mut processed = 0;
    let mut is_cut_short = false;
    let until = Deadline::after(client.timeout() / 2);
    for (stream, progress) in streams.iter().zip(state.partitions) {
        let info = client.stream_info(stream)?;
        let position = progress.position.filter(|id| info.is_valid_position(*id));
        let after = position.unwrap_or_default();
        let (n, is_exact) = match position.and_then(|id| info.entries_after(id, progress.ordinal)) {
            Some(n) => (n.min(info.length()), true),
            None => client.count(stream, after, StreamId::MAX, &info, COUNT_LIMIT, until)?,
        };
        if is_exact {
            unread += n;
        } else {
            // Counting stopped early, so 0 does not prove that all messages were read.
            unread += n.max(1);
            is_cut_short = true;
        }
        processed += info
            .length()
            .saturating_sub(n + progress.pending().unwrap_or(0));
    }

    let (least, most) = if is_cut_short {
        ("at least ", "at most ")
    } else {
        ("", "")
    };
    if unread > 0 {
        let text = format!("{least}{unread} unread messages");
        report.unprocessed.insert(0, text);
    }
    if processed > 0 {
        let text = format!("{most}{processed} processed messages if the consumer starts again");
        report.repeated.push(text);
    }
    Ok(())
}

/// Destroys a group. Acknowledges its pending entries in chunks first, because freeing them all at
/// once could block the server.
fn destroy_group(client: &mut AdminClient<'_>, stream: &str, group: &str) -> Result<()> {
    let all = StreamId::MIN..=StreamId::MAX;
    let pending = commands::xpending(stream, group, all, ACK_CHUNK, None).allow_missing();
    loop {
        let ids: Vec<_> = client.run(&pending)?.iter().map(|entry| entry.id).collect();
        if !ids.is_empty() {
            client.run(&commands::xack(stream, group, &ids))?;
        }
        if ids.len() < ACK_CHUNK {
            return client.run(&commands::xgroup_destroy(stream, group).allow_missing());
        }
    }
}
