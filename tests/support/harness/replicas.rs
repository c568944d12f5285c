//! Turns private servers into replicas and sentinels.

use std::{io, time::Duration};

use streamlane::testing::{PrivateServer, ServerBuilder, eventually};

/// Makes `replica` follow the primary or relay on `port`. Does not wait.
pub fn follow(replica: &PrivateServer, port: u16) -> io::Result<()> {
    let command = ["REPLICAOF", "127.0.0.1", &port.to_string()];
    replica.command(&command).map(drop)
}

pub fn is_linked(replica: &PrivateServer) -> bool {
    let info = replica.command(&["INFO", "replication"]);
    info.is_ok_and(|info| info.text().contains("master_link_status:up"))
}

/// Like [`follow`], and waits until the link is up.
pub fn link(replica: &PrivateServer, port: u16) -> io::Result<()> {
    follow(replica, port)?;
    if eventually(Duration::from_mins(1), || is_linked(replica)) {
        return Ok(());
    }
    Err(io::Error::other(
        "timed out waiting for the replication link",
    ))
}

/// Configures a sentinel that monitors the primary on `port` as `service`.
pub fn sentinel(builder: ServerBuilder, service: &str, port: u16, quorum: u32) -> ServerBuilder {
    let monitor = format!("sentinel monitor {service} 127.0.0.1 {port} {quorum}");
    builder.tcp().arg("--sentinel").config(monitor)
}
