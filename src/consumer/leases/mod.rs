//! Assigns a consumer's partitions to its instances, with leases that expire.
//!
//! Each instance is a *member*. One hash holds the heartbeats of the members and the leases of the partitions. There
//! is no leader: the renewal of any member can compute the *plan*, which says who should own each partition.
//! A *foreign* member runs RedisEvents.
//!
//! A heartbeat is stored in the member's *presence field*. Its *stamp* changes with each renewal, so that others can see
//! it fall silent. Its *fence* is the local deadline that lanes check before each call. A *survey* is a renewal that
//! reads all members and computes the plan.
//!
//! # The fields of the hash
//!
//! A member's *token* is `<instance ID>|<pod>#<incarnation>`. The *incarnation* is a random number that distinguishes
//! members with the same name. The token of a foreign member has none. Each field expires after `lease_ttl`, unless it
//! is renewed.
//!
//! | Field | Value | Purpose |
//! |---|---|---|
//! | `<partition>` | The owner's token | The lease of a partition |
//! | `i:<instance ID>` | The token | The presence field, which makes the instance a member |
//! | `process:<incarnation>,<TTL>,<start>` | The token | Orders processes with the same instance ID, and shows that the clock was set back. The name can end in `:<scope>:<PID>:<start time>`, which `local_members` checks |
//! | `stamp:<instance ID>` | `<incarnation>,<count>,<timeout>` | The stamp. Exists only if the member has a takeover timeout |
//! | `takes:<instance ID>` | The maximum number of partitions, then the excluded partitions | Limits the member's part of the plan. Exists only if the member has such a limit |
//! | `summary` | Seven numbers, then the incarnations of the members that must acquire or release a partition | The result of the last survey. While it is valid, the other members need no survey |
//! | `foreign-full` | The SHA-1 of the partition count and all tokens | Foreign members have left a partition unassigned, so the plan offers them no more |
//!
//! # The states of a member
//!
//! The state is a [`LeaseState`](crate::topic::LeaseState) in the mailbox. Only `renewer` changes it.
//!
//! | State | Event | Next state |
//! |---|---|---|
//! | `Joining` | A renewal succeeds. It replaces any earlier process with this instance ID | `Held` |
//! | `Held` | No renewal for `takeover_timeout` | `Held`, with a suspended fence |
//! | `Held` | No renewal for `lease_ttl`, if the member has partitions | `LeaseExpired` |
//! | `Held` | A renewal finds that another member has removed this one | `LeaseExpired` |
//! | `Held`, `LeaseExpired` | A renewal finds a newer process with this instance ID | `Superseded` |
//! | `Held`, `LeaseExpired`, `Superseded` | A renewal succeeds | `Held` |
//! | Any | The member leaves after a stop, and its task ends | `Joining` |
//!
//! Only a member in `Held` has partitions. While it is suspended, it cannot tell an outage from a takeover, so it keeps
//! its lanes, which wait in `Control::poll`. A removal leaves the `process:` field without its stamp, and the script
//! then renews nothing until the member has given up its partitions. A member therefore restores leases that Redis has
//! lost, but never those that were taken.
//!
//! # How a partition changes its owner
//!
//! 1. A member joins or leaves, and its script wakes the members that the new plan affects.
//! 2. The owner's renewal reports the partition as surplus, but does not release it.
//! 3. The owner stops the lane and commits, so that the next owner does not repeat its work. A stop begins here.
//! 4. The owner releases the lease, which wakes the next owner.
//! 5. That member's renewal acquires the free lease, and it starts a lane.
//!
//! `supervisor/rebalance.rs` starts and stops the lanes, and `supervisor/stop.rs` describes a stop.
//!
//! If the owner has failed, its lease becomes free in one of four ways, and step 5 follows: a process with the same
//! name joins, its process is seen to exit, it is silent for `takeover_timeout`, or the lease expires.
//!
//! # Modules
//!
//! - `lease`, `mailbox`: the state that the consumer's threads share, callbacks to the consumer and events from it.
//! - `driver`: the *assignment task*, which decides when to renew and when to leave.
//! - `renewer`: the steps of a renewal and a release. It owns one value for each job:
//!   - `client`: the connection.
//!   - `rebalance`: turns a renewal into lane starts and stops.
//!   - `change_poll`: detects changes between renewals.
//!   - `takeover`, `stamps`: detect silent members.
//!   - `local_members`: detects members on this host whose process has exited.
//!   - `member_list`: remembers the members that a renewal does not list.
//!   - `faults`: gives up partitions that this instance cannot read.
//!   - `takeover_delay`: waits for foreign members to finish a released partition.
//!   - `lease_log`: the log lines.
//! - `renew`, `release`, `live_members`: one script each, with its request. `prelude/plan.lua` computes the plan.
//! - `instance_slot`: the range of partitions that a static instance leases.
//!
//! `wakeups` wakes the tasks of a client when members or leases change.

mod change_poll;
mod client;
mod driver;
mod faults;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod instance_slot;
mod lease;
mod lease_log;
mod live_members;
mod local_members;
mod mailbox;
mod member_list;
mod rebalance;
mod release;
mod renew;
mod renewer;
mod stamps;
mod takeover;
mod takeover_delay;
#[cfg(all(test, not(loom)))]
mod tests;
mod wakeups;

pub(crate) use self::{
    driver::{AssignmentCallbacks, spawn_renewer},
    instance_slot::InstanceSlot,
    lease::Lease,
    live_members::read_live_members,
    mailbox::{ReadFault, RebalanceListener},
    wakeups::{Subscription, Wakeups},
};
