//! Mainstay's storage engine without the server.
//!
//! Its memory limit covers the cache, memtables, indexes and filters. So it gets 128 MiB in addition to the cache size,
//! which is the default size of the other engines' write buffers.

use std::path::Path;

use anyhow::Result;
use mainstay_engine::batch::Batch;
use mainstay_engine::{Db, Durability, Options};

use super::{Engine, bounds};

const WRITE_BUFFERS: u64 = 128 << 20;

pub struct Mainstay {
    db: Db,
    synced: Db,
    durability: Durability,
}

impl Mainstay {
    pub fn open(name: &str, dir: &Path, cache: u64) -> Result<Self> {
        let mut options = Options::with_memory_limit(cache + WRITE_BUFFERS);
        if name == "mainstay-no-history" {
            options.history_window_us = 0;
        }
        let synced = Db::open_with(dir, &options)?;
        let durability = if name == "mainstay-buffered" { Durability::Buffered } else { Durability::Written };
        Ok(Self { db: synced.with_durability(durability), synced, durability })
    }
}

impl Engine for Mainstay {
    fn durability(&self) -> &'static str {
        match self.durability {
            Durability::Buffered => "a crash of the process may lose 64 KiB or 5 ms of writes",
            Durability::Written | Durability::Synced => "survives a crash of the process",
        }
    }

    fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(self.db.put(key, value).map(drop)?)
    }

    fn put_synced(&self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(self.synced.put(key, value).map(drop)?)
    }

    fn delete(&self, key: &[u8]) -> Result<()> {
        Ok(self.db.delete(key).map(drop)?)
    }

    fn delete_range(&self, from: &[u8], to: &[u8]) -> Result<()> {
        Ok(self.db.store().write(Batch::new().delete_range(from, to)?, &[], self.durability).map(drop)?)
    }

    fn get(&self, key: &[u8], see: &mut dyn FnMut(&[u8])) -> Result<bool> {
        Ok(self.db.get_with(key, see)?.is_some())
    }

    fn scan_range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
        see: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<usize> {
        let mut entries = self.db.range::<&[u8]>(bounds(from, to));
        let mut count = 0;
        while count < limit
            && let Some(entry) = entries.next_ref().transpose()?
        {
            see(entry.key(), entry.value());
            count += 1;
        }
        Ok(count)
    }

    fn settle(&self) -> Result<()> {
        self.db.store().tree().flush_all()?;
        self.db.store().tree().compact_all()?;
        Ok(())
    }

    fn checkpoint(&self, to: &Path) -> Result<bool> {
        self.db.store().checkpoint(to)?;
        Ok(true)
    }

    fn history_bytes(&self) -> u64 {
        self.db.store().stats().tree.history.bytes
    }

    fn table_bytes(&self, _: u64) -> Option<u64> {
        // Its own threads also prepare the segments of the log.
        let tree = self.db.store().stats().tree;
        Some(tree.flushed_bytes + tree.compacted_bytes)
    }

    fn notes(&self) -> String {
        let s = self.db.store().stats();
        let levels: Vec<String> = s.tree.levels.iter().map(|l| l.tables.to_string()).collect();
        let stall = |s: mainstay_engine::store::Stalls| {
            format!("{} ms in {} (most {})", s.total_us / 1000, s.count, s.max_us / 1000)
        };
        format!(
            "tables {} + {} of history, amplification: space {:.2}, writes {:.2}, reads {:.2}; stalls: flush {}, level 0 {}, levels \
             {}, stopped {}; MiB: memtables {}, pinned {}, cache {}",
            levels.join(" "),
            s.tree.history.tables,
            s.tree.space_amplification(),
            s.tree.write_amplification(),
            s.tree.read_amplification(),
            stall(s.stalls.flush),
            stall(s.stalls.level0),
            stall(s.stalls.levels),
            stall(s.stalls.stopped),
            s.tree.memtable_bytes >> 20,
            s.tree.pinned_bytes >> 20,
            s.tree.cache_bytes >> 20,
        )
    }
}
