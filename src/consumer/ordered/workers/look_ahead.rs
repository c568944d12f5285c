//! The messages that the workers can take from one partition: those of its stream, and its replayed dead letters.
//!
//! Each kind has its own [`Window`], so it has its own order and limit, and replays do not affect the position. The two
//! share the workers equally. A key has one call at a time, but a waiting message holds up only its own kind.

use std::{cmp::Ordering, time::Instant};

use super::window::{Taken, Window};
use crate::consumer::lane::RetryState;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Stream,
    Replay,
}

/// Identifies a message. Those of the stream sort first, and then the older ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MessageHandle {
    origin: Origin,
    sequence: u64,
}

/// Reserves a key for one call.
struct KeyLock {
    key: u64,
    holder: MessageHandle,
    /// The key's message in the other window, if that is ready.
    next: Option<MessageHandle>,
}

#[derive(Default)]
pub(super) struct LookAhead {
    pub(super) stream: Window,
    pub(super) replays: Window,
    locks: Vec<KeyLock>,
    /// The number of taken messages of each origin.
    running: [u32; 2],
    prefers_replay: bool,
}

impl LookAhead {
    /// See [`Window::availability`].
    #[expect(clippy::option_option, reason = "the inner value is a pool offer")]
    pub(super) fn availability(&self) -> Option<Option<Instant>> {
        match (self.stream.availability(), self.replays.availability()) {
            // The inner `None` means that a message is ready now, and is less than any time.
            (Some(stream), Some(replays)) => Some(stream.min(replays)),
            (stream, replays) => stream.or(replays),
        }
    }

    /// Takes a message of the kind that has fewer running calls, or else of the other kind. The worker must then
    /// [finish](Self::finish) or [return](Self::put_back) it.
    pub(super) fn take(&mut self, now: Instant) -> Option<(MessageHandle, Taken<'_>)> {
        let [stream, replays] = self.running;
        self.prefers_replay = match replays.cmp(&stream) {
            Ordering::Less => true,
            Ordering::Equal => !self.prefers_replay,
            Ordering::Greater => false,
        };
        let (first, second) = if self.prefers_replay {
            (Origin::Replay, Origin::Stream)
        } else {
            (Origin::Stream, Origin::Replay)
        };

        let message = self.select(first, now);
        let message = message.or_else(|| self.select(second, now))?;
        self.running[message.origin as usize] += 1;
        let taken = self.window(message.origin).load(message.sequence)?;
        Some((message, taken))
    }

    /// Returns the next message of a window whose key can be locked.
    fn select(&mut self, origin: Origin, now: Instant) -> Option<MessageHandle> {
        loop {
            let (sequence, key) = self.window(origin).pop(now)?;
            let message = MessageHandle { origin, sequence };
            if key.is_none_or(|key| self.lock(key, message)) {
                return Some(message);
            }
        }
    }

    /// Returns `false` if another message holds the key. `message` then receives the lock next.
    fn lock(&mut self, key: u64, message: MessageHandle) -> bool {
        match self.locks.iter_mut().find(|lock| lock.key == key) {
            Some(lock) if lock.holder != message => {
                lock.next = Some(message);
                return false;
            }
            Some(_) => {}
            None => self.locks.push(KeyLock {
                key,
                holder: message,
                next: None,
            }),
        }
        true
    }

    /// See [`Window::finish`].
    pub(super) fn finish(&mut self, message: MessageHandle) {
        self.window(message.origin).finish(message.sequence);
        self.end_call(message);
    }

    /// See [`Window::put_back`].
    pub(super) fn put_back(&mut self, message: MessageHandle, retry: RetryState, at: Instant) {
        self.window(message.origin)
            .put_back(message.sequence, retry, at);
        self.end_call(message);
    }

    /// Unlocks the message's key, or passes the lock on, so that a busy key alternates between the two kinds.
    fn end_call(&mut self, message: MessageHandle) {
        let running = &mut self.running[message.origin as usize];
        *running = running.saturating_sub(1); // A panic of the lane clears the look-ahead during calls.

        let Some(at) = self.locks.iter().position(|lock| lock.holder == message) else {
            return;
        };
        if let Some(next) = self.locks[at].next.take() {
            self.locks[at].holder = next;
            self.window(next.origin).set_ready(next.sequence);
        } else {
            self.locks.swap_remove(at);
        }
    }

    /// Discards all messages.
    pub(super) fn clear(&mut self) {
        self.stream.clear();
        self.replays.clear();
        self.locks.clear();
        self.running = [0; 2];
    }

    fn window(&mut self, origin: Origin) -> &mut Window {
        match origin {
            Origin::Stream => &mut self.stream,
            Origin::Replay => &mut self.replays,
        }
    }
}
