//! Replicas and sentinels.

use std::time::Duration;

use streamlane::{
    Streams,
    health::Status,
    testing::{Direction, Fault, PrivateServer, Relay, ServerBuilder},
};

#[allow(unused_imports)] // Each binary uses a subset.
pub use super::harness::replicas::{follow, is_linked, link};
use super::{capture_logs, command_text, harness::replicas::sentinel, run_command, wait_until};

/// The name under which the sentinels monitor the primary.
pub const SERVICE: &str = "main";

/// Starts a primary and its replica.
pub fn replicated_pair(builder: ServerBuilder) -> [PrivateServer; 2] {
    capture_logs();
    let builder = builder.tcp().config("repl-diskless-sync no");
    let [primary, replica] = [(); 2].map(|()| builder.clone().start().unwrap());
    link(&replica, primary.port()).unwrap();
    [primary, replica]
}

pub fn promote(replica: &PrivateServer) {
    run_command(replica, &["REPLICAOF", "NO", "ONE"]);
}

pub fn demote(server: &PrivateServer, primary: &PrivateServer) {
    follow(server, primary.port()).unwrap();
}

/// A client counts a replica as in sync only once it has acknowledged data. Unless `WAIT` asks for that, it can take
/// a second, so the speed of a test would decide whether its publishes wait.
pub fn wait_for_acknowledgement(primary: &PrivateServer) {
    let mut client = primary.client().unwrap();
    client.command(&["INCR", "replicated"]).unwrap();
    wait_until("the replica's acknowledgement", || {
        let _ = client.command(&["WAIT", "1", "100"]); // A test can disable the command.
        let info = client.command(&["INFO", "replication"]).unwrap().text();
        info.contains(",state=online,") && !info.contains(",offset=0,")
    });
}

/// Waits until a lane reports a missing replica, while its process is degraded and ready.
#[track_caller]
pub fn wait_for_missing_replica(streams: &Streams) {
    wait_until("a ready process that reports the replica", || {
        let lanes = streams.partitions();
        let is_reported = lanes.iter().any(|p| p.reason.contains("0 of 1 replicas"));
        let health = streams.health();
        is_reported && health.status == Status::Degraded && health.is_ready()
    });
}

/// Returns the comma-separated addresses of `servers`.
pub fn host_list<'a, I: IntoIterator<Item = &'a PrivateServer>>(servers: I) -> String {
    let address = |server: &PrivateServer| format!("127.0.0.1:{}", server.port());
    servers
        .into_iter()
        .map(address)
        .collect::<Vec<_>>()
        .join(",")
}

/// Configures a sentinel with a quorum of two for the primary on `port`.
pub fn sentinel_for(builder: ServerBuilder, port: u16) -> ServerBuilder {
    sentinel(builder, SERVICE, port, 2)
}

/// Returns the port of the primary according to `sentinel`.
pub fn announced_port(sentinel: &PrivateServer) -> u16 {
    let address = run_command(sentinel, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE]);
    address.items()[1].text().parse().unwrap()
}

/// A primary and a replica whose replication link can be stalled.
pub struct Replicated {
    pub primary: PrivateServer,
    pub replica: PrivateServer,
    link: Relay,
}

impl Replicated {
    pub fn start() -> Self {
        Self::start_with(|server| server)
    }

    pub fn start_with(configure: impl Fn(ServerBuilder) -> ServerBuilder) -> Self {
        capture_logs();
        let [primary, replica] = [(); 2].map(|()| {
            let server = configure(PrivateServer::builder().tcp());
            server.config("repl-diskless-sync no").start().unwrap()
        });
        let link = Relay::to(&primary).unwrap();
        follow(&replica, link.addr().port()).unwrap();

        let pair = Self {
            primary,
            replica,
            link,
        };
        pair.catch_up();
        wait_for_acknowledgement(&pair.primary);
        pair
    }

    /// Holds back replication until [`catch_up`](Self::catch_up).
    pub fn stall(&self) {
        self.link.fault(Direction::Replies, Fault::BlackHole);
    }

    /// Delays replication by one to two times `delay`, until [`catch_up`](Self::catch_up).
    pub fn slow_down(&self, delay: Duration) {
        self.link.fault(Direction::Replies, Fault::Delay(delay));
    }

    /// Ends a stall without a write or a wait.
    pub fn resume(&self) {
        self.link.heal();
    }

    /// Waits until the replica has all writes so far.
    pub fn catch_up(&self) {
        self.resume();
        let n = super::command_int(&self.primary, &["INCR", "replicated"]);
        wait_until("the replica to catch up", || {
            run_command(&self.replica, &["ROLE"]).items()[3].text() == "connected"
                && super::exists(&self.replica, "replicated")
                && command_text(&self.replica, &["GET", "replicated"]) == n.to_string()
        });
    }

    pub fn promote(&self) {
        promote(&self.replica);
    }

    /// Makes the old primary a replica of the promoted server.
    pub fn demote(&self) {
        demote(&self.primary, &self.replica);
    }
}
