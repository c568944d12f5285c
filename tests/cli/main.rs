//! Runs the command-line tool against private servers and compares its output with the data in
//! Redis.

#![allow(clippy::unwrap_used)]

mod checkup;
mod clustered;
mod consumers;
mod demo;
mod help;
mod jobs;
mod letters;
mod progress;
mod publishing;
mod reading;
mod refusals;
mod runbooks;
mod safeguards;
mod support;
mod topics;
