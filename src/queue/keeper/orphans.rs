//! Claims the pending entries of dead members and entries that have been idle too long.

use std::sync::Arc;

use redis::Value;

use crate::{Result, StreamId, clock, consume::Extent, log, net::ServerTrouble, quiet::HeldBack};

use super::{
    super::{
        birth::missed_field,
        hand::Hand,
        plan::Source,
        scripts::PRUNE,
        take::{Taken, shown, take_over},
    },
    KEPT, Keeper, can_take_more, is_ours,
};

/// The maximum number of claim requests per member in one round.
const ROUNDS: usize = 10;
/// The `COUNT` of `XAUTOCLAIM`.
const CLAIMED: usize = 100;
/// `XAUTOCLAIM` calls per stream and turn. Each call inspects up to ten times [`CLAIMED`] pending entries.
const MAX_SCAN_CALLS: usize = 20;
/// The map of dead members is cleared when it reaches this size.
const MOST_DEAD: usize = 10_000;

impl Keeper {
    /// Claims the entries of dead members, and removes dead members that have none.
    pub(super) fn take_from_the_dead(
        &mut self,
        n: u32,
        stream: &[u8],
        hand: &Hand,
        connected: &mut Option<String>,
    ) -> Result<()> {
        let plan = Arc::clone(&self.plan);
        let mut cmd = redis::cmd("XINFO");
        cmd.arg("CONSUMERS").arg(stream).arg(&*plan.member.group);
        let Some(Value::Array(consumers)) = self.ask(&cmd)? else {
            return Ok(());
        };
        for consumer in &consumers {
            let Some((name, pending)) = consumer_of(consumer) else {
                continue;
            };
            if pending > 0 && !self.shares(n) && *name != *plan.member.name {
                // The previous owner's blocking read can still receive entries after it lost the
                // partition.
                hand.stray();
            }
            if *name == *plan.member.name || !is_ours(&name) || self.live.contains(&name) {
                continue;
            }
            if !self.dead.contains_key(&name) {
                // The member may have joined since the last check.
                self.has_changed |= self.look_who_lives()?;
                if self.live.contains(&name) {
                    continue;
                }
            }
            self.saw_dead = true;
            let now = clock::now();
            if self.dead.len() >= MOST_DEAD {
                self.dead.clear();
            }
            let since = *self.dead.entry(name.clone()).or_insert(now);
            let for_sure = now.duration_since(since) >= self.terms.ttl;
            if pending == 0 {
                if for_sure {
                    let missed = missed_field(n, &name);
                    let args = [&*plan.member.group, &name, &missed];
                    let keys = [stream, plan.keys.meta.as_bytes()];
                    self.run_script(&PRUNE, &keys, &args)?;
                    log::debug!(
                        "removed dead group member ({} partition={} member={name:?})",
                        self.name,
                        label(n)
                    );
                }
                continue;
            }
            if !self.shares(n) {
                continue;
            }
            // A process whose heartbeat was overwritten by another with the same pod name may still
            // be running.
            if !for_sure && self.has_namesake(&name) && self.is_connected(&name, connected)? {
                continue;
            }
            let mut all = Taken::default();
            let of = (Source::of(n), stream);
            let connection = self.connection()?;
            let taken = take_over(connection, &plan, of, (&name, ROUNDS), &mut all);
            // Even a failed request may have claimed entries.
            hand.add();
            if all.entries > 0
                && let Some(more) = self.quiet_taken.permit()
            {
                log::info!(
                    "claimed pending messages of a dead member (event=pending_claimed {} \
                     partition={} count={} member={name:?}){}{}",
                    self.name,
                    label(n),
                    all.entries,
                    if all.more { "; more remain" } else { "" },
                    HeldBack(more)
                );
            }
            if !all.gone.is_empty() {
                if let Some(more) = self.quiet_gone.permit() {
                    log::error!(
                        "pending messages were deleted from the stream and are lost \
                         (event=pending_deleted {} partition={} count={} member={name:?} \
                         ids=[{}]){}",
                        self.name,
                        label(n),
                        all.gone.len(),
                        shown(&all.gone),
                        HeldBack(more)
                    );
                }
                hand.lose(all.gone.len() as u64);
            }
            match taken {
                Err(e) if e.keeps_connection() => {
                    log::debug!(
                        "cannot claim pending messages: {e} ({} member={name:?})",
                        self.name
                    );
                }
                taken => taken?,
            }
        }
        Ok(())
    }

    /// Scans each shared stream's whole pending list once per claim interval. A lane has a cursor while its scan is
    /// incomplete, so a long scan continues on the next turn.
    pub(super) fn scan_pending(&mut self) -> Result<()> {
        let now = clock::now();
        for (n, stream, hand) in self.plan.lanes.all() {
            if !self.shares(n) || !can_take_more(&hand) {
                continue;
            }
            if let Some(cursor) = self.cursors.remove(&n) {
                self.claim_idle(n, &stream, &hand, cursor)?;
            } else if self.next_scans.get(&n).is_none_or(|next| now >= *next) {
                self.next_scans.insert(n, now + self.terms.interval);
                self.claim_idle(n, &stream, &hand, StreamId::MIN)?;
            }
        }
        Ok(())
    }

    /// Claims entries that have exceeded the idle timeout.
    fn claim_idle(&mut self, n: u32, stream: &[u8], hand: &Hand, from: StreamId) -> Result<()> {
        // A known XAUTOCLAIM bug was already logged at startup.
        let trouble = self
            .connection()?
            .server_version()
            .and_then(ServerTrouble::of);
        if trouble.is_some_and(|t| t.no_autoclaim) {
            return Ok(());
        }
        let mut cursor = from.max(self.first_to_claim(stream)?.unwrap_or_default());
        let mut total = 0;
        for _ in 0..MAX_SCAN_CALLS {
            let Some((next, claimed)) = self.claim_page(n, stream, hand, cursor)? else {
                return Ok(());
            };
            cursor = next;
            total += claimed;
            if total >= CLAIMED {
                break; // Give other members a chance to claim a share.
            }
        }
        self.cursors.insert(n, cursor);
        Ok(())
    }

    /// Runs one `XAUTOCLAIM`. Returns the next cursor and the number of claimed entries, or `None` at the end.
    fn claim_page(
        &mut self,
        n: u32,
        stream: &[u8],
        hand: &Hand,
        cursor: StreamId,
    ) -> Result<Option<(StreamId, usize)>> {
        let plan = Arc::clone(&self.plan);
        let mut cmd = redis::cmd("XAUTOCLAIM");
        cmd.arg(stream)
            .arg(&*plan.member.group)
            .arg(&*plan.member.name);
        cmd.arg(self.terms.idle.as_millis() as u64)
            .arg(cursor.to_string());
        cmd.arg("COUNT").arg(CLAIMED).arg("JUSTID");
        // Entries may have been claimed even if the reply is lost.
        let answer = self.ask(&cmd).inspect_err(|_| hand.add())?;
        let Some(Value::Array(answer)) = answer else {
            return Ok(None);
        };
        if let Some(Value::Array(claimed)) =
            answer.get(1).filter(|c| **c != Value::Array(Vec::new()))
        {
            log::info!(
                "claimed idle messages (event=idle_claimed {} partition={} count={} \
                 min_idle={:?})",
                self.name,
                label(n),
                claimed.len(),
                self.terms.idle
            );
            hand.add();
        }
        if let Some(Value::Array(gone)) = answer.get(2)
            && !gone.is_empty()
        {
            let ids: Vec<_> = gone
                .iter()
                .filter_map(|id| StreamId::parse(text(id)?.as_bytes()))
                .collect();
            log::error!(
                "pending messages were deleted from the stream and are lost \
                 (event=pending_deleted {} partition={} count={} ids=[{}])",
                self.name,
                label(n),
                gone.len(),
                shown(&ids),
            );
            hand.lose(gone.len() as u64);
        }
        let next = answer.first().and_then(text);
        let next = next.and_then(|id| StreamId::parse(id.as_bytes()));
        let claimed = answer
            .get(1)
            .and_then(Value::as_sequence)
            .map_or(0, <[Value]>::len);
        Ok(next
            .filter(|id| *id != StreamId::MIN)
            .map(|id| (id, claimed)))
    }

    /// Returns the stream's first ID if a live member is processing a trimmed entry.
    ///
    /// `XAUTOCLAIM` must start there. It drops trimmed entries from the pending list, which would
    /// make their acknowledgement fail.
    fn first_to_claim(&mut self, stream: &[u8]) -> Result<Option<StreamId>> {
        let timeout = self.plan.timeout;
        let there = Extent::without_bodies(self.connection()?, stream, timeout)?;
        let upto = there.first.map_or(StreamId::MAX, StreamId::before);
        let mut cmd = redis::cmd("XPENDING");
        cmd.arg(stream).arg(&*self.plan.member.group);
        cmd.arg("-").arg(upto.to_string()).arg(KEPT);
        let Some(Value::Array(gone)) = self.ask(&cmd)? else {
            return Ok(None);
        };
        let lives = |entry: &Value| match entry {
            Value::Array(facts) => {
                let name = facts.get(1).and_then(text);
                name.is_some_and(|name| {
                    *name == *self.plan.member.name || self.live.contains(&name)
                })
            }
            _ => false,
        };
        let is_in_hand = gone.iter().any(lives);
        Ok(is_in_hand.then(|| there.first.unwrap_or(StreamId::MAX)))
    }

    /// Returns `true` if a live member has the same pod name.
    fn has_namesake(&self, name: &str) -> bool {
        let pod = |name: &str| name.rsplit_once('#').map(|(pod, _)| pod.to_owned());
        self.live.iter().any(|l| pod(l) == pod(name))
    }

    /// Returns `false` only if `CLIENT LIST` shows that the member has no connection.
    fn is_connected(&mut self, name: &str, list: &mut Option<String>) -> Result<bool> {
        let Some((_, incarnation)) = name.rsplit_once('#') else {
            return Ok(true);
        };
        // If our client name was truncated, the other member's may be too.
        let (_, ours) = self.plan.member.name.rsplit_once('#').unwrap_or_default();
        if !self.client_name.ends_with(ours) {
            return Ok(true);
        }
        if list.is_none() {
            let mut cmd = redis::cmd("CLIENT");
            cmd.arg("LIST").arg("TYPE").arg("normal");
            *list = match self.ask(&cmd) {
                Err(e) if !e.keeps_connection() => return Err(e),
                // Any error reply, including NOPERM, means unknown.
                told => told.ok().flatten().and_then(|value| text(&value)),
            };
        }
        let ending = format!("-{incarnation} ");
        Ok(list.as_ref().is_none_or(|list| list.contains(&ending)))
    }
}

/// Formats a lane number for the `partition=` log key.
fn label(lane: u32) -> String {
    match Source::of(lane) {
        Source::Partition(p) => p.to_string(),
        Source::Retries => "retry".into(),
    }
}

/// Parses a member's name and pending count from `XINFO CONSUMERS`.
fn consumer_of(value: &Value) -> Option<(String, i64)> {
    let Value::Array(fields) = value else {
        return None;
    };
    let field = |name: &str| {
        let pairs = fields.chunks_exact(2);
        let mut found = pairs.filter(|pair| text(&pair[0]).is_some_and(|n| n == name));
        found.next().map(|pair| pair[1].clone())
    };
    match field("pending")? {
        Value::Int(pending) => Some((text(&field("name")?)?, pending)),
        _ => None,
    }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(text) => Some(String::from_utf8_lossy(text).into_owned()),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}
