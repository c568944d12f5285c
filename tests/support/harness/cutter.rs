//! A proxy that closes a connection at each command of an operation in turn.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    io::{self, BufReader, Read, Write},
    mem,
    net::{Shutdown, TcpStream},
    os::unix::net::UnixStream,
    path::PathBuf,
    sync::Arc,
    thread,
};

use parking_lot::Mutex;
use streamlane::testing::PrivateServer;

use super::{
    Reply,
    listener::{Listener, Port},
};

/// The creation of a topic looks for old streams with a long pipeline of `EXISTS`. Only this many are cut.
const MAX_EXISTS: u32 = 3;

/// When the connection is closed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Moment {
    /// The server does not receive the command.
    Before,
    /// The server runs the command, and the client receives no reply.
    After,
    /// The client receives half of the reply.
    InReply,
    /// The server receives the command, and those that were sent with it, only after the operation has ended.
    Late,
}

/// What happens between the cut and the end of the operation.
#[derive(Clone, Default)]
pub enum Sequel {
    /// New connections work.
    #[default]
    Recovery,
    /// No command gets through.
    Outage,
    /// New connections reach `interim`, until a command there contains `marker`. That command meets `fault`, and the
    /// first server is then the primary again.
    TwoFailovers {
        interim: PathBuf,
        marker: &'static [u8],
        fault: Demotion,
    },
}

/// How a client finds that its server is no longer the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Demotion {
    Cut(Moment),
    /// The server rejects writes with `READONLY`.
    Refusal,
}

/// A kind of command: the purpose of its connection, and its name.
type CommandKind = (String, String);

/// The nth command of a kind. Counting by kind keeps background threads from shifting the numbers between runs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cut {
    kind: CommandKind,
    nth: u32,
    moment: Moment,
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (connection, command) = &self.kind;
        let (moment, nth) = (self.moment, self.nth);
        write!(f, "{moment:?} {command} #{nth} of {connection:?}")
    }
}

/// The cuts of one operation. Several proxies can share them, to work in parallel.
pub struct CutPlan {
    moments: &'static [Moment],
    spared: Vec<&'static str>,
    done: Mutex<BTreeSet<Cut>>,
}

impl CutPlan {
    /// No connection is cut whose name, up to its first colon, is in `spared`.
    pub fn new(moments: &'static [Moment], spared: Vec<&'static str>) -> Arc<Self> {
        Arc::new(Self {
            moments,
            spared,
            done: Mutex::default(),
        })
    }

    /// Returns the number of cuts so far.
    pub fn count(&self) -> usize {
        self.done.lock().len()
    }

    /// Returns a cut of this command that no earlier run has made.
    fn claim(&self, kind: &CommandKind, nth: u32) -> Option<Cut> {
        if self.spared.contains(&&*kind.0) || kind.1 == "EXISTS" && nth > MAX_EXISTS {
            return None;
        }

        let mut cuts = self.moments.iter().map(|&moment| Cut {
            kind: kind.clone(),
            nth,
            moment,
        });
        cuts.find(|cut| self.done.lock().insert(cut.clone()))
    }
}

/// Forwards commands to a server one at a time. Each client has its own connection, so commands can block.
pub struct Cutter {
    state: Arc<Mutex<State>>,
    _listener: Listener,
    port: Port,
}

struct State {
    plan: Arc<CutPlan>,
    sequel: Sequel,
    /// The commands of the current run. `None` between runs, and after the cut.
    counts: Option<BTreeMap<CommandKind, u32>>,
    cut: Option<Cut>,
    /// Set from the cut until the sequel or the operation ends.
    is_in_sequel: bool,
    late: Option<LateRequest>,
    /// The number of times that the first primary has returned.
    returns: usize,
}

impl State {
    /// Counts a command, and returns when to cut it.
    fn next_cut(&mut self, kind: &CommandKind) -> Option<Moment> {
        if self.is_in_sequel && matches!(self.sequel, Sequel::Outage) {
            return Some(Moment::Before);
        }

        let nth = self.counts.as_mut()?.entry(kind.clone()).or_default();
        *nth += 1;
        let cut = self.plan.claim(kind, *nth)?;
        self.counts = None;
        self.is_in_sequel = true;
        Some(self.cut.insert(cut).moment)
    }

    fn interim_primary(&self) -> Option<PathBuf> {
        match &self.sequel {
            Sequel::TwoFailovers { interim, .. } if self.is_in_sequel => Some(interim.clone()),
            _ => None,
        }
    }

    /// Returns the fault of a command for the interim primary. `has_refused` is whether its connection had a refusal.
    fn next_demotion(&mut self, command: &[u8], has_refused: bool) -> Option<Demotion> {
        let Sequel::TwoFailovers { marker, fault, .. } = self.sequel else {
            return None;
        };
        if !self.is_in_sequel && !has_refused {
            return Some(Demotion::Cut(Moment::Before));
        }

        let has_marker = command.windows(marker.len()).any(|part| part == marker);
        if has_marker && mem::take(&mut self.is_in_sequel) {
            self.returns += 1;
        }
        has_marker.then_some(fault)
    }
}

/// The commands of a client that considers its connection closed, while the server does not.
struct LateRequest {
    received: Vec<u8>,
    /// It may have sent more.
    client: TcpStream,
    server: UnixStream,
}

impl LateRequest {
    /// Returns once the server has run the commands, or has closed the connection without that.
    fn deliver(mut self) -> io::Result<()> {
        self.client.set_nonblocking(true)?;
        let _ = self.client.read_to_end(&mut self.received);
        self.server.write_all(&self.received)?;
        self.server.shutdown(Shutdown::Write)?;
        self.server.read_to_end(&mut Vec::new()).map(drop)
    }
}

impl Cutter {
    pub fn start(server: &PrivateServer, plan: &Arc<CutPlan>, sequel: Sequel) -> io::Result<Self> {
        let state = Arc::new(Mutex::new(State {
            plan: Arc::clone(plan),
            sequel,
            counts: None,
            cut: None,
            is_in_sequel: false,
            late: None,
            returns: 0,
        }));
        let (shared, path, port) = (Arc::clone(&state), server.socket_path(), Port::free()?);
        let ports = [server.port(), port.addr().port()].map(|port| format!(":{port}\r\n"));
        let listener = Listener::start(&port, "cutter", move |client| {
            let (state, path, ports) = (Arc::clone(&shared), path.clone(), ports.clone());
            // The thread ends with either connection.
            thread::spawn(move || relay(&client.into(), path, &ports, &state));
        })?;

        Ok(Self {
            state,
            _listener: listener,
            port,
        })
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.port.addr())
    }

    /// Returns how many runs have had [both failovers](Sequel::TwoFailovers).
    pub fn double_failovers(&self) -> usize {
        self.state.lock().returns
    }

    /// Runs `operation` with the first cut that no earlier run has made. Returns `None` for the cut if there is none left.
    pub fn run<T>(&self, operation: impl FnOnce() -> T) -> (T, Option<Cut>) {
        self.state.lock().counts = Some(BTreeMap::new());
        let result = operation();

        let mut state = self.state.lock();
        state.counts = None;
        state.is_in_sequel = false;
        if let Some(late) = state.late.take() {
            let _ = late.deliver(); // It fails if the client has killed the connection.
        }
        (result, state.cut.take())
    }
}

/// `ports` has the port of the server and that of the proxy, as a slot map encodes them.
fn relay(
    mut client: &TcpStream,
    primary: PathBuf,
    [server_port, proxy_port]: &[String; 2],
    state: &Mutex<State>,
) -> io::Result<()> {
    let interim = state.lock().interim_primary();
    let is_interim = interim.is_some();
    let mut server = &UnixStream::connect(interim.unwrap_or(primary))?;
    let mut commands = BufReader::new(client);
    let mut replies = BufReader::new(Recorded(server, Vec::new()));
    let mut run = |command: &[u8]| {
        server.write_all(command)?;
        Reply::read(&mut replies)?;
        io::Result::Ok(mem::take(&mut replies.get_mut().1))
    };

    let mut purpose = String::new();
    let mut has_refused = false;
    loop {
        let command = Reply::read(&mut commands)?;
        let (args, bytes) = (command.items(), command.to_bytes());
        let is_name = |pair: &&[Reply]| pair[0] == Reply::bulk("SETNAME");
        if let Some(pair) = args.windows(2).find(is_name) {
            purpose = pair[1].text().split(':').next().unwrap_or_default().into();
        }

        let kind = (purpose.clone(), args[0].text());
        let fault = if is_interim {
            state.lock().next_demotion(&bytes, has_refused)
        } else {
            state.lock().next_cut(&kind).map(Demotion::Cut)
        };
        match fault {
            None if kind.1 == "CLUSTER" => {
                let reply = String::from_utf8_lossy(&run(&bytes)?).replace(server_port, proxy_port);
                client.write_all(reply.as_bytes())?;
            }
            None => client.write_all(&run(&bytes)?)?,
            Some(Demotion::Refusal) => {
                has_refused = true;
                run(b"REFUSED\r\n")?; // An unknown command makes the server abort an open transaction.
                client.write_all(b"-READONLY You can't write against a read only replica.\r\n")?;
            }
            Some(Demotion::Cut(Moment::Before)) => break,
            Some(Demotion::Cut(Moment::After)) => {
                run(&bytes)?;
                break;
            }
            Some(Demotion::Cut(Moment::InReply)) => {
                let reply = run(&bytes)?;
                client.write_all(&reply[..reply.len() / 2])?;
                break;
            }
            Some(Demotion::Cut(Moment::Late)) => {
                state.lock().late = Some(LateRequest {
                    received: [&bytes, commands.buffer()].concat(),
                    client: client.try_clone()?,
                    server: server.try_clone()?,
                });
                return client.shutdown(Shutdown::Write);
            }
        }
    }
    client.shutdown(Shutdown::Both)
}

/// Keeps the bytes that were read, because a parsed reply does not distinguish the two kinds of nil.
struct Recorded<'a>(&'a UnixStream, Vec<u8>);

impl Read for Recorded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.0.read(buffer)?;
        self.1.extend_from_slice(&buffer[..n]);
        Ok(n)
    }
}
