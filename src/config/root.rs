//! The top-level settings, with lookups by topic and consumer.

use std::{collections::BTreeMap, env, time::Duration};

use super::{
    codec::{
        ADDRESS, FLAG, Integer, Opt, PASSWORD, PEM, PREFIX, STRING, SettingCodec, choice, millis,
    },
    compat::Defaults,
    consumer::ConsumerSettings,
    credentials::{Credentials, CredentialsProvider},
    producer::ProducerSettings,
    secret::{Secret, SecretBytes},
    section::{Section, SettingOrigin},
    tls::{PemSource, TlsOptions},
    topic::{TopicSettings, WhenFull},
    url::{Address, ConnectOptions, ConnectionString},
};
use crate::{
    error::{Error, Result},
    wire::DEFAULT_PREFIX,
};

section! {
    /// The complete configuration of a service.
    ///
    /// Settings come from a file ([`from_json_file`](Self::from_json_file)), the environment
    /// ([`overlay_env`](Self::overlay_env)) and setters. Setters override the environment, which
    /// overrides the file, regardless of the order in which they are applied. Assigning a field
    /// directly does not give it this precedence. Opening a connection validates the settings with
    /// [`check`](Self::check).
    ///
    /// ```
    /// use streamlane::Settings;
    /// use streamlane::config::ConsumerSettings;
    ///
    /// let settings = Settings::from_json(r#"{ "Streams": { "ConnectionString": "localhost:6379" } }"#)?
    ///     .with_consumer(ConsumerSettings::new("orders").batch_size(500));
    /// assert!(settings.check()?.is_empty());
    /// # Ok::<(), streamlane::Error>(())
    /// ```
    ///
    #[doc = include_str!("keys.md")]
    pub struct Settings in Root {
        /// The server address: a URL (`redis://host:6379/0`) or
        /// `host:port,password=...,connectTimeout=1500`. Comma-separated hosts are sentinels, nodes of
        /// one cluster, or a primary and its replicas. Required. Alias: `Url`.
        connection_string: Option<ConnectionString> = None, "ConnectionString" | "Url", Opt(ADDRESS),
            set(text: impl Into<ConnectionString>) Some(text.into());
        /// The ACL user name. Overrides the connection string.
        username: Option<String> = None, "Username", Opt(STRING),
            set(name: impl Into<String>) Some(name.into());
        /// The password. Overrides the connection string. Never printed.
        password: Option<Secret> = None, "Password", Opt(PASSWORD),
            set(text: impl Into<Secret>) Some(text.into());
        /// The database number. Overrides the connection string. If neither sets it, 0 is used.
        database: Option<u32> = None, "Database", Opt(Integer("", 0, i32::MAX as u32)),
            set(n: u32) Some(n);
        /// The CA certificates that TLS servers are verified with. If unset, the system's root
        /// certificates are used.
        tls_ca: Option<PemSource> = None, "Tls:Ca", Opt(PEM),
            set(pem: impl Into<PemSource>) Some(pem.into());
        /// The client certificate for mutual TLS, followed by any intermediate certificates.
        tls_certificate: Option<PemSource> = None, "Tls:Certificate", Opt(PEM),
            set(pem: impl Into<PemSource>) Some(pem.into());
        /// The unencrypted private key of the client certificate. Never printed.
        tls_key: Option<PemSource> = None, "Tls:Key", Opt(PEM),
            set(pem: impl Into<PemSource>) Some(pem.into());
        /// The name that every server's certificate must have. Overrides the connection string's
        /// `sslHost`. If neither is set, each server's own host name or IP address is used.
        tls_server_name: Option<String> = None, "Tls:ServerName", Opt(STRING),
            set(name: impl Into<String>) Some(name.into());
        /// The default consumer name. If unset, the executable's name without its extension is
        /// used.
        consumer: Option<String> = None, "Consumer", Opt(STRING),
            set(name: impl Into<String>) Some(name.into());
        /// The prefix of every Redis key, used verbatim. Must be the same for all services that
        /// share topics.
        key_prefix: String = DEFAULT_PREFIX.into(), "KeyPrefix", PREFIX,
            set(text: impl Into<String>) text.into();
        /// The defaults for failed messages and full topics. `Lossless` discards no message.
        /// `RedisEvents` skips failed messages, and selects `DropOldest` for `WhenFull`.
        defaults: Defaults = Defaults::Lossless, "Defaults", choice::<Defaults>();
        /// Whether topics may set `Trim` to `None` and grow without limit.
        allow_untrimmed: bool = false, "AllowUntrimmed", FLAG;
        /// Timeout for connecting to one server, including the handshake. If unset, the connection
        /// string's `connectTimeout` is used when present.
        connect_timeout: Duration = Duration::from_secs(5), "ConnectTimeoutMs", millis(1, 600_000);
        /// The instance name, shown to operators and stored in leases. It should be unique among a
        /// consumer's instances and stable across restarts. Defaults to the `POD_NAME` environment
        /// variable, or else the host name with a random instance ID.
        pod_name: Option<String> = None, "PodName", Opt(STRING), set(name: impl Into<String>) Some(name.into());
        /// Total timeout for one publish call. Reconnects are a second apart, so with less than 1.5
        /// s a call just after an outage may fail without an attempt.
        publish_timeout: Duration = Duration::from_secs(5), "PublishTimeoutMs",
            millis(1, 3_600_000);
        /// How long startup waits for a server that is reachable but not ready, for example while
        /// it loads its data or fails over.
        start_timeout: Duration = Duration::from_mins(1), "StartTimeoutMs",
            millis(1, 86_400_000);
        /// How often each topic's partition count is refreshed. Publishers and consumers start
        /// using new partitions within this time.
        topic_refresh: Duration = Duration::from_secs(5), "TopicRefreshMs", millis(10, 3_600_000);
        /// How often lag and pending entries are sampled for health checks and metrics. Sampling
        /// slows down if the queries take long, for example with large messages.
        sample_interval: Duration = Duration::from_secs(15), "SampleIntervalMs", millis(1000, 3_600_000);
        /// Maximum message size. Larger messages are rejected before sending.
        max_message_bytes: u32 = 64 << 20, "MaxMessageBytes", Integer("bytes", 1, 512 << 20);
    }
    plus {
        /// Topics by name. Those not listed have the defaults.
        pub topics: BTreeMap<String, TopicSettings>,
        /// The consumers of this service.
        pub consumers: Vec<ConsumerSettings>,
        /// The topics this service publishes to.
        pub producers: Vec<ProducerSettings>,
        /// The environment name. `Development` allows `Trim` to be `None`. Defaults to
        /// `ASPNETCORE_ENVIRONMENT`, then `DOTNET_ENVIRONMENT`, then `Production`.
        pub environment: Option<String>,
        /// Warnings from loading. [`check`](Self::check) also returns them.
        pub warnings: Vec<String>,
        provider: Option<CredentialsProvider>,
    }
}

impl Settings {
    /// Parses the connection string. `Username`, `Password` and `Database` override its values.
    pub(crate) fn connect_options(&self) -> Result<ConnectOptions> {
        let Some(text) = &self.connection_string else {
            return Err(Error::config(
                "Streams:ConnectionString: no server is configured; use redis://host:6379 or \
                 host:port,password=…",
            ));
        };
        let mut options = ConnectOptions::parse(text.reveal())?;
        options.username = self.username.clone().or(options.username);
        options.db = self.database.unwrap_or(options.db);
        if let Some(password) = &self.password {
            options.password = Some(SecretBytes::new(password.reveal().as_bytes()));
        }
        if self.provider.is_some() && options.password.is_some() {
            return Err(Error::config(
                "a credentials provider and a password are both set; remove the password from \
                 Streams:Password and Streams:ConnectionString",
            ));
        }
        options.provider.clone_from(&self.provider);
        options.tls = self.tls_options(&options).map_err(Error::config)?;
        Ok(options)
    }

    fn tls_options(&self, url: &ConnectOptions) -> Result<Option<TlsOptions>, &'static str> {
        if self.tls_certificate.is_some() != self.tls_key.is_some() {
            return Err("Streams:Tls:Certificate and Streams:Tls:Key must be set together");
        }
        let tls = TlsOptions {
            ca: self.tls_ca.clone(),
            identity: self.tls_certificate.clone().zip(self.tls_key.clone()),
            server_name: self.tls_server_name.clone().or(url.ssl_host.clone()),
        };
        match (&url.tls, &url.addresses[0]) {
            (None, _) if tls == TlsOptions::default() => Ok(None),
            (_, Address::Unix(_)) => {
                Err("TLS is not available on a Unix socket; use a TCP address")
            }
            (None, _) => Err(
                "Streams:Tls or sslHost is set, but the connection would be plaintext; use \
                 rediss:// or ssl=true",
            ),
            _ if cfg!(feature = "tls") => Ok(Some(tls)),
            _ => Err("the server address requires TLS; enable streamlane's Cargo feature `tls`"),
        }
    }

    /// Sets a callback that supplies the user name and password, for rotating passwords and tokens.
    ///
    /// The callback runs on a background thread, for each connection attempt and halfway to the
    /// [expiry](Credentials::expires_at) of its result. Cache the token if fetching it is slow. If
    /// the callback fails, panics or takes over half of `ConnectTimeoutMs`, its previous result is
    /// used until that expires. Its errors are logged, so they must not contain secrets.
    ///
    /// Cannot be combined with a fixed password. See the [security guide](crate::guide::security).
    #[must_use]
    pub fn credentials_provider<F>(mut self, provider: F) -> Self
    where
        F: Fn() -> Result<Credentials, Box<dyn std::error::Error + Send + Sync>>
            + Send
            + Sync
            + 'static,
    {
        self.provider = Some(CredentialsProvider::new(Box::new(provider)));
        self
    }

    /// Adds or replaces a topic's settings.
    #[must_use]
    pub fn with_topic(mut self, name: impl Into<String>, topic: TopicSettings) -> Self {
        self.topics.insert(name.into(), topic);
        self
    }

    /// Appends a consumer entry.
    #[must_use]
    pub fn with_consumer(mut self, consumer: ConsumerSettings) -> Self {
        self.consumers.push(consumer);
        self
    }

    /// Adds a topic this service publishes to.
    #[must_use]
    pub fn with_producer(mut self, producer: ProducerSettings) -> Self {
        self.producers.push(producer);
        self
    }

    /// Sets the environment name, overriding environment variables.
    #[must_use]
    pub fn environment(mut self, name: impl Into<String>) -> Self {
        self.environment = Some(name.into());
        self
    }

    /// Applies the connection string's `connectTimeout`, unless `ConnectTimeoutMs` is set.
    pub(crate) fn apply_connect_timeout(&mut self, configured: Option<Duration>) {
        if let Some(timeout) = configured.filter(|_| !self.is_set("ConnectTimeoutMs")) {
            self.connect_timeout = timeout;
        }
    }

    /// Returns a topic's settings, or the defaults if it is not listed.
    pub fn topic(&self, name: &str) -> TopicSettings {
        let mut topic = self.topics.get(name).cloned().unwrap_or_default();
        if self.defaults == Defaults::RedisEvents && !topic.has_existing_streams() {
            topic.when_full.get_or_insert(WhenFull::DropOldest);
        }
        topic
    }

    /// Returns the `Consumers` entry for `topic`, or the defaults, with the consumer name resolved.
    ///
    /// # Errors
    ///
    /// Fails if more than one entry reads the topic.
    pub fn consumer_for(&self, topic: &str) -> Result<ConsumerSettings> {
        let mut found = self
            .consumers
            .iter()
            .enumerate()
            .filter(|(_, c)| c.topic == topic);
        match (found.next(), found.next()) {
            (Some((i, _)), Some((j, _))) => Err(Error::config(format!(
                "Streams:Consumers[{i}] and Streams:Consumers[{j}] both read topic {topic:?}: \
                 choose one by its index or its consumer name"
            ))),
            (Some((_, entry)), None) => Ok(self.with_resolved_name(entry.clone())),
            (None, _) => Ok(self.with_resolved_name(ConsumerSettings::new(topic))),
        }
    }

    /// Returns the `Consumers` entry with this topic and name, or the defaults.
    pub fn consumer_named(&self, topic: &str, name: &str) -> ConsumerSettings {
        self.consumers
            .iter()
            .map(|c| self.with_resolved_name(c.clone()))
            .find(|c| c.topic == topic && c.consumer.as_deref() == Some(name))
            .unwrap_or_else(|| ConsumerSettings::new(topic).consumer(name))
    }

    /// Returns the `Consumers` entry at `index`, with the consumer name resolved.
    ///
    /// # Errors
    ///
    /// Fails if `index` is out of range.
    pub fn consumer_at(&self, index: usize) -> Result<ConsumerSettings> {
        let entry = self.consumers.get(index).ok_or_else(|| {
            let count = match self.consumers.len() {
                0 => "no entries".into(),
                1 => "1 entry".into(),
                n => format!("{n} entries"),
            };
            Error::config(format!(
                "Streams:Consumers[{index}]: there is no such consumer, Streams:Consumers has {count}"
            ))
        })?;
        Ok(self.with_resolved_name(entry.clone()))
    }

    /// Returns the `Producers` entry for `topic`, or the defaults.
    ///
    /// # Errors
    ///
    /// Fails if the entry's `Buffered` conflicts with `buffered`. The error names the setting's
    /// source and `call`.
    pub(crate) fn producer_for(
        &self,
        topic: &str,
        buffered: bool,
        call: &str,
    ) -> Result<ProducerSettings> {
        let mut entries = self.producers.iter().enumerate();
        let Some((i, entry)) = entries.find(|(_, p)| p.topic == topic) else {
            return Ok(ProducerSettings::new(topic));
        };
        let configured = match entry.buffered {
            Some(configured) if configured != buffered => configured,
            _ => return Ok(entry.clone()),
        };
        let source = match entry.origins().of("Buffered") {
            Some(SettingOrigin::File) => "the settings file",
            Some(SettingOrigin::Environment) => "the environment",
            Some(SettingOrigin::Code) | None => "code",
        };
        Err(Error::config(format!(
            "Streams:Producers[{i}]:Buffered is {configured} in {source}, which conflicts with \
             {call}({topic:?}); change one of them, or remove Buffered to allow both"
        )))
    }

    /// Returns the default consumer name: `Consumer` if set, otherwise the executable's name.
    pub fn default_consumer_name(&self) -> String {
        let given = self.consumer.clone().filter(|name| !name.trim().is_empty());
        given.unwrap_or_else(executable)
    }

    /// Returns an entry's effective consumer name.
    pub(crate) fn name_of(&self, entry: &ConsumerSettings) -> String {
        let own = entry
            .consumer
            .clone()
            .filter(|name| !name.trim().is_empty());
        own.unwrap_or_else(|| self.default_consumer_name())
    }

    fn with_resolved_name(&self, mut entry: ConsumerSettings) -> ConsumerSettings {
        entry.consumer = Some(self.name_of(&entry));
        entry
    }
}

/// The executable's name without directory and extension.
fn executable() -> String {
    let path = env::current_exe().ok();
    let stem = path.as_deref().and_then(|p| p.file_stem());
    stem.map_or_else(|| "unknown".into(), |s| s.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_conflict_names_setting_and_call() {
        let s = Settings::from_json(
            r#"{ "Streams": { "Producers": [
                { "Topic": "open", "MaxBatch": 7 }, { "Topic": "direct", "Buffered": false },
                { "Topic": "waits", "Buffered": true } ] } }"#,
        )
        .unwrap()
        .with_producer(ProducerSettings::new("code").buffered(true));
        let lookup = |topic: &str, buffered| s.producer_for(topic, buffered, "streams.say");
        assert_eq!(lookup("open", true).unwrap().max_batch, 7);
        assert_eq!(
            lookup("other", true).unwrap(),
            ProducerSettings::new("other")
        );
        for (topic, agreed) in [("direct", false), ("waits", true), ("code", true)] {
            assert!(lookup(topic, agreed).is_ok(), "{topic}");
            assert!(lookup("open", agreed).is_ok() && lookup("other", agreed).is_ok());
        }
        for (topic, wanted, texts) in [
            ("direct", true, ["Producers[1]:Buffered is false", "file"]),
            ("waits", false, ["Producers[2]:Buffered is true", "file"]),
            ("code", false, ["Producers[3]:Buffered is true", "code"]),
        ] {
            let text = lookup(topic, wanted).unwrap_err().to_string();
            let call = format!("streams.say({topic:?})");
            for part in [texts[0], texts[1], &call] {
                assert!(text.contains(part), "{part} in {text}");
            }
        }
    }

    #[test]
    fn consumers_are_found_by_topic_name_and_index() {
        let s = Settings::default()
            .consumer("svc")
            .with_consumer(ConsumerSettings::new("a").batch_size(1))
            .with_consumer(ConsumerSettings::new("b").consumer("x").batch_size(2))
            .with_consumer(ConsumerSettings::new("b").batch_size(3));
        let a = s.consumer_for("a").unwrap();
        assert_eq!((a.batch_size, a.consumer.as_deref()), (1, Some("svc")));
        let other = s.consumer_for("c").unwrap();
        assert_eq!((&*other.topic, other.batch_size), ("c", 100));
        let e = s.consumer_for("b").unwrap_err().to_string();
        assert!(
            e.contains("Consumers[1]") && e.contains("Consumers[2]"),
            "{e}"
        );
        assert_eq!(s.consumer_named("b", "x").batch_size, 2);
        assert_eq!(s.consumer_named("b", "svc").batch_size, 3);
        assert_eq!(s.consumer_named("b", "y").batch_size, 100);
        assert_eq!(s.consumer_at(2).unwrap().batch_size, 3);
        let e = s.consumer_at(3).unwrap_err().to_string();
        assert!(e.contains("Consumers[3]") && e.contains("3 entries"), "{e}");
    }

    #[test]
    fn consumer_name_defaults_to_executable_name() {
        let s = Settings::default();
        assert!(s.default_consumer_name().starts_with("streamlane"));
        assert_eq!(s.consumer(" ").default_consumer_name(), executable());
    }

    #[test]
    fn topics_not_listed_have_the_defaults() {
        let s = Settings::default().with_topic("a", TopicSettings::default().partitions(8));
        assert_eq!(s.topic("a").partitions, Some(8));
        assert_eq!(s.topic("b"), TopicSettings::default());
    }

    #[test]
    fn debug_output_hides_secrets() {
        let s = Settings::default()
            .connection_string("redis://u:hunter2@h")
            .password("hunter2");
        assert!(!format!("{s:?} {s:#?}").contains("hunter2"));
    }

    #[test]
    fn connect_timeout_setting_overrides_connection_string() {
        let configured = Some(Duration::from_millis(1500));
        let mut settings = Settings::default();
        settings.apply_connect_timeout(None);
        assert_eq!(settings.connect_timeout, Duration::from_secs(5));
        settings.apply_connect_timeout(configured);
        assert_eq!(settings.connect_timeout, Duration::from_millis(1500));
        // Explicitly set to the default value.
        let mut settings = Settings::default().connect_timeout(Duration::from_secs(5));
        settings.apply_connect_timeout(configured);
        assert_eq!(settings.connect_timeout, Duration::from_secs(5));
    }
}
