//! Failovers that demote the primary between a consumer's write and its `WAIT`.

use std::net::SocketAddr;

use crossbeam_channel::{Receiver, Sender, bounded};
use streamlane::{
    config::{OnError, TopicSettings},
    state::Command,
    testing::Relay,
    *,
};

use super::serial_guard;
use crate::support::{
    harness::{Hook, no_hook, tap},
    replication::{Replicated, is_linked},
    *,
};

const WAIT_COMMAND: &[u8] = b"*3\r\n$4\r\nWAIT\r\n";

/// Holds back one `WAIT` until it is dropped.
type HeldWait = Sender<()>;

/// Whether the new primary has the writes since the previous `WAIT`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Writes {
    Kept,
    Lost,
}

/// A replicated pair behind a proxy that holds back each `WAIT` until the failover.
struct Deployment {
    pair: Replicated,
    address: Relay,
    proxy: SocketAddr,
}

impl Deployment {
    fn start() -> (Self, Receiver<HeldWait>) {
        let pair = Replicated::start();
        let address = Relay::to(&pair.primary).unwrap();
        let (sender, waits) = bounded(0);
        let proxy = tap(address.addr(), move |_| {
            [hold_waits(sender.clone()), no_hook()]
        });
        let deployment = Self {
            pair,
            address,
            proxy,
        };
        (deployment, waits)
    }

    fn url(&self) -> String {
        format!("redis://{}", self.proxy)
    }

    /// Fails over just before `WAIT` number `failing` reaches the primary.
    fn fail_over(&self, waits: Receiver<HeldWait>, failing: usize, writes: Writes) {
        for number in 1..failing {
            let _held = waits.recv_timeout(WAIT_TIMEOUT).unwrap();
            if writes == Writes::Lost && number + 1 == failing {
                self.wait_for_confirmation();
                self.pair.stall();
            }
        }

        let _held = waits.recv_timeout(WAIT_TIMEOUT).unwrap();
        drop(waits);
        if writes == Writes::Kept {
            self.pair.catch_up();
        }

        self.pair.promote();
        self.address.redirect_to(&self.pair.replica).unwrap();
        self.pair.demote();

        // After a full synchronization, a lane discards its progress in any case, which would hide an ignored error.
        wait_until("the replication link", || is_linked(&self.pair.primary));
        run_command(&self.pair.replica, &["CONFIG", "RESETSTAT"]);
    }

    /// Waits until the replica has confirmed all writes so far, so that the held `WAIT` succeeds at its first attempt.
    fn wait_for_confirmation(&self) {
        let mut client = self.pair.primary.client().unwrap();
        client.command(&["INCR", "confirmed"]).unwrap();

        wait_until("the replica's confirmation", || {
            client.command(&["WAIT", "1", "100"]).unwrap().int() == Some(1)
        });
    }

    /// Returns whether the old primary has replied to a `WAIT` with an error.
    fn has_refused_wait(&self) -> bool {
        let stats = command_text(&self.pair.primary, &["INFO", "commandstats"]);
        let line = stats.lines().find(|l| l.starts_with("cmdstat_wait:"));
        line.is_some_and(|line| !line.contains("failed_calls=0"))
    }
}

fn hold_waits(waits: Sender<HeldWait>) -> Hook {
    Box::new(move |bytes| {
        if bytes.starts_with(WAIT_COMMAND) {
            // Both calls return immediately after the failover.
            let (held, released) = bounded(0);
            let _ = waits.send(held);
            let _ = released.recv();
        }
        Ok(())
    })
}

/// Returns the bodies of the dead letters of the topic `in`.
fn dead_letters(streams: &Streams) -> Vec<String> {
    let page = dead_letter_admin(streams, "in").page(None, 10).unwrap();
    let letters = page.items.iter();
    letters
        .map(|letter| letter.body().unwrap().escape_ascii().to_string())
        .collect()
}

#[test]
fn transactional_handler_applies_each_message_once() {
    let _serial = serial_guard();

    // Wait 1 checks inside the handler that the command is supported. Wait 2 follows the commit before the retry, and
    // wait 3 the commit with the dead letter.
    for case @ (failing, writes) in [
        (1, Writes::Kept),
        (2, Writes::Kept),
        (2, Writes::Lost),
        (3, Writes::Kept),
        (3, Writes::Lost),
    ] {
        let (deployment, waits) = Deployment::start();
        let Replicated {
            primary, replica, ..
        } = &deployment.pair;
        let direct = open(&primary.url(), "in", 1);
        publish_to(&direct, "in", 0, &["a", "bad", "b"]);
        drop(direct);

        let durable = TopicSettings::default().partitions(1).wait_for_replicas(1);
        let settings = settings(&deployment.url(), "in", 1).with_topic("out", durable);
        let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();
        let errors = Seen::default();
        let record = errors.clone();
        let builder = streams.consumer("in").name("c").block_timeout(SHORT);
        let builder = builder.on_error(OnError::DeadLetter).retries(1);
        let builder = builder.retry_backoff(ms(1));
        let builder = builder.transactional_handler(move |m, tx| {
            if m.body() == b"bad" {
                return Err("invalid".into());
            }
            tx.command(Command::new("RPUSH").key("applied").arg(m.body()))?;

            let sent = tx.send("out", &Record::new("T", m.body()));
            Ok(sent.inspect_err(|e| record.push(e.clone()))?)
        });
        let consumer = builder.start().unwrap();

        deployment.fail_over(waits, failing, writes);
        wait_until("the refusal", || deployment.has_refused_wait());

        let direct = open(&replica.url(), "in", 1);
        let last = publish_to(&direct, "in", 0, &["c"])[0];
        wait_until(&format!("the last commit, {case:?}"), || {
            stored_position(replica, "in", "c", 0) == Some(last)
        });
        let _ = consumer.stop();

        let applied = run_command(replica, &["LRANGE", "applied", "0", "-1"]);
        let applied: Vec<_> = applied.items().iter().map(testing::Reply::text).collect();
        assert_eq!(applied, ["a", "b", "c"], "{case:?}");
        assert_eq!(stream_len(replica, "out", 0), 3, "{case:?}");
        assert_eq!(dead_letters(&direct), ["bad"], "{case:?}");

        // The error policy would apply to any other error.
        let errors = errors.all();
        assert!(
            errors.iter().all(Error::is_retryable),
            "{case:?}: {errors:?}"
        );
        assert!(failing > 1 || !errors.is_empty(), "{case:?}");

        let blames_settings = |e: &Error| e.to_string().contains("requires the WAIT command");
        assert!(!errors.iter().any(blames_settings), "{case:?}: {errors:?}");
    }
}

#[test]
fn queue_on_a_spread_topic_keeps_its_dead_letter() {
    let _serial = serial_guard();

    // Wait 1 precedes the dead letter, and wait 2 follows it. A spread topic can store an unconfirmed copy again.
    for case @ (failing, writes, max_copies) in [
        (1, Writes::Kept, 1),
        (2, Writes::Kept, 2),
        (2, Writes::Lost, 1),
    ] {
        let (deployment, waits) = Deployment::start();
        let Replicated {
            primary, replica, ..
        } = &deployment.pair;
        let spread = TopicSettings::default().partitions(1);
        let spread = spread.co_locate_partitions(false);
        let direct = open_with_topic(&primary.url(), "in", spread.clone());
        publish_to(&direct, "in", 0, &["bad"]);
        drop(direct);

        let durable = spread.clone().wait_for_replicas(1);
        let streams = open_with_topic(&deployment.url(), "in", durable);
        let seen = Seen::default();
        let record = seen.clone();
        let builder = worker(&streams, "in").on_error(OnError::DeadLetter);
        let builder = builder.retries(0).handler(move |m| {
            if m.body() == b"bad" {
                return Err("invalid".into());
            }
            record.push(body_text(m));
            Ok(())
        });
        let consumer = builder.start().unwrap();

        deployment.fail_over(waits, failing, writes);
        wait_until("the refusal", || deployment.has_refused_wait());

        let direct = open_with_topic(&replica.url(), "in", spread);
        publish_to(&direct, "in", 0, &["a"]);
        seen.wait_for(1);
        wait_until("the acknowledgements", || {
            pending_count(replica, "re:s:in:0") == 0
        });
        let _ = consumer.stop();

        let letters = dead_letters(&direct);
        assert_eq!(seen.all(), ["a"], "{case:?}");
        assert!(letters.iter().all(|body| body == "bad"), "{case:?}");
        assert!(
            (1..=max_copies).contains(&letters.len()),
            "{case:?}: {letters:?}"
        );
    }
}
