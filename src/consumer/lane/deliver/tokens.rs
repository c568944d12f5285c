//! Applies `rate_limit`: each handler call needs a token, which is a time slot that Redis has reserved.
//!
//! Each dispatcher requests its own tokens, on its own connection. Slots are granted in the order of the requests.
//! The reply is the time until the caller's slot, so a waiting thread needs only one request.

use std::time::{Duration, Instant};

use super::tracker::{CommitPoint, Tracker, poll_signals, retry};
use crate::{
    base::clock,
    consumer::{
        lane::{context::LaneContext, interruption::Step},
        partition::{INTERRUPTS, PAUSE},
    },
    error::{Error, ErrorKind, Result},
    net::scripts::{eval, scripts},
    wire::{decimal, resp},
};

scripts! {
    TAKE_TOKENS = "take_tokens", "allow-oom", [];
}

const OPERATION: &str = "apply the rate limit";

/// Slots are reserved at most this far ahead, which limits those that a stop leaves unused.
const MAX_RESERVATION: Duration = Duration::from_secs(1);

/// One request takes at most the tokens of this time, and at least one.
/// Larger grants would save requests but allow larger bursts.
const MAX_GRANT: Duration = Duration::from_millis(10);

/// Unused tokens expire, so that they cannot add up to a burst.
const LIFETIME: Duration = Duration::from_millis(100);

/// The tokens of one dispatcher.
pub(crate) struct Tokens {
    /// The length of a slot in seconds.
    slot: f64,
    /// The size of the last grant.
    granted: u32,
    left: u32,
    valid_from: Instant,
}

impl Tokens {
    pub(crate) fn new(calls: u32, period: Duration) -> Self {
        Self {
            slot: period.as_secs_f64() / f64::from(calls),
            granted: 0,
            left: 0,
            valid_from: clock::now(),
        }
    }

    /// Blocks until a token is valid, and uses it. The caller must then check the signals and the fence.
    #[inline(never)]
    pub(crate) fn take(&mut self, tracker: &mut impl Tracker, cx: &mut LaneContext<'_>) -> Step {
        let control = cx.control;
        loop {
            poll_signals(tracker, cx)?; // A token can expire during a pause.
            control.leave_if_paused()?;
            let now = clock::now();
            let from = self.valid_from;
            let delay = if self.left == 0 || now >= from + LIFETIME {
                self.request(tracker, cx)?
            } else if now < from {
                clock::until(from)
            } else {
                self.left -= 1;
                return Ok(());
            };

            if !delay.is_zero() {
                control
                    .stats()
                    .record_rate_limit_wait(clock::ceil_ms(delay));
                tracker.commit(cx, CommitPoint::BeforeWait)?;
                control.spec().interrupt.sleep(delay, INTERRUPTS | PAUSE);
            }
        }
    }

    /// Returns the token of the last [`take`](Self::take), which no call has used.
    pub(super) fn put_back(&mut self) {
        self.left += 1;
    }

    /// Requests tokens. Returns the delay before the next request if none were granted.
    fn request(&mut self, tracker: &mut impl Tracker, cx: &mut LaneContext<'_>) -> Step<Duration> {
        let control = cx.control;
        // Request more only if they will be used, because other instances cannot have them.
        let is_busy = self.left == 0 && self.valid_from.elapsed() < LIFETIME / 4;
        let count = if is_busy {
            self.granted * 2
        } else {
            self.granted / 2
        };
        #[expect(clippy::cast_sign_loss, reason = "both are positive")]
        let count = count
            .min((MAX_GRANT.as_secs_f64() / self.slot) as u32)
            .max(1);

        let wait = retry(tracker, cx, |_, cx| {
            let key = control.env().keys.rate_limit.as_bytes();
            self.reserve(cx, count)
                .map_err(|e| control.error_at(key, e.with_operation(OPERATION)))
        })?;
        if control.has_outage() {
            control.report_recovery();
        }

        if let Some(excess) = wait.checked_sub(MAX_RESERVATION).filter(|d| !d.is_zero()) {
            self.left = 0;
            // The jitter gives each waiting thread the same chance.
            let jitter = MAX_RESERVATION.mul_f64(fastrand::f64() / 2.0);
            return Ok(excess.min(MAX_RESERVATION) + jitter);
        }

        self.granted = count;
        self.left = count;
        self.valid_from = clock::after(wait);
        Ok(Duration::ZERO)
    }

    /// Runs the script, and returns the time until the first free slot.
    fn reserve(&self, cx: &mut LaneContext<'_>, count: u32) -> Result<Duration> {
        let length = |count| Duration::from_secs_f64(self.slot * f64::from(count));
        // Reservations cannot cause a longer wait than the last accepted one plus its grant.
        let max_wait = MAX_RESERVATION + length(1).max(MAX_GRANT);
        let env = cx.control.env();
        let connection = cx.io.connection(OPERATION)?;
        let reply = eval(connection, env.timeout, |out, mode| {
            TAKE_TOKENS.begin(out, mode, 1, 3);
            resp::arg(out, env.keys.rate_limit.as_bytes());
            // The time to reserve, the longest wait at which the script still reserves it, and the cap on any wait.
            for time in [length(count), MAX_RESERVATION, max_wait] {
                resp::arg_number(out, time.as_nanos().div_ceil(1000) as u64);
            }
        })?;
        let wait = decimal::parse(reply.text()?).map(Duration::from_micros);
        wait.ok_or_else(|| Error::new(ErrorKind::Protocol, OPERATION, "unexpected script reply"))
    }
}
