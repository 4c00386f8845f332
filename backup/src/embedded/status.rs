//! What the backups of a database know, and what may be claimed with it \[I13\].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mainstay_engine::batch::{Keyspace, Op, ops};
use mainstay_engine::record::{Kind, Record};
use mainstay_engine::store::Store;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Lsn};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::local::is_client_write;
use crate::catalog::base::BaseInfo;
use crate::owner::log_source::find_record;
use crate::supervisor::Supervisor;
use crate::upload::archive::ArchiverState;
use crate::{Error, LogSource, RecordSource, Result};

/// Bytes of the log in which the oldest write is looked for.
const LOOK_BYTES: usize = 4096;

/// The state of the backups of a database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// What the loss of the directory would cost now: the age of the oldest write that a restore would lack. It is `None` if no
    /// restore is known to work, as before the first base backup.
    pub rpo: Option<Duration>,
    /// When the base backup was taken from which a restore would start.
    pub last_base: Option<SystemTime>,
    /// What is wrong, and what to do about it.
    pub problem: Option<String>,
}

/// Where a problem comes from. Of several problems, the first in this order is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProblemSource {
    Disk,
    /// Why nothing is archived.
    Ownership,
    /// Another timeline is written, so a restore would not choose this one by itself.
    Rival,
    /// What the repository has lost.
    Damage,
    Archiver,
    Base,
    LeftBehind,
    /// The key of the repository has changed.
    Key,
    Audit,
    Prune,
    /// Any other duty that keeps failing.
    Upkeep,
    /// The warnings of the restore with which the database has opened.
    Restore,
    /// The options of the repository's mount.
    Mount,
}

#[derive(Debug, Default)]
pub(super) struct BackupState {
    /// Set while the database owns the repository.
    pub(super) supervisor: Option<Arc<Supervisor>>,
    /// Whether the last answer of the repository was that another writer has it.
    pub(super) is_fenced: bool,
    /// Whether the database has closed while it was fenced, and all its writes were confirmed before that.
    is_all_confirmed: bool,
    problems: BTreeMap<ProblemSource, String>,
}

impl BackupState {
    /// The base backup from which a restore would start.
    fn base(&self) -> Option<BaseInfo> {
        self.supervisor.as_ref()?.bases().borrow().start().cloned()
    }

    /// Whether a restore would return what is archived.
    fn can_restore(&self) -> bool {
        let is_sound =
            |s: &Supervisor| s.status().state != ArchiverState::NoRepository && s.audits().status().damage.is_none();
        self.supervisor.as_deref().is_some_and(is_sound)
            && !self.problems.contains_key(&ProblemSource::Rival)
            && self.base().is_some()
    }

    fn problem(&self) -> Option<String> {
        let of_supervisor = self.supervisor.iter().flat_map(|supervisor| {
            let checked = supervisor.audits().status();
            [
                (ProblemSource::Damage, checked.damage.map(|damage| damage.what)),
                (ProblemSource::Archiver, supervisor.status().last_error),
                (
                    ProblemSource::LeftBehind,
                    supervisor.left_behind().into_iter().map(|left| left.text).reduce(|a, b| format!("{a}; {b}")),
                ),
                (ProblemSource::Key, checked.old_key),
                (ProblemSource::Audit, checked.error.map(|e| format!("cannot check the repository: {e}"))),
                (ProblemSource::Upkeep, supervisor.failing().into_iter().next()),
            ]
        });
        let all = of_supervisor.filter_map(|(part, text)| Some((part, text?))).chain(self.problems.clone());
        all.min().map(|(_, text)| text)
    }
}

#[derive(Debug)]
enum Source {
    Open(Arc<Store>),
    /// The handles of the program must not keep the directory locked.
    Closed(Status),
}

#[derive(Debug)]
pub(super) struct SharedState {
    source: Mutex<Source>,
    pub(super) state: Mutex<BackupState>,
    pub(super) archived: Watermark,
    /// The last write that a restore was known to return.
    restorable: Watermark,
    /// Makes the archiver upload at once.
    pub(super) hurry: Arc<Notify>,
}

impl Default for SharedState {
    fn default() -> Self {
        let source = Mutex::new(Source::Closed(Status::default()));
        Self {
            source,
            state: Default::default(),
            archived: Default::default(),
            restorable: Default::default(),
            hurry: Default::default(),
        }
    }
}

impl SharedState {
    pub(super) fn open(&self, store: &Arc<Store>) {
        *self.source.lock() = Source::Open(Arc::clone(store));
    }

    pub(super) fn close(&self) {
        let status = self.status();
        let confirmed = self.restorable.get();
        let is_confirmed = match &*self.source.lock() {
            Source::Open(store) => {
                let log = LogSource::new(Arc::clone(store.log()));
                confirmed > Lsn::ZERO
                    && matches!(find_record(&log, confirmed, store.appended().get(), is_client_write), Ok(None))
            }
            _ => false,
        };
        let mut state = self.state.lock();
        state.is_all_confirmed = state.is_fenced && is_confirmed;
        drop(state);
        if status.rpo != Some(Duration::ZERO) && !self.is_all_confirmed() {
            tracing::warn!(
                status.problem,
                "the database has closed, and its repository may lack writes until its next start with this directory"
            );
        }
        *self.source.lock() = Source::Closed(status);
        self.state.lock().supervisor = None;
        self.restorable.close();
    }

    pub(super) fn is_all_confirmed(&self) -> bool {
        self.state.lock().is_all_confirmed
    }

    /// Sets or clears the problem of a source, and logs a new one.
    pub(super) fn report(&self, part: ProblemSource, problem: Option<String>) {
        let mut state = self.state.lock();
        match problem {
            Some(text) if state.problems.get(&part) != Some(&text) => {
                tracing::warn!("backups: {text}");
                state.problems.insert(part, text);
            }
            Some(_) => {}
            None => drop(state.problems.remove(&part)),
        }
        drop(state);
        self.publish();
    }

    /// Advances `restorable` to what is archived, if a restore would work. This wakes its waiters.
    pub(super) fn publish(&self) {
        if self.state.lock().can_restore() {
            self.restorable.raise(self.archived.get());
        }
    }

    pub(super) fn status(&self) -> Status {
        let source = self.source.lock();
        let store = match &*source {
            Source::Open(store) => store,
            Source::Closed(status) => return status.clone(),
        };
        let state = self.state.lock();
        let last_base = state.base().map(|base| SystemTime::UNIX_EPOCH + Duration::from_micros(base.created_us));
        let archiver = state.supervisor.as_deref().filter(|_| state.can_restore()).map(Supervisor::status);
        let mut problem = state.problem();
        drop(state);
        let archived = self.archived.get();
        let kept = store.log().start().lsn;
        if Lsn::ZERO < archived && archived < kept {
            let gap = format!(
                "the archive gets a gap, because the log of LSN {}-{kept} had no room; a new base backup will have its data",
                archived.next()
            );
            problem = Some(problem.map_or(gap.clone(), |cause| format!("{cause}; {gap}")));
        }
        let rpo = archiver.filter(|_| archived > Lsn::ZERO).and_then(|archiver| {
            // The last archived record is older, so it gives an upper bound.
            let bound = || Some(archiver.archived_ts).filter(|ts| *ts > CommitTs(0)).map(|ts| store.time_since(ts));
            age_after(store, archived).or_else(bound)
        });
        Status { rpo, last_base, problem }
    }

    pub(super) fn flush(&self, timeout: Duration) -> Result<()> {
        let store = match &*self.source.lock() {
            Source::Open(store) => Some(Arc::clone(store)),
            Source::Closed(_) => None,
        };
        // Only durable records are archived.
        let last = store.map(|store| store.sync()).transpose().map_err(|e| Error::Unprotected(e.to_string()))?;
        self.hurry.notify_one();
        let is_reached = last.is_some_and(|last| self.restorable.wait(last, timeout) == Ok(true));
        match self.status() {
            Status { rpo: Some(rpo), .. } if is_reached || rpo.is_zero() => Ok(()),
            Status { problem, .. } => {
                Err(Error::Unprotected(problem.unwrap_or_else(|| "the upload has not finished".into())))
            }
        }
    }
}

/// Returns the age of the first change of a key after `lsn`, or zero if there is none. The records that the backups write
/// for themselves do not count. Returns `None` if the log does not say.
fn age_after(store: &Store, lsn: Lsn) -> Option<Duration> {
    let last = store.appended().get();
    if lsn >= last {
        return Some(Duration::ZERO);
    }
    let chunk = LogSource::new(Arc::clone(store.log())).read(lsn.next(), last, LOOK_BYTES).ok()??;
    for record in chunk.records() {
        let Record { header, body, .. } = record.ok()?;
        let is_own = header.kind != Kind::Batch
            || ops(body).all(|op| matches!(op, Ok(Op::Put { keyspace: Keyspace::SYSTEM, .. })));
        if !is_own || header.lsn == chunk.last && chunk.last < last {
            return Some(store.time_since(header.ts));
        }
    }
    Some(Duration::ZERO)
}
