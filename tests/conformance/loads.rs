//! The load of a live reader, and topics with `keep_latest`.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use streamlane::{
    config::{StartFrom, TopicSettings},
    consumer::ConsumerBuilder,
    publisher::{DeliveryTime, Publish},
    testing::{MemoryPublisher, PrivateServer, TestConsumer},
    *,
};

use crate::support::*;

const PARTITIONS: u32 = 2;

/// A topic on a server or in memory.
struct Topic {
    name: String,
    place: Place,
}

enum Place {
    Server(Box<PrivateServer>, Streams, Publisher),
    Memory(MemoryPublisher),
}

/// A reader whose handler fails on the bodies `fail`, `block` and `stop`.
struct Reader {
    consumer: Running,
    /// Each call as `key=body`. A deletion has an empty body.
    calls: Seen<String>,
}

enum Running {
    Real(Consumer),
    Double(TestConsumer),
}

/// Parses `key=body`, or `key=` for a deletion.
fn record(text: &str) -> Record<'_> {
    match text.split_once('=').unwrap() {
        (key, "") => Record::deletion(key),
        (key, body) => Record::new("T", body).key(key),
    }
}

impl Topic {
    fn new(mode: Mode, keep_latest: bool) -> Self {
        let name = unique_topic();
        let topic = TopicSettings::default().partitions(PARTITIONS);
        let topic = topic.keep_latest(keep_latest);
        let settings = Settings::default().with_topic(&name, topic.clone());
        let place = if mode.is_double {
            Place::Memory(MemoryPublisher::with_settings(&settings, &name).unwrap())
        } else {
            let server = server();
            let streams = Streams::open(settings.url(server.url())).unwrap();
            streams.admin().create(&name, topic).unwrap();
            let publisher = streams.publisher(&name).unwrap();
            Place::Server(Box::new(server), streams, publisher)
        };
        Self { name, place }
    }

    fn publisher(&self) -> &dyn Publish {
        match &self.place {
            Place::Server(.., publisher) => publisher,
            Place::Memory(publisher) => publisher,
        }
    }

    fn publish(&self, messages: &str) {
        for text in messages.split_whitespace() {
            self.publisher().send(&record(text)).unwrap();
        }
    }

    fn trim(&self) {
        match &self.place {
            Place::Server(server, ..) => {
                for partition in 0..PARTITIONS {
                    let stream = stream_key(&self.name, partition);
                    run_command(server, &["XTRIM", &stream, "MAXLEN", "0"]);
                }
            }
            Place::Memory(publisher) => drop(publisher.take_messages()),
        }
    }

    fn read(&self, from: StartFrom) -> Reader {
        self.try_read(|reader| reader.start_from(from)).unwrap()
    }

    fn try_read(
        &self,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Result<Reader> {
        let calls = Seen::default();
        let recorded = calls.clone();
        let handle = move |m: &Message<'_>| {
            recorded.push(format!("{}={}", m.key(), body_text(m)));
            match m.body() {
                b"fail" => Err(LedgerDown)?,
                b"block" => Err(LedgerDown).or_block(),
                b"stop" => Err(LedgerDown).or_stop(),
                _ => Ok(()),
            }
        };
        let configure = |reader| configure(reader).handler(handle);

        let consumer = match &self.place {
            Place::Server(_, streams, _) => {
                Running::Real(configure(streams.reader(&self.name)).start()?)
            }
            Place::Memory(publisher) => {
                Running::Double(TestConsumer::reader_of(publisher, configure)?)
            }
        };
        Ok(Reader { consumer, calls })
    }
}

type Loaded = Result<bool, ErrorKind>;

impl Reader {
    fn load(&self, timeout: Duration) -> Result<(), ErrorKind> {
        let result = match &self.consumer {
            Running::Real(real) => real.wait_until_loaded(timeout),
            Running::Double(double) => double.wait_until_loaded(timeout),
        };
        result.map_err(|e| e.kind())
    }

    fn is_loaded(&self) -> Loaded {
        let result = match &self.consumer {
            Running::Real(real) => real.is_loaded(),
            Running::Double(double) => double.is_loaded(),
        };
        result.map_err(|e| e.kind())
    }

    /// Waits until the handler has received `call`, and `is_loaded` has the `expected` result.
    #[track_caller]
    fn expect(&mut self, call: &str, expected: Loaded) {
        if let Running::Double(double) = &mut self.consumer {
            let _ = double.deliver_published();
        }
        wait_until(&format!("{call} and {expected:?}"), || {
            self.calls.all().iter().any(|c| c == call) && self.is_loaded() == expected
        });
    }

    /// Returns the calls, sorted only by key.
    fn calls(&self) -> String {
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for call in self.calls.all() {
            by_key.entry(call.chars().next()).or_default().push(call);
        }
        by_key.into_values().flatten().collect::<Vec<_>>().join(" ")
    }
}

pub fn load_has_the_messages_of_its_start_unless_they_were_trimmed(mode: Mode) {
    let topic = Topic::new(mode, true);
    let check = |from, result, calls| {
        let reader = topic.read(from);
        assert_eq!(
            (reader.load(WAIT_TIMEOUT), &*reader.calls()),
            (result, calls),
            "{from}"
        );
        assert_eq!(reader.is_loaded(), result.map(|()| true), "{from}");
    };
    check(StartFrom::LatestPerKey, Ok(()), "");

    topic.publish("a=1 b=1 a=2 c=1 b= b=2");
    check(StartFrom::Beginning, Ok(()), "a=1 a=2 b=1 b= b=2 c=1");
    check(StartFrom::LatestPerKey, Ok(()), "a=2 b=2 c=1");

    topic.publish("c=");
    topic.trim();
    topic.publish("d=1");
    check(StartFrom::Now, Ok(()), "");
    check(StartFrom::Beginning, Err(ErrorKind::Incomplete), "d=1");
    check(StartFrom::LatestPerKey, Ok(()), "a=2 b=2 d=1");
}

pub fn later_messages_follow_the_latest_ones_once(mode: Mode) {
    let topic = Topic::new(mode, true);
    topic.publish("a=1 a=2 b=1");
    let mut reader = topic.read(StartFrom::LatestPerKey);
    reader.load(WAIT_TIMEOUT).unwrap();

    topic.publish("a=3 b= a=4");
    reader.expect("a=4", Ok(true));
    reader.expect("b=", Ok(true));
    assert_eq!(reader.calls(), "a=2 a=3 a=4 b=1 b=");
}

pub fn load_does_not_end_with_an_unprocessed_message(mode: Mode) {
    for from in [StartFrom::Beginning, StartFrom::LatestPerKey] {
        let topic = Topic::new(mode, true);
        topic.publish("a=stop");
        assert_eq!(topic.read(from).load(WAIT_TIMEOUT), Err(ErrorKind::Stopped));

        let topic = Topic::new(mode, true);
        topic.publish("a=block");
        let mut reader = topic.read(from);
        reader.expect("a=block", Ok(false));
        assert_eq!(reader.load(ms(10)), Err(ErrorKind::Timeout));
    }
}

pub fn table_is_not_loaded_while_a_message_holds_its_partition(mode: Mode) {
    let topic = Topic::new(mode, true);
    topic.publish("a=block");
    let mut reader = topic.read(StartFrom::LatestPerKey);
    reader.expect("a=block", Ok(false));
    topic.publish("a=1");
    reader.load(WAIT_TIMEOUT).unwrap();
    reader.expect("a=1", Ok(true));

    topic.publish("a=stop");
    reader.expect("a=stop", Err(ErrorKind::Stopped));

    topic.publish("a=2");
    let mut reader = topic.read(StartFrom::LatestPerKey);
    reader.load(WAIT_TIMEOUT).unwrap();
    topic.publish("a=block");
    reader.expect("a=block", Ok(false));
}

pub fn table_is_current_only_up_to_an_unprocessed_message(mode: Mode) {
    let topic = Topic::new(mode, true);
    let current_as_of = |reader: &Reader| match &reader.consumer {
        Running::Real(real) => real.current_as_of(),
        Running::Double(double) => double.current_as_of(),
    };
    let e = current_as_of(&topic.read(StartFrom::Beginning)).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument);

    let mut reader = topic.read(StartFrom::LatestPerKey);
    reader.load(WAIT_TIMEOUT).unwrap();
    assert_eq!(current_as_of(&reader).unwrap(), None);

    topic.publish("a=1");
    let published = Some(Instant::now());
    let is_current = |reader: &Reader| current_as_of(reader).unwrap() >= published;
    assert!(!is_current(&reader) || reader.calls() == "a=1");
    reader.expect("a=1", Ok(true));
    wait_until("the time follows", || is_current(&reader));

    topic.publish("a=fail");
    reader.expect("a=fail", Err(ErrorKind::Incomplete));
    assert_eq!(current_as_of(&reader).unwrap(), None);
}

pub fn only_a_failure_in_the_load_makes_a_history_incomplete(mode: Mode) {
    let topic = Topic::new(mode, false);
    topic.publish("a=1");
    let mut early = topic.read(StartFrom::Beginning);
    early.load(WAIT_TIMEOUT).unwrap();

    topic.publish("a=fail a=2");
    early.expect("a=2", Ok(true));
    let mut late = topic.read(StartFrom::Beginning);
    topic.publish("a=3");
    late.expect("a=3", Err(ErrorKind::Incomplete));
}

pub fn table_is_incomplete_while_the_latest_message_of_a_key_has_failed(mode: Mode) {
    let incomplete = Err(ErrorKind::Incomplete);
    let topic = Topic::new(mode, true);
    topic.publish("a=fail b=fail b=1");
    let mut reader = topic.read(StartFrom::LatestPerKey);
    assert_eq!(reader.load(WAIT_TIMEOUT), Err(ErrorKind::Incomplete));

    for (message, expected) in [
        ("b=2", incomplete),
        ("a=1", Ok(true)),
        ("b=fail", incomplete),
        ("c=fail", incomplete),
        ("b=3", incomplete),
        ("c=", Ok(true)),
    ] {
        topic.publish(message);
        reader.expect(message, expected);
    }
}

pub fn misuse_of_keep_latest_is_refused(mode: Mode) {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

    let assert_refused = |e: Option<Error>, kind, text| {
        let e = e.expect(text);
        assert!(e.kind() == kind && e.to_string().contains(text), "{e}");
    };
    let (table, plain) = (Topic::new(mode, true), Topic::new(mode, false));

    for (record, text) in [
        (record("=1"), "needs a key"),
        (record("a=1").partition(0), "cannot name its partition"),
        (record("a=").partition(1), "cannot name its partition"),
    ] {
        let (publisher, when) = (table.publisher(), DeliveryTime::After(HOUR));
        for e in [
            publisher.send(&record).err(),
            publisher
                .send_batch(std::slice::from_ref(&record))
                .remove(0)
                .err(),
            publisher.schedule(&record, when).err(),
            publisher.schedule_named("n", &record, when).err(),
        ] {
            assert_refused(e, ErrorKind::Argument, text);
        }
        plain.publisher().send(&record).unwrap();
    }

    let readers: [(_, Configure, _); _] = [
        (&plain, |r| r, "does not keep the latest message"),
        (&table, |r| r.filter(["T"]), "would hide deletions"),
        (&table, |r| r.concurrency(2), "is not supported with"),
    ];
    for (topic, configure, text) in readers {
        let reader = topic.try_read(|r| configure(r).start_from(StartFrom::LatestPerKey));
        assert_refused(reader.err(), ErrorKind::Config, text);
    }
    let reader = table.try_read(|r| r.start_after([StreamId::new(1, 0); 3]));
    assert_refused(reader.err(), ErrorKind::Config, "has 2 partitions");
}
