//! Model-based tests of the lease scripts. Members join, leave and crash on a real server with
//! simulated time, and each field's value and expiry is compared with a model.
#![allow(clippy::unwrap_used, reason = "tests")]

mod checks;
mod plan;
mod world;

use std::sync::OnceLock;

use proptest::{collection::btree_set, prelude::*};

use self::world::{Event, MemberProfile, N, Tampering, World};
use super::{release::RELEASE_LEASES, renew::RENEW_LEASES};
use crate::{
    net::scripts::Script,
    testing::PrivateServer,
    wire::{InstanceId, LeaseHolder},
};

fn profiles() -> impl Strategy<Value = MemberProfile> {
    let foreign = MemberProfile {
        foreign: true,
        ..MemberProfile::plain()
    };
    let narrow = (0..=N, btree_set(0..N, 0..6)).prop_map(|(max, rejected)| MemberProfile {
        max,
        excluded: rejected,
        ..MemberProfile::plain()
    });
    let stamped = Just(MemberProfile::stamped());
    prop_oneof![3 => Just(MemberProfile::plain()), 4 => stamped, 2 => narrow, 2 => Just(foreign)]
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let tampering = prop_oneof![
        4 => (0..N).prop_map(Tampering::Lease),
        2 => (0..5u32).prop_map(Tampering::Presence),
        2 => (0..N).prop_map(Tampering::Expiry),
        1 => Just(Tampering::Hash),
        1 => Just(Tampering::Set),
    ];
    let event = prop_oneof![
        4 => (0..5u32, profiles()).prop_map(|(id, profile)| Event::Join(id, profile)),
        16 => (0..8usize).prop_map(Event::Renew),
        6 => (0..8usize).prop_map(Event::Release),
        1 => (0..8usize).prop_map(Event::Leave),
        1 => (0..8usize).prop_map(Event::Die),
        6 => (1..60u32).prop_map(Event::Wait),
        3 => (0..8usize, 1..6u32).prop_map(|(i, rounds)| Event::Silence(i, rounds)),
        1 => (0..8usize).prop_map(Event::Failover),
        3 => tampering.prop_map(Event::Tamper),
    ];
    prop::collection::vec(event, 1..60)
}

#[test]
fn script_after_deadline_has_no_effect() {
    let server = PrivateServer::start().unwrap();
    let run = |script: &Script, args: &[&str], by: u64| {
        let hash = "re:o:{t}:c";
        let set = "re:e:{t}:c";
        let by = by.to_string();
        let command = [
            &["EVAL", script.text, "3", hash, set, "re:w:{t}:c"],
            args,
            &[&by],
        ];
        server.command(&command.concat())
    };

    let fields = || {
        let all = server.command(&["HKEYS", "re:o:{t}:c"]).unwrap();
        all.items().len()
    };

    let now = crate::base::clock::unix_ms(crate::base::clock::wall());
    let renewal = [
        "s",
        "60000",
        "4",
        "i:x",
        "x|a#0badcafe",
        "first",
        "4",
        "1",
        "",
        "",
        "",
        "",
        "process:0badcafe,60000,1",
        "0",
        "",
        "",
    ];
    let release = ["s", "60000", "4", "x|a#0badcafe", "0", "1", "i:x"];
    for (script, args, before, after) in [
        (&RENEW_LEASES, &renewal[..], 0, 7),
        (&RELEASE_LEASES, &release[..], 7, 3),
    ] {
        let late = run(script, args, now - 60_000).unwrap_err();
        assert!(late.to_string().contains("LATE"), "{late}");
        assert_eq!(fields(), before);
        run(script, args, now + 60_000).unwrap();
        assert_eq!(fields(), after);
    }
}

/// Two members with four partitions each, of which the second has just seen the stamp of the first.
fn pair(server: &PrivateServer) -> World {
    let mut world = World::new(server);
    for id in 0..2 {
        world.join(id, MemberProfile::stamped());
    }
    for _ in 0..3 {
        for i in 0..2 {
            world.renew(i);
            world.release(i, false);
        }
    }

    assert_eq!(world.members[1].rebalancer.held().len(), 4);
    world
}

#[test]
fn silent_member_is_removed_and_never_restores_its_leases() {
    let server = PrivateServer::start().unwrap();
    let mut world = pair(&server);
    for expected in [4, 4, 8] {
        world.apply(Event::Silence(0, 1));
        assert_eq!(world.members[1].rebalancer.held().len(), expected);
    }

    world.leave(1);
    assert_eq!(world.members[0].rebalancer.held().len(), 4);
    for expected in [0, 8] {
        world.renew(0);
        assert_eq!(world.members[0].rebalancer.held().len(), expected);
    }
}

#[test]
fn renewal_just_before_a_removal_prevents_it() {
    let server = PrivateServer::start().unwrap();
    let mut world = pair(&server);
    world.apply(Event::Silence(0, 2));
    world.renew(0);
    world.apply(Event::Silence(0, 1));
    assert_eq!(world.members[1].rebalancer.held().len(), 4);
}

/// The new primary has the stamp that the second member has been watching, but the first has a later fence.
#[test]
fn failover_that_loses_a_renewal_restarts_the_takeover_timeout() {
    let server = PrivateServer::start().unwrap();
    let mut world = pair(&server);
    world.apply(Event::Silence(0, 2));
    world.apply(Event::Failover(0));
    for expected in [4, 4, 4, 8] {
        world.apply(Event::Silence(0, 1));
        assert_eq!(world.members[1].rebalancer.held().len(), expected);
    }
}

/// Lets the members rebalance, and returns the instance that owns each partition.
fn settle(world: &mut World) -> Vec<InstanceId> {
    for _ in 0..3 {
        for i in world.alive().into_iter().rev() {
            world.renew(i);
            world.release(i, false);
        }
    }
    world.assert_converged();

    let owner = |p| LeaseHolder::read(world.owner(p).unwrap().as_bytes()).instance();
    (0..N).map(owner).collect()
}

#[test]
fn join_moves_partitions_only_to_the_new_member_and_a_restart_moves_none() {
    let server = PrivateServer::start().unwrap();
    let mut world = World::new(&server);
    let mut before = Vec::new();
    for id in 0..N + 3 {
        world.join(id, MemberProfile::plain());
        let after = settle(&mut world);
        let joined = world.members.last_mut().unwrap();
        for (old, new) in before.iter().zip(&after) {
            assert!(new == old || *new == joined.token.instance());
        }

        joined.alive = false;
        joined.rebalancer.clear();
        world.join(id, MemberProfile::plain());
        assert_eq!(settle(&mut world), after);
        before = after;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn members_never_share_a_partition_and_settle_evenly(events in events()) {
        static SERVER: OnceLock<PrivateServer> = OnceLock::new();
        let server = SERVER.get_or_init(|| PrivateServer::start().unwrap());
        let mut world = World::new(server);
        for event in events {
            world.apply(event);
        }
        // Other implementations never repair a field without an expiry, so add a streamlane member.
        if world
            .alive()
            .iter()
            .all(|i| world.members[*i].profile.foreign)
        {
            world.join(9, MemberProfile::plain());
        }
        world.converge();
        world.assert_converged();
    }
}
