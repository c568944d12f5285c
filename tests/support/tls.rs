//! Generates certificates for TLS servers and clients.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use streamlane::{
    Settings,
    testing::{PrivateServer, ServerBuilder},
};

/// A certificate authority.
pub struct Pki(CertifiedIssuer<'static, KeyPair>);

impl Pki {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let name = format!("test CA {}", fastrand::u64(..));
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, generate_key()).unwrap())
    }

    /// Returns the CA certificate as PEM text.
    pub fn ca(&self) -> String {
        self.0.pem()
    }

    /// Returns a certificate and its private key as PEM text.
    pub fn issue(&self, names: &[&str], expiry_year: i32) -> (String, String) {
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.not_after = date_time_ymd(expiry_year, 1, 1);
        let key = generate_key();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    /// Returns a builder for servers whose certificate is valid on loopback.
    pub fn server(&self) -> ServerBuilder {
        self.server_for(&["127.0.0.1", "localhost"], 2999)
    }

    pub fn server_for(&self, names: &[&str], expiry_year: i32) -> ServerBuilder {
        let (certificate, key) = self.issue(names, expiry_year);
        PrivateServer::builder().tls(self.ca(), certificate, key)
    }

    pub fn trust(&self, settings: Settings) -> Settings {
        settings.tls_ca(self.ca())
    }
}

/// Uses P-256, because handshakes with the default P-384 take several times as long.
fn generate_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}
