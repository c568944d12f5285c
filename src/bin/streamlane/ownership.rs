//! `streamlane ownership`: shows the partition assignment.

use serde::Serialize;
use streamlane::Member;

use crate::{
    end::{End, Failure, Result},
    open::Global,
    out::{Out, Table, shown},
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
struct Shown {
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
    pub(crate) fn run(&self, global: &Global) -> Result {
        let map = global.admin()?.ownership(&self.topic, &self.consumer)?;
        let owned = map.owners.iter().flatten().count();
        let orphaned = map.orphaned();
        let well = judge(owned, map.owners.len(), map.members.len()) && orphaned.is_empty();
        let shown = Shown {
            topic: self.topic.clone(),
            consumer: self.consumer.clone(),
            fully_assigned: map.is_whole() && owned > 0,
            partitions: (map.owners.iter().enumerate())
                .map(|(partition, owner)| Partition {
                    partition,
                    owner: owner.as_ref().map(Instance::from),
                })
                .collect(),
            members: map.members.iter().map(Instance::from).collect(),
        };
        let mut out = Out::of(global);
        out.object(&shown)?;
        if !out.is_json() {
            if map.owners.is_empty() {
                return Err(Failure::no_topic(&self.topic));
            }
            let people: Vec<_> = shown.partitions.iter().map(row).collect();
            out.raw(
                Table::rows(&[">partition", "owner", "instance", "epoch"], people)
                    .to_string()
                    .as_bytes(),
            )?;
            let names: Vec<_> = map
                .members
                .iter()
                .map(|m| crate::out::shown(m.to_string().as_bytes()))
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
        Ok(End::well(well))
    }
}

fn judge(owned: usize, partitions: usize, members: usize) -> bool {
    let whole = owned == partitions || owned == 0;
    whole && partitions > 0 && owned + members > 0
}

fn row(p: &Partition) -> Vec<String> {
    let of = |f: fn(&Instance) -> &String| {
        p.owner
            .as_ref()
            .map_or(String::new(), |o| shown(f(o).as_bytes()))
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
    use super::judge;

    #[test]
    fn partial_assignment_or_no_instances_is_unhealthy() {
        for (owned, partitions, members, well) in [
            (4, 4, 2, true),
            (4, 4, 0, true), // other clients hold leases without heartbeats
            (3, 4, 2, false),
            (0, 4, 2, true), // a work queue
            (0, 4, 0, false),
            (0, 0, 0, false),
        ] {
            assert_eq!(
                judge(owned, partitions, members),
                well,
                "{owned} {partitions} {members}"
            );
        }
    }
}
