//! Restores only the client keys with a prefix, from parts of tables and from the records after them.

use std::path::Path;

use super::{Builder, InitialContent};
use crate::KeyRange;
use crate::batch::{Batch, Keyspace, Op, ops};
use crate::env::Env;
use crate::error::Result;
use crate::limits::Options;
use crate::lsn::{Lsn, Position};
use crate::record::{Kind, Record};
use crate::tree::{Scan, main_tables};
use crate::value::Value;

/// A partial restore of the keys with one prefix. Its directory never becomes a store. It needs disk space for the
/// newest values, and for about as many that later records have replaced.
#[derive(Debug)]
pub struct Excerpt {
    /// Gets only the records that change a key with the prefix, and numbers them without gaps.
    builder: Builder,
    prefix: Vec<u8>,
    base: Lsn,
    position: Position,
    /// The flushed LSN at the last size check.
    checked: Lsn,
    /// The size of the flushed tables when they were last rewritten.
    shrunk_bytes: u64,
}

impl Excerpt {
    /// Returns the IDs of the tables in a manifest that an excerpt may need: all except history tables.
    ///
    /// # Errors
    /// `Corruption` or `Format`.
    pub fn candidates(manifest: &[u8]) -> Result<Vec<u128>> {
        main_tables(manifest)
    }

    /// As [`Builder::create`], but `dir` has only the `tables` for which [`crate::table::extents_for_prefix`] names any bytes,
    /// and may have only those bytes of them.
    ///
    /// # Errors
    /// As [`Builder::create`].
    pub fn create(
        env: Env,
        dir: &Path,
        options: &Options,
        manifest: Option<&[u8]>,
        tables: &[u128],
        prefix: &[u8],
    ) -> Result<Self> {
        let builder = Builder::begin(env, dir, options, InitialContent::Excerpt(manifest, tables))?;
        let position = builder.position();
        Ok(Self {
            builder,
            prefix: prefix.to_vec(),
            base: position.lsn,
            position,
            checked: position.lsn,
            shrunk_bytes: 0,
        })
    }

    /// Verifies the blocks of a table that [`Excerpt::scan`] will read.
    ///
    /// # Errors
    /// `Corruption`, `Io`.
    pub fn verify(&self, table: u128) -> Result<()> {
        self.builder.tree.verify_prefix(table, &self.prefix)
    }

    /// The position of the last record.
    #[must_use]
    pub const fn position(&self) -> Position {
        self.position
    }

    /// Applies what a record does to the keys with the prefix.
    ///
    /// # Errors
    /// As [`Builder::replay`].
    pub fn replay(&mut self, record: &Record<'_>) -> Result<()> {
        record.follows(&self.position)?;
        let batch = self.select(record)?;
        if !batch.is_empty() {
            let last = self.builder.position();
            self.builder.tree.apply_batch(Position { lsn: last.lsn.next(), ..last }, &batch)?;
            self.builder.limit_memory(batch.encoded_len())?;
            self.limit_disk()?;
        }
        self.position = record.position();
        Ok(())
    }

    fn select(&self, record: &Record<'_>) -> Result<Batch> {
        let mut batch = Batch::new();
        let prefix = &self.prefix[..];
        for op in ops(if record.header.kind == Kind::Batch { record.body } else { &[] }) {
            match op? {
                Op::Put { keyspace: Keyspace::USER, key, envelope } if key.starts_with(prefix) => {
                    batch.put_with(Keyspace::USER, key, &Value::decode(envelope)?)?
                }
                Op::Delete { keyspace: Keyspace::USER, key } if key.starts_with(prefix) => batch.delete(key)?,
                Op::DeleteRange { keyspace: Keyspace::USER, range } if KeyRange::prefix(prefix).overlaps(range) => {
                    batch.delete_range_in(Keyspace::USER, range)?
                }
                _ => continue,
            };
        }
        Ok(batch)
    }

    /// Drops replaced values whenever the flushed tables have grown by half.
    fn limit_disk(&mut self) -> Result<()> {
        let tree = &self.builder.tree;
        let flushed = tree.flushed().lsn;
        if flushed > self.checked && tree.bytes_after(self.base) >= self.shrunk_bytes + self.shrunk_bytes / 2 {
            tree.shrink_after(self.base)?;
            self.shrunk_bytes = tree.bytes_after(self.base);
        }
        self.checked = flushed;
        Ok(())
    }

    /// Iterates over the keys that exist after the last record. Their LSNs mean nothing.
    #[must_use]
    pub fn scan(&self) -> Scan {
        self.builder.tree.excerpt_view(self.position.ts).scan_prefix(Keyspace::USER, &self.prefix, false)
    }

    /// Like [`Excerpt::scan`], for a range within the prefix. Later records do not change what the scan returns.
    #[must_use]
    pub fn scan_range(&self, range: KeyRange<&[u8]>) -> Scan {
        self.builder.tree.excerpt_view(self.position.ts).scan(Keyspace::USER, range, false)
    }
}
