//! Builds the commands that the tool suggests. Each selects the same server and keys as this process.

use std::{path::Path, sync::OnceLock};

use streamlane::{
    __private::{CommandBuilder, command_builder, database_of},
    Settings,
};

/// A process uses only one server, and any error or page can suggest a command.
static BUILDER: OnceLock<CommandBuilder> = OnceLock::new();
static DATABASE: OnceLock<u32> = OnceLock::new();

/// Sets the global options of all later suggestions.
pub(crate) fn set_server(settings: &Settings, file: Option<&Path>) {
    BUILDER.get_or_init(|| command_builder(settings, file));
    DATABASE.get_or_init(|| database_of(settings));
}

/// See [`CommandBuilder::build`].
pub(crate) fn command_line(template: &str, topic: &str, consumer: &str) -> String {
    let builder = BUILDER.get().cloned().unwrap_or_default();
    builder.build(template, topic, consumer)
}

/// Describes where to enter a suggested Redis command that has keys.
pub(crate) fn redis_prompt() -> String {
    let database = DATABASE.get().unwrap_or(&0);
    format!("`redis-cli -n {database}` on the primary")
}
