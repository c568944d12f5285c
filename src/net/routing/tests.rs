//! Host names with several addresses, and slow lookups.

use std::{net::SocketAddr, time::Duration};

use super::Target;
use crate::{
    error::Result,
    net::transport::resolver::test_names::define,
    testing::{PrivateServer, ServerBuilder, eventually},
};

const TIMEOUT: Duration = Duration::from_secs(5);

fn start(builder: ServerBuilder) -> PrivateServer {
    builder.tcp().start().expect("the server should start")
}

fn sentinel(primary: &PrivateServer) -> PrivateServer {
    let monitor = format!("sentinel monitor main 127.0.0.1 {} 2", primary.port());
    start(PrivateServer::builder().arg("--sentinel").config(monitor))
}

fn address(server: &PrivateServer) -> SocketAddr {
    ([127, 0, 0, 1], server.port()).into()
}

/// Returns the port of the server that a new connection reaches.
fn reached(target: &Target) -> Result<u16> {
    let command = redis::cmd("CONFIG").arg("GET").arg("port").take();
    let mut connection = target.connect("test", None, TIMEOUT)?;
    Ok(connection.query::<(String, u16)>(&command, TIMEOUT)?.1)
}

#[test]
fn each_address_of_a_name_is_a_candidate() {
    let [frozen, primary, other] = [(); 3].map(|()| start(PrivateServer::builder()));
    let replica = start(PrivateServer::builder().config("replicaof 127.0.0.1 1"));
    let node = start(PrivateServer::builder().config("cluster-enabled yes"));
    node.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"])
        .unwrap();
    let state = || node.command(&["CLUSTER", "INFO"]).unwrap().text();
    assert!(eventually(4 * TIMEOUT, || state().contains("state:ok")));

    frozen.pause().unwrap();
    let sentinel = sentinel(&primary);
    for (name, options, servers, expected) in [
        (
            "s.test",
            ",serviceName=main",
            [&frozen, &sentinel],
            &primary,
        ),
        ("f.test", "", [&frozen, &primary], &primary),
        ("r.test", "", [&replica, &primary], &primary),
        ("c.test", "", [&frozen, &node], &node),
    ] {
        define(name, &servers.map(address));
        let target = Target::parse(&format!("{name}{options}")).unwrap();
        let is_reached = || reached(&target).is_ok_and(|port| port == expected.port());
        assert!(eventually(TIMEOUT, is_reached), "{name}");
    }

    define("two.test", &[&primary, &other].map(address));
    let e = reached(&Target::parse("two.test").unwrap()).unwrap_err();
    assert!(e.to_string().contains("several servers"), "{e}");
}

#[test]
fn addresses_of_a_name_can_change() {
    let [old, new, frozen] = [(); 3].map(|()| start(PrivateServer::builder()));
    frozen.pause().unwrap();
    let sentinels = [&old, &new].map(sentinel);
    define("moving.test", &[&frozen, &sentinels[0]].map(address));
    define("growing.test", &[address(&old)]);

    let targets = ["moving.test,serviceName=main", "growing.test"];
    let targets = targets.map(|text| Target::parse(text).unwrap());
    for target in &targets {
        assert_eq!(reached(target).unwrap(), old.port());
    }

    define("moving.test", &[&frozen, &sentinels[1]].map(address));
    define("growing.test", &[&old, &new].map(address));
    old.command(&["REPLICAOF", "127.0.0.1", "1"]).unwrap();
    for target in &targets {
        let has_moved = || reached(target).is_ok_and(|port| port == new.port());
        assert!(eventually(4 * TIMEOUT, has_moved), "{}", target.endpoint());
    }
}

#[test]
fn slow_lookup_does_not_delay_other_names() {
    let server = start(PrivateServer::builder());
    define("slow.test", &[]);
    define("fast.test", &[address(&server)]);
    let slow = Target::parse("slow.test").unwrap();
    slow.connect("test", None, TIMEOUT / 50).unwrap_err();
    for text in ["fast.test", "slow.test,fast.test"] {
        let target = Target::parse(text).unwrap();
        assert_eq!(reached(&target).unwrap(), server.port());
    }
}
