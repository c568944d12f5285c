//! The request that lists the members.

use crate::{
    client::ConsumerEnv,
    error::Result,
    net::{
        Connection,
        scripts::{NO_ARGS, scripts},
    },
    wire::LeaseHolder,
};

scripts! {
    LIVE_MEMBERS = "live_members", "allow-oom,no-writes", [clock];
}

/// Returns the members whose heartbeat has not expired.
pub(crate) fn read_live_members(
    connection: &mut Connection,
    env: &ConsumerEnv,
) -> Result<Vec<LeaseHolder>> {
    let keys = (&env.keys.ownership, &env.keys.expiries);
    let tokens: Vec<Vec<u8>> = LIVE_MEMBERS.invoke(connection, keys, NO_ARGS, env.timeout)?;
    Ok(tokens
        .iter()
        .map(|token| LeaseHolder::read(token))
        .collect())
}
