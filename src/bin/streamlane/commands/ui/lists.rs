//! Reads and searches pages of messages on demand, at a rate that does not depend on the number of viewers.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use streamlane::{
    StreamId,
    admin::{Admin, dead_letters::DeadLetter, entries::StoredEntry, scheduled::ScheduledEntry},
};

use super::{
    monitor::INTERVAL,
    route::{List, MAX_OFFSET, Scope},
};
use crate::{
    clock,
    output::{
        entry,
        format::{escape, truncate},
    },
    suggestion::command_line,
};

const PAGE_LEN: usize = 20;
/// The number of messages or dead letters that one page of a search reads.
const MAX_SEARCHED: usize = 10_000;
const MAX_TEXT_CHARS: usize = 2000;
/// The minimum time between two reads, for all viewers together.
const READ_INTERVAL: Duration = Duration::from_millis(250);
/// Limits the wait for the reads of other viewers, so that requests do not pile up behind a slow server.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// One message, as text of bounded length.
pub(super) struct Row {
    pub(super) id: String,
    pub(super) at: Option<SystemTime>,
    pub(super) message_type: String,
    pub(super) key: String,
    pub(super) body: String,
    pub(super) note: String,
    pub(super) error: Option<String>,
    pub(super) command: Option<String>,
}

pub(super) struct Page {
    pub(super) items: Vec<Row>,
    pub(super) next: Option<List>,
    /// The key or ID that was searched for, or empty.
    pub(super) find: String,
}

/// A page of rows or an error message.
pub(super) type Rows = Result<Page, String>;

/// The recent pages and their expiry times.
type Cache = HashMap<(Scope, List, String), (u64, Arc<Rows>)>;

#[derive(Default)]
pub(super) struct Lists {
    cache: Mutex<Cache>,
    /// The earliest time of the next read. Locked during a read.
    next_read_ns: Mutex<u64>,
}

impl Lists {
    /// Returns `None` if other reads took too long.
    pub(super) fn get(
        &self,
        admin: &Admin,
        scope: &Scope,
        list: List,
        find: &str,
    ) -> Option<Arc<Rows>> {
        let key = (scope.clone(), list, find.to_owned());
        let cached = || {
            let mut cache = self.cache.lock();
            cache.retain(|_, (expires_ns, _)| *expires_ns > clock::now_ns());
            cache.get(&key).map(|(_, rows)| Arc::clone(rows))
        };
        if let Some(rows) = cached() {
            return Some(rows);
        }

        let mut next_read_ns = self.next_read_ns.try_lock_for(MAX_WAIT)?;
        // Another viewer may have read the page in the meantime.
        if let Some(rows) = cached() {
            return Some(rows);
        }

        let wait_ns = next_read_ns.saturating_sub(clock::now_ns());
        clock::sleep(Duration::from_nanos(wait_ns));
        let rows = Arc::new(read(admin, scope, list, find).map_err(|e| e.to_string()));

        let after = |time: Duration| clock::now_ns() + time.as_nanos() as u64;
        *next_read_ns = after(READ_INTERVAL);
        self.cache
            .lock()
            .insert(key, (after(INTERVAL), Arc::clone(&rows)));
        Some(rows)
    }
}

fn read(admin: &Admin, scope: &Scope, list: List, find: &str) -> streamlane::Result<Page> {
    let (topic, consumer) = match scope {
        Scope::All => ("", ""),
        Scope::Topic(topic) => (&**topic, ""),
        Scope::Consumer(topic, consumer) => (&**topic, &**consumer),
    };
    let reachable = |offset: Option<u64>| offset.filter(|n| *n <= MAX_OFFSET).map(Some);
    let (items, next) = match list {
        List::Messages(partition, from) => {
            let (items, next) = if find.is_empty() {
                let entries = admin.entries(topic, partition).newest_first();
                let page = entries.page(from, PAGE_LEN)?;
                (page.items.iter().map(message).collect(), page.next)
            } else {
                find_messages(admin, topic, from, find)?
            };
            (items, next.map(|id| List::Messages(partition, Some(id))))
        }
        List::DeadLetters(from) => {
            // The key filter of the query would read without a limit.
            let limit = if find.is_empty() {
                PAGE_LEN
            } else {
                MAX_SEARCHED
            };
            let page = admin.dead_letters(topic, consumer).page(from, limit)?;
            let has_id = |id| find.trim().parse().ok() == Some(id);
            let mut matches = page.items.iter().filter(|l| {
                find.is_empty()
                    || l.key() == Some(find.as_bytes())
                    || [l.id, l.first_id, l.last_id].into_iter().any(has_id)
            });

            let row = |letter| dead_letter(letter, topic, consumer);
            let items = matches.by_ref().take(PAGE_LEN).map(row).collect();
            let next = matches.next().map(|letter| letter.id).or(page.next);
            (items, next.map(|id| List::DeadLetters(Some(id))))
        }
        List::Delayed(from) => {
            let page = admin.delayed(topic).page(from, PAGE_LEN)?;
            let row = |entry| scheduled(entry, "delayed run {T}", topic, "");
            let next = reachable(page.next).map(List::Delayed);
            (page.items.iter().map(row).collect(), next)
        }
        List::Retries(from) => {
            let page = admin.retries(topic, consumer).page(from, PAGE_LEN)?;
            let row = |entry| scheduled(entry, "retries run {T} {C}", topic, consumer);
            let next = reachable(page.next).map(List::Retries);
            (page.items.iter().map(row).collect(), next)
        }
    };

    let find = find.into();
    Ok(Page { items, next, find })
}

/// Searches all partitions backwards from one ID. Also returns the highest ID that was not searched in all of them.
fn find_messages(
    admin: &Admin,
    topic: &str,
    from: Option<StreamId>,
    find: &str,
) -> streamlane::Result<(Vec<Row>, Option<StreamId>)> {
    let partitions = admin.describe(topic)?.map_or(0, |d| d.partitions.len());
    let mut by_id = Vec::new();
    let mut by_key = Vec::new();
    let mut next = None;
    for partition in 0..partitions as u32 {
        let entries = admin.entries(topic, partition).newest_first();
        let page = entries.page(from, MAX_SEARCHED / partitions)?;
        let mut matches = page.items.iter().filter(|entry| entry.key() == find);
        let rows = matches.by_ref().take(PAGE_LEN);
        by_key.extend(rows.map(|entry| (entry.id(), message(entry))));
        next = next.max(matches.next().map(StoredEntry::id).or(page.next));
        if let (None, Ok(id)) = (from, find.trim().parse()) {
            let page = entries.since(id).until(id).page(None, 1)?;
            by_id.extend(page.items.iter().map(message));
        }
    }

    by_key.retain(|(id, _)| Some(*id) > next);
    by_key.sort_by_key(|(id, _)| Reverse(*id));
    by_id.extend(by_key.into_iter().map(|(_, row)| row));
    Ok((by_id, next))
}

fn text(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    // A character has at most four bytes.
    let start = &bytes[..bytes.len().min(4 * MAX_TEXT_CHARS + 1)];
    truncate(&escape(start), MAX_TEXT_CHARS)
}

fn message(entry: &StoredEntry) -> Row {
    Row {
        id: entry.id().to_string(),
        at: entry.id().checked_timestamp(),
        message_type: text(entry.message_type()),
        key: text(entry.key()),
        body: text(entry::body_text(entry)),
        note: format!("partition {}", entry.partition()),
        error: None,
        command: None,
    }
}

fn scheduled(entry: &ScheduledEntry, command: &str, topic: &str, consumer: &str) -> Row {
    let id = &entry.id;
    let partition = entry.message.partition();

    // The ID is stored data, and `command_line` quotes only names.
    let is_plain = id
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-:.".contains(c))
        && !id.starts_with('-');

    Row {
        id: text(id),
        at: Some(entry.due),
        note: match entry.attempts {
            0 => format!("partition {partition}"),
            n => format!("partition {partition}, retry {n}"),
        },
        command: is_plain.then(|| text(command_line(&format!("{command} {id}"), topic, consumer))),
        ..message(&entry.message)
    }
}

fn dead_letter(letter: &DeadLetter, topic: &str, consumer: &str) -> Row {
    let id = letter.id.to_string();
    let replay = command_line(
        &format!("dead-letters replay {{T}} {{C}} {id} --dry-run"),
        topic,
        consumer,
    );
    let replayed = letter.replayed.map_or("", |_| ", replayed");
    let body = match (letter.body(), entry::raw_fields(letter)) {
        (None, Some(fields)) => text(entry::fields_text(fields)),
        (body, _) => text(body.unwrap_or_default()),
    };

    Row {
        at: letter.id.checked_timestamp(),
        message_type: text(letter.message_type().unwrap_or_default()),
        key: text(letter.key().unwrap_or_default()),
        body,
        note: format!(
            "message {} of partition {}, retries {}{replayed}",
            letter.first_id, letter.partition, letter.attempts
        ),
        error: Some(text(&letter.error)),
        command: letter.replayed.is_none().then(|| text(replay)),
        id,
    }
}
