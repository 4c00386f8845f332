//! The audit log: administrative actions and refused requests, in the data directory.
//!
//! Its size is limited, and a flood of refusals cannot push out the actions: the same refusal is written only once in
//! [`INTERVAL`]. An entry never contains keys, values or secrets.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mainstay_engine::Env;
use mainstay_engine::fs::{File, OpenMode};
use mainstay_tasks::block_in_place;
use parking_lot::Mutex;
use serde::Serialize;

use crate::directory::AUDIT_FILE;

/// Name of the file with the entries before those in [`AUDIT_FILE`].
const OLD_FILE: &str = "audit.old.jsonl";
/// Size at which a new file starts, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// Time in which the same refusal is written once.
const INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of different refusals in [`INTERVAL`].
const REFUSALS_MAX: usize = 100;
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct AuditEntry {
    /// The name of the user, the ID of the token, or `None` if the caller is unknown.
    pub(super) who: Option<String>,
    /// IP address of the caller.
    pub(super) from: String,
    /// The request, without anything that the caller can choose freely.
    pub(super) what: String,
    /// Describes the action further, if necessary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) detail: Option<String>,
    /// `ok`, or the code of the error.
    pub(super) result: String,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    #[serde(flatten)]
    entry: &'a AuditEntry,
}

#[derive(Debug)]
pub(super) struct AuditLog {
    env: Env,
    dir: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    file: Option<OpenFile>,
    /// The refusals that were written after `since`, a time of the monotonic clock.
    refusals: BTreeSet<AuditEntry>,
    since: Duration,
}

#[derive(Debug)]
struct OpenFile {
    file: Arc<dyn File>,
    len: u64,
}

impl AuditLog {
    pub(super) fn new(env: Env, dir: &Path) -> Self {
        Self { env, dir: dir.to_owned(), state: Mutex::default() }
    }

    pub(super) fn action(&self, entry: &AuditEntry) {
        let mut state = self.state.lock();
        self.write(&mut state, entry);
    }

    /// Records a refused request, unless the same one was recorded recently.
    pub(super) fn refusal(&self, entry: AuditEntry) {
        let mut state = self.state.lock();
        let now = self.env.clock.monotonic();
        if now.saturating_sub(state.since) > INTERVAL {
            state.refusals.clear();
            state.since = now;
        }
        if state.refusals.len() < REFUSALS_MAX && !state.refusals.contains(&entry) {
            self.write(&mut state, &entry);
            state.refusals.insert(entry);
        }
    }

    /// Writes an entry. If that fails, the entry goes to the node's log: a full disk must not stop administrators.
    fn write(&self, state: &mut State, entry: &AuditEntry) {
        let time = Timestamp::from_microsecond(i64::try_from(self.env.clock.wall().0).unwrap_or(0)).unwrap_or_default();
        let line = Line { time: time.to_string(), entry };
        let written = serde_json::to_vec(&line).map_err(io::Error::from).and_then(|mut line| {
            line.push(b'\n');
            block_in_place(|| self.append(state, &line))
        });
        if let Err(error) = written {
            state.file = None;
            tracing::error!(%error, ?entry, "cannot write to the audit log");
        }
    }

    fn append(&self, state: &mut State, line: &[u8]) -> io::Result<()> {
        let fs = &self.env.fs;
        let path = self.dir.join(AUDIT_FILE);
        let mut open = match state.file.take() {
            Some(open) => open,
            None => {
                let mode = if fs.exists(&path)? { OpenMode::Write } else { OpenMode::CreateNew };
                let file = fs.open(&path, mode)?;
                OpenFile { len: file.len()?, file }
            }
        };
        if open.len + line.len() as u64 > FILE_BYTES_MAX {
            fs.rename(&path, &self.dir.join(OLD_FILE))?;
            open = OpenFile { file: fs.open(&path, OpenMode::CreateNew)?, len: 0 };
        }
        open.file.write_all_at(line, open.len)?;
        open.file.sync_data()?;
        open.len += line.len() as u64;
        state.file = Some(open);
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "these tests use real files")]
mod tests {
    use mainstay_engine::fs::read_file;

    use super::*;

    fn entry(from: &str) -> AuditEntry {
        let what = "Kv/Get".to_owned();
        let result = "UNAUTHENTICATED".to_owned();
        AuditEntry { who: None, from: from.to_owned(), what, detail: None, result }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_log_is_limited_and_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let lines = |name| {
            let bytes = read_file(&*Env::real().fs, &dir.path().join(name), u64::MAX).unwrap();
            String::from_utf8(bytes).unwrap().lines().map(str::to_owned).collect::<Vec<_>>()
        };
        let audit = AuditLog::new(Env::real(), dir.path());
        for n in 0..REFUSALS_MAX + 10 {
            audit.refusal(entry("10.0.0.1"));
            audit.refusal(entry(&n.to_string()));
        }
        assert_eq!(lines(AUDIT_FILE).len(), REFUSALS_MAX, "a flood of refusals");
        let audit = AuditLog::new(Env::real(), dir.path());
        audit.action(&entry("10.0.0.2"));
        assert_eq!(lines(AUDIT_FILE).len(), REFUSALS_MAX + 1);
        let long = AuditEntry { detail: Some("x".repeat(1 << 20)), ..entry("10.0.0.3") };
        for _ in 0..40 {
            audit.action(&long);
        }
        let sizes = [AUDIT_FILE, OLD_FILE].map(|name| lines(name).iter().map(|l| l.len() as u64 + 1).sum::<u64>());
        assert!(sizes.iter().all(|s| *s <= FILE_BYTES_MAX) && sizes[1] > FILE_BYTES_MAX / 2, "{sizes:?}");
        let last: serde_json::Value = serde_json::from_str(lines(AUDIT_FILE).last().unwrap()).unwrap();
        assert_eq!((&last["from"], &last["result"]), (&"10.0.0.3".into(), &"UNAUTHENTICATED".into()));
        assert!(last["time"].is_string() && last["who"].is_null());
    }
}
