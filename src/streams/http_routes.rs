//! Routes of the HTTP endpoint.

use std::{net::ToSocketAddrs, sync::Arc, time::Duration};

use serde_json::{Value, json};

use super::{Streams, WeakStreams};
use crate::{
    assignment::{Member, Ownership},
    error::Result,
    health::{Health, HttpResponse, HttpServer, PartitionStatus, Routes},
    metrics::PublishStats,
};

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
/// Content type of the Prometheus text format.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

const INDEX: &str = "\
/metrics  Prometheus metrics
/healthz  liveness: 503 if the process needs a restart
/readyz   readiness: 503 while starting or unhealthy
/status   detailed status as JSON
";

impl Streams {
    /// Serves metrics and health over HTTP on a background thread, until the returned server is
    /// dropped.
    ///
    /// - `/metrics`: the [metrics](Self::metrics) in Prometheus text format.
    /// - `/healthz` (liveness): 503 if a consumer thread exited unexpectedly, a handler has not
    ///   returned for `StalledSeconds`, or a lagging partition has made no progress for
    ///   `UnhealthyBehindSeconds` (if set). Redis outages, lag, and blocked or stopped partitions
    ///   do not count, because a restart would not fix them.
    /// - `/readyz` (readiness): 503 until a partition has been read, and while
    ///   [`health`](Self::health) is unhealthy.
    /// - `/status`: health, partitions, ownership and publish counters as JSON.
    ///
    /// There is no authentication, and responses include names and error messages, so bind to a
    /// loopback or pod address. Up to 32 clients are served concurrently, for at most 5 s each; a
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
        HttpServer::start(addr, Arc::new(self.downgrade()))
    }
}

impl Routes for WeakStreams {
    fn page(&self, path: &str) -> Option<HttpResponse> {
        let render = match path {
            "/" => |_: &Streams| ok(TEXT, INDEX.into()),
            "/metrics" => |s: &Streams| ok(METRICS, s.metrics().to_prometheus()),
            "/healthz" => |s: &Streams| liveness(&s.health()),
            "/readyz" => |s: &Streams| readiness(&s.health()),
            "/status" => |s: &Streams| ok(JSON, format!("{:#}\n", status(s))),
            _ => return None,
        };
        Some(
            self.upgrade()
                .map_or_else(stopped, |streams| render(&streams)),
        )
    }
}

fn ok(content_type: &'static str, body: String) -> HttpResponse {
    HttpResponse {
        is_ok: true,
        content_type,
        body,
    }
}

fn stopped() -> HttpResponse {
    HttpResponse {
        is_ok: false,
        ..ok(TEXT, "stopped\n".into())
    }
}

fn liveness(health: &Health) -> HttpResponse {
    if health.is_live() {
        return ok(TEXT, "alive\n".into());
    }
    HttpResponse {
        is_ok: false,
        ..ok(TEXT, health.liveness_failures.join("\n") + "\n")
    }
}

fn readiness(health: &Health) -> HttpResponse {
    HttpResponse {
        is_ok: health.is_ready(),
        ..ok(TEXT, format!("{health}\n"))
    }
}

fn status(streams: &Streams) -> Value {
    let health = streams.health();
    json!({
        "health": {
            "status": format!("{:?}", health.status),
            "rule": format!("{:?}", health.rule),
            "description": health.description,
        },
        "partitions": streams.partitions().iter().map(partition).collect::<Vec<_>>(),
        "ownership": streams.ownership().iter().map(ownership).collect::<Vec<_>>(),
        "published": streams.publish_stats().iter().map(published).collect::<Vec<_>>(),
    })
}

fn ms(time: Option<Duration>) -> Value {
    time.map_or(Value::Null, |t| json!(t.as_millis() as u64))
}

/// Unknown values are `null`.
fn partition(p: &PartitionStatus) -> Value {
    let is_partition = p.partition != PartitionStatus::RETRIES;
    json!({
        "topic": &*p.topic,
        "consumer": &*p.consumer,
        "partition": is_partition.then_some(p.partition),
        "state": format!("{:?}", p.state),
        "reason": p.reason,
        "inStateMs": ms(Some(p.in_state)),
        "position": p.position.id.to_string(),
        "tail": p.tail.map(|id| id.to_string()),
        "lagEntries": p.lag_entries,
        "lagMs": ms(p.lag),
        "streamLength": p.stream_length,
        "sampleAgeMs": ms(p.sample_age),
        "unread": p.unread,
        "pending": p.pending,
        "handled": p.handled,
        "skipped": p.skipped,
        "deadLetters": p.dead_lettered,
        "retried": p.retried,
        "failures": p.failures,
        "gaps": p.gaps,
        "lost": p.lost,
        "handlerForMs": ms(p.handler_elapsed),
        "attempt": p.attempt,
    })
}

fn member(m: &Member) -> Value {
    json!({ "instance": m.instance, "pod": m.pod, "epoch": m.epoch })
}

fn ownership(o: &Ownership) -> Value {
    let members = |some: &[Member]| some.iter().map(member).collect::<Vec<_>>();
    let owners = o.owners.iter().map(|owner| owner.as_ref().map(member));
    let contested = o.contested.iter();
    let contested = contested.map(|(p, by)| json!({ "partition": p, "by": member(by) }));
    json!({
        "topic": &*o.topic,
        "consumer": &*o.consumer,
        "mode": format!("{:?}", o.mode),
        "standing": format!("{:?}", o.lease_state),
        "me": o.me.as_ref().map(member),
        "owned": o.owned,
        "owners": owners.collect::<Vec<_>>(),
        "members": members(&o.members),
        "contested": contested.collect::<Vec<_>>(),
        "unownedForMs": ms(o.unowned_for),
    })
}

fn published(p: &PublishStats) -> Value {
    json!({
        "topic": p.topic,
        "stored": p.stored,
        "refused": p.refused,
        "unknown": p.unknown,
        "repeated": p.repeated,
        "dropped": p.dropped,
        "returned": p.returned,
        "queued": p.queued,
        "scheduled": p.scheduled,
        "moved": p.moved,
        "putOff": p.postponed,
    })
}
