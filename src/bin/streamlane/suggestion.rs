//! Builds the commands that the tool suggests. Each selects the same server and keys as this process.

use std::{path::Path, sync::OnceLock};

use streamlane::{
    __private::{CommandBuilder, command_builder, database_of},
    Settings,
};

/// Stands for a secret in a suggested command.
pub(crate) const MASK: &str = "***";

/// A process uses only one server, and any error or page can suggest a command.
static BUILDER: OnceLock<CommandBuilder> = OnceLock::new();
static DATABASE: OnceLock<u32> = OnceLock::new();
static NEEDS_PASSWORD: OnceLock<bool> = OnceLock::new();

/// Sets the global options of all later suggestions. `has_url_of_file` is `true` if `file` has the URL and its password.
pub(crate) fn set_server(settings: &Settings, file: Option<&Path>, has_url_of_file: bool) {
    let is_masked = settings
        .url
        .as_ref()
        .is_some_and(|url| url.to_string().contains(MASK));
    NEEDS_PASSWORD.get_or_init(|| is_masked && !has_url_of_file);
    BUILDER.get_or_init(|| command_builder(settings, file));
    DATABASE.get_or_init(|| database_of(settings));
}

/// See [`CommandBuilder::build`].
pub(crate) fn command_line(template: &str, topic: &str, consumer: &str) -> String {
    let builder = BUILDER.get().cloned().unwrap_or_default();
    builder.build(template, topic, consumer)
}

/// Returns the variable from which a suggested command takes its masked password, and what to set it to.
pub(crate) fn password_variable() -> Option<(&'static str, &'static str)> {
    // Two passwords can differ, and the variable holds only one.
    let options = command_line("", "", "").to_lowercase();
    let variable = if options.contains("sentinelpassword=") {
        ("STREAMLANE_URL", "the full URL")
    } else {
        ("STREAMLANE_PASSWORD", "the password")
    };
    NEEDS_PASSWORD.get()?.then_some(variable)
}

/// Describes where to enter a suggested Redis command that has keys.
pub(crate) fn redis_prompt() -> String {
    let database = DATABASE.get().unwrap_or(&0);
    format!("`redis-cli -n {database}` on the primary")
}
