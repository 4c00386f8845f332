//! Lists and reads lost writes: records that only this node had when another node became the primary. They are saved in
//! files under `diverged/`.

use std::path::PathBuf;
use std::sync::Arc;

use mainstay_engine::error::without_advice;
use mainstay_engine::inspect::{CutTailFile, RecordFile, cut_tails};
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Lsn};
use mainstay_replication::driver::{KeptData, kept_data};
use mainstay_tasks::{block_in_place, blocking};
use tokio::sync::mpsc;

use super::Node;
use crate::service::{Failure, RecordChange, RoleChecks};

/// A file with lost records, or a directory with the whole data that contains them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostWritesFile {
    /// Path of the file or directory.
    pub path: PathBuf,
    /// LSN of the first record.
    pub from: Lsn,
    /// LSN of the last record.
    pub to: Lsn,
    /// Number of records that write or delete keys.
    pub writes: u64,
    /// Commit timestamp of the first record that writes or deletes keys.
    pub first_ts: CommitTs,
    /// Commit timestamp of the last record.
    pub ts: CommitTs,
    /// Whether the records may have been acknowledged as committed.
    pub committed: bool,
    /// Description of the damage, if the file is damaged.
    pub damage: Option<String>,
    /// The path is a directory with all old data of the node. Only the path and the time are known.
    pub whole_data: bool,
}

impl Node {
    /// Lists the files with lost records. Files without a write are left out.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub async fn lost_writes(&self) -> Result<mpsc::Receiver<Result<LostWritesFile, Failure>>, Failure> {
        let store = Arc::clone(self.driver.require_store()?);
        let listed = Arc::clone(&store);
        let (files, kept) =
            blocking(move || Ok::<_, Failure>((cut_tails(&*listed.env().fs, listed.dir())?, kept_data(&listed)?)))
                .await?;
        let (tx, rx) = mpsc::channel(1);
        mainstay_tasks::spawn(async move {
            for KeptData { dir: path, at: ts } in kept {
                let from = Lsn::ZERO;
                let to = Lsn::ZERO;
                let lost = LostWritesFile {
                    path,
                    from,
                    to,
                    writes: 0,
                    first_ts: ts,
                    ts,
                    committed: true,
                    damage: None,
                    whole_data: true,
                };
                if tx.send(Ok(lost)).await.is_err() {
                    return;
                }
            }
            for file in files {
                let store = Arc::clone(&store);
                let lost = blocking(move || Ok(summarize(&store, file))).await.transpose();
                if let Some(lost) = lost
                    && tx.send(lost).await.is_err()
                {
                    return;
                }
            }
        });
        Ok(rx)
    }

    /// Describes the file at this path. Returns `None` if it contains no write, or cannot be found.
    pub async fn lost_file(&self, path: PathBuf) -> Option<LostWritesFile> {
        let store = Arc::clone(self.driver.require_store().ok()?);
        let read = blocking(move || {
            let file = cut_tails(&*store.env().fs, store.dir())?.into_iter().find(|f| f.path == path);
            Ok::<_, Failure>(file.and_then(|file| summarize(&store, file)))
        });
        read.await.ok().flatten()
    }

    /// Streams the writes in the file with this name.
    ///
    /// # Errors
    /// There is no such file, or it cannot be opened. Later errors come through the receiver.
    pub async fn read_lost_writes(
        &self,
        name: String,
    ) -> Result<mpsc::Receiver<Result<RecordChange, Failure>>, Failure> {
        let store = Arc::clone(self.driver.require_store()?);
        let mut records = blocking(move || {
            let fs = &*store.env().fs;
            let file =
                cut_tails(fs, store.dir())?.into_iter().find(|f| f.path.file_name().is_some_and(|n| *n == *name));
            let file = file.ok_or_else(|| Failure::bad(format!("there is no file {name:?} with lost writes")))?;
            Ok::<_, Failure>(RecordFile::open(fs, &file.path)?)
        })
        .await?;
        let (tx, rx) = mpsc::channel(1);
        mainstay_tasks::spawn(async move {
            loop {
                let next = block_in_place(|| match records.next()? {
                    Some(record) => Ok(Some(RecordChange::decode(&record)?)),
                    None => Ok(None),
                });
                let sent = match next {
                    Ok(Some(change)) if change.operations.is_empty() => continue,
                    Ok(Some(change)) => tx.send(Ok(change)).await,
                    Ok(None) => return,
                    Err(e) => {
                        let _ = tx.send(Err(e)).await;
                        return;
                    }
                };
                if sent.is_err() {
                    return;
                }
            }
        });
        Ok(rx)
    }
}

/// Reads and checks a whole file. Returns `None` if it contains no write. It may contain only the first record of an
/// epoch that never started.
fn summarize(store: &Store, file: CutTailFile) -> Option<LostWritesFile> {
    let mut first = CommitTs(0);
    let mut writes = 0;
    let mut ts = CommitTs(0);
    let checked = file.check_each(&*store.env().fs, |record| {
        ts = record.header.ts;
        if writes == 0 {
            first = ts;
        }
        writes += u64::from(!RecordChange::decode(record).is_ok_and(|change| change.operations.is_empty()));
    });
    let damage = match checked {
        Ok(check) => check.finding.map(|f| without_advice(&f.what).to_owned()),
        Err(e) => Some(e.to_string()),
    };
    let CutTailFile { path, from, to, committed, .. } = file;
    let is_empty = writes == 0 && damage.is_none();
    (!is_empty).then_some(LostWritesFile {
        path,
        from,
        to,
        writes,
        first_ts: first,
        ts,
        committed,
        damage,
        whole_data: false,
    })
}
