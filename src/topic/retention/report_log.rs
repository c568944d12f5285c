//! Logs when retention is blocked by a consumer or deletes unread messages.

use std::collections::BTreeSet;

use super::sweep::RetentionReport;
use crate::base::{LogThrottle, log};

/// Logs the sweep results of one topic.
#[derive(Default)]
pub(super) struct ReportLog {
    /// Partitions whose unread entries are currently not protected.
    released: BTreeSet<u32>,
    log_throttle: LogThrottle,
}

impl ReportLog {
    /// Logs the result of a sweep. Returns `true` if it newly reached the release threshold.
    pub(super) fn log(&mut self, topic: &str, report: &RetentionReport) -> bool {
        let RetentionReport {
            partition: p,
            trimmed,
            unread,
            length,
            ..
        } = report;

        let names = report.held_by.join(",");
        log::debug!(
            "retention sweep finished (topic={topic} partition={p} trimmed={trimmed} \
         length={length})"
        );

        if report.released {
            let position = report.low_watermark.unwrap_or_default();
            if self.released.insert(*p) {
                log::error!(
                    "deleted unread messages because a lagging consumer reached \
                     clamp_release_threshold (event=retention_forced topic={topic} \
                     partition={p} consumer={names} count={unread} position={position} \
                     length={length}); if the consumer is no longer in use, delete it"
                );
                return true;
            }

            if *unread > 0 {
                log::warn_throttled!(
                    self.log_throttle,
                    "deleted more unread messages (event=retention_forced \
                     topic={topic} partition={p} consumer={names} count={unread}){suppressed}"
                );
            }
            return false;
        }

        if self.released.remove(p) {
            log::info!(
                "unread messages are protected again (topic={topic} \
             partition={p})"
            );
        }

        if !report.held_by.is_empty() && *length > 0 {
            log::warn_throttled!(
                self.log_throttle,
                "keeping unread messages older than retention \
                 (event=retention_blocked topic={topic} partition={p} consumer={names} \
                 position={} length={length}){suppressed}",
                report.low_watermark.unwrap_or_default()
            );
        }

        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_threshold_is_reported_once_until_recovery() {
        let mut log = ReportLog::default();
        let mut report = |partition, released| {
            log.log(
                "orders",
                &RetentionReport {
                    partition,
                    trimmed: 10,
                    unread: 10,
                    length: 5,
                    low_watermark: None,
                    held_by: vec!["old".into()],
                    released,
                },
            )
        };

        let sweeps = [(0, true), (0, true), (1, true), (0, false), (0, true)];
        let reported = sweeps.map(|(partition, released)| report(partition, released));
        assert_eq!(reported, [true, false, true, false, true]);
    }
}
