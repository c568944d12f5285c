//! Every connection follows a name that moves to the promoted replica, although the old primary stays up.

use std::{
    thread,
    time::{Duration, Instant},
};

use streamlane::{publisher::DeliveryTime, *};

use super::{
    TOPIC,
    deployment::{Deployment, Topology::Endpoint},
    table::run_cases,
};
use crate::support::{replication::promote, *};

/// The only activity of a process.
#[derive(Clone, Copy, Debug)]
enum Role {
    Consumer,
    WorkQueue,
    Transactional,
    LiveReader,
    /// A publisher and a consumer with `wait_for_replicas = 0`.
    WithoutWaits,
}

/// Starts a process. Its consumer is named after `role`.
fn start(url: &str, role: Role, seen: &Seen<String>) -> (Streams, Consumer) {
    let name = format!("{role:?}");
    let mut settings = settings(url, TOPIC, 1).instance_name(&name);
    if let Role::WithoutWaits = role {
        let topic = settings.topic(TOPIC).wait_for_replicas(0);
        settings = settings.with_topic(TOPIC, topic);
    }

    let streams = Streams::open(settings).unwrap();
    let builder = streams.consumer(TOPIC).name(&name);
    let builder = match role {
        Role::Consumer | Role::WithoutWaits => recording(builder, seen),
        Role::WorkQueue => recording(worker(&streams, TOPIC).name(&name), seen),
        Role::LiveReader => recording(streams.reader(TOPIC), seen),
        Role::Transactional => {
            let seen = seen.clone();
            builder.transactional_handler(move |m, _| {
                seen.push(body_text(m));
                Ok(())
            })
        }
    };
    let consumer = builder.start().unwrap();
    wait_until_running(&consumer);
    (streams, consumer)
}

#[test]
fn every_connection_follows_a_name_to_the_promoted_replica() {
    use Role::{Consumer, LiveReader, Transactional, WithoutWaits, WorkQueue};

    // The number of replicas, and the time from the promotion to the move. After 3 s, no write waits for that replica.
    let cases = [(1, Duration::ZERO), (2, Duration::ZERO), (1, ms(6000))];
    run_cases(&cases, |(replicas, delay)| {
        let deployment = Deployment::start(Endpoint(replicas));
        let (old, new) = (deployment.primary(), deployment.replicas()[0]);
        publish(&open(&old.url(), TOPIC, 1), TOPIC, 0..1);

        let roles = [Consumer, WorkQueue, Transactional, LiveReader, WithoutWaits];
        let processes = roles.map(|role| {
            let seen = Seen::default();
            (start(&deployment.url(), role, &seen), seen)
        });
        let [.., ((without_waits, _), _)] = &processes;
        let publisher = without_waits.publisher(TOPIC).unwrap();
        publisher.publish("", "T", "before").unwrap();
        deployment.wait_for_replicas();

        promote(new);
        thread::sleep(delay);
        deployment.endpoint().redirect_to(new).unwrap();
        let moved = Instant::now();
        wait_until("the old primary to have no client", || {
            connections(old, "streams-").is_empty()
        });
        println!(
            "{replicas} replicas, {delay:?}: followed in {:?}",
            moved.elapsed()
        );

        let timer = Record::new("T", "timer");
        let soon = DeliveryTime::After(SHORT);
        publisher.schedule(&timer, soon).unwrap();
        for (role, (_, seen)) in roles.iter().zip(&processes) {
            wait_until(&format!("the timer to reach {role:?}"), || {
                seen.all().contains(&"timer".into())
            });
        }
        assert_eq!(stored_bodies(new, TOPIC, 0).pop().unwrap(), "timer");
    });
}

#[test]
fn name_leads_back_to_the_old_primary_only_once_the_promoted_one_is_gone() {
    run_cases(&[Endpoint(1), Endpoint(2)], |topology| {
        let deployment = Deployment::start(topology);
        let (old, new) = (deployment.primary(), deployment.replicas()[0]);
        let name = deployment.endpoint();
        let settings = settings(&deployment.url(), TOPIC, 1).topic_refresh(SHORT);
        let streams = Streams::open(settings).unwrap();
        let publisher = streams.publisher(TOPIC).unwrap();
        let publish = |body: &str| publisher.publish("", "T", body);
        publish("before").unwrap();

        promote(new);
        name.redirect_to(new).unwrap();
        wait_until("the move", || connections(old, "streams-").is_empty());
        publish("moved").unwrap();

        // A cache still has the old address, for longer than the minimum interval between switches.
        thread::sleep(ms(1000));
        name.redirect_to(old).unwrap();
        let accepted = name.accepted();
        let publishers = connections(new, "streams-pub");
        wait_until("three checks of the name", || {
            publish("stale").unwrap();
            let health = streams.health();
            assert!(health.is_ready(), "{health:?}");
            name.accepted() >= accepted + 3
        });

        // A first reader needs a new connection.
        let reader = recording(streams.reader(TOPIC), &Seen::default());
        let e = reader.start().unwrap_err();
        assert!(e.is_retryable(), "{e}");
        assert!(e.to_string().contains("previous primary"), "{e}");
        publish("refused").unwrap();
        assert_eq!(stored_bodies(old, TOPIC, 0), ["before"]);
        assert_eq!(connections(new, "streams-pub"), publishers);

        new.kill();
        wait_until("the rollback", || publish("rollback").is_ok());
        assert_eq!(stored_bodies(old, TOPIC, 0).pop().unwrap(), "rollback");
    });
}

#[test]
fn name_that_stays_with_its_primary_closes_no_connection_when_a_replica_is_lost() {
    let deployment = Deployment::start(Endpoint(1));
    let settings = settings(&deployment.url(), TOPIC, 1).topic_refresh(SHORT);
    let streams = Streams::open(settings).unwrap();
    let builder = streams.consumer(TOPIC).name("c");
    let _consumer = recording(builder, &Seen::default()).start().unwrap();
    wait_until("the lane", || {
        blocked_lanes(deployment.primary()).len() == 1
    });
    let lanes = || connections(deployment.primary(), "streams-rd");
    let before = lanes();

    deployment.replicas()[0].kill();
    let accepted = deployment.endpoint().accepted();
    wait_until("two checks of the name", || {
        deployment.endpoint().accepted() >= accepted + 2
    });
    assert_eq!(lanes(), before);
}
