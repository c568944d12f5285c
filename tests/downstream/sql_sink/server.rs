//! Private PostgreSQL and PgBouncer servers.

use std::{
    fs::{self, File},
    net::TcpListener,
    os::unix::{fs::chown, process::CommandExt},
    path::Path,
    process::{Child, Command},
    sync::{
        LazyLock,
        atomic::{AtomicU16, Ordering::Relaxed},
    },
};

use postgres::{Client, NoTls};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use streamlane::testing::eventually;
use tempfile::TempDir;

use super::{ROLE, TIMEOUT};

/// Both servers refuse to run as root.
const NOBODY: u32 = 65534;
const SUPERUSER: &str = "admin";

pub struct Postgres {
    process: Option<Child>,
    port: u16,
    dir: TempDir,
}

/// Pools connections in transaction mode.
pub struct PgBouncer {
    process: Child,
    port: u16,
}

/// Resumes its processes when dropped.
pub struct Frozen(Vec<Pid>);

impl Postgres {
    pub fn new() -> Self {
        let dir = TempDir::new().unwrap();
        grant_access(dir.path());

        let output = command("initdb", dir.path())
            .args(["--username", SUPERUSER, "--auth=trust", "--no-sync"])
            .args(["--encoding=UTF8", "--no-locale"])
            .output()
            .expect("PostgreSQL should be installed");
        assert!(output.status.success(), "{output:?}");

        let mut server = Self {
            process: None,
            port: unused_port(),
            dir,
        };
        server.start();
        server
    }

    pub fn url(&self, role: &str) -> String {
        url(role, self.port)
    }

    pub fn connect(&self) -> Client {
        Client::connect(&self.url(SUPERUSER), NoTls).unwrap()
    }

    pub fn start(&mut self) {
        let log = self.dir.path().join("log");
        let process = command("postgres", self.dir.path())
            .args(["--listen_addresses=127.0.0.1", "--unix_socket_directories="])
            .args(["--fsync=off", &format!("--port={}", self.port)])
            .stderr(File::create(&log).unwrap())
            .spawn();
        self.process = Some(process.unwrap());

        wait_until_ready(&self.url(SUPERUSER), &log);
    }

    /// Disconnects all clients, and waits for the server to exit.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            kill_process(Pid::from_child(&process), Signal::INT).unwrap();
            process.wait().unwrap();
        }
    }

    /// Suspends the process that accepts connections, and those that serve the recipe.
    pub fn freeze(&self) -> Frozen {
        let sql = "SELECT pid FROM pg_stat_activity WHERE usename = $1";
        let rows = self.connect().query(sql, &[&ROLE]).unwrap();
        let backends = rows.iter().filter_map(|row| Pid::from_raw(row.get(0)));
        let all = backends.chain(self.process.as_ref().map(Pid::from_child));

        // The backend of a closed connection may have exited since the query.
        let stopped = all.filter(|pid| kill_process(*pid, Signal::STOP).is_ok());
        Frozen(stopped.collect())
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for pid in &self.0 {
            let _ = kill_process(*pid, Signal::CONT);
        }
    }
}

impl PgBouncer {
    /// `setting` is one more line of the configuration.
    pub fn start(db: &Postgres, setting: &str) -> Self {
        let dir = db.dir.path();
        let port = unused_port();
        let config = [
            "[databases]",
            &format!("postgres = host=127.0.0.1 port={} user={ROLE}", db.port),
            "[pgbouncer]",
            "listen_addr = 127.0.0.1",
            &format!("listen_port = {port}"),
            "unix_socket_dir =",
            "auth_type = any",
            "pool_mode = transaction",
            setting,
        ];
        let file = dir.join("pgbouncer.ini");
        fs::write(&file, config.join("\n")).unwrap();
        grant_access(&file);

        let log = dir.join("pgbouncer.log");
        let process = command("pgbouncer", dir)
            .arg(file)
            .stderr(File::create(&log).unwrap())
            .spawn()
            .expect("PgBouncer should be installed");
        let pooler = Self { process, port };

        wait_until_ready(&pooler.url(), &log);
        pooler
    }

    pub fn url(&self) -> String {
        url(ROLE, self.port)
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn url(role: &str, port: u16) -> String {
    format!("postgres://{role}@127.0.0.1:{port}/postgres")
}

fn wait_until_ready(url: &str, log: &Path) {
    let is_ready = eventually(TIMEOUT, || Client::connect(url, NoTls).is_ok());
    assert!(is_ready, "{}", fs::read_to_string(log).unwrap());
}

fn grant_access(path: &Path) {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
}

/// Avoids the ephemeral ports, one of which a client could take during a restart.
fn unused_port() -> u16 {
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| fastrand::u16(7_000..15_000).into());

    let mut ports = (0..100).map(|_| NEXT.fetch_add(1, Relaxed));
    let port = ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    port.expect("a port should be free")
}

fn command(program: &str, dir: &Path) -> Command {
    // Debian keeps the servers' programs off the `PATH`.
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let paths = versions.map(|version| version.unwrap().path().join("bin").join(program));
    let paths = paths.chain([Path::new("/usr/sbin").join(program)]);
    let path = paths.filter(|path| path.exists()).max();

    let mut command = Command::new(path.unwrap_or_else(|| program.into()));
    command.current_dir(dir).env("PGDATA", dir.join("data"));
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}
