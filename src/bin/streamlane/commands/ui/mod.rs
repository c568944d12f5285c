//! `streamlane ui`: serves a read-only web dashboard.
//!
//! `access` and `route` validate a request. `monitor` and `lists` read from Redis at rates that do
//! not depend on the number of viewers. `pages` renders the data with `widgets` and `chart`,
//! and `metrics` renders it for Prometheus.

mod access;
mod chart;
mod lists;
mod metrics;
mod monitor;
mod pages;
mod route;
mod widgets;

use std::{
    net::{SocketAddr, TcpListener},
    sync::Arc,
    thread,
    time::Duration,
};

use crossbeam_channel::{Sender, bounded};
use oxhttp::{
    Server,
    model::{Body, Request, Response, StatusCode, header},
};
use parking_lot::RwLock;
use serde_json::json;
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};
use streamlane::{Streams, admin::Admin};

use self::{
    access::{Access, Rejection},
    lists::Lists,
    monitor::Snapshot,
};
use crate::{
    args::{GlobalArgs, time::parse_duration},
    exit::{CliError, Exit, Result},
    interrupt,
    output::Output,
};

pub(super) const DEFAULT_ADDRESS: &str = "127.0.0.1:7380";
const MAX_CONNECTIONS: usize = 256;
/// Longer than browsers keep an unused connection, on which they would read the timeout response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Shorter than the default timeout of Prometheus.
const MAX_SCRAPE_WAIT: Duration = Duration::from_secs(8);
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// Serve a read-only web dashboard
///
///   streamlane ui
///   STREAMLANE_UI_TOKEN=... streamlane ui --listen 0.0.0.0:7380
///
/// Shows problems, throughput, lag, partitions and messages. Runs until it is
/// interrupted, even if Redis is down, and reads from Redis only while a page is
/// open or /metrics is scraped. To see it with sample data, run
/// `streamlane demo --ui`.
///
/// /metrics exports the lag and state of every consumer for Prometheus, even if
/// none of its instances is running.
///
/// A non-loopback address or --allow-host requires a secret of at least 16
/// characters in STREAMLANE_UI_TOKEN. Enter it as the password in the browser,
/// with any user name. The connection is not encrypted, so use a TLS proxy or an
/// SSH tunnel on an untrusted network.
///
/// JSON output: one line with "url".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Ui {
    /// Address and port of the dashboard; port 0 selects a free port
    #[arg(long, value_name = "ADDRESS", default_value = DEFAULT_ADDRESS)]
    listen: SocketAddr,

    /// Accept this host name besides localhost and IP addresses; repeatable
    #[arg(long, value_name = "NAME")]
    allow_host: Vec<String>,

    /// How long to keep reading the status after the last request; for tests
    #[arg(long, hide = true, default_value = "30s", value_parser = parse_duration)]
    idle_after: Duration,
}

/// The content type and body of a response.
type Content = (&'static str, String);

struct Dashboard {
    access: Access,
    snapshot: Arc<RwLock<Snapshot>>,
    lists: Lists,
    /// Notifies the monitor of each request for a page or the metrics.
    requests: Sender<()>,
}

impl Ui {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let settings = global.settings()?;
        let timeout = global.timeout;
        let connect =
            move || Streams::open(settings.clone()).map(|s| s.admin().with_timeout(timeout));

        // The monitor retries after an outage, but a permanent error ends the command.
        if let Err(e) = connect()
            && !e.is_retryable()
        {
            return Err(e.into());
        }
        serve(connect, self.listen, &self.allow_host, self.idle_after, out)
    }
}

/// Serves the dashboard until `SIGINT` or `SIGTERM`.
pub(super) fn serve(
    connect: impl Fn() -> streamlane::Result<Admin> + Send + 'static,
    listen: SocketAddr,
    hosts: &[String],
    idle_after: Duration,
    out: &mut Output,
) -> Result {
    let snapshot = Arc::<RwLock<Snapshot>>::default();
    let (requests, received) = bounded(1);
    let dashboard = Dashboard {
        access: Access::new(listen, hosts)?,
        snapshot: Arc::clone(&snapshot),
        lists: Lists::default(),
        requests,
    };

    // After Ctrl-C, the caller cleans up before the process dies of the signal.
    interrupt::install_handler()?;
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    interrupt::defer();

    let failed = |e| CliError::failed(format!("cannot listen on {listen}: {e}"));

    // The server does not report which port it was assigned.
    let address = TcpListener::bind(listen)
        .and_then(|probe| probe.local_addr())
        .map_err(failed)?;
    Server::new(move |request| dashboard.respond(request))
        .bind(address)
        .with_global_timeout(IDLE_TIMEOUT)
        .with_max_concurrent_connections(MAX_CONNECTIONS)
        .spawn()
        .map_err(failed)?;

    let monitor = thread::Builder::new().name("monitor".into());
    monitor.spawn(move || monitor::run(&connect, &snapshot, &received, idle_after))?;
    let url = format!("http://{address}/");
    out.show(
        &json!({ "url": url }),
        format_args!("dashboard at {url} (Ctrl-C to stop)"),
    )?;
    out.flush()?;
    signals.forever().next();
    Ok(Exit::Success)
}

impl Dashboard {
    fn respond(&self, request: &Request<Body>) -> Response<Body> {
        let result = self
            .access
            .check(request)
            .and_then(|()| self.route(request));
        let (status, (content_type, body)) =
            result.unwrap_or_else(|(status, reason)| (status, ("text/plain", reason.into())));
        let mut response = Response::builder()
            .status(status)
            .header(
                header::CONTENT_TYPE,
                format!("{content_type}; charset=utf-8"),
            )
            .header(header::ALLOW, "GET");
        for (name, value) in HEADERS {
            response = response.header(name, value);
        }

        if status == StatusCode::UNAUTHORIZED {
            response = response.header(header::WWW_AUTHENTICATE, "Basic realm=\"streamlane\"");
        }
        response.body(body.into()).expect("the headers are valid")
    }

    fn route(
        &self,
        request: &Request<Body>,
    ) -> std::result::Result<(StatusCode, Content), Rejection> {
        // Only the end of the path can matter, because a proxy can add any prefix.
        let (content_type, body) = match request.uri().query().unwrap_or_default() {
            "style.css" => ("text/css", include_str!("style.css")),
            "live.js" => ("text/javascript", include_str!("live.js")),
            "icon.svg" => ("image/svg+xml", include_str!("icon.svg")),
            "" if request.uri().path().ends_with("/metrics") => return self.metrics(),
            query => return self.page(query),
        };
        Ok((StatusCode::OK, (content_type, body.into())))
    }

    /// Fails rather than serve outdated values, so that Prometheus marks the series as stale.
    fn metrics(&self) -> std::result::Result<(StatusCode, Content), Rejection> {
        self.request_status(MAX_SCRAPE_WAIT);

        let snapshot = self.snapshot.read();
        let current = snapshot.latest.as_ref().filter(|_| snapshot.is_connected());
        let (overview, _) = current.ok_or((
            StatusCode::SERVICE_UNAVAILABLE,
            "Cannot read from Redis. The dashboard shows the cause.",
        ))?;
        Ok((
            StatusCode::OK,
            (metrics::CONTENT_TYPE, metrics::render(overview)),
        ))
    }

    /// Keeps the monitor reading. If it was idle, blocks for at most `timeout`.
    fn request_status(&self, timeout: Duration) {
        // A full channel has the same effect.
        let _ = self.requests.try_send(());
        monitor::wait_for_first_read(&self.snapshot, timeout);
    }

    fn page(&self, query: &str) -> std::result::Result<(StatusCode, Content), Rejection> {
        let route::PageAddress { scope, list, find } =
            route::parse(query).ok_or((StatusCode::BAD_REQUEST, "Invalid parameters."))?;

        self.request_status(monitor::INTERVAL);

        let admin = self.snapshot.read().admin_for(&scope);
        let busy = (
            StatusCode::SERVICE_UNAVAILABLE,
            "Too many requests. Try again.",
        );
        let rows = match list.zip(admin) {
            Some((list, admin)) => Some(self.lists.get(&admin, &scope, list, &find).ok_or(busy)?),
            None => None,
        };
        let (status, page) = pages::render(&self.snapshot.read(), &scope, list, rows.as_deref());
        Ok((status, ("text/html", page.into_string())))
    }
}
