//! Inspects delayed messages.

use streamlane::{Streams, publisher::DeliveryTime};

use super::HOUR;

pub const IN_AN_HOUR: DeliveryTime = DeliveryTime::After(HOUR);

/// Returns the delayed messages of a topic in order of delivery, each as `<body>` or `<name>=<body>`.
pub fn timers(streams: &Streams, topic: &str) -> Vec<String> {
    let page = streams.admin().delayed(topic).page(None, 1000).unwrap();
    let describe = |entry: &streamlane::admin::scheduled::ScheduledEntry| {
        let body = String::from_utf8_lossy(entry.message.body());
        match &entry.name {
            Some(name) => format!("{name}={body}"),
            None => body.into_owned(),
        }
    };
    page.items.iter().map(describe).collect()
}
