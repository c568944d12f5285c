//! Simulated members, their shared server and a model of the ownership hash.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::plan::{FOREIGN_FULL, plan};
use crate::{
    base::clock,
    consumer::leases::{
        rebalance::{LeaseTiming, Rebalancer},
        release::RELEASE_LEASES,
        renew::{Phase, RENEW_LEASES, RenewRequest, Renewal, parse_renewal},
        stamps::{Stamp, StampWatch, stamps_to_watch},
    },
    net::{HistoryId, scripts::Script},
    testing::{Client, PrivateServer, Reply},
    wire::{InstanceId, LeaseHolder, PRESENCE, STAMP, SUMMARY},
};

pub(super) const N: u32 = 8;
/// The unit of simulated time, long enough that real elapsed time is negligible.
pub(super) const TICK: Duration = Duration::from_secs(1000);
pub(super) const TIMING: LeaseTiming = LeaseTiming {
    renew: Duration::from_mins(500),
    ttl: Duration::from_hours(25),
};
/// The renewal interval of a member with a takeover timeout, which is three times as long.
const STAMP_TICKS: u32 = 6;
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3 * STAMP_TICKS as u64 * TICK.as_secs());
/// The tolerance for real time that passes during a test case.
pub(super) const SLACK: Duration = Duration::from_secs(500);

/// A member's partition limits and implementation.
#[derive(Clone, Debug)]
pub(super) struct MemberProfile {
    pub(super) max: u32,
    pub(super) excluded: BTreeSet<u32>,
    /// The member is another RedisEvents implementation, without incarnations.
    pub(super) foreign: bool,
    pub(super) takeover_timeout: Option<Duration>,
}

impl MemberProfile {
    pub(super) fn plain() -> Self {
        Self {
            max: N,
            excluded: BTreeSet::new(),
            foreign: false,
            takeover_timeout: None,
        }
    }

    pub(super) fn stamped() -> Self {
        Self {
            takeover_timeout: Some(TAKEOVER_TIMEOUT),
            ..Self::plain()
        }
    }

    pub(super) fn is_restricted(&self) -> bool {
        self.max < N || !self.excluded.is_empty()
    }
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) token: LeaseHolder,
    pub(super) profile: MemberProfile,
    pub(super) rebalancer: Rebalancer,
    pub(super) first: bool,
    /// The name of the process field. Its start time is the member's index.
    process: String,
    /// When the member considers its leases expired.
    pub(super) until: Instant,
    /// When its fence is suspended.
    calls_until: Instant,
    renewals: u64,
    stamp_watch: StampWatch,
    pub(super) alive: bool,
    pub(super) superseded: bool,
}

impl Member {
    pub(super) fn value(&self) -> String {
        self.token.as_str().to_owned()
    }

    pub(super) fn takes(&self) -> String {
        format!("takes:{}", self.token.instance())
    }

    fn stamp_field(&self) -> String {
        format!("{STAMP}{}", self.token.instance())
    }

    /// Returns the stamp of its latest renewal.
    fn stamp(&self) -> Option<String> {
        let timeout = self.profile.takeover_timeout?;
        Some(Stamp::value(&self.token, self.renewals, timeout))
    }

    fn extend_fence(&mut self, now: Instant) {
        let takeover = self.profile.takeover_timeout.unwrap_or(TIMING.ttl);
        self.until = now + TIMING.ttl.saturating_sub(SLACK);
        self.calls_until = now + takeover.saturating_sub(SLACK);
    }

    /// Returns the partitions in which the member may start calls.
    pub(super) fn valid(&self, now: Instant) -> BTreeSet<u32> {
        if now < self.calls_until {
            self.rebalancer.held().clone()
        } else {
            BTreeSet::new()
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Field {
    pub(super) value: String,
    /// `None` if the expiry was removed.
    pub(super) expiry: Option<Instant>,
}

pub(super) type Fields = BTreeMap<String, Field>;

#[derive(Clone, Copy)]
pub(super) struct RenewalFlags {
    /// The previous renewal is still valid.
    again: bool,
    /// The member replaces any earlier process with its instance ID.
    replaces: bool,
    may_acquire: bool,
}

/// The model's prediction for a renewal.
pub(super) struct Expected {
    pub(super) held: BTreeSet<u32>,
    pub(super) surplus: BTreeSet<u32>,
    pub(super) restored: BTreeSet<u32>,
    pub(super) presence_gone: bool,
    pub(super) acquired: BTreeSet<u32>,
}

pub(super) struct World {
    pub(super) client: Client,
    pub(super) has_field_ttl: bool,
    pub(super) hash: String,
    pub(super) set: String,
    pub(super) now: Instant,
    pub(super) members: Vec<Member>,
    /// Without hash field expiry, expired fields remain until the next renewal.
    pub(super) fields: Fields,
    /// Externally deleted leases, which two members may hold temporarily.
    pub(super) tampered: BTreeSet<u32>,
    failovers: u64,
}

/// The renewal script used by other RedisEvents implementations.
pub(super) const FOREIGN: &str = r"
local o, me, ttl, n, presence = KEYS[1], ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
redis.call('HSET', o, presence, me)
redis.call('HEXPIRE', o, ttl, 'FIELDS', 1, presence)
local members = 0
for _, name in ipairs(redis.call('HKEYS', o)) do
  if string.sub(name, 1, 2) == 'i:' then members = members + 1 end
end
local cap = math.ceil(n / math.max(members, 1))
local held = {}
for p = 0, n - 1 do
  if redis.call('HGET', o, p) == me then held[#held + 1] = p end
end
while #held > cap do redis.call('HDEL', o, table.remove(held)) end
for _, p in ipairs(held) do redis.call('HEXPIRE', o, ttl, 'FIELDS', 1, p) end
for p = 0, n - 1 do
  if #held < cap and redis.call('HSETNX', o, p, me) == 1 then
    redis.call('HEXPIRE', o, ttl, 'FIELDS', 1, p)
    held[#held + 1] = p
  end
end
return held";

/// Simulates elapsed time by shortening all expiries, and the times in the summary, by `ARGV[1]` ms.
pub(super) const SKIP: &str = r"
local ms = tonumber(ARGV[1])
for _, name in ipairs(redis.call('ZRANGE', KEYS[2], 0, -1)) do
  redis.call('ZINCRBY', KEYS[2], -ms, name)
end
local summary = redis.call('HGET', KEYS[1], 'summary')
if summary then
  local left = ARGV[2] == 'f' and redis.call('HPTTL', KEYS[1], 'FIELDS', 1, 'summary')[1]
  summary = string.gsub(summary, '%d+', function(time) return string.format('%.0f', time - ms) end, 3)
  redis.call('HSET', KEYS[1], 'summary', summary)
  if left then redis.call('HPEXPIRE', KEYS[1], left, 'FIELDS', 1, 'summary') end
end
if ARGV[2] == 's' then return end
for _, name in ipairs(redis.call('HKEYS', KEYS[1])) do
  local left = redis.call('HPTTL', KEYS[1], 'FIELDS', 1, name)[1]
  if left > ms then
    redis.call('HPEXPIRE', KEYS[1], left - ms, 'FIELDS', 1, name)
  elseif left >= 0 then
    redis.call('HDEL', KEYS[1], name)
  end
end";

/// Returns each field's name, value and remaining TTL in ms (empty if none).
pub(super) const DUMP: &str = r"
local t, found = redis.call('TIME'), {}
local all = redis.call('HGETALL', KEYS[1])
for i = 1, #all, 2 do
  local left
  if ARGV[1] == 'f' then
    left = redis.call('HPTTL', KEYS[1], 'FIELDS', 1, all[i])[1]
    left = left ~= -1 and left
  else
    left = redis.call('ZSCORE', KEYS[2], all[i])
    left = left and string.format('%.0f', left - t[1] * 1000 - math.floor(t[2] / 1000))
  end
  found[#found + 1] = {all[i], all[i + 1], tostring(left or '')}
end
return found";

impl World {
    pub(super) fn new(server: &PrivateServer) -> Self {
        static WORLDS: AtomicU32 = AtomicU32::new(0);

        let world = WORLDS.fetch_add(1, Relaxed);
        let mut client = server.client().unwrap();
        let probe = ["HPTTL", "none", "FIELDS", "1", "x"];
        Self {
            has_field_ttl: client.command(&probe).is_ok(),
            client,
            hash: format!("re:o:{{t{world}}}:c"),
            set: format!("re:e:{{t{world}}}:c"),
            now: clock::now(),
            members: Vec::new(),
            fields: Fields::new(),
            tampered: BTreeSet::new(),
            failovers: 0,
        }
    }

    pub(super) fn mode(&self) -> &'static str {
        if self.has_field_ttl { "f" } else { "s" }
    }

    pub(super) fn run(&mut self, text: &str, args: &[&str]) -> Reply {
        let wakeups = self.hash.replacen(":o:", ":w:", 1);
        let mut all = vec!["EVAL", text, "3", &self.hash, &self.set, &wakeups];
        all.extend(args);
        self.client.command(&all).unwrap()
    }

    pub(super) fn script(&mut self, script: &Script, args: &[String]) -> Reply {
        let mut args: Vec<&str> = args.iter().map(String::as_str).collect();
        let always = u64::MAX.to_string();
        args.push(&always);
        self.run(script.text, &args)
    }

    pub(super) fn join(&mut self, id: u32, profile: MemberProfile) {
        let pod = format!("pod{id}");
        let id = InstanceId::derive(&id.to_string());
        let token = if profile.foreign {
            LeaseHolder::read(format!("{id}|{pod}").as_bytes())
        } else {
            LeaseHolder::new(id, &pod)
        };
        let process = token.process_field(clock::ceil_ms(TIMING.ttl));
        self.members.push(Member {
            process: format!("{process},{}", self.members.len()),
            token,
            profile,
            rebalancer: Rebalancer::default(),
            first: true,
            until: self.now,
            calls_until: self.now,
            renewals: 0,
            stamp_watch: StampWatch::default(),
            alive: true,
            superseded: false,
        });
    }

    /// Advances time in the model and on the server.
    pub(super) fn wait(&mut self, ticks: u32) {
        let time = TICK * ticks;
        self.now += time;
        if self.has_field_ttl {
            self.purge();
        }
        let ms = time.as_millis().to_string();
        self.run(SKIP, &[&ms, self.mode()]);
        self.compare();
    }

    /// The model has no summary: a renewal must have the same result with and without a survey.
    fn summary(&mut self) -> Reply {
        self.client.command(&["HGET", &self.hash, SUMMARY]).unwrap()
    }

    /// Runs the periodic survey early, after a change that can leave the length of the hash equal.
    fn expire_summary(&mut self) {
        self.client.command(&["HDEL", &self.hash, SUMMARY]).unwrap();
    }

    pub(super) fn purge(&mut self) {
        let now = self.now;
        self.fields
            .retain(|_, field| field.expiry.is_none_or(|expiry| expiry > now));
    }

    pub(super) fn extend(&mut self, name: String, value: &str) {
        let field = Field {
            value: value.to_owned(),
            expiry: Some(self.now + TIMING.ttl),
        };
        self.fields.insert(name, field);
    }

    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(|field| field.value.as_str())
    }

    pub(super) fn owner(&self, p: u32) -> Option<&str> {
        self.value(&p.to_string())
    }

    pub(super) fn owned_by(&self, value: &str) -> BTreeSet<u32> {
        let all = self.fields.iter().filter(|(_, f)| f.value == value);
        all.filter_map(|(name, _)| name.parse().ok()).collect()
    }

    /// Returns the tokens of the members that have a heartbeat.
    pub(super) fn present_members(&self) -> BTreeSet<&str> {
        self.fields
            .iter()
            .filter(|(name, _)| name.starts_with(PRESENCE))
            .map(|(_, field)| field.value.as_str())
            .collect()
    }

    /// Runs one renewal and checks its result.
    pub(super) fn renew(&mut self, i: usize) {
        if self.members[i].profile.foreign {
            self.foreign_renew(i);
            return;
        }

        self.purge();
        let now = self.now;
        let m = &mut self.members[i];
        let holds = !m.first && now < m.until;
        if !holds {
            m.rebalancer.clear();
        }

        let phase = match (m.first, holds) {
            (true, _) => Phase::First,
            (false, true) => Phase::Again,
            (false, false) => Phase::Back,
        };
        let valid = m.rebalancer.held().clone();
        let adopted = m.rebalancer.adoptable(now, TIMING);
        let may_acquire = m.rebalancer.may_acquire(now, TIMING);
        m.renewals += 1;
        let silent = self.silent_members(i);
        let request = self.renew_request(i, phase, silent);
        let mut args = vec![self.mode().to_owned(), TIMING.ttl.as_millis().to_string()];
        args.extend(request.encode(&self.members[i].token));

        let summary = self.summary();
        let response = self.script(&RENEW_LEASES, &args);
        let renewal = parse_renewal(value_of(&response)).expect("a valid script reply");

        let me = &self.members[i].value();
        let presence = &self.members[i].token.presence();
        let live = self.value(presence).filter(|value| value != me);
        let is_predecessor = |m: &Member| live.is_some() && self.value(&m.process) == live;
        let replaces = phase == Phase::First || self.members[..i].iter().any(is_predecessor);
        if let Some(later) = live.filter(|_| !replaces) {
            let matches_successor =
                matches!(&renewal, Renewal::Superseded(token) if token.as_str() == later);
            assert!(matches_successor, "{renewal:?} instead of {later}");
            let m = &mut self.members[i];
            m.superseded = true;
            m.rebalancer.clear();
            let expiry = now + TIMING.ttl;
            for field in self.fields.values_mut() {
                field.expiry.get_or_insert(expiry);
            }
            self.compare();
            return;
        }

        if phase == Phase::Again && !replaces && self.was_removed(i) {
            assert!(matches!(renewal, Renewal::Removed), "{renewal:?}");
            self.members[i].rebalancer.clear();
            self.members[i].until = now;
            self.compare();
            return;
        }

        let Renewal::Renewed(view) = renewal else {
            panic!("{renewal:?} without a newer process or a removal");
        };
        if replaces {
            self.fence_earlier_processes(&LeaseHolder::read(me.as_bytes()));
        }

        let before = view.held.intersection(&self.owned_by(me)).count();
        let flags = RenewalFlags {
            again: phase == Phase::Again,
            replaces,
            may_acquire,
        };
        let expected = self.expect(i, flags, &valid, &adopted, &request.silent);
        assert_eq!(view.restored, expected.restored);
        assert_eq!(view.presence_gone, expected.presence_gone);
        assert_eq!(view.held, expected.held, "held");
        assert_eq!(view.surplus, expected.surplus, "surplus");

        self.compare();
        let has_surveyed = self.summary() != summary;
        self.compare_view(&view, me, has_surveyed);

        // Invariants that do not depend on the model.
        let m = &mut self.members[i];
        let acquired = &expected.acquired;
        let profile = &m.profile;
        assert!(acquired.is_empty() || may_acquire && expected.restored.is_empty());
        assert!(acquired.is_disjoint(&profile.excluded));
        assert!(acquired.is_empty() || before + acquired.len() <= profile.max as usize);
        assert!(
            acquired.is_disjoint(&view.surplus),
            "acquired a surplus partition"
        );

        m.first = false;
        m.superseded = false;
        m.extend_fence(now);
        if m.profile.takeover_timeout.is_some() {
            let stamps = stamps_to_watch(&view.stamps, &view.owners, &m.token, |_| true);
            m.stamp_watch
                .record(stamps, HistoryId::Known(self.failovers), now);
        }
        let step = m.rebalancer.on_renewed(&view, N, now, TIMING);
        assert!(step.assigned.is_disjoint(&valid) && step.lost.is_subset(&valid));
        assert!(
            step.assigned.is_disjoint(&view.restored),
            "a restored lease must not restart its lane"
        );
        assert_eq!(m.rebalancer.held(), &view.held);
        self.assert_one_holder();
    }

    fn renew_request(&self, i: usize, phase: Phase, silent: Vec<Stamp>) -> RenewRequest {
        let m = &self.members[i];
        RenewRequest {
            partitions: N,
            phase,
            max_partitions: m.profile.max,
            may_acquire: m.rebalancer.may_acquire(self.now, TIMING),
            held: m.rebalancer.held().clone(),
            adopted: m.rebalancer.adoptable(self.now, TIMING),
            excluded: m.profile.excluded.clone(),
            deferred: BTreeSet::new(),
            process_field: m.process.clone(),
            wants_members: false,
            stamp: m.stamp(),
            silent,
        }
    }

    /// Returns the members that the next renewal of member `i` tries to remove.
    fn silent_members(&mut self, i: usize) -> Vec<Stamp> {
        let history = HistoryId::Known(self.failovers);
        self.members[i].stamp_watch.take_silent(history, self.now)
    }

    fn was_removed(&self, i: usize) -> bool {
        let m = &self.members[i];
        let has_lost_stamp = m.stamp().is_some() && self.value(&m.stamp_field()).is_none();
        has_lost_stamp && self.value(&m.process).is_some()
    }

    /// Removes the members whose stamp is unchanged, and asserts that their fence has ended.
    fn remove_members(&mut self, silent: &[Stamp]) {
        for text in silent.iter().map(ToString::to_string) {
            let (instance, stamp) = text.split_once('=').unwrap();
            let is_author = |m: &&Member| stamp.starts_with(m.token.incarnation());
            let mut members = self.members.iter().filter(|m| !m.profile.foreign);
            let m = members.find(is_author).unwrap();
            assert_eq!(m.token.instance().to_string(), instance);

            let is_present = self.value(&m.token.presence()) == Some(m.token.as_str());
            if !is_present || self.value(&m.stamp_field()) != Some(stamp) {
                continue;
            }

            assert!(self.now >= m.calls_until, "{m:?} may still start calls");
            let leases = self.owned_by(&m.value()).into_iter().map(|p| p.to_string());
            for name in leases.chain([m.token.presence(), m.stamp_field(), m.takes()]) {
                self.fields.remove(&name);
            }
        }
    }

    /// All members but `i` renew for this many intervals.
    fn silence(&mut self, i: usize, rounds: u32) {
        for _ in 0..rounds {
            self.wait(STAMP_TICKS);
            for other in self.alive().into_iter().filter(|other| *other != i) {
                self.renew(other);
            }
        }
    }

    /// Replaces the server with a replica that lacks the last renewal of member `i`. No other member sees an error.
    ///
    /// That renewal has changed no owner. Its only lasting effect is on the member's fence.
    fn fail_over(&mut self, i: usize) {
        let now = self.now;
        let m = &self.members[i];
        let is_listed = self.value(&m.token.presence()) == Some(m.token.as_str());
        let is_owner = self.owned_by(&m.value()) == *m.rebalancer.held();
        if m.stamp().is_some() && is_listed && is_owner && !self.was_removed(i) {
            let m = &mut self.members[i];
            m.renewals += 1;
            m.calls_until = m.until.min(now + TAKEOVER_TIMEOUT.saturating_sub(SLACK));
        }
        self.failovers += 1;
    }

    /// Deletes the leases of other processes with the same instance ID.
    fn fence_earlier_processes(&mut self, me: &LeaseHolder) {
        for p in 0..N {
            let owner = LeaseHolder::read(self.owner(p).unwrap_or_default().as_bytes());
            if owner != *me && owner.instance() == me.instance() && !owner.is_foreign() {
                self.fields.remove(&p.to_string());
                self.tampered.insert(p);
            }
        }
    }

    /// Applies a successful renewal to the model and returns the expected reply.
    pub(super) fn expect(
        &mut self,
        i: usize,
        flags: RenewalFlags,
        valid: &BTreeSet<u32>,
        adopted: &BTreeSet<u32>,
        silent: &[Stamp],
    ) -> Expected {
        let RenewalFlags {
            again,
            replaces,
            may_acquire,
        } = flags;
        let m = &self.members[i];
        let me = m.value();
        let presence = m.token.presence();
        let takes = m.takes();
        let profile = m.profile.clone();
        let process = m.process.clone();
        let stamp_field = m.stamp_field();
        match m.stamp() {
            Some(stamp) => self.extend(stamp_field, &stamp),
            None => drop(self.fields.remove(&stamp_field)),
        }
        self.extend(process, &me);

        let presence_gone = again && !self.fields.contains_key(&presence);
        self.extend(presence, &me);
        let mut restored = valid.clone();
        restored.retain(|p| again && self.owner(*p).is_none());
        for p in &restored {
            self.extend(p.to_string(), &me);
        }

        if replaces {
            // A failover has restored an earlier process, so nothing was deleted.
            restored.clear();
        }

        let may_acquire = may_acquire && !presence_gone && restored.is_empty();
        if profile.is_restricted() {
            let text = format!("{} {}", profile.max, numbers(&profile.excluded));
            self.extend(takes, &text);
        } else {
            self.fields.remove(&takes);
        }

        self.remove_members(silent);
        let expiry = self.now + TIMING.ttl;
        for field in self.fields.values_mut() {
            field.expiry.get_or_insert(expiry);
        }

        self.update_foreign_full(adopted);
        let plan = plan(&self.hash, &self.fields, &me, adopted);
        let mut held = self.owned_by(&me);
        let mut acquired: BTreeSet<u32> = (0..N).collect();
        acquired.retain(|p| may_acquire && self.owner(*p).is_none() && plan.get(p) == Some(&me));
        held.extend(&acquired);
        for p in &held {
            self.extend(p.to_string(), &me);
        }

        let mut surplus = held.clone();
        surplus.retain(|p| may_acquire && plan[p] != me);
        Expected {
            held,
            surplus,
            restored,
            presence_gone,
            acquired,
        }
    }

    /// Sets the field when a partition is adopted, and keeps it while the members stay the same.
    fn update_foreign_full(&mut self, adopted: &BTreeSet<u32>) {
        let members = self.present_members();
        let has_foreign = members
            .iter()
            .any(|m| LeaseHolder::read(m.as_bytes()).is_foreign());

        let layout = format!("{N} {}", Vec::from_iter(members).join(" "));
        let layout = hex::encode(sha1_smol::Sha1::from(layout).digest().bytes());
        let adopts = has_foreign && adopted.iter().any(|p| self.owner(*p).is_none());
        if adopts || self.value(FOREIGN_FULL) == Some(&layout) {
            self.extend(FOREIGN_FULL.to_owned(), &layout);
        } else {
            self.fields.remove(FOREIGN_FULL);
        }
    }

    pub(super) fn foreign_renew(&mut self, i: usize) {
        let me = self.members[i].value();
        let presence = self.members[i].token.presence();
        if self.value(&presence) != Some(&me) {
            self.expire_summary();
        }

        let seconds = TIMING.ttl.as_secs().to_string();
        let n = N.to_string();
        let response = self.run(FOREIGN, &[&me, &seconds, &n, &presence]);
        let held = response.items().iter().map(|r| r.text().parse().unwrap());
        let held: BTreeSet<u32> = held.collect();
        for p in self.owned_by(&me).difference(&held) {
            self.fields.remove(&p.to_string());
        }

        self.extend(presence, &me);
        for p in &held {
            assert!(self.owner(*p).is_none_or(|value| value == me));
            self.extend(p.to_string(), &me);
        }
        self.compare();
    }

    /// Releases the revoked partitions, or only one of them if `some` is set.
    pub(super) fn release(&mut self, i: usize, some: bool) {
        let m = &mut self.members[i];
        let leaving = (0..N).filter(|p| m.rebalancer.is_releasing(*p));
        let leaving: BTreeSet<u32> = leaving.take(if some { 1 } else { N as usize }).collect();
        if leaving.is_empty() {
            return;
        }
        m.rebalancer.mark_released(&leaving);
        let me = m.value();
        let names: BTreeSet<String> = leaving.iter().map(u32::to_string).collect();
        self.delete_fields(&me, &names);
    }

    /// Shuts a member down cleanly, releasing its leases and heartbeat.
    pub(super) fn leave(&mut self, i: usize) {
        let m = &mut self.members[i];
        m.alive = false;
        m.rebalancer.clear();
        let me = m.value();
        let presence = m.token.presence();
        let takes = m.takes();
        let stamp = m.stamp_field();
        let mut names: BTreeSet<String> = (0..N).map(|p| p.to_string()).collect();
        names.extend([presence.clone(), m.process.clone()]);
        if self.value(&presence) == Some(&me) {
            self.fields.remove(&takes);
            self.fields.remove(&stamp);
        }
        self.delete_fields(&me, &names);
    }

    pub(super) fn delete_fields(&mut self, me: &str, names: &BTreeSet<String>) {
        let mut args = vec!["s".into(), "60000".into(), N.to_string(), me.to_owned()];
        args.extend(names.iter().cloned());
        let gone = self.script(&RELEASE_LEASES, &args).int();
        let before = self.fields.len();
        self.fields
            .retain(|name, field| field.value != me || !names.contains(name));
        assert_eq!(gone, i64::try_from(before - self.fields.len()).ok());
        self.compare();
    }

    /// Modifies the keys externally.
    pub(super) fn tamper(&mut self, how: &Tampering) {
        let hash = self.hash.clone();
        let set = self.set.clone();
        let delete = |name: &str| vec!["HDEL".to_owned(), hash.clone(), name.to_owned()];
        let command = match how {
            Tampering::Lease(p) => {
                self.fields.remove(&p.to_string());
                self.tampered.insert(*p);
                delete(&p.to_string())
            }
            Tampering::Presence(id) => {
                let id = InstanceId::derive(&id.to_string());
                let presence = format!("{PRESENCE}{id}");
                self.fields.remove(&presence);
                delete(&presence)
            }
            Tampering::Expiry(p) => {
                let name = p.to_string();
                if let Some(field) = self.fields.get_mut(&name) {
                    field.expiry = None;
                }

                if self.has_field_ttl {
                    ["HPERSIST", &hash, "FIELDS", "1", &name]
                        .map(str::to_owned)
                        .to_vec()
                } else {
                    ["ZREM", &set, &name].map(str::to_owned).to_vec()
                }
            }
            Tampering::Hash => {
                self.fields.clear();
                self.tampered.extend(0..N);
                vec!["DEL".to_owned(), hash]
            }
            Tampering::Set => {
                if self.has_field_ttl {
                    // Simulates an expiry set left by an older server version.
                    ["ZADD", &set, "1", "0"].map(str::to_owned).to_vec()
                } else {
                    self.fields
                        .values_mut()
                        .for_each(|field| field.expiry = None);
                    vec!["DEL".to_owned(), set]
                }
            }
        };

        self.client.command(&command).unwrap();
        if matches!(how, Tampering::Expiry(_) | Tampering::Set) {
            self.expire_summary();
        }
        self.compare();
    }

    pub(super) fn alive(&self) -> Vec<usize> {
        let all = 0..self.members.len();
        all.filter(|i| self.members[*i].alive).collect()
    }

    pub(super) fn pick(&self, i: usize) -> Option<usize> {
        let alive = self.alive();
        alive.get(i % alive.len().max(1)).copied()
    }

    pub(super) fn apply(&mut self, event: Event) {
        match event {
            Event::Join(id, mut profile) => {
                // Other implementations require hash field expiry.
                profile.foreign &= self.has_field_ttl;
                // Other implementations cannot detect a duplicate instance ID, so do not create
                // one.
                let instance = InstanceId::derive(&id.to_string());
                let same = |m: &&Member| m.alive && m.token.instance() == instance;
                let mut same = self.members.iter().filter(same);
                if self.alive().len() < 5 && same.all(|m| !m.profile.foreign && !profile.foreign) {
                    self.join(id, profile);
                }
            }
            Event::Wait(ticks) => self.wait(ticks),
            Event::Tamper(how) => self.tamper(&how),
            Event::Renew(i) => {
                if let Some(i) = self.pick(i) {
                    self.renew(i);
                }
            }
            Event::Release(i) => {
                if let Some(i) = self.pick(i) {
                    self.release(i, true);
                }
            }
            Event::Leave(i) => {
                if let Some(i) = self.pick(i) {
                    self.leave(i);
                }
            }
            Event::Silence(i, rounds) => {
                if let Some(i) = self.pick(i) {
                    self.silence(i, rounds);
                }
            }
            Event::Failover(i) => {
                if let Some(i) = self.pick(i) {
                    self.fail_over(i);
                }
            }
            Event::Die(i) => {
                if let Some(i) = self.pick(i) {
                    self.members[i].alive = false;
                }
            }
        }
    }
}

fn numbers(set: &BTreeSet<u32>) -> String {
    let all: Vec<_> = set.iter().map(u32::to_string).collect();
    all.join(" ")
}

/// Converts a reply to the type that the library parses.
fn value_of(reply: &Reply) -> redis::Value {
    match reply {
        Reply::Array(items) => redis::Value::Array(items.iter().map(value_of).collect()),
        other => redis::Value::BulkString(other.text().into_bytes()),
    }
}

#[derive(Clone, Debug)]
pub(super) enum Event {
    Join(u32, MemberProfile),
    Renew(usize),
    Release(usize),
    Leave(usize),
    Die(usize),
    Wait(u32),
    /// A member, and the number of renewals that it misses.
    Silence(usize, u32),
    /// The member whose last renewal is lost.
    Failover(usize),
    Tamper(Tampering),
}

/// The item to delete externally.
#[derive(Clone, Debug)]
pub(super) enum Tampering {
    Lease(u32),
    Presence(u32),
    /// The expiry of a lease.
    Expiry(u32),
    Hash,
    Set,
}
