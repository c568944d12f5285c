//! Settles a write whose reply was lost or whose wait has failed, so that it is resent only if Redis lacks it.
//!
//! A write has a [`Stamp`](crate::topic::Stamp): a unique token, which is a field of its entry, and a lower bound for its
//! ID. After a failure, [`inquire`] takes these steps for each partition:
//!
//! 1. Kill the old connections, so that a late request cannot follow the search.
//! 2. Search the entries after the bound for the token, and for those of earlier sends to another server.
//! 3. If writes wait for replicas or disk, wait again for the messages that were found.
//!
//! After a restart, one round trip first checks whether the server has neither the connection nor the messages.
//!
//! A miss proves nothing if an entry after the bound was deleted, because it may have been the message. If step 1 is not
//! permitted, the message is resent after a miss, and counts as a possible duplicate.
//!
//! This costs no request until a write fails, whereas a script that deduplicates each publish would more than double
//! its latency. A chunk is a transaction, so one token per partition is enough, and a rejection cannot reorder it.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    encoder::Encoder,
    search::{LostConnection, OldConnection, Search},
    send_result::{Doubt, Evidence, RoutedResult, SendResult},
    timeouts::Timeouts,
    topic_connection::TopicConnection,
};
use crate::{
    base::log,
    error::{Error, ErrorKind, Result},
    metrics::PublishCounter,
    net::{ClientId, Target},
};

/// The old connections for which step 1 is complete.
pub(super) type ClosedConnections = Vec<(Option<ClientId>, OldConnection)>;

/// Gathers the evidence about the messages that `list` returns, and returns it with the messages that it covers.
/// More can join while the old connection is closed, if they were sent on that one.
pub(super) fn inquire(
    search: &mut Search<'_>,
    closed: &mut ClosedConnections,
    list: &dyn Fn() -> Vec<Doubt>,
) -> Result<(Evidence, Vec<Doubt>)> {
    let mut evidence = Evidence::new(search.server());
    let mut doubts = list();

    let mut lost: Vec<_> = doubts
        .iter()
        .filter_map(|doubt| doubt.last_send().lost)
        .collect();
    lost.dedup_by(|a, b| a.client == b.client);
    let is_proven_miss = match &lost[..] {
        [only] => search.proves_miss(only, &Vec::from_iter(doubts.iter().map(Doubt::wanted)))?,
        _ => false,
    };
    if !is_proven_miss && !lost.is_empty() {
        evidence.old = close_all(search, closed, lost.iter())?;
        doubts = list();
    }

    if !is_proven_miss {
        // The barrier's socket shows that the server has not changed: since a reply, or between the search and the wait.
        if search.can_change_node() || doubts.iter().any(|doubt| doubt.socket.is_some()) {
            evidence.socket = search.write_barrier()?;
        }
        let last: Vec<_> = not_located(&doubts, &evidence).map(Doubt::wanted).collect();
        evidence.last = search.find(&last)?;
    }

    let mut earlier = Vec::new();
    for doubt in &doubts {
        let mut sends = doubt.earlier_sends(&evidence.server).to_vec();
        sends.retain(|send| search.is_on_node(send.wanted));
        let old = close_all(
            search,
            closed,
            sends.iter().filter_map(|send| send.lost.as_ref()),
        )?;
        evidence.old = evidence.old.max(old);
        if evidence.locate(doubt).is_none() {
            earlier.extend(sends.iter().map(|send| send.wanted));
        }
    }
    evidence.earlier = search.find(&earlier)?;

    if not_located(&doubts, &evidence).count() < doubts.len() {
        evidence.wait = Some(search.wait_until_durable(&mut evidence.socket));
    }
    Ok((evidence, doubts))
}

fn not_located<'a>(doubts: &'a [Doubt], evidence: &'a Evidence) -> impl Iterator<Item = &'a Doubt> {
    doubts
        .iter()
        .filter(|doubt| evidence.locate(doubt).is_none())
}

/// Returns the worst state of the connections. Skips the requests for those in `closed`, and adds the others.
fn close_all<'a>(
    search: &mut Search<'_>,
    closed: &mut ClosedConnections,
    connections: impl Iterator<Item = &'a LostConnection>,
) -> Result<OldConnection> {
    let mut worst = OldConnection::Closed;
    for lost in connections {
        let old = if let Some((_, old)) = closed.iter().find(|(known, _)| *known == lost.client) {
            *old
        } else {
            let old = search.close(lost)?;
            closed.push((lost.client.clone(), old));
            old
        };
        worst = worst.max(old);
    }
    Ok(worst)
}

/// Returns the result of a message, and records it. This can call a logger or a trace hook.
pub(super) fn conclude(encoder: &Encoder, doubt: &Doubt, evidence: &Evidence) -> RoutedResult {
    let decision = doubt.decide(evidence);
    let RoutedResult { partition, result } = &decision.routed;
    if let Some(id) = decision.found {
        encoder.record_stored(*partition, id);
    }
    if let SendResult::Stored(ack) = result
        && !ack.repeated
    {
        encoder.record_durable(*partition, ack.id);
    }
    if decision.may_duplicate {
        count_possible_duplicate(encoder);
    }
    decision.routed
}

pub(super) fn count_possible_duplicate(encoder: &Encoder) {
    let context = encoder.context();
    context.counts.add(PublishCounter::PossibleDuplicates, 1);
    log::warn_throttled!(
        context.counts.resend_log.lock(),
        "resending a message although its old connection could not be closed, which can duplicate it; grant \
         +client|setname +client|list +client|kill (event=possible_duplicate topic={}){suppressed}",
        context.topic.name
    );
}

/// Replaces each result that is in doubt, unless its server fails again. `timeouts` is called for each request.
#[cold]
pub(super) fn resolve(
    connection: &mut TopicConnection,
    encoder: &Encoder,
    results: &mut [RoutedResult],
    timeouts: &dyn Fn() -> Timeouts,
) {
    let mut partitions = BTreeMap::<_, Vec<_>>::new();
    for routed in results {
        if let Some(doubt) = doubt_of(routed) {
            partitions
                .entry(doubt.stamp.partition)
                .or_default()
                .push(routed);
        }
    }

    let mut closed = Vec::new();
    let mut failures: Vec<(Arc<Target>, Error)> = Vec::new();
    for (partition, mut results) in partitions {
        let target = encoder.target(partition);
        if !failures.iter().any(|(node, _)| node.same_node(&target)) {
            let resolved = connection.connection_mut().and_then(|connection| {
                let mut search = Search {
                    connection,
                    encoder,
                    partition,
                    timeouts,
                };
                resolve_partition(&mut search, &mut closed, &mut results)
            });
            let Err(e) = resolved else {
                continue;
            };
            let e = encoder.add_context(e, partition);
            if e.kind() != ErrorKind::NotDurable {
                connection.on_error(&e);
            }
            failures.push((Arc::clone(&target), e));
        }

        // Waiting for the same server again would only delay the others.
        for (_, e) in failures.iter().filter(|(node, _)| node.same_node(&target)) {
            for routed in &mut results {
                routed.result.set_error(e);
            }
        }
    }
}

fn doubt_of(routed: &RoutedResult) -> Option<&Doubt> {
    match &routed.result {
        SendResult::InDoubt(doubt) => Some(doubt),
        _ => None,
    }
}

/// Each of `results` is in doubt.
fn resolve_partition(
    search: &mut Search<'_>,
    closed: &mut ClosedConnections,
    results: &mut [&mut RoutedResult],
) -> Result<()> {
    let list = || {
        results
            .iter()
            .filter_map(|routed| doubt_of(routed).cloned())
            .collect()
    };
    let (evidence, doubts) = inquire(search, closed, &list)?;
    for (routed, doubt) in results.iter_mut().zip(&doubts) {
        **routed = conclude(search.encoder, doubt, &evidence);
    }

    let Some(waited) = evidence.wait else {
        return Ok(());
    };
    search
        .encoder
        .context()
        .counts
        .count_confirmation(waited.is_ok());
    waited
}
