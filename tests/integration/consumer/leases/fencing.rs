//! Each defence against two owners of a partition, while the others do not act.
//!
//! The fence acts alone while the `leases` thread is blocked. The scripts act alone when a lease is taken in Redis
//! long before the next renewal.

use std::thread;

use streamlane::{consumer::ConsumerBuilder, testing::eventually, *};

use crate::support::{
    case::Case,
    instance::Instance,
    leases::{RENEW, TTL, add_foreign_member, lease_keys},
    queue::{add_pending_for, pending_entries},
    *,
};

/// Consumes until the fence has expired and all partitions are revoked. The `leases` thread is blocked in the logger
/// meanwhile, so it cannot stop the lanes.
fn consume_until_fenced(
    case: &Case,
    partitions: usize,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    handler: impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static,
) {
    let revoked = Seen::default();
    let record = revoked.clone();
    let configure = |builder| {
        let builder = configure(builder).lease_ttl(TTL).lease_renew(RENEW);
        builder.on_revoked(move |partition, _| record.push(partition))
    };
    let instance = case.start_as("a", configure, handler).unwrap();
    case.calls.wait_for(1);

    let is_blocked = Switch::default();
    let is_released = Switch::default();
    let context = format!("event=lease_renewal_failed topic={} ", case.topic);
    on_log({
        let is_blocked = is_blocked.clone();
        let is_released = is_released.clone();
        move |line| {
            if line.contains(&context) {
                is_blocked.turn_on();
                eventually(2 * WAIT_TIMEOUT, || is_released.is_on());
            }
        }
    });

    let [owners, _] = lease_keys(&case.topic);
    set_wrong_type(&case.server, &owners);
    wait_until("a failed renewal", || is_blocked.is_on());
    revoked.wait_for(partitions);

    // The pause prevents calls under a new lease.
    instance.with(Consumer::pause);
    case.redis(&format!("DEL {owners}"));
    is_released.turn_on();
}

fn outlast_the_fence(m: &Message<'_>) -> HandlerResult {
    if !eventually(WAIT_TIMEOUT, || m.is_interrupted()) {
        Err("the fence is still valid")?;
    }
    Ok(())
}

fn fence_is_checked_after_a_wait_for_a_permit(mode: Mode) {
    let case = Case::new(mode, 2);
    case.publish(0, &["a"]);
    case.publish(1, &["b"]);

    consume_until_fenced(&case, 2, |b| b.max_in_flight(1), outlast_the_fence);
    assert_eq!(case.calls.len(), 1);
}
in_modes!(fence_is_checked_after_a_wait_for_a_permit: ordered, leased_queue);

fn fence_is_checked_between_the_messages_of_a_read(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "b"]);

    consume_until_fenced(&case, 1, |b| b, outlast_the_fence);
    assert_eq!(case.calls.len(), 1);
}
in_modes!(fence_is_checked_between_the_messages_of_a_read: ordered, keyed, transactional);

/// A slow call would end its transaction in any case.
#[test]
fn fence_is_checked_between_the_quick_calls_of_a_transaction() {
    let case = Case::new(Mode::TRANSACTIONAL, 1);
    publish_batch(&case.streams, &case.topic, 0..5000);

    let outlasting = Seen::default();
    let record = outlasting.clone();
    let handler = move |m: &Message<'_>| {
        thread::sleep(ms(1));
        if m.is_interrupted() {
            record.push(m.id());
        }
        Ok(())
    };
    consume_until_fenced(&case, 1, |b| b, handler);
    assert!(outlasting.len() <= 1, "{:?}", outlasting.all());
}

/// Suspends the fence during the first call. The second call must wait for the next renewal.
fn assert_suspension_delays_the_second_call(
    case: &Case,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) {
    let is_suspended = Switch::default();
    let may_return = is_suspended.clone();
    let handler = move |_: &Message<'_>| {
        wait_until("the suspension", || may_return.is_on());
        Ok(())
    };
    let configure = |builder| configure(builder).lease_ttl(NEVER).takeover_timeout(SECOND);
    let _instance = case.start_as("a", configure, handler).unwrap();
    case.calls.wait_for(1);

    case.redis("CLIENT PAUSE 60000 WRITE");
    thread::sleep(SECOND);
    is_suspended.turn_on();
    case.processed.wait_for(1);
    let has_second_call = eventually(3 * SHORT, || case.calls.len() > 1);

    case.redis("CLIENT UNPAUSE");
    assert!(!has_second_call);
    case.processed.wait_for(2);
}

#[test]
fn suspension_is_checked_after_a_wait_for_a_permit() {
    let case = Case::new(Mode::ORDERED, 2);
    case.publish(0, &["a"]);
    case.publish(1, &["b"]);
    assert_suspension_delays_the_second_call(&case, |b| b.max_in_flight(1));
}

#[test]
fn suspension_is_checked_between_the_messages_of_a_read() {
    let case = Case::new(Mode::ORDERED, 1);
    case.publish(0, &["a", "b"]);
    assert_suspension_delays_the_second_call(&case, |b| b);
}

/// A point at which user code waits until another instance has taken the lease of partition 0.
#[derive(Clone, Default)]
struct Takeover {
    is_reached: Switch,
    is_done: Switch,
}

impl Takeover {
    fn wait(&self) {
        self.is_reached.turn_on();
        wait_until("the takeover", || self.is_done.is_on());
    }

    /// Takes the lease from `instance`, lets it continue, and stops it once it has noticed.
    fn run(&self, case: &Case, instance: &Instance) {
        wait_until("the former owner", || self.is_reached.is_on());
        add_foreign_member(&case.server, &case.topic, "3600000", &["0"]);
        self.is_done.turn_on();

        wait_until("the loss of the lease", || {
            instance.with(Consumer::owned).is_empty()
        });
        let _ = instance.stop();
    }
}

/// Keeps the fence valid, whoever owns the partition in Redis.
fn long_lease(builder: ConsumerBuilder) -> ConsumerBuilder {
    builder.lease_ttl(NEVER).takeover_timeout(NEVER)
}

#[test]
fn former_owner_of_a_leased_queue_cannot_finish_a_job() {
    // An acknowledgement, a dead letter and a retry.
    for body in ["ok", "dead", "fail"] {
        let case = Case::new(Mode::LEASED_QUEUE, 1);
        case.publish(0, &[body]);

        let takeover = Takeover::default();
        let point = takeover.clone();
        let obey = case.handler();
        let handler = move |m: &Message<'_>| {
            point.wait();
            obey(m)
        };
        let configure = |builder| long_lease(builder).on_error(config::OnError::Retry);
        let instance = case.start_as("a", configure, handler).unwrap();
        takeover.run(&case, &instance);

        let topic = &case.topic;
        let pending = pending_count(&case.server, &stream_key(topic, 0));
        let has_retry = exists(&case.server, &format!("re:r:{{{topic}}}:c"));
        let dead_letters = case.dead_letters().len();
        assert_eq!((pending, has_retry, dead_letters), (1, false, 0), "{body}");
    }
}

/// Starts an instance that loses its lease between acquiring it and its first read.
fn start_too_late(case: &Case) {
    let takeover = Takeover::default();
    let point = takeover.clone();
    let instance = case.start(|builder| long_lease(builder).on_assigned(move |_| point.wait()));
    takeover.run(case, &instance);
}

#[test]
fn former_owner_of_a_leased_queue_cannot_claim_the_jobs_of_its_successor() {
    let case = Case::new(Mode::LEASED_QUEUE, 1);
    let key = stream_key(&case.topic, 0);
    case.redis(&format!("XGROUP CREATE {key} c 0 MKSTREAM"));
    add_pending_for(&case.server, &key, "successor", 0..1);
    let before = pending_entries(&case.server, &key);

    start_too_late(&case);
    assert_eq!(pending_entries(&case.server, &key), before);
    assert_eq!(case.calls.len(), 0);
}

#[test]
fn former_owner_cannot_claim_the_high_water_mark_of_its_successor() {
    let case = Case::new(Mode::TRANSACTIONAL, 1);
    case.publish(0, &["a"]);
    case.start(|builder| builder).finish();
    case.publish(0, &["b"]);
    let mark = || case.redis(&format!("HGET re:hw:{{{}}}:c:0 mark", case.topic));
    let before = mark();

    start_too_late(&case);
    assert_eq!(mark(), before);
    assert_eq!(case.calls.len(), 1);
}

#[test]
fn former_owner_cannot_finish_a_replayed_message() {
    let case = Case::for_replays(Mode::ORDERED, 1);
    case.publish(0, &["dead"]);

    let takeover = Takeover::default();
    let point = takeover.clone();
    let obey = case.handler();
    let handler = move |m: &Message<'_>| {
        if m.replay_id().is_none() {
            return obey(m);
        }
        point.wait();
        Ok(())
    };
    let instance = case.start_as("a", long_lease, handler).unwrap();

    let letters = wait_for_dead_letters(&case.streams, &case.topic, 1);
    let admin = dead_letter_admin(&case.streams, &case.topic);
    admin.replay(&[letters[0].id]).unwrap();

    // A new member polls the leases after 500 ms. Later, only the rejected script can reveal the takeover.
    thread::sleep(2 * SECOND);
    takeover.run(&case, &instance);

    let replays = case.redis(&format!("XLEN re:rt:{{{}}}:c", case.topic));
    assert_eq!(replays.int(), Some(1));
}
