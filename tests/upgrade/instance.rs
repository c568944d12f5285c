//! One process of the fleet. A message's body starts with its name, `<kind>/<publisher>/<number>`.

use std::{io, thread, time::Duration};

use streamlane::{
    HandlerResult, Message, OrAction, Publisher, Record, Settings, Streams,
    config::{Delivery, TopicSettings},
    idempotency::Idempotency,
    publisher::DeliveryTime,
    state::KeyedState,
};

const TOPIC: &str = "orders";

pub(crate) const ORDERED: &str = "ordered";
const TRANSACTIONAL: &str = "transactional";
pub(crate) const CONSUMERS: [(&str, Delivery); 4] = [
    (ORDERED, Delivery::Ordered),
    (TRANSACTIONAL, Delivery::Ordered),
    ("work-queue", Delivery::WorkQueue),
    ("leased-queue", Delivery::LeasedQueue),
];

pub(crate) const KINDS: [&str; 5] = ["plain", "large", "timer", "retry", "dead"];
const LARGE_BYTES: usize = 2000;

/// How often each message has taken effect in the transactional consumer.
pub(crate) const COUNTS: KeyedState<u64> = KeyedState::new("counts");

/// The wait of timers and scheduled retries. Many of them outlast the instance that stored them.
const DELAY: Duration = Duration::from_secs(3);

pub(crate) fn run(url: &str, name: &str) -> anyhow::Result<()> {
    let topic = TopicSettings::default().partitions(6);
    let settings = Settings::default().url(url).instance_name(name);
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

    // The first line of the input ends the traffic, and the end of the input stops the instance.
    let publisher = streams.publisher(TOPIC)?;
    let input = thread::spawn(|| io::stdin().read_line(&mut String::new()));
    for number in (0..).take_while(|_| !input.is_finished()) {
        publish(&publisher, name, number)?;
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
