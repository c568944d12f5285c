//! Selects the server of the settings in suggested commands, without revealing a secret.

use std::path::{self, Path};

use super::{PemSource, Settings, secret::MASK};
use crate::{base::CommandBuilder, wire::DEFAULT_PREFIX};

/// Returns a builder for the server and keys of `settings`. Secrets come from the settings' `file`, if there is one.
pub fn command_builder(settings: &Settings, file: Option<&Path>) -> CommandBuilder {
    // The tool takes a password from its environment only if the URL has a masked one.
    let needs_mask = settings.password.is_some() && file.is_none();
    let url = settings.url.as_ref().map(|url| {
        let masked = url.to_string();
        if !needs_mask || masked != url.reveal() {
            return masked;
        }
        match masked.split_once("://") {
            Some((scheme, rest)) => format!("{scheme}://{MASK}@{rest}"),
            None => format!("{masked},password={MASK}"),
        }
    });

    let absolute = |path: &Path| Some(path::absolute(path).ok()?.display().to_string());
    let pem = |pem: &Option<PemSource>| match pem.as_ref()?.path() {
        Some(path) => absolute(path),
        None => file.is_none().then(|| MASK.into()),
    };

    let prefix = Some(settings.key_prefix.clone()).filter(|prefix| prefix != DEFAULT_PREFIX);
    CommandBuilder::new(&[
        ("url", url),
        ("settings", file.and_then(absolute)),
        ("tls-ca", pem(&settings.tls_ca)),
        ("tls-certificate", pem(&settings.tls_certificate)),
        ("tls-key", pem(&settings.tls_key)),
        ("key-prefix", prefix),
    ])
}

/// Returns the number of the database that `settings` select, or 0 if they are invalid.
pub fn database_of(settings: &Settings) -> u32 {
    settings.connect_options().map_or(0, |options| options.db)
}
