use std::time::Duration;

use streamlane::{HandlerResult, Message, consumer::PollingConsumer};

/// Processes messages until none has arrived for `idle`, which must exceed `takeover_timeout` and the longest retry delay.
pub fn run_job(
    mut consumer: PollingConsumer,
    idle: Duration,
    mut apply: impl FnMut(&Message<'_>) -> HandlerResult,
) -> streamlane::Result<()> {
    while let Some(batch) = consumer.poll(idle)? {
        batch.each(&mut apply);
    }
    consumer.stop().into_result()
}
