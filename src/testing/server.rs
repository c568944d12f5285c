//! A temporary Redis or Valkey server process for tests.

use std::{
    env,
    fmt::{self, Write as _},
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use socket2::SockAddr;
use tempfile::TempDir;

use super::{
    listener::Port,
    resp::{Client, Reply},
    sleep,
};
use crate::{
    base::{clock, lock::Mutex, os::MAX_SOCKET_PATH},
    config::Secret,
};

/// The timeout for starting or stopping, which can take seconds on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The TLS directives and their files in the server's directory.
const TLS_FILES: [(&str, &str); 3] = [
    ("tls-ca-cert-file", "ca.pem"),
    ("tls-cert-file", "certificate.pem"),
    ("tls-key-file", "key.pem"),
];

/// The `appendfsync` policy of the append-only file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Aof {
    /// Before each reply.
    Always,
    /// Once a second.
    EverySecond,
}

/// Configures a [`PrivateServer`].
#[derive(Clone, Default, Debug)]
#[must_use = "call start()"]
pub struct ServerBuilder {
    binary: Option<PathBuf>,
    lines: Vec<String>,
    args: Vec<String>,
    aof: Option<Aof>,
    tcp: bool,
    /// The contents of [`TLS_FILES`].
    tls: Option<[Secret; 3]>,
    password: Option<String>,
}

impl ServerBuilder {
    /// Sets the server executable. Default: `$STREAMLANE_TEST_SERVER`, or else `redis-server`.
    pub fn binary(mut self, path: impl Into<PathBuf>) -> Self {
        self.binary = Some(path.into());
        self
    }

    /// Adds a line to the configuration file, such as `maxmemory 20mb`. Later lines win.
    pub fn config(mut self, line: impl Into<String>) -> Self {
        self.lines.push(line.into());
        self
    }

    /// Adds an argument to the command line, such as `--sentinel`.
    pub fn arg(mut self, arg: impl Into<String>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// Enables the append-only file, so that data survives [`PrivateServer::kill`]. Default: no
    /// persistence.
    pub fn aof(mut self, sync: Aof) -> Self {
        self.aof = Some(sync);
        self
    }

    /// Listens on a loopback port, too. Default: on a Unix socket only.
    pub fn tcp(mut self) -> Self {
        self.tcp = true;
        self
    }

    /// Like [`tcp`](Self::tcp), but the port, replication and the cluster bus use TLS. The arguments
    /// are PEM text. The Unix socket stays plaintext.
    ///
    /// To require client certificates, add the line `tls-auth-clients yes`.
    pub fn tls(
        mut self,
        ca: impl Into<String>,
        certificate: impl Into<String>,
        key: impl Into<String>,
    ) -> Self {
        self.tls = Some([ca.into(), certificate.into(), key.into()].map(Secret::from));
        self.tcp()
    }

    /// Requires clients to authenticate with this password.
    pub fn password(mut self, password: impl Into<String>) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Starts the server and waits up to 30 s for it to become ready.
    ///
    /// # Errors
    ///
    /// Fails if the executable is missing or the server does not become ready. In the latter case,
    /// the error includes its log.
    pub fn start(self) -> io::Result<PrivateServer> {
        // The server runs in its own directory. A name without a directory is searched in `PATH`.
        let mut binary = self.binary.clone().unwrap_or_else(default_binary);
        if binary.components().count() > 1 {
            binary = std::path::absolute(binary)?;
        }

        let mut server = PrivateServer {
            dir: TempDir::with_prefix(crate::server::PRIVATE_DIR_PREFIX)?,
            binary,
            args: self.args.clone(),
            password: self.password.clone(),
            port: None,
            has_tls: self.tls.is_some(),
            running: Mutex::new(None),
        };
        if server.socket_path().as_os_str().len() > MAX_SOCKET_PATH {
            return Err(io::Error::other(format!(
                "{} is too long for a socket: set TMPDIR to something shorter",
                server.socket_path().display()
            )));
        }

        for ((_, file), pem) in TLS_FILES.iter().zip(self.tls.iter().flatten()) {
            fs::write(server.dir().join(file), pem.reveal())?;
        }

        for left in (0..10).rev() {
            if self.tcp {
                server.port = Some(Port::free()?);
            }
            fs::write(server.dir().join("server.conf"), self.config_file(&server))?;
            match server.launch(&[], is_ready) {
                // Another process took the port first.
                Err(e) if left > 0 && e.kind() == ErrorKind::AddrInUse => {}
                done => return done.map(|()| server),
            }
        }

        unreachable!("the last attempt returns")
    }

    fn config_file(&self, server: &PrivateServer) -> String {
        let mut text = String::from("bind 127.0.0.1\ndaemonize no\nenable-debug-command yes\n");
        let mut line = |name: &str, value: &str| {
            let value = value.replace('\\', "\\\\").replace('"', "\\\"");
            let _ = writeln!(text, "{name} \"{value}\"");
        };

        let port = server.port.as_ref().map_or(0, Port::number);
        if server.has_tls {
            line("port", "0");
            line("tls-port", &port.to_string());
            line("tls-auth-clients", "no");
            line("tls-replication", "yes");
            line("tls-cluster", "yes");
            for (name, file) in TLS_FILES {
                line(name, file);
            }
        } else {
            line("port", &port.to_string());
        }

        line("unixsocket", &server.socket_path().to_string_lossy());
        line("save", "");
        line("appendonly", if self.aof.is_some() { "yes" } else { "no" });
        match self.aof {
            Some(Aof::Always) => line("appendfsync", "always"),
            Some(Aof::EverySecond) => line("appendfsync", "everysec"),
            None => {}
        }

        if let Some(password) = &self.password {
            line("requirepass", password);
        }

        // The cluster bus is on loopback, like every other port.
        let is_cluster_node = self
            .lines
            .iter()
            .chain(&self.args)
            .any(|text| text.contains("cluster-enabled"));
        if is_cluster_node && protects_cluster_bus(&version_of(&server.binary)) {
            line("cluster-bus-port-protected-mode", "no");
        }

        for line in &self.lines {
            text.push_str(line);
            text.push('\n');
        }
        text
    }
}

/// Returns the output of `--version`, or nothing if the program cannot run.
fn version_of(binary: &Path) -> String {
    let output = Command::new(binary).arg("--version").output();
    output.map_or_default(|output| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns whether a release by default starts no cluster node without TLS. Older ones can reject the setting for that.
fn protects_cluster_bus(version: &str) -> bool {
    let version = version.strip_prefix("Redis server v=").unwrap_or_default();
    let mut numbers = version
        .split('.')
        .map_while(|number| number.parse::<u32>().ok());

    // The release candidates of 8.12 are numbered 8.11.
    numbers.next().zip(numbers.next()) >= Some((8, 11))
}

/// A temporary server process owned by a test.
///
/// It listens on a Unix socket in a temporary directory, and optionally on a loopback port. Both
/// addresses survive a [`restart`](Self::restart). The process and directory are removed on drop,
/// or by a guard process if the test is killed.
///
/// Its data is temporary, so writers accept it without the AOF, also in a release build.
///
/// All methods may be called from any thread.
///
/// # Examples
///
/// ```no_run
/// use streamlane::testing::PrivateServer;
///
/// let server = PrivateServer::start()?;
/// println!("listening on {}", server.url());
/// server.kill();
/// server.restart()?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct PrivateServer {
    dir: TempDir,
    binary: PathBuf,
    args: Vec<String>,
    password: Option<String>,
    port: Option<Port>,
    has_tls: bool,
    running: Mutex<Option<ServerProcess>>,
}

impl PrivateServer {
    /// Starts a server on a Unix socket, without persistence.
    ///
    /// # Errors
    ///
    /// See [`ServerBuilder::start`].
    pub fn start() -> io::Result<Self> {
        Self::builder().start()
    }

    /// Returns a builder for a server with custom settings.
    pub fn builder() -> ServerBuilder {
        ServerBuilder::default()
    }

    /// Returns the `redis+unix:` URL, including the password.
    pub fn url(&self) -> String {
        let path = self.socket_path();
        let pass = self.escaped_password();
        let query = pass.map_or_else(String::new, |p| format!("?pass={p}"));
        format!("redis+unix://{}{query}", path.display())
    }

    /// Returns the `redis:` or `rediss:` URL, including the password.
    ///
    /// # Panics
    ///
    /// Panics if the server was started without [`ServerBuilder::tcp`].
    pub fn tcp_url(&self) -> String {
        let pass = self.escaped_password();
        let auth = pass.map_or_else(String::new, |p| format!(":{p}@"));
        format!("{}://{auth}127.0.0.1:{}", self.scheme(), self.port())
    }

    pub(super) fn scheme(&self) -> &'static str {
        if self.has_tls { "rediss" } else { "redis" }
    }

    /// Returns the TLS port if there is one, and otherwise the Unix socket.
    pub(super) fn relay_target(&self) -> io::Result<SockAddr> {
        match &self.port {
            Some(port) if self.has_tls => Ok(port.addr().into()),
            _ => SockAddr::unix(self.socket_path()),
        }
    }

    /// Returns the loopback port.
    ///
    /// # Panics
    ///
    /// Panics if the server was started without [`ServerBuilder::tcp`].
    pub fn port(&self) -> u16 {
        let port = self.port.as_ref();
        port.expect("the server was started without tcp()").number()
    }

    /// Returns the path of the Unix socket.
    pub fn socket_path(&self) -> PathBuf {
        self.dir().join("s")
    }

    /// Returns the directory that holds the configuration, log and data.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the server log, including earlier runs.
    pub fn log(&self) -> String {
        let bytes = fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy_owned(bytes)
    }

    /// Runs `SAVE` and validates the dump with `redis-check-rdb`.
    ///
    /// # Errors
    ///
    /// Fails if the server is down, `SAVE` fails or the dump is invalid.
    #[doc(hidden)]
    pub fn check_dump(&self) -> io::Result<()> {
        self.command(&["SAVE"])?;
        let name = self.command(&["CONFIG", "GET", "dbfilename"])?;
        let name = name.items().get(1).map_or_default(Reply::text);
        let checked = Command::new(&self.binary)
            .arg0("redis-check-rdb")
            .arg(self.dir().join(name))
            .output()?;
        if checked.status.success() {
            return Ok(());
        }
        Err(io::Error::other(String::from_utf8_lossy(&checked.stdout)))
    }

    /// Returns the process ID, or `None` while the server is down.
    pub fn pid(&self) -> Option<u32> {
        self.running
            .lock()
            .as_ref()
            .map(|process| process.child.id())
    }

    /// Simulates a crash with SIGKILL, between two writes to the AOF. Does nothing if the server is down.
    pub fn kill(&self) {
        // Unlike SIGKILL, SIGSTOP lets a running write finish. After a partial one, the server would apply half of a
        // script at its second restart.
        let mut running = self.running.lock();
        let Some(process) = running.take() else {
            return;
        };
        // Dropping the process then sends SIGKILL.
        if process.signal(Signal::STOP).is_ok() {
            let until = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            let _ = waitid(WaitId::Pid(Pid::from_child(&process.child)), until);
        }
    }

    /// Sends SIGTERM, then SIGKILL if the server has not exited after 30 s. Does nothing if it is
    /// down.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent.
    pub fn stop(&self) -> io::Result<()> {
        let mut running = self.running.lock();
        if let Some(process) = &mut *running {
            process.signal(Signal::TERM)?;
            process.signal(Signal::CONT)?;
            let start = clock::now();
            while process.child.try_wait()?.is_none() && start.elapsed() < TIMEOUT {
                sleep(Duration::from_millis(2));
            }
        }

        *running = None;
        Ok(())
    }

    /// Suspends the server with SIGSTOP. Clients can still connect, but get no replies.
    ///
    /// # Errors
    ///
    /// Fails if the server is down.
    pub fn pause(&self) -> io::Result<()> {
        self.signal(Signal::STOP)
    }

    /// Resumes the server after [`pause`](Self::pause).
    ///
    /// # Errors
    ///
    /// Fails if the server is down.
    pub fn resume(&self) -> io::Result<()> {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        match &*self.running.lock() {
            Some(process) => process.signal(signal),
            None => Err(io::Error::other("the server is down")),
        }
    }

    /// Kills the server if it is running and starts it with the same directory and addresses.
    /// Blocks until it has loaded its data.
    ///
    /// # Errors
    ///
    /// See [`ServerBuilder::start`].
    pub fn restart(&self) -> io::Result<()> {
        self.relaunch(&[], is_ready)
    }

    /// Like [`restart`](Self::restart), with extra arguments for this run. Returns as soon as the
    /// server accepts connections, so tests can observe `LOADING`.
    ///
    /// # Errors
    ///
    /// See [`ServerBuilder::start`].
    pub fn restart_with(&self, args: &[&str]) -> io::Result<()> {
        self.relaunch(args, |_| Ok(true))
    }

    /// Sends a command on a new connection.
    ///
    /// # Errors
    ///
    /// See [`Client::command`]. A paused server causes a timeout after 10 s.
    #[doc(hidden)]
    pub fn command<A: AsRef<[u8]>>(&self, args: &[A]) -> io::Result<Reply> {
        self.client()?.command(args)
    }

    /// Opens a new authenticated connection.
    ///
    /// # Errors
    ///
    /// Fails if the server is down or authentication times out after 10 s.
    #[doc(hidden)]
    pub fn client(&self) -> io::Result<Client> {
        let mut client = Client::connect_unix(self.socket_path())?;
        if let Some(password) = &self.password {
            client.command(&["AUTH", password])?;
        }
        Ok(client)
    }

    fn escaped_password(&self) -> Option<impl fmt::Display> {
        let password = self.password.as_ref()?;
        Some(utf8_percent_encode(password, NON_ALPHANUMERIC))
    }

    fn log_path(&self) -> PathBuf {
        self.dir().join("server.log")
    }

    /// Retries, because another process may briefly hold the port after the kill.
    fn relaunch(&self, args: &[&str], up: fn(&mut Client) -> io::Result<bool>) -> io::Result<()> {
        self.kill();
        let start = clock::now();
        loop {
            match self.launch(args, up) {
                Err(e) if e.kind() == ErrorKind::AddrInUse && start.elapsed() < TIMEOUT => {
                    sleep(Duration::from_millis(50));
                }
                done => return done,
            }
        }
    }

    fn launch(&self, args: &[&str], up: fn(&mut Client) -> io::Result<bool>) -> io::Result<()> {
        let mut running = self.running.lock();
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())?;
        let logged_before = log.metadata()?.len() as usize;

        let child = Command::new(&self.binary)
            .arg("server.conf")
            .args(&self.args)
            .args(args)
            .current_dir(self.dir())
            .stdin(Stdio::null())
            .stderr(log.try_clone()?)
            .stdout(log)
            .process_group(0)
            .spawn()
            .map_err(|e| self.spawn_error(&e))?;
        let mut process = ServerProcess::guarded(child, self.dir())?;
        let start = clock::now();
        loop {
            if self.client().and_then(|mut c| up(&mut c)).unwrap_or(false) {
                *running = Some(process);
                return Ok(());
            }

            let ended = process.child.try_wait()?;
            if ended.is_some() || start.elapsed() > TIMEOUT {
                let log = self.log();
                let log = log.get(logged_before..).unwrap_or(&log);
                let description =
                    ended.map_or_else(|| "startup timed out".into(), |s| s.to_string());
                let message = format!("{}: {description}; its log: {log}", self.binary.display());
                let taken = log.contains("ddress already in use");
                let kind = if taken {
                    ErrorKind::AddrInUse
                } else {
                    ErrorKind::Other
                };
                return Err(io::Error::new(kind, message));
            }
            sleep(Duration::from_millis(2));
        }
    }

    fn spawn_error(&self, e: &io::Error) -> io::Error {
        let binary = self.binary.display();
        if e.kind() != ErrorKind::NotFound {
            return io::Error::other(format!("{binary}: {e}"));
        }

        let missing = io::Error::other(format!(
            "{binary} not found; install it (apt-get install redis-server) or set \
             STREAMLANE_TEST_SERVER to a server executable"
        ));
        #[cfg(test)]
        if self.binary == default_binary() {
            tests::end_test_run(&missing);
        }
        missing
    }
}

fn default_binary() -> PathBuf {
    env::var_os("STREAMLANE_TEST_SERVER").map_or_else(|| "redis-server".into(), PathBuf::from)
}

impl Drop for PrivateServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns `false` only for `LOADING`. Any other reply means that the server is up.
fn is_ready(client: &mut Client) -> io::Result<bool> {
    client.send(&["PING"])?;
    Ok(!matches!(client.receive()?, Reply::Error(e) if e.starts_with("LOADING")))
}

/// The server and its guard. Dropping it kills both.
#[derive(Debug)]
struct ServerProcess {
    child: Child,
    guard: Option<Child>,
}

impl ServerProcess {
    /// Spawns a shell that cleans up when its stdin pipe closes, which happens however this process
    /// dies.
    ///
    /// Separate process groups keep Ctrl-C from killing the guard. A parent-death signal would not
    /// work, because it fires when the spawning *thread* exits.
    fn guarded(child: Child, dir: &Path) -> io::Result<Self> {
        let mut running = Self { child, guard: None };
        let guard = Command::new("/bin/sh")
            .args(["-c", r#"read -r _; kill -9 "$1"; rm -rf -- "$2""#, "guard"])
            .arg(running.child.id().to_string())
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        running.guard = Some(guard);
        Ok(running)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // Kill the guard first: the server's PID can be reused once it is reaped.
        for process in self.guard.iter_mut().chain([&mut self.child]) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

#[cfg(test)]
mod tests;
