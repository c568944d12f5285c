//! The `streamlane` command-line tool.
#![allow(
    clippy::doc_markdown,
    reason = "doc comments are rendered as terminal help"
)]

mod alter;
mod bench;
mod completions;
mod confirm;
mod consumers;
mod dead_letters;
mod demo;
mod doctor;
mod entry;
mod exit;
mod global_args;
mod job;
mod out;
mod ownership;
mod pending;
mod publish;
mod reset;
mod status;
mod stderr;
mod tail;
mod text;
mod time_args;
mod topic_lookup;
mod topics;
mod trim;
mod watch;

use std::process::ExitCode;

use clap::{Parser, Subcommand, error::ErrorKind};

use self::{
    exit::{CliError, EXIT_STATUS, Exit, Result},
    global_args::GlobalArgs,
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
    Topics(topics::Topics),
    Publish(publish::Publish),
    Tail(tail::Tail),
    Entry(entry::Entry),
    Consumers(consumers::Consumers),
    Ownership(ownership::Ownership),
    Reset(reset::Reset),
    Pending(pending::Pending),
    DeadLetters(dead_letters::DeadLetters),
    Trim(trim::Trim),
    Bench(bench::Bench),
    Completions(completions::Completions),
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(e) => {
            // A failure to print cannot be reported.
            let _ = e.print();
            return match e.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ExitCode::SUCCESS,
                _ => CliError::usage("").code(),
            };
        }
    };
    let Cli { global, command } = &cli;
    stderr::install(global.verbose || matches!(command, Command::Demo(_)));
    match run(command, global) {
        Ok(end) => end.code(),
        Err(e) => {
            if !matches!(e, CliError::BrokenPipe) {
                stderr::print_err(format_args!("streamlane: {e}"));
            }
            e.code()
        }
    }
}

fn run(command: &Command, global: &GlobalArgs) -> Result {
    match command {
        Command::Demo(demo) => demo.run().map(Exit::success_if).map_err(CliError::Failed),
        Command::Doctor(doctor) => doctor.run(global),
        Command::Bench(bench) => bench.run(global),
        Command::Status(status) => status.run(global),
        Command::Watch(watch) => watch.run(global),
        Command::Topics(topics) => topics.run(global),
        Command::Tail(tail) => tail.run(global),
        Command::Entry(entry) => entry.run(global),
        Command::Pending(pending) => pending.run(global),
        Command::Trim(trim) => trim.run(global),
        Command::Consumers(consumers) => consumers.run(global),
        Command::Publish(publish) => publish.run(global),
        Command::Ownership(ownership) => ownership.run(global),
        Command::Reset(reset) => reset.run(global),
        Command::DeadLetters(letters) => letters.run(global),
        Command::Completions(completions) => completions.run(),
    }
}
