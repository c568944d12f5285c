//! Distinguishes a stalled server, which is worth waiting for, from a dead connection.
//!
//! A NAT or proxy can drop the packets of one connection while new ones work. A connection is dead
//! if it stays silent although its server has executed a write from a new connection.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{net::Interrupt, producer::context::PublishContext, resp, runtime::clock};

/// Shorter stalls cause no additional connections.
const FIRST_PROBE: Duration = Duration::from_secs(8);
/// The minimum time between probes, and the time for TCP to retransmit after a successful one.
const PROBE_INTERVAL: Duration = Duration::from_millis(4500);
/// The timeout for connecting, and for the reply.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct StallCheck {
    /// The time of the last probe, and whether it succeeded.
    last_probe: Option<(Instant, bool)>,
}

impl StallCheck {
    /// Returns whether a connection that has been silent `since` then is dead. `keys` select the
    /// servers that it waits for. Can block for a probe.
    pub(super) fn is_dead(
        &mut self,
        context: &PublishContext,
        interrupt: &Arc<Interrupt>,
        since: Instant,
        mut keys: impl Iterator<Item = impl AsRef<[u8]>>,
    ) -> bool {
        let now = clock::now();
        match self.last_probe.filter(|(at, _)| *at > since) {
            Some((at, _)) if now < at + PROBE_INTERVAL => {}
            Some((_, true)) => return true,
            _ if now < since + FIRST_PROBE => {}
            _ => {
                let succeeded = keys.all(|key| executes_writes(context, interrupt, key.as_ref()));
                self.last_probe = Some((clock::now(), succeeded));
            }
        }
        false
    }
}

/// Sends an `XADD` with an invalid ID. It stores nothing, but `CLIENT PAUSE WRITE` delays its error.
fn executes_writes(context: &PublishContext, interrupt: &Arc<Interrupt>, key: &[u8]) -> bool {
    let target = context.target.for_key(key);
    let probe = |out: &mut Vec<u8>| resp::encode_command(out, &[b"XADD", key, b"0-0", b"", b""]);
    target
        .connect(&context.client_name, Some(interrupt), PROBE_TIMEOUT)
        .is_ok_and(|mut c| {
            c.request(PROBE_TIMEOUT, probe)
                .is_err_and(|e| e.reply_contains("0-0"))
        })
}
