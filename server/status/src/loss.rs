//! What a failure would lose now.

use mainstay_engine::limits::records_between;
use mainstay_replication::survival::DurabilityImpact;

use super::facts::{FailureDomain, NewestBaseBackup, PrimaryFacts, ReportedValue, RepositoryFacts};

/// What a failure would lose now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PotentialLoss {
    /// No acknowledged write.
    Nothing,
    /// The last records.
    Last {
        /// The number of lost records.
        records: u64,
        /// The age of the oldest lost record in milliseconds, if it is known.
        ms: Option<u64>,
    },
    /// Everything, for this reason.
    Everything(&'static str),
    /// The loss is not known yet, for this reason. In the worst case, everything.
    Unknown(&'static str),
}

impl PotentialLoss {
    /// The age of the oldest lost write in milliseconds. `None` if it is not known, or if everything is lost.
    #[must_use]
    pub const fn ms(self) -> Option<u64> {
        match self {
            Self::Nothing => Some(0),
            Self::Last { ms, .. } => ms,
            Self::Everything(_) | Self::Unknown(_) => None,
        }
    }

    /// The number of lost records. `None` if it is not known, or if everything is lost.
    #[must_use]
    pub const fn records(self) -> Option<u64> {
        match self {
            Self::Nothing => Some(0),
            Self::Last { records, .. } => Some(records),
            Self::Everything(_) | Self::Unknown(_) => None,
        }
    }
}

impl PrimaryFacts {
    /// What is lost if the disk of the primary fails.
    #[must_use]
    pub fn primary_loss(&self) -> PotentialLoss {
        let by_progress = self.replicas.iter().max_by_key(|r| (r.durable_lsn, std::cmp::Reverse(r.lag_ms)));
        let Some(newest) = by_progress else { return self.site_loss() };
        let own_cost = self.if_lost.iter().find(|cost| cost.lost == FailureDomain::Node(self.id));
        if own_cost.is_some_and(|cost| cost.impact.durability == DurabilityImpact::Safe) {
            return PotentialLoss::Nothing;
        }
        let is_down = self.archive.as_ref().is_some_and(|archive| archive.repository.error.is_some());
        let needs_repository = |id| self.members.iter().any(|member| member.id == id && member.has_remote_tables);
        if is_down && self.replicas.iter().all(|replica| needs_repository(replica.id)) {
            return PotentialLoss::Unknown("the replicas still need the repository, which is failing");
        }
        // With a bound, the election does not wait for the replica with the newest log.
        let kept = if self.bound.is_some() { newest.durable_lsn.min(self.commit_lsn) } else { newest.durable_lsn };
        self.after(kept, newest.lag_ms)
    }

    /// What is lost with the data of all nodes.
    #[must_use]
    pub fn site_loss(&self) -> PotentialLoss {
        let Some(archive) = &self.archive else { return PotentialLoss::Everything("no repository is configured") };
        let repository = &archive.repository;
        if repository.is_gone {
            return PotentialLoss::Everything("the repository has disappeared");
        }
        if archive.is_diverged {
            return PotentialLoss::Unknown("the archive belongs to another history of this cluster");
        }
        self.damage_loss(repository).unwrap_or(match (archive.base, repository.end_lsn) {
            (NewestBaseBackup::None, _) => PotentialLoss::Everything("there is no base backup to restore from"),
            (NewestBaseBackup::At(_), Some(_)) if archive.exposure == ReportedValue::Known(None) => {
                PotentialLoss::Nothing
            }
            (NewestBaseBackup::At(_), Some(end)) => self.after(end, archive.exposure_ms()),
            _ => PotentialLoss::Unknown("no archived data is known yet"),
        })
    }

    /// What is lost with the data of all nodes and the first repository, or `None` without a copy.
    #[must_use]
    pub fn copy_loss(&self) -> Option<PotentialLoss> {
        let copy = self.archive.as_ref()?.copy.as_ref()?;
        Some(self.damage_loss(copy).unwrap_or(match copy.end_lsn {
            _ if copy.is_gone => PotentialLoss::Everything("the copy has disappeared"),
            None => PotentialLoss::Unknown("no copied data is known yet"),
            Some(end) => self.after(end, copy.lag_ms),
        }))
    }

    /// What a restore would lose because of damage, or `None` if there is none.
    fn damage_loss(&self, repository: &RepositoryFacts) -> Option<PotentialLoss> {
        Some(match repository.damage.as_ref()?.restorable {
            None => PotentialLoss::Unknown("the repository lacks objects that a restore needs"),
            Some(last) => {
                PotentialLoss::Last { records: records_between(last.lsn, self.acknowledged_lsn), ms: Some(last.age_ms) }
            }
        })
    }

    /// The loss of all acknowledged writes after a record.
    const fn after(&self, kept: u64, ms: Option<u64>) -> PotentialLoss {
        match records_between(kept, self.acknowledged_lsn) {
            0 => PotentialLoss::Nothing,
            records => PotentialLoss::Last { records, ms },
        }
    }
}
