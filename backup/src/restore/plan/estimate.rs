//! Measures how fast the repository delivers the objects of a plan, without writing anything.

use std::ops::Range;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;

use super::RestorePlan;
use crate::error::Result;
use crate::evidence::speed::{RestoreSize, RestoreSpeed};
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::documents::TableRef;
use crate::repository::in_flight::{BYTES_MAX, REQUESTS_MAX, TransferLimiter, ranges};
use crate::repository::probe::latency;
use crate::restore::selection::BaseSelection;

/// If the first, small sample takes longer, the network is the limit, and a large sample would only take more time.
const SLOW: Duration = Duration::from_secs(2);

/// What a restore has to download, and how fast the repository has delivered a part of that.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DownloadEstimate {
    /// What the restore has to download.
    pub size: RestoreSize,
    /// The speed of a restore that only had to download.
    pub speed: RestoreSpeed,
    /// The measured download rate in bytes per second.
    pub download_rate: f64,
}

impl DownloadEstimate {
    /// The predicted time of all downloads.
    #[must_use]
    pub fn time(&self) -> Duration {
        self.speed.extrapolate(self.size).total()
    }
}

/// The result of [`RestorePlan::rehearse`].
#[derive(Debug)]
pub struct Rehearsal {
    /// The plan without the objects that have turned out to be unusable.
    pub plan: RestorePlan,
    /// How long the download for that plan takes.
    pub estimate: DownloadEstimate,
}

/// One request of a sample.
struct SampleRead {
    name: ObjectName,
    range: Range<u64>,
}

impl RestorePlan {
    /// As [`RestorePlan::estimate`], but does without the objects that turn out to be unusable, as a restore would.
    ///
    /// # Errors
    /// `Lost`, or an error of the store.
    pub async fn rehearse(mut self, repository: &Repository) -> Result<Rehearsal> {
        let mut unusable = Vec::new();
        loop {
            match self.estimate(repository).await {
                Ok(estimate) => return Ok(Rehearsal { plan: self, estimate }),
                Err(e) => self = self.avoiding(repository, e, &mut unusable).await?,
            }
        }
    }

    /// Downloads up to 80 MiB of the largest objects, as many at once as a restore does.
    /// [`try_out`](crate::restore::speed::try_out) adds the disk and the replay.
    ///
    /// # Errors
    /// An error of the store.
    pub fn estimate<'a>(&'a self, repository: &'a Repository) -> BoxFuture<'a, Result<DownloadEstimate>> {
        Box::pin(async move {
            let access = repository.access().await?;
            let clock = &repository.env().clock;
            let latency = latency(&access, repository.env()).await?;
            let limits = TransferLimiter::new(&access);
            let tables = match &self.prefix {
                Some(prefix) => BaseSelection::of(&access, &self.base, prefix.as_bytes()).await?.sizes().collect(),
                None => self.base.tables.clone(),
            };
            let mut bytes = 0;
            let mut elapsed = Duration::ZERO;
            // The first sample lets the limits grow, as they do at the start of a restore.
            for share in [4, 1] {
                let reads = self.sample(&tables, BYTES_MAX / share, REQUESTS_MAX / share as usize).into_iter();
                let access = access.clone();
                let reads = reads.map(move |SampleRead { name, range }| {
                    let access = access.clone();
                    (range.end - range.start, async move { Ok(access.get_range(&name, range).await?.len()) })
                });
                let started = clock.monotonic();
                bytes = limits.in_order(reads).try_fold(0, |sum, n| std::future::ready(Ok(sum + n as u64))).await?;
                elapsed = clock.monotonic().saturating_sub(started);
                if elapsed > SLOW {
                    break;
                }
            }
            let size = RestoreSize {
                base_bytes: tables.iter().map(|t| t.bytes).fold(0, u64::saturating_add),
                // A restore of a prefix also reads the end of each table.
                tables: self.base.tables.len() as u64,
                log_bytes: self.log_bytes(),
                objects: self.slices.len() as u64,
            };
            let speed = RestoreSpeed {
                table_bytes: bytes,
                tables: elapsed,
                log_bytes: bytes,
                log: elapsed,
                objects: 0,
                latency,
            };
            let download_rate = (bytes as f64 / elapsed.as_secs_f64().max(1e-6)).max(1.0);
            Ok(DownloadEstimate { size, speed, download_rate })
        })
    }

    /// Returns ranges of the largest objects.
    fn sample(&self, tables: &[TableRef], bytes_max: u64, requests_max: usize) -> Vec<SampleRead> {
        let tables = tables.iter().map(|t| (t.bytes, ObjectName::Table(t.blake3)));
        let log = self.slices.iter().map(|p| (p.bytes, ObjectName::Wal(p.name)));
        let manifest = (self.base.manifest.bytes, ObjectName::Manifest(self.base.manifest.blake3));
        let mut objects: Vec<_> = tables.chain(log).chain([manifest]).collect();
        objects.sort_unstable_by(|a, b| b.cmp(a));
        let all =
            objects.into_iter().flat_map(|(bytes, name)| ranges(bytes).map(move |range| SampleRead { name, range }));
        let mut sum = 0;
        let fits = |SampleRead { range, .. }: &SampleRead| {
            sum += range.end - range.start;
            sum <= bytes_max
        };
        all.take_while(fits).take(requests_max).collect()
    }
}
