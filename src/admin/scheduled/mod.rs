//! Lists, runs and cancels delayed messages and scheduled retries.
//!
//! Start with [`Admin::delayed`] or [`Admin::retries`].

mod due;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use super::{
    Admin, Page,
    client::{AdminClient, StoredLayout},
    entries::{StoredEntry, fetch_page, parse_entry},
    operation::Operation,
    paging::{MAX_PAGE_BYTES, next_count},
};
use crate::{
    base::log,
    error::Result,
    net::{
        commands::{self, Work},
        scripts,
    },
    topic::delay::{
        CancelRequest,
        item::{self, Destination},
    },
    wire::{FieldMap, PartitionStream, StreamId, decimal, topic::parse_partition},
};

const MAX_PAGE_LEN: usize = 1000;
/// The most ranks that a short listing reads at once. Over a slow link, thousands of entries can leave during one round.
const MAX_RANKS: usize = 8000;

impl Admin {
    /// Returns a handle to the delayed messages of a topic that have not been published yet.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let delayed = streams.admin().delayed("reminders");
    /// for entry in delayed.page(None, 100)?.items {
    ///     if entry.message.key() == "customer-7" {
    ///         delayed.run_now(&[entry.id])?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn delayed(&self, topic: impl Into<String>) -> Schedule {
        Schedule {
            operation: Operation::new(self, topic).per_round_trip(),
            selected: None,
        }
    }

    /// Returns a handle to the scheduled retries of a queue. A retry leaves the schedule when it is due and an
    /// instance has moved it to the retry stream, which [`Schedule::due_page`] lists.
    pub fn retries(&self, topic: impl Into<String>, consumer: impl Into<String>) -> Schedule {
        Schedule {
            operation: Operation::new(self, topic)
                .with_consumer(consumer)
                .per_round_trip(),
            selected: None,
        }
    }
}

/// Messages that wait for a due time, created by [`Admin::delayed`] or [`Admin::retries`].
///
/// Calls block for a few round trips per message, and the [timeout](Admin::with_timeout) applies to each round trip.
#[derive(Clone, Debug)]
#[must_use = "this handle does nothing until one of its methods is called"]
pub struct Schedule {
    operation: Operation,
    /// The IDs and scores that `until_now` has found.
    selected: Option<BTreeMap<String, f64>>,
}

/// A delayed message or a scheduled retry.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ScheduledEntry {
    /// Identifies the entry in its [`Schedule`]. The ID of a named message is its name.
    pub id: String,
    /// The [name](crate::Publisher::schedule_named) of a delayed message, if it has one.
    pub name: Option<String>,
    /// The due time, on the server clock.
    pub due: SystemTime,
    /// The number of this retry, starting at 1. It is 0 for a delayed message.
    pub attempts: u32,
    /// The earlier deliveries of a retry, so its next [attempt](crate::Message::attempt) is one higher. It is 0 for a
    /// replayed dead letter and for a delayed message.
    pub deliveries: u32,
    /// The first KiB of the last error of a retry, or of the error from before a replay, if it is stored.
    pub error: Option<String>,
    /// `false` if the entry is from [`Schedule::due_page`], and can no longer be run or cancelled.
    pub is_scheduled: bool,
    /// The message. A retry has its original ID, and a delayed message has the ID `0-0`. If the stored item is corrupt,
    /// it is the only field.
    pub message: StoredEntry,
}

/// The keys of a delay queue, and the partition of its first target.
struct Queue {
    ids: String,
    items: String,
    first_partition: u32,
}

/// A queue, with the ID and the due time of one of its items.
type Head<'a> = (&'a Queue, (Vec<u8>, f64));

impl Schedule {
    /// Returns up to `limit` entries, earliest due time first.
    ///
    /// `from` is the previous page's `next`, or `None` for the first page. It counts the earlier entries, so the pages
    /// shift as those become due, which [`list`](Self::list) avoids.
    /// `limit` is clamped to `1..=1000`, and a page ends early after 16 MiB.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or if Redis is unreachable or returns an error.
    pub fn page(&self, from: Option<u64>, limit: usize) -> Result<Page<ScheduledEntry, u64>> {
        self.run("list scheduled messages", |client, layout, queues| {
            let from = from.unwrap_or(0).min(u32::MAX.into());
            let limit = limit.clamp(1, MAX_PAGE_LEN);

            // Several queues must be merged from their start.
            let first = if queues.len() == 1 { from } else { 0 };
            let heads = read_heads(client, queues, first, from + limit as u64)?;
            let heads = heads.get((from - first) as usize..).unwrap_or_default();
            let (items, covered) =
                self.read_page(client, layout, &heads[..heads.len().min(limit)], limit)?;
            let next = (covered < heads.len()).then_some(from + covered as u64);
            Ok(Page { items, next })
        })
    }

    /// Passes up to `limit` entries to `visit`, earliest due time first, until it returns `false`. Returns `true` if the
    /// listing ended before the last entry.
    ///
    /// No entry is skipped or repeated because others leave or arrive. To list more than 1,000, it first reads all
    /// [IDs](Self::ids). A shorter listing ends early if entries fall due faster than it can read them.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn list(
        &self,
        limit: usize,
        mut visit: impl FnMut(ScheduledEntry) -> bool,
    ) -> Result<bool> {
        self.run("list scheduled messages", |client, layout, queues| {
            let mut seen = BTreeSet::new();
            let mut left = limit;
            let is_scan = limit > MAX_PAGE_LEN;

            // Further rounds replace the entries that left before they were read. Ranks shift, so each starts at 0.
            // The range doubles, because IDs whose items were deleted never leave.
            loop {
                let last = (2 * seen.len()).saturating_add(left).min(MAX_RANKS);
                let mut heads = if is_scan {
                    scan_heads(client, queues)?
                } else {
                    read_heads(client, queues, 0, last as u64)?
                };
                let has_more = !is_scan && heads.len() > last;
                heads.retain(|(queue, (id, _))| seen.insert((queue.first_partition, id.clone())));

                let mut rest = &heads[..];
                while left > 0 && !rest.is_empty() {
                    let (items, covered) =
                        self.read_page(client, layout, rest, left.min(MAX_PAGE_LEN))?;
                    rest = &rest[covered..];
                    left -= items.len();
                    if !items.into_iter().all(&mut visit) {
                        return Ok(true);
                    }
                }

                if left == 0 || !has_more || last == MAX_RANKS {
                    return Ok(has_more || !rest.is_empty());
                }
            }
        })
    }

    /// Returns the entry with this ID or name, if it is still scheduled. Also takes the IDs of
    /// [`due_page`](Self::due_page).
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn get(&self, id: &str) -> Result<Option<ScheduledEntry>> {
        self.run(
            "show a scheduled message",
            |client, layout, queues| match find(client, queues, id)? {
                Some((queue, due)) => {
                    let (mut items, _) =
                        self.read_page(client, layout, &[(queue, (id.into(), due))], 1)?;
                    Ok(items.pop())
                }
                None => self.find_due(client, layout, id),
            },
        )
    }

    /// Limits [`ids`](Self::ids), [`run_now`](Self::run_now) and [`cancel`](Self::cancel) to the current entries. Call it
    /// before you count entries for a confirmation. Blocks like `ids`.
    ///
    /// A message that later replaces a named one is excluded, unless it has the same due time.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn until_now(mut self) -> Result<Self> {
        self.selected = Some(self.scores()?);
        Ok(self)
    }

    /// Returns the IDs of all entries, in no particular order. Blocks for one round trip per 500 entries.
    ///
    /// Only entries that are added or removed during the call can be missing.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn ids(&self) -> Result<Vec<String>> {
        Ok(self.scores()?.into_keys().collect())
    }

    /// Makes these entries due now, and returns how many were still scheduled.
    ///
    /// A running publisher or consumer of the topic then publishes delayed messages within about a second, and a
    /// running instance of the queue delivers retries. The entries keep the order of their due times.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page). Safe to retry.
    pub fn run_now(&self, ids: &[String]) -> Result<u64> {
        self.run("run scheduled messages", |client, _, queues| {
            let now_ms = client.run(&commands::time())?;
            self.change_each(client, queues, ids, |client, queue, id, left| {
                // Entries with the same due time would be published in the order of their IDs.
                let due_ms = now_ms.saturating_sub(left);
                client.run(&commands::zadd_lower(&queue.ids, due_ms, id))?;
                Ok(1)
            })
        })
    }

    /// **Permanently discards** the entries with these IDs or names, and returns how many were still scheduled.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page). Safe to retry.
    pub fn cancel(&self, ids: &[String]) -> Result<u64> {
        self.run("cancel scheduled messages", |client, _, queues| {
            let count = self.change_each(client, queues, ids, |client, queue, id, _| {
                // A service can replace a named message while the earlier ones are cancelled.
                let score = self.expected_score(id).map(|score| score.to_string());
                let request = CancelRequest {
                    queue: &queue.ids,
                    items: &queue.items,
                    id,
                    score: score.as_deref(),
                    marker: None,
                };

                client.connection.check_idle()?;
                let timeout = client.timeout();
                let reply = scripts::eval(client.connection, timeout, |out, mode| {
                    request.encode(out, mode);
                })?;
                CancelRequest::parse_reply(reply.text()?).map(u64::from)
            })?;
            log::warn!(
                "scheduled messages cancelled on request (event=admin_change {} count={count})",
                self.operation
            );
            Ok(count)
        })
    }

    fn has_retries(&self) -> bool {
        !self.operation.consumer().is_empty()
    }

    fn is_name(&self, id: &str) -> bool {
        !self.has_retries() && !item::is_generated_id(id)
    }

    /// Returns the score of each selected entry.
    fn scores(&self) -> Result<BTreeMap<String, f64>> {
        if let Some(selected) = &self.selected {
            return Ok(selected.clone());
        }

        self.run("list scheduled messages", |client, _, queues| {
            let heads = scan_heads(client, queues)?.into_iter();
            let scores = heads.map(|(_, (id, due))| (String::from_utf8_lossy(&id).into(), due));
            Ok(scores.collect())
        })
    }

    /// Returns the score that distinguishes a selected message from a later one with its name. Other IDs are not reused.
    fn expected_score(&self, id: &str) -> Option<f64> {
        let score = self.selected.as_ref()?.get(id)?;
        self.is_name(id).then_some(*score)
    }

    fn is_selected(&self, id: &str, score: f64) -> bool {
        let is_known = self
            .selected
            .as_ref()
            .is_none_or(|all| all.contains_key(id));
        let expected = self.expected_score(id);
        is_known && expected.is_none_or(|expected| expected.total_cmp(&score).is_eq())
    }

    /// Calls `change` for each selected entry, earliest due time first, until the operation is cancelled. Passes it the
    /// number of entries that follow, and returns the sum of its results.
    fn change_each(
        &self,
        client: &mut AdminClient<'_>,
        queues: &[Queue],
        ids: &[String],
        change: impl Fn(&mut AdminClient<'_>, &Queue, &str, u64) -> Result<u64>,
    ) -> Result<u64> {
        let mut entries = Vec::new();
        for queue in queues {
            let scores = client.run_all(ids.iter().map(|id| commands::zscore(&queue.ids, id)))?;
            let found = ids.iter().zip(scores);
            entries.extend(found.filter_map(|(id, due)| Some((due?, id, queue))));
        }

        entries.retain(|(due, id, _)| self.is_selected(id, *due));
        entries.sort_by(|(a_due, a_id, _), (b_due, b_id, _)| {
            a_due.total_cmp(b_due).then(a_id.cmp(b_id))
        });
        let mut count = 0;
        for (done, (_, id, queue)) in (0..).zip(&entries) {
            if !client.context.report_progress(done) {
                break;
            }
            count += change(client, queue, id, entries.len() as u64 - done - 1)?;
        }

        Ok(count)
    }

    fn run<T>(
        &self,
        name: &'static str,
        f: impl FnOnce(&mut AdminClient<'_>, &StoredLayout, &[Queue]) -> Result<T>,
    ) -> Result<T> {
        self.operation.run(name, |client| {
            let keys = client.keys;
            let topic = client.topic;
            let layout = client.require_layout()?;
            let delays = |(first_partition, tag)| Queue {
                ids: keys.delays(tag),
                items: keys.delay_items(tag),
                first_partition,
            };
            let queues = if self.has_retries() {
                vec![Queue {
                    ids: keys.retry_queue(topic, self.operation.consumer()),
                    items: keys.retry_items(topic, self.operation.consumer()),
                    first_partition: 0,
                }]
            } else {
                (0..).zip(layout.delay_tags(topic)).map(delays).collect()
            };

            f(client, &layout, &queues)
        })
    }

    /// Reads up to `limit` items that fit in a page, except those that have left their queue. Also returns the number of
    /// `heads` that it has covered.
    fn read_page(
        &self,
        client: &mut AdminClient<'_>,
        layout: &StoredLayout,
        heads: &[Head<'_>],
        limit: usize,
    ) -> Result<(Vec<ScheduledEntry>, usize)> {
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut covered = 0;
        let mut count = 1;
        while covered < heads.len() && items.len() < limit && bytes < MAX_PAGE_BYTES {
            // With a round trip for each, the items of a busy queue would fall due before they are read.
            let chunk = &heads[covered..heads.len().min(covered + count)];
            let replies = client.run_all(
                chunk
                    .iter()
                    .map(|(queue, (id, _))| commands::hget::<Vec<u8>>(&queue.items, id)),
            )?;

            // A missing item gives no size, so the count grows gradually.
            let reply_bytes = replies.iter().flatten().map(Vec::len).sum();
            count = next_count(reply_bytes, chunk.len()).min(4 * count);

            for ((queue, (id, due)), reply) in chunk.iter().zip(replies) {
                if items.len() == limit || bytes >= MAX_PAGE_BYTES {
                    break;
                }

                covered += 1;
                if let Some(item) = reply {
                    let (destination, fields) = item::parse(&item)
                        .unwrap_or((Destination::Stream(0), vec![(b"item".into(), item)]));
                    let target = destination.index(layout.partitions);
                    let target = queue.first_partition.saturating_add(target);

                    #[expect(clippy::cast_sign_loss, reason = "negative scores are due")]
                    let due = StreamId::new(*due as u64, 0).timestamp();
                    let id = String::from_utf8_lossy(id);
                    let entry = self.decode(client, layout, &id, due, target, fields)?;
                    bytes += entry.message.size();
                    items.push(entry);
                }
            }
        }

        Ok((items, covered))
    }

    /// Parses the fields of an item, and fetches its external payload. `target` is the partition, unless a field has it.
    fn decode(
        &self,
        client: &mut AdminClient<'_>,
        layout: &StoredLayout,
        id: &str,
        due: SystemTime,
        target: u32,
        mut fields: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> Result<ScheduledEntry> {
        // The metadata of a retry precedes the message, and its first field counts the metadata fields.
        let count = fields
            .first()
            .filter(|(name, _)| name == b"!" && self.has_retries())
            .and_then(|(_, count)| decimal::parse(count))
            .unwrap_or(0);
        let metadata: Vec<_> = fields.drain(..fields.len().min(count as usize)).collect();
        let get = |name: &str| FieldMap::find(None, &metadata, name.as_bytes());

        let partition = get("!partition")
            .and_then(parse_partition)
            .unwrap_or(target);
        let key = layout
            .streams
            .get(partition as usize)
            .unwrap_or(&layout.streams[0]);

        let stream = PartitionStream {
            topic: client.topic,
            partition,
            key: key.as_bytes(),
        };
        let entry = (
            get("!first").and_then(StreamId::parse).unwrap_or_default(),
            fields,
        );
        let mut message = parse_entry(client.keys, stream, layout.field_map.as_ref(), entry);
        if client.context.fetch_payloads {
            fetch_page(
                client.connection,
                std::slice::from_mut(&mut message),
                self.operation.timeout(),
            )?;
        }

        let number = |name| Some(decimal::parse(get(name)?)? as u32);
        let attempts = number("!attempts").unwrap_or(0);
        Ok(ScheduledEntry {
            id: id.into(),
            name: self.is_name(id).then(|| id.into()),
            due,
            attempts,
            deliveries: number("!deliveries").unwrap_or(attempts),
            error: get("!error").map(|text| String::from_utf8_lossy(text).into()),
            is_scheduled: true,
            message,
        })
    }
}

/// Returns the queue that holds an entry, and its due time.
fn find<'q>(
    client: &mut AdminClient<'_>,
    queues: &'q [Queue],
    id: &str,
) -> Result<Option<(&'q Queue, f64)>> {
    let scores = client.run_all(queues.iter().map(|queue| commands::zscore(&queue.ids, id)))?;
    Ok(queues
        .iter()
        .zip(scores)
        .find_map(|(queue, due)| Some((queue, due?))))
}

/// Merges the inclusive range of ranks of each queue, and returns as many items as the range has.
fn read_heads<'q>(
    client: &mut AdminClient<'_>,
    queues: &'q [Queue],
    first: u64,
    last: u64,
) -> Result<Vec<Head<'q>>> {
    let count = (last - first) as usize;
    let heads = client.run_all(queues.iter().map(|queue| {
        commands::zrange_by_rank(&queue.ids, first.cast_signed(), last.cast_signed())
            .with_work(Work::KEY.times(count))
    }))?;

    let mut heads: Vec<_> = queues
        .iter()
        .zip(heads)
        .flat_map(|(queue, ids)| ids.into_iter().map(move |id| (queue, id)))
        .collect();
    heads.sort_by(|(_, (_, a)), (_, (_, b))| a.total_cmp(b));
    heads.truncate(count + 1);
    Ok(heads)
}

/// Returns all items, earliest due time first. Paging by rank or score would skip some while the queues change.
fn scan_heads<'q>(client: &mut AdminClient<'_>, queues: &'q [Queue]) -> Result<Vec<Head<'q>>> {
    let mut heads = Vec::new();
    for queue in queues {
        let mut scores = BTreeMap::new();
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            let (next, found) = client.run(&commands::zscan(&queue.ids, from))?;
            scores.extend(found);
            cursor = (next != 0).then_some(next);
        }
        heads.extend(scores.into_iter().map(|item| (queue, item)));
    }

    heads.sort_by(|(_, (_, a)), (_, (_, b))| a.total_cmp(b));
    Ok(heads)
}
