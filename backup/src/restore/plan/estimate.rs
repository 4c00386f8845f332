//! Predicts how long the download of a restore will take, by measuring the rate and the latency.

use std::ops::Range;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;

use super::RestorePlan;
use crate::error::Result;
use crate::evidence::speed::ROUND_TRIPS;
use crate::names::ObjectName;
use crate::repository::Repository;
use crate::repository::documents::TableRef;
use crate::repository::in_flight::{BYTES_MAX, REQUESTS_MAX, TransferLimiter, ranges};
use crate::repository::probe::latency;
use crate::restore::selection::BaseSelection;

/// If the first, small sample takes longer, the network is the limit, and a large sample would only take more time.
const SLOW: Duration = Duration::from_secs(2);

/// The predicted duration of a download.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DownloadEstimate {
    /// The duration in seconds.
    pub seconds: f64,
    /// The measured download rate in bytes per second.
    pub download_rate: f64,
    /// The measured time of a request that transfers nothing.
    pub latency: Duration,
}

impl RestorePlan {
    /// As [`RestorePlan::estimate`], but does without the objects that turn out to be unusable, as a restore would.
    ///
    /// # Errors
    /// `Lost`, or an error of the store.
    pub async fn rehearse(mut self, repository: &Repository) -> Result<(Self, DownloadEstimate)> {
        let mut unusable = Vec::new();
        loop {
            match self.estimate(repository).await {
                Ok(estimate) => return Ok((self, estimate)),
                Err(e) => self = self.avoiding(repository, e, &mut unusable).await?,
            }
        }
    }

    /// Downloads up to 80 MiB of the largest objects, as many at once as a restore does, and predicts how long all downloads
    /// will take. [`predict`](crate::restore::speed::predict) adds the disk and the replay.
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
            let mut download_rate = 1.0;
            // The first sample lets the limits grow, as they do at the start of a restore.
            for share in [4, 1] {
                let reads = self.sample(&tables, BYTES_MAX / share, REQUESTS_MAX / share as usize).into_iter();
                let access = access.clone();
                let reads = reads.map(move |(name, range)| {
                    let access = access.clone();
                    (range.end - range.start, async move { Ok(access.get_range(&name, range).await?.len()) })
                });
                let started = clock.monotonic();
                let bytes = limits.in_order(reads).try_fold(0, |sum, n| std::future::ready(Ok(sum + n))).await?;
                let elapsed = clock.monotonic().saturating_sub(started);
                download_rate = (bytes as f64 / elapsed.as_secs_f64().max(1e-6)).max(1.0);
                if elapsed > SLOW {
                    break;
                }
            }
            // Large objects take as long as their bytes, and small ones as long as their requests.
            let time = |bytes: u64, requests: usize| {
                (bytes as f64 / download_rate).max(latency.as_secs_f64() * requests.div_ceil(limits.width()) as f64)
            };
            let table_bytes = tables.iter().map(|t| t.bytes).fold(0, u64::saturating_add);
            // A table needs two requests, and half as many tables are in progress as log objects.
            let tables = time(table_bytes, (4 * tables.len()).max(self.base.tables.len()));
            let log = time(self.fetch_bytes().saturating_sub(self.bytes_of(|_| true)), self.slices.len());
            Ok(DownloadEstimate {
                seconds: (latency * ROUND_TRIPS).as_secs_f64() + tables + log,
                download_rate,
                latency,
            })
        })
    }

    /// Returns ranges of the largest objects.
    fn sample(&self, tables: &[TableRef], bytes_max: u64, requests_max: usize) -> Vec<(ObjectName, Range<u64>)> {
        let tables = tables.iter().map(|t| (t.bytes, ObjectName::Table(t.blake3)));
        let log = self.slices.iter().map(|p| (p.bytes, ObjectName::Wal(p.name)));
        let manifest = (self.base.manifest.bytes, ObjectName::Manifest(self.base.manifest.blake3));
        let mut objects: Vec<_> = tables.chain(log).chain([manifest]).collect();
        objects.sort_unstable_by(|a, b| b.cmp(a));
        let all = objects.into_iter().flat_map(|(bytes, name)| ranges(bytes).map(move |range| (name, range)));
        let mut sum = 0;
        let fits = |(_, range): &(ObjectName, Range<u64>)| {
            sum += range.end - range.start;
            sum <= bytes_max
        };
        all.take_while(fits).take(requests_max).collect()
    }
}
