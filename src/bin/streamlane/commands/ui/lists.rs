//! Reads one page of a list, or one step of a search.

use std::{cmp::Reverse, collections::BinaryHeap, time::Duration};

use streamlane::{
    StreamId,
    admin::{Admin, entries::StoredEntry, scheduled::ScheduledEntry},
};

use super::{
    keys,
    latest::{self, Current, Rest},
    route::{List, MAX_OFFSET, Order, RetryCursor, Scope},
    rows::Row,
};
use crate::clock;

pub(super) const PAGE_LEN: usize = 20;
/// The number of messages or dead letters after which a step of a search ends.
const MAX_SEARCHED: usize = 10_000;
/// Ends a step early if the messages are large or the link is slow, because other viewers wait for it.
const MAX_STEP_TIME: Duration = Duration::from_secs(1);
/// Limits one read of all partitions together, because the order is known only after each of them was read.
const MAX_ROUND_BYTES: usize = 8 << 20;

#[derive(Default)]
pub(super) struct Page {
    pub(super) items: Vec<Row>,
    pub(super) next: Option<List>,
    /// The number of items that a search has compared. The next step does not count them again.
    pub(super) searched: u64,
    /// Whether a search has found an item by its ID.
    pub(super) has_id_match: bool,
    /// The state of the key of a search, if the topic has `keep_latest`.
    pub(super) current: Option<Current>,
    /// Whether the list has more items, but no next page.
    pub(super) is_cut_off: bool,
}

/// Reads the items with the key or ID `find`, or all items if it is empty. Returns `None` if the partition does not exist.
pub(super) fn read(
    admin: &Admin,
    scope: &Scope,
    list: List,
    find: &str,
) -> streamlane::Result<Option<Page>> {
    let (topic, _) = scope.names();
    Ok(Some(match list {
        List::Messages(only, from) => return read_messages(admin, topic, only, from, find),
        List::Latest(from) => read_latest(admin, topic, from.unwrap_or(0), find)?,
        List::DeadLetters(order, from) => read_dead_letters(admin, scope, order, from, find)?,
        List::Retries(from) => read_retries(admin, scope, from)?,
        List::Delayed(from) => {
            let page = admin.delayed(topic).page(from, PAGE_LEN)?;
            let next = page.next.filter(|n| *n <= MAX_OFFSET);
            scheduled_page(&page.items, scope, next.map(|n| List::Delayed(Some(n))))
        }
    }))
}

fn read_retries(
    admin: &Admin,
    scope: &Scope,
    from: Option<RetryCursor>,
) -> streamlane::Result<Page> {
    let (topic, consumer) = scope.names();
    let retries = admin.retries(topic, consumer);
    let (mut items, offset) = match from.unwrap_or(RetryCursor::Due(StreamId::MIN)) {
        RetryCursor::Scheduled(offset) => (Vec::new(), offset),
        RetryCursor::Due(id) => {
            let due = retries.due_page(Some(id), PAGE_LEN)?;
            if let Some(id) = due.next {
                let next = List::Retries(Some(RetryCursor::Due(id)));
                return Ok(scheduled_page(&due.items, scope, Some(next)));
            }
            (due.items, 0)
        }
    };

    // A page that is already full gets one more row.
    let scheduled = retries.page(Some(offset), PAGE_LEN - items.len())?;
    items.extend(scheduled.items);
    let next = scheduled.next.filter(|n| *n <= MAX_OFFSET);
    let next = next.map(|n| List::Retries(Some(RetryCursor::Scheduled(n))));
    Ok(scheduled_page(&items, scope, next))
}

fn scheduled_page(entries: &[ScheduledEntry], scope: &Scope, next: Option<List>) -> Page {
    Page {
        items: entries.iter().map(|e| Row::scheduled(e, scope)).collect(),
        next,
        ..Page::default()
    }
}

fn read_latest(admin: &Admin, topic: &str, from: u64, find: &str) -> streamlane::Result<Page> {
    if !find.is_empty() {
        return Ok(Page {
            current: Some(Current::read(admin, topic, find)?),
            ..Page::default()
        });
    }

    let end = from + PAGE_LEN as u64;
    let (items, rest) = latest::read(admin, topic, from..end)?;
    Ok(Page {
        items,
        next: (rest == Rest::NextPage).then_some(List::Latest(Some(end))),
        is_cut_off: rest == Rest::CutOff,
        ..Page::default()
    })
}

fn read_dead_letters(
    admin: &Admin,
    scope: &Scope,
    order: Order,
    from: Option<StreamId>,
    find: &str,
) -> streamlane::Result<Page> {
    let (topic, consumer) = scope.names();
    let query = admin.dead_letters(topic, consumer);

    // The key filter of the query would read without a limit.
    let limit = if find.is_empty() {
        PAGE_LEN
    } else {
        MAX_SEARCHED
    };
    let letters = match order {
        Order::NewestFirst => query.page_newest_first(from, limit)?,
        Order::OldestFirst => query.page(from, limit)?,
    };

    let id = find.trim().parse().ok();
    let keys = keys::parse(find);
    let mut page = Page::default();
    let mut next = letters.next;
    for letter in &letters.items {
        let has_id =
            id.is_some_and(|id| [letter.id, letter.first_id, letter.last_id].contains(&id));
        if find.is_empty() || has_id || keys.iter().any(|key| letter.key() == Some(key)) {
            if page.items.len() == PAGE_LEN {
                next = Some(letter.id);
                break;
            }
            page.items.push(Row::dead_letter(letter, scope, &query));
        }
        page.searched += 1;
    }

    page.next = next.map(|id| List::DeadLetters(order, Some(id)));
    Ok(page)
}

/// Merges the partitions backwards from one ID, by always reading the partition with the highest unread ID.
///
/// The next page starts at an ID, so a page includes the messages of other partitions that share its last ID.
fn read_messages(
    admin: &Admin,
    topic: &str,
    only: Option<u32>,
    from: Option<StreamId>,
    find: &str,
) -> streamlane::Result<Option<Page>> {
    let ends_ns = clock::now_ns() + MAX_STEP_TIME.as_nanos() as u64;
    let description = admin.describe(topic)?;
    let (partitions, latest) = description.map_or_default(|d| (d.partitions, d.latest));
    if !partitions.is_empty() && only.is_some_and(|only| only as usize >= partitions.len()) {
        return Ok(None);
    }

    let id = find.trim().parse().ok().filter(|_| from.is_none());
    let keys = keys::parse(find);

    let mut items = Vec::new();
    let mut unread = BinaryHeap::new();
    for p in &partitions {
        let is_selected = only.is_none_or(|only| only == p.partition);
        let Some(last) = p.last.filter(|_| is_selected) else {
            continue;
        };

        unread.push((last.min(from.unwrap_or(last)), p.partition));
        if let Some(id) = id.filter(|id| p.first <= Some(*id) && *id <= last) {
            let entries = admin.entries(topic, p.partition).since(id).until(id);
            items.extend(entries.page(None, 1)?.items.iter().map(Row::message));
        }
    }

    let has_id_match = !items.is_empty();
    let mut current = None;
    if latest.is_some() && !find.is_empty() && from.is_none() {
        let state = Current::read(admin, topic, find)?;
        current = Some(state).filter(|state| !has_id_match || !matches!(state, Current::Unknown));
    }

    let readable = unread.len().max(1);
    let max_limit = if find.is_empty() {
        PAGE_LEN
    } else {
        PAGE_LEN.max(MAX_SEARCHED / readable)
    };
    let mut limit = max_limit;

    // Messages at or below the highest unread ID are not complete, because another partition can have newer ones.
    let mut incomplete = BinaryHeap::new();
    let mut complete = Vec::new();
    let mut matches: Vec<(StreamId, Row)> = Vec::new();
    let mut next = None;
    while let Some((end, partition)) = unread.pop() {
        let entries = admin.entries(topic, partition).newest_first();
        let chunk = entries.page(Some(end), limit)?;
        let fields = chunk.items.iter().flat_map(StoredEntry::fields);
        let bytes: usize = fields.map(|(name, value)| name.len() + value.len()).sum();
        let fitting = (MAX_ROUND_BYTES / readable * chunk.items.len()).checked_div(bytes);
        limit = fitting.map_or(limit, |count| count.clamp(1, max_limit));

        let is_match = |entry: &&StoredEntry| {
            find.is_empty() || keys.iter().any(|key| entry.key().as_bytes() == key)
        };
        let mut found = chunk.items.iter().filter(is_match);
        matches.extend(
            found
                .by_ref()
                .take(PAGE_LEN)
                .map(|e| (e.id(), Row::message(e))),
        );

        let rest = found.next().map(StoredEntry::id).or(chunk.next);
        unread.extend(rest.map(|id| (id, partition)));
        let ids = chunk.items.iter().map(StoredEntry::id);
        incomplete.extend(ids.filter(|id| Some(*id) > rest));

        next = unread.peek().map(|(id, _)| *id);
        while incomplete.peek().copied() > next {
            complete.extend(incomplete.pop());
        }

        let is_full = matches.iter().filter(|(id, _)| Some(*id) > next).count() >= PAGE_LEN;
        let is_late = !complete.is_empty() && clock::now_ns() > ends_ns;
        if is_full || is_late || complete.len() >= MAX_SEARCHED {
            break;
        }
    }

    matches.sort_by_key(|(id, _)| Reverse(*id));
    if let Some((last, _)) = matches.get(PAGE_LEN - 1) {
        next = next.max(matches.iter().map(|(id, _)| *id).find(|id| id < last));
    }
    matches.retain(|(id, _)| Some(*id) > next);
    items.extend(matches.into_iter().map(|(_, row)| row));

    Ok(Some(Page {
        items,
        next: next.map(|id| List::Messages(only, Some(id))),
        searched: complete.iter().filter(|id| Some(**id) > next).count() as u64,
        has_id_match,
        current,
        is_cut_off: false,
    }))
}
