//! `streamlane ownership`: shows the partition assignment.

use serde::Serialize;
use streamlane::consumer::Member;

use crate::{
    exit::{CliError, Exit, Result},
    global_args::GlobalArgs,
    out::{Output, Table, escape},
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

#[derive(Serialize)]
struct OwnershipJson {
    topic: String,
    consumer: String,
    fully_assigned: bool,
    partitions: Vec<Partition>,
    members: Vec<Instance>,
}

#[derive(Serialize)]
struct Partition {
    partition: usize,
    owner: Option<Instance>,
}

#[derive(Serialize)]
#[expect(clippy::struct_field_names, reason = "these are the JSON field names")]
struct Instance {
    instance: String,
    pod: String,
    epoch: String,
}

impl From<&Member> for Instance {
    fn from(m: &Member) -> Self {
        Self {
            instance: m.instance.clone(),
            pod: m.pod.clone(),
            epoch: m.epoch.clone(),
        }
    }
}

impl Ownership {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let map = global.admin()?.ownership(&self.topic, &self.consumer)?;
        let owned = map.owners.iter().flatten().count();
        let orphaned = map.orphaned();
        let healthy = is_healthy(owned, map.owners.len(), map.members.len()) && orphaned.is_empty();
        let report = OwnershipJson {
            topic: self.topic.clone(),
            consumer: self.consumer.clone(),
            fully_assigned: map.is_fully_assigned() && owned > 0,
            partitions: (map.owners.iter().enumerate())
                .map(|(partition, owner)| Partition {
                    partition,
                    owner: owner.as_ref().map(Instance::from),
                })
                .collect(),
            members: map.members.iter().map(Instance::from).collect(),
        };
        let mut out = Output::new(global);
        out.object(&report)?;
        if !out.is_json() {
            if map.owners.is_empty() {
                return Err(CliError::no_topic(&self.topic));
            }
            let rows: Vec<_> = report.partitions.iter().map(row).collect();
            out.raw(
                Table::rows(&[">partition", "owner", "instance", "epoch"], rows)
                    .to_string()
                    .as_bytes(),
            )?;
            let names: Vec<_> = map
                .members
                .iter()
                .map(|m| crate::out::escape(m.to_string().as_bytes()))
                .collect();
            let colon = if names.is_empty() { "" } else { ": " };
            out.line(format_args!(
                "{} instance(s){colon}{}",
                names.len(),
                names.join(", ")
            ))?;
            if !orphaned.is_empty() {
                out.line(format_args!(
                    "partitions {orphaned:?} are leased to a process that is gone"
                ))?;
            }
        }
        out.flush()?;
        Ok(Exit::success_if(healthy))
    }
}

fn is_healthy(owned: usize, partitions: usize, members: usize) -> bool {
    let all_or_none = owned == partitions || owned == 0;
    all_or_none && partitions > 0 && owned + members > 0
}

fn row(p: &Partition) -> Vec<String> {
    let of = |f: fn(&Instance) -> &String| {
        p.owner
            .as_ref()
            .map_or(String::new(), |o| escape(f(o).as_bytes()))
    };
    let pod = match &p.owner {
        None => "unassigned".into(),
        Some(_) => of(|o| &o.pod),
    };
    vec![
        p.partition.to_string(),
        pod,
        of(|o| &o.instance),
        of(|o| &o.epoch),
    ]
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
