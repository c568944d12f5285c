//! Serves health endpoints and shuts down cleanly on SIGTERM, which it sends to itself.
//!
//! Run with `cargo run --example graceful_shutdown [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{
    io::{self, Write},
    net::{SocketAddr, TcpStream},
    sync::mpsc,
    thread,
    time::Duration,
};

use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};
use streamlane::{Streams, testing::eventually};

const TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("orders")?;
    let streams = Streams::connect(&sandbox.url)?;
    let http = streams.serve_http("127.0.0.1:0")?;
    let mut signals = Signals::new([SIGINT, SIGTERM])?;

    let (sender, processed) = mpsc::channel();
    let consumer = streams
        .consumer(&sandbox.topic)
        .name("billing")
        .handler(move |message| Ok(sender.send(message.id())?))
        .start()?;

    let handle = streams.clone();
    thread::Builder::new().spawn(move || {
        signals.forever().next();
        handle.stop()
    })?;

    // Simulate production: send a message, probe the endpoints, then terminate the service.
    let publisher = streams.publisher(&sandbox.topic)?;
    let id = publisher.publish("customer-7", "OrderPlaced", "tea")?;
    assert_eq!(processed.recv_timeout(TIMEOUT)?, id);
    for path in ["/healthz", "/readyz", "/metrics"] {
        let is_ok = || get(http.addr(), path).is_ok_and(|r| r.starts_with("HTTP/1.1 200"));
        assert!(eventually(TIMEOUT, is_ok));
        println!("GET {path}: 200");
    }
    signal_hook::low_level::raise(SIGTERM)?;

    streams.wait()?;
    let report = consumer.stop();
    assert!(report.positions.contains(&id));
    assert!(report.uncommitted.is_empty() && report.still_running.is_empty());
    println!("stopped with all positions committed");
    Ok(())
}

fn get(addr: SocketAddr, path: &str) -> io::Result<String> {
    let mut socket = TcpStream::connect(addr)?;
    write!(socket, "GET {path} HTTP/1.1\r\nHost: {addr}\r\n\r\n")?;
    io::read_to_string(socket)
}
