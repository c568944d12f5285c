//! A proxy that can replace the replies of a real server.

use std::time::Duration;

use streamlane::testing::{Client, PrivateServer, Reply};

use crate::support::harness::{Stub, StubResponse};

/// Forwards commands to `server` unless the closure returns a reply. `BLOCK` is emulated in the
/// proxy.
pub fn intercepting_proxy(
    server: &PrivateServer,
    mut intercept: impl FnMut(&[Vec<u8>], &mut Client) -> Option<StubResponse> + Send + 'static,
) -> Stub {
    let mut client = server.client().unwrap();
    let script = move |args: &[Vec<u8>], _| {
        if let Some(replacement) = intercept(args, &mut client) {
            return replacement;
        }
        match &*args[0].to_ascii_uppercase() {
            b"HELLO" | b"CLIENT" | b"QUIT" => StubResponse::Default,
            _ => pass_through(&mut client, args),
        }
    };
    Stub::start(script).unwrap()
}

/// Forwards a command, delaying an empty read reply by its `BLOCK` time.
fn pass_through(client: &mut Client, args: &[Vec<u8>]) -> StubResponse {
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
