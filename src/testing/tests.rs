use std::{collections::BTreeSet, net::TcpStream, time::Duration};

use super::listener::{Listener, Port};

#[test]
fn listener_can_restart_on_same_port() {
    let (tx, rx) = crossbeam_channel::unbounded();
    let again = tx.clone();
    let port = Port::free().unwrap();
    let l = Listener::start(&port, "listen", move |s| tx.send(s).unwrap()).unwrap();
    let _first = TcpStream::connect(port.addr()).unwrap();
    rx.recv_timeout(Duration::from_secs(10)).unwrap();
    drop(l);
    assert!(TcpStream::connect(port.addr()).is_err());

    let _l = Listener::start(&port, "listen", move |s| again.send(s).unwrap()).unwrap();
    let _second = TcpStream::connect(port.addr()).unwrap();
    rx.recv_timeout(Duration::from_secs(10)).unwrap();
}

#[test]
fn reserved_ports_are_unique_without_listeners() {
    let mut ports: Vec<_> = (0..200).map(|_| Port::free().unwrap()).collect();
    ports.sort_by_key(Port::number);
    assert!(
        ports
            .windows(2)
            .all(|two| two[0].number() < two[1].number())
    );
}

#[test]
fn released_ports_are_not_reused_soon() {
    let numbers: BTreeSet<_> = (0..300).map(|_| Port::free().unwrap().number()).collect();
    assert_eq!(numbers.len(), 300);
}
