//! Routes of the HTTP endpoint.
//!
//! A response has only names, numbers and enums. Free text can contain the application's data, and the peer's address
//! does not identify the reader, because a proxy on the same host can forward any request.

use std::{net::ToSocketAddrs, sync::Arc, time::Duration};

use serde_json::{Value, json};

use super::{Streams, WeakStreams};
use crate::{
    base::escape::escape_json,
    error::Result,
    health::{Cause, Health, HttpResponse, HttpServer, PartitionStatus, diagnose},
    topic::Ownership,
    wire::StreamId,
};

const JSON: &str = "application/json";
/// Content type of the Prometheus text format.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

const INDEX: &str = "\
/metrics  Prometheus metrics
/healthz  liveness: 503 if the process needs a restart
/readyz   readiness: 503 while starting or unable to use Redis
/status   detailed status as JSON
";

impl Streams {
    /// Serves metrics and health over HTTP on a background thread, until the returned server is
    /// dropped.
    ///
    /// - `/metrics`: the [metrics](Self::metrics) in Prometheus text format.
    /// - `/healthz` (liveness): 503 if a consumer thread exited unexpectedly, a handler has not returned for
    ///   `degraded_stalled`, a pool has abandoned too many calls after `handler_timeout`, or a lagging partition has
    ///   made no progress for `unhealthy_behind` (if set). Redis outages, lag, and blocked or stopped partitions do not
    ///   count, because a restart would not fix them.
    /// - `/readyz` (readiness): 503 while a consumer starts, and while the process cannot use Redis. Handler
    ///   errors and full topics do not count; see [`Health::is_ready`].
    /// - `/status`: health, partitions, ownership and publish counters as JSON. Fields are named as
    ///   in `streamlane status --json`, but hold the sampled
    ///   values of [`PartitionStatus`]. In particular, `oldest_age_ms` is the estimate in
    ///   [`PartitionStatus::lag`].
    ///
    /// No response has the description of a problem, because that can quote a handler's error, a panic or a message.
    /// The probes return the status and the cause. Read the description in the log, or from [`health`](Self::health).
    ///
    /// There is no authentication, and every peer can read the names of topics, consumers, instances, servers and error
    /// types, so bind to a loopback or pod address. Up to 32 clients are served concurrently, for at most 5 s each; a
    /// further client evicts the oldest. Request bodies are not read.
    ///
    /// The server does not keep the `Streams` alive. After its last clone is dropped, `/healthz`
    /// and `/readyz` return 503.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let http = streams.serve_http("127.0.0.1:9464")?;
    /// streams.wait()?;
    /// drop(http);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound or the thread cannot be spawned.
    pub fn serve_http(&self, addr: impl ToSocketAddrs) -> Result<HttpServer> {
        let weak = self.downgrade();
        HttpServer::start(addr, Arc::new(move |path| route(&weak, path)))
    }
}

fn route(weak: &WeakStreams, path: &str) -> HttpResponse {
    let render: fn(&Streams) -> HttpResponse = match path {
        "/" => |_| HttpResponse::text(HttpResponse::OK, INDEX),
        "/metrics" => |s| HttpResponse::ok(METRICS, s.metrics().to_prometheus()),
        "/healthz" => |s| liveness(&s.health()),
        "/readyz" => |s| readiness(&s.health()),
        "/status" => |s| HttpResponse::ok(JSON, escape_json(&format!("{:#}\n", status(s)))),
        _ => return HttpResponse::text(HttpResponse::NOT_FOUND, "not found\n"),
    };

    match weak.upgrade() {
        Some(streams) => render(&streams),
        None => HttpResponse::text(HttpResponse::UNAVAILABLE, "stopped\n"),
    }
}

fn liveness(health: &Health) -> HttpResponse {
    if health.is_live() {
        return HttpResponse::text(HttpResponse::OK, "alive\n");
    }
    let text = format!("needs a restart: {}\n", summary(health));
    HttpResponse::text(HttpResponse::UNAVAILABLE, text)
}

fn readiness(health: &Health) -> HttpResponse {
    let status = if health.is_ready() {
        HttpResponse::OK
    } else {
        HttpResponse::UNAVAILABLE
    };
    HttpResponse::text(status, summary(health) + "\n")
}

/// Formats `health` without its description.
fn summary(health: &Health) -> String {
    match health.cause {
        Cause::Healthy => format!("{:?}", health.status),
        cause => format!("{:?} ({cause})", health.status),
    }
}

fn status(streams: &Streams) -> Value {
    let health = streams.health();
    let partitions = streams.partitions();
    let mut status = json!({
        "health": { "status": health.status, "cause": health.cause },
        "partitions": partitions.iter().map(partition).collect::<Vec<_>>(),
        "ownership": streams.ownership().iter().map(ownership).collect::<Vec<_>>(),
        "replicas": health.replicas,
        "published": streams.publish_stats(),
    });

    // The order would otherwise depend on the feature `serde_json/preserve_order`.
    status.sort_all_objects();
    status
}

fn ms(time: Option<Duration>) -> Value {
    time.map_or(Value::Null, |t| json!(t.as_millis() as u64))
}

/// Unknown values are `null`.
fn partition(p: &PartitionStatus) -> Value {
    json!({
        "topic": &*p.topic,
        "consumer": &*p.consumer,
        "partition": p.partition.partition().map_or(json!("retry"), Value::from),
        "lane_state": format!("{:?}", p.state),
        "cause": diagnose(p).first().map_or(Cause::Healthy, |problem| problem.cause),
        "in_state_ms": ms(Some(p.in_state)),
        "position": (p.position.id != StreamId::MIN).then(|| p.position.id.to_string()),
        "tail": p.tail.filter(|id| *id != StreamId::MIN).map(|id| id.to_string()),
        "lag": p.lag_entries,
        "oldest_age_ms": ms(p.lag),
        "length": p.stream_length,
        "sample_age_ms": ms(p.sample_age),
        "unread": p.unread,
        "pending": p.pending,
        "handled": p.handled,
        "skipped": p.skipped,
        "dead_lettered": p.dead_lettered,
        "retried": p.retried,
        "failures": p.failures,
        "gaps": p.gaps,
        "lost": p.lost,
        "handler_busy_ms": ms(p.handler_elapsed),
        "attempt": p.attempt,
    })
}

fn ownership(o: &Ownership) -> Value {
    let owners = o.owners.iter().enumerate();
    let owners = owners.map(|(p, m)| json!({ "partition": p, "owner": m }));
    json!({
        "topic": &*o.topic,
        "consumer": &*o.consumer,
        "mode": o.mode.to_string(),
        "lease_state": format!("{:?}", o.lease_state),
        "member": o.me,
        "owned": o.owned,
        "partitions": owners.collect::<Vec<_>>(),
        "members": o.members,
        "unowned_for_ms": ms(o.unowned_for),
    })
}
