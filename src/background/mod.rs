//! Schedules the periodic work of a client.
//!
//! - `task_pool`: the scheduler. It runs each [`Task`] on few threads, and lends it a connection.
//! - `service`: a task that serves the whole client. It starts on first use and stops on drop.
//! - `round`: gives a service one connection per server, paces its requests, and collects its errors.
//! - `lock`: selects one process for work that needs to be done only once.

mod lock;
mod round;
mod service;
mod task_pool;

pub(crate) use self::{
    lock::{BackgroundLock, release_locks},
    round::{Round, RoundErrors, group_by_server},
    service::{Service, ServiceHandle},
    task_pool::{ExitGuard, ExitSignal, NextStep, Task, TaskPool, exit_signal},
};
