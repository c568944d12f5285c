//! Finds out which entries of a lane's stream the replicas have, so that the lane delivers only what a failover keeps.
//!
//! A `WAIT` covers only the writes up to the last one of its connection, so a *barrier* precedes it. A queue needs one
//! too, because a blocked `XREADGROUP` does not count as such a write.
//!
//! Both follow the read in the same write. Redis then asks the replicas once for the publisher and the lane. A later wait
//! would need a second acknowledgement, which the replica's socket can delay by 40 ms.

use std::{mem, time::Duration};

use super::FetchResult;
use crate::{
    base::{Deadline, clock},
    config::Durability,
    error::Result,
    net::{
        Connection, FIRST_WAIT, HistoryId, WaitCommand,
        scripts::{EvalMode, scripts},
    },
    publisher::{DurableWait, encode_barrier, encode_first_wait, needs_wait},
    wire::{
        MAX_ID_BYTES, StreamId,
        resp::{self, Head},
    },
};

scripts! {
    READ_BARRIER = "read_barrier", "allow-oom", [];
}

/// Within a confirmed backlog, the messages that have arrived since are confirmed at most this often.
const MIN_REFRESH_MS: u64 = 250;
/// The interval is at least this multiple of the last wait, so that a distant or frozen replica hardly slows the backlog.
const REFRESH_FACTOR: u64 = 30;

/// The write that follows a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Barrier {
    /// Confirms only the entries of that read, and costs the server least.
    Plain,
    /// Also finds the end of the stream, which copies its last entry. Writes nothing if there is no new one.
    WholeStream,
}

/// What the last read of new entries suggests about the next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Traffic {
    /// The stream may be idle, or have any backlog.
    Unknown,
    Idle,
    /// The lane keeps up. A work queue then requests one entry, so one full read shows no backlog.
    Steady {
        was_full: bool,
    },
    /// More entries follow, and the replicas have the next ones.
    ConfirmedBacklog,
}

impl Traffic {
    /// Returns the traffic after a read of `entries`. `has_confirmed_more` is set if confirmed entries follow them.
    fn after(self, fetched: FetchResult, entries: u32, has_confirmed_more: bool) -> Self {
        let FetchResult::Entries { full } = fetched else {
            return Self::Idle;
        };
        let was_full = !matches!(self, Self::Idle | Self::Steady { was_full: false });

        if has_confirmed_more {
            Self::ConfirmedBacklog
        } else if full && (entries > 1 || was_full) {
            Self::Unknown
        } else {
            Self::Steady { was_full: full }
        }
    }

    /// Returns the barrier for the next read, if it should have one.
    fn barrier(self, is_blocking: bool) -> Option<Barrier> {
        match self {
            // A wait would stall the backlog while a replica does not reply.
            Self::ConfirmedBacklog => None,
            // On Redis 7.0, each wait adds to the replication stream, and polls can be frequent.
            Self::Idle if !is_blocking => None,
            Self::Steady { .. } => Some(Barrier::Plain),
            Self::Unknown | Self::Idle => Some(Barrier::WholeStream),
        }
    }
}

/// The confirmed part of one stream.
#[derive(Debug)]
pub(crate) struct Confirmation {
    durability: Durability,
    stream: Box<[u8]>,
    barrier_key: Box<[u8]>,
    /// Whether other members read the stream too, and may have taken the confirmed entries.
    is_shared: bool,
    /// The replicas of `server` have the entries up to this ID.
    confirmed: StreamId,
    server: Option<HistoryId>,
    traffic: Traffic,
    /// When the lane next checks whether a confirmed backlog has grown, on the coarse clock.
    refresh_ms: u64,
    /// Set if it has, until the next read confirms the new entries.
    has_grown: bool,
    /// The commands that follow the outstanding read.
    trailing: Option<(Barrier, Option<WaitCommand>)>,
    /// The connection of a barrier that [`Self::wait`] has written, and the last ID that it covers.
    unconfirmed_barrier: Option<(u64, StreamId)>,
}

impl Confirmation {
    pub(crate) fn new(
        durability: Durability,
        stream: &[u8],
        barrier_key: &[u8],
        is_shared: bool,
    ) -> Self {
        Self {
            durability,
            stream: stream.into(),
            barrier_key: barrier_key.into(),
            is_shared,
            confirmed: StreamId::MIN,
            server: None,
            traffic: Traffic::Unknown,
            refresh_ms: 0,
            has_grown: false,
            trailing: None,
            unconfirmed_barrier: None,
        }
    }

    /// Returns whether the entries from `connection` need a confirmation now. A replica can join at any time.
    #[inline]
    pub(super) fn is_needed(&self, connection: &Connection) -> bool {
        needs_wait(self.durability, connection)
    }

    /// Returns the ID up to which the replicas of the connection's server have the stream.
    pub(super) fn confirmed(&mut self, connection: &Connection) -> StreamId {
        if self.server != connection.history_id() {
            self.server = connection.history_id();
            self.confirmed = StreamId::MIN;
            self.traffic = Traffic::Unknown;
        }
        self.confirmed
    }

    /// Appends a barrier and a wait to a read of new entries, unless that would not help. Returns the number of commands.
    /// If there are any, [`Self::receive`] must follow the read's reply.
    pub(super) fn encode(
        &mut self,
        out: &mut Vec<u8>,
        connection: &mut Connection,
        is_blocking: bool,
    ) -> usize {
        let buf = &mut [0; MAX_ID_BYTES];
        let confirmed = self.confirmed(connection);
        if mem::take(&mut self.has_grown) {
            self.traffic = Traffic::Unknown;
        }

        // A wait would also cover the lane's commits, so the script first runs alone.
        if self.traffic == Traffic::ConfirmedBacklog && clock::coarse_ms() >= self.refresh_ms {
            self.encode_script(out, Some(confirmed.encode(buf)));
            self.trailing = Some((Barrier::WholeStream, None));
            return 1;
        }
        let Some(barrier) = self.traffic.barrier(is_blocking) else {
            return 0;
        };

        let read_end = out.len();
        match barrier {
            // While a slot migrates, a lone `SET` can reach another node than the stream's. The script then fails.
            Barrier::Plain if connection.is_in_cluster() => self.encode_script(out, None),
            Barrier::Plain => encode_barrier(out, &self.barrier_key),
            Barrier::WholeStream => self.encode_script(out, Some(confirmed.encode(buf))),
        }
        connection.forget_writes();
        let wait = encode_first_wait(out, self.durability, connection, FIRST_WAIT.into());
        if wait.is_none() {
            out.truncate(read_end); // The last replica has just left.
            return 0;
        }

        self.trailing = Some((barrier, wait));
        2
    }

    /// Returns the wait to send with the commands of [`Self::encode`].
    pub(super) fn trailing_wait(&self) -> Option<WaitCommand> {
        self.trailing?.1
    }

    fn encode_script(&self, out: &mut Vec<u8>, after: Option<&[u8]>) {
        READ_BARRIER.begin(out, EvalMode::Eval, 2, after.is_some().into());
        resp::arg(out, &self.stream);
        resp::arg(out, &self.barrier_key);
        if let Some(after) = after {
            resp::arg(out, after);
        }
    }

    /// Receives the replies to [`Self::encode`]. `last` is the last ID of the read. Blocks for up to [`FIRST_WAIT`] plus
    /// `timeout`.
    ///
    /// # Errors
    ///
    /// Fails only if the caller must disconnect. [`Self::wait`] repeats a rejected command, and returns its error.
    pub(super) fn receive(
        &mut self,
        connection: &mut Connection,
        last: Option<StreamId>,
        timeout: Duration,
    ) -> Result<()> {
        let Some((barrier, wait)) = self.trailing.take() else {
            return Ok(());
        };

        let deadline = Deadline::after(FIRST_WAIT + timeout);
        let received = self.read_replies(connection, barrier, wait, last, deadline);

        let now_ms = clock::coarse_ms();
        let waited_ms = now_ms.saturating_sub(deadline.started_ms());
        self.refresh_ms = now_ms + MIN_REFRESH_MS.max(REFRESH_FACTOR * waited_ms);
        received
    }

    fn read_replies(
        &mut self,
        connection: &mut Connection,
        barrier: Barrier,
        wait: Option<WaitCommand>,
        last: Option<StreamId>,
        deadline: Deadline,
    ) -> Result<()> {
        let reply = connection.read_reply(deadline)?;
        let Some(wait) = wait else {
            self.has_grown = !matches!(reply.head(), Head::Error(_) | Head::Nil);
            return Ok(());
        };

        let covered = match (reply.head(), barrier) {
            (Head::Error(_) | Head::Nil, _) => None,
            (_, Barrier::Plain) => last,
            (_, Barrier::WholeStream) => last.max(StreamId::parse(reply.contents())),
        };
        let Some(covered) = covered else {
            // The reply of a demoted server must not count as a refusal of `WAIT`.
            return connection.read_reply(deadline).map(drop);
        };

        match DurableWait::new(self.durability, connection).read_first(wait, deadline) {
            Ok(reply) if reply.is_complete() => self.confirmed = self.confirmed.max(covered),
            Err(e) if !e.is_connection_reusable() => return Err(e),
            Ok(_) | Err(_) => {}
        }
        Ok(())
    }

    /// Records the result of a read of new entries, which has ended at `last`.
    pub(super) fn on_read(&mut self, fetched: FetchResult, entries: u32, last: StreamId) {
        let is_full = fetched == FetchResult::Entries { full: true };
        let has_confirmed_more = last < self.confirmed && (is_full || !self.is_shared);
        self.traffic = self.traffic.after(fetched, entries, has_confirmed_more);
    }

    /// Waits for up to `time` until the replicas have the entries up to `last`, which this server has sent. Each
    /// reply can take `timeout` more. A later call continues the wait.
    ///
    /// # Errors
    ///
    /// Fails with [`NotDurable`](crate::ErrorKind::NotDurable) after that time, and the connection stays usable.
    #[cold]
    pub(super) fn wait(
        &mut self,
        connection: &mut Connection,
        last: StreamId,
        time: Duration,
        timeout: Duration,
    ) -> Result<()> {
        // A lagging replica would never catch up with a new barrier for each call.
        let covered = match self.unconfirmed_barrier.take() {
            Some((id, covered)) if id == connection.id() && covered >= last => covered,
            _ => {
                connection.forget_writes();
                let encode = |out: &mut _| self.encode_script(out, Some(b"-"));
                let reply = connection.request(timeout, encode)?;
                last.max(StreamId::parse(reply.contents()).unwrap_or_default())
            }
        };

        let deadline = Deadline::after(time + timeout);
        let waited =
            DurableWait::new(self.durability, connection).run_until(None, time.into(), deadline);
        match waited {
            Ok(()) => self.confirmed = self.confirmed(connection).max(covered),
            Err(_) => self.unconfirmed_barrier = Some((connection.id(), covered)),
        }
        waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a read: `0`, or its entries with `f` if it was full and `c` if confirmed entries follow.
    fn traffic_after(reads: &str) -> Traffic {
        let step = |traffic: Traffic, read: &str| {
            let entries = read.trim_end_matches(['f', 'c']).parse().unwrap();
            let full = read.contains('f');
            let fetched = match entries {
                0 => FetchResult::Empty,
                _ => FetchResult::Entries { full },
            };
            traffic.after(fetched, entries, read.contains('c'))
        };
        reads.split_whitespace().fold(Traffic::Unknown, step)
    }

    #[test]
    fn only_a_lane_that_keeps_up_with_traffic_writes_a_plain_barrier() {
        use Barrier::{Plain, WholeStream};

        for (reads, blocking, polling) in [
            ("", Some(WholeStream), Some(WholeStream)),
            ("3", Some(Plain), Some(Plain)),
            ("3 0", Some(WholeStream), None),
            ("0 9f", Some(WholeStream), Some(WholeStream)),
            ("9fc", None, None),
            ("9fc 3", Some(Plain), Some(Plain)),
            // A work queue requests one job until a read is full.
            ("0 1f", Some(Plain), Some(Plain)),
            ("0 1f 1 1f", Some(Plain), Some(Plain)),
            ("0 1f 1f", Some(WholeStream), Some(WholeStream)),
            ("0 1f 1f 1f", Some(WholeStream), Some(WholeStream)),
        ] {
            let traffic = traffic_after(reads);
            assert_eq!(traffic.barrier(true), blocking, "{reads}");
            assert_eq!(traffic.barrier(false), polling, "{reads}");
        }
    }
}
