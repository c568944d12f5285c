//! Records the checks that cannot run on this machine. They count as passed, so `.ci/test` reports them in its last line.

use std::{env, fs::File, io::Write, thread};

/// Records that the current test omits a check. `reason` completes "because".
pub fn not_run(reason: &str) {
    eprintln!("not run, because {reason}");
    if let Some(path) = env::var_os("STREAMLANE_NOT_RUN") {
        let line = format!(
            "{reason}\t{}\n",
            thread::current().name().unwrap_or_default()
        );
        let file = File::options().append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("cannot append to $STREAMLANE_NOT_RUN");
    }
}

/// Like [`not_run`], for a program that is not installed. Fails in CI, which installs them all.
pub fn not_installed(program: &str) {
    assert!(
        env::var("CI").as_deref() != Ok("true"),
        "CI requires {program}"
    );
    not_run(&format!("{program} is not installed"));
}
