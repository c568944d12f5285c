//! Adds partitions to a topic.
//!
//! A key stays in order if its old partition is processed before its new one gets a message. An operator can stop the
//! publishers for that, but not the delayed messages, so the change holds them back itself.

use std::{collections::BTreeSet, fmt, time::Duration};

use super::register_topic;
use crate::{
    admin::{
        Admin,
        client::{AdminClient, StoredLayout},
        consumers::{ConsumerKind, ConsumerProgress},
        operation::Operation,
        unprocessed,
    },
    base::{Deadline, Escaped, clock, log},
    error::{Error, ErrorKind, Result},
    net::{Interrupt, commands},
    topic::{ClientRole, Ranges, TopicRef, ensure_topic},
    wire::{
        XXH3,
        topic::{MAX_PARTITIONS, field, read_only_error},
    },
};

const OPERATION: &str = "grow a topic";

/// How long delayed messages stay held after each check of the consumers. It outlasts a slow check and the change, and
/// ends the hold if this process is killed.
const HOLD_TTL: Duration = Duration::from_secs(15);

/// The time between two checks of the consumers: a quarter of the default `commit_interval`.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Admin {
    /// Prepares to increase the partition count of a topic to `partitions`. This cannot be undone.
    ///
    /// Running publishers and consumers follow within 5 s, whatever their `partitions` setting. Most keys move to
    /// another partition, where their new messages can overtake the unprocessed ones. To keep the order, stop
    /// publishing, let the consumers catch up, grow the topic and wait for those 5 s. Delayed messages wait during the
    /// change, and follow their key. The latest messages of a topic with `keep_latest` stay exact without a pause.
    /// See [`force`](GrowTopic::force) for the exception.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let grow = streams.admin().grow("orders", 16);
    /// println!("{}", grow.preview()?);
    /// grow.apply()?;
    /// # Ok(()) }
    /// ```
    pub fn grow(&self, topic: impl Into<String>, partitions: u32) -> GrowTopic {
        GrowTopic {
            operation: Operation::new(self, topic),
            partitions,
        }
    }
}

/// An increase of a topic's partition count; see [`Admin::grow`].
#[derive(Clone, Debug)]
#[must_use = "does nothing until `preview` or `apply` is called"]
pub struct GrowTopic {
    operation: Operation,
    partitions: u32,
}

/// The effect that a [`GrowTopic`] would have.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GrowTopicPreview {
    /// The current partition count.
    pub before: u32,
    /// The new partition count.
    pub after: u32,
    /// The expected percentage of keys that move to another partition. `None` with a custom partitioner.
    pub moved_percent: Option<u32>,
    /// The ordered consumers and running leased queues that have a backlog, and could therefore process a key out of
    /// order. Empty if the count does not change.
    pub reordered: Vec<String>,
    /// The number of delayed messages.
    pub delayed: u64,
    /// Why the topic's delayed messages cannot follow their key. `None` if they can, if there are none, or if the count
    /// does not change.
    pub pinned_by: Option<&'static str>,
}

impl GrowTopicPreview {
    /// Returns whether delayed messages can add to the backlog until they are held.
    fn needs_hold(&self) -> bool {
        self.before != self.after && self.delayed > 0 && self.pinned_by.is_none()
    }
}

impl fmt::Display for GrowTopicPreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partitions: {} -> {}", self.before, self.after)?;
        if self.before == self.after {
            return Ok(());
        }

        match self.moved_percent {
            Some(percent) => write!(f, "\nabout {percent}% of the keys move")?,
            None => f.write_str("\nkeys may move")?,
        }
        f.write_str(" to another partition, where new messages can overtake older ones")?;
        f.write_str("\nto keep the order, publish nothing until 5 s after the change")?;

        let delayed = self.delayed;
        if let Some(reason) = self.pinned_by {
            write!(
                f,
                "\nWarning: {delayed} delayed messages keep their partition, because of {reason}"
            )?;
        } else if delayed > 0 {
            write!(f, "\n{delayed} delayed messages follow their key")?;
        }

        for consumer in &self.reordered {
            if self.needs_hold() {
                write!(
                    f,
                    "\nwaits for the backlog of {consumer:?}, or reorders it with --force"
                )?;
            } else {
                write!(f, "\nWarning: reorders the backlog of {consumer:?}")?;
            }
        }
        Ok(())
    }
}

impl GrowTopic {
    /// Adds the partitions at once, even if an ordered consumer has a backlog or delayed messages cannot follow their key.
    ///
    /// With a custom partitioner or a spread topic, delayed messages keep their old partition. With `keep_latest`, such a
    /// message [can then hide a later one](crate::guide::changes#add-partitions).
    pub fn force(mut self) -> Self {
        self.operation.force = true;
        self
    }

    /// Reports what the change would reorder, without changing anything.
    ///
    /// Blocks for a few round trips, and to read the [progress](Admin::progress) of each [consumer](Admin::consumers).
    /// The [timeout](Admin::with_timeout) applies to each of these steps.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] for an unknown topic, and [`ErrorKind::Argument`] for a count below the current one or
    /// above 65,536. Also fails if the topic consists of existing streams, or if Redis is unreachable or returns an
    /// error.
    pub fn preview(&self) -> Result<GrowTopicPreview> {
        let mut preview = self
            .operation
            .run(OPERATION, |client| self.preview_topic(client))?;
        if preview.before == preview.after {
            return Ok(preview);
        }

        preview.reordered = self.with_backlog(&self.consumers()?)?;
        Ok(preview)
    }

    /// Checks a preview as [`apply`](Self::apply) checks the current state. Does not block. On a topic with delayed
    /// messages a backlog passes, because `apply` waits for it.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`] if the change needs [`force`](Self::force).
    pub fn check(&self, preview: &GrowTopicPreview) -> Result<()> {
        if self.operation.force || preview.needs_hold() {
            return Ok(());
        }
        let Some(reason) = preview.pinned_by else {
            return self.check_backlog(&preview.reordered);
        };

        let message = format!(
            "nothing was changed (topic={}), because with {reason}, {} delayed messages cannot follow their key to its \
             new partition (needs --force); stop scheduling until they are published",
            self.operation.topic, preview.delayed
        );
        Err(Error::new(ErrorKind::Argument, OPERATION, message))
    }

    /// Adds the partitions and returns the previous count. Logs a warning if [foreign members](Admin::foreign_members)
    /// are live. Blocks like [`preview`](Self::preview), with two more steps.
    ///
    /// If the topic has delayed messages, first holds them back, and waits up to the timeout for the ordered consumers to
    /// catch up. They continue 5 s after the change, or within 15 s if this process is killed.
    ///
    /// # Errors
    ///
    /// As for [`preview`](Self::preview) and [`check`](Self::check), and [`ErrorKind::Argument`] if the consumers do not
    /// catch up. The call is safe to repeat.
    pub fn apply(&self) -> Result<u32> {
        let preview = self.preview()?;
        self.check(&preview)?;

        if preview.needs_hold() && !self.operation.force {
            self.add_partitions_during_hold()?;
        } else {
            self.add_partitions()?;
        }

        self.warn_of_foreign_members();
        Ok(preview.before)
    }

    fn add_partitions_during_hold(&self) -> Result<()> {
        // Shortening a hold may fail, because it also expires.
        if let Err(e) = self.hold_until_caught_up() {
            let _ = self.hold_delayed(Duration::ZERO);
            return Err(e);
        }
        self.add_partitions()?;

        // Until every process knows the count, the handler of a timer could publish to a key's old partition.
        let _ = self.hold_delayed(self.operation.admin.context.settings.topic_refresh);
        Ok(())
    }

    fn hold_until_caught_up(&self) -> Result<()> {
        // A scan can take longer than a hold.
        let consumers = self.consumers()?;

        let deadline = Deadline::after(self.operation.timeout());
        loop {
            self.hold_delayed(HOLD_TTL)?;
            let behind = self.with_backlog(&consumers)?;
            if behind.is_empty() || deadline.remaining().is_zero() {
                return self.check_backlog(&behind);
            }

            Interrupt::default().pause(CHECK_INTERVAL);
        }
    }

    /// Keeps all processes from publishing the topic's delayed messages for `duration`. Replaces an earlier hold.
    fn hold_delayed(&self, duration: Duration) -> Result<()> {
        self.operation.run(OPERATION, |client| {
            let until_ms = client.run(&commands::time())? + clock::ceil_ms(duration);
            let meta = client.keys.topic_meta(client.topic);
            client.run(&commands::hset(&meta, (field::DELAYS_HELD_UNTIL, until_ms)))?;
            Ok(())
        })
    }

    fn consumers(&self) -> Result<BTreeSet<String>> {
        let Operation { admin, topic, .. } = &self.operation;
        admin.consumers_with_scan(topic)
    }

    /// Returns those of `consumers` whose backlog the change would reorder.
    fn with_backlog(&self, consumers: &BTreeSet<String>) -> Result<Vec<String>> {
        let Operation { admin, topic, .. } = &self.operation;
        let mut behind = Vec::new();
        for consumer in consumers {
            if has_ordered_backlog(&admin.progress(topic, consumer)?) {
                behind.push(consumer.clone());
            }
        }
        Ok(behind)
    }

    fn check_backlog(&self, behind: &[String]) -> Result<()> {
        if behind.is_empty() {
            return Ok(());
        }

        let message = format!(
            "nothing was changed (topic={}), because this would reorder the backlog of {behind:?} (needs --force); \
             stop publishing until these consumers have caught up",
            self.operation.topic
        );
        Err(Error::new(ErrorKind::Argument, OPERATION, message))
    }

    fn add_partitions(&self) -> Result<()> {
        self.operation.run(OPERATION, |client| {
            let settings = client.context.settings.topic(client.topic);
            let settings = settings
                .partitions(self.partitions)
                .co_locate_partitions(client.is_co_located()?);
            let topic = TopicRef {
                required_partitions: Some(self.partitions),
                ..TopicRef::new(client.keys, client.topic, &settings)
            };

            ensure_topic(client, topic, ClientRole::Operator)?;
            client.run_on_registry(&register_topic(client.keys, client.topic))
        })?;
        Ok(())
    }

    /// Validates the change, and returns its preview without the consumers.
    fn preview_topic(&self, client: &mut AdminClient<'_>) -> Result<GrowTopicPreview> {
        let layout = client.require_layout()?;
        if layout.has_existing_streams() {
            return Err(read_only_error(client.topic));
        }
        self.check_count(client, &layout)?;

        // Publishers route by the recorded count, even if there are more streams.
        let record = client.metadata()?;
        let before = record.partitions.unwrap_or(layout.partitions);
        let is_hashed = layout
            .partitioner
            .as_deref()
            .is_none_or(|name| name == XXH3);

        let delayed = unprocessed::delayed(client, &layout)?;
        let pinned_by = if layout.co_located {
            (!is_hashed).then_some("a custom partitioner")
        } else {
            Some("co_locate_partitions = false")
        };

        Ok(GrowTopicPreview {
            before,
            after: self.partitions,
            moved_percent: is_hashed.then(|| moved_percent(before, self.partitions)),
            reordered: Vec::new(),
            delayed,
            pinned_by: pinned_by.filter(|_| delayed > 0 && before != self.partitions),
        })
    }

    fn check_count(&self, client: &mut AdminClient<'_>, layout: &StoredLayout) -> Result<()> {
        if self.partitions > MAX_PARTITIONS {
            let message = format!("a topic can have at most {MAX_PARTITIONS} partitions");
            return Err(Error::new(ErrorKind::Argument, OPERATION, message));
        }
        if self.partitions >= layout.partitions {
            return Ok(());
        }

        let unread = unprocessed::partitions(client, layout, self.partitions)?;
        let detail = match &unread[..] {
            [] => "the excess partitions currently have no unprocessed entries".to_owned(),
            unread => format!("unprocessed entries are in partitions {}", Ranges(unread)),
        };
        let message = format!(
            "cannot shrink topic {:?} from {} to {} partitions ({detail}); drain it and publish to a new \
             topic instead",
            client.topic, layout.partitions, self.partitions
        );
        Err(Error::new(ErrorKind::Argument, OPERATION, message))
    }

    fn warn_of_foreign_members(&self) {
        let Operation { admin, topic, .. } = &self.operation;
        let members = admin
            .foreign_members(topic)
            .map_or_else(|_| "unknown".into(), |all| all.join(","));
        if !members.is_empty() {
            log::warn!(
                "RedisEvents services do not read new partitions until they restart \
                 (event=grow_with_foreign_members topic={topic} members={}); restart them with Partitions \
                 set to {}",
                Escaped(members),
                self.partitions
            );
        }
    }
}

fn has_ordered_backlog(consumer: &ConsumerProgress) -> bool {
    let is_ordered = match consumer.kind {
        ConsumerKind::Positions => true,
        // Only its leases distinguish a leased queue from a work queue.
        ConsumerKind::Group => consumer.partitions.iter().any(|p| p.owner.is_some()),
        ConsumerKind::Ephemeral => false,
    };
    is_ordered && consumer.partitions.iter().any(|p| !p.is_caught_up())
}

/// Of every `after` hashes, as many keep their remainder as the greatest common divisor of the two counts.
fn moved_percent(before: u32, after: u32) -> u32 {
    let divides_both = |n: &u32| before.is_multiple_of(*n) && after.is_multiple_of(*n);
    let kept = (1..=before).rfind(divides_both).unwrap_or(1);
    100 * (after - kept) / after
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::partition_of;

    #[test]
    fn moved_percent_matches_the_partitioner() {
        for (before, after) in [(1, 2), (4, 4), (4, 5), (4, 6), (4, 8), (3, 64)] {
            let keys = (0..10_000u32).map(u32::to_le_bytes);
            let moved = keys.filter(|key| partition_of(key, before) != partition_of(key, after));
            let percent = moved.count() as u32 / 100;
            assert!(
                moved_percent(before, after).abs_diff(percent) <= 2,
                "{before} to {after}"
            );
        }
    }
}
