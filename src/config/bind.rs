//! Applies path-value pairs to the settings and reports invalid ones.

use std::{collections::BTreeMap, mem};

use super::{
    codec::{FLAG, SettingCodec},
    compat,
    compat::{KeySupport, USE_CONSUMER_GROUP},
    consumer::Delivery,
    problem::{Problems, not_allowed, printable},
    root::Settings,
    section::{Section, SectionKind, SettingKey, SettingOrigin},
    source::{Leaf, Pair, index},
    topic::TopicSettings,
};

/// The lists and maps of the root.
const SECTIONS: [&str; 3] = ["Topics", "Consumers", "Producers"];

const NOT_AN_OBJECT: &str = "must be an object; add its keys or remove it";

/// Applies the pairs of one source, keeping values from sources of higher precedence.
pub(super) fn bind(
    settings: &mut Settings,
    pairs: &[Pair],
    origin: SettingOrigin,
    problems: &mut Problems,
) {
    let mut binder = Binder {
        origin,
        problems,
        warnings: mem::take(&mut settings.warnings),
    };
    for pair in pairs {
        binder.bind(settings, pair);
    }
    for pair in pairs {
        binder.bind_use_consumer_group(settings, pair);
    }
    settings.warnings = binder.warnings;
}

struct Binder<'a> {
    origin: SettingOrigin,
    problems: &'a mut Problems,
    /// Deduplicated across entries and sources.
    warnings: Vec<String>,
}

impl Binder<'_> {
    /// Reports an invalid pair, naming the environment variable it came from.
    fn reject(&mut self, path: String, pair: &Pair, text: &str) {
        let text = match &pair.variable {
            Some(name) => &format!("{text} (environment variable {})", printable(name)),
            None => text,
        };
        self.problems.reject(path, text);
    }

    fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Finds the section a pair belongs to.
    fn bind(&mut self, s: &mut Settings, pair: &Pair) {
        let first = pair.path.first().map_or("", |first| first);
        let Some(list) = SECTIONS.iter().find(|s| s.eq_ignore_ascii_case(first)) else {
            return self.key(s, "Streams", pair, &pair.path);
        };
        let path = format!("Streams:{list}");
        let [_, name, rest @ ..] = pair.path.as_slice() else {
            if let Leaf::Text(_) = pair.leaf {
                let problem = "must be a collection of entries, not a single value";
                self.problems.reject(path, problem);
            }
            return;
        };
        match *list {
            "Topics" => {
                let name = match self.origin {
                    // Environment variable names are often upper case.
                    SettingOrigin::Environment => resolve_topic_name(&s.topics, name),
                    _ => name.clone(),
                };
                let path = format!("{path}:{}", printable(&name));
                self.entry(s.topics.entry(name).or_default(), &path, pair, rest);
            }
            "Consumers" => {
                if let Some((path, entry)) = self.list_entry(&mut s.consumers, &path, name) {
                    self.entry(entry, &path, pair, rest);
                }
            }
            _ => {
                if let Some((path, entry)) = self.list_entry(&mut s.producers, &path, name) {
                    self.entry(entry, &path, pair, rest);
                }
            }
        }
    }

    /// Translates `UseConsumerGroup` into `Delivery`. Ignores any other pair.
    fn bind_use_consumer_group(&mut self, s: &mut Settings, pair: &Pair) {
        let Some([number, rest @ ..]) = strip("Consumers", &pair.path) else {
            return;
        };
        let consumer = index(number).and_then(|i| s.consumers.get_mut(i));
        let (Some(consumer), Some(below)) = (consumer, strip(USE_CONSUMER_GROUP, rest)) else {
            return;
        };
        let path = format!("Streams:Consumers[{number}]:{USE_CONSUMER_GROUP}");
        let delivery = match (&pair.leaf, below) {
            (Leaf::Null, []) => return,
            (Leaf::Text(text), []) if FLAG.read(text) == Some(true) => Delivery::WorkQueue,
            (Leaf::Text(text), []) if FLAG.read(text) == Some(false) => Delivery::Ordered,
            _ => {
                return self.reject(path, pair, "must be true or false");
            }
        };
        if consumer.delivery.is_queue() != delivery.is_queue() {
            match consumer.origins().of("Delivery") {
                Some(origin) if origin > self.origin => {}
                Some(origin) if origin == self.origin => {
                    return self.reject(path, pair, "contradicts Delivery; remove one of them");
                }
                _ => {
                    consumer.delivery = delivery;
                    consumer.origins_mut().set("Delivery", self.origin);
                }
            }
        }
        let warning = format!(
            "an obsolete setting is in use (event=setting_obsolete key={USE_CONSUMER_GROUP}); \
             replace it with Delivery {delivery:?}"
        );
        self.warn(warning);
    }

    /// Returns the list entry with index `number`, appending one if it is the next index.
    fn list_entry<'s, S: Section>(
        &mut self,
        list: &'s mut Vec<S>,
        path: &str,
        number: &str,
    ) -> Option<(String, &'s mut S)> {
        let Some(i) = index(number) else {
            let path = format!("{path}:{}", printable(number));
            let problem = "is not a list index; entries are numbered from 0";
            self.problems.reject(path, problem);
            return None;
        };
        let (path, next) = (format!("{path}[{i}]"), list.len());
        if i > next {
            let problem = format!("skips an index; the next entry is [{next}]");
            self.problems.reject(path, &problem);
            return None;
        }
        if i == next {
            list.push(S::default());
        }
        Some((path, &mut list[i]))
    }

    /// Rejects a `null` entry, which usually indicates a nesting mistake.
    fn entry<S: Section>(&mut self, section: &mut S, at: &str, pair: &Pair, rest: &[String]) {
        if rest.is_empty() && pair.leaf == Leaf::Null {
            return self.problems.reject(at.into(), NOT_AN_OBJECT);
        }
        self.key(section, at, pair, rest);
    }

    /// Applies a pair to the matching key, or reports an unknown key.
    fn key<S: Section>(&mut self, section: &mut S, at: &str, pair: &Pair, rest: &[String]) {
        let Some(first) = rest.first() else {
            if let Leaf::Text(_) = pair.leaf {
                self.problems.reject(at.into(), NOT_AN_OBJECT);
            }
            return;
        };
        if let Some((key, below)) = find::<S>(rest) {
            return self.put(section, key, at, pair, below);
        }
        let path = format!("{at}:{}", printable(&rest.join(":")));
        if S::KEYS.iter().any(|k| is_below(k.name, rest)) {
            if pair.leaf != Leaf::Empty {
                self.problems.reject(path, NOT_AN_OBJECT);
            }
            return;
        }
        let value = match &pair.leaf {
            Leaf::Text(text) => Some(&**text),
            Leaf::Null => None,
            Leaf::Empty => Some("{}"),
        };
        match compat::classify(S::KIND, first, value) {
            KeySupport::Accepted => {}
            KeySupport::Ignored(key, reason) => {
                let text = format!("{}:{key} has no effect: {reason}", S::KIND.pattern());
                self.warn(text);
            }
            KeySupport::Rejected(reason) => self.reject(path, pair, reason),
            KeySupport::Unknown => {
                let (intended, text) = explain_unknown_key::<S>(at, rest);
                self.problems.failed.extend(intended);
                self.reject(path, pair, &text);
            }
        }
    }

    fn put<S: Section>(
        &mut self,
        section: &mut S,
        key: &'static SettingKey<S>,
        at: &str,
        pair: &Pair,
        below: &[String],
    ) {
        let path = format!("{at}:{}", key.name);
        let item = match below {
            [] => None,
            [part] if key.is_list && index(part).is_some() => index(part),
            _ => {
                let text = format!("has no nested keys; expected {}", (key.allowed)());
                return self.reject(path, pair, &text);
            }
        };
        let text = match &pair.leaf {
            Leaf::Text(text) => text,
            Leaf::Null if item.is_none() => return, // `null` means unset.
            Leaf::Empty if item.is_none() && key.is_list => return,
            Leaf::Null | Leaf::Empty => {
                let text = format!("has no value; expected {}", (key.allowed)());
                return self.problems.reject(path, &text);
            }
        };
        let target = item.map_or_else(|| path.clone(), |i| format!("{path}[{i}]"));
        if !self.problems.seen.insert(target.clone()) {
            return self.reject(target, pair, "is set twice; remove one");
        }
        let overridden = section
            .origins()
            .of(key.name)
            .is_some_and(|origin| origin > self.origin);
        let is_valid = match (overridden, item) {
            (false, _) => (key.put)(section, item, text),
            // The value is overridden, but is still validated.
            (true, None) => (key.put)(&mut S::default(), item, text),
            (true, Some(_)) => true,
        };
        if !is_valid {
            self.reject(path, pair, &not_allowed(key, text));
        } else if !overridden && !(key.get)(section).is_empty() {
            section.origins_mut().set(key.name, self.origin);
        }
    }
}

/// Returns the unique case-insensitive match among known topics, or `name` if there is none.
fn resolve_topic_name(known: &BTreeMap<String, TopicSettings>, name: &str) -> String {
    let mut similar = known.keys().filter(|k| k.eq_ignore_ascii_case(name));
    match (similar.next(), similar.next()) {
        (Some(only), None) => only.clone(),
        _ => name.into(),
    }
}

/// Returns the key that `path` starts with, and the rest of the path.
fn find<S: Section>(path: &[String]) -> Option<(&'static SettingKey<S>, &[String])> {
    S::KEYS.iter().find_map(|key| {
        let below = key.names().find_map(|name| strip(name, path))?;
        Some((key, below))
    })
}

/// Strips the segments of `name` from the start of `path`, ignoring case.
fn strip<'p>(name: &str, path: &'p [String]) -> Option<&'p [String]> {
    let mut parts = path.iter();
    for part in name.split(':') {
        if !parts.next()?.eq_ignore_ascii_case(part) {
            return None;
        }
    }
    Some(parts.as_slice())
}

/// Returns whether the key `name` is nested under `path`.
fn is_below(name: &str, path: &[String]) -> bool {
    let parts: Vec<_> = name.split(':').collect();
    parts.len() > path.len()
        && path
            .iter()
            .zip(parts)
            .all(|(a, b)| a.eq_ignore_ascii_case(b))
}

/// Returns the probably intended path, if any, and an error message for an unknown key.
fn explain_unknown_key<S: Section>(at: &str, rest: &[String]) -> (Option<String>, String) {
    let given = rest.join(":");
    if let Some(section) = other_section(S::KIND, rest) {
        return (
            None,
            format!("is in the wrong section; move it under {section}"),
        );
    }
    let own = S::KEYS.iter().flat_map(SettingKey::names);
    let sections = SECTIONS
        .into_iter()
        .filter(|_| S::KIND == SectionKind::Root);
    let known = own.chain(sections).chain(compat::names(S::KIND));
    let given = given.to_ascii_lowercase();
    let distance = |name: &str| strsim::levenshtein(&given, &name.to_ascii_lowercase());
    let nearest = known.map(|name| (distance(name), name)).min();
    let (edits, name) = nearest.unwrap_or_default();
    let path = format!("{at}:{name}");
    if edits * 2 <= name.len() {
        let text = format!("unknown key; did you mean {path}?");
        return (Some(path), text);
    }
    (
        None,
        format!("unknown key; the nearest known key is {path}"),
    )
}

/// Finds another section that has this key.
fn other_section(current: SectionKind, rest: &[String]) -> Option<&'static str> {
    fn has<S: Section>(rest: &[String]) -> Option<SectionKind> {
        let known = find::<S>(rest).is_some_and(|(key, below)| key.is_list || below.is_empty());
        known.then_some(S::KIND)
    }
    let sections = [
        has::<Settings>(rest),
        has::<super::consumer::ConsumerSettings>(rest),
        has::<TopicSettings>(rest),
        has::<super::producer::ProducerSettings>(rest),
    ];
    let mut sections = sections.into_iter().flatten().filter(|p| *p != current);
    sections.next().map(SectionKind::pattern)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::topic::Trim;

    fn error_lines(json: &str) -> Vec<String> {
        let text = Settings::from_json(json).unwrap_err().to_string();
        let text = text
            .strip_prefix("settings: ")
            .expect("should be a settings error");
        text.lines().map(Into::into).collect()
    }

    #[test]
    fn invalid_value_error_has_path_and_remedy() {
        for (json, line) in [
            (
                r#"{"Consumers": [{"BatchSize": "many"}]}"#,
                r#"Streams:Consumers[0]:BatchSize: "many" is not allowed; expected an integer from 1 to 1000000 (messages)"#,
            ),
            (
                r#"{"Consumers": [{"Topic": "t", "BlockMs": 0}]}"#,
                r#"Streams:Consumers[0]:BlockMs: "0" is not allowed; expected an integer from 1 to 3600000 (milliseconds)"#,
            ),
            (
                r#"{"Topics": {"orders": {"Trim": "Some"}}}"#,
                r#"Streams:Topics:orders:Trim: "Some" is not allowed; expected one of Approx, Exact, None"#,
            ),
            (
                r#"{"Topics": {"orders": null}}"#,
                "Streams:Topics:orders: must be an object; add its keys or remove it",
            ),
            (
                r#"{"Consumers": [{"Topic": "t", "Backpressure": null}]}"#,
                "Streams:Consumers[0]:Backpressure: must be an object; add its keys or remove it",
            ),
            (
                r#"{"Consumers": [null]}"#,
                "Streams:Consumers[0]: must be an object; add its keys or remove it",
            ),
            (
                r#"{"Consumer": {"Name": "x"}}"#,
                "Streams:Consumer: has no nested keys; expected a string",
            ),
            (
                r#"{"Consumers": "x"}"#,
                "Streams:Consumers: must be a collection of entries, not a single value",
            ),
            (
                r#"{"Consumers": [{"Topic": "t", "Filter": "x"}]}"#,
                r#"Streams:Consumers[0]:Filter: "x" is not allowed; expected a list of strings, indexed from 0"#,
            ),
            (
                r#"{"Url": "a", "ConnectionString": "b"}"#,
                "Streams:ConnectionString: is set twice; remove one",
            ),
            (
                r#"{"Database": 1, "database": 1}"#,
                "Streams:Database: is set twice; remove one",
            ),
            (
                r#"{"Streams": 5}"#,
                "Streams: must be an object; add its keys or remove it",
            ),
        ] {
            let lines = error_lines(json);
            assert!(lines.contains(&line.into()), "{lines:#?} has {line}");
        }
    }

    #[test]
    fn unknown_key_error_suggests_nearest_key() {
        for (json, path, hint) in [
            (
                r#"{"Consumers": [{"Topic": "t", "BatchSise": 1}]}"#,
                "Streams:Consumers[0]:BatchSise: ",
                "did you mean Streams:Consumers[0]:BatchSize?",
            ),
            (
                r#"{"Consumers": [{"Topic": "t", "Backpressure": {"Capasity": 1}}]}"#,
                "Streams:Consumers[0]:Backpressure:Capasity: ",
                "did you mean Streams:Consumers[0]:Backpressure:Capacity?",
            ),
            (
                r#"{"KEYPREFIKS": "a"}"#,
                "Streams:KEYPREFIKS: ",
                "did you mean Streams:KeyPrefix?",
            ),
            (
                r#"{"Consumer s": []}"#,
                "Streams:Consumer s: ",
                "did you mean Streams:Consumers?",
            ),
            (
                r#"{"BatchSize": 1}"#,
                "Streams:BatchSize: ",
                "under Streams:Consumers[n]",
            ),
            (
                r#"{"Zzzzzzzzz": 1}"#,
                "Streams:Zzzzzzzzz: ",
                "the nearest known key is Streams:",
            ),
        ] {
            let lines = error_lines(json);
            assert_eq!(lines.len(), 1, "{lines:#?}");
            assert!(
                lines[0].starts_with(path) && lines[0].contains(hint),
                "{lines:#?}"
            );
        }
    }

    #[test]
    fn redisevents_only_keys_warn_once_or_are_rejected() {
        let s = Settings::from_json(
            r#"{"Consumers": [
                {"Topic": "a", "ReaderThreads": 4, "Delivery": "Ordered", "ResetOnStart": false},
                {"Topic": "b", "readerthreads": 2, "UseConsumerGroup": false}],
               "Producers": [{"Topic": "a", "Buffered": false}]}"#,
        )
        .unwrap();
        assert_eq!(s.warnings.len(), 2, "{:#?}", s.warnings);
        assert!(s.warnings[0].starts_with("Streams:Consumers[n]:ReaderThreads has no effect"));
        assert!(s.warnings[1].contains("UseConsumerGroup"));
        assert_eq!(s.check().unwrap(), s.warnings);
        let lines = error_lines(
            r#"{"Consumers": [{"Topic": "a", "ResetOnStart": true,
                "UseConsumerGroup": true, "Delivery": "Ordered"}]}"#,
        );
        assert_eq!(lines.len(), 2, "{lines:#?}");
        assert!(lines[0].contains("ResetOnStart") && lines[0].contains("StartFrom"));
        assert!(lines[1].contains("UseConsumerGroup") && lines[1].contains("Delivery"));
    }

    #[test]
    fn use_consumer_group_selects_the_delivery_mode() {
        use Delivery::{LeasedQueue, Ordered, WorkQueue};
        for (file, variable, expected) in [
            ("true", None, Some(WorkQueue)),
            (r#""True", "Delivery": "WorkQueue""#, None, Some(WorkQueue)),
            (
                r#"true, "Delivery": "LeasedQueue""#,
                None,
                Some(LeasedQueue),
            ),
            (r#"false, "Delivery": "WorkQueue""#, None, None),
            ("7", None, None),
            ("null", None, Some(Ordered)),
            ("true", Some(("USECONSUMERGROUP", "false")), Some(Ordered)),
            ("false", Some(("UseConsumerGroup", "true")), Some(WorkQueue)),
            ("true", Some(("Delivery", "Ordered")), Some(Ordered)),
        ] {
            let json =
                format!(r#"{{"Consumers": [{{"Topic": "t", "UseConsumerGroup": {file}}}]}}"#);
            let env = variable.map(|(key, value)| (format!("Streams__Consumers__0__{key}"), value));
            let settings = Settings::from_json(&json).and_then(|s| s.overlay_env_with(env));
            let delivery = settings.ok().map(|s| s.consumers[0].delivery);
            assert_eq!(delivery, expected, "{file} {variable:?}");
        }
    }

    #[test]
    fn environment_modifies_and_appends_entries() {
        let s = Settings::from_json(
            r#"{"Topics": {"orders": {"MaxLen": 5}}, "Consumers": [{"Topic": "a", "Filter": ["x", "y"]}]}"#,
        )
        .unwrap()
        .overlay_env_with([
            ("STREAMS__CONSUMERS__1__TOPIC", "b"),
            ("streams__consumers__0__batchsize", "7"),
            ("Streams__Consumers__0__Filter__0", "z"),
            ("Streams__Consumers__0__Backpressure__Capacity", "1"),
            ("STREAMS__TOPICS__ORDERS__PARTITIONS", "3"),
            ("Streams__Topics__Other__Trim", "Exact"),
            ("STREAMS_KEY_PREFIX", "p "),
            ("HOME", "/"),
        ])
        .unwrap();
        assert_eq!(s.consumers.len(), 2);
        assert_eq!(s.consumers[0].batch_size, 7);
        assert_eq!(s.consumers[0].filter, ["z", "y"]);
        assert_eq!(s.consumers[0].backpressure_capacity, 1);
        assert_eq!(s.consumers[1].topic, "b");
        assert_eq!(
            s.topic("orders"),
            TopicSettings::default().partitions(3).max_len(5)
        );
        assert_eq!(s.topic("Other").trim, Trim::Exact);
        assert_eq!(s.key_prefix, "p ");
    }

    #[test]
    fn environment_errors_name_the_variable() {
        let e = Settings::from_env_with([
            ("Streams__Consumers__1__Topic", "b"),
            ("Streams__Consumers__x__Topic", "b"),
            ("STREAMS__DATABASE", "x"),
            ("Streams__KeyPrefix", "a"),
            ("STREAMS_KEY_PREFIX", "b"),
            ("Streams__Nonsense", "b"),
        ])
        .unwrap_err()
        .to_string();
        for part in [
            "Streams:Consumers[1]: skips an index; the next entry is [0]",
            "Streams:Consumers:x: is not a list index",
            "(environment variable STREAMS__DATABASE)",
            "Streams:KeyPrefix: is set twice",
            "(environment variable Streams__Nonsense)",
        ] {
            assert!(e.contains(part), "{part} in {e}");
        }
    }
}
