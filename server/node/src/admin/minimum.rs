//! Brings back the copies that a promotion has given up.
//!
//! A promotion that declares nodes destroyed lowers the mode to what the remaining ones can satisfy. The configuration has no
//! place for the mode before that, so each primary stores it in the data, and raises the mode again as nodes return. Only an
//! operator's change of the mode replaces it.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Epoch;
use mainstay_engine::store::Store;
use mainstay_replication::core::ConfigurationChange;
use mainstay_replication::rule::{CommitRule, Copies, Mode, Part};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout_at};

use super::ClusterAdmin;
use super::cluster::failure;
use crate::service::system_keys::{SystemKey, commit_json, read_json, write_json};
use crate::service::{Failure, RoleChecks};

const KEY: &[u8] = &[SystemKey::IntendedMode as u8];
/// Time between two comparisons of the intended mode with the present one.
const INTERVAL: Duration = Duration::from_secs(1);

/// The mode that the operator has chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct IntendedMode {
    /// The disks of the members. Restored data has the record, too, but none of these disks.
    disks: Vec<u64>,
    mode: String,
    min_in_sync: u8,
    /// Whether the cluster runs with fewer copies, until its nodes are back.
    is_lowered: bool,
}

impl IntendedMode {
    fn of(rule: &CommitRule) -> Self {
        let disks = rule.members.iter().map(|member| member.disk.0).collect();
        Self { disks, mode: rule.mode.to_string(), min_in_sync: rule.min_in_sync, is_lowered: false }
    }

    fn copies(&self) -> Option<Copies> {
        Some(Copies { mode: self.mode.parse().ok()?, min_in_sync: self.min_in_sync })
    }

    fn is_for(&self, rule: &CommitRule) -> bool {
        rule.members.iter().any(|member| self.disks.contains(&member.disk.0))
    }

    /// Returns the intended mode once the cluster has this rule.
    fn after(&self, rule: &CommitRule) -> Self {
        let present = rule.copies();
        let Some(intended) = self.copies().filter(|intended| *intended != present) else { return Self::of(rule) };
        let nodes = rule.data().len();
        // With enough nodes, only a primary of an older release can have changed the mode, for an operator.
        let least_nodes = if self.is_lowered { 1 } else { nodes };
        if !(least_nodes..=nodes).any(|nodes| intended.within(nodes) == present) {
            return Self::of(rule);
        }
        Self { disks: Self::of(rule).disks, is_lowered: true, ..self.clone() }
    }
}

/// What the primary knows about the intended mode.
#[derive(Debug, Default)]
pub(super) struct ModeKeeper {
    intended: parking_lot::Mutex<Option<IntendedMode>>,
    /// The mode that this node knew before it was promoted. It counts if the data has no record.
    before_promotion: parking_lot::Mutex<Option<IntendedMode>>,
    /// Held during a change of the mode, so that an automatic one never replaces that of an operator.
    changing: Mutex<()>,
    changed: Notify,
}

/// Returns the arguments of `cluster mode` for a number of copies.
fn arguments(Copies { mode, min_in_sync }: Copies) -> String {
    if mode == Mode::Sync { format!("sync --min-in-sync {min_in_sync}") } else { mode.to_string() }
}

impl ClusterAdmin {
    fn rule(&self) -> Option<CommitRule> {
        self.driver.cluster().configuration.as_ref().map(|configuration| configuration.rule.clone())
    }

    /// Returns the arguments of `cluster mode` for the mode that returns with the nodes, if a promotion has lowered it.
    pub(super) fn awaited_mode(&self) -> Option<String> {
        let intended = self.mode.intended.lock().as_ref()?.after(&self.rule()?);
        intended.copies().filter(|_| intended.is_lowered).map(arguments)
    }

    /// Executes a promotion. Also returns a note if it has lowered the mode.
    pub(super) async fn noting_mode<T>(&self, promotion: impl Future<Output = T>) -> (T, Option<String>) {
        let before = self.rule();
        *self.mode.before_promotion.lock() = before.as_ref().map(IntendedMode::of);
        let done = promotion.await;
        let change = before.zip(self.rule()).map(|(before, now)| [before.copies(), now.copies()]);
        let note = change.filter(|[before, now]| before != now).map(|change| {
            let [before, now] = change.map(arguments);
            format!(
                "too few nodes are left for mode {before}, so the cluster runs in mode {now} until others have joined"
            )
        });
        (done, note)
    }

    /// Executes an operator's change of the mode, which is the intended one from then on.
    pub(super) async fn choose_mode(&self, change: ConfigurationChange) -> Result<(), Failure> {
        let _changing = self.mode.changing.lock().await;
        self.driver.change(change).await.map_err(failure)?;
        let Some(chosen) = self.rule().as_ref().map(IntendedMode::of) else { return Ok(()) };
        // The operator may confirm the lowered mode. Only the record then tells the next primary not to raise it.
        let is_lowered = self.mode.intended.lock().as_ref().is_some_and(|intended| intended.is_lowered);
        if is_lowered {
            let (store, epoch, _) = self.driver.require_primary()?;
            commit_json(&self.driver, store, epoch, KEY, &chosen).await?;
        }
        *self.mode.intended.lock() = Some(chosen);
        self.mode.changed.notify_one();
        Ok(())
    }

    /// Stores the intended mode, and returns to it. Runs while this node is the primary of `epoch`.
    pub(super) async fn keep_mode(&self, store: Arc<Store>, epoch: Epoch) {
        // Another primary may have stored a newer mode. However this term ends, the next one must read it.
        let _forget = Forget(&self.mode);
        let mut stored = loop {
            match read_json::<IntendedMode>(&store, KEY).await {
                Ok(found) => break found.filter(|found| self.rule().is_some_and(|rule| found.is_for(&rule))),
                Err(_) => sleep(INTERVAL).await,
            }
        };
        let mut known = stored.clone().or(self.mode.before_promotion.lock().take());
        loop {
            let changing = self.mode.changing.lock().await;
            let Some(rule) = self.rule() else { return };
            let chosen = self.mode.intended.lock().clone().or(known.take());
            let intended = chosen.map_or_else(|| IntendedMode::of(&rule), |chosen| chosen.after(&rule));
            *self.mode.intended.lock() = Some(intended.clone());
            // A promotion cannot lower a mode that one node satisfies, so most clusters need no record.
            let can_be_lowered = intended.copies().is_some_and(|copies| copies.within(1) != copies);
            let is_new = stored.as_ref().map_or(can_be_lowered, |stored| *stored != intended);
            if is_new && write_json(&store, epoch, KEY, &intended).await.is_ok() {
                stored = Some(intended.clone());
            }
            if let Some(copies) = intended.copies().filter(|_| intended.is_lowered) {
                self.raise(&rule, copies).await;
            }
            drop(changing);
            let _ = timeout_at(mainstay_tasks::periodic::next(INTERVAL), self.mode.changed.notified()).await;
        }
    }

    /// Raises the mode as far toward `intended` as the voters allow that have caught up.
    async fn raise(&self, rule: &CommitRule, intended: Copies) {
        let caught_up = self.driver.cluster().caught_up.clone();
        let ready =
            rule.members.iter().filter(|member| member.part == Part::Voter && caught_up.contains(&member.node)).count();
        let possible = intended.within(ready);
        let is_higher = !(ready..=rule.data().len()).any(|nodes| intended.within(nodes) == rule.copies());
        let Copies { mode, min_in_sync } = possible;
        // After a refusal, the next comparison tries again.
        if is_higher && self.driver.change(ConfigurationChange::Mode { mode, min_in_sync }).await.is_ok() {
            tracing::info!(
                "enough nodes have joined since the promotion, so the cluster runs in mode {}",
                arguments(possible)
            );
        }
    }
}

/// Forgets the intended mode when it is dropped.
struct Forget<'a>(&'a ModeKeeper);

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        *self.0.intended.lock() = None;
    }
}
