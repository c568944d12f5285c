//! Runs the files of `src/examples/production` and the commands of their page, while a service publishes.

mod scripts;
mod service;
mod site;

use std::{collections::BTreeSet, fs, sync::Arc};

use serde_json::Value;
use streamlane::config::AclRole;
use tempfile::TempDir;

use self::{
    service::{Instance, Ledger, stored},
    site::{FILES, Site, documented, edit, field, shell},
};
use crate::{changes::page::install_tool, support::*};

const DOCTOR: &str = "doctor --settings";

/// Runs a `doctor` command of the page, and returns the findings that are not `ok`, apart from timings.
fn problems(site: &Site, command: &str) -> Vec<Value> {
    let output = site.try_run(0, &format!("{} --json", documented(command)));
    let status = output.status;
    let mut findings = output.objects(status);
    assert!(findings.len() > 10, "{findings:?}");

    findings.retain(|f| f["status"] != "ok" && f["check"] != "latency" && f["check"] != "blocking");
    findings
}

/// Checks that the running servers and sentinels have denied nothing but the optional checks of a service.
fn assert_nothing_was_denied(site: &Site) {
    for process in site.hosts.iter().flat_map(|h| [&h.server, &h.sentinel]) {
        for denial in site.query(process, "ACL LOG").items() {
            let object = field(denial, "object");
            let is_optional = AclRole::ServerCheck.commands().any(|c| c == object);
            assert!(is_optional, "{object} for {}", field(denial, "username"));
        }
    }
}

#[test]
fn publishing_survives_new_passwords_and_the_loss_of_each_host() {
    if !has_redis_cli() || !has_openssl() {
        return;
    }

    let site = Site::start();
    let ledger = Arc::<Ledger>::default();
    let instance = Instance::start(site.service_settings(), "billing-1", &ledger);
    ledger.check(&site, 0);

    // The restarts and the failover below then need the new passwords.
    let instance = rotate_passwords(&site, instance, &ledger);
    ledger.check(&site, 0);
    assert_eq!(format!("{:?}", ledger.errors.lock()), "[]");

    for lost in [2, 1, 0] {
        println!("losing host {lost}");
        site.wait_for_sentinels();
        site.hosts[lost].kill();
        ledger.wait_for_progress(&site);

        let survivor = (lost + 1) % 3;
        site.wait_until("the failover", || {
            site.primary_according_to(survivor) != lost
        });
        let primary = site.primary_according_to(survivor);
        ledger.check(&site, primary);

        let found = problems(&site, DOCTOR);
        let warning = "Sentinel knows 2 replica(s), but the primary has 1 connected";
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(
            (&found[0]["status"], &found[0]["message"]),
            (&"warn".into(), &warning.into())
        );

        site.hosts[lost].boot();
        site.wait_for_replicas(primary);
        ledger.check(&site, primary);
    }

    assert_nothing_was_denied(&site);
    instance.stop();
}

/// Rotates the passwords of the service and of the data hosts, and returns the service's new instance.
fn rotate_passwords(site: &Site, old_instance: Instance, ledger: &Arc<Ledger>) -> Instance {
    let old = ["billing", "watcher", "replica", "sentinel"].map(|user| site.password(user));
    let new = |old: &str| old.chars().rev().collect::<String>();
    let load_acl = |change: &dyn Fn(&str) -> (String, String)| {
        for host in &site.hosts {
            for (from, to) in old.iter().map(|old| change(old)) {
                edit(&host.path("users.acl"), &from, &to);
                edit(&host.path("sentinel-users.acl"), &from, &to);
            }
        }
        site.run_everywhere(documented("10.0.0.1 ACL LOAD"));
        site.run_everywhere(documented("26379 ACL LOAD"));
    };

    load_acl(&|old| (format!(">{old}"), format!(">{old} >{}", new(old))));
    ledger.wait_for_progress(site);

    let [billing, watcher, replica, sentinel] = &old;
    for password in [billing, watcher] {
        edit(&site.path("service.toml"), password, &new(password));
        edit(&site.path("tool.toml"), password, &new(password));
    }
    let instance = Instance::start(site.service_settings(), "billing-2", ledger);
    old_instance.stop();

    for (setting, password) in [
        ("masterauth", replica),
        ("auth-pass", sentinel),
        ("sentinel-pass", sentinel),
    ] {
        site.run_everywhere(&documented(setting).replace("NEW", &new(password)));
    }
    for host in &site.hosts {
        edit(&host.path("server.conf"), replica, &new(replica));
    }

    load_acl(&|old| (format!(">{old} "), String::new()));
    let mut client = site.hosts[0].server.client().unwrap();
    assert!(client.command(&["AUTH", "billing", billing]).is_err());
    site.query(&site.hosts[0].server, "ACL LOG RESET");
    instance
}

#[test]
fn set_up_passes_doctor_and_survives_a_new_ca_and_a_restore() {
    if !has_redis_cli() || !has_openssl() {
        return;
    }

    let site = Site::start();
    let ledger = Arc::<Ledger>::default();
    let instance = Instance::start(site.service_settings(), "billing-1", &ledger);
    for command in [DOCTOR, "--user billing"] {
        let found = problems(&site, command);
        assert!(found.is_empty(), "{found:?}");
    }

    // The slow log has the arguments of commands, and so the bodies of messages.
    let slow_log = site.query(&site.hosts[0].server, "ACL DRYRUN exporter SLOWLOG GET");
    assert!(slow_log.text().contains("no permissions"), "{slow_log:?}");

    rotate_certificates(&site, &ledger);
    ledger.check(&site, 0);

    // A replica may not have the latest messages yet.
    let before_backup = ledger.acknowledged();
    site.wait_until("the replica", || before_backup.is_subset(&stored(&site, 1)));
    install_tool(&site.path("redis-check-rdb"));
    let backup = site.run(1, "sh /etc/redis/backup.sh");

    ledger.check(&site, 0);
    assert_eq!(format!("{:?}", ledger.errors.lock()), "[]");
    assert_nothing_was_denied(&site);
    instance.stop();

    restore(&site, backup.trim());
    let restored = stored(&site, 0);
    assert!(restored.is_superset(&before_backup));
    assert!(!restored.is_superset(&ledger.acknowledged()));

    ledger.acknowledged.lock().clone_from(&before_backup);
    let instance = Instance::start(site.service_settings(), "billing-1", &ledger);
    ledger.check(&site, 0);
    instance.stop();
}

/// Moves all hosts and clients to another CA.
fn rotate_certificates(site: &Site, ledger: &Ledger) {
    let reload = || {
        for (n, host) in site.hosts.iter().enumerate() {
            assert_eq!(site.run(n, documented("tls-cert-file")), "OK\n");
            host.sentinel.stop().unwrap();
            host.sentinel.restart().unwrap();
        }
        ledger.wait_for_progress(site);
    };

    let old_ca = site.read("ca.pem");
    fs::rename(site.path("tls"), site.path("old-tls")).unwrap();
    let new_ca = site.create_certificates();

    site.install_ca(&(old_ca + &new_ca));
    reload();
    site.install_certificates();
    reload();
    site.install_ca(&new_ca);
    reload();

    // Only new connections use the new certificates.
    for user in ["billing", "replica"] {
        let killed = site.query(&site.hosts[0].server, &format!("CLIENT KILL USER {user}"));
        assert!(killed.int() > Some(0));
    }
    site.wait_for_sentinels();
}

/// Follows the steps of "Back up and restore".
fn restore(site: &Site, backup: &str) {
    let [primary, replicas @ ..] = &site.hosts;
    for host in &site.hosts {
        host.sentinel.stop().unwrap();
    }
    for host in site.hosts.iter().rev() {
        host.server.stop().unwrap();
    }

    let wait_for_persistence = |fields: &[&str]| {
        site.wait_until("the primary's data", || {
            let info = site.query(&primary.server, "INFO persistence").text();
            fields.iter().all(|field| info.contains(field))
        });
    };
    fs::copy(site.path(backup), primary.path("dump.rdb")).unwrap();
    primary
        .server
        .restart_with(&["--appendonly", "no"])
        .unwrap();
    wait_for_persistence(&["\nloading:0"]);

    site.run(0, "redis-cli -h 10.0.0.1 -e CONFIG SET appendonly yes");
    wait_for_persistence(&[
        "aof_enabled:1",
        "aof_rewrite_in_progress:0",
        "aof_rewrite_scheduled:0",
    ]);
    primary.server.restart().unwrap();
    wait_for_persistence(&["\nloading:0"]);

    for host in replicas {
        host.server.restart().unwrap();
    }
    site.wait_for_replicas(0);
    for host in &site.hosts {
        host.sentinel.restart().unwrap();
    }
}

#[test]
fn drop_ins_have_the_delays_of_the_page() {
    for (unit, command) in [
        ("redis-server", "/etc/redis/redis.conf"),
        ("redis-sentinel", "/etc/redis/sentinel.conf"),
    ] {
        let root = TempDir::new().unwrap();
        let install = documented(&format!("{unit}.service.d"));
        let install = install.replace(" systemd/", &format!(" '{FILES}'/systemd/"));
        shell(root.path(), &install.replace("/etc/systemd/system/", "")).stdout(0);

        let installed = root.path().join(format!("{unit}.service.d/delay.conf"));
        let drop_in = fs::read_to_string(installed).unwrap();
        let (sleep, _) = documented(command).split_once(" && ").unwrap();
        let line = format!("\nExecStartPre=+/bin/{sleep}\n");
        assert!(drop_in.contains(&line), "{drop_in}");
    }
}

#[test]
fn service_and_tool_have_the_commands_of_every_role() {
    use AclRole::*;

    let roles = [
        Publisher,
        KillConnections,
        OrderedConsumer,
        QueueConsumer,
        LiveReader,
        Admin,
        FieldExpiry,
        Markers,
        ClaimCheck,
        Delay,
        Outbox,
        TransactionalHandler,
        StateReader,
        Packed,
        Forwarder,
        Trimming,
        RateLimit,
        WaitForReplicas,
        ExistingStreams,
    ];

    // A category includes `HPEXPIRE` where it exists, but older servers reject that name.
    let rule = |command: &str| {
        format!(
            "+{}",
            if command.starts_with('h') {
                "@hash"
            } else {
                command
            }
        )
    };
    let needed: BTreeSet<_> = roles
        .into_iter()
        .flat_map(AclRole::commands)
        .map(rule)
        .collect();

    let users = include_str!("../../../src/examples/production/users.acl");
    for user in ["user billing ", "user tool "] {
        let line = users.lines().find(|line| line.starts_with(user)).unwrap();
        let granted = line.split(' ').map(String::from).collect();
        assert_eq!(&needed - &granted, BTreeSet::new(), "{user}");
    }
}
