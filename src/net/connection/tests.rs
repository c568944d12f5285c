use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::net::UnixStream,
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use redis::cmd;

use super::{error_context::key_of, *};
use crate::{
    base::clock,
    config::Settings,
    error::ServerErrorKind,
    net::{
        Target,
        transport::{CircuitBreaker, Interrupt, STOP},
    },
    testing::{PrivateServer, ServerBuilder},
};

const LONG: Duration = Duration::from_secs(20);
const SHORT: Duration = Duration::from_millis(200);
const GREETING: &[u8] =
    b"*4\r\n$7\r\nversion\r\n$5\r\n7.0.0\r\n$4\r\nrole\r\n$6\r\nmaster\r\n+OK\r\n+PONG\r\n";

fn dial(target: &Target) -> Result<Connection> {
    target.connect("test", None, LONG)
}

fn breaker(target: &Target) -> Arc<CircuitBreaker> {
    CircuitBreaker::of(&target.options().addresses[0], target.options())
}

fn attempts(target: &Target) -> u64 {
    breaker(target).attempts()
}

/// Sleeps briefly between polls.
fn sleep_briefly() {
    Interrupt::default().sleep(Duration::from_millis(1), 0);
}

fn start_server(args: &[&str]) -> PrivateServer {
    let args = args.iter().copied();
    let builder = args.fold(PrivateServer::builder(), ServerBuilder::arg);
    builder.start().unwrap()
}

fn target_of(server: &PrivateServer, query: &str) -> Target {
    let path = server.socket_path();
    Target::parse(&format!("unix://{}{query}", path.display())).unwrap()
}

/// Starts a listener that handles each connection with the next of `scripts`.
fn stub(scripts: Vec<Box<dyn FnOnce(TcpStream) + Send>>) -> Target {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = Target::parse(&listener.local_addr().unwrap().to_string()).unwrap();
    thread::Builder::new()
        .name("stub".into())
        .spawn(move || {
            for script in scripts {
                script(listener.accept().unwrap().0);
            }
        })
        .unwrap();
    target
}

/// Reads up to the `PING` that ends the handshake.
fn read_handshake(peer: &mut TcpStream) {
    let mut received = Vec::new();
    let mut buf = [0; 512];
    while !received.ends_with(b"PING\r\n") {
        let n = peer.read(&mut buf).unwrap();
        assert!(n > 0, "client disconnected during the handshake");
        received.extend_from_slice(&buf[..n]);
    }
}

/// Completes the handshake, reads one command, then runs `then`.
fn after_a_command(
    then: impl FnOnce(TcpStream) + Send + 'static,
) -> Box<dyn FnOnce(TcpStream) + Send> {
    Box::new(move |mut peer| {
        read_handshake(&mut peer);
        peer.write_all(GREETING).unwrap();
        let n = peer.read(&mut [0; 512]).unwrap();
        assert!(n > 0);
        then(peer);
    })
}

/// Discards input until the client disconnects.
fn silence(mut peer: TcpStream) {
    let _ = peer.read_to_end(&mut Vec::new());
}

#[test]
fn special_character_passwords_work_and_database_is_selected() {
    let server = start_server(&["--requirepass", "p@s#s/%25+:=?&x", "--databases", "6"]);
    let encoded = target_of(&server, "?db=5&pass=p%40s%23s%2F%2525%2B%3A%3D%3F%26x");
    let plain = Settings::default()
        .url(encoded.endpoint())
        .password("p@s#s/%25+:=?&x");

    let with_query = |query| {
        plain
            .clone()
            .url(format!("unix://{}?{query}", encoded.endpoint()))
    };

    let dial_with = |settings: &Settings| dial(&Target::new(settings.connect_options().unwrap()));
    let mut con = dial(&encoded).unwrap();
    let info = con.call(cmd("INFO").arg("server"), LONG).unwrap();
    let info: String = redis::from_redis_value(info).unwrap();
    let version = format!("_version:{}\r\n", con.server_version().unwrap());
    assert!(info.contains(&version), "{version} {info}");

    con.call(cmd("SET").arg("k").arg("v"), LONG).unwrap();
    let name = con.call(cmd("CLIENT").arg("GETNAME"), LONG).unwrap();
    assert_eq!(name, Value::BulkString(b"test".to_vec()));
    let mut other = dial_with(&plain).unwrap();
    assert_eq!(other.call(&cmd("DBSIZE"), LONG).unwrap(), Value::Int(0));
    let mut named = dial_with(&with_query("user=default&db=5")).unwrap();
    assert_eq!(named.call(&cmd("DBSIZE"), LONG).unwrap(), Value::Int(1));

    let e = dial(&target_of(&server, "?pass=wr0ng")).unwrap_err();
    assert_eq!(
        (e.kind(), e.server_error_kind()),
        (ErrorKind::Connect, Some(ServerErrorKind::Auth))
    );
    assert_eq!(e.endpoint(), server.socket_path().to_str());
    assert!(!e.to_string().contains("wr0ng"));
    let e = dial(&target_of(&server, "")).unwrap_err();
    assert!(e.message().contains("password is required"), "{e}");
    let e = dial_with(&with_query("db=99")).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config);
    assert!(e.message().contains("no database 99"), "{e}");
}

#[test]
fn handshake_tolerates_denied_optional_commands() {
    let server = start_server(&[
        "--user", "bob", "on", ">pw", "~*", "&*", "+@all", "-client", "-ping",
    ]);
    let target = target_of(&server, "?user=bob&pass=pw&db=3");
    let mut con = target.connect("ein Name mit Lücken", None, LONG).unwrap();
    let user = con.call(cmd("ACL").arg("WHOAMI"), LONG).unwrap();
    assert_eq!(user, Value::BulkString(b"bob".to_vec()));

    let e = con.call(cmd("CLIENT").arg("ID"), LONG).unwrap_err();
    assert_eq!(
        (e.server_error_kind(), e.key()),
        (Some(ServerErrorKind::NoPermission), None)
    );
}

#[test]
fn error_reply_keeps_connection_and_names_command() {
    let server = start_server(&[]);
    let mut con = dial(&target_of(&server, "")).unwrap();
    con.call(cmd("SET").arg("k").arg("v"), LONG).unwrap();
    let e = con.call(cmd("xlen").arg("k"), LONG).unwrap_err();
    assert_eq!(
        (e.operation(), e.key(), e.server_code()),
        ("XLEN", Some("k"), Some("WRONGTYPE"))
    );
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Server, Outcome::NotApplied)
    );
    assert_eq!(e.endpoint(), Some(con.endpoint()));

    let mut read = cmd("XREAD");
    read.arg("STREAMS").arg("k").arg("0");
    let cmds = [
        cmd("INCR").arg("n").clone(),
        read,
        cmd("GET").arg("k").clone(),
    ];
    let replies = con.pipeline(&cmds, LONG).unwrap();
    assert_eq!(replies[0].as_ref().unwrap(), &Value::Int(1));

    let e = replies[1].as_ref().unwrap_err();
    assert_eq!((e.operation(), e.key()), ("XREAD", Some("k")));
    assert_eq!(
        replies[2].as_ref().unwrap(),
        &Value::BulkString(b"v".to_vec())
    );
    assert!(con.pipeline(&[], LONG).unwrap().is_empty());
    assert!(!con.is_broken());
}

#[test]
fn connection_that_the_kernel_timed_out_is_lost_without_an_outage() {
    let server = start_server(&[]);
    let target = target_of(&server, "");
    let con = dial(&target).unwrap();
    let e = con
        .channel
        .node
        .fail(rustix::io::Errno::TIMEDOUT.into(), Duration::ZERO);
    assert_eq!((e.kind(), target.outage()), (ErrorKind::Io, None), "{e}");
}

#[test]
fn frozen_server_times_out_and_late_reply_is_discarded() {
    let server = start_server(&[]);
    let target = target_of(&server, "");
    let mut con = dial(&target).unwrap();
    con.call(cmd("MSET").arg("a").arg("1").arg("b").arg("2"), LONG)
        .unwrap();
    server.pause().unwrap();

    let started = clock::now();
    let e = con.call(cmd("GET").arg("a"), SHORT).unwrap_err();
    assert!(started.elapsed() < LONG);
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Timeout, Outcome::Unknown)
    );
    assert!(e.is_retryable() && e.key() == Some("a"));
    assert!(e.to_string().contains(": no reply within 200 ms"), "{e}");

    let e = target.connect("test", None, SHORT).unwrap_err();
    assert_eq!(
        (e.kind(), e.message()),
        (ErrorKind::Connect, "no reply to HELLO within 200 ms")
    );

    server.resume().unwrap();
    let e = con.call(cmd("GET").arg("b"), LONG).unwrap_err();
    assert!(con.is_broken());
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Io, Outcome::NotApplied)
    );
    let mut con = dial(&target).unwrap();
    let b = con.call(cmd("GET").arg("b"), LONG).unwrap();
    assert_eq!(b, Value::BulkString(b"2".to_vec()));
}

#[test]
fn connection_closed_while_idle_fails_before_sending() {
    let server = start_server(&[]);
    let target = target_of(&server, "");
    let mut admin = dial(&target).unwrap();
    for _ in 0..50 {
        let mut con = dial(&target).unwrap();
        let before = attempts(&target);
        let mut kill = cmd("CLIENT");
        kill.arg("KILL")
            .arg("TYPE")
            .arg("normal")
            .arg("SKIPME")
            .arg("yes");

        admin.call(&kill, LONG).unwrap();
        let e = con.call(cmd("INCR").arg("n"), LONG).unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Io, Outcome::NotApplied),
            "{e}"
        );

        dial(&target)
            .unwrap()
            .call(cmd("INCR").arg("n"), LONG)
            .unwrap();
        assert_eq!(attempts(&target), before + 1);
    }

    let n = admin.call(cmd("GET").arg("n"), LONG).unwrap();
    assert_eq!(n, Value::BulkString(b"50".to_vec()));
}

#[test]
fn reconnect_attempts_are_shared_during_outage() {
    let server = start_server(&[]);
    let target = target_of(&server, "");
    let mut cons: Vec<_> = (0..17).map(|_| dial(&target).unwrap()).collect();
    let before = attempts(&target);
    server.kill();

    let died = clock::now();
    thread::scope(|s| {
        let lanes: Vec<_> = cons
            .iter_mut()
            .map(|con| {
                s.spawn(|| {
                    con.call(&cmd("PING"), LONG).unwrap_err();
                    while let Err(e) = dial(&target) {
                        assert_eq!(e.kind(), ErrorKind::Connect);
                        assert!(died.elapsed() < LONG);
                    }
                })
            })
            .collect();

        while attempts(&target) < before + 3 {
            assert!(died.elapsed() < LONG);
            sleep_briefly();
        }

        server.restart().unwrap();
        for lane in lanes {
            lane.join().unwrap();
        }
    });

    // The threads share one schedule during the outage, and then connect once each.
    let spent = attempts(&target) - before;
    let next = |ms: &u128| Some(ms + (ms / 10).clamp(10, 1000));
    let schedule = std::iter::successors(Some(0), next);
    let due = schedule.take_while(|ms| *ms <= died.elapsed().as_millis());
    assert!(spent <= due.count() as u64 + 2 + 17, "{spent}");
}

#[test]
fn handshake_with_silent_peer_honours_timeout_and_stop() {
    let target = stub(vec![Box::new(silence), Box::new(silence)]);
    let started = clock::now();
    let e = target.connect("test", None, SHORT).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Connect);
    assert_eq!(e.endpoint(), Some(target.endpoint()));

    // The first attempt spends up to half of its timeout on resolving the address.
    let mut expected = (100..=200).map(|ms| format!("no reply to HELLO within {ms} ms"));
    assert!(expected.any(|message| message == e.message()), "{e}");

    let interrupt = Arc::new(Interrupt::default());
    thread::scope(|s| {
        let dialler = s.spawn(|| target.connect("test", Some(&interrupt), LONG));
        while attempts(&target) < 2 {
            assert!(started.elapsed() < LONG);
            sleep_briefly();
        }
        interrupt.abort(STOP);
        assert_eq!(
            dialler.join().unwrap().unwrap_err().kind(),
            ErrorKind::Stopped
        );
    });
    assert!(started.elapsed() < LONG);
}

#[test]
fn interrupt_aborts_call_without_tripping_circuit_breaker() {
    let asked = Arc::new(AtomicU32::new(0));
    let received = Arc::clone(&asked);
    let target = stub(vec![after_a_command(move |peer| {
        received.store(1, Ordering::SeqCst);
        silence(peer);
    })]);
    let interrupt = Arc::new(Interrupt::default());
    let mut con = target.connect("test", Some(&interrupt), LONG).unwrap();
    thread::scope(|s| {
        let caller = s.spawn(|| con.call(&cmd("INFO"), LONG).unwrap_err());
        while asked.load(Ordering::SeqCst) == 0 {
            sleep_briefly();
        }
        interrupt.abort(crate::net::signals::REBUILD);
        let e = caller.join().unwrap();
        assert_eq!(
            (e.message(), e.outcome()),
            ("connection closed by this process", Outcome::Unknown)
        );
    });
    assert!(con.is_broken() && breaker(&target).is_healthy());
}

#[test]
fn incomplete_reply_has_unknown_outcome() {
    let half = |text: &'static [u8]| {
        after_a_command(move |mut peer| {
            peer.write_all(text).unwrap();
            silence(peer);
        })
    };

    let reset = after_a_command(|peer| {
        let peer = socket2::Socket::from(peer);
        peer.set_linger(Some(Duration::ZERO)).unwrap();
    });
    let trickle = after_a_command(|mut peer| {
        while peer.write_all(b"*1\r\n").is_ok() {
            sleep_briefly();
        }
    });
    for (script, kind) in [
        (half(b""), ErrorKind::Timeout),
        (half(b"$5\r\nab"), ErrorKind::Timeout),
        (half(b"what?\r\n"), ErrorKind::Protocol),
        (half(b"+OK\r\n+OK\r\n"), ErrorKind::Protocol),
        (after_a_command(drop), ErrorKind::Io),
        (reset, ErrorKind::Io),
        (trickle, ErrorKind::Timeout),
    ] {
        let target = stub(vec![script]);
        let mut con = dial(&target).unwrap();
        assert!(breaker(&target).is_healthy());

        // On a busy machine, a short timeout could expire before the stub has answered.
        let timeout = match kind {
            ErrorKind::Timeout => SHORT,
            _ => LONG,
        };
        let started = clock::now();
        let e = con.call(cmd("INCR").arg("n"), timeout).unwrap_err();
        assert_eq!((e.kind(), e.outcome()), (kind, Outcome::Unknown), "{e}");
        assert!(con.is_broken() && started.elapsed() < LONG);
        // A short timeout indicates nothing about the server.
        assert_eq!(breaker(&target).is_healthy(), kind == ErrorKind::Timeout);
        let e = con.call(&cmd("PING"), SHORT).unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Io, Outcome::NotApplied)
        );
        assert_eq!(
            con.send(b"x", SHORT).unwrap_err().outcome(),
            Outcome::NotApplied
        );
    }
}

#[test]
fn surplus_reply_to_a_pipeline_closes_the_connection() {
    let pipelines: [fn(&mut Connection) -> Result<usize>; 2] = [
        |con| Ok(con.pipeline(&[cmd("PING")], LONG)?.len()),
        |con| {
            con.send(&cmd("PING").get_packed_command(), LONG)?;
            Ok(con.read_replies(1, LONG)?.len())
        },
    ];
    for run in pipelines {
        let target = stub(vec![after_a_command(|mut peer| {
            peer.write_all(b"+PONG\r\n+PONG\r\n").unwrap();
            silence(peer);
        })]);
        let mut con = dial(&target).unwrap();
        assert_eq!(run(&mut con).unwrap_err().kind(), ErrorKind::Protocol);
        assert!(con.is_broken());
    }
}

#[test]
fn maxclients_and_loading_errors_are_retryable() {
    let full = |mut peer: TcpStream| {
        peer.write_all(b"-ERR max number of clients reached\r\n")
            .unwrap();
    };

    let loading = |mut peer: TcpStream| {
        read_handshake(&mut peer);
        let text = b"-LOADING Redis is loading the dataset in memory\r\n";
        peer.write_all(&text.repeat(3)).unwrap();
    };
    let target = stub(vec![
        Box::new(full),
        Box::new(loading),
        after_a_command(silence),
    ]);
    let e = dial(&target).unwrap_err();
    assert_eq!(e.server_error_kind(), Some(ServerErrorKind::Transient));
    assert!(
        e.is_retryable() && e.message().contains("maxclients"),
        "{e}"
    );

    let e = dial(&target).unwrap_err();
    assert_eq!(
        (e.server_error_kind(), e.is_retryable()),
        (Some(ServerErrorKind::Loading), true)
    );
    dial(&target).unwrap();
}

#[test]
fn readonly_error_invalidates_all_connections_to_server() {
    let server = start_server(&[]);
    let target = target_of(&server, "");
    let mut one = dial(&target).unwrap();
    let mut other = dial(&target).unwrap();

    let role = |c: &mut Connection, host: &str, port: &str| {
        let mut role = cmd("REPLICAOF");
        c.call(role.arg(host).arg(port), LONG).unwrap();
    };
    role(&mut one, "127.0.0.1", "1");
    let reads = |c: &mut Connection| c.call(cmd("EXISTS").arg("k"), LONG).is_ok();
    assert!(reads(&mut other), "reads should still succeed on a replica");

    let e = one.call(cmd("SET").arg("k").arg("v"), LONG).unwrap_err();
    assert_eq!(
        e.server_error_kind(),
        Some(ServerErrorKind::ReadOnly),
        "{e}"
    );
    assert!(one.is_outdated() && other.is_outdated());

    let e = other.check_idle().unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Io, Outcome::NotApplied)
    );
    assert!(!reads(&mut other));
    dial(&target).unwrap_err();

    let mut operator = UnixStream::connect(server.socket_path()).unwrap();
    operator.write_all(b"REPLICAOF NO ONE\r\n").unwrap();
    operator.read_exact(&mut [0; 5]).unwrap();
    let mut new = dial(&target).unwrap();
    assert!(!new.is_outdated());

    one.on_error_reply(e.message().as_bytes());
    one.on_error_reply(b"READONLY of old");
    assert!(
        reads(&mut new),
        "an old connection's error must not invalidate a new one"
    );
}

#[test]
fn exchange_reads_all_replies_and_names_the_first_failed_command() {
    let server = start_server(&[]);
    let mut con = dial(&target_of(&server, "")).unwrap();
    let encode = |out: &mut Vec<u8>| {
        resp::encode_command(out, &[b"SET", b"text", b"x"]);
        resp::encode_command(out, &[b"XLEN", b"text"]);
        resp::encode_command(out, &[b"NONSENSE"]);
        resp::encode_command(out, &[b"STRLEN", b"text"]);
        4
    };

    let mut seen = Vec::new();
    let exchanged = con.exchange(LONG, encode, |i, reply| {
        seen.push((i, reply.text()?.to_vec()));
        Ok(())
    });
    assert_eq!(seen, [(0, b"OK".to_vec()), (3, b"1".to_vec())]);
    let e = exchanged.unwrap_err();
    assert_eq!((e.operation(), e.key()), ("XLEN", Some("text")));
    assert_eq!(e.server_code(), Some("WRONGTYPE"));
    assert_eq!(e.endpoint(), Some(con.endpoint()));
    let pong = con.request(LONG, |out| resp::encode_command(out, &[b"PING"]));
    assert_eq!(pong.unwrap().text().unwrap(), b"PONG");
}

#[test]
fn raw_send_and_receive() {
    let server = start_server(&[]);
    let mut con = dial(&target_of(&server, "")).unwrap();
    let mut buf = [0; 64];
    for spin in [Duration::ZERO, SHORT] {
        con.send(b"*1\r\n$4\r\nPING\r\n", LONG).unwrap();
        let n = con.recv(&mut buf, spin, LONG).unwrap();
        assert_eq!(&buf[..n], b"+PONG\r\n");
    }

    con.check_idle().unwrap();
    let e = con.recv(&mut buf, Duration::ZERO, SHORT).unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Timeout, Outcome::Unknown)
    );
    assert!(con.is_broken());
}

#[test]
fn first_key_is_extracted_from_commands() {
    for (line, key) in [
        ("GET k", Some("k")),
        ("EVALSHA abc 1 k v", Some("k")),
        ("EVAL abc 0 v", None),
        ("XREADGROUP GROUP g c COUNT 1 STREAMS k >", Some("k")),
        ("XGROUP CREATE k g 0", Some("k")),
        ("CONFIG GET maxmemory", None),
        ("TIME", None),
    ] {
        let args: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let found = key_of(line.split(' ').next().unwrap(), &args);
        assert_eq!(found, key.map(str::as_bytes), "{line}");
    }
}

#[test]
fn zero_timeout_does_not_trip_circuit_breaker() {
    let server = start_server(&[]);
    let target = target_of(&server, "");
    let e = target.connect("test", None, Duration::ZERO).unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Connect, Outcome::NotApplied)
    );
    assert!(
        breaker(&target).outage().is_none(),
        "the server should not be marked as down"
    );
    dial(&target).unwrap();
}

#[test]
fn duplex_returns_first_failure_to_all_callers() {
    let hangs_up = |peer: TcpStream| drop(peer);
    let target = stub(vec![after_a_command(hangs_up), after_a_command(silence)]);
    let duplex = || Duplex::new(dial(&target).unwrap());
    let text = |e: &Error| e.message().to_owned();

    let ended = duplex();
    ended.send(b"PING\r\n", LONG).unwrap();
    let first = ended.recv(&mut [0; 9], LONG).unwrap_err();
    let (taken, second) = ended.send(b"PING\r\n", LONG).unwrap_err();
    assert_eq!((taken, text(&second)), (0, text(&first)));
    assert_eq!(text(&ended.check_idle().unwrap_err()), text(&second));

    let ended = duplex();
    ended.send(b"PING\r\n", LONG).unwrap();
    assert_eq!(ended.recv(&mut [0; 9], SHORT).unwrap(), None);
    let (given_up, cut_off) = thread::scope(|s| {
        let reader = s.spawn(|| ended.recv(&mut [0; 9], LONG).unwrap_err());
        sleep_briefly();
        (ended.close_on_timeout(SHORT), reader.join().unwrap())
    });
    assert_eq!(given_up.kind(), ErrorKind::Timeout);
    assert_eq!(
        (cut_off.kind(), text(&cut_off)),
        (given_up.kind(), text(&given_up))
    );
}
