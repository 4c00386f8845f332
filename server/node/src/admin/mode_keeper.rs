//! Brings back the mode that the cluster had before a promotion or a restore.
//!
//! A promotion that declares nodes destroyed lowers the mode to what the remaining ones can satisfy. A restored cluster starts in the
//! mode of a new one, without preferred zones. Each primary stores the [`IntendedMode`], and returns to it as nodes catch up. Only an
//! operator's change replaces it.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Epoch;
use mainstay_engine::store::Store;
use mainstay_replication::core::ConfigurationChange;
use mainstay_replication::rule::{CommitRule, Copies, Mode, Part};
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout_at};

use super::ClusterAdmin;
use super::cluster::failure;
use super::report::SafetySettings;
use crate::archive::{IntendedMode, ModeChoice, ModeState};
use crate::service::system_keys::{commit_json, write_json};
use crate::service::{Failure, Leadership, RoleChecks};

/// Time between two comparisons of the intended mode with the present one.
const INTERVAL: Duration = Duration::from_secs(1);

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

/// What the cluster lacks of its intended settings.
#[derive(Default)]
pub(super) struct AwaitedSettings {
    pub(super) mode: Option<ModeChoice>,
    /// Whether the mode is that of the cluster which this one was restored from.
    pub(super) is_restored: bool,
    pub(super) zones: Vec<String>,
}

/// The result of a promotion.
pub(super) struct NotedPromotion<T> {
    pub(super) done: T,
    /// Set if the promotion has lowered the mode.
    pub(super) note: Option<String>,
}

/// What a new primary finds in the data.
struct FirstReading {
    stored: Option<IntendedMode>,
    /// The mode of the lost cluster. It counts only until a primary has stored a record.
    inherited: Option<IntendedMode>,
}

/// Returns the arguments of `cluster mode` for a number of copies.
fn arguments(Copies { mode, min_in_sync }: Copies) -> String {
    if mode == Mode::Sync { format!("sync --min-in-sync {min_in_sync}") } else { mode.to_string() }
}

/// Returns the mode that comes closest to the intended one with `ready` voters, if that is better than the present mode.
fn next_mode(intended: &IntendedMode, rule: &CommitRule, ready: usize) -> Option<ModeChoice> {
    let voters = rule.data().len();
    let possible = intended.mode.within(ready);
    let is_reached = (ready..=voters).any(|nodes| intended.mode.within(nodes) == ModeChoice::of(rule));
    let is_safe = match intended.state {
        ModeState::InEffect => false,
        ModeState::Lowered => true,
        // The present mode may be `quorum`. A step that counts only some voters would give writes fewer copies than that.
        ModeState::Restored => ready > voters / 2 && possible == intended.mode.within(voters),
    };
    (is_safe && !is_reached).then_some(possible)
}

impl ClusterAdmin {
    fn rule(&self) -> Option<CommitRule> {
        self.driver.cluster().configuration.as_ref().map(|configuration| configuration.rule.clone())
    }

    /// Returns the mode and the preferred zones that return with the nodes.
    pub(super) fn awaited(&self) -> AwaitedSettings {
        let known = self.mode.intended.lock().clone();
        let Some((known, rule)) = known.zip(self.rule()) else { return AwaitedSettings::default() };
        let IntendedMode { mode, state, mut old_zones, .. } = known.after(&rule);
        old_zones.retain(|zone| !rule.policy.preferred_zones.contains(zone));
        AwaitedSettings {
            mode: (state != ModeState::InEffect).then_some(mode),
            is_restored: state == ModeState::Restored,
            zones: old_zones,
        }
    }

    /// Executes a promotion. Also returns a note if it has lowered the mode.
    pub(super) async fn noting_mode<T>(&self, promotion: impl Future<Output = T>) -> NotedPromotion<T> {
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
        NotedPromotion { done, note }
    }

    /// Executes an operator's change of the mode, which is the intended one from then on.
    pub(super) async fn choose_mode(&self, change: ConfigurationChange) -> Result<(), Failure> {
        self.choose(change, |intended, rule| {
            intended.mode = ModeChoice::of(rule);
            intended.state = ModeState::InEffect;
        })
        .await
    }

    /// Executes an operator's choice of the preferred zones, which replaces those from before a restore.
    pub(super) async fn choose_zones(&self, zones: Vec<String>) -> Result<(), Failure> {
        self.choose(ConfigurationChange::PreferZones(zones), |intended, _| intended.old_zones.clear()).await
    }

    async fn choose(
        &self,
        change: ConfigurationChange,
        note: impl FnOnce(&mut IntendedMode, &CommitRule),
    ) -> Result<(), Failure> {
        let _changing = self.mode.changing.lock().await;
        let old_rule = self.rule();
        self.driver.change(change).await.map_err(failure)?;
        let Some(store) = self.driver.store() else { return Ok(()) };
        let Some((old_rule, rule)) = old_rule.zip(self.rule()) else { return Ok(()) };
        let known = self.mode.intended.lock().clone();
        // A new primary may not have read the record yet.
        let before = match known {
            Some(known) => known.after(&old_rule),
            None => IntendedMode::read(store, &rule).await?.after(&old_rule),
        };
        let mut chosen = before.clone();
        note(&mut chosen, &rule);
        // Only the record tells the next primary not to return to what the operator has just replaced.
        if (chosen.state, &chosen.old_zones) != (before.state, &before.old_zones) {
            let Leadership { store, epoch, .. } = self.driver.require_primary()?;
            commit_json(&self.driver, store, epoch, IntendedMode::KEY, &chosen).await?;
        }
        *self.mode.intended.lock() = Some(chosen);
        self.mode.changed.notify_one();
        Ok(())
    }

    async fn read_mode(&self, store: &Arc<Store>, own: SafetySettings) -> Option<FirstReading> {
        let rule = self.rule()?;
        let stored = IntendedMode::stored(store, &rule).await.ok()?;
        let mut inherited = IntendedMode::of_lost_cluster(store, &rule).await.ok()?;
        // The operator has started the new cluster with another mode. A change would also keep this node from restarting.
        if let Some(old) = inherited.as_mut().filter(|old| !own.differences(old.mode).is_empty()) {
            old.mode = ModeChoice::of(&rule);
        }
        Some(FirstReading { stored, inherited })
    }

    /// Stores the intended mode, and returns to it. Runs while this node is the primary of `epoch`.
    pub(super) async fn keep_mode(&self, store: Arc<Store>, epoch: Epoch, own: SafetySettings) {
        // Another primary may have stored a newer mode. However this term ends, the next one must read it.
        let _forget = Forget(&self.mode);
        let FirstReading { mut stored, inherited } = loop {
            match self.read_mode(&store, own).await {
                Some(found) => break found,
                None => sleep(INTERVAL).await,
            }
        };
        let is_restored = inherited.is_some();
        let mut known = stored.clone().or(inherited).or(self.mode.before_promotion.lock().take());
        loop {
            let changing = self.mode.changing.lock().await;
            let Some(rule) = self.rule() else { return };
            let chosen = self.mode.intended.lock().clone().or(known.take());
            let intended = chosen.map_or_else(|| IntendedMode::of(&rule), |chosen| chosen.after(&rule));
            *self.mode.intended.lock() = Some(intended.clone());
            // A promotion cannot lower a mode that one node satisfies, so most clusters need no record.
            let needs_record = is_restored || intended.mode.within(1) != intended.mode;
            let is_new = stored.as_ref().map_or(needs_record, |stored| *stored != intended);
            if is_new && write_json(&store, epoch, IntendedMode::KEY, &intended).await.is_ok() {
                stored = Some(intended.clone());
            }
            // After a refusal, the next comparison tries again.
            if let Some(change) = self.next_change(&intended, &rule) {
                let _ = self.driver.change(change).await;
            }
            drop(changing);
            let _ = timeout_at(mainstay_tasks::periodic::next(INTERVAL), self.mode.changed.notified()).await;
        }
    }

    /// Returns the next step toward the intended mode and the old zones that the voters allow.
    fn next_change(&self, intended: &IntendedMode, rule: &CommitRule) -> Option<ConfigurationChange> {
        let caught_up = self.driver.cluster().caught_up.clone();
        let voters = rule.members.iter().filter(|member| member.part == Part::Voter);
        let ready = voters.clone().filter(|member| caught_up.contains(&member.node)).count();
        if let Some(mode) = next_mode(intended, rule, ready) {
            return Some(mode.change());
        }
        let mut zones = intended.old_zones.clone();
        zones.retain(|zone| voters.clone().any(|member| member.zone == *zone));
        let is_news = zones.iter().any(|zone| !rule.policy.preferred_zones.contains(zone));
        is_news.then_some(ConfigurationChange::PreferZones(zones))
    }
}

/// Forgets the intended mode when it is dropped.
struct Forget<'a>(&'a ModeKeeper);

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        *self.0.intended.lock() = None;
    }
}
