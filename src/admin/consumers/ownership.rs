//! Reads a consumer's partition assignment from Redis.

use std::time::Duration;

use crate::{
    admin::{Admin, members::Leases, operation::Operation},
    config::Assignment,
    error::Result,
    topic::{LeaseState, Member, Ownership},
};

impl Admin {
    /// Returns the current owner of each partition, according to the consumer's leases.
    ///
    /// Blocks for a few round trips, at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if a name is invalid, or if Redis is unreachable or returns an error.
    pub fn ownership(
        &self,
        topic: impl AsRef<str>,
        consumer: impl AsRef<str>,
    ) -> Result<Ownership> {
        let topic = topic.as_ref();
        let consumer = consumer.as_ref();
        let operation = Operation::new(self, topic).with_consumer(consumer);
        let (leases, record) = operation.run("read leases", |client| {
            let leases = Leases::load(client, consumer)?;
            Ok((leases, client.metadata()?))
        })?;

        let topic = topic.into();
        let consumer = consumer.into();
        let mut ownership =
            Ownership::initial(&topic, &consumer, Assignment::Lease, None, Duration::ZERO);
        ownership.lease_state = LeaseState::Held;
        ownership.members = leases.members.iter().map(Member::from).collect();

        let owners = leases.owners;
        let leased = owners.keys().last().map_or(0, |p| p + 1);
        let n = record.partitions.unwrap_or(leased).max(leased);
        ownership.owners = (0..n).map(|p| owners.get(&p).map(Member::from)).collect();
        Ok(ownership)
    }
}
