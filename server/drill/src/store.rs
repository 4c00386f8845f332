//! The user's own object storage as the bucket of scratch clusters.

use std::sync::atomic::{AtomicU32, Ordering};

use mainstay_backup::repository::scratch::ScratchPrefix;
use mainstay_status::format::plural::counted;
use serde::Serialize;

use super::Scenario;

/// A new prefix in the store, with one repository for each run.
#[derive(Debug)]
pub struct ScratchStore {
    pub(super) prefix: ScratchPrefix,
    runs: AtomicU32,
}

/// What a report says about the store.
#[derive(Clone, Debug, Serialize)]
pub struct StoreReport {
    /// The URL that the user has given, without its options.
    pub(crate) url: String,
    /// The host of its endpoint, if the URL names one.
    pub(crate) endpoint: Option<String>,
    /// The median times of a lookup, and of the upload of a small object.
    pub(crate) latency_ms: f64,
    pub(crate) upload_latency_ms: f64,
    /// What could not be removed afterward, and why.
    pub left_behind: Option<String>,
}

impl ScratchStore {
    /// The scenarios that can use the store.
    pub const SCENARIOS: [Scenario; 3] = [Scenario::FatFinger, Scenario::RegionLoss, Scenario::InstantRestore];

    pub fn new(url: &str) -> anyhow::Result<Self> {
        Ok(Self { prefix: ScratchPrefix::below(url)?, runs: AtomicU32::new(0) })
    }

    /// Returns the name of a repository that no other run has.
    pub(super) fn next_name(&self) -> String {
        format!("run-{}", self.runs.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Measures the latency. That also shows wrong credentials before any node starts.
    pub(super) async fn measure(&self) -> anyhow::Result<StoreReport> {
        let [latency_ms, upload_latency_ms] = self.prefix.latency().await?.map(|time| time.as_secs_f64() * 1e3);
        let url = self.prefix.url().rsplit_once('/').map_or("", |(parent, _)| parent).to_owned();
        let address = url::Url::parse(&self.prefix.repository(""))?;
        let endpoint = address.query_pairs().find(|(name, _)| name == "endpoint").map(|(_, host)| host.into_owned());
        Ok(StoreReport { url, endpoint, latency_ms, upload_latency_ms, left_behind: None })
    }

    /// Says what is left if the removal is interrupted.
    pub fn interrupted(&self) -> String {
        format!("the removal of {} was interrupted; delete it", self.prefix.url())
    }

    /// Deletes all objects in the prefix. The nodes must have ended. Says what is left, if anything.
    pub async fn remove(&self) -> Option<String> {
        let url = self.prefix.url();
        match self.prefix.remove().await {
            Ok(left) if left.objects == 0 => None,
            Ok(left) => {
                let why = left.refusal.map(|e| format!(": {e}")).unwrap_or_default();
                Some(format!("{} under {url} could not be removed; delete them{why}", counted(left.objects, "object")))
            }
            Err(e) => Some(format!("{url} could not be removed; delete it if it exists: {e}")),
        }
    }
}
