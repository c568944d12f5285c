//! Runs the tutorial's service, restarts Redis under it, and stops it with `SIGTERM`.
//!
//! Run with `cargo run --example tutorial`. The service is in `tutorial/main.rs`.
#![allow(clippy::disallowed_methods, clippy::print_stdout)]

#[allow(dead_code)]
mod support;

mod service {
    use crate::support as env_logger;

    pub(crate) fn run() -> anyhow::Result<()> {
        main()
    }

    include!("tutorial/main.rs");

    #[test]
    fn table_outside_of_the_settings_is_refused() -> anyhow::Result<()> {
        let service = include_str!("production/service.toml");
        let file = format!("probes = ''\n[streamlane]\n{service}");
        let nested = file.replace("\n[topics", "\n[streamlane.topics");
        let nested = nested.replace("\n[consumers", "\n[streamlane.consumers");

        let settings = parse_config(&nested)?.streamlane;
        assert_eq!(settings.topic("orders").partitions, Some(8));

        for (right, wrong, named) in [
            ("\n[streamlane.topics", "\n[topics", "`topics`"),
            ("\n[streamlane.consumers", "\n[consumers", "`consumers`"),
            ("\n[streamlane]", "", "unknown field"),
            ("\n[streamlane]", "\n'OTHER_PASSWORD", "line 2:"),
        ] {
            let error = parse_config(&nested.replace(right, wrong)).err();
            let text = format!("{error:?}");
            assert!(text.contains(named), "{text}");
            assert!(!text.contains("_PASSWORD"), "{text}");
        }
        Ok(())
    }
}

use std::{
    env, fs,
    io::{self, Write},
    net::TcpStream,
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use streamlane::testing::{Aof, PrivateServer, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

fn main() -> anyhow::Result<()> {
    if env::args().any(|arg| arg == "--service") {
        return service::run();
    }

    let server = PrivateServer::builder().aof(Aof::EverySecond).start()?;
    let config = include_str!("tutorial/meter.toml").replace("0.0.0.0:9464", "127.0.0.1:0");
    let config = config.replace("redis://127.0.0.1:6390", &server.url());
    fs::write(server.dir().join("meter.toml"), config)?;
    let path = server.dir().join("output");
    let output = || fs::read_to_string(&path).unwrap_or_default();
    let mut child = Command::new(env::current_exe()?)
        .arg("--service")
        .current_dir(server.dir())
        .stdout(fs::File::create(&path)?)
        .spawn()?;

    let result = restart_redis(&server, output);
    kill_process(Pid::from_child(&child), Signal::TERM)?;
    let status = child.wait()?;
    println!("{}the service ended with {status}", output());
    ensure!(status.success() && output().matches("no credit").count() <= 2);
    result
}

fn restart_redis(server: &PrivateServer, output: impl Fn() -> String) -> anyhow::Result<()> {
    ensure!(eventually(TIMEOUT, || output().contains('\n')));
    let output_at_start = output();
    let address = output_at_start.split_whitespace().nth(3);
    let address = address.context("the service has not printed its address")?;
    server.stop()?;
    server.restart()?;
    for text in ["ann has no credit", "bob has no credit"] {
        ensure!(eventually(TIMEOUT, || output().contains(text)), text);
    }

    for path in ["/healthz", "/readyz", "/metrics"] {
        let is_ok = || get(address, path).is_ok_and(|reply| reply.starts_with("HTTP/1.1 200"));
        ensure!(eventually(TIMEOUT, is_ok), path);
    }
    Ok(())
}

fn get(address: &str, path: &str) -> io::Result<String> {
    let mut socket = TcpStream::connect(address)?;
    write!(socket, "GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n")?;
    io::read_to_string(socket)
}
