//! Finds out from `CLUSTER NODES` whether a network partition can separate a primary from most others. Only such a
//! majority can promote its replica.
//!
//! A node pings one other node per second, so proof of a majority can take longer than a publish may. The absence of
//! any sign of a partition, in the lists of most primaries, is available at once.

/// A healthy node replies to a ping within this many milliseconds.
const MAX_PING_MS: u64 = 250;

/// The reply of one node to `CLUSTER NODES`.
#[derive(Debug)]
pub(crate) struct PeerList {
    peers: Vec<Peer>,
    /// The node's Unix time in milliseconds, from just before the reply.
    time_ms: u64,
}

#[derive(Debug)]
struct Peer {
    id: String,
    /// The ID of the node that it replicates, or `-`.
    primary: String,
    is_myself: bool,
    /// Whether the cluster has agreed that it is down.
    has_failed: bool,
    has_slots: bool,
    /// The time of the ping that has no reply yet, or 0.
    ping_ms: u64,
    pong_ms: u64,
}

impl PeerList {
    pub(crate) fn parse(nodes: &str, time_ms: u64) -> Self {
        let peers = nodes.lines().filter_map(Peer::parse).collect();
        Self { peers, time_ms }
    }

    /// Returns whether most primaries have replied to this node within the last `ms`. It counts as one of them.
    pub(crate) fn has_majority_within(&self, ms: u64) -> bool {
        let is_recent = |peer: &&Peer| peer.is_myself || peer.pong_ms + ms >= self.time_ms;
        self.is_majority(self.primaries().filter(is_recent).count())
    }

    /// Returns whether this node has a ping without a reply, other than to its own replicas.
    pub(crate) fn suspects_partition(&self) -> bool {
        self.myself().is_none_or(|own| self.has_overdue_ping(own))
    }

    /// Returns whether `lists` come from most primaries of this node's cluster, and none shows a sign of a partition.
    pub(crate) fn is_confirmed_by(&self, lists: &[Self]) -> bool {
        let Some(own) = self.myself() else {
            return false;
        };

        let has_replied = |peer: &&Peer| lists.iter().any(|list| list.myself() == Some(&peer.id));
        self.is_majority(self.primaries().filter(has_replied).count())
            && !lists.iter().any(|list| list.has_overdue_ping(own))
    }

    /// Ignores the replicas of `primary`, and other nodes that are known to be down.
    fn has_overdue_ping(&self, primary: &str) -> bool {
        self.peers.iter().any(|peer| {
            let is_ignored = peer.primary == primary || peer.has_failed && peer.id != primary;
            !is_ignored && peer.ping_ms > 0 && peer.ping_ms + MAX_PING_MS < self.time_ms
        })
    }

    fn myself(&self) -> Option<&str> {
        let own = self.peers.iter().find(|peer| peer.is_myself);
        own.map(|peer| &*peer.id)
    }

    fn primaries(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| peer.has_slots)
    }

    fn is_majority(&self, count: usize) -> bool {
        2 * count > self.primaries().count()
    }
}

impl Peer {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split(' ').collect();
        let [id, _, flags, primary, ping, pong, _, _, slots @ ..] = &fields[..] else {
            return None;
        };

        let has_flag = |name| flags.split(',').any(|flag| flag == name);
        Some(Self {
            id: (*id).to_owned(),
            primary: (*primary).to_owned(),
            is_myself: has_flag("myself"),
            has_failed: has_flag("fail"),
            // A slot in brackets is only being imported.
            has_slots: slots.iter().any(|slot| !slot.starts_with('[')),
            ping_ms: ping.parse::<i64>().ok()?.try_into().ok()?,
            pong_ms: pong.parse::<i64>().ok()?.try_into().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The primaries are `a`, `b` and `c`, `r` replicates `a`, and `s` replicates `b`. `text` starts with the node that
    /// replies. Each further node is followed by `+` for a recent pong, `?` for an overdue ping, or `!` if it has failed.
    fn list(text: &str) -> PeerList {
        let line = |id: char| {
            let has = |sign| text.contains(&format!("{id}{sign}"));
            let flags = match id {
                _ if text.starts_with(id) => "myself,master",
                _ if has('!') => "master,fail",
                _ => "master",
            };
            let (primary, slots) = match id {
                'r' => ("a", ""),
                's' => ("b", " [1-<-a]"),
                _ => ("-", " 1-9"),
            };
            let ping = if has('?') || has('!') { 8000 } else { 0 };
            let pong = if has('+') { 8500 } else { 1000 };
            format!("{id} h:1@2 {flags} {primary} {ping} {pong} 1 connected{slots}\n")
        };
        PeerList::parse(&"abcrs".chars().map(line).collect::<String>(), 9000)
    }

    #[test]
    fn only_primaries_with_slots_prove_a_majority() {
        for (text, expected) in [("a", false), ("ab+", true), ("ar+s+", false)] {
            assert_eq!(list(text).has_majority_within(1000), expected, "{text}");
        }
    }

    #[test]
    fn silent_replica_alone_is_no_sign_of_a_partition() {
        for (lists, expected) in [
            ("ar? br? c", true),
            ("ac! bc!", true),
            ("as? b c", false),
            ("a", false),
            ("a r s", false),
            ("a ba? c", false),
            ("a b ca!", false),
        ] {
            let all: Vec<_> = lists.split(' ').map(list).collect();
            assert_eq!(all[0].is_confirmed_by(&all), expected, "{lists}");
            assert_eq!(all[0].suspects_partition(), lists.starts_with("as?"));
        }
    }
}
