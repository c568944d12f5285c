//! The times, names and handles of delayed messages, and the commands that schedule and cancel them.

use std::{
    fmt,
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::{
    context::PublishContext,
    encoder::{Encoder, protocol_error},
    marker::{Dedupe, check_reused_id, invalid_marker},
    record::Record,
};
use crate::{
    base::clock,
    config::{AclRole, TopicSettings},
    error::{Error, ErrorKind, Result},
    net::scripts::EvalMode,
    topic::delay::{
        CancelRequest, DelayQueueKeys, INITIAL_LOCK_TTL, SCHEDULE,
        item::{self, Destination},
    },
    wire::{
        Entry, StreamId, decimal, hash_of,
        resp::{self, Head, RawReply},
    },
};

/// When a delayed message is due, on the server clock. Times are rounded up to milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum DeliveryTime {
    /// After a delay of up to 10 years.
    After(Duration),
    /// At a timestamp. A time in the past is due immediately.
    ///
    /// A time more than a second ago is stored as one second ago, so that the message is not reported as late. Such messages
    /// are published in the order of their calls, and within one transaction in the order of their times.
    At(SystemTime),
}

/// Ten years. The schedule script enforces the same limit.
const MAX_DELAY: Duration = Duration::from_hours(87_660);

/// The script arguments for a [`DeliveryTime`].
#[derive(Clone, Copy, Debug)]
pub(super) struct EncodedTime {
    /// `after`, `at` or `cancel`.
    mode: &'static [u8],
    ms: u64,
}

impl EncodedTime {
    /// Marks a change of a transaction as a cancellation.
    pub(super) const CANCEL: Self = Self {
        mode: b"cancel",
        ms: 0,
    };

    pub(super) fn encode_args(self, out: &mut Vec<u8>) {
        resp::arg(out, self.mode);
        resp::arg_number(out, self.ms);
    }
}

impl DeliveryTime {
    /// Fails if the time is out of range.
    pub(super) fn encode(self) -> Result<EncodedTime> {
        let (mode, time) = match self {
            Self::After(delay) if delay > MAX_DELAY => return Err(delay_too_long()),
            Self::After(delay) => (&b"after"[..], delay),
            Self::At(time) => match time.duration_since(UNIX_EPOCH) {
                // Keep the value within the range that the script can check.
                Ok(time) if time > MAX_DELAY * 100 => return Err(delay_too_long()),
                Ok(time) => (&b"at"[..], time),
                Err(_) => {
                    let reason = "delivery time is before 1970";
                    return Err(Error::new(ErrorKind::Argument, "publish", reason));
                }
            },
        };

        Ok(EncodedTime {
            mode,
            ms: clock::ceil_ms(time),
        })
    }

    /// Like [`Self::encode`], but checks the limit on this host's clock, because a transaction must not fail on the server.
    pub(super) fn encode_locally(self) -> Result<EncodedTime> {
        self.encode_at(clock::wall())
    }

    fn encode_at(self, now: SystemTime) -> Result<EncodedTime> {
        match self {
            Self::At(time) if time > now + MAX_DELAY => Err(delay_too_long()),
            _ => self.encode(),
        }
    }
}

const MAX_NAME_BYTES: usize = 1024;

/// Fails unless a delayed message of `topic` can have this name.
pub(crate) fn check_name(topic: &str, settings: &TopicSettings, name: &str) -> Result<()> {
    if !settings.co_locate_partitions {
        return Err(Error::config(format!(
            "topic {topic:?} has co_locate_partitions false, so its partitions cannot share the names of delayed \
             messages; schedule without a name, or use a co-located topic"
        )));
    }

    let problem = match name.len() {
        _ if name.trim().is_empty() => "must not be empty or blank".to_owned(),
        n if n > MAX_NAME_BYTES => {
            format!("has {n} bytes, more than {MAX_NAME_BYTES}; use a hash of it")
        }
        _ if item::is_generated_id(name) => {
            "has the form of a generated ID; add a prefix".to_owned()
        }
        _ => return Ok(()),
    };
    let reason = format!("the name of a delayed message {problem}");
    Err(Error::new(ErrorKind::Argument, "publish", reason))
}

/// Like [`check_name`], for the topic of a publisher.
pub(super) fn check_name_in(context: &PublishContext, name: &str) -> Result<()> {
    let topic = &context.topic;
    check_name(&topic.name, &topic.settings, name).map_err(|e| context.add_context(e))
}

/// Fails if `record` has a dedupe ID, which would silently prevent a replacement.
pub(crate) fn check_named_record(record: &Record<'_>) -> Result<()> {
    if record.dedupe_marker().is_none() {
        return Ok(());
    }
    let reason = "a delayed message cannot have both a name and a dedupe id; remove one of them";
    Err(Error::new(ErrorKind::Argument, "publish", reason))
}

#[cold]
fn delay_too_long() -> Error {
    let reason = "delivery time is more than 10 years in the future";
    Error::new(ErrorKind::Argument, "publish", reason)
}

/// A handle to a message scheduled for later delivery. See
/// [`Publisher::schedule`](crate::Publisher::schedule).
///
/// Use it to [cancel](crate::Publisher::cancel) the message. To cancel from another process,
/// convert it to a string and parse it there.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ScheduledMessage {
    partition: u32,
    due_ms: u64,
    /// Together with `token`, forms the item ID.
    added_us: u64,
    token: u64,
    repeated: bool,
}

impl ScheduledMessage {
    /// Returns the due time, on the server clock.
    pub fn due(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.due_ms)
    }

    /// Returns the destination partition at the time of scheduling. If the topic grows, the message can move to another
    /// partition; see [`Publisher::schedule`](crate::Publisher::schedule).
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// Returns `true` if the dedupe ID was already used, so nothing was scheduled.
    ///
    /// The handle then refers to the original message, which may since have been published or
    /// cancelled. If a reply was lost, the same call may have scheduled it. Always `false` without a dedupe ID.
    pub fn repeated(&self) -> bool {
        self.repeated
    }

    /// Creates the handle of the `nth` message that an in-memory publisher schedules. A delay counts from `now`.
    #[cfg(feature = "testing")]
    pub(crate) fn in_memory(
        partition: u32,
        when: DeliveryTime,
        now: SystemTime,
        nth: u64,
    ) -> Result<Self> {
        let ms = when.encode_at(now)?.ms;
        let due_ms = match when {
            DeliveryTime::After(_) => clock::unix_ms(now).saturating_add(ms),
            DeliveryTime::At(_) => ms,
        };

        Ok(Self {
            partition,
            due_ms,
            added_us: nth,
            token: 0,
            repeated: false,
        })
    }

    pub(crate) fn into_repeated(self) -> Self {
        Self {
            repeated: true,
            ..self
        }
    }

    /// Parses the dedupe marker of a scheduled message.
    pub(super) fn parse_marker(found: &[u8], partition: u32) -> Option<Self> {
        Self::parse(found.strip_prefix(b"~")?, partition)
    }

    /// Parses the reply for a message without a name. Leaves [`repeated`](Self::repeated) unset.
    pub(super) fn from_reply(reply: ScriptReply<'_>, partition: u32) -> Result<Self> {
        if !reply.is_repeated {
            let unexpected =
                || protocol_error("publish", "unexpected reply from the schedule script");
            return Self::parse(reply.text, partition).ok_or_else(unexpected);
        }

        let from_published = |id: StreamId| Self {
            partition,
            due_ms: id.ms(),
            added_us: 0,
            token: 0,
            repeated: false,
        };
        Self::parse_marker(reply.text, partition)
            .or_else(|| StreamId::parse(reply.text).map(from_published))
            .ok_or_else(invalid_marker)
    }

    /// Parses `<due> <id>`.
    fn parse(text: &[u8], partition: u32) -> Option<Self> {
        let (due, id) = str::from_utf8(text).ok()?.split_once(' ')?;
        let (us, token) = id.split_once('-')?;
        Some(Self {
            partition,
            due_ms: decimal::parse(due.as_bytes())?,
            added_us: decimal::parse(us.as_bytes())?,
            token: parse_hex(token)?,
            repeated: false,
        })
    }

    /// Returns the item ID in the delay queue.
    pub(crate) fn id(&self) -> String {
        format!("{:016}-{:016x}", self.added_us, self.token)
    }
}

fn parse_hex(text: &str) -> Option<u64> {
    if text.len() != 16 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    u64::from_str_radix(text, 16).ok()
}

/// Formats the partition, the due time in Unix milliseconds and the item ID: `3 1764507600000 …`.
impl fmt::Display for ScheduledMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.partition, self.due_ms, self.id())
    }
}

/// Parses the [`Display`](fmt::Display) format, which omits [`repeated`](Self::repeated).
impl FromStr for ScheduledMessage {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let read = || {
            let (partition, rest) = text.split_once(' ')?;
            let partition = u32::try_from(decimal::parse(partition.as_bytes())?).ok()?;
            Self::parse(rest.as_bytes(), partition)
        };
        read().ok_or_else(|| {
            let reason =
                format!("invalid scheduled message {text:?}: expected `<partition> <due ms> <id>`");
            Error::new(ErrorKind::Argument, "read", reason)
        })
    }
}

pub(super) fn delay_queue_keys(encoder: &Encoder, partition: u32) -> DelayQueueKeys {
    DelayQueueKeys::new(&encoder.context().topic.keys, &encoder.hash_tag(partition))
}

/// Returns the destination of `record`, which is currently routed to `partition`.
pub(super) fn destination(encoder: &Encoder, record: &Record<'_>, partition: u32) -> Destination {
    let settings = &encoder.context().topic.settings;
    if !settings.co_locate_partitions {
        // Each partition has its own queue, whose script cannot reach the other slots.
        return Destination::Stream(0);
    }

    // The process that publishes the item may not have the custom partitioner.
    let is_routed_by_key = record.partition.is_none() && !record.key.is_empty();
    if is_routed_by_key && settings.custom_partitioner.is_none() {
        Destination::KeyHash(hash_of(&record.key))
    } else {
        Destination::Stream(partition)
    }
}

/// Replaces `out` with the delay queue item of `entry`.
pub(super) fn encode_item(out: &mut Vec<u8>, entry: &Entry<'_>, destination: Destination) {
    out.clear();
    item::write_header(out, destination, entry.pair_count());
    entry.each_pair(|name, value| {
        item::write_string(out, name);
        item::write_string(out, value);
    });
}

/// Encodes the arguments with which a script takes the scheduler's lock.
pub(super) fn encode_lock_args(encoder: &Encoder, out: &mut Vec<u8>) {
    resp::arg(out, encoder.context().scheduler_token.as_bytes());
    resp::arg_number(out, clock::ceil_ms(INITIAL_LOCK_TTL));
}

/// A message that a publisher schedules.
pub(super) struct NewItem<'a> {
    pub(super) partition: u32,
    pub(super) name: Option<&'a str>,
    pub(super) when: EncodedTime,
    /// See [`encode_item`].
    pub(super) bytes: &'a [u8],
}

impl NewItem<'_> {
    /// Encodes the schedule command.
    pub(super) fn encode(
        &self,
        encoder: &Encoder,
        out: &mut Vec<u8>,
        marker: Dedupe<'_>,
        mode: EvalMode,
    ) {
        SCHEDULE.begin(out, mode, 5, 7);
        delay_queue_keys(encoder, self.partition).encode(out);
        encoder.encode_marker_key(out, marker.id, self.partition);
        resp::arg(out, encoder.stream(self.partition));

        encode_lock_args(encoder, out);
        self.when.encode_args(out);
        resp::arg(out, self.name.unwrap_or_default().as_bytes());
        resp::arg(out, self.bytes);
        resp::arg_number(out, clock::ceil_ms(marker.ttl));
    }
}

pub(super) fn encode_cancel(
    encoder: &Encoder,
    out: &mut Vec<u8>,
    partition: u32,
    id: &str,
    marker: Dedupe<'_>,
    mode: EvalMode,
) {
    let keys = delay_queue_keys(encoder, partition);
    let marker_key = encoder.marker_key(marker.id, partition);
    let request = CancelRequest {
        queue: &keys.queue,
        items: &keys.items,
        id,
        score: None,
        marker: Some((&marker_key, marker.ttl)),
    };
    request.encode(out, mode);
}

/// The reply of the schedule or cancel script.
#[derive(Clone, Copy)]
pub(super) struct ScriptReply<'a> {
    text: &'a [u8],
    /// If set, the script has changed nothing, and `text` is the value of its marker.
    pub(super) is_repeated: bool,
}

impl<'a> ScriptReply<'a> {
    /// Also wakes the scheduler if the script took its lock.
    pub(super) fn parse(encoder: &Encoder, reply: RawReply<'a>) -> Result<Self> {
        let context = encoder.context();
        let mut text = reply.contents();
        match reply.head() {
            Head::Error(_) => {
                let e = Error::server("publish", text);
                return Err(context.target.advise_with(e, AclRole::Delay));
            }
            Head::Text(_) if text == b"far" => return Err(delay_too_long()),
            Head::Text(_) | Head::Scalar(_) => {}
            _ => {
                return Err(protocol_error(
                    "publish",
                    "unexpected reply from the script",
                ));
            }
        }

        check_reused_id(text)?;
        let marker = text.strip_prefix(b"=");
        if let Some(rest) = text.strip_suffix(b" !") {
            context.scheduler.wake();
            text = rest;
        }
        Ok(Self {
            text: marker.unwrap_or(text),
            is_repeated: marker.is_some(),
        })
    }
}

pub(super) fn parse_cancel_reply(reply: ScriptReply<'_>) -> Result<bool> {
    CancelRequest::parse_reply(reply.text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Outcome;

    #[test]
    fn delivery_time_is_bounded_and_rounded_up() {
        let ms = Duration::from_millis;
        let at = |d| DeliveryTime::At(UNIX_EPOCH + d);
        let day = Duration::from_hours(24);
        for (when, mode, expected) in [
            (DeliveryTime::After(Duration::ZERO), "after", 0),
            (DeliveryTime::After(Duration::from_nanos(1)), "after", 1),
            (DeliveryTime::After(MAX_DELAY), "after", 315_576_000_000),
            (at(Duration::ZERO), "at", 0),
            (at(Duration::from_micros(1001)), "at", 2),
            (at(30_000 * day), "at", 30_000 * 86_400_000),
        ] {
            let encoded = when.encode().unwrap();
            assert_eq!((encoded.mode, encoded.ms), (mode.as_bytes(), expected));
        }

        for (when, named) in [
            (DeliveryTime::After(MAX_DELAY + ms(1)), "10 years"),
            (DeliveryTime::After(Duration::MAX), "10 years"),
            (DeliveryTime::At(UNIX_EPOCH - ms(1)), "1970"),
            (at(Duration::from_secs(1 << 50)), "10 years"),
        ] {
            let e = when.encode().unwrap_err();
            assert_eq!(
                (e.kind(), e.outcome()),
                (ErrorKind::Argument, Outcome::NotApplied)
            );
            assert!(e.to_string().contains(named), "{e}");
        }
    }

    #[test]
    fn scheduled_message_round_trips_through_string() {
        let delayed = ScheduledMessage {
            partition: 3,
            due_ms: 1_764_507_600_123,
            added_us: 1_764_507_500_000_123,
            token: 0xab,
            repeated: false,
        };
        let text = "3 1764507600123 1764507500000123-00000000000000ab";
        assert_eq!(delayed.to_string(), text);
        assert_eq!(text.parse::<ScheduledMessage>().unwrap(), delayed);

        let due = UNIX_EPOCH + Duration::from_millis(1_764_507_600_123);
        assert_eq!((delayed.due(), delayed.partition()), (due, 3));
        let marker = format!("~{}", &text[2..]);
        let found = ScheduledMessage::parse_marker(marker.as_bytes(), 3).unwrap();
        assert_eq!(found, delayed);

        for bad in [
            "",
            "3",
            "3 1",
            "3 1 1",
            "3 1 1-ab",
            "x 1 1-00000000000000ab",
            "3 +1 1-00000000000000ab",
            "3 1 1-+0000000000000ab",
            "4294967296 1 1-00000000000000ab",
        ] {
            assert_eq!(
                bad.parse::<ScheduledMessage>().unwrap_err().kind(),
                ErrorKind::Argument
            );
        }
    }
}
