//! Registers running consumers again after a restart, failover or deletion has removed their entries.

use super::set::ConsumerSet;
use crate::{
    background::Round,
    error::ErrorKind,
    net::commands::{self, run_each},
    topic::{CommitMode, register_consumer},
};

/// Takes one round trip per server, unless an entry is missing.
pub(super) fn restore_registrations(round: &mut Round, consumers: &ConsumerSet) {
    let consumers = consumers.all();
    let timeout = round.timeout();
    let running = consumers.iter().filter_map(|c| c.state().env_if_running());
    round.for_each_server(
        &mut running.collect::<Vec<_>>(),
        |env| &env.target,
        |c, envs, errors| {
            let requests = envs.iter().map(|env| {
                commands::hget::<String>(env.key_names.consumers(&env.topic), &*env.name)
                    .map(|value| CommitMode::parse(&value?))
            });
            for (env, entry) in envs.iter().zip(run_each(c, requests, timeout)?) {
                let mode = env.commit_mode();

                let Some(stored) = errors.check(entry)? else {
                    continue;
                };
                let is_registered = match stored {
                    None => false,
                    // An instance that does not commit may have registered the name first.
                    Some(CommitMode::Untracked) => mode == CommitMode::Untracked,
                    Some(_) => true,
                };
                if is_registered {
                    continue;
                }

                let streams = &env.topic_settings.stream_keys;
                match register_consumer(
                    &mut env.client(c).with_limit(timeout),
                    &env.name,
                    streams,
                    mode,
                ) {
                    // A conflict with another consumer must not affect the remaining ones.
                    Err(e) if e.kind() == ErrorKind::Config => errors.add(e),
                    result => {
                        errors.check(result)?;
                    }
                }
            }

            Ok(())
        },
    );
}
