//! Kafka-style messaging over Redis Streams, for services that use threads instead of async.
//!
//! streamlane provides partitioned topics with per-key ordering and at-least-once delivery, and
//! work queues with retries and dead letters. It requires Redis 7.0 or later, or Valkey.
//!
//! The [performance](guide::performance) page compares its latency with that of a bare socket.
//!
//! # Example
//!
//! ```
//! use std::time::Duration;
//!
//! use serde::{Deserialize, Serialize};
//! use streamlane::{MessageType, Record, Streams};
//!
//! #[derive(Serialize, Deserialize)]
//! struct OrderPlaced {
//!     item: String,
//! }
//!
//! impl MessageType for OrderPlaced {
//!     const MESSAGE_TYPE: &'static str = "OrderPlaced";
//! }
//!
//! # let server = streamlane::testing::PrivateServer::start()?;
//! # let url = server.url();
//! let streams = Streams::connect(url)?; // For example, "redis://127.0.0.1:6379".
//!
//! // `send` returns when Redis has stored the message. Messages with the same key stay in order.
//! let publisher = streams.publisher("orders")?;
//! let order = OrderPlaced { item: "tea".into() };
//! publisher.send(&Record::typed(&order)?.key("customer-7"))?;
//!
//! let consumer = streams
//!     .consumer("orders")
//!     .name("billing")
//!     .json_handler(|order: OrderPlaced, message| {
//!         println!("{} ordered {}", message.key(), order.item);
//!         Ok(())
//!     })
//!     .start()?;
//!
//! // Process the backlog and stop. A service would call `streams.wait()` instead.
//! consumer.drain(Duration::from_secs(5))?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Where to start
//!
//! The [tutorial](guide::tutorial) builds a complete service, and the [production checklist](guide::services#checklist)
//! prepares it for deployment. The [guide] sorts its pages by task, and lists the
//! [guarantees and their limits](guide::guarantees).
//!
//! [`Streams`] is the entry point. It is configured by [`Settings`], and creates [`Publisher`]s
//! and [`Consumer`]s.
//!
//! Install a logger for the `log` crate. Without one, you will not see the
//! [warnings](guide::log_events) about failed messages and outages.
//!
//! # Cargo features
//!
//! No features are enabled by default.
//!
//! | Feature | Adds |
//! |---|---|
//! | `admin` | `Streams::admin`, which inspects and changes topics, consumers, dead letters and state |
//! | `tls` | [TLS connections](guide::security#tls) (`rediss://`), with rustls |
//! | `prometheus` | Metrics as Prometheus text, or as a collector for your `prometheus-client` registry |
//! | `http` | `Streams::serve_http`, for Prometheus metrics and health probes |
//! | `msgpack` | The MessagePack [codec](guide::publishing#message-types-and-codecs), with LZ4 compression |
//! | `event-sourcing` | [Aggregates, projections and views](crate::guide::state#event-sourcing) |
//! | `tracing` | [Spans](guide::monitoring#tracing) for the `tracing` crate |
//! | `testing` | The `testing` module: [unit tests without Redis](crate::guide::tutorial#test-without-redis), temporary servers and fault injection |
//! | `cli` | The [`streamlane` command-line tool](guide::runbooks#the-tool) |
//!
//! If your application also uses simd-json 0.17 or 0.18, enable the `128bit` feature of that version, or it will not compile.
//! streamlane enables that feature of simd-json 0.19, and the versions share a dependency that it changes.
//!
//! The default features need no async runtime. If your host names are ASCII, `cargo update idna_adapter --precise 1.0.0` removes
//! about 20 Unicode crates from your build, which the `redis` crate needs only for URLs.

// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "admin")]
pub mod admin;
mod background;
mod base;
mod client;
pub mod config;
pub mod consumer;
mod error;
#[cfg(feature = "event-sourcing")]
pub mod event_sourcing;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
mod fuzzing;
#[cfg(any(doc, doctest))]
#[cfg_attr(docsrs, doc(auto_cfg = false))] // The conditions of its pages only select examples.
#[path = "docs/guide.rs"]
pub mod guide;
pub mod handler;
pub mod health;
pub mod idempotency;
pub mod message;
pub mod metrics;
mod net;
pub mod publisher;
pub mod request;
mod server;
pub mod state;
mod streams;
#[cfg(feature = "testing")]
pub mod testing;
mod topic;
pub mod trace;
mod wire;

pub use crate::{
    config::root::Settings,
    consumer::api::Consumer,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    handler::failure::{Failure, HandlerResult, OrAction},
    message::{
        message_type::MessageType,
        view::{Batch, Message},
    },
    publisher::{record::Record, shared::Publisher},
    streams::Streams,
    wire::StreamId,
};

/// Helpers for this crate's own tool, tests and fuzz targets. Not covered by semantic versioning.
///
/// Neither are the methods and fields that are marked `#[doc(hidden)]`.
#[doc(hidden)]
pub mod __private {
    #[cfg(all(fuzzing, feature = "fuzz-targets"))]
    pub use crate::fuzzing::{
        messages::{entry, header_block, json, packed_entry, stream_id},
        replies::{reply_reader, resp_value, server_reply, xread_index},
        stored::{stored_fields, stored_value},
        url::url,
    };
    #[cfg(feature = "admin")]
    pub use crate::{
        admin::{
            diagnosis::{DiagnosisScope, ServerDiagnosis, StoredTopic, TopicDiagnosis, Verdict},
            session::{Session, current_endpoint},
            status::{StatusReader, TopicReader},
            write_rejection::WriteRejection,
        },
        health::lane_report::LaneReport,
    };
    pub use crate::{
        base::{
            command_line::{CommandBuilder, quote_for_redis_cli, quote_for_shell},
            escape::{Escaped, escape_json},
            remedy::set_and_store,
        },
        config::{
            acl::acl_table,
            display::settings_table,
            document::{MAX_SETTINGS_DEPTH, nesting_error},
            file::read_settings_file,
            suggestion::{command_builder, database_of},
            units::{parse_duration, parse_size},
        },
        net::{Info, KnownServerBug, Replicas, ServerVersion},
        server::{Fact, LossRisk, ServerFacts},
        wire::{DocumentedKey, REQUEST_HEADER, keys_of, keys_table},
    };
    #[cfg(feature = "testing")]
    pub use crate::{idempotency::forwarder::forward_at, streams::open_as_remote};
}

/// Compiles the README's code blocks as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
