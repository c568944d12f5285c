//! The credentials provider: password rotation, token renewal and provider failures.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    ErrorKind, Settings, Streams,
    config::{Credentials, Delivery},
};

use crate::support::*;

fn everything_resumes_after_rotating_the_password_and_killing_all_connections(
    Mode { delivery, .. }: Mode,
) {
    let topic = &*unique_topic();
    let server = server();
    let version = Arc::new(AtomicU32::new(0));
    run_command(
        &server,
        &["ACL", "SETUSER", "app", "on", ">0", "~*", "+@all"],
    );

    let current = Arc::clone(&version);
    let settings = settings(&server.url(), topic, 1).credentials_provider(move || {
        Ok(Credentials::new("app", current.load(SeqCst).to_string()))
    });
    let streams = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let builder = streams.consumer(topic).name("c").delivery(delivery);
    let _consumer = recording(builder, &seen).start().unwrap();
    let apis = publish_apis(&streams, topic);

    let publish_and_commit = || {
        let ids = apis
            .iter()
            .map(|(_, publish)| publish(TestMessage::default()).unwrap());
        let last = *ids.collect::<Vec<_>>().last().unwrap();
        wait_until("the commit", || {
            is_committed(&server, delivery, topic, 0, last)
        });
    };
    publish_and_commit();

    // The server changes first, so some attempts are rejected.
    run_command(&server, &["ACL", "SETUSER", "app", "resetpass", ">1"]);
    run_command(&server, &["CLIENT", "KILL", "USER", "app"]);
    wait_until("a rejected login", || {
        !run_command(&server, &["ACL", "LOG"]).items().is_empty()
    });

    version.store(1, SeqCst);
    thread::sleep(SHORT);
    let rotated = Instant::now();
    assert_prompt("resuming", publish_and_commit);

    eprintln!("{delivery:?} resumed after {:?}", rotated.elapsed());
    seen.wait_for(2 * apis.len());
}
in_modes!(everything_resumes_after_rotating_the_password_and_killing_all_connections: ordered, work_queue, leased_queue);

fn live_connections_authenticate_again_before_the_token_expires(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    // Each token is a user, so that the server shows which one a connection has.
    let version = Arc::new(AtomicU32::new(0));
    let server = if delivery == Delivery::LeasedQueue {
        cluster::single_node_cluster()
    } else {
        server()
    };
    for user in ["token0", "token1"] {
        run_command(
            &server,
            &["ACL", "SETUSER", user, "on", ">x", "~*", "+@all"],
        );
    }

    let current = Arc::clone(&version);
    let settings = settings(&server.url(), topic, 1).credentials_provider(move || {
        let token = Credentials::new(format!("token{}", current.load(SeqCst)), "x");
        Ok(token.expires_in(Duration::from_secs(1)))
    });
    let streams = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let builder = streams.consumer(topic).name("c").delivery(delivery);
    let _consumer = recording(builder.block_timeout(SHORT), &seen)
        .start()
        .unwrap();
    let apis = publish_apis(&streams, topic);
    let mut sent = 0;

    let mut publish_all = || {
        for (_, publish) in &apis {
            publish(TestMessage::default()).unwrap();
        }
        sent += apis.len();
        assert_eq!(seen.wait_for(sent).len(), sent);
    };

    // Returns the IDs of the clients whose `CLIENT LIST` line has all of `texts`.
    let clients = |texts: &[&str]| -> Vec<String> {
        let list = command_text(&server, &["CLIENT", "LIST"]);
        let lines = list.lines().filter(|l| texts.iter().all(|t| l.contains(t)));
        lines.map(|l| l.split(' ').next().unwrap().into()).collect()
    };

    publish_all();
    let mut kept = Vec::new();
    wait_until("a blocked lane", || {
        kept = clients(&["streams-rd", "cmd=xread"]);
        !kept.is_empty()
    });

    kept.extend(clients(&["streams-outbox"]));
    kept.extend(clients(&["streams-sender"]));

    version.store(1, SeqCst);
    wait_until("the renewal", || {
        !clients(&["streams-rd", "cmd=xread", "user=token1"]).is_empty()
    });

    // From now on, any command under the old token fails.
    run_command(&server, &["ACL", "SETUSER", "token0", "-xadd", "-multi"]);
    wait_until("the same connections to have the new token", || {
        publish_all();
        let renewed = clients(&["user=token1"]);
        kept.iter().all(|id| renewed.contains(id))
    });

    version.store(2, SeqCst);
    let path = server.socket_path().display().to_string();
    wait_until("a rejected token", || {
        !logged(&["event=credentials_provider_failed", &path]).is_empty()
    });
}
in_modes!(live_connections_authenticate_again_before_the_token_expires: ordered, work_queue, leased_queue);

#[test]
fn failing_provider_is_reported_and_its_last_result_is_used() {
    let server = server();
    let failures: [(fn(), _); 3] = [
        (|| (), "provider failed: vault is sealed"),
        // Skips the panic hook, whose backtrace can take longer than the timeout.
        (
            || std::panic::resume_unwind(Box::new("no token")),
            "provider panicked: no token",
        ),
        (
            || thread::sleep(WAIT_TIMEOUT),
            "provider did not return in time",
        ),
    ];
    for (fail, expected) in failures {
        let open = |successes| {
            let calls = AtomicU32::new(0);
            let settings = settings(&server.url(), "t", 1).connect_timeout(Duration::from_secs(2));
            let settings = settings.start_timeout(ms(1));
            Streams::open(settings.credentials_provider(move || {
                if calls.fetch_add(1, SeqCst) < successes {
                    return Ok(Credentials::new("default", ""));
                }
                fail();
                Err("vault is sealed".into())
            }))
        };

        assert_prompt("the fallback", || publish(&open(1).unwrap(), "t", 0..1));
        assert!(!logged(&[expected, "event=credentials_provider_failed"]).is_empty());
        let e = open(0).unwrap_err();
        assert!(e.to_string().contains(expected), "{e}");
    }
}

#[test]
fn provider_and_password_conflict() {
    let settings = Settings::default().url("redis://:x@127.0.0.1:1");
    let settings = settings.credentials_provider(|| Ok(Credentials::new("app", "y")));
    assert_eq!(
        Streams::open(settings).unwrap_err().kind(),
        ErrorKind::Config
    );
}

#[test]
fn second_provider_is_refused() {
    let server = server();
    let add_provider = |s: Settings| s.credentials_provider(|| Err("unused".into()));
    let e = open_error(add_provider(add_provider(
        Settings::default().url(server.url()),
    )));
    assert_eq!(e.kind(), ErrorKind::Config);
    assert!(e.to_string().contains("`credentials_provider`"), "{e}");
}
