//! Credentials that the application supplies at run time.

use std::{
    error, fmt,
    hash::{Hash, Hasher},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::secret::Secret;
use crate::base::{clock, unwind};

/// A user name with a password or token, returned by a
/// [credentials provider](crate::Settings::credentials_provider). `Debug` masks the password.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credentials {
    username: String,
    password: Secret,
    expiry: Option<SystemTime>,
}

impl Credentials {
    /// Creates credentials that do not expire. With `requirepass`, the user name is `default`.
    pub fn new(username: impl Into<String>, password: impl Into<Secret>) -> Self {
        Self {
            username: username.into(),
            password: password.into(),
            expiry: None,
        }
    }

    /// Sets the expiry time. The provider is called again halfway to that time, and open
    /// connections then authenticate with the result, or [reconnect](crate::guide::security#credentials).
    #[must_use]
    pub fn expires_at(mut self, time: SystemTime) -> Self {
        self.expiry = Some(time);
        self
    }

    /// Like [`expires_at`](Self::expires_at), relative to now.
    #[must_use]
    pub fn expires_in(mut self, lifetime: Duration) -> Self {
        self.expiry = clock::wall().checked_add(lifetime);
        self
    }

    pub(crate) fn username(&self) -> &str {
        &self.username
    }

    /// Returns the password. Never log it.
    pub(crate) fn reveal(&self) -> &[u8] {
        self.password.reveal().as_bytes()
    }

    /// Returns the remaining lifetime, which is zero after expiry.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let remaining = self.expiry?.duration_since(clock::wall());
        Some(remaining.unwrap_or_default())
    }
}

type ProviderFn =
    dyn Fn() -> Result<Credentials, Box<dyn error::Error + Send + Sync>> + Send + Sync;

/// The application's callback. Compares by identity.
#[derive(Clone)]
pub(crate) struct CredentialsProvider(Arc<AssertUnwindSafe<Box<ProviderFn>>>);

impl CredentialsProvider {
    pub(super) fn new(callback: Box<ProviderFn>) -> Self {
        Self(Arc::new(AssertUnwindSafe(callback)))
    }

    /// Runs the callback, which may block. An error describes its failure or panic.
    pub(crate) fn call(&self) -> Result<Credentials, String> {
        unwind::catch(|| (self.0.0)().map_err(|e| format!("failed: {e}")))
            .unwrap_or_else(|message| Err(format!("panicked: {message}")))
    }
}

impl PartialEq for CredentialsProvider {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Hash for CredentialsProvider {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

impl fmt::Debug for CredentialsProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CredentialsProvider")
    }
}
