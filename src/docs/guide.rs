//! The user guide.
//!
//! Start with the [tutorial], which builds a complete service, and the [production checklist](checklist). Read the
//! other pages when you need them. Each gives the normal way, and ends with the limits that most users meet. The details
//! of a method or setting are in its reference entry, and [guarantees](guarantees#messages-can-be-lost) lists every way to lose a message.
//!
//! - **Start:** [tutorial], [concepts], [coming from another system](coming_from), [testing],
//!   [guarantees and limits](guarantees).
//! - **Publish:** **[publishing]**, [codecs].
//! - **Consume:** **[consuming]**, [error handling](error_handling), [concurrency and rate limits](concurrency),
//!   [work queues](work_queues), [requests], [polling], [live readers](live_readers).
//! - **State:** **[state]**, [exactly once](exactly_once), [timers], [outbox and idempotency](outbox),
//!   [an outbox in SQL](sql_outbox).
//! - **Deploy:** **[production checklist](checklist)**, [a production set-up](production), [configuration], [deployment],
//!   [retention], [sizing], [security], [failover], [monitoring](operations), [latency-critical processes](low_latency).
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
///
/// A label is the name of a page, followed by any section, as in `[repair it][changes#repair-the-aof]`. Define it both
/// in the page and here. `.ci/check_links.py` checks that both definitions match the label, and that the section exists.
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
[production]: crate::guide::production
[production files]: crate::guide::production_files
[publishing]: crate::guide::publishing
[recipes]: crate::guide::recipes
[requests]: crate::guide::requests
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
[tracing]: crate::guide::tracing
[tutorial]: crate::guide::tutorial
[work queues]: crate::guide::work_queues

[changes#add-a-message-type]: crate::guide::changes#add-a-message-type
[changes#add-partitions]: crate::guide::changes#add-partitions
[changes#back-up-and-restore]: crate::guide::changes#back-up-and-restore
[changes#change-a-state-type]: crate::guide::changes#change-a-state-type
[changes#clone-a-site]: crate::guide::changes#clone-a-site
[changes#fail-over]: crate::guide::changes#fail-over
[changes#move-to-another-server]: crate::guide::changes#move-to-another-server
[changes#rebuild-state]: crate::guide::changes#rebuild-state
[changes#rename-a-consumer]: crate::guide::changes#rename-a-consumer
[changes#repair-the-aof]: crate::guide::changes#repair-the-aof
[changes#store-a-server-setting]: crate::guide::changes#store-a-server-setting
[changes#turn-on-the-aof]: crate::guide::changes#turn-on-the-aof
[changes#with-sentinel]: crate::guide::changes#with-sentinel
[changes#without-sentinel]: crate::guide::changes#without-sentinel
[checklist#redis]: crate::guide::checklist#redis
[cluster#limits]: crate::guide::cluster#limits
[cluster#resharding]: crate::guide::cluster#resharding
[cluster#spreading-a-topic]: crate::guide::cluster#spreading-a-topic
[concurrency#rate-limit]: crate::guide::concurrency#rate-limit
[configuration#connection-strings]: crate::guide::configuration#connection-strings
[consuming#exactly-once-into-sql]: crate::guide::consuming#exactly-once-into-sql
[consuming#limits]: crate::guide::consuming#limits
[deployment#autoscaling]: crate::guide::deployment#autoscaling
[deployment#graceful-shutdown]: crate::guide::deployment#graceful-shutdown
[deployment#health-probes]: crate::guide::deployment#health-probes
[deployment#instances]: crate::guide::deployment#instances
[deployment#known-server-bugs]: crate::guide::deployment#known-server-bugs
[deployment#limits]: crate::guide::deployment#limits
[deployment#managed-servers]: crate::guide::deployment#managed-servers
[deployment#refused-servers]: crate::guide::deployment#refused-servers
[deployment#silent-instances-and-outages]: crate::guide::deployment#silent-instances-and-outages
[error handling#dead-letters]: crate::guide::error_handling#dead-letters
[error handling#error-policies]: crate::guide::error_handling#error-policies
[error handling#outages]: crate::guide::error_handling#outages
[exactly once#limits]: crate::guide::exactly_once#limits
[exactly once#on-a-cluster]: crate::guide::exactly_once#on-a-cluster
[exactly once#rejected-commands]: crate::guide::exactly_once#rejected-commands
[failover#how-many-replicas-to-wait-for]: crate::guide::failover#how-many-replicas-to-wait-for
[failover#sentinel]: crate::guide::failover#sentinel
[failover#two-primaries]: crate::guide::failover#two-primaries
[forwarding#limits]: crate::guide::forwarding#limits
[guarantees#durability]: crate::guide::guarantees#durability
[guarantees#fault-testing]: crate::guide::guarantees#fault-testing
[guarantees#messages-can-be-lost]: crate::guide::guarantees#messages-can-be-lost
[guarantees#messages-can-repeat]: crate::guide::guarantees#messages-can-repeat
[guarantees#positions-without-a-count]: crate::guide::guarantees#positions-without-a-count
[guarantees#rare-cases]: crate::guide::guarantees#rare-cases
[interoperability#importing-settings]: crate::guide::interoperability#importing-settings
[interoperability#sharing-a-topic]: crate::guide::interoperability#sharing-a-topic
[live readers#other-clients]: crate::guide::live_readers#other-clients
[live readers#the-latest-message-per-key]: crate::guide::live_readers#the-latest-message-per-key
[low latency#rules]: crate::guide::low_latency#rules
[low latency#the-server]: crate::guide::low_latency#the-server
[operations#alerts]: crate::guide::operations#alerts
[operations#dashboard]: crate::guide::operations#dashboard
[operations#logs]: crate::guide::operations#logs
[other languages#java-clients]: crate::guide::other_languages#java-clients
[other languages#requests]: crate::guide::other_languages#requests
[performance#bulk-writes]: crate::guide::performance#bulk-writes
[performance#durable-publishing]: crate::guide::performance#durable-publishing
[performance#other-results]: crate::guide::performance#other-results
[performance#persistence]: crate::guide::performance#persistence
[performance#running-the-benchmarks]: crate::guide::performance#running-the-benchmarks
[performance#the-latest-message-per-key]: crate::guide::performance#the-latest-message-per-key
[performance#tuning]: crate::guide::performance#tuning
[production#delay-every-start]: crate::guide::production#delay-every-start
[production#start-and-check]: crate::guide::production#start-and-check
[publishing#buffered-publishing]: crate::guide::publishing#buffered-publishing
[publishing#durable-publishing]: crate::guide::publishing#durable-publishing
[publishing#reliable-publishing]: crate::guide::publishing#reliable-publishing
[publishing#sharing-a-handle]: crate::guide::publishing#sharing-a-handle
[publishing#timeouts]: crate::guide::publishing#timeouts
[recipes#totals-per-time-window]: crate::guide::recipes#totals-per-time-window
[retention#changing-the-limits]: crate::guide::retention#changing-the-limits
[retention#server-memory]: crate::guide::retention#server-memory
[retention#the-backlog]: crate::guide::retention#the-backlog
[retention#what-is-deleted]: crate::guide::retention#what-is-deleted
[runbooks#find-the-cause]: crate::guide::runbooks#find-the-cause
[runbooks#replay-dead-letters]: crate::guide::runbooks#replay-dead-letters
[runbooks#replay-from-a-date]: crate::guide::runbooks#replay-from-a-date
[runbooks#unblock-a-partition]: crate::guide::runbooks#unblock-a-partition
[security#acl]: crate::guide::security#acl
[security#credentials]: crate::guide::security#credentials
[security#http-endpoints]: crate::guide::security#http-endpoints
[security#the-default-user]: crate::guide::security#the-default-user
[security#tls]: crate::guide::security#tls
[security#what-the-roles-protect]: crate::guide::security#what-the-roles-protect
[sizing#many-instances]: crate::guide::sizing#many-instances
[sizing#server-memory]: crate::guide::sizing#server-memory
[sizing#threads-and-connections]: crate::guide::sizing#threads-and-connections
[state#expiry]: crate::guide::state#expiry
[state#repair-a-value]: crate::guide::state#repair-a-value
[state#transactional-handlers]: crate::guide::state#transactional-handlers
[testing#requests]: crate::guide::testing#requests
[work queues#retries]: crate::guide::work_queues#retries
[work queues#worker-pool]: crate::guide::work_queues#worker-pool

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
    production: "production.md",
    concepts: "concepts.md",
    coming_from: "coming-from.md",
    error_handling: "error-handling.md",
    testing: "testing.md",
    publishing: "publishing.md",
    consuming: "consuming.md",
    work_queues: "work-queues.md",
    requests: "requests.md",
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

/// Declares a page that shows the files of the production set-up, because rustdoc cannot link to them.
macro_rules! production_files {
    ($($file:literal),*) => {
        /// The files of the [production set-up](production), from `src/examples/production`.
        $(#[doc = concat!("\n# ", $file, "\n```text\n", include_str!(concat!("../examples/production/", $file)), "```")])*
        pub mod production_files {}
    };
}

production_files!(
    "redis.conf",
    "users.acl",
    "sentinel.conf",
    "sentinel-users.acl",
    "systemd/redis-server.conf",
    "systemd/redis-sentinel.conf",
    "service.toml",
    "tool.toml",
    "prometheus.yml",
    "alerts.yml",
    "copy.sh",
    "certificates.sh",
    "backup.sh"
);
