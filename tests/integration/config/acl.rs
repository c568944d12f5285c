//! The documented ACL rules, and the rules in startup errors.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use streamlane::{
    __private::acl_table,
    admin::{reset::ResetTo, trim::TrimTo},
    config::{AckDelete, AclRole, Assignment, Delivery, OnError, TopicSettings},
    publisher::DeliveryTime,
    testing::{PrivateServer, Reply},
    *,
};

use crate::support::{cluster::single_node_cluster, queue::xinfo_field, *};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src");

pub(super) fn set_user(server: &PrivateServer, user: &str, rules: &str) {
    let mut command = vec!["ACL", "SETUSER", user, "on", ">pw"];
    command.extend(rules.split_whitespace());
    assert_eq!(command_text(server, &command), "OK");
}

/// Returns the key rules that the guide lists for `role`.
pub(super) fn documented_keys(role: AclRole, topic: &str) -> String {
    let start = match role {
        AclRole::Publisher => "| Publishers |",
        AclRole::OrderedConsumer | AclRole::QueueConsumer => "| Consumers and",
        AclRole::Outbox | AclRole::Forwarder => "| Outbox,",
        AclRole::Admin => "| Admin API",
        AclRole::Requester => "| Requesters,",
        _ => return String::new(),
    };
    let page = fs::read_to_string(format!("{SOURCES}/docs/security.md")).unwrap();
    let row = page.lines().find(|line| line.starts_with(start)).unwrap();
    row.split('`').nth(1).unwrap().replace("orders", topic)
}

/// Creates a user with only the rules of `roles`, and returns its settings.
pub(crate) fn user_with(server: &PrivateServer, topic: &str, roles: &[AclRole]) -> Settings {
    let user = format!("{roles:?}").replace(' ', "");
    for role in roles {
        set_user(server, &user, &documented_keys(*role, topic));
    }

    let is_supported = |r: &&AclRole| **r != AclRole::FieldExpiry || knows(server, "hpexpire");
    for command in roles.iter().filter(is_supported).flat_map(|r| r.commands()) {
        set_user(server, &user, &format!("+{command}"));
    }

    let settings = settings(&server.url(), topic, 1).topic_refresh(SHORT);
    settings
        .sample_interval(SECOND)
        .username(user)
        .password("pw")
}

/// Also detects denials that a background thread or a fallback would hide.
#[track_caller]
pub(crate) fn assert_nothing_denied(server: &PrivateServer) {
    let log = run_command(server, &["ACL", "LOG", "100"]);
    let describe = |entry: &Reply| ["username", "object"].map(|f| xinfo_field(entry, f).text());
    let denied: Vec<_> = log
        .items()
        .iter()
        .map(describe)
        .filter(|[_, object]| !AclRole::ServerCheck.commands().any(|c| c == object))
        .collect();
    assert!(denied.is_empty(), "{denied:?}");
}

#[test]
fn guide_lists_the_rules() {
    let path = format!("{SOURCES}/docs/security.md");
    let mut page = fs::read_to_string(&path).unwrap();
    if env::var_os("STREAMLANE_WRITE").is_some() {
        let start = page.find("- Publisher:").unwrap();
        let end = start + page[start..].find("\n\n").unwrap();
        page.replace_range(start..=end, &acl_table());
        fs::write(&path, &page).unwrap();
    }
    assert!(page.contains(&acl_table()), "set STREAMLANE_WRITE=1");
}

#[test]
fn every_command_in_the_sources_belongs_to_a_role() {
    let table = acl_table().replace(['|', '`'], " ");
    let mut found = 0;
    let commands = Path::new(SOURCES).join("net/commands");
    let mut pending = vec![PathBuf::from(SOURCES)];
    while let Some(path) = pending.pop() {
        let call = if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        } else if path.extension().is_some_and(|kind| kind == "lua") {
            "call('"
        } else if path.parent() == Some(&commands) {
            "request(\""
        } else {
            continue;
        };

        for rest in fs::read_to_string(&path).unwrap().split(call).skip(1) {
            let name = rest.split(['"', '\'']).next().unwrap().to_lowercase();
            assert!(
                table.contains(&format!("+{name} ")),
                "{name} in {}",
                path.display()
            );
            found += 1;
        }
    }
    assert!(found > 100, "{found}");
}

fn documented_rules_suffice_for_each_kind_of_client(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let open = |roles: &[_]| Streams::open(user_with(&server, topic, roles)).unwrap();
    let is_ordered = delivery == Delivery::Ordered;
    let role = if is_ordered {
        AclRole::OrderedConsumer
    } else {
        AclRole::QueueConsumer
    };
    let streams = open(&[role, AclRole::FieldExpiry]);
    let limited = open(&[role, AclRole::FieldExpiry, AclRole::RateLimit]);

    let start = || {
        let builder = streams
            .consumer(topic)
            .name("c")
            .delivery(delivery)
            .block_timeout(SHORT);
        let builder = if is_ordered {
            builder
        } else {
            builder
                .on_error(OnError::Retry)
                .retries(2)
                .retry_backoff(SHORT)
                .retry_backoff_max(SHORT)
        };

        let handler = move |m: &Message<'_>| -> HandlerResult {
            if m.body() == b"1" {
                if is_ordered {
                    Err("no").or_dead_letter()?;
                }
                Err("no")?;
            }
            Ok(())
        };
        builder.handler(handler).start().unwrap()
    };

    let consumer = start();
    let publishing = open(&[AclRole::Publisher]);
    publish(&publishing, topic, 0..3);
    let limited = limited.consumer(topic).name("limited").delivery(delivery);
    let limited = limited.rate_limit(100, SECOND).handler(|_| Ok(()));
    limited.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    let admin = open(&[AclRole::Admin]).admin();
    let letters = admin.dead_letters(topic, "c");
    wait_until("a dead letter", || letters.count().unwrap() == 1);

    run_command(&server, &["CLIENT", "KILL", "TYPE", "normal"]);
    letters.clone().to_all_consumers().replay_all(100).unwrap();
    wait_until("the replay", || letters.count().unwrap() == 2);

    fresh_sample(&streams, topic, 0);
    admin.consumers(topic).unwrap();
    admin.progress(topic, "c").unwrap();
    admin.ownership(topic, "c").unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();

    let reset = admin
        .reset(topic, "c", ResetTo::Start)
        .discard()
        .repeat()
        .force();
    let reset = if is_ordered {
        reset
    } else {
        reset.drop_pending()
    };
    reset.apply().unwrap();
    admin
        .trim(topic, TrimTo::Length(2))
        .discard()
        .apply()
        .unwrap();
    start().drain(WAIT_TIMEOUT).unwrap();

    admin.topics(None, 10).unwrap();
    admin.describe(topic).unwrap();
    admin.recent(topic, 10).unwrap();
    admin
        .tail(topic, ResetTo::Start)
        .unwrap()
        .next(SHORT)
        .unwrap();

    admin
        .alter(topic)
        .max_len(10_000)
        .retention(Some(HOUR))
        .discard()
        .apply()
        .unwrap();

    admin.trim(topic, TrimTo::Age(HOUR)).apply().unwrap();
    admin.create("other", TopicSettings::default()).unwrap();
    admin.grow("other", 64).apply().unwrap();
    admin.adopt().unwrap();
    letters.delete_all().unwrap();
    admin
        .delete_consumer(topic, "c")
        .discard()
        .repeat()
        .force()
        .apply()
        .unwrap();
    admin.delete(topic).discard().force().apply().unwrap();
    assert_nothing_denied(&server);
}
in_modes!(documented_rules_suffice_for_each_kind_of_client: ordered, work_queue, leased_queue);

#[test]
fn documented_rules_suffice_for_each_publishing_feature() {
    let server = server();
    let user = |topic, role| user_with(&server, topic, &[AclRole::Publisher, role]);
    for (role, apis) in [
        (
            AclRole::Publisher,
            &["shared", "dedicated", "batch", "buffered"][..],
        ),
        (AclRole::Markers, &["once"]),
        (AclRole::Outbox, &["outbox", "event store"]),
        (AclRole::Forwarder, &["forwarder"]),
    ] {
        let all = publish_apis(&Streams::open(user("t", role)).unwrap(), "t");
        for api in apis {
            let (_, publish) = all.iter().find(|(name, _)| name == api).unwrap();
            publish(TestMessage::default()).unwrap();
        }
    }

    let streams = Streams::open(user("later", AclRole::Delay)).unwrap();
    let publisher = streams.publisher("later").unwrap();
    publisher
        .schedule(&Record::new("T", "x"), DeliveryTime::After(SHORT))
        .unwrap();
    wait_until("the delivery", || stream_len(&server, "later", 0) == 1);

    let aging = crate::support::retention::dropping()
        .partitions(1)
        .retention(SECOND);
    let aging = aging.max_len(100).background_trim_interval(SECOND);
    let streams =
        Streams::open(user("aging", AclRole::Trimming).with_topic("aging", aging)).unwrap();
    let publisher = streams.publisher("aging").unwrap();
    publisher.publish("k", "T", "x").unwrap();
    wait_until("the trim", || stream_len(&server, "aging", 0) == 0);

    // Without a replica, the wait is permitted but times out.
    let durable = TopicSettings::default().wait_for_replicas(1);
    let settings = user("safe", AclRole::WaitForReplicas).with_topic("safe", durable);
    let streams = Streams::open(settings.publish_timeout(SECOND)).unwrap();
    let publisher = streams.publisher("safe").unwrap();
    wait_until("WAIT", || {
        publisher.publish("k", "T", "x").unwrap_err().kind() == ErrorKind::NotDurable
    });
    assert_nothing_denied(&server);
}

#[test]
fn documented_rules_suffice_for_timers() {
    let server = server();
    let roles = [
        AclRole::OrderedConsumer,
        AclRole::FieldExpiry,
        AclRole::Publisher,
        AclRole::TransactionalHandler,
        AclRole::Delay,
    ];
    let streams = Streams::open(user_with(&server, "t", &roles)).unwrap();
    let consumer = streams.consumer("t").name("c");
    let consumer = consumer.transactional_handler(|m, tx| {
        if m.body() == b"start" {
            let soon = DeliveryTime::After(SOON);
            tx.schedule("t", &Record::new("T", "due"), soon)?;
            tx.schedule_named("t", "a", &Record::new("T", "due"), soon)?;
            tx.cancel_named("t", "b")?;
        }
        Ok(())
    });
    let _consumer = consumer.start().unwrap();

    let other = Streams::open(user_with(
        &server,
        "t",
        &[AclRole::Publisher, AclRole::Delay],
    ))
    .unwrap();
    let publisher = other.publisher("t").unwrap();
    let start = Record::new("T", "start");
    publisher
        .schedule_named("start", &start, DeliveryTime::After(SOON))
        .unwrap();
    assert!(!publisher.cancel_named("b").unwrap());
    wait_until("the timers", || stream_len(&server, "t", 0) == 3);
    assert_nothing_denied(&server);
}

/// Runs `start` as a user with `rules`, grants the advice in its error, and runs it again.
fn start_twice(server: &PrivateServer, rules: &str, start: impl Fn() -> Result<()>) {
    set_user(
        server,
        "app",
        &format!("-@all resetkeys clearselectors {rules}"),
    );
    let error = start().unwrap_err().to_string();
    let (cause, advice) = error.split_once("ACL SETUSER <user>").expect(&error);
    assert!(!advice.contains("SETUSER"), "{error}");

    set_user(server, "app", advice);
    if cause.contains("add +hpexpire +hpttl") && knows(server, "hpexpire") {
        set_user(server, "app", "+hpexpire +hpttl");
    }

    run_command(server, &["ACL", "LOG", "RESET"]);
    start().unwrap();
    assert_nothing_denied(server);
}

fn one_failed_start_lists_everything_to_grant(Mode { delivery, .. }: Mode) {
    let topic = "a [b]";
    let standalone = server();
    let cluster = single_node_cluster();
    let plain = TopicSettings::default().partitions(1);
    let spread = plain
        .clone()
        .co_locate_partitions(false)
        .claim_check_above(64 << 10);

    for (server, database, rules, of_topic) in [
        (&standalone, 0, "", &plain),
        (&standalone, 1, "", &plain),
        (&standalone, 2, "+select", &spread),
        (&cluster, 0, "", &spread),
    ] {
        let settings = Settings::default().url(server.tcp_url());
        let settings = settings
            .url_option("db", database)
            .username("app")
            .password("pw");
        let open = || Streams::open(settings.clone().with_topic(topic, of_topic.clone()));

        start_twice(server, rules, || {
            open()?
                .publisher(topic)?
                .publish("k", "T", vec![b'x'; 2 * INLINE])
                .map(drop)
        });

        start_twice(server, rules, || {
            let builder = open()?.consumer(topic).name("c").delivery(delivery);
            let seen = Seen::default();
            let builder = match (database, delivery) {
                (2, Delivery::Ordered) => {
                    builder.assignment(Assignment::Static { index: 0, count: 1 })
                }
                (2, _) => builder.ack_delete(AckDelete::AllGroups),
                _ => builder,
            };

            recording(builder.block_timeout(SHORT), &seen)
                .start()?
                .drain(WAIT_TIMEOUT)?;
            assert_eq!(seen.len(), 1);
            Ok(())
        });
    }
}
in_modes!(one_failed_start_lists_everything_to_grant: ordered, work_queue, leased_queue);

fn failed_start_lists_the_keys_of_existing_streams(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    run_command(&server, &["XADD", "events", "*", "a", "1"]);
    let existing = TopicSettings::default().stream_keys(["events"]);
    let settings = Settings::default().url(server.url());
    let settings = settings
        .username("app")
        .password("pw")
        .with_topic(topic, existing);
    start_twice(&server, "", || {
        let builder = Streams::open(settings.clone())?
            .consumer(topic)
            .name("c")
            .delivery(delivery);
        recording(builder.block_timeout(SHORT), &Seen::default())
            .start()?
            .drain(WAIT_TIMEOUT)
            .map(drop)
    });
}
in_modes!(failed_start_lists_the_keys_of_existing_streams: ordered, work_queue, leased_queue);

/// Asserts that `user` may run none of `commands`.
#[track_caller]
fn assert_denied(server: &PrivateServer, user: &str, commands: &[&str]) {
    let is_allowed = |command: &&&str| {
        let mut words = vec!["ACL", "DRYRUN", user];
        words.extend(command.split(' '));
        let reply = command_text(server, &words);
        assert!(reply == "OK" || reply.contains("permissions"), "{reply}");
        reply == "OK"
    };
    let allowed: Vec<_> = commands.iter().filter(is_allowed).collect();
    assert!(allowed.is_empty(), "{user}: {allowed:?}");
}

const OF_CONSUMERS: &[&str] = &[
    "HSET re:p:{orders}:c 0 9-0",
    "HSET re:p:{orders}:c:meta a b",
    "HSET re:p:{re:s:orders:0}:c:meta a b",
    "HSET re:hw:{orders}:c:0 mark x",
    "HSET re:o:{orders}:c 0 x",
    "HSET re:pa:{orders}:c all 1",
    "HSET re:st:{orders}:c a b",
    "HSET re:ri:{orders}:c a b",
    "HSET re:d:{orders}:c:meta a b",
    "XTRIM re:d:{orders}:c MAXLEN 0",
    "XTRIM re:rt:{orders}:c MAXLEN 0",
];

const OF_OTHER_TOPICS: &[&str] = &[
    "ZREM re:topics payments",
    "DEL re:topics",
    "XTRIM re:s:orders:eu:0 MAXLEN 0",
    "HSET re:di:{re:s:orders:eu:0} a b",
    "HSET re:m:{orders:eu} a b",
];

#[test]
fn documented_rules_confine_each_client() {
    use AclRole::{Delay, Forwarder, Markers, Publisher, QueueConsumer};

    let server = server();
    let publisher = [Publisher, Markers, Delay, Forwarder];
    user_with(&server, "orders", &publisher);
    let publisher = format!("{publisher:?}").replace(' ', "");
    assert_denied(&server, &publisher, OF_CONSUMERS);
    assert_denied(&server, &publisher, OF_OTHER_TOPICS);

    user_with(&server, "orders", &[QueueConsumer]);
    assert_denied(&server, "[QueueConsumer]", OF_OTHER_TOPICS);
}

#[test]
fn advised_rules_confine_each_client() {
    for co_located in [true, false] {
        let server = server();
        let topic = TopicSettings::default().co_locate_partitions(co_located);
        let settings = Settings::default().url(server.url());
        let settings = settings.username("app").password("pw");
        let open = || Streams::open(settings.clone().with_topic("orders", topic.clone()));

        start_twice(&server, "", || open()?.publisher("orders").map(drop));
        assert_denied(&server, "app", OF_CONSUMERS);
        assert_denied(&server, "app", OF_OTHER_TOPICS);

        start_twice(&server, "", || {
            let consumer = open()?
                .consumer("orders")
                .name("c")
                .handler(|_| Ok(()))
                .start()?;
            consumer.drain(WAIT_TIMEOUT)
        });
        assert_denied(&server, "app", OF_OTHER_TOPICS);
    }
}

#[test]
fn documented_rules_suffice_for_a_backlog_without_a_count() {
    use AclRole::{Admin, FieldExpiry, OrderedConsumer, Publisher, QueueConsumer};

    for role in [Publisher, OrderedConsumer, QueueConsumer] {
        let server = server();
        let open = |roles: &[_]| Streams::open(user_with(&server, "t", roles)).unwrap();
        let admin = open(&[Admin]).admin();
        let of_topic = TopicSettings::default().partitions(1).max_backlog(400);
        admin.create("t", of_topic).unwrap();
        add_many(&server, &stream_key("t", 0), 0..600);
        run_command(&server, &["HSET", "re:c:{t}", "slow", "positions"]);
        retention::set_position(&server, "t", "slow", 400);

        let streams = open(&[role, FieldExpiry]);
        let builder = match role {
            OrderedConsumer => Some(streams.consumer("t").name("c")),
            QueueConsumer => Some(worker(&streams, "t")),
            _ => None,
        };
        let _consumer = builder.map(|builder| builder.handler(|_| Ok(())).start().unwrap());
        if role == Publisher {
            publish(&streams, "t", 0..1);
        }

        wait_until("a baseline", || {
            admin.backlogs("t").unwrap()[0].messages <= 200
        });
        assert_nothing_denied(&server);
    }
}
