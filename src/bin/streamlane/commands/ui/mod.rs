//! `streamlane ui`: serves a read-only web dashboard.
//!
//! - `access` and `route` validate a request.
//! - `monitor` and `reader` read from Redis at rates that do not depend on the number of viewers. `reader` calls `lists`
//!   and `latest`, which return `rows`, and `items`.
//! - `pages` renders the data with `layout`, `list_page`, `item_page`, `body`, `keys`, `widgets` and `chart`.
//!   `metrics` renders it for Prometheus.

mod access;
mod body;
mod chart;
mod item_page;
mod items;
mod keys;
mod latest;
mod layout;
mod list_page;
mod lists;
mod metrics;
mod monitor;
mod pages;
mod reader;
mod route;
mod rows;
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
    model::{Body, HeaderValue, Request, Response, StatusCode, header},
};
use parking_lot::{Mutex, RwLock};
use serde_json::json;
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};
use streamlane::{Streams, admin::Admin};

use self::{
    access::{Access, Rejection},
    monitor::Snapshot,
    reader::{Loaded, Reader},
    route::View,
};
use crate::{
    args::{GlobalArgs, time::parse_duration},
    clock,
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
/// After this time, pages report an attempt to connect as an outage. Its own timeout can be much longer.
const MAX_CONNECT_WAIT: Duration = Duration::from_secs(3);
const HEADERS: [(&str, &str); 6] = [
    ("allow", "GET"),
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
/// Shows problems, throughput, lag, partitions and messages. Each message has a
/// page with its headers and body. Runs until it is interrupted, even if Redis is
/// down, and reads from Redis only while a page is open or /metrics is scraped.
/// To see it with sample data, run `streamlane demo --ui`.
///
/// /metrics exports the lag and state of every consumer for Prometheus, even if
/// none of its instances is running.
///
/// A non-loopback address or --allow-host requires a secret of at least 16
/// characters in STREAMLANE_UI_TOKEN. Enter it as the password in the browser,
/// with any user name. The connection is not encrypted, so use a TLS proxy or an
/// SSH tunnel on an untrusted network. A request body above 64 KiB is refused.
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

struct Dashboard {
    access: Access,
    snapshot: Arc<RwLock<Snapshot>>,
    reader: Reader,
    /// The start of the monitor's current attempt to connect.
    connecting_since_ns: Arc<Mutex<Option<u64>>>,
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
    let connecting_since_ns = Arc::new(Mutex::new(None));
    let dashboard = Dashboard {
        access: Access::new(listen, hosts)?,
        snapshot: Arc::clone(&snapshot),
        reader: Reader::default(),
        connecting_since_ns: Arc::clone(&connecting_since_ns),
        requests,
    };
    let connect = move || {
        *connecting_since_ns.lock() = Some(clock::now_ns());
        let admin = connect();
        *connecting_since_ns.lock() = None;
        admin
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
    fn respond(&self, request: &mut Request<Body>) -> Response<Body> {
        let access = self.access.check(request);
        let result = access.and_then(|()| self.route(request));
        let mut response = result.unwrap_or_else(|(status, reason)| {
            let title = status.canonical_reason().unwrap_or("Error");
            let page = layout::rejection(title, reason, access.is_ok());
            text_response(status, "text/html", page.into_string())
        });

        // A challenge opens the browser's login dialog, and the script would not learn the status.
        let needs_challenge = response.status() == StatusCode::UNAUTHORIZED
            && !request.headers().contains_key("x-requested-with");
        let challenge =
            needs_challenge.then_some(("www-authenticate", "Basic realm=\"streamlane\""));
        for (name, value) in HEADERS.into_iter().chain(challenge) {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        response
    }

    fn route(&self, request: &Request<Body>) -> std::result::Result<Response<Body>, Rejection> {
        // Only the end of the path can matter, because a proxy can add any prefix.
        let (content_type, body) = match request.uri().query().unwrap_or_default() {
            "style.css" => ("text/css", include_str!("style.css")),
            "live.js" => ("text/javascript", include_str!("live.js")),
            "icon.svg" => ("image/svg+xml", include_str!("icon.svg")),
            "" if request.uri().path().ends_with("/metrics") => return Ok(self.metrics()),
            query => return self.page(query),
        };
        Ok(text_response(StatusCode::OK, content_type, body))
    }

    /// Fails rather than serve outdated values, so that Prometheus marks the series as stale.
    fn metrics(&self) -> Response<Body> {
        self.request_status(MAX_SCRAPE_WAIT);

        let snapshot = self.snapshot.read();
        let Some((overview, _)) = snapshot.latest.as_ref().filter(|_| snapshot.is_connected())
        else {
            let text = "Cannot read from Redis. The dashboard shows the cause.";
            return text_response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", text);
        };
        text_response(
            StatusCode::OK,
            metrics::CONTENT_TYPE,
            metrics::render(overview),
        )
    }

    /// Keeps the monitor reading. If it was idle, blocks for at most `timeout`.
    fn request_status(&self, timeout: Duration) {
        // A full channel has the same effect.
        let _ = self.requests.try_send(());
        monitor::wait_for_first_read(&self.snapshot, timeout);
    }

    /// Returns `false` once there is an error, which is more specific.
    fn is_connect_late(&self) -> bool {
        let since_ns = *self.connecting_since_ns.lock();
        let elapsed = since_ns.map(|at| Duration::from_nanos(clock::now_ns() - at));
        elapsed > Some(MAX_CONNECT_WAIT) && self.snapshot.read().outage().is_none()
    }

    fn page(&self, query: &str) -> std::result::Result<Response<Body>, Rejection> {
        let invalid = (
            StatusCode::BAD_REQUEST,
            "The address has invalid parameters.",
        );
        let mut address = route::parse(query).ok_or(invalid)?;

        // Waiting for the first read again would delay the banner.
        let wait = if self.is_connect_late() {
            Duration::ZERO
        } else {
            monitor::INTERVAL
        };
        self.request_status(wait);

        let admin = self.snapshot.read().admin_for(&address.scope);
        let busy = (
            StatusCode::SERVICE_UNAVAILABLE,
            "Too many requests. Try again.",
        );
        let loaded = match admin.filter(|_| address.view != View::Summary) {
            Some(admin) if address.is_frame_only => self.reader.probe(&admin),
            Some(admin) => {
                let read = self.reader.get(&admin, &address.scope, &address.view);
                let (at_ns, loaded) = read.ok_or(busy)?;
                address.read_at = Some(clock::now() - reader::age(at_ns));
                Some(loaded)
            }
            None => self.is_connect_late().then(|| Arc::new(Loaded::no_reply())),
        };

        if let (Some(index), View::Item(item), Some(Loaded::Details(details))) =
            (address.download, &address.view, loaded.as_deref())
        {
            let (_, bytes) = details.parts.get(index).ok_or(invalid)?;
            return Ok(download(&item_page::file_name(item, bytes), bytes));
        }

        let (status, page) = pages::render(&self.snapshot.read(), &address, loaded.as_deref());
        if address.download.is_some() && status != StatusCode::NOT_FOUND {
            // The page would update itself from the download, and a script would save it as the body.
            let text = "Cannot read from Redis. The page of the message shows the cause.";
            return Err((StatusCode::SERVICE_UNAVAILABLE, text));
        }
        Ok(text_response(status, "text/html", page.into_string()))
    }
}

fn text_response(status: StatusCode, content_type: &str, body: impl Into<Body>) -> Response<Body> {
    Response::builder()
        .status(status)
        .header(
            header::CONTENT_TYPE,
            format!("{content_type}; charset=utf-8"),
        )
        .body(body.into())
        .expect("the header is valid")
}

/// Returns stored bytes in a form that a browser saves and never renders.
fn download(file_name: &str, bytes: &[u8]) -> Response<Body> {
    Response::builder()
        .header(header::CONTENT_TYPE, "application/octet-stream")
        .header(
            header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"{file_name}\""),
        )
        .body(bytes.to_vec().into())
        .expect("the headers are valid")
}
