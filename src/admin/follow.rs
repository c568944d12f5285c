//! Tails a topic without a consumer.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    Admin, Result, StreamId,
    clock::ceil_ms,
    consume::Extent,
    net::{Connection, Deadline},
    wire::check_topic,
};

use super::{
    ResetTo, Shared, StoredEntry, TIMEOUT,
    payloads::fetch_page,
    stored::{Told, stored},
    topics::{WINDOW, never_created},
};

/// Target size of one `XREAD` reply.
const PAGE_BYTES: usize = 1 << 20;
const FIRST_STEP: usize = 4;
const LARGEST_STEP: usize = 1000;
/// How often to check for new partitions.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// The key and entries of each stream that has new entries.
type Answer = Option<Vec<(Vec<u8>, Vec<Told>)>>;

impl Admin {
    /// Starts tailing all partitions of a topic at `from`.
    ///
    /// Writes no position, consumer group or lease. Blocks for a few round trips, at most 30 s.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use streamlane::{ResetTo, Streams};
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let mut follow = streams.admin().follow("orders", ResetTo::End)?;
    /// loop {
    ///     for entry in follow.next(Duration::from_secs(1))? {
    ///         println!("{entry}");
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, the topic does not exist, or Redis is unreachable or
    /// returns an error.
    pub fn follow(&self, topic: impl Into<String>, from: ResetTo) -> Result<Follow> {
        let topic = topic.into();
        check_topic(&topic)?;
        let begin = || -> Result<Follow> {
            let by = Deadline::after(TIMEOUT);
            let mut c = self.shared.connect(&topic, by)?;
            let keys = self.shared.streams_of(&mut c, &topic, by)?;
            if keys.is_empty() {
                return Err(never_created(&topic));
            }
            let mut partitions = Vec::with_capacity(keys.len());
            for window in keys.chunks(WINDOW) {
                let ends = Extent::of_all(&mut c, window, by.left())?.into_iter();
                let places = window.iter().zip(ends).map(|(key, end)| Place {
                    key: key.clone(),
                    after: from.in_stream(end.map_or(StreamId::MIN, |end| end.last)),
                });
                partitions.extend(places);
            }
            Ok(Follow {
                shared: Arc::clone(&self.shared),
                topic: topic.clone(),
                from,
                partitions,
                look: Deadline::after(LOOK_EVERY),
                connection: Some(c),
                step: FIRST_STEP,
            })
        };
        begin().map_err(|e| e.during("tail a topic"))
    }
}

/// A reader that tails a topic, created by [`Admin::follow`].
///
/// Partitions added later are detected within a few seconds and read from their beginning.
pub struct Follow {
    shared: Arc<Shared>,
    topic: String,
    from: ResetTo,
    /// Indexed by partition.
    partitions: Vec<Place>,
    /// When to check for new partitions.
    look: Deadline,
    connection: Option<Connection>,
    /// The `COUNT` of the next `XREAD`.
    step: usize,
}

struct Place {
    key: String,
    after: StreamId,
}

impl Follow {
    /// Returns the next entries of all partitions, sorted by ID.
    ///
    /// Returns an empty vector if none arrive within `wait`; a zero `wait` polls. Blocks for at
    /// most `wait` plus 30 s for the reply. External payloads (`ClaimCheck`) are included unless
    /// they [exceed 1 MiB](crate::PayloadState::Left).
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error. The next call reconnects and resumes at
    /// the same position.
    pub fn next(&mut self, wait: Duration) -> Result<Vec<StoredEntry>> {
        let by = Deadline::after(wait);
        loop {
            let entries = self.read(by.left().min(LOOK_EVERY));
            if entries.is_err() {
                self.connection = None;
            }
            let entries = entries.map_err(|e| e.during("tail a topic"))?;
            if !entries.is_empty() || by.left().is_zero() {
                return Ok(entries);
            }
        }
    }

    /// Returns the last ID read from a partition, or `None` if the partition does not exist.
    pub fn position(&self, partition: u32) -> Option<StreamId> {
        Some(self.partitions.get(partition as usize)?.after)
    }

    fn read(&mut self, wait: Duration) -> Result<Vec<StoredEntry>> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(self.shared.connect(&self.topic, Deadline::after(TIMEOUT))?),
        };
        if self.look.left().is_zero() {
            let by = Deadline::after(TIMEOUT);
            let keys = self.shared.streams_of(connection, &self.topic, by)?;
            let added = keys.into_iter().skip(self.partitions.len());
            self.partitions.extend(added.map(|key| Place {
                key,
                after: self.from.in_stream(StreamId::MIN),
            }));
            self.look = Deadline::after(LOOK_EVERY);
        }
        let answer = ask(connection, &self.partitions, self.step, wait)?;
        let mut entries = Vec::new();
        for (key, told) in answer.into_iter().flatten() {
            let mut places = (0..).zip(&self.partitions);
            let Some((partition, place)) = places.find(|(_, p)| p.key.as_bytes() == key) else {
                continue;
            };
            let of = (self.topic.as_str(), partition, place.key.as_str());
            for told in told {
                entries.push(stored(&self.shared.keys, of, told)?);
            }
        }
        entries.sort_by_key(|e| (e.id, e.partition));
        if self.shared.fetches {
            let n = fetch_page(connection, &mut entries, TIMEOUT)?;
            entries.truncate(n); // the next call rereads the rest
        }
        for entry in &entries {
            self.partitions[entry.partition as usize].after = entry.id;
        }
        if !entries.is_empty() {
            let bytes: usize = entries.iter().map(StoredEntry::size).sum();
            let each = (bytes / entries.len()).max(1) * self.partitions.len();
            self.step = (PAGE_BYTES / each).clamp(1, LARGEST_STEP);
        }
        Ok(entries)
    }
}

fn ask(
    connection: &mut Connection,
    partitions: &[Place],
    most: usize,
    wait: Duration,
) -> Result<Answer> {
    let mut cmd = redis::cmd("XREAD");
    cmd.arg("COUNT").arg(most);
    if !wait.is_zero() {
        cmd.arg("BLOCK").arg(ceil_ms(wait));
    }
    cmd.arg("STREAMS");
    for place in partitions {
        cmd.arg(&*place.key);
    }
    for place in partitions {
        cmd.arg(place.after.to_string());
    }
    connection.ask(&cmd, wait.saturating_add(TIMEOUT))
}

impl fmt::Debug for Follow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tail")
            .field("topic", &self.topic)
            .finish_non_exhaustive()
    }
}
