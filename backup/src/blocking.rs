//! Runs blocking work, such as file access and compression, outside of the async threads.

use crate::error::Result;

/// Runs `work` on a thread that may block, and returns its result.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    #[cfg(test)]
    if crate::sim::IS_SERIAL.get() {
        return work();
    }
    tokio::task::spawn_blocking(work).await?
}
