//! Gives the tool the facts about a server, and the verdicts that writers would get there. It writes nothing.
//!
//! `topic` reads what a topic has stored, and `verdict` decides which writers a risk refuses.

mod topic;
mod verdict;

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use super::{Admin, context::AdminContext, session::Session};
use crate::{
    base::Deadline,
    config::Durability,
    consumer::{ADD_DEAD_LETTERS, DETECT_ERRORS},
    error::{Error, Result},
    net::{Connection, TopologyProblem},
    publisher::DurableWait,
    server::{ExtraFacts, Fact, ServerFacts, WriteKind},
    state::probe_commit,
};

pub use self::{
    topic::{StoredTopic, TopicDiagnosis},
    verdict::Verdict,
};

/// The settings that the tool reports, in addition to those that every writer reads.
const REPORTED_SETTINGS: [&str; 4] = [
    "appendfsync",
    "aof-load-truncated",
    "maxclients",
    "min-replicas-to-write",
];

/// The settings that another user may be able to read in place of `INFO`.
const FALLBACK_SETTINGS: [&str; 4] = ["appendonly", "save", "maxmemory-policy", "maxmemory"];

/// The writers that a [`ServerDiagnosis`] is about.
#[derive(Clone, Copy, Debug)]
pub struct DiagnosisScope<'a> {
    /// The topics whose publishers are judged.
    pub topics: &'a [TopicDiagnosis],
    /// Whether the publishers of a new topic with the default settings are judged too.
    pub includes_new_topics: bool,
    /// The writers' user, unless it is the connected one.
    pub user: Option<&'a str>,
    /// An unused key with which the commands of a commit are tried.
    pub commit_key: Option<&'a str>,
}

/// The state of one primary.
#[derive(Debug, Default)]
pub struct ServerDiagnosis {
    /// What the connected user can read.
    pub facts: ServerFacts,
    /// The risks that concern the writers.
    pub verdicts: Vec<Verdict>,
    /// Whether the server is on loopback or a Unix socket.
    pub is_local: bool,
    /// Describes the writers on this server that have each `wait_for_replicas` above 0.
    pub required_replicas: BTreeMap<u32, Vec<String>>,
    /// The error with which the server fails the publishers that have `wait_for_fsync`, and a description of those.
    pub fsync_refusal: Option<(Error, Vec<String>)>,
    /// The number of replicas that the sentinels know, including those that are down or retired.
    pub known_replicas: Option<u32>,
    /// The conflict and its remedy, if the client has found several primaries. That takes it several polls.
    pub primary_conflict: Option<String>,
    /// The first refusal of a command that a commit needs, or `None` if that was not tried.
    pub commit: Option<Result<()>>,
}

impl ServerDiagnosis {
    /// Checks the node of `session`. Blocks for a few round trips, at most twice the timeout of `admin`.
    ///
    /// # Errors
    ///
    /// Fails on timeout or connection loss.
    pub fn read(admin: &Admin, session: &mut Session, scope: DiagnosisScope<'_>) -> Result<Self> {
        let context = &admin.context;
        let node = Arc::clone(&session.node);
        let deadline = context.deadline();

        let new_topic = TopicDiagnosis::of_new_topic(context, "");
        let writers = verdict::Writers {
            topics: scope
                .topics
                .iter()
                .filter(|topic| topic.is_on(&node))
                .collect(),
            new_topic: scope.includes_new_topics.then_some(&new_topic),
            durability: context.settings.durability(),
            options: node.options(),
        };
        let synced = writers.name_clients("publishers", |topic| {
            topic.kinds.contains(&WriteKind::Synced)
        });

        // This needs no further connection, which a server at `maxclients` would refuse.
        let ((facts, seen), fsync_error, is_local) = session.on_node(&node, deadline, |c| {
            let facts = read_facts(context, c, scope.user, deadline)?;
            let fsync_error = if synced.is_empty() {
                None
            } else {
                try_fsync(c, scope.user, deadline)?
            };
            Ok((facts, fsync_error, c.is_local(IpAddr::is_loopback)))
        })?;

        let try_commit = |key: &str| {
            let timeout = context.settings.effective_connect_timeout();
            let mut c = node
                .for_key(key.as_bytes())
                .connect("streams-doctor", None, timeout)?;
            probe_commit(
                &mut c,
                key,
                &DETECT_ERRORS,
                &ADD_DEAD_LETTERS,
                context.deadline(),
            )
        };

        Ok(Self {
            verdicts: writers.judge(&facts, seen.as_ref()),
            facts,
            is_local,
            required_replicas: writers.by_required_replicas(&node),
            fsync_refusal: fsync_error.map(|e| (e, synced)),
            commit: scope.commit_key.map(try_commit),
            known_replicas: context.target.known_replicas(),
            primary_conflict: match context.target.topology_problem() {
                Some(TopologyProblem::MultiplePrimaries(conflict)) => Some(conflict),
                Some(TopologyProblem::SentinelsDown(_)) | None => None,
            },
        })
    }
}

/// Returns the facts of the connected user, and those of the writers' `user` if they are known.
fn read_facts(
    context: &AdminContext,
    c: &mut Connection,
    user: Option<&str>,
    deadline: Deadline,
) -> Result<(ServerFacts, Option<ServerFacts>)> {
    let fallback = FALLBACK_SETTINGS.iter().filter(|_| user.is_some());
    let settings: Vec<_> = REPORTED_SETTINGS.iter().chain(fallback).copied().collect();
    let extra = ExtraFacts {
        replayed_prefix: Some(context.keys.prefix()),
        wait: true,
        fsync: false,
        replaces_denied_info: true,
        settings: &settings,
    };
    let mut facts = ServerFacts::read(c, extra, deadline)?;
    let mut seen = match user {
        Some(user) => facts.as_seen_by(user, c, deadline)?,
        None => Some(facts.clone()),
    };

    // The default user can replay its own writes.
    let is_default_user = user.map_or(!context.target.options().may_be_other_user(), |user| {
        user == "default"
    });
    if let Some(seen) = seen.as_mut().filter(|_| is_default_user) {
        seen.replays_aof = Fact::Known(true);
        if facts.replays_aof == Fact::Denied {
            facts.replays_aof = Fact::Unknown;
        }
    }
    Ok((facts, seen))
}

/// Returns the error of a publisher with `wait_for_fsync`. A denial says nothing about another `user`.
fn try_fsync(c: &mut Connection, user: Option<&str>, deadline: Deadline) -> Result<Option<Error>> {
    let durability = Durability {
        replicas: Some(0),
        fsync: true,
    };
    match DurableWait::new(durability, c).check_supported(deadline) {
        Err(e) if e.is_retryable() => Err(e),
        tried => Ok(tried.err().filter(|e| user.is_none() || !e.is_denied())),
    }
}
