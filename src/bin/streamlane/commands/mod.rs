//! The command line. Each subcommand has a module with its arguments, help text and `run` method.

mod bench;
mod completions;
mod consumers;
mod dead_letters;
mod demo;
mod doctor;
mod entry;
mod ownership;
mod pending;
mod publish;
mod reset;
mod status;
mod tail;
mod topics;
mod trim;
mod watch;

use clap::{CommandFactory, Parser, Subcommand};

use crate::{
    args::GlobalArgs,
    exit::{EXIT_STATUS, Result},
    output::Output,
};

/// Inspect and manage streamlane topics and consumers
///
/// Run `streamlane demo` to try the library; it needs only redis-server on the
/// PATH. Other commands connect to an existing server:
///
///   streamlane --url redis://localhost:6379 ownership orders billing
///
/// Run `streamlane help COMMAND` for details and examples.
#[derive(Debug, Parser)]
#[command(name = "streamlane", version, max_term_width = 79, verbatim_doc_comment,
          after_long_help = EXIT_STATUS)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Demo(demo::Demo),
    Doctor(doctor::Doctor),
    Status(status::Status),
    Watch(watch::Watch),
    #[command(subcommand)]
    Topics(topics::Topics),
    Publish(publish::Publish),
    Tail(tail::Tail),
    Entry(entry::Entry),
    #[command(subcommand)]
    Consumers(consumers::Consumers),
    Ownership(ownership::Ownership),
    Reset(reset::Reset),
    Pending(pending::Pending),
    #[command(subcommand)]
    DeadLetters(dead_letters::DeadLetters),
    Trim(trim::Trim),
    Bench(bench::Bench),
    Completions(completions::Completions),
}

impl Cli {
    pub(crate) fn is_verbose(&self) -> bool {
        self.global.verbose || matches!(self.command, Command::Demo(_))
    }

    pub(crate) fn run(&self) -> Result {
        let (global, out) = (&self.global, &mut Output::new(self.global.json));
        let exit = match &self.command {
            Command::Demo(demo) => demo.run(out),
            Command::Doctor(doctor) => doctor.run(global, out),
            Command::Bench(bench) => bench.run(global, out),
            Command::Status(status) => status.run(global, out),
            Command::Watch(watch) => watch.run(global, out),
            Command::Topics(topics) => topics.run(global, out),
            Command::Tail(tail) => tail.run(global, out),
            Command::Entry(entry) => entry.run(global, out),
            Command::Pending(pending) => pending.run(global, out),
            Command::Trim(trim) => trim.run(global, out),
            Command::Consumers(consumers) => consumers.run(global, out),
            Command::Publish(publish) => publish.run(global, out),
            Command::Ownership(ownership) => ownership.run(global, out),
            Command::Reset(reset) => reset.run(global, out),
            Command::DeadLetters(letters) => letters.run(global, out),
            Command::Completions(completions) => completions.run(Self::command(), out),
        }?;
        out.flush()?;
        Ok(exit)
    }
}
