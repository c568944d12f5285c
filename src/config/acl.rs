//! The ACL permissions of each role: the source of the guide's table, permission errors and `doctor`.
//!
//! Permissions are not checked in advance. A `Target` and its connections know the rules of their client, and add all
//! of them to the error of a denied command.

use super::{
    consumer::{AckDelete, ConsumerSettings, StartFrom},
    topic::TopicSettings,
};
use crate::{
    error::Error,
    wire::{DEFAULT_PREFIX, Keys, escape_glob, hash_tag},
};

/// Declares each role as `Variant, description: commands;`.
macro_rules! roles {
    ($($role:ident, $description:literal: $commands:literal;)*) => {
        /// A kind of client, or a feature that adds ACL permissions to those of a client.
        ///
        /// The [security guide](crate::guide::security#acl) lists the commands and key patterns.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[non_exhaustive]
        pub enum AclRole {
            $(#[doc = concat!($description, ".")] $role,)*
        }

        const ROLES: &[(&str, &str)] = &[$(($description, $commands)),*];
    };
}

roles! {
    Publisher, "Publisher":
        "acl|dryrun client|setname eval evalsha exec exists hget hgetall hmget hset hsetnx info memory|usage multi ping \
         scan script|load set time wait xadd xgroup|create xgroup|destroy xinfo|groups xinfo|stream xlen xpending \
         xrange xrevrange xtrim zadd";
    KillConnections, "Optional for publishers, to kill their own failed connections before a resend. Also allows \
        killing any other connection": "client|kill client|list";
    OrderedConsumer, "Ordered consumer":
        "client|setname del eval evalsha exists getrange hdel hexists hget hgetall hkeys hlen hmget hrandfield \
         hset hsetnx info memory|usage pexpire ping pttl scan set strlen time wait xadd xdel xgroup|create xgroup|destroy \
         xinfo|groups xinfo|stream xlen xpending xrange xread xrevrange xtrim zadd zmscore \
         zrange zrangebyscore zrem zscore";
    QueueConsumer, "Queue consumer":
        "client|list client|setname del eval evalsha exists get getrange hdel hexists hget hgetall \
         hkeys hlen hmget hset hsetnx info memory|usage pexpire ping scan set strlen time wait xack \
         xadd xautoclaim xclaim xdel xgroup|create xgroup|delconsumer xgroup|destroy xgroup|setid \
         xinfo|consumers xinfo|groups xinfo|stream xlen xpending xrange xread xreadgroup xrevrange xtrim \
         zadd zcard zrange zrangebyscore zrem zscore";
    LiveReader, "Live reader":
        "client|setname eval exists getrange hmget info ping pttl strlen time xinfo|stream xlen xrange xread \
         xrevrange";
    Admin, "Admin API and command-line tool":
        "acl|dryrun client|setname del eval evalsha exists get getrange hdel hget hgetall hkeys hlen hmget \
         hrandfield hset hsetnx info memory|usage pexpiretime ping pttl scan set strlen time unlink wait xack xadd \
         xdel xgroup|create xgroup|destroy xgroup|setid xinfo|consumers xinfo|groups xinfo|stream xlen \
         xpending xrange xread xrevrange xtrim zadd zcard zrange zrem zscan zscore";
    FieldExpiry, "Consumers on Redis 7.4, Valkey 9 or later. Older servers reject these rules":
        "hpexpire hpttl";
    Cluster, "Redis Cluster": "asking cluster|info cluster|nodes cluster|slots";
    Database, "A database other than 0": "select";
    Markers, "Dedupe IDs and `Idempotency`": "acl|dryrun del eval evalsha exists get info script|load set wait";
    ClaimCheck, "Every publisher of a topic with `claim_check_above`": "del set zrange zrem zscore";
    Delay, "Every client of a topic with delayed messages, and transactions with timers":
        "del get hdel pexpire set time zrange zrank zrem zrevrangebyscore";
    Outbox, "Outbox and event store, in addition to your own commands":
        "discard exec get hexists multi unwatch watch";
    TransactionalHandler, "Transactional handler, in addition to a publisher's and your own commands":
        "del discard exec get hdel mget mset multi pexpire set unwatch watch";
    Requester, "Requester, in addition to a publisher's": "pexpire time xread";
    StateReader, "`StateReader`": "get mget";
    Packed, "Publishing to a packed topic": "time xdel xsetid";
    KeepLatest, "Publishers, consumers and the tool, for a topic with `keep_latest`": "get hdel hlen hscan unlink";
    LatestReader, "A live reader with `StartFrom::LatestPerKey`, and a `LatestReader`, in addition to a live reader's": "hget hscan";
    Forwarder, "Forwarder": "del set xdel";
    Trimming, "Every client of a topic with `retention`, and consumers with `dead_letters_max_age` and `ack_delete`":
        "eval evalsha exists hget hgetall hmget hsetnx info memory|usage scan time xdel \
         xinfo|groups xinfo|stream xlen xpending xrange xrevrange xtrim";
    RateLimit, "`rate_limit`": "get set";
    WaitForReplicas, "A number in `wait_for_replicas`": "set wait";
    WaitForFsync, "`wait_for_fsync`, on Redis 7.2 or later and Valkey. Only Valkey and Redis 7.4.0 to 7.4.2 need \
        `CONFIG GET`, which also reveals passwords in the server's configuration": "config|get set waitaof";
    ExistingStreams, "Existing streams": "type xinfo|groups";
    ServerCheck, "Optional, for `doctor` to check more settings. Also reveals passwords in the server's configuration":
        "config|get";
    Sentinel, "The user on the sentinels": "sentinel|get-master-addr-by-name sentinel|master";
}

/// Commands that clients can work without.
const OPTIONAL: [&str; 11] = [
    "acl|dryrun",
    "client|kill",
    "client|list",
    "client|setname",
    "cluster|nodes",
    "config|get",
    "info",
    "memory|usage",
    "ping",
    "scan",
    "script|load",
];

/// Matches the kinds of keys that a publisher writes: the consumer registry, metadata, streams and payloads, delayed
/// messages, the indexes of payloads and latest messages, and dedupe markers.
const PUBLISHER_KEYS: [&str; 3] = ["[cmsx]", "[dx][il]", "once"];

impl AclRole {
    /// Returns the commands as ACL rules name them, such as `xadd` or `xinfo|stream`.
    pub fn commands(self) -> impl Iterator<Item = &'static str> {
        let (_, commands) = ROLES[self as usize];
        commands.split(' ')
    }

    /// Returns `true` if clients of this role still run when `command` is denied, without the checks or features that use it.
    pub fn is_optional(self, command: &str) -> bool {
        // A writer is refused if it cannot check the server.
        let is_check = matches!(self, Self::Publisher | Self::Markers) && command == "info";
        OPTIONAL.contains(&command) && !is_check
            || self == Self::Publisher
                && matches!(command, "exec" | "multi" | "set" | "time" | "wait")
            || matches!(self, Self::Admin | Self::Markers) && command == "wait"
            || self == Self::OrderedConsumer && command == "pexpire"
            || self == Self::QueueConsumer && command == "xread"
    }
}

/// The arguments of an `ACL SETUSER` command.
#[derive(Clone, Debug, Default)]
pub(crate) struct AclRules {
    roles: Vec<AclRole>,
    /// Whether [`AclRole::FieldExpiry`] is needed if the server supports it, which is not known yet.
    may_need_field_expiry: bool,
    /// Key patterns and selectors, as `ACL SETUSER` takes them.
    key_rules: Vec<String>,
}

impl AclRules {
    pub(crate) fn of(role: AclRole) -> Self {
        Self::default().with(role, true)
    }

    /// Adds a role if `is_needed`.
    pub(crate) fn with(mut self, role: AclRole, is_needed: bool) -> Self {
        if is_needed {
            self.roles.push(role);
        }
        self
    }

    /// Adds [`AclRole::FieldExpiry`] if the server supports it, or mentions it if that is unknown. `ACL SETUSER`
    /// rejects commands that the server does not have.
    pub(crate) fn field_expiry(mut self, is_supported: Option<bool>) -> Self {
        self.may_need_field_expiry = is_supported.is_none();
        self.with(AclRole::FieldExpiry, is_supported == Some(true))
    }

    pub(crate) fn publisher(self, topic: &TopicSettings) -> Self {
        self.with(AclRole::Publisher, true)
            .with(AclRole::Packed, topic.is_packed())
            .with(AclRole::ClaimCheck, topic.claim_check_above.is_some())
            .with(
                AclRole::WaitForReplicas,
                topic.durability().counts_replicas(),
            )
    }

    pub(crate) fn consumer(self, consumer: &ConsumerSettings) -> Self {
        let is_queue = consumer.delivery.is_queue();
        self.with(AclRole::OrderedConsumer, !is_queue && !consumer.is_live)
            .with(AclRole::LiveReader, consumer.is_live)
            .with(
                AclRole::LatestReader,
                consumer.start_from == Some(StartFrom::LatestPerKey),
            )
            .with(AclRole::QueueConsumer, is_queue)
            .with(AclRole::RateLimit, consumer.rate_limit.is_some())
            .with(AclRole::Trimming, consumer.ack_delete != AckDelete::None)
            .with(AclRole::Trimming, !consumer.dead_letters_max_age.is_zero())
    }

    /// Adds the keys of a topic that the roles so far need, and the roles that all of its clients need.
    pub(crate) fn topic(mut self, prefix: &str, name: &str, topic: &TopicSettings) -> Self {
        let prefix = escape(prefix);
        let name = escape(name);
        // All topics share the registry. The selector keeps the client's other commands, such as `ZREM`, away from it.
        self.key_rules
            .push(format!("(+zadd +zmscore ~{prefix}topics)"));
        self.add_tag(&prefix, &name);

        if topic.co_locate_partitions {
            // Startup checks that the topic does not exist with the other layout.
            self.key_rules.push(format!("~{prefix}s:{name}:0"));
        } else {
            // The digit excludes a topic such as `orders:eu`.
            let streams = format!("{prefix}s:{name}:[0-9]*");
            self.key_rules.push(format!("~{streams}"));
            self.add_tag(&prefix, &streams);
        }

        for key in &topic.stream_keys {
            let tag = escape(&String::from_utf8_lossy(hash_tag(key.as_bytes())));
            self.key_rules.push(format!("~{}", escape(key)));
            self.add_tag(&prefix, &tag);
            if prefix != DEFAULT_PREFIX {
                let users = escape(&Keys::stream_users(key.as_bytes()));
                self.key_rules.push(format!("~{users}"));
            }
        }

        if self.has_any(&[AclRole::Outbox, AclRole::Forwarder]) {
            self.key_rules.push(format!("~{prefix}{{{name}}}:*"));
            self.key_rules.push(format!("~{prefix}dedupe:{{{name}}}:*"));
        }

        let is_writer = !self.has_any(&[AclRole::LiveReader]);
        self.with(AclRole::ExistingStreams, topic.has_existing_streams())
            .with(AclRole::KeepLatest, topic.keep_latest && is_writer)
            .with(AclRole::WaitForFsync, topic.wait_for_fsync)
            .with(AclRole::Trimming, topic.retention.is_some())
    }

    fn has_any(&self, roles: &[AclRole]) -> bool {
        roles.iter().any(|role| self.roles.contains(role))
    }

    /// Adds the keys with a hash tag. Both arguments are patterns.
    fn add_tag(&mut self, prefix: &str, tag: &str) {
        use AclRole::{LiveReader, OrderedConsumer, QueueConsumer, TransactionalHandler};

        let all = format!("~{prefix}*{{{tag}}}*");
        if self.has_any(&[
            OrderedConsumer,
            QueueConsumer,
            LiveReader,
            TransactionalHandler,
        ]) {
            self.key_rules.push(all);
            return;
        }

        // A publisher reads the progress of the consumers to measure the backlog.
        self.key_rules.push(format!("%R{all}"));
        let writable = PUBLISHER_KEYS.map(|kind| format!("~{prefix}{kind}:{{{tag}}}*"));
        self.key_rules.extend(writable);
        if self.has_any(&[AclRole::Requester]) {
            self.key_rules.push(format!("~{prefix}rp:{{{tag}}}:*"));
        }
    }

    /// Adds a placeholder for the keys of a topic, for a service that handles many.
    pub(crate) fn any_topic(mut self, prefix: &str) -> Self {
        self.add_tag(&escape(prefix), "<topic>");
        self
    }

    /// Adds all keys that start with `prefix`.
    pub(crate) fn keys(mut self, prefix: &str) -> Self {
        self.key_rules.push(format!("~{}*", escape(prefix)));
        self
    }

    /// Returns the rules, such as `+xadd ~re:*`.
    pub(crate) fn list(&self) -> String {
        let commands = self.roles.iter().flat_map(|role| role.commands());
        let mut rules: Vec<_> = commands.map(|command| format!("+{command}")).collect();
        rules.sort_unstable();
        rules.dedup();
        rules.extend_from_slice(&self.key_rules);
        rules.join(" ")
    }

    /// Adds these rules to a permission error, in place of any others.
    #[cold]
    pub(crate) fn advise(&self, e: Error) -> Error {
        if !e.is_denied() {
            return e;
        }

        let note = if self.may_need_field_expiry {
            let rules = Self::of(AclRole::FieldExpiry).list();
            format!(" (on Redis 7.4, Valkey 9 or later, add {rules})")
        } else {
            String::new()
        };

        let rules = self.list();
        e.with_advice(format!(
            "grant everything needed{note} in the stored ACL rules and with ACL SETUSER <user> {rules}"
        ))
    }

    /// Adds these rules and those for a cluster to a permission error, unless it already has rules.
    #[cold]
    pub(crate) fn advise_once(&self, e: Error, is_in_cluster: bool) -> Error {
        if !e.is_denied() || e.has_advice() {
            return e;
        }
        self.clone().with(AclRole::Cluster, is_in_cluster).advise(e)
    }

    /// Returns the kind of client. The other roles are features that it uses.
    pub(crate) fn client_role(&self) -> Option<AclRole> {
        self.roles.first().copied()
    }
}

/// Escapes glob characters. An ACL pattern cannot contain whitespace, so `?` matches it. `?` also matches a quote,
/// because `redis-cli` and an ACL file have no common way to escape it.
fn escape(text: &str) -> String {
    let needs_quoting = |c: char| c.is_ascii_whitespace() || matches!(c, '"' | '\'');
    escape_glob(text)
        .replace("\\-", "-")
        .replace(needs_quoting, "?")
}

/// Returns the rules of all roles as a Markdown list.
pub fn acl_table() -> String {
    let item = |(description, commands): &(&str, &str)| {
        format!("- {description}: `+{}`\n", commands.replace(' ', " +"))
    };
    ROLES.iter().map(item).collect()
}
