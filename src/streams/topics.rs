//! Notices when topics grow: one thread that looks up the number of partitions of each topic in use.
//!
//! It serves everybody in the process and disturbs nobody: what it cannot find out it asks again later,
//! and everything goes on with the partitions that are known.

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
    publish::{GROWN, LimitsCache, Partitions, Registry, Subject, restore},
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

/// What the watcher is told once.
pub(super) struct Watch {
    pub(super) target: Arc<Target>,
    pub(super) keys: Keys,
    pub(super) client_name: String,
    /// How often it looks.
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    /// Whom to tell.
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
    /// Gone when nobody uses the topic any more.
    partitions: Weak<Partitions>,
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

    /// How many partitions a topic has, from now on kept up to date for as long as somebody holds it.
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
            };
            topics.insert(name.to_owned(), Arc::new(topic));
            partitions
        };
        self.start();
        partitions
    }

    /// Starts the thread unless it runs. Without it everything goes on with the partitions that are known.
    fn start(&self) {
        let watch = || {
            let mut watcher = Watcher::new(Arc::clone(&self.shared));
            move || watcher.run()
        };
        let without = "it is not noticed when topics grow";
        self.thread.start("topics", without, watch);
    }
}

struct Watcher {
    shared: Arc<Shared>,
    lines: Lines,
    /// What is looked up this time.
    topics: Vec<(Arc<Topic>, Arc<Partitions>)>,
    /// Topics that nobody uses any more, and of which something was counted.
    left: Vec<(Arc<Target>, String)>,
    /// Who is told this time.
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
            interrupt.clear(GROWN); // first: what grows from now on is looked at again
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

    /// The topics that somebody uses and whose partitions were counted before; and those that nobody uses any more.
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

    /// Takes note of what the record of each topic says. One that says less than was seen is put right.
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

    /// Has consumers take up what was added.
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

    /// What was counted of a topic goes when that was deleted, by whomever.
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
                Err(e) if e.keeps_connection() => Ok(()), // what it does not tell is remembered
                asked => asked,
            }
        };
        self.lines.each(&mut self.left, |(home, _)| home, forget_at)
    }

    fn failed(&mut self, e: &Error) {
        // Of a server that is away others tell.
        match e.kind() {
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout => {
                log::debug!("whether topics have grown is not known: {e}");
            }
            _ => {
                if let Some(more) = self.quiet.permit() {
                    let more = HeldBack(more);
                    log::warn!("whether topics have grown is not known: {e}; asked again{more}");
                }
            }
        }
    }
}

fn note(topic: &Topic, partitions: &Partitions, n: u32) {
    let before = partitions.note(n);
    if before < n {
        log::info!(
            "topic {}: it has grown from {before} to {n} partitions",
            topic.name
        );
    }
}
