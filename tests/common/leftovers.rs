//! Checks that a consumer group leaves only documented keys on the server.

use streamlane::testing::{PrivateServer, Reply};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ends {
    /// Persistent. The size is bounded by a setting or by the number of partitions and members.
    Never,
    /// Has a TTL.
    ByItself,
    /// Deleted with its last item, so absent when the queue is idle.
    WithItsItems,
}

/// Key patterns: `T` is the topic, `C` the consumer and `N` a number.
const FORMS: [(&str, Ends); 14] = [
    // Topic registry and metadata.
    ("re:topics", Ends::Never),
    ("re:m:{T}", Ends::Never),
    // Consumer registry.
    ("re:c:{T}", Ends::Never),
    // Partition streams.
    ("re:s:{T}:N", Ends::Never),
    // Group checkpoints. Groups have no position hash.
    ("re:p:{T}:C:meta", Ends::Never),
    // Leases, and their expiry times on servers without HEXPIRE.
    ("re:o:{T}:C", Ends::Never),
    ("re:e:{T}:C", Ends::Never),
    // Dead letters and their metadata.
    ("re:d:{T}:C", Ends::Never),
    ("re:d:{T}:C:meta", Ends::Never),
    // Retry stream and scheduled retries.
    ("re:rt:{T}:C", Ends::Never),
    ("re:r:{T}:C", Ends::WithItsItems),
    ("re:ri:{T}:C", Ends::WithItsItems),
    // Lease of the delay scheduler.
    ("re:dl:{T}:mover", Ends::ByItself),
    // External payloads (claim check).
    ("re:x:{T}:ID", Ends::ByItself),
];

/// Checks the name and TTL of every key. The consumers must be idle.
#[track_caller]
pub fn only_what_is_documented(server: &PrivateServer, topic: &str, consumers: &[&str]) {
    let int = |args: &[&str]| server.command(args).unwrap().int().unwrap();
    let keys = server.command(&["KEYS", "*"]).unwrap();
    let keys: Vec<_> = keys.items().iter().map(Reply::text).collect();
    assert!(keys.len() > 3, "{keys:?}");
    for key in &keys {
        let form = FORMS
            .iter()
            .find(|(form, _)| consumers.iter().any(|c| has_form(key, form, topic, c)));
        let Some((form, ends)) = form else {
            panic!("{key} is not documented: {keys:#?}");
        };
        let ttl = int(&["PTTL", key]);
        assert_eq!(ttl >= 0, *ends == Ends::ByItself, "{key}: PTTL {ttl}");
        assert_ne!(*ends, Ends::WithItsItems, "{key} is still there");
        if form.starts_with("re:rt:") {
            assert_eq!(int(&["XLEN", key]), 0, "{key} is not empty");
        }
    }
}

fn has_form(key: &str, form: &str, topic: &str, consumer: &str) -> bool {
    let form = form.replace("{T}", &format!("{{{topic}}}"));
    let is_number = |s: &str| !s.is_empty() && s.bytes().all(|b| b.is_ascii_digit());
    if let Some(beginning) = form.strip_suffix(":N") {
        let rest = key
            .strip_prefix(beginning)
            .and_then(|k| k.strip_prefix(':'));
        return rest.is_some_and(is_number);
    }
    if let Some(beginning) = form.strip_suffix(":ID") {
        return key.strip_prefix(beginning).is_some_and(|k| k.len() > 1);
    }
    key == form.replace(":C", &format!(":{consumer}"))
}
