//! Stores each partition's delivery count for poison detection in the metadata hash.

use std::time::Duration;

use crate::{
    Result,
    net::{Connection, script::by_hash_first},
};

use super::{
    super::{
        deliveries::Tally,
        fenced::{COUNT, Fate},
    },
    PositionStore,
    write::only_fate,
};

impl PositionStore {
    /// Loads the count. Blocks for one round trip.
    pub(in crate::consume) fn tally(
        &self,
        connection: &mut Connection,
        partition: u32,
        timeout: Duration,
    ) -> Result<Option<Tally>> {
        let mut cmd = redis::cmd("HMGET"); // Needs the same ACL permission as loading positions.
        cmd.arg(self.meta_key()).arg(field(partition));
        let found = connection.ask_fields(&cmd, 1, timeout)?.pop().flatten();
        Ok(found.and_then(|text| Tally::parse(&text)))
    }

    /// Stores the count. Blocks for one round trip, or two if the script is not cached.
    pub(in crate::consume) fn put_tally(
        &self,
        connection: &mut Connection,
        partition: u32,
        tally: Tally,
        timeout: Duration,
    ) -> Result<Fate> {
        let (field, value) = (field(partition), tally.to_string());
        if self.lease.is_none() {
            let mut cmd = redis::cmd("HSET");
            cmd.arg(self.meta_key()).arg(field).arg(value);
            return connection.call(&cmd, timeout).map(|_| Fate::Stored);
        }
        let (me, mode) = self.claim();
        let letter: String = by_hash_first(|form| {
            let (name, script) = COUNT.named(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(script).arg(3).arg(self.meta_key());
            cmd.arg(&*self.ownership_key).arg(&*self.expiries_key);
            cmd.arg(me).arg(mode).arg(partition);
            cmd.arg(&*field).arg(&*value);
            connection.ask(&cmd, timeout)
        })?;
        only_fate(letter.as_bytes())
    }
}

fn field(partition: u32) -> String {
    format!("{partition}:deliveries")
}
