//! Deserializes settings, and reports all errors together.

use std::collections::HashSet;

use serde::{Deserialize, Deserializer, de::Error as _};

use super::{
    codec::StringList,
    consumer::ConsumerSettings,
    document::Node,
    problem::{Problems, entry_path, printable},
    publisher::BufferedPublisherSettings,
    root::Settings,
    section::{Section, SettingKey},
    topic::TopicSettings,
    validate::{check_lookalike_topics, validate},
};

/// The tables of named entries.
const SECTIONS: [&str; 3] = ["topics", "consumers", "buffered_publishers"];

/// Reads a self-describing format, such as TOML or JSON. Numbers and booleans may be strings, and a list may be one
/// comma-separated string, as in environment variables. Tables and lists may be nested 64 levels deep.
///
/// A string setting does not accept a number or a boolean, because the format would turn `1.10` into `1.1`. Write
/// `password = "1234"`. The `figment` crate also parses environment variables, so write `APP__PASSWORD='"007"'` there.
///
/// The error lists every unknown key and invalid value on its own line, with a remedy.
impl<'de> Deserialize<'de> for Settings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut settings = Self::default();
        let mut problems = Problems::default();
        settings.load(&Node::deserialize(deserializer)?, &mut problems);
        check_lookalike_topics(&settings, &mut problems);
        // Code may still complete valid settings, so their conflicts are left for `check`.
        if !problems.is_empty() {
            validate(&settings, &mut problems);
        }

        match problems.into_result() {
            Ok(()) => Ok(settings),
            Err(e) => Err(D::Error::custom(e.message())),
        }
    }
}

impl Settings {
    fn load(&mut self, document: &Node, problems: &mut Problems) {
        for (section, node) in entries(document, "", problems) {
            if !SECTIONS.contains(&section) {
                load_key(self, "", section, node, problems);
                continue;
            }

            for (name, entry) in entries(node, &format!("{section}."), problems) {
                let at = &entry_path(section, name);
                match section {
                    "topics" => {
                        let topic = load_entry(TopicSettings::default(), at, entry, problems);
                        self.topics.insert(name.into(), topic);
                    }
                    "consumers" => {
                        let consumer = ConsumerSettings {
                            table_name: Some(name.into()),
                            ..ConsumerSettings::default()
                        };
                        self.consumers
                            .push(load_entry(consumer, at, entry, problems));
                    }
                    _ => {
                        let publisher =
                            load_entry(BufferedPublisherSettings::default(), at, entry, problems);
                        self.buffered_publishers.insert(name.into(), publisher);
                    }
                }
            }
        }
    }
}

/// Returns the entries of the table with the path prefix `at`, without those that are null.
fn entries<'a>(node: &'a Node, at: &str, problems: &mut Problems) -> Vec<(&'a str, &'a Node)> {
    let Node::Table(table) = node else {
        let path = at.strip_suffix('.').unwrap_or("settings");
        let text = if SECTIONS.contains(&path) {
            format!("must be a table of named entries, such as [{at}<name>]")
        } else {
            "must be a table of settings".into()
        };
        problems.reject(path.into(), &text);
        return Vec::new();
    };

    let mut seen = HashSet::new();
    let mut found = Vec::new();
    for (name, node) in table {
        if !seen.insert(name) {
            problems.reject(
                format!("{at}{}", printable(name)),
                "is set twice; remove one",
            );
        } else if !matches!(node, Node::Null) {
            found.push((&**name, node));
        }
    }

    found
}

fn load_entry<S: Section>(mut section: S, at: &str, node: &Node, problems: &mut Problems) -> S {
    for (name, value) in entries(node, at, problems) {
        load_key(&mut section, at, name, value, problems);
    }
    section
}

fn load_key<S: Section>(
    section: &mut S,
    at: &str,
    name: &str,
    node: &Node,
    problems: &mut Problems,
) {
    let path = format!("{at}{name}");
    let Some(key) = find::<S>(name) else {
        if let Some(right) = path_of(name) {
            problems.reject(path, &format!("is in the wrong section; write {right}"));
            return;
        }
        let sections = SECTIONS.into_iter().filter(|_| at.is_empty());
        let known = S::KEYS.iter().map(|key| key.name).chain(sections);
        problems.reject_unknown(at, name, known);
        return;
    };

    if (key.is_text)() && node.has_unquoted_value() {
        // The value may be a password, so the error has an example.
        let text = r#"needs a string, not a number or a boolean; quote the value, as in "007" (in an environment variable for figment, '"007"')"#;
        problems.reject(path, text);
        return;
    }

    let allowed = (key.allowed)();
    let values: Option<Vec<String>> = match (node, allowed == StringList::ALLOWED) {
        (_, false) => node.to_text().map(|text| vec![text]),
        (Node::Text(text), true) => {
            let Some(items) = StringList::split(text) else {
                let text = "is text with brackets, quotes or separators other than commas; write a list \
                            without quotes around it, or text such as A,B";
                problems.reject(path, text);
                return;
            };
            Some(items)
        }
        (Node::List(items), true) => items.iter().map(Node::to_text).collect(),
        _ => None,
    };

    match values {
        Some(values) => {
            let is_valid = (key.put)(section, &values);
            if !is_valid {
                problems.reject_value(path, key, &values.concat());
            }
        }
        None => problems.reject(path, &format!("has the wrong type; expected {allowed}")),
    }
}

fn find<S: Section>(name: &str) -> Option<&'static SettingKey<S>> {
    S::KEYS.iter().find(|key| key.name == name)
}

/// Returns the full path of the setting `name`, in whichever section has it.
fn path_of(name: &str) -> Option<String> {
    fn in_section<S: Section>(name: &str) -> Option<String> {
        find::<S>(name).map(|_| format!("{}{name}", S::PATH))
    }
    let at_top = in_section::<Settings>(name).map(|_| "it at the top level".into());
    at_top
        .or_else(|| in_section::<ConsumerSettings>(name))
        .or_else(|| in_section::<TopicSettings>(name))
        .or_else(|| in_section::<BufferedPublisherSettings>(name))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::config::{Assignment, Commit, Trim};

    fn error_lines(json: &str) -> Vec<String> {
        let error = serde_json::from_str::<Settings>(json).unwrap_err();
        error.to_string().lines().map(Into::into).collect()
    }

    #[test]
    fn keys_set_their_fields() {
        let s: Settings = serde_json::from_value(json!({
            "url": "redis://h", "password": "1234", "publish_timeout": "2s", "instance_name": null,
            "topics": { "t": { "partitions": "8", "trim": "exact", "max_backlog_bytes": "1GiB" }, "d": {} },
            "consumers": {
                "billing": { "topic": "t", "filter": ["A", "B,C"], "commit": "batch", "read_ahead": "false" },
                "second": { "topic": "d", "name": "billing", "filter": "A, B", "assignment": "static 1/2" },
            },
            "buffered_publishers": { "t": { "linger": "5ms" } },
        }))
        .unwrap();
        assert_eq!(s.check().unwrap(), [""; 0]);
        assert_eq!(s.url, Some("redis://h".into()));
        assert_eq!(s.password, Some("1234".into()));
        assert_eq!(s.publish_timeout, Duration::from_secs(2));

        let topic = TopicSettings::default().partitions(8).trim(Trim::Exact);
        assert_eq!(s.topic("t"), topic.max_backlog_bytes(1 << 30));
        let [first, second] = ["t", "d"].map(|t| s.consumer_for(t, None).unwrap());
        assert_eq!([s.name_of(&first), s.name_of(&second)], ["billing"; 2]);
        assert_eq!((first.commit, first.read_ahead), (Commit::Batch, false));
        assert_eq!([first.filter, second.filter], [["A", "B,C"], ["A", "B"]]);
        assert_eq!(second.assignment, Assignment::Static { index: 1, count: 2 });
        assert_eq!(
            s.buffered_publisher_for("t").linger,
            Some(Duration::from_millis(5))
        );
        assert_eq!(
            serde_json::from_str::<Settings>("{}").unwrap(),
            Settings::default()
        );
    }

    #[test]
    fn all_errors_are_reported_with_remedies_and_without_secrets() {
        let lines = error_lines(
            r#"{ "consumer_nam": "x", "zzzzzzzzzzzzzzz": 1, "batch_size": 1, "topic_refresh": "1s",
                 "password": {"x": "hunter2"}, "url": ["redis://:hunter2@h"], "pasword": "hunter2",
                 "key_prefix": "a", "key_prefix": "b", "buffered_publishers": [{}],
                 "topics": { "a": { "partitions": 0, "trim": "none", "max_len": 5, "MaxBacklog": 1 },
                             "b": 1, "A": { "url": "redis://:hunter2@h" } },
                 "consumers": { "c": { "topc": "a", "block_timeout": 5, "commit": "sync" }, "d": {} } }"#,
        );
        let expected = [
            "key_prefix: is set twice; remove one",
            "consumer_nam: unknown key; did you mean consumer_name?",
            "zzzzzzzzzzzzzzz: unknown key; the nearest known key is ",
            "batch_size: is in the wrong section; write consumers.<name>.batch_size",
            "topic_refresh: unknown key",
            "password: has the wrong type; expected a string",
            "url: has the wrong type; expected a redis:// URL",
            "pasword: unknown key; did you mean password?",
            "buffered_publishers: must be a table of named entries, such as [buffered_publishers.<name>]",
            r#"topics.a.partitions: "0" is not allowed; expected an integer from 1 to 65536"#,
            "topics.a.MaxBacklog: unknown key; did you mean max_backlog?",
            "topics.b: must be a table of settings",
            "topics.A.url: is in the wrong section; write it at the top level",
            "consumers.c.topc: unknown key; did you mean topic?",
            r#"consumers.c.block_timeout: "5" is not allowed; expected a duration from 1ms to 1h"#,
            r#"consumers.c.commit: "sync" is not allowed; expected one of interval, batch, message, never"#,
            r#"topics.a: does not apply to topic "A""#,
            "topics.a.max_len: has no effect while trim is none",
            "consumers.d.topic: is missing or blank",
        ];
        assert_eq!(lines.len(), expected.len(), "{lines:#?}");

        for (line, start) in lines.iter().zip(expected) {
            assert!(
                line.starts_with(start) && !line.contains("hunter2"),
                "{line}"
            );
        }
    }

    #[test]
    fn numbers_and_booleans_need_quotes_only_in_string_settings() {
        for key in [
            "url",
            "password",
            "tls_ca",
            "key_prefix",
            "consumer_name",
            "instance_name",
            "topics.t.body_field",
            "topics.t.stream_keys",
            "consumers.c.topic",
            "consumers.c.name",
            "consumers.c.filter",
        ] {
            for value in ["4711", "4711.10", "0x4711", "true", "['A', 4711]"] {
                let e = toml::from_str::<Settings>(&format!("{key} = {value}")).unwrap_err();
                let line = e.message().lines().next().unwrap();
                assert!(
                    line.starts_with(key) && line.contains("quote the value"),
                    "{line}"
                );
                assert!(!e.to_string().contains("4711"), "{e}");
            }
            toml::from_str::<Settings>(&format!("{key} = '1.10'")).unwrap();
        }

        let file = "[topics.007]\nmax_len = 1e6\nclamp_release_threshold = 1.0\nkeep_latest = true";
        let topic = toml::from_str::<Settings>(file).unwrap().topic("007");
        assert_eq!((topic.max_len, topic.keep_latest), (Some(1_000_000), true));
    }

    #[test]
    fn thousands_separators_are_refused() {
        for (setting, expected) in [
            ("max_len = 10.000", "expected an integer"),
            ("max_backlog_bytes = 500.000", "expected a size"),
            ("max_backlog_bytes = '4.096'", "without a decimal point"),
            ("max_len = '10,000'", "without a comma"),
            ("retention = '1,200s'", "without a comma"),
        ] {
            let e = toml::from_str::<Settings>(&format!("topics.t.{setting}")).unwrap_err();
            assert!(e.message().contains(expected), "{setting}: {e}");
        }
    }

    #[test]
    fn nesting_is_limited() {
        for (lists, expected) in [
            (63, "wrong type"),
            (64, "limit of 64"),
            (100_000, "limit of 64"),
        ] {
            let json = format!(r#"{{"url": {}{}}}"#, "[".repeat(lists), "]".repeat(lists));
            let imported = Settings::import_redis_events_with(&json, []);
            assert_eq!(imported.is_ok(), lists == 63);
            assert!(error_lines(&json)[0].contains(expected), "{lists}");
        }
    }

    /// Returns a table with a valid value for each key that has a pick.
    fn arbitrary<S: Section>(picks: &[Option<u64>]) -> Value {
        let entry = |(key, pick): (&SettingKey<S>, &Option<u64>)| {
            let n = (*pick)?;
            let allowed = (key.allowed)();
            let names: Vec<_> = allowed.trim_start_matches("one of ").split(", ").collect();
            let candidates = [
                (4097 + 2 * n).to_string(),
                (n % 100 + 1).to_string(),
                format!("{}ms", 1001 + 1000 * n),
                format!("{}us", n + 1),
                format!("0.{n}1"),
                format!("{}/1500ms", n + 1),
                n.is_multiple_of(2).to_string(),
                names[n as usize % names.len()].into(),
                names[0].into(),
            ];
            let is_valid = |text: &String| (key.put)(&mut S::default(), std::slice::from_ref(text));

            Some((
                key.name,
                candidates.into_iter().find(is_valid).expect(key.name),
            ))
        };

        S::KEYS
            .iter()
            .zip(picks.iter().cycle())
            .filter_map(entry)
            .collect()
    }

    /// Asserts that exactly the keys of `table` are set, and that writing and reading them changes nothing.
    fn assert_loaded<S: Section + PartialEq + Clone>(section: &S, table: &Value) {
        let mut copy = section.clone();
        for key in S::KEYS {
            let loaded = table.get(key.name).and_then(Value::as_str);
            let mut expected = S::default();
            assert!(loaded.is_none_or(|text| (key.put)(&mut expected, &[text.into()])));
            assert_eq!((key.get)(section), (key.get)(&expected), "{}", key.name);
            (key.put)(&mut copy, &(key.get)(section));
            assert!(copy == *section, "{}", key.name);
        }
    }

    proptest! {
        #[test]
        fn every_key_loads_from_a_string(
            picks in proptest::collection::vec(proptest::option::of(0u64..50), 1..40),
            name in "[a-z:. \"]{1,8}",
        ) {
            let mut json = arbitrary::<Settings>(&picks);
            json["topics"] = json!({ &name: arbitrary::<TopicSettings>(&picks) });
            json["consumers"] = json!({ &name: arbitrary::<ConsumerSettings>(&picks) });
            json["buffered_publishers"] = json!({ &name: arbitrary::<BufferedPublisherSettings>(&picks) });
            let s = Settings::deserialize(&json).unwrap();
            assert_loaded(&s, &json);
            assert_loaded(&s.topics[&name], &json["topics"][&name]);
            assert_loaded(&s.consumers[0], &json["consumers"][&name]);
            assert_loaded(&s.buffered_publishers[&name], &json["buffered_publishers"][&name]);
        }
    }
}
