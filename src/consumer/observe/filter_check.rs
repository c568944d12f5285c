//! Finds instances of one consumer that have different filters.
//!
//! They share the consumer's progress, so a message that one of them skips never reaches the other. This is reported
//! rather than refused, because a rolling deployment that changes the filter looks the same until it ends.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    base::log,
    client::ConsumerEnv,
    error::Result,
    health::lane_report::{parse_filter, report_field, truncate},
    net::{Connection, commands},
    topic::Member,
};

/// A comparison reads this many random reports, so that its cost does not grow with the fleet. An instance of the
/// rarer kind then finds a difference in at least seven of eight comparisons.
const SAMPLE_SIZE: usize = 3;

/// The comparisons of one instance.
#[derive(Default)]
pub(crate) struct FilterCheck {
    /// A member with another filter. That cannot change while it runs, so nothing is read until it has left.
    differing: Option<Member>,
}

impl FilterCheck {
    /// Returns whether to [`compare`](Self::compare) now.
    pub(crate) fn is_due(&self, members: &[Member], is_refresh: bool) -> bool {
        match &self.differing {
            Some(member) => !members.contains(member),
            None => is_refresh,
        }
    }

    /// Compares this instance's filter with those of some other members, and updates `env.filter_difference`.
    pub(crate) fn compare(
        &mut self,
        c: &mut Connection,
        env: &ConsumerEnv,
        me: &Member,
        members: &[Member],
        timeout: Duration,
    ) -> Result<()> {
        let others = members.iter().filter(|member| *member != me);
        let sample = fastrand::choose_multiple(others, SAMPLE_SIZE);
        let reports = if sample.is_empty() {
            Vec::new()
        } else {
            let fields = sample.iter().copied().map(report_field);
            commands::hmget(&env.keys.states, fields).run(c, timeout)?
        };

        // A member has no report if it has just started, or uses another library.
        let own = env.filter.types();
        let found = sample
            .into_iter()
            .zip(reports)
            .find_map(|(member, report)| {
                let other = parse_filter(&report?)?;
                let difference = describe_difference((&me.pod, &own), (&member.pod, &other))?;
                Some((member.clone(), difference))
            });
        let (differing, difference) = found.unzip();

        if let (None, Some(difference)) = (&self.differing, &difference) {
            log::warn!("{difference} (event=filters_differ {env})");
        }
        self.differing = differing;
        *env.filter_difference.lock() = difference;
        Ok(())
    }
}

/// The name of an instance, and the types of its filter. Without types, it handles all.
type InstanceFilter<'a> = (&'a str, &'a BTreeSet<String>);

fn describe_difference(a: InstanceFilter<'_>, b: InstanceFilter<'_>) -> Option<String> {
    let parts = [describe_extra_types(a, b), describe_extra_types(b, a)];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    if parts.is_empty() {
        return None;
    }

    Some(format!(
        "instances with different filters skip each other's messages: {}; unless a deployment is changing the \
         filter, give each kind of instance its own consumer name",
        truncate(&parts.join(", and "))
    ))
}

/// Names the types that the first instance handles, and the second one skips.
fn describe_extra_types(
    (name, own): InstanceFilter<'_>,
    (_, other): InstanceFilter<'_>,
) -> Option<String> {
    if other.is_empty() {
        return None;
    }
    if own.is_empty() {
        return Some(format!("only {name} handles types other than {other:?}"));
    }

    let extra = own - other;
    (!extra.is_empty()).then(|| format!("only {name} handles {extra:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_names_the_types_that_one_instance_skips() {
        let types = |letters: &str| letters.chars().map(String::from).collect();
        for (a, b, expected) in [
            ("", "", None),
            ("XY", "YX", None),
            ("X", "XY", Some(r#" only b handles {"Y"}"#)),
            ("", "X", Some(r#" only a handles types other than {"X"}"#)),
            ("X", "", Some(r#" only b handles types other than {"X"}"#)),
        ] {
            let text = describe_difference(("a", &types(a)), ("b", &types(b)));
            let named = text.as_ref().and_then(|t| t.split([':', ';']).nth(1));
            assert_eq!(named, expected);
        }
    }
}
