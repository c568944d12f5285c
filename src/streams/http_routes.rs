//! Routes of the HTTP endpoint.

use std::{
    net::{IpAddr, ToSocketAddrs},
    sync::Arc,
    time::Duration,
};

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
    /// Only a peer on loopback gets descriptions, because they can quote a handler's error, a panic or a message. Any
    /// other peer gets the same status code with only the status and the cause, and `null` for `description` and `reason`
    /// in `/status`. A proxy on the same host or in the same pod counts as a peer on loopback.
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
        HttpServer::start(addr, Arc::new(move |path, peer| route(&weak, path, peer)))
    }
}

/// What a peer may read.
#[derive(Clone, Copy, PartialEq)]
enum Detail {
    /// Names, numbers and enums.
    Causes,
    /// Also free text, which can contain the application's data.
    Descriptions,
}

impl Detail {
    fn for_peer(peer: IpAddr) -> Self {
        // A listener on `[::]` reports an IPv4 peer as a mapped address.
        if peer.to_canonical().is_loopback() {
            Self::Descriptions
        } else {
            Self::Causes
        }
    }

    /// Returns `text` if the peer may read it. All free text in a response must pass through here.
    fn reveal<T>(self, text: T) -> Option<T> {
        (self == Self::Descriptions).then_some(text)
    }
}

fn route(weak: &WeakStreams, path: &str, peer: IpAddr) -> HttpResponse {
    let render: fn(&Streams, Detail) -> HttpResponse = match path {
        "/" => |_, _| HttpResponse::text(HttpResponse::OK, INDEX),
        "/metrics" => |s, _| HttpResponse::ok(METRICS, s.metrics().to_prometheus()),
        "/healthz" => |s, detail| liveness(&s.health(), detail),
        "/readyz" => |s, detail| readiness(&s.health(), detail),
        "/status" => {
            |s, detail| HttpResponse::ok(JSON, escape_json(&format!("{:#}\n", status(s, detail))))
        }
        _ => return HttpResponse::text(HttpResponse::NOT_FOUND, "not found\n"),
    };

    match weak.upgrade() {
        Some(streams) => render(&streams, Detail::for_peer(peer)),
        None => HttpResponse::text(HttpResponse::UNAVAILABLE, "stopped\n"),
    }
}

fn liveness(health: &Health, detail: Detail) -> HttpResponse {
    if health.is_live() {
        return HttpResponse::text(HttpResponse::OK, "alive\n");
    }
    let failures = detail.reveal(health.liveness_failures.join("\n"));
    let text = failures.unwrap_or_else(|| format!("needs a restart: {}", summary(health)));
    HttpResponse::text(HttpResponse::UNAVAILABLE, text + "\n")
}

fn readiness(health: &Health, detail: Detail) -> HttpResponse {
    let status = if health.is_ready() {
        HttpResponse::OK
    } else {
        HttpResponse::UNAVAILABLE
    };
    let description = detail.reveal(health.to_string());
    let text = description.unwrap_or_else(|| summary(health));
    HttpResponse::text(status, text + "\n")
}

/// Formats `health` without its description.
fn summary(health: &Health) -> String {
    match health.cause {
        Cause::Healthy => format!("{:?}", health.status),
        cause => format!("{:?} ({cause})", health.status),
    }
}

fn status(streams: &Streams, detail: Detail) -> Value {
    let health = streams.health();
    let partitions = streams.partitions();
    let mut status = json!({
        "health": {
            "status": health.status,
            "cause": health.cause,
            "description": detail.reveal(&health.description),
        },
        "partitions": partitions.iter().map(|p| partition(p, detail)).collect::<Vec<_>>(),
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
fn partition(p: &PartitionStatus, detail: Detail) -> Value {
    json!({
        "topic": &*p.topic,
        "consumer": &*p.consumer,
        "partition": p.partition.partition().map_or(json!("retry"), Value::from),
        "lane_state": format!("{:?}", p.state),
        "cause": diagnose(p).first().map_or(Cause::Healthy, |problem| problem.cause),
        "reason": detail.reveal(&p.reason),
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

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests {
    use super::*;
    use crate::{
        HandlerResult, Message, Settings,
        config::{OnError, TopicSettings},
        health::{HealthContext, evaluate},
        testing::{PrivateServer, eventually},
    };

    const SECRET: &str = "ann@example.com";

    #[test]
    fn only_a_peer_on_loopback_reads_the_text_of_a_failure() {
        let handlers: [fn(&Message<'_>) -> HandlerResult; 3] = [
            |_| Err(SECRET.into()),
            |_| panic!("{SECRET}"),
            |message| Err(String::from_utf8_lossy(message.body()).into_owned().into()),
        ];
        let server = PrivateServer::start().unwrap();
        for (n, handler) in handlers.into_iter().enumerate() {
            let topic = format!("t{n}");
            let settings = Settings::default().url(server.url());
            let settings = settings.with_topic(&topic, TopicSettings::default().partitions(1));
            let streams = Streams::open(settings).unwrap();
            let publisher = streams.publisher(&topic).unwrap();
            publisher.publish(SECRET, SECRET, SECRET).unwrap();
            let consumer = streams
                .consumer(&topic)
                .name("c")
                .on_error(OnError::StopPartition);
            let _consumer = consumer.handler(handler).start().unwrap();
            let has_stopped = || streams.health().cause == Cause::Stopped;
            assert!(eventually(Duration::from_mins(1), has_stopped));

            for (peer, is_local) in [
                ("127.0.0.1", true),
                ("::1", true),
                ("::ffff:127.0.0.1", true),
                ("192.0.2.1", false),
                ("::ffff:192.0.2.1", false),
                ("2001:db8::1", false),
            ] {
                let get = |path| text(&route(&streams.downgrade(), path, peer.parse().unwrap()));
                for path in ["/readyz", "/status"] {
                    let response = get(path);
                    assert_eq!(response.contains(SECRET), is_local, "{peer}: {response}");
                    assert!(response.contains("Unhealthy") && response.contains("stopped"));
                }
                for path in ["/healthz", "/metrics"] {
                    assert!(!get(path).contains(SECRET), "{peer} {path}");
                }
            }
        }
    }

    #[test]
    fn failed_probes_keep_their_status_code_without_descriptions() {
        let context = HealthContext {
            connection_error: Some(SECRET.into()),
            liveness_failures: vec![SECRET.into()],
            ..HealthContext::default()
        };
        let health = evaluate(&[], &context);
        for probe in [liveness, readiness] {
            assert!(text(&probe(&health, Detail::Descriptions)).contains(SECRET));
            let response = text(&probe(&health, Detail::Causes));
            assert!(response.starts_with("HTTP/1.1 503"), "{response}");
            assert!(
                response.ends_with("Unhealthy (unreachable)\n"),
                "{response}"
            );
            assert!(!response.contains(SECRET), "{response}");
        }
    }

    fn text(response: &HttpResponse) -> String {
        String::from_utf8(response.encode(true)).unwrap()
    }
}
