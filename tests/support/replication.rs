//! Replicas and sentinels.

use streamlane::testing::{PrivateServer, ServerBuilder};

use super::{capture_logs, command_text, run_command, wait_until};

/// The name under which the sentinels monitor the primary.
pub const SERVICE: &str = "main";

/// Starts a primary and its replica.
pub fn replicated_pair(builder: ServerBuilder) -> [PrivateServer; 2] {
    capture_logs();
    let builder = builder.tcp().config("repl-diskless-sync no");
    let [primary, replica] = [(); 2].map(|()| builder.clone().start().unwrap());
    demote(&replica, &primary);
    wait_until("the replication link", || is_linked(&replica));
    [primary, replica]
}

pub fn promote(replica: &PrivateServer) {
    run_command(replica, &["REPLICAOF", "NO", "ONE"]);
}

pub fn demote(server: &PrivateServer, primary: &PrivateServer) {
    run_command(
        server,
        &["REPLICAOF", "127.0.0.1", &primary.port().to_string()],
    );
}

pub fn is_linked(replica: &PrivateServer) -> bool {
    command_text(replica, &["INFO", "replication"]).contains("master_link_status:up")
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
    let monitor = format!("sentinel monitor {SERVICE} 127.0.0.1 {port} 2");
    builder.tcp().arg("--sentinel").config(monitor)
}

/// Returns the port of the primary according to `sentinel`.
pub fn announced_port(sentinel: &PrivateServer) -> u16 {
    let address = run_command(sentinel, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE]);
    address.items()[1].text().parse().unwrap()
}
