//! The table of a lane's jobs. A job enters it when it is read, and leaves it when it is acknowledged or released.
//!
//! The lane and its workers mark jobs as done. The lane acknowledges those with its next read, unless the
//! [reclaimer](super::reclaimer) does so first. The reclaimer also keeps all jobs alive, and drops those that this
//! member no longer owns. The lane never rereads a job that is in the table.

use std::mem;

use crate::wire::StreamId;

const MAX_PREALLOCATED_BATCH: u32 = 4096;

/// Identifies one delivery of an entry. After a reset or failover, a later read can return the same ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct JobKey {
    /// The entry's ID in the pending list.
    pub(super) id: StreamId,
    /// The number of the read that returned it.
    pub(super) read: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JobState {
    /// Waits for a call, or is in one.
    Open,
    /// No longer pending for this member, so no call starts for it. A running call can still finish it.
    Dropped,
    /// Was read from another history, where its ID may have belonged to another message. It is never acknowledged.
    Stale,
    Done,
    /// Done, and part of an outstanding acknowledgement.
    Sent,
}

#[derive(Clone, Copy, Debug)]
struct Job {
    key: JobKey,
    state: JobState,
    /// Whether an earlier acknowledgement may have been applied.
    was_sent: bool,
    /// The entry's delivery count before this delivery.
    prior_deliveries: u32,
}

impl Job {
    fn is_finished(&self) -> bool {
        matches!(self.state, JobState::Done | JobState::Sent)
    }

    fn abort_ack(&mut self) {
        if self.state == JobState::Sent {
            self.state = JobState::Done;
            self.was_sent = true;
        }
    }
}

/// The jobs that an acknowledgement has removed from the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Confirmed {
    pub(super) jobs: u64,
    /// Whether another request may have acknowledged some of the same jobs.
    pub(super) is_repeated: bool,
}

#[derive(Debug, Default)]
pub(super) struct JobTable {
    /// In ascending order, with one job per ID.
    jobs: Vec<Job>,
    reads: u64,
    has_replaced: bool,
    /// The index after the last job that was looked up. Most lookups are in order.
    next: usize,
}

impl JobTable {
    pub(super) fn new(batch_size: u32) -> Self {
        // A batch can arrive while the reclaimer still acknowledges the previous one.
        let capacity = 2 * batch_size.min(MAX_PREALLOCATED_BATCH) as usize;
        Self {
            jobs: Vec::with_capacity(capacity),
            ..Self::default()
        }
    }

    /// Adds the entries of one read, and returns its number. The `done` entries need no call.
    ///
    /// An entry replaces an earlier job with its ID, whose result must not acknowledge it.
    pub(super) fn register(
        &mut self,
        open: impl Iterator<Item = StreamId>,
        done: impl Iterator<Item = StreamId>,
    ) -> u64 {
        self.reads += 1;
        let read = self.reads;
        let job = |id, state| Job {
            key: JobKey { id, read },
            state,
            was_sent: false,
            prior_deliveries: 0,
        };
        self.jobs.extend(open.map(|id| job(id, JobState::Open)));
        self.jobs.extend(done.map(|id| job(id, JobState::Done)));

        if !self.jobs.is_sorted_by(|a, b| a.key.id < b.key.id) {
            // `dedup_by_key` keeps the first job of each ID, which must be the one of this read.
            let latest_first = |job: &Job| (job.key.id, u64::MAX - job.key.read);
            self.jobs.sort_unstable_by_key(latest_first);

            let len = self.jobs.len();
            self.jobs.dedup_by_key(|job| job.key.id);
            self.has_replaced |= self.jobs.len() < len;
        }
        read
    }

    /// Returns `true` if a read has replaced a job since the last call.
    pub(super) fn take_has_replaced(&mut self) -> bool {
        mem::take(&mut self.has_replaced)
    }

    #[inline]
    fn find(&mut self, key: JobKey) -> Option<usize> {
        let index = match self.jobs.get(self.next) {
            Some(job) if job.key.id == key.id => self.next,
            _ => self.jobs.binary_search_by_key(&key.id, |j| j.key.id).ok()?,
        };
        self.next = index + 1;
        (self.jobs[index].key == key).then_some(index)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Returns all jobs, in ascending order.
    pub(super) fn keys(&self) -> impl Iterator<Item = JobKey> {
        self.jobs.iter().map(|job| job.key)
    }

    /// Returns `true` if a call may start for the job.
    pub(super) fn is_open(&mut self, key: JobKey) -> bool {
        let index = self.find(key);
        index.is_some_and(|index| self.jobs[index].state == JobState::Open)
    }

    /// Records the earlier deliveries of a job that was reread.
    pub(super) fn set_prior_deliveries(&mut self, key: JobKey, count: u32) {
        if let Some(index) = self.find(key) {
            self.jobs[index].prior_deliveries = count;
        }
    }

    /// Records that the job is processed.
    #[inline]
    pub(super) fn record_done(&mut self, key: JobKey) {
        let Some(index) = self.find(key) else { return };
        match self.jobs[index].state {
            JobState::Open | JobState::Dropped => self.jobs[index].state = JobState::Done,
            JobState::Stale => drop(self.jobs.remove(index)),
            JobState::Done | JobState::Sent => {}
        }
    }

    /// Records that the job is no longer pending for this member.
    pub(super) fn record_dropped(&mut self, key: JobKey) {
        if let Some(index) = self.find(key)
            && self.jobs[index].state == JobState::Open
        {
            self.jobs[index].state = JobState::Dropped;
        }
    }

    /// Removes jobs without an acknowledgement. `keys` must be ascending.
    pub(super) fn release(&mut self, keys: impl Iterator<Item = JobKey>) {
        self.remove(keys, |_| {});
    }

    fn remove(&mut self, keys: impl Iterator<Item = JobKey>, mut on_removed: impl FnMut(&Job)) {
        let mut keys = keys.peekable();
        self.jobs.retain(|job| {
            while keys.next_if(|key| key.id < job.key.id).is_some() {}
            let is_removed = keys.next_if_eq(&job.key).is_some();
            if is_removed {
                on_removed(job);
            }
            !is_removed
        });
        self.next = 0;
    }

    /// Returns the number of jobs that wait for a call, or are in one.
    pub(super) fn count_open(&self) -> usize {
        let open = self.jobs.iter().filter(|job| job.state == JobState::Open);
        open.count()
    }

    /// Returns the number of jobs that are done, and not part of an outstanding acknowledgement.
    pub(super) fn count_done(&self) -> usize {
        let done = self.jobs.iter().filter(|job| job.state == JobState::Done);
        done.count()
    }

    /// Appends up to `max` of those jobs to `sent`. The caller must then confirm or abort their acknowledgement.
    pub(super) fn start_ack(&mut self, sent: &mut Vec<JobKey>, max: usize) {
        let done = self.jobs.iter_mut().filter(|j| j.state == JobState::Done);
        for job in done.take(max) {
            job.state = JobState::Sent;
            sent.push(job.key);
        }
    }

    pub(super) fn confirm_ack(&mut self, sent: &[JobKey]) -> Confirmed {
        let mut jobs = 0;
        let mut was_sent = false;
        self.remove(sent.iter().copied(), |job| {
            jobs += 1;
            was_sent |= job.was_sent;
        });

        Confirmed {
            jobs,
            is_repeated: was_sent || jobs < sent.len() as u64,
        }
    }

    /// Leaves the jobs of a failed request to the next one.
    pub(super) fn abort_ack(&mut self, sent: &[JobKey]) {
        for key in sent {
            if let Some(index) = self.find(*key) {
                self.jobs[index].abort_ack();
            }
        }
    }

    /// Leaves the jobs of all outstanding requests to the next one.
    pub(super) fn abort_all_acks(&mut self) {
        self.jobs.iter_mut().for_each(Job::abort_ack);
    }

    /// Removes the processed jobs without an acknowledgement, and returns their IDs.
    pub(super) fn take_finished(&mut self) -> Vec<StreamId> {
        let finished = self.jobs.extract_if(.., |job| job.is_finished());
        finished.map(|job| job.key.id).collect()
    }

    /// Prevents the acknowledgement of all jobs, because the server has another history. The jobs of workers stay until
    /// their calls end, so that they do not run twice at once.
    ///
    /// Returns the ID and the earlier deliveries of each job whose result is discarded.
    pub(super) fn invalidate(&mut self) -> Vec<(StreamId, u32)> {
        let owned = self
            .jobs
            .iter()
            .filter(|job| job.state != JobState::Dropped);
        let discarded = owned
            .map(|job| (job.key.id, job.prior_deliveries))
            .collect();

        self.take_finished();
        for job in &mut self.jobs {
            job.state = JobState::Stale;
        }
        discarded
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    fn ids(ms: &[u64]) -> impl Iterator<Item = StreamId> {
        ms.iter().map(|ms| StreamId::new(*ms, 0))
    }

    fn read(table: &mut JobTable, ms: &[u64]) -> Vec<JobKey> {
        let read = table.register(ids(ms), iter::empty());
        ids(ms).map(|id| JobKey { id, read }).collect()
    }

    fn start_ack(table: &mut JobTable) -> Vec<JobKey> {
        let mut sent = Vec::new();
        table.start_ack(&mut sent, usize::MAX);
        sent
    }

    #[test]
    fn processed_jobs_are_sent_in_order_and_by_one_request_at_a_time() {
        let mut table = JobTable::default();
        let read = table.register(ids(&[1, 3, 4]), ids(&[2]));
        let jobs: Vec<_> = ids(&[1, 2, 3, 4]).map(|id| JobKey { id, read }).collect();
        table.record_done(jobs[3]);
        table.record_done(jobs[0]);

        let sent = start_ack(&mut table);
        assert_eq!(sent, [jobs[0], jobs[1], jobs[3]]);
        assert_eq!(start_ack(&mut table), []);

        let confirmed = table.confirm_ack(&sent);
        assert_eq!((confirmed.jobs, confirmed.is_repeated), (3, false));
        assert_eq!(table.keys().collect::<Vec<_>>(), [jobs[2]]);
    }

    #[test]
    fn repeated_acknowledgement_counts_each_job_once() {
        let mut table = JobTable::default();
        let jobs = read(&mut table, &[1]);
        table.record_done(jobs[0]);
        let first = start_ack(&mut table);
        table.abort_all_acks();
        let second = start_ack(&mut table);

        for (sent, count) in [(second, 1), (first, 0)] {
            let confirmed = table.confirm_ack(&sent);
            assert_eq!((confirmed.jobs, confirmed.is_repeated), (count, true));
        }
    }

    #[test]
    fn result_of_an_earlier_read_does_not_affect_a_reused_id() {
        let mut table = JobTable::default();
        let old = read(&mut table, &[1, 2, 3, 4, 5]);
        table.record_done(old[0]);
        let sent = start_ack(&mut table);
        table.record_done(old[1]);

        let new = read(&mut table, &[1, 2, 3, 4, 5]);
        assert!(table.take_has_replaced());
        table.confirm_ack(&sent);
        table.record_done(old[2]);
        table.record_dropped(old[3]);
        table.release(iter::once(old[4]));

        assert_eq!(start_ack(&mut table), []);
        assert!(new.iter().all(|job| table.is_open(*job)));
        assert!(!old.iter().any(|job| table.is_open(*job)));
    }

    #[test]
    fn no_job_of_another_history_is_acknowledged() {
        let mut table = JobTable::default();
        let jobs = read(&mut table, &[1, 2, 3, 4]);
        table.record_done(jobs[0]);
        let sent = start_ack(&mut table);
        table.record_done(jobs[1]);
        table.record_dropped(jobs[2]);

        table.invalidate();
        table.abort_ack(&sent);
        assert_eq!(table.keys().collect::<Vec<_>>(), jobs[2..]);

        table.record_done(jobs[2]);
        table.record_done(jobs[3]);
        assert!(table.is_empty());
    }
}
