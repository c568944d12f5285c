//! The connection that reads and renews a reply stream.
//!
//! It remembers which replies of the server are outstanding, so a caller can time out and leave them to the next one.

use std::{collections::VecDeque, mem, ops::Range, sync::Arc, time::Duration};

use super::server_clock::join_time;
use crate::{
    base::{Deadline, clock},
    config::Durability,
    error::{Error, Result},
    net::{
        Connection, Duplex, ReplicaSet, Wait, WaitStep,
        scripts::{EvalMode, scripts},
    },
    wire::{
        MAX_ID_BYTES, ReplyEntry, StreamId, decimal,
        resp::{self, Head, RawReply, ReplyReader, invalid_reply},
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

/// A long wait for the replicas renews the stream this often.
const MAX_BARRIER_AGE: Duration = Duration::from_secs(10);

/// Shows that the stream exists.
pub(super) struct Renewal {
    /// The server's time at some point of `local_us`.
    pub(super) server_us: u64,
    pub(super) local_us: Range<u64>,
    /// Changes when the stream is recreated. `None` while no fenced request may be sent.
    pub(super) epoch: Option<u64>,
    /// Whether a replica in sync has stopped acknowledging.
    pub(super) is_stalled: bool,
}

/// Receives what a [`ReplyStreamReader`] finds.
pub(super) trait Events {
    fn on_renewal(&mut self, renewal: Renewal);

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
    Disks(WaitStep),
}

/// Drop it after any error. The next one starts at the beginning of the stream, because another server can have lower IDs.
pub(super) struct ReplyStreamReader {
    socket: Duplex,
    /// Those of the renewal. The first is the stream.
    keys: Arc<[Vec<u8>]>,
    replicas: Wait,
    /// Follows `replicas` in the same request, and always has the length of a first part.
    disks: Option<WaitStep>,
    out: Vec<u8>,
    replies: ReplyReader,
    outstanding: VecDeque<Outstanding>,
    /// When the server counts as unreachable unless it has sent more.
    silence: Deadline,
    cursor: StreamId,
    untrimmed_bytes: usize,
    /// When the last renewal was sent, on the boot clock.
    renewed_us: Option<u64>,
    /// When the write was sent that the current waits confirm. A wait covers only the writes up to its connection's own.
    barrier_us: Option<u64>,
    /// Whether the waits of the current request have succeeded so far.
    is_confirmed: bool,
    /// Whether the last reply was that of the barrier before a `WAIT`.
    is_wait_next: bool,
}

impl ReplyStreamReader {
    pub(super) fn new(
        connection: Connection,
        keys: &Arc<[Vec<u8>]>,
        durability: Durability,
    ) -> Self {
        Self {
            socket: Duplex::new(connection),
            keys: Arc::clone(keys),
            replicas: Wait::new(WaitStep::replicas(durability)),
            disks: WaitStep::disks(durability),
            out: Vec::new(),
            replies: ReplyReader::default(),
            outstanding: VecDeque::new(),
            silence: Deadline::after(MAX_SILENCE),
            cursor: StreamId::MIN,
            untrimmed_bytes: 0,
            renewed_us: None,
            barrier_us: None,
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
                if self
                    .barrier_us
                    .is_none_or(|at| Duration::from_micros(now_us - at) >= MAX_BARRIER_AGE)
                {
                    self.encode_renewal(StreamId::MIN, now_us);
                    self.barrier_us = Some(now_us);
                }
                self.encode_waits()
            }
        }
    }

    fn encode_renewal(&mut self, keep_from: StreamId, now_us: u64) {
        let out = &mut self.out;
        RENEW_REPLIES.begin(out, EvalMode::Eval, self.keys.len(), 2);
        for key in &*self.keys {
            resp::arg(out, key);
        }
        resp::arg_number(out, TTL_MS);
        resp::arg(out, keep_from.encode(&mut [0; MAX_ID_BYTES]));

        self.outstanding.push_back(Outstanding::Renewal(now_us));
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
        resp::arg(out, &self.keys[0]);
        resp::arg(out, self.cursor.encode(&mut [0; MAX_ID_BYTES]));

        self.outstanding.push_back(Outstanding::Read);
        self.barrier_us = None;
        RENEW_INTERVAL
    }

    fn encode_waits(&mut self) -> Duration {
        self.is_confirmed = true;

        // Also sent if no replica is required any more, so that its reply releases the callers.
        let mut blocked = Duration::ZERO;
        if self.waits_for_replicas() || self.disks.is_none() {
            blocked += self.replicas.encode(&mut self.out, self.socket.replicas());
            self.outstanding.push_back(Outstanding::Replicas);
        }
        if let Some(step) = self.disks {
            blocked += Wait::new(step).encode(&mut self.out, None);
            self.outstanding.push_back(Outstanding::Disks(step));
        }
        blocked
    }

    fn waits_for_replicas(&self) -> bool {
        self.replicas.step().required(self.socket.replicas()) > 0
    }

    /// Returns whether a reply counts only after a wait.
    pub(super) fn needs_wait(&self) -> bool {
        self.waits_for_replicas() || self.disks.is_some()
    }

    /// Passes on the complete replies of the server. Does not block.
    pub(super) fn dispatch(&mut self, events: &mut impl Events) -> Result<()> {
        while self.replies.try_read().map_err(invalid_reply)? {
            let needs_wait = self.needs_wait();
            let reply = self.replies.reply();

            let request = self.outstanding.pop_front();
            self.is_wait_next = matches!(self.outstanding.front(), Some(Outstanding::Replicas));

            let is_confirmed = match request {
                None => return Err(invalid_reply("no request")),
                Some(Outstanding::Renewal(sent_us)) => {
                    let [seconds, micros, created, epoch] = parse_numbers(reply)?;
                    if created == 1 {
                        self.cursor = StreamId::MIN;
                    }
                    events.on_renewal(Renewal {
                        server_us: join_time(seconds, micros),
                        local_us: sent_us..clock::boot_us(),
                        epoch: Some(epoch).filter(|epoch| *epoch != 0),
                        is_stalled: self.socket.replicas().is_some_and(ReplicaSet::is_stalled),
                    });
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
                Some(Outstanding::Replicas) => {
                    let set = self.socket.replicas();
                    self.replicas
                        .on_reply(self.replicas.step().parse_reply(reply, set)?)
                }
                Some(Outstanding::Disks(step)) => step.parse_reply(reply, None)?.is_complete(),
            };

            self.is_confirmed &= is_confirmed;
            if self.is_confirmed && self.outstanding.is_empty() {
                self.barrier_us = None;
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
    pub(super) fn close(&mut self) {
        self.out.clear();
        resp::encode_command(&mut self.out, &[b"PEXPIRE", &self.keys[0], b"0"]);
        let _ = self.socket.send(&self.out, Duration::ZERO);
    }
}

pub(super) fn parse_numbers<const N: usize>(reply: RawReply<'_>) -> Result<[u64; N], Error> {
    let mut numbers = [None; N];
    reply.for_each_value(N, |i, text| numbers[i] = decimal::parse(text))?;

    if numbers.contains(&None) {
        return Err(invalid_reply("a value that is not a number"));
    }
    Ok(numbers.map(Option::unwrap_or_default))
}
