//! Runs the short reads that have to wait for the disk.
//!
//! An async worker serves many connections, so it reads only what is in memory: see [`mainstay_engine::table::from_memory`].
//! Other reads come here, and many of them wait for the disk at the same time.

use std::sync::Arc;

use mainstay_engine::table::NotInMemory;
use mainstay_tasks::blocking;

use crate::service::{Failure, Service};

/// Maximum number of reads that wait for the disk at the same time. Each needs a thread.
pub(crate) const DISK_READS_MAX: usize = 64;
/// A read counts once for each this many bytes that it has missed. That limits the memory for large values.
const BYTES_PER_READ: usize = 512 << 10;

impl Service {
    /// Repeats a read on a thread that may wait for the disk, as soon as one is free.
    pub(crate) async fn read_from_disk<T: Send + 'static>(
        &self,
        missed: NotInMemory,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let weight = missed.bytes.div_ceil(BYTES_PER_READ).clamp(1, DISK_READS_MAX / 2);
        let permit = Arc::clone(&self.disk_reads).acquire_many_owned(weight as u32).await;
        blocking(move || {
            // The read continues if the client cancels the call.
            let _permit = permit;
            Ok(read())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::ReadAt;
    use crate::service::testing::{COLD_KEYS, HOT, TestService, cold, soon, until_held};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_limited_number_of_gets_wait_for_the_disk_together_and_hold_up_no_other() {
        let node = TestService::start().await;
        let stall = node.fs.stall_reads();
        let get = |key: String| {
            let service = node.service.clone();
            tokio::spawn(async move { service.get(&[key], ReadAt::default()).await.unwrap().0.len() })
        };
        let gets: Vec<_> = (1..COLD_KEYS).map(cold).map(get).collect();
        until_held(&stall, DISK_READS_MAX).await;
        assert_eq!(soon("a get from memory", get(HOT.to_owned())).await.unwrap(), 1);
        assert_eq!(stall.waiting() as usize, DISK_READS_MAX);
        drop(stall);
        for get in gets {
            assert_eq!(get.await.unwrap(), 1);
        }
    }
}
