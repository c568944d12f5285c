//! Servers with replicas, and clients that count those as in sync.

use std::{collections::BTreeSet, time::Duration};

use streamlane::{
    config::BufferedPublisherSettings,
    testing::{Client, PrivateServer, ServerBuilder},
    *,
};

use super::TOPIC;
use crate::support::{harness::PrivateCluster, *};

/// The timeout of calls that are expected to fail.
pub const FAILING_TIMEOUT: Duration = ms(1500);

/// Returns settings with which every call ends after `timeout`, including the wait for a buffered message.
pub fn limited_settings(url: &str, timeout: Duration) -> Settings {
    let buffered = BufferedPublisherSettings::default().delivery_timeout(timeout);
    let settings = settings(url, TOPIC, 1).with_buffered_publisher(TOPIC, buffered);
    settings.publish_timeout(timeout)
}

/// Opens a client whose writes to [`TOPIC`] wait for no replica.
pub fn open_without_waits(url: &str) -> Streams {
    let settings = limited_settings(url, WAIT_TIMEOUT);
    let topic = settings.topic(TOPIC).wait_for_replicas(0);
    Streams::open(settings.with_topic(TOPIC, topic)).unwrap()
}

/// Opens a client that counts the only replica of `primary` as in sync.
pub fn open_in_sync(primary: &PrivateServer, settings: Settings) -> (Streams, Publisher) {
    wait_for_acknowledgement(primary);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher(TOPIC).unwrap();
    wait_for_in_sync(&streams, &[1]);
    (streams, publisher)
}

/// Waits until the client's primaries have these numbers of replicas in sync, in ascending order.
#[track_caller]
pub fn wait_for_in_sync(streams: &Streams, expected: &[u32]) {
    wait_until(&format!("{expected:?} replicas in sync"), || {
        in_sync(streams) == expected
    });
}

pub fn in_sync(streams: &Streams) -> Vec<u32> {
    let primaries = streams.health().replicas;
    sorted(primaries.iter().map(|primary| primary.in_sync).collect())
}

/// Waits until a replica has acknowledged a new write, so that a new client counts it at once.
pub fn wait_for_acknowledgement(primary: &PrivateServer) {
    let mut client = primary.client().unwrap();
    let key = format!("{{{TOPIC}}}:acknowledged");
    client.command(&["INCR", &key]).unwrap();
    wait_until("the replica to acknowledge a write", || {
        client.command(&["WAIT", "1", "500"]).unwrap().int() == Some(1)
    });
}

/// Starts a cluster with one replica for each primary. A frozen or slow node causes no failover.
pub fn replicated_cluster(builder: ServerBuilder, primaries: usize) -> PrivateCluster {
    capture_logs();
    let builder = builder.arg("--cluster-node-timeout").arg("60000");
    PrivateCluster::start_with(&builder, primaries, 1).unwrap()
}

/// Closes the connections whose name contains `name`. Panics if there are none.
#[track_caller]
pub fn kill_connections(server: &PrivateServer, name: &str) {
    let ids = connections(server, name);
    assert!(!ids.is_empty(), "no connection is named {name}");
    for id in ids {
        run_command(server, &["CLIENT", "KILL", "ID", &id.to_string()]);
    }
}

/// Asserts that `call` fails as `NotDurable`. Repeats it if a busy machine makes it time out before its wait.
#[track_caller]
pub fn assert_not_durable(name: &str, call: impl Fn() -> Result<()>) {
    wait_until(&format!("{name} to fail as NotDurable"), || {
        let Err(e) = call() else {
            panic!("{name} succeeded without the replica");
        };
        let is_late = matches!(e.kind(), ErrorKind::Timeout | ErrorKind::Connect);
        assert!(is_late || e.kind() == ErrorKind::NotDurable, "{name}: {e}");
        !is_late
    });
}

/// Records the commands of a server together with their TCP connections.
pub struct CommandLog(Client);

/// The lines that `MONITOR` has reported.
pub struct Commands(Vec<String>);

impl CommandLog {
    pub fn start(server: &PrivateServer) -> Self {
        let mut client = server.client().unwrap();
        client.set_timeout(WAIT_TIMEOUT).unwrap();
        client.command(&["MONITOR"]).unwrap();
        Self(client)
    }

    pub fn finish(mut self, server: &PrivateServer) -> Commands {
        const END: &str = "end-of-log";
        run_command(server, &["ECHO", END]);
        let lines = std::iter::repeat_with(|| self.0.receive().unwrap().text());
        Commands(lines.take_while(|line| !line.contains(END)).collect())
    }
}

impl Commands {
    /// Returns the addresses of the connections that sent a command that begins with `start`. Ignores scripts.
    pub fn senders(&self, start: &[&str]) -> BTreeSet<&str> {
        let start = format!("\"{}\"", start.join("\" \""));
        let lines = self.0.iter().filter_map(|line| line.split_once("] "));
        lines
            .filter(|(_, command)| command.starts_with(&start))
            .filter_map(|(source, _)| source.rsplit(' ').next())
            .filter(|address| *address != "lua")
            .collect()
    }
}
