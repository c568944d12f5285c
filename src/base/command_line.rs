//! Builds the `streamlane` commands that errors, logs and the tool itself suggest, and quotes their arguments.

use std::sync::Arc;

/// Builds commands that select one server and key prefix. Holds those options, each after a space.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CommandBuilder(Arc<str>);

impl CommandBuilder {
    /// Takes the names of the global options, and the values of those that are set. They must not contain secrets.
    pub(crate) fn new(options: &[(&str, Option<String>)]) -> Self {
        let mut text = String::new();
        for (name, value) in options {
            text.extend(
                value
                    .as_ref()
                    .map(|v| format!(" --{name}={}", quote_for_shell(v))),
            );
        }
        Self(text.into())
    }

    /// Builds a shell command from a subcommand with the placeholders `{T}` and `{C}`. Options must come last.
    pub fn build(&self, template: &str, topic: &str, consumer: &str) -> String {
        let word = |word| match word {
            "{T}" => quote_for_shell(topic),
            "{C}" => quote_for_shell(consumer),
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
        format!("streamlane{} {}", self.0, words.join(" "))
    }
}

/// Quotes a word for a POSIX shell.
pub fn quote_for_shell(word: &str) -> String {
    if !word.is_empty()
        && word
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.:/+".contains(c))
    {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Quotes an argument for the prompt of `redis-cli`.
pub fn quote_for_redis_cli(arg: &[u8]) -> String {
    let escaped = arg.escape_ascii().to_string();
    if escaped.is_empty() || escaped.contains([' ', '\\']) {
        return format!("\"{escaped}\"");
    }
    escaped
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
                CommandBuilder::default().build("reset {T} {C} --to end", topic, consumer),
                expected
            );
        }
    }
}
