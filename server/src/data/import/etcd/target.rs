//! Collects the changes from etcd, and writes them to the cluster in order, one batch at a time.

use std::collections::BTreeMap;

use mainstay_backup::RateLimiter;
use mainstay_client::{Client, Metadata, Write, Written};
use mainstay_proto::etcd::KeyValue;

use super::leases::CopiedLeases;
use super::source::EtcdSource;
use crate::data::bulk::{BulkWriter, BulkWritten};
use crate::data::put::AckLevel;

/// Size from which a batch should be written.
const BATCH_BYTES: usize = 256 << 10;
/// Size from which a batch is written even in the middle of a revision. Only deletes of many keys reach it.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Bytes that each change counts in addition to its key and value. This limits the number of changes in a batch.
const CHANGE_BYTES: usize = 256;

pub(super) struct ImportTarget<'a> {
    pub(super) client: Client,
    pub(super) leases: &'a CopiedLeases,
    bulk: BulkWriter,
    rate_limiter: RateLimiter,
    /// The newest unwritten change of each key. `None` deletes it.
    batch: BTreeMap<Vec<u8>, Option<KeyValue>>,
    bytes: usize,
    pub(super) put: u64,
    pub(super) deleted: u64,
    pub(super) last: Written,
}

impl<'a> ImportTarget<'a> {
    pub(super) fn new(client: Client, ack: AckLevel, rate_limiter: RateLimiter, leases: &'a CopiedLeases) -> Self {
        Self {
            bulk: BulkWriter::new(client.clone(), ack),
            client,
            leases,
            rate_limiter,
            batch: BTreeMap::new(),
            bytes: 0,
            put: 0,
            deleted: 0,
            last: Written::default(),
        }
    }

    pub(super) async fn put(&mut self, source: &EtcdSource, new: &KeyValue) -> anyhow::Result<()> {
        let is_alive = new.lease == 0 || self.leases.ensure(source, new.lease).await?;
        self.add(&new.key, is_alive.then(|| new.clone())).await
    }

    pub(super) async fn delete(&mut self, key: &[u8]) -> anyhow::Result<()> {
        self.add(key, None).await
    }

    async fn add(&mut self, key: &[u8], new: Option<KeyValue>) -> anyhow::Result<()> {
        if self.bytes >= BATCH_BYTES_MAX {
            self.write().await?;
        }
        self.bytes += CHANGE_BYTES + key.len() + new.as_ref().map_or(0, |new| new.value.len());
        self.batch.insert(key.to_vec(), new);
        Ok(())
    }

    pub(super) fn discard(&mut self) {
        self.batch.clear();
        self.bytes = 0;
    }

    pub(super) async fn write_if_full(&mut self) -> anyhow::Result<()> {
        if self.bytes >= BATCH_BYTES { self.write().await } else { Ok(()) }
    }

    /// Writes the collected changes atomically.
    pub(super) async fn write(&mut self) -> anyhow::Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let sizes = self.batch.iter().map(|(key, new)| key.len() + new.as_ref().map_or(0, |new| new.value.len()));
        self.rate_limiter.wait(sizes.sum::<usize>() as u64).await;
        let write = self.batch.iter().fold(Write::new(), |write, (key, new)| {
            let Some(new) = new else { return write.delete(&key[..]) };
            let metadata = Metadata { lease: new.lease.cast_unsigned(), ..Metadata::default() };
            write.rewrite(&key[..], &new.value[..], None, &metadata)
        });
        let BulkWritten { written, skipped } = self.bulk.write(write).await?;
        // The import reports after each batch how far the cluster has come.
        self.bulk.confirm().await?;
        if !skipped.is_empty() {
            self.leases.has_lapsed.set(true);
        }
        let puts = self.batch.values().flatten().count();
        self.put += puts.saturating_sub(skipped.len()) as u64;
        self.deleted += (self.batch.len() - puts) as u64;
        self.last = written;
        self.discard();
        Ok(())
    }
}
