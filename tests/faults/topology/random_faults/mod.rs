//! Injects random faults into each kind of deployment while all publishers and delivery modes run.
//!
//! `deployment` runs the servers, `faults` plans and injects the faults, and `workload` publishes,
//! consumes and checks the results. `bank` runs transactional handlers under the same faults.
//!
//! `STREAMLANE_FAULTS` is the total number of faults of the six tests, which use short timeouts. With
//! `STREAMLANE_FAULT_SECONDS`, they run for that time with the default timeouts instead.
//! `STREAMLANE_SEED` repeats the order, targets and durations of the faults, but not the scheduling of
//! threads. Each test prints a row that `tests/faults/README.md` describes.

mod bank;
mod deployment;
mod faults;
mod workload;

use std::{
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use streamlane::{Settings, testing::PrivateServer};

use self::{
    deployment::{Deployment, PASSWORD, Topology},
    faults::Schedule,
    workload::{Timeouts, Workload},
};
use crate::{
    support::{rng::Rng, tls::Pki, *},
    workload::slots::Slot,
};

const DEPLOYMENTS: u64 = 6;
const DEFAULT_FAULTS: u64 = 18;

static STARTING: Mutex<()> = Mutex::new(());

/// These tests use much CPU time, so they do not run beside those that check deadlines. A run with a fixed
/// duration would take twice as long in two groups.
fn serial_guard() -> Slot {
    let is_timed = number_from_env("STREAMLANE_FAULT_SECONDS").is_some();
    Slot::acquire(module_path!(), if is_timed { usize::MAX } else { 4 })
}

fn run(topology: Topology, tls: bool) {
    capture_logs();
    let name = format!("{topology:?}{}", if tls { ", TLS" } else { "" });
    let index = topology as u64 * 2 + u64::from(tls);
    let count =
        (number_from_env("STREAMLANE_FAULTS").unwrap_or(DEFAULT_FAULTS) + index) / DEPLOYMENTS;
    let run_time = number_from_env("STREAMLANE_FAULT_SECONDS").map(Duration::from_secs);
    let timeouts = run_time.map_or(Timeouts::Short, |_| Timeouts::Default);

    // This covers both layouts, and limits the number of TLS handshakes.
    let replicas = if tls { 1 } else { 2 };
    let mut rng = Rng::new(&name);

    // Each deployment gets a different schedule from the same seed.
    for _ in 0..index {
        rng.below(2);
    }

    // With so few records per key, many faults coincide with a key update.
    #[cfg(feature = "tls")]
    tls_keys::limit_records_per_key(16);

    let pki = tls.then(Pki::new);
    let builder = pki
        .as_ref()
        .map_or_else(PrivateServer::builder, Pki::server);

    let deployment = Deployment::start(topology, &builder, tls, replicas as usize);
    let mut settings = Settings::default().url(deployment.url());
    let mut secrets = vec![PASSWORD.to_owned()];
    if let Some(pki) = &pki {
        let (certificate, key) = pki.issue(&["client"], 2999);
        secrets.push(key.lines().nth(2).unwrap().to_owned());
        settings = pki
            .trust(settings)
            .tls_certificate(certificate)
            .tls_key(key);
    }

    // Opening the connections of all six workloads at once would overload a small machine.
    let starting = STARTING.lock();
    let workload = Workload::start(
        settings,
        &format!("faults{index}"),
        topology == Topology::Cluster,
        replicas,
        timeouts,
    );
    drop(starting);
    workload.wait_for_recovery();

    let mut schedule = Schedule::new(rng, topology);
    let mut slowest = Duration::ZERO;
    let start = Instant::now();
    let mut n = 0;
    let mut overlaps = 0;
    let continues = |n| run_time.map_or(n < count, |time| start.elapsed() < time);
    while continues(n) {
        // Even a short run must lose writes that consumers could have read.
        let fault = match n {
            0 => schedule.lagging_failover(),
            _ => schedule.next_fault(),
        };
        n += 1;
        overlaps += u32::from(fault.overlaps());
        eprintln!("{name} {n}: {fault:?}");
        thread::sleep(fault.delay);
        let mut switch = Duration::ZERO;
        let filled_at = if fault.fills_server() {
            Some(workload.note_stored())
        } else {
            None
        };
        let _dropped = fault.inject(&deployment, || switch = workload.wait_for_switch());
        deployment.wait_until_stable();

        let recovery = workload.wait_for_recovery();
        if let Some(time_ns) = filled_at {
            workload.note_trimmed(time_ns);
        }

        eprintln!("{name} {n}: switched in {switch:.1?}, recovered in {recovery:.1?}");
        slowest = slowest.max(switch).max(recovery);
        if run_time.is_some() || !continues(n) {
            workload.check_gap_detection(&deployment);
            let healthy_after = workload.wait_for_health();
            eprintln!("{name} {n}: healthy after {healthy_after:.1?} more");
        }
    }

    let diagnostics = workload.diagnostics();
    let totals = workload.finish();
    eprintln!(
        "| {name} | {replicas} | {n} | {overlaps} | {} | {} | {} | {:.1} s |",
        totals.messages,
        totals.lost,
        totals.duplicated,
        slowest.as_secs_f64()
    );
    assert!(
        totals.violations.is_empty(),
        "{}",
        totals.violations.join("\n")
    );

    for secret in &secrets {
        assert!(!diagnostics.contains(secret));
        assert_eq!(logged(&[secret]), [""; 0]);
    }
}

#[test]
fn standalone_loses_no_message() {
    let _serial = serial_guard();
    run(Topology::Standalone, false);
}

#[test]
#[cfg(all(feature = "slow-tests", feature = "tls"))]
fn standalone_with_tls_loses_no_message() {
    let _serial = serial_guard();
    run(Topology::Standalone, true);
}

#[test]
fn sentinel_loses_no_message() {
    let _serial = serial_guard();
    run(Topology::Sentinel, false);
}

#[test]
#[cfg(all(feature = "slow-tests", feature = "tls"))]
fn sentinel_with_tls_loses_no_message() {
    let _serial = serial_guard();
    run(Topology::Sentinel, true);
}

#[test]
fn cluster_loses_no_message() {
    let _serial = serial_guard();
    run(Topology::Cluster, false);
}

#[test]
#[cfg(all(feature = "slow-tests", feature = "tls"))]
fn cluster_with_tls_loses_no_message() {
    let _serial = serial_guard();
    run(Topology::Cluster, true);
}
