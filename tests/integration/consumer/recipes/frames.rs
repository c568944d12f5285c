use streamlane::{HandlerResult, Message, consumer::PollingConsumer};

/// Call this once per frame, with the topic's partition count.
pub fn poll_frame(
    consumer: &mut PollingConsumer,
    partitions: u32,
    mut apply: impl FnMut(&Message<'_>) -> HandlerResult,
) -> streamlane::Result<()> {
    for _ in 0..partitions {
        match consumer.try_poll()? {
            Some(batch) => batch.each(&mut apply),
            None => break,
        }
    }
    Ok(())
}
