//! Re-executes the test binary as a child process that tests can kill.
//!
//! The child runs one test, which begins with [`is_child`] and then calls the entry point. An entry point is no test of
//! its own, because it would pass without checking anything.

use std::{
    env,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

/// Returns the name of the test that runs on this thread. The test harness names each thread after its test.
pub fn current_test() -> String {
    thread::current().name().unwrap().to_owned()
}

/// Returns `true` in a child process that was started with `variable`.
pub fn is_child(variable: &str) -> bool {
    env::var_os(variable).is_some()
}

/// Runs the body of the current test in a separate process, so that it can count threads, file
/// descriptors or memory without interference from other tests.
pub fn run_isolated(test: impl FnOnce()) {
    const MARKER: &str = "STREAMLANE_TEST_ISOLATED";

    if is_child(MARKER) {
        test();
        return;
    }

    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", &current_test()])
        .env(MARKER, "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains("ok. 1 passed"), "{stdout}{stderr}");
}

/// A child process that is killed on drop.
pub struct Process(pub Child);

impl Process {
    /// Runs only `test`, with the environment variables `vars`. Stdout is discarded.
    /// Stdin is a pipe that closes when the parent exits.
    pub fn start(test: &str, vars: &[(&str, &str)]) -> Self {
        Self::start_with_stderr(test, vars, Stdio::inherit())
    }

    pub fn start_with_stderr(test: &str, vars: &[(&str, &str)], stderr: Stdio) -> Self {
        // The thread of a cell is named after its test and its mode.
        let (test, mode) = test.split_once(' ').unwrap_or((test, ""));
        let child = Command::new(env::current_exe().unwrap())
            .args(["--exact", test, "--nocapture"])
            .env("STREAMLANE_MODES", mode)
            .envs(vars.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(stderr)
            .spawn();
        Self(child.unwrap())
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().unwrap()
    }

    /// Sends SIGKILL. Panics if the process has already exited.
    #[track_caller]
    pub fn kill(mut self) {
        assert_eq!(self.exit_status(), None, "the process exited early");
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
        self.wait_until_stopped();
    }

    pub fn wait_until_stopped(&self) {
        let stopped = waitpid(Some(Pid::from_child(&self.0)), WaitOptions::UNTRACED);
        assert!(
            stopped.unwrap().unwrap().1.stopped(),
            "the process exited early"
        );
    }

    /// Sends SIGCONT.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
