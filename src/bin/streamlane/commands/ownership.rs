//! `streamlane ownership`: shows the partition assignment.

use serde_json::{Value, json};
use streamlane::consumer::Member;

use crate::{
    args::GlobalArgs,
    exit::{CliError, Exit, Result},
    output::{Output, json, table::Table},
};

/// Show which instance owns each partition of a consumer
///
///   streamlane ownership orders billing
///
/// Exits with status 1 if no instance is running or only some partitions are
/// assigned. Work queues do not assign partitions, which is not an error.
/// The status is also 1 while a partition is leased to a process that is gone.
///
/// JSON output: one object with "topic", "consumer", "fully_assigned", "members"
/// and "partitions". Each partition has "partition" and "owner" (null, or an
/// object with "instance", "pod" and "epoch").
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Ownership {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
}

impl Ownership {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let map = global.admin()?.ownership(&self.topic, &self.consumer)?;
        let owned = map.owners.iter().flatten().count();
        let orphaned = map.orphaned();
        let healthy = is_healthy(owned, map.owners.len(), map.members.len()) && orphaned.is_empty();
        if map.owners.is_empty() && !out.is_json() {
            return Err(CliError::no_topic(&self.topic));
        }
        let owners: Vec<_> = map.owners.iter().map(Option::as_ref).enumerate().collect();
        let partitions = owners
            .iter()
            .map(|(p, owner)| json!({ "partition": p, "owner": owner.map(json::member) }));
        out.object(&json!({
            "topic": self.topic,
            "consumer": self.consumer,
            "fully_assigned": map.is_fully_assigned() && owned > 0,
            "partitions": partitions.collect::<Value>(),
            "members": map.members.iter().map(json::member).collect::<Value>(),
        }))?;
        let table = Table::new(&owners)
            .right("partition", |(partition, _)| partition)
            .left("owner", |(_, m)| {
                m.map_or("unassigned".into(), Member::to_string)
            })
            .left("instance", |(_, m)| m.map_or("", |m| &m.instance))
            .left("epoch", |(_, m)| m.map_or("", |m| &m.epoch));
        out.lines(table)?;
        let names: Vec<_> = map.members.iter().map(Member::to_string).collect();
        let colon = if names.is_empty() { "" } else { ": " };
        let (count, names) = (names.len(), names.join(", "));
        out.line(format_args!("{count} member(s){colon}{names}"))?;
        if !orphaned.is_empty() {
            out.line(format_args!(
                "partitions {orphaned:?} are leased to a process that is gone"
            ))?;
        }
        Ok(Exit::success_if(healthy))
    }
}

fn is_healthy(owned: usize, partitions: usize, members: usize) -> bool {
    let all_or_none = owned == partitions || owned == 0;
    all_or_none && partitions > 0 && owned + members > 0
}

#[cfg(test)]
mod tests {
    use super::is_healthy;

    #[test]
    fn partial_assignment_or_no_instances_is_unhealthy() {
        for (owned, partitions, members, healthy) in [
            (4, 4, 2, true),
            (4, 4, 0, true), // other clients hold leases without heartbeats
            (3, 4, 2, false),
            (0, 4, 2, true), // a work queue
            (0, 4, 0, false),
            (0, 0, 0, false),
        ] {
            assert_eq!(
                is_healthy(owned, partitions, members),
                healthy,
                "{owned} {partitions} {members}"
            );
        }
    }
}
