//! A proxy that closes a connection at each command of an operation in turn.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    io::{self, BufReader, Read, Write},
    net::{Shutdown, TcpStream},
    os::unix::net::UnixStream,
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
    /// The commands of the current run. `None` between runs, and after the cut.
    counts: Option<BTreeMap<CommandKind, u32>>,
    cut: Option<Cut>,
}

impl State {
    /// Counts a command, and returns when to cut it.
    fn next_cut(&mut self, kind: &CommandKind) -> Option<Moment> {
        let nth = self.counts.as_mut()?.entry(kind.clone()).or_default();
        *nth += 1;
        let cut = self.plan.claim(kind, *nth)?;
        self.counts = None;
        Some(self.cut.insert(cut).moment)
    }
}

impl Cutter {
    pub fn start(server: &PrivateServer, plan: &Arc<CutPlan>) -> io::Result<Self> {
        let state = Arc::new(Mutex::new(State {
            plan: Arc::clone(plan),
            counts: None,
            cut: None,
        }));
        let (shared, path, port) = (Arc::clone(&state), server.socket_path(), Port::free()?);
        let listener = Listener::start(&port, "cutter", move |client| {
            let (state, path) = (Arc::clone(&shared), path.clone());
            // The thread ends with either connection.
            thread::spawn(move || relay(&client.into(), &UnixStream::connect(path)?, &state));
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

    /// Runs `operation` with the first cut that no earlier run has made. Returns `None` for the cut if there is none left.
    pub fn run<T>(&self, operation: impl FnOnce() -> T) -> (T, Option<Cut>) {
        self.state.lock().counts = Some(BTreeMap::new());
        let result = operation();
        let mut state = self.state.lock();
        state.counts = None;
        (result, state.cut.take())
    }
}

fn relay(mut client: &TcpStream, mut server: &UnixStream, state: &Mutex<State>) -> io::Result<()> {
    let mut commands = BufReader::new(client);
    let mut replies = BufReader::new(Recorded(server, Vec::new()));
    let mut purpose = String::new();
    loop {
        let command = Reply::read(&mut commands)?;
        let args = command.items();
        let is_name = |pair: &&[Reply]| pair[0] == Reply::bulk("SETNAME");
        if let Some(pair) = args.windows(2).find(is_name) {
            purpose = pair[1].text().split(':').next().unwrap_or_default().into();
        }

        let moment = state.lock().next_cut(&(purpose.clone(), args[0].text()));
        if moment == Some(Moment::Before) {
            break;
        }

        server.write_all(&command.to_bytes())?;
        Reply::read(&mut replies)?;
        let reply = std::mem::take(&mut replies.get_mut().1);
        match moment {
            None => client.write_all(&reply)?,
            Some(Moment::Before | Moment::After) => break,
            Some(Moment::InReply) => {
                client.write_all(&reply[..reply.len() / 2])?;
                break;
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
