//! The HTTP endpoints for metrics, probes and status.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use streamlane::{
    config::{ConsumerSettings, OnError},
    consumer::LaneState,
    health::HttpServer,
    *,
};

use crate::support::*;

/// A client and its HTTP endpoints.
struct Service {
    streams: Streams,
    http: HttpServer,
}

/// Returns the status code and body.
pub(super) fn get(addr: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), body.to_owned())
}

fn json(addr: SocketAddr) -> serde_json::Value {
    let (status, body) = get(addr, "/status");
    assert_eq!(status, 200);
    serde_json::from_str(&body).unwrap()
}

#[test]
fn endpoints_are_served_until_dropped() {
    let server = server();
    let topic = "h-served";
    let streams = open(&server.url(), topic, 2);
    let http = streams.serve_http("127.0.0.1:0").unwrap();
    let addr = http.addr();
    assert_eq!(
        (get(addr, "/healthz").0, get(addr, "/readyz").0),
        (200, 200)
    );

    let seen = Seen::default();
    let consumer = recording(streams.consumer(topic).name("c"), &seen)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    let ids = publish_to(&streams, topic, 1, &["a", "b"]);
    seen.wait_for(2);
    wait_until("the consumed counter", || {
        let families = prometheus::parse(&get(addr, "/metrics").1).unwrap();
        let consumed = &families["streams_consumed_total"].series;
        consumed.iter().map(|(_, (_, n))| n).sum::<f64>() > 1.0
    });
    assert!(get(addr, "/").1.contains("/metrics"));
    assert_eq!(get(addr, "/nowhere").0, 404);
    assert_eq!(get(addr, "/readyz"), (200, "Healthy\n".into()));

    let status = json(addr);
    assert_eq!(status["health"]["status"], "Healthy");
    let partition = &status["partitions"][1];
    assert_eq!(partition["topic"], topic);
    assert_eq!(
        (&partition["partition"], &partition["handled"]),
        (&1.into(), &2.into())
    );
    assert_eq!(partition["position"], ids[1].to_string());
    assert_eq!(status["ownership"][0]["owned"], serde_json::json!([0, 1]));
    assert_eq!(status["published"][0]["stored"], serde_json::json!([0, 2]));

    drop(consumer);
    drop(streams);
    wait_until("503 after shutdown", || get(addr, "/healthz").0 == 503);
    drop(http);
    assert!(TcpStream::connect(addr).is_err());
}

#[test]
fn no_route_serves_the_text_of_a_failure() {
    type Handler = fn(&Message<'_>) -> HandlerResult;
    const SECRET: &str = "ann@example.com";
    let fails: Handler = |_| Err(SECRET.into());
    let panics: Handler = |_| panic!("{SECRET}");
    let quotes: Handler = |m| Err(String::from_utf8_lossy(m.body()).into_owned().into());
    let blocks: Handler = |_| Err(SECRET).or_block();

    let server = server();
    for (topic, handler, on_error, liveness, cause) in [
        ("h-fails", fails, OnError::StopPartition, 200, "stopped"),
        ("h-panics", panics, OnError::StopPartition, 200, "stopped"),
        ("h-quotes", quotes, OnError::StopPartition, 200, "stopped"),
        ("h-blocks", blocks, OnError::StopPartition, 200, "blocked"),
        ("h-ends", fails, OnError::Fail, 503, "stopped"),
    ] {
        let streams = open(&server.url(), topic, 1);
        let http = streams.serve_http("127.0.0.1:0").unwrap();
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish(SECRET, SECRET, SECRET).unwrap();
        let consumer = streams.consumer(topic).name("c").on_error(on_error);
        let _consumer = consumer.handler(handler).start().unwrap();

        let addr = http.addr();
        wait_until(topic, || {
            streams.health().description.contains(SECRET)
                && get(addr, "/healthz").0 == liveness
                && get(addr, "/readyz").1.contains(cause)
                && json(addr)["health"]["cause"] == cause
        });
        for path in ["/", "/healthz", "/readyz", "/metrics", "/status"] {
            let (_, body) = get(addr, path);
            assert!(!body.contains(SECRET), "{topic} {path}: {body}");
        }
    }
}

#[test]
fn probes_report_panicking_lanes_and_stalled_handlers() {
    let server = server();
    let topic = "h-wedged";
    let streams = open(&server.url(), topic, 2);
    let http = streams.serve_http("127.0.0.1:0").unwrap();
    let addr = http.addr();
    let broken = Arc::new(AtomicBool::new(true));
    let go = Arc::new(AtomicBool::new(false));
    let begin = {
        let broken = Arc::clone(&broken);
        move |p| assert!(p != 0 || !broken.load(SeqCst), "no such core")
    };

    let handle = {
        let go = Arc::clone(&go);
        move |m: &Message<'_>| -> HandlerResult {
            if m.body() == b"wait" {
                wait_until("the test to release the handler", || go.load(SeqCst));
            }
            Ok(())
        }
    };

    let stop_guard = StopOnDrop(&go);
    let builder = streams
        .consumer(topic)
        .name("c")
        .block_timeout(SHORT)
        .degraded_stalled(ms(1000))
        .on_assigned(begin);
    let consumer = builder.handler(handle).start().unwrap();
    for partition in [0, 1] {
        publish_to(&streams, topic, partition, &["fine"]);
    }

    wait_until("/readyz to report the panic", || {
        let health = streams.health().to_string();
        let reason = ["h-wedged[0]/c", "the lane panicked: no such core"];
        get(addr, "/readyz").0 == 503 && reason.iter().all(|part| health.contains(part))
    });
    let handled = |p: usize| consumer.partitions()[p].handled == 1;
    wait_until("the other partition to continue", || handled(1));

    let alive = (200, "alive\n".to_owned());
    assert_eq!(
        get(addr, "/healthz"),
        alive,
        "the lane restarts automatically"
    );

    broken.store(false, SeqCst);
    wait_until("the lane to recover", || handled(0));
    wait_until("readiness", || get(addr, "/readyz").0 == 200);

    publish_to(&streams, topic, 1, &["wait"]);
    wait_until("liveness to fail", || get(addr, "/healthz").0 == 503);
    assert_eq!(
        get(addr, "/healthz").1,
        "needs a restart: Degraded (stalled)\n"
    );
    let reason = streams.health().liveness_failures.join("\n");
    assert!(
        reason.contains("h-wedged[1]/c: the handler has not returned"),
        "{reason}"
    );
    assert_eq!(get(addr, "/readyz").0, 200, "degraded");
    wait_until("the stall warning", || {
        warned("event=handler_stalled topic=h-wedged partition=1 consumer=c").len() == 1
    });

    drop(stop_guard);
    wait_until("the probes to recover", || get(addr, "/healthz").0 == 200);
}

#[test]
fn probes_pass_when_idle_paused_or_without_partitions() {
    let server = server();
    let second = ms(1000);
    let instance = |topic: &str, pod: &str| {
        let consumer = ConsumerSettings::new(topic)
            .name("c")
            .block_timeout(SHORT)
            .unhealthy_behind(second)
            .degraded_lag(second);
        let settings = settings(&server.url(), topic, 1)
            .instance_name(pod)
            .with_consumer(consumer.degraded_stalled(Duration::ZERO));
        let streams = Streams::open(settings.sample_interval(second)).unwrap();
        let http = streams.serve_http("127.0.0.1:0").unwrap();
        Service { streams, http }
    };

    let probes = |service: &Service| {
        let [alive, ready] = ["/healthz", "/readyz"].map(|path| get(service.http.addr(), path));
        ((alive.0, ready.0), alive.1 + &ready.1)
    };

    let go = Arc::new(AtomicBool::new(false));
    let stop_guard = StopOnDrop(&go);
    let opened = Arc::clone(&go);
    let idle = instance("h-silent", "h-silent");

    let handle = move |m: &Message<'_>| -> HandlerResult {
        if m.body() == b"wait" {
            wait_until("the test to release the handler", || opened.load(SeqCst));
        }
        Ok(())
    };

    let builder = idle.streams.consumer("h-silent");
    let silent = builder.handler(handle).start().unwrap();
    publish_to(&idle.streams, "h-silent", 0, &["done"]);
    wait_until("the message to be processed", || {
        silent.partitions()[0].handled == 1
    });

    let held = instance("h-held", "h-held");
    let builder = held.streams.consumer("h-held");
    let paused = recording(builder, &Seen::default()).start().unwrap();
    wait_until_running(&paused);

    paused.pause();
    let without = instance("h-held", "h-without");
    let builder = without.streams.consumer("h-held").max_partitions(0);
    let none = recording(builder, &Seen::default()).start().unwrap();
    publish_to(&held.streams, "h-held", 0, &["waits"]);
    wait_until("the lag to be sampled", || {
        held.streams.partitions()[0].behind_for > Some(second)
    });

    let until = Instant::now() + 2 * second;
    while Instant::now() < until {
        for instance in [&idle, &held, &without] {
            let (status, response) = probes(instance);
            assert_eq!(status, (200, 200), "{response}");
        }
    }
    assert!(silent.partitions()[0].in_state > second && none.owned().is_empty());

    // Lag without progress fails only liveness.
    publish_to(&idle.streams, "h-silent", 0, &["wait"]);
    let (_, mut response) = probes(&idle);
    wait_until("liveness to fail", || {
        let (status, latest) = probes(&idle);
        response = latest;
        status == (503, 200)
    });
    assert_eq!(response.matches("(stalled)").count(), 2, "{response}");

    drop(stop_guard);
    wait_until("the probes to recover", || probes(&idle).0 == (200, 200));
}

/// A restart would fix none of these.
#[test]
fn liveness_passes_when_blocked_stopped_or_disconnected() {
    let server = server();
    let topic = "h-stopped";
    let streams = open(&server.url(), topic, 2);
    let http = streams.serve_http("127.0.0.1:0").unwrap();
    let addr = http.addr();
    let probes = || (get(addr, "/healthz").0, get(addr, "/readyz").0);
    let consumer = streams.consumer(topic).name("c").block_timeout(SHORT);
    let consumer = consumer.shutdown_timeout(SHORT);
    let consumer = consumer.handler(|m: &Message<'_>| match m.body() {
        b"block" => Err("not yet").or_block(),
        b"stop" => Err("no more").or_stop(),
        _ => Ok(()),
    });
    let consumer = consumer.start().unwrap();
    wait_until_running(&consumer);

    publish_to(&streams, topic, 0, &["block"]);
    publish_to(&streams, topic, 1, &["stop"]);
    let is = |p: usize, state| consumer.partitions()[p].state == state;
    wait_until("one blocked and one stopped lane", || {
        is(0, LaneState::Blocked) && is(1, LaneState::Stopped)
    });
    assert_eq!(probes(), (200, 200), "blocked and stopped");

    server.kill();
    wait_until("readiness to fail", || get(addr, "/readyz").0 == 503);
    assert_eq!(get(addr, "/healthz").0, 200, "live while disconnected");
}

#[test]
fn failure_to_listen_names_the_address() {
    let server = server();
    let streams = Streams::connect(server.url()).unwrap();
    let first = streams.serve_http("127.0.0.1:0").unwrap();
    let in_use = first.addr().to_string();

    for (address, cause) in [
        (&*in_use, &*format!("cannot listen on {in_use}: Address")),
        ("192.0.2.1:9464", "cannot listen on 192.0.2.1:9464: "),
        (":9464", "such as 0.0.0.0:9464"),
        ("127.0.0.1", "such as 0.0.0.0:9464"),
    ] {
        let text = streams.serve_http(address).unwrap_err().to_string();
        assert!(text.contains("cannot listen"), "{text}");
        assert!(text.contains(cause), "{text}");
    }

    let none: &[SocketAddr] = &[];
    let text = streams.serve_http(none).unwrap_err().to_string();
    assert!(text.contains("such as 0.0.0.0:9464"), "{text}");
}
