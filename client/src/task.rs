//! Background tasks whose owner notices when they end.

use tokio::task::AbortHandle;

use crate::fork::process_id;

/// A task that ends when this handle is dropped, or when its runtime shuts down.
#[derive(Debug)]
pub(crate) struct BackgroundTask {
    handle: AbortHandle,
    process: u32,
}

impl BackgroundTask {
    /// Starts a task. Must be called in a tokio runtime.
    pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { handle: tokio::spawn(task).abort_handle(), process: process_id() }
    }

    /// Whether the task still runs. A forked process inherits no running task.
    pub(crate) fn is_running(&self) -> bool {
        !self.handle.is_finished() && self.process == process_id()
    }
}

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        self.handle.abort();
    }
}
