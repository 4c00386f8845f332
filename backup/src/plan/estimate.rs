//! Predicts how long the download of a restore will take, by measuring the rate.

use futures::{StreamExt, TryStreamExt, stream};

use super::RestorePlan;
use crate::error::Result;
use crate::repository::Repository;
use crate::repository::names::ObjectName;
use crate::table_upload::PART_BYTES;

/// Number of objects to read for the measurement. A restore also reads four at the same time.
const SAMPLE: usize = 4;

/// The predicted duration of a download.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    /// The duration in seconds.
    pub seconds: f64,
    /// The measured download rate in bytes per second.
    pub download_rate: f64,
}

impl RestorePlan {
    /// Downloads up to 32 MiB of the largest objects, and predicts from the rate how long all downloads will take. Replaying
    /// the log is not included.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn estimate(&self, repository: &Repository) -> Result<Estimate> {
        let access = repository.access().await?;
        let tables = self.base.tables.iter().map(|t| (t.bytes, ObjectName::Table(t.blake3)));
        let log = self.pieces.iter().map(|p| (p.bytes, ObjectName::Wal(p.name)));
        let manifest = (self.base.manifest.bytes, ObjectName::Manifest(self.base.manifest.blake3));
        let mut objects: Vec<_> = tables.chain(log).chain([manifest]).collect();
        objects.sort_unstable_by(|a, b| b.cmp(a));
        let clock = &repository.env().clock;
        let started = clock.monotonic();
        let read = |(bytes, name): (u64, ObjectName)| {
            let access = &access;
            async move { access.get_range(&name, 0..bytes.min(PART_BYTES as u64)).await }
        };
        let sample = stream::iter(objects.into_iter().take(SAMPLE)).map(read).buffer_unordered(SAMPLE);
        let bytes = sample.try_fold(0, |sum, part| async move { Ok(sum + part.len()) }).await?;
        let elapsed = clock.monotonic().saturating_sub(started).as_secs_f64().max(1e-6);
        let download_rate = bytes as f64 / elapsed;
        let seconds = self.fetch_bytes() as f64 / download_rate.max(1.0);
        Ok(Estimate { seconds, download_rate })
    }
}
