//! Schedules the periodic work of a client.
//!
//! - `task_pool`: runs tasks on few threads, and lends them connections.

mod task_pool;

pub(crate) use self::task_pool::{NextStep, Task, TaskHandle, TaskPool};
