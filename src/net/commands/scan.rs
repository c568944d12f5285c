//! A throttled `SCAN`. It sleeps after each step for as long as the step took, which leaves the
//! server about half of its time for other clients.

use std::time::Duration;

use super::{
    request::{Request, request},
    work::Work,
};
use crate::{
    base::clock,
    error::Result,
    net::{Connection, Interrupt},
};

/// Keeps a slow network or a stalled step from causing an equally long sleep.
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// One `SCAN` call. Returns the next cursor, which is 0 at the end, and the keys found.
pub(crate) fn scan_page(cursor: u64, pattern: &str) -> Request<(u64, Vec<Vec<u8>>)> {
    request(
        "SCAN",
        (
            cursor,
            "MATCH",
            pattern,
            "COUNT",
            Work::KEY.per_round_trip(),
        ),
    )
}

/// Fails with `TRYAGAIN` while the cluster slot of `key`, which must have a hash tag, is migrating.
/// `SCAN` misses the keys that have already moved.
pub(crate) fn require_stable_slot(c: &mut Connection, key: &str, timeout: Duration) -> Result<()> {
    if !c.is_in_cluster() {
        return Ok(());
    }
    // Both nodes reject a multi-key command if one of its keys is missing.
    request("EXISTS", (key, format!("{key}:missing"))).run(c, timeout)
}

/// Passes matching keys to the callback until it returns `false`, and returns whether the scan
/// completed. A key may be passed more than once. `timeout` applies to each round trip.
pub(crate) fn scan(
    c: &mut Connection,
    pattern: &str,
    timeout: Duration,
    mut visit: impl FnMut(&mut Connection, Vec<Vec<u8>>) -> Result<bool>,
) -> Result<bool> {
    let pause = Interrupt::default();
    let mut cursor = 0;
    loop {
        let started = clock::now();
        let (next, keys) = scan_page(cursor, pattern).run(c, timeout)?;
        let took = started.elapsed().min(MAX_PAUSE);
        if !visit(c, keys)? {
            return Ok(false);
        }
        if next == 0 {
            return Ok(true);
        }

        cursor = next;
        pause.sleep(took, 0);
    }
}
