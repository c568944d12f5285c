//! The rows of the tables. `tests/structure` includes this file too, so it has no dependencies.

/// Declares each path with the public functions that write through it. The tables call the first.
macro_rules! write_paths {
    ($($(#[$doc:meta])* $path:ident: [$($function:literal),*],)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum WritePath {
            $($(#[$doc])* $path,)*
        }

        impl WritePath {
            pub const ALL: &[Self] = &[$(Self::$path),*];

            #[allow(dead_code, reason = "for `tests/structure`")]
            pub fn functions(self) -> &'static [&'static str] {
                match self {
                    $(Self::$path => &[$($function),*],)*
                }
            }
        }
    };
}

write_paths! {
    Shared: ["Publisher::send", "Publisher::publish", "Publish::send"],
    Dedicated: ["Publisher::dedicated"],
    /// An inline message that is too large for the shared connection.
    Large: ["Publisher::send"],
    ClaimChecked: ["Publisher::send"],
    Deduplicated: ["Record::dedupe"],
    Batch: ["Publisher::send_batch", "Publisher::send_batch_into", "Publish::send_batch"],
    Buffered: [
        "BufferedPublisher::enqueue_tracked", "BufferedPublisher::enqueue", "BufferedPublisher::try_enqueue",
        "BufferedPublisher::enqueue_timeout", "Enqueue::enqueue_tracked", "Enqueue::enqueue", "Enqueue::try_enqueue"
    ],
    Outbox: ["Transaction::send"],
    /// An outbox transaction with a read, and so with a condition.
    Update: ["Update::send"],
    EventStore: ["EventStore::append_always", "EventStore::append", "Repository::save", "Repository::save_always"],
    Forwarder: ["Outputs::push", "forward_at"],
    HandlerOutput: ["HandlerTransaction::send"],
    Timer: ["Publisher::schedule", "Publish::schedule"],
    NamedTimer: ["Publisher::schedule_named", "Publish::schedule_named"],
    OutboxTimer: ["Transaction::schedule", "Update::schedule"],
    OutboxNamedTimer: ["Transaction::schedule_named", "Update::schedule_named"],
    HandlerTimer: ["HandlerTransaction::schedule"],
    HandlerNamedTimer: ["HandlerTransaction::schedule_named"],
    /// A timer that is due at once, until the scheduler has published it.
    DueTimer: ["Publisher::schedule"],
    Request: ["Requester::request", "Request::request"],
    TransactionalRequest: ["Streams::transactional_requester"],
    Reply: ["ConsumerBuilder::reply_handler_factory", "ConsumerBuilder::reply_handler"],
    TransactionalReply: ["ConsumerBuilder::transactional_reply_handler"],
    ReplayToTopic: ["DeadLetters::to_all_consumers"],
    ReplayToConsumer: ["DeadLetters::replay", "DeadLetters::replay_all"],
}
