//! Stores each partition's delivery count for poison detection in the metadata hash.

use std::time::Duration;

use super::{PositionStore, write::parse_single_result};
use crate::{
    commands,
    consumer::ordered::{commit_scripts::PositionCommit, poison_detector::DeliveryCount},
    error::Result,
    net::Connection,
    scripts::{STORE_DELIVERY_COUNT, with_eval_fallback},
};

impl PositionStore {
    /// Loads the count. Blocks for one round trip.
    pub(crate) fn load_delivery_count(
        &self,
        connection: &mut Connection,
        partition: u32,
        timeout: Duration,
    ) -> Result<Option<DeliveryCount>> {
        // HMGET needs the same ACL permission as loading positions.
        let get = commands::hmget(self.meta_key(), [field(partition)]);
        let found = get.run(connection, timeout)?.pop().flatten();
        Ok(found.and_then(|text| DeliveryCount::parse(&text)))
    }

    /// Stores the count. Blocks for one round trip, or two if the script is not cached.
    pub(crate) fn store_delivery_count(
        &self,
        connection: &mut Connection,
        partition: u32,
        count: DeliveryCount,
        timeout: Duration,
    ) -> Result<PositionCommit> {
        let (field, value) = (field(partition), count.to_string());
        if self.lease.is_none() {
            commands::hset(self.meta_key(), (field, value)).run(connection, timeout)?;
            return Ok(PositionCommit::Stored);
        }
        let (me, mode) = self.lease_args();
        let code: String = with_eval_fallback(|form| {
            let (name, script) = STORE_DELIVERY_COUNT.command_and_script(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(script).arg(3).arg(self.meta_key());
            cmd.arg(&*self.ownership_key).arg(&*self.expiries_key);
            cmd.arg(me).arg(mode).arg(partition);
            cmd.arg(&*field).arg(&*value);
            connection.query(&cmd, timeout)
        })?;
        parse_single_result(code.as_bytes())
    }
}

fn field(partition: u32) -> String {
    format!("{partition}:deliveries")
}
