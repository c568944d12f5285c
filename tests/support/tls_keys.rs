//! Makes TLS connections exhaust their keys after a few records instead of millions.

use rustls::{
    CipherSuiteCommon, NamedGroup,
    SupportedCipherSuite::{Tls12, Tls13},
    Tls12CipherSuite, Tls13CipherSuite,
    crypto::aws_lc_rs,
};

/// Limits the keys of all later connections of this process. Only the first call has an effect.
pub fn limit_records_per_key(records: u64) {
    let limit = |common: &CipherSuiteCommon| CipherSuiteCommon {
        confidentiality_limit: records,
        ..*common
    };
    let mut provider = aws_lc_rs::default_provider();
    for suite in &mut provider.cipher_suites {
        *suite = match *suite {
            Tls12(suite) => {
                let common = limit(&suite.common);
                Tls12(Box::leak(Box::new(Tls12CipherSuite { common, ..*suite })))
            }
            Tls13(suite) => {
                let common = limit(&suite.common);
                Tls13(Box::leak(Box::new(Tls13CipherSuite { common, ..*suite })))
            }
        };
    }

    // The default order would select a group with slower handshakes.
    let groups = &mut provider.kx_groups;
    groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
    let _ = provider.install_default();
}
