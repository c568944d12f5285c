//! The command line. Each subcommand has a module with its arguments, help text and `run` method.

mod append_script;
mod completions;
mod consumers;
mod dead_letters;
mod demo;
mod doctor;
mod latest;
mod pause;
mod pending;
mod publish;
mod request;
mod reset;
mod scheduled;
mod skip;
mod state;
mod status;
mod tail;
mod topics;
mod trim;
mod ui;

use clap::{CommandFactory, Parser, Subcommand};

use crate::{
    args::GlobalArgs,
    exit::{EXIT_STATUS, Exit, Result},
    output::{Output, stderr::print_err},
};

/// Inspect and manage streamlane topics and consumers
///
/// Run `streamlane demo` to try the library; it needs only redis-server on the
/// PATH. Other commands connect to an existing server:
///
///   streamlane --url redis://localhost:6379 status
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
    Ui(ui::Ui),
    #[command(subcommand)]
    Topics(topics::Topics),
    Publish(publish::Publish),
    Request(request::Request),
    Tail(tail::Tail),
    Latest(latest::Latest),
    #[command(subcommand)]
    Consumers(consumers::Consumers),
    Pause(pause::Pause),
    Resume(pause::Resume),
    Skip(skip::Skip),
    Reset(reset::Reset),
    Pending(pending::Pending),
    #[command(subcommand)]
    DeadLetters(dead_letters::DeadLetters),
    #[command(subcommand)]
    Delayed(scheduled::Delayed),
    #[command(subcommand)]
    Retries(scheduled::Retries),
    #[command(subcommand)]
    State(state::State),
    Trim(trim::Trim),
    AppendScript(append_script::AppendScript),
    Completions(completions::Completions),
}

impl Cli {
    pub(crate) fn is_verbose(&self) -> bool {
        self.global.verbose || matches!(self.command, Command::Demo(_))
    }

    pub(crate) fn run(&self) -> Result {
        let global = &self.global;
        let out = &mut Output::new(self.global.json);
        let exit = match &self.command {
            Command::Demo(demo) => demo.run(global, out),
            Command::Doctor(doctor) => doctor.run(global, out),
            Command::Status(status) => status.run(global, out),
            Command::Ui(ui) => ui.run(global, out),
            Command::Topics(topics) => topics.run(global, out),
            Command::Tail(tail) => tail.run(global, out),
            Command::Latest(latest) => latest.run(global, out),
            Command::Pending(pending) => pending.run(global, out),
            Command::Trim(trim) => trim.run(global, out),
            Command::Consumers(consumers) => consumers.run(global, out),
            Command::Publish(publish) => publish.run(global, out),
            Command::Request(request) => request.run(global, out),
            Command::Pause(pause) => pause.target.run(true, global, out),
            Command::Resume(resume) => resume.target.run(false, global, out),
            Command::Delayed(delayed) => delayed.run(global, out),
            Command::Retries(retries) => retries.run(global, out),
            Command::State(state) => state.run(global, out),
            Command::Skip(skip) => skip.run(global, out),
            Command::Reset(reset) => reset.run(global, out),
            Command::DeadLetters(letters) => letters.run(global, out),
            Command::AppendScript(_) => append_script::AppendScript::run(out),
            Command::Completions(completions) => completions.run(Self::command(), out),
        }?;
        out.flush()?;
        Ok(exit)
    }
}

/// Reads each named item. Prints the errors, so that an unreadable item does not hide the others.
fn read_each<T>(names: &[String], read: impl Fn(&str) -> streamlane::Result<T>) -> (Vec<T>, Exit) {
    let mut found = Vec::new();
    let mut exit = Exit::Success;
    for name in names {
        match read(name) {
            Ok(item) => found.push(item),
            Err(e) => {
                print_err(format_args!("error: {name}: {e}"));
                exit = Exit::Incomplete;
            }
        }
    }

    (found, exit)
}
