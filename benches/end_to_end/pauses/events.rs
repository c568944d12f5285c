//! The events that the benchmark stages.

use std::{thread, time::Duration};

use super::{
    servers::{Servers, Topology, fail_over},
    service::{INSTANCES, Service},
};
use crate::BenchResult;

pub(super) struct Event {
    pub(super) label: &'static str,
    pub(super) topology: Topology,
    /// The seconds of traffic from the start of the event.
    pub(super) seconds: u32,
    /// Whether the first instance connects through a relay.
    pub(super) has_relay: bool,
    /// Whether all partitions but one are idle before the event.
    pub(super) starts_idle: bool,
    /// Causes the event. The duration is the length of a second, which a smoke test shortens.
    pub(super) stage: fn(&Servers, &mut Service, Duration) -> BenchResult<()>,
}

const NOTHING: Event = Event {
    label: "no event",
    topology: Topology::Single,
    seconds: 3,
    has_relay: false,
    starts_idle: false,
    stage: |_, _, _| Ok(()),
};

pub(super) const EVENTS: [Event; 9] = [
    NOTHING,
    Event {
        label: "an instance joins",
        stage: |_, service, _| service.add_instance(),
        ..NOTHING
    },
    Event {
        label: "an instance stops",
        stage: |_, service, _| service.stop_oldest(),
        ..NOTHING
    },
    Event {
        label: "rolling deployment",
        seconds: 7,
        stage: |_, service, second| deploy(service, second),
        ..NOTHING
    },
    Event {
        label: "a machine is lost",
        seconds: 10,
        has_relay: true,
        stage: |_, service, _| service.cut_off_first(),
        ..NOTHING
    },
    Event {
        label: "FAILOVER",
        topology: Topology::Pair,
        stage: |servers, _, _| fail_over(servers),
        ..NOTHING
    },
    Event {
        label: "CLUSTER FAILOVER",
        topology: Topology::Cluster,
        stage: |servers, _, _| fail_over(servers),
        ..NOTHING
    },
    Event {
        label: "silent server, busy partitions",
        topology: Topology::OneAddress,
        seconds: 7,
        stage: |servers, _, _| fail_over(servers),
        ..NOTHING
    },
    Event {
        label: "silent server, idle partitions",
        topology: Topology::OneAddress,
        seconds: 7,
        starts_idle: true,
        stage: |servers, _, _| fail_over(servers),
        ..NOTHING
    },
];

/// Replaces each instance after its successor has started.
fn deploy(service: &mut Service, second: Duration) -> BenchResult<()> {
    for _ in 0..INSTANCES {
        service.add_instance()?;
        thread::sleep(second);

        service.stop_oldest()?;
        thread::sleep(second);
    }
    Ok(())
}
