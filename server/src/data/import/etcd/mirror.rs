//! Makes the keys of the cluster equal to those of etcd at one revision, and then applies each later revision.
//!
//! Both steps can be repeated after any error: a comparison writes only the differences, and applying a revision twice
//! gives the same values.

use std::time::Duration;

use anyhow::ensure;
use futures::StreamExt;
use mainstay_client::{ErrorClass, ReadOptions};
use mainstay_engine::KeyRange;
use mainstay_node::codes::Exit;
use mainstay_proto::etcd::event::EventType;
use mainstay_proto::etcd::{KeyValue, WatchResponse};
use mainstay_status::format::plural::counted;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::source::{ALL, EtcdSource};
use super::target::ImportTarget;
use crate::data::long_scan::LongScan;
use crate::failure::Hint;
use crate::output;
use crate::progress::Progress;

/// Time between two attempts, and between two checks of etcd's revision and leases.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of an outage while the user has not asked to finish.
const OUTAGE_MAX: Duration = Duration::from_secs(600);
/// Maximum number of messages of the watch that are written together.
const MESSAGES_MAX: usize = 256;
/// Maximum size of all keys of locks and elections, which are sorted in memory.
const LOCK_BYTES_MAX: usize = 256 << 20;

/// A running import from etcd.
pub(super) struct Mirror<'a> {
    source: EtcdSource,
    pub(super) target: ImportTarget<'a>,
    finish: &'a CancellationToken,
    /// The revision of etcd that the cluster has, or 0 if all keys must be compared.
    pub(super) revision: i64,
    failing_since: Option<Instant>,
}

impl<'a> Mirror<'a> {
    pub(super) const fn new(source: EtcdSource, target: ImportTarget<'a>, finish: &'a CancellationToken) -> Self {
        Self { source, target, finish, revision: 0, failing_since: None }
    }

    /// Runs until the cluster has all changes from before the request to finish. From that request on, an outage may last
    /// for `timeout`. Returns the newest revision of etcd.
    pub(super) async fn run(&mut self, timeout: Duration) -> anyhow::Result<i64> {
        loop {
            let error = match self.attempt().await {
                Ok(newest) => return Ok(newest),
                Err(error) => error,
            };
            let patience = if self.finish.is_cancelled() { timeout } else { OUTAGE_MAX };
            if !is_transient(&error) || self.failing_since.is_some_and(|since| since.elapsed() > patience) {
                return Err(error.context(match self.revision {
                    0 => "the copy of etcd is incomplete".to_owned(),
                    revision => format!("etcd is copied up to revision {revision}; later changes may be missing"),
                }));
            }
            if self.failing_since.is_none() {
                output::eprint(format!("{error}; trying again"));
                self.failing_since = Some(Instant::now());
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn attempt(&mut self) -> anyhow::Result<i64> {
        self.target.discard();
        if self.failing_since.is_some() {
            self.source.connect().await?;
        }
        let leases = self.target.leases;
        if self.revision == 0 {
            leases.compare(&self.source).await?;
            leases.renew_all().await?;
            leases.has_lapsed.set(false);
            self.revision = self.compare().await?;
        }
        self.follow().await?;
        leases.compare(&self.source).await?;
        leases.renew_all().await?;
        self.check_leases()?;
        self.source.revision().await
    }

    /// Writes the differences between all keys of both sides. Returns the revision of etcd that it has read.
    async fn compare(&mut self) -> anyhow::Result<i64> {
        let revision = self.source.revision().await?;
        let mut ours = LongScan::open(&self.target.client, &KeyRange::all(), ReadOptions::default()).await?;
        let mut next = ours.next().await?;
        let mut progress = Progress::records("copy", 0);
        let mut keys = 0;
        let mut locks = Vec::new();
        let mut lock_bytes = 0;
        let mut start = Some(ALL.to_vec());
        while let Some(from) = start {
            let page = self.source.page(&from, revision).await?;
            progress.update(keys, keys + page.count.unsigned_abs(), String::new);
            keys += page.kvs.len() as u64;
            start = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat());
            for new in page.kvs {
                let mut is_same = false;
                while let Some((old, metadata)) = next.take_if(|(old, _)| old.key[..] <= new.key[..]) {
                    if old.key != new.key || is_lock(&new) {
                        self.target.delete(&old.key).await?;
                    } else {
                        is_same =
                            old.value == new.value && old.expiry_us == 0 && metadata.lease == new.lease.cast_unsigned();
                    }
                    next = ours.next().await?;
                }
                if is_lock(&new) {
                    lock_bytes += size_of::<KeyValue>() + new.key.len() + new.value.len();
                    ensure!(lock_bytes <= LOCK_BYTES_MAX, "the keys of locks have more than {LOCK_BYTES_MAX} bytes");
                    // The copies let the memory of the page go.
                    locks.push(KeyValue { key: new.key.to_vec().into(), value: new.value.to_vec().into(), ..new });
                } else if !is_same {
                    self.target.put(&self.source, &new).await?;
                }
                self.target.write_if_full().await?;
            }
        }
        while let Some((old, _)) = next {
            self.target.delete(&old.key).await?;
            next = ours.next().await?;
        }
        self.target.write().await?;
        locks.sort_by_key(|lock| lock.create_revision);
        for lock in &locks {
            self.target.put(&self.source, lock).await?;
            self.target.write().await?;
        }
        progress.clear();
        output::eprint(format!(
            "copied {} and {}, as of revision {revision}",
            counted(keys, "key"),
            counted(self.target.leases.count(), "lease")
        ));
        Ok(revision)
    }

    /// Applies changes until the user asks to finish and the cluster has caught up. A watch of all keys reaches each revision,
    /// with a change or with a progress message.
    async fn follow(&mut self) -> anyhow::Result<()> {
        // Start with a revision that is applied already. Some releases of etcd omit the deletes of the first revision if
        // they were compacted at exactly that one.
        let mut messages = self.source.watch(self.revision).await?.ready_chunks(MESSAGES_MAX);
        if !self.finish.is_cancelled() {
            output::eprint("following etcd; to switch, stop the programs that write to it, and then press Ctrl-C");
        }
        let mut progress = Progress::records("follow", 0);
        let mut checks = tokio::time::interval_at(Instant::now() + INTERVAL, INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last = None;
        while last.is_none_or(|last| self.revision < last) {
            tokio::select! {
                ready = messages.next() => {
                    self.apply(ready.unwrap_or_else(|| vec![Err(Status::unavailable("the watch has ended"))])).await?;
                }
                () = self.finish.cancelled(), if last.is_none() => last = Some(self.source.revision().await?),
                _ = checks.tick() => {
                    let lag = self.source.revision().await? - self.revision;
                    self.target.leases.compare(&self.source).await?;
                    self.check_leases()?;
                    self.failing_since = None;
                    let changes = self.target.put + self.target.deleted;
                    progress.update(changes, 0, || format!("at revision {}, {lag} to go", self.revision));
                }
            }
        }
        progress.clear();
        Ok(())
    }

    async fn apply(&mut self, messages: Vec<Result<WatchResponse, Status>>) -> anyhow::Result<()> {
        let mut complete = self.revision;
        for message in messages {
            let message = message.map_err(|e| self.source.failed(&e))?;
            if message.compact_revision != 0 {
                return Err(self.start_over("etcd has compacted changes that were not copied yet"));
            }
            if message.canceled {
                return Err(self.source.failed(&Status::unavailable(message.cancel_reason)));
            }
            let changes = message.events.iter().filter_map(|event| Some((event.r#type(), event.kv.as_ref()?)));
            let changes: Vec<_> = changes.filter(|(_, kv)| kv.mod_revision > complete).collect();
            for revision in changes.chunk_by(|(_, a), (_, b)| a.mod_revision == b.mod_revision) {
                if let Some((_, lock)) = revision.iter().find(|(_, kv)| is_lock(kv)) {
                    self.target.write().await?;
                    // Repeating earlier revisions after an error could create an older lock again, behind this one.
                    self.revision = lock.mod_revision - 1;
                }
                for (kind, kv) in revision {
                    match kind {
                        EventType::Put => self.target.put(&self.source, kv).await?,
                        EventType::Delete => self.target.delete(&kv.key).await?,
                    }
                }
                self.target.write_if_full().await?;
            }
            if let Some((_, kv)) = changes.last() {
                // The last revision of a fragment may continue in the next message.
                complete = kv.mod_revision - i64::from(message.fragment);
            } else if message.events.is_empty() && !message.created {
                complete = complete.max(message.header.map_or(0, |header| header.revision));
            }
        }
        self.target.write().await?;
        self.revision = complete;
        Ok(())
    }

    fn check_leases(&mut self) -> anyhow::Result<()> {
        if self.target.leases.has_lapsed.get() {
            return Err(self.start_over("a lease was renewed too late, so its keys may be missing"));
        }
        Ok(())
    }

    /// Returns an error after which the next attempt compares all keys.
    fn start_over(&mut self, why: &str) -> anyhow::Error {
        self.revision = 0;
        Hint { what: why.to_owned(), next: "import again with --replace".to_owned(), exit: Exit::Unavailable }.into()
    }
}

/// Whether a key ends with the ID of its lease, as those of locks and elections do. The oldest such key owns the lock, so
/// each one needs its own revision, in the same order as in etcd.
fn is_lock(kv: &KeyValue) -> bool {
    kv.lease != 0
        && [format!("/{:x}", kv.lease), format!("/{}", kv.lease)].iter().any(|id| kv.key.ends_with(id.as_bytes()))
}

fn is_transient(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<mainstay_client::Error>() {
        // A long comparison can outlast the history of the cluster.
        Some(e) => e.class() != ErrorClass::NeverRetry || e.code() == "HISTORY_GONE",
        None => error.downcast_ref::<Hint>().is_some_and(|hint| hint.exit == Exit::Unavailable),
    }
}
