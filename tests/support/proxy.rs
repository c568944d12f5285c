//! A proxy that can replace the replies of a real server.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use streamlane::testing::{Client, PrivateServer, Reply};

use super::harness::{Stub, StubResponse};

/// Forwards commands to `server` unless the closure returns a reply. `BLOCK` is emulated in the proxy.
///
/// The closure and each client have their own connection, so that no other command becomes part of a transaction.
pub fn intercepting_proxy(
    server: &PrivateServer,
    mut intercept: impl FnMut(&[Vec<u8>], &mut Client) -> Option<StubResponse> + Send + 'static,
) -> Stub {
    let socket = server.socket_path();
    let mut client = server.client().unwrap();
    let mut connections = BTreeMap::new();
    let script = move |args: &[Vec<u8>], number| {
        if let Some(replacement) = intercept(args, &mut client) {
            return replacement;
        }

        let connect = || Client::connect_unix(&socket).unwrap();
        match &*args[0].to_ascii_uppercase() {
            b"HELLO" | b"CLIENT" | b"QUIT" => StubResponse::Default,
            _ => pass_through(connections.entry(number).or_insert_with(connect), args),
        }
    };
    Stub::start(script).unwrap()
}

/// Forwards commands to `server`, but closes the connection instead if `cuts` returns `true`. Supports transactions.
pub fn cutting_proxy(
    server: &PrivateServer,
    cuts: impl Fn(&[Vec<u8>]) -> bool + Send + 'static,
) -> Stub {
    intercepting_proxy(server, move |args, _| {
        cuts(args).then_some(StubResponse::Close)
    })
}

/// Forwards commands to `server`, but makes `INFO` fail inside scripts, like a managed service. Supports transactions.
pub fn proxy_without_info_in_scripts(server: &PrivateServer) -> Stub {
    let address = ([127, 0, 0, 1], server.port());
    let mut connections = BTreeMap::new();
    let rewrite = |arg: &Vec<u8>| match str::from_utf8(arg) {
        Ok(text) => text.replace("call('INFO'", "call('FORBIDDEN'").into(),
        Err(_) => arg.clone(),
    };
    let script = move |args: &[Vec<u8>], number| {
        let connect = || Client::connect(address.into()).unwrap();
        let args: Vec<_> = args.iter().map(rewrite).collect();
        pass_through(connections.entry(number).or_insert_with(connect), &args)
    };
    Stub::start(script).unwrap()
}

/// A proxy that refuses some commands, like a managed service. It supports transactions.
pub struct RefusingProxy {
    stub: Stub,
    accepts_all: Arc<AtomicBool>,
}

impl RefusingProxy {
    /// `refuses` receives each command, and whether it is inside `MULTI`.
    pub fn start(
        server: &PrivateServer,
        refuses: impl Fn(&[Vec<u8>], bool) -> bool + Send + 'static,
    ) -> Self {
        let address = ([127, 0, 0, 1], server.port());
        let accepts_all = Arc::new(AtomicBool::new(false));
        let is_open = Arc::clone(&accepts_all);
        let mut connections = BTreeMap::new();
        let script = move |args: &[Vec<u8>], number| {
            let connect = || (Client::connect(address.into()).unwrap(), false);
            let (client, is_in_multi) = connections.entry(number).or_insert_with(connect);
            if !is_open.load(SeqCst) && refuses(args, *is_in_multi) {
                // An unknown command makes the server abort an open transaction.
                forward(client, &[b"REFUSED".to_vec()]);
                return StubResponse::Bytes(b"-ERR this command is not supported\r\n".to_vec());
            }

            match &*args[0].to_ascii_uppercase() {
                b"HELLO" | b"CLIENT" | b"QUIT" => return StubResponse::Default,
                b"MULTI" => *is_in_multi = true,
                b"EXEC" | b"DISCARD" => *is_in_multi = false,
                _ => {}
            }
            pass_through(client, args)
        };

        let stub = Stub::start(script).unwrap();
        Self { stub, accepts_all }
    }

    pub fn url(&self) -> String {
        self.stub.url()
    }

    pub fn accept_all(&self) {
        self.accepts_all.store(true, SeqCst);
    }
}

/// Forwards a command, delaying an empty read reply by its `BLOCK` time.
pub fn pass_through(client: &mut Client, args: &[Vec<u8>]) -> StubResponse {
    let (wait, command) = strip_block(args);
    match (forward(client, &command), wait) {
        (Reply::Nil, Some(wait)) => StubResponse::Delay(wait, b"*-1\r\n".to_vec()),
        (Reply::Nil, None) => StubResponse::Bytes(b"*-1\r\n".to_vec()),
        (reply, _) => StubResponse::Reply(reply),
    }
}

/// Forwards a command and returns the reply, including error replies.
pub fn forward(client: &mut Client, args: &[Vec<u8>]) -> Reply {
    client.send(args).unwrap();
    client.receive().unwrap()
}

/// Removes `BLOCK` from a read and returns its duration and the remaining arguments.
pub fn strip_block(args: &[Vec<u8>]) -> (Option<Duration>, Vec<Vec<u8>>) {
    let mut args = args.to_vec();
    let is_read = args[0].to_ascii_uppercase().starts_with(b"XREAD");
    let at = args
        .iter()
        .position(|a| is_read && a.eq_ignore_ascii_case(b"BLOCK"));
    let wait = at.map(|at| {
        let ms = String::from_utf8_lossy(&args[at + 1]).parse().unwrap();
        args.drain(at..at + 2);
        Duration::from_millis(ms)
    });
    (wait, args)
}

pub fn is_command(args: &[Vec<u8>], name: &str) -> bool {
    args[0].eq_ignore_ascii_case(name.as_bytes())
}

pub fn has_arg(args: &[Vec<u8>], word: &str) -> bool {
    args.iter().any(|a| a == word.as_bytes())
}
