//! One process of the fleet. A message's body starts with its name, `<kind>/<publisher>/<number>`.

use std::{io, thread, time::Duration};

use streamlane::{
    Consumer, HandlerResult, Message, OrAction, Publisher, Record, Settings, Streams,
    config::{Delivery, EntryFormat, TopicSettings},
    idempotency::Idempotency,
    publisher::DeliveryTime,
    state::KeyedState,
};

const TOPIC: &str = "orders";
const PACKED_TOPIC: &str = "ticks";

pub(crate) const ORDERED: &str = "ordered";
pub(crate) const TRANSACTIONAL: &str = "transactional";
pub(crate) const CONSUMERS: [(&str, Delivery); 4] = [
    (ORDERED, Delivery::Ordered),
    (TRANSACTIONAL, Delivery::Ordered),
    ("work-queue", Delivery::WorkQueue),
    ("leased-queue", Delivery::LeasedQueue),
];

pub(crate) const KINDS: [&str; 5] = ["plain", "large", "timer", "retry", "dead"];
const LARGE_BYTES: usize = 2000;

/// The ordered consumer of the packed topic.
pub(crate) const UNPACKER: &str = "unpacker";

/// The kinds of the packed topic, each with the number of messages per publish and the size of their bodies.
pub(crate) const PACKED_KINDS: [(&str, usize, usize); 4] = [
    ("single", 1, 0),
    ("batch", 12, 100),
    // Each of the two keys gets over 32 KiB, which needs several entries.
    ("bulk", 16, 5000),
    // A message above 32 KiB is never compressed.
    ("huge", 1, 40_000),
];

/// How often each message has taken effect in the transactional consumer.
pub(crate) const COUNTS: KeyedState<u64> = KeyedState::new("counts");

/// The wait of timers and scheduled retries. Many of them outlast the instance that stored them.
const DELAY: Duration = Duration::from_secs(3);

pub(crate) fn run(url: &str, name: &str) -> anyhow::Result<()> {
    let topic = TopicSettings::default().partitions(6);
    let settings = Settings::default().url(url).instance_name(name);
    let settings = settings.with_topic(PACKED_TOPIC, topic.clone().format(EntryFormat::Packed));
    let streams = Streams::open(settings.with_topic(TOPIC, topic.claim_check_above(1024)))?;

    let mut consumers = Vec::new();
    for (consumer, delivery) in CONSUMERS {
        let handler = Handler {
            instance: name.to_owned(),
            delivery,
            failures: streams.idempotency(consumer)?,
        };
        let builder = streams.consumer(TOPIC).name(consumer).delivery(delivery);
        let builder = builder.retries(5);
        let builder = if consumer == TRANSACTIONAL {
            builder.transactional_handler(move |m, tx| {
                handler.handle(m)?;
                let count = tx.get(COUNTS, name_of(m))?.unwrap_or(0);
                Ok(tx.set(COUNTS, name_of(m), &(count + 1))?)
            })
        } else {
            builder.handler(move |m| handler.handle(m))
        };
        consumers.push(builder.start()?);
    }
    consumers.push(start_unpacker(&streams, name.to_owned())?);

    // The first line of the input ends the traffic, and the end of the input stops the instance.
    let publisher = streams.publisher(TOPIC)?;
    let packed_publisher = streams.publisher(PACKED_TOPIC)?;
    let input = thread::spawn(|| io::stdin().read_line(&mut String::new()));
    for number in (0..).take_while(|_| !input.is_finished()) {
        publish(&publisher, name, number)?;
        publish_packed(&packed_publisher, name, number)?;
        // A busy machine must be able to replay dead letters faster than they arrive.
        thread::sleep(Duration::from_millis(100));
    }
    println!("quiet {name}");

    io::read_to_string(io::stdin())?;
    Ok(streams.stop()?)
}

fn publish(publisher: &Publisher, instance: &str, number: usize) -> anyhow::Result<()> {
    let kind = KINDS[number % KINDS.len()];
    let name = format!("{kind}/{instance}/{number}");
    let size = if kind == "large" { LARGE_BYTES } else { 0 };
    let key = format!("{instance}/{}", number % 7);
    let record = Record::new("Order", format!("{name:size$}")).key(key);

    if kind == "timer" {
        publisher.schedule(&record, DeliveryTime::After(DELAY))?;
    } else {
        publisher.send(&record)?;
    }
    println!("published {instance} {name}");
    Ok(())
}

fn publish_packed(publisher: &Publisher, instance: &str, round: usize) -> anyhow::Result<()> {
    let (kind, count, size) = PACKED_KINDS[round % PACKED_KINDS.len()];
    let name = |i| format!("{kind}/{instance}/{}", round * 100 + i);
    let record = |i| {
        let key = format!("{instance}/{}", (round + i % 2) % 7);
        Record::new("Tick", format!("{:size$}", name(i))).key(key)
    };

    if count == 1 {
        publisher.send(&record(0))?;
    } else {
        let records: Vec<_> = (0..count).map(record).collect();
        for result in publisher.send_batch(&records) {
            result?;
        }
    }
    for i in 0..count {
        println!("published {instance} {}", name(i));
    }
    Ok(())
}

/// Returns the body size of a message of the packed topic, or `None` for a message of the plain topic.
pub(crate) fn packed_size(name: &str) -> Option<usize> {
    let mut kinds = PACKED_KINDS.into_iter();
    let (_, _, size) = kinds.find(|(kind, ..)| name.starts_with(kind))?;
    Some(size.max(name.len()))
}

fn start_unpacker(streams: &Streams, instance: String) -> anyhow::Result<Consumer> {
    let builder = streams.consumer(PACKED_TOPIC).name(UNPACKER);
    let builder = builder.handler(move |m| {
        let name = name_of(m);
        if packed_size(&name) == Some(m.body().len()) {
            println!("processed {instance} {name} {UNPACKER} {}", m.key());
        }
        Ok(())
    });
    Ok(builder.start()?)
}

fn name_of(m: &Message<'_>) -> String {
    String::from_utf8_lossy(m.body()).trim_end().to_owned()
}

struct Handler {
    instance: String,
    delivery: Delivery,
    /// The messages that this consumer has failed on, in any instance.
    failures: Idempotency,
}

impl Handler {
    /// Fails once for each message of the kinds `retry` and `dead`.
    fn handle(&self, m: &Message<'_>) -> HandlerResult {
        let Self { instance, .. } = self;
        let name = name_of(m);
        let consumer = m.consumer();
        let is_dead = name.starts_with("dead");
        let can_fail = is_dead || name.starts_with("retry");

        if can_fail && self.failures.try_begin(&name, Duration::from_hours(1))? {
            println!("failed {instance} {name} {consumer}");
            return match self.delivery {
                _ if is_dead => Err("refused").or_dead_letter(),
                // This retry holds up its partition.
                Delivery::Ordered => Err("busy").or_retry_after(Duration::from_millis(1)),
                _ => Err("busy").or_retry_after(DELAY),
            };
        }

        if !name.starts_with("large") || m.body().len() == LARGE_BYTES {
            println!("processed {instance} {name} {consumer} {}", m.key());
        }
        Ok(())
    }
}

pub(crate) fn replay(url: &str) -> anyhow::Result<()> {
    let admin = Streams::connect(url)?.admin();
    for (consumer, _) in CONSUMERS {
        admin.dead_letters(TOPIC, consumer).replay_all(10_000)?;
    }
    Ok(())
}
