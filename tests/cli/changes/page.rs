//! Runs the commands of the guide page in a shell.

use std::{
    collections::VecDeque,
    env,
    path::Path,
    process::{Command, Stdio},
    thread,
};

use streamlane::testing::PrivateServer;

use crate::support::{CliOutput, TIMEOUT, eventually};

const PAGE: &str = include_str!("../../../src/docs/changes.md");
const RUNBOOKS: &str = include_str!("../../../src/docs/runbooks.md");
const SECURITY: &str = include_str!("../../../src/docs/security.md");

fn title_of(section: &str) -> &str {
    let heading = section.lines().next().unwrap();
    heading.trim_start_matches(['#', ' '])
}

fn commands_of(section: &str) -> VecDeque<&str> {
    let blocks = section.split("```").filter_map(|b| b.strip_prefix("sh\n"));
    let lines = blocks.flat_map(|block| block.trim().lines());
    lines.map(str::trim).collect()
}

/// Returns the titles of the sections that have commands.
pub(crate) fn titles() -> Vec<&'static str> {
    let sections = PAGE.split("\n##").filter(|s| !commands_of(s).is_empty());
    sections.map(title_of).collect()
}

/// Provides a tool of the server's version at `path`. The server runs as that tool if it has its name.
pub(crate) fn install_tool(path: &Path) {
    let link =
        r#"ln -sf "$(realpath "$(command -v "${STREAMLANE_TEST_SERVER:-redis-server}")")" "$0""#;
    let output = Command::new("sh").args(["-ec", link]).arg(path).output();
    CliOutput::of(&output.unwrap()).stdout(0);
}

/// The commands of one section, which run in order. Dropping it fails if any are left.
pub(crate) struct Procedure {
    text: &'static str,
    commands: VecDeque<&'static str>,
    /// The text after the last instruction that was followed, on one line.
    unread: String,
    /// Placeholders, with their replacements.
    names: Vec<(String, String)>,
    url: String,
    dir: String,
}

impl Procedure {
    /// `server` is `10.0.0.1`. Its directory is the working directory, and the first in `PATH`.
    pub(crate) fn new(title: &str, server: &PrivateServer) -> Self {
        let mut sections = [PAGE, RUNBOOKS, SECURITY]
            .into_iter()
            .flat_map(|page| page.split("\n##"));
        let text = sections.find(|s| title_of(s) == title).unwrap();
        let mut procedure = Self {
            text,
            commands: commands_of(text),
            unread: text.split_whitespace().collect::<Vec<_>>().join(" "),
            names: Vec::new(),
            url: server.url(),
            dir: server.dir().display().to_string(),
        };
        procedure.set_host("10.0.0.1", server);
        procedure.replace("/var/lib/redis", ".");
        procedure.replace("/var/backups/redis", "backups");
        procedure.replace(" -p 26379", "");
        procedure
    }

    pub(crate) fn replace(&mut self, placeholder: &str, value: &str) {
        self.names.push((placeholder.into(), value.into()));
    }

    pub(crate) fn set_host(&mut self, host: &str, server: &PrivateServer) {
        let port = server.port();
        self.replace(&format!("-h {host}"), &format!("-p {port}"));
        self.replace(&format!("{host} 6379"), &format!("127.0.0.1 {port}"));
        self.replace(&format!("{host}:6379"), &format!("127.0.0.1:{port}"));
    }

    /// Returns the next command without running it.
    pub(crate) fn take(&mut self) -> String {
        let line = self.commands.pop_front().unwrap();
        for flag in ["--discard", "--repeat", "--force"] {
            assert!(!line.contains(flag), "not safe to paste: {line}");
        }
        self.fill_in(line)
    }

    /// Performs an instruction that has no command. The section must have it after the previous one.
    #[track_caller]
    pub(crate) fn follow(&mut self, instruction: &str, action: impl FnOnce()) {
        let start = self.unread.find(instruction).expect(instruction);
        self.unread.drain(..start + instruction.len());

        println!("{instruction}");
        action();
    }

    /// Returns the section's inline code and code blocks.
    pub(crate) fn code_spans(&self) -> impl Iterator<Item = &'static str> {
        self.text.split('`').skip(1).step_by(2)
    }

    /// Omits the remaining commands.
    pub(crate) fn skip_rest(&mut self) {
        self.commands.clear();
    }

    pub(super) fn fill_in(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (placeholder, value) in &self.names {
            text = text.replace(placeholder, value);
        }
        assert!(!text.contains("10.0.0."), "unknown host: {text}");
        text
    }

    pub(crate) fn shell(&self, line: &str) -> CliOutput {
        let tools = Path::new(env!("CARGO_BIN_EXE_streamlane"))
            .parent()
            .unwrap();
        let path = format!(
            "{}:{}:{}",
            self.dir,
            tools.display(),
            env::var("PATH").unwrap()
        );
        let output = Command::new("sh")
            .args(["-ec", line])
            .env("PATH", path)
            .env("STREAMLANE_URL", &self.url)
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .output();
        CliOutput::of(&output.unwrap())
    }

    #[track_caller]
    fn expect_success(&self, line: &str) -> String {
        let output = self.shell(line);
        println!("$ {line}\n{}{}", output.out, output.err);
        assert_eq!(output.status, 0);
        output.out
    }

    /// Runs the next command, and returns its stdout.
    #[track_caller]
    pub(crate) fn run(&mut self) -> String {
        let line = self.take();
        self.expect_success(&line)
    }

    /// Repeats the next command until it prints `expected`.
    #[track_caller]
    pub(crate) fn run_until(&mut self, expected: &str) {
        let line = self.take();
        let is_printed = eventually(TIMEOUT, || self.shell(&line).out.contains(expected));
        assert!(is_printed, "{line}: {:?}", self.shell(&line));
    }

    /// Runs the next command, a dry run, and then applies it with `flags`. Returns the preview.
    #[track_caller]
    pub(crate) fn apply(&mut self, flags: &str) -> String {
        assert!(flags.is_empty() || self.text.contains(&format!("with `{flags}`")));
        let line = self.take();
        let preview = self.expect_success(&line);
        assert!(preview.contains("Dry run"));

        self.expect_success(&line.replace("--dry-run", &format!("{flags} --yes")));
        preview
    }
}

impl Drop for Procedure {
    fn drop(&mut self) {
        let left = &self.commands;
        assert!(left.is_empty() || thread::panicking(), "not run: {left:?}");
    }
}
