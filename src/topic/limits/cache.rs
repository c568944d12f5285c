//! Reads a topic's limits and entry format for this process, and restores or completes the record.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

use super::{
    effective::RetentionLimits,
    mismatch::{alter_options, drops_more},
    record::{LimitsReply, RetentionRecord},
    state::LimitsState,
};
use crate::{
    base::{clock, lock::Mutex, log},
    config::{EntryFormat, TopicSettings},
    error::{Error, Result},
    net::{
        commands::{self, Request, StreamInfo, Work},
        scripts::scripts,
    },
    topic::TopicClient,
    wire::{Keys, topic::layout_error},
};

scripts! {
    CHOOSE_LIMITS = "choose_limits", "allow-oom", [];
    RAISE_LIMITS = "raise_limits", "allow-oom", [];
}

/// An attempt to record settings is repeated only if another process has changed the record meanwhile.
const MAX_CHOICE_ATTEMPTS: usize = 5;

/// The limits and the entry format of one topic, shared by everything in a `Streams` that appends to it or trims it.
#[derive(Debug)]
pub(crate) struct LimitsCache {
    keys: Keys,
    topic: String,
    meta: String,
    settings: TopicSettings,
    configured: RetentionRecord,
    /// Whether the settings are imported from RedisEvents.
    is_imported: bool,
    /// Changes whenever [`current`](Self::current), [`format`](Self::format) or [`check_layout`](Self::check_layout)
    /// does. Written under the lock of `state`.
    generation: AtomicU32,
    /// Whether this process trims the topic. Other processes need not check stream lengths.
    enforced: AtomicBool,
    /// See [`needs_keys`](Self::needs_keys).
    needs_keys: AtomicBool,
    /// Never held across a round trip or a log call.
    state: Mutex<LimitsState>,
}

/// The metadata that this process has last read.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct KnownMetadata {
    pub(in crate::topic) partitions: Option<u32>,
    pub(in crate::topic) limits: Option<RetentionRecord>,
    /// Whether this process has opened an event store on the topic.
    pub(in crate::topic) has_events: bool,
    pub(in crate::topic) keeps_latest: bool,
}

impl LimitsCache {
    pub(crate) fn new(
        keys: &Keys,
        topic: &str,
        settings: &TopicSettings,
        is_imported: bool,
    ) -> Self {
        Self {
            keys: keys.clone(),
            topic: topic.to_owned(),
            meta: keys.topic_meta(topic),
            settings: settings.clone(),
            configured: RetentionRecord::configured(settings),
            is_imported,
            generation: AtomicU32::new(0),
            enforced: AtomicBool::new(false),
            needs_keys: AtomicBool::new(settings.keep_latest),
            state: Mutex::default(),
        }
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.configured != RetentionRecord::default()
    }

    /// Forgets limits that are not configured, because the topic may have been recreated while it was not in use.
    pub(in crate::topic) fn reopen(&self) {
        if !self.is_configured() {
            let mut state = self.state.lock();
            self.enforced.store(false, Relaxed);
            *state = LimitsState {
                format: state.format,
                keeps_latest: state.keeps_latest,
                recorded_partitions: state.recorded_partitions,
                ..LimitsState::default()
            };
        }
    }

    pub(in crate::topic) fn known(&self) -> KnownMetadata {
        let state = self.state.lock();
        KnownMetadata {
            partitions: state.recorded_partitions,
            limits: state.record,
            has_events: state.has_events,
            keeps_latest: state.keeps_latest,
        }
    }

    #[inline]
    pub(crate) fn generation(&self) -> u32 {
        self.generation.load(Relaxed)
    }

    /// Makes the topic's publishers rebuild their encoders. They see all earlier stores after an acquire fence.
    pub(crate) fn invalidate_encoders(&self) {
        self.generation
            .fetch_add(1, std::sync::atomic::Ordering::Release);
    }

    /// Returns the limits as of the last refresh. While trimming by length is suspended, `max_len` is the
    /// largest value Redis accepts. A `drop_oldest` topic has its [effective trim](RetentionLimits::effective_trim).
    pub(crate) fn current(&self) -> RetentionLimits {
        let (mut limits, suspended) = self.state.lock().current();
        if suspended {
            limits.max_len = i64::MAX.cast_unsigned();
        }
        // In a `reject` topic, `Exact` would also remove the resend window.
        if !limits.rejects() {
            limits.trim = limits.effective_trim(self.has_payloads());
        }
        limits
    }

    pub(in crate::topic) fn has_payloads(&self) -> bool {
        self.settings.claim_check_above.is_some() || self.state.lock().has_payloads
    }

    pub(in crate::topic) fn note_payloads(&self) {
        let mut state = self.state.lock();
        if !state.has_payloads {
            state.has_payloads = true;
            self.generation.fetch_add(1, Relaxed);
        }
    }

    /// Marks the topic as that of an event store. The next refresh records its [limits](RetentionRecord::for_events).
    pub(crate) fn note_events(&self) {
        self.state.lock().has_events = true;
    }

    /// Describes the problem if the record can delete unprocessed messages that the settings would keep.
    pub(crate) fn loss_risk(&self) -> Option<String> {
        // Imported settings are above the record only after an operator has lowered it.
        let record = self.known().limits.filter(|_| !self.is_imported)?;
        let wanted = self.configured.or(record).limits();
        if !drops_more(&record.limits(), &wanted) {
            return None;
        }

        Some(format!(
            "the recorded limits of {} can delete unprocessed messages that its settings would keep; update the \
             settings, or preview `{}`",
            self.topic,
            self.alter_command(record)?
        ))
    }

    /// Returns the command that would apply the settings, or `None` if they agree with `record`.
    fn alter_command(&self, record: RetentionRecord) -> Option<String> {
        let options = alter_options(record, self.configured)?;
        let alter = format!("topics alter {{T}} {} --dry-run", options.join(" "));
        Some(self.keys.commands.build(&alter, &self.topic, ""))
    }

    /// Returns the format as of the last refresh, which decides how messages are appended, counted and trimmed.
    pub(crate) fn format(&self) -> EntryFormat {
        let recorded = self.state.lock().format;
        recorded
            .or(self.settings.format)
            .unwrap_or(EntryFormat::Plain)
    }

    /// Returns whether the topic had `keep_latest` at the last refresh. A change counts as one of the format.
    pub(crate) fn keeps_latest(&self) -> bool {
        self.state.lock().keeps_latest
    }

    /// Like [`keeps_latest`](Self::keeps_latest), but takes no lock, and follows the setting until the first refresh.
    #[inline]
    pub(crate) fn needs_keys(&self) -> bool {
        self.needs_keys.load(Relaxed)
    }

    /// Fails if a refresh has found that the topic was recreated with another `co_locate_partitions`.
    pub(crate) fn check_layout(&self) -> Result<()> {
        let configured = self.settings.co_locate_partitions;
        let recorded = self.state.lock().co_located;
        if recorded == Some(!configured) {
            return Err(layout_error(&self.topic, configured));
        }
        Ok(())
    }

    /// Refreshes and returns the limits for a caller that is about to append or trim.
    pub(crate) fn load(
        &self,
        client: &mut TopicClient<'_>,
        partitions: u32,
    ) -> Result<RetentionLimits> {
        self.enforced.store(true, Relaxed);
        self.refresh(client, partitions)?;
        Ok(self.current())
    }

    /// Reads the record, and restores it if Redis has lost it.
    pub(crate) fn refresh(&self, client: &mut TopicClient<'_>, partitions: u32) -> Result<()> {
        let reply = client.run(&self.request());
        let reply = reply.map_err(|e| e.with_operation("read retention limits"))?;
        self.apply(client, partitions, &reply)
    }

    /// The first half of [`refresh`](Self::refresh), for reading many topics in one round trip.
    pub(crate) fn request(&self) -> Request<LimitsReply> {
        let known = self.state.lock().record;
        RetentionRecord::request(&self.meta).map(move |reply| LimitsReply { known, ..reply })
    }

    fn checks_length(&self, stored: RetentionRecord) -> bool {
        // A `max_len` that is ignored does not replace the length check.
        let max_len = self.configured.max_len;
        let is_in_effect = stored.max_len.is_none()
            || max_len == stored.max_len
            || self.is_imported && max_len > stored.max_len;

        self.enforced.load(Relaxed)
            && !stored.limits().rejects()
            // Only streamlane writes packed entries, and one of them can exceed any slack.
            && !self.format().is_packed()
            && (max_len.is_none() || !is_in_effect)
    }

    /// The second half of [`refresh`](Self::refresh): merges the stored record into the cache.
    pub(crate) fn apply(
        &self,
        client: &mut TopicClient<'_>,
        partitions: u32,
        reply: &LimitsReply,
    ) -> Result<()> {
        let mut reply = *reply;
        self.set_layout(&reply);

        let is_first = reply.known.is_none();
        let was_pending = self.state.lock().has_pending_choice;
        let mut minimum = RetentionRecord::default();
        if self.is_imported {
            minimum = self.configured;
        } else if reply.stored.max_len.is_none() {
            // The topic's creator has recorded no limits. The default length could delete what the settings keep.
            minimum = reply.stored.choose(self.configured);
        } else if is_first || was_pending {
            reply.stored = self.choose_open_limits(client, partitions, reply.stored)?;
        }

        let stored = reply.stored;
        let checks_length = self.checks_length(stored);
        // A topic without an age limit keeps messages of any age, so adding one would not raise the record.
        let adds_age_limit = is_first && stored.seconds.is_none() && minimum.seconds.is_some();
        let longest = if checks_length || adds_age_limit {
            self.longest_stream(client, partitions)?
        } else {
            None
        };
        if adds_age_limit && longest != Some(0) {
            minimum.seconds = None;
        }

        let mut state = self.state.lock();
        let previous = state.record;
        let before = state.current();
        let record = state.merge(&reply, minimum);
        let limits = record.limits();
        let too_long = longest.filter(|n| checks_length && limits.is_far_exceeded_by(*n));
        if longest.is_some() || !checks_length {
            state.update_suspension(too_long.is_some());
        }
        if state.current() != before {
            self.generation.fetch_add(1, Relaxed);
        }

        let is_suspended = state.suspended;
        let is_pending = state.has_pending_choice;
        drop(state);

        if let Some(length) = too_long.filter(|_| is_suspended) {
            self.warn_of_suspension(length, limits.max_len);
        }

        if !is_pending && (was_pending || previous.map(RetentionRecord::limits) != Some(limits)) {
            self.warn_of_ignored_settings(record);
        }

        if record != stored && self.check_layout().is_ok() {
            self.raise(client, record)?;
        }
        Ok(())
    }

    /// Records the settings for the limits that are open. Returns the record. After a transient error reply, the next
    /// refresh retries.
    fn choose_open_limits(
        &self,
        client: &mut TopicClient<'_>,
        partitions: u32,
        mut stored: RetentionRecord,
    ) -> Result<RetentionRecord> {
        let mut is_pending = false;
        for _ in 0..MAX_CHOICE_ATTEMPTS {
            let mut record = self.plan_open_limits(client, partitions, stored)?;
            if record == stored {
                break;
            }

            // Without a newer version, running processes would restore the defaults.
            let version = stored.version.unwrap_or(0);
            record.version = Some(version + 1);
            let unchanged = stored.fields();
            let mut fields = record.fields();
            fields.retain(|field| !unchanged.contains(field));

            let reply = client.invoke(&CHOOSE_LIMITS, &self.meta, (version, fields));
            // Another process may have chosen first, and left some of these limits open.
            let is_outdated = match reply {
                Ok(0_i64) => true,
                Ok(_) => false,
                Err(e) => {
                    is_pending = !e.is_permanent_rejection();
                    self.warn_if_rejected(e, record)?;
                    false
                }
            };
            stored = RetentionRecord::read(client, &self.meta)?;
            if !is_outdated {
                break;
            }
        }

        self.state.lock().has_pending_choice = is_pending;
        Ok(stored)
    }

    /// Returns `stored` with the settings that may replace its open limits. Reads the streams only if that depends on them.
    fn plan_open_limits(
        &self,
        client: &mut TopicClient<'_>,
        partitions: u32,
        stored: RetentionRecord,
    ) -> Result<RetentionRecord> {
        let chosen = stored.choose(self.configured);
        if chosen == stored || self.is_unused(client, partitions)? {
            return Ok(chosen);
        }

        let mut raised = stored.raise_defaults(self.configured);
        // Only `Admin::alter` deletes messages by a change, because it has a preview.
        if let (None, Some(seconds)) = (stored.seconds, raised.seconds)
            && self.may_have_older(client, partitions, seconds)?
        {
            raised.seconds = None;
        }
        Ok(raised)
    }

    /// Returns `false` if it is certain that no partition holds a message that is older than `seconds`.
    fn may_have_older(
        &self,
        client: &mut TopicClient<'_>,
        partitions: u32,
        seconds: u64,
    ) -> Result<bool> {
        let cutoff_ms = clock::unix_ms(clock::wall()).saturating_sub(seconds.saturating_mul(1000));
        let is_recent = |info: &StreamInfo| info.first.is_none_or(|id| id.ms() >= cutoff_ms);
        Ok(!self.all_streams(client, partitions, is_recent)?)
    }

    /// Returns whether it is certain that no partition has ever held a message.
    fn is_unused(&self, client: &mut TopicClient<'_>, partitions: u32) -> Result<bool> {
        // Lengths come first, because `XINFO` copies two entries of each stream.
        if self.longest_stream(client, partitions)? != Some(0) {
            return Ok(false);
        }
        self.all_streams(client, partitions, |info| info.added == 0)
    }

    /// Returns whether it is certain that every existing stream satisfies `predicate`.
    fn all_streams(
        &self,
        client: &mut TopicClient<'_>,
        partitions: u32,
        predicate: impl Fn(&StreamInfo) -> bool,
    ) -> Result<bool> {
        let co_located = self.settings.co_locate_partitions;
        let streams = (0..partitions).map(|p| self.keys.stream(&self.topic, p, co_located));
        let streams: Vec<_> = streams.collect();
        for streams in streams.chunks(Work::SCRIPT.per_round_trip()) {
            match StreamInfo::all_without_bodies(client.connection, streams, client.timeout()) {
                Ok(infos) if infos.iter().flatten().all(&predicate) => {}
                Err(e) if !e.is_permanent_rejection() && !e.is_node_failure() => return Err(e),
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    fn warn_of_suspension(&self, length: u64, max_len: u64) {
        let permit = self.state.lock().suspended_log.permit();
        if permit.is_some() {
            log::warn!(
                "a partition is far longer than the topic's recorded limit, so this process does not trim by length \
                 (event=trimming_suspended topic={} length={length} max_len={max_len}); record the intended limit with \
                 `streamlane topics alter --max-len`",
                self.topic
            );
        }
    }

    fn warn_of_ignored_settings(&self, record: RetentionRecord) {
        if let Some(command) = self.alter_command(record) {
            log::warn!(
                "using the topic's recorded limits instead of the configured ones \
                 (event=retention_setting_ignored topic={} {}); update or remove the settings, or preview `{command}`",
                self.topic,
                record.limits()
            );
        }
    }

    fn set_layout(&self, reply: &LimitsReply) {
        let mut state = self.state.lock();
        state.recorded_partitions = reply.partitions.or(state.recorded_partitions);

        // A mismatch outlasts a loss of the metadata, which only clients with the topic's layout may restore.
        if reply.partitions.is_some() && state.co_located != reply.co_located {
            state.co_located = reply.co_located;
            self.generation.fetch_add(1, Relaxed);
        }

        if reply.format.is_some() && state.keeps_latest != reply.keeps_latest {
            state.keeps_latest = reply.keeps_latest;
            self.needs_keys.store(reply.keeps_latest, Relaxed);
            self.generation.fetch_add(1, Relaxed);
        }

        let Some(format) = reply.format.filter(|format| state.format != Some(*format)) else {
            return;
        };

        let known = state.format.replace(format);
        self.generation.fetch_add(1, Relaxed);
        drop(state);
        if let Some(known) = known {
            log::warn!(
                "the topic was recreated with the format {format} instead of {known} (event=topic_format_changed \
                 topic={}); if that was not intended, set the format in every service and recreate the topic",
                self.topic
            );
        }
    }

    /// Returns the length of the longest partition, or `None` if it is unavailable.
    fn longest_stream(&self, client: &mut TopicClient<'_>, partitions: u32) -> Result<Option<u64>> {
        let mut state = self.state.lock();
        state.partitions = state.partitions.max(partitions);
        let partitions = state.partitions;
        drop(state);

        let co_located = self.settings.co_locate_partitions;
        let streams = (0..partitions).map(|p| self.keys.stream(&self.topic, p, co_located));
        let is_packed = self.format().is_packed();
        let lengths = streams.map(|key| commands::length(key, is_packed));

        let mut longest = None;
        let read = client.run_each(lengths).and_then(|all| {
            longest = all.iter().flatten().max().copied();
            all.into_iter().try_for_each(|length| length.map(drop))
        });
        match read {
            // Trimming stays as it is until all lengths are known.
            Err(e) if e.is_node_failure() => {
                let mut state = self.state.lock();
                state.suspended |= state.record.is_none();
                Ok(None)
            }
            Err(e) if e.is_denied() || !e.is_permanent_rejection() => {
                Err(e.with_operation("read stream lengths"))
            }
            // XADD reports a key of the wrong type.
            _ => Ok(longest),
        }
    }

    /// Stores `record`. A rejected write is logged, and the next refresh retries it.
    fn raise(&self, client: &mut TopicClient<'_>, record: RetentionRecord) -> Result<()> {
        let fields = record.fields();
        let args = (record.version.unwrap_or(0), &fields);
        if let Err(e) = client.invoke::<()>(&RAISE_LIMITS, &self.meta, args) {
            return self.warn_if_rejected(e, record);
        }

        let limits = record.limits();
        log::info!(
            "raised the topic's retention (topic={} {limits})",
            self.topic
        );
        Ok(())
    }

    /// Logs that Redis has rejected `record`, which must not stop the client. Returns a connection failure instead.
    fn warn_if_rejected(&self, e: Error, record: RetentionRecord) -> Result<()> {
        if !e.is_connection_reusable() {
            return Err(e);
        }

        let topic = &self.topic;
        let limits = record.limits();
        log::warn_throttled!(
            self.state.lock().write_log,
            "cannot record the topic's retention, so it may keep fewer messages: {e} \
             (event=retention_not_recorded topic={topic} {limits}); fix the error{suppressed}"
        );
        Ok(())
    }
}
