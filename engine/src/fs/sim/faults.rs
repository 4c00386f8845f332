//! Decides which calls of the simulated disk fail, and how.

use std::collections::BTreeMap;
use std::io;

/// How a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FaultKind {
    /// `EIO`. A failed write leaves a part of its data, and a failed sync loses the unsynced data permanently.
    Eio,
    /// `ENOSPC`, otherwise as [`FaultKind::Eio`]. Calls of [`OpClass::Read`] and [`OpClass::Open`] need no space and
    /// succeed.
    NoSpace,
    /// Too many open files or too little memory: `EMFILE` when a file is opened or created, `ENOMEM` for
    /// [`OpClass::Read`]. Other calls succeed.
    Refused,
    /// A power failure before the call takes effect. This and all later calls fail (see [`is_simulated_crash`]) until
    /// [`super::SimFs::crash`] or [`super::SimFs::kill`].
    CrashBefore,
    /// A power failure after the call took effect, but before it returned.
    CrashAfter,
}

/// Classes of calls, to plan faults for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum OpClass {
    /// `open` of an existing file, `list`, `lock`.
    Open,
    /// `read_at`.
    Read,
    /// `write_all_at`, `set_len`.
    Write,
    /// `sync_data`.
    SyncData,
    /// `sync_dir`.
    SyncDir,
    /// `open` of a new file, `create_dir_all`, `rename`, `hard_link`, `remove_file`,
    /// `remove_dir_all`.
    Name,
}

/// An error that only a simulated disk returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SimError {
    /// A simulated power failure happened.
    #[error("simulated power failure")]
    Crashed,
    /// The file was opened by a process that has ended.
    #[error("the simulated process that opened this file has ended")]
    DeadHandle,
}

impl From<SimError> for io::Error {
    fn from(e: SimError) -> Self {
        io::Error::other(e)
    }
}

/// Returns whether an error means that the simulated process has ended, and not an error that a real disk can return.
#[must_use]
pub fn is_simulated_crash(e: &io::Error) -> bool {
    e.get_ref().is_some_and(|inner| inner.is::<SimError>())
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    class: OpClass,
    /// Whether the call needs a new file handle.
    opens: bool,
}

impl Call {
    /// A call that needs a new file handle.
    pub(super) const fn opening(class: OpClass) -> Self {
        Self { class, opens: true }
    }
}

impl From<OpClass> for Call {
    fn from(class: OpClass) -> Self {
        Self { class, opens: class == OpClass::Open }
    }
}

/// What happens to a call.
#[derive(Debug)]
pub(super) enum Verdict {
    Go,
    Fail(io::Error),
    CrashBefore,
    CrashAfter,
}

/// Counted calls and planned faults.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Faults {
    count: u64,
    by_class: BTreeMap<OpClass, u64>,
    at: BTreeMap<u64, FaultKind>,
    at_class: BTreeMap<(OpClass, u64), FaultKind>,
    next_sync: bool,
}

impl Faults {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn class_count(&self, class: OpClass) -> u64 {
        self.by_class.get(&class).copied().unwrap_or(0)
    }

    pub(super) fn plan(&mut self, n: u64, kind: FaultKind) {
        self.at.insert(n, kind);
    }

    pub(super) fn plan_class(&mut self, class: OpClass, nth_from_now: u64, kind: FaultKind) {
        let n = self.class_count(class) + nth_from_now;
        self.at_class.insert((class, n), kind);
    }

    pub(super) fn plan_next_sync(&mut self) {
        self.next_sync = true;
    }

    pub(super) fn clear(&mut self) {
        self.at.clear();
        self.at_class.clear();
        self.next_sync = false;
    }

    /// Counts a call and decides what happens to it.
    pub(super) fn decide(&mut self, Call { class, opens }: Call) -> Verdict {
        self.count += 1;
        let nth = self.by_class.entry(class).or_default();
        *nth += 1;
        let sync = matches!(class, OpClass::SyncData | OpClass::SyncDir);
        let planned = self.at.remove(&self.count).or(self.at_class.remove(&(class, *nth)));
        let planned = match planned {
            None if sync && std::mem::take(&mut self.next_sync) => Some(FaultKind::Eio),
            other => other,
        };
        match planned {
            None => Verdict::Go,
            Some(FaultKind::NoSpace) if matches!(class, OpClass::Open | OpClass::Read) => Verdict::Go,
            Some(FaultKind::NoSpace) => Verdict::Fail(no_space()),
            Some(FaultKind::Refused) => match class {
                OpClass::Open | OpClass::Name if opens => Verdict::Fail(too_many_files()),
                OpClass::Read => Verdict::Fail(io::Error::from_raw_os_error(12)),
                _ => Verdict::Go,
            },
            Some(FaultKind::Eio) => Verdict::Fail(eio()),
            Some(FaultKind::CrashBefore) => Verdict::CrashBefore,
            Some(FaultKind::CrashAfter) => Verdict::CrashAfter,
        }
    }
}

/// Returns `EMFILE`.
pub(super) fn too_many_files() -> io::Error {
    io::Error::from_raw_os_error(24)
}

pub(super) fn eio() -> io::Error {
    io::Error::from_raw_os_error(5)
}

/// Returns `EBADF`, the error of a write to a file that was opened for reading.
pub(super) fn bad_handle() -> io::Error {
    io::Error::from_raw_os_error(9)
}

/// Returns `ENOSPC`.
pub(super) fn no_space() -> io::Error {
    io::Error::from_raw_os_error(28)
}
