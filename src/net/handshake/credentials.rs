//! Calls the credentials provider for each new connection and before a token expires.
//!
//! The provider is user code that may block, so it runs on its own thread and callers keep their
//! deadlines.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crate::{
    base::{
        LogThrottle, clock,
        fork::Process,
        lock::Mutex,
        log,
        thread::{ThreadRole, spawn},
    },
    config::{Credentials, CredentialsProvider},
    error::{Error, ErrorKind, Result},
    net::transport::{Interrupt, STOP, signals::FETCH_CREDENTIALS},
};

/// Limits the call rate of a provider that fails or returns a nearly expired token.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// The latest credentials of one client. Dropping this stops the thread, without waiting for it.
#[derive(Debug)]
pub(in crate::net) struct CredentialsCache {
    refresher: Arc<CredentialsRefresher>,
    process: Process,
}

#[derive(Debug)]
struct CredentialsRefresher {
    provider: CredentialsProvider,
    interrupt: Interrupt,
    /// Incremented, under the lock, when open connections must authenticate again.
    generation: AtomicU64,
    state: Mutex<CredentialsState>,
}

#[derive(Debug, Default)]
struct CredentialsState {
    has_thread: bool,
    latest: Option<Credentials>,
    /// Receives the result of the next call. A call in progress may predate a rotation.
    next_call: Arc<OnceLock<Result<(), String>>>,
    waiting: Vec<Arc<Interrupt>>,
    failure_log: LogThrottle,
    rejection_log: LogThrottle,
}

impl CredentialsCache {
    pub(in crate::net) fn new(provider: CredentialsProvider) -> Arc<Self> {
        Arc::new(Self {
            refresher: Arc::new(CredentialsRefresher {
                provider,
                interrupt: Interrupt::default(),
                generation: AtomicU64::new(0),
                state: Mutex::default(),
            }),
            process: Process::default(),
        })
    }

    /// Gets credentials for a new connection. Concurrent callers share one call of the provider.
    ///
    /// If the provider fails or takes over half of the time, uses its last result unless that has
    /// expired.
    pub(in crate::net) fn login(
        self: &Arc<Self>,
        interrupt: &Arc<Interrupt>,
        mut deadline: Instant,
    ) -> Result<Login> {
        let fallback = || {
            let latest = self.latest();
            latest.filter(|login| login.credentials.remaining() != Some(Duration::ZERO))
        };
        if fallback().is_some() {
            deadline = clock::after(clock::until(deadline) / 2);
        }

        let failure = self.refresher.request(interrupt, deadline).err();
        let login = match failure {
            None => self.latest(),
            Some(_) => fallback(),
        };

        login.ok_or_else(|| {
            let message = format!("the credentials provider {}", failure.unwrap_or_default());
            Error::new(ErrorKind::Connect, "connect", message)
        })
    }

    fn latest(self: &Arc<Self>) -> Option<Login> {
        let state = self.refresher.state.lock();
        Some(Login {
            credentials: state.latest.clone()?,
            generation: self.refresher.generation.load(Relaxed),
            cache: Arc::clone(self),
            is_deferred: false,
        })
    }
}

impl Drop for CredentialsCache {
    fn drop(&mut self) {
        if !self.process.is_forked() {
            self.refresher.interrupt.set(STOP);
        }
    }
}

impl CredentialsRefresher {
    /// Waits for a new call of the provider.
    fn request(
        self: &Arc<Self>,
        interrupt: &Arc<Interrupt>,
        deadline: Instant,
    ) -> Result<(), String> {
        let mut state = self.state.lock();
        if !state.has_thread {
            let refresher = Arc::clone(self);
            spawn(ThreadRole::Background("credentials"), move || {
                refresher.run();
            })
            .map_err(|e| e.to_string())?;
            state.has_thread = true;
        }

        state.waiting.push(Arc::clone(interrupt));
        let call = Arc::clone(&state.next_call);
        drop(state);
        self.interrupt.set(FETCH_CREDENTIALS);

        let result = loop {
            let seen = interrupt.wakes();
            match call.get() {
                Some(result) => break result.clone(),
                None if interrupt.is_aborted() => break Err("was interrupted".into()),
                None if clock::now() >= deadline => {
                    let reason = "did not return in time";
                    self.log_failure(reason);
                    break Err(reason.into());
                }
                None => interrupt.wait(seen, deadline),
            }
        };

        let waiting = &mut self.state.lock().waiting;
        if let Some(at) = waiting.iter().position(|w| Arc::ptr_eq(w, interrupt)) {
            waiting.swap_remove(at);
        }
        result
    }

    fn run(&self) {
        // The earliest refresh time of all tokens in this generation. A provider may return a new
        // token on every call, so a changed token does not start a generation.
        let mut refresh_at: Option<Instant> = None;
        loop {
            let wait = refresh_at.map_or(Duration::MAX, |at| {
                clock::until(at).max(MIN_REFRESH_INTERVAL)
            });
            if self.interrupt.next_round(wait, FETCH_CREDENTIALS).is_none() {
                return;
            }

            let call = std::mem::take(&mut self.state.lock().next_call);
            let result = self.provider.call().inspect_err(|e| self.log_failure(e));
            let mut state = self.state.lock();

            let outcome = match result {
                Ok(credentials) => {
                    if refresh_at.is_some_and(|at| at <= clock::now()) {
                        refresh_at = None;
                        self.generation.fetch_add(1, Relaxed);
                    }
                    let halfway =
                        |left: Duration| clock::after((left / 2).max(MIN_REFRESH_INTERVAL));
                    let own = credentials.remaining().map(halfway);
                    refresh_at = refresh_at.into_iter().chain(own).min();
                    state.latest = Some(credentials);
                    Ok(())
                }
                Err(reason) => Err(reason),
            };
            let _ = call.set(outcome);

            for waiter in &state.waiting {
                waiter.wake();
            }
        }
    }

    fn log_failure(&self, reason: &str) {
        log::warn_throttled!(
            self.state.lock().failure_log,
            "the credentials provider {} (event=credentials_provider_failed); fix it before \
             the previous credentials expire{suppressed}",
            reason
        );
    }
}

/// The provided credentials that one connection authenticated with.
#[derive(Debug)]
pub(in crate::net) struct Login {
    cache: Arc<CredentialsCache>,
    credentials: Credentials,
    generation: u64,
    is_deferred: bool,
}

impl Login {
    pub(in crate::net) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    pub(in crate::net) fn is_expiring(&self) -> bool {
        self.generation != self.cache.refresher.generation.load(Relaxed)
    }

    /// Makes the next [`Self::renew`] return `None`.
    pub(in crate::net) fn defer(&mut self) {
        self.is_deferred = true;
    }

    /// Returns newer credentials if the connection must authenticate again.
    pub(in crate::net) fn renew(&mut self) -> Option<&Credentials> {
        let was_deferred = std::mem::take(&mut self.is_deferred);
        if was_deferred || !self.is_expiring() {
            return None;
        }
        *self = self.cache.latest()?;
        Some(&self.credentials)
    }

    /// Logs only the error code, because the rest of the reply may quote the password.
    pub(in crate::net) fn log_rejection(&self, e: &Error) {
        log::warn_throttled!(
            self.cache.refresher.state.lock().rejection_log,
            "the server rejected renewed credentials with {} (event=credentials_provider_failed \
             server={}); fix the credentials provider before the previous ones expire{suppressed}",
            e.server_code().unwrap_or_default(),
            e.endpoint().unwrap_or_default(),
        );
    }
}
