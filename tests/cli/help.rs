//! Help output and shell completions.

use crate::support::*;

/// Discovers all subcommands from the help output.
fn commands() -> Vec<Vec<String>> {
    let mut found = Vec::new();
    let mut open = vec![Vec::new()];
    while let Some(command) = open.pop() {
        let help = help(&command);
        let listed = help.split_once("Commands:\n").map_or("", |(_, rest)| rest);
        for line in listed.lines().take_while(|l| l.starts_with("  ")) {
            let name = line.split_whitespace().next().unwrap();
            if line.starts_with("   ") || name == "help" {
                continue;
            }
            let mut deeper: Vec<String> = command.clone();
            deeper.push(name.to_owned());
            open.push(deeper);
        }
        found.push(command);
    }

    found.sort();
    found
}

fn help(command: &[String]) -> String {
    let mut args: Vec<_> = command.iter().map(String::as_str).collect();
    args.push("--help");
    CliOutput::of(&program(&args).output().unwrap()).stdout(0)
}

#[test]
fn help_fits_into_80_columns_and_each_command_has_an_example() {
    let commands = commands();
    assert!(commands.len() > 8, "{commands:?}");
    for command in &commands {
        let mut short: Vec<_> = command.iter().map(String::as_str).collect();
        short.push("-h");
        let short = CliOutput::of(&program(&short).output().unwrap()).stdout(0);
        let long = help(command);
        for line in short.lines().chain(long.lines()) {
            assert!(line.chars().count() < 80, "{command:?}: {line}");
        }

        let lines: Vec<_> = long.lines().collect();
        let is_text = |line: &str| !line.is_empty() && !line.starts_with(' ');
        for around in lines
            .windows(3)
            .filter(|all| all.iter().all(|l| is_text(l)))
        {
            assert!(around[1].len() > 20, "{command:?} is ragged: {around:?}");
        }

        let name = command.join(" ");
        let has_example = long.contains(&format!("streamlane {name}")) || name.starts_with("demo");
        assert!(has_example, "{name}: no example in\n{long}");
    }
    assert!(help(&[]).contains("Exit status:"));
}

#[test]
fn table_lists_every_command_that_writes_with_its_guards() {
    const READ_ONLY: &str = "append-script, completions, consumers list, dead-letters list, dead-letters show, delayed list, \
        delayed show, doctor, latest, pending, retries list, retries show, state export, state get, state list, status, tail, \
        topics describe, topics list, ui";
    const GUARDS: &str = "--allow-missing-payload --create --dead-letters --discard --force --keep-deadline \
        --pending --repeat --without-deadline";

    let page = include_str!("../../src/docs/runbooks.md");
    let rows = page.lines().skip_while(|l| !l.starts_with("| Command |"));
    let mut listed: Vec<_> = rows.skip(2).take_while(|l| !l.is_empty()).collect();
    listed.sort_unstable();

    let mut expected = Vec::new();
    for command in commands() {
        let name = command.join(" ");
        let help = help(&command);
        let has = |flag: &str| {
            let mut options = help.lines().filter_map(|l| l.strip_prefix("      "));
            options.any(|option| option.split(' ').next() == Some(flag))
        };
        let prompts = if has("--dry-run") { "yes" } else { "no" };
        let guards = GUARDS.split(' ').filter(|flag| has(flag));
        let guards: Vec<_> = guards.map(|flag| format!("`{flag}`")).collect();

        if READ_ONLY.split(", ").any(|read| read == name) {
            assert!(prompts == "no" && guards.is_empty(), "{name} writes");
        } else if !help.contains("Commands:\n") {
            expected.push(format!("| `{name}` | {prompts} | {} |", guards.join(", ")));
        }
    }

    expected.sort_unstable();
    assert_eq!(listed, expected, "update runbooks.md, or READ_ONLY");
}

#[test]
fn completions_include_commands_and_flags() {
    for (shell, words) in [
        ("bash", "complete -F _streamlane"),
        ("zsh", "#compdef streamlane"),
        ("fish", "complete -c streamlane"),
    ] {
        let output = CliOutput::of(&program(&["completions", shell]).output().unwrap());
        let text = output.stdout(0);
        for words in [words, "dead-letters", "--key-prefix"] {
            let words = if shell == "fish" {
                words.trim_start_matches("--")
            } else {
                words
            };
            assert!(text.contains(words), "{shell}: {words} is missing");
        }
    }

    let output = CliOutput::of(&program(&["completions", "cobol"]).output().unwrap());
    assert!(output.stderr(64).contains("bash"));
}
