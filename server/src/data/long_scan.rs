//! A scan that continues after a failover. It asks for the remaining keys at the same LSN, so all entries are from one
//! moment.

use mainstay_client::{Client, Entries, Entry, ErrorClass, Metadata, ReadOptions, Result};
use mainstay_engine::KeyRange;

use super::ranges::scan_of;

/// Maximum number of interruptions in a row without a new entry.
const INTERRUPTIONS_MAX: u32 = 5;

/// The entries of a range, in key order.
pub(super) struct LongScan {
    client: Client,
    /// The keys that were not returned yet.
    rest: KeyRange,
    options: ReadOptions,
    entries: Entries,
}

impl LongScan {
    pub(super) async fn open(client: &Client, range: &KeyRange, options: ReadOptions) -> Result<Self> {
        let entries = client.scan(scan_of(range).read(options)).await?;
        Ok(Self { client: client.clone(), rest: range.clone(), options, entries })
    }

    pub(super) async fn next(&mut self) -> Result<Option<(Entry, Metadata)>> {
        let mut interruptions = 0;
        loop {
            match self.entries.next_with_metadata().await {
                Ok(Some((entry, metadata))) => {
                    self.rest.start.clone_from(&entry.key);
                    self.rest.start.push(0);
                    return Ok(Some((entry, metadata)));
                }
                Err(_) if self.rest.is_empty() => return Ok(None),
                Err(e) if e.class() != ErrorClass::NeverRetry && interruptions < INTERRUPTIONS_MAX => {
                    interruptions += 1;
                    let options = ReadOptions { at_lsn: self.lsn(), ..self.options };
                    *self = Self::open(&self.client, &self.rest, options).await?;
                }
                end => return end,
            }
        }
    }

    /// Returns the LSN of the entries.
    pub(super) fn lsn(&self) -> u64 {
        if self.options.at_lsn == 0 { self.entries.lsn() } else { self.options.at_lsn }
    }
}
