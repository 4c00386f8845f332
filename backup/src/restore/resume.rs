//! Continues the replay of an interrupted restore.
//!
//! The engine has flushed the replayed records into tables, as far as it got. They are only used if the archive has the
//! same record at their end. Its chain hash proves that all earlier records are those of the plan, too \[I11\].

use std::collections::BTreeSet;
use std::sync::Arc;

use mainstay_engine::tree::Tree;
use mainstay_engine::{Env, Position};
use mainstay_tasks::blocking;

use super::Restore;
use crate::catalog::LogSlice;
use crate::catalog::base::table_path;
use crate::catalog::log_transfer::fetch_positions;
use crate::error::Result;
use crate::restore::destination::{has_hash, remove_manifest, remove_replayed};
use crate::restore::plan::RestorePlan;

pub(super) struct ReplayStart {
    /// The engine's manifest. `None` for an empty store.
    pub(super) manifest: Option<Vec<u8>>,
    /// The last record in the tables of the manifest.
    pub(super) position: Position,
    /// Number of the plan's records up to `position`.
    pub(super) records: u64,
    /// The log after `position`.
    pub(super) slices: Vec<LogSlice>,
}

impl ReplayStart {
    pub(super) fn at_base(plan: &RestorePlan, manifest: Option<Vec<u8>>) -> Self {
        Self { manifest, position: plan.base.at.into(), records: 0, slices: plan.slices.clone() }
    }

    fn after(plan: &RestorePlan, position: Position, manifest: Vec<u8>) -> Self {
        let done = plan.slices.iter().filter(|p| p.from <= position.lsn);
        let records = done.map(|p| p.to.min(position.lsn).0 - p.from.0 + 1).sum();
        let left = plan.slices.iter().filter(|p| p.to > position.lsn);
        let slices = left.map(|p| LogSlice { from: p.from.max(position.lsn.next()), ..*p }).collect();
        Self { manifest: Some(manifest), position, records, slices }
    }
}

impl Restore<'_> {
    /// Returns where the interrupted replay has ended. If it cannot be continued, removes what it has written.
    pub(super) async fn resume(&self, env: &Env) -> Result<Option<ReplayStart>> {
        let env = env.clone();
        let work = self.work.clone();
        let engine = self.options.engine.clone();
        let fs = Arc::clone(&self.env.fs);
        let base: BTreeSet<_> = self.plan.base.tables.iter().map(|t| t.id.0).collect();
        let flushed = blocking(move || match Tree::open(env, &work, &engine) {
            Ok(tree) => {
                let tables = tree.pinned_tables();
                let mut written = tables.tables.iter().filter(|t| !base.contains(&t.id));
                let is_intact = written.all(|t| has_hash(&*fs, &table_path(&work, t.id), t.blake3));
                Ok(is_intact.then_some((tables.position, tables.manifest)))
            }
            Err(e @ mainstay_engine::Error::Stopped(_)) => Err(e),
            Err(e) => {
                tracing::info!(error = %e, "cannot continue the interrupted replay, so it starts again");
                Ok(None)
            }
        });
        let start = match flushed.await? {
            Some((at, manifest)) if self.is_planned(at).await? => Some(ReplayStart::after(self.plan, at, manifest)),
            _ => None,
        };
        if start.is_none() {
            let fs = Arc::clone(&self.env.fs);
            let work = self.work.clone();
            let wanted = self.plan.base.tables.clone();
            blocking(move || remove_manifest(&*fs, &work).and_then(|()| remove_replayed(&*fs, &work, &wanted))).await?;
        }
        Ok(start)
    }

    /// Whether the plan replays a record with this position.
    async fn is_planned(&self, position: Position) -> Result<bool> {
        let Some(slice) = self.plan.slices.iter().find(|p| (p.from..=p.to).contains(&position.lsn)) else {
            return Ok(false);
        };
        Ok(fetch_positions(self.access, slice).await?.contains(&position))
    }
}
