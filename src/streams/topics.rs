//! A background thread that polls the partition count of every topic in use.
//!
//! A failed lookup is retried at the next interval. Until then, the last known count applies.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

use super::{Consumers, counted::Counted};
use crate::{
    Result, TopicSettings,
    consumer::Running,
    error::{Error, ErrorKind},
    log,
    net::{Background, Connection, Deadline, Inbox, Interrupt, Lines, STOP, Target, resp},
    publish::{
        GROWN, LimitsCache, Partitions, Registry, StreamProbe, Subject, count_streams, restore,
    },
    quiet::{HeldBack, Quiet},
    wire::{
        Keys,
        topic::{TopicRecord, field},
    },
};

/// The topics in use, and the thread that watches them.
pub(super) struct Topics {
    shared: Arc<Shared>,
    pub(super) thread: Arc<Background>,
}

/// Configuration of the topic watcher.
pub(super) struct Watch {
    pub(super) target: Arc<Target>,
    pub(super) keys: Keys,
    pub(super) client_name: String,
    /// The polling interval.
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    /// The consumers to notify of new partitions.
    pub(super) consumers: Arc<Consumers>,
    pub(super) counted: Counted,
}

struct Shared {
    watch: Watch,
    interrupt: Arc<Interrupt>,
    registry: Arc<Registry>,
    topics: Mutex<BTreeMap<String, Arc<Topic>>>,
    /// Configured limits outlive a topic's handles, so that a new handle does not undo `Admin::alter`.
    limits: Mutex<BTreeMap<String, Arc<LimitsCache>>>,
}

struct Topic {
    name: String,
    home: Arc<Target>,
    meta: String,
    settings: TopicSettings,
    /// Dropped when the topic is no longer in use.
    partitions: Weak<Partitions>,
    probe: Mutex<StreamProbe>,
    quiet_unrecorded: Mutex<Quiet>,
}

impl Topics {
    pub(super) fn new(watch: Watch) -> Self {
        let interrupt = Arc::<Interrupt>::default();
        Self {
            thread: Arc::new(Background::new(Arc::clone(&interrupt), Duration::ZERO)),
            shared: Arc::new(Shared {
                registry: Arc::new(Registry::new(
                    &watch.keys,
                    &watch.target,
                    watch.client_name.clone(),
                )),
                watch,
                interrupt,
                topics: Mutex::default(),
                limits: Mutex::default(),
            }),
        }
    }

    /// Returns a topic's partition count, which is refreshed for as long as the handle exists.
    pub(super) fn partitions(&self, name: &str, settings: &TopicSettings) -> Arc<Partitions> {
        let shared = &self.shared;
        let partitions = {
            let mut topics = shared.topics.lock();
            if let Some(p) = topics.get(name).and_then(|t| t.partitions.upgrade()) {
                return p;
            }
            let (watcher, registry) = (&shared.interrupt, &shared.registry);
            let create = || Arc::new(LimitsCache::new(&shared.watch.keys, name, settings));
            let limits = Arc::clone(
                shared
                    .limits
                    .lock()
                    .entry(name.to_owned())
                    .or_insert_with(create),
            );
            let partitions = Partitions::new(Arc::clone(watcher), Arc::clone(registry), limits);
            let partitions = Arc::new(partitions);
            let topic = Topic {
                name: name.to_owned(),
                home: shared.watch.target.for_slot(shared.watch.keys.slot(name)),
                meta: shared.watch.keys.topic_meta(name),
                settings: settings.clone(),
                partitions: Arc::downgrade(&partitions),
                probe: Mutex::default(),
                quiet_unrecorded: Mutex::default(),
            };
            topics.insert(name.to_owned(), Arc::new(topic));
            partitions
        };
        self.start();
        partitions
    }

    /// Starts the thread if it is not running. If that fails, partition counts are not refreshed.
    fn start(&self) {
        let watch = || {
            let mut watcher = Watcher::new(Arc::clone(&self.shared));
            move || watcher.run()
        };
        let without = "new partitions will not be detected";
        self.thread.start("topics", without, watch);
    }
}

struct Watcher {
    shared: Arc<Shared>,
    lines: Lines,
    /// The topics to query in this round.
    topics: Vec<(Arc<Topic>, Arc<Partitions>)>,
    /// Unused topics that still have counters.
    left: Vec<(Arc<Target>, String)>,
    /// The consumers to notify in this round.
    consumers: Vec<Arc<Running>>,
    commands: Vec<u8>,
    inbox: Inbox,
    quiet: Quiet,
}

impl Watcher {
    fn new(shared: Arc<Shared>) -> Self {
        let watch = &shared.watch;
        Self {
            lines: Lines::new(&watch.client_name, &shared.interrupt, watch.timeout),
            shared,
            topics: Vec::new(),
            left: Vec::new(),
            consumers: Vec::new(),
            commands: Vec::new(),
            inbox: Inbox::default(),
            quiet: Quiet::default(),
        }
    }

    fn run(&mut self) {
        let interrupt = Arc::clone(&self.shared.interrupt);
        loop {
            interrupt.sleep(self.shared.watch.interval, STOP | GROWN);
            if interrupt.bits() & STOP != 0 {
                return;
            }
            interrupt.clear(GROWN); // Clear first, so that later growth triggers another round.
            self.collect();
            // Limits come first: restoring lost metadata would otherwise record the defaults.
            let refreshed = self.refresh_limits();
            let looked = self.look();
            let told = self.tell().and(self.forget_gone());
            self.topics.clear();
            self.consumers.clear();
            if let Err(e) = looked.and(told).and(refreshed) {
                self.failed(&e);
            }
        }
    }

    /// Collects the topics in use that have a known partition count, and the unused topics.
    fn collect(&mut self) {
        let mut topics = self.shared.topics.lock();
        topics.retain(|_, t| t.partitions.strong_count() > 0);
        let in_use = topics.values().filter_map(|t| {
            let partitions = t.partitions.upgrade()?;
            (partitions.seen() > 0).then(|| (Arc::clone(t), partitions))
        });
        self.topics.extend(in_use);
        let counted = self.shared.watch.counted.idle().into_iter();
        let left = counted.filter(|name| !topics.contains_key(name));
        let home = |name: &String| {
            self.shared
                .watch
                .target
                .for_slot(self.shared.watch.keys.slot(name))
        };
        self.left = left.map(|name| (home(&name), name)).collect();
    }

    /// Reads each topic's partition count. Restores the metadata if the count is missing or has
    /// decreased.
    fn look(&mut self) -> Result<()> {
        let Self {
            shared,
            lines,
            topics,
            commands,
            inbox,
            ..
        } = self;
        let watch = &shared.watch;
        lines.each(
            topics,
            |(topic, _)| &topic.home,
            |connection, topics| {
                let by = Deadline::after(watch.timeout);
                commands.clear();
                for (topic, _) in &*topics {
                    resp::command(commands, 3);
                    resp::arg(commands, b"HGET");
                    resp::arg(commands, topic.meta.as_bytes());
                    resp::arg(commands, field::PARTITIONS.as_bytes());
                }
                inbox.clear();
                connection.send(commands, by.wait())?;
                let (mut refused, mut damaged) = (None, Vec::new());
                for (topic, partitions) in &*topics {
                    let head = inbox.next(connection, by)?;
                    let text = inbox.bytes_of(head);
                    if let resp::Head::Error(_) = head {
                        let e = Error::server("look up partitions", text).on_key(&topic.meta);
                        connection.heed(&e);
                        refused.get_or_insert(e);
                        continue;
                    }
                    let found = TopicRecord::parse([Some(text), None, None]).partitions;
                    match found.filter(|n| *n >= partitions.seen()) {
                        Some(n) => note(topic, partitions, n),
                        None => damaged.push((topic, partitions)),
                    }
                }
                for (topic, partitions) in damaged {
                    let subject = Subject {
                        keys: &watch.keys,
                        name: &topic.name,
                        settings: &topic.settings,
                    };
                    let n = restore(connection, subject, partitions.seen(), by)?;
                    note(topic, partitions, n);
                    partitions.list_again(connection, &topic.name, by)?;
                }
                find_unrecorded(connection, watch, topics, commands, inbox)?;
                refused.map_or(Ok(()), Err)
            },
        )
    }

    /// Reloads the retention limits of every topic in use.
    fn refresh_limits(&mut self) -> Result<()> {
        let mut limits = self.shared.limits.lock();
        limits.retain(|_, cache| cache.is_configured() || Arc::strong_count(cache) > 1);
        drop(limits);
        self.lines.each(
            &mut self.topics,
            |(topic, _)| &topic.home,
            |connection, topics| {
                let mut result = Ok(());
                for (_, partitions) in topics {
                    let by = Deadline::after(self.shared.watch.timeout);
                    let buffers = (&mut self.commands, &mut self.inbox);
                    match partitions
                        .limits
                        .refresh(connection, partitions.seen(), buffers, by)
                    {
                        Err(e) if !e.keeps_connection() => return Err(e),
                        refreshed => result = result.and(refreshed),
                    }
                }
                result
            },
        )
    }

    /// Makes consumers pick up new partitions.
    fn tell(&mut self) -> Result<()> {
        let watch = &self.shared.watch;
        let all = watch.consumers.lock();
        self.consumers.extend(all.iter().filter_map(Weak::upgrade));
        drop(all);
        self.consumers.retain(|c| c.is_outgrown());
        let consumers = &mut self.consumers;
        self.lines.each(
            consumers,
            |c| c.home(),
            |connection, consumers| {
                let mut failed = None;
                for consumer in consumers {
                    match consumer.keep_up(connection, watch.timeout) {
                        Err(e) if !e.keeps_connection() => return Err(e),
                        Err(e) => failed = Some(e),
                        Ok(()) => {}
                    }
                }
                failed.map_or(Ok(()), Err)
            },
        )
    }

    /// Removes the counters of deleted topics.
    fn forget_gone(&mut self) -> Result<()> {
        let watch = &self.shared.watch;
        let (commands, inbox) = (&mut self.commands, &mut self.inbox);
        let forget_at = |connection: &mut Connection, left: &mut [(Arc<Target>, String)]| {
            commands.clear();
            for (_, name) in &*left {
                let meta = watch.keys.topic_meta(name);
                resp::whole(commands, &[b"EXISTS", meta.as_bytes()]);
            }
            let forget = |i: usize, there: &[u8]| {
                if there == b"0" {
                    watch.counted.forget(&left[i].1);
                }
            };
            match inbox.exchange(connection, commands, left.len(), watch.timeout, forget) {
                Err(e) if e.keeps_connection() => Ok(()), // Keep the counters if EXISTS is rejected.
                asked => asked,
            }
        };
        self.lines.each(&mut self.left, |(home, _)| home, forget_at)
    }

    fn failed(&mut self, e: &Error) {
        // Other threads already report an unreachable server.
        match e.kind() {
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout => {
                log::debug!("partition count refresh failed: {e}");
            }
            _ => {
                if let Some(more) = self.quiet.permit() {
                    let more = HeldBack(more);
                    log::warn!(
                        "partition count refresh failed, retrying: {e} \
                     (event=topic_refresh_failed){more}"
                    );
                }
            }
        }
    }
}

/// Checks each topic for streams beyond its recorded partition count, and warns while there are any.
fn find_unrecorded(
    connection: &mut Connection,
    watch: &Watch,
    topics: &[(Arc<Topic>, Arc<Partitions>)],
    commands: &mut Vec<u8>,
    inbox: &mut Inbox,
) -> Result<()> {
    let key = |topic: &Topic, p| {
        watch
            .keys
            .stream(&topic.name, p, topic.settings.co_locate_partitions)
    };
    commands.clear();
    for (topic, partitions) in topics {
        let mut probe = topic.probe.lock();
        commands.extend(probe.command(|p| key(topic, p), partitions.readable()));
    }
    let mut found = Vec::new();
    let probed = inbox.exchange(
        connection,
        commands,
        topics.len(),
        watch.timeout,
        |i, count| {
            if count != b"0" {
                found.push(&topics[i]);
            }
        },
    );
    if probed.as_ref().is_err_and(|e| !e.keeps_connection()) {
        return probed;
    }
    let by = Deadline::after(watch.timeout);
    for (topic, partitions) in found {
        let known = partitions.readable();
        partitions.note_streams(count_streams(connection, |p| key(topic, p), known, by)?);
    }
    for (topic, partitions) in topics {
        let (streams, recorded) = (partitions.readable(), partitions.seen());
        if streams > recorded && topic.quiet_unrecorded.lock().permit().is_some() {
            log::warn!(
                "found streams beyond the recorded partition count; consumers read them, but publishers disagree \
                 on the partition of a key (event=unrecorded_partitions topic={} recorded={recorded} \
                 streams={streams}); set the same Partitions in every service, or run `streamlane topics grow`",
                topic.name
            );
        }
    }
    probed.map_err(|e| e.during("look up partitions"))
}

fn note(topic: &Topic, partitions: &Partitions, n: u32) {
    let before = partitions.note(n);
    if before < n {
        log::info!(
            "topic has grown from {before} to {n} partitions (event=topic_growth_detected \
             topic={})",
            topic.name
        );
    }
}
