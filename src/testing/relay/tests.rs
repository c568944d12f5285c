use std::io::ErrorKind;

use super::*;
use crate::testing::{Client, eventually, sleep};

const LONG: Duration = Duration::from_secs(20);

fn setup() -> (PrivateServer, Relay, Client) {
    let server = PrivateServer::start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let client = Client::connect(relay.addr()).unwrap();
    (server, relay, client)
}

fn ping(client: &mut Client) -> io::Result<String> {
    client.command(&["PING"]).map(|r| r.text())
}

/// Asserts that a read times out while the connection stays open.
fn assert_silent(client: &mut Client) {
    client.set_timeout(Duration::from_millis(100)).unwrap();
    let e = client.receive().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::WouldBlock, "{e}");
    client.set_timeout(LONG).unwrap();
}

#[test]
fn forwards_data_without_faults() {
    let (server, relay, mut client) = setup();
    let big = vec![b'x'; 3_000_000];
    client.command(&[b"SET", &b"k"[..], &big]).unwrap();
    assert_eq!(
        client.command(&["GET", "k"]).unwrap(),
        crate::testing::Reply::Bulk(big)
    );
    assert_eq!((relay.accepted(), relay.open()), (1, 1));

    drop(client);
    assert!(eventually(LONG, || relay.open() == 0));
    assert!(relay.url().starts_with("redis://127.0.0.1:"));
    let tcp = PrivateServer::builder().tcp().start().unwrap();
    let relay = Relay::to_addr(([127, 0, 0, 1], tcp.port()).into()).unwrap();
    assert_eq!(
        ping(&mut Client::connect(relay.addr()).unwrap()).unwrap(),
        "PONG"
    );
    drop(server);
}

#[test]
fn black_hole_affects_only_existing_connections() {
    let (_server, relay, mut old) = setup();
    ping(&mut old).unwrap();
    for way in [Direction::Requests, Direction::Replies] {
        relay.fault_existing(way, Fault::BlackHole);
    }

    old.send(&["PING"]).unwrap();
    assert_silent(&mut old);
    let mut new = Client::connect(relay.addr()).unwrap();
    assert_eq!(ping(&mut new).unwrap(), "PONG");

    // A black hole also holds back the close.
    relay.fault_existing(Direction::Requests, Fault::BlackHole);
    drop(new);
    let noticed = eventually(Duration::from_millis(100), || relay.open() < 2);
    assert!(!noticed);

    relay.heal();
    assert_eq!(old.receive().unwrap().text(), "PONG");
    assert!(eventually(LONG, || relay.open() == 1));
}

#[test]
fn fault_new_affects_only_new_connections() {
    let (_server, relay, mut old) = setup();
    ping(&mut old).unwrap();
    relay.fault_new(Direction::Replies, Fault::BlackHole);
    let mut new = Client::connect(relay.addr()).unwrap();
    new.send(&["PING"]).unwrap();
    assert_silent(&mut new);
    assert_eq!(ping(&mut old).unwrap(), "PONG");
}

#[test]
fn command_is_applied_when_reply_is_discarded() {
    let (server, relay, mut client) = setup();
    relay.fault(Direction::Replies, Fault::Swallow);
    client.send(&["INCR", "n"]).unwrap();
    assert_silent(&mut client);
    assert_eq!(server.command(&["GET", "n"]).unwrap().int(), Some(1));
    // Discarded data is not delivered later.
    relay.heal();
    assert_eq!(ping(&mut client).unwrap(), "PONG");
}

#[test]
fn delays_hold_bytes_back_and_can_be_lifted() {
    let (_server, relay, mut client) = setup();
    let start = clock::now();
    let delay = Duration::from_millis(60);
    relay.fault(Direction::Replies, Fault::Delay(delay));
    ping(&mut client).unwrap();
    assert!(start.elapsed() >= delay);

    relay.fault(Direction::Requests, Fault::Delay(Duration::from_hours(1)));
    client.send(&["PING"]).unwrap();
    assert_silent(&mut client);

    relay.heal();
    assert_eq!(client.receive().unwrap().text(), "PONG");
}

#[test]
fn a_trickle_passes_byte_by_byte() {
    let (_server, relay, mut client) = setup();
    let start = clock::now();
    let each = Duration::from_millis(5);
    relay.fault(Direction::Replies, Fault::Trickle(each));
    assert_eq!(ping(&mut client).unwrap(), "PONG");
    assert!(start.elapsed() >= each * "+PONG\r\n".len() as u32);
}

#[test]
fn cut_after_closes_at_byte_limit() {
    let (_server, relay, mut client) = setup();
    relay.fault(Direction::Replies, Fault::CutAfter(7 + 3));
    assert_eq!(ping(&mut client).unwrap(), "PONG");

    client.send(&["PING"]).unwrap();
    for want in [Some(b'+'), Some(b'P'), Some(b'O'), None] {
        assert_eq!(client.byte().unwrap(), want);
    }
    assert!(eventually(LONG, || relay.open() == 0));

    // The limit is per connection.
    let mut next = Client::connect(relay.addr()).unwrap();
    assert_eq!(ping(&mut next).unwrap(), "PONG");
}

#[test]
fn closing_and_resetting_look_different_to_the_client() {
    let (server, relay, mut client) = setup();
    ping(&mut client).unwrap();
    relay.close();
    assert_eq!(client.byte().unwrap(), None);

    let mut client = Client::connect(relay.addr()).unwrap();
    ping(&mut client).unwrap();
    relay.reset();
    assert_eq!(
        client.byte().unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    assert_eq!(relay.open(), 0);
    let clients = || server.command(&["CLIENT", "LIST"]).unwrap().text();
    assert!(eventually(LONG, || clients().lines().count() == 1));
}

/// A process that another thread is spawning has such a copy until `exec`.
#[test]
#[cfg(target_os = "linux")]
fn connection_ends_although_its_socket_has_a_copy() {
    let close: fn(&Relay) = Relay::close;
    for (end, expected) in [
        (close, Ok(None)),
        (Relay::reset, Err(ErrorKind::ConnectionReset)),
    ] {
        let (_server, relay, mut client) = setup();
        ping(&mut client).unwrap();
        let _copy = relay.shared.state.lock().links[&1].ends[0]
            .try_clone()
            .unwrap();
        end(&relay);
        assert_eq!(client.byte().map_err(|e| e.kind()), expected);
    }
}

#[test]
fn reset_does_not_block_on_client_that_stopped_reading() {
    let (server, relay, mut client) = setup();
    server
        .command(&["SET", "k", &"x".repeat(20_000_000)])
        .unwrap();
    client.send(&["GET", "k"]).unwrap();
    assert_eq!(client.byte().unwrap(), Some(b'$'));

    // All buffers are full once the server's output buffer stops shrinking.
    let waiting = || {
        let list = server.command(&["CLIENT", "LIST"]).unwrap().text();
        let (_, omem) = list.split_once(" omem=").unwrap();
        omem.split(' ').next().unwrap().parse::<u64>().unwrap()
    };

    let mut before = 0;
    let full = || {
        sleep(Duration::from_millis(50));
        let now = waiting();
        std::mem::replace(&mut before, now) == now && now > 0
    };
    assert!(eventually(LONG, full));

    let start = clock::now();
    relay.reset();
    assert!(start.elapsed() < LONG);
}

#[test]
fn new_connections_can_be_refused_for_a_while() {
    let (server, relay, mut old) = setup();
    ping(&mut old).unwrap();
    relay.refuse_new(true).unwrap();
    relay.refuse_new(true).unwrap();
    let rejected = Client::connect(relay.addr()).unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::ConnectionRefused);
    assert_eq!(ping(&mut old).unwrap(), "PONG");

    relay.refuse_new(false).unwrap();
    relay.refuse_new(false).unwrap();
    let mut new = Client::connect(relay.addr()).unwrap();
    assert_eq!(ping(&mut new).unwrap(), "PONG");
    assert_eq!(relay.accepted(), 2);

    // If the server is down, the connection is accepted and then closed.
    server.kill();
    let mut none = Client::connect(relay.addr()).unwrap();
    assert!(none.byte().unwrap_or(None).is_none());
    assert!(eventually(LONG, || relay.accepted() == 3));
}
