//! Imports the settings files and environment variables of RedisEvents. No other module knows their names.
//!
//! `source` reads the JSON and the variables, and `names` maps their keys and values to settings.

mod names;
mod source;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::Path,
    time::Duration,
};

use self::names::{Conversion, Converted, Entry, Row};
use super::{
    consumer::ConsumerSettings,
    file::read_settings_file,
    problem::{Problems, plain_spelling, printable},
    publisher::BufferedPublisherSettings,
    root::Settings,
    section::Section,
    topic::TopicSettings,
};
use crate::{
    error::{Error, Result},
    wire::{DEFAULT_PREFIX, host_name},
};

impl Settings {
    /// Imports a JSON settings file of RedisEvents, and that library's environment variables, which override it.
    ///
    /// The result has most defaults of RedisEvents, which **can lose messages**: a failed message is skipped, and a full
    /// topic drops its oldest messages.
    ///
    /// - The variables are `Streams__*` in any case, `STREAMS_KEY_PREFIX`, `STREAMS_INSTANCE_COUNT` and
    ///   `STREAMS_INSTANCE_INDEX`. A topic name in a variable matches a topic of the file regardless of case.
    ///   `STREAMS_HASH_TAG=false` is an error.
    /// - Without `STREAMS_KEY_PREFIX`, the prefix is `re:`, but older releases of RedisEvents use `<environment>:re:`.
    ///   [`check`](Self::check) warns of this until you call [`key_prefix`](Self::key_prefix()).
    /// - `Trim` may be `None` only if `ASPNETCORE_ENVIRONMENT`, or else `DOTNET_ENVIRONMENT`, is `Development`.
    /// - Keys without an effect, such as `ReaderThreads` and `Buffered`, are warnings of [`check`](Self::check), as is the
    ///   obsolete `UseConsumerGroup`.
    /// - `ResetOnStart` is an error. So is `Persist: None`, unless `StartFrom` says where to start.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, is not JSON, or exceeds 16 MiB or 64 levels of nesting. It must be UTF-8, or
    /// UTF-16 with a byte order mark. Unknown keys and invalid values are reported together.
    ///
    #[doc = include_str!("../../docs/links.txt")]
    #[doc = include_str!("import.md")]
    pub fn import_redis_events(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let named = |e: Error| e.with_operation(format!("settings in {}", path.display()));
        let json = read_settings_file(path)
            .map_err(|e| named(Error::config("the file cannot be read").with_source(e)))?;

        let mut variables = Vec::new();
        for (name, value) in env::vars_os() {
            let name = name.to_string_lossy().into_owned();
            match value.into_string() {
                Ok(value) => variables.push((name, value)),
                Err(_) if !name.to_ascii_uppercase().starts_with("STREAMS_") => {}
                Err(_) => {
                    return Err(Error::config(format!(
                        "the environment variable {name} is not UTF-8"
                    )));
                }
            }
        }

        Self::import_redis_events_with(&json, variables).map_err(named)
    }

    /// Like [`import_redis_events`](Self::import_redis_events), with the given JSON and environment variables.
    ///
    /// # Errors
    ///
    /// Fails like `import_redis_events`.
    pub fn import_redis_events_with(
        json: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self> {
        let mut import = Import {
            variables: variables.into_iter().collect(),
            ..Import::default()
        };
        for (path, value) in source::from_json(json)? {
            import.add(&path, value);
        }
        import.add_variables();
        import.finish()
    }
}

/// Collects the values of both sources by section, and then converts them.
#[derive(Default)]
struct Import {
    variables: BTreeMap<String, String>,
    root: Entry,
    topics: BTreeMap<String, Entry>,
    consumers: BTreeMap<u32, Entry>,
    producers: BTreeMap<u32, Entry>,
    problems: Problems,
}

impl Import {
    fn variable(&self, name: &str) -> Option<String> {
        self.variables
            .get(name)
            .filter(|value| !value.trim().is_empty())
            .cloned()
    }

    /// Adds the environment. Its topic names are often upper case, so they are matched with those already known.
    fn add_variables(&mut self) {
        let pairs = self
            .variables
            .iter()
            .filter_map(|(name, value)| Some((source::variable_path(name)?, value.clone())));
        let is_topic =
            |(path, _): &source::Pair| path.len() > 1 && path[0].eq_ignore_ascii_case("Topics");
        let (topics, others): (Vec<_>, Vec<_>) = pairs.partition(is_topic);
        for (path, value) in others {
            self.add(&path, value);
        }

        let used = self.consumers.values().chain(self.producers.values());
        let used = used.filter_map(|entry| entry.get("Topic"));
        let mut spellings = BTreeMap::<Vec<u8>, BTreeSet<String>>::new();
        for topic in self.topics.keys().map(String::as_str).chain(used) {
            let plain = plain_spelling(topic).collect();
            spellings.entry(plain).or_default().insert(topic.into());
        }

        for (mut path, value) in topics {
            let plain = plain_spelling(&path[1]).collect();
            let known = spellings.entry(plain).or_default();
            if known.len() > 1 && !known.contains(&path[1]) {
                let known: Vec<_> = known.iter().collect();
                let text = format!("could mean any of {known:?}; use the exact name");
                self.problems
                    .reject(format!("Streams:Topics:{}", printable(&path[1])), &text);
            } else if let (1, Some(topic)) = (known.len(), known.first()) {
                path[1].clone_from(topic);
            }
            known.insert(path[1].clone());
            self.add(&path, value);
        }

        self.add_instance_variables();
    }

    /// Fills in the instance count and index of the static consumers that lack them.
    fn add_instance_variables(&mut self) {
        for (name, variable) in [
            ("Instances:Count", "STREAMS_INSTANCE_COUNT"),
            ("Instances:Index", "STREAMS_INSTANCE_INDEX"),
        ] {
            let Some(value) = self.variable(variable) else {
                continue;
            };

            for entry in self
                .consumers
                .values_mut()
                .filter(|e| e.is("Instances:Mode", "Static"))
            {
                entry
                    .0
                    .entry(name)
                    .or_insert_with(|| [(0, value.clone())].into());
            }
        }
    }

    /// Adds a value to its entry, replacing any earlier one.
    fn add(&mut self, path: &[String], value: String) {
        let section = path.first().map(|s| s.to_ascii_lowercase());
        let index = path.get(1).and_then(|index| index.parse().ok());
        let (entry, rows, (at, key)) = match (section.as_deref(), index) {
            (Some("topics"), _) if path.len() > 2 => (
                self.topics.entry(path[1].clone()).or_default(),
                names::TOPICS,
                path.split_at(2),
            ),
            (Some("consumers"), Some(i)) => (
                self.consumers.entry(i).or_default(),
                names::CONSUMERS,
                path.split_at(2),
            ),
            (Some("producers"), Some(i)) => (
                self.producers.entry(i).or_default(),
                names::PRODUCERS,
                path.split_at(2),
            ),
            _ => (&mut self.root, names::ROOT, path.split_at(0)),
        };

        let key = key.join(":");
        let found = rows.iter().find_map(|(name, _, conversion)| {
            let (key, item) = match conversion {
                Conversion::List => key.rsplit_once(':')?,
                _ => (&*key, "0"),
            };
            if !key.eq_ignore_ascii_case(name) {
                return None;
            }
            Some((*name, item.parse().ok()?))
        });
        if let Some((name, item)) = found {
            entry.0.entry(name).or_default().insert(item, value);
        } else {
            let at = at.iter().fold("Streams:".to_owned(), |at, part| {
                at + &printable(part) + ":"
            });
            self.problems
                .reject_unknown(&at, &key, rows.iter().map(|(name, ..)| *name));
        }
    }

    fn finish(mut self) -> Result<Settings> {
        let environment = self
            .variable("ASPNETCORE_ENVIRONMENT")
            .or(self.variable("DOTNET_ENVIRONMENT"))
            .map_or("production".into(), |name| name.to_lowercase());
        let is_development = environment == "development";
        let hash_tag = self.variable("STREAMS_HASH_TAG").unwrap_or_default();
        if ["false", "0", "no", "off"].contains(&&*hash_tag.trim().to_ascii_lowercase()) {
            let text = "is off, but streamlane only supports keys with hash tags; use a topic that has them";
            self.problems.reject("STREAMS_HASH_TAG".into(), text);
        }

        let mut settings = Settings::default();
        settings.has_redis_events_defaults = true;
        match self.variable("STREAMS_KEY_PREFIX") {
            Some(prefix) => settings.key_prefix = prefix,
            None => settings.prefix_warning = Some(prefix_warning(&environment)),
        }
        if self.variable("POD_NAME").is_none()
            && let Some(index) = self.variable("STREAMS_INSTANCE_INDEX")
        {
            // RedisEvents derives the same instance ID.
            settings.instance_name = Some(format!("{}#{index}", host_name()));
        }

        let mut converter = Converter {
            problems: &mut self.problems,
            warnings: Vec::new(),
        };
        let mut settings = converter.convert(settings, "Streams:", &self.root, names::ROOT);
        for (name, entry) in &self.topics {
            let at = format!("Streams:Topics:{}:", printable(name));
            if entry.is("Trim", "None") && !is_development {
                let text = "None lets the topic grow until the server is full, and is only allowed if \
                            ASPNETCORE_ENVIRONMENT or DOTNET_ENVIRONMENT is Development";
                converter.problems.reject(format!("{at}Trim"), text);
            }

            let topic = TopicSettings::default().background_trim_interval(Duration::ZERO);
            let topic = converter.convert(topic, &at, entry, names::TOPICS);
            if topic.retention.is_some() && topic.background_trim_interval == Some(Duration::ZERO) {
                let text = "applies only to manual trims while BackgroundTrimIntervalSeconds is 0";
                converter
                    .warnings
                    .push(format!("{at}RetentionSeconds {text}"));
            }
            settings.topics.insert(name.clone(), topic);
        }

        for (i, entry) in &self.consumers {
            let consumer = ConsumerSettings::default();
            let at = format!("Streams:Consumers:{i}:");
            converter.require_topic(&at, entry);
            converter.check_consumer(&at, entry);
            settings
                .consumers
                .push(converter.convert(consumer, &at, entry, names::CONSUMERS));
        }

        for (i, entry) in &self.producers {
            let at = format!("Streams:Producers:{i}:");
            let topic = converter.require_topic(&at, entry);
            let publisher = BufferedPublisherSettings::default();
            let publisher = converter.convert(publisher, &at, entry, names::PRODUCERS);
            let earlier = settings.buffered_publishers.insert(topic.into(), publisher);
            if earlier.is_some() && !topic.is_empty() {
                let text = "is listed twice; remove one";
                converter.problems.reject(format!("{at}Topic"), text);
            }
        }

        settings.import_warnings = converter.warnings;
        self.problems.into_result()?;
        Ok(settings)
    }
}

fn prefix_warning(environment: &str) -> String {
    let older = format!("{environment}:{DEFAULT_PREFIX}");
    format!(
        "STREAMS_KEY_PREFIX is not set, so the key prefix is {DEFAULT_PREFIX:?}, but RedisEvents releases before \
         2026-10-30 start it with their environment, as in {older:?}; set STREAMS_KEY_PREFIX, or call \
         `Settings::key_prefix`, with the prefix that those services use"
    )
}

struct Converter<'a> {
    problems: &'a mut Problems,
    warnings: Vec<String>,
}

impl Converter<'_> {
    fn require_topic<'e>(&mut self, at: &str, entry: &'e Entry) -> &'e str {
        entry.get("Topic").unwrap_or_else(|| {
            self.problems
                .conflict(at, &["Topic"], "is missing or blank; name the topic");
            ""
        })
    }

    /// Reports keys that convert without an error, but are obsolete or do not mean what they say.
    fn check_consumer(&mut self, at: &str, entry: &Entry) {
        if entry.ignores_stored_position() {
            self.warnings.push(format!(
                "{at}StartFrom applies only if no position is stored, whereas RedisEvents applies it at every \
                 start; use StartFromWhenMissing, or set Persist to None"
            ));
        }

        if entry.resumes_without_position() {
            let text = "is Stored, the default, but Persist is None and stores no position; set StartFrom to \
                        Beginning, Now or Date, or change Persist";
            self.problems.reject(format!("{at}StartFrom"), text);
        }

        if entry.get("UseConsumerGroup").is_some() {
            self.warnings.push(format!(
                "{at}UseConsumerGroup is obsolete; set Delivery to WorkQueue or Ordered instead"
            ));
        }
    }

    /// Applies the values of `entry`, whose keys have the path prefix `at`. Blank values count as unset.
    fn convert<S: Section>(&mut self, mut section: S, at: &str, entry: &Entry, rows: &[Row]) -> S {
        for (name, setting, conversion) in rows {
            let Some(items) = entry.0.get(name) else {
                continue;
            };
            let path = format!("{at}{name}");

            let converted = match (conversion, entry.get(name)) {
                _ if names::is_ignored_by_work_queue(entry, setting) => {
                    Converted::Ignored("this is a work queue")
                }
                (Conversion::List, _) => Converted::Value(String::new()),
                (_, None) => Converted::Nothing,
                (Conversion::Same, Some(value)) => Converted::Value(value.into()),
                (Conversion::Unit(unit), Some(value)) => names::with_unit(value, unit),
                (Conversion::With(convert), Some(value)) => convert(entry, value),
                (Conversion::Choice(choices), _) => {
                    let Some((_, value)) = choices.iter().find(|(old, _)| entry.is(name, old))
                    else {
                        let names: Vec<_> = choices.iter().map(|(old, _)| *old).collect();
                        self.problems
                            .reject(path, &format!("must be one of {}", names.join(", ")));
                        continue;
                    };
                    Converted::Value((*value).into())
                }
            };

            match converted {
                Converted::Nothing => {}
                Converted::Ignored(reason) => self
                    .warnings
                    .push(format!("{path} has no effect: {reason}")),
                Converted::Rejected(reason) => self.problems.reject(path, reason),
                Converted::Value(value) => {
                    let values = match conversion {
                        Conversion::List => items.values().cloned().collect(),
                        _ => vec![value],
                    };
                    let Some(key) = S::all_keys().find(|key| key.name == *setting) else {
                        continue;
                    };
                    let is_valid = (key.put)(&mut section, &values);
                    if !is_valid {
                        self.problems.reject_value(path, key, &values.concat());
                    }
                }
            }
        }

        section
    }
}

#[cfg(test)]
mod tests;
