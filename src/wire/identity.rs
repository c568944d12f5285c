//! Instance IDs, pod names and the client names shown by `CLIENT LIST`.

use std::{fmt, ops::Range};

use sha2::{Digest, Sha256};

use super::write_hex;
use crate::base::{fork::PerProcess, random};

pub(crate) const GUID_LEN: usize = 36;

/// The bytes in each hyphen-separated group.
const GROUPS: [Range<usize>; 5] = [0..4, 4..6, 6..8, 8..10, 10..16];

const MAX_CLIENT_NAME: usize = 256;

/// An instance's UUID, such as `1b3a45ca-59c5-d080-8e1c-02429c2efc50`.
///
/// IDs compare like their text form. That order breaks ties between instances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct InstanceId([u8; 16]);

impl InstanceId {
    /// The value used when no ID is stored.
    #[cfg(test)]
    pub(crate) const ZERO: Self = Self([0; 16]);

    /// Marks admin writes, so that instances do not mistake them for their own or for a conflict.
    pub(crate) const ADMIN: Self = Self(*b"orangeAdminReset");

    /// Derives an ID from the SHA-256 of `name`, as all RedisEvents clients do.
    pub(crate) fn derive(name: &str) -> Self {
        let digest = Sha256::digest(name.as_bytes());
        let mut b = [0; 16];
        b.copy_from_slice(&digest[..16]);
        b[6] = b[6] & 0x0f | 0x80;
        b[8] = b[8] & 0x3f | 0x80;
        // Match the .NET `Guid` layout, in which the first three groups are little-endian.
        b[0..4].reverse();
        b[4..6].reverse();
        b[6..8].reverse();
        Self(b)
    }

    /// Generates a random version 4 UUID.
    pub(crate) fn random() -> Self {
        let mut b = random::bytes::<16>();
        b[6] = b[6] & 0x0f | 0x40;
        b[8] = b[8] & 0x3f | 0x80;
        Self(b)
    }

    /// Derives the ID from the instance name. Without one, returns one random ID per process.
    pub(crate) fn of_process(name: Option<&str>) -> Self {
        static PROCESS_ID: PerProcess<InstanceId> = PerProcess::new();
        name.map_or_else(|| *PROCESS_ID.get_or_init(Self::random), Self::derive)
    }

    /// Parses the hyphenated form, ignoring case.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let mut parts = text.split(|b| *b == b'-');
        let mut bytes = [0; 16];
        for group in GROUPS {
            hex::decode_to_slice(parts.next()?, &mut bytes[group]).ok()?;
        }
        parts.next().is_none().then_some(Self(bytes))
    }

    pub(crate) fn encode(self) -> [u8; GUID_LEN] {
        let mut text = [b'-'; GUID_LEN];
        for (hyphens, group) in GROUPS.into_iter().enumerate() {
            write_hex(
                &self.0[group.clone()],
                &mut text[2 * group.start + hyphens..],
            );
        }
        text
    }
}

impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&String::from_utf8_lossy(&self.encode()))
    }
}

impl fmt::Debug for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the trimmed instance name, or else the host name, or `unknown`.
pub(crate) fn pod_name(name: Option<&str>) -> String {
    name.map_or_else(host_name, |name| name.trim().into())
}

/// Returns the host name up to the first dot, as other RedisEvents clients do.
pub(crate) fn host_name() -> String {
    let uname = rustix::system::uname();
    let name = uname.nodename().to_string_lossy();
    match name.split('.').next() {
        None | Some("") => "unknown".to_owned(),
        Some(host) => host.to_owned(),
    }
}

/// Joins `parts` with `:` into a client name of at most 256 bytes. Invalid characters become `-`
/// and empty parts become `unknown`.
pub(crate) fn client_name(parts: &[&str]) -> String {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._:-".contains(c);
    let mut name = String::new();
    for (i, part) in parts.iter().enumerate() {
        if i > 0 {
            name.push(':');
        }
        let part = if part.is_empty() { "unknown" } else { part };
        name.extend(part.chars().map(|c| if allowed(c) { c } else { '-' }));
    }

    name.truncate(MAX_CLIENT_NAME); // Cannot panic: the name is ASCII.
    name
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn derived_ids_match_redisevents() {
        for (name, id) in [
            ("svc-0", "1b3a45ca-59c5-d080-8e1c-02429c2efc50"),
            ("svc-1", "11c7db43-78ec-ec85-be43-a32aea5fd96e"),
            (
                "orders-7d4f8b-x2k9p",
                "646ff529-336a-388a-8f7e-9cef4079e1cb",
            ),
            ("HOST#0", "a7470c17-6845-0187-a8dc-9130b43dcb70"),
        ] {
            assert_eq!(InstanceId::derive(name).to_string(), id);
        }

        assert_eq!(
            InstanceId::ADMIN.to_string(),
            "6f72616e-6765-4164-6d69-6e5265736574"
        );
        assert_eq!(
            InstanceId::ZERO.to_string(),
            "00000000-0000-0000-0000-000000000000"
        );
    }

    #[test]
    fn random_ids_are_unique_v4_uuids() {
        let ids: Vec<_> = (0..100).map(|_| InstanceId::random()).collect();
        for (i, id) in ids.iter().enumerate() {
            let text = id.to_string();
            assert_eq!(text.as_bytes()[14], b'4', "{text}");
            assert!(b"89ab".contains(&text.as_bytes()[19]), "{text}");
            assert!(!ids[..i].contains(id));
        }
    }

    #[test]
    fn only_hyphenated_form_is_parsed() {
        let text = "1b3a45ca-59c5-d080-8e1c-02429c2efc50";
        let id = InstanceId::derive("svc-0");
        assert_eq!(InstanceId::parse(text.as_bytes()), Some(id));
        assert_eq!(InstanceId::parse(text.to_uppercase().as_bytes()), Some(id));

        for bad in [
            "",
            "1b3a45ca59c5d0808e1c02429c2efc50",
            "{1b3a45ca-59c5-d080-8e1c-02429c2efc50}",
            "1b3a45ca-59c5-d080-8e1c-02429c2efc5",
            "1b3a45ca-59c5-d080-8e1c-02429c2efc500",
            "1b3a45ca-59c5-d080-8e1c-02429c2efc5g",
            "1b3a45ca-59c5-d080-8e1c_02429c2efc50",
            "1b3a45c-a59c5-d080-8e1c-02429c2efc50",
            "+b3a45ca-59c5-d080-8e1c-02429c2efc50",
        ] {
            assert_eq!(InstanceId::parse(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn id_is_derived_from_the_name_or_random() {
        assert_eq!(
            InstanceId::of_process(Some("svc-0")),
            InstanceId::derive("svc-0")
        );
        let fallback = InstanceId::of_process(None);
        assert_eq!(InstanceId::of_process(None), fallback);
        assert_ne!(fallback, InstanceId::ZERO);
    }

    #[test]
    fn pod_name_falls_back_to_host_name() {
        assert_eq!(pod_name(Some(" svc-0\n")), "svc-0");
        let host = pod_name(None);
        assert!(!host.is_empty() && !host.contains('.'), "{host}");
    }

    #[test]
    fn client_names_are_sanitized() {
        for (parts, name) in [
            (&["streams", "shop", "svc-0"] as &[_], "streams:shop:svc-0"),
            (
                &["streams-rd", "my shop", "käufe\n", "i0", ""],
                "streams-rd:my-shop:k-ufe-:i0:unknown",
            ),
            (&["a:b", "A._-9"], "a:b:A._-9"),
        ] {
            assert_eq!(client_name(parts), name);
        }

        let long = client_name(&["streams", &"ü".repeat(300)]);
        assert_eq!(long, format!("streams:{}", "-".repeat(248)));
    }

    proptest! {
        #[test]
        fn ids_round_trip_and_compare_like_their_text(a: [u8; 16], b: [u8; 16]) {
            let a = InstanceId(a);
            let b = InstanceId(b);
            prop_assert_eq!(InstanceId::parse(a.to_string().as_bytes()), Some(a));
            prop_assert_eq!(a.cmp(&b), a.to_string().cmp(&b.to_string()));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 30..40)) {
            if let Some(id) = InstanceId::parse(&bytes) {
                prop_assert_eq!(id.to_string().into_bytes(), bytes.to_ascii_lowercase());
            }
        }
    }
}
