//! `streamlane latest`: prints the latest message of a key.

use crate::{
    args::GlobalArgs,
    exit::{CliError, Exit, Result},
    output::{Output, entry},
};

/// Print the latest message of a key
///
///   streamlane latest prices sku-7
///
/// The topic needs keep_latest; see `topics alter`. Exits with status 1 if the key
/// is unknown or was deleted. To delete a key, run `publish TOPIC --key KEY --delete`.
///
/// JSON output: one object, as for `tail`.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Latest {
    /// Topic name
    topic: String,
    /// Message key
    key: String,
}

impl Latest {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let Self { topic, key } = self;
        let found = global.admin()?.latest(topic, key);
        let Some(found) = found.map_err(CliError::from_argument)? else {
            return Err(CliError::NotFound(format!(
                "key {key:?} is unknown or was deleted (topic={topic})"
            )));
        };

        out.show(&entry::to_json(&found), entry::line(&found))?;
        Ok(Exit::Success)
    }
}
