//! The queue shared by callers and the sender thread, with overflow and shutdown handling.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crossbeam_channel::{SendTimeoutError, Sender, TrySendError, bounded};
use parking_lot::Mutex;

use crate::{
    ProducerSettings, Result, StreamId,
    error::{Error, ErrorKind},
    fork::Condvar,
    log,
    net::{Gate, Interrupt, after},
    quiet::{HeldBack, Quiet},
};

use super::{
    super::{Outgoing, PublishPlan, counts::Count},
    bell::Bell,
    books::{Books, Totals},
    parcel::{BoxedParcel, Pool, Undelivered},
};

/// Extra pool capacity for buffers held by concurrent `enqueue` calls.
const CALLERS: usize = 64;

pub(super) struct Shared {
    pub(super) plan: Arc<PublishPlan>,
    pub(super) settings: ProducerSettings,
    /// The receiving end is owned by [`Books`].
    pub(super) queue: Sender<BoxedParcel>,
    pub(super) pool: Pool,
    pub(super) bell: Bell,
    pub(super) interrupt: Arc<Interrupt>,
    pub(super) books: Mutex<Books>,
    /// Notified when messages complete or the sender exits.
    pub(super) settled: Condvar,
    pub(super) closing: AtomicBool,
    pub(super) drops: Mutex<Quiet>,
}

/// The action to take when the queue is full.
#[derive(Clone, Copy)]
pub(super) enum Room {
    Now,
    Within(Duration),
    DropOldest,
}

impl Shared {
    pub(super) fn new(plan: PublishPlan, settings: ProducerSettings) -> Self {
        let (room, batch) = (settings.max_queue as usize, settings.max_batch as usize);
        let (queue, messages) = bounded(room);
        let interrupt = Arc::<Interrupt>::default();
        Self {
            pool: Pool::new(room + batch + CALLERS),
            bell: Bell::new(Arc::clone(&interrupt)),
            books: Mutex::new(Books::new(messages)),
            settled: Condvar::new(),
            closing: AtomicBool::new(false),
            drops: Mutex::default(),
            plan: Arc::new(plan),
            queue,
            interrupt,
            settings,
        }
    }

    pub(super) fn room(&self) -> Room {
        if self.settings.drop_oldest {
            Room::DropOldest
        } else {
            Room::Within(self.plan.timeout)
        }
    }

    pub(super) fn enqueue(
        &self,
        m: &Outgoing<'_>,
        receipt: Option<Sender<Result<StreamId>>>,
        room: Room,
    ) -> Result<()> {
        let mut parcel = self.pool.take();
        let filled = self
            .accept(m)
            .and_then(|()| parcel.fill(&self.plan, m, receipt));
        if let Err(e) = filled {
            self.pool.put(parcel);
            return Err(self.refused(e));
        }
        // Count first, because the sender may complete the message immediately.
        self.plan.counts.add(Count::Queued, 1);
        if let Err((mut parcel, e)) = self.push(parcel, room) {
            self.plan.counts.sub(Count::Queued, 1);
            parcel.tell(|| Err(e.again()));
            self.pool.put(parcel);
            return Err(self.refused(e));
        }
        if self.bell.queued(|| self.queue.len()) {
            return self.take_late();
        }
        Ok(())
    }

    /// Rejects a message that was enqueued after the sender's final drain.
    #[cold]
    fn take_late(&self) -> Result<()> {
        let late = self.books.lock().take_late();
        let Some(mut parcel) = late else {
            return Ok(());
        };
        self.plan.counts.sub(Count::Queued, 1);
        parcel.tell(|| Err(self.closed()));
        self.pool.put(parcel);
        Err(self.refused(self.closed()))
    }

    fn accept(&self, m: &Outgoing<'_>) -> Result<()> {
        if self.is_closing() {
            return Err(self.closed());
        }
        if m.message_type.is_empty() {
            let what = "a buffered message needs a type";
            return Err(self.about(Error::new(ErrorKind::Argument, "enqueue", what)));
        }
        Ok(())
    }

    #[cold]
    fn refused(&self, e: Error) -> Error {
        self.plan.counts.failed(&e);
        e.during("enqueue")
    }

    fn push(&self, mut parcel: BoxedParcel, room: Room) -> Result<(), (BoxedParcel, Error)> {
        loop {
            parcel = match self.queue.try_send(parcel) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(parcel)) => parcel,
                Err(TrySendError::Disconnected(parcel)) => return Err((parcel, self.closed())),
            };
            match room {
                Room::DropOldest => self.drop_oldest(),
                Room::Now => return Err((parcel, self.full(Duration::ZERO))),
                Room::Within(time) => {
                    return self.queue.send_timeout(parcel, time).map_err(|e| match e {
                        SendTimeoutError::Timeout(parcel) => (parcel, self.full(time)),
                        SendTimeoutError::Disconnected(parcel) => (parcel, self.closed()),
                    });
                }
            }
        }
    }

    #[cold]
    fn drop_oldest(&self) {
        let Some(mut oldest) = self.books.lock().drop_oldest() else {
            return;
        };
        self.settled.notify_all();
        oldest.tell(|| Err(self.dropped()));
        self.pool.put(oldest);
        self.plan.counts.sub(Count::Queued, 1);
        self.plan.counts.add(Count::Dropped, 1);
        let permit = self.drops.lock().permit();
        if let Some(n) = permit {
            log::error!(
                "queue is full, dropping the oldest message (event=buffered_queue_overflow \
                 topic={} capacity={}){}",
                self.plan.topic,
                self.settings.max_queue,
                HeldBack(n)
            );
        }
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Drains the queue and fails the receipts of the drained messages.
    pub(super) fn take_back(&self) -> Vec<Undelivered> {
        let mut back = self.books.lock().take_back();
        self.settled.notify_all();
        self.give_back(&mut back);
        back
    }

    fn give_back(&self, messages: &mut [Undelivered]) {
        let n = messages.len() as u64;
        self.plan.counts.sub(Count::Queued, n);
        self.plan.counts.add(Count::Returned, n);
        for m in messages {
            m.0.tell(|| {
                let what = "message was returned unsent";
                Err(self.about(Error::new(ErrorKind::Stopped, "publish", what)))
            });
        }
    }

    /// Drains the queue and stores the messages for `close` to return.
    pub(super) fn sweep(&self) {
        let back = self.take_back();
        self.books.lock().keep(back);
    }

    /// Records that the sender has exited, leaving the given messages unsent.
    pub(super) fn pump_ended(&self, in_hand: impl Iterator<Item = Undelivered>) {
        let mut in_hand: Vec<_> = in_hand.collect();
        self.closing.store(true, Ordering::Relaxed);
        self.bell.leave();
        self.give_back(&mut in_hand);
        let returned = Totals {
            returned: in_hand.len() as u64,
            ..Totals::default()
        };
        let mut books = self.books.lock();
        books.settle(returned, None, None);
        books.keep(in_hand);
        // Final drain. Later messages are rejected by `take_late`.
        let mut back = books.take_back();
        self.give_back(&mut back);
        books.keep(back);
        books.ended = true;
        drop(books);
        self.settled.notify_all();
    }

    /// Returns the last send error, or the current outage if the first attempt is still in
    /// progress.
    pub(super) fn reason(&self, trouble: Option<Error>) -> Option<Error> {
        trouble.or_else(|| {
            let down = Gate::of(&self.plan.target).down()?;
            Some(self.about(Error::new(ErrorKind::Connect, "publish", down)))
        })
    }

    fn about(&self, e: Error) -> Error {
        self.plan.about(e)
    }

    #[cold]
    fn closed(&self) -> Error {
        self.about(Error::new(
            ErrorKind::Stopped,
            "enqueue",
            "the publisher was closed",
        ))
    }

    #[cold]
    fn full(&self, waited: Duration) -> Error {
        let what = format!(
            "the queue is full ({} messages) after waiting {} ms",
            self.settings.max_queue,
            waited.as_millis()
        );
        self.about(Error::new(ErrorKind::Full, "enqueue", what))
    }

    #[cold]
    pub(super) fn dropped(&self) -> Error {
        let what = format!(
            "message dropped because the queue is full ({} messages) and DropOldest is set",
            self.settings.max_queue
        );
        self.about(Error::new(ErrorKind::Full, "publish", what))
    }

    /// Waits for the sender to exit. Returns `false` on timeout.
    pub(super) fn has_ended(&self, time: Duration) -> bool {
        let until = after(time);
        let mut books = self.books.lock();
        while !books.ended {
            if self.settled.wait_until(&mut books, until).timed_out() {
                return books.ended;
            }
        }
        true
    }
}
