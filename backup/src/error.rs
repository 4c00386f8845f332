//! The error type of this crate.
//!
//! An error names the object or file and what happened to it. Texts from the object store are redacted before they
//! become part of an error, because they can contain signatures and keys.

use std::path::Path;

use mainstay_engine::fs::NotReplaced;
use mainstay_engine::{ClusterId, Epoch, Lsn, TimelineId};

use crate::names::{ObjectName, UnknownNames, WalName};
use crate::window::{Missing, Window};

/// The remedy for a store that ignores or rejects "create only if absent".
pub(crate) const NO_CONDITIONS: &str = "a repository needs conditional writes (If-None-Match), so use another store, or a version of this one that has them";

/// Result of a repository call.
pub type Result<T> = std::result::Result<T, Error>;

/// The kind of error that an object store returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// The object, bucket or directory does not exist.
    NotFound,
    /// An object of this name exists already.
    AlreadyExists,
    /// The store rejected the credentials.
    Denied,
    /// The store does not support the request, or the configuration is wrong.
    Unsupported,
    /// The object ends before the requested range.
    OutOfRange,
    /// The object is in cold storage, so it cannot be read.
    Frozen,
    /// Any other error, such as a network failure or a timeout. The request may have taken effect, and a retry may
    /// succeed.
    Transient,
}

/// An error of this crate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The URL does not name a repository.
    #[error("invalid repository URL {url}: {what}")]
    Url {
        /// The URL without credentials.
        url: String,
        /// What is wrong and what to write instead.
        what: String,
    },
    /// An option of [`Backups`](crate::Backups) cannot be used.
    #[error("invalid {name}: {what}")]
    Option {
        /// The name of the option.
        name: &'static str,
        /// What is wrong and what to write instead.
        what: String,
    },
    /// A restore might not return all writes of a database yet, for this reason.
    #[error("not all writes are backed up yet: {0}")]
    Unprotected(String),
    /// The repository is not taken over, because its owner is alive.
    #[error(
        "another writer still uses the repository {0}, so this one does not take it over. Close that one, or use another URL; \
         `take_over(true)` fences it"
    )]
    Owned(String),
    /// A directory cannot continue its repository. The data of both is unchanged.
    #[error("cannot open {path}: {why}")]
    NotOpened {
        /// The directory.
        path: String,
        /// What differs, and what to do.
        why: String,
    },
    /// The object store returned an error.
    #[error("cannot {action} {object} in {url}: {text}{}", remedy.map_or(String::new(), |remedy| format!("; {remedy}")))]
    Store {
        /// The attempted action, as a verb.
        action: &'static str,
        /// The object or prefix.
        object: String,
        /// The repository, without credentials.
        url: String,
        /// The store's own message, redacted.
        text: String,
        /// The kind of error.
        kind: StoreKind,
        /// What the operator must change, if that is known. Waiting is unlikely to help then.
        remedy: Option<&'static str>,
    },
    /// The object store lacks a guarantee that a repository needs.
    #[error("{url} cannot be used as a repository: {what}; {NO_CONDITIONS}")]
    Probe {
        /// The repository, without credentials.
        url: String,
        /// The guarantee that is missing.
        what: String,
    },
    /// The repository belongs to another cluster.
    #[error("repository {url} belongs to cluster {found}, but this is cluster {expected}; use another prefix")]
    ForeignCluster {
        /// The repository.
        url: String,
        /// The cluster in `repo.json`.
        found: ClusterId,
        /// The caller's cluster.
        expected: ClusterId,
    },
    /// There is no repository at this location.
    #[error("there is no repository at {0} (no repo.json); check the URL and its prefix")]
    NoRepository(String),
    /// The repository existed and has disappeared, for example because its disk is not mounted.
    #[error(
        "the repository {0} has disappeared (no repo.json); mount its disk or move it back, and archiving continues \
         without a gap. If it is lost forever, start again with another URL"
    )]
    RepositoryGone(String),
    /// The repository cannot be read as of an earlier time.
    #[error("cannot read old versions of {url}: {what}")]
    NoVersions {
        /// The repository.
        url: String,
        /// The reason, and what to do instead.
        what: &'static str,
    },
    /// As of an earlier time, the log of a repository may have lost its end.
    #[error("{what}")]
    LogCut {
        /// Where the log ends, what has happened to the rest, and what to do.
        what: String,
        /// A log object with later records.
        object: WalName,
        /// Whether it has no version left, so that no other time helps.
        has_expired: bool,
    },
    /// A reader uses an older document with data keys, and an object needs a newer one.
    #[error("cannot decrypt {object}, because it needs newer data keys: {why}")]
    NewerKeys {
        /// Name of the object.
        object: String,
        /// Why the newest document cannot be used.
        why: String,
    },
    /// The repository is encrypted, and no key was given.
    #[error("the repository {0} is encrypted; give the file with its key (--key-file, or `key_file` in a program)")]
    NoKey(String),
    /// A key was given for a repository that is not encrypted.
    #[error(
        "the repository {0} is not encrypted, and that cannot be changed; omit the key file, or use a new URL: `mainstay backup \
         copy` can fill it with encrypted backups"
    )]
    NotEncrypted(String),
    /// The repository needs another key.
    #[error(
        "the repository {url} needs key {needed}, but the key file contains key {given}; give the file with the right key"
    )]
    WrongKey {
        /// The repository.
        url: String,
        /// Id of the key that was given.
        given: String,
        /// Id of the key that the repository needs.
        needed: String,
    },
    /// A key file cannot be used.
    #[error("cannot use the key file {path}: {what}")]
    KeyFile {
        /// The file.
        path: String,
        /// What is wrong with it.
        what: String,
    },
    /// Nothing can be deleted, because something uses the repository.
    #[error("nothing in {url} can be deleted now, because {purpose}; try again later")]
    InUse {
        /// The repository.
        url: String,
        /// What uses the repository, as a sentence: "node 2 creates a base backup".
        purpose: String,
    },
    /// A document cannot be read, so that it is not known which objects it needs.
    #[error("nothing was deleted, because not everything in the repository can be read: {0}")]
    Unreadable(String),
    /// Objects have names that this program does not understand.
    #[error("{0}; a newer program may have written them, so use its version")]
    UnknownNames(UnknownNames),
    /// There is no base backup or restore point of this name, or a new one has the name of another.
    #[error("{0}")]
    Point(String),
    /// A pin could not be renewed, so that objects may have been deleted.
    #[error("the objects in {0} were not protected from deletion, because the store did not answer in time; try again")]
    PinLost(String),
    /// A newer program wrote this object.
    #[error("{object} has format {found}, but this program only reads formats up to {known}; use a newer version")]
    NewerFormat {
        /// Name of the object.
        object: String,
        /// The format of the object.
        found: u32,
        /// The newest format that this program can read.
        known: u32,
    },
    /// An object is damaged.
    #[error("{object} is damaged: {what}")]
    Damaged {
        /// Name of the object or file.
        object: String,
        /// What is wrong with it.
        what: String,
    },
    /// An object that must never be overwritten exists with different content. Two nodes are archiving different
    /// histories of the same timeline.
    #[error(
        "{object} exists in {url} with different content: another node archives a different history of this timeline"
    )]
    Conflict {
        /// Name of the object.
        object: String,
        /// The repository.
        url: String,
    },
    /// A newer epoch has started, so this archiver's node is no longer the primary.
    #[error("epoch {newer} of timeline {timeline} has started, so the archiver of epoch {own} stops")]
    NewerEpoch {
        /// The timeline.
        timeline: TimelineId,
        /// The archiver's epoch.
        own: Epoch,
        /// The newer epoch.
        newer: Epoch,
    },
    /// The writer is no longer the owner of this repository.
    #[error("another writer has fenced this one in {0}, so its uploads no longer count as archived")]
    Fenced(String),
    /// The log does not continue the archived history.
    #[error("the log does not continue the archive of timeline {timeline} after LSN {after}: {what}")]
    Diverged {
        /// The timeline.
        timeline: TimelineId,
        /// Last archived LSN.
        after: Lsn,
        /// What does not match.
        what: String,
    },
    /// The archive has records that the log lacks.
    #[error(
        "the archive of timeline {timeline} has writes that the log of this node lacks, at least up to LSN {archived}"
    )]
    LogBehind {
        /// The timeline.
        timeline: TimelineId,
        /// Epoch of the last record that the repository knows.
        epoch: Epoch,
        /// LSN of the last record that the repository knows.
        archived: Lsn,
    },
    /// A cluster with a newer version has written data that this program would misread.
    #[error("the data in {0} needs a newer version of this program; upgrade it")]
    NewerData(String),
    /// The log returned a record above the commit LSN, which must not be archived \[I9\].
    #[error("the log returned record {lsn}, which is above the commit LSN {committed}")]
    AboveCommit {
        /// LSN of the record.
        lsn: Lsn,
        /// The commit LSN.
        committed: Lsn,
    },
    /// The log no longer has the records that follow the end of the archive.
    #[error(
        "the archive of timeline {timeline} ends at LSN {archived}, but the usable log starts at {oldest}: LSN {}-{} were \
         never archived",
        archived.next(),
        oldest.prev()
    )]
    LogGap {
        /// The timeline.
        timeline: TimelineId,
        /// Last archived LSN.
        archived: Lsn,
        /// First LSN still in the log.
        oldest: Lsn,
    },
    /// The archive lacks records that the restore needs.
    #[error("cannot restore: the archive lacks {}", missing.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Gap {
        /// The missing ranges.
        missing: Vec<Missing>,
    },
    /// Only an unusable object has records that the restore needs.
    #[error("{why}; no other object has {missing}")]
    Lost {
        /// The object.
        object: ObjectName,
        /// What is wrong with it.
        why: String,
        /// The records.
        missing: Missing,
    },
    /// The repository knows no such restore point, or no such change.
    #[error("{0}")]
    UnknownTarget(String),
    /// The target stands for several moments. The text names them.
    #[error("{0}")]
    SeveralTargets(String),
    /// A base backup is ahead of the archive, and the target lies between them.
    #[error(
        "target {target} is not archived yet: the archive lacks LSN {next} and all later ones, and only a base backup is newer"
    )]
    NotArchived {
        /// The requested target.
        target: String,
        /// The first record that the restore needs and the archive lacks.
        next: Lsn,
    },
    /// No base backup was taken at or before the target.
    #[error("there is no base backup at or before the target on timeline {timeline} or its parents")]
    NoBase {
        /// The timeline.
        timeline: TimelineId,
    },
    /// The target is newer than the archive.
    #[error("target {target} is after the end of the archive; restorable: {window}")]
    AfterArchive {
        /// The requested target.
        target: String,
        /// What can be restored.
        window: Window,
    },
    /// The target is older than the oldest base backup.
    #[error("target {target} is before the oldest base backup; restorable: {window}")]
    BeforeWindow {
        /// The requested target.
        target: String,
        /// What can be restored.
        window: Window,
    },
    /// No record has this LSN, because a new timeline skips a range of LSNs at its start.
    #[error(
        "no record has LSN {lsn}: timeline {timeline} starts at LSN {start} and continues its parent after LSN {fork}"
    )]
    InJump {
        /// The requested LSN.
        lsn: Lsn,
        /// The timeline that skipped it.
        timeline: TimelineId,
        /// Last LSN of the parent timeline in this history.
        fork: Lsn,
        /// First LSN of the timeline.
        start: Lsn,
    },
    /// The cluster continues on a timeline that a standby does not follow.
    #[error("the cluster may continue on timeline {newer}, and this standby follows timeline {timeline}")]
    Superseded {
        /// The timeline that the standby follows.
        timeline: TimelineId,
        /// A timeline that branches off from it.
        newer: TimelineId,
    },
    /// The credentials do not allow deleting.
    #[error(
        "these credentials may not delete objects in {0}; to delete old backups, run `mainstay backup prune` with others, and \
         remove its retention policy from the nodes"
    )]
    CannotDelete(String),
    /// A prune has left objects behind.
    #[error("the store refuses to delete some old objects, perhaps because it locks them; prune again later: {0}")]
    Undeleted(Box<Error>),
    /// An object is unusable, and the store does not allow overwriting it.
    #[error("{object} in {url} {what}, and the store does not allow replacing it; {next}, or use a new URL")]
    CannotReplace {
        /// Name of the object.
        object: String,
        /// The repository.
        url: String,
        /// What is wrong with it.
        what: &'static str,
        /// What helps.
        next: &'static str,
    },
    /// Something in the source of a copy is unusable, or the copy itself is.
    #[error("{what}: {why}")]
    Uncopied {
        /// What has failed, with the repository.
        what: String,
        /// The cause.
        why: String,
    },
    /// Losses cannot be accepted, because the latest state cannot be restored.
    #[error(
        "no loss was accepted, because the latest state cannot be restored; take a base backup with `mainstay backup create` \
         first. A restore fails: {0}"
    )]
    Unaccepted(Box<Error>),
    /// The time of the cluster was ahead at the target of a restore, and clients have written between its two readings.
    #[error(
        "the time of the cluster was at least {} s ahead of the clock of the repository, so {target} has two readings: LSN \
         {by_cluster} by the time of the cluster, and LSN {by_store} by the clock of the repository",
        ahead_us / 1_000_000
    )]
    WrongClock {
        /// The requested target.
        target: String,
        /// By how much the time of the cluster was ahead, in microseconds.
        ahead_us: u64,
        /// The timeline whose history has both records.
        timeline: TimelineId,
        /// The last record whose commit timestamp is not after the target.
        by_cluster: Lsn,
        /// The last record that was written before the target, if the clock of the store is right.
        by_store: Lsn,
    },
    /// A repository cannot be a copy of another one.
    #[error("{url} cannot be the copy: {what}")]
    NoCopy {
        /// The repository.
        url: String,
        /// The reason.
        what: String,
    },
    /// It is not known which timeline continues the cluster.
    #[error("cannot tell which timeline to use: {0}")]
    Ambiguous(String),
    /// The timeline is not in the repository.
    #[error("timeline {timeline} is not in the repository, which has {known}")]
    UnknownTimeline {
        /// The requested timeline.
        timeline: TimelineId,
        /// The timelines in the repository.
        known: String,
    },
    /// The restored store differs from the plan \[I11\]. The target directory was not created.
    #[error("the restored data failed verification: {0}")]
    Unverified(String),
    /// The target directory of a restore cannot be used.
    #[error("{path} {what}")]
    Directory {
        /// The directory.
        path: String,
        /// What is wrong with it and what to do, as the rest of the sentence.
        what: String,
    },
    /// A sync failed \[I3\]. The written data may be lost even if it can still be read, so it is not used.
    #[error(
        "cannot sync {path}: {source}; the restored data may be incomplete and is not used. Check the disk, then restore again"
    )]
    NotSynced {
        /// The file or directory.
        path: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The engine returned an error.
    #[error(transparent)]
    Engine(#[from] mainstay_engine::Error),
    /// A background task panicked or was canceled.
    #[error("internal task failed: {0}")]
    Task(String),
}

impl Error {
    /// Whether a retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Error::Store { kind: StoreKind::Transient, .. })
    }

    /// Returns what the operator must change, if the message ends with that.
    #[must_use]
    pub const fn remedy(&self) -> Option<&'static str> {
        match self {
            Error::Store { remedy, .. } => *remedy,
            Error::Probe { .. } => Some(NO_CONDITIONS),
            _ => None,
        }
    }

    /// Adds a remedy to an error of the store that has none.
    pub(crate) fn or_remedy(mut self, next: Option<&'static str>) -> Self {
        if let Error::Store { remedy, .. } = &mut self {
            *remedy = remedy.or(next);
        }
        self
    }

    /// Whether the store reported that the object does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Store { kind: StoreKind::NotFound, .. })
    }

    /// Whether an object is missing, damaged or in cold storage.
    pub(crate) fn is_unusable(&self) -> bool {
        self.is_not_found() || self.is_frozen() || matches!(self, Error::Damaged { .. })
    }

    /// Returns the object that is missing, damaged or in cold storage.
    pub(crate) fn unusable_object(&self) -> Option<ObjectName> {
        match self {
            Error::Damaged { object, .. } | Error::Store { object, .. } if self.is_unusable() => {
                ObjectName::parse(object)
            }
            _ => None,
        }
    }

    /// Returns the object that is missing, damaged or in cold storage, also for a `Lost` error.
    #[must_use]
    pub fn object(&self) -> Option<ObjectName> {
        if let Error::Lost { object, .. } = self { Some(*object) } else { self.unusable_object() }
    }

    /// Whether the store rejected the credentials.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self, Error::Store { kind: StoreKind::Denied, .. })
    }

    /// Whether the store does not support the request, or the configuration is wrong.
    pub(crate) const fn is_unsupported(&self) -> bool {
        matches!(self, Error::Store { kind: StoreKind::Unsupported, .. })
    }

    /// Whether the object is in cold storage.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        matches!(self, Error::Store { kind: StoreKind::Frozen, .. })
    }

    /// For `map_err`: the error of a file operation. `action` is a verb.
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        move |e| mainstay_engine::Error::io(action, path, e).into()
    }

    /// For `map_err`: the error of a failed sync.
    pub(crate) fn not_synced(path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Error::NotSynced { path: path.display().to_string(), source }
    }

    pub(crate) fn damaged(object: impl ToString, what: impl ToString) -> Self {
        Error::Damaged { object: object.to_string(), what: one_line(&what.to_string()) }
    }
}

impl From<NotReplaced> for Error {
    fn from(e: NotReplaced) -> Self {
        match e {
            NotReplaced::Sync { path, source } => Error::not_synced(&path)(source),
            e => Error::Engine(e.into()),
        }
    }
}

impl From<mainstay_engine::record::RecordError> for Error {
    fn from(e: mainstay_engine::record::RecordError) -> Self {
        Error::Engine(e.into())
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(e: tokio::task::JoinError) -> Self {
        Error::Task(e.to_string())
    }
}

impl From<mainstay_tasks::AbortError> for Error {
    fn from(aborted: mainstay_tasks::AbortError) -> Self {
        aborted.0.into()
    }
}

/// Makes a text from the store fit in a message. A proxy may answer with a whole web page.
pub(crate) fn one_line(text: &str) -> String {
    const CHARS_MAX: usize = 1000;
    let mut line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(CHARS_MAX) {
        line.replace_range(end.., "…");
    }
    line
}
