use std::{cell::RefCell, sync::Arc};

use rustls::{
    CipherSuiteCommon, ClientConfig, RootCertStore, ServerConfig, ServerConnection,
    SupportedCipherSuite::{self, Tls12, Tls13},
    Tls12CipherSuite, Tls13CipherSuite,
    crypto::aws_lc_rs::{cipher_suite, default_provider},
    pki_types::PrivatePkcs8KeyDer,
};

use super::*;

const RECORDS_PER_KEY: u64 = 4;

fn with_record_limit(suite: SupportedCipherSuite) -> SupportedCipherSuite {
    let limit = |common: &CipherSuiteCommon| CipherSuiteCommon {
        confidentiality_limit: RECORDS_PER_KEY,
        ..*common
    };
    match suite {
        Tls12(suite) => {
            let common = limit(&suite.common);
            Tls12(Box::leak(Box::new(Tls12CipherSuite { common, ..*suite })))
        }
        Tls13(suite) => {
            let common = limit(&suite.common);
            Tls13(Box::leak(Box::new(Tls13CipherSuite { common, ..*suite })))
        }
    }
}

/// A session whose keys are soon exhausted, and a server in memory.
struct Pair {
    client: TlsSession,
    server: RefCell<ServerConnection>,
}

impl Pair {
    fn connect(suite: SupportedCipherSuite) -> Self {
        let identity = rcgen::generate_simple_self_signed(["db.test".into()]).unwrap();
        let certificate = identity.cert.der();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.clone()], key.into())
            .unwrap();
        let server = RefCell::new(ServerConnection::new(Arc::new(config)).unwrap());

        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let mut provider = default_provider();
        provider.cipher_suites = vec![with_record_limit(suite)];
        let config = ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[suite.version()])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let state = ClientConnection::new(Arc::new(config), "db.test".try_into().unwrap());
        let mut client = TlsSession {
            state: Mutex::new(state.unwrap()),
            incoming: Mutex::default(),
            outgoing: Mutex::default(),
        };

        let send_all = |bytes: &[u8]| {
            receive(&mut server.borrow_mut(), bytes);
            Ok(())
        };
        let recv = |mut buf: &mut [u8]| server.borrow_mut().write_tls(&mut buf);
        client.handshake(send_all, recv).unwrap();
        Self { client, server }
    }

    /// Sends `request` byte by byte, and asserts that the server can read exactly the bytes that count as written.
    fn send(&self, mut request: &[u8]) -> io::Result<()> {
        while !request.is_empty() {
            let received = RefCell::new(Vec::new());
            let written = self.client.write(request, |bytes| {
                let earlier = received.replace(receive(&mut self.server.borrow_mut(), &bytes[..1]));
                assert!(earlier.is_empty(), "a failure would be a false NotApplied");
                Ok(1)
            })?;

            assert_eq!(received.into_inner(), request[..written]);
            request = &request[written..];
        }
        Ok(())
    }

    fn reply(&self) {
        let mut server = self.server.borrow_mut();
        server.writer().write_all(b"+OK").unwrap();

        let recv = |mut buf: &mut [u8]| server.write_tls(&mut buf);
        assert_eq!(self.client.read(&mut [0; 8], recv).unwrap(), 3);
    }
}

/// Passes `bytes` to the server, and returns the plaintext that they complete.
fn receive(server: &mut ServerConnection, mut bytes: &[u8]) -> Vec<u8> {
    while !bytes.is_empty() {
        server.read_tls(&mut bytes).unwrap();
    }

    let state = server.process_new_packets().unwrap();
    let mut plaintext = vec![0; state.plaintext_bytes_to_read()];
    server.reader().read_exact(&mut plaintext).unwrap();
    plaintext
}

#[test]
fn write_ends_with_its_data_across_key_updates() {
    for len in [1, 4, 5, 6, 100] {
        let pair = Pair::connect(cipher_suite::TLS13_AES_128_GCM_SHA256);
        for n in 0..=u8::MAX {
            pair.send(&vec![n; len]).unwrap();

            // The server requests updates too, at each distance from those of the client.
            if n.isqrt().pow(2) == n {
                pair.server.borrow_mut().refresh_traffic_keys().unwrap();
            }
            pair.reply();
        }
    }
}

#[test]
fn rest_of_a_record_counts_as_buffered_until_it_is_read() {
    let pair = Pair::connect(cipher_suite::TLS13_AES_128_GCM_SHA256);
    let mut server = pair.server.borrow_mut();
    server.writer().write_all(b"ab").unwrap();

    for expected in [true, false] {
        let recv = |mut buf: &mut [u8]| server.write_tls(&mut buf);
        assert_eq!(pair.client.read(&mut [0], recv).unwrap(), 1);
        assert_eq!(pair.client.has_buffered_data(), expected);
    }
}

#[test]
fn exhausted_key_of_tls_1_2_aborts_the_connection() {
    for suite in [
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ] {
        for len in [1, 2, 6, 100] {
            let pair = Pair::connect(suite);
            let request = vec![0; len];

            // The handshake has used one record.
            for _ in 1..RECORDS_PER_KEY {
                pair.send(&request).unwrap();
            }
            let e = pair.send(&request).unwrap_err();
            assert_eq!(e.kind(), ErrorKind::ConnectionAborted);
        }
    }
}

/// The tests above cover only the output of the locked version of rustls.
#[test]
fn data_is_found_in_every_order_of_records() {
    let record = |kind: ContentType, plaintext: usize| {
        let len = plaintext + 17; // The inner type and the tag.
        let [high, low] = (len as u16).to_be_bytes();
        [vec![kind.into(), 3, 3, high, low], vec![0; len]].concat()
    };
    let update = record(ContentType::ApplicationData, KEY_UPDATE_BYTES);
    let alert = record(ContentType::Alert, 2);

    for len in [1, 2, 4, 6, MAX_RECORD_BYTES] {
        for (before, after) in [(0, 0), (1, 0), (0, 1), (2, 1)] {
            let mut records = update.repeat(before);
            records.extend(record(ContentType::ApplicationData, len));
            let end = records.len();
            records.extend(update.repeat(after));

            assert_eq!(find_data_end(&records, len), Some(end));
        }
        assert_eq!(find_data_end(&alert, len), None);
    }
}
