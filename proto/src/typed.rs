//! The words and times of the protocol as Rust types. The client library exports them.

use std::fmt;
use std::time::{Duration, SystemTime};

use crate::v1;

macro_rules! words {
    ($($(#[$doc:meta])+ $name:ident { $($(#[$about:meta])+ $variant:ident = $word:literal,)+ })+) => {$(
        $(#[$doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$about])+ $variant,)+
            /// A word that this release does not know, or none.
            Unknown,
        }

        impl $name {
            /// Returns the word of the protocol.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                    Self::Unknown => "unknown",
                }
            }
        }

        impl From<&str> for $name {
            fn from(word: &str) -> Self {
                match word {
                    $($word => Self::$variant,)+
                    _ => Self::Unknown,
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }
    )+};
}

words! {
    /// Why a call has failed.
    ErrorKind {
        /// The node is not the primary.
        NotPrimary = "NOT_PRIMARY",
        /// The node cannot serve the request yet.
        NotReady = "NOT_READY",
        /// The request is for another cluster or timeline than that of the node.
        WrongCluster = "WRONG_CLUSTER",
        /// The data of the node may be older than the read allows.
        TooStale = "TOO_STALE",
        /// Too many requests are waiting.
        Overloaded = "OVERLOADED",
        /// The user has used up its quota.
        QuotaExceeded = "QUOTA_EXCEEDED",
        /// A condition of the write is not met.
        ConditionFailed = "CONDITION_FAILED",
        /// The value to increment is not a number, or the result would be too large.
        NotANumber = "NOT_A_NUMBER",
        /// The lease has ended.
        LeaseGone = "LEASE_GONE",
        /// The request exceeds a limit, such as the maximum length of a key.
        Limit = "LIMIT",
        /// The outcome is unknown.
        Indeterminate = "INDETERMINATE",
        /// The disk is full.
        DiskFull = "DISK_FULL",
        /// The store has stopped after an error.
        Stopped = "STOPPED",
        /// The log no longer contains the requested records.
        LogGone = "LOG_GONE",
        /// The requested old versions have been deleted.
        HistoryGone = "HISTORY_GONE",
        /// The request is invalid.
        BadRequest = "BAD_REQUEST",
        /// No repository is configured.
        NoRepository = "NO_REPOSITORY",
        /// Archiving or a backup failed.
        Archive = "ARCHIVE",
        /// The data on the disk is damaged.
        Corruption = "CORRUPTION",
        /// The disk or the operating system reported an error during a read.
        ReadFailed = "READ_FAILED",
        /// The data is still in the repository, which does not return it now.
        NotFetched = "NOT_FETCHED",
        /// The cluster rejected an operator's request.
        Refused = "REFUSED",
        /// There is no good copy of a damaged table.
        NoCopy = "NO_COPY",
        /// The caller is unknown, or no longer valid.
        Unauthenticated = "UNAUTHENTICATED",
        /// The caller may not do this.
        PermissionDenied = "PERMISSION_DENIED",
        /// No node listens at the address.
        Unreachable = "UNREACHABLE",
        /// The TLS handshake failed.
        Tls = "TLS",
        /// No response arrived in time.
        Timeout = "TIMEOUT",
        /// The connection broke before the response.
        Broken = "BROKEN",
        /// Most recent calls to the node have failed, so the client does not call it now.
        CircuitOpen = "CIRCUIT_OPEN",
        /// The client has changed to its fallback cluster, or back.
        ClusterChanged = "CLUSTER_CHANGED",
    }

    /// Tells apart the causes of one error code, where programs must act on the difference.
    ErrorReason {
        /// With `UNAUTHENTICATED`: the data was restored or writes were lost, and an administrator has not confirmed the user since.
        UserSuspended = "user_suspended",
    }

    /// What keeps a node from doing its part.
    ProblemKind {
        /// A certificate that the node needs has expired.
        CertificateExpired = "certificate_expired",
        /// The node must not lead, because another cluster continues the same data.
        OtherCluster = "other_cluster",
        /// The node cannot create a cluster, join one, or run for primary.
        CannotJoinOrLead = "cannot_join_or_lead",
        /// An address in the settings of the node does not lead to the expected node.
        WrongAddress = "wrong_address",
        /// The primary does not accept the node.
        RefusedByPrimary = "refused_by_primary",
        /// The node lacks the disk space or the file handles to follow the primary.
        Shortage = "shortage",
        /// The node cannot append the records of the primary.
        CannotAppend = "cannot_append",
        /// A transfer of the primary's data has failed.
        TransferFailed = "transfer_failed",
        /// A transfer is running, and the one before has failed.
        TransferRepeated = "transfer_repeated",
        /// Files of the node are damaged.
        Damage = "damage",
        /// The disk is almost full.
        DiskFull = "disk_full",
        /// The process has too many open files.
        TooManyFiles = "too_many_files",
        /// The scrub could not read all files.
        ScrubIncomplete = "scrub_incomplete",
        /// Compaction cannot merge its backlog, or cannot keep up with the writes.
        CompactionBehind = "compaction_behind",
    }

    /// What a write had reached when it was acknowledged.
    Level {
        /// The primary's disk. A failover may lose it.
        Local = "local",
        /// What the mode of the cluster asks for.
        Committed = "committed",
        /// Enough nodes, so that no failover loses it.
        Replicated = "replicated",
        /// The repository.
        Archived = "archived",
    }

    /// What a node is doing in its cluster now.
    Role {
        /// It orders the writes.
        Primary = "primary",
        /// It follows a primary, or waits for one.
        Replica = "replica",
        /// It asks for votes.
        Candidate = "candidate",
        /// It is no member yet.
        Joining = "joining",
        /// It votes, and has no data.
        Witness = "witness",
        /// It follows the archive.
        Standby = "standby",
    }

    /// The part that a node has in its cluster.
    Part {
        /// It has the data, and votes.
        Voter = "voter",
        /// It votes, and has no data.
        Witness = "witness",
        /// It has the data, and does not vote.
        Learner = "learner",
        /// A learner that gets the vote of a lost voter.
        Spare = "spare",
        /// It becomes a voter when it has caught up.
        Joining = "joining",
    }

    /// How a replica follows the primary.
    ReplicaState {
        /// It receives the log, and is not far behind.
        Streaming = "streaming",
        /// It receives the log, and is far behind.
        CatchingUp = "catching up",
        /// It fetches all data.
        Seeding = "seeding",
        /// It has no connection to the primary.
        Disconnected = "disconnected",
    }

    /// How a cluster reads from a linked one.
    LinkState {
        /// It pulls the changes.
        Following = "following",
        /// It looks for the keys that differ.
        Comparing = "comparing",
        /// It cannot read from the other cluster.
        Down = "down",
    }

    /// What a user may do.
    UserRole {
        /// Everything.
        Admin = "admin",
        /// Read and write keys.
        ReadWrite = "read-write",
        /// Read keys.
        ReadOnly = "read-only",
        /// Create backups.
        Backup = "backup",
        /// Read the status and the metrics.
        Monitor = "monitor",
        /// Copy the changes to a linked cluster.
        Link = "link",
    }
}

/// On which disks a write must be before it is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// Those of all replicas that are in sync.
    Sync,
    /// Those of a majority.
    Quorum,
    /// That of the primary, and those of this many replicas.
    SemiSync(u8),
    /// That of the primary.
    Async,
    /// A mode that this release does not know, or none.
    Unknown,
}

impl From<&str> for Mode {
    fn from(word: &str) -> Self {
        match word {
            "sync" => Self::Sync,
            "quorum" => Self::Quorum,
            "async" => Self::Async,
            _ => word.strip_prefix("semi-sync:").and_then(|k| k.parse().ok()).map_or(Self::Unknown, Self::SemiSync),
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sync => f.pad("sync"),
            Self::Quorum => f.pad("quorum"),
            Self::SemiSync(k) => f.pad(&format!("semi-sync:{k}")),
            Self::Async => f.pad("async"),
            Self::Unknown => f.pad("unknown"),
        }
    }
}

/// Converts microseconds since the Unix epoch, of which 0 stands for none.
#[must_use]
pub fn time(us: u64) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(us)).filter(|_| us != 0)
}

impl v1::StatusResponse {
    /// The field `role` as an enum.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role.as_str().into()
    }

    /// The field `mode` as an enum.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode.as_str().into()
    }
}

impl v1::Problem {
    /// The field `kind` as an enum.
    #[must_use]
    pub fn kind(&self) -> ProblemKind {
        self.kind.as_str().into()
    }
}

impl v1::Member {
    /// The field `part` as an enum.
    #[must_use]
    pub fn part(&self) -> Part {
        self.part.as_str().into()
    }
}

impl v1::PeerStatus {
    /// The field `state` as an enum.
    #[must_use]
    pub fn state(&self) -> ReplicaState {
        self.state.as_str().into()
    }
}

impl v1::LinkStatus {
    /// The field `state` as an enum.
    #[must_use]
    pub fn state(&self) -> LinkState {
        self.state.as_str().into()
    }
}

impl v1::WriteResponse {
    /// The field `level` as an enum.
    #[must_use]
    pub fn level(&self) -> Level {
        self.level.as_str().into()
    }
}

impl v1::User {
    /// The field `role` as an enum.
    #[must_use]
    pub fn role(&self) -> UserRole {
        self.role.as_str().into()
    }
}

impl v1::KeyChange {
    /// When the change was committed, if that is still known.
    #[must_use]
    pub fn commit_time(&self) -> Option<SystemTime> {
        time(self.commit_ts_us)
    }
}

impl v1::HistoryResponse {
    /// Since when no change is missing. `None` if the data has its whole history.
    #[must_use]
    pub fn complete_since(&self) -> Option<SystemTime> {
        time(self.complete_since_us)
    }
}
