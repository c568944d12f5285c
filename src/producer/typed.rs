//! Publishes values as JSON, using a thread-local buffer.

use std::cell::Cell;

use serde::Serialize;

use super::record::Record;
use crate::{
    error::Result,
    message::encode::{JsonEncoder, append_body},
};

/// Defines the message type under which a Rust type is published.
///
/// ```
/// use serde::Serialize;
/// use streamlane::MessageType;
///
/// #[derive(Serialize)]
/// struct OrderPlaced<'a> {
///     id: u64,
///     customer: &'a str,
/// }
///
/// impl MessageType for OrderPlaced<'_> {
///     const MESSAGE_TYPE: &'static str = "OrderPlaced";
/// }
/// ```
///
/// Use [`Record::json`] to choose the message type at run time, or for types without this trait.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no message type",
    note = "implement `MessageType` for it, or name the type with `Record::json`"
)]
pub trait MessageType {
    /// The name returned by [`Message::message_type`](crate::Message::message_type) and matched by
    /// [`filter`](crate::consumer::ConsumerBuilder::filter).
    const MESSAGE_TYPE: &'static str;
}

impl<T: MessageType + ?Sized> MessageType for &T {
    const MESSAGE_TYPE: &'static str = T::MESSAGE_TYPE;
}

/// A larger buffer is freed after use.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;

thread_local! {
    static BODY: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Calls `send` with a record of the value as JSON, or with the encoding error.
pub(super) fn with_json_record<V: MessageType + Serialize + ?Sized, R>(
    key: &[u8],
    value: &V,
    send: impl FnOnce(Result<&Record<'_>>) -> R,
) -> R {
    // Take the buffer, because `Serialize` may publish or panic. It may be unavailable during thread exit.
    let mut body = BODY.try_with(Cell::take).unwrap_or_default();
    body.clear();
    let result = match append_body(&JsonEncoder, value, &mut body) {
        Ok(()) => send(Ok(&Record::new(V::MESSAGE_TYPE, &body).key(key))),
        Err(e) => send(Err(e)),
    };
    if body.capacity() <= MAX_RETAINED_BYTES {
        let _ = BODY.try_with(|cell| cell.set(body));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Note(String);

    impl MessageType for Note {
        const MESSAGE_TYPE: &'static str = "Note";
    }

    #[test]
    fn buffer_is_kept_unless_it_is_large() {
        for (len, is_kept) in [(1000, true), (MAX_RETAINED_BYTES, false)] {
            let note = Note("x".repeat(len));
            let encoded = with_json_record(b"", &note, |m| m.unwrap().body().len());
            assert_eq!((encoded, BODY.take().capacity() > 0), (len + 2, is_kept));
        }
    }
}
