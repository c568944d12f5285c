//! The certificates and server name of TLS connections.

use std::{
    ffi::{OsStr, OsString},
    fmt,
    path::Path,
};

use super::secret::MASK;

/// Certificates or a private key in PEM format: the path of a file, or the PEM text itself.
///
/// A value that contains `-----BEGIN` or a line break, or that looks like a Base64 key, is treated as
/// PEM text, which `Display` and `Debug` print as `***`. A file is read for each new connection, so it
/// can be replaced without a restart. Its size limit is 16 MiB.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PemSource(OsString);

impl PemSource {
    /// Returns `None` for PEM text.
    pub(crate) fn path(&self) -> Option<&Path> {
        let text = self.0.to_string_lossy();
        // The last marker is the first in Base64, as in an undecoded Kubernetes secret.
        let markers = ["-----BEGIN", "\n", "LS0tLS1CRUdJT"];
        // A key without its PEM header: Base64 of a DER sequence, at least as long as an Ed25519 key.
        let is_base64 = |b: u8| b.is_ascii_alphanumeric() || b"+/= ".contains(&b);
        let is_bare_key = text.starts_with('M') && text.len() >= 64 && text.bytes().all(is_base64);
        let is_text = is_bare_key || markers.iter().any(|marker| text.contains(marker));
        (!is_text).then(|| Path::new(&self.0))
    }

    /// Returns the path or the PEM text. Never log it.
    pub(crate) fn reveal(&self) -> String {
        self.0.to_string_lossy().into_owned()
    }
}

impl<T: AsRef<OsStr>> From<T> for PemSource {
    fn from(path_or_text: T) -> Self {
        Self(path_or_text.as_ref().into())
    }
}

impl fmt::Display for PemSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path().unwrap_or(Path::new(MASK)).display())
    }
}

impl fmt::Debug for PemSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
pub(crate) struct TlsOptions {
    /// `None` selects the system's root certificates.
    pub(crate) ca: Option<PemSource>,
    /// The client certificate chain and its private key.
    pub(crate) identity: Option<(PemSource, PemSource)>,
    /// `None` verifies each server against the host it was reached by.
    pub(crate) server_name: Option<String>,
}
