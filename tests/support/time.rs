//! Durations and waiting for conditions.

use std::time::{Duration, Instant};

use streamlane::testing::eventually;

pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub const SOON: Duration = Duration::from_millis(20);
pub const SHORT: Duration = Duration::from_millis(100);
pub const SECOND: Duration = Duration::from_secs(1);
pub const HOUR: Duration = Duration::from_hours(1);
pub const DAY: Duration = Duration::from_hours(24);

/// Long enough that the flush timer never fires during a test.
pub const NEVER: Duration = Duration::from_hours(1);

/// A timestamp in the past.
pub const PAST_MS: u64 = 1_700_000_000_000;

/// Timeout for operations that are normally fast. Generous to allow for slow machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A timeout that outlasts [`WAIT_TIMEOUT`]. Unlike [`NEVER`], it lets a test that waits for it end.
pub const TOO_LONG: Duration = Duration::from_mins(1);

/// Documented time limit for recovery after an outage.
pub const RECOVERY_LIMIT: Duration = Duration::from_secs(5);

/// Allowance for OS scheduling delays.
pub const SCHEDULING_SLACK: Duration = ms(300);

/// Far below `LONG_BLOCK`, but generous enough for a busy machine.
const PROMPT_LIMIT: Duration = Duration::from_secs(5);

#[track_caller]
pub fn assert_prompt<T>(description: &str, f: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = f();
    assert!(
        start.elapsed() < PROMPT_LIMIT,
        "{description} took {:?}",
        start.elapsed()
    );
    result
}

#[track_caller]
pub fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    wait_up_to(WAIT_TIMEOUT, description, condition);
}

#[track_caller]
pub fn wait_up_to(timeout: Duration, description: &str, condition: impl FnMut() -> bool) {
    assert!(
        eventually(timeout, condition),
        "timed out waiting for: {description}"
    );
}
