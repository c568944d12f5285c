//! The user guide.
//!
//! Start with the [tutorial], which builds a complete service, and the [production checklist](checklist). Read the
//! other pages when you need them. Each gives the normal way, and ends with the limits that most users meet. The details
//! of a method or setting are in its reference entry, and [guarantees] lists every way to lose a message.
//!
//! - **Start:** [tutorial], [concepts], [coming from another system](coming_from), [testing],
//!   [guarantees and limits](guarantees).
//! - **Publish:** **[publishing]**, [codecs].
//! - **Consume:** **[consuming]**, [error handling](error_handling), [concurrency and rate limits](concurrency),
//!   [work queues](work_queues), [polling], [live readers](live_readers).
//! - **State:** **[state]**, [exactly once](exactly_once), [timers], [outbox and idempotency](outbox),
//!   [an outbox in SQL](sql_outbox).
//! - **Deploy:** **[production checklist](checklist)**, [configuration], [deployment], [retention], [sizing], [security],
//!   [failover], [monitoring](operations), [latency-critical processes](low_latency).
//! - **Runbooks:** **[incidents](runbooks)**, [changing a running service](changes).
//! - **Special topics:** [recipes], [Redis Cluster](cluster), [packed topics](packed_topics), [forwarding],
//!   [event sourcing](event_sourcing), [tracing], [other languages](other_languages),
//!   [existing streams](existing_streams), [RedisEvents](interoperability).
//! - **Reference:** [settings](crate::Settings), [command-line tool](tool), [log events](log_events), [metrics],
//!   [health rules](health), [Redis keys](keys), [stability], [performance], [architecture].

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
[coming from]: crate::guide::coming_from
[concepts]: crate::guide::concepts
[concurrency]: crate::guide::concurrency
[configuration]: crate::guide::configuration
[consuming]: crate::guide::consuming
[deployment]: crate::guide::deployment
[error handling]: crate::guide::error_handling
[event sourcing]: crate::guide::event_sourcing
[exactly once]: crate::guide::exactly_once
[existing streams]: crate::guide::existing_streams
[failover]: crate::guide::failover
[forwarding]: crate::guide::forwarding
[guarantees]: crate::guide::guarantees
[health]: crate::guide::health
[interoperability]: crate::guide::interoperability
[keys]: crate::guide::keys
[live readers]: crate::guide::live_readers
[log events]: crate::guide::log_events
[low latency]: crate::guide::low_latency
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
[runbooks]: crate::guide::runbooks
[security]: crate::guide::security
[settings reference]: crate::Settings
[sizing]: crate::guide::sizing
[sql outbox]: crate::guide::sql_outbox
[state]: crate::guide::state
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
    coming_from: "coming-from.md",
    error_handling: "error-handling.md",
    testing: "testing.md",
    publishing: "publishing.md",
    consuming: "consuming.md",
    work_queues: "work-queues.md",
    concurrency: "concurrency.md",
    polling: "polling.md",
    live_readers: "live-readers.md",
    state: "state.md",
    packed_topics: "packed-topics.md",
    exactly_once: "exactly-once.md",
    outbox: "outbox.md",
    // Its code needs SQLite, and runs in `tests/downstream`.
    #[cfg(not(doctest))]
    sql_outbox: "sql-outbox.md",
    forwarding: "forwarding.md",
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
    // Its example uses the affinity calls of Linux.
    #[cfg(any(not(doctest), target_os = "linux"))]
    low_latency: "low-latency.md",
    cluster: "cluster.md",
    failover: "failover.md",
    security: "security.md",
    operations: "operations.md",
    runbooks: "runbooks.md",
    changes: "changes.md",
    // Rustdoc copies no images, so the page contains them.
    #[doc = concat!("[latency chart]: data:image/svg+xml;base64,", include_str!("latency.svg.base64"))]
    #[doc = concat!("[pauses chart]: data:image/svg+xml;base64,", include_str!("pauses.svg.base64"))]
    #[doc = concat!("[throughput chart]: data:image/svg+xml;base64,", include_str!("throughput.svg.base64"))]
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
