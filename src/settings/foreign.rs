//! RedisEvents settings that this crate does not implement. Recognizing them lets services share a
//! settings file without silently ignoring keys.

use super::key::Place;

/// The obsolete spelling of `Delivery`. It is bound after all other keys of its source.
pub(super) const USE_CONSUMER_GROUP: &str = "UseConsumerGroup";

/// A key that is rejected unless its value is a no-op.
struct Refused {
    place: Place,
    /// Also matches nested keys.
    key: &'static str,
    /// Values that match this crate's behaviour.
    harmless: &'static [&'static str],
    why: &'static str,
}

const REFUSED: &[Refused] = &[Refused {
    place: Place::Consumers,
    key: "ResetOnStart",
    harmless: &["false"],
    why: "refused, since every restart would handle everything again; \
              set StartFrom to Beginning, which is applied once, or reset the position by hand",
}];

/// Keys that bind and do nothing, with the reason.
const WITHOUT_EFFECT: &[(Place, &str, &str)] = &[(
    Place::Consumers,
    "ReaderThreads",
    "each partition has a thread of its own",
)];

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Fine,
    /// Accepted with a warning. Contains the key and the reason.
    Idle(&'static str, &'static str),
    /// Contains the reason and remedy.
    Refused(&'static str),
    Unknown,
}

pub(super) fn judge(place: Place, key: &str, value: Option<&str>) -> Verdict {
    if is(Place::Consumers, USE_CONSUMER_GROUP, place, key) {
        return Verdict::Fine;
    }
    let refused = REFUSED.iter().find(|r| is(r.place, r.key, place, key));
    let idle = WITHOUT_EFFECT
        .iter()
        .find(|(p, k, _)| is(*p, k, place, key));
    let harmless = |r: &Refused| {
        value.is_none_or(|v| r.harmless.iter().any(|h| h.eq_ignore_ascii_case(v.trim())))
    };
    match (refused, idle) {
        (Some(r), _) if !harmless(r) => Verdict::Refused(r.why),
        (_, Some((_, key, why))) => Verdict::Idle(key, why),
        (Some(_), None) => Verdict::Fine,
        (None, None) => Verdict::Unknown,
    }
}

fn is(place: Place, name: &str, asked_place: Place, asked_name: &str) -> bool {
    place == asked_place && name.eq_ignore_ascii_case(asked_name)
}

/// Returns the compatibility keys of a section, for spelling suggestions.
pub(super) fn names(place: Place) -> impl Iterator<Item = &'static str> {
    let refused = REFUSED
        .iter()
        .filter(move |r| r.place == place)
        .map(|r| r.key);
    let idle = WITHOUT_EFFECT.iter().filter(move |(p, _, _)| *p == place);
    let obsolete = (place == Place::Consumers).then_some(USE_CONSUMER_GROUP);
    refused.chain(idle.map(|(_, key, _)| *key)).chain(obsolete)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compatibility_keys_are_accepted_ignored_or_rejected() {
        use Place::{Consumers, Root};
        let idle = |v: &Verdict| matches!(v, Verdict::Idle(..));
        let refused = |v: &Verdict| matches!(v, Verdict::Refused(_));
        assert!(refused(&judge(Consumers, "ResetOnStart", Some("True"))));
        let harmless = judge(Consumers, "resetOnStart", Some(" False"));
        assert_eq!(harmless, Verdict::Fine);
        assert!(idle(&judge(Consumers, "ReaderThreads", Some("4"))));
        assert_eq!(judge(Root, "Delivery", Some("Ordered")), Verdict::Unknown);
    }
}
