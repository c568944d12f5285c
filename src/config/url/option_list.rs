//! Parses the form `host:6379,name=value`, which StackExchange.Redis uses.

use std::time::Duration;

use super::{
    ConnectOptions,
    address::{parse_hosts, parse_socket_path},
    parts::{invalid, parse_bool, parse_database},
};
use crate::{base::log, config::secret::SecretBytes, error::Result};

/// Options used by other clients, ignored so that connection strings can be shared.
const IGNORED_OPTIONS: [&str; 18] = [
    "allowadmin",
    "asynctimeout",
    "channelprefix",
    "checkcertificaterevocation",
    "configchannel",
    "configcheckseconds",
    "connectretry",
    "highintegrity",
    "keepalive",
    "name",
    "protocol",
    "proxy",
    "resolvedns",
    "setlib",
    "synctimeout",
    "tiebreaker",
    "version",
    "tunnel",
];

pub(super) fn parse_options(options: &mut ConnectOptions, text: &str) -> Result<()> {
    let mut addresses = Vec::new();
    let mut pairs = Vec::new();
    for part in text.split(',').map(str::trim).filter(|p| !p.is_empty()) {
        match part.split_once('=') {
            None if pairs.is_empty() => addresses.push(part),
            None => {
                return Err(invalid(
                    "list of servers",
                    "continues after an option (if the password contains a comma, use \
                     the `password` setting or a URL)",
                ));
            }
            Some((name, value)) => pairs.push((name.trim(), value.trim())),
        }
    }

    let has_ssl_option = pairs
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case("ssl"));
    for (name, value) in pairs {
        apply_option(options, name, value, has_ssl_option)?;
    }

    options.addresses = match *addresses {
        [] => return Err(invalid("host", "is missing")),
        [path] if path.starts_with('/') => vec![parse_socket_path(path.as_bytes())?],
        _ => parse_hosts(options, &addresses)?,
    };
    Ok(())
}

fn apply_option(
    options: &mut ConnectOptions,
    name: &str,
    value: &str,
    has_ssl_option: bool,
) -> Result<()> {
    match name.to_ascii_lowercase().as_str() {
        "password" if value.is_empty() => options.password = None,
        "password" => options.password = Some(SecretBytes::new(value.as_bytes())),
        "servicename" => options.sentinel.service = non_empty(value),
        "sentineluser" => options.sentinel.username = non_empty(value),
        "sentinelpassword" => {
            options.sentinel.password =
                (!value.is_empty()).then(|| SecretBytes::new(value.as_bytes()));
        }
        "user" => options.username = non_empty(value),
        "defaultdatabase" => options.db = parse_database("option defaultDatabase", value)?,
        "ssl" => {
            if parse_bool("option ssl", value)? {
                options.tls.get_or_insert_default();
            }
        }
        "sslhost" => options.ssl_host = non_empty(value),
        "abortconnect" => options.wait_for_server = !parse_bool("option abortConnect", value)?,
        "allowdataloss" => options.allows_data_loss = parse_bool("option allowDataLoss", value)?,
        "connecttimeout" => {
            options.connect_timeout = Some(parse_millis("option connectTimeout", value)?);
        }
        known if IGNORED_OPTIONS.contains(&known) => {}
        // Ignoring it would send the password in plaintext.
        unknown if !has_ssl_option && requests_tls(unknown, value) => {
            return Err(invalid(
                "connection string",
                "has an unknown TLS option, and the connection would be plaintext; use ssl=true",
            ));
        }
        // Do not log the name: it could be the tail of a password that contains a comma.
        _ => log::warn!(
            "ignoring an unknown connection string option \
             (event=questionable_setting); the supported options are password, \
             user, serviceName, sentinelUser, sentinelPassword, \
             defaultDatabase, connectTimeout, abortConnect, allowDataLoss, ssl and sslHost"
        ),
    }

    Ok(())
}

/// Returns `true` for an option such as `tls=true` or `sslprotocols=Tls12`. `name` is in lowercase.
fn requests_tls(name: &str, value: &str) -> bool {
    let is_off = matches!(parse_bool("option", value), Ok(false));
    (name.contains("tls") || name.contains("ssl")) && !is_off
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.into())
}

fn parse_millis(part: &str, text: &str) -> Result<Duration> {
    match text.parse::<u32>() {
        Ok(ms) if ms > 0 => Ok(Duration::from_millis(ms.into())),
        _ => Err(invalid(part, "must be a number of milliseconds above 0")),
    }
}
