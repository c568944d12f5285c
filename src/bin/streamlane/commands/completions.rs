//! `streamlane completions`: generates shell completion scripts.

use clap_complete::Shell;

use crate::{
    exit::{Exit, Result},
    output::Output,
};

/// Generate a shell completion script
///
///   streamlane completions bash > /etc/bash_completion.d/streamlane
///   streamlane completions zsh > "${fpath[1]}/_streamlane"
///   streamlane completions fish > ~/.config/fish/completions/streamlane.fish
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Completions {
    /// Target shell
    shell: Shell,
}

impl Completions {
    pub(super) fn run(&self, mut cli: clap::Command, out: &mut Output) -> Result {
        let mut text = Vec::new();
        clap_complete::generate(self.shell, &mut cli, "streamlane", &mut text);
        out.raw(&text)?;
        Ok(Exit::Success)
    }
}
