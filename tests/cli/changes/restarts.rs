//! Follows a procedure or a remedy, then kills and restarts each server, and counts its messages.

use std::{fs::File, io::Write};

use streamlane::{Record, Streams, testing::PrivateServer};

use super::{
    backup,
    page::{Procedure, install_tool},
    servers::*,
};
use crate::{logs::*, support::*, time::wait_until};

/// The numbers of messages that are published before and after a procedure.
const BEFORE: usize = 200;
const AFTER: usize = 800;

fn publish(url: &str, count: usize) {
    // The `redis-check-aof` of Redis 7.0 mistakes an AOF for a manifest if any line starts with "file".
    let records = vec![Record::new("file_added", "").partition(0); count];
    let streams = Streams::connect(url).unwrap();
    for result in streams.publisher("t").unwrap().send_batch(&records) {
        result.unwrap();
    }
}

fn count(server: &PrivateServer) -> usize {
    number(server, "XLEN re:s:{t}:0").try_into().unwrap()
}

#[track_caller]
fn assert_survives_restarts(primary: &PrivateServer, replicas: &[&PrivateServer]) {
    // A replica that returns with another role misses the next messages.
    for replica in replicas {
        replica.restart().unwrap();
    }
    publish(&primary.url(), AFTER);

    primary.restart().unwrap();
    let role = query(primary, "ROLE").items()[0].text();
    assert_eq!((&*role, count(primary)), ("master", BEFORE + AFTER));

    for replica in replicas {
        replica.restart().unwrap();
        wait_for_link(replica);
        assert_eq!(count(replica), BEFORE + AFTER);
    }
}

/// Returns the remedy of the finding whose message contains `problem`.
fn remedy(server: &PrivateServer, problem: &str) -> String {
    let output = run(server, &["doctor", "--json"]);
    let status = output.status;
    let mut findings = output.objects(status).into_iter();
    let finding = findings.find(|f| f["message"].as_str().unwrap().contains(problem));
    finding.unwrap()["fix"].as_str().unwrap().to_owned()
}

/// Runs the Redis commands of a remedy, and stores the settings that they change.
fn apply(server: &PrivateServer, remedy: &str) {
    let spans = remedy.split('`').skip(1).step_by(2);
    for command in spans.filter(|span| span.starts_with(char::is_uppercase)) {
        query(server, command);
        wait_for_info(
            server,
            &["aof_rewrite_in_progress:0", "aof_rewrite_scheduled:0"],
        );

        if let Some(settings) = command.strip_prefix("CONFIG SET ") {
            assert!(remedy.contains(" store "), "{remedy}");
            let words: Vec<_> = settings.split(' ').collect();
            for setting in words.chunks(2) {
                store(server, &setting.join(" "));
            }
        }
    }
}

/// Kills the server as if it were writing a transaction to the incremental file with this number.
fn tear_aof(server: &PrivateServer, sequence: u32) {
    server.kill();

    let name = format!("appendonlydir/appendonly.aof.{sequence}.incr.aof");
    let mut file = File::options()
        .append(true)
        .open(server.dir().join(name))
        .unwrap();
    file.write_all(b"*1\r\n$5\r\nMULTI\r\n*2\r\n$3\r\nDEL\r\n$10\r\nre:s:{t}:0\r\n*2\r\n$3\r\nDE")
        .unwrap();
}

#[test]
fn remedies_for_a_missing_aof_keep_all_messages() {
    capture_logs();
    for setting in [
        "save 3600 1",
        "save \"\"",
        "user default on nopass ~* +@all -config|get",
    ] {
        let server = without_aof().config(setting).start().unwrap();
        publish(&server.tcp_url(), BEFORE);

        let remedy = remedy(&server, "AOF is disabled");
        apply(&server, &remedy);
        assert_survives_restarts(&server, &[]);

        assert!(remedy.contains("empties the server") && remedy.contains(ENABLE_AOF));

        // A remedy of `doctor` can restart the server.
        assert!(remedy.find(" store ") < remedy.find("doctor"), "{remedy}");
        if setting.starts_with("save") {
            wait_for_log(&["AOF is disabled", &remedy, &format!(":{})", server.port())]);
        }
    }
}

#[test]
fn remedy_for_a_torn_aof_that_was_loaded_keeps_all_messages() {
    let server = with_aof().start().unwrap();
    publish(&server.url(), BEFORE);
    tear_aof(&server, 1);
    server.restart().unwrap();

    apply(&server, &remedy(&server, "aof-load-truncated yes"));
    assert_survives_restarts(&server, &[]);
}

#[test]
fn each_remedy_for_memory_turns_off_eviction_permanently() {
    for problem in ["maxmemory is not set", "the server evicts"] {
        let builder = with_aof().config("maxmemory-policy allkeys-lru");
        let server = builder.start().unwrap();

        apply(&server, &remedy(&server, problem).replace("<bytes>", "1gb"));
        server.restart().unwrap();

        let policy = query(&server, "CONFIG GET maxmemory-policy");
        assert_eq!(policy.items()[1].text(), "noeviction", "{problem}");
    }
}

#[test]
fn turning_on_the_aof_keeps_all_messages() {
    if !has_redis_cli() {
        return;
    }

    for commands in [
        &["SAVE"][..],
        // The server postpones the AOF until the end of this snapshot.
        &[
            "CONFIG SET rdb-key-save-delay 300000",
            "BGSAVE",
            "CONFIG SET rdb-key-save-delay 0",
        ],
        &["CONFIG SET appendonly yes"],
    ] {
        let server = without_aof().start().unwrap();
        publish(&server.url(), BEFORE);
        for command in commands {
            query(&server, command);
        }

        enable_aof(&mut Procedure::new(ENABLE_AOF, &server), &server);
        assert_survives_restarts(&server, &[]);
    }
}

#[test]
fn repair_of_the_aof_keeps_all_messages() {
    for files in [1, 2] {
        let server = with_aof().config("aof-load-truncated no").start().unwrap();
        publish(&server.url(), BEFORE);
        if files == 2 {
            // A crash during a rewrite leaves two incremental files.
            query(&server, "CONFIG SET rdb-key-save-delay 1000000");
            query(&server, "BGREWRITEAOF");
            server.stop().unwrap(); // Unlike a kill, this also ends the rewrite.
        }

        tear_aof(&server, files);
        let error = server.restart().unwrap_err().to_string();
        assert!(error.contains("Unexpected end of file"), "{error}");

        let mut page = Procedure::new(REPAIR, &server);
        install_tool(&server.dir().join("redis-check-aof"));
        page.replace("redis-check-aof", "echo y | redis-check-aof");
        page.run();
        let repair = page.take();
        if page.shell(&repair).out.contains("base.rdb format error") {
            page.run();
        }
        page.skip_rest();

        server.restart().unwrap();
        assert_survives_restarts(&server, &[]);
    }
}

#[test]
fn failover_keeps_all_messages() {
    if !has_redis_cli() {
        return;
    }

    let builder = with_aof().password("pw").config("masterauth pw");
    let old = builder.clone().start().unwrap();
    let builder = builder.config(replicaof(&old));
    let [new, other] = [(); 2].map(|()| builder.clone().start().unwrap());
    publish(&old.url(), BEFORE);
    wait_for_link(&new);

    let logged_in = |title, server| {
        let mut page = Procedure::new(title, server);
        page.replace("redis-cli", "REDISCLI_AUTH=pw redis-cli");
        page
    };
    enable_aof(&mut logged_in(ENABLE_AOF, &new), &new);
    fail_over(&mut logged_in(FAILOVER, &old), &old, &new, &[&other]);
    assert_survives_restarts(&new, &[&other, &old]);
}

#[test]
fn move_by_replication_keeps_all_messages() {
    if !has_redis_cli() {
        return;
    }

    for has_sentinel in [false, true] {
        let old = with_aof().start().unwrap();
        let other = with_aof().config(replicaof(&old)).start().unwrap();
        let new = without_aof().start().unwrap();
        publish(&old.url(), BEFORE);
        wait_for_link(&other);

        let mut page = Procedure::new(REPLICATION, &old);
        replicate(&mut page, &old, &new);
        if has_sentinel {
            let mut old_priority = String::new();
            page.follow("`CONFIG GET replica-priority`", || {
                old_priority = priority(&new);
            });

            let prefer = "CONFIG SET replica-priority 1";
            page.follow(prefer, || _ = query(&new, prefer));
            let sentinel = start_sentinel(&old);
            wait_until("the priority", || knows_priority(&sentinel));

            fail_over_with_sentinel(&mut Procedure::new(SENTINEL, &old), &new, &sentinel);
            page.follow("check that no replica still follows the old server", || {
                wait_for_info(&other, &[&format!("master_port:{}", new.port())]);
            });

            let setting = format!("replica-priority {old_priority}");
            page.follow("restore the old `replica-priority`", || {
                query(&new, &format!("CONFIG SET {setting}"));
            });
            page.follow("[store that value]", || store(&new, &setting));
        } else {
            fail_over(&mut Procedure::new(FAILOVER, &old), &old, &new, &[&other]);
        }
        page.follow("shut it down", || old.stop().unwrap());

        assert_eq!(priority(&new), priority(&other));
        assert_survives_restarts(&new, &[&other]);
        assert_eq!(priority(&new), priority(&other), "after a restart");
    }
}

fn priority(server: &PrivateServer) -> String {
    query(server, "CONFIG GET replica-priority").items()[1].text()
}

fn knows_priority(sentinel: &PrivateServer) -> bool {
    let replicas = query(sentinel, "SENTINEL REPLICAS mymaster");
    let mut fields = replicas.items().iter().flat_map(|r| r.items().chunks(2));
    fields.any(|field| field[0].text().ends_with("-priority") && field[1].text() == "1")
}

#[test]
fn restore_with_a_sentinel_keeps_all_messages() {
    if !has_redis_cli() {
        return;
    }

    let primary = with_aof().start().unwrap();
    let replica = with_aof().config(replicaof(&primary)).start().unwrap();
    wait_for_link(&replica);
    let sentinel = start_sentinel(&primary);
    publish(&primary.url(), BEFORE);

    let mut page = Procedure::new(backup::TITLE, &primary);
    backup::install(&page, &primary);
    let file = page.run();
    page.replace("backups/20270101T030000Z.rdb", file.trim());
    query(&primary, "FLUSHDB");

    restore(&mut page, &primary, &[&replica], Some(&sentinel));
    assert_eq!(count(&replica), BEFORE);
    assert_survives_restarts(&primary, &[&replica]);
}

#[test]
fn copy_of_another_database_passes_its_check_only_with_that_number() {
    if !has_redis_cli() {
        return;
    }

    let [old, new] = [(); 2].map(|()| with_aof().start().unwrap());
    publish(&format!("{}/3", old.tcp_url()), BEFORE);

    for database in [0, 3] {
        let mut page = Procedure::new(COPY, &old);
        page.set_host("10.0.0.2", &new);
        let port = old.port();
        page.replace(&format!("{port} -n 0"), &format!("{port} -n {database}"));

        page.take(); // No service is running.
        assert_eq!(page.run() == "OK\n", database == 3);
        page.run();
        assert_eq!(page.run(), "");

        let status = page.take();
        let output = page.shell(&status);
        let is_empty = (output.out + &output.err).contains("no registered topics");
        assert_eq!(is_empty, database == 0);
    }
    assert_survives_restarts(&new, &[]);
}
