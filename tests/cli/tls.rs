//! The TLS options.

use streamlane::testing::{Aof, PrivateServer};

use crate::{certificates::Pki, support::*};

#[test]
fn connects_with_a_ca_file_or_the_system_roots() {
    let builder = Pki::new().server_for(&["db.test"], 2999);
    let server = builder.config("tls-auth-clients yes").start().unwrap();
    let run = |system_roots: &str, query: &str, options: &str| {
        let url = server.tcp_url() + query;
        let mut command = program(&["topics", "create", "t", "--url", &url]);
        command
            .current_dir(server.dir())
            .env("SSL_CERT_FILE", system_roots);
        CliOutput::of(&command.args(options.split_whitespace()).output().unwrap())
    };

    let name = "?sslHost=db.test";
    for (query, options, remedy) in [
        (name, "", "tls_ca"),
        ("", "--tls-ca ca.pem", "sslHost"),
        (name, "--tls-ca ca.pem", "tls_certificate and tls_key"),
    ] {
        let error = run("certificate.pem", query, options).stderr(2);
        assert!(error.contains(remedy), "{error}");
    }

    run(
        "ca.pem",
        name,
        "--tls-certificate certificate.pem --tls-key key.pem",
    )
    .stdout(0);
}

#[test]
fn demo_uses_the_tls_options_and_the_key_prefix() {
    let builder = Pki::new().server_for(&["db.test"], 2999);
    let builder = builder.config("tls-auth-clients yes").aof(Aof::EverySecond);
    let server = builder.start().unwrap();
    let url = server.tcp_url() + "?sslHost=db.test";
    let file = "tls_ca = 'ca.pem'\nkey_prefix = 'file:'";
    std::fs::write(server.dir().join("app.toml"), file).unwrap();

    for (options, prefix) in [
        ("--tls-ca ca.pem --key-prefix flag:", "flag:"),
        ("--settings app.toml", "file:"),
    ] {
        let output = program(&["demo", "--messages", "1", "--keep", "--url", &url])
            .args([
                "--tls-certificate",
                "certificate.pem",
                "--tls-key",
                "key.pem",
            ])
            .args(options.split(' '))
            .current_dir(server.dir())
            .output();
        CliOutput::of(&output.unwrap()).stdout(0);
        assert_eq!(number(&server, &format!("ZCARD {prefix}topics")), 1);
    }
}

#[test]
fn misspelled_tls_option_is_rejected() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    for (options, is_rejected) in [
        ("tls=true", true),
        ("useSSL=on", true),
        ("sslProtocols=Tls12", true),
        ("sslProtocols=Tls12,SSL=false", false),
        ("tls=false", true),
        ("sslHost=,name=tls", false),
    ] {
        let url = format!("127.0.0.1:{},{options}", server.port());
        let output = program(&["topics", "list", "--url", &url]).output();
        let output = CliOutput::of(&output.unwrap());
        let result = (output.status != 0, output.err.contains("ssl=true"));
        assert_eq!(result, (is_rejected, is_rejected), "{options}: {output:?}");
    }
}
