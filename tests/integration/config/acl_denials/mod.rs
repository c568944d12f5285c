//! Redis does not roll back, so a denied command must not leave a write half done.
//!
//! A `trial` runs one of the `features` with the guide's ACL rules. It denies one command, grants it again, and compares
//! the stored data with a ledger.

mod features;
mod trial;

use std::{env, panic, sync::Mutex, thread};

use self::{
    features::FEATURES,
    trial::{Denial, Phase, Trial},
};
use super::acl::assert_nothing_denied;
use crate::support::*;

/// Runs `test` for each case, a few at a time, and reports all cases that fail.
fn check_all(cases: &[(&str, Denial)], test: impl Fn(&str, Denial) + Sync) {
    let remaining = Mutex::new(cases.iter());
    let next = || remaining.lock().unwrap().next();
    let failed = Seen::default();
    let work = || {
        while let Some(&(feature, denial)) = next() {
            if panic::catch_unwind(panic::AssertUnwindSafe(|| test(feature, denial))).is_err() {
                failed.push(format!("{feature}: {denial:?}"));
            }
        }
    };

    thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(work);
        }
    });
    assert_eq!(failed.len(), 0, "{:#?}", failed.all());
}

fn during_work<'a>((feature, command): (&'a str, &'static str)) -> (&'a str, Denial) {
    let from = Phase::Work;
    (feature, Denial { command, from })
}

#[test]
fn denied_command_leaves_no_write_half_done() {
    let cases = [
        ("new topic", "xgroup|destroy"),
        ("forwarder", "set"),
        ("large outbox", "set"),
        ("large outbox", "xadd"),
        ("large event store", "set"),
        ("large transactional", "set"),
        ("group reset", "xgroup|setid"),
        ("retry", "xdel"),
        ("retry", "xack"),
        ("two retries", "xdel"),
        ("retry and dead letter", "xdel"),
        ("queue dead letter", "xack"),
        ("ordered dead letter", "hset"),
        ("replay", "hset"),
        ("replay", "hlen"),
        ("replayed message", "hdel"),
        ("timer", "hdel"),
        ("trimmed jobs", "xgroup|setid"),
        ("existing stream", "hsetnx"),
    ];
    check_all(&cases.map(during_work), |feature, denial| {
        let trial = Trial::run(feature, Some(denial));
        assert!(trial.was_denied(), "{trial}");
    });
}

#[test]
fn checks_require_no_permission_that_the_write_does_not_use() {
    let cases = [
        ("outbox", "set"),
        ("large outbox", "hdel"),
        ("transactional", "set"),
        ("queue dead letter", "xdel"),
        ("replay", "set"),
    ];
    check_all(&cases.map(during_work), |feature, denial| {
        assert_nothing_denied(&Trial::run(feature, Some(denial)).server);
    });
}

#[test]
fn transaction_changes_nothing_if_the_payload_index_has_another_type() {
    features::index_of_another_type(&Trial::new("large transactional", None));
}

/// Returns whether the environment variable, or else `default`, lists `name` or `all`.
fn is_selected(variable: &str, default: &str, name: &str) -> bool {
    let list = env::var(variable).unwrap_or_else(|_| default.into());
    list.split(',').any(|item| item == name || item == "all")
}

/// `STREAMLANE_FEATURES` and `STREAMLANE_COMMANDS` select the cases, as lists with commas. The default is a small
/// sample, and `bash .ci/extended permissions` runs them all.
#[test]
fn scenarios_survive_the_denial_of_each_command() {
    let mut cases = Vec::new();
    let features = FEATURES.iter().map(|(name, ..)| *name);
    for feature in features.filter(|name| is_selected("STREAMLANE_FEATURES", "dedupe", name)) {
        let trial = Trial::run(feature, None);
        assert_nothing_denied(&trial.server);

        let denials = trial.possible_denials();
        assert!(denials.iter().any(|d| d.from == Phase::Work), "{trial}");
        cases.extend(denials.into_iter().map(|denial| (feature, denial)));
    }

    cases.retain(|(_, denial)| is_selected("STREAMLANE_COMMANDS", "set,xadd", denial.command));
    assert!(!cases.is_empty());

    // A scenario may use its command only after the grant, or only as the unrestricted user.
    let denied = Seen::default();
    check_all(&cases, |feature, denial| {
        if Trial::run(feature, Some(denial)).was_denied() {
            denied.push((feature.to_owned(), denial.from));
        }
    });

    let denied = denied.all();
    eprintln!("{} of {} cases had a denial", denied.len(), cases.len());
    for (feature, Denial { from, .. }) in cases {
        let has_denial = denied.contains(&(feature.to_owned(), from));
        assert!(has_denial, "{feature}: no denial in phase {from:?}");
    }
}
