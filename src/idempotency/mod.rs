//! Detects duplicates, which at-least-once delivery can cause.
//!
//! [`Idempotency`] records the IDs that were processed, and a [`Claim`] reserves an ID while its
//! work runs. A [`Forwarder`] publishes the [`Outputs`] of a forwarding handler without
//! duplicates. See [outbox and idempotency](crate::guide::state#outbox), and [forwarding](crate::guide::state#forwarding).

mod forward_call;
pub(crate) mod forwarder;
mod forwarding_handler;
mod outputs;
mod source;

use std::{
    cell::Cell,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use redis::{Cmd, Value};

use crate::{
    base::{Deadline, MIN_SILENCE, clock, log},
    client::Context,
    config::{AclRole, AclRules},
    error::{Error, ErrorKind, Outcome, Result},
    message::wait_for_own_outputs,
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
    server::ServerWatch,
    state::PrefixClient,
    wire::InstanceId,
};

pub(crate) use self::forwarding_handler::{ForwardingHandler, forwarding_handler};
pub use self::{forwarder::Forwarder, outputs::Outputs};

scripts! {
    COMPLETE_CLAIM = "complete_claim", "allow-oom", [];
}

/// Detects repeated IDs, so that redelivered messages and retried requests are not processed twice.
///
/// Created by [`Streams::idempotency`](crate::Streams::idempotency).
/// Cloning is cheap. Clones run [up to 64 calls](crate::guide::publishing#sharing-a-handle) at the same time.
///
/// IDs are compared bytewise within a scope and are shared with other RedisEvents clients. Without replicas, each call
/// takes one round trip and blocks for at most `publish_timeout`. A connection that was unused for longer than half of that may
/// be checked first.
///
/// Like a publish, each call other than a release waits for the
/// [replicas in sync](crate::guide::production#replicas-in-sync), or for the number in the top-level `wait_for_replicas`, so a
/// failover keeps its marker. That adds up to two round trips. If they do not confirm in time, the call fails with [`ErrorKind::NotDurable`]. `claim` and `try_begin` then remove
/// their marker, which can take another second.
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
/// | The marker is lost (a crash of Redis, eviction) | May run **twice** | May run **twice** |
///
/// A forwarder that [replaces one of RedisEvents](Forwarder::replace_redis_events) uses the scope named after its target
/// topic, where every forwarded ID counts as completed. Use distinct scope names, such as `shipping/labels`.
///
/// If the work is a publish, use [`Record::dedupe`](crate::Record::dedupe), which stores the message
/// and marker atomically.
#[derive(Clone, Debug)]
pub struct Idempotency {
    shared: Arc<PrefixClient>,
    _watch: Arc<ServerWatch>,
}

/// Marker value for completed work, shared with other RedisEvents clients.
const DONE: &str = "1";

// Replies of the scripts that end a claim.
const WAS_HELD: i64 = 1;
const WAS_COMPLETED: i64 = 2;

impl Idempotency {
    pub(crate) fn new(context: &Context, scope: &str) -> Self {
        let prefix = context.keys.idempotency_prefix(scope);
        let acl = AclRules::of(AclRole::Markers).keys(&prefix);
        let client = PrefixClient::with_target(
            context,
            "streams-dedupe",
            scope,
            &context
                .target
                .with_acl(acl)
                .for_waits(context.settings.durability()),
            prefix,
            vec![&COMPLETE_CLAIM, &RELEASE_LOCK],
        );
        Self {
            _watch: client.watch_expiring_keys(),
            shared: client,
        }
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
        // A marker that waits starts as a claim. Only its token lets a failed wait find or remove it.
        let has_token = Cell::new(false);
        let value = |token: &str, waits: bool| {
            has_token.update(|has_token| has_token || waits);
            if has_token.get() { token } else { DONE }.to_owned()
        };
        let Ok(mut claim) = self.mark(id.as_ref(), ttl, value)? else {
            return Ok(false);
        };

        claim.release_on_drop = false;
        if has_token.get() {
            claim.mark_done_without_wait();
        }
        Ok(true)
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
    /// `?` then blocks the message until that claim ends or expires. Returns [`ErrorKind::Timeout`] if `ttl` has passed during the wait for
    /// replicas.
    ///
    /// Otherwise see [`try_begin`](Self::try_begin). After an [`Unknown`](crate::Outcome::Unknown) outcome
    /// the ID may stay claimed until `ttl` expires.
    pub fn claim(&self, id: impl AsRef<[u8]>, ttl: Duration) -> Result<ClaimResult> {
        let has_waited = Cell::new(false);
        let value = |token: &str, waits: bool| {
            has_waited.update(|has_waited| has_waited || waits);
            token.to_owned()
        };

        let (kind, reason) = match self.mark(id.as_ref(), ttl, value)? {
            // Another caller may have claimed the ID since.
            Ok(claim) if has_waited.get() && claim.remaining().is_zero() => (
                ErrorKind::Timeout,
                "the claim has expired while it waited for the replicas; retry",
            ),
            Ok(claim) => return Ok(ClaimResult::Acquired(claim)),
            // This may be the caller's own claim from before a crash. As an `Ok`, it could be mistaken for finished work.
            Err(existing) if is_token(&existing) => (
                ErrorKind::Conflict,
                "the id is claimed, and its work is not completed; retry until the claim ends or expires",
            ),
            Err(_) => return Ok(ClaimResult::Completed),
        };
        Err(self.shared.add_context(Error::new(kind, "claim", reason)))
    }

    /// Sets the marker if it is absent, and otherwise returns its current value as the inner error. `value` receives the
    /// claim's token, and whether the write waits for replicas.
    fn mark(
        &self,
        id: &[u8],
        ttl: Duration,
        value: impl Fn(&str, bool) -> String,
    ) -> Result<Result<Claim, Vec<u8>>> {
        let shared = &self.shared;
        check_marker("claim", id, ttl).map_err(|e| shared.add_context(e))?;
        let mut claim = Claim {
            shared: Arc::clone(shared),
            key: shared.key(id),
            token: InstanceId::random().to_string(),
            // Measured from before the request, so it never expires later here than on the server.
            expires_at: clock::now() + ttl,
            release_on_drop: false,
        };

        let ttl_ms = clock::ceil_ms(ttl);
        let command = |waits| {
            commands::set_nx_get(&claim.key, &value(&claim.token, waits), ttl_ms).into_cmd()
        };
        let deadline = shared.deadline();
        let has_run = Cell::new(false);
        let attempt = || {
            let reply = shared.write(&claim.key, command, |reply| *reply == Value::Nil, deadline);
            reply.inspect_err(|e| {
                has_run.update(|has_run| has_run || e.kind() == ErrorKind::NotDurable);
            })
        };

        // A failover can end the wait. The next attempt then finds its token on the new primary, or sets it again.
        let may_retry = |e: &Error| has_run.get() && e.is_retryable();
        let reply = shared
            .check_expiring_keys(deadline)
            .and_then(|()| retry_until(deadline, may_retry, |earlier, _| earlier, attempt));
        if reply.is_err() && has_run.get() {
            claim.abandon();
        }

        let existing = match reply.map_err(|e| e.with_operation("claim"))? {
            Value::Nil => None,
            Value::BulkString(existing) => Some(existing).filter(|e| e != claim.token.as_bytes()),
            other => Some(format!("{other:?}").into_bytes()),
        };
        claim.release_on_drop = existing.is_none();
        Ok(existing.map_or(Ok(claim), Err))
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
    /// Retries for up to `publish_timeout` during an outage, and after a lost reply. In a handler, it first waits for the messages
    /// that the call has [enqueued](crate::publisher::BufferedPublisher::enqueue), until the claim expires or the consumer stops.
    ///
    /// # Errors
    ///
    /// See [`Idempotency::try_begin`]. Because the work is done, an error leaves the claim in place
    /// until it expires. If an enqueued message is not stored, the work is not done, and the claim is released.
    pub fn complete(mut self, ttl: Duration) -> Result<Completion> {
        // A redelivery would skip the work, and so would not enqueue them again.
        wait_for_own_outputs(self.remaining())?;
        self.release_on_drop = false;
        check_ttl("complete", ttl).map_err(|e| self.shared.add_context(e))?;

        let deadline = self.shared.deadline();
        let mut may_be_applied = false;
        let attempt = || {
            let by = deadline.for_attempt();
            let has_written = |reply: &Value| *reply == Value::Int(WAS_HELD);
            let write = |mode| {
                let command = |_| self.completion(mode, ttl);
                self.shared.write(&self.key, command, has_written, by)
            };
            with_eval_fallback(write).map_err(|e| {
                let e = e.with_operation("complete");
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

    fn completion(&self, mode: EvalMode, ttl: Duration) -> Cmd {
        let args = (&self.token, DONE, clock::ceil_ms(ttl).max(1));
        COMPLETE_CLAIM.command(mode, &self.key[..], args)
    }

    /// Replaces the token for the rest of its TTL. If that is lost, the token still marks the ID.
    fn mark_done_without_wait(&self) {
        let command = |mode| self.completion(mode, self.remaining());
        let _ = self.run("complete", command, self.short_deadline());
    }

    /// Removes the token of a call that has failed, so that a retry does not find the ID marked.
    fn abandon(&mut self) {
        let _ = self.release_by(self.short_deadline());
    }

    /// Returns the deadline for a request that follows a wait, which may have used up the call's timeout.
    fn short_deadline(&self) -> Deadline {
        Deadline::after(self.shared.timeout().min(MIN_SILENCE))
    }

    /// Releases the claim so that another call can acquire it. Returns `false` if it had already
    /// expired.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or rejects the command. The claim still expires after its TTL.
    pub fn release(mut self) -> Result<bool> {
        self.release_by(self.shared.deadline())
    }

    fn release_by(&mut self, deadline: Deadline) -> Result<bool> {
        self.release_on_drop = false;
        let lock = Lock::new(&self.key, &self.token);
        let command = |mode| lock.with_mode(mode).release().into_cmd();
        let reply = self.run("release", command, deadline)?;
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
        if let Err(e) = self.release_by(self.shared.deadline()) {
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
