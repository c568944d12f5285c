//! Three data hosts on loopback, which run the shipped files with other addresses, paths and secrets.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use streamlane::{
    Settings,
    testing::{PrivateServer, Reply},
};
use tempfile::TempDir;

use crate::support::*;

pub(super) const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/examples/production");
const PAGE: &str = include_str!("../../../src/docs/production.md");
const ADDRESSES: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];

/// Exceeds a second election, and the 30 s for which a sentinel stays passive after a stall.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns the only command of the page that contains `text`.
#[track_caller]
pub(super) fn documented(text: &str) -> &'static str {
    let blocks = PAGE.split("```").filter_map(|b| b.strip_prefix("sh\n"));
    let mut lines = blocks.flat_map(str::lines).filter(|l| l.contains(text));
    let line = lines.next().expect(text);
    assert_eq!(lines.next(), None);
    line.trim()
}

/// Runs a script in `dir`, which is also the home directory, and the first in `PATH`.
pub(super) fn shell(dir: &Path, script: &str) -> CliOutput {
    let tool = Path::new(env!("CARGO_BIN_EXE_streamlane"));
    let tools = tool.parent().unwrap().display();
    let path = env::var("PATH").unwrap();
    let output = Command::new("sh")
        .args(["-ec", script])
        .env("PATH", format!("{}:{tools}:{path}", dir.display()))
        .env("HOME", dir)
        .env_remove("STREAMLANE_URL")
        .current_dir(dir)
        .stdin(Stdio::null())
        .output();
    CliOutput::of(&output.unwrap())
}

/// Replaces every occurrence of `old` in a file, if there is any.
pub(super) fn edit(file: &Path, old: &str, new: &str) {
    let text = fs::read_to_string(file).unwrap();
    fs::write(file, text.replace(old, new)).unwrap();
}

/// The server's directory is both `/etc/redis` and `/var/lib/redis`.
pub(super) struct Host {
    pub(super) server: PrivateServer,
    pub(super) sentinel: PrivateServer,
}

impl Host {
    /// Reserves the ports and directories.
    fn new() -> Self {
        let builder = PrivateServer::builder().tcp();
        let host = Self {
            server: builder.clone().start().unwrap(),
            sentinel: builder.arg("--sentinel").start().unwrap(),
        };
        host.kill();
        host
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.server.dir().join(name)
    }

    pub(super) fn kill(&self) {
        self.sentinel.kill();
        self.server.kill();
    }

    pub(super) fn boot(&self) {
        self.server.restart().unwrap();
        self.sentinel.restart().unwrap();
    }
}

pub(super) struct Site {
    pub(super) hosts: [Host; 3],
    /// The operator's copy of the files, which is also `/etc/streamlane`.
    copy: PathBuf,
    home: TempDir,
}

impl Site {
    /// Follows the page up to the creation of the topic.
    pub(super) fn start() -> Self {
        let home = TempDir::new().unwrap();
        let site = Self {
            hosts: [(); 3].map(|()| Host::new()),
            copy: home.path().join("production"),
            home,
        };
        site.prepare_files();

        let ca = site.create_certificates();
        site.install_ca(&ca);
        site.install_certificates();

        for host in &site.hosts {
            host.server.restart().unwrap();
        }
        site.wait_for_replicas(0);
        for host in &site.hosts {
            host.sentinel.restart().unwrap();
        }
        site.wait_for_sentinels();

        site.run(0, documented("topics create orders"));
        site
    }

    fn prepare_files(&self) {
        let copy = documented("copy.sh").replace("src/examples/production", &format!("'{FILES}'"));
        shell(self.home.path(), &copy).stdout(0);

        for name in ["service.toml", "tool.toml"] {
            let text = self.read(name);
            fs::write(self.path(name), self.localize(0, &text)).unwrap();
        }

        for (n, host) in self.hosts.iter().enumerate() {
            let read = |name| self.localize(n, &self.read(name));
            for name in ["users.acl", "sentinel-users.acl", "backup.sh"] {
                fs::write(host.path(name), read(name)).unwrap();
            }

            for (name, process) in [
                ("redis.conf", &host.server),
                ("sentinel.conf", &host.sentinel),
            ] {
                let socket = process.socket_path();
                let addresses = format!("bind 127.0.0.1\nunixsocket {}", socket.display());
                let text = read(name).replace("bind * -::*", &addresses);
                fs::write(process.dir().join("server.conf"), text).unwrap();
            }
            fs::create_dir(host.path("tls")).unwrap();
        }

        let first = &self.hosts[0];
        let replicaof = format!("replicaof 127.0.0.1 {}\n", first.server.port());
        edit(&first.path("server.conf"), &replicaof, "");
    }

    /// Replaces the addresses and paths in a file or command of the host `n`.
    fn localize(&self, n: usize, text: &str) -> String {
        let host = &self.hosts[n];
        let server = host.server.port();
        let sentinel = host.sentinel.port();
        let host_dir = host.server.dir().display().to_string();

        let first = self.hosts[0].server.port();
        let mut text = text
            .replace("10.0.0.1 6379", &format!("127.0.0.1 {first}"))
            .replace("-h 10.0.0.1 -p 26379", &format!("-p {sentinel}"))
            .replace("-h 10.0.0.1", &format!("-p {server}"))
            .replace("-p 6379", &format!("-p {server}"))
            .replace("tls-port 6379", &format!("tls-port {server}"))
            .replace("tls-port 26379", &format!("tls-port {sentinel}"))
            .replace("/etc/redis", &host_dir)
            .replace("/var/lib/redis", &host_dir)
            .replace("/var/backups/redis", "backups")
            .replace("/etc/streamlane", self.copy.to_str().unwrap());
        for (n, host) in self.hosts.iter().enumerate() {
            let address = format!("127.0.0.1:{}", host.sentinel.port());
            text = text.replace(&format!("10.0.0.{}:26379", n + 1), &address);
        }
        text
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.copy.join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Creates a CA and all certificates in the folder `tls` of the copy, and returns the CA's certificate.
    pub(super) fn create_certificates(&self) -> String {
        let create = |command: &str| {
            let output = shell(&self.copy, command);
            assert_eq!(output.status, 0, "{output:?}");
        };

        create(documented("certificates.sh ca"));
        create(documented("certificates.sh client"));
        for address in ADDRESSES {
            create(&documented("certificates.sh host").replace(ADDRESSES[0], address));
        }

        self.read("tls/ca/ca.pem")
    }

    pub(super) fn install_ca(&self, pem: &str) {
        replace_file(&self.path("ca.pem"), pem);
        for host in &self.hosts {
            replace_file(&host.path("tls/ca.pem"), pem);
        }
    }

    pub(super) fn install_certificates(&self) {
        for name in ["client.pem", "client.key"] {
            replace_file(&self.path(name), &self.read(&format!("tls/billing/{name}")));
        }

        for (host, address) in self.hosts.iter().zip(ADDRESSES) {
            for name in ["host.pem", "host.key"] {
                let text = self.read(&format!("tls/{address}/{name}"));
                replace_file(&host.path("tls").join(name), &text);
            }
        }
    }

    /// Returns the password that was generated for a user.
    pub(super) fn password(&self, user: &str) -> String {
        let users = self.read("users.acl") + &self.read("sentinel-users.acl");
        let (_, rest) = users.split_once(&format!("user {user} on >")).unwrap();
        rest.split(' ').next().unwrap().to_owned()
    }

    pub(super) fn service_settings(&self) -> Settings {
        toml::from_str(&self.read("service.toml")).unwrap()
    }

    /// Runs a command in the operator's shell, with the host `n` in place of `10.0.0.1`.
    pub(super) fn try_run(&self, n: usize, command: &str) -> CliOutput {
        let login = documented("export").replace("ADMIN_PASSWORD", &self.password("admin"));
        let alias = documented("alias");
        let script = self.localize(n, &format!("{login}\n{alias}\n{command}"));
        shell(&self.copy, &script)
    }

    /// Like [`try_run`](Self::try_run), but expects success and returns stdout.
    #[track_caller]
    pub(super) fn run(&self, n: usize, command: &str) -> String {
        let output = self.try_run(n, command);
        assert_eq!(output.status, 0, "{command}: {output:?}");
        output.out
    }

    /// Runs a command that must print `OK` on each host.
    #[track_caller]
    pub(super) fn run_everywhere(&self, command: &str) {
        for n in 0..self.hosts.len() {
            assert_eq!(self.run(n, command), "OK\n", "{command}");
        }
    }

    /// Runs a command over the Unix socket of a server or sentinel.
    pub(super) fn query(&self, process: &PrivateServer, command: &str) -> Reply {
        let mut client = process.client().unwrap();
        let login = ["AUTH", "admin", &self.password("admin")];
        client.command(&login).unwrap();
        client
            .command(&command.split(' ').collect::<Vec<_>>())
            .unwrap()
    }

    /// Returns the host that the sentinel of the host `n` reports as the primary.
    pub(super) fn primary_according_to(&self, n: usize) -> usize {
        let command = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";
        let port = self.query(&self.hosts[n].sentinel, command).items()[1].text();
        let has_port = |host: &Host| host.server.port().to_string() == port;
        self.hosts.iter().position(has_port).unwrap()
    }

    #[track_caller]
    pub(super) fn wait_until(&self, description: &str, condition: impl FnMut() -> bool) {
        if eventually(RECOVERY_TIMEOUT, condition) {
            return;
        }

        let log = |host: &Host| host.server.log() + &host.sentinel.log();
        let logs: String = self.hosts.iter().map(log).collect();
        panic!("timed out waiting for: {description}\n{logs}");
    }

    pub(super) fn wait_for_replicas(&self, primary: usize) {
        self.wait_until("two replicas", || {
            let info = self.query(&self.hosts[primary].server, "INFO replication");
            info.text().matches("state=online").count() == 2
        });
    }

    /// Waits until each sentinel could lead a failover to either replica.
    pub(super) fn wait_for_sentinels(&self) {
        for (n, host) in self.hosts.iter().enumerate() {
            self.wait_until("the sentinels", || {
                let replicas = self.query(&host.sentinel, "SENTINEL REPLICAS mymaster");
                let is_usable = |replica: &&Reply| {
                    field(replica, "flags") == "slave"
                        && field(replica, "master-link-status") == "ok"
                };
                let quorum = self.try_run(n, documented("CKQUORUM")).out;
                quorum.starts_with("OK 3 ")
                    && replicas.items().iter().filter(is_usable).count() == 2
            });
        }
    }
}

/// Returns a value from a list of names and values.
pub(super) fn field(pairs: &Reply, name: &str) -> String {
    let mut pairs = pairs.items().chunks(2);
    pairs.find(|pair| pair[0].text() == name).unwrap()[1].text()
}

/// Replaces a file in one step, because a client can read it at any time.
fn replace_file(path: &Path, text: &str) {
    let temporary = path.with_extension("new");
    fs::write(&temporary, text).unwrap();
    fs::rename(temporary, path).unwrap();
}
