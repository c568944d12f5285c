//! Soak test that mixes trimming, entry deletion, worker kills and RDB reloads.

use std::{
    mem,
    time::{Duration, Instant},
};

use streamlane::testing::{PrivateServer, Reply};

use super::{
    PARTITIONS,
    queues::{CONTROL_GROUP, Fixture, Groups, stream},
    serial_guard,
};
use crate::{
    support::{number_from_env, rng::Rng, run_command},
    workload::{
        CONSUMER, WAIT_TIMEOUT,
        worker::{Worker, WorkerConfig},
    },
};

#[test]
fn queue_loses_nothing_under_trims_deletes_kills_and_reloads() {
    let _serial = serial_guard();
    let seconds = number_from_env("STREAMLANE_SOAK_SECONDS").unwrap_or(4);
    let mut rng = Rng::new("soak");
    let fixture = Fixture::new(&PrivateServer::start().unwrap().into());

    let worker_config = |n: u64, at: usize| WorkerConfig {
        pod: format!("pod-{at}-{}", n / 3),
        ..fixture.job(format!("life-{n}"))
    };
    let mut workers: Vec<_> = (0..3)
        .map(|at| Worker::start(worker_config(1_000_000 + at as u64, at)))
        .collect();
    workers.iter().for_each(Worker::await_ready);

    let begun = Instant::now();
    let mut kills = 0;
    let mut removed = 0;
    let mut reloads = 0;
    let duration = Duration::from_secs(seconds);
    while begun.elapsed() < duration || kills == 0 || reloads == 0 || removed <= 50 {
        assert!(
            begun.elapsed() < duration + WAIT_TIMEOUT,
            "every fault type should have occurred"
        );
        rng.wait_ms(50..250);

        // After the planned duration, inject only the faults that are still missing.
        let fault = if begun.elapsed() < duration {
            rng.below(8)
        } else if kills == 0 {
            0
        } else if reloads == 0 {
            1
        } else {
            2
        };

        match fault {
            0 => {
                let at = rng.below(workers.len() as u64) as usize;
                mem::replace(&mut workers[at], Worker::start(worker_config(kills, at))).kill();
                kills += 1;
            }
            1 => {
                reload(&fixture.server);
                reloads += 1;
            }
            _ => removed += remove_acknowledged(&fixture.server, &mut rng),
        }
        fixture.assert_no_failure_lost();
    }

    eprintln!("soak: {kills} kills, {reloads} reloads, {removed} entries removed");
    fixture.settle(workers);
    fixture.check("soak");

    // The lock of an elected member outlives it, and could expire between the two digests.
    let persist = "for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('PERSIST', key) end";
    run_command(&fixture.server, &["EVAL", persist, "0"]);

    // The client of the stopped control consumer still has background threads, which must not write in between.
    run_command(&fixture.server, &["CLIENT", "PAUSE", "600000", "WRITE"]);
    let before = state(&fixture.server);
    reload(&fixture.server);
    assert_eq!(state(&fixture.server), before);
    run_command(&fixture.server, &["CLIENT", "UNPAUSE"]);

    fixture.server.check_dump().unwrap();
}

/// Saves and reloads the RDB file.
fn reload(server: &PrivateServer) {
    assert_eq!(server.command(&["DEBUG", "RELOAD"]).unwrap().text(), "OK");
}

/// Atomically returns the IDs that all groups have acknowledged. Returns none if there are fewer
/// than `ARGV[1]` groups.
const ACKNOWLEDGED_IDS: &str = r"
local open = {}
for _, group in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
  local first = redis.call('XPENDING', KEYS[1], group[2])[2]
  open[#open + 1] = first or '(' .. group[8]
end
if #open < tonumber(ARGV[1]) then return {} end
local ids
for _, low in ipairs(open) do
  local to = string.sub(low, 1, 1) == '(' and string.sub(low, 2) or '(' .. low
  local these = {}
  for _, e in ipairs(redis.call('XRANGE', KEYS[1], '-', to)) do these[#these + 1] = e[1] end
  if not ids or #these < #ids then ids = these end
end
return ids";

/// Removes acknowledged entries and returns their count. Each partition gets either `XTRIM` or
/// `XDEL`, because some server versions write an unreadable RDB file after both.
fn remove_acknowledged(server: &PrivateServer, rng: &mut Rng) -> i64 {
    let p = rng.below(u64::from(PARTITIONS)) as u32;
    let key = stream(p);
    let int = |args: &[&str]| server.command(args).unwrap().int().unwrap();
    let finished = server
        .command(&["EVAL", ACKNOWLEDGED_IDS, "1", &key, "2"])
        .unwrap();
    let finished: Vec<_> = finished.items().iter().map(Reply::text).collect();
    let Some(last) = finished.last() else {
        return 0;
    };

    if p % 2 == 1 {
        let some: Vec<_> = finished.iter().filter(|_| rng.one_in(2)).collect();
        let mut delete = vec!["XDEL", &key];
        delete.extend(some.iter().map(|id| id.as_str()));
        return if some.is_empty() { 0 } else { int(&delete) };
    }

    let how = if rng.one_in(2) { "=" } else { "~" };
    int(&["XTRIM", &key, "MINID", how, last])
}

/// Returns the state that must survive a reload.
fn state(server: &PrivateServer) -> Vec<String> {
    let groups = Groups(server);
    let mut all = vec![groups.query(&["DEBUG", "DIGEST"]).text()];
    for key in (0..PARTITIONS).map(stream) {
        let facts = groups.query(&["XINFO", "STREAM", &key]);
        let facts = facts.items().chunks(2);
        let counted = facts.filter(|pair| !pair[0].text().starts_with("radix"));
        all.extend(counted.map(|pair| format!("{key} {} {:?}", pair[0].text(), pair[1])));
        let cursors =
            groups.xinfo_fields(&["XINFO", "GROUPS", &key], ["name", "last-delivered-id"]);
        for group in [CONSUMER, CONTROL_GROUP] {
            assert!(
                cursors.iter().any(|[name, _]| name == group),
                "{key}: {cursors:?}"
            );
        }
        all.push(format!("{key} {cursors:?}"));
    }

    all
}
