//! What a failure means in each protocol, and the exit codes of the binary. All of them are public interfaces: an existing
//! code never changes its name or its meaning.

/// Exit codes of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded.
    Ok,
    /// The command failed; it did nothing, or only part of its work.
    Failed,
    /// The command line or the configuration is invalid; nothing was tried.
    Usage,
    /// The command succeeded, but something needs attention.
    Warnings,
    /// A drill or a verification found a problem.
    NegativeVerdict,
    /// The key does not exist.
    NotFound,
    /// A condition of a write does not hold, so nothing was written.
    ConditionNotMet,
    /// The outcome is unknown: the write may or may not have happened.
    Unknown,
    /// The cluster cannot answer now, and nothing was changed. The same command can succeed later.
    Unavailable,
    /// The process was interrupted by a signal.
    Interrupted,
    /// The code of a command that this process has run, or one that the user has chosen.
    Command(u8),
}

impl Exit {
    /// Returns the number that the process exits with.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Exit::Ok => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::Warnings => 3,
            Exit::NegativeVerdict => 4,
            Exit::NotFound => 5,
            Exit::ConditionNotMet => 6,
            Exit::Unknown => 7,
            Exit::Unavailable => 8,
            Exit::Interrupted => 130,
            Exit::Command(code) => code,
        }
    }
}

/// What causes a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The cluster cannot serve a good request. The alert `MainstayRequestsFailing` counts exactly these codes.
    Cluster,
    /// The request is invalid, is not allowed, has gone to the wrong node, or has a condition that does not hold.
    Request,
}

/// How each protocol reports an error code.
#[derive(Clone, Copy, Debug)]
pub struct CodeInfo {
    /// The name that all protocols use.
    pub name: &'static str,
    /// The status code of gRPC.
    pub grpc: i32,
    /// The status code of HTTP. If the outcome is unknown, it is always 504.
    pub http: u16,
    /// The exit code of the command line. If the outcome is unknown, it is always [`Exit::Unknown`].
    pub exit: Exit,
    /// What causes the failure.
    pub cause: Cause,
    /// What the caller can do next. Empty if the message of the failure says everything.
    pub advice: &'static str,
}

macro_rules! codes {
    ($($(#[$doc:meta])+ $code:ident: $name:literal, $grpc:ident, $http:literal, $exit:ident, $cause:ident, $advice:literal;)+) => {
        /// The error code of a failed request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $($(#[$doc])+ $code,)+
        }

        impl Code {
            /// All codes.
            pub const ALL: &[Self] = &[$(Self::$code),+];

            /// How each protocol reports the failure.
            #[must_use]
            pub const fn meaning(self) -> CodeInfo {
                match self {
                    $(Self::$code => CodeInfo {
                        name: $name,
                        grpc: $grpc,
                        http: $http,
                        exit: Exit::$exit,
                        cause: Cause::$cause,
                        advice: $advice,
                    },)+
                }
            }
        }
    };
}

const UNKNOWN: i32 = 2;
const INVALID_ARGUMENT: i32 = 3;
const NOT_FOUND: i32 = 5;
const PERMISSION_DENIED: i32 = 7;
const RESOURCE_EXHAUSTED: i32 = 8;
const FAILED_PRECONDITION: i32 = 9;
const OUT_OF_RANGE: i32 = 11;
const INTERNAL: i32 = 13;
const UNAVAILABLE: i32 = 14;
const DATA_LOSS: i32 = 15;
const UNAUTHENTICATED: i32 = 16;

codes! {
    /// This node is not the primary.
    NotPrimary: "NOT_PRIMARY", UNAVAILABLE, 503, Unavailable, Request,
        "`mainstay status` shows which node is primary, or which nodes are missing";
    /// The node cannot serve the request yet.
    NotReady: "NOT_READY", UNAVAILABLE, 503, Unavailable, Cluster,
        "`mainstay status` shows which node is primary, or which nodes are missing";
    /// The request is for another cluster or timeline than that of this node.
    WrongCluster: "WRONG_CLUSTER", FAILED_PRECONDITION, 409, Failed, Request,
        "name only the nodes of one cluster; `mainstay status` shows them";
    /// The data of this node may be older than the read allows.
    TooStale: "TOO_STALE", UNAVAILABLE, 503, Failed, Request,
        "allow older data, or read from the primary (without --stale and --max-lag)";
    /// Too many requests are waiting.
    Overloaded: "OVERLOADED", RESOURCE_EXHAUSTED, 503, Unavailable, Cluster,
        "send fewer requests at once, or try again shortly";
    /// The user has used up its quota.
    QuotaExceeded: "QUOTA_EXCEEDED", RESOURCE_EXHAUSTED, 429, Unavailable, Request,
        "send less, or ask an administrator for a higher quota";
    /// A condition of the write is not met.
    ConditionFailed: "CONDITION_FAILED", FAILED_PRECONDITION, 412, ConditionNotMet, Request,
        "read the key again (`mainstay get KEY -o json` shows its version), then decide whether to write";
    /// The value to increment is not a number, or the result would be too large.
    NotANumber: "NOT_A_NUMBER", FAILED_PRECONDITION, 400, Failed, Request, "look at the value with `mainstay get KEY`";
    /// The lease has ended.
    LeaseGone: "LEASE_GONE", FAILED_PRECONDITION, 412, Failed, Request, "create a new lease";
    /// The request exceeds a limit, such as the maximum length of a key.
    Limit: "LIMIT", INVALID_ARGUMENT, 400, Failed, Request, "";
    /// The outcome is unknown.
    Indeterminate: "INDETERMINATE", UNKNOWN, 504, Unknown, Cluster,
        "it may have been done: read the key back (`mainstay get --settled`), or look at `mainstay cluster members`, before you try again";
    /// The disk is full.
    DiskFull: "DISK_FULL", RESOURCE_EXHAUSTED, 507, Failed, Cluster,
        "free some space on the disk of the data directory, or delete keys and run `mainstay cluster drop-history`; the node then continues by itself";
    /// The store has stopped after an error.
    Stopped: "STOPPED", INTERNAL, 500, Failed, Cluster, "look in the node's log for the cause, then restart it";
    /// The log no longer contains the requested records.
    LogGone: "LOG_GONE", OUT_OF_RANGE, 410, Failed, Request,
        "watch from a newer LSN, or export the data and watch from the export's LSN";
    /// The requested old versions have been deleted.
    HistoryGone: "HISTORY_GONE", OUT_OF_RANGE, 410, Failed, Request,
        "read a newer state; if the cluster has a repository, `mainstay export --at` reads an older one there";
    /// The request is invalid.
    BadRequest: "BAD_REQUEST", INVALID_ARGUMENT, 400, Failed, Request, "";
    /// No repository is configured.
    NoRepository: "NO_REPOSITORY", FAILED_PRECONDITION, 409, Failed, Request, "start the servers with --repository URL";
    /// Archiving or a backup failed.
    Archive: "ARCHIVE", INTERNAL, 500, Failed, Cluster, "`mainstay status` shows the archive's last error";
    /// The data on the disk is damaged.
    Corruption: "CORRUPTION", DATA_LOSS, 500, Failed, Cluster,
        "`mainstay repair` replaces damaged tables with good copies, or says what else to do";
    /// The disk or the operating system reported an error during a read.
    ReadFailed: "READ_FAILED", INTERNAL, 500, Failed, Cluster,
        "`mainstay repair` replaces damaged tables; until then, --stale may read the key from another node";
    /// The data is still in the repository, which does not return it now.
    NotFetched: "NOT_FETCHED", UNAVAILABLE, 503, Unavailable, Cluster,
        "repair the access to the repository (`mainstay status` shows its error); the read then works again";
    /// The cluster rejected an operator's request.
    Refused: "REFUSED", FAILED_PRECONDITION, 409, Failed, Request,
        "`mainstay cluster members` and `mainstay status` show the state of the cluster";
    /// There is no good copy of a damaged table.
    NoCopy: "NO_COPY", NOT_FOUND, 500, Failed, Cluster, "restore from a base backup; see `mainstay repair --help`";
    /// The caller is unknown, or no longer valid.
    Unauthenticated: "UNAUTHENTICATED", UNAUTHENTICATED, 401, Failed, Request,
        "pass a certificate with --tls-cert or a token in MAINSTAY_TOKEN; `mainstay user list` shows which are valid";
    /// The caller may not do this.
    PermissionDenied: "PERMISSION_DENIED", PERMISSION_DENIED, 403, Failed, Request,
        "an administrator can change the role: see `mainstay user create --help`";
}

impl Code {
    /// The name that all protocols use.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.meaning().name
    }

    /// Returns the code with this name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == name)
    }

    /// What the caller can do next, if the message of the failure does not say it.
    #[must_use]
    pub fn advice(self) -> Option<&'static str> {
        Some(self.meaning().advice).filter(|advice| !advice.is_empty())
    }
}
