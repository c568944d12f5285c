//! Runs a third instance of a bank in a child process, which is killed.

use std::{env, io, os::unix::process::ExitStatusExt, process, sync::mpsc, thread, time::Duration};

use rustix::process::{Signal, getpid, kill_process};
use streamlane::Streams;

use super::{book, consumer, settings};
use crate::support::{ms, process::Process};

/// The test that calls the entry point in a child process.
const HOST: &str = "topology::random_faults::bank::transfers_take_effect_once_on_one_primary";
pub(super) const URL: &str = "STREAMLANE_BANK_URL";
const TAG: &str = "STREAMLANE_BANK_TAG";

/// An instance that crashes soon after each start.
pub(super) struct CrashingInstance {
    url: String,
    tag: String,
    child: Option<Process>,
    crashes: u64,
}

impl CrashingInstance {
    pub(super) fn new(url: &str, tag: &str) -> Self {
        Self {
            url: url.to_owned(),
            tag: tag.to_owned(),
            child: None,
            crashes: 0,
        }
    }

    /// Starts the instance unless it is running. In a loop, this would starve its partitions on a busy machine.
    pub(super) fn start(&mut self) {
        self.count_crashes();
        let start = || Process::start(HOST, &[(URL, &self.url), (TAG, &self.tag)]);
        self.child.get_or_insert_with(start);
    }

    pub(super) fn count_crashes(&mut self) -> u64 {
        if let Some(status) = self.child.as_mut().and_then(Process::exit_status) {
            assert_eq!(status.signal(), Some(Signal::KILL.as_raw()), "{status}");
            self.child = None;
            self.crashes += 1;
        }
        self.crashes
    }
}

/// Entry point of the child process. It kills itself soon after a handler call, so during a call or a commit.
pub(super) fn entry() {
    let url = env::var(URL).unwrap();
    let tag = env::var(TAG).unwrap();

    // Exit when the parent closes stdin.
    thread::spawn(|| {
        io::stdin().lines().for_each(drop);
        process::exit(0);
    });

    let (sender, calls) = mpsc::channel();
    let start = || {
        let streams = Streams::open(settings(&url, &tag).instance_name("c"))?;
        let sender = sender.clone();
        let builder = consumer(&streams, &tag).transactional_handler(move |m, tx| {
            let result = book(m, tx);
            let _ = sender.send(());
            result
        });
        builder.start().map(|consumer| (streams, consumer))
    };

    // A fault can cause any error.
    let _instance = loop {
        match start() {
            Ok(instance) => break instance,
            Err(_) => thread::sleep(ms(100)),
        }
    };

    thread::sleep(ms(fastrand::u64(..2000)));
    calls.try_iter().for_each(drop);
    calls.recv().unwrap();
    thread::sleep(Duration::from_micros(fastrand::u64(..2000)));
    kill_process(getpid(), Signal::KILL).unwrap();
}
