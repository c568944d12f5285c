//! Builds the commands that the tool suggests. Each selects the same server and keys as this process.

use std::{path::PathBuf, sync::OnceLock};

use streamlane::Settings;

/// Stands for a secret in a suggested command.
pub(crate) const MASK: &str = "***";

/// A process uses only one server, and any error or page can suggest a command.
static SERVER_OPTIONS: OnceLock<String> = OnceLock::new();

/// Records the global options of all later suggestions.
pub(crate) fn set_server(settings: &Settings, files: &[(&str, &Option<PathBuf>)]) {
    let url = settings.url.as_ref().map(|url| ("url", url.to_string()));
    let files = files.iter().filter_map(|(name, path)| {
        // A TLS option can hold PEM text instead of a path.
        let path = std::path::absolute(path.as_ref()?)
            .ok()
            .filter(|path| path.is_file());
        Some((
            *name,
            path.map_or(MASK.into(), |path| path.display().to_string()),
        ))
    });
    let is_custom = settings.key_prefix != Settings::default().key_prefix;
    let prefix = is_custom.then(|| ("key-prefix", settings.key_prefix.clone()));
    let options = url.into_iter().chain(files).chain(prefix);
    let options = options.map(|(name, value)| format!(" --{name}={}", quote(&value)));
    SERVER_OPTIONS.get_or_init(|| options.collect::<Vec<_>>().concat());
}

/// Quotes a word for a POSIX shell.
fn quote(word: &str) -> String {
    if word
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.:/+".contains(c))
    {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Builds a shell command from a subcommand with the placeholders `{T}` and `{C}`. Options must come last.
pub(crate) fn command_line(template: &str, topic: &str, consumer: &str) -> String {
    let word = |word| match word {
        "{T}" => quote(topic),
        "{C}" => quote(consumer),
        _ => word.to_owned(),
    };
    let mut words: Vec<_> = template.split(' ').collect();
    // A name must not be read as an option.
    if let Some(names) = words.iter().position(|word| *word == "{T}")
        && (topic.starts_with('-') || consumer.starts_with('-'))
    {
        let options = words.iter().position(|word| word.starts_with("--"));
        let count = options.unwrap_or(words.len()) - names;
        words.insert(names, "--");
        words[names..].rotate_left(count + 1);
    }
    let words: Vec<_> = words.into_iter().map(word).collect();
    let server = SERVER_OPTIONS.get().map_or("", |options| options);
    format!("streamlane{server} {}", words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_commands_are_quoted_and_never_options() {
        for (topic, consumer, expected) in [
            (
                "a.b",
                "it's {T}; rm",
                r"streamlane reset a.b 'it'\''s {T}; rm' --to end",
            ),
            ("t", "--yes", "streamlane reset --to end -- t --yes"),
        ] {
            assert_eq!(
                command_line("reset {T} {C} --to end", topic, consumer),
                expected
            );
        }
    }
}
