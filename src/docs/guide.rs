//! The user guide.
//!
//! Start with the [tutorial], which builds a complete service, and the [production checklist](checklist). Read the
//! other pages when you need them. Each gives the main path first, and ends with its limits.
//!
//! - **Basics:** [concepts], [error handling](error_handling), [testing], [guarantees and limits](guarantees).
//! - **Publishing:** [publishers](publishing), [exactly once](exactly_once), [outbox and idempotency](outbox),
//!   [timers], [packed topics](packed_topics), [codecs], [event sourcing](event_sourcing).
//! - **Consuming:** [work queues](work_queues), [concurrency and rate limits](concurrency), [polling],
//!   [live readers](live_readers), [recipes].
//! - **Production:** [configuration], [retention], [deployment], [sizing], [security], [failover],
//!   [Redis Cluster](cluster), [operations], [changing a running service](changes), [tracing], [performance].
//! - **Other clients:** [other languages](other_languages), [existing streams](existing_streams),
//!   [RedisEvents](interoperability).
//! - **Reference:** [settings](crate::Settings), [log events](log_events), [metrics],
//!   [health rules](health), [Redis keys](keys), [command-line tool](tool), [stability], [architecture].

/// Declares a module for each Markdown page in `src/docs`.
///
/// The pages define their links as file paths, which work in the repository. Markdown uses the
/// first definition of a label, so the definitions below replace those paths in rustdoc.
macro_rules! pages {
    ($($(#[$title:meta])* $name:ident: $file:literal,)*) => {$(
        $(#[$title])*
        #[doc = "
[architecture]: crate::guide::architecture
[changes]: crate::guide::changes
[checklist]: crate::guide::checklist
[cluster]: crate::guide::cluster
[codecs]: crate::guide::codecs
[concepts]: crate::guide::concepts
[concurrency]: crate::guide::concurrency
[configuration]: crate::guide::configuration
[deployment]: crate::guide::deployment
[error handling]: crate::guide::error_handling
[event sourcing]: crate::guide::event_sourcing
[exactly once]: crate::guide::exactly_once
[existing streams]: crate::guide::existing_streams
[failover]: crate::guide::failover
[guarantees]: crate::guide::guarantees
[health]: crate::guide::health
[interoperability]: crate::guide::interoperability
[keys]: crate::guide::keys
[live readers]: crate::guide::live_readers
[log events]: crate::guide::log_events
[metrics]: crate::guide::metrics
[operations]: crate::guide::operations
[other languages]: crate::guide::other_languages
[packed topics]: crate::guide::packed_topics
[outbox]: crate::guide::outbox
[performance]: crate::guide::performance
[polling]: crate::guide::polling
[publishing]: crate::guide::publishing
[recipes]: crate::guide::recipes
[retention]: crate::guide::retention
[security]: crate::guide::security
[settings reference]: crate::Settings
[sizing]: crate::guide::sizing
[stability]: crate::guide::stability
[testing]: crate::guide::testing
[timers]: crate::guide::timers
[tool]: crate::guide::tool
[tutorial]: crate::guide::tutorial
[work queues]: crate::guide::work_queues

"]
        #[doc = include_str!($file)]
        pub mod $name {}
    )*};
}

pages! {
    // Its blocks are parts of one program, which runs as an example.
    #[cfg(not(doctest))]
    tutorial: "tutorial.md",
    checklist: "checklist.md",
    concepts: "concepts.md",
    error_handling: "error-handling.md",
    testing: "testing.md",
    publishing: "publishing.md",
    work_queues: "work-queues.md",
    concurrency: "concurrency.md",
    polling: "polling.md",
    live_readers: "live-readers.md",
    packed_topics: "packed-topics.md",
    exactly_once: "exactly-once.md",
    outbox: "outbox.md",
    timers: "timers.md",
    recipes: "recipes.md",
    #[cfg(any(not(doctest), feature = "msgpack"))]
    codecs: "codecs.md",
    #[cfg(any(not(doctest), feature = "event-sourcing"))]
    event_sourcing: "event-sourcing.md",
    #[cfg(any(not(doctest), feature = "tracing"))]
    tracing: "tracing.md",
    existing_streams: "existing-streams.md",
    configuration: "configuration.md",
    retention: "retention.md",
    deployment: "deployment.md",
    cluster: "cluster.md",
    failover: "failover.md",
    security: "security.md",
    operations: "operations.md",
    changes: "changes.md",
    performance: "performance.md",
    sizing: "sizing.md",
    other_languages: "other-languages.md",
    interoperability: "interoperability.md",
    guarantees: "guarantees.md",
    stability: "stability.md",
    architecture: "architecture.md",
    log_events: "log-events.md",
    metrics: "metrics.md",
    #[doc = "# Health"]
    health: "health.md",
    keys: "keys.md",
    tool: "tool.md",
}
