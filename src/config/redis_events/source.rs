//! Reads JSON and environment variables the way .NET does.

use super::super::{document::Node, problem::printable};
use crate::error::{Error, Result};

/// A value and its path below `Streams`.
pub(super) type Pair = (Vec<String>, String);

/// Returns the values of the `Streams` section. The document may also be that section, or lack it.
pub(super) fn from_json(text: &str) -> Result<Vec<Pair>> {
    let document = serde_json::from_slice(&without_comments(text.as_bytes()));
    let document = document.map_err(|e| Error::config(format!("invalid JSON: {e}")))?;
    let Node::Table(sections) = &document else {
        return Err(Error::config(
            "invalid JSON: the top-level value must be an object",
        ));
    };

    let find = |key: &str| {
        sections
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(key))
    };

    let keys = [
        "ConnectionString",
        "Consumer",
        "Topics",
        "Consumers",
        "Producers",
    ];
    let mut pairs = Vec::new();
    if let Some((_, streams)) = find("Streams") {
        flatten(streams, &[], &mut pairs)?;
    } else if keys.into_iter().any(|key| find(key).is_some()) {
        flatten(&document, &[], &mut pairs)?;
    }
    Ok(pairs)
}

fn flatten(node: &Node, path: &[String], pairs: &mut Vec<Pair>) -> Result<()> {
    let mut below = |name: String, node| flatten(node, &[path, &[name]].concat(), pairs);
    match node {
        Node::Null => {}
        Node::List(items) => {
            for (i, item) in items.iter().enumerate() {
                below(i.to_string(), item)?;
            }
        }
        Node::Table(table) => {
            for (name, value) in table {
                below(name.clone(), value)?;
            }
        }
        // .NET keeps the digits of `1.10`, which are lost here. An integer has only one spelling in JSON.
        Node::Float(_) if is_text(path) => {
            return Err(Error::config(format!(
                r#"Streams:{}: needs a string, not a decimal number; quote the value, as in "1.10""#,
                printable(&path.join(":"))
            )));
        }
        _ => pairs.extend(node.to_text().map(|text| (path.to_vec(), text))),
    }
    Ok(())
}

/// Returns whether the value at `path` is a name, whose exact spelling matters.
fn is_text(path: &[String]) -> bool {
    let key = path.iter().rfind(|part| part.parse::<u32>().is_err());
    let names = ["Consumer", "Topic", "Filter"];
    key.is_some_and(|key| names.iter().any(|name| key.eq_ignore_ascii_case(name)))
}

/// Converts a name such as `Streams__Consumers__0__Topic` to a path.
pub(super) fn variable_path(name: &str) -> Option<Vec<String>> {
    let path = name.replace("__", ":");
    let (first, rest) = path.split_once(':')?;
    first
        .eq_ignore_ascii_case("Streams")
        .then(|| rest.split(':').map(Into::into).collect())
}

/// Replaces comments, trailing commas and the BOM with spaces, preserving line and column numbers.
fn without_comments(text: &[u8]) -> Vec<u8> {
    let mut out = text.to_vec();
    if out.starts_with(b"\xef\xbb\xbf") {
        out[..3].fill(b' ');
    }

    // The last two significant bytes, and the offset of the last.
    let mut before_last = b' ';
    let mut last = b' ';
    let mut last_at = 0;

    let mut i = 0;
    while i < out.len() {
        let start = i;
        match (out[i], out.get(i + 1)) {
            (b'"', _) => {
                i += 1;
                while i < out.len() && out[i] != b'"' {
                    i += if out[i] == b'\\' { 2 } else { 1 };
                }
                i += 1;
            }
            (b'/', Some(b'/')) => {
                while i < out.len() && out[i] != b'\n' {
                    out[i] = b' ';
                    i += 1;
                }
                continue;
            }
            (b'/', Some(b'*')) => {
                let rest = &out[i + 2..];
                let Some(len) = rest.windows(2).position(|w| w == b"*/") else {
                    break; // The JSON parser reports the unterminated comment.
                };

                for b in &mut out[i..i + len + 4] {
                    if *b != b'\n' {
                        *b = b' ';
                    }
                }

                i += len + 4;
                continue;
            }
            (b']' | b'}', _) => {
                if last == b',' && !matches!(before_last, b'[' | b'{' | b',' | b' ') {
                    out[last_at] = b' ';
                }
                i += 1;
            }
            _ => i += 1,
        }

        if !out[start].is_ascii_whitespace() {
            before_last = last;
            last = out[start];
            last_at = start;
        }
    }

    out
}
