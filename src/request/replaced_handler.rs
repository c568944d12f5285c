//! Keeps a consumer that has served fenced requests from continuing without a reply handler.
//!
//! It would execute the requests in its backlog, although their callers have been told that they have no effect.

use crate::{
    base::{Deadline, command_line::quote_for_redis_cli},
    client::ConsumerEnv,
    error::{Error, Result},
    net::Connection,
    state::{Command, Reply},
};

/// Call for a consumer without a reply handler that is or has been transactional. Blocks for up to two round trips.
pub(crate) fn check_replaced_handler(env: &ConsumerEnv, c: &mut Connection) -> Result<()> {
    let key = env.key_names.replies(&env.topic).served();
    let deadline = Deadline::after(env.timeout);
    let command = |name| Command::new(name).key(&key).arg(&*env.name);

    let fields = match command("HMGET").arg("").call(c, deadline) {
        // A user that may not read the key cannot have written it.
        Err(e) if e.is_denied() => return Ok(()),
        fields => fields?,
    };
    match fields.items() {
        [Reply::Nil, _] => Ok(()),
        [_, Reply::Nil] => command("HDEL").call(c, deadline).map(drop),
        _ => {
            let [key, name] = [&*key, &*env.name].map(|text| quote_for_redis_cli(text.as_bytes()));
            Err(Error::config(format!(
                "the consumer has served transactional requesters, and without a reply handler it would execute requests \
                 that have been reported as not applied; keep its transactional reply handler until those requesters are \
                 gone and its lag is 0, and then run `HDEL {key} {name}`"
            )))
        }
    }
}
