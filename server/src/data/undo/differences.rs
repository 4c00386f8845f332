//! Finds the keys whose values differ between two moments.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use mainstay_client::{Client, Condition, Consistency, Entry, Metadata, ReadOptions, Write};
use mainstay_status::format::time;

use crate::data::long_scan::LongScan;

/// Maximum size of a write, in keys and in bytes.
pub(super) const WRITE_KEYS: usize = 500;
pub(super) const WRITE_BYTES: usize = 1 << 20;
/// The most changes that a node returns at once.
const CHANGES_MAX: u32 = 10_000;

/// The first key, and the key after the last one. An empty end is the end of the keyspace.
pub(super) type Range = (Vec<u8>, Vec<u8>);
type Stored = (Entry, Metadata);

/// The two moments to compare.
#[derive(Debug)]
pub(super) struct Moments {
    /// In order, and without overlap.
    pub(super) ranges: Vec<Range>,
    pub(super) old: u64,
    pub(super) new: u64,
    /// Whether to look for changes after the new moment. A condition cannot notice that a key was created and deleted again.
    pub(super) checks_later_changes: bool,
}

/// A key whose old value differs from its new one.
#[derive(Debug)]
pub(super) struct Difference {
    pub(super) key: Vec<u8>,
    pub(super) old: Option<Stored>,
    /// The new version, if the key exists.
    version: Option<u64>,
    pub(super) has_changed_later: bool,
}

impl Difference {
    /// Adds the operation that brings the old value back, unless the key has changed.
    pub(super) fn add_to(&self, write: Write) -> Write {
        let key = &self.key[..];
        let write =
            write.condition(self.version.map_or_else(|| Condition::absent(key), |v| Condition::version(key, v)));
        match &self.old {
            None => write.delete(key),
            Some((e, metadata)) => {
                let left = Duration::from_micros(e.expiry_us.saturating_sub(time::now_us()).max(1));
                write.rewrite(key, &e.value[..], (e.expiry_us != 0).then_some(left), metadata)
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.old.as_ref().map_or(0, |(e, _)| e.value.len())
    }
}

/// The differences of all ranges, in key order.
pub(super) struct Differences<'a> {
    client: &'a Client,
    moments: &'a Moments,
    ranges: std::slice::Iter<'a, Range>,
    scans: Option<Scans>,
    found: VecDeque<Difference>,
}

impl<'a> Differences<'a> {
    pub(super) fn new(client: &'a Client, moments: &'a Moments) -> Self {
        Self { client, moments, ranges: moments.ranges.iter(), scans: None, found: VecDeque::new() }
    }

    pub(super) async fn next(&mut self) -> mainstay_client::Result<Option<Difference>> {
        while self.found.is_empty() {
            let Some(scans) = &mut self.scans else {
                let Some(range) = self.ranges.next() else { return Ok(None) };
                self.scans = Some(Scans::open(self.client, range, self.moments).await?);
                continue;
            };
            let (mut found, mut bytes) = (Vec::new(), 0);
            while found.len() < WRITE_KEYS && bytes < WRITE_BYTES {
                let Some(difference) = scans.next().await? else {
                    self.scans = None;
                    break;
                };
                bytes += difference.bytes();
                found.push(difference);
            }
            if self.moments.checks_later_changes {
                mark_later_changes(self.client, &mut found, self.moments.new).await?;
            }
            self.found = found.into();
        }
        Ok(self.found.pop_front())
    }
}

/// Marks the keys that a write after `lsn` has changed.
async fn mark_later_changes(client: &Client, all: &mut [Difference], lsn: u64) -> mainstay_client::Result<()> {
    let mut parts = vec![all];
    while let Some(part) = parts.pop() {
        let Some((first, last)) = part.first().zip(part.last()) else { continue };
        let history = client.history(&first.key[..], [&last.key[..], &[0]].concat(), 0, CHANGES_MAX).await?;
        let later: HashSet<_> = history.changes.iter().filter(|c| c.lsn > lsn).map(|c| &c.key[..]).collect();
        part.iter_mut().for_each(|d| d.has_changed_later |= later.contains(&d.key[..]));
        // The newest changes come first, so those of busy keys can hide the others.
        if history.more && history.changes.last().is_some_and(|c| c.lsn > lsn) && part.len() > 1 {
            let (left, right) = part.split_at_mut(part.len() / 2);
            parts.extend([left, right]);
        }
    }
    Ok(())
}

/// One range at both moments.
struct Scans {
    old: LongScan,
    new: LongScan,
    next: (Option<Stored>, Option<Stored>),
}

impl Scans {
    async fn open(client: &Client, (start, end): &Range, moments: &Moments) -> mainstay_client::Result<Self> {
        let scan =
            |at_lsn| LongScan::open(client, start, end, ReadOptions { consistency: Consistency::Primary, at_lsn });
        let mut old = scan(moments.old).await?;
        let mut new = scan(moments.new).await?;
        let next = (old.next().await?, new.next().await?);
        Ok(Self { old, new, next })
    }

    async fn next(&mut self) -> mainstay_client::Result<Option<Difference>> {
        loop {
            let key = match &self.next {
                (None, None) => return Ok(None),
                (Some((e, _)), None) | (None, Some((e, _))) => e.key.clone(),
                (Some((old, _)), Some((new, _))) => old.key.clone().min(new.key.clone()),
            };
            let mut old = None;
            let mut new = None;
            if self.next.0.as_ref().is_some_and(|(e, _)| e.key == key) {
                old = std::mem::replace(&mut self.next.0, self.old.next().await?);
            }
            if self.next.1.as_ref().is_some_and(|(e, _)| e.key == key) {
                new = std::mem::replace(&mut self.next.1, self.new.next().await?);
            }
            // The old value would have expired by now.
            let has_expired = old.as_ref().is_some_and(|(e, _)| e.expiry_us != 0 && e.expiry_us <= time::now_us());
            let is_same = old.as_ref().zip(new.as_ref()).is_some_and(|((a, of_a), (b, of_b))| {
                a.version == b.version || a.value == b.value && of_a == of_b && (a.expiry_us == 0) == (b.expiry_us == 0)
            });
            if !has_expired && !is_same {
                let version = new.map(|(e, _)| e.version);
                return Ok(Some(Difference { key, old, version, has_changed_later: false }));
            }
        }
    }
}
