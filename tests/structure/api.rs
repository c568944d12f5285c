//! The shape of the public API: paths, auto traits, dyn compatibility, type sizes and `#[non_exhaustive]`.

use std::{
    collections::BTreeMap,
    error::Error as StdError,
    fmt::{Debug, Display},
    fs,
    hash::Hash,
    mem::size_of,
    time::Duration,
};

use streamlane::{
    admin::{
        Admin,
        reset::{PartitionPreview, Reset, ResetPreview, ResetTo},
    },
    config::{
        BufferedPublisherSettings, ConnectionString, ConsumerSettings, Secret, TopicSettings,
    },
    consumer::{ConsumerBuilder, Gap, GapCause, LaneState, Position, ShutdownReport},
    handler::{Action, BatchHandler, MessageHandler, Schema, typed, typed_batch},
    health::{Health, PartitionStatus},
    idempotency::{Claim, Forwarder, Idempotency, Outputs},
    message::{DecodeError, HeaderIter, Headers, Json, OwnedBatch, OwnedMessage, Scratch, Text},
    publisher::{
        BufferedPublisher, CloseReport, FlushReport, Publish, PublishAck, Receipt, ScheduledMessage,
    },
    state::{
        AppendResult, Command, CommitResult, Condition, EventStore, Outbox, PartialFailure, Reply,
        StoredEvent, Transaction,
    },
    testing::{MemoryPublisher, TestConsumer, TestMessage},
    *,
};

use crate::source_tree::{Export, Module, SourceTree, library};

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

    owned::<request::Requester>();
    owned::<request::Reply>();
    owned::<handler::Rejection>();
    owned::<testing::MemoryRequester>();
    send_and_sync::<Box<dyn request::Request>>();

    owned::<Outbox>();
    owned::<EventStore>();
    owned::<state::KeyedState<std::rc::Rc<u8>>>();
    owned::<state::LatestReader>();
    owned::<state::StateReader<std::rc::Rc<u8>>>();
    owned::<AppendResult>();
    owned::<StoredEvent>();
    owned::<Command>();
    owned::<CommitResult>();
    owned::<Reply>();
    owned::<PartialFailure>();

    owned::<Settings>();
    owned::<ConsumerSettings>();
    owned::<TopicSettings>();
    owned::<BufferedPublisherSettings>();
    owned::<ConnectionString>();
    owned::<Secret>();

    owned::<OwnedMessage>();
    owned::<OwnedBatch>();
    owned::<Record<'static>>();
    owned::<PublishAck>();
    owned::<ScheduledMessage>();

    owned::<Idempotency>();
    owned::<Forwarder>();
    send_and_sync::<Outputs>();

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
    owned::<Text<'static>>();
    owned::<DecodeError>();

    send_and_sync::<Consumer>();
    send_and_sync::<Receipt>();
    send_and_sync::<FlushReport>();
    send_and_sync::<CloseReport>();
    send_and_sync::<Error>();
    send_and_sync::<Failure>();
    send_and_sync::<Scratch>();
    owned::<Json>();
    send_and_sync::<Message<'static>>();
    send::<ConsumerBuilder>();
    send::<TestConsumer>();
    send_and_sync::<Condition>();
    send_and_sync::<Transaction>();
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

    let typed = typed::<Number>(Json::default(), |n: u64, _: &Message<'_>| {
        assert!(n > 0);
        Ok(())
    });
    sendable(typed);
    sendable(typed_batch::<Number>(Json::default(), |n, batch| {
        assert_eq!(n.len(), batch.len());
        Ok(())
    }));
}

struct Number;

impl streamlane::MessageType for Number {
    const MESSAGE_TYPE: &'static str = "Number";
}

impl Schema for Number {
    type Of<'a> = u64;
}

/// Lines that users write out of habit.
#[test]
fn habitual_lines_compile_and_work() -> HandlerResult {
    let publisher = MemoryPublisher::new(1);
    let ttl = Duration::from_secs(1);
    let input = TestMessage::new("ann", "Order", "tea");
    let m = input.message();
    publisher.publish(m.key(), m.message_type().as_str()?, m.body())?;
    let copy = Record::new(m.message_type(), m.body());
    publisher.send(&copy.clone().dedupe("id", ttl).partition(0).key(m.key()))?;

    // Owned and borrowed parts can be mixed, and headers keep their order.
    let mut records = vec![copy.key(m.key()).into_owned()];
    for n in 0..2 {
        let record = Record::new("T", serde_json::to_vec(&n)?).key(format!("k{n}"));
        records.push(
            record
                .header("a", "1")
                .header("b", n.to_string())
                .header("c", "3"),
        );
    }

    records.push(Record::json(m.message_type(), &[1])?);
    assert!(publisher.send_batch(&records).iter().all(Result::is_ok));
    let stored = publisher.messages();
    let describe = |m: Message<'_>| format!("{} {}", m.key(), m.body().escape_ascii());
    let stored_text: Vec<_> = stored.iter().map(|m| describe(m.message())).collect();
    assert_eq!(
        stored_text,
        ["ann tea", "ann tea", "ann tea", "k0 0", "k1 1", " [1]"]
    );
    let headers = stored[4].message().headers();
    assert_eq!(format!("{headers:?}"), "a=1; b=1; c=3");

    assert_eq!(Some(7).or_dead_letter()?, 7);
    let missing = [
        (None::<u8>.or_dead_letter(), Action::DeadLetter),
        (None.or_block(), Action::Block),
        (None.or_stop(), Action::Stop),
        (None.or_retry_after(ttl), Action::RetryAfter(ttl)),
    ];
    for (result, action) in missing {
        assert_eq!(result.unwrap_err().action(), Some(action));
    }

    let score = Command::new("ZADD").key("scores").arg(1.5).arg(m.key());
    let _ = |outbox: Outbox| {
        outbox
            .transaction()
            .command(score)
            .send(&records[0])
            .commit()
    };

    let _ = |outbox: Outbox| {
        outbox.update(|update| {
            update.send(&records[0]);
            Ok::<_, Error>(())
        })
    };

    let _ = |streams: Streams| serde_json::to_string(&streams.health());
    TestConsumer::new("orders", |c| c.handler(|_| Ok(())).batch_size(1).name("c"))?;
    Ok(())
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
    is_error::<handler::Rejection>();
    is_display::<Error>();
    is_display::<Failure>();
    is_display::<StreamId>();
    is_display::<ResetPreview>();
    is_display::<Text<'static>>();
    let no_id = "no id".parse::<StreamId>().or_block();
    assert_eq!(no_id.unwrap_err().action(), Some(Action::Block));
}

fn paths<'a>(exports: impl Iterator<Item = &'a Export<'a>>) -> Vec<String> {
    let mut paths: Vec<_> = exports.map(|export| export.path.join("::")).collect();
    paths.sort();
    paths
}

#[test]
fn crate_root_has_at_most_20_names_besides_modules() {
    let library = library();
    let exports = library.exports();
    let names = paths(
        exports
            .iter()
            .filter(|e| e.path.len() == 1 && e.item.keyword != "mod"),
    );
    assert!(
        names.contains(&"Streams".into()) && names.len() <= 20,
        "{names:?}"
    );
}

/// Returns the paths of each item that has more than one.
fn duplicate_paths(tree: &SourceTree) -> Vec<Vec<String>> {
    let mut by_item = BTreeMap::<_, Vec<_>>::new();
    for export in tree.exports() {
        let path = export.path.join("::");
        assert!(export.definition.is_some(), "{path} exposes another crate");
        by_item.entry(export.definition).or_default().push(path);
    }
    by_item
        .into_values()
        .filter(|paths| paths.len() > 1)
        .collect()
}

#[test]
fn every_public_item_has_one_path() {
    let duplicates = duplicate_paths(library());
    assert!(duplicates.is_empty(), "{duplicates:?}");
    let tree = SourceTree::parse("pub use a::A as B; pub mod a { pub struct A; }");
    assert_eq!(duplicate_paths(&tree), [["B", "a::A"]]);
}

#[test]
fn hidden_items_are_the_private_module_and_our_own_test_tools() {
    let library = library();
    let exports = library.exports();
    let is_hidden = |export: &&Export<'_>| {
        let declaration = export
            .definition
            .as_ref()
            .and_then(|d| library.declaration(d));
        declaration
            .into_iter()
            .chain([export.item])
            .any(|item| item.has_attribute("doc(hidden)"))
    };
    assert_eq!(
        paths(exports.iter().filter(is_hidden)),
        [
            "__private",
            "testing::Client",
            "testing::Direction",
            "testing::Fault",
            "testing::Reply"
        ]
    );
}

fn is_documented(export: &Export<'_>) -> bool {
    export.path[0] != "__private" && !export.item.has_attribute("doc(hidden)")
}

/// Returns the members of the other types in `module` that mention one of the `hidden` types.
fn mentions_of(module: &Module, hidden: &[&str]) -> Vec<String> {
    let members = module.members.iter();
    members
        .filter(|member| !member.owner.is_empty() && !hidden.contains(&&*member.owner))
        .filter(|member| words(&member.signature).any(|word| hidden.contains(&word)))
        .map(|member| format!("{}: {}", member.owner, member.signature))
        .collect()
}

pub(crate) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

#[test]
fn documented_signatures_mention_no_hidden_type() {
    let library = library();
    let exports = library.exports();
    let hidden = exports
        .iter()
        .filter(|e| !is_documented(e) && e.item.keyword == "use");
    let hidden: Vec<_> = hidden
        .filter(|e| e.item.name.starts_with(char::is_uppercase))
        .collect();

    let mut mentions = Vec::new();
    for (path, module) in library
        .modules
        .iter()
        .filter(|(path, _)| !path.is_empty() && path[0] != "__private")
    {
        // Another type can have the same name, as `Reply` has.
        let is_in_scope =
            |e: &&&Export<'_>| library.resolve(path, &e.path[e.path.len() - 1..]) == e.definition;
        let names: Vec<_> = hidden
            .iter()
            .filter(is_in_scope)
            .map(|e| &*e.item.name)
            .collect();

        mentions.extend(mentions_of(module, &names));
    }
    assert!(mentions.is_empty(), "{mentions:#?}");

    let tree = SourceTree::parse(
        "struct A { pub a: Vec<H>, b: H }
        impl A { pub fn c() -> H {} #[doc(hidden)] pub fn d() -> H {} pub fn e() { H } }
        impl H { pub fn f() -> H {} }",
    );
    assert_eq!(
        mentions_of(&tree.modules[&Vec::new()], &["H"]),
        ["A: Vec < H >", "A: fn c () -> H"]
    );
}

#[test]
fn public_modules_have_an_overview_with_links() {
    let library = library();
    let exports = library.exports();
    let modules = exports.iter().filter(|e| e.item.keyword == "mod");
    let undocumented = paths(modules.filter(|export| {
        let source = fs::read_to_string(&library.modules[&export.path].file).unwrap();
        let mut overview = source
            .lines()
            .take_while(|l| l.starts_with("//!"))
            .skip_while(|l| *l != "//!");
        !overview.any(|line| line.contains('['))
    }));
    assert!(undocumented.is_empty(), "{undocumented:?}");
}

/// Types that are intentionally exhaustive.
const EXHAUSTIVE: &[&str] = &[
    "Outcome",
    "health::Status",
    "idempotency::ClaimResult",
    "idempotency::Completion",
    "state::AppendResult",
    "state::CommitResult",
];

/// Users must not depend on the full list of variants or fields, so that it can grow.
#[test]
fn public_enums_and_plain_structs_are_non_exhaustive() {
    let library = library();
    let exports = library.exports();
    let exhaustive = exports.iter().filter(|export| {
        let declaration = export
            .definition
            .as_ref()
            .and_then(|d| library.declaration(d));

        is_documented(export)
            && declaration.is_some_and(|item| {
                match item.attributes.iter().find_map(|a| a.strip_suffix('!')) {
                    // The input of a macro does not show the fields that it generates.
                    Some(name) => !adds_non_exhaustive(library, name),
                    None => {
                        (item.keyword == "enum" || item.has_only_public_fields)
                            && !item.has_attribute("non_exhaustive")
                    }
                }
            })
    });
    assert_eq!(paths(exhaustive), EXHAUSTIVE);
}

/// Returns whether the macro `name` marks the type that it declares as `#[non_exhaustive]`.
fn adds_non_exhaustive(library: &SourceTree, name: &str) -> bool {
    let mut definitions = library.modules.values().filter_map(|m| m.macros.get(name));
    definitions.any(|rules| rules.contains("#[non_exhaustive]pub"))
}
