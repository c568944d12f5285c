//! Detects duplicates, which at-least-once delivery can cause.
//!
//! [`Idempotency`] records the IDs that were processed, and a [`Claim`] reserves an ID while its
//! work runs. A [`Forwarder`] publishes the [`Outputs`] of a forwarding handler without
//! duplicates. See [outbox and idempotency](crate::guide::state#outbox), and [forwarding](crate::guide::state#forwarding).

pub(crate) mod forwarder;
mod outputs;
mod source;

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use redis::{Cmd, Value};

pub use self::{forwarder::Forwarder, outputs::Outputs};
use crate::{
    base::{Deadline, clock, log},
    config::AclRole,
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        Repeat,
        commands::{
            self,
            lock::{Lock, RELEASE_LOCK},
        },
        retry_until,
        scripts::{EvalMode, scripts, with_eval_fallback},
    },
    publisher::{check_marker, check_ttl},
    services::Context,
    state::PrefixClient,
    wire::InstanceId,
};

scripts! {
    COMPLETE_CLAIM = "complete_claim", "allow-oom", [];
}

/// Detects repeated IDs, so that redelivered messages and retried requests are not processed twice.
///
/// Created by [`Streams::idempotency`](crate::Streams::idempotency).
/// Cloning is cheap. Clones run [up to 64 calls](crate::guide::publishing#sharing-a-handle) at the same time.
///
/// IDs are compared bytewise within a scope and are shared with other RedisEvents clients. Each call takes one round
/// trip and blocks for at most `publish_timeout`. A connection that was unused for longer than half of that may be checked first.
///
/// A marker cannot be set atomically with work outside Redis, so neither method guarantees
/// exactly-once execution:
///
/// | Failure | [`try_begin`](Self::try_begin) | [`claim`](Self::claim) |
/// |---|---|---|
/// | The work fails | The ID stays marked until the TTL expires, so the work is **lost** unless you retry it yourself | The claim is released and the next call can retry |
/// | The process crashes before finishing | **Lost**, as above | Returns an error until the TTL expires, then the next call can retry |
/// | The work outlasts the TTL | May run **twice** | May run **twice**; [`Claim::complete`] reports the expiry |
/// | The reply is lost | Returns an error; if the ID was marked, the work is **lost** | Returns an error; then as for a crash |
/// | The marker is lost (failover, eviction) | May run **twice** | May run **twice** |
///
/// A forwarder that [replaces one of RedisEvents](Forwarder::replace_redis_events) uses the scope named after its target
/// topic, where every forwarded ID counts as completed. Use distinct scope names, such as `shipping/labels`.
///
/// If the work is a publish, use [`Record::dedupe`](crate::Record::dedupe), which stores the message
/// and marker atomically.
#[derive(Clone, Debug)]
pub struct Idempotency {
    shared: Arc<PrefixClient>,
}

/// Marker value for completed work, shared with other RedisEvents clients.
const DONE: &str = "1";

// Replies of the scripts that end a claim.
const WAS_HELD: i64 = 1;
const WAS_COMPLETED: i64 = 2;

impl Idempotency {
    pub(crate) fn new(context: &Context, scope: &str) -> Self {
        let prefix = context.keys.idempotency_prefix(scope);
        let client = PrefixClient::new(
            context,
            "streams-dedupe",
            scope,
            AclRole::Markers,
            prefix,
            vec![&COMPLETE_CLAIM, &RELEASE_LOCK],
        );
        Self { shared: client }
    }

    /// Marks `id` for `ttl` and returns `true` if it was not already marked.
    ///
    /// The ID stays marked even if the work fails.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # use std::time::Duration;
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let payments = streams.idempotency("payments")?;
    /// if payments.try_begin("payment-17", Duration::from_secs(3600))? {
    ///     // do it, at most once
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`]
    /// if `id` is blank or longer than 1024 bytes, or if `ttl` is
    /// not between 1 ms and 100 years. Also fails if Redis is unreachable or rejects the command;
    /// [`Error::outcome`](crate::Error::outcome) then indicates whether the ID may have been marked.
    pub fn try_begin(&self, id: impl AsRef<[u8]>, ttl: Duration) -> Result<bool> {
        let before = self.mark(id.as_ref(), DONE, ttl)?;
        Ok(before.is_none())
    }

    /// Claims `id` for `ttl`, unless it is already claimed or completed.
    ///
    /// `id` must be unique to one piece of work, such as a payment ID. Do not use the message's key,
    /// which many messages share, or its stream ID, which is unique only within a partition.
    ///
    /// `ttl` should cover the duration of the work. Dropping the claim without calling
    /// [`complete`](Claim::complete) releases it, so failed work can be retried.
    ///
    /// ```
    /// use std::time::Duration;
    /// use serde::Deserialize;
    /// use streamlane::{HandlerResult, OrAction};
    /// use streamlane::idempotency::{Idempotency, ClaimResult};
    ///
    /// const DAY: Duration = Duration::from_secs(24 * 3600);
    ///
    /// #[derive(Deserialize)]
    /// struct Payment {
    ///     id: String,
    ///     cents: u64,
    /// }
    ///
    /// fn pay(payments: &Idempotency, payment: &Payment) -> HandlerResult {
    ///     match payments.claim(&payment.id, Duration::from_secs(30)).or_block()? {
    ///         ClaimResult::Acquired(claim) => {
    ///             charge(payment).or_block()?; // An error releases the claim and retries the message.
    ///             let _in_time = claim.complete(DAY).or_block()?;
    ///             Ok(())
    ///         }
    ///         ClaimResult::Completed => Ok(()),
    ///     }
    /// }
    /// # use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
    /// # static CHARGED: AtomicU64 = AtomicU64::new(0);
    /// # static IS_UP: AtomicBool = AtomicBool::new(false);
    /// # fn charge(payment: &Payment) -> Result<u64, &'static str> {
    /// #     IS_UP.swap(true, Relaxed).then(|| CHARGED.fetch_add(payment.cents, Relaxed)).ok_or("down")
    /// # }
    /// # let server = streamlane::testing::PrivateServer::start()?;
    /// # let streams = streamlane::Streams::connect(server.url())?;
    /// # let publisher = streams.publisher("payments")?;
    /// # // Ten customers make 100 payments. Each is published twice, and the first charge fails.
    /// # for n in (0..100).chain(0..100) {
    /// #     let body = format!(r#"{{"id":"payment-{n}","cents":1}}"#);
    /// #     publisher.publish(format!("customer-{}", n % 10), "Payment", body)?;
    /// # }
    /// # let payments = streams.idempotency("payments")?;
    /// # let consumer = streams.consumer("payments").name("payer").handler(move |m| pay(&payments, &m.json()?));
    /// # consumer.start()?.drain(Duration::from_secs(30))?;
    /// # assert_eq!(CHARGED.load(Relaxed), 100);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Conflict`] while another claim is active, which may be that of a crashed process. In a handler,
    /// `?` then blocks the message until that claim ends or expires.
    ///
    /// Otherwise see [`try_begin`](Self::try_begin). After an [`Unknown`](crate::Outcome::Unknown) outcome
    /// the ID may stay claimed until `ttl` expires.
    pub fn claim(&self, id: impl AsRef<[u8]>, ttl: Duration) -> Result<ClaimResult> {
        let token = InstanceId::random().to_string();
        let requested_at = clock::now();
        let id = id.as_ref();
        Ok(match self.mark(id, &token, ttl)? {
            None => ClaimResult::Acquired(Claim {
                shared: Arc::clone(&self.shared),
                key: self.shared.key(id),
                // Measured from before the request, so it never expires later here than on the
                // server.
                expires_at: requested_at + ttl,
                release_on_drop: true,
                token,
            }),
            Some(existing) if is_token(&existing) => {
                // This may be the caller's own claim from before a crash. As an `Ok`, it could be mistaken for finished work.
                let reason = "the id is claimed, and its work is not completed; retry until the claim ends or expires";
                return Err(self.shared.add_context(Error::new(
                    ErrorKind::Conflict,
                    "claim",
                    reason,
                )));
            }
            Some(_) => ClaimResult::Completed,
        })
    }

    /// Sets the marker if it is absent. Otherwise returns its current value.
    fn mark(&self, id: &[u8], value: &str, ttl: Duration) -> Result<Option<Vec<u8>>> {
        check_marker("claim", id, ttl).map_err(|e| self.shared.add_context(e))?;
        let cmd = commands::set_nx_get(self.shared.key(id), value, clock::ceil_ms(ttl));
        let deadline = self.shared.deadline();
        let reply = self
            .shared
            .check_expiring_keys(deadline)
            .and_then(|()| self.shared.call(&cmd, Repeat::IfNotApplied, deadline))
            .map_err(|e| e.with_operation("claim"))?;

        Ok(match reply {
            Value::Nil => None,
            Value::BulkString(existing) => Some(existing),
            other => Some(format!("{other:?}").into_bytes()),
        })
    }
}

/// The result of [`Idempotency::claim`].
///
/// While another claim is active, `claim` returns [`ErrorKind::Conflict`] instead. A handler that treats that error
/// like `Completed` loses its message after a crash.
#[derive(Debug)]
#[must_use = "dropping a claim releases it"]
pub enum ClaimResult {
    /// The claim was acquired. The caller should do the work.
    Acquired(Claim),
    /// The ID is marked as completed, by [`Claim::complete`], [`Idempotency::try_begin`], a
    /// forwarder or another RedisEvents client.
    Completed,
}

/// Whether a claim was completed before it expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use = "if the claim expired, the work may have been done twice"]
pub enum Completion {
    /// The claim was still held, so no other caller could have claimed the ID.
    InTime,
    /// The claim had expired, or may have if a reply was lost. Another caller may have done, or be doing, the same work.
    Late,
}

/// Returns whether a marker value is a claim token rather than a completion.
fn is_token(existing: &[u8]) -> bool {
    InstanceId::parse(existing).is_some()
}

/// An exclusive claim on an ID, held until it is completed, released or expires. See
/// [`Idempotency::claim`].
///
/// Dropping the claim releases it, which blocks for one round trip, at most `publish_timeout`. If
/// that fails, a warning is logged and the ID stays claimed until the TTL expires. Releasing never
/// removes another caller's claim.
#[must_use = "dropping a claim releases it"]
pub struct Claim {
    shared: Arc<PrefixClient>,
    key: Vec<u8>,
    /// The marker's value while the claim is held. Other RedisEvents clients treat it as a plain
    /// marker.
    token: String,
    expires_at: Instant,
    release_on_drop: bool,
}

impl Claim {
    /// Returns a conservative estimate of the time until the claim expires, using the local clock.
    ///
    /// Check it before a step that must not run twice.
    pub fn remaining(&self) -> Duration {
        self.expires_at.saturating_duration_since(clock::now())
    }

    /// Marks the ID as completed for the next `ttl`, unless the claim has expired and another caller has marked it.
    ///
    /// Retries for up to `publish_timeout` during an outage, and after a lost reply.
    ///
    /// # Errors
    ///
    /// See [`Idempotency::try_begin`]. Because the work is done, an error leaves the claim in place
    /// until it expires.
    pub fn complete(mut self, ttl: Duration) -> Result<Completion> {
        self.release_on_drop = false;
        check_ttl("complete", ttl).map_err(|e| self.shared.add_context(e))?;

        let args = (&self.token, DONE, clock::ceil_ms(ttl));
        let command = |mode| COMPLETE_CLAIM.command(mode, &self.key[..], args);
        let deadline = self.shared.deadline();
        let mut may_be_applied = false;
        let attempt = || {
            let reply = self.run("complete", command, deadline.for_attempt());
            reply.map_err(|e| {
                may_be_applied |= e.outcome() != Outcome::NotApplied;
                if may_be_applied {
                    e.with_outcome(Outcome::Unknown)
                } else {
                    e
                }
            })
        };

        // The script is safe to repeat, and the work would run again after an error.
        let reply = retry_until(deadline, Error::is_retryable, |_, later| later, attempt)?;

        Ok(match reply {
            Value::Int(WAS_HELD) => Completion::InTime,
            // An attempt without a reply may have replaced the token already.
            Value::Int(WAS_COMPLETED) if may_be_applied && !self.remaining().is_zero() => {
                Completion::InTime
            }
            _ => Completion::Late,
        })
    }

    /// Releases the claim so that another call can acquire it. Returns `false` if it had already
    /// expired.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or rejects the command. The claim still expires after its TTL.
    pub fn release(mut self) -> Result<bool> {
        self.release_now()
    }

    fn release_now(&mut self) -> Result<bool> {
        self.release_on_drop = false;
        let lock = Lock::new(&self.key, &self.token);
        let command = |mode| lock.with_mode(mode).release().into_cmd();
        let reply = self.run("release", command, self.shared.deadline())?;
        Ok(reply == Value::Int(WAS_HELD))
    }

    fn run(
        &self,
        operation: &'static str,
        command: impl Fn(EvalMode) -> Cmd,
        deadline: Deadline,
    ) -> Result<Value> {
        let run = |mode| {
            self.shared
                .call(&command(mode), Repeat::IfNotApplied, deadline)
        };
        with_eval_fallback(run).map_err(|e| e.with_operation(operation))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if !self.release_on_drop {
            return;
        }
        if let Err(e) = self.release_now() {
            log::warn!(
                "failed to release an idempotency claim: {e} (event=claim_release_failed \
             expires_in={:?})",
                self.remaining()
            );
        }
    }
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claim")
            .field("key", &String::from_utf8_lossy(&self.key))
            .field("remaining", &self.remaining())
            .finish_non_exhaustive()
    }
}
