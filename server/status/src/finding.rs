//! A finding: one thing that an operator should know about a cluster, or must do.

use serde::{Serialize, Serializer};

/// Whether an operator has to act. Only warnings change the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Something needs attention.
    Warning,
    /// The condition may be intended, and can last forever.
    Note,
}

impl Level {
    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

impl Serialize for Level {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self.as_str())
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal, $level:ident, $runbook:expr;)*) => {
        /// What a finding is about. Programs rely on the names.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
        pub enum Kind {
            $($(#[$doc])* #[serde(rename = $name)] $kind,)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// The name in JSON and in metrics.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }

            /// Whether findings of this kind are warnings or notes.
            #[must_use]
            pub const fn level(self) -> Level {
                match self { $(Self::$kind => Level::$level,)* }
            }

            /// The argument for `mainstay runbook`, unless the text of the finding says all that there is to do.
            #[must_use]
            pub const fn runbook(self) -> Option<&'static str> {
                match self { $(Self::$kind => $runbook,)* }
            }
        }
    };
}

kinds! {
    /// No node that answers is the primary.
    NoPrimary = "no_primary", Warning, Some("no-primary");
    /// There is a primary, but it cannot commit.
    WritesBlocked = "writes_blocked", Warning, Some("writes-blocked");
    /// The endpoints belong to two clusters, or another cluster continues the same data.
    TwoClusters = "two_clusters", Warning, Some("two-clusters");
    /// The hook for a new primary waits for a repository that fails.
    HookWaits = "hook_waits", Warning, None;
    /// A node does not answer this command or the primary.
    NodeLost = "node_lost", Warning, Some("node-lost");
    /// A node cannot do its part.
    NodeInTrouble = "node_in_trouble", Warning, Some("node-in-trouble");
    /// A node knows of damage on its disk.
    DataDamaged = "data_damaged", Warning, Some("data-damaged");
    /// A node still needs the repository after an instant restore.
    DataRemote = "data_remote", Warning, None;
    /// The indexes of a node's tables do not fit into its memory, so reads are slow.
    MemoryLow = "memory_low", Warning, None;
    /// The cluster survives fewer failures than its members and its mode allow.
    SurvivesTooFew = "survives_too_few", Warning, Some("survives-no-failure");
    /// Two voters follow the primary, but do not reach each other.
    ConnectionBroken = "connection_broken", Warning, Some("survives-no-failure");
    /// The disk of a voter is too slow for an election.
    DiskSlow = "disk_slow", Warning, Some("survives-no-failure");
    /// The loss of a zone would cost less if a spare had the vote of another node.
    VoteMisplaced = "vote_misplaced", Warning, Some("zone-critical");
    /// Writes have fewer copies than intended.
    Degraded = "degraded", Warning, Some("degraded");
    /// The cluster lacks the mode that it had before a promotion or a restore, until enough nodes have joined.
    ModeLowered = "mode_lowered", Warning, None;
    /// A restored cluster returns to a mode or to preferred zones if it gets the nodes for them.
    SettingAwaited = "setting_awaited", Note, None;
    /// A node's own settings name another mode, minimum or bound than the cluster has.
    ModeDiffers = "mode_differs", Warning, None;
    /// A replica is far behind, or holds back writes.
    ReplicaLagging = "replica_lagging", Warning, Some("replica-lagging");
    /// Users cannot log in until an administrator has confirmed them.
    UsersSuspended = "users_suspended", Warning, None;
    /// The nodes have different settings for access.
    AccessDiffers = "access_differs", Warning, None;
    /// A member listens on all addresses, and does not know at which one others reach it.
    AddressUnknown = "address_unknown", Warning, None;
    /// The clocks of two nodes differ.
    ClocksDiffer = "clocks_differ", Warning, Some("clocks-differ");
    /// The time of the cluster differs from the clocks of its machines.
    TimeDiffers = "time_differs", Warning, Some("time-differs");
    /// A standby does not have what is archived.
    StandbyBehind = "standby_behind", Warning, Some("standby-behind");
    /// No cluster writes to the archive that a standby follows.
    ArchiveEnded = "archive_ended", Warning, Some("standby-behind");
    /// Backups work now, but a failover or a restart would change or endanger them.
    BackupProblem = "backup_problem", Warning, Some("backup-problem");
    /// The repository has no base backup, or has disappeared.
    NothingToRestore = "nothing_to_restore", Warning, Some("nothing-to-restore");
    /// Uploads fail, or do not keep up.
    ArchiveBehind = "archive_behind", Warning, Some("archive-behind");
    /// The archive has writes that the primary lacks.
    ArchiveDiverged = "archive_diverged", Warning, Some("archive-diverged");
    /// A takeover has left archived writes behind.
    WritesLeftBehind = "writes_left_behind", Warning, None;
    /// The lag of the archive is close to `recovery.rpo`, or above it.
    RpoAtRisk = "rpo_at_risk", Warning, Some("archive-behind");
    /// The predicted time of a restore is close to `recovery.rto`, or above it.
    RtoAtRisk = "rto_at_risk", Warning, Some("restore-too-slow");
    /// The last test restore from a repository has failed.
    TestRestoreFailed = "test_restore_failed", Warning, Some("test-restore");
    /// A repository lacks something that a restore needs, or cannot be checked.
    RepositoryDamaged = "repository_damaged", Warning, Some("repository-damaged");
    /// A base backup, a prune or another background duty keeps failing.
    UpkeepFailing = "upkeep_failing", Warning, Some("upkeep-failing");
    /// The second repository is not current.
    CopyBehind = "copy_behind", Warning, Some("copy-behind");
    /// A link does not work in both directions.
    LinkDown = "link_down", Warning, Some("link-down");
    /// One of two linked clusters lacks writes of the other.
    LinkBehind = "link_behind", Warning, Some("link-behind");
    /// The times of two linked clusters differ.
    LinkClocksDiffer = "link_clocks_differ", Warning, Some("link-clocks-differ");
    /// A linked cluster protects the keys less than this one, and no operator has allowed that.
    LinkUnprotected = "link_unprotected", Warning, None;
    /// A node runs a release that is older than the previous one.
    ReleaseTooOld = "release_too_old", Warning, None;
    /// A node could not measure something that the verdict depends on \[I16\].
    Unknown = "unknown", Warning, None;
    /// An older release cannot report something. A warning would block a rolling upgrade.
    OlderRelease = "older_release", Note, None;
    /// The loss of a zone would cost less in another mode.
    BetterMode = "better_mode", Note, None;
    /// A repository is on the same disk as the data.
    SameDisk = "same_disk", Note, None;
    /// A restore point of an instant restore remains, and no member needs it.
    UnusedRestorePoint = "unused_restore_point", Note, None;
    /// A stored retention policy does not apply.
    RetentionUnapplied = "retention_unapplied", Note, None;
}

/// One thing that an operator should know about a cluster, or must do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What the finding is about.
    pub kind: Kind,
    level: Level,
    /// The node that the finding is about, unless it concerns the whole cluster.
    pub node: Option<u64>,
    /// The link that the finding is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
    runbook: Option<&'static str>,
    /// The description for people.
    pub text: String,
}

impl Finding {
    pub(super) fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self { kind, level: kind.level(), node: None, link: None, runbook: kind.runbook(), text: text.into() }
    }

    pub(super) fn on(self, node: u64) -> Self {
        Self { node: Some(node), ..self }
    }
}

/// Returns a line for each warning, which names its runbook.
#[must_use]
pub fn attention(findings: &[Finding]) -> Vec<String> {
    let line = |f: &Finding| match f.runbook.map(|name| format!("`mainstay runbook {name}`")) {
        Some(command) if !f.text.contains(&command) => format!("{}; see {command}", f.text),
        _ => f.text.clone(),
    };
    findings.iter().filter(|f| f.level == Level::Warning).map(line).collect()
}
