//! The scripted server.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use streamlane::testing::{Client, Reply, eventually};

use crate::support::harness::{Stub, StubResponse};

const LONG: Duration = Duration::from_secs(20);

#[test]
fn default_response_supports_handshake() {
    let stub = Stub::start(|_, _| StubResponse::Default).unwrap();
    let mut c = Client::connect(stub.addr()).unwrap();
    for hello in [&["HELLO"][..], &["hello", "2", "AUTH", "u", "p"]] {
        let reply = c.command(hello).unwrap();
        assert_eq!(reply.items().len(), 14);
        assert_eq!(reply.items()[11].text(), "master");
    }

    assert_eq!(c.command(&["select", "5"]).unwrap().text(), "OK");
    assert_eq!(c.command(&["CLIENT", "SETNAME", "x"]).unwrap().text(), "OK");
    assert_eq!(c.command(&["CLIENT", "ID"]).unwrap().int(), Some(1));
    let unknown = c.command(&["XADD"]).unwrap_err().to_string();
    assert_eq!(unknown, "ERR unknown command 'XADD'");
    let mut second = Client::connect(stub.addr()).unwrap();
    assert_eq!(second.command(&["CLIENT", "ID"]).unwrap().int(), Some(2));
    assert_eq!((stub.accepted(), stub.open()), (2, 2));
    assert_eq!(stub.count("client"), 3);
    assert_eq!(stub.received()[6].connection, 2);

    drop((c, second));
    assert!(eventually(LONG, || stub.open() == 0));
}

#[test]
fn script_can_delay_truncate_and_drop_replies() {
    let mut gets = 0;
    let stub = Stub::start(move |args, _| match &args[0][..] {
        b"GET" => {
            gets += 1;
            StubResponse::Reply(Reply::Int(gets))
        }
        b"SLOW" => StubResponse::Delay(Duration::from_millis(50), b"+late\r\n".to_vec()),
        b"NEVER" => StubResponse::Delay(Duration::from_hours(1), vec![]),
        b"HALF" => StubResponse::Half(b"+half\r\n".to_vec()),
        b"MUTE" => StubResponse::Nothing,
        b"NOISE" => StubResponse::Bytes(b"noise\r\n".to_vec()),
        b"BYE" => StubResponse::Close,
        _ => StubResponse::Default,
    })
    .unwrap();
    let connect = || Client::connect(stub.addr()).unwrap();
    let mut c = connect();
    assert_eq!(c.command(&["GET"]).unwrap().int(), Some(1));

    let start = Instant::now();
    assert_eq!(c.command(&["SLOW"]).unwrap().text(), "late");
    assert!(start.elapsed() >= Duration::from_millis(50));

    c.send(&["MUTE"]).unwrap();
    assert_eq!(c.command(&["GET"]).unwrap().int(), Some(2));
    assert!(c.command(&["NOISE"]).is_err());

    for (command, expected) in [("+HALF\r\n", "+ha"), ("+BYE\r\n", "")] {
        let mut socket = TcpStream::connect(stub.addr()).unwrap();
        socket.write_all(command.as_bytes()).unwrap();
        let mut received = String::new();
        socket.read_to_string(&mut received).unwrap();
        assert_eq!(received, expected);
    }

    // Dropping the stub interrupts a pending delay.
    connect().send(&["NEVER"]).unwrap();
    assert!(eventually(LONG, || stub.count("NEVER") == 1));

    drop(stub);
    assert!(start.elapsed() < LONG * 10);
}
