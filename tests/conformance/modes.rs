//! Generates the modes of a row, so that every two values of the [`SETTINGS`] meet in one of them.

use std::{cmp::Reverse, collections::BTreeSet, fmt, sync::LazyLock};

use streamlane::{
    Settings, Streams,
    config::{Commit, Delivery, TopicSettings},
    testing::PrivateServer,
};

use crate::support::{Layout, Mode, case::start_servers, instance::Instance};

/// Something that changes the code that a message passes. The first value is the default.
struct Setting {
    /// The key in the settings reference, unless a program or its server makes the choice.
    key: Option<&'static str>,
    values: &'static [Value],
}

/// A name, and the change that selects the value.
type Value = (&'static str, fn(&mut Mode));

/// The first two select the source and the tracker. Each combination of them meets every other value.
const SETTINGS: [Setting; 11] = [
    Setting {
        key: Some("delivery"),
        values: &[
            ("ordered", |_| {}),
            ("work_queue", |m| m.delivery = Delivery::WorkQueue),
            ("leased_queue", |m| m.delivery = Delivery::LeasedQueue),
            ("live", |m| m.is_live = true),
        ],
    },
    Setting {
        key: Some("concurrency"),
        values: &[("no_workers", |_| {}), ("workers", |m| m.has_pool = true)],
    },
    Setting {
        key: None,
        values: &[
            ("handler", |_| {}),
            ("batch_handler", |m| m.has_batch_handler = true),
            ("transactional", |m| m.is_transactional = true),
            ("polling", |m| m.is_polled = true),
        ],
    },
    Setting {
        key: Some("commit"),
        values: &[
            ("commit_interval", |_| {}),
            ("commit_batch", |m| m.commit = Commit::Batch),
            ("commit_message", |m| m.commit = Commit::Message),
            ("commit_never", |m| m.commit = Commit::Never),
        ],
    },
    Setting {
        key: Some("format"),
        values: &[("plain", |_| {}), ("packed", |m| m.is_packed = true)],
    },
    Setting {
        key: Some("claim_check_above"),
        values: &[
            ("inline", |_| {}),
            ("external", |m| m.has_external_bodies = true),
        ],
    },
    Setting {
        key: Some("keep_latest"),
        values: &[
            ("no_index", |_| {}),
            ("keep_latest", |m| m.keeps_latest = true),
        ],
    },
    Setting {
        key: Some("when_full"),
        values: &[
            ("reject", |_| {}),
            ("drop_oldest", |m| m.drops_oldest = true),
        ],
    },
    Setting {
        key: Some("wait_for_replicas"),
        values: &[
            ("no_replica", |_| {}),
            ("replica", |m| m.has_replica = true),
        ],
    },
    Setting {
        key: Some("co_locate_partitions"),
        values: &[
            ("co_located", |_| {}),
            ("spread", |m| m.layout = Layout::Spread),
            ("cluster", |m| m.layout = Layout::Cluster),
            ("spread_cluster", |m| m.layout = Layout::SpreadCluster),
        ],
    },
    Setting {
        key: None,
        values: &[("first_delivery", |_| {}), ("retry", |m| m.is_retry = true)],
    },
];

/// The settings that select no mode. Single rows or other suites test them.
const OTHER_KEYS: &str = "
    partitions max_len max_backlog max_backlog_bytes trim retention clamp_release_threshold wait_for_fsync
    state_metadata claim_check_ttl stream_keys body_field key_field type_field
    topic name start_from filter batch_size batch_bytes commit_interval read_ahead block_timeout read_timeout
    poll_interval spin max_in_flight rate_limit claim_idle ack_delete on_error retries retry_backoff retry_backoff_max
    handler_timeout max_deliveries dead_letters_max_len dead_letters_evict dead_letters_max_age assignment lease_ttl
    takeover_timeout max_partitions release_stalled shutdown_timeout degraded_lag degraded_stalled degraded_silence
    unhealthy_blocked unhealthy_behind";

/// Each value on the left is refused with each in the middle. The error contains the text on the right.
const REFUSED: [(&str, &str, &str); 12] = [
    (
        "work_queue leased_queue",
        "commit_batch commit_message commit_never",
        "unless delivery is ordered",
    ),
    (
        "work_queue leased_queue",
        "packed",
        "queues need the format plain",
    ),
    (
        "work_queue leased_queue",
        "transactional",
        "needs ordered delivery",
    ),
    ("leased_queue", "workers", "has no effect in a leased_queue"),
    ("live", "transactional", "needs a named consumer"),
    (
        "live",
        "commit_batch commit_message",
        "a live reader reads all partitions and stores nothing",
    ),
    ("workers", "transactional polling", "concurrency"),
    (
        "workers",
        "commit_batch commit_message",
        "calls end in any order",
    ),
    ("transactional", "commit_never", "needs committed positions"),
    ("transactional", "spread_cluster", "in one hash slot"),
    (
        "packed",
        "external keep_latest",
        "not supported by a packed format",
    ),
    ("keep_latest", "external", "stores every body inline"),
];

/// A value for each setting, as its index.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Choice([usize; SETTINGS.len()]);

/// Every mode that can start.
static ALL: LazyLock<Vec<Choice>> = LazyLock::new(|| {
    let mut all = vec![Choice::default()];
    for (index, setting) in SETTINGS.iter().enumerate() {
        let extend = |choice: Choice| (0..setting.values.len()).map(move |v| choice.with(index, v));
        all = all.into_iter().flat_map(extend).collect();
        all.retain(|choice| !choice.is_refused());
    }

    // Only a queue has scheduled retries.
    all.retain(|choice| !choice.mode().is_retry || choice.mode().is_queue());
    all
});

impl Choice {
    /// Takes the names of the values that are not the default, separated by `+`.
    pub fn parse(names: &str) -> Self {
        names.split('+').fold(Self::default(), |choice, name| {
            let mut values = SETTINGS.iter().enumerate().filter_map(|(index, setting)| {
                Some((index, setting.values.iter().position(|v| v.0 == name)?))
            });
            let (index, value) = values.next().unwrap_or_else(|| panic!("no value {name:?}"));
            assert_eq!(choice.0[index], 0, "{names} has two values of one setting");
            choice.with(index, value)
        })
    }

    pub fn can_start(self) -> bool {
        ALL.contains(&self)
    }

    fn with(mut self, setting: usize, value: usize) -> Self {
        self.0[setting] = value;
        self
    }

    fn values(self) -> impl Iterator<Item = &'static Value> {
        SETTINGS
            .iter()
            .zip(self.0)
            .map(|(s, value)| &s.values[value])
    }

    pub fn mode(self) -> Mode {
        let mut mode = Mode::ORDERED;
        self.values().for_each(|(_, select)| select(&mut mode));
        mode
    }

    fn is_refused(self) -> bool {
        let has_any = |names: &str| names.split(' ').any(|n| self.values().any(|v| v.0 == n));
        REFUSED.iter().any(|(a, b, _)| has_any(a) && has_any(b))
    }

    /// Returns whether this is a way to consume with default settings.
    fn is_basic(self) -> bool {
        self.0[2..].iter().all(|value| *value == 0) || self == Self::parse("transactional")
    }

    /// Returns a number below [`COMBINATIONS`] for each two values, and for each value with the first two.
    fn combinations(self) -> Vec<usize> {
        let number = |setting: usize| setting * MAX_VALUES + self.0[setting];
        let pairs =
            (0..SETTINGS.len()).flat_map(|a| (0..a).map(move |b| number(a) * VALUES + number(b)));
        let way = VALUES + self.0[0] * MAX_VALUES + self.0[1];
        let triples = (2..SETTINGS.len()).map(|a| way * VALUES + number(a));
        pairs.chain(triples).collect()
    }
}

const MAX_VALUES: usize = 4;
const VALUES: usize = SETTINGS.len() * MAX_VALUES;
const COMBINATIONS: usize = (VALUES + MAX_VALUES * MAX_VALUES) * VALUES;

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let chosen = self
            .values()
            .enumerate()
            .filter(|(i, _)| *i == 0 || self.0[*i] > 0);
        let names: Vec<_> = chosen.map(|(_, value)| value.0).collect();
        f.write_str(&names.join("+"))
    }
}

/// Returns the ways to consume with default settings, among those to which a row `applies`.
pub fn basic(applies: &dyn Fn(Mode) -> bool) -> Vec<Choice> {
    let all = ALL.iter().copied();
    all.filter(|c| c.is_basic() && applies(c.mode())).collect()
}

/// Returns the modes that cover the combinations that the [`basic`] ones lack, those with the most first. Another `seed`
/// selects other modes, so that the rows together also cover many larger combinations.
pub fn pairwise(applies: &dyn Fn(Mode) -> bool, seed: usize) -> Vec<Choice> {
    let all = ALL.iter().copied().filter(|c| applies(c.mode()));
    let mut candidates: Vec<_> = all.map(|c| (c, c.combinations())).collect();
    let start = seed % candidates.len();
    candidates.rotate_left(start);

    let mut is_covered = vec![false; COMBINATIONS];
    for number in basic(applies).into_iter().flat_map(Choice::combinations) {
        is_covered[number] = true;
    }

    let mut chosen = Vec::new();
    loop {
        for (_, new) in &mut candidates {
            new.retain(|number| !is_covered[*number]);
        }
        candidates.retain(|(_, new)| !new.is_empty());

        let Some((best, new)) = candidates.iter().min_by_key(|(_, new)| Reverse(new.len())) else {
            return chosen;
        };
        chosen.push(*best);
        for number in new {
            is_covered[*number] = true;
        }
    }
}

/// Returns a few of the [`pairwise`] modes, which have every value that the [`basic`] ones lack.
pub fn sample(applies: &dyn Fn(Mode) -> bool, seed: usize) -> Vec<Choice> {
    let names = |choice: &Choice| choice.values().map(|value| value.0);
    let mut seen: BTreeSet<_> = basic(applies).iter().flat_map(names).collect();
    let all = pairwise(applies, seed);

    let mut chosen = Vec::new();
    loop {
        let count_new = |choice: &&Choice| names(choice).filter(|n| !seen.contains(n)).count();
        let Some(best) = all
            .iter()
            .max_by_key(count_new)
            .filter(|c| count_new(c) > 0)
        else {
            return chosen;
        };
        seen.extend(names(best));
        chosen.push(*best);
    }
}

#[test]
fn every_two_values_meet_unless_they_are_refused() {
    assert!(SETTINGS.iter().all(|s| s.values.len() <= MAX_VALUES));
    let modes = [basic(&|_| true), pairwise(&|_| true, 1)].concat();
    assert!(modes.len() < 50, "{}", modes.len());

    let names = |setting: &Setting| setting.values.iter().map(|value| value.0);
    let mut missing = Vec::new();
    for (index, setting) in SETTINGS.iter().enumerate() {
        for a in names(setting) {
            for b in SETTINGS[index + 1..].iter().flat_map(names) {
                let has_both =
                    |c: &Choice| c.values().filter(|v| [a, b].contains(&v.0)).count() == 2;
                let pair = format!("{a}+{b}");
                if !modes.iter().any(has_both) && !Choice::parse(&pair).is_refused() {
                    missing.push(pair);
                }
            }
        }
    }

    // Only a queue has scheduled retries.
    let without_retries = [
        "ordered",
        "live",
        "transactional",
        "commit_batch",
        "commit_message",
        "commit_never",
        "packed",
    ];
    assert_eq!(missing, without_retries.map(|name| format!("{name}+retry")));
}

#[test]
fn refused_pair_fails_the_start_and_names_the_cause() {
    let start = |mode: Mode, server: &PrivateServer| {
        let topic = mode.topic(TopicSettings::default());
        let streams = Streams::open(Settings::default().url(server.url()).with_topic("t", topic))?;
        let builder = mode.builder(&streams, "t");
        Instance::start(mode, streams, builder, |_| Ok(())).map(drop)
    };

    for (left, right, cause) in REFUSED {
        for a in left.split(' ') {
            for b in right.split(' ') {
                let mode = Choice::parse(&format!("{a}+{b}")).mode();
                let (server, _) = start_servers(mode);
                let error = start(mode, &server).expect_err(cause).to_string();
                assert!(error.contains(cause), "{a}+{b}: {error}");
            }
        }
    }
}

/// A new setting needs its values in `SETTINGS`, unless it belongs in `OTHER_KEYS`. So does a new choice of a setting.
#[test]
fn every_setting_and_choice_of_the_reference_is_listed() {
    let mut documented = BTreeSet::new();
    for line in include_str!("../../src/config/keys.md").lines() {
        let columns: Vec<_> = line.split(" | ").collect();
        let sections = ["| `consumers.<name>.", "| `topics.<topic>."];
        let Some(key) = sections.iter().find_map(|s| columns[0].strip_prefix(s)) else {
            continue;
        };
        let key = key.trim_end_matches('`');
        documented.insert(key);

        if let Some(setting) = SETTINGS.iter().find(|s| s.key == Some(key)) {
            for choice in columns[1].split('`').skip(1).step_by(2) {
                let is_listed = setting.values.iter().any(|v| v.0.ends_with(choice));
                assert!(is_listed, "add {key} = {choice} to SETTINGS");
            }
        }
    }

    let keys = SETTINGS.iter().filter_map(|setting| setting.key);
    let listed: BTreeSet<_> = keys.chain(OTHER_KEYS.split_whitespace()).collect();
    let different: Vec<_> = documented.symmetric_difference(&listed).collect();
    assert!(different.is_empty(), "{different:?}");
}
