//! Checks that the documented log events match the library's source code, and that settings have one name.
#![allow(clippy::unwrap_used)]

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

const LOG_EVENTS: &str = include_str!("../src/docs/log-events.md");

/// Calls whose message, including its event name, is formatted elsewhere.
const PREFORMATTED: [&str; 1] = [r#"log::warn!("{warning}")"#];

/// Returns the path and contents of every file in `src` with the extension `kind`.
fn sources(kind: &str) -> Vec<(PathBuf, String)> {
    let mut pending = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == kind) {
            let code = fs::read_to_string(&path).unwrap();
            files.push((path, code));
        }
    }
    files
}

fn event_names(code: &str) -> impl Iterator<Item = &str> {
    code.split("event=")
        .skip(1)
        .filter_map(|rest| {
            rest.split(|c: char| !c.is_alphanumeric() && c != '_')
                .next()
        })
        .filter(|name| !name.is_empty())
}

fn events_in_source() -> BTreeSet<String> {
    sources("rs")
        .iter()
        .flat_map(|(_, code)| event_names(code))
        .map(String::from)
        .collect()
}

fn documented_events() -> BTreeSet<String> {
    LOG_EVENTS
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .map(String::from)
        .collect()
}

/// Returns the macro call at the start of `code`, up to its closing parenthesis.
fn macro_call(code: &str) -> &str {
    let (mut depth, mut in_string) = (0, false);
    let mut chars = code.char_indices();
    while let Some((index, c)) = chars.next() {
        match c {
            '\\' => _ = chars.next(),
            '"' => in_string = !in_string,
            _ if in_string => {}
            '(' => depth += 1,
            ')' if depth == 1 => return &code[..=index],
            ')' => depth -= 1,
            _ => {}
        }
    }
    panic!("unterminated macro call: {code:.80}");
}

#[test]
fn every_event_is_documented() {
    let missing = &events_in_source() - &documented_events();
    assert!(missing.is_empty(), "add to log-events.md: {missing:?}");
}

#[test]
fn every_documented_event_exists() {
    let stale = &documented_events() - &events_in_source();
    assert!(stale.is_empty(), "remove from log-events.md: {stale:?}");
}

#[test]
fn every_warning_and_error_has_an_event_name() {
    let (mut calls, mut unnamed) = (0, Vec::new());
    for (path, code) in sources("rs") {
        for name in [
            "log::warn!(",
            "log::error!(",
            "log::warn_throttled!(",
            "log::error_throttled!(",
            "log::throttled!(",
        ] {
            for (start, _) in code.match_indices(name) {
                calls += 1;
                let call = macro_call(&code[start..]);
                if call.ends_with("$($args)+)") || call.contains("Level::Info") {
                    continue; // The definition of another log macro, or no warning.
                }
                if event_names(call).next().is_none() && !PREFORMATTED.contains(&call) {
                    let line = code[..=start].lines().count();
                    unnamed.push(format!("{}:{line}", path.display()));
                }
            }
        }
    }
    assert!(calls > 50, "found only {calls} log calls");
    assert!(unnamed.is_empty(), "no event name: {unnamed:#?}");
}

#[test]
fn only_the_importer_has_the_setting_names_of_redis_events() {
    // Words that are also Rust types or plain English are left out.
    let table = include_str!("../src/config/redis_events/names.rs");
    let rows = table
        .lines()
        .filter_map(|line| line.strip_prefix("    (\"")?.split('"').next());
    let is_compound = |name: &&str| name.matches(char::is_uppercase).count() > 1;
    let types = [
        "ConnectionString",
        "DropOldest",
        "MaxLen",
        "OnError",
        "StartFrom",
    ];
    let mut names: Vec<_> = rows
        .filter(is_compound)
        .filter(|name| !types.contains(name))
        .collect();
    assert!(names.len() > 30, "{names:?}");
    names.extend([
        "ASPNETCORE",
        "DOTNET_",
        "STREAMS_",
        "Streams__",
        "Streams:Topics",
    ]);
    let readme = ("README.md".into(), include_str!("../README.md").into());
    let mut found = Vec::new();
    for (path, text) in [sources("rs"), sources("md"), vec![readme]].concat() {
        if !path.iter().any(|part| part == "redis_events") {
            let mentioned = names.iter().filter(|name| text.contains(**name));
            found.extend(mentioned.map(|name| format!("{}: {name}", path.display())));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}
