//! Sends each command of a cluster connection to the node that serves its key, follows redirects,
//! and returns the replies in the order of the commands.
//!
//! The node that the connection was opened to is its *home*. `MOVED` is not followed for the slot
//! that it was opened for, because the caller must notice that this data has a new server.
//!
//! Callers are written as for one server. The last reply, or that of a lane's read, is not copied or parsed, so a lane
//! still reads directly into its arena. Multiplexers do not route: there is one per node.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use smallvec::SmallVec;

use super::{
    dialer::{Connect, still_connecting},
    link::{MAX_RETAINED_BYTES, NodeLink},
    router::{Inspection, Router},
    slot_map::redirect_target,
};
use crate::{
    base::Deadline,
    config::Address,
    error::{Error, ErrorKind, Result},
    net::{
        connection::{CommandRouter, ErrorListener, NodeConnection, Routing, Tracking, key_of},
        replicas::{ReplicaSet, WaitCommand, WaitReply, WaitStart},
        transport::Interrupt,
    },
    wire::{
        resp::{Cursor, Head, encode_command, error_text, invalid_reply},
        slot_of,
    },
};

/// `INFO <section> node-of <key>` sends `INFO <section>` to the node that has the key according to the slot map.
pub(crate) const NODE_OF: &[u8] = b"node-of";

/// The index of the link to the home node.
const HOME: usize = 0;
const MAX_REDIRECTS: u32 = 3;
/// The first key of every command in this crate is among this many arguments.
const MAX_ROUTING_ARGS: usize = 12;
/// How long a request waits for a node that is known to be down. A nearby node connects in less.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const ASKING: &[u8] = b"*1\r\n$6\r\nASKING\r\n";

/// The redirects that are followed for a command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Follow {
    /// The command is part of a transaction.
    Nothing,
    /// The command is pinned to the home node.
    Ask,
    All,
}

/// A command whose reply has not been returned.
struct RoutedCommand {
    bytes: Range<usize>,
    link: usize,
    follow: Follow,
    is_write: bool,
}

enum Pending {
    Command(RoutedCommand),
    /// It goes to every link with writes, and must end its pipeline.
    Wait(WaitCommand),
}

#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct KeyRouter {
    router: Arc<Router>,
    client_name: Box<str>,
    interrupt: Arc<Interrupt>,
    tracks_replicas: Option<Tracking>,
    home_slot: u16,
    routing: Routing,
    links: Vec<NodeLink>,
    /// The link of each slot in use, as of `generation` of the slot map.
    routes: BTreeMap<u16, usize>,
    generation: u64,
    commands: Vec<u8>,
    pending: VecDeque<Pending>,
    /// The current reply, of which `returned` bytes were passed to the caller.
    reply: Vec<u8>,
    returned: usize,
    /// The last reply is read from this link without a copy.
    last_link: usize,
    last_follow: Follow,
    /// The number of commands that follow the one whose reply is read without a copy. Usually that is the last.
    trailing: usize,
    /// Whether such a reply is being read, and its end is known only to the caller.
    is_reading_raw: bool,
    /// The link of the last successful write.
    written: usize,
    /// The link of the open transaction.
    transaction: Option<usize>,
    /// A separate `WAIT` can be repeated, so its links are kept until the next write. After a `WAIT` in the pipeline
    /// of its writes, they are kept until `forget_writes`, because the caller may have to repeat some writes.
    has_waited: bool,
    /// Whether the pending `WAIT` is in the pipeline of its writes.
    is_wait_pipelined: bool,
    /// The links on which the pending `WAIT` has been sent behind a write.
    pipelined_waits: SmallVec<usize, 32>,
    /// The result of the last wait, until the caller takes it.
    wait_reply: Option<Result<WaitReply>>,
    /// The caller must retry a command. Following the redirects of later ones could reorder them.
    has_returned_redirect: bool,
    /// A failure was returned, so the caller may not read the remaining replies.
    has_failed: bool,
}

impl KeyRouter {
    pub(super) fn new(
        router: Arc<Router>,
        home_slot: u16,
        home: NodeLink,
        client_name: &str,
        interrupt: Arc<Interrupt>,
        tracks_replicas: Option<Tracking>,
    ) -> Self {
        Self {
            router,
            client_name: client_name.into(),
            interrupt,
            tracks_replicas,
            home_slot,
            routing: Routing::Pinned,
            links: vec![home],
            routes: BTreeMap::new(),
            generation: 0,
            commands: Vec::new(),
            pending: VecDeque::new(),
            reply: Vec::new(),
            returned: 0,
            last_link: HOME,
            last_follow: Follow::Ask,
            trailing: 0,
            is_reading_raw: false,
            written: HOME,
            transaction: None,
            has_waited: false,
            is_wait_pipelined: false,
            pipelined_waits: SmallVec::new(),
            wait_reply: None,
            has_returned_redirect: false,
            has_failed: false,
        }
    }

    /// Chooses the link of a command and opens it. `next` is the following commands.
    fn route(
        &mut self,
        home: &mut NodeConnection,
        args: &[&[u8]],
        next: &[u8],
        by: Deadline,
    ) -> (usize, Follow) {
        let name = str::from_utf8(args[0]).unwrap_or_default();
        if self.transaction.is_none() && matches!(name, "WATCH" | "MULTI") {
            // Without a home slot, a transaction goes to the node of its first command.
            let mut first = SmallVec::new();
            let is_unpinned =
                self.routing == Routing::Unpinned && parse_command(next, &mut first).is_some();
            let link = if is_unpinned {
                self.route(home, &first, b"", by).0
            } else {
                HOME
            };
            self.transaction = Some(link);
        }

        if let Some(link) = self.transaction {
            if matches!(name, "EXEC" | "DISCARD" | "UNWATCH") {
                self.transaction = None;
            }
            return (link, Follow::Nothing);
        }

        let key = match args {
            [b"INFO", _, NODE_OF, key] => Some(*key),
            _ => key_of(name, args),
        };
        let slot = match (self.routing, key.map(slot_of)) {
            (Routing::Unpinned, slot) => slot.unwrap_or(self.home_slot),
            (Routing::Pinned, Some(slot)) if slot != self.home_slot => slot,
            (Routing::Home | Routing::Pinned, _) => return (HOME, Follow::Ask),
        };

        let link = self.link_of(slot);
        self.open(home, link, by);

        // The slot map may have named a successor during a failed attempt.
        let current = self.link_of(slot);
        if current != link {
            self.open(home, current, by);
        }
        (current, Follow::All)
    }

    /// Drops the routes of an older slot map.
    fn update_routes(&mut self) {
        let generation = self.router.cluster().generation();
        if self.generation != generation {
            // A command must follow the outstanding commands for its key to stay in order.
            let links = &self.links;
            let cluster = self.router.cluster();
            let is_current = |slot: u16, link: usize| cluster.is_owner(slot, links[link].address());
            self.routes.retain(|_, link| !links[*link].is_idle());

            if self
                .routes
                .iter()
                .all(|(slot, link)| is_current(*slot, *link))
            {
                self.generation = generation;
            }
        }
    }

    fn link_of(&mut self, slot: u16) -> usize {
        self.update_routes();
        if let Some(link) = self.routes.get(&slot) {
            return *link;
        }
        let owner = self.router.cluster().owner(slot);
        let link = owner.map_or(HOME, |node| self.link_to(node, |_| true));
        self.routes.insert(slot, link);
        link
    }

    fn link_to(&mut self, node: Address, is_usable: fn(&NodeLink) -> bool) -> usize {
        let found = self
            .links
            .iter()
            .position(|link| *link.address() == node && is_usable(link));
        if let Some(link) = found {
            return link;
        }

        self.links.push(NodeLink::new(node));
        self.links.len() - 1
    }

    /// Connects a link if necessary. The link returns a failure in place of each reply.
    fn open(&mut self, home: &mut NodeConnection, link: usize, by: Deadline) {
        let is_pinned = self.is_pinned(link);
        let link = &mut self.links[link];
        if is_pinned || !link.is_idle() || link.check_open(home) {
            return;
        }

        let connect_timeout = self.router.options().effective_connect_timeout();
        let limit = match self.router.is_down(link.address()) {
            true if link.is_backing_off() => return,
            true => PROBE_TIMEOUT,
            false => connect_timeout,
        };

        // The request keeps most of its time for the other nodes. The attempt continues for the next request.
        let timeout = limit.min(by.remaining() / 3);
        link.reconnect(|node, dialer| {
            let router = Arc::clone(&self.router);
            let address = node.clone();
            let name = self.client_name.clone();
            let interrupt = self.interrupt.child();
            let connect_timeout = router.options().add_turn_wait(connect_timeout);
            let inspection = Inspection {
                replicas: self.tracks_replicas,
                ..Inspection::default()
            };
            let connect: Connect = Arc::new(move || {
                let connection =
                    router.connect_node(&address, &name, &interrupt, inspection, connect_timeout);
                interrupt.detach_all(); // The connection may later be lent to a thread with another interrupt.
                connection
            });
            let unfinished = || still_connecting(by.timeout()).with_endpoint(node.to_string());
            let mut connection = dialer
                .wait(timeout, false, &connect)
                .ok_or_else(unfinished)??;
            connection.attach(&self.interrupt);
            Ok(connection)
        });
    }

    /// Returns whether the connection is unusable without this link.
    fn is_pinned(&self, link: usize) -> bool {
        link == HOME && self.routing != Routing::Unpinned
    }

    #[cold]
    fn fail(&mut self, e: Error, link: usize, follow: Follow) -> Error {
        self.has_failed = true;
        if follow != Follow::Ask && !self.is_pinned(link) {
            e.into_node_failure()
        } else {
            e
        }
    }

    /// Reads the link's next reply into `self.reply`.
    fn read(
        &mut self,
        home: &mut NodeConnection,
        link: usize,
        follow: Follow,
        by: Deadline,
    ) -> Result<()> {
        self.reply.clear();
        let result = match self.links[link].reply(home, by) {
            Ok(reply) => {
                self.reply.extend_from_slice(reply);
                Ok(())
            }
            Err(e) => Err(self.fail(e, link, follow)),
        };
        self.returned = self.reply.len();
        result
    }

    /// Follows the redirect in `self.reply`, if there is one. Returns the link of the final reply.
    #[cold]
    fn follow(
        &mut self,
        home: &mut NodeConnection,
        command: &RoutedCommand,
        by: Deadline,
    ) -> Result<usize> {
        let mut link = command.link;
        let mut redirects = 0;
        while let Some(text) = error_text(&self.reply) {
            let e =
                Error::server("call", text).with_endpoint(self.links[link].address().to_string());
            let redirect = e
                .redirect()
                .and_then(|to| Some((to.is_ask, redirect_target(&to, e.endpoint())?)));
            let Some((is_ask, node)) = redirect else {
                self.has_returned_redirect |=
                    matches!(e.server_code(), Some("TRYAGAIN" | "CLUSTERDOWN"));
                break;
            };

            self.router.cluster().on_error_reply(&e);
            let is_allowed =
                command.follow == Follow::All || is_ask && command.follow == Follow::Ask;
            self.has_returned_redirect |=
                !is_allowed || redirects == MAX_REDIRECTS || by.remaining() < by.reply_reserve();
            if self.has_returned_redirect {
                break;
            }

            redirects += 1;
            link = self.link_to(node, NodeLink::is_idle);
            self.open(home, link, by);
            let target = &mut self.links[link];
            if is_ask {
                target.push(ASKING);
            }
            target.push(&self.commands[command.bytes.clone()]);

            // `read` returns the failures. If `ASKING` is denied, the command is redirected again.
            let _ = target.flush(home, by.io_timeout());
            let is_denied = if is_ask {
                let asking = target.reply(home, by);
                asking.is_ok_and(|reply| reply.starts_with(b"-NOPERM"))
            } else {
                false
            };
            self.read(home, link, command.follow, by)?;

            if is_denied && self.reply.starts_with(b"-MOVED") {
                self.reply =
                    b"-TRYAGAIN ASKING was denied; grant the ACL permission +asking\r\n".into();
            }
        }

        Ok(link)
    }

    /// Reads the reply to the oldest pending command into `self.reply`.
    fn next_reply(&mut self, home: &mut NodeConnection, by: Deadline) -> Result<()> {
        match self.pending.pop_front().expect("a command is pending") {
            Pending::Command(command) => {
                let mut link = command.link;
                self.read(home, link, command.follow, by)?;
                if self.reply.starts_with(b"-") {
                    link = self.follow(home, &command, by)?;
                }
                if command.is_write && !self.reply.starts_with(b"-") {
                    self.links[link].record_write();
                    self.written = link;
                }
            }
            Pending::Wait(wait) => self.wait(home, wait, by)?,
        }

        self.returned = 0;
        Ok(())
    }

    /// Adds `wait` to each link that has a pending write.
    fn pipeline_wait(&mut self, wait: WaitCommand) {
        for pending in &self.pending {
            if let Pending::Command(write) = pending
                && write.is_write
            {
                self.is_wait_pipelined = true;
                if !self.pipelined_waits.contains(&write.link)
                    && self.links[write.link].push_wait(wait)
                {
                    self.pipelined_waits.push(write.link);
                }
            }
        }
        self.pending.push_back(Pending::Wait(wait));
    }

    /// Runs `wait` on every link with unconfirmed writes. The result is that of the worst link, and the reply is the
    /// first error reply, if any. The failure of a link is returned once no other link is waiting.
    fn wait(&mut self, home: &mut NodeConnection, wait: WaitCommand, by: Deadline) -> Result<()> {
        let pipelined = mem::take(&mut self.pipelined_waits);
        self.has_waited = !mem::take(&mut self.is_wait_pipelined);

        let mut waiting = SmallVec::<usize, 32>::new();
        let mut result = Ok(());
        for link in 0..self.links.len() {
            match self.links[link].needs_wait() {
                Ok(true) => waiting.push(link),
                Ok(false) => {}
                Err(e) => result = Err(self.fail(e, link, Follow::All)),
            }
        }

        if waiting.is_empty() && result.is_ok() {
            waiting.push(pipelined.first().copied().unwrap_or(HOME));
        }

        // These links have rejected their writes, so their replies say nothing about the others.
        for link in pipelined.iter().filter(|link| !waiting.contains(link)) {
            let _ = self.links[*link].reply(home, by); // The next write returns the failure.
        }

        // A redirected write uses an idle link, so it never follows a pipelined wait on the same one.
        waiting.retain(|index| {
            if pipelined.contains(index) {
                return true;
            }

            let link = &mut self.links[*index];
            debug_assert!(link.is_idle(), "WAIT must end its pipeline");
            let is_sent = link.push_wait(wait);
            if is_sent {
                let _ = link.flush(home, by.io_timeout()); // `read` returns the failure.
            } else {
                link.confirm(wait);
            }
            is_sent
        });

        let mut worst = Ok(WaitReply::complete(wait.step));
        let mut reply = SmallVec::<u8, 64>::from(b"+OK\r\n");
        for (i, link) in waiting.into_iter().enumerate() {
            if wait.step.is_for_replicas() {
                let start = match i {
                    0 if pipelined.contains(&link) => WaitStart::AfterReplies,
                    0 => WaitStart::Sent,
                    _ => WaitStart::Unknown,
                };
                self.links[link].watch_wait(home, start, by);
            }
            if let Err(e) = self.read(home, link, Follow::All, by) {
                result = result.and(Err(e));
                continue;
            }

            let parsed = self.links[link].parse_wait(home, wait);
            if worst.is_ok() && parsed.is_err() {
                reply = self.reply[..].into();
            }
            worst = worst.and_then(|worst| Ok(worst.worse(parsed?)));
        }

        if worst.as_ref().is_ok_and(|worst| worst.is_complete()) {
            result?;
        }

        self.wait_reply = Some(worst);
        self.reply.clear();
        self.reply.extend_from_slice(&reply);
        Ok(())
    }

    /// Reads the replies that the caller left after a failure, if the connection depends on their
    /// link. Closes the other links that have some.
    #[cold]
    fn discard_pending(&mut self, home: &mut NodeConnection, by: Deadline) {
        while self.is_pinned(HOME) && !self.links[HOME].is_idle() {
            let _ = self.links[HOME].reply(home, by); // The next write returns the failure.
        }
        self.links.iter_mut().for_each(NodeLink::abandon);
        self.pending.clear();
        self.pipelined_waits.clear();
        self.is_wait_pipelined = false;
    }
}

impl CommandRouter for KeyRouter {
    fn set_routing(&mut self, routing: Routing) {
        self.routing = routing;
    }

    fn set_home_slot(&mut self, slot: u16) {
        self.home_slot = slot;
    }

    fn forget_writes(&mut self) {
        self.links.iter_mut().for_each(NodeLink::clear_writes);
    }

    fn last_written_link(&self) -> (usize, u32) {
        (self.written, self.links[self.written].connects())
    }

    fn links(&self) -> usize {
        self.links.len()
    }

    fn replicas(&self, link: usize) -> Option<&Arc<ReplicaSet>> {
        self.links[link].replicas()
    }

    fn needs_wait(&self, link: usize) -> Result<bool> {
        self.links[link].needs_wait()
    }

    fn attach(&mut self, interrupt: &Arc<Interrupt>) {
        self.interrupt = Arc::clone(interrupt);
        for link in &self.links {
            link.attach(interrupt);
        }
    }

    fn needs_idle_home(&self) -> bool {
        self.is_pinned(HOME) && !self.links[HOME].has_unread_replies()
    }

    fn send(
        &mut self,
        home: &mut NodeConnection,
        bytes: &[u8],
        wait: Option<WaitCommand>,
        timeout: Duration,
    ) -> Result<()> {
        let by = Deadline::after(timeout);
        self.wait_reply = None;
        self.trailing = 0;
        self.is_reading_raw = false;
        if self.has_failed {
            self.has_failed = false;
            self.discard_pending(home, by);
        }

        if self.pending.is_empty() {
            self.has_returned_redirect = false;
            self.returned = 0;
            for buffer in [&mut self.commands, &mut self.reply] {
                buffer.clear();
                buffer.shrink_to(MAX_RETAINED_BYTES);
            }
        }

        self.update_routes();
        let mut rest = bytes;
        while !rest.is_empty() {
            let mut args = SmallVec::new();
            let len = parse_command(rest, &mut args).ok_or_else(|| {
                Error::new(ErrorKind::Protocol, "call", "the command cannot be routed")
            })?;
            let is_write = matches!(args[0], b"XADD" | b"EVAL" | b"EVALSHA" | b"EXEC" | b"SET");
            if is_write && self.has_waited {
                self.has_waited = false;
                self.forget_writes();
            }

            let (link, follow) = self.route(home, &args, &rest[len..], by);
            if let [b"INFO", _, NODE_OF, _] = args[..] {
                self.links[link].push_with(|out| encode_command(out, &args[..2]));
            } else {
                self.links[link].push(&rest[..len]);
            }

            self.pending.push_back(Pending::Command(RoutedCommand {
                bytes: self.commands.len()..self.commands.len() + len,
                link,
                follow,
                is_write,
            }));
            self.commands.extend_from_slice(&rest[..len]);
            rest = &rest[len..];
        }
        if let Some(wait) = wait {
            self.pipeline_wait(wait);
        }

        // The home node is first, so that its failure has the outcome of the whole call.
        for link in 0..self.links.len() {
            if let Err(e) = self.links[link].flush(home, by.io_timeout())
                && self.is_pinned(link)
            {
                return Err(self.fail(e, link, Follow::Nothing));
            }
        }

        Ok(())
    }

    fn take_wait_reply(&mut self) -> Result<WaitReply> {
        let reply = self.wait_reply.take();
        reply.unwrap_or_else(|| Err(invalid_reply("no wait was sent")))
    }

    fn expect_trailing_replies(&mut self, count: usize) {
        self.trailing = count;
    }

    fn end_raw_reply(&mut self, surplus: &[u8]) {
        // A redirected or rejected read is returned from a buffer, which has only that reply.
        if mem::take(&mut self.is_reading_raw) {
            self.links[self.last_link].unread(surplus);
        }
    }

    fn recv(
        &mut self,
        home: &mut NodeConnection,
        buf: &mut [u8],
        spin: Duration,
        by: Deadline,
    ) -> Result<usize> {
        if self.returned == self.reply.len() {
            let Some(pending) = self.pending.front().filter(|_| !self.is_reading_raw) else {
                let received = self.links[self.last_link].recv(home, buf, spin, by);
                return received.map_err(|e| self.fail(e, self.last_link, self.last_follow));
            };

            if self.pending.len() == 1 + self.trailing
                && let Pending::Command(command) = pending
                && let Some(n) = self.links[command.link].start_raw_reply(home, buf, spin, by)
            {
                if command.is_write {
                    self.links[command.link].record_write();
                    self.written = command.link;
                }
                self.last_link = command.link;
                self.last_follow = command.follow;
                self.is_reading_raw = self.trailing > 0;
                self.pending.pop_front();
                return Ok(n);
            }
            self.next_reply(home, by)?;
        }

        let n = buf.len().min(self.reply.len() - self.returned);
        buf[..n].copy_from_slice(&self.reply[self.returned..][..n]);
        self.returned += n;
        Ok(n)
    }
}

/// Returns the length of the first command in `bytes`, and collects its first arguments.
fn parse_command<'a>(
    bytes: &'a [u8],
    args: &mut SmallVec<&'a [u8], MAX_ROUTING_ARGS>,
) -> Option<usize> {
    let mut cursor = Cursor::new(bytes, 0);
    let Head::Array(count @ 1..) = cursor.aggregate().ok()? else {
        return None;
    };

    for i in 0..count {
        let arg = cursor.text().ok()??;
        if i < MAX_ROUTING_ARGS {
            args.push(arg.of(bytes));
        }
    }

    Some(cursor.at())
}
