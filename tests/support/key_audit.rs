//! Checks that a consumer group leaves only documented keys on the server.

use streamlane::testing::{PrivateServer, Reply};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Expiry {
    /// Persistent. The size is bounded by a setting or by the number of partitions and members.
    Never,
    /// Has a TTL.
    Ttl,
    /// Deleted with its last item, so absent when the queue is idle.
    WhenEmpty,
}

/// Key patterns: `T` is the topic, `C` the consumer and `N` a number.
const KEY_PATTERNS: [(&str, Expiry); 18] = [
    // Topic registry and metadata.
    ("re:topics", Expiry::Never),
    ("re:m:{T}", Expiry::Never),
    // Consumer registry.
    ("re:c:{T}", Expiry::Never),
    // Partition streams.
    ("re:s:{T}:N", Expiry::Never),
    // Group checkpoints. Groups have no position hash.
    ("re:p:{T}:C:meta", Expiry::Never),
    // Leases, and their expiry times on servers without HEXPIRE.
    ("re:o:{T}:C", Expiry::Never),
    ("re:e:{T}:C", Expiry::Never),
    // The latest wake-up.
    ("re:w:{T}:C", Expiry::Ttl),
    // The state of each instance's lanes.
    ("re:st:{T}:C", Expiry::Never),
    // Dead letters and their metadata.
    ("re:d:{T}:C", Expiry::Never),
    ("re:d:{T}:C:meta", Expiry::Never),
    // Retry stream and scheduled retries.
    ("re:rt:{T}:C", Expiry::Never),
    ("re:r:{T}:C", Expiry::WhenEmpty),
    ("re:ri:{T}:C", Expiry::WhenEmpty),
    // Lock of the elected member.
    ("re:ql:{T}:C", Expiry::Ttl),
    // Lease of the delay scheduler.
    ("re:dl:{T}:mover", Expiry::Ttl),
    // External payloads (claim check), and their index.
    ("re:x:{T}:ID", Expiry::Never),
    ("re:xi:{T}:N", Expiry::Never),
];

/// Checks the name and TTL of every key. The consumers must be idle.
#[track_caller]
pub fn assert_only_documented_keys(server: &PrivateServer, topic: &str, consumers: &[&str]) {
    let int = |args: &[&str]| server.command(args).unwrap().int().unwrap();
    let keys: Vec<_> = server
        .command(&["KEYS", "*"])
        .unwrap()
        .items()
        .iter()
        .map(Reply::text)
        .collect();
    assert!(keys.len() > 3, "{keys:?}");

    for key in &keys {
        let pattern = KEY_PATTERNS.iter().find(|(pattern, _)| {
            consumers
                .iter()
                .any(|c| matches_pattern(key, pattern, topic, c))
        });
        let Some((pattern, expiry)) = pattern else {
            panic!("{key} is not documented: {keys:#?}");
        };

        let ttl = int(&["PTTL", key]);
        assert_eq!(ttl >= 0, *expiry == Expiry::Ttl, "{key}: PTTL {ttl}");
        assert_ne!(*expiry, Expiry::WhenEmpty, "{key} is still there");

        if pattern.starts_with("re:rt:") {
            assert_eq!(int(&["XLEN", key]), 0, "{key} is not empty");
        }
    }
}

fn matches_pattern(key: &str, pattern: &str, topic: &str, consumer: &str) -> bool {
    let pattern = pattern.replace("{T}", &format!("{{{topic}}}"));
    let is_number = |s: &str| !s.is_empty() && s.bytes().all(|b| b.is_ascii_digit());
    if let Some(prefix) = pattern.strip_suffix(":N") {
        let rest = key.strip_prefix(prefix).and_then(|k| k.strip_prefix(':'));
        return rest.is_some_and(is_number);
    }
    if let Some(prefix) = pattern.strip_suffix(":ID") {
        return key.strip_prefix(prefix).is_some_and(|k| k.len() > 1);
    }
    key == pattern.replace(":C", &format!(":{consumer}"))
}
