//! Claims the pending entries of dead members and entries that have been idle too long.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    mem,
    sync::Arc,
    time::Instant,
};

use super::{
    choice::{MemberAction, ScanAction, Standing, choose_for_member, choose_scan},
    client::{ReclaimerClient, ignore_missing},
    election::Role,
};
use crate::{
    base::{LogThrottle, clock, log},
    consumer::{
        lane::LaneId,
        leases::{Lease, read_live_members},
        queue::{
            context::LaneStream,
            in_flight::InFlight,
            member::{is_streamlane_member, is_unused, remove_members},
            retry_router::held_partition,
            xclaim::{ClaimedEntries, claim_pending},
        },
    },
    error::Result,
    metrics::Loss,
    net::{
        KnownServerBug,
        commands::{self, MemberInfo, StreamInfo},
        scripts::scripts,
    },
    topic::Member,
    wire::{LeaseHolder, StreamId},
};

scripts! {
    CLAIM_IDLE = "claim_idle", "allow-oom", [map, stream_id];
}

/// The maximum number of claim requests per member in one round.
const MAX_CLAIM_ROUNDS: usize = 25;
/// The `COUNT` of `XAUTOCLAIM`.
const AUTOCLAIM_COUNT: usize = 100;
/// `XAUTOCLAIM` calls per stream and turn. Each call inspects up to ten times [`AUTOCLAIM_COUNT`] pending entries.
const MAX_SCAN_CALLS: usize = 20;
/// The map of dead members is cleared when it reaches this size.
const MAX_DEAD_MEMBERS: usize = 10_000;

/// The maximum number of trimmed pending entries to inspect, to avoid blocking the server.
const MAX_TRIMMED_IDS: usize = 2000;

#[derive(Default)]
pub(super) struct OrphanClaimer {
    /// The live members at the last check.
    live: BTreeSet<String>,
    /// The members that the assignment task knew at the last check as a follower.
    last_known_members: Vec<Member>,
    /// Whether a shared stream had entries to claim.
    has_found_entries: bool,
    /// Whether membership changed during a round, or the round has left work.
    has_changed: bool,
    /// When each dead member was first noticed.
    dead: HashMap<String, Instant>,
    /// Whether this round found a dead member.
    saw_dead: bool,
    /// Lanes scanned for dead members' entries since the last membership change.
    scanned: HashSet<LaneId>,
    /// The `XAUTOCLAIM` cursor of each lane.
    cursors: HashMap<LaneId, StreamId>,
    /// When the next scan for idle entries starts, by lane.
    next_scans: HashMap<LaneId, Instant>,
    /// When all lanes are next scanned for dead members' entries.
    next_search: Option<Instant>,
    claimed_throttle: LogThrottle,
}

impl OrphanClaimer {
    /// Returns whether a shared stream had entries to claim since the last call, even if its lane could not take them.
    pub(super) fn take_has_found_entries(&mut self) -> bool {
        mem::take(&mut self.has_found_entries)
    }

    /// Makes the next [check](Self::check_members) refresh the members and search all lanes.
    pub(super) fn request_search(&mut self) {
        self.next_search = None;
    }

    /// Refreshes the live members, and claims entries of dead ones for the lanes that can take them. A follower
    /// checks only the partitions that it owns.
    pub(super) fn check_members(
        &mut self,
        client: &mut ReclaimerClient,
        lanes: &[Arc<InFlight>],
        lease: &Lease,
        role: Role,
    ) -> Result<()> {
        let mut lanes = lanes.to_vec();
        if role == Role::Follower {
            lanes.retain(|in_flight| !client.is_shared(in_flight.lane()));
            self.scanned.retain(|lane| !client.is_shared(*lane));
        }
        if lanes.is_empty() {
            return Ok(());
        }

        let now = clock::now();
        let due = Some(now) >= self.next_search;
        let may_have_changed = if role == Role::Follower {
            let earlier = mem::replace(
                &mut self.last_known_members,
                lease.mailbox().ownership().members,
            );
            earlier != self.last_known_members
        } else {
            // The assignment task detects a second member.
            !lease.mailbox().is_only_member() || self.live.len() != 1
        };

        let mut changed = false;
        if due || may_have_changed {
            changed = self.refresh_members(client)?;
        }
        changed |= mem::take(&mut self.has_changed);
        if due {
            self.next_search = Some(now + client.settings().claim_interval);
        }
        if changed || due {
            self.scanned.clear();
        }

        let mut connected = None;
        let mut departed = Vec::new();
        let was_dead = !self.dead.is_empty();
        self.saw_dead = false;
        for in_flight in &lanes {
            let lane = in_flight.lane();
            if !client.is_shared(lane) && !in_flight.can_take_more() {
                continue;
            }
            if was_dead || !self.scanned.contains(&lane) {
                let names = self.claim_from_dead_members(client, in_flight, &mut connected)?;
                departed.push((in_flight.spec(), names));
                self.scanned.insert(lane);
            }
        }

        if !self.saw_dead {
            self.dead.clear();
        }

        // Removals come last, so that a slow or rejected one delays no claim.
        if departed.iter().any(|(_, names)| !names.is_empty()) {
            let env = Arc::clone(&client.group.env);
            let is_complete = remove_members(client.connection()?, &env, &departed, env.timeout);
            self.has_changed |= ignore_missing(is_complete)? == Some(false);
        }
        Ok(())
    }

    /// Refreshes the live members. Returns `true` if they changed.
    fn refresh_members(&mut self, client: &mut ReclaimerClient) -> Result<bool> {
        let group = Arc::clone(&client.group);
        let members = read_live_members(client.connection()?, &group.env);
        let Some(members) = ignore_missing(members)? else {
            return Ok(false);
        };

        let live: BTreeSet<String> = members.iter().map(LeaseHolder::member_name).collect();
        let changed = live != self.live;
        self.dead.retain(|name, _| !live.contains(name));
        self.live = live;
        Ok(changed)
    }

    /// Claims the entries of dead members, and returns the dead members that have none.
    fn claim_from_dead_members(
        &mut self,
        client: &mut ReclaimerClient,
        in_flight: &InFlight,
        connected: &mut Option<String>,
    ) -> Result<Vec<String>> {
        let lane = in_flight.lane();
        let stream = in_flight.stream();
        let group = Arc::clone(&client.group);
        let members = client.query(&commands::xinfo_consumers(stream, &group.env.name))?;
        let members = members.unwrap_or_default();

        // A member may have joined since the last check.
        let is_newly_missing = |member: &MemberInfo| {
            self.is_missing(client, &member.name) && !self.dead.contains_key(&member.name)
        };
        if members.iter().any(is_newly_missing) {
            self.has_changed |= self.refresh_members(client)?;
        }

        let mut departed = Vec::new();
        for member in &members {
            let name = &member.name;
            let standing = self.standing(client, in_flight, member, connected)?;
            match choose_for_member(standing, member.pending > 0, client.is_shared(lane)) {
                MemberAction::Leave => {}
                MemberAction::SignalLane => in_flight.signal_strays(),
                MemberAction::Claim => {
                    // More may remain, and only dead members make the next round search again.
                    self.has_changed |= matches!(standing, Standing::RetryHolder);
                    self.claim_from_member(client, in_flight, name)?;
                }
                MemberAction::Remove => departed.push(name.clone()),
            }
        }

        Ok(departed)
    }

    /// Returns `true` for another member of this library that had no heartbeat at the last check.
    fn is_missing(&self, client: &ReclaimerClient, name: &str) -> bool {
        *name != *client.group.env.member && is_streamlane_member(name) && !self.live.contains(name)
    }

    /// Reads the facts about a member, and records since when it is missing. Sends only requests that affect the choice.
    fn standing(
        &mut self,
        client: &mut ReclaimerClient,
        in_flight: &InFlight,
        member: &MemberInfo,
        connected: &mut Option<String>,
    ) -> Result<Standing> {
        let name = &member.name;
        let has_pending = member.pending > 0;
        let is_shared = client.is_shared(in_flight.lane());
        let env = &client.group.env;
        if **name == *env.member {
            let has_idle_entry =
                has_pending && !is_shared && Self::has_idle_entry(client, in_flight.stream())?;
            return Ok(Standing::Own { has_idle_entry });
        }
        if env.is_work_queue()
            && in_flight.lane() == LaneId::Retry
            && held_partition(name).is_some()
        {
            return Ok(Standing::RetryHolder);
        }
        if !self.is_missing(client, name) {
            return Ok(Standing::Live);
        }
        if is_unused(member, env.settings.lease_ttl) {
            return Ok(Standing::Dead);
        }

        self.saw_dead = true;
        if self.dead.len() >= MAX_DEAD_MEMBERS {
            self.dead.clear();
        }
        let since = *self.dead.entry(name.clone()).or_insert_with(clock::now);
        if since.elapsed() >= client.settings().lease_ttl {
            return Ok(Standing::Dead);
        }

        let may_be_running = has_pending
            && is_shared
            && self.has_same_pod_name(name)
            && Self::is_connected(client, name, connected)?;
        Ok(Standing::Missing { may_be_running })
    }

    /// Claims the pending entries of the dead member `name` if the lane can take them, and signals it to read them.
    fn claim_from_member(
        &mut self,
        client: &mut ReclaimerClient,
        in_flight: &InFlight,
        name: &str,
    ) -> Result<()> {
        self.has_found_entries = true;
        if !in_flight.can_take_more() {
            return Ok(());
        }

        let group = Arc::clone(&client.group);
        let lane = in_flight.lane();
        let source = LaneStream {
            lane,
            stream: in_flight.stream(),
        };
        let mut all = ClaimedEntries::default();
        let connection = client.connection()?;
        let taken = claim_pending(connection, &group, source, name, MAX_CLAIM_ROUNDS, &mut all);

        // Even a failed request may have claimed entries.
        in_flight.signal_claimed();
        if all.entries > 0 {
            log::throttled!(
                log::Level::Info,
                self.claimed_throttle,
                "claimed pending messages of a member that has left or died ({} \
                     partition={} count={} member={name:?}){}{suppressed}",
                client,
                lane,
                all.entries,
                if all.more { "; more remain" } else { "" }
            );
        }

        in_flight.report_loss(Loss::Pending(&all.deleted));
        match taken {
            Err(e) if e.is_connection_reusable() => {
                log::debug!(
                    "cannot claim pending messages: {e} ({} member={name:?})",
                    client
                );
            }
            taken => taken?,
        }
        Ok(())
    }

    /// Returns `true` if this member's oldest pending entry has been idle for a claim interval.
    fn has_idle_entry(client: &mut ReclaimerClient, stream: &[u8]) -> Result<bool> {
        let env = &client.group.env;
        let all = StreamId::MIN..=StreamId::MAX;
        let request = commands::xpending(stream, &env.name, all, 1, Some(&env.member));
        let oldest = client.query(&request)?.unwrap_or_default().pop();
        Ok(oldest.is_some_and(|entry| entry.idle >= client.settings().claim_interval))
    }

    /// Scans each shared stream's whole pending list once per claim interval. A lane has a cursor while its scan is
    /// incomplete, so a long scan continues on the next turn.
    pub(super) fn scan_pending(
        &mut self,
        client: &mut ReclaimerClient,
        lanes: &[Arc<InFlight>],
        role: Role,
    ) -> Result<()> {
        let now = clock::now();
        let next_scan = now + client.settings().claim_interval;
        for in_flight in lanes {
            let lane = in_flight.lane();
            if !client.is_shared(lane) {
                continue;
            }

            let is_due = self.next_scans.get(&lane).is_none_or(|next| now >= *next);
            let is_incomplete = self.cursors.contains_key(&lane);
            match choose_scan(role, in_flight.can_take_more(), is_incomplete, is_due) {
                ScanAction::Wait => {}
                ScanAction::Start => {
                    self.next_scans.insert(lane, next_scan);
                    self.claim_idle(client, in_flight, StreamId::MIN)?;
                }
                ScanAction::Continue => {
                    let cursor = self.cursors.remove(&lane).unwrap_or(StreamId::MIN);
                    self.claim_idle(client, in_flight, cursor)?;
                }
                ScanAction::Probe => {
                    let env = &client.group.env;
                    let min_idle = env.settings.claim_idle;
                    let idle = commands::first_pending(in_flight.stream(), &*env.name, min_idle);
                    if client.query(&idle)?.flatten().is_some() {
                        self.has_found_entries = true;
                    } else {
                        self.next_scans.insert(lane, next_scan);
                    }
                }
            }
        }

        Ok(())
    }

    /// Claims entries that have exceeded the idle timeout.
    fn claim_idle(
        &mut self,
        client: &mut ReclaimerClient,
        in_flight: &InFlight,
        mut cursor: StreamId,
    ) -> Result<()> {
        let lane = in_flight.lane();
        let stream = in_flight.stream();

        // A known XAUTOCLAIM bug was already logged at startup.
        let bug = client
            .connection()?
            .server_version()
            .and_then(KnownServerBug::for_version);
        if bug.is_some_and(|t| t.no_autoclaim) {
            return Ok(());
        }

        let min_live = self.min_live_id(client, stream)?;
        let mut total = 0;
        for _ in 0..MAX_SCAN_CALLS {
            let Some((next, claimed)) = self.claim_page(client, in_flight, cursor, min_live)?
            else {
                return Ok(());
            };
            cursor = next;
            total += claimed;
            if total >= AUTOCLAIM_COUNT {
                break; // Give other members a chance to claim a share.
            }
        }

        self.cursors.insert(lane, cursor);
        Ok(())
    }

    /// Runs one `XAUTOCLAIM`. Returns the next cursor and the number of claimed entries, or `None` at the end.
    fn claim_page(
        &mut self,
        client: &mut ReclaimerClient,
        in_flight: &InFlight,
        cursor: StreamId,
        min_live: StreamId,
    ) -> Result<Option<(StreamId, usize)>> {
        let lane = in_flight.lane();

        // Entries may have been claimed even if the reply is lost.
        let page = claim_idle(client, in_flight.stream(), cursor, min_live)
            .inspect_err(|_| in_flight.signal_claimed())?;
        if page.claimed > 0 {
            log::info!(
                "claimed idle messages ({} partition={} count={} \
                 min_idle={:?})",
                client,
                lane,
                page.claimed,
                client.settings().claim_idle
            );
            self.has_found_entries = true;
            in_flight.signal_claimed();
        }

        in_flight.report_loss(Loss::Pending(&page.deleted));
        Ok(page.next.map(|id| (id, page.claimed)))
    }

    /// Returns a lower bound for the IDs that live members own. Trimmed entries below it are lost.
    fn min_live_id(&mut self, client: &mut ReclaimerClient, stream: &[u8]) -> Result<StreamId> {
        let timeout = client.group.env.timeout;
        let info = StreamInfo::without_bodies(client.connection()?, stream, timeout)?;
        let first = info.first.unwrap_or(info.last.next());
        let group = &client.group.env.name;
        let range = StreamId::MIN..=first.before();
        let gone = commands::xpending(stream, group, range, MAX_TRIMMED_IDS, None);
        let gone = client.query(&gone)?.unwrap_or_default();
        if !gone.is_empty() {
            // The owner may have joined since the last check.
            self.has_changed |= self.refresh_members(client)?;
        }

        let has_live_owner = |entry: &commands::PendingEntry| {
            *entry.member == *client.group.env.member || self.live.contains(&entry.member)
        };
        let is_in_flight = gone.iter().any(has_live_owner);
        Ok(if is_in_flight { StreamId::MIN } else { first })
    }

    /// Returns `true` if a live member has the same pod name.
    fn has_same_pod_name(&self, name: &str) -> bool {
        let pod = |name: &str| name.rsplit_once('#').map(|(pod, _)| pod.to_owned());
        self.live.iter().any(|l| pod(l) == pod(name))
    }

    /// Returns `false` only if `CLIENT LIST` shows that the member has no connection.
    fn is_connected(
        client: &mut ReclaimerClient,
        name: &str,
        list: &mut Option<String>,
    ) -> Result<bool> {
        let Some((_, incarnation)) = name.rsplit_once('#') else {
            return Ok(true);
        };

        if list.is_none() {
            *list = match client.query(&commands::client_list()) {
                Err(e) if !e.is_connection_reusable() => return Err(e),
                // Any error reply, including NOPERM, means unknown.
                result => result.ok().flatten(),
            };
        }

        // If the client names of our lanes were truncated, the other member's may be too.
        let (_, own) = client.group.env.member.rsplit_once('#').unwrap_or_default();
        let is_listed = |id| {
            list.as_ref()
                .is_some_and(|list| list.contains(&format!("-{id} ")))
        };
        Ok(is_listed(incarnation) || !is_listed(own))
    }
}

/// The reply of `claim_idle.lua`.
struct IdlePage {
    /// The cursor of the next page, if there is one.
    next: Option<StreamId>,
    claimed: usize,
    /// The pending entries that are no longer in the stream.
    deleted: Vec<StreamId>,
}

/// Claims one page of idle entries for this member.
fn claim_idle(
    client: &mut ReclaimerClient,
    stream: &[u8],
    cursor: StreamId,
    min_live: StreamId,
) -> Result<IdlePage> {
    let group = Arc::clone(&client.group);
    let args = [
        &*group.env.name,
        &group.env.member,
        &client.settings().claim_idle.as_millis().to_string(),
        &cursor.to_string(),
        &AUTOCLAIM_COUNT.to_string(),
        &min_live.to_string(),
    ];
    let reply: Option<Vec<Vec<Option<String>>>> =
        client.run_script(&CLAIM_IDLE, &[stream], &args)?;

    // Any part can be missing, and an ID can be nil.
    let mut parts = reply.into_iter().flatten();
    let next = parts.next().unwrap_or_default();
    let claimed = parts.next().unwrap_or_default();
    let deleted = parts.next().unwrap_or_default();

    let parse = |id: &Option<String>| StreamId::parse(id.as_ref()?.as_bytes());
    let next = next.first().and_then(parse);
    Ok(IdlePage {
        next: next.filter(|id| *id != StreamId::MIN),
        claimed: claimed.len(),
        deleted: deleted.iter().filter_map(parse).collect(),
    })
}
