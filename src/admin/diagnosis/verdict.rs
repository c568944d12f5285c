//! Decides which writers each risk of a server refuses, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::topic::TopicDiagnosis;
use crate::{
    config::{ConnectOptions, Durability},
    net::Target,
    server::{Assumptions, Fact, LossRisk, ServerFacts, WriteKind},
};

/// The number of topics that a verdict names.
const MAX_NAMED_TOPICS: usize = 5;

/// A risk of a server, and its effect on the writers.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The cause, which is also in the writers' errors.
    pub risk: LossRisk,
    /// Describes each group of writers that is refused.
    pub refused: Vec<String>,
    /// Whether `allowDataLoss` keeps a writer from being refused.
    pub is_waived: bool,
    /// Whether the risk concerns permanent keys or a checked topic, and not only a feature that may be unused.
    pub is_severe: bool,
    /// Whether the cause is an ACL permission of the writers' user.
    pub is_denial: bool,
}

/// The writers that can use one server.
pub(super) struct Writers<'a> {
    pub(super) topics: Vec<&'a TopicDiagnosis>,
    pub(super) new_topic: Option<&'a TopicDiagnosis>,
    /// That of the writes without a topic.
    pub(super) durability: Durability,
    pub(super) options: &'a ConnectOptions,
}

impl Writers<'_> {
    /// `facts` are those of the connected user, and `seen` those of the writers' user, if they are known.
    pub(super) fn judge(&self, facts: &ServerFacts, seen: Option<&ServerFacts>) -> Vec<Verdict> {
        let assumed = Assumptions {
            is_managed: self.options.is_managed,
            ..Assumptions::default()
        };

        let mut verdicts = Vec::new();
        if let Some(seen) = seen {
            let risks = LossRisk::find(seen, assumed).into_iter();
            verdicts.extend(risks.filter_map(|risk| self.verdict(risk, seen)));
        }

        // The connected user can see a loss that the writers cannot.
        for risk in LossRisk::find(facts, assumed) {
            let is_same =
                |v: &Verdict| v.risk == risk || v.risk.is_missing_aof() && risk.is_missing_aof();
            if risk.concerns_all_clients() && !verdicts.iter().any(is_same) {
                verdicts.push(Verdict {
                    risk,
                    refused: Vec::new(),
                    is_waived: false,
                    is_severe: risk.refuses(WriteKind::Messages),
                    is_denial: false,
                });
            }
        }
        verdicts
    }

    /// Returns `None` if the risk concerns none of the writers.
    fn verdict(&self, risk: LossRisk, seen: &ServerFacts) -> Option<Verdict> {
        let is_at_risk = |kinds: &[WriteKind]| kinds.iter().any(|kind| risk.refuses(*kind));
        let is_refused = |kinds: &[WriteKind]| {
            let mut checked = kinds.iter().filter(|kind| !kind.is_waived(self.options));
            checked.any(|kind| risk.refuses(*kind))
        };

        let at_risk = self.describe(is_at_risk);
        let refused = self.describe(is_refused);
        let checked = if self.topics.is_empty() {
            self.new_topic.as_slice()
        } else {
            &self.topics
        };
        (risk.concerns_all_clients() || !at_risk.is_empty()).then(|| Verdict {
            risk,
            is_waived: refused != at_risk,
            refused,
            is_severe: risk.refuses(WriteKind::Messages)
                || checked.iter().any(|topic| {
                    is_at_risk(&topic.kinds) || is_at_risk(topic.consumer_kind.as_slice())
                }),
            is_denial: match risk {
                LossRisk::DeniedWait => seen.wait == Some(Fact::Denied),
                _ => matches!(
                    risk,
                    LossRisk::DeniedInfo | LossRisk::DeniedConfig | LossRisk::DeniedReplayCheck
                ),
            },
        })
    }

    /// Describes the writers whose kinds of writes are `selected`.
    fn describe(&self, selected: impl Fn(&[WriteKind]) -> bool) -> Vec<String> {
        use WriteKind::{ExpiringKeys, Messages, Replies};

        let mut writers = self.name_clients("publishers", |topic| selected(&topic.kinds));
        writers.extend(self.name_clients("waiting consumers", |topic| {
            selected(topic.consumer_kind.as_slice())
        }));
        if !selected(&[Messages]) {
            let mut others = self.topics.clone();
            others.retain(|topic| selected(&topic.outbox_kinds) && !selected(&topic.kinds));
            writers.extend(name_topics("outboxes and requesters", &others));
        }

        let [permanent, expiring] =
            [Messages, ExpiringKeys].map(|kind| Vec::from_iter(kind.with_copy(self.durability)));
        let features: [(_, &[_]); _] = [
            ("outboxes", &[Messages]),
            ("requesters", &[Messages, Replies]),
            ("dedupe IDs", &expiring),
            ("Idempotency", &WriteKind::of_claims(self.durability)),
            ("keyed state", &permanent),
            ("state with a ttl", &expiring),
        ];
        let features = features.into_iter().filter(|(_, kinds)| selected(kinds));
        writers.extend(features.map(|(name, _)| name.into()));
        writers
    }

    /// Describes the `clients` of the topics that are `selected`.
    pub(super) fn name_clients(
        &self,
        clients: &str,
        selected: impl Fn(&TopicDiagnosis) -> bool,
    ) -> Vec<String> {
        let mut topics = self.topics.clone();
        topics.retain(|topic| selected(topic));
        let has_new = self.new_topic.is_some_and(selected);
        if has_new && topics.len() == self.topics.len() {
            return vec![format!("all {clients}")];
        }

        let new = has_new.then(|| format!("{clients} of new topics"));
        name_topics(clients, &topics)
            .into_iter()
            .chain(new)
            .collect()
    }

    /// Describes the writers that wait for each number of replicas on `node`.
    pub(super) fn by_required_replicas(&self, node: &Target) -> BTreeMap<u32, Vec<String>> {
        let numbers = self
            .topics
            .iter()
            .map(|topic| topic.replicas)
            .chain([self.durability.replicas]);
        let describe = |number| {
            let is_on_node =
                |topic: &TopicDiagnosis| topic.name.is_empty() || topic.has_stream_on(node);
            let mut writers = self.name_clients("clients", |topic| {
                topic.replicas == Some(number) && is_on_node(topic)
            });
            writers
                .extend((self.durability.replicas == Some(number)).then(|| "Idempotency".into()));
            (!writers.is_empty()).then_some((number, writers))
        };
        let numbers: BTreeSet<_> = numbers.flatten().filter(|number| *number > 0).collect();
        numbers.into_iter().filter_map(describe).collect()
    }
}

/// Returns a description such as `publishers of "orders" and "prices"`, or `None` without topics.
fn name_topics(writers: &str, topics: &[&TopicDiagnosis]) -> Option<String> {
    let names = topics.iter().map(|topic| format!("{:?}", topic.name));
    let mut names: Vec<_> = names.take(MAX_NAMED_TOPICS).collect();
    if let more @ 1.. = topics.len() - names.len() {
        names.push(format!("{more} more"));
    }
    (!names.is_empty()).then(|| format!("{writers} of {}", names.join(" and ")))
}
