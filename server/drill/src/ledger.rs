//! The ledger: what the drill sent, and what it was told, in a file on disk. Each line has a
//! checksum and JSON, so that the ledger shares no code with the system under test. An intent is
//! synced before the write is sent, and an outcome before the write counts as acknowledged. A
//! damaged line ends the drill.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use mainstay_tasks::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of entries waiting for the disk.
const WAITING_MAX: usize = 16_384;
/// Maximum number of entries in one sync.
const GROUP_MAX: usize = 1024;

/// FNV-1a hash. It detects torn and damaged lines, and shares no code with the system under test.
pub(super) fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |h, b| (h ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3))
}

/// A change in a write. All keys of the drill are ASCII.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum KeyChange {
    Put { key: String, hash: u64, bytes: u64 },
    Delete { key: String },
    DeleteRange { start: String, end: String },
}

impl KeyChange {
    pub(super) fn put(key: &str, value: &[u8]) -> Self {
        Self::Put { key: key.to_owned(), hash: fnv(value), bytes: value.len() as u64 }
    }
}

/// The reply to a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "snake_case")]
pub(super) enum Reply {
    Acked {
        epoch: u64,
        lsn: u64,
        level: String,
        commit_ts_us: u64,
    },
    /// The system said that nothing was written.
    Refused {
        code: String,
    },
    /// The write may or may not have happened.
    Unknown {
        code: String,
    },
}

/// A line of the ledger. Times are microseconds on the drill's clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "entry", rename_all = "snake_case")]
pub(super) enum LedgerEntry {
    Intent {
        id: u64,
        client: u32,
        at_us: u64,
        changes: Vec<KeyChange>,
    },
    Outcome {
        id: u64,
        at_us: u64,
        outcome: Reply,
    },
    Mark {
        at_us: u64,
        what: String,
    },
    /// An acknowledged good write that an undo has reverted in these keys.
    Reverted {
        id: u64,
        lsn: u64,
        keys: Vec<String>,
    },
}

impl LedgerEntry {
    fn line(&self) -> anyhow::Result<String> {
        let body = serde_json::to_string(self)?;
        Ok(format!("{:016x} {body}\n", fnv(body.as_bytes())))
    }

    fn parse(line: &str) -> anyhow::Result<Self> {
        let (sum, body) = line.split_once(' ').context("no checksum")?;
        // Compare as text, so that each entry has only one valid form.
        if sum != format!("{:016x}", fnv(body.as_bytes())) {
            bail!("the checksum does not match");
        }
        Ok(serde_json::from_str(body)?)
    }
}

struct Job {
    line: String,
    synced: oneshot::Sender<()>,
}

/// The open ledger. Entries that arrive during a sync are written together in the next one.
#[derive(Debug)]
pub struct Ledger {
    jobs: mpsc::Sender<Job>,
    path: PathBuf,
}

impl Ledger {
    pub fn create(path: &Path) -> anyhow::Result<Self> {
        let file = std::fs::File::options().write(true).create_new(true).open(path);
        let file = file.with_context(|| format!("cannot create the ledger {}", path.display()))?;
        let (jobs, waiting) = mpsc::channel(WAITING_MAX);
        spawn_blocking(move || write_entries(file, waiting));
        Ok(Self { jobs, path: path.to_owned() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes an entry, and returns when it is on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written. The drill proves nothing then.
    pub(super) async fn record(&self, entry: &LedgerEntry) -> anyhow::Result<()> {
        let (synced, done) = oneshot::channel();
        let job = Job { line: entry.line()?, synced };
        self.jobs.send(job).await.ok().context("the ledger could not be written")?;
        done.await.context("the ledger could not be written")
    }
}

/// Writes the entries. It stops at the first error, and callers see their closed channel.
fn write_entries(mut file: std::fs::File, mut waiting: mpsc::Receiver<Job>) {
    let mut group = Vec::new();
    while let Some(first) = waiting.blocking_recv() {
        group.push(first);
        while group.len() < GROUP_MAX
            && let Ok(job) = waiting.try_recv()
        {
            group.push(job);
        }
        let text: String = group.iter().map(|j| j.line.as_str()).collect();
        if file.write_all(text.as_bytes()).and_then(|()| file.sync_data()).is_err() {
            return;
        }
        for job in group.drain(..) {
            // The caller may have stopped waiting because the drill ended.
            let _ = job.synced.send(());
        }
    }
}

/// A time after all others. A write without an outcome has this time of reply, so it counts as in flight at each later moment.
const NEVER_US: u64 = u64::MAX;

/// The place in the log that an acknowledgement names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AckedAt {
    pub(super) epoch: u64,
    pub(super) lsn: u64,
}

/// A write with its reply, as recorded in the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) id: u64,
    pub(super) sent_us: u64,
    /// [`NEVER_US`] if the ledger has no outcome.
    pub(super) replied_us: u64,
    pub(super) changes: Vec<KeyChange>,
    pub(super) reply: Reply,
}

impl Attempt {
    /// Returns the place of the write in the log, if it was acknowledged.
    pub(super) const fn acked(&self) -> Option<AckedAt> {
        match self.reply {
            Reply::Acked { epoch, lsn, .. } => Some(AckedAt { epoch, lsn }),
            Reply::Refused { .. } | Reply::Unknown { .. } => None,
        }
    }

    /// Returns the size of its keys and values in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let of = |c: &KeyChange| match c {
            KeyChange::Put { key, bytes, .. } => key.len() as u64 + bytes,
            KeyChange::Delete { key } => key.len() as u64,
            KeyChange::DeleteRange { start, end } => (start.len() + end.len()) as u64,
        };
        self.changes.iter().map(of).sum()
    }
}

/// All writes of a ledger by ID, and a digest of the file.
#[derive(Clone, Debug, Default)]
pub(super) struct LedgerContents {
    pub(super) attempts: Vec<Attempt>,
    pub(super) entries: u64,
    pub(super) digest: u64,
}

/// Reads a ledger. A write without an outcome is unknown.
///
/// # Errors
/// Fails if a line is damaged, an outcome has no intent, or an ID is used twice.
pub(super) fn read(path: &Path) -> anyhow::Result<LedgerContents> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    parse(&text).with_context(|| format!("the ledger {} is damaged", path.display()))
}

/// Reads a ledger that is still being written, up to its last complete line.
///
/// # Errors
/// Fails like [`read`].
pub(super) fn read_so_far(path: &Path) -> anyhow::Result<LedgerContents> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let complete = text.rfind('\n').and_then(|last| text.get(..=last)).unwrap_or_default();
    parse(complete).with_context(|| format!("the ledger {} is damaged", path.display()))
}

fn parse(text: &str) -> anyhow::Result<LedgerContents> {
    if !text.is_empty() && !text.ends_with('\n') {
        bail!("its last line is incomplete");
    }
    let mut attempts: BTreeMap<u64, Attempt> = BTreeMap::new();
    let mut entries = 0;
    for (n, line) in text.split_terminator('\n').enumerate() {
        entries += 1;
        match LedgerEntry::parse(line).with_context(|| format!("line {}", n + 1))? {
            LedgerEntry::Intent { id, at_us, changes, .. } => {
                let reply = Reply::Unknown { code: "NO_OUTCOME".to_owned() };
                let attempt = Attempt { id, sent_us: at_us, replied_us: NEVER_US, changes, reply };
                if attempts.insert(id, attempt).is_some() {
                    bail!("line {}: write {id} was sent twice", n + 1);
                }
            }
            LedgerEntry::Outcome { id, at_us, outcome } => {
                let attempt = attempts.get_mut(&id).filter(|a| a.replied_us == NEVER_US);
                let attempt = attempt.with_context(|| format!("line {}: an outcome without a write ({id})", n + 1))?;
                attempt.replied_us = at_us;
                attempt.reply = outcome;
            }
            LedgerEntry::Mark { .. } | LedgerEntry::Reverted { .. } => {}
        }
    }
    Ok(LedgerContents { attempts: attempts.into_values().collect(), entries, digest: fnv(text.as_bytes()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intent(id: u64) -> LedgerEntry {
        let put = KeyChange::Put { key: format!("k{id}"), hash: u64::MAX, bytes: 5 };
        LedgerEntry::Intent { id, client: 1, at_us: 10 * id, changes: vec![put, KeyChange::Delete { key: "d".into() }] }
    }

    fn acked(id: u64) -> LedgerEntry {
        let outcome = Reply::Acked { epoch: 1, lsn: id, level: "committed".into(), commit_ts_us: 7 };
        LedgerEntry::Outcome { id, at_us: 10 * id + 5, outcome }
    }

    fn text(entries: &[LedgerEntry]) -> String {
        entries.iter().map(|e| e.line().unwrap()).collect()
    }

    #[test]
    fn entries_are_read_back_as_writes() {
        let mark = LedgerEntry::Mark { at_us: 1, what: "fault".into() };
        let r = parse(&text(&[intent(1), intent(2), acked(1), mark])).unwrap();
        assert_eq!((r.entries, r.attempts.len()), (4, 2));
        assert_eq!(r.attempts[0].acked(), Some(AckedAt { epoch: 1, lsn: 1 }));
        assert_eq!((r.attempts[0].sent_us, r.attempts[0].replied_us, r.attempts[0].bytes()), (10, 15, 8));
        assert_eq!(r.attempts[1].reply, Reply::Unknown { code: "NO_OUTCOME".into() }, "an intent without an outcome");
    }

    #[test]
    fn damaged_and_truncated_ledgers_are_detected() {
        let whole = text(&[intent(1), acked(1)]);
        for i in 0..whole.len() {
            let mut bytes = whole.clone().into_bytes();
            bytes[i] ^= 1;
            let flipped = String::from_utf8(bytes).unwrap();
            assert!(parse(&flipped).is_err(), "byte {i} flipped");
            let cut = &whole[..i];
            let ends_between = cut.is_empty() || cut.ends_with('\n');
            assert_eq!(parse(cut).is_ok(), ends_between, "cut to {i} bytes");
        }
    }

    #[test]
    fn impossible_entries_are_rejected() {
        assert!(parse(&text(&[acked(1)])).is_err(), "an outcome without its intent");
        assert!(parse(&text(&[intent(1), intent(1)])).is_err(), "an id used twice");
        assert!(parse(&text(&[intent(1), acked(1), acked(1)])).is_err(), "two outcomes");
    }

    #[tokio::test]
    async fn recorded_entries_are_in_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = Ledger::create(&dir.path().join("ledger")).unwrap();
        let writing = (0..100).map(|id| {
            let ledger = &ledger;
            async move {
                ledger.record(&intent(id)).await.unwrap();
                assert!(std::fs::read_to_string(ledger.path()).unwrap().contains(&format!("\"id\":{id},")));
                ledger.record(&acked(id)).await.unwrap();
            }
        });
        futures::future::join_all(writing).await;
        assert_eq!(read(ledger.path()).unwrap().attempts.len(), 100);
        assert!(Ledger::create(ledger.path()).is_err(), "a ledger is never overwritten");
    }
}
