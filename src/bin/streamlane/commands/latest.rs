//! `streamlane latest`: prints the latest message of one key or of all keys.

use streamlane::admin::{Admin, entries::StoredEntry};

use crate::{
    args::GlobalArgs,
    exit::{CliError, Exit, Result},
    output::{Output, entry},
};

const PAGE_LEN: usize = 5000;

/// Print the latest message of one key or of all keys
///
///   streamlane latest prices sku-7
///   streamlane topics create copy --keep-latest
///   streamlane latest prices | streamlane publish copy --from-json
///
/// The topic needs keep_latest; see `topics alter`. With a key, exits with
/// status 1 if it is unknown or was deleted. To delete a key, run
/// `publish TOPIC --key KEY --delete`.
///
/// Without a key, prints each key that is not deleted once, in no particular
/// order, and always as JSON. That is not a snapshot: each message was the latest
/// of its key at some time during the command. If the output is incomplete, it
/// exits with status 2, so run a pipe with `set -o pipefail`. A copy does not
/// delete the other keys of its destination.
///
/// JSON output: one line per message, as for `tail`.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Latest {
    /// Topic name
    topic: String,
    /// Message key (default: all keys)
    key: Option<String>,
}

impl Latest {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let (topic, admin) = (&self.topic, global.admin()?);
        let Some(key) = &self.key else {
            return self.show_all(&admin, out);
        };

        let found = admin.latest(topic, key);
        let Some(found) = found.map_err(CliError::from_argument)? else {
            return Err(CliError::NotFound(format!(
                "key {key:?} is unknown or was deleted (topic={topic})"
            )));
        };

        out.show(&entry::to_json(&found), entry::line(&found))?;
        Ok(Exit::Success)
    }

    fn show_all(&self, admin: &Admin, out: &mut Output) -> Result {
        out.use_json();
        let mut table = admin.latest_entries(&self.topic)?;
        let mut exit = Exit::Success;
        while !out.is_closed() {
            let page = table.next_page(PAGE_LEN).map_err(|e| {
                CliError::failed(format!("the output is incomplete: {}", CliError::from(e)))
            });
            let Some(page) = page? else { break };

            for found in &page {
                if lacks_payload(found) {
                    entry::raw_body(found); // Reports it.
                    exit = Exit::Incomplete;
                }
                out.object(&entry::to_json(found))?;
            }
            out.flush()?;
        }
        Ok(exit)
    }
}

fn lacks_payload(entry: &StoredEntry) -> bool {
    entry.payload().is_some() && !entry.has_body()
}
