//! The fields and values of the partition ownership hash.

use super::identity::InstanceId;
use crate::base::random;

/// The value of a lease or heartbeat: `<instance id>|<pod>`.
///
/// This crate appends `#<incarnation>` to distinguish processes with the same pod name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct LeaseHolder(Box<str>);

const INCARNATION_SEPARATOR: char = '#';

impl LeaseHolder {
    /// Creates a value with a new random incarnation.
    pub(crate) fn new(instance: InstanceId, pod: &str) -> Self {
        let incarnation = hex::encode(random::bytes::<4>());
        Self(format!("{instance}|{pod}{INCARNATION_SEPARATOR}{incarnation}").into())
    }

    /// Returns the holder's name in a consumer group: `<pod>#<incarnation>`.
    pub(crate) fn member_name(&self) -> String {
        format!("{}#{}", self.pod(), self.incarnation())
    }

    /// Wraps a stored value without validating it.
    pub(crate) fn read(value: &[u8]) -> Self {
        Self(String::from_utf8_lossy(value).into())
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the instance ID, or all zeros if there is none.
    pub(crate) fn instance(&self) -> InstanceId {
        let id = self.0.split_once('|').map(|(id, _)| id);
        id.and_then(|id| InstanceId::parse(id.as_bytes()))
            .unwrap_or_default()
    }

    /// Returns the value without its instance ID and incarnation.
    pub(crate) fn pod(&self) -> &str {
        let text = match self.0.split_once('|') {
            Some((id, pod)) if InstanceId::parse(id.as_bytes()).is_some() => pod,
            _ => &self.0,
        };
        text.rsplit_once(INCARNATION_SEPARATOR)
            .map_or(text, |(pod, _)| pod)
    }

    /// Returns the incarnation, which is empty for other RedisEvents clients.
    pub(crate) fn incarnation(&self) -> &str {
        self.0
            .rsplit_once(INCARNATION_SEPARATOR)
            .map_or("", |(_, i)| i)
    }

    /// Whether another library, such as `RedisEvents`, wrote this value.
    pub(crate) fn is_foreign(&self) -> bool {
        let incarnation = self.incarnation();
        incarnation.len() != 8 || !incarnation.bytes().all(|b| b.is_ascii_hexdigit())
    }

    /// Returns the name of this instance's heartbeat field.
    pub(crate) fn presence(&self) -> String {
        format!("{PRESENCE}{}", self.instance())
    }

    /// Returns whether a [`SUMMARY`] expects this member to acquire or release a partition.
    pub(crate) fn is_affected(&self, summary: &[u8]) -> bool {
        let affected = summary.split(|b| *b == b'|').nth(1).unwrap_or_default();
        let mut incarnations = affected.split(|b| *b == b' ');
        incarnations.any(|incarnation| incarnation == self.incarnation().as_bytes())
    }

    /// Returns `process:<incarnation>,<TTL>`, the name of the field that shows other members how long
    /// this member's entries last. A leased member appends its start time and process.
    pub(crate) fn process_field(&self, ttl_ms: u64) -> String {
        format!("{PROCESS}{},{ttl_ms}", self.incarnation())
    }
}

/// Prefix of heartbeat fields.
pub(crate) const PRESENCE: &str = "i:";

/// The field with the result of the last survey: numbers, `|`, and the incarnations of the affected members.
pub(crate) const SUMMARY: &str = "summary";

/// Prefix of the fields that change with each renewal of a member that has a takeover timeout.
pub(crate) const STAMP: &str = "stamp:";

/// Prefix of the fields that identify a member's operating system process.
pub(crate) const PROCESS: &str = "process:";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_incarnation_has_unique_value() {
        let id = InstanceId::derive("svc-0");
        let a = LeaseHolder::new(id, "svc-0");
        let b = LeaseHolder::new(id, "svc-0");
        assert_ne!(a, b);

        for c in [&a, &b] {
            assert_eq!((c.instance(), c.pod()), (id, "svc-0"));
            assert_eq!(c.incarnation().len(), 8);
            assert!(
                c.as_str()
                    .starts_with("1b3a45ca-59c5-d080-8e1c-02429c2efc50|svc-0#")
            );
            assert_eq!(c.presence(), "i:1b3a45ca-59c5-d080-8e1c-02429c2efc50");
            assert_eq!(LeaseHolder::read(c.as_str().as_bytes()), *c);
        }
    }

    #[test]
    fn values_from_other_clients_are_parsed() {
        for (value, id, pod) in [
            (
                "1b3a45ca-59c5-d080-8e1c-02429c2efc50|svc-0",
                "svc-0",
                "svc-0",
            ),
            ("|svc", "", "|svc"),
            ("no bar", "", "no bar"),
            ("not an id|svc", "", "not an id|svc"),
            ("", "", ""),
        ] {
            let c = LeaseHolder::read(value.as_bytes());
            let id = if id.is_empty() {
                InstanceId::default()
            } else {
                InstanceId::derive(id)
            };
            assert_eq!(
                (c.instance(), c.pod(), c.incarnation()),
                (id, pod, ""),
                "{value}"
            );
        }
    }
}
