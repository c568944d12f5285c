//! Builder options for health thresholds.

use std::time::Duration;

use super::ConsumerBuilder;

/// Thresholds for [`Streams::health`](crate::Streams::health). Each configures one
/// [`Rule`](crate::health::Rule).
impl<H> ConsumerBuilder<H> {
    setters! {
        /// Sets how long a partition may be blocked before it changes from degraded to unhealthy.
        /// Default: 5 min.
        pub fn unhealthy_block(after: Duration);

        /// Sets how long a partition given up to another instance may have unread messages before it
        /// changes from degraded to unhealthy. Default: 5 min.
        pub fn unhealthy_stopped(after: Duration);

        /// Sets how long a running partition may lag without any progress before it is unhealthy.
        /// Default: zero (disabled).
        pub fn unhealthy_behind(after: Duration);

        /// Sets the lag above which a partition is degraded. Default: 2 min.
        pub fn unhealthy_lag(max: Duration);

        /// Sets how long a caught-up consumer may receive no messages before it is degraded. Default:
        /// zero (disabled).
        pub fn degraded_silence(after: Duration);

        /// Sets how long a pending message may be idle before its partition is degraded (queue modes).
        ///
        /// The effective value is at least [`claim_idle`](Self::claim_idle). Zero disables the check.
        /// Default: 15 min.
        pub fn degraded_pending(max: Duration);

        /// Sets the delivery count of a pending message at which its partition is degraded (queue
        /// modes). Zero disables the check. Default: 10.
        pub fn degraded_deliveries(deliveries: u32);

        /// Sets the number of dead letters within 10 minutes at which a partition is degraded. Zero
        /// disables the check. Default: 100.
        pub fn degraded_dead_letters(count: u32);
    }
}
