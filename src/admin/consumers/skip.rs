//! Asks the instances of a consumer to dead-letter one message.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    admin::{Admin, client::AdminClient, consumer_state::ConsumerLoader, operation::Operation},
    base::{Deadline, log},
    error::{Error, ErrorKind, Result},
    net::{Interrupt, commands, scripts::write_despite_oom},
    topic::{MessageRef, delay::item},
    wire::{FieldMap, StreamId},
};

/// An instance reads the requests once a second, so it has seen a new one after a round.
const ROUND: Duration = Duration::from_millis(1250);
const ROUNDS: u32 = 4;
/// Far below `ROUND`, so that the call returns soon after an instance has removed the request.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Entries of the retry stream per request. They include their bodies.
const PAGE_LEN: usize = 32;
/// Each search of the retries reads only those that are new, so few are needed to catch up with a running queue.
const MAX_SEARCHES: u32 = 8;

impl Admin {
    /// Returns a builder that moves one unprocessed message of a consumer to its dead letters.
    ///
    /// `id` is the [message's ID](crate::Message::id), which a replay or retry keeps.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let skip = streams.admin().skip("orders", "billing", 3, "1726000000005-0".parse()?);
    /// println!("{:?}", skip.apply()?);
    /// # Ok(()) }
    /// ```
    pub fn skip(
        &self,
        topic: impl Into<String>,
        consumer: impl Into<String>,
        partition: u32,
        id: StreamId,
    ) -> Skip {
        let operation = Operation::new(self, topic).with_consumer(consumer);
        Skip {
            operation: operation.per_round_trip(),
            request: MessageRef { partition, id },
        }
    }
}

/// A builder that dead-letters one message, created by [`Admin::skip`].
///
/// The request is stored in Redis. The instance that has the message stores the dead letter instead of calling the
/// handler again, so no other message is discarded or repeated. A running handler call is not interrupted, and
/// instances of other libraries ignore the request.
///
/// The instance reads the message even if it exceeds `max_message_bytes`, so that the dead letter is complete.
///
/// A request for a stopped consumer remains if a reset moves past its message, and applies if the message is read
/// later.
#[derive(Clone, Debug)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct Skip {
    operation: Operation,
    request: MessageRef,
}

/// The state of the message of a [`Skip`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum SkipState {
    /// The message is unprocessed. After [`Skip::apply`], it is dead-lettered when the consumer next reaches it,
    /// unless a running call processes it.
    ///
    /// This is also the result if a queue's retries change too fast to show that the message has passed.
    Waiting,
    /// The message is now a dead letter.
    DeadLettered,
    /// The consumer has already processed or dead-lettered the message. Nothing was changed.
    Passed,
}

/// Where an unprocessed message is.
enum Location {
    /// In its partition or in the retry stream.
    Stream,
    /// In the scheduled retries, under this ID.
    Schedule(String),
    /// Possibly among the retries, which moved during each search.
    Unknown,
}

impl Skip {
    /// Reports whether the message is waiting or has passed, without changing anything.
    ///
    /// May read all the consumer's retries. The [timeout](Admin::with_timeout) applies to each round trip.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::NotFound`] if the topic, consumer, partition or message does not exist. Also fails if Redis
    /// is unreachable or returns an error.
    pub fn preview(&self) -> Result<SkipState> {
        let location = self.operation.run("preview a skip", |c| self.locate(c))?;
        Ok(location.map_or(SkipState::Passed, |_| SkipState::Waiting))
    }

    /// Stores the request, unless the message has passed, and waits about 5 s for the consumer to apply it.
    ///
    /// # Errors
    ///
    /// Same as [`preview`](Self::preview). Safe to retry.
    pub fn apply(&self) -> Result<SkipState> {
        let operation = &self.operation;
        let field = self.request.skip_field();
        operation.run("skip a message", |client| {
            let keys = client.keys;
            let topic = client.topic;
            let consumer = operation.consumer();
            let key = keys.pauses(topic, consumer);
            let withdraw = commands::hdel(&key, &field).map(|()| SkipState::Passed);
            if self.locate(client)?.is_none() {
                return client.run(&withdraw);
            }

            let last_letter = client.run(&commands::last_id(keys.dead_letters(topic, consumer)))?;
            let write = commands::hset(&key, (&field, 1));
            let timeout = client.timeout();
            write_despite_oom(
                client.connection,
                key.as_bytes(),
                &[write.into_cmd()],
                timeout,
            )?;

            let MessageRef { partition, id } = self.request;
            log::warn!(
                "skip requested (event=admin_change {operation} partition={partition} id={id})"
            );

            for _ in 0..ROUNDS {
                let round = Deadline::after(ROUND);
                let mut is_stored = true;
                while is_stored && !round.remaining().is_zero() {
                    Interrupt::default().pause(POLL_INTERVAL);
                    is_stored = client.run(&self.request.has_skip_request(&key))?;
                }

                let location = if is_stored {
                    self.locate(client)?
                } else {
                    None
                };
                match location {
                    Some(Location::Stream) => {}
                    Some(Location::Unknown) => break, // Another search would take as long.
                    Some(Location::Schedule(item)) => {
                        let queue = keys.retry_queue(topic, consumer);
                        client.run(&commands::zadd_lower(queue, 0, &item))?;
                    }
                    None => {
                        // A running call can succeed before the request applies.
                        let state = self.final_state(last_letter)?;
                        client.run(&withdraw)?;
                        return Ok(state);
                    }
                }
            }

            Ok(SkipState::Waiting)
        })
    }

    /// Searches the dead letters after `last_letter` for a message that is no longer waiting.
    fn final_state(&self, last_letter: Option<StreamId>) -> Result<SkipState> {
        let operation = &self.operation;
        let MessageRef { partition, id } = self.request;
        let letters = operation
            .admin
            .dead_letters(&operation.topic, operation.consumer());
        let letters = letters.partition(partition).until_now()?;

        let mut from = Some(last_letter.map_or(StreamId::MIN, StreamId::next));
        while from.is_some() {
            let page = letters.page(from, usize::MAX)?;
            if page.items.iter().any(|letter| letter.first_id == id) {
                return Ok(SkipState::DeadLettered);
            }
            from = page.next;
        }
        Ok(SkipState::Passed)
    }

    /// Returns `None` if the message has passed. Searches in the order in which a failing message moves.
    fn locate(&self, client: &mut AdminClient<'_>) -> Result<Option<Location>> {
        let topic = client.topic;
        let consumer = self.operation.consumer();
        let MessageRef { partition, id } = self.request;
        let layout = client.layout()?;
        client.select(layout.partitions, Some(partition))?;
        self.operation.require_registered(client)?;
        let streams = &layout.streams[partition as usize..][..1];
        let state = ConsumerLoader::new(client, partition, streams)?.load(client, consumer)?;
        let stream = &streams[0];

        let info = client.stream_info(&streams[0])?;
        let position = state.partitions[0].position;
        let is_unread = position.is_none_or(|p| p < id || !info.is_valid_position(p));
        if is_unread && !client.processed(consumer, partition)?.contains(id) {
            // A lane can still hold a message that was trimmed.
            let was_trimmed = id <= info.last && info.first.is_none_or(|first| id < first);
            if was_trimmed || client.has_entry_between(stream, id.before(), id.next())? {
                return Ok(Some(Location::Stream));
            }
            let message = format!("no such message (topic={topic} partition={partition} id={id})");
            return Err(Error::new(ErrorKind::NotFound, "skip", message));
        }

        let pending = commands::xpending(stream, consumer, id..=id, 1, None).allow_missing();
        if state.mode.is_group() && !client.run(&pending)?.is_empty() {
            return Ok(Some(Location::Stream));
        }

        self.locate_retry(client)
    }

    /// Searches the retry stream and the scheduled retries for a copy of the message.
    ///
    /// A failing job moves between the two, and gets a new ID each time. It has passed only if all the retries that
    /// existed at one time were read.
    fn locate_retry(&self, client: &mut AdminClient<'_>) -> Result<Option<Location>> {
        let keys = client.keys;
        let topic = client.topic;
        let consumer = self.operation.consumer();
        let MessageRef { partition, id } = self.request;

        let origin = [
            ("!partition", partition.to_string()),
            ("!first", id.to_string()),
        ];
        let is_copy = move |fields: &[(Vec<u8>, Vec<u8>)]| {
            let get = |name: &str| FieldMap::find(None, fields, name.as_bytes());
            origin
                .iter()
                .all(|(name, value)| get(name) == Some(value.as_bytes()))
        };

        let items = keys.retry_items(topic, consumer);
        let retries = keys.retries(topic, consumer);
        let mut searched = BTreeSet::new();
        let mut from = StreamId::MIN;
        for _ in 0..MAX_SEARCHES {
            let last = client.run(&commands::last_id(&retries))?;
            while let Some(last) = last.filter(|last| from <= *last) {
                let page = client.run(&commands::xrange(&retries, from, last, PAGE_LEN))?;
                if page.iter().any(|(_, fields)| is_copy(fields)) {
                    return Ok(Some(Location::Stream));
                }
                from = page.last().map_or(last, |(id, _)| *id).next();
            }

            // A pipeline is rarely interrupted. The counts show if a retry entered the stream between the two reads.
            let (added_before, newest, mut ids, added_after) = client.pipeline((
                commands::entries_added(&retries),
                commands::xrange(&retries, from, StreamId::MAX, PAGE_LEN),
                commands::hkeys(&items),
                commands::entries_added(&retries),
            ))?;
            if newest.iter().any(|(_, fields)| is_copy(fields)) {
                return Ok(Some(Location::Stream));
            }

            let mut is_complete = added_before == added_after && newest.len() < PAGE_LEN;
            ids.retain(|id| !searched.contains(id));
            for ids in ids.chunks(PAGE_LEN) {
                let page = client.run(&commands::hmget(&items, ids))?;
                is_complete &= page.iter().all(Option::is_some);

                let mut page = page.iter().map(|bytes| item::parse(bytes.as_ref()?));
                let found = page.position(|item| item.is_some_and(|(_, fields)| is_copy(&fields)));
                if let Some(index) = found {
                    let id = String::from_utf8_lossy(&ids[index]);
                    return Ok(Some(Location::Schedule(id.into())));
                }
            }

            if is_complete {
                return Ok(None);
            }
            searched.extend(ids);
        }

        Ok(Some(Location::Unknown))
    }
}
