//! RedisEvents settings that this crate does not implement. Recognizing them lets services share a
//! settings file without silently ignoring keys.

use super::section::SectionKind;

/// The obsolete spelling of `Delivery`. It is bound after all other keys of its source.
pub(super) const USE_CONSUMER_GROUP: &str = "UseConsumerGroup";

/// A key that is rejected unless its value is a no-op.
struct UnsupportedKey {
    section: SectionKind,
    /// Also matches nested keys.
    key: &'static str,
    /// Values that match this crate's behaviour.
    harmless: &'static [&'static str],
    reason: &'static str,
}

const UNSUPPORTED: &[UnsupportedKey] = &[UnsupportedKey {
    section: SectionKind::Consumers,
    key: "ResetOnStart",
    harmless: &["false"],
    reason: "refused, since every restart would handle everything again; \
              set StartFrom to Beginning, which is applied once, or reset the position by hand",
}];

/// Keys that bind and do nothing, with the reason.
const IGNORED: &[(SectionKind, &str, &str)] = &[(
    SectionKind::Consumers,
    "ReaderThreads",
    "each partition has a thread of its own",
)];

#[derive(PartialEq, Eq, Debug)]
pub(super) enum KeySupport {
    Accepted,
    /// Accepted with a warning. Contains the key and the reason.
    Ignored(&'static str, &'static str),
    /// Contains the reason and remedy.
    Rejected(&'static str),
    Unknown,
}

pub(super) fn classify(section: SectionKind, key: &str, value: Option<&str>) -> KeySupport {
    if key_matches(SectionKind::Consumers, USE_CONSUMER_GROUP, section, key) {
        return KeySupport::Accepted;
    }
    let refused = UNSUPPORTED
        .iter()
        .find(|r| key_matches(r.section, r.key, section, key));
    let ignored = IGNORED
        .iter()
        .find(|(p, k, _)| key_matches(*p, k, section, key));
    let harmless = |r: &UnsupportedKey| {
        value.is_none_or(|v| r.harmless.iter().any(|h| h.eq_ignore_ascii_case(v.trim())))
    };
    match (refused, ignored) {
        (Some(r), _) if !harmless(r) => KeySupport::Rejected(r.reason),
        (_, Some((_, key, reason))) => KeySupport::Ignored(key, reason),
        (Some(_), None) => KeySupport::Accepted,
        (None, None) => KeySupport::Unknown,
    }
}

fn key_matches(
    section: SectionKind,
    name: &str,
    other_section: SectionKind,
    other_name: &str,
) -> bool {
    section == other_section && name.eq_ignore_ascii_case(other_name)
}

/// Returns the compatibility keys of a section, for spelling suggestions.
pub(super) fn names(section: SectionKind) -> impl Iterator<Item = &'static str> {
    let refused = UNSUPPORTED
        .iter()
        .filter(move |r| r.section == section)
        .map(|r| r.key);
    let ignored = IGNORED.iter().filter(move |(p, _, _)| *p == section);
    let obsolete = (section == SectionKind::Consumers).then_some(USE_CONSUMER_GROUP);
    refused
        .chain(ignored.map(|(_, key, _)| *key))
        .chain(obsolete)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compatibility_keys_are_accepted_ignored_or_rejected() {
        use SectionKind::{Consumers, Root};
        let ignored = |v: &KeySupport| matches!(v, KeySupport::Ignored(..));
        let refused = |v: &KeySupport| matches!(v, KeySupport::Rejected(_));
        assert!(refused(&classify(Consumers, "ResetOnStart", Some("True"))));
        let harmless = classify(Consumers, "resetOnStart", Some(" False"));
        assert_eq!(harmless, KeySupport::Accepted);
        assert!(ignored(&classify(Consumers, "ReaderThreads", Some("4"))));
        assert_eq!(
            classify(Root, "Delivery", Some("Ordered")),
            KeySupport::Unknown
        );
    }
}
