//! Prevents two consumers with the same identity from running in one process.

use std::collections::BTreeSet;

use crate::{
    base::{fork::PerProcess, lock::Mutex},
    client::Context,
    error::{Error, ErrorKind, Result},
};

/// Reserves a consumer instance's name in this process until dropped.
#[derive(Debug)]
pub(crate) struct NameGuard(String);

/// Two consumers with the same identity would overwrite each other's positions.
static NAMES: PerProcess<Mutex<BTreeSet<String>>> = PerProcess::new();

impl NameGuard {
    pub(crate) fn acquire(context: &Context, topic: &str, consumer: &str) -> Result<Self> {
        let name = identity(context, topic, consumer);
        let names = NAMES.get_or_init(Mutex::default);
        if names.lock().insert(name.clone()) {
            return Ok(Self(name));
        }

        let message = format!(
            "consumer {consumer:?} of topic {topic:?} is already running in this process, or \
             was stopped and its handler has not returned; stop it first, or use a distinct \
             consumer name (or a distinct instance_name to run two instances of one consumer)"
        );
        Err(Error::new(ErrorKind::Config, "start", message))
    }

    /// Returns whether this instance of the consumer is starting or running in this process.
    pub(crate) fn is_held(context: &Context, topic: &str, consumer: &str) -> bool {
        let name = identity(context, topic, consumer);
        NAMES.get_or_init(Mutex::default).lock().contains(&name)
    }
}

fn identity(context: &Context, topic: &str, consumer: &str) -> String {
    let target = &context.target;
    let keys = &context.keys;
    let instance = context.instance;
    let endpoint = target.endpoint();
    let db = target.options().db;
    let prefix = keys.prefix();
    format!("{endpoint}/{db} {prefix} {{{topic}}} {consumer} {instance}")
}

impl Drop for NameGuard {
    fn drop(&mut self) {
        NAMES.get_or_init(Mutex::default).lock().remove(&self.0);
    }
}
