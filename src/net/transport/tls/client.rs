//! Creates rustls connections from the settings, and describes their failures.

use std::{error::Error as StdError, fmt, io, sync::Arc, time::Duration};

use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, NamedGroup, RootCertStore,
    client::Resumption,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};

use super::verifier::Verifier;
use crate::{
    base::{clock, fork::PerProcess},
    config::{PemSource, TlsOptions, file::read_pem_file},
    error::{Error, ErrorKind, Result},
};

const PLAINTEXT_HINT: &str = "this may be a plaintext port; use the server's tls-port";
const PEM_HINT: &str = "expected ASCII or UTF-8 text with a -----BEGIN line";

/// Checks at startup that the certificates, the key and the server name are usable.
pub(crate) fn check_tls_options(options: &TlsOptions) -> Result<()> {
    let connection = new_connection(options, "localhost");
    connection.map(drop).map_err(Error::config)
}

/// Reads the certificate files on every call, so that they can be renewed.
pub(super) fn new_connection(options: &TlsOptions, host: &str) -> Result<ClientConnection, String> {
    let name = options.server_name.as_deref().unwrap_or(host);
    let name = ServerName::try_from(name.to_owned())
        .map_err(|_| format!("sslHost: {name:?} is not a host name or IP address"))?;

    let provider = CryptoProvider::get_default().cloned();
    let provider = provider.unwrap_or_else(|| Arc::new(default_provider()));

    let configured = match &options.ca {
        Some(ca) => load_certificates("tls_ca", ca)?,
        None => Vec::new(),
    };
    let roots = match &options.ca {
        Some(ca) => to_roots(ca, &configured)?,
        None => system_roots()?,
    };
    let verifier = Verifier::new(roots, configured, Arc::clone(&provider))?;

    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| describe(&e))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match &options.identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let chain = load_certificates("tls_certificate", certificate)?;
            // Parser errors can quote their input, so they are discarded.
            let key = PrivateKeyDer::from_pem_slice(&read("tls_key", key)?).map_err(|_| {
                format!("tls_key: {key} has no unencrypted PEM private key; {PEM_HINT}")
            })?;
            builder
                .with_client_auth_cert(chain, key)
                .map_err(|e| format!("tls_key cannot be used with tls_certificate: {e}"))?
        }
    };

    config.resumption = Resumption::disabled();
    ClientConnection::new(Arc::new(config), name).map_err(|e| describe(&e))
}

/// Prefers X25519 to P-384, which triples the cost of a handshake for a server without the post-quantum group.
/// The post-quantum key share contains one for X25519, so neither group needs another round trip.
fn default_provider() -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    provider.kx_groups.sort_by_key(|group| match group.name() {
        NamedGroup::X25519MLKEM768 => 0,
        NamedGroup::X25519 => 1,
        _ => 2,
    });
    provider
}

fn system_roots() -> Result<Arc<RootCertStore>, String> {
    static ROOTS: PerProcess<Arc<RootCertStore>> = PerProcess::new();

    let roots = ROOTS.get_or_init(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    if roots.is_empty() {
        return Err(
            "the system has no root certificates; install ca-certificates or set tls_ca".into(),
        );
    }
    Ok(Arc::clone(roots))
}

fn to_roots(
    ca: &PemSource,
    certificates: &[CertificateDer<'static>],
) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    if roots.is_empty() {
        return Err(format!("tls_ca: {ca} has no valid certificate"));
    }
    Ok(Arc::new(roots))
}

fn load_certificates(key: &str, pem: &PemSource) -> Result<Vec<CertificateDer<'static>>, String> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(key, pem)?).collect();
    let chain = parsed.ok().filter(|chain| !chain.is_empty());
    chain.ok_or_else(|| format!("{key}: {pem} has no PEM certificate; {PEM_HINT}"))
}

fn read(key: &str, pem: &PemSource) -> Result<Vec<u8>, String> {
    let text = match pem.path() {
        Some(path) => read_pem_file(path).map_err(|e| format!("{key}: cannot read {pem}: {e}"))?,
        None => pem.reveal(),
    };

    // A byte order mark would hide the first certificate from the parser.
    Ok(text.trim_start_matches('\u{feff}').into())
}

/// One side has rejected the certificate of the other.
#[derive(Debug)]
struct CertificateRejection(String);

impl fmt::Display for CertificateRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for CertificateRejection {}

/// Returns `true` if a connection has failed because of a certificate.
pub(crate) fn is_certificate_error(e: &Error) -> bool {
    let source = e.source().and_then(|e| e.downcast_ref::<io::Error>());
    let cause = source.and_then(io::Error::get_ref);
    cause.is_some_and(<dyn StdError + Send + Sync>::is::<CertificateRejection>)
}

#[cold]
pub(super) fn io_error(e: &rustls::Error) -> io::Error {
    use rustls::Error::{AlertReceived, InvalidCertificate};

    let text = describe(e);
    match e {
        // A proxy can send this alert if its server is not ready.
        AlertReceived(AlertDescription::InternalError) => io::Error::other(text),
        InvalidCertificate(_) | AlertReceived(_) => io::Error::other(CertificateRejection(text)),
        _ => io::Error::other(text),
    }
}

/// Names the cause of a TLS failure and its remedy.
fn describe(e: &rustls::Error) -> String {
    use AlertDescription as Alert;
    use CertificateError as Invalid;
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};

    let (cause, remedy) = match e {
        InvalidCertificate(Invalid::Expired | Invalid::ExpiredContext { .. }) => (
            "the server's certificate has expired",
            "renew it, or check this machine's clock",
        ),
        InvalidCertificate(Invalid::NotValidForName | Invalid::NotValidForNameContext { .. }) => (
            "the server's certificate is for a different name",
            "connect by a name in its subjectAltName, or set sslHost in the URL",
        ),
        InvalidCertificate(Invalid::UnknownIssuer | Invalid::BadSignature) => (
            "the server's certificate is from an unknown CA",
            "set tls_ca to the certificate of its CA",
        ),
        InvalidCertificate(Invalid::NotValidYet | Invalid::NotValidYetContext { .. }) => (
            "the server's certificate is not valid yet",
            "check the clocks of this machine and the CA",
        ),
        InvalidCertificate(_) => (
            "the server's certificate is not a usable server certificate",
            "issue an X.509 v3 certificate with subjectAltName, serverAuth and CA:FALSE; if it is \
             self-signed, add this exact certificate to tls_ca",
        ),
        AlertReceived(Alert::CertificateRequired) => (
            "the server requires a client certificate",
            "set tls_certificate and tls_key",
        ),
        AlertReceived(
            Alert::UnknownCA
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnsupportedCertificate
            | Alert::DecryptError,
        ) => (
            "the server rejected the client certificate",
            "check the CA and expiry of tls_certificate",
        ),
        // TLS 1.2 has no separate alert for a missing client certificate.
        AlertReceived(Alert::HandshakeFailure) => (
            "the server requires a client certificate or other ciphers",
            "check tls_certificate and the server's tls-ciphers",
        ),
        InvalidMessage(_) => ("the server's reply is not TLS", PLAINTEXT_HINT),
        _ => return format!("TLS error: {e}"),
    };

    format!("{cause} ({e}); {remedy}")
}

#[cold]
pub(in crate::net::transport) fn handshake_error(e: io::Error, timeout: Duration) -> Error {
    let reason = match e.kind() {
        // On a plaintext port, Redis parses the handshake as an incomplete command and waits.
        io::ErrorKind::TimedOut => format!(
            "no reply within {} ms; unless the server is stalled, {PLAINTEXT_HINT}",
            clock::ceil_ms(timeout)
        ),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => format!(
            "the server closed the connection; unless it is stopping or at maxclients, \
             {PLAINTEXT_HINT}"
        ),
        _ => e.to_string(),
    };

    let message = format!("TLS handshake failed: {reason}");
    let error = Error::new(ErrorKind::Connect, "connect", "");
    error.with_source(e).with_reason(message)
}
