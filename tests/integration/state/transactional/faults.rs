//! Each message takes effect once, whatever fails.

use std::{env, sync::Arc, thread};

use rustix::process::{Signal, getpid, kill_process};
use streamlane::{
    admin::reset::ResetTo,
    testing::{Direction, Fault, PrivateServer, Relay},
};

use super::*;
use crate::support::{
    process::Process,
    proxy::{RefusingProxy, cutting_proxy, is_command},
    replication::Replicated,
};

const CHILD: &str = "STREAMLANE_TEST_TRANSACTIONS";
/// More than the reply to a commit's first round trip or its request, and less than those of the second.
const MID_COMMIT: Fault = Fault::CutAfter(400);

/// Returns a function whose first call cuts the connection during the next commit.
pub(super) fn cut_once(relay: &Arc<Relay>, direction: Direction) -> impl Fn() + use<> {
    let relay = Arc::clone(relay);
    let is_done = Switch::default();
    move || {
        if !is_done.is_on() {
            is_done.turn_on();
            relay.fault_existing(direction, MID_COMMIT);
        }
    }
}

/// Runs a consumer that sends itself a signal in the call for one body.
fn run_child(spec: &str) {
    let [url, signal, body] =
        <[_; 3]>::try_from(spec.split(' ').map(String::from).collect::<Vec<_>>()).unwrap();
    let bank = Bank::with(Bank::settings(&url).instance_name("child"));
    let is_sent = Switch::default();
    let builder = bank.builder().batch_size(10).max_deliveries(0);
    let builder = builder.transactional_handler(move |m, tx| {
        book(m, tx)?;
        if m.body() == body.as_bytes() && !is_sent.is_on() {
            is_sent.turn_on();
            let signal = if signal == "stop" {
                Signal::STOP
            } else {
                Signal::KILL
            };
            kill_process(getpid(), signal)?;
            thread::sleep(SHORT); // Another thread may receive the signal.
        }

        Ok(())
    });
    let _consumer = builder.start().unwrap();
    let _ = std::io::stdin().read_line(&mut String::new());
}

fn spawn(server: &PrivateServer, signal: &str, body: &str) -> Process {
    let spec = format!("{} {signal} {body}", server.url());
    Process::start(thread::current().name().unwrap(), &[(CHILD, &spec)])
}

#[test]
fn killed_and_paused_owners_repeat_nothing() {
    if let Ok(spec) = env::var(CHILD) {
        run_child(&spec);
        return;
    }

    let server = server();
    let bank = Bank::open(&server.url());
    bank.order(&numbers(0..100));
    for body in ["5", "25", "49"] {
        let mut child = spawn(&server, "kill", body);
        wait_until("the child to kill itself", || child.exit_status().is_some());
    }

    // It pauses with message 60 in its transaction. Its successor commits nothing before it resumes.
    let paused = spawn(&server, "stop", "60");
    paused.wait_until_stopped();

    let (_, committed) = bank.effects();
    let gate = HandlerGate::default();
    let held = gate.clone();
    let _consumer = bank.start(move |m, tx| {
        held.enter(m)?;
        if m.body() == b"60" && m.replay_id().is_none() {
            return Err("no".into());
        }
        book(m, tx)
    });
    gate.wait_for(0);

    let commits = call_count(&server, "multi");
    paused.thaw();
    wait_until("the former owner to try", || {
        call_count(&server, "multi") > commits
    });

    thread::sleep(SHORT);
    paused.kill();
    bank.assert_booked(&committed);

    gate.open();
    bank.assert_booked(&[numbers(0..60), numbers(61..100)].concat());
    bank.replay(1);
    bank.assert_booked(&[numbers(0..60), numbers(61..100), numbers(60..61)].concat());
}

#[test]
fn rebalances_repeat_nothing() {
    let server = server();
    let settings =
        Bank::settings(&server.url()).with_topic("orders", TopicSettings::default().partitions(4));
    let [a, b] = ["a", "b"].map(|pod| Bank::with(settings.clone().instance_name(pod)));
    let publisher = a.streams.publisher("orders").unwrap();
    let mut sent = 0;
    let _first = a.start(book);

    for _ in 0..2 {
        let second = b.start(book);
        wait_until("the second instance to work", || {
            sent += 1;
            publisher.publish("", "T", sent.to_string()).unwrap();
            second.partitions().iter().any(|p| p.handled > 5)
        });
        let _ = second.stop();
    }

    wait_until("all effects", || {
        let (_, outputs) = a.effects();
        outputs.len() >= sent as usize
    });
    let (counted, outputs) = a.effects();
    assert_eq!(
        [counted, outputs].map(sort_numeric),
        [0; 2].map(|_| numbers(1..sent + 1))
    );
}

/// The next owner is paused, so it has not yet taken over the mark.
#[test]
fn overdue_call_commits_nothing_after_its_partition_is_reassigned() {
    let server = server();
    let [first, second] = ["a", "b"].map(|name| {
        let orders = TopicSettings::default().partitions(2);
        let settings = Bank::settings(&server.url()).with_topic("orders", orders);
        Bank::with(settings.instance_name(name))
    });
    for partition in 0..2 {
        publish_to(&first.streams, "orders", partition, &["x"]);
    }

    let calls = Seen::default();
    let is_released = Switch::default();
    let builder = first
        .builder()
        .lease_ttl(WAIT_TIMEOUT)
        .handler_timeout(SHORT);
    let builder = builder.transactional_handler({
        let calls = calls.clone();
        let is_released = is_released.clone();
        move |m, tx| {
            book(m, tx)?;
            calls.push(());
            wait_until("the release", || is_released.is_on());
            Ok(())
        }
    });
    let overdue = builder.start().unwrap();
    calls.wait_for(2);

    let admin = second.streams.admin();
    admin.pause("orders", "c", None).unwrap();
    let builder = second.builder().lease_ttl(WAIT_TIMEOUT);
    let next = builder.transactional_handler(book).start().unwrap();
    wait_until("the handover", || !next.partitions().is_empty());

    // A stop would also hand over the other partition if its overdue call were still running.
    is_released.turn_on();
    wait_until("the commit of the other partition", || {
        !second.effects().1.is_empty()
    });
    let _ = overdue.stop();
    assert_eq!(second.effects().1, ["x"]);

    admin.resume("orders", "c", None).unwrap();
    second.assert_booked(&["x", "x"]);
}

#[test]
fn lost_request_or_reply_of_a_commit_repeats_nothing() {
    for direction in [Direction::Requests, Direction::Replies] {
        let server = server();
        let relay = Arc::new(Relay::to(&server).unwrap());
        let bank = Bank::open(&relay.url());
        let direct = Bank::open(&server.url());
        direct.order(&numbers(0..50));

        let cut = cut_once(&relay, direction);
        let calls = Seen::default();
        let seen = calls.clone();
        let _consumer = bank.start(move |m, tx| {
            book(m, tx)?;
            seen.push(());
            if m.body() == b"49" {
                cut();
            }
            Ok(())
        });
        calls.wait_for(50);

        direct.order(&["50"]);
        direct.assert_booked(&numbers(0..51));
        assert_eq!(calls.len() > 51, direction == Direction::Requests);
    }
}

/// Each attempt starts with a claim and a read that succeed, as during a slot migration.
#[test]
fn transaction_that_keeps_losing_its_connection_is_logged() {
    capture_logs();
    let server = Arc::new(server());
    let address = format!("127.0.0.1:{}", server.port());
    let bank = Bank::open(&format!("redis://{address}"));
    bank.order(&["1"]);

    let is_repaired = Switch::default();
    let (repaired, target) = (is_repaired.clone(), Arc::clone(&server));
    let _consumer = bank.start(move |m, tx| {
        book(m, tx)?;
        if !repaired.is_on() {
            run_command(&target, &["CLIENT", "KILL", "TYPE", "normal"]);
        }
        Ok(())
    });
    wait_for_log(&["ERROR", "event=read_failed", &address]);

    is_repaired.turn_on();
    bank.assert_booked(&["1"]);
}

#[test]
fn command_rejected_inside_exec_stops_the_partition_until_a_reset() {
    for loses_reply in [false, true] {
        let server = server();
        let relay = Arc::new(Relay::to(&server).unwrap());
        let direct = Bank::open(&server.url());
        let ids = direct.order(&numbers(0..30));
        set_wrong_type(&server, "string");

        let expected = if loses_reply {
            format!(" to {}", ids[29])
        } else {
            format!("LPUSH string of message {}: WRONGTYPE", ids[29])
        };
        let cut = Arc::new(cut_once(&relay, Direction::Replies));
        for url in [relay.url(), server.url()] {
            let bank = Bank::open(&url);
            let cut = Arc::clone(&cut);
            let _consumer = bank.start(move |m, tx| {
                book(m, tx)?;
                if m.body() == b"29" {
                    tx.command(Command::new("LPUSH").key("string").arg("x"))?;
                    if loses_reply {
                        cut();
                    }
                }
                Ok(())
            });
            let reason = bank.wait_for_state(LaneState::Stopped);
            assert!(reason.contains(&expected), "{reason}");

            relay.heal();
            direct.order(&["later"]);
            direct.assert_booked(&numbers(0..30));
        }
        assert!(read_dead_letters(&direct.streams, "orders").is_empty());

        let reset = direct
            .streams
            .admin()
            .reset("orders", "c", ResetTo::Id(ids[29]))
            .discard()
            .repeat();
        reset.apply().unwrap();
        direct.catch_up();
        direct.assert_booked(&[numbers(0..30), vec!["later".into(); 2]].concat());
    }
}

#[test]
fn lost_connections_before_a_dead_letter_store_it_once() {
    let server = server();
    let relay = Arc::new(Relay::to(&server).unwrap());
    let bank = Bank::open(&relay.url());
    let direct = Bank::open(&server.url());
    direct.order(&["a", "fail", "b"]);

    let is_done = Switch::default();
    let faulty = Arc::clone(&relay);
    let builder = bank
        .builder()
        .transactional_handler(|m, tx| match m.body() {
            b"fail" if m.replay_id().is_none() => Err("no".into()),
            _ => book(m, tx),
        });

    // The hook runs between the call and the dead letter.
    let builder = builder.classify(move |_| {
        if !is_done.is_on() {
            is_done.turn_on();
            faulty.fault_existing(Direction::Replies, Fault::CutAfter(0));
        }
        None
    });
    let _consumer = builder.start().unwrap();
    direct.assert_booked(&["a", "b"]);

    direct.replay(1);
    direct.assert_booked(&["a", "b", "fail"]);
}

#[test]
fn crash_around_a_dead_letter_applies_the_message_or_its_replay() {
    for is_stored in [false, true] {
        let server = server();
        let bank = Bank::open(&server.url());
        bank.order(&["a", "fail"]);
        if !is_stored {
            set_wrong_type(&server, "re:d:{orders}:c");
        }

        let consumer = bank.start(|m, tx| match m.body() {
            b"fail" => Err("no".into()),
            _ => book(m, tx),
        });
        if is_stored {
            consumer.drain(WAIT_TIMEOUT).unwrap();
        } else {
            bank.wait_for_state(LaneState::Refused);
            let _ = consumer.stop();
        }

        // A crash can lose the commit of the position.
        run_command(&server, &["HSET", &positions_key("orders"), "0", "0-0"]);
        if is_stored {
            bank.replay(1);
        }

        bank.catch_up();
        bank.assert_booked(&["a", "fail"]);
    }
}

#[test]
fn failover_repeats_exactly_the_commits_that_it_lost() {
    for (has_mark, loses_lease) in [(false, false), (false, true), (true, false)] {
        let pair = Replicated::start();
        let address = Relay::to(&pair.primary).unwrap();
        let bank = Bank::open(&address.url());
        let gate = HandlerGate::default();
        bank.order(&numbers(0..5));
        let held = gate.clone();
        let start = || {
            bank.start(move |m, tx| {
                held.enter(m)?;
                book(m, tx)
            })
        };

        let stall = || {
            pair.catch_up();
            pair.stall();
        };
        let _consumer = if has_mark {
            let consumer = start();
            gate.wait_for(0);
            stall();
            consumer
        } else {
            stall();
            start()
        };

        gate.open();
        bank.assert_booked(&numbers(0..5));
        pair.primary.kill();
        pair.promote();
        let survivor = Bank::open(&pair.replica.url());
        survivor.assert_booked(&[""; 0]);

        if loses_lease {
            wait_until("the lease to expire", || {
                bank.streams.partitions().is_empty()
            });
        }

        address.redirect_to(&pair.replica).unwrap();
        address.reset();
        survivor.assert_booked(&numbers(0..5));

        survivor.order(&["5"]);
        survivor.assert_booked(&numbers(0..6));
    }
}

#[test]
fn lane_follows_its_connection_for_transactions_to_a_new_primary() {
    let pair = Replicated::start();
    let address = Relay::to(&pair.primary).unwrap();
    let bank = Bank::open(&address.url());
    let former = Bank::open(&pair.primary.url());
    former.order(&["a"]);
    let _consumer = bank.start(book);
    former.assert_booked(&["a"]);

    pair.catch_up();
    pair.promote();

    // Only the connection for transactions breaks, while the lane still reads from the former primary.
    address.redirect_to(&pair.replica).unwrap();
    let clients = command_text(&pair.primary, &["CLIENT", "LIST"]);
    let client = clients.lines().find(|c| c.contains("streams-txn")).unwrap();
    let id = client.split([' ', '=']).nth(1).unwrap();
    run_command(&pair.primary, &["CLIENT", "KILL", "ID", id]);
    former.order(&["lost"]);
    let survivor = Bank::open(&pair.replica.url());
    survivor.order(&["b"]);
    survivor.assert_booked(&["a", "b"]);
}

/// The address changes between the two connection attempts of a lane.
#[test]
fn messages_of_a_former_primary_do_not_take_effect_on_its_successor() {
    let pair = Replicated::start();
    let address = Relay::to(&pair.primary).unwrap();
    let bank = Bank::open(&address.url());
    let former = Bank::open(&pair.primary.url());
    former.order(&["a"]);

    let is_assigned = Switch::default();
    let may_connect = Switch::default();
    let builder = bank
        .builder()
        .lease_ttl(NEVER)
        .takeover_timeout(NEVER)
        .on_assigned({
            let is_assigned = is_assigned.clone();
            let may_connect = may_connect.clone();
            move |_| {
                is_assigned.turn_on();
                wait_until("the promotion", || may_connect.is_on());
            }
        });
    let _consumer = builder.transactional_handler(book).start().unwrap();
    wait_until("the assignment", || is_assigned.is_on());

    pair.catch_up();
    pair.promote();
    former.order(&["lost"]);

    // The lane waits in the handshake of its first connection.
    address.fault_new(Direction::Replies, Fault::BlackHole);
    may_connect.turn_on();
    wait_until("the connection for reads", || {
        !connections(&pair.primary, "streams-rd").is_empty()
    });
    address.redirect_to(&pair.replica).unwrap();
    address.heal();

    let survivor = Bank::open(&pair.replica.url());
    survivor.order(&["b"]);
    survivor.assert_booked(&["a", "b"]);
}

#[test]
fn replay_is_not_removed_after_its_commit_was_lost() {
    let server = server();
    let bank = Bank::open(&server.url());
    bank.order(&["a"]);
    let gate = HandlerGate::default();
    let held = gate.clone();
    let _consumer = bank.start(move |m, tx| {
        if m.replay_id().is_none() {
            return Err("no".into());
        }
        held.enter(m)?;
        book(m, tx)
    });
    bank.replay(1);
    gate.wait_for(0);

    // The replay takes effect, but cannot be removed yet.
    let mark = command_text(&server, &["HGET", MARK, "mark"]);
    run_command(&server, &["ACL", "SETUSER", "default", "-xdel"]);
    gate.open();
    bank.assert_booked(&["a"]);

    // Roll the transaction back, as a failover would.
    let roll_back = "redis.call('HSET', KEYS[1], 'mark', ARGV[1])
        redis.call('DEL', KEYS[2])
        redis.call('XTRIM', KEYS[3], 'MAXLEN', 0)";
    let payments = stream_key("payments", 0);
    run_command(
        &server,
        &["EVAL", roll_back, "3", MARK, COUNTS, &payments, &mark],
    );

    // An attempt that began before the rollback must not succeed.
    let denials = || {
        let log = run_command(&server, &["ACL", "LOG"]);
        let counts = log.items().iter().map(|e| queue::xinfo_field(e, "count"));
        counts.filter_map(|count| count.int()).sum::<i64>()
    };
    let before = denials();
    wait_until("another attempt", || denials() > before);
    run_command(&server, &["ACL", "SETUSER", "default", "+xdel"]);
    bank.assert_booked(&["a"]);
}

#[test]
fn server_idle_timeout_does_not_close_the_connection_of_an_idle_lane() {
    let server = server();
    let bank = Bank::open(&server.url());
    let builder = bank.builder().block_timeout(NEVER);
    let builder = builder.transactional_handler(book);
    let consumer = builder.start().unwrap();
    wait_until_idle(&bank.streams);

    let mut unused = server.client().unwrap();
    unused.command(&["CLIENT", "SETNAME", "unused"]).unwrap();
    run_command(&server, &["CONFIG", "SET", "timeout", "5"]);
    wait_until("the timeout", || connections(&server, "unused").is_empty());

    // The server does not close all idle connections at the same time.
    let clients = command_text(&server, &["CLIENT", "LIST"]);
    let is_active = |c: &str| (0..6).any(|seconds| c.contains(&format!(" idle={seconds} ")));
    let is_open = |c: &str| c.contains("streams-txn") && is_active(c);
    assert!(clients.lines().any(is_open), "{clients}");

    bank.order(&["a"]);
    bank.assert_booked(&["a"]);
    assert_eq!(consumer.partitions()[0].connects, 1);
}

#[test]
fn output_above_the_servers_limit_fails_only_its_message() {
    assert_fails_above_the_limit(|tx| tx.send("large", &Record::new("T", vec![0; 2 << 20])));
}

#[test]
fn state_above_the_servers_limit_fails_only_its_message() {
    let state = streamlane::state::KeyedState::new("large");
    assert_fails_above_the_limit(move |tx| tx.set(state, "k", &"x".repeat(1 << 20)));
}

#[test]
fn read_above_the_servers_limit_fails_only_its_message() {
    let accepted = (0..3).fold(Command::new("HMGET").key("h"), |c, _| {
        c.arg("x".repeat(900_000))
    });
    let refused = Command::new("HGET").key("h").arg("x".repeat(2 << 20));
    assert_fails_above_the_limit(move |tx| {
        tx.read(&accepted)?;
        tx.read(&refused)?;
        Ok(())
    });
}

#[test]
fn state_key_above_the_servers_limit_fails_only_its_message() {
    let state = streamlane::state::KeyedState::<u32>::new("large");
    assert_fails_above_the_limit(move |tx| tx.get(state, "k".repeat(2 << 20)).map(drop));
}

#[test]
fn one_cut_connection_does_not_make_a_transaction_too_large() {
    // The large argument is sent first in a trial, and then in the commit.
    for (body, cut_at) in [("output", 1), ("state", 1), ("read", 1), ("output", 2)] {
        let server = server();
        let sent = Seen::default();
        let seen = sent.clone();
        let proxy = cutting_proxy(&server, move |args| {
            let is_large = args.iter().any(|arg| arg.len() > 1 << 20);
            if is_large {
                seen.push(());
            }
            is_large && seen.len() == cut_at
        });
        let bank = Bank::open(&proxy.url());
        bank.order(&[body]);

        let large = "x".repeat((1 << 20) + 1);
        let _consumer = bank.start(move |m, tx| {
            match body {
                "output" => tx.send("large", &Record::new("T", &large))?,
                "state" => tx.set(KeyedState::new("large"), "k", &large)?,
                _ => drop(tx.read(&Command::new("HGET").key("k").arg(&large))?),
            }
            book(m, tx)
        });
        let direct = Bank::open(&server.url());
        direct.assert_booked(&[body]);
        assert!(read_dead_letters(&direct.streams, "orders").is_empty());
        assert!(sent.len() > cut_at);
    }
}

#[test]
fn invalid_large_read_follows_the_error_policy() {
    let server = server();
    let bank = Bank::open(&server.url());
    bank.order(&["large", "a"]);
    let invalid = Command::new("GET").key("k").arg("x".repeat(2 << 20));
    let _consumer = bank.start(move |m, tx| {
        if m.body() == b"large" {
            tx.read(&invalid).or_dead_letter()?;
        }
        book(m, tx)
    });
    bank.assert_booked(&["a"]);
}

fn assert_fails_above_the_limit(
    write: impl Fn(&mut HandlerTransaction<'_>) -> streamlane::Result<()> + Send + Sync + 'static,
) {
    let server = server();
    let bank = Bank::open(&server.url());
    let set_limit = |limit| run_command(&server, &["CONFIG", "SET", "proto-max-bulk-len", limit]);
    set_limit("1mb");
    let ids = bank.order(&["a", "b", "large", "c"]);
    let _consumer = bank.start(move |m, tx| {
        if m.body() == b"large" {
            write(tx)?;
        }
        book(m, tx)
    });
    bank.assert_booked(&["a", "b", "c"]);

    let letter = &wait_for_dead_letters(&bank.streams, "orders", 1)[0];
    assert_eq!(letter.first_id, ids[2]);
    assert!(letter.error.contains("proto-max-bulk-len"), "{letter:?}");

    set_limit("3mb");
    bank.replay(1);
    bank.assert_booked(&["a", "b", "c", "large"]);
}

#[test]
fn refused_command_blocks_until_the_server_accepts_it() {
    // The commit's own script, a command of the handler, and a read.
    for refused in ["EVAL", "HINCRBY", "SCARD"] {
        let server = server();
        let proxy = RefusingProxy::start(&server, move |args, is_in_multi| match refused {
            "EVAL" => is_in_multi && is_command(args, "EVAL"),
            name => is_command(args, name),
        });
        let bank = Bank::open(&proxy.url());
        bank.order(&["a", "b", "c"]);
        let _consumer = bank.start(|m, tx| {
            tx.read(&Command::new("SCARD").key("set"))?;
            book(m, tx)
        });

        let reason = bank.wait_for_state(LaneState::Blocked);
        assert!(reason.contains("is not supported"), "{refused}: {reason}");

        proxy.accept_all();
        bank.assert_booked(&["a", "b", "c"]);
        assert!(read_dead_letters(&bank.streams, "orders").is_empty());
    }
}

#[test]
fn invalid_argument_from_a_message_fails_only_that_message() {
    let server = server();
    let bank = Bank::open(&server.url());
    bank.order(&["1", "index", "score", "id", "empty", "2"]);
    let _consumer = bank.start(|m, tx| {
        let command = |name| Command::new(name).key("k");
        match m.body() {
            b"index" => drop(tx.read(&command("LRANGE").arg("x").arg(1))?),
            b"score" => drop(tx.read(&command("ZCOUNT").arg("x").arg(1))?),
            b"id" => drop(tx.read(&command("XRANGE").arg("x").arg("+"))?),
            b"empty" => tx.command(command("SADD"))?,
            _ => {}
        }
        book(m, tx)
    });

    bank.assert_booked(&["1", "2"]);
    wait_for_dead_letters(&bank.streams, "orders", 4);
}

#[test]
fn read_timeout_replaces_both_silent_connections() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let direct = Bank::open(&server.url());

    // A request on the old transaction connection would outlast the test.
    let bank = Bank::with(Bank::settings(&relay.url()).publish_timeout(2 * WAIT_TIMEOUT));
    let builder = bank
        .streams
        .consumer("orders")
        .name("c")
        .read_timeout(SECOND);
    let _consumer = builder.transactional_handler(book).start().unwrap();
    direct.order(&["a"]);
    direct.assert_booked(&["a"]);

    // Between its reads, the lane uses the transaction connection.
    wait_until("a read to block", || !blocked_lanes(&server).is_empty());
    relay.fault_existing(Direction::Replies, Fault::BlackHole);

    direct.order(&["b"]);
    direct.assert_booked(&["a", "b"]);
    relay.heal();
}
