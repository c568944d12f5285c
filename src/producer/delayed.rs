//! Scheduling and cancelling delayed messages.

use std::{
    fmt,
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::{
    dedupe::Dedupe,
    encoder::Encoder,
    message::{Publish, PublishBuilder},
};
use crate::{
    delay::{DelayQueueKeys, LEASE_TTL, item},
    error::{Error, ErrorKind, Outcome, Result},
    metrics::PublishCounter,
    resp,
    resp::Head,
    runtime::clock,
    scripts::{CANCEL_SCHEDULED, EvalMode, SCHEDULE},
    wire::{Entry, StreamId},
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DeliveryTime {
    /// Measured on the server clock.
    After(Duration),
    At(SystemTime),
}

/// Ten years. The schedule script enforces the same limit.
const MAX_DELAY: Duration = Duration::from_hours(87_660);

impl DeliveryTime {
    /// Returns the script arguments: `after` or `at`, and milliseconds.
    pub(crate) fn encode(self) -> Result<(&'static [u8], u64)> {
        let (mode, time) = match self {
            Self::After(delay) if delay > MAX_DELAY => return Err(delay_too_long()),
            Self::After(delay) => (&b"after"[..], delay),
            Self::At(moment) => match moment.duration_since(UNIX_EPOCH) {
                // Keep the value within the range that the script can check.
                Ok(time) if time > MAX_DELAY * 100 => return Err(delay_too_long()),
                Ok(time) => (&b"at"[..], time),
                Err(_) => {
                    let why = "delivery time is before 1970";
                    return Err(Error::new(ErrorKind::Argument, "publish", why));
                }
            },
        };
        Ok((mode, clock::ceil_ms(time)))
    }
}

#[cold]
fn delay_too_long() -> Error {
    let why = "delivery time is more than 10 years in the future";
    Error::new(ErrorKind::Argument, "publish", why)
}

/// A handle to a message scheduled for later delivery. See [`PublishBuilder::deliver_after`].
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

    /// Returns the destination partition.
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// Returns `true` if the dedupe ID was already used, so nothing was scheduled.
    ///
    /// The handle then refers to the original message, which may since have been published or
    /// cancelled. Always `false` without a dedupe ID.
    pub fn repeated(&self) -> bool {
        self.repeated
    }

    /// Parses the dedupe marker of a scheduled message.
    pub(crate) fn parse_marker(found: &[u8], partition: u32) -> Option<Self> {
        let delayed = Self::parse(found.strip_prefix(b"~")?, partition)?;
        Some(Self {
            repeated: true,
            ..delayed
        })
    }

    /// Parses `<due> <id>`.
    fn parse(text: &[u8], partition: u32) -> Option<Self> {
        let (due, id) = str::from_utf8(text).ok()?.split_once(' ')?;
        let (us, token) = id.split_once('-')?;
        Some(Self {
            partition,
            due_ms: number(due)?,
            added_us: number(us)?,
            token: hexadecimal(token)?,
            repeated: false,
        })
    }

    /// Returns the item ID in the delay queue.
    pub(crate) fn id(&self) -> String {
        format!("{:016}-{:016x}", self.added_us, self.token)
    }
}

fn number(text: &str) -> Option<u64> {
    let digits = text.bytes().all(|b| b.is_ascii_digit());
    text.parse().ok().filter(|_| digits)
}

fn hexadecimal(text: &str) -> Option<u64> {
    let digits = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
    u64::from_str_radix(text, 16).ok().filter(|_| digits)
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
            let partition = u32::try_from(number(partition)?).ok()?;
            Self::parse(rest.as_bytes(), partition)
        };
        read().ok_or_else(|| {
            let why =
                format!("invalid scheduled message {text:?}: expected `<partition> <due ms> <id>`");
            Error::new(ErrorKind::Argument, "read", why)
        })
    }
}

/// A builder for a delayed message. See [`PublishBuilder::deliver_after`].
#[derive(Debug)]
#[must_use = "nothing is sent before `publish` is called"]
pub struct DelayBuilder<'a, P> {
    draft: PublishBuilder<'a, P>,
    when: DeliveryTime,
}

impl<'a, P> DelayBuilder<'a, P> {
    pub(crate) fn new(draft: PublishBuilder<'a, P>, when: DeliveryTime) -> Self {
        Self { draft, when }
    }
}

#[expect(
    private_bounds,
    reason = "only this crate's publishers implement the bound"
)]
impl<P: Publish> DelayBuilder<'_, P> {
    /// Stores the message in Redis for delivery when it is due.
    ///
    /// Blocks for one round trip, or two if the script is not cached. Requires permission to run
    /// scripts.
    ///
    /// A running process must publish the message when it is due. That process needs ACL
    /// permissions for scripts, `XADD`, `EXISTS`, `TIME`, `GET`, `SET`, `PEXPIRE`, `DEL`, `HGET`,
    /// `HDEL`, `ZADD`, `ZREM`, `ZRANGE` and `ZRANGEBYSCORE` on `re:dl:*`, `re:di:*` and the topic's
    /// keys. This process logs a warning if it lacks any of them.
    ///
    /// # Errors
    ///
    /// Fails like [`Publisher::publish`](crate::Publisher::publish), or if the time is before 1970
    /// or more than 10 years ahead. After an unknown outcome the message may be scheduled. Set a
    /// [dedupe ID](PublishBuilder::dedupe) to make retries safe.
    pub fn publish(self) -> Result<ScheduledMessage> {
        let Self { draft, when } = self;
        draft.publisher.delay(&draft.message, when)
    }
}

#[derive(Clone, Copy)]
pub(crate) struct ScheduleRequest<'a> {
    pub(crate) entry: &'a Entry<'a>,
    pub(crate) dedupe: Option<Dedupe<'a>>,
    pub(crate) partition: u32,
    /// The result of [`DeliveryTime::encode`].
    pub(crate) when: (&'static [u8], u64),
}

impl Encoder {
    fn delay_queue_keys(&self, partition: u32) -> DelayQueueKeys {
        DelayQueueKeys::new(&self.config().keys, &self.hash_tag(partition))
    }

    /// Returns the partition's index among its delay queue's target streams.
    fn target(&self, partition: u32) -> u32 {
        if self.config().settings.co_locate_partitions {
            partition
        } else {
            0
        }
    }

    /// Encodes the schedule command into `out`, using the second buffer as scratch space.
    pub(crate) fn encode_schedule(
        &self,
        out: &mut Vec<u8>,
        scratch: &mut Vec<u8>,
        request: ScheduleRequest<'_>,
        form: EvalMode,
    ) {
        let ScheduleRequest {
            entry,
            dedupe,
            partition,
            when: (mode, ms),
        } = request;
        // Only older releases read this; the mover applies the limits in effect on delivery.
        let trimmed = item::ItemTrim {
            mode: self.limits.trim,
            max_len: self.limits.max_len,
        };
        scratch.clear();
        item::write_header(scratch, self.target(partition), trimmed, entry.pair_count());
        entry.each_pair(|name, value| {
            item::write_string(scratch, name);
            item::write_string(scratch, value);
        });
        let more = usize::from(dedupe.is_some());
        let keys = self.delay_queue_keys(partition);
        SCHEDULE.begin(out, form, 3 + more, 5 + more);
        resp::arg(out, keys.queue.as_bytes());
        resp::arg(out, keys.items.as_bytes());
        resp::arg(out, keys.lease.as_bytes());
        if let Some(dedupe) = dedupe {
            resp::arg_joined(out, self.marker_prefix(partition), dedupe.id);
        }
        resp::arg(out, mode);
        resp::arg_number(out, ms);
        resp::arg(out, scratch);
        resp::arg(out, self.config().scheduler.token().as_bytes());
        resp::arg_number(out, clock::ceil_ms(LEASE_TTL));
        if let Some(dedupe) = dedupe {
            resp::arg_number(out, clock::ceil_ms(dedupe.ttl));
        }
    }

    /// Parses the reply to [`encode_schedule`](Self::encode_schedule), counts the message, and wakes the
    /// scheduler if it took the lease.
    pub(crate) fn parse_schedule_reply(
        &self,
        head: Head,
        text: &[u8],
        partition: u32,
    ) -> Result<ScheduledMessage> {
        let config = self.config();
        if let Head::Error(_) = head {
            let prefix = config.keys.prefix();
            let keys = ["dl:", "di:", "once:"].map(|family| format!("{prefix}{family}"));
            let e = Error::server("publish", text);
            let e = SCHEDULE.with_acl_hint(e, &keys.each_ref().map(|k| &**k));
            return Err(self.add_context(e, partition));
        }
        if text == b"far" {
            return Err(self.add_context(delay_too_long(), partition));
        }
        if let Some(found) = text.strip_prefix(b"=") {
            let from_published = |id: StreamId| ScheduledMessage {
                partition,
                due_ms: id.ms(),
                added_us: 0,
                token: 0,
                repeated: true,
            };
            let found = ScheduledMessage::parse_marker(found, partition)
                .or_else(|| StreamId::parse(found).map(from_published));
            self.count_repeated();
            return found.ok_or_else(|| {
                let why =
                    "the dedupe marker has an invalid value; delete it or use another dedupe id";
                let e = Error::config(why).with_outcome(Outcome::NotApplied);
                self.add_context(e, partition)
            });
        }
        let (text, first) = match text.strip_suffix(b" !") {
            Some(text) => (text, true),
            None => (text, false),
        };
        let Some(delayed) = ScheduledMessage::parse(text, partition) else {
            let why = "unexpected reply from the schedule script";
            let e = Error::new(ErrorKind::Protocol, "publish", why);
            return Err(self.add_context(e.with_outcome(Outcome::Unknown), partition));
        };
        config.counts.add(PublishCounter::Scheduled, 1);
        if first {
            config.scheduler.wake();
        }
        Ok(delayed)
    }

    pub(crate) fn encode_cancel(
        &self,
        out: &mut Vec<u8>,
        delayed: &ScheduledMessage,
        form: EvalMode,
    ) {
        let keys = self.delay_queue_keys(delayed.partition);
        CANCEL_SCHEDULED.begin(out, form, 2, 1);
        resp::arg(out, keys.queue.as_bytes());
        resp::arg(out, keys.items.as_bytes());
        resp::arg(out, delayed.id().as_bytes());
    }

    pub(crate) fn parse_cancel_reply(
        &self,
        head: Head,
        text: &[u8],
        partition: u32,
    ) -> Result<bool> {
        match (head, text) {
            (Head::Scalar(_), b"0") => Ok(false),
            (Head::Scalar(_), b"1") => Ok(true),
            (Head::Error(_), _) => {
                let prefix = self.config().keys.prefix();
                let keys = ["dl:", "di:"].map(|family| format!("{prefix}{family}"));
                let e = Error::server("cancel", text);
                Err(CANCEL_SCHEDULED.with_acl_hint(e, &keys.each_ref().map(|k| &**k)))
            }
            _ => {
                let why = "unexpected reply from the cancel script";
                let e = Error::new(ErrorKind::Protocol, "cancel", why);
                Err(e.with_outcome(Outcome::Unknown))
            }
        }
        .map_err(|e| self.add_context(e, partition).with_operation("cancel"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(when.encode().unwrap(), (mode.as_bytes(), expected));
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
        assert!(found.repeated() && found.id() == delayed.id());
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
