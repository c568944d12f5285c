//! Reads a consumer's retry stream, which holds the retries that have left the schedule, and replayed dead letters.

use super::{MAX_PAGE_LEN, Schedule, ScheduledEntry};
use crate::{
    admin::{
        Page,
        client::{AdminClient, StoredLayout},
        paging::{MAX_PAGE_BYTES, fields_size, next_count},
    },
    error::Result,
    net::commands::{self, StreamEntry},
    wire::StreamId,
};

impl Schedule {
    /// Returns up to `limit` retries that have left the schedule and are not yet processed, oldest first. They include
    /// replayed dead letters, also those of an ordered consumer. The page is empty for delayed messages.
    ///
    /// `from` is the previous page's `next`, or `None` for the first page. `limit` is clamped to `1..=1000`, and a page
    /// ends early after 16 MiB.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn due_page(&self, from: Option<StreamId>, limit: usize) -> Result<Page<ScheduledEntry>> {
        let mut page = Page {
            items: Vec::new(),
            next: None,
        };
        if !self.has_retries() {
            return Ok(page);
        }

        self.run("list due retries", |client, layout, _| {
            let stream = client.keys.retries(client.topic, self.operation.consumer());
            let limit = limit.clamp(1, MAX_PAGE_LEN);
            let (mut from, mut count, mut bytes) = (from.unwrap_or(StreamId::MIN), 1, 0);
            loop {
                let entries = client.run(&commands::xrange(&stream, from, StreamId::MAX, count))?;
                let is_last = entries.len() < count;
                let reply_bytes = entries.iter().map(|(_, fields)| fields_size(fields)).sum();
                for entry in entries {
                    if page.items.len() == limit || bytes >= MAX_PAGE_BYTES {
                        page.next = Some(entry.0);
                        return Ok(page);
                    }

                    from = entry.0.next();
                    let entry = self.decode_due(client, layout, entry)?;
                    bytes += entry.message.size();
                    page.items.push(entry);
                }
                if is_last {
                    return Ok(page);
                }

                // One more entry shows whether there is a next page.
                count = next_count(reply_bytes, count).min(limit + 1 - page.items.len());
            }
        })
    }

    /// Returns the entry of the retry stream with this ID. No ID in a schedule has the form of a stream ID.
    pub(super) fn find_due(
        &self,
        client: &mut AdminClient<'_>,
        layout: &StoredLayout,
        id: &str,
    ) -> Result<Option<ScheduledEntry>> {
        let Some(id) = StreamId::parse(id.as_bytes()).filter(|_| self.has_retries()) else {
            return Ok(None);
        };

        let stream = client.keys.retries(client.topic, self.operation.consumer());
        let entry = client.run(&commands::xrange(stream, id, id, 1))?.pop();
        entry
            .map(|entry| self.decode_due(client, layout, entry))
            .transpose()
    }

    fn decode_due(
        &self,
        client: &mut AdminClient<'_>,
        layout: &StoredLayout,
        (id, fields): StreamEntry,
    ) -> Result<ScheduledEntry> {
        let entry = self.decode(client, layout, &id.to_string(), id.timestamp(), 0, fields)?;
        Ok(ScheduledEntry {
            is_scheduled: false,
            ..entry
        })
    }
}
