//! A local copy of the keys with a prefix, which knows how old it is.
//!
//! A watch keeps the copy current, but a silent watch proves nothing. So the cache also asks the primary for its LSN every second.
//! When the copy has reached that LSN, it has every write that was acknowledged before the question.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::client::Client;
use crate::clock;
use crate::error::{Error, ErrorClass, Result};
use crate::range::KeyRange;
use crate::read::{Consistency, Entry, Read, Scan, newest_lsn};
use crate::task::BackgroundTask;
use crate::watch::{Change, Changes, Operation};

/// The default limit for the memory of a copy, in bytes.
const BYTES_MAX: usize = 64 << 20;
/// Memory that a key needs besides its bytes and those of its value.
const ENTRY_BYTES: usize = 128;
/// Time between two polls of the primary's LSN, and between two attempts to start over.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time between two attempts to load keys that were too large.
const FULL_PAUSE: Duration = Duration::from_secs(30);
/// Maximum number of LSNs that the copy waits for.
const AWAITED_MAX: usize = 8;

/// A local copy of the keys with a prefix; see [`Client::cache`]. Cheap to clone. It is kept current until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Cache {
    shared: Arc<Shared>,
    _task: Arc<BackgroundTask>,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    prefix: Vec<u8>,
    bytes_max: usize,
    /// An error while the keys are too large.
    copy: Mutex<Result<Contents>>,
}

#[derive(Default)]
struct Contents {
    entries: BTreeMap<Vec<u8>, Entry>,
    bytes: usize,
    lsn: u64,
    /// No write is missing that was acknowledged before this time.
    fresh_at: Duration,
    awaited: VecDeque<AwaitedLsn>,
}

/// An LSN of the primary that the copy has not reached.
struct AwaitedLsn {
    lsn: u64,
    /// When the cache asked for the LSN.
    asked: Duration,
}

impl std::fmt::Debug for Contents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Contents").field("keys", &self.entries.len()).field("lsn", &self.lsn).finish_non_exhaustive()
    }
}

fn memory(entry: &Entry) -> usize {
    2 * entry.key.len() + entry.value.len() + ENTRY_BYTES
}

impl Contents {
    fn insert(&mut self, entry: Entry) {
        self.remove(&entry.key);
        self.bytes += memory(&entry);
        self.entries.insert(entry.key.clone(), entry);
    }

    fn remove(&mut self, key: &[u8]) {
        self.bytes -= self.entries.remove(key).as_ref().map_or(0, memory);
    }

    fn apply(&mut self, change: Change) {
        if change.lsn <= self.lsn {
            return;
        }
        for operation in change.operations {
            match operation {
                Operation::Put { key, value, ttl_ms } => {
                    let expiry_us =
                        if ttl_ms == 0 { 0 } else { change.commit_ts_us.saturating_add(ttl_ms.saturating_mul(1000)) };
                    self.insert(Entry { key, value, version: change.lsn, expiry_us });
                }
                Operation::Delete { key } => self.remove(&key),
                Operation::DeleteRange { start, end } => {
                    let range = KeyRange::new(&start, &end);
                    let keys = self.entries.range::<Vec<u8>, _>(&start..).map(|(key, _)| key);
                    let keys: Vec<_> = keys.take_while(|key| range.contains(key)).cloned().collect();
                    keys.iter().for_each(|key| self.remove(key));
                }
            }
        }
        self.lsn = change.lsn;
        self.confirm();
    }

    fn confirm(&mut self) {
        while let Some(reached) = self.awaited.pop_front_if(|awaited| awaited.lsn <= self.lsn) {
            self.fresh_at = reached.asked;
        }
    }

    fn age(&self) -> Duration {
        clock::now().saturating_sub(self.fresh_at)
    }
}

impl Shared {
    fn copy(&self) -> MutexGuard<'_, Result<Contents>> {
        self.copy.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, work: impl FnOnce(&mut Contents) -> T) -> Result<T> {
        self.copy().as_mut().map(work).map_err(|e| e.clone())
    }

    /// Drops the copy if this many bytes are too much.
    fn check_size(&self, bytes: usize) -> Result<()> {
        if bytes <= self.bytes_max {
            return Ok(());
        }
        let text = format!(
            "the keys of the cache need more than {} bytes; use `cache_up_to`, or a longer prefix",
            self.bytes_max
        );
        let error = Error::new(ErrorClass::NeverRetry, "LIMIT", text);
        *self.copy() = Err(error.clone());
        Err(error)
    }

    /// Replaces the copy, and returns the changes after it. Reads get the old copy until the new one is complete.
    async fn load(&self) -> Result<Changes> {
        // A disk may be rolled back, and then the same LSNs name other writes. Only a stream that lasts from before the scan rules that out.
        let changes = self.client.watch_without_resuming(self.prefix.clone()).await?;
        let mut copy = Contents { fresh_at: clock::now(), ..Contents::default() };
        let mut entries = self.client.scan(Scan::prefix(self.prefix.clone())).await?;
        while let Some(entry) = entries.next().await? {
            copy.insert(entry);
            self.check_size(copy.bytes)?;
        }
        *self.copy() = Ok(Contents { lsn: entries.lsn(), ..copy });
        Ok(changes)
    }

    /// Applies changes until the stream breaks.
    async fn follow(&self, mut changes: Changes) -> Result<()> {
        while let Some(change) = changes.next_or_progress().await? {
            self.check_size(self.with(|copy| {
                copy.apply(change);
                copy.bytes
            })?)?;
        }
        Ok(())
    }

    /// Asks the primary for its LSN. Returns if that has gone back, because the copy then has writes that the cluster has lost.
    async fn confirm(&self) -> Result<()> {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let asked = clock::now();
            let seen = self.with(|copy| copy.lsn)?;
            match self.client.read(&mut newest_lsn(), Consistency::Primary, self.client.end()).await {
                Ok(read) if read.lsn < seen => return Ok(()),
                Ok(read) => self.with(|copy| {
                    copy.awaited.truncate(AWAITED_MAX - 1);
                    copy.awaited.push_back(AwaitedLsn { lsn: read.lsn, asked });
                    copy.confirm();
                })?,
                // The age shows it.
                Err(_) => {}
            }
        }
    }

    async fn keep_current(&self, mut changes: Changes) -> Infallible {
        loop {
            tokio::select! {
                // An LSN of another cluster must not confirm the copy.
                biased;
                _ = self.follow(changes) => {}
                _ = self.confirm() => {}
            }
            changes = loop {
                let pause = if self.copy().is_ok() { INTERVAL } else { FULL_PAUSE };
                tokio::time::sleep(pause).await;
                if let Ok(changes) = self.load().await {
                    break changes;
                }
            };
        }
    }
}

impl Cache {
    /// Reads a key from the copy, without a call. [`Read::age`] is always set. It is a few seconds at most while the cluster works,
    /// and grows while the client reaches no primary.
    ///
    /// # Errors
    /// `BAD_REQUEST` if the key lacks the prefix, or `LIMIT` while the keys are too large for the cache.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Read> {
        let key = key.as_ref();
        if !key.starts_with(&self.shared.prefix) {
            return Err(Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", "the key lacks the prefix of the cache"));
        }
        self.shared.with(|copy| Read { entry: copy.entries.get(key).cloned(), lsn: copy.lsn, age: Some(copy.age()) })
    }

    /// Returns all entries of the copy in the order of their keys, and an upper bound for their age.
    ///
    /// # Errors
    /// `LIMIT` while the keys are too large for the cache.
    pub fn entries(&self) -> Result<(Vec<Entry>, Duration)> {
        self.shared.with(|copy| (copy.entries.values().cloned().collect(), copy.age()))
    }

    /// Reads a key from the primary. Reads it from the copy instead if the primary's circuit is open, or if the primary fails or
    /// does not answer within half a second.
    ///
    /// # Errors
    /// The cluster refuses the read for good, for example without a permission, or those of [`Cache::get`].
    pub async fn get_or_cached(&self, key: impl Into<Vec<u8>>) -> Result<Read> {
        let key = key.into();
        let client = &self.shared.client;
        let fresh = client.read_one(key.clone(), Consistency::Primary, client.end());
        let refused = |e: &Error| e.class() == ErrorClass::NeverRetry;
        match tokio::time::timeout(client.patience(), fresh).await {
            Ok(read) if read.as_ref().err().is_none_or(refused) => read,
            _ => self.get(key),
        }
    }
}

impl Client {
    /// Loads the keys with a prefix, and keeps this local copy current in the background. It may need up to 64 MiB.
    ///
    /// The copy starts over by itself whenever its watch breaks, because it may then have writes that the cluster has lost.
    ///
    /// # Errors
    /// `LIMIT` if the keys are too large, or those of [`Client::watch`] and [`Client::scan`].
    pub async fn cache(&self, prefix: impl Into<Vec<u8>>) -> Result<Cache> {
        self.cache_up_to(prefix, BYTES_MAX).await
    }

    /// The same as [`Client::cache`] with another limit, in bytes. While the copy starts over, it needs twice as much.
    ///
    /// # Errors
    /// The same as [`Client::cache`].
    pub async fn cache_up_to(&self, prefix: impl Into<Vec<u8>>, bytes_max: usize) -> Result<Cache> {
        let copy = Mutex::new(Ok(Contents::default()));
        let shared = Arc::new(Shared { client: self.clone(), prefix: prefix.into(), bytes_max, copy });
        let changes = shared.load().await?;
        let kept = Arc::clone(&shared);
        Ok(Cache {
            shared,
            _task: Arc::new(BackgroundTask::spawn(async move { match kept.keep_current(changes).await {} })),
        })
    }
}
