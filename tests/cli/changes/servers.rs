//! The procedures that change servers. Every server starts from its configuration file.

use std::fs;

use streamlane::testing::{PrivateServer, ServerBuilder};

use super::page::Procedure;
use crate::{harness::replicas::sentinel, support::*, time::wait_until};

pub(crate) const ENABLE_AOF: &str = "Turn on the AOF";
pub(super) const REPAIR: &str = "Repair the AOF";
pub(super) const REPLICATION: &str = "By replication";
pub(crate) const COPY: &str = "By copying keys";
pub(crate) const CLUSTER: &str = "To a cluster";
pub(super) const FAILOVER: &str = "Without Sentinel";
pub(super) const SENTINEL: &str = "With Sentinel";

pub(super) fn without_aof() -> ServerBuilder {
    // Unlike `everysec`, this never postpones a write, so a kill loses nothing.
    let builder = PrivateServer::builder().tcp().config("appendfsync no");
    builder.config("repl-diskless-sync no")
}

pub(crate) fn with_aof() -> ServerBuilder {
    without_aof().config("appendonly yes")
}

pub(super) fn replicaof(primary: &PrivateServer) -> String {
    format!("replicaof 127.0.0.1 {}", primary.port())
}

/// Starts a primary and its replica, and returns them with a URL that lists both.
pub(crate) fn start_pair() -> (PrivateServer, PrivateServer, String) {
    let primary = with_aof().start().unwrap();
    let replica = with_aof().config(replicaof(&primary)).start().unwrap();
    wait_for_link(&replica);

    let hosts = [&primary, &replica].map(|server| format!("127.0.0.1:{}", server.port()));
    (primary, replica, format!("redis://{}", hosts.join(",")))
}

pub(super) fn start_sentinel(primary: &PrivateServer) -> PrivateServer {
    let builder = sentinel(PrivateServer::builder(), "mymaster", primary.port(), 1);
    builder.start().unwrap()
}

/// Replaces the lines of the configuration file that start with `prefix`, if any, with `line`.
pub(crate) fn replace_line(server: &PrivateServer, prefix: &str, line: &str) {
    let file = server.dir().join("server.conf");
    let text = fs::read_to_string(&file).unwrap();
    let mut lines: Vec<_> = text.lines().filter(|l| !l.starts_with(prefix)).collect();
    lines.extend([line, ""]);
    fs::write(file, lines.join("\n")).unwrap();
}

pub(super) fn store(server: &PrivateServer, setting: &str) {
    let name = setting.split_inclusive(' ').next().unwrap();
    replace_line(server, name, setting);
}

pub(super) fn wait_for_info(server: &PrivateServer, fields: &[&str]) {
    wait_until(&fields.join(", "), || {
        let info = server.command(&["INFO"]).map(|reply| reply.text());
        info.is_ok_and(|info| fields.iter().all(|field| info.contains(field)))
    });
}

pub(super) fn wait_for_link(replica: &PrivateServer) {
    wait_for_info(replica, &["master_link_status:up"]);
}

pub(crate) fn enable_aof(page: &mut Procedure, server: &PrivateServer) {
    assert_eq!(page.run(), "OK\n");
    wait_for_aof(page);
    page.follow("`appendonly yes` and `aof-load-truncated no`", || {
        store(server, "appendonly yes");
        store(server, "aof-load-truncated no");
    });
}

/// Repeats the next command until it prints every field that the section names.
fn wait_for_aof(page: &mut Procedure) {
    let command = page.take();
    wait_until("the AOF", || {
        let info = page.shell(&command).out;
        let mut fields = page.code_spans().filter(|span| span.starts_with("aof_"));
        fields.all(|field| info.contains(field))
    });
}

/// Restores the backup that `page` names. The services have stopped.
pub(super) fn restore(
    page: &mut Procedure,
    primary: &PrivateServer,
    replicas: &[&PrivateServer],
    sentinel: Option<&PrivateServer>,
) {
    page.follow("Stop the sentinels before the servers", || {
        if let Some(sentinel) = sentinel {
            sentinel.stop().unwrap();
        }
    });
    page.follow("stop the replicas and the primary", || {
        for replica in replicas {
            replica.stop().unwrap();
        }
        primary.stop().unwrap();
    });

    fs::remove_file(primary.dir().join("dump.rdb")).unwrap();
    page.run();
    page.follow("start the primary with `--appendonly no`", || {
        primary.restart_with(&["--appendonly", "no"]).unwrap();
        wait_for_info(primary, &["\nloading:0"]);
    });
    page.follow("[turn on the AOF]", || {
        enable_aof(&mut Procedure::new(ENABLE_AOF, primary), primary);
    });
    page.follow("Restart it without `--appendonly no`", || {
        primary.restart().unwrap();
    });

    page.follow("Start the replicas, and wait", || {
        for replica in replicas {
            replica.restart().unwrap();
            wait_for_link(replica);
        }
    });
    page.follow("then start the sentinels", || {
        if let Some(sentinel) = sentinel {
            sentinel.restart().unwrap();
        }
    });
}

/// Runs the steps of a move that precede the deployment.
pub(super) fn replicate(page: &mut Procedure, old: &PrivateServer, new: &PrivateServer) {
    page.set_host("10.0.0.2", new);
    page.follow("Store `replicaof 10.0.0.1 6379` on the new server", || {
        store(new, &replicaof(old));
        new.restart().unwrap();
    });
    page.run_until("master_link_status:up");

    page.follow("[Turn on the AOF]", || {
        enable_aof(&mut Procedure::new(ENABLE_AOF, new), new);
    });
}

pub(super) fn fail_over(
    page: &mut Procedure,
    old: &PrivateServer,
    new: &PrivateServer,
    other_replicas: &[&PrivateServer],
) {
    page.set_host("10.0.0.2", new);
    page.run_until("OK");
    page.run_until("role:master");

    page.follow("Remove `replicaof` from the new primary", || {
        replace_line(new, "replicaof ", "");
    });
    page.follow("Store `replicaof 10.0.0.2 6379` on the old primary", || {
        store(old, &replicaof(new));
    });
    page.follow("run `REPLICAOF 10.0.0.2 6379`, and store that", || {
        for replica in other_replicas {
            query(replica, &replicaof(new));
            store(replica, &replicaof(new));
        }
    });
}

fn replication_offset(info: &str) -> u64 {
    let offset = info
        .lines()
        .find_map(|l| l.strip_prefix("master_repl_offset:"));
    offset.unwrap().parse().unwrap()
}

pub(super) fn fail_over_with_sentinel(
    page: &mut Procedure,
    new: &PrivateServer,
    sentinel: &PrivateServer,
) {
    page.set_host("10.0.0.2", new);
    page.set_host("10.0.0.3", sentinel);

    assert_eq!(page.run(), "OK\n");
    let paused_at = replication_offset(&page.run());
    let info = page.take();
    wait_until("the replica's offset", || {
        replication_offset(&page.shell(&info).out) >= paused_at
    });

    let new_port = new.port().to_string();
    assert!(!page.run().contains(&new_port));
    page.run_until("OK");
    page.run_until(&new_port);

    assert!(page.run().starts_with("OK"));
    assert_eq!(page.run(), "OK\n");
}
