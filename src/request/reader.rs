//! The connection that reads and renews a reply stream.
//!
//! It remembers which replies of the server are outstanding, so a caller can time out and leave them to the next one.

use std::{collections::VecDeque, mem, time::Duration};

use super::server_clock::join_time;
use crate::{
    base::{Deadline, clock},
    config::Durability,
    error::{Error, Result},
    net::{
        Connection, Duplex,
        scripts::{EvalMode, scripts},
    },
    publisher::{GroupWait, encode_disk_wait, parse_disk_wait},
    wire::{
        MAX_ID_BYTES, ReplyEntry, StreamId, decimal,
        resp::{self, Head, Reply, ReplyReader, invalid_reply},
    },
};

scripts! {
    RENEW_REPLIES = "renew_replies", "allow-oom", [permission];
}

/// How often the stream is renewed. It also limits the drift of the server's clock, to half a millisecond.
pub(super) const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// How long the stream outlives its process.
const TTL_MS: u64 = 30_000;

/// The stream is trimmed early after this many bytes were read.
const MAX_UNTRIMMED_BYTES: usize = 256 * 1024;

/// Limits the time that one read holds the server.
const READ_COUNT: &[u8] = b"64";

/// How long the server may take beyond the time for which a command blocks.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// Receives what a [`Reader`] finds.
pub(super) trait Events {
    /// The stream exists, and the server had the time `server_us` during `local_us`.
    fn on_renewal(&mut self, server_us: u64, local_us: std::ops::Range<u64>);

    /// If the reply `needs_wait`, it counts only after [`Self::on_confirmation`].
    fn on_reply(&mut self, reply: &ReplyEntry<'_>, needs_wait: bool);

    fn on_confirmation(&mut self);
}

/// What the callers wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    Renewal,
    Replies,
    Confirmation,
}

enum Outstanding {
    /// With the time at which it was sent, on the boot clock.
    Renewal(u64),
    Read,
    Replicas,
    Disks,
}

/// Drop it after any error. The next one starts at the beginning of the stream, because another server can have lower IDs.
pub(super) struct Reader {
    socket: Duplex,
    key: Box<[u8]>,
    durability: Durability,
    wait: GroupWait,
    out: Vec<u8>,
    replies: ReplyReader,
    outstanding: VecDeque<Outstanding>,
    /// When the server counts as unreachable unless it has sent more.
    silence: Deadline,
    cursor: StreamId,
    untrimmed_bytes: usize,
    /// When the last renewal was sent, on the boot clock.
    renewed_us: Option<u64>,
    /// Whether this connection has written since its last read. A wait covers only the writes up to its own.
    has_barrier: bool,
    /// Whether the waits of the current request have succeeded so far.
    is_confirmed: bool,
    /// Whether the last reply was that of the barrier before a `WAIT`.
    is_wait_next: bool,
}

impl Reader {
    pub(super) fn new(connection: Connection, key: &[u8], durability: Durability) -> Self {
        Self {
            socket: Duplex::new(connection),
            key: key.into(),
            durability,
            wait: GroupWait::new(durability.replicas),
            out: Vec::new(),
            replies: ReplyReader::default(),
            outstanding: VecDeque::new(),
            silence: Deadline::after(MAX_SILENCE),
            cursor: StreamId::MIN,
            untrimmed_bytes: 0,
            renewed_us: None,
            has_barrier: false,
            is_confirmed: false,
            is_wait_next: false,
        }
    }

    /// Returns whether the credentials were renewed, so that this connection must be replaced.
    pub(super) fn is_expiring(&self) -> bool {
        self.outstanding.is_empty() && self.socket.is_expiring()
    }

    /// Sends the next request if none is outstanding, and waits for bytes until the deadline at most.
    /// Call [`Self::dispatch`] next.
    pub(super) fn exchange(&mut self, need: Need, deadline: Deadline) -> Result<()> {
        if self.outstanding.is_empty() {
            let blocked = self.encode(need);
            self.silence = Deadline::after(blocked + MAX_SILENCE);
            let sent = self.socket.send(&self.out, deadline.io_timeout());
            sent.map_err(|(_, e)| e)?;
        }

        let timeout = || deadline.io_timeout().min(self.silence.io_timeout());
        if mem::take(&mut self.is_wait_next) {
            self.socket.watch_wait(timeout());
        }

        match self.socket.recv(self.replies.spare(), timeout())? {
            Some(len) => {
                self.replies.advance(len);
                self.silence = Deadline::after(self.silence.timeout());
            }
            None if self.silence.remaining().is_zero() => {
                return Err(self.socket.close_on_timeout(self.silence.timeout()));
            }
            None => {}
        }
        Ok(())
    }

    /// Returns how long the commands can block.
    fn encode(&mut self, need: Need) -> Duration {
        self.out.clear();

        let now_us = clock::boot_us();
        let is_due = self.untrimmed_bytes >= MAX_UNTRIMMED_BYTES
            || self
                .renewed_us
                .is_none_or(|at| Duration::from_micros(now_us - at) >= RENEW_INTERVAL);

        match need {
            Need::Renewal => {
                self.encode_renewal(self.cursor.next(), now_us);
                Duration::ZERO
            }
            Need::Replies => {
                if is_due {
                    self.encode_renewal(self.cursor.next(), now_us);
                }
                self.encode_read()
            }
            Need::Confirmation => {
                // A lagging replica would never catch up with a new barrier for each wait. The replies stay in the
                // stream, where the next connection can find them.
                if !self.has_barrier {
                    self.encode_renewal(StreamId::MIN, now_us);
                }
                self.encode_waits()
            }
        }
    }

    fn encode_renewal(&mut self, keep_from: StreamId, now_us: u64) {
        let out = &mut self.out;
        RENEW_REPLIES.begin(out, EvalMode::Eval, 1, 2);
        resp::arg(out, &self.key);
        resp::arg_number(out, TTL_MS);
        resp::arg(out, keep_from.encode(&mut [0; MAX_ID_BYTES]));

        self.outstanding.push_back(Outstanding::Renewal(now_us));
        self.has_barrier = true;
        if keep_from != StreamId::MIN {
            self.renewed_us = Some(now_us);
            self.untrimmed_bytes = 0;
        }
    }

    fn encode_read(&mut self) -> Duration {
        let out = &mut self.out;
        resp::command(out, 8);
        for arg in [b"XREAD", b"COUNT", READ_COUNT, b"BLOCK"] {
            resp::arg(out, arg);
        }
        resp::arg_number(out, clock::ceil_ms(RENEW_INTERVAL));
        resp::arg(out, b"STREAMS");
        resp::arg(out, &self.key);
        resp::arg(out, self.cursor.encode(&mut [0; MAX_ID_BYTES]));

        self.outstanding.push_back(Outstanding::Read);
        self.has_barrier = false;
        RENEW_INTERVAL
    }

    fn encode_waits(&mut self) -> Duration {
        self.is_confirmed = true;

        // Also sent if no replica is required any more, so that its reply releases the callers.
        let mut blocked = Duration::ZERO;
        if self.waits_for_replicas() || !self.durability.fsync {
            blocked += self.wait.encode(self.socket.replicas(), &mut self.out);
            self.outstanding.push_back(Outstanding::Replicas);
        }
        if self.durability.fsync {
            blocked += encode_disk_wait(&mut self.out, self.durability);
            self.outstanding.push_back(Outstanding::Disks);
        }
        blocked
    }

    fn waits_for_replicas(&self) -> bool {
        self.wait.required(self.socket.replicas()) > 0
    }

    /// Passes on the complete replies of the server. Does not block.
    pub(super) fn dispatch(&mut self, events: &mut impl Events) -> Result<()> {
        while self.replies.try_read().map_err(invalid_reply)? {
            let needs_wait = self.waits_for_replicas() || self.durability.fsync;
            let reply = self.replies.reply();

            let request = self.outstanding.pop_front();
            self.is_wait_next = matches!(self.outstanding.front(), Some(Outstanding::Replicas));

            let is_confirmed = match request {
                None => return Err(invalid_reply("no request")),
                Some(Outstanding::Renewal(sent_us)) => {
                    let [seconds, micros, created] = parse_numbers(reply)?;
                    if created == 1 {
                        self.cursor = StreamId::MIN;
                    }
                    events.on_renewal(join_time(seconds, micros), sent_us..clock::boot_us());
                    continue;
                }
                Some(Outstanding::Read) => {
                    reply.check()?;
                    if reply.head() != Head::Nil {
                        let last = ReplyEntry::read_all(reply.bytes(), |entry| {
                            events.on_reply(&entry, needs_wait);
                        });
                        self.cursor = last.ok_or_else(|| invalid_reply("no entries"))?;
                        self.untrimmed_bytes += reply.bytes().len();
                    }
                    continue;
                }
                Some(Outstanding::Replicas) => self.wait.parse(self.socket.replicas(), reply)?,
                Some(Outstanding::Disks) => parse_disk_wait(reply, self.durability)?,
            };

            self.is_confirmed &= is_confirmed;
            if self.is_confirmed && self.outstanding.is_empty() {
                events.on_confirmation();
            }
        }
        Ok(())
    }

    /// Logs what the last waits have found. Call it without a lock, because a logger can make requests.
    pub(super) fn log_refusal(&self) {
        if let Some(set) = self.socket.replicas() {
            set.log_refusal();
        }
    }

    /// Deletes the stream, without waiting. If that fails, it expires.
    pub(super) fn close(mut self) {
        self.out.clear();
        resp::encode_command(&mut self.out, &[b"PEXPIRE", &self.key, b"0"]);
        let _ = self.socket.send(&self.out, Duration::ZERO);
    }
}

pub(super) fn parse_numbers<const N: usize>(reply: Reply<'_>) -> Result<[u64; N], Error> {
    let mut numbers = [None; N];
    reply.for_each_value(N, |i, text| numbers[i] = decimal::parse(text))?;

    if numbers.contains(&None) {
        return Err(invalid_reply("a value that is not a number"));
    }
    Ok(numbers.map(Option::unwrap_or_default))
}
