//! The user guide.
//!
//! Start with the [tutorial], which builds a complete service. The other pages are about tasks. The contract of a method or
//! setting is in its reference entry.
//!
//! | To | Read |
//! |---|---|
//! | Start | [Tutorial](tutorial), [recipes and examples](recipes), [guarantees] |
//! | Write a service | [Publishing](publishing), [consuming], [work queues and requests](work_queues), [state] |
//! | Deploy | [Running a service](services), [retention and memory](retention), [Redis in production](production), [security], [performance] |
//! | Operate | [Monitoring](monitoring), [runbooks], [changing a running service](changes) |
//! | Use other clients, or migrate | [Formats and migration](formats) |
//! | Look up | [Settings](crate::Settings), [health causes](crate::health#causes), [metrics](crate::metrics#reference), [log events](log_events) |

/// Declares a module for each Markdown page.
///
/// The pages define their links as file paths, which work in the repository. Markdown uses the first definition of a label,
/// so those in `links.txt` replace the paths in rustdoc. The Markdown files that document an item work in the same way.
///
/// A label is the name of a page, followed by any section, as in `[repair it][changes#repair-the-aof]`. Define it both
/// in the page and in `links.txt`. `.ci/check_links.py` checks that both definitions match the label, and that the section exists.
macro_rules! pages {
    ($($(#[$title:meta])* $name:ident: $file:literal,)*) => {$(
        $(#[$title])*
        #[doc = include_str!("links.txt")]
        #[doc = include_str!($file)]
        pub mod $name {}
    )*};
}

pages! {
    // Its blocks are parts of one program, which runs as an example.
    #[cfg(not(doctest))]
    tutorial: "tutorial.md",
    recipes: "recipes.md",
    guarantees: "guarantees.md",
    publishing: "publishing.md",
    consuming: "consuming.md",
    work_queues: "work-queues.md",
    state: "state.md",
    services: "services.md",
    retention: "retention.md",
    production: "production.md",
    security: "security.md",
    // Its example uses the affinity calls of Linux.
    #[cfg(any(not(doctest), target_os = "linux"))]
    // Rustdoc copies no images, so the page contains them.
    #[doc = concat!("[latency chart]: data:image/svg+xml;base64,", include_str!("latency.svg.base64"))]
    #[doc = concat!("[pauses chart]: data:image/svg+xml;base64,", include_str!("pauses.svg.base64"))]
    #[doc = concat!("[throughput chart]: data:image/svg+xml;base64,", include_str!("throughput.svg.base64"))]
    performance: "performance.md",
    monitoring: "monitoring.md",
    runbooks: "runbooks.md",
    changes: "changes.md",
    formats: "formats.md",
    log_events: "../base/log_events.md",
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
