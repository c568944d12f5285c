//! Scripted servers.

use std::collections::BTreeSet;

use streamlane::testing::Reply;

use crate::support::harness::{Stub, StubResponse};

/// Returns the `HMGET` reply for the metadata of a single-partition topic.
pub fn one_partition_metadata(args: &[Vec<u8>]) -> Reply {
    let value = |field: &Vec<u8>| match &field[..] {
        b"partitions" | b"v" => Reply::bulk("1"),
        b"partitioner" => Reply::bulk("xxh3"),
        b"maxLen" => Reply::bulk("1000000"),
        _ => Reply::Nil,
    };
    Reply::Array(args[2..].iter().map(value).collect())
}

/// Returns whether a command is a script that reads the ownership hash.
pub fn uses_lease(args: &[Vec<u8>]) -> bool {
    args[0] == b"EVALSHA" && args.iter().any(|arg| arg.starts_with(b"re:o:"))
}

/// Answers a script that [uses a lease](uses_lease) as if the caller owned partition 0.
pub fn owner_reply(args: &[Vec<u8>]) -> Reply {
    if !args[3].starts_with(b"re:o:") {
        return Reply::bulk("d"); // Committed.
    }
    if !args[9].starts_with(b"i:") {
        return Reply::Int(1); // Released.
    }

    let presence = &args[9];
    let token = &args[10];
    let fields = [&b"0"[..], token, presence, token].map(Reply::bulk);
    let mut renewal = ["0", "", "", "-1 1 1000 0 all"].map(Reply::bulk).to_vec();
    renewal.push(Reply::Array(fields.to_vec()));
    Reply::Array(renewal)
}

/// Starts a stub server with an existing topic. The closure handles `XADD`.
pub fn xadd_stub(mut answer: impl FnMut(&[Vec<u8>]) -> StubResponse + Send + 'static) -> Stub {
    Stub::start(move |args, _| match &args[0][..] {
        b"HMGET" => StubResponse::Reply(one_partition_metadata(args)),
        b"EXISTS" => StubResponse::Reply(Reply::Int((args.len() == 2).into())),
        b"XADD" => answer(args),
        _ => StubResponse::Default,
    })
    .unwrap()
}

/// Returns the connections that sent `XADD`.
pub fn xadd_connections(stub: &Stub) -> BTreeSet<u64> {
    let seen = stub.received();
    let adds = seen.iter().filter(|s| s.name() == "XADD");
    adds.map(|s| s.connection).collect()
}
