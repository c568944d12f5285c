//! Reads pages of messages on demand, at a rate that does not depend on the number of viewers.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use streamlane::admin::{
    Admin, dead_letters::DeadLetter, entries::StoredEntry, scheduled::ScheduledEntry,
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
const MAX_TEXT_CHARS: usize = 2000;
/// The minimum time between two reads, for all viewers together.
const READ_INTERVAL: Duration = Duration::from_millis(250);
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
}

/// A page of rows or an error message.
pub(super) type Rows = Result<Page, String>;

/// The recent pages and their expiry times.
type Cache = HashMap<(Scope, List), (u64, Arc<Rows>)>;

pub(super) struct Lists {
    admin: Admin,
    cache: Mutex<Cache>,
    /// The earliest time of the next read. Locked during a read.
    next_read_ns: Mutex<u64>,
}

impl Lists {
    pub(super) fn new(admin: &Admin) -> Self {
        Self {
            admin: admin.without_payloads(),
            cache: Mutex::default(),
            next_read_ns: Mutex::default(),
        }
    }

    /// Returns `None` if other reads took too long.
    pub(super) fn get(&self, scope: &Scope, list: List) -> Option<Arc<Rows>> {
        let key = (scope.clone(), list);
        let cached = || {
            let mut cache = self.cache.lock();
            cache.retain(|_, (expires_ns, _)| *expires_ns > clock::now_ns());
            cache.get(&key).map(|(_, rows)| Arc::clone(rows))
        };
        cached().or_else(|| {
            let mut next_read_ns = self.next_read_ns.try_lock_for(MAX_WAIT)?;
            // Another viewer may have read the page in the meantime.
            cached().or_else(|| {
                clock::sleep(Duration::from_nanos(
                    next_read_ns.saturating_sub(clock::now_ns()),
                ));
                let rows = Arc::new(self.read(scope, list).map_err(|e| e.to_string()));
                let after = |time: Duration| clock::now_ns() + time.as_nanos() as u64;
                *next_read_ns = after(READ_INTERVAL);
                (self.cache.lock()).insert(key.clone(), (after(INTERVAL), Arc::clone(&rows)));
                Some(rows)
            })
        })
    }

    fn read(&self, scope: &Scope, list: List) -> streamlane::Result<Page> {
        let (topic, consumer) = match scope {
            Scope::All => ("", ""),
            Scope::Topic(topic) => (&**topic, ""),
            Scope::Consumer(topic, consumer) => (&**topic, &**consumer),
        };
        let (items, next) = match list {
            List::Messages(partition, from) => {
                let entries = self.admin.entries(topic, partition).newest_first();
                let page = entries.page(from, PAGE_LEN)?;
                let next = page.next.map(|id| List::Messages(partition, Some(id)));
                (page.items.iter().map(message).collect(), next)
            }
            List::DeadLetters(from) => {
                let page = self
                    .admin
                    .dead_letters(topic, consumer)
                    .page(from, PAGE_LEN)?;
                let next = page.next.map(|id| List::DeadLetters(Some(id)));
                let row = |letter| dead_letter(letter, topic, consumer);
                (page.items.iter().map(row).collect(), next)
            }
            List::Delayed(from) => {
                let page = self.admin.delayed(topic).page(from, PAGE_LEN)?;
                let row = |entry| scheduled(entry, "delayed run {T}", topic, "");
                let next = page
                    .next
                    .filter(|n| *n <= MAX_OFFSET)
                    .map(|n| List::Delayed(Some(n)));
                (page.items.iter().map(row).collect(), next)
            }
            List::Retries(from) => {
                let page = self.admin.retries(topic, consumer).page(from, PAGE_LEN)?;
                let row = |entry| scheduled(entry, "retries run {T} {C}", topic, consumer);
                let next = page
                    .next
                    .filter(|n| *n <= MAX_OFFSET)
                    .map(|n| List::Retries(Some(n)));
                (page.items.iter().map(row).collect(), next)
            }
        };
        Ok(Page { items, next })
    }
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
        note: String::new(),
        error: None,
        command: None,
    }
}

fn scheduled(entry: &ScheduledEntry, command: &str, topic: &str, consumer: &str) -> Row {
    let (id, partition) = (&entry.id, entry.message.partition());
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
        &format!("dead-letters replay {{T}} {{C}} {id}"),
        topic,
        consumer,
    );
    let replayed = letter.replayed.map_or("", |_| ", replayed");
    Row {
        at: letter.id.checked_timestamp(),
        message_type: text(letter.message_type().unwrap_or_default()),
        key: text(letter.key().unwrap_or_default()),
        body: text(letter.body().unwrap_or_default()),
        note: format!(
            "partition {}, retries {}{replayed}",
            letter.partition, letter.attempts
        ),
        error: Some(text(&letter.error)),
        command: letter.replayed.is_none().then(|| text(replay)),
        id,
    }
}
