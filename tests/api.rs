//! Implicit API guarantees: auto traits, dyn compatibility, type sizes and `#[non_exhaustive]`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, missing_docs)]

use std::{
    collections::BTreeSet,
    error::Error as StdError,
    fmt::{Debug, Display},
    fs,
    hash::Hash,
    mem::size_of,
    path::Path,
};

use streamlane::{
    admin::{
        Admin,
        reset::{PartitionPreview, Reset, ResetPreview, ResetTo},
    },
    config::{ConnectionString, ConsumerSettings, ProducerSettings, Secret, TopicSettings},
    consumer::{
        ConsumerBuilder, Gap, GapCause, HasHandler, LaneState, NoHandler, Position, ShutdownReport,
    },
    error::ServerErrorKind,
    handler::{Action, BatchHandler, MessageHandler, Schema, typed, typed_batch},
    health::{Health, PartitionStatus},
    idempotency::{Claim, ForwardResult, Forwarder, Idempotency, SourcePosition},
    message::{
        DecodeError, Fields, HeaderIter, Headers, Json, OwnedBatch, OwnedMessage, Scratch, Text,
    },
    outbox::{
        AppendResult, Command, CommitResult, Condition, Outbox, PartialFailure, Reply, StateEvent,
        StateStore, Transaction,
    },
    producer::{
        BufferedPublisher, CloseReport, DedicatedPublisher, DedupeBuilder, DelayBuilder,
        FlushReport, PublishAck, PublishBuilder, Receipt, Record, ScheduledMessage, Undelivered,
        WithType,
    },
    *,
};

fn send_and_sync<T: Send + Sync>() {}
fn send<T: Send>() {}
fn sendable(_: impl Send) {}
fn is_error<T: StdError + Send + Sync + 'static>() {}
fn is_display<T: Display + Debug>() {}
fn owned<T: Send + Sync + Clone + Debug + 'static>() {}
fn small<T: Copy + Eq + Hash + Debug + Send + Sync + 'static>() {}

/// Checked at compile time.
#[test]
fn public_types_implement_expected_traits() {
    owned::<Streams>();
    owned::<Publisher>();
    owned::<BufferedPublisher>();
    owned::<Outbox>();
    owned::<StateStore>();
    owned::<AppendResult>();
    owned::<StateEvent>();
    owned::<Command>();
    owned::<CommitResult>();
    owned::<Reply>();
    owned::<PartialFailure>();
    owned::<Settings>();
    owned::<ConsumerSettings>();
    owned::<TopicSettings>();
    owned::<ProducerSettings>();
    owned::<ConnectionString>();
    owned::<Secret>();
    owned::<OwnedMessage>();
    owned::<OwnedBatch>();
    owned::<Record<'static>>();
    owned::<PublishAck>();
    owned::<ScheduledMessage>();
    owned::<Idempotency>();
    owned::<Forwarder>();
    owned::<ForwardResult>();
    owned::<SourcePosition<'static>>();
    owned::<ShutdownReport>();
    owned::<PartitionStatus>();
    owned::<Health>();
    owned::<Position>();
    owned::<Gap>();
    owned::<Admin>();
    owned::<Reset>();
    owned::<ResetTo>();
    owned::<ResetPreview>();
    owned::<PartitionPreview>();
    owned::<Headers<'static>>();
    owned::<HeaderIter<'static>>();
    owned::<Fields<'static>>();
    owned::<Text<'static>>();
    owned::<DecodeError>();

    send_and_sync::<Consumer>();
    send_and_sync::<DedicatedPublisher>();
    send_and_sync::<Receipt>();
    send_and_sync::<FlushReport>();
    send_and_sync::<CloseReport>();
    send_and_sync::<Undelivered>();
    send_and_sync::<Error>();
    send_and_sync::<Failure>();
    send_and_sync::<Scratch>();
    owned::<Json>();
    owned::<WithType<'static, str>>();
    send_and_sync::<HasHandler>();
    send_and_sync::<NoHandler>();
    send_and_sync::<Message<'static>>();
    send::<ConsumerBuilder>();
    send::<ConsumerBuilder<HasHandler>>();
    send_and_sync::<Condition>();
    send_and_sync::<Transaction<'static>>();
    send::<PublishBuilder<'static, &Publisher>>();
    send::<PublishBuilder<'static, &mut DedicatedPublisher>>();
    send::<DedupeBuilder<'static, &Publisher>>();
    send::<DelayBuilder<'static, &Publisher>>();
    send_and_sync::<Claim>();

    small::<StreamId>();
    small::<PublishAck>();
    small::<ErrorKind>();
    small::<Outcome>();
    small::<ServerErrorKind>();
    small::<LaneState>();
    small::<GapCause>();
}

/// `Batch` tracks progress without a lock, so it must not be shared between threads.
#[test]
fn batch_is_not_sync() {
    trait Ambiguous<Marker> {
        fn holds() -> bool {
            true
        }
    }
    struct IfSync;
    impl<T: ?Sized> Ambiguous<()> for T {}
    impl<T: ?Sized + Sync> Ambiguous<IfSync> for T {}
    // If `Batch` were `Sync` there would be two candidates, and this would not compile.
    assert!(<Batch<'static> as Ambiguous<_>>::holds());
}

struct NoopHandler;

impl BatchHandler for NoopHandler {
    fn handle(&mut self, _: &Batch<'_>) -> HandlerResult {
        Ok(())
    }
}

impl MessageHandler for NoopHandler {
    fn handle(&mut self, _: &Message<'_>) -> HandlerResult {
        Ok(())
    }
}

#[test]
fn handlers_can_be_boxed() {
    let batches: [Box<dyn BatchHandler>; 2] =
        [Box::new(NoopHandler), Box::new(|_: &Batch<'_>| Ok(()))];
    let messages: [Box<dyn MessageHandler>; 2] =
        [Box::new(NoopHandler), Box::new(|_: &Message<'_>| Ok(()))];
    sendable(batches);
    sendable(messages);
    let typed = typed::<u64Of>(|n: u64, _: &Message<'_>| {
        assert!(n > 0);
        Ok(())
    });
    sendable(typed);
    sendable(typed_batch::<u64Of>(|n, batch| {
        assert_eq!(n.len(), batch.len());
        Ok(())
    }));
}

#[allow(non_camel_case_types)]
struct u64Of;

impl Schema for u64Of {
    type Of<'a> = u64;
}

#[test]
fn results_are_small() {
    // `Error` is a single pointer, which keeps `Result` small on the success path.
    assert_eq!(size_of::<Error>(), size_of::<usize>());
    assert_eq!(size_of::<Option<Error>>(), size_of::<usize>());
    assert_eq!(size_of::<Result<()>>(), size_of::<usize>());
    assert_eq!(size_of::<StreamId>(), 16);
    assert!(size_of::<Result<StreamId>>() <= 24);
    assert!(size_of::<Message<'_>>() <= 4 * size_of::<usize>());
}

#[test]
fn error_types_implement_std_traits() {
    is_error::<Error>();
    is_error::<DecodeError>();
    is_display::<Error>();
    is_display::<Failure>();
    is_display::<StreamId>();
    is_display::<ResetPreview>();
    is_display::<Text<'static>>();
    let no_id = "no id".parse::<StreamId>().or_block();
    assert_eq!(no_id.unwrap_err().action(), Some(Action::Block));
}

/// Enums that are intentionally exhaustive.
const EXHAUSTIVE: [&str; 7] = [
    "Append",
    "Commit",
    "Completion",
    "Forwarding",
    "Outcome",
    "Sight",
    "Status",
];

#[test]
fn public_enums_are_non_exhaustive() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let root = fs::read_to_string(src.join("lib.rs")).unwrap();
    let exports: BTreeSet<&str> = root
        .lines()
        .filter(|l| !l.starts_with("//!"))
        .flat_map(|l| l.split(|c: char| !c.is_alphanumeric()))
        .collect();
    let choices = fs::read_to_string(src.join("settings/key.rs")).unwrap();
    assert!(choices.contains("#[non_exhaustive]\n        pub enum $name"));
    let rules = fs::read_to_string(src.join("observe/health.rs")).unwrap();
    assert!(rules.contains("#[non_exhaustive]\n        pub enum $name"));

    let mut seen = BTreeSet::new();
    let mut dirs = vec![src.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                if path != src.join("testing") {
                    dirs.push(path);
                }
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            for (at, found) in text.match_indices("pub enum ") {
                let name = &text[at + found.len()..];
                let name = name.split(|c: char| !c.is_alphanumeric()).next().unwrap();
                if name.is_empty() || !exports.contains(name) {
                    continue;
                }
                let mut above = text[..at].lines().rev().take(5);
                let non_exhaustive = above
                    .any(|l| ["#[non_exhaustive]", "choices! {", "rules! {"].contains(&l.trim()));
                assert_ne!(
                    non_exhaustive,
                    EXHAUSTIVE.contains(&name),
                    "{name} in {}",
                    path.display()
                );
                seen.insert(name.to_owned());
            }
        }
    }
    assert!(seen.len() >= 12, "{seen:?}");
}
