//! Formats the settings summary and the reference table.

use std::fmt::Write;

use super::{
    consumer::ConsumerSettings,
    problem::printable,
    producer::ProducerSettings,
    root::Settings,
    section::{Section, SettingKey, SettingOrigin},
    topic::TopicSettings,
};

impl Settings {
    /// Returns a one-line summary of the effective settings, for logging.
    ///
    /// Explicit values show their source (`file`, `env` or `code`). Passwords are masked, including
    /// in the connection string.
    pub fn summary(&self) -> String {
        let mut root = self.clone();
        root.consumer = Some(self.default_consumer_name());
        let mut line = format!("Streams: {}", values(&root));
        for (name, topic) in &self.topics {
            let _ = write!(line, "; Topics:{}: {}", printable(name), values(topic));
        }
        for (i, entry) in self.consumers.iter().enumerate() {
            let mut entry = entry.clone();
            entry.consumer = Some(self.name_of(&entry));
            entry.resolve_error_policy(self.defaults);
            let _ = write!(line, "; Consumers[{i}]: {}", values(&entry));
        }
        for (i, entry) in self.producers.iter().enumerate() {
            let _ = write!(line, "; Producers[{i}]: {}", values(entry));
        }
        line
    }
}

fn values<S: Section>(section: &S) -> String {
    let mut out = Vec::new();
    for key in S::KEYS {
        let shown: Vec<_> = (key.show)(section).iter().map(|v| printable(v)).collect();
        let shown = match (key.is_list, shown.as_slice()) {
            (true, items) => format!("[{}]", items.join(", ")),
            (false, [value]) => value.clone(),
            (false, _) => continue,
        };
        let origin = match section.origins().of(key.name) {
            None => "",
            Some(SettingOrigin::File) => " (file)",
            Some(SettingOrigin::Environment) => " (env)",
            Some(SettingOrigin::Code) => " (code)",
        };
        out.push(format!("{}={shown}{origin}", key.name));
    }
    out.join(", ")
}

/// The table of all keys in Markdown, as the documentation of [`Settings`] shows it.
pub fn settings_table() -> String {
    let mut out = String::from(
        "| key | value | unit | default | meaning |\n| --- | --- | --- | --- | --- |\n",
    );
    rows::<Settings>("", &mut out);
    rows::<TopicSettings>("Topics:<topic>:", &mut out);
    rows::<ConsumerSettings>("Consumers[n]:", &mut out);
    rows::<ProducerSettings>("Producers[n]:", &mut out);
    out
}

fn rows<S: Section>(at: &str, out: &mut String) {
    for key in S::KEYS {
        let _ = writeln!(
            out,
            "| `{at}{}` | {} | {} | {} | {} |",
            key.name,
            (key.allowed)(),
            (key.unit)(),
            default_of(key),
            key.description.trim()
        );
    }
}

fn default_of<S: Section>(key: &SettingKey<S>) -> String {
    match (key.get)(&S::default()).join(", ") {
        text if text.is_empty() => "unset".into(),
        text => text,
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    /// Extracts a struct's field names from its `Debug` output.
    fn fields(of: &impl Debug) -> Vec<String> {
        let text = format!("{of:#?}");
        let lines = text.lines().filter_map(|l| l.strip_prefix("    "));
        let names = lines.filter_map(|l| l.split_once(": ").filter(|(n, _)| !n.starts_with(' ')));
        names.map(|(name, _)| name.to_string()).collect()
    }

    fn each_field_has_a_row<S: Section + Debug>(extra_fields: &[&str]) {
        let mut rows: Vec<_> = S::KEYS.iter().map(|k| k.field).collect();
        rows.extend(extra_fields);
        assert_eq!(fields(&S::default()), rows);
        for key in S::KEYS {
            let same = S::KEYS.iter().filter(|k| k.name == key.name);
            assert_eq!(same.count(), 1, "duplicate key {}", key.name);
            // Field names match key names, apart from case, underscores and unit suffixes.
            let plain = |s: &str| s.replace([':', '_'], "").to_lowercase();
            let (full_name, last) = (key.name, key.name.rsplit(':').next().unwrap_or_default());
            // The `Park:*` keys predate the name "dead letter".
            let field = plain(&key.field.replace("dead_letter_", "park_"));
            let named = |s: &str| plain(s).starts_with(&field);
            assert!(named(full_name) || named(last), "{full_name}");
        }
    }

    #[test]
    fn fields_and_keys_match() {
        let sections = [
            "topics",
            "consumers",
            "producers",
            "environment",
            "warnings",
            "provider",
            "origins",
        ];
        each_field_has_a_row::<Settings>(&sections);
        each_field_has_a_row::<TopicSettings>(&["custom_partitioner", "origins"]);
        each_field_has_a_row::<ConsumerSettings>(&["origins"]);
        each_field_has_a_row::<ProducerSettings>(&["origins"]);
    }

    #[test]
    fn documented_settings_table_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/config/keys.md");
        if std::env::var_os("STREAMLANE_WRITE").is_some() {
            std::fs::write(path, settings_table()).unwrap();
        }
        assert_eq!(
            std::fs::read_to_string(path).unwrap(),
            settings_table(),
            "{path} is out of date; set STREAMLANE_WRITE=1 to update it"
        );
    }

    #[test]
    fn summary_is_one_line_with_origins_and_no_secrets() {
        let s = Settings::from_json(
            r#"{ "ConnectionString": "h:1,password=hunter2", "Consumers": [{ "Topic": "a\nb",
                 "BatchSize": 7, "Filter": ["x", "y"] }], "Producers": [{ "Topic": "p" }],
                 "Topics": { "t": { "MaxLen": 10000 } } }"#,
        )
        .unwrap()
        .overlay_env_with([
            ("Streams__Password", "hunter2"),
            ("STREAMS__CONSUMER", "svc"),
        ])
        .unwrap()
        .database(3);
        let line = s.summary();
        for part in [
            "ConnectionString=h:1,password=*** (file)",
            "Password=*** (env)",
            "Consumer=svc (env)",
            "Database=3 (code)",
            "KeyPrefix=re:,",
            "MaxLen=10000 (file)",
            "Consumers[0]: Topic=a\\nb (file), Consumer=svc",
            "BatchSize=7 (file), BatchBytes=262144,",
            "Filter=[x, y] (file)",
            "BlockMs=1000,",
            "Producers[0]: Topic=p (file)",
        ] {
            assert!(line.contains(part), "{part} in {line}");
        }
        assert!(!line.contains('\n') && !line.contains("hunter2"));
        let unset = Settings::default().summary();
        assert!(unset.contains("Consumer=streamlane"), "{unset}");
    }
}
