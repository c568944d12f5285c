//! `streamlane entry`: shows one stream entry.

use streamlane::{StreamId, admin::entries::PayloadState};

use crate::{
    args::GlobalArgs,
    exit::{Exit, Result},
    output::{Output, entry, stderr::print_err},
};

/// Show one stream entry
///
///   streamlane entry orders 3 1726000000000-0
///   streamlane entry orders 3 1726000000000-0 --raw > body
///
/// An external payload (claim_check_above) is fetched regardless of its size.
///
/// Exits with status 1 if the entry or its payload is missing.
///
/// JSON output: one object with "topic", "partition", "id", "at", "type", "key",
/// "correlation_id", "traceparent", "headers" (objects with "name" and "value"),
/// "body", "external", "payload" (fetched, not_fetched or missing for an external
/// payload, otherwise null), "fields" (all raw fields, in the same form as
/// headers). Values that are not UTF-8 are hex-encoded, as in "body_hex".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Entry {
    /// Topic name
    topic: String,
    /// Partition number
    partition: u32,
    /// Entry ID
    id: StreamId,

    /// Print only the raw body
    #[arg(long, conflicts_with = "json")]
    raw: bool,
}

impl Entry {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let found = global
            .admin()?
            .entry(&self.topic, self.partition, self.id)?;
        let Some(entry) = found else {
            print_err(format_args!(
                "entry not found (topic={} partition={} id={})",
                self.topic, self.partition, self.id
            ));
            return Ok(Exit::CheckFailed);
        };
        if self.raw {
            out.raw(entry::raw_body(&entry))?;
        } else {
            let mut object = entry::to_json(&entry);
            let fields = entry.fields().map(|(n, v)| entry::pair(n, v));
            object["fields"] = fields.collect();
            out.show(&object, &entry)?;
        }
        Ok(Exit::success_if(!matches!(
            entry.payload(),
            Some(PayloadState::Missing(_))
        )))
    }
}
