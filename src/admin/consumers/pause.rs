//! Pauses and resumes a consumer in all its instances.

use crate::{
    admin::{Admin, client::AdminClient, operation::Operation},
    base::log,
    consumer::PartialCommit,
    error::{Error, ErrorKind, Result},
    net::{commands, scripts::write_despite_oom},
    topic::{Pauses, Ranges},
};

impl Admin {
    /// Pauses a consumer, or one of its partitions, in all instances until [`resume`](Self::resume) is called.
    ///
    /// The pause is stored in Redis, so it also applies to instances that start later. Running instances start no more
    /// handler calls after about a second, keep their leases, and report [`Cause::Paused`](crate::health::Cause::Paused).
    /// Instances of other libraries ignore it. Pausing one partition of a work queue does not pause its retries.
    ///
    /// Does not wait for the instances. [`progress`](Self::progress) shows the pause while handler calls still run, and a
    /// batch is one call. To know that work has ended, wait 2 s, and then until the consumer's metric `streams_in_flight`
    /// is 0 in every instance.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::NotFound`] if the topic or partition does not exist, or if no streamlane instance of the
    /// consumer has ever run. Also fails if Redis is unreachable or returns an error. Safe to retry.
    pub fn pause(
        &self,
        topic: impl AsRef<str>,
        consumer: impl AsRef<str>,
        partition: Option<u32>,
    ) -> Result<()> {
        let operation = Operation::new(self, topic.as_ref()).with_consumer(consumer.as_ref());
        operation.run("pause a consumer", |client| {
            let key = pause_key(client, &operation, partition)?;
            let field = Pauses::field(partition);
            let now_ms = client.run(&commands::time())?;
            let write = commands::hsetnx(&key, (&field, now_ms)).into_cmd();
            let timeout = client.timeout();
            write_despite_oom(client.connection, key.as_bytes(), &[write], timeout)?;
            log::warn!(
                "consumer paused on request (event=admin_change {operation} partition={field})"
            );
            Ok(())
        })
    }

    /// Ends the stored pause of one partition, or all stored pauses of a consumer.
    ///
    /// Running instances resume within about a second, and first apply any [reset](Self::reset). A pause by
    /// [`Consumer::pause`](crate::Consumer::pause) stays in effect.
    ///
    /// Also allows one more call for each message that has stopped or blocked a partition because of `max_deliveries`. A
    /// stopped partition makes that call after a restart.
    ///
    /// # Errors
    ///
    /// Same as [`pause`](Self::pause). Returns [`ErrorKind::Argument`] for a partition while the whole consumer is paused.
    /// Also returns it, after ending the pauses, if a partition stays stopped because Redis has
    /// [rejected effects](crate::guide::state#rejected-commands) of a transactional handler.
    pub fn resume(
        &self,
        topic: impl AsRef<str>,
        consumer: impl AsRef<str>,
        partition: Option<u32>,
    ) -> Result<()> {
        let operation = Operation::new(self, topic.as_ref()).with_consumer(consumer.as_ref());
        operation.run("resume a consumer", |client| {
            let key = pause_key(client, &operation, partition)?;
            let pauses = client.run(&Pauses::read(&key))?;
            if partition.is_some() && pauses.since(None).is_some() {
                let message = format!(
                    "the whole consumer is paused ({operation}); resume it without a partition"
                );
                return Err(Error::new(ErrorKind::Argument, "resume", message));
            }

            for message in &pauses.refusals {
                if partition.is_none_or(|p| p == message.partition) {
                    let write = message.resume(&key).into_cmd();
                    let timeout = client.timeout();
                    write_despite_oom(client.connection, key.as_bytes(), &[write], timeout)?;
                }
            }

            // The hash also holds skip requests and refusals, so it cannot be deleted as a whole.
            let mut fields = vec![Pauses::field(partition)];
            if partition.is_none() {
                fields.extend(pauses.fields());
            }
            client.run(&commands::hdel(key, fields))?;
            require_no_partial_commit(client, &operation, partition)
        })
    }
}

/// Fails if a selected partition stays stopped because effects are missing.
fn require_no_partial_commit(
    client: &mut AdminClient<'_>,
    operation: &Operation,
    partition: Option<u32>,
) -> Result<()> {
    let keys = client.keys;
    let topic = client.topic;
    let consumer = operation.consumer();
    let count = client.layout()?.partitions;
    let partitions: Vec<_> = client.select(count, partition)?.collect();
    let read = |p: &u32| PartialCommit::read(&keys.mark(topic, consumer, *p));
    let commits = client.run_each(partitions.iter().map(read))?;

    let is_stopped = |(p, commit)| matches!(commit, Ok(Some(_))).then_some(p);
    let stopped: Vec<_> = partitions
        .into_iter()
        .zip(commits)
        .filter_map(is_stopped)
        .collect();
    if stopped.is_empty() {
        return Ok(());
    }

    let status = keys.commands.build("status {T} {C}", topic, consumer);
    let message = format!(
        "pauses have ended, but partitions {} stay stopped until a reset and a restart, because Redis has \
         rejected some of their effects ({operation}); run `{status}` for the repair",
        Ranges(&stopped)
    );
    Err(Error::new(ErrorKind::Argument, "resume", message))
}

/// Checks that the consumer and partition exist, and returns the key of the consumer's pauses.
fn pause_key(
    client: &mut AdminClient<'_>,
    operation: &Operation,
    partition: Option<u32>,
) -> Result<String> {
    let count = client.layout()?.partitions;
    client.select(count, partition)?;
    operation.require_registered(client)?;
    Ok(client.keys.pauses(client.topic, operation.consumer()))
}
