//! Runs a feature on its own server, while one command is denied.

use std::{collections::BTreeSet, fmt, thread, time::Duration};

use streamlane::{
    config::{AclRole, TopicSettings},
    testing::{PrivateServer, Reply, eventually},
    *,
};

use super::features::{FEATURES, Feature};
use crate::{
    config::acl::{documented_keys, set_user},
    support::{queue::xinfo_field, *},
};

/// The time from the first refusal to the grant. Background threads make several attempts in it.
const DENIAL_TIME: Duration = ms(600);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The client connects and creates its handles.
    Start,
    /// Follows [`Trial::begin_work`].
    Work,
}

#[derive(Clone, Copy, Debug)]
pub struct Denial {
    pub command: &'static str,
    pub from: Phase,
}

/// The stored data. Features publish to the topic `out`, and consume the topic `in` as `c`.
#[derive(PartialEq, Eq, Default, Debug)]
pub struct Ledger {
    /// The keys of the messages in `out`, in order.
    pub published: Vec<String>,
    pub payloads: i64,
    /// The application's own events and hash fields.
    pub state: i64,
    pub dead_letters: i64,
    /// The entries of the retry stream.
    pub retries: i64,
    /// The due times of timers and retries.
    pub due_times: i64,
    /// The messages of timers and retries.
    pub delayed: i64,
}

pub struct Trial {
    feature: &'static Feature,
    denial: Option<Denial>,
    /// The commands of the feature's roles.
    granted: BTreeSet<&'static str>,
    used: Seen<Denial>,
    /// A client that has all permissions.
    pub root: Streams,
    pub server: PrivateServer,
}

impl Trial {
    pub fn new(name: &str, denial: Option<Denial>) -> Self {
        let feature = FEATURES.iter().find(|f| f.0 == name).unwrap();
        let (_, roles, topic, _) = *feature;
        let server = server();

        let mut granted: BTreeSet<_> = roles.iter().flat_map(|role| role.commands()).collect();
        if knows(&server, "hpexpire") {
            granted.extend(AclRole::FieldExpiry.commands());
        }

        let mut rules: Vec<_> = granted.iter().map(|name| format!("+{name}")).collect();
        for role in roles {
            rules.extend(["in", "out"].map(|topic| documented_keys(*role, topic)));
        }
        rules.push(
            "~re:s:in:* ~re:*{re:s:in:*}* ~events ~re:*{events}* ~re:kv:* ~re:dedupe:{ids}:*"
                .into(),
        );
        set_user(&server, "app", &rules.join(" "));

        let topic = topic(TopicSettings::default().partitions(1));
        let settings = Settings::default().url(server.url()).topic_refresh(SHORT);
        let settings = settings
            .with_topic("in", topic.clone())
            .with_topic("out", topic);
        Self {
            feature,
            denial,
            granted,
            used: Seen::default(),
            root: Streams::open(settings).unwrap(),
            server,
        }
    }

    pub fn run(name: &str, denial: Option<Denial>) -> Self {
        let trial = Self::new(name, denial);
        let (.., scenario) = trial.feature;

        thread::scope(|scope| {
            let builder = thread::Builder::new().name(trial.to_string());
            let running = builder.spawn_scoped(scope, || scenario(&trial)).unwrap();
            while !running.is_finished() && !trial.was_denied() {
                thread::sleep(SOON);
            }

            eventually(DENIAL_TIME, || running.is_finished());
            trial.grant();
        });

        trial.record_commands(Phase::Work);
        trial
    }

    /// Connects as the restricted user.
    pub fn open(&self) -> Streams {
        self.open_with(self.root.settings().clone())
    }

    pub fn open_with(&self, settings: Settings) -> Streams {
        let settings = settings.username("app").password("pw");
        self.begin(Phase::Start);
        self.retry(|| Streams::open(settings.clone()))
    }

    pub fn begin_work(&self) {
        self.record_commands(Phase::Start);
        self.begin(Phase::Work);
    }

    fn begin(&self, phase: Phase) {
        run_command(&self.server, &["CONFIG", "RESETSTAT"]);
        if let Some(denial) = self.denial.filter(|denial| denial.from == phase) {
            set_user(&self.server, "app", &format!("-{}", denial.command));
        }
    }

    pub fn grant(&self) {
        if let Some(denial) = self.denial {
            set_user(&self.server, "app", &format!("+{}", denial.command));
        }
    }

    pub fn denies(&self, command: &str) -> bool {
        self.denial.is_some_and(|denial| denial.command == command)
    }

    /// Returns whether the server has refused the command.
    pub fn was_denied(&self) -> bool {
        let log = run_command(&self.server, &["ACL", "LOG"]);
        let is_denial = |entry: &Reply| {
            // The log names the key instead, if a selector allows the command for other keys.
            xinfo_field(entry, "reason").text() == "key"
                || self.denies(&xinfo_field(entry, "object").text())
        };
        log.items().iter().any(is_denial)
    }

    /// The statistics include the commands of scripts.
    fn record_commands(&self, from: Phase) {
        let stats = command_text(&self.server, &["INFO", "commandstats"]);
        for &command in &self.granted {
            if stats.contains(&format!("cmdstat_{command}:")) {
                self.used.push(Denial { command, from });
            }
        }
    }

    /// Returns a denial for each command that the server has run, in each phase.
    pub fn possible_denials(&self) -> Vec<Denial> {
        self.used.all()
    }

    /// Runs a call that is safe to repeat. Grants the command if it fails.
    #[track_caller]
    pub fn retry<T>(&self, mut call: impl FnMut() -> Result<T>) -> T {
        let mut result = call();
        eventually(WAIT_TIMEOUT, || {
            if result.is_err() {
                self.grant();
                result = call();
            }
            result.is_ok()
        });
        result.unwrap()
    }

    /// Like [`retry`](Self::retry), for a call that must have no effect if it fails.
    #[track_caller]
    pub fn write<T>(&self, mut call: impl FnMut() -> Result<T>) -> T {
        let before = self.ledger();
        self.retry(|| {
            call().inspect_err(|e| {
                assert_eq!(self.ledger(), before, "{e}");
                assert_eq!(e.outcome(), Outcome::NotApplied, "{e}");
            })
        })
    }

    /// Adds up the replies to `command` for all keys that match `pattern`.
    pub fn sum(&self, command: &str, pattern: &str) -> i64 {
        let keys = run_command(&self.server, &["KEYS", pattern]);
        let reply = |key: &Reply| command_int(&self.server, &[command, &key.text()]);
        keys.items().iter().map(reply).sum()
    }

    pub fn ledger(&self) -> Ledger {
        let messages = match stream_len(&self.server, "out", 0) {
            0 => Vec::new(),
            _ => stored_messages(&self.root, "out", 0).unwrap(),
        };
        Ledger {
            published: messages.iter().map(|m| m.key().to_string()).collect(),
            payloads: self.sum("EXISTS", "re:x:{out}*"),
            state: self.sum("XLEN", "re:*:state:log") + self.sum("HLEN", "re:*:state:seen"),
            dead_letters: self.sum("XLEN", "re:d:{in}:c"),
            retries: self.sum("XLEN", "re:rt:{in}:c"),
            due_times: self.sum("ZCARD", "re:dl:{out}") + self.sum("ZCARD", "re:r:{in}:c"),
            delayed: self.sum("HLEN", "re:[dr]i:*"),
        }
    }

    #[track_caller]
    pub fn wait_for(&self, expected: &Ledger) {
        eventually(WAIT_TIMEOUT, || {
            thread::sleep(SOON);
            self.ledger() == *expected
        });
        assert_eq!(self.ledger(), *expected);
    }

    /// Waits for the ledger, and checks that it still holds after a drain.
    #[track_caller]
    pub fn finish(&self, consumer: &Consumer, expected: &Ledger) {
        self.wait_for(expected);
        if self.was_denied() {
            // Further attempts must not add anything.
            thread::sleep(DENIAL_TIME);
        }

        self.grant();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(self.ledger(), *expected);
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.feature.0, self.denial)
    }
}
