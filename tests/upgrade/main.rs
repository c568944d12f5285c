//! Rolls a fleet from one build of this program to another and back, under traffic. `.ci/extended upgrade` runs it.
//!
//! ```text
//! upgrade roll OLD NEW       Runs the check with these two programs.
//! upgrade instance URL NAME  Publishes and consumes until its standard input ends, and prints ledger lines.
//! upgrade replay URL         Replays all dead letters.
//! ```
//!
//! Each revision builds its own copy, so keep the commands, the names and the ledger lines compatible.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout
)]

mod fleet;
mod instance;
mod ledger;

fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["roll", old, new] => fleet::roll(old, new),
        ["instance", url, name] => instance::run(url, name),
        ["replay", url] => instance::replay(url),
        _ => anyhow::bail!("run `bash .ci/extended upgrade REV` instead"),
    }
}
