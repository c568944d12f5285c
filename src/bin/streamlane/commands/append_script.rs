//! `streamlane append-script`: prints the script with which other languages publish to a topic with `keep_latest`.

use crate::{
    exit::{Exit, Result},
    output::Output,
};

/// Print the Lua script that publishes to a topic with keep_latest
///
/// It is for clients in other languages. The guide's page "Formats and migration"
/// describes its arguments. This command does not connect to Redis.
///
///   streamlane append-script > append.lua
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct AppendScript;

impl AppendScript {
    pub(super) fn run(out: &mut Output) -> Result {
        out.raw(streamlane::publisher::append_script().as_bytes())?;
        out.raw(b"\n")?;
        Ok(Exit::Success)
    }
}
