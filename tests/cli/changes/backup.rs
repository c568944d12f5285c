//! Failures of the backup script, and its deletion of old backups.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use streamlane::testing::PrivateServer;

use super::page::{Procedure, install_tool};
use crate::support::*;

pub(super) const TITLE: &str = "Back up and restore";
const SCRIPT: &str = include_str!("../../../src/examples/production/backup.sh");

/// Returns the script for a server without TLS and passwords, as its comment describes.
fn script(page: &Procedure, server: &PrivateServer) -> String {
    let adjust = |line| match str::split_once(line, '=') {
        Some(("tls", _)) => "tls=",
        Some(("user", _)) => "user=",
        Some(("export REDISCLI_AUTH", _)) => "",
        _ => line,
    };
    let lines: Vec<_> = SCRIPT.lines().map(adjust).collect();
    let port = format!("-p {}", server.port());
    page.fill_in(&lines.join("\n").replace("-p 6379", &port))
}

/// Saves the script, and provides the `redis-check-rdb` of the server's version.
pub(super) fn install(page: &Procedure, server: &PrivateServer) {
    fs::write(server.dir().join("backup.sh"), script(page, server)).unwrap();
    install_tool(&server.dir().join("redis-check-rdb"));
}

fn read_backups(server: &PrivateServer) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(server.dir().join("backups")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// Returns more names than the script keeps, oldest first.
fn old_backups() -> Vec<String> {
    let name = |day| format!("2020010{day}T030000Z.rdb");
    (1..=9).map(name).collect()
}

fn add_files(server: &PrivateServer, names: &[String]) {
    let backups = server.dir().join("backups");
    fs::create_dir_all(&backups).unwrap();
    for name in names {
        fs::write(backups.join(name), name).unwrap();
    }
}

#[test]
fn backup_deletes_only_its_oldest_backups() {
    if !has_redis_cli() {
        return;
    }

    let server = PrivateServer::builder().tcp().start().unwrap();
    let old = old_backups();
    let others = [
        ".incomplete.abcdef",
        "0.rdb",
        "20190101T030000Z.rdb.gz",
        "1-20190101T030000Z.rdb",
        "29990101T030000Z.rdb", // From a parallel run, or a wrong clock.
    ];
    let others = others.map(String::from);
    add_files(&server, &old);
    add_files(&server, &others);

    let mut page = Procedure::new(TITLE, &server);
    install(&page, &server);
    let new = page.run();
    page.skip_rest();

    let kept = old[3..].iter().chain(&others);
    let kept = kept.map(|name| server.dir().join("backups").join(name));
    let mut expected: BTreeSet<_> = kept.collect();
    expected.insert(server.dir().join(new.trim()));

    let actual: BTreeSet<_> = read_backups(&server).into_keys().collect();
    assert_eq!(actual, expected);
}

#[test]
fn failed_backup_exits_with_an_error_and_keeps_earlier_backups() {
    const SLOW: &str = "CONFIG SET rdb-key-save-delay 500000";

    if !has_redis_cli() {
        return;
    }

    // Each case has commands for the server, a replacement for `cp`, and a part of the error.
    for (commands, cp, error) in [
        (&[SLOW][..], "", "not saved in time"),
        (&[SLOW, "BGSAVE"], "", "already in progress"),
        (&["CONFIG SET requirepass secret"], "", "NOAUTH"),
        (&["CONFIG SET port 0"], "", "Could not connect"),
        (&["ACL SETUSER default -info"], "", "NOPERM"),
        (&[], r#"cp() { head -c 200 "$1" >"$2"; }"#, "RDB ERROR"),
        (
            &[],
            "cp() { echo interrupted >&2; kill $$; }",
            "interrupted",
        ),
    ] {
        let server = PrivateServer::builder().tcp().start().unwrap();
        query(&server, "DEBUG POPULATE 40");
        let mut page = Procedure::new(TITLE, &server);
        install(&page, &server);
        page.run();
        page.skip_rest();
        add_files(&server, &old_backups());
        let before = read_backups(&server);
        assert_eq!(before.len(), 10);

        // The server notices the end of a save only periodically.
        crate::time::wait_until("the end of the save", || {
            let info = query(&server, "INFO persistence").text();
            info.contains("rdb_bgsave_in_progress:0")
        });
        for command in commands {
            query(&server, command);
        }

        page.replace("seconds_left=600", "seconds_left=5");
        let output = page.shell(&format!("{cp}\n{}", script(&page, &server)));
        assert!(
            output.status != 0 && output.err.contains(error),
            "{output:?}"
        );
        assert!(read_backups(&server) == before, "{error}");

        // Unlike a kill, this also ends a running save.
        server.stop().unwrap();
    }
}

#[test]
fn backup_of_a_replica_fails_while_it_is_cut_off() {
    if !has_redis_cli() {
        return;
    }

    let builder = PrivateServer::builder().tcp();
    let builder = builder.config("repl-diskless-sync no");
    let [primary, replica] = [(); 2].map(|()| builder.clone().start().unwrap());
    let replicate = format!("REPLICAOF 127.0.0.1 {}", primary.port());
    let is_linked = || {
        let info = query(&replica, "INFO replication").text();
        info.contains("master_link_status:up")
    };
    query(&replica, &replicate);
    crate::time::wait_until("the replication link", is_linked);

    let mut page = Procedure::new(TITLE, &replica);
    install(&page, &replica);
    page.run();
    page.skip_rest();
    let before = read_backups(&replica);

    let assert_fails = || {
        let output = page.shell(&script(&page, &replica));
        assert!(
            output.status != 0 && output.err.contains("cut off"),
            "{output:?}"
        );
        assert!(read_backups(&replica) == before);
    };
    primary.kill();
    crate::time::wait_until("the loss of the link", || !is_linked());
    assert_fails();

    // A replica that has never reached its primary has no data at all.
    query(&replica, "REPLICAOF NO ONE");
    query(&replica, "FLUSHALL");
    query(&replica, &replicate);
    assert_fails();
}
