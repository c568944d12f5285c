//! The trait that connects a Rust type to its message type.

/// Defines the message type under which a Rust type is published.
///
/// [`Record::typed`](crate::Record::typed) publishes such a value, and [`Message::typed`](crate::Message::typed)
/// and [`json_handler`](crate::consumer::ConsumerBuilder::json_handler) decode it.
/// An enum of several message types does not need this trait; see [`Record::variant`](crate::Record::variant).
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
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no message type",
    note = "implement `MessageType` for it, or use `Record::json`, `Message::json` or `handler::any_type`, which do not need it; \
     for an enum of message types, use `Record::variant`, `variant_handler` or `Message::variant`"
)]
pub trait MessageType {
    /// The name returned by [`Message::message_type`](crate::Message::message_type) and matched by
    /// [`filter`](crate::consumer::ConsumerBuilder::filter).
    const MESSAGE_TYPE: &'static str;
}

impl<T: MessageType + ?Sized> MessageType for &T {
    const MESSAGE_TYPE: &'static str = T::MESSAGE_TYPE;
}
