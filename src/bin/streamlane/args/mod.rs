//! Global options and connection setup. `time` parses durations, timestamps and positions.

pub(crate) mod time;

use std::{path::PathBuf, time::Duration};

use streamlane::{Settings, Streams, admin::Admin};

use crate::{
    args::time::parse_duration,
    exit::{CliError, Result},
};

/// Caps the connect timeout regardless of `--timeout`.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// Redis URL; overrides STREAMS__CONNECTIONSTRING and --settings
    ///
    /// For example redis://:password@host:6379/0, unix:///path or host:port,password=... Use
    /// rediss:// for TLS.
    #[arg(long, global = true, value_name = "URL")]
    url: Option<String>,

    /// JSON settings file, in the format that services use
    #[arg(long, global = true, value_name = "FILE")]
    settings: Option<PathBuf>,

    /// CA certificates for TLS (default: the system's)
    #[arg(long, global = true, value_name = "FILE")]
    cacert: Option<PathBuf>,

    /// Client certificate for TLS
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,

    /// Private key of the client certificate
    #[arg(long, global = true, value_name = "FILE")]
    cert_key: Option<PathBuf>,

    /// Name to verify in the server's certificate
    #[arg(long, global = true, value_name = "NAME")]
    sni: Option<String>,

    /// Key prefix (default: "re:")
    #[arg(long, global = true, value_name = "PREFIX")]
    prefix: Option<String>,

    /// Print JSON; lists have one object per line
    #[arg(long, global = true)]
    pub(crate) json: bool,

    /// Skip confirmation prompts
    #[arg(long, short, global = true)]
    pub(crate) yes: bool,

    /// Timeout for server requests, such as 500ms, 10s or 2m
    #[arg(long, global = true, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(crate) timeout: Duration,

    /// Also print library warnings
    #[arg(long, short, global = true)]
    pub(crate) verbose: bool,
}

/// Applies command-line options to a builder.
pub(crate) trait BuilderExt: Sized {
    /// Calls `set` if the option was given.
    fn option<T>(self, value: Option<T>, set: impl FnMut(Self, T) -> Self) -> Self {
        value.into_iter().fold(self, set)
    }

    /// Calls `set` if the flag was given.
    fn flag(self, is_set: bool, set: impl FnOnce(Self) -> Self) -> Self {
        if is_set { set(self) } else { self }
    }
}

impl<B> BuilderExt for B {}

impl GlobalArgs {
    /// Loads the settings. Flags override the environment, which overrides the file.
    pub(crate) fn settings(&self) -> Result<Settings> {
        let usage_error = |e: streamlane::Error| CliError::usage(e.to_string());
        let file = self.settings.as_ref().map(Settings::from_json_file);
        let file = file.transpose().map_err(usage_error)?;
        let settings = file
            .unwrap_or_default()
            .overlay_env()
            .map_err(usage_error)?
            .option(self.url.as_ref(), Settings::connection_string)
            .option(self.cacert.as_ref(), Settings::tls_ca)
            .option(self.cert.as_ref(), Settings::tls_certificate)
            .option(self.cert_key.as_ref(), Settings::tls_key)
            .option(self.sni.as_ref(), Settings::tls_server_name)
            .option(self.prefix.as_ref(), Settings::key_prefix);
        if settings.connection_string.is_none() {
            return Err(CliError::usage(
                "no server specified; pass --url redis://host:6379 or --settings FILE, or \
                 set STREAMS__CONNECTIONSTRING",
            ));
        }
        settings.check().map_err(usage_error)?;
        // Fail immediately if the server is not ready, instead of waiting as a service would.
        Ok(settings
            .connect_timeout(self.timeout.min(MAX_CONNECT_TIMEOUT))
            .publish_timeout(self.timeout)
            .start_timeout(Duration::from_millis(1)))
    }

    pub(crate) fn open(&self) -> Result<Streams> {
        Ok(Streams::open(self.settings()?)?)
    }

    pub(crate) fn admin(&self) -> Result<Admin> {
        Ok(self.open()?.admin().timeout(self.timeout))
    }
}

/// Parses `NAME=VALUE`.
pub(crate) fn parse_header(text: &str) -> std::result::Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.into(), value.into()))
}
