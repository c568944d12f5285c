//! The background thread that samples partition lag from Redis. It is independent of lanes and
//! handlers. If sampling fails, it retries later.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    Result, Snapshot, clock,
    consume::Extent,
    error::{Error, ErrorKind},
    log,
    monitor::Monitor,
    net::{
        Background, Connection, Interrupt, Lines, STOP, Skim, Target,
        resp::{self, Cursor, Head},
    },
    queue::{GroupPlan, is_gone},
    quiet::{HeldBack, Quiet},
};

use super::{
    PartitionStatus,
    sample::{count_of, first_of, group_of},
    sight::{Answer, Sight},
};

/// How often to record local progress and check for due samples.
const TICK: Duration = Duration::from_secs(1);
/// The maximum and initial number of streams per round trip. Each `XINFO STREAM` reply includes two
/// full entries, which can be large.
const MOST: usize = 64;
const FEW: usize = 4;
/// Round-trip times that halve or double the number of streams per round trip.
const SLOW_MS: u64 = 250;
const QUICK_MS: u64 = 25;
/// The sampling interval is at least this multiple of the round-trip time, which limits server
/// load.
const SHARE: u64 = 100;
/// The `XPENDING` count.
const PENDING: &[u8] = b"100";

/// Provides the partitions to sample.
pub(crate) trait Sampled: Send + Sync {
    /// Records the current position of every lane, without I/O.
    fn note(&self);
    /// Returns the partitions currently assigned to this process.
    fn subjects(&self) -> Vec<Subject>;
}

/// A partition to sample.
pub(crate) struct Subject {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) partition: u32,
    pub(crate) key: Box<[u8]>,
    /// The server that holds the stream.
    pub(crate) home: Arc<Target>,
    /// The consumer group, in the queue modes.
    pub(crate) group: Option<Arc<GroupPlan>>,
    /// The dead-letter key. Set on only one partition per consumer, because all share it.
    pub(crate) letters: Option<Box<[u8]>>,
    pub(crate) position: Snapshot,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) sight: Arc<Sight>,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.partition {
            PartitionStatus::RETRIES => write!(
                f,
                "topic={} partition=retry consumer={}",
                self.topic, self.consumer
            ),
            p => write!(
                f,
                "topic={} partition={p} consumer={}",
                self.topic, self.consumer
            ),
        }
    }
}

pub(crate) struct SamplerTerms {
    pub(crate) client_name: String,
    /// The time between samples of a partition.
    pub(crate) interval: Duration,
    /// The timeout for connecting and for each round trip.
    pub(crate) timeout: Duration,
}

/// The lag sampler. Its thread starts on first use.
pub(crate) struct Sampler {
    shared: Arc<Shared>,
    thread: Background,
}

struct Shared {
    terms: SamplerTerms,
    interrupt: Arc<Interrupt>,
    sampled: Box<dyn Sampled>,
}

impl Sampler {
    pub(crate) fn new(terms: SamplerTerms, sampled: impl Sampled + 'static) -> Self {
        let interrupt = Arc::<Interrupt>::default();
        Self {
            thread: Background::new(Arc::clone(&interrupt), Duration::ZERO),
            shared: Arc::new(Shared {
                terms,
                interrupt,
                sampled: Box::new(sampled),
            }),
        }
    }

    /// Starts the thread if it is not running. If spawning fails, consumers still work but their
    /// lag is unknown.
    pub(crate) fn start(&self) {
        let sample = || {
            let mut turns = Turns::new(Arc::clone(&self.shared));
            move || turns.run()
        };
        let without = "consumer lag is unknown";
        self.thread.start("sampler", without, sample);
    }
}

struct Turns {
    shared: Arc<Shared>,
    questions: Vec<u8>,
    skim: Skim,
    /// The number of streams in the next round trip.
    many: usize,
    /// Set when even the reply for a single stream is cut off; see [`Extent::ask_without_bodies`].
    strip_bodies: bool,
    quiet: Quiet,
}

impl Turns {
    fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            questions: Vec::new(),
            skim: Skim::default(),
            many: FEW,
            strip_bodies: false,
            quiet: Quiet::default(),
        }
    }

    fn run(&mut self) {
        let shared = Arc::clone(&self.shared);
        let (name, interrupt) = (&shared.terms.client_name, &shared.interrupt);
        let mut lines = Lines::new(name, interrupt, shared.terms.timeout);
        while !shared.interrupt.sleep(TICK, STOP) {
            shared.sampled.note();
            let now_ms = clock::coarse_ms();
            let mut due = shared.sampled.subjects();
            // Round to the nearest tick, so that a sample is not a whole tick late.
            due.retain(|s| s.sight.is_due(now_ms + TICK.as_millis() as u64 / 2));
            if due.is_empty() {
                continue;
            }
            let sampled = lines.each(&mut due, |s| &s.home, |c, due| self.sample(c, due));
            if let Err(e) = sampled
                && shared.interrupt.bits() & STOP == 0
            {
                self.failed(&e);
            }
        }
    }

    /// Samples the due partitions of one server.
    fn sample(&mut self, connection: &mut Connection, due: &[Subject]) -> Result<()> {
        let mut rest = due;
        let mut later = None;
        while !rest.is_empty() && self.shared.interrupt.bits() & STOP == 0 {
            let (some, more) = rest.split_at(self.many.min(rest.len()));
            if let Err(e) = self.ask(connection, some) {
                if !e.keeps_connection() {
                    self.strip_bodies |= self.many == 1 && e.kind() == ErrorKind::Io;
                    self.many = 1;
                    return Err(e);
                }
                later = Some(e);
            }
            rest = more;
        }
        later.map_or(Ok(()), Err)
    }

    /// Samples partitions in one round trip. Returns connection errors and retryable server errors,
    /// and logs the others.
    fn ask(&mut self, connection: &mut Connection, some: &[Subject]) -> Result<()> {
        let terms = &self.shared.terms;
        self.questions.clear();
        let mut asked = Vec::new();
        for (i, subject) in some.iter().enumerate() {
            if let Some(letters) = &subject.letters {
                resp::whole(&mut self.questions, &[b"XLEN", letters]);
                asked.push((i, Question::Letters));
            }
            let questions = render(&mut self.questions, subject, self.strip_bodies);
            asked.extend(questions.iter().map(|q| (i, *q)));
        }
        let mut answers: Vec<Told> = some.iter().map(|_| Told::default()).collect();
        let began_ms = clock::coarse_ms();
        let take = |n: usize, answer: &[u8]| {
            let (i, question) = asked[n];
            answers[i].take(question, answer, &some[i]);
        };
        let (questions, n) = (&self.questions, asked.len());
        let asking = self
            .skim
            .exchange(connection, questions, n, terms.timeout, take);
        asking.map_err(|e| e.during("sample consumer lag"))?;
        let now_ms = clock::coarse_ms();
        let took = now_ms.saturating_sub(began_ms);
        if took > SLOW_MS {
            self.many = (self.many / 2).max(1);
        } else if took < QUICK_MS {
            self.many = (self.many * 2).min(MOST);
        }
        let due_ms = now_ms + (terms.interval.as_millis() as u64).max(took * SHARE);
        let mut later = None;
        for (subject, told) in some.iter().zip(answers) {
            let about = |e: Error| e.on_key(&*subject.key).at(connection.endpoint());
            match told.stream {
                Err(e) if e.is_retryable() || !e.keeps_connection() => later = Some(about(e)),
                // Scripts may be forbidden; use plain XINFO on the next tick.
                Err(_) if self.strip_bodies => self.strip_bodies = false,
                Err(e) => {
                    if subject.sight.refused(due_ms) {
                        self.tell(subject, "lag", &about(e));
                    }
                }
                Ok(stream) => {
                    let answer = Answer {
                        stream,
                        group: told.group,
                        first: told.first,
                        dead_letters: told.letters,
                    };
                    if let (Some(plan), Some(group)) = (&subject.group, told.group) {
                        plan.saw_pending(subject.partition, group.pending);
                    }
                    subject.sight.sampled(subject.position, &answer, due_ms);
                    if let Some(missing) = subject.sight.missing(&subject.monitor) {
                        log::error!(
                            "unread messages were trimmed while the consumer is behind \
                             (event=unread_trimmed {subject} count={missing}); find out why \
                             it is slow or blocked, or raise MaxLen"
                        );
                    }
                    if let Some(e) = told.refusal
                        && subject.sight.half_refused()
                    {
                        self.tell(subject, "pending entries", &about(e));
                    }
                }
            }
        }
        later.map_or(Ok(()), Err)
    }

    fn tell(&mut self, subject: &Subject, what: &str, e: &Error) {
        if let Some(more) = self.quiet.permit() {
            let more = HeldBack(more);
            log::warn!(
                "cannot sample {what} for health checks: {e} (event=lag_sample_rejected \
             {subject}){more}; check the XINFO and XPENDING permissions"
            );
        }
    }

    fn failed(&mut self, e: &Error) {
        // Lanes already log outages.
        match e.kind() {
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout | ErrorKind::Server => {
                log::debug!("lag sampling failed: {e}");
            }
            _ => {
                if let Some(more) = self.quiet.permit() {
                    let more = HeldBack(more);
                    log::warn!(
                        "lag sampling failed, retrying: {e} (event=lag_sample_failed){more}"
                    );
                }
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Question {
    Letters,
    Pending,
    Groups,
    Stream,
}

/// Encodes the requests for a partition. `XINFO STREAM` comes last, so that it includes every entry
/// delivered to the group.
fn render(out: &mut Vec<u8>, subject: &Subject, strip_bodies: bool) -> &'static [Question] {
    let (key, mut all) = (&*subject.key, &[Question::Stream][..]);
    if let Some(plan) = &subject.group {
        let group = plan.member.group.as_bytes();
        resp::whole(out, &[b"XPENDING", key, group, b"-", b"+", PENDING]);
        resp::whole(out, &[b"XINFO", b"GROUPS", key]);
        all = &[Question::Pending, Question::Groups, Question::Stream];
    }
    if strip_bodies {
        Extent::ask_without_bodies(out, key);
    } else {
        Extent::ask(out, key);
    }
    all
}

/// The parsed replies for one partition.
struct Told {
    stream: Result<Option<Extent>>,
    group: Option<super::sample::Group>,
    first: super::sample::First,
    letters: Option<u64>,
    /// A permanent error from `XPENDING` or `XINFO GROUPS`.
    refusal: Option<Error>,
}

impl Default for Told {
    fn default() -> Self {
        Self {
            stream: Ok(None),
            group: None,
            first: super::sample::First::default(),
            letters: None,
            refusal: None,
        }
    }
}

impl Told {
    fn take(&mut self, question: Question, answer: &[u8], subject: &Subject) {
        let name = subject.group.as_ref().map_or("", |g| &*g.member.group);
        match question {
            Question::Stream => self.stream = Extent::read(answer),
            Question::Letters => self.letters = count_of(answer),
            _ if self.is_refused(question, answer) => {}
            Question::Groups => self.group = group_of(answer, name.as_bytes()),
            Question::Pending => self.first = first_of(answer),
        }
    }

    /// Returns whether the reply is an error, and records it if it is permanent. A missing group or
    /// stream is left for the lane to report.
    fn is_refused(&mut self, question: Question, answer: &[u8]) -> bool {
        let Ok(Head::Error(text)) = Cursor::new(answer, 0).head() else {
            return false;
        };
        let about = match question {
            Question::Groups => "XINFO",
            _ => "XPENDING",
        };
        let e = Error::server(about, text.of(answer));
        if !is_gone(&e) && !e.is_retryable() {
            self.refusal = Some(e);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_keys_and_transient_errors_are_not_recorded() {
        for (answer, refused) in [
            ("-ERR no such key\r\n", false),
            ("-NOGROUP no such key or group\r\n", false),
            ("-LOADING the data\r\n", false),
            ("-NOPERM no permission\r\n", true),
            ("-WRONGTYPE of something else\r\n", true),
        ] {
            let mut told = Told::default();
            assert!(told.is_refused(Question::Groups, answer.as_bytes()));
            assert_eq!(told.refusal.is_some(), refused, "{answer}");
        }
        assert!(!Told::default().is_refused(Question::Groups, b"*0\r\n"));
    }
}
