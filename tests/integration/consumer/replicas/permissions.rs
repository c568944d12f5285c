//! The ACL permissions that the wait for replicas needs.

use streamlane::config::AclRole;

use super::*;
use crate::config::acl::{assert_nothing_denied, user_with};

/// The first row is the role of an ordered consumer in version 0.4.
const DENIED: [(&str, &[&str]); 3] = [
    ("both", &["set", "wait"]),
    ("set", &["set"]),
    ("wait", &["wait"]),
];

/// Returns the settings of a user that has the documented role, except the `denied` commands.
fn user_without(servers: &Deployment, mode: Mode, denied: &[&str]) -> Settings {
    let role = if mode.is_queue() {
        AclRole::QueueConsumer
    } else {
        AclRole::OrderedConsumer
    };
    let settings = user_with(
        servers.primary(),
        &servers.topic,
        &[role, AclRole::FieldExpiry],
    );
    let user = format!("[{role:?},FieldExpiry]");
    for command in denied {
        let rule = format!("-{command}");
        run_command(servers.primary(), &["ACL", "SETUSER", &user, &rule]);
    }
    settings
}

fn start(servers: &Deployment, mode: Mode, settings: Settings, calls: &Calls) -> Result<Instance> {
    let streams = Streams::open(settings)?;
    let builder = mode.builder(&streams, &servers.topic);
    Instance::start(mode, streams, builder, calls.handler())
}

fn names_any(text: &str, commands: &[&str]) -> bool {
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '|');
    words.any(|word| {
        word.strip_prefix('+')
            .is_some_and(|c| commands.contains(&c))
    })
}

#[test]
fn documented_role_suffices_with_a_replica() {
    check_rows(ORDERED_AND_QUEUE, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let consumer = start(&servers, mode, user_without(&servers, mode, &[]), &calls).unwrap();

        servers.freeze();
        servers.store(&["waiting"]);
        assert!(!calls.receives("waiting"));
        servers.catch_up();
        calls.wait_for("waiting");
        consumer.stop().into_result().unwrap();
        assert_nothing_denied(servers.primary());
    });
}

#[test]
fn start_names_a_missing_command_with_a_replica() {
    check_rows(DENIED, |denied| {
        let servers = Deployment::start(Topology::Pair, Mode::ORDERED);
        let settings = user_without(&servers, Mode::ORDERED, denied);
        let Err(e) = start(&servers, Mode::ORDERED, settings, &Calls::default()) else {
            panic!("the consumer has started");
        };
        assert!(names_any(&e.to_string(), denied), "{e}");
    });
}

#[test]
fn start_warns_of_a_missing_command_without_a_replica() {
    check_rows(DENIED, |denied| {
        let servers = Deployment::start(Topology::Lone, Mode::ORDERED);
        let (settings, calls) = (
            user_without(&servers, Mode::ORDERED, denied),
            Calls::default(),
        );
        let _consumer = start(&servers, Mode::ORDERED, settings, &calls).unwrap();
        servers.store(&["first"]);
        calls.wait_for("first");

        let is_logged = || warned(&servers.topic).iter().any(|w| names_any(w, denied));
        let was_logged = testing::eventually(RECOVERY_LIMIT, is_logged);
        assert!(was_logged, "{:#?}", warned(&servers.topic));
    });
}

#[test]
fn consumer_that_opts_out_needs_no_permission_to_wait_for_the_replica() {
    let servers = Deployment::start(Topology::Pair, Mode::ORDERED);
    let settings = user_without(&servers, Mode::ORDERED, DENIED[0].1);
    let topic = settings.topic(&servers.topic).wait_for_replicas(0);
    let (settings, calls) = (settings.with_topic(&servers.topic, topic), Calls::default());
    let consumer = start(&servers, Mode::ORDERED, settings, &calls).unwrap();

    servers.store(&["first"]);
    calls.wait_for("first");
    consumer.stop().into_result().unwrap();
    assert_nothing_denied(servers.primary());
}
