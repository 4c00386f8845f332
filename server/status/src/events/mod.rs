//! Events that an operator cares about, such as a new primary or a full disk.

mod details;
mod merge;

use serde::{Deserialize, Serialize};

pub use details::{EventDetails, HandOverCause};
pub use merge::{MergedEvent, merge};

/// How urgent an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Normal operation.
    Info,
    /// An operator should look at it soon.
    Warning,
    /// Clients are affected, or data is at risk.
    Error,
}

impl Level {
    /// The name in the log and in the protocol.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Level::Info => "info",
            Level::Warning => "warning",
            Level::Error => "error",
        }
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident $name:literal $level:ident,)+) => {
        /// The kinds of events. Their names are a public interface and never change their meaning.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $($(#[$doc])* $kind,)+
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &[Kind] = &[$(Kind::$kind,)+];

            /// The name in the log and in the protocol.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Kind::$kind => $name,)+
                }
            }

            /// How urgent events of this kind are.
            #[must_use]
            pub const fn level(self) -> Level {
                match self {
                    $(Kind::$kind => Level::$level,)+
                }
            }
        }
    };
}

kinds! {
    /// The node has started.
    Started "started" Info,
    /// The node stops because an operator asked for it.
    Stopping "stopping" Info,
    /// The previous process of the node has ended without an orderly stop.
    CrashDetected "crash_detected" Warning,
    /// The node has a new role, or follows another primary.
    RoleChanged "role_changed" Info,
    /// The node has replaced another primary, and measured how long writes had to wait.
    TookOver "took_over" Info,
    /// The primary has not run for a while, and no other node has taken over.
    Resumed "resumed" Warning,
    /// A restore or a promotion has replaced the cluster.
    Recovered "recovered" Warning,
    /// More is known about what a recovery has cost.
    RecoveryMeasured "recovery_measured" Info,
    /// The primary has handed over to another node, because an operator asked for it, or for a preferred zone.
    HandedOver "handed_over" Info,
    /// An operator has made the node the primary, although acknowledged writes may be missing.
    PromotedWithLoss "promoted_with_loss" Warning,
    /// In mode `async`, the node has taken over without the former primary. Writes within the bound may be lost.
    FailedOverWithLoss "failed_over_with_loss" Warning,
    /// The former primary has returned, so it is known what the failover has lost.
    LossMeasured "loss_measured" Info,
    /// The node has set writes aside that a failover in mode `async` has lost.
    WritesLost "writes_lost" Warning,
    /// The node does not know a primary, so writes wait.
    PrimaryLost "primary_lost" Warning,
    /// The port of the primary refuses connections.
    PrimaryGone "primary_gone" Info,
    /// The primary has asked the node to take over.
    AskedToTakeOver "asked_to_take_over" Info,
    /// The primary has stepped down, because its disk made no progress.
    DiskStuck "disk_stuck" Warning,
    /// The primary has stepped down, because it reached too few other nodes.
    CutOff "cut_off" Warning,
    /// The primary has stepped down, because its process did not run for a while.
    Paused "paused" Warning,
    /// The node cannot do its part.
    Trouble "trouble" Warning,
    /// The node's trouble is over.
    TroubleEnded "trouble_ended" Info,
    /// The primary has lost the connection to another node.
    NodeLost "node_lost" Warning,
    /// Another node is connected to the primary again.
    NodeReturned "node_returned" Info,
    /// A spare has taken the vote of a node that is gone.
    SpareUsed "spare_used" Warning,
    /// Writes have fewer copies than intended.
    Degraded "degraded" Warning,
    /// Writes have all intended copies again.
    DegradedEnded "degraded_ended" Info,
    /// The primary cannot commit.
    WritesBlocked "writes_blocked" Error,
    /// The primary commits again.
    WritesResumed "writes_resumed" Info,
    /// The members or the commit mode of the cluster have changed.
    ClusterChanged "cluster_changed" Info,
    /// The clocks of two nodes differ by more than a second.
    ClocksDiffer "clocks_differ" Warning,
    /// The clocks of the nodes agree again.
    ClocksAgree "clocks_agree" Info,
    /// The time of the cluster differs from the clocks of its machines.
    TimeDiffers "time_differs" Warning,
    /// The time of the cluster agrees with the clocks of its machines again.
    TimeAgrees "time_agrees" Info,
    /// An operator corrects the time of the cluster.
    TimeCorrected "time_corrected" Info,
    /// A client has deleted a range of keys.
    RangeDeleted "range_deleted" Info,
    /// The node gives up old versions of keys, as an operator requested.
    HistoryDropped "history_dropped" Info,
    /// Another cluster continues the same data.
    OtherCluster "other_cluster" Error,
    /// No other cluster continues the same data any more.
    OtherClusterEnded "other_cluster_ended" Info,
    /// The primary cannot read from a linked cluster.
    LinkLost "link_lost" Warning,
    /// The primary reads from a linked cluster again.
    LinkReturned "link_returned" Info,
    /// The primary compares all keys with a linked cluster.
    LinkCompares "link_compares" Info,
    /// The comparison with a linked cluster has ended.
    LinkCompared "link_compared" Info,
    /// Values have lost against writes in a linked cluster.
    LinkConflicts "link_conflicts" Warning,
    /// The cluster was restored from a backup, and this node keeps its old data aside.
    DataSetAside "data_set_aside" Warning,
    /// An empty node cannot use the base backup of an instant restore, so it fetches all data from the primary.
    FullTransfer "full_transfer" Warning,
    /// The disk has become fuller than 80, 90 or 95 %.
    DiskFilling "disk_filling" Warning,
    /// The node rejects writes, because its disk is full.
    WritesRefused "writes_refused" Error,
    /// The node accepts writes again.
    WritesAccepted "writes_accepted" Info,
    /// Clients have reached a limit of the node.
    LimitReached "limit_reached" Warning,
    /// The archive has not made progress for a while.
    ArchiveStuck "archive_stuck" Warning,
    /// The archive has caught up again.
    ArchiveRecovered "archive_recovered" Info,
    /// The archive has writes that the log of the primary lacks, so nothing is archived.
    ArchiveDiverged "archive_diverged" Error,
    /// The settings for backups have changed, or a restored cluster has none.
    BackupSettingsChanged "backup_settings_changed" Warning,
    /// Backups would change or stop if this replica became the primary.
    BackupProblem "backup_problem" Warning,
    /// A failover to this replica would no longer change or stop backups.
    BackupProblemEnded "backup_problem_ended" Info,
    /// A base backup is complete.
    BackupCreated "backup_created" Info,
    /// A base backup failed.
    BackupFailed "backup_failed" Warning,
    /// The newest backup was restored into a scratch directory.
    TestRestoreSucceeded "test_restore_succeeded" Info,
    /// A drill has restored the backups, and measured RPO and RTO.
    DrillFinished "drill_finished" Info,
    /// A drill could not restore the backups.
    DrillFailed "drill_failed" Warning,
    /// The newest backup could not be restored into a scratch directory.
    TestRestoreFailed "test_restore_failed" Warning,
    /// Base backups were deleted, because the retention policy does not keep them.
    BackupsDeleted "backups_deleted" Info,
    /// Old backups cannot be deleted.
    PruneFailed "prune_failed" Warning,
    /// A repository has lost objects, or they cannot be read.
    RepositoryDamaged "repository_damaged" Error,
    /// A damaged repository can restore the newest write again.
    RepositoryRepaired "repository_repaired" Info,
    /// The copy of the repository has missed records, and continues from a base backup.
    CopyGap "copy_gap" Warning,
    /// The archive is so far behind that the objective `recovery.rpo` is at risk.
    RpoAtRisk "rpo_at_risk" Warning,
    /// The objective `recovery.rpo` is no longer at risk.
    RpoMet "rpo_met" Info,
    /// A restore would take so long that the objective `recovery.rto` is at risk.
    RtoAtRisk "rto_at_risk" Warning,
    /// The objective `recovery.rto` is no longer at risk.
    RtoMet "rto_met" Info,
    /// The hook did not get an event.
    HookFailed "hook_failed" Warning,
    /// A certificate expires soon.
    CertificateExpiring "certificate_expiring" Warning,
    /// The node uses a new certificate.
    CertificateReloaded "certificate_reloaded" Info,
    /// The node cannot use a new certificate and keeps the old one.
    CertificateRejected "certificate_rejected" Warning,
}

/// An event of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Time in microseconds since the Unix epoch, by the node's clock.
    pub time_us: u64,
    /// The node that reported the event.
    pub node: u64,
    /// Name of the [`Kind`].
    pub event: String,
    /// How urgent the event is.
    pub level: Level,
    /// What happened, as a sentence.
    pub text: String,
    /// The fields for programs.
    #[serde(flatten)]
    pub details: EventDetails,
}

impl Event {
    /// Decodes an event from a file or from another node, also one of an older release.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        let mut event: Self = serde_json::from_slice(json).ok()?;
        if let Some(kind) = Kind::ALL.iter().find(|kind| kind.as_str() == event.event) {
            event.details.complete_older(*kind, event.node, &event.text);
        }
        Some(event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_monitoring_page_explains_every_event() {
        let page = include_str!("../../../../docs/guides/monitoring.md");
        let names: String = page.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next()).collect();
        for kind in Kind::ALL {
            assert!(names.contains(&format!("`{}`", kind.as_str())), "{}", kind.as_str());
        }
    }

    #[test]
    fn names_are_unique() {
        let mut names: Vec<_> = Kind::ALL.iter().map(|k| k.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Kind::ALL.len());
    }
}
