//! Dispatches published events to projections.

use std::{
    fmt,
    panic::{self, AssertUnwindSafe},
};

use super::{error::StoreError, event::Event, view_store::ViewStore};
use crate::{
    base::log,
    handler::failure::{Action, HandlerResult, OrAction},
    message::Message,
};

type Projection<E> = dyn Fn(&E, &Message<'_>) -> HandlerResult + Send + Sync;

/// Decodes events of type `E` and passes each to a list of projections.
///
/// Call [`handle`](Self::handle) from the handler of an ordered consumer. Events can be redelivered,
/// so projections must be idempotent. To accumulate values in Redis, use a
/// [transactional handler](crate::event_sourcing#projections) instead.
///
/// A new or rebuilt projection needs every event, which the topic of an event store keeps by default. If the consumer starts
/// at the beginning of a trimmed partition, the projector logs the error `projection_incomplete`, and continues.
#[must_use]
pub struct Projector<E> {
    projections: Vec<Box<Projection<E>>>,
}

impl<E: Event> Projector<E> {
    /// Creates a projector without projections.
    pub fn new() -> Self {
        Self {
            projections: Vec::new(),
        }
    }

    /// Adds a projection. The key of the message is the ID of the entity.
    pub fn projection(
        mut self,
        project: impl Fn(&E, &Message<'_>) -> HandlerResult + Send + Sync + 'static,
    ) -> Self {
        self.projections.push(Box::new(project));
        self
    }

    /// Adds a projection that replaces the entity's view whenever `map` returns one.
    ///
    /// A failed request to the store blocks the partition until a retry succeeds.
    pub fn view<V>(
        self,
        store: impl ViewStore<V> + 'static,
        map: impl Fn(&E) -> Option<V> + Send + Sync + 'static,
    ) -> Self {
        self.projection(move |event, message| {
            let Some(view) = map(event) else {
                return Ok(());
            };
            match store.set_fenced(message, message.key().as_str()?, &view) {
                failed @ Err(StoreError::Request(_) | StoreError::Fenced) => failed.or_block(),
                result => Ok(result?),
            }
        })
    }

    /// Runs the projections in the order they were added. Ignores message types that are not in `E`.
    ///
    /// # Errors
    ///
    /// Fails if the body is invalid or a projection fails or panics. Later projections then do not run.
    /// The default action is [`Action::NeverSkip`], because a skipped event would corrupt the views.
    pub fn handle(&self, message: &Message<'_>) -> HandlerResult {
        #[expect(
            clippy::disallowed_methods,
            reason = "the lane catches a panic in the payload's drop"
        )]
        let result = panic::catch_unwind(AssertUnwindSafe(|| self.project(message)));
        let result = result.unwrap_or_else(|payload| {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| payload.downcast_ref().copied());
            Err(format!("a projection panicked: {}", text.unwrap_or("no message")).into())
        });
        result.map_err(|failure| failure.with_default_action(Action::NeverSkip))
    }

    fn project(&self, message: &Message<'_>) -> HandlerResult {
        if let count @ 1.. = message.take_missing_history() {
            log::error!(
                "the views will be wrong, because the first {count} events were trimmed from the topic \
                 (event=projection_incomplete topic={} partition={} consumer={}); build them from the \
                 event store instead",
                message.topic(),
                message.partition(),
                message.consumer(),
            );
        }

        if let Some(event) = E::from_parts(message.message_type().as_bytes(), message.body())? {
            for project in &self.projections {
                project(&event, message)?;
            }
        }
        Ok(())
    }
}

impl<E: Event> Default for Projector<E> {
    fn default() -> Self {
        Self::new()
    }
}

impl<E> fmt::Debug for Projector<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Projector")
            .field("projections", &self.projections.len())
            .finish()
    }
}
