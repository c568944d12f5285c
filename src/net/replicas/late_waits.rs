//! Ends a late `WAIT` by writing a barrier on another connection.
//!
//! An acknowledgement can be held back in two ways, and any replicated write releases it:
//!
//! - With I/O threads, Redis 8.6 and later process it only at the next command, or after up to 100 ms.
//! - The replica's socket lacks `TCP_NODELAY` on Valkey, and on Redis after a partial resynchronization. A second
//!   acknowledgement then waits for data from the primary, or for 40 ms.
//!
//! The waiting thread writes the barrier, and `server/barrier_connection.rs` opens the connection and reads its replies.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use super::barrier_schedule::{BarrierSchedule, WaitStart};
use crate::{
    base::{clock, lock::Mutex},
    net::transport::Socket,
    wire::resp,
};

/// Appends a barrier: a write of the short-lived `key`, which has no other use.
pub(crate) fn encode_barrier(out: &mut Vec<u8>, key: &[u8]) {
    resp::encode_command(out, &[b"SET", key, b"", b"PX", b"1000"]);
}

/// The waits of one client for one server.
#[derive(Debug, Default)]
pub(in crate::net) struct LateWaits(Mutex<LateWaitsState>);

#[derive(Debug, Default)]
struct LateWaitsState {
    schedule: BarrierSchedule,
    socket: Weak<Socket>,
    /// The encoded barrier. A thread takes it while it writes to the socket.
    command: Option<Box<[u8]>>,
}

impl LateWaits {
    /// Makes late waits write `key` on `socket`, for as long as that socket exists.
    pub(in crate::net) fn write_to(&self, socket: &Arc<Socket>, key: &[u8]) {
        let mut command = Vec::new();
        encode_barrier(&mut command, key);

        let mut state = self.0.lock();
        state.socket = Arc::downgrade(socket);
        state.command = Some(command.into());
    }

    /// Blocks for up to `timeout` until `socket` has data, and writes barriers while that is late. The next reply on
    /// `socket` must be that of a `WAIT`. Returns at once if there is no connection for barriers.
    pub(in crate::net) fn watch(&self, socket: &Socket, start: WaitStart, timeout: Duration) {
        let started = clock::now();
        let mut state = self.0.lock();
        if state.socket.strong_count() == 0 {
            return;
        }
        let delays = state.schedule.start(start, started);
        drop(state);

        let mut was_late = false;
        for delay in delays.take_while(|delay| *delay < timeout).chain([timeout]) {
            if socket.wait_for_data(started + delay) {
                let time = clock::now() - started;
                return self.0.lock().schedule.finish(start, time, was_late);
            }
            if delay < timeout {
                was_late = true;
                self.write_barrier(clock::now());
            }
        }
    }

    pub(super) fn on_reply(&self, is_confirmed: bool) {
        self.0.lock().schedule.on_reply(is_confirmed);
    }

    #[cold]
    fn write_barrier(&self, now: Instant) {
        let mut state = self.0.lock();
        if !state.schedule.take_turn(now) {
            return;
        }
        let Some((socket, command)) = state.socket.upgrade().zip(state.command.take()) else {
            return;
        };
        drop(state);

        // The owner of the socket notices the shutdown, and replaces it.
        if socket.send_all(&command, Duration::ZERO).is_err() {
            socket.shutdown();
        }
        self.0.lock().command.get_or_insert(command);
    }
}
