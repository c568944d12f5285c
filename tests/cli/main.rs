//! Runs the command-line tool against private servers and compares its output with the data in
//! Redis.

#![allow(clippy::unwrap_used)]

mod check;
mod clustered;
mod consumers;
mod dead_letters;
mod demo;
mod doctor;
mod errors;
mod help;
mod jobs;
mod progress;
mod publishing;
mod reading;
mod runbooks;
mod safeguards;
mod support;
mod topics;
