//! The inbox's link to Redis: replaces the [`ReplyStreamReader`] after each failure, with a backoff.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    inbox::{InboxLink, MAX_BACKOFF, MIN_BACKOFF},
    reader::{Events, Need, ReplyStreamReader},
};
use crate::{
    base::{Deadline, LogThrottle, clock, exponential, log},
    error::{Error, ErrorKind, Result},
    net::{Dialer, Interrupt},
    publisher::PublishContext,
    wire::ReplyStreamName,
};

/// A failure after this long without one is retried at once.
const FAILURE_WINDOW: Duration = Duration::from_secs(2);

pub(super) struct RedisLink {
    /// Its target is the server of the reply stream.
    context: Arc<PublishContext>,
    /// Those of the renewal. The first is the stream.
    keys: Arc<[Vec<u8>]>,
    reader: Option<ReplyStreamReader>,
    dialer: Dialer,
    /// The number of failures in a row, and the time of the last.
    failures: Option<(u32, Instant)>,
    log_throttle: LogThrottle,
}

impl RedisLink {
    /// Does not connect.
    pub(super) fn new(
        context: &Arc<PublishContext>,
        name: ReplyStreamName,
        is_fenced: bool,
    ) -> Self {
        let names = context.topic.keys.replies(&context.topic.name);
        let mut keys = vec![names.stream(name)];
        if is_fenced {
            keys.extend([names.epoch(name), names.served().into_bytes()]);
        }

        Self {
            context: Arc::clone(context),
            keys: keys.into(),
            reader: None,
            dialer: Dialer::default(),
            failures: None,
            log_throttle: LogThrottle::default(),
        }
    }

    /// Sleeps before a new connection. Returns `false` if the deadline comes first.
    fn back_off(&self, deadline: Deadline) -> bool {
        let Some((failures @ 2.., at)) = self.failures else {
            return true;
        };

        let delay = clock::until(at + exponential(failures - 1, MIN_BACKOFF, MAX_BACKOFF, 0));
        let remaining = deadline.remaining();
        Interrupt::default().pause(delay.min(remaining));
        delay < remaining
    }
}

impl InboxLink for RedisLink {
    fn exchange(&mut self, need: Need, deadline: Deadline) -> Result<()> {
        if need != Need::Confirmation {
            self.reader.take_if(|reader| reader.is_expiring());
        }

        if let Some(reader) = &mut self.reader {
            return reader.exchange(need, deadline);
        }
        if !self.back_off(deadline) {
            return Ok(());
        }

        let context = &self.context;
        let connection = context.dial(&mut self.dialer, &context.target, None, None, deadline)?;
        let reader =
            ReplyStreamReader::new(connection, &self.keys, context.topic.settings.durability());
        self.reader.insert(reader).exchange(need, deadline)
    }

    fn dispatch(&mut self, events: &mut impl Events) -> Result<()> {
        self.reader
            .as_mut()
            .map_or(Ok(()), |reader| reader.dispatch(events))
    }

    fn needs_wait(&self) -> bool {
        self.reader
            .as_ref()
            .is_some_and(ReplyStreamReader::needs_wait)
    }

    /// Also passes a redirect on to routing.
    #[cold]
    fn explain(&self, e: Error) -> (Error, bool) {
        let target = &self.context.target;
        let e = target.add_context(e.with_operation("read replies").with_key(&self.keys[0]));
        let is_connecting = e.kind() == ErrorKind::Connect && target.outage().is_none();
        (e, is_connecting)
    }

    fn finish_step(&mut self, result: &Result<()>) {
        if let Some(reader) = &self.reader {
            reader.log_refusal();
        }

        let Err(e) = result else {
            return;
        };
        // Connecting limits its own rate.
        if self.reader.take().is_some() || e.kind() != ErrorKind::Connect {
            let recent = self
                .failures
                .filter(|(_, at)| at.elapsed() < FAILURE_WINDOW);
            self.failures = Some((recent.map_or(1, |(n, _)| n.saturating_add(1)), clock::now()));
        }
        if !e.is_outage() && !e.is_outage_or_shutdown() {
            log::warn_throttled!(
                self.log_throttle,
                "cannot read replies, retrying: {e} (event=reply_read_failed){suppressed}"
            );
        }
    }

    fn close(&mut self) {
        if let Some(reader) = &mut self.reader {
            reader.close();
        }
    }
}
