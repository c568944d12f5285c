//! Checks that warnings and errors have event names, and that `log_events.md` lists exactly those.

use std::collections::BTreeSet;

use proc_macro2::{Ident, TokenStream, TokenTree};

use crate::docs::sources;

const LOG_EVENTS: &str = include_str!("../../src/base/log_events.md");

const WARNING_MACROS: [&str; 6] = [
    "log",
    "warn",
    "error",
    "warn_throttled",
    "error_throttled",
    "throttled",
];

/// A call with one of these arguments needs no name. It is no warning, ends an outage, or gets its name from elsewhere.
const EXEMPT: [&str; 4] = [
    "Level::Info",
    "recovery_level()",
    r#""{warning}""#,
    "({event}",
];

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

/// Returns the name and the arguments, without whitespace, of each call of a macro in `log`. It can be in another macro.
fn log_calls(tokens: TokenStream) -> Vec<(Ident, String)> {
    use TokenTree::{Group, Ident, Punct};

    let tokens = Vec::from_iter(tokens);
    let mut calls = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        let Group(group) = token else { continue };
        if let [.., Ident(module), _, _, Ident(name), Punct(bang)] = &tokens[..index]
            && module == "log"
            && bang.as_char() == '!'
        {
            let arguments = group.stream().to_string();
            calls.push((name.clone(), arguments.split_whitespace().collect()));
        }
        calls.extend(log_calls(group.stream()));
    }
    calls
}

#[test]
fn every_event_is_documented() {
    let missing = &events_in_source() - &documented_events();
    assert!(missing.is_empty(), "add to log_events.md: {missing:?}");
}

#[test]
fn every_documented_event_exists() {
    let stale = &documented_events() - &events_in_source();
    assert!(stale.is_empty(), "remove from log_events.md: {stale:?}");
}

#[test]
fn every_warning_and_error_has_an_event_name() {
    let mut calls = 0;
    let mut unnamed = Vec::new();
    for (path, code) in sources("rs") {
        for (name, arguments) in log_calls(code.parse().unwrap()) {
            let defines_another_macro = arguments.starts_with('$');
            if !WARNING_MACROS.iter().any(|warning| name == warning) || defines_another_macro {
                continue;
            }

            calls += 1;
            let is_exempt = EXEMPT.iter().any(|part| arguments.contains(part));
            if event_names(&arguments).next().is_none() && !is_exempt {
                unnamed.push(format!("{}:{}", path.display(), name.span().start().line));
            }
        }
    }
    assert!(calls > 50, "found only {calls} log calls");
    assert!(unnamed.is_empty(), "no event name: {unnamed:#?}");
}
