//! An instance releases only its own leases.

use std::{
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::Duration,
};

use streamlane::{testing::Reply, *};

use crate::support::{queue::*, *};

/// Returns the fields of an ownership hash that have no expiry.
const FIELDS_WITHOUT_EXPIRY: &str = "
local persistent = {}
for _, f in ipairs(redis.call('HKEYS', KEYS[1])) do
  if not redis.call('ZSCORE', KEYS[2], f) then
    local left = redis.pcall('HPTTL', KEYS[1], 'FIELDS', 1, f)
    if left.err or left[1] < 0 then persistent[#persistent + 1] = f end
  end
end
return persistent";

#[test]
fn leases_always_expire_and_release_removes_only_own() {
    let server = server();
    let streams = open(&server.url(), "own-leases", 4);
    let hash = "re:o:{own-leases}:c";
    let set = "re:e:{own-leases}:c";
    let stop_flag = AtomicBool::new(false);
    thread::scope(|s| {
        let _stop_guard = StopOnDrop(&stop_flag);
        let watching = s.spawn(|| {
            let mut polls = 0;
            let mut held = 0;
            while !stop_flag.load(SeqCst) {
                let persistent =
                    run_command(&server, &["EVAL", FIELDS_WITHOUT_EXPIRY, "2", hash, set]);
                assert_eq!(persistent.items(), [], "every lease must have an expiry");
                held += command_int(&server, &["HLEN", hash]);
                polls += 1;
            }
            (polls, held)
        });

        for _ in 0..5 {
            let seen = Seen::default();
            let consumer = recording(
                streams
                    .consumer("own-leases")
                    .name("c")
                    .block_timeout(SHORT),
                &seen,
            )
            .start()
            .unwrap();
            wait_until_running(&consumer);
            let _ = consumer.stop();
        }

        stop_flag.store(true, SeqCst);
        let (polls, held) = watching.join().unwrap();
        assert!(polls > 0 && held > 0, "{polls} {held}");
    });

    let seen = Seen::default();
    let consumer = recording(
        streams
            .consumer("own-leases")
            .name("c")
            .block_timeout(SHORT),
        &seen,
    )
    .start()
    .unwrap();
    wait_until_running(&consumer);

    let successor = "0f0f0f0f-0000-4000-8000-000000000000|other#0badcafe";
    run_command(&server, &["HSET", hash, "1", successor]);
    let _ = consumer.stop();
    assert_eq!(run_command(&server, &["HGET", hash, "1"]).text(), successor);

    // The wait is shorter than the lease TTL, so expiry cannot satisfy it.
    wait_until("the consumer's own leases to be released", || {
        ["0", "2", "3"].map(|p| command_int(&server, &["HEXISTS", hash, p])) == [0; 3]
    });
}

#[test]
fn late_shutdown_does_not_release_new_owners_lease() {
    let server = server();
    let start = |pod: &str, seen: &Seen<Call>, slow: &Switch| {
        let streams = open_as_pod(&server, "late-release", 1, pod);
        let builder = streams
            .consumer("late-release")
            .name("c")
            .lease_ttl(ms(1000))
            .lease_renew(ms(100));
        let slow = slow.clone();
        let handle = recording_handler(seen, move |m| {
            if m.body() == b"slow" {
                testing::eventually(WAIT_TIMEOUT, || slow.is_on());
            }
            false
        });

        let builder = builder
            .shutdown_timeout(Duration::from_secs(1))
            .handler_timeout(Duration::from_secs(2))
            .block_timeout(ms(100));
        (builder.handler(handle).start().unwrap(), streams)
    };

    let claim = || run_command(&server, &["HGET", "re:o:{late-release}:c", "0"]);
    let slow = Switch::default();
    let first = Seen::default();
    let second = Seen::default();
    let publisher = open(&server.url(), "late-release", 1);
    let (retired, streams) = start("a", &first, &slow);
    publish_to(&publisher, "late-release", 0, &["slow"]);
    first.wait_for(1);

    // The running call loses its partition after `handler_timeout`.
    let _ = retired.stop();
    let released = Switch::default();
    released.turn_on();
    let (successor, _streams) = start("b", &second, &released);
    second.wait_for(1);

    let new_lease = claim();
    slow.turn_on();
    drop(retired);
    drop(streams);
    thread::sleep(ms(300)); // three renewals
    assert_eq!((claim(), successor.owned()), (new_lease, vec![0]));

    publish_to(&publisher, "late-release", 0, &["next"]);
    assert_eq!(bodies(&second.wait_for(2)), ["slow", "next"]);
    assert_eq!(first.len(), 1);

    let _ = successor.stop();
    wait_until("the lease to be released", || claim() == Reply::Nil);
}

/// In a rolling deployment, the old instance can learn of the new one just after its lanes have stopped.
#[test]
fn rebalance_during_a_stop_waits_for_the_final_commit() {
    const TOPIC: &str = "stop-and-join";

    let server = server();
    let [is_faulty, has_exited, has_recovered] = [(); 3].map(|()| Switch::default());
    let [renewals, refusals] = [(); 2].map(|()| Seen::default());
    let switches = [&is_faulty, &has_exited, &has_recovered].map(Switch::clone);
    let (held, refused) = (renewals.clone(), refusals.clone());

    // Holds a renewal until the lanes have exited, and refuses commits.
    let proxy = proxy::intercepting_proxy(&server, move |args, _| {
        let [is_faulty, has_exited, has_recovered] = &switches;
        let is_script_for = |key: &str| args.get(3).is_some_and(|arg| arg == key.as_bytes());
        if !is_faulty.is_on() || has_recovered.is_on() {
            return None;
        }

        if is_script_for(&leases::lease_keys(TOPIC)[0]) {
            held.push(());
            wait_until("the lanes to exit", || has_exited.is_on());
        }
        is_script_for(&positions_key(TOPIC)).then(|| {
            refused.push(());
            harness::StubResponse::Bytes(b"-TRYAGAIN not now\r\n".to_vec())
        })
    });

    leases::fill(&server, TOPIC, &["x"]);
    let old = leases::join_as(&proxy.url(), "old", TOPIC, |b| {
        b.lease_ttl(HOUR / 10)
            .takeover_timeout(HOUR / 10)
            .commit_interval(HOUR / 60)
            .shutdown_timeout(2 * WAIT_TIMEOUT)
    });
    old.seen.wait_for(8);
    is_faulty.turn_on();
    renewals.wait_for(1);
    let new = leases::join(&server.url(), "new", TOPIC);

    thread::scope(|s| {
        let stop = s.spawn(|| old.consumer.stop());
        wait_until("the lanes to exit", || {
            let mut lanes = old.consumer.partitions().into_iter();
            lanes.all(|p| p.state == consumer::LaneState::Stopped)
        });
        has_exited.turn_on();

        refusals.wait_for(refusals.len() + 4);
        has_recovered.turn_on();
        assert_eq!(stop.join().unwrap().uncommitted, [0; 0]);
    });

    wait_until("the handover", || new.owned_count() == 8);
    leases::fill(&server, TOPIC, &["y"]);
    let seen = new.seen.wait_for(8);
    assert!(seen.iter().all(|(_, body)| body == "y"), "{seen:?}");
}
