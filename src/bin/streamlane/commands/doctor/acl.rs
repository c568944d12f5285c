//! Checks a user's ACL permissions.

use streamlane::{ErrorKind, admin::Session, outbox::Command};

use super::scope::{DoctorScope, try_call};
use crate::exit::Result;

/// A workload that needs a particular set of permissions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum AclRole {
    Publish,
    Consume,
    Queue,
    Operate,
}

impl AclRole {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Publish => "publishing",
            Self::Consume => "ordered consumers",
            Self::Queue => "work queues",
            Self::Operate => "the command-line tool",
        }
    }
}

/// One command that a role needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Permission {
    pub(crate) role: AclRole,
    pub(crate) command: &'static str,
    pub(crate) access: Access,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    Allowed,
    /// Denied, with the server's error message.
    Denied(String),
    Unknown,
}

/// The commands that each role needs. `S`, `H` and `D` stand for nonexistent stream, position and
/// dead-letter keys. Commands prefixed with `!` would write, so they are only dry-run.
const REQUIRED_COMMANDS: [(AclRole, &str); 32] = [
    (AclRole::Publish, "XADD S NOMKSTREAM * b x t x"),
    (AclRole::Publish, "HMGET H f"),
    (AclRole::Publish, "!HSET H f x"),
    (AclRole::Publish, "EVAL return~1 0"),
    (AclRole::Publish, "EXISTS S"),
    (AclRole::Consume, "XREAD COUNT 1 STREAMS S 0-0"),
    (AclRole::Consume, "XINFO STREAM S"),
    (AclRole::Consume, "XREVRANGE S + - COUNT 1"),
    (AclRole::Consume, "HGETALL H"),
    (AclRole::Consume, "HDEL H f"),
    (AclRole::Consume, "GETRANGE S 0 0"),
    (AclRole::Consume, "!HSET H f x"),
    (AclRole::Consume, "EVAL return~1 1 H"),
    (
        AclRole::Consume,
        "EVALSHA 0000000000000000000000000000000000000000 1 H",
    ),
    (AclRole::Queue, "XREADGROUP GROUP g m STREAMS S >"),
    (AclRole::Queue, "XGROUP SETID S g 0-0"),
    (AclRole::Queue, "XINFO GROUPS S"),
    (AclRole::Queue, "XPENDING S g"),
    (AclRole::Queue, "XLEN S"),
    (AclRole::Queue, "XACK S g 1-1"),
    (AclRole::Queue, "XCLAIM S g m 0 1-1"),
    (AclRole::Queue, "ZRANGE H 0 0"),
    (AclRole::Queue, "ZREM H f"),
    (AclRole::Operate, "XRANGE S - + COUNT 1"),
    (AclRole::Operate, "XLEN S"),
    (AclRole::Operate, "XDEL D 1-1"),
    (AclRole::Operate, "XTRIM S MAXLEN 0"),
    (AclRole::Operate, "UNLINK S"),
    (AclRole::Operate, "PTTL S"),
    (AclRole::Operate, "TIME"),
    (AclRole::Operate, "INFO"),
    (AclRole::Operate, "CONFIG GET save"),
];

/// Returns a key of a nonexistent topic.
pub(super) fn probe_key(prefix: &str, kind: &str) -> String {
    match kind {
        "s" => format!("{prefix}s:{{streamlane-doctor}}:0"),
        kind => format!("{prefix}{kind}:{{streamlane-doctor}}:doctor"),
    }
}

/// Checks permissions with `ACL DRYRUN`. If that is denied, checks the connected user by running
/// the commands on nonexistent keys.
pub(super) fn check(
    session: &mut Session,
    scope: &DoctorScope<'_>,
    user: Option<&str>,
) -> Result<Vec<Permission>> {
    let mut dry = user.is_some();
    let mut permissions = Vec::with_capacity(REQUIRED_COMMANDS.len());
    for (role, template) in REQUIRED_COMMANDS {
        let words: Vec<_> = words(template.trim_start_matches('!'), scope.prefix);
        let command = template
            .trim_start_matches('!')
            .split(' ')
            .next()
            .unwrap_or_default();
        let mut access = Access::Unknown;
        if let Some(user) = user.filter(|_| dry) {
            let dry_run = Command::new("ACL").arg("DRYRUN").arg(user);
            let dry_run = words.iter().fold(dry_run, Command::arg);
            match try_call(session, &dry_run, scope.timeout)? {
                Some(reply) => access = parse_dry_run(reply.text().unwrap_or_default()),
                None => dry = false,
            }
        }
        if access == Access::Unknown && !dry && scope.user.is_none() && !template.starts_with('!') {
            access = probe(session, &words, scope)?;
        }
        permissions.push(Permission {
            role,
            command,
            access,
        });
    }
    Ok(permissions)
}

fn words(template: &str, prefix: &str) -> Vec<String> {
    let word = |word: &str| match word {
        "S" => probe_key(prefix, "s"),
        "H" => probe_key(prefix, "p"),
        "D" => probe_key(prefix, "d"),
        word => word.replace('~', " "),
    };
    template.split(' ').map(word).collect()
}

/// Parses an `ACL DRYRUN` reply.
fn parse_dry_run(reply: &[u8]) -> Access {
    if reply == b"OK" {
        return Access::Allowed;
    }
    Access::Denied(String::from_utf8_lossy(reply).into_owned())
}

fn probe(session: &mut Session, words: &[String], scope: &DoctorScope<'_>) -> Result<Access> {
    let command = Command::new(&words[0]);
    let command = words[1..].iter().fold(command, Command::arg);
    match session.call(&command, scope.timeout) {
        Ok(_) => Ok(Access::Allowed),
        Err(e) if e.server_code() == Some("NOPERM") => Ok(Access::Denied(e.to_string())),
        // Any other error means that the command passed the ACL check.
        Err(e) if e.kind() == ErrorKind::Server => Ok(Access::Allowed),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_use_only_reserved_keys() {
        assert_eq!(
            words("EVAL return~1 1 H", "re:"),
            ["EVAL", "return 1", "1", "re:p:{streamlane-doctor}:doctor"]
        );
        for (_, template) in REQUIRED_COMMANDS {
            for word in words(template, "x:").iter().filter(|w| w.contains('{')) {
                assert!(
                    word.starts_with("x:") && word.contains("{streamlane-doctor}"),
                    "{word}"
                );
            }
        }
        assert_eq!(parse_dry_run(b"OK"), Access::Allowed);
        assert_eq!(
            parse_dry_run(b"User x has no"),
            Access::Denied("User x has no".into())
        );
    }
}
