//! The defaults of RedisEvents, and its settings that this crate does not implement. Recognizing them lets
//! services share a settings file without silently ignoring keys.

use super::section::SectionKind;

choices! {
    /// A set of defaults. Settings that are set explicitly take precedence.
    pub enum Defaults {
        /// No message is discarded unless a setting chooses that.
        Lossless,
        /// The behaviour of `RedisEvents`, which can lose messages. A failed message is skipped
        /// ([`OnError::BestEffort`](super::OnError::BestEffort)), even after a retryable error of this library, and
        /// `MaxDeliveries` is 0. A `LeasedQueue`, which `RedisEvents` does not have, still retries.
        ///
        /// Topics use [`WhenFull::DropOldest`](super::WhenFull::DropOldest), unless they have recorded `Reject`.
        RedisEvents,
    }
}

/// The obsolete spelling of `Delivery`. It is bound after all other keys of its source.
pub(super) const USE_CONSUMER_GROUP: &str = "UseConsumerGroup";

const RESET_ON_START: &str = "ResetOnStart";
const READER_THREADS: &str = "ReaderThreads";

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
    let is_enabled = value.is_some_and(|v| !v.trim().eq_ignore_ascii_case("false"));
    match names(section).find(|name| name.eq_ignore_ascii_case(key)) {
        Some(RESET_ON_START) if is_enabled => KeySupport::Rejected(
            "refused, because every restart would reprocess all messages; set StartFrom to \
             Beginning, which is applied once, or reset the position manually",
        ),
        Some(key @ READER_THREADS) => KeySupport::Ignored(key, "each partition has its own thread"),
        Some(_) => KeySupport::Accepted,
        None => KeySupport::Unknown,
    }
}

/// Returns the compatibility keys of a section, for spelling suggestions.
pub(super) fn names(section: SectionKind) -> impl Iterator<Item = &'static str> {
    [RESET_ON_START, READER_THREADS, USE_CONSUMER_GROUP]
        .into_iter()
        .filter(move |_| section == SectionKind::Consumers)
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
