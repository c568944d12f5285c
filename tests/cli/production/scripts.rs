//! The scripts that create the passwords and the certificates.

use std::{fs, path::Path};

use tempfile::TempDir;

use super::site::{FILES, documented, shell};
use crate::support::*;

/// Runs a script of the set-up with an `openssl` that fails at its third call.
fn run_with_failing_openssl(dir: &Path, script: &str, arguments: &str) {
    let openssl = r#"openssl() {
        echo >>calls
        [ $(wc -l <calls) -ne 3 ] || { echo 'openssl failed' >&2; return 1; }
        command openssl "$@"
    }"#;
    let command = format!(r#"{openssl}; set +e -- {arguments}; . "$0""#);
    fs::write(dir.join("command"), command).unwrap();

    let output = shell(
        dir,
        &format!(r#"sh -c "$(cat command)" '{FILES}/{script}'"#),
    );
    assert!(output.status != 0, "{output:?}");
    assert!(output.err.contains("openssl failed"), "{output:?}");
}

#[track_caller]
fn assert_private(dir: &Path, folder: &str) {
    let shared = shell(dir, &format!("find {folder} -perm /077"));
    assert_eq!(shared.stdout(0), "");
}

#[test]
fn copy_is_private_and_has_no_placeholder_even_in_a_folder_or_a_link() {
    if !has_openssl() {
        return;
    }

    let temporary = TempDir::new().unwrap();
    let dir = temporary.path();
    shell(dir, &format!("cp -R '{FILES}' original")).stdout(0);
    fs::create_dir(dir.join("original/a folder")).unwrap();
    fs::write(dir.join("original/a folder/tool"), "TOOL_PASSWORD").unwrap();

    let links =
        "mv original/users.acl . && ln -s ../users.acl original && ln -s original/copy.sh .";
    shell(dir, links).stdout(0);

    shell(dir, "sh copy.sh copy").stdout(0);
    assert_private(dir, "copy");

    // The exception is a variable of the exporter.
    let placeholders = shell(dir, "grep -Roh '[A-Z]*_PASSWORD' copy");
    assert_eq!(placeholders.stdout(0), "REDIS_PASSWORD\n");

    // A second run keeps the passwords.
    assert_ne!(shell(dir, "sh original/copy.sh copy").status, 0);
    let password = fs::read_to_string(dir.join("copy/a folder/tool")).unwrap();
    let users = fs::read_to_string(dir.join("copy/users.acl")).unwrap();
    assert!(users.contains(&format!("user tool on >{password} ")));

    fs::write(dir.join("original/added"), "SHIPPING_PASSWORD").unwrap();
    let output = shell(dir, "sh copy.sh other");
    assert_ne!(output.status, 0);
    assert!(output.err.contains("SHIPPING_PASSWORD"), "{output:?}");
    assert!(!dir.join("other").exists());
}

#[test]
fn scripts_leave_nothing_if_openssl_fails() {
    if !has_openssl() {
        return;
    }

    for (script, arguments, folder) in [
        ("copy.sh", "copy", "copy"),
        ("certificates.sh", "ca", "tls/ca"),
    ] {
        let dir = TempDir::new().unwrap();
        run_with_failing_openssl(dir.path(), script, arguments);
        assert!(!dir.path().join(folder).exists(), "{script}");
    }
}

#[test]
fn certificates_are_private_and_allow_only_their_purpose() {
    if !has_openssl() {
        return;
    }

    let temporary = TempDir::new().unwrap();
    let dir = temporary.path();
    shell(dir, &format!("cp '{FILES}/certificates.sh' .")).stdout(0);

    for (kind, file, is_server) in [
        ("ca", "ca/ca", false),
        ("host", "10.0.0.1/host", true),
        ("client", "billing/client", false),
    ] {
        let create = documented(&format!("certificates.sh {kind}"));
        let output = shell(dir, create);
        assert_eq!(output.status, 0, "{output:?}");

        let text = shell(dir, &format!("openssl x509 -text -in tls/{file}.pem")).stdout(0);
        assert!(text.contains("Version: 3 "), "{text}");
        assert_eq!(text.contains("CA:TRUE"), kind == "ca", "{text}");
        assert_eq!(
            text.contains("Client Authentication"),
            kind != "ca",
            "{text}"
        );
        assert_eq!(text.contains("Server Authentication"), is_server, "{text}");

        // A second run keeps the key.
        let read_key = || fs::read(dir.join(format!("tls/{file}.key"))).unwrap();
        let key = read_key();
        assert_ne!(shell(dir, create).status, 0);
        assert_eq!(read_key(), key);
    }

    assert_private(dir, "tls");
}
