//! The TLS options.

use crate::{certificates::Pki, support::*};

#[test]
fn connects_with_a_ca_file_or_the_system_roots() {
    let builder = Pki::new().server_for(&["db.test"], 2999);
    let server = builder.config("tls-auth-clients yes").start().unwrap();
    let run = |system_roots: &str, options: &str| {
        let mut command = program(&["topics", "create", "t", "--url", &server.tcp_url()]);
        command
            .current_dir(server.dir())
            .env("SSL_CERT_FILE", system_roots);
        CliOutput::of(&command.args(options.split(' ')).output().unwrap())
    };
    for (options, remedy) in [
        ("--sni db.test", "(--cacert)"),
        ("--cacert ca.pem", "(--sni)"),
        ("--cacert ca.pem --sni db.test", "(--cert and --cert-key)"),
    ] {
        let error = run("certificate.pem", options).stderr(2);
        assert!(error.contains(remedy), "{error}");
    }
    run(
        "ca.pem",
        "--sni db.test --cert certificate.pem --cert-key key.pem",
    )
    .stdout(0);
}
