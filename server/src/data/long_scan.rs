//! A scan that continues after a failover. It asks for the remaining keys at the same LSN, so all entries are from one
//! moment.

use mainstay_client::{Client, Entries, Entry, ErrorClass, Metadata, ReadOptions, Result, Scan};

/// Maximum number of interruptions in a row without a new entry.
const INTERRUPTIONS_MAX: u32 = 5;

/// The entries of a range, in key order.
pub(super) struct LongScan {
    client: Client,
    /// Start of the keys that were not returned yet.
    start: Vec<u8>,
    end: Vec<u8>,
    options: ReadOptions,
    entries: Entries,
}

impl LongScan {
    pub(super) async fn open(client: &Client, start: &[u8], end: &[u8], options: ReadOptions) -> Result<Self> {
        let entries = client.scan(Scan::range(start, end).read(options)).await?;
        Ok(Self { client: client.clone(), start: start.to_vec(), end: end.to_vec(), options, entries })
    }

    pub(super) async fn next(&mut self) -> Result<Option<(Entry, Metadata)>> {
        let mut interruptions = 0;
        loop {
            match self.entries.next_with_metadata().await {
                Ok(Some((entry, metadata))) => {
                    self.start.clone_from(&entry.key);
                    self.start.push(0);
                    return Ok(Some((entry, metadata)));
                }
                Err(_) if !self.end.is_empty() && self.start == self.end => return Ok(None),
                Err(e) if e.class() != ErrorClass::NeverRetry && interruptions < INTERRUPTIONS_MAX => {
                    interruptions += 1;
                    let options = ReadOptions { at_lsn: self.lsn(), ..self.options };
                    *self = Self::open(&self.client, &self.start, &self.end, options).await?;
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
