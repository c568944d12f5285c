//! Takes one service through each procedure of "Changing a running service", with the commands of that page.
#![allow(clippy::print_stdout)] // The transcript explains a failure.

mod backup;
mod ledger;
pub(crate) mod page;
mod rebuild;
mod restarts;
pub(crate) mod servers;
mod service;

use std::{fs, ops::Range};

use streamlane::{Record, Streams, testing::PrivateServer};

use self::{
    ledger::{ACCOUNTS, Effects, Ledger},
    page::Procedure,
    servers::{CLUSTER, COPY, ENABLE_AOF, FAILOVER, REPAIR, REPLICATION, SENTINEL},
    service::{Release, Service, Usage},
};
use crate::support::*;

const RENAME: &str = "Rename a consumer";

type Step = fn(&mut Site, &mut Procedure);

const STEPS: &[(&str, Step)] = &[
    ("Add a message type", add_message_type),
    ("Change a state type", change_state_type),
    ("Add partitions", add_partitions),
    (RENAME, rename),
    ("Rebuild state", rebuild),
    (ENABLE_AOF, enable_aof),
    (backup::TITLE, back_up_and_restore),
    (REPLICATION, move_by_replication),
    (COPY, move_by_copying),
    (FAILOVER, fail_over_to_replica),
    (SENTINEL, fail_over_with_sentinel),
    ("Clone a site", clone_site),
];

#[test]
fn service_matches_its_ledger_after_every_change() {
    let covered: Vec<_> = STEPS.iter().map(|(title, _)| *title).collect();
    let mut titles = page::titles();
    titles.retain(|title| ![REPAIR, CLUSTER].contains(title)); // These have their own tests.
    assert_eq!(titles, covered, "every procedure needs a step");
    if !has_redis_cli() {
        return;
    }

    let mut site = Site::new();
    site.start();
    for (title, step) in STEPS {
        println!("# {title}");
        let mut procedure = Procedure::new(title, &site.primary);
        step(&mut site, &mut procedure);
        site.check();
    }

    site.stop();
    site.primary.restart().unwrap();
    site.start();
    site.check();
    site.stop();
}

fn start_server() -> PrivateServer {
    servers::with_aof().start().unwrap()
}

struct Site {
    service: Service,
    ledger: Ledger,
    _archive_client: Streams,
    primary: PrivateServer,
    /// The primary before the last failover.
    replica: Option<PrivateServer>,
    archive: PrivateServer,
}

impl Site {
    fn new() -> Self {
        let primary = servers::without_aof().start().unwrap();
        let archive = server();
        let client = Streams::connect(archive.url()).unwrap();
        Self {
            service: Service::new(primary.url(), client.forwarder("archive").unwrap()),
            ledger: Ledger::new(),
            _archive_client: client,
            primary,
            replica: None,
            archive,
        }
    }

    fn start(&mut self) {
        self.service.start();
        self.ledger.start_publisher(&self.service.url);
    }

    /// Stops the consumers and the publisher, and leaves a backlog.
    fn stop(&mut self) {
        self.ledger.under_load(|| self.service.stop());
        self.ledger.stop_publisher();
    }

    fn deploy(&mut self, release: Release) {
        self.service.release = release;
        self.ledger.under_load(|| self.service.deploy().unwrap());
    }

    fn deploy_url(&mut self, url: String) {
        self.ledger.start_publisher(&url);
        self.service.url = url;
        self.ledger.under_load(|| self.service.deploy().unwrap());
    }

    #[track_caller]
    fn wait_for_consumer(&self, topic: &str, consumer: &str, partitions: Range<u32>) {
        let streams = Streams::connect(self.primary.url()).unwrap();
        let has_caught_up = eventually(2 * TIMEOUT, || {
            // Sentinel closes the connections of a server that it reconfigures.
            let Ok(progress) = streams.admin().progress(topic, consumer) else {
                return false;
            };
            assert_eq!(progress.dead_letters, 0, "{consumer}");
            let mut all = progress.partitions.iter();
            all.all(|p| !partitions.contains(&p.partition) || p.lag == Some(0))
        });
        assert!(
            has_caught_up,
            "{}",
            run(&self.primary, &["status", topic]).out
        );
    }

    /// Publishes more messages, waits for the consumers, and compares their effects with the ledger.
    #[track_caller]
    fn check(&mut self) {
        self.ledger.add_usage();
        self.wait_for_consumer("usage", self.service.billing_name, 0..16);
        self.wait_for_consumer("usage", self.service.archiver_name, 0..16);
        self.wait_for_consumer("alerts", "notifier", 0..2);

        let mut actual = Effects::default();
        actual.alerts.extend(self.service.notified.lock().iter());
        for account in ACCOUNTS {
            let value = query(&self.primary, &format!("GET re:kv:{{credit}}:{account}"));
            let balance = serde_json::from_str(&value.text()).unwrap();
            actual.balances.insert(account, balance);
        }
        for entry in query(&self.archive, "XRANGE re:s:{archive}:0 - +").items() {
            let body = entry.items()[1].items()[1].text();
            actual.archived.push(body.parse().unwrap());
        }
        actual.archived.sort_unstable();

        let expected = self.ledger.expected();
        assert_eq!(actual.balances, expected.balances);
        assert_eq!(actual.alerts, expected.alerts);
        assert_eq!(actual.archived, expected.archived);
    }

    /// Rewinds the stopped archiver. It must forward nothing twice, because it is still the same source.
    fn rewind_archiver(&self) {
        let name = self.service.archiver_name;
        let reset = ["reset", "usage", name, "--to", "start", "--repeat", "--yes"];
        run(&self.primary, &reset).stdout(0);
    }

    fn fail_over(&mut self, replica: PrivateServer, page: &mut Procedure) {
        let old_port = self.primary.port();
        let new_port = replica.port();
        self.service.url = format!("redis://127.0.0.1:{old_port},127.0.0.1:{new_port}");
        self.ledger.start_publisher(&self.service.url);
        self.ledger.under_load(|| self.service.deploy().unwrap());
        self.check();

        self.ledger
            .under_load(|| servers::fail_over(page, &self.primary, &replica, &[]));
        self.replica = Some(std::mem::replace(&mut self.primary, replica));
    }
}

fn add_message_type(site: &mut Site, page: &mut Procedure) {
    site.check();
    assert!(page.run().contains("billing"));
    site.deploy(Release::AppliesRefunds);
    site.ledger.add_refunds(false);
}

fn change_state_type(site: &mut Site, page: &mut Procedure) {
    site.deploy(Release::SumsRefunds);
    site.ledger.add_refunds(true);
    site.check();
    assert!(page.run().contains("refunded"));

    // The rollback keeps the sums.
    site.deploy(Release::AppliesRefunds);
    site.ledger.add_refunds(false);
    site.check();

    site.deploy(Release::SumsRefunds);
    site.ledger.add_refunds(true);
}

fn add_partitions(site: &mut Site, page: &mut Procedure) {
    site.ledger.stop_publisher();
    page.run_until("billing");
    page.apply("");
    site.ledger.start_publisher(&site.service.url);
    site.check();

    let length = |p| number(&site.primary, &format!("XLEN re:s:{{usage}}:{p}"));
    assert!((8..16).any(|p| length(p) > 0), "no key has moved");
}

fn rename(site: &mut Site, page: &mut Procedure) {
    let copy_and_delete = |page: &mut Procedure| {
        page.apply("");
        page.apply("--discard --repeat");
    };
    let rename_other = |site: &Site, from: &str, to: &str| {
        let mut page = Procedure::new(RENAME, &site.primary);
        page.replace("billing invoicing", &format!("{from} {to}"));
        page.replace("usage billing", &format!("usage {from}"));
        copy_and_delete(&mut page);
    };

    site.stop();
    copy_and_delete(page);
    site.service.billing_name = "invoicing";
    rename_other(site, "archiver", "exporter");
    site.service.archiver_name = "exporter";
    site.rewind_archiver();
    site.start();
    site.check();

    // The rollback.
    site.stop();
    rename_other(site, "invoicing", "billing");
    site.service.billing_name = "billing";
    rename_other(site, "exporter", "archiver");
    site.service.archiver_name = "archiver";
    site.start();
}

fn rebuild(site: &mut Site, page: &mut Procedure) {
    site.ledger.under_load(|| {
        site.service.stop();
        page.run();
        assert!(!page.apply("--repeat").contains("trimmed"));
        page.apply("--discard");
        page.apply("--discard");
        page.run();
        site.service.start();
    });
    let exported = fs::read_to_string(site.primary.dir().join("credit.jsonl")).unwrap();
    assert_eq!(exported.lines().count(), ACCOUNTS.len());

    site.wait_for_consumer("usage", "billing", 0..8);
    page.run_until("paused");
    page.run();

    // The sums now include the refunds that earlier releases processed.
    for entry in &mut site.ledger.entries {
        entry.is_summed = true;
    }
}

fn enable_aof(site: &mut Site, page: &mut Procedure) {
    site.ledger
        .under_load(|| servers::enable_aof(page, &site.primary));

    site.stop();
    site.primary.restart().unwrap();
    site.start();
}

fn back_up_and_restore(site: &mut Site, page: &mut Procedure) {
    let before_backup = site.ledger.entries.len();
    backup::install(page, &site.primary);
    site.ledger.under_load(|| {
        let file = page.run();
        page.replace("backups/20270101T030000Z.rdb", file.trim());
    });
    site.check();

    site.ledger.stop_publisher();
    site.service.stop();
    servers::restore(page, &site.primary, &[], None);

    // The old append-only file must not return.
    let length = |p| number(&site.primary, &format!("XLEN re:s:{{usage}}:{p}"));
    let restored = usize::try_from((0..16).map(length).sum::<i64>()).unwrap();
    let published = site.ledger.entries.len();
    assert!((before_backup..published).contains(&restored));

    site.start();
    for entry in &site.ledger.entries[before_backup..] {
        site.ledger.publish(entry);
    }

    // As the page warns, these have new stream IDs. A business ID in the archiver would hide a changed source ID.
    site.ledger.also_archived.extend(restored..published);
}

fn move_by_replication(site: &mut Site, page: &mut Procedure) {
    let new = start_server();
    site.ledger
        .under_load(|| servers::replicate(page, &site.primary, &new));

    let mut failover = Procedure::new(FAILOVER, &site.primary);
    site.fail_over(new, &mut failover);
    site.check();

    site.deploy_url(site.primary.url());
    site.replica = None;
}

fn move_by_copying(site: &mut Site, page: &mut Procedure) {
    let new = start_server();
    page.set_host("10.0.0.2", &new);
    site.stop();
    page.run_until("unassigned");
    assert_eq!(page.run().replace("NOKEY\n", ""), "OK\n");
    page.run();
    assert_eq!(page.run(), "");
    page.run_until("unassigned");
    new.restart().unwrap();

    site.service.url = new.url();
    site.primary = new;
    site.rewind_archiver();
    site.start();
}

fn fail_over_to_replica(site: &mut Site, page: &mut Procedure) {
    let builder = servers::with_aof().config(servers::replicaof(&site.primary));
    site.fail_over(builder.start().unwrap(), page);
}

fn fail_over_with_sentinel(site: &mut Site, page: &mut Procedure) {
    let replica = site.replica.take().unwrap();
    let sentinel = servers::start_sentinel(&site.primary);
    site.deploy_url(format!(
        "redis+sentinel://127.0.0.1:{}/mymaster",
        sentinel.port()
    ));
    site.check();

    site.ledger
        .under_load(|| servers::fail_over_with_sentinel(page, &replica, &sentinel));
    site.replica = Some(std::mem::replace(&mut site.primary, replica));
    site.check();

    site.deploy_url(site.primary.url());
}

fn clone_site(site: &mut Site, page: &mut Procedure) {
    site.stop();
    query(&site.primary, "SAVE");
    let clone = PrivateServer::builder().tcp().start().unwrap();
    fs::copy(
        site.primary.dir().join("dump.rdb"),
        clone.dir().join("dump.rdb"),
    )
    .unwrap();
    clone.restart().unwrap();

    page.set_host("10.0.0.2", &clone);
    assert_eq!(page.run(), "1\n");
    page.apply("--discard");

    // The clone's message arrives after newer ones of the original site.
    let streams = Streams::connect(clone.url()).unwrap();
    let id = 1_000_000;
    let record = Record::json("CreditAdded", &Usage { id, units: 1 }).unwrap();
    let publisher = streams.publisher("usage").unwrap();
    publisher.send(&record.key("ann")).unwrap();
    site.start();
    site.check();

    let archiver = site.service.start_archiver(&streams);
    archiver.drain(TIMEOUT).unwrap();
    site.ledger.also_archived.push(id);
}
