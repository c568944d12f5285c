//! TLS connections, and the secrecy of passwords and private keys.

use std::{
    fmt::Write,
    fs,
    io::Read,
    net::TcpListener,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use rustls::{
    NamedGroup, ServerConfig, ServerConnection, StreamOwned, SupportedProtocolVersion,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::Acceptor,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use streamlane::{
    ErrorKind, Outcome, Record, Settings, Streams,
    config::Credentials,
    testing::{Direction, Fault, PrivateServer, Relay, ServerBuilder},
};

use crate::support::{harness::PrivateCluster, process::run_isolated, tls::Pki, *};

fn with_identity(settings: Settings, pki: &Pki) -> Settings {
    let (certificate, key) = pki.issue(&["client"], 2999);
    settings.tls_certificate(certificate).tls_key(key)
}

fn every_publisher_and_consumer_works_with_mutual_tls(Mode { delivery, .. }: Mode) {
    let pki = Pki::new();
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let server = pki.server().config(format!("tls-protocols {protocol}"));
        let server = server.config("tls-auth-clients yes").start().unwrap();
        let address = format!("localhost:{},ssl=true", server.port());
        let topic = &*unique_topic();
        let settings = with_identity(pki.trust(settings(&address, topic, 1)), &pki);
        let streams = Streams::open(settings).unwrap();
        let seen = Seen::default();
        let builder = streams.consumer(topic).name("c").delivery(delivery);
        let consumer = recording(builder.block_timeout(LONG_BLOCK), &seen)
            .start()
            .unwrap();

        let mut sent = Vec::new();
        for (api, publish) in publish_apis(&streams, topic) {
            // Within one record, and across several.
            for body in [api.to_owned(), api.repeat(20_000 / api.len())] {
                publish(TestMessage {
                    body: &body,
                    ..TestMessage::default()
                })
                .unwrap();
                sent.push(body);
            }
        }
        assert!(seen.wait_for(sent.len()) == sent);
        let _ = assert_prompt("stopping a blocked read", || consumer.stop());
    }
}
in_modes!(every_publisher_and_consumer_works_with_mutual_tls: ordered, work_queue, leased_queue);

const RECORDS_PER_KEY: u32 = 24;

/// Publishes through each API to a consumer of each mode, until every path has exhausted a key.
fn exhaust_keys(protocol: &str, padding: usize) {
    capture_logs();
    tls_keys::limit_records_per_key(RECORDS_PER_KEY.into());
    let pki = Pki::new();
    let server = pki.server().config(format!("tls-protocols {protocol}"));
    let server = server.start().unwrap();
    let settings = pki.trust(settings(&server.tcp_url(), "t", 1));
    let streams = Streams::open(settings.publish_timeout(TOO_LONG)).unwrap();

    let mut consumers = Vec::new();
    for (n, delivery) in ALL_MODES.iter().enumerate() {
        let seen = Seen::default();
        let builder = streams.consumer("t").name(format!("c{n}"));
        let builder = builder.delivery(*delivery).batch_size(4);
        consumers.push((recording(builder, &seen).start().unwrap(), seen));
    }

    let mut sent = Vec::new();
    for (api, publish) in publish_apis(&streams, "t") {
        for n in 0..2 * RECORDS_PER_KEY {
            let body = format!("{api} {n}") + &" ".repeat(n as usize % 2 * padding);
            let message = TestMessage {
                body: &body,
                ..TestMessage::default()
            };

            // A stalled request would be resent silently, after half of the timeout.
            let start = Instant::now();
            publish(message).unwrap_or_else(|e| panic!("{api} {n}: {e}"));
            assert!(start.elapsed() < WAIT_TIMEOUT, "{api} {n} has stalled");
            sent.push(body);
        }
    }

    assert!(stored_bodies(&server, "t", 0) == sent);
    for (_consumer, seen) in consumers {
        assert!(seen.wait_for(sent.len()) == sent);
    }
}

#[test]
fn key_updates_cause_no_timeout_and_no_error() {
    run_isolated(|| {
        // Every other request spans two records.
        exhaust_keys("TLSv1.3", 17_000);
        assert_eq!(warned("failed"), [""; 0]);
    });
}

#[test]
fn exhausted_key_of_tls_1_2_causes_a_reconnect() {
    run_isolated(|| exhaust_keys("TLSv1.2", 0));
}

#[test]
fn threads_share_one_session() {
    let pki = Pki::new();
    let server = pki.server().start().unwrap();
    let streams = Streams::open(pki.trust(settings(&server.tcp_url(), "t", 1))).unwrap();
    let publisher = streams.publisher("t").unwrap();
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for n in 0..100 {
                    publisher.publish("k", "T", "x".repeat(200 * n)).unwrap();
                }
            });
        }
    });
    assert_eq!(stream_len(&server, "t", 0), 800);
}

#[test]
fn discovered_nodes_use_tls_and_the_server_name() {
    let pki = Pki::new();
    // With a short node timeout, slow nodes repeat their TLS handshakes and fail over.
    let builder = pki
        .server_for(&["db.test"], 2999)
        .arg("--cluster-node-timeout")
        .arg("10000");
    let nodes = PrivateCluster::start_with(&builder, 2, 1).unwrap();

    // The only seed is a replica, so the topic's node must be discovered.
    let seed = format!(
        "127.0.0.1:{},ssl=true,sslHost=db.test",
        nodes.nodes()[3].port()
    );
    let streams = Streams::open(pki.trust(settings(&seed, "t", 1))).unwrap();
    let seen = Seen::default();
    let _consumer = recording(streams.consumer("t").name("c"), &seen)
        .start()
        .unwrap();
    publish(&streams, "t", 0..3);
    assert_eq!(seen.wait_for(3), numbers(0..3));
}

#[test]
fn ssl_host_replaces_the_name_that_is_verified() {
    let pki = Pki::new();
    let server = pki.server().start().unwrap();
    let settings = pki.trust(Settings::default().url(server.tcp_url()));
    let e = open_error(settings.url_option("sslHost", "db.test"));
    assert!(e.to_string().contains("for a different name"), "{e}");
}

#[test]
fn open_does_not_wait_after_a_certificate_error() {
    let pki = Pki::new();
    let mutual = || pki.server().config("tls-auth-clients yes");
    for server in [
        Pki::new().server(),
        pki.server_for(&["db.test"], 2999),
        mutual(),
        mutual().config("tls-protocols TLSv1.2"),
    ] {
        let server = server.start().unwrap();
        let settings = pki.trust(Settings::default().url(server.tcp_url()));
        let settings = settings.connect_timeout(TOO_LONG).start_timeout(NEVER);
        let opened = thread::spawn(|| Streams::open(settings));
        wait_until("the error", || opened.is_finished());

        let e = opened.join().unwrap().unwrap_err();
        assert!(e.to_string().contains("certificate"), "{e}");
    }
}

#[test]
fn each_handshake_failure_has_its_own_error() {
    let pki = Pki::new();
    let other = Pki::new();
    let mutual = || pki.server().config("tls-auth-clients yes");
    let trusting = || pki.trust(Settings::default());
    for (server, settings, expected) in [
        (
            pki.server_for(&["127.0.0.1"], 2001),
            trusting(),
            "certificate has expired",
        ),
        (
            pki.server_for(&["db.test"], 2999),
            trusting(),
            "for a different name",
        ),
        (other.server(), trusting(), "from an unknown CA"),
        (mutual(), trusting(), "requires a client certificate"),
        (
            mutual().config("tls-protocols TLSv1.2"),
            trusting(),
            "requires a client certificate",
        ),
        (
            mutual(),
            with_identity(trusting(), &other),
            "rejected the client certificate",
        ),
    ] {
        let server = server.start().unwrap();
        let e = open_error(settings.url(server.tcp_url()));
        assert!(e.to_string().contains(expected), "{expected}: {e}");
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Connect, Outcome::NotApplied)
        );
    }

    let plain = server();
    let settings = trusting().url(format!("rediss://127.0.0.1:{}", plain.port()));
    let e = Streams::open(settings.connect_timeout(Duration::from_secs(1))).unwrap_err();
    assert!(e.to_string().contains("plaintext port"), "{e}");
    assert_eq!(call_count(&plain, "hello"), 0);

    let encrypted = pki.server().start().unwrap();
    let e = open_error(Settings::default().url(format!("redis://127.0.0.1:{}", encrypted.port())));
    assert!(e.to_string().contains("rediss://"), "{e}");
}

/// Returns a certificate like those of `openssl req -x509`, and a server that uses it as its own.
fn self_signed(names: &[&str], expiry_year: i32, is_ca: IsCa) -> (String, ServerBuilder) {
    let names: Vec<_> = names.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.is_ca = is_ca;
    params.not_after = date_time_ymd(expiry_year, 1, 1);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = params.self_signed(&key).unwrap().pem();
    let server = PrivateServer::builder().tls(pem.clone(), pem.clone(), key.serialize_pem());
    (pem, server)
}

#[test]
fn server_certificate_that_is_configured_as_the_ca_is_trusted() {
    let pki = Pki::new();
    let local = &["127.0.0.1"];
    let (leaf, key) = pki.issue(local, 2999);
    let issued = PrivateServer::builder().tls(pki.ca(), leaf.clone(), key);
    let mut cases = vec![((leaf, issued), None)];
    let ca = IsCa::Ca(BasicConstraints::Unconstrained);
    for is_ca in [ca, IsCa::ExplicitNoCa, IsCa::NoCa] {
        let signed = |names: &[&str], year| self_signed(names, year, is_ca);
        let remedy = match is_ca {
            IsCa::Ca(_) => "add this exact certificate to tls_ca",
            _ => "set tls_ca",
        };
        let (unrelated_ca, _) = signed(&[], 2999);
        let (_, untrusted_server) = signed(&[], 2999);
        cases.extend([
            (signed(local, 2999), None),
            (signed(&[], 2999), None),
            (signed(local, 2001), Some("has expired")),
            (signed(&[], 2001), Some("has expired")),
            (signed(&["db.test"], 2999), Some("different name")),
            ((unrelated_ca, untrusted_server), Some(remedy)),
        ]);
    }

    for ((ca, server), expected) in cases {
        let server = server.start().unwrap();
        let settings = settings(&server.tcp_url(), "t", 1).tls_ca(pki.ca() + &ca);
        match (Streams::open(settings.start_timeout(ms(1))), expected) {
            (Ok(streams), None) => publish(&streams, "t", 0..1),
            (Err(e), Some(expected)) => assert!(e.to_string().contains(expected), "{e}"),
            (result, _) => panic!("expected {expected:?}: {:?}", result.err()),
        }
    }
}

/// Returns a session that presents `certificate` and signs with `key`. Redis refuses to start if they do not match.
fn server_session(
    version: &'static SupportedProtocolVersion,
    certificate: &str,
    key: &str,
) -> ServerConnection {
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let key = aws_lc_rs::sign::any_supported_type(&key).unwrap();
    let identity = SingleCertAndKey::from(CertifiedKey::new(vec![certificate], key));

    let config = ServerConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(identity));
    ServerConnection::new(Arc::new(config)).unwrap()
}

/// Returns the first data that a client with a password sends to `session`, or `None` if the handshake fails.
fn first_request(session: ServerConnection, ca: &str) -> Option<String> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("rediss://:secret@{}", listener.local_addr().unwrap());
    let server = thread::spawn(move || {
        let (socket, _) = listener.accept().unwrap();
        let mut request = [0; 4096];
        let len = StreamOwned::new(session, socket).read(&mut request).ok()?;
        Some(String::from_utf8_lossy(&request[..len]).into_owned())
    });

    let settings = Settings::default().url(url).tls_ca(ca);
    let _ = open_error(settings.connect_timeout(WAIT_TIMEOUT));
    wait_until("the listener", || server.is_finished());
    server.join().unwrap()
}

fn assert_password_needs_the_private_key(version: &'static SupportedProtocolVersion) {
    let pki = Pki::new();
    let (certificate, key) = pki.issue(&["127.0.0.1"], 2999);
    let (_, other_key) = pki.issue(&["127.0.0.1"], 2999);

    for trusted in [&pki.ca(), &certificate] {
        let request = |key| first_request(server_session(version, &certificate, key), trusted);
        assert!(request(&key).unwrap().contains("secret"));
        assert_eq!(request(&other_key), None);
    }
}

#[test]
fn impostor_with_a_copy_of_the_certificate_receives_nothing_over_tls_1_2() {
    assert_password_needs_the_private_key(&TLS12);
}

#[test]
fn impostor_with_a_copy_of_the_certificate_receives_nothing_over_tls_1_3() {
    assert_password_needs_the_private_key(&TLS13);
}

#[test]
fn post_quantum_group_is_offered_first_and_x25519_next() {
    use NamedGroup::{X25519, X25519MLKEM768, secp256r1, secp384r1};

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("rediss://{}", listener.local_addr().unwrap());
    let server = thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut acceptor = Acceptor::default();
        loop {
            assert_ne!(acceptor.read_tls(&mut socket).unwrap(), 0);
            if let Some(accepted) = acceptor.accept().unwrap() {
                return accepted.client_hello().named_groups().unwrap().to_vec();
            }
        }
    });

    let _ = open_error(Pki::new().trust(Settings::default().url(url)));
    let groups = server.join().unwrap();
    assert_eq!(groups[..2], [X25519MLKEM768, X25519]);
    assert!(groups.contains(&secp256r1) && groups.contains(&secp384r1));
}

#[test]
fn invalid_settings_are_refused_before_connecting() {
    let pki = Pki::new();
    let at = |url: &str| pki.trust(Settings::default()).url(url);
    let valid = || with_identity(at("127.0.0.1:1,ssl=true,abortConnect=false"), &pki);
    for (settings, expected) in [
        (at("redis://127.0.0.1:1"), "would be plaintext"),
        (at("/run/r.sock,ssl=true"), "Unix socket"),
        (
            at("rediss://127.0.0.1:1").tls_key("key.pem"),
            "set together",
        ),
        (valid().tls_ca("/missing.pem"), "cannot read /missing.pem"),
        (valid().tls_ca("/dev/null"), "no PEM certificate"),
        (valid().tls_key(pki.ca()), "no unencrypted PEM private key"),
        // A key without its PEM header must not be printed as a path.
        (
            valid().tls_key("MC4CAQAwBQYDK2Vw".repeat(4)),
            "no unencrypted PEM private key",
        ),
        (valid().tls_certificate(pki.ca()), "cannot be used with"),
        (valid().url_option("sslHost", "a%20b"), "not a host name"),
    ] {
        let e = Streams::open(settings).unwrap_err();
        assert!(e.to_string().contains(expected), "{expected}: {e}");
        assert_eq!(e.kind(), ErrorKind::Config);
    }
}

#[test]
fn renewed_certificate_files_are_used_without_a_restart() {
    let [old, new] = [(); 2].map(|()| Pki::new().server().start().unwrap());
    let relay = Relay::to(&old).unwrap();
    let ca = old.dir().join("ca.pem");
    let streams = Streams::open(settings(&relay.url(), "t", 1).tls_ca(&ca)).unwrap();
    relay.redirect_to(&new).unwrap();
    fs::copy(new.dir().join("ca.pem"), ca).unwrap();
    publish(&streams, "t", 0..1);
    assert_eq!(stream_len(&new, "t", 0), 1);
}

#[test]
fn outcomes_match_what_the_server_stored() {
    let pki = Pki::new();
    let server = pki.server().start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let settings = pki.trust(settings(&relay.url(), "t", 1));
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("t").unwrap();
    let dedicated = publisher.dedicated();

    let connect = || {
        publisher.publish("k", "T", "ok").unwrap();
        dedicated.publish("k", "T", "ok").unwrap();
    };
    connect();

    // The idle check sees the end of the session, so no message is written to it.
    run_command(&server, &["CLIENT", "KILL", "TYPE", "normal"]);
    relay.close();
    thread::sleep(SHORT);
    connect();

    // A reply that is cut within its record, and one whose record misses the deadline.
    for fault in [Fault::CutAfter(10), Fault::Trickle(5 * SECOND)] {
        publisher.publish("k", "T", "ok").unwrap();
        relay.fault_existing(Direction::Replies, fault);
        publisher.publish("k", "T", "x").unwrap();
        relay.heal();
    }

    // A large message borrows a connection, as a batch does.
    dedicated
        .send_batch(&[Record::new("T", "ok")])
        .remove(0)
        .unwrap();
    relay.fault_existing(Direction::Requests, Fault::BlackHole);
    let partial = dedicated.publish("k", "T", vec![0; 16 * MB]);
    assert_publish_fails(partial, ErrorKind::Timeout, Outcome::NotApplied);

    relay.heal();
    dedicated.publish("k", "T", "ok").unwrap();
    assert_eq!(stream_len(&server, "t", 0), 10);
}

#[test]
fn buffered_publisher_resumes_a_partly_written_record() {
    let pki = Pki::new();
    let server = pki.server().start().unwrap();
    let settings = pki.trust(settings(&server.tcp_url(), "t", 1));
    let streams = Streams::open(settings.publish_timeout(Duration::from_secs(1))).unwrap();
    let buffered = streams.buffered("t").unwrap();
    let enqueue = |body: &str| buffered.enqueue_tracked(&Record::new("T", body)).unwrap();
    enqueue("first").wait(WAIT_TIMEOUT).unwrap();
    server.pause().unwrap();
    let large = "0123456".repeat(MB);
    let mut receipt = enqueue(&large);
    assert!(receipt.wait(Duration::from_millis(1500)).is_err() && !receipt.is_final());

    server.resume().unwrap();
    receipt.wait(WAIT_TIMEOUT).unwrap();
    assert!(stored_bodies(&server, "t", 0) == ["first", &large]);
}

#[test]
fn password_and_private_key_appear_in_no_output() {
    const PASSWORD: &str = "MARKED-PASSWORD";

    let pki = Pki::new();
    let builder = pki
        .server()
        .password(PASSWORD)
        .config("tls-auth-clients yes");
    let server = builder.start().unwrap();

    // This server quotes the arguments of both login commands in its error replies.
    let echo = pki
        .server()
        .config("rename-command HELLO \"\"\nrename-command AUTH \"\"");
    let echo = echo.start().unwrap();
    let (certificate, key) = pki.issue(&["client"], 2999);
    let base = |url: &str| {
        let settings = pki.trust(settings(url, "secrecy", 1));
        settings.tls_certificate(&certificate).tls_key(&key)
    };

    let address = format!("127.0.0.1:{},ssl=true", server.port());
    let token = |password: String| {
        base(&address).credentials_provider(move || Ok(Credentials::new("default", &password)))
    };

    let url = server.tcp_url();
    let wrong = format!("{PASSWORD}-2");
    let mut output = format!("{:?}", Credentials::new("default", PASSWORD));
    for (settings, connects) in [
        (base(&url), true),
        (base(&format!("{address},password={PASSWORD}")), true),
        (base(&address).password(PASSWORD), true),
        (token(PASSWORD.into()), true),
        (token(wrong.clone()), false),
        (base(&address).password(&wrong), false),
        (base(&echo.tcp_url()).password(PASSWORD), false),
        (base(&format!("{url}x")), false),
        (base(&url).tls_ca(&key), false),
        (base(&url).tls_certificate(&key), false),
        (base(&url).tls_certificate(pki.ca()), false),
        (base(&url).tls_key(key.replace('\n', " ")), false),
        (base(&url).tls_key(&key[10..]), false),
    ] {
        write!(output, "{settings:#?} {}", settings.summary()).unwrap();
        let opened = Streams::open(settings.start_timeout(ms(1)));
        write!(output, "{opened:?}").unwrap();
        assert_eq!(opened.is_ok(), connects, "{opened:?}");

        let Ok(streams) = opened else { continue };
        let publisher = streams.publisher("secrecy").unwrap();
        let dedicated = publisher.dedicated();
        dedicated.publish("k", "T", "x").unwrap();
        let consumer = recording(streams.consumer("secrecy").name("c"), &Seen::default()).start();
        run_command(&server, &["CLIENT", "KILL", "TYPE", "normal"]);

        let values = (
            publisher.publish("k", "T", "x"),
            (publisher, dedicated, consumer, streams.consumer("secrecy")),
            (streams.buffered("secrecy"), streams.outbox("secrecy")),
            (streams.event_store("secrecy"), streams.forwarder("secrecy")),
            (
                streams.idempotency("secrecy"),
                streams.admin(),
                streams.health(),
            ),
        );
        write!(output, "{values:#?}").unwrap();
    }

    for tls in [
        serde_json::json!(key),
        serde_json::json!({ "Kee": key, "Key": [key] }),
    ] {
        let json = serde_json::json!({ "tls_key": tls, "tls": tls, "pasword": PASSWORD });
        write!(output, "{:?}", serde_json::from_value::<Settings>(json)).unwrap();
    }
    assert!(!logged(&["secrecy", "tls_key=***"]).is_empty());

    let key_lines = key.lines().filter(|line| !line.starts_with('-'));
    for secret in key_lines.map(|line| &line[..12]).chain(["MARKED"]) {
        assert!(!output.contains(secret), "{secret} in {output}");
        assert_eq!(logged(&[secret]), [""; 0]);
    }
}
