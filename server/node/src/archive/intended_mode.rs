//! The mode that the operator has chosen, which the cluster may lack after a promotion or a restore.
//!
//! The configuration has no place for it, so it is stored in the data. `admin/mode_keeper.rs` writes it, and brings the mode back. The
//! stored settings carry it to the next restore.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use mainstay_backup::supervisor::of_store::begun_recovery;
use mainstay_engine::TimelineId;
use mainstay_engine::store::Store;
use mainstay_replication::core::ConfigurationChange;
use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::{CommitRule, Copies, Mode};
use mainstay_tasks::blocking;
use serde::{Deserialize, Serialize};

use crate::config::{parse_loss, parse_max_lag};
use crate::service::Failure;
use crate::service::system_keys::{SystemKey, read_json};

/// Everything that `cluster mode` sets. As text, it is the arguments of that command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct ModeChoice {
    pub(crate) copies: Copies,
    pub(crate) max_lag: Option<MaxLag>,
    pub(crate) accepts_loss: bool,
}

impl ModeChoice {
    pub(crate) fn of(rule: &CommitRule) -> Self {
        // A rule keeps its minimum in the other modes, but does not use it.
        let min_in_sync = if rule.mode == Mode::Sync { rule.min_in_sync } else { 1 };
        Self {
            copies: Copies { mode: rule.mode, min_in_sync },
            max_lag: rule.max_lag(),
            accepts_loss: rule.policy.accepts_loss,
        }
    }

    /// Lowers the number of copies as far as necessary for this many voters with data.
    pub(crate) fn within(self, nodes: usize) -> Self {
        Self { copies: self.copies.within(nodes), ..self }
    }

    pub(crate) const fn change(self) -> ConfigurationChange {
        match self.max_lag {
            Some(max_lag) => ConfigurationChange::Bounded { max_lag, accepts_loss: self.accepts_loss },
            None => ConfigurationChange::Mode { mode: self.copies.mode, min_in_sync: self.copies.min_in_sync },
        }
    }
}

impl fmt::Display for ModeChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Copies { mode, min_in_sync } = self.copies;
        match self.max_lag {
            Some(lag) if self.accepts_loss => write!(f, "{mode} --max-lag {lag} --loss auto"),
            Some(lag) => write!(f, "{mode} --max-lag {lag}"),
            None if min_in_sync > 1 => write!(f, "{mode} --min-in-sync {min_in_sync}"),
            None => write!(f, "{mode}"),
        }
    }
}

impl FromStr for ModeChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unknown = || format!("unknown mode {text:?}");
        let mut words = text.split(' ');
        let mode = words.next().and_then(|word| word.parse().ok()).ok_or_else(unknown)?;
        let mut choice = Self { copies: Copies { mode, min_in_sync: 1 }, max_lag: None, accepts_loss: false };
        while let Some(flag) = words.next() {
            let value = words.next().ok_or_else(unknown)?;
            match flag {
                "--min-in-sync" => choice.copies.min_in_sync = value.parse().map_err(|_| unknown())?,
                "--max-lag" => choice.max_lag = Some(parse_max_lag(value)?),
                "--loss" => choice.accepts_loss = parse_loss(value)?,
                _ => return Err(unknown()),
            }
        }
        Ok(choice)
    }
}

impl From<ModeChoice> for String {
    fn from(choice: ModeChoice) -> Self {
        choice.to_string()
    }
}

impl TryFrom<String> for ModeChoice {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// Whether the cluster runs in the intended mode, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ModeState {
    InEffect,
    /// A promotion has left too few nodes for the mode.
    Lowered,
    /// The cluster was restored, and has started in the mode of a new one.
    Restored,
}

/// The mode that the operator has chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IntendedMode {
    /// The disks of the members. Restored data has the record, too, but none of these disks.
    disks: Vec<u64>,
    pub(crate) mode: ModeChoice,
    pub(crate) state: ModeState,
    /// The zones that the cluster preferred before a restore, until it prefers all of them again.
    pub(crate) old_zones: Vec<String>,
}

impl IntendedMode {
    pub(crate) const KEY: &[u8] = &[SystemKey::IntendedMode as u8];

    /// The present mode of a cluster, as the intended one.
    pub(crate) fn of(rule: &CommitRule) -> Self {
        Self {
            disks: rule.members.iter().map(|member| member.disk.0).collect(),
            mode: ModeChoice::of(rule),
            state: ModeState::InEffect,
            old_zones: Vec::new(),
        }
    }

    /// Reads the record of the cluster with this rule, if it has written one.
    pub(crate) async fn stored(store: &Arc<Store>, rule: &CommitRule) -> Result<Option<Self>, Failure> {
        let is_own = |found: &Self| rule.members.iter().any(|member| found.disks.contains(&member.disk.0));
        Ok(read_json::<Self>(store, Self::KEY).await?.filter(is_own))
    }

    /// Reads the mode of the lost cluster from the record of the recovery that has begun this timeline.
    pub(crate) async fn of_lost_cluster(store: &Arc<Store>, rule: &CommitRule) -> Result<Option<Self>, Failure> {
        // Most clusters have never had a recovery, and ask every second.
        if store.tree().timeline().is_none_or(|start| start.parent == TimelineId(0)) {
            return Ok(None);
        }
        let store = Arc::clone(store);
        let recovery = blocking(move || Ok::<_, Failure>(begun_recovery(&store))).await?;
        Ok(recovery.and_then(|recovery| {
            let mode = recovery.old_mode?.parse().ok()?;
            Some(Self { mode, state: ModeState::Restored, old_zones: recovery.old_preferred_zones, ..Self::of(rule) })
        }))
    }

    /// Returns the intended mode as far as the data shows it.
    pub(crate) async fn read(store: &Arc<Store>, rule: &CommitRule) -> Result<Self, Failure> {
        Ok(match Self::stored(store, rule).await? {
            Some(stored) => stored,
            None => Self::of_lost_cluster(store, rule).await?.unwrap_or_else(|| Self::of(rule)),
        })
    }

    /// Returns the intended mode once the cluster has this rule.
    pub(crate) fn after(&self, rule: &CommitRule) -> Self {
        let present = Self::of(rule);
        let is_preferred = |zone| rule.policy.preferred_zones.contains(zone);
        let old_zones = if self.old_zones.iter().all(is_preferred) { Vec::new() } else { self.old_zones.clone() };
        let nodes = rule.data().len();
        let is_lowered_to = |nodes| self.mode.within(nodes) == present.mode;
        let state = match self.state {
            _ if self.mode == present.mode => ModeState::InEffect,
            ModeState::Restored => ModeState::Restored,
            ModeState::InEffect if is_lowered_to(nodes) => ModeState::Lowered,
            ModeState::Lowered if (1..=nodes).any(is_lowered_to) => ModeState::Lowered,
            // With enough nodes, only an operator can have changed the mode, perhaps through a primary of an older release.
            ModeState::InEffect | ModeState::Lowered => return Self { old_zones, ..present },
        };
        Self { mode: self.mode, state, old_zones, ..present }
    }

    /// The zones that the cluster prefers, or will prefer again.
    pub(crate) fn preferred_zones(&self, rule: &CommitRule) -> Vec<String> {
        if self.old_zones.is_empty() { rule.policy.preferred_zones.clone() } else { self.old_zones.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mode_that_a_release_has_stored_reads_back() {
        let bounded = ["async --max-lag 16MiB", "async --max-lag 1500ms --loss auto"];
        for text in ["quorum", "sync", "sync --min-in-sync 3", "semi-sync:2", "async"].into_iter().chain(bounded) {
            assert_eq!(text.parse::<ModeChoice>().unwrap().to_string(), text);
        }
        for text in ["", "fast", "sync --min-in-sync", "sync --future 2"] {
            assert!(text.parse::<ModeChoice>().is_err(), "{text:?}");
        }
    }
}
