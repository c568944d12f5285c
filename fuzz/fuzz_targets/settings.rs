//! Loading and validating arbitrary settings must not panic, and the summary must be a single line.
//! An address must not show its password.
#![no_main]

use libfuzzer_sys::fuzz_target;
use streamlane::Settings;

fuzz_target!(|text: &str| {
    streamlane::__private::url(text);

    let variables = text.lines().filter_map(|line| line.split_once('='));
    let variables = variables.map(|(name, value)| (format!("Streams__{name}"), value.to_owned()));
    for loaded in [
        serde_json::from_str::<Settings>(text).ok(),
        Settings::import_redis_events_with(text, []).ok(),
        Settings::import_redis_events_with("{}", variables).ok(),
    ] {
        let Some(settings) = loaded else { continue };
        let _ = settings.check();
        assert!(!settings.summary().contains('\n'));
    }
});
