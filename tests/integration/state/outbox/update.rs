//! Outbox reads, and updates that retry on conflict.

use std::{thread, time::Duration};

use streamlane::{
    state::{Command, Outbox, Reply},
    *,
};

use crate::support::*;

const KEY: &str = "re:{t}:state:n";

fn get() -> Command {
    Command::new("GET").key(KEY)
}

fn increment(outbox: &Outbox, mut after_read: impl FnMut()) -> Result<()> {
    outbox.update(|update| {
        let n = update.read(&get())?.int().unwrap_or(0) + 1;
        after_read();
        update.command(Command::new("SET").key(KEY).arg(n));
        update.send(&Record::new("T", n.to_string()));
        Ok(())
    })
}

#[test]
fn concurrent_updates_are_serialized() {
    for server in [server(), cluster::single_node_cluster()] {
        let streams = open_with_timeout(&server.url(), "t", Duration::from_secs(30));
        thread::scope(|scope| {
            for _ in 0..4 {
                let outbox = streams.outbox("t").unwrap();
                scope.spawn(move || {
                    for _ in 0..25 {
                        increment(&outbox, thread::yield_now).unwrap();
                    }
                });
            }
        });
        let expected: Vec<_> = (1..=100).map(|n| n.to_string()).collect();
        assert_eq!(stored_bodies(&server, "t", 0), expected);
    }
}

#[test]
fn read_rejects_writes_and_reports_server_errors() {
    let server = server();
    let outbox = open(&server.url(), "t", 1).outbox("t").unwrap();
    for command in [
        Command::new("INCR").key(KEY),
        Command::new("TTL").key(KEY),
        Command::new("GET").arg(KEY),
        Command::new("GET").key("elsewhere"),
    ] {
        assert_eq!(
            outbox.read(&command).unwrap_err().kind(),
            ErrorKind::Argument
        );
    }
    assert_eq!(outbox.read(&get()).unwrap(), Reply::Nil);

    run_command(&server, &["SET", KEY, "7"]);
    let e = outbox.read(&Command::new("hgetall").key(KEY)).unwrap_err();
    assert_eq!((e.server_code(), e.key()), (Some("WRONGTYPE"), Some(KEY)));

    run_command(&server, &["CLIENT", "KILL", "TYPE", "normal"]);
    assert_eq!(outbox.read(&get()).unwrap().int(), Some(7));
}

#[test]
fn update_without_writes_still_checks_its_reads() {
    let server = server();
    let outbox = open(&server.url(), "t", 1).outbox("t").unwrap();
    let read = outbox.update(|update| {
        let reply = update.read(&get());
        run_command(&server, &["SET", KEY, "7"]);
        reply
    });
    assert_eq!(read.unwrap().int(), Some(7));
}

#[test]
fn failed_or_always_conflicting_update_publishes_nothing() {
    let server = server();
    let streams = open_with_timeout(&server.url(), "t", Duration::from_secs(2));
    let outbox = streams.outbox("t").unwrap();
    let failed: anyhow::Result<()> = outbox.update(|update| {
        update.send(&Record::new("T", "B"));
        anyhow::bail!("refused")
    });
    assert_eq!(failed.unwrap_err().to_string(), "refused");

    let e = increment(&outbox, || {
        command_int(&server, &["INCR", KEY]);
    })
    .unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Conflict, Outcome::NotApplied)
    );
    assert_eq!(stream_len(&server, "t", 0), 0);
}
