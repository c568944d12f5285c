//! Exchanges state with operators: reads each consumer's stored pauses, and stores the state of its lanes.
//!
//! It shares the thread, connections and one-second tick of the lag sampler. After a failure, the last known pauses
//! stay in effect. Each tick starts with a `PING` to every server, because idle lanes are slow to detect a frozen one.
//! If it times out, the server's idle lanes reconnect as soon as a new connection gets a reply. No other timeout
//! causes that, because it may be one slow request.
//!
//! Lanes only update counters and check a signal bit. The pauses and the state have their own hashes, because
//! RedisEvents reads that of the leases.

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use super::set::ConsumerSet;
use crate::{
    background::{Round, Service},
    base::{LogThrottle, OutageLog, clock, log},
    consumer::{
        observe::{FilterCheck, Sampler},
        supervisor::{Supervisor, requests},
    },
    error::{Error, ErrorKind, Result},
    health::lane_report::{
        LaneReport, MAX_REPORT_AGE, REPORT_INTERVAL, encode_report, max_report_age, parse_report,
        report_field,
    },
    net::{
        Connection, Target,
        commands::{self, run_each},
        scripts::write_despite_oom,
    },
    topic::{Member, Pauses},
};

/// A new instance deletes the reports that are older than `lease_ttl` plus this. Until then, operators see them as stale.
const STALE_REPORT_LIFETIME: Duration = Duration::from_mins(1);
/// How often an instance compares its filter with those of other instances.
const FILTER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the exchange after each round of the sampler.
pub(super) struct StateExchange {
    consumers: Arc<ConsumerSet>,
    sampler: Sampler,
    /// By the key of the consumer's state hash and the member.
    reports: HashMap<(String, Member), InstanceReport>,
    /// When all reports were last rewritten.
    last_refresh: Option<Instant>,
    /// Grows if the rounds are slow, so that a distant or busy instance does not look like a crashed one.
    max_report_age: Duration,
    next_filter_check: Instant,
    /// The servers that have not replied since a `PING` timed out.
    silent: Vec<Arc<Target>>,
    silent_throttle: LogThrottle,
    throttle: LogThrottle,
}

#[derive(Default)]
struct InstanceReport {
    /// The current report of each lane.
    lanes: HashMap<u32, LaneReport>,
    /// The lanes that were last stored. `None` before the first write.
    stored: Option<Vec<(u32, LaneReport)>>,
    filters: FilterCheck,
}

/// A consumer during one round.
struct Participant {
    consumer: Arc<Supervisor>,
    id: (String, Member),
    members: Vec<Member>,
    report: InstanceReport,
}

impl StateExchange {
    pub(super) fn new(consumers: &Arc<ConsumerSet>, sampler: Sampler) -> Self {
        Self {
            consumers: Arc::clone(consumers),
            sampler,
            reports: HashMap::new(),
            last_refresh: None,
            max_report_age: max_report_age(REPORT_INTERVAL),
            next_filter_check: clock::now(),
            silent: Vec::new(),
            silent_throttle: LogThrottle::default(),
            throttle: LogThrottle::default(),
        }
    }

    /// A timeout is recorded by the server's circuit breaker, which health reports. It also reports a temporary
    /// error such as `BUSY`. Returns `true` after a timeout.
    fn ping_servers(&mut self, round: &mut Round) -> bool {
        let mut servers = Vec::new();
        let mut rejection = None;
        for consumer in self.consumers.all() {
            let status = consumer.state();
            if status.is_started() {
                let timeout = status.env.settings.read_timeout;
                servers.extend(status.servers().into_iter().map(|s| (s, timeout)));
            }
        }

        let mut has_timed_out = false;
        let mut recovered = Vec::new();
        round.for_each_server(
            &mut servers,
            |(server, _)| server,
            |c, servers, _| {
                let server = &servers[0].0;
                let timeout = servers.iter().map(|(_, timeout)| *timeout).min();
                match commands::ping().run(c, timeout.unwrap_or_default()) {
                    Ok(()) => {}
                    Err(e) if e.is_connection_reusable() => {
                        if rejection.is_none() && e.is_retryable() {
                            rejection = Some(e);
                        }
                    }
                    Err(e) => {
                        if e.kind() == ErrorKind::Timeout {
                            log::warn_throttled!(
                                self.silent_throttle,
                                "the server does not reply, reconnecting: {e} (event=server_silent){suppressed}"
                            );
                            has_timed_out = true;
                            self.silent.retain(|other| !other.same_node(server));
                            self.silent.push(Arc::clone(server));
                        }
                        return Err(e);
                    }
                }

                recovered.extend(self.silent.extract_if(.., |other| other.same_node(server)));
                Ok(())
            },
        );
        *self.consumers.ping_error.lock() = rejection;

        // The connections of idle lanes may be silent too, which they would notice only after `block_timeout`.
        for server in recovered {
            // The next timeout is a new outage, which has lasted for a whole `read_timeout`.
            self.silent_throttle.reset();

            for consumer in self.consumers.all() {
                consumer.state().lanes.wake_gradually(&server);
            }
        }
        has_timed_out
    }

    /// Moves the reports to the consumers that take part in this round, and discards the others.
    fn take_participants(&mut self) -> Vec<Participant> {
        let mut previous = mem::take(&mut self.reports);
        let mut participants = Vec::new();
        for consumer in self.consumers.all() {
            let status = consumer.state();
            let ownership = status.ownership();
            let Some(me) = ownership.me else {
                continue;
            };

            // A stopping instance keeps its leases, so without reports it would look like a crashed one.
            let has_state = status.is_started() || status.is_active();
            if !has_state || status.env.is_live() {
                continue;
            }

            let id = (status.env.keys.states.clone(), me);
            let report = previous.remove(&id).unwrap_or_default();
            participants.push(Participant {
                consumer,
                id,
                members: ownership.members,
                report,
            });
        }
        participants
    }

    /// Leaves out the consumers of the `skipped` servers. Their refresh stays due.
    fn exchange(&mut self, round: &mut Round, skipped: &[Arc<Target>]) {
        let is_skipped = |p: &Participant| {
            let target = &p.consumer.state().env.target;
            skipped.iter().any(|server| server.same_node(target))
        };
        let (rest, mut all): (Vec<_>, Vec<_>) =
            self.take_participants().into_iter().partition(is_skipped);

        let timeout = round.timeout();
        let now = clock::now();
        let interval = self.last_refresh.map_or(REPORT_INTERVAL, |at| now - at);
        let is_refresh = interval >= REPORT_INTERVAL;
        if is_refresh && rest.is_empty() {
            self.last_refresh = Some(now);
            self.max_report_age = max_report_age(interval);
        }

        // The timeouts of an unreachable server delay the reports to the other servers, by varying times.
        let has_outage = round.error().is_some_and(|e| !e.is_connection_reusable());
        let max_age = if has_outage {
            MAX_REPORT_AGE
        } else {
            self.max_report_age
        };

        let checks_filters = now >= self.next_filter_check;
        if checks_filters {
            self.next_filter_check = now + FILTER_CHECK_INTERVAL;
        }

        let mut check = |consumer: &Supervisor, result: Result<()>| match result {
            // The sampler and the lanes report outages.
            Err(e) if e.is_connection_reusable() => {
                if !e.is_retryable() {
                    log::warn_throttled!(
                        self.throttle,
                        "cannot read pauses or report the state of lanes, retrying: {e} \
                         (event=background_task_failed {}){suppressed}",
                        consumer.state().env
                    );
                }
                Ok(())
            }
            result => result,
        };

        round.for_each_server(
            &mut all,
            |p| &p.consumer.state().env.target,
            |c, all, _| {
                let requests = all
                    .iter()
                    .map(|p| Pauses::read(&p.consumer.state().env.keys.pauses));
                for (p, pauses) in all.iter().zip(run_each(c, requests, timeout)?) {
                    let applied = pauses.and_then(|pauses| {
                        requests::set_stored_pauses(&p.consumer, c, pauses, timeout)
                    });
                    check(&p.consumer, applied)?;
                }

                let mut server_ms = None;
                for p in all {
                    let compared = p.compare_filters(c, checks_filters, timeout);
                    check(&p.consumer, compared)?;

                    let stored = p.store_report(c, is_refresh, max_age, &mut server_ms, timeout);
                    check(&p.consumer, stored)?;
                }
                Ok(())
            },
        );
        all.extend(rest);
        self.reports = all.into_iter().map(|p| (p.id, p.report)).collect();
    }
}

impl Participant {
    fn compare_filters(
        &mut self,
        c: &mut Connection,
        is_refresh: bool,
        timeout: Duration,
    ) -> Result<()> {
        let is_new = self.report.stored.is_none();
        let filters = &mut self.report.filters;
        if !filters.is_due(&self.members, is_refresh || is_new) {
            return Ok(());
        }

        let (_, me) = &self.id;
        filters.compare(c, &self.consumer.state().env, me, &self.members, timeout)
    }

    /// Stores the report if it has changed or is to be refreshed. `server_ms` caches the server time for a round.
    fn store_report(
        &mut self,
        c: &mut Connection,
        is_refresh: bool,
        max_age: Duration,
        server_ms: &mut Option<u64>,
        timeout: Duration,
    ) -> Result<()> {
        let status = self.consumer.state();
        let (key, me) = &self.id;
        let report = &mut self.report;
        // A consumer that has failed reports the cause once.
        let is_refresh = is_refresh && status.is_active();

        let mut previous = mem::take(&mut report.lanes);
        let mut lanes = Vec::new();
        for p in status.partitions() {
            let number = p.partition.number();
            let lane = previous.remove(&number);
            let mut lane = lane.unwrap_or_else(|| LaneReport::new(me.clone()));
            lane.update(&p, is_refresh);

            // Operators need the partition of a blocked retry to inspect or skip it.
            let partition = p.message_partition.unwrap_or(number);
            if !lane.is_empty() {
                lanes.push((partition, lane.clone()));
            }
            report.lanes.insert(number, lane);
        }

        if !is_refresh && report.stored.as_ref() == Some(&lanes) {
            return Ok(());
        }

        let now_ms = match *server_ms {
            Some(ms) => ms,
            None => *server_ms.insert(commands::time().run(c, timeout)?),
        };
        let encoded = encode_report(&lanes, &status.env.filter.types(), now_ms, max_age);
        let write = commands::hset(key, (report_field(me), encoded)).into_cmd();
        write_despite_oom(c, key.as_bytes(), &[write], timeout)?;

        let is_first_write = report.stored.is_none();
        report.stored = Some(lanes);
        if is_first_write {
            let lifetime = status.env.settings.lease_ttl + STALE_REPORT_LIFETIME;
            delete_old_reports(c, key, now_ms, lifetime, timeout)?;
        }
        Ok(())
    }
}

/// Deletes the reports of instances that have exited, so that restarts do not grow the hash.
fn delete_old_reports(
    c: &mut Connection,
    key: &str,
    now_ms: u64,
    max_age: Duration,
    timeout: Duration,
) -> Result<()> {
    let max_age_ms = max_age.as_millis() as u64;
    let mut reports: BTreeMap<Vec<u8>, Vec<u8>> = commands::hgetall(key).run(c, timeout)?;
    reports.retain(|_, report| {
        let report = parse_report(&Member::default(), report);
        report.is_none_or(|report| now_ms.abs_diff(clock::unix_ms(report.at)) > max_age_ms)
    });
    if reports.is_empty() {
        return Ok(());
    }
    commands::hdel(key, reports.into_keys().collect::<Vec<_>>()).run(c, timeout)
}

impl Service for StateExchange {
    const IF_NOT_STARTED: &str = "consumer lag is unknown and stored pauses do not take effect";

    fn idle_time(&self) -> Duration {
        self.sampler.idle_time()
    }

    fn run_round(&mut self, round: &mut Round, is_woken: bool) {
        let has_timed_out = self.ping_servers(round);
        if has_timed_out {
            // The reports on the other servers are about to become stale.
            let silent = self.silent.clone();
            self.exchange(round, &silent);

            self.ping_servers(round); // A new connection may reach a replacement at once.
        }

        if !is_woken {
            round.pace(self.idle_time());
        }
        self.sampler.run_round(round, is_woken);
        self.exchange(round, &[]);
    }

    fn log_failure(&self, failures: &mut OutageLog, e: &Error) {
        self.sampler.log_failure(failures, e);
    }
}
