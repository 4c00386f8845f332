//! Fetches whole tables in the background, and retries until all are local.
//!
//! After the last one, it removes the list of the remote tables, and then the node's restore point. From then on, the node does not
//! need the repository for its data.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use mainstay_engine::fs::OpenMode;
use mainstay_tasks::{blocking, spawn_blocking};

use super::list::{NAME, RemoteTableList};
use super::table::RemoteTable;
use super::{NodeRestorePoint, RemoteTables, UNFINISHED, final_if_not_synced};
use crate::error::{Error, Result};
use crate::repository::access::Access;
use crate::repository::in_flight::TABLES_MAX;
use crate::repository::table_copy::{SyncPolicy, download_table};

/// Pauses after a failed attempt. They grow with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// Time between two checks whether the repository answers at all.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Fetches tables until it is dropped.
#[derive(Debug)]
pub struct FetchTask(Option<tokio::task::JoinHandle<()>>);

impl Drop for FetchTask {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

/// A table that one task is about to fetch.
struct TakenTable {
    path: PathBuf,
    table: Arc<RemoteTable>,
}

impl RemoteTables {
    /// Starts to fetch all tables. Those that are read most come first.
    #[must_use]
    pub fn fetch(&self) -> FetchTask {
        let this = self.clone();
        self.inner.progress.lock().started = self.inner.env.clock.monotonic();
        FetchTask(self.inner.reader.spawn(async move {
            tokio::select! {
                () = this.fetch_tables() => {}
                never = this.probe() => match never {},
            }
            match this.finish().await {
                Ok(point) => {
                    tracing::info!("fetched all tables; this node no longer needs the repository for its data");
                    if let Some(name) = point {
                        NodeRestorePoint { repository: this.inner.reader.repository.clone(), name }.remove().await;
                    }
                }
                // The next start repeats this.
                Err(e) => tracing::warn!(error = %e, "fetched all tables, but cannot remove their list"),
            }
        }))
    }

    /// Reads a byte whenever fetching makes no progress. A download needs a minute to tell a silent repository from a slow one.
    async fn probe(&self) -> Infallible {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let object = self.inner.tables.lock().values().next().map(|table| table.object());
            if let Some(object) = object.filter(|_| self.is_waiting()) {
                let requests = Arc::clone(&self.inner.reader);
                // It remembers whether the repository has answered.
                let _ = spawn_blocking(move || requests.read(object, 0..1)).await;
            }
        }
    }

    async fn fetch_tables(&self) {
        let mut pause = PAUSE_MIN;
        while self.unfetched().tables > 0 {
            let before = self.unfetched().tables;
            let Err(e) = self.fetch_until_error().await else { return };
            tracing::warn!(error = %e, "cannot fetch a table; trying again");
            self.inner.progress.lock().error = Some(e.to_string());
            if self.unfetched().tables < before {
                pause = PAUSE_MIN;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Fetches many tables at once. After an error, it only waits for those that have started.
    async fn fetch_until_error(&self) -> Result<()> {
        let access = &self.inner.reader.repository.access().await?;
        let has_failed = &AtomicBool::new(false);
        // Each table is chosen as late as possible, because reads change the order.
        let next = stream::unfold((), |()| async move {
            if has_failed.load(Ordering::Relaxed) {
                return None;
            }
            let TakenTable { path, table } = self.take_next()?;
            let admitted = access.transfers().downloads.admit_table(table.table.bytes).await;
            let fetch = async move {
                let fetched = self.fetch_table(access, &path, &table).await;
                drop(admitted);
                let mut progress = self.inner.progress.lock();
                progress.error = fetched.as_ref().err().map(Error::to_string);
                if fetched.is_ok() {
                    progress.advanced = self.inner.env.clock.monotonic();
                } else {
                    has_failed.store(true, Ordering::Relaxed);
                    table.fetched.store(0, Ordering::Relaxed);
                    table.failures.fetch_add(1, Ordering::Relaxed);
                    table.is_taken.store(false, Ordering::Release);
                }
                fetched
            };
            Some((fetch, ()))
        });
        let results = next.buffer_unordered(TABLES_MAX).boxed();
        results.fold(Ok(()), |first: Result<()>, next| std::future::ready(first.and(next))).await
    }

    /// Returns the next table to fetch. One that cannot be fetched does not keep the others waiting.
    fn take_next(&self) -> Option<TakenTable> {
        let tables = self.inner.tables.lock();
        let free = tables.iter().filter(|(path, t)| self.is_table(path) && !t.is_taken.load(Ordering::Acquire));
        let order =
            |t: &RemoteTable| (t.failures.load(Ordering::Relaxed), std::cmp::Reverse(t.reads.load(Ordering::Relaxed)));
        let (path, table) = free.min_by_key(|(_, t)| order(t))?;
        table.is_taken.store(true, Ordering::Release);
        Some(TakenTable { path: path.clone(), table: Arc::clone(table) })
    }

    async fn fetch_table(&self, access: &Access, path: &Path, table: &Arc<RemoteTable>) -> Result<()> {
        let env = &self.inner.env;
        let temporary = path.with_extension(UNFINISHED);
        let advance = |bytes| {
            table.fetched.fetch_add(bytes, Ordering::Relaxed);
            let mut progress = self.inner.progress.lock();
            progress.bytes += bytes;
            if table.failures.load(Ordering::Relaxed) == 0 {
                progress.advanced = env.clock.monotonic();
            }
        };
        let hash = table.table.blake3;
        let bytes = table.table.bytes;
        let downloaded =
            download_table(access, Arc::clone(&env.fs), (&temporary, SyncPolicy::Often), hash, bytes, &advance).await;
        let this = self.clone();
        let path = path.to_owned();
        let table = Arc::clone(table);
        blocking(move || {
            let installed = downloaded.and_then(|()| this.install(&path, &temporary, &table));
            if !matches!(installed, Ok(true)) {
                // If this fails, the next start removes the file.
                let _ = this.fs().remove_file(&temporary);
            }
            installed.map(drop).map_err(|e| final_if_not_synced(&this.inner.env, &temporary, e))
        })
        .await
    }

    /// Makes a verified table local. Returns false if the engine has removed or replaced the table meanwhile.
    fn install(&self, path: &Path, temporary: &Path, table: &Arc<RemoteTable>) -> Result<bool> {
        let file = self.fs().open(temporary, OpenMode::Read).map_err(Error::io("open", temporary))?;
        let mut tables = self.inner.tables.lock();
        if !tables.get(path).is_some_and(|t| Arc::ptr_eq(t, table)) {
            return Ok(false);
        }
        self.fs().rename(temporary, path).map_err(Error::io("rename", temporary))?;
        table.set_local(file);
        tables.remove(path);
        Ok(true)
    }

    /// Removes the list of the tables after all of them have become durable. Returns the restore point that has kept
    /// them in the repository. It may be removed only now, because a list that returns after a power failure can name
    /// tables that the engine has deleted.
    async fn finish(&self) -> Result<Option<String>> {
        let this = self.clone();
        blocking(move || {
            let fs = this.fs();
            let dir = &this.inner.dir;
            let Some(list) = RemoteTableList::read(fs, dir)? else { return Ok(None) };
            let failed = |e| final_if_not_synced(&this.inner.env, dir, Error::not_synced(dir)(e));
            let path = dir.join(NAME);
            let sync = || fs.sync_dir(dir).map_err(failed);
            sync()?;
            fs.remove_file(&path).map_err(Error::io("remove", &path))?;
            sync()?;
            Ok(Some(list.restore_point))
        })
        .await
    }
}
