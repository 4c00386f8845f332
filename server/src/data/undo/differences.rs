//! Finds the keys whose values, expiries or existence differ between two moments.

use std::collections::VecDeque;
use std::time::Duration;

use mainstay_client::{Client, Condition, Consistency, Entry, History, Metadata, ReadOptions, Write};

use crate::data::clock::ClusterClock;
use crate::data::long_scan::LongScan;

/// Maximum size of a write, in keys and in bytes.
pub(super) const WRITE_KEYS: usize = 500;
pub(super) const WRITE_BYTES: usize = 1 << 20;
/// The most changes that a node returns at once.
const CHANGES_MAX: u32 = 10_000;
/// An undo writes a time to live, so the expiry moves by the time that the write takes. A second one must find nothing to do.
const EXPIRY_TOLERANCE_US: u64 = 2_000_000;

/// The first key, and the key after the last one. An empty end is the end of the keyspace.
pub(super) type KeyRange = (Vec<u8>, Vec<u8>);
type StoredEntry = (Entry, Metadata);

#[derive(Debug)]
pub(super) struct MomentPair {
    /// The key ranges to compare, in order and without overlap.
    pub(super) ranges: Vec<KeyRange>,
    pub(super) old: u64,
    pub(super) new: u64,
    pub(super) kind: IntervalKind,
}

/// What lies between two moments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IntervalKind {
    /// All writes up to now.
    Everything,
    /// One write with this commit timestamp. Later ones must stay.
    Write(u64),
    /// One write that the log no longer has. Later writes must stay.
    WriteWithoutLog,
}

impl MomentPair {
    pub(super) const fn around(ranges: Vec<KeyRange>, lsn: u64, commit_ts_us: u64) -> Self {
        Self { ranges, old: lsn.saturating_sub(1), new: lsn, kind: IntervalKind::Write(commit_ts_us) }
    }

    pub(super) fn without_log(range: KeyRange, lsn: u64) -> Self {
        Self { kind: IntervalKind::WriteWithoutLog, ..Self::around(vec![range], lsn, 0) }
    }

    /// Whether a key has the same value, metadata and expiry at both moments.
    fn is_same(&self, (old, of_old): &StoredEntry, (new, of_new): &StoredEntry) -> bool {
        let tolerance = if self.kind == IntervalKind::Everything { EXPIRY_TOLERANCE_US } else { 0 };
        old.value == new.value && of_old == of_new && old.expiry_us.abs_diff(new.expiry_us) <= tolerance
    }

    /// Returns what is left to do for a key whose entries differ.
    fn compare(
        &self,
        key: Vec<u8>,
        old: Option<StoredEntry>,
        new: Option<StoredEntry>,
        now_us: u64,
    ) -> Option<Difference> {
        let has_expired = |at_us| old.as_ref().is_some_and(|(e, _)| (1..=at_us).contains(&e.expiry_us));
        let is_reported = match self.kind {
            IntervalKind::Everything => false,
            IntervalKind::Write(commit_ts_us) => old.is_some() && !has_expired(commit_ts_us),
            IntervalKind::WriteWithoutLog => old.is_some(),
        };
        let old = if has_expired(now_us) { None } else { old };
        let (version, expiry_us) = new.map_or((None, 0), |(e, _)| (Some(e.version), e.expiry_us));
        let mut found = Difference { key, old, lsn: self.new, version, expiry_us, has_changed_later: false };
        found.note_expiry(now_us);
        (is_reported || !found.has_ended()).then_some(found)
    }
}

/// A key whose old value differs from its new one.
#[derive(Debug)]
pub(super) struct Difference {
    pub(super) key: Vec<u8>,
    /// The old value, unless there was none, or it would have expired by now.
    pub(super) old: Option<StoredEntry>,
    /// LSN of the new moment.
    pub(super) lsn: u64,
    /// The new version, if the key exists, and its expiry or 0.
    pub(super) version: Option<u64>,
    expiry_us: u64,
    pub(super) has_changed_later: bool,
}

impl Difference {
    /// Whether nothing is left to write, because the key would be gone by now in any case.
    pub(super) const fn has_ended(&self) -> bool {
        self.old.is_none() && self.version.is_none()
    }

    /// Whether the new value has expired at a time. That is an effect of its write, and no later change.
    pub(super) fn has_expired_at(&self, time_us: u64) -> bool {
        (1..=time_us).contains(&self.expiry_us)
    }

    /// Stops expecting the new value if it has expired. Returns true if it was still expected.
    pub(super) fn note_expiry(&mut self, now_us: u64) -> bool {
        self.has_expired_at(now_us) && self.version.take().is_some()
    }

    /// Whether the old or the new value has an expiry.
    pub(super) fn has_expiry(&self) -> bool {
        self.expiry_us != 0 || self.old.as_ref().is_some_and(|(e, _)| e.expiry_us != 0)
    }

    /// Adds the operation that brings the old value back, unless the key has changed.
    pub(super) fn add_to(&self, write: Write, now_us: u64) -> Write {
        let key = &self.key[..];
        let write =
            write.condition(self.version.map_or_else(|| Condition::absent(key), |v| Condition::version(key, v)));
        match &self.old {
            None => write.delete(key),
            Some((e, metadata)) => {
                let left = Duration::from_micros(e.expiry_us.saturating_sub(now_us).max(1));
                write.rewrite(key, &e.value[..], (e.expiry_us != 0).then_some(left), metadata)
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.old.as_ref().map_or(0, |(e, _)| e.value.len())
    }
}

/// The differences of all steps, each in key order.
pub(super) struct DifferenceScan<'a> {
    client: &'a Client,
    clock: &'a ClusterClock,
    ranges: Box<dyn Iterator<Item = (&'a MomentPair, &'a KeyRange)> + Send + 'a>,
    scans: Option<(&'a MomentPair, Scans)>,
    found: VecDeque<Difference>,
}

impl<'a> DifferenceScan<'a> {
    pub(super) fn new(client: &'a Client, clock: &'a ClusterClock, steps: &'a [MomentPair]) -> Self {
        let ranges =
            Box::new(steps.iter().flat_map(|moments| moments.ranges.iter().map(move |range| (moments, range))));
        Self { client, clock, ranges, scans: None, found: VecDeque::new() }
    }

    pub(super) async fn next(&mut self) -> anyhow::Result<Option<Difference>> {
        while self.found.is_empty() {
            let Some(&mut (moments, ref mut scans)) = self.scans.as_mut() else {
                let Some((moments, range)) = self.ranges.next() else { return Ok(None) };
                self.scans = Some((moments, Scans::open(self.client, range, moments).await?));
                continue;
            };
            let (mut found, mut bytes) = (Vec::new(), 0);
            while found.len() < WRITE_KEYS && bytes < WRITE_BYTES {
                let Some(difference) = scans.next(moments, self.clock).await? else {
                    self.scans = None;
                    break;
                };
                bytes += difference.bytes();
                found.push(difference);
            }
            if moments.kind != IntervalKind::Everything {
                mark_later_changes(self.client, &mut found, moments).await?;
            }
            self.found = found.into();
        }
        Ok(self.found.pop_front())
    }
}

/// Marks the keys that were put after the new moment. A condition cannot notice that a key was created and deleted again. The log
/// knows more about deletes than the history, so those only count here without it.
async fn mark_later_changes(
    client: &Client,
    all: &mut [Difference],
    moments: &MomentPair,
) -> mainstay_client::Result<()> {
    let lsn = moments.new;
    let mut parts = vec![all];
    while let Some(part) = parts.pop() {
        let Some((first, last)) = part.first().zip(part.last()) else { continue };
        let keys = History::range(&first.key[..], [&last.key[..], &[0]].concat());
        let history = client.history_with(keys.limit(CHANGES_MAX)).await?;
        for change in history.changes.iter().filter(|change| change.lsn > lsn) {
            let found = part.binary_search_by(|d| d.key[..].cmp(&change.key)).ok();
            let Some(d) = found.and_then(|at| part.get_mut(at)) else { continue };
            let is_delete = moments.kind == IntervalKind::WriteWithoutLog && !d.has_expired_at(change.commit_ts_us);
            d.has_changed_later |= change.value.is_some() || is_delete;
        }
        // The newest changes come first, so those of busy keys can hide the others.
        if history.more && history.changes.last().is_some_and(|c| c.lsn > lsn) && part.len() > 1 {
            let (left, right) = part.split_at_mut(part.len() / 2);
            parts.extend([left, right]);
        }
    }
    Ok(())
}

/// The scans of one key range at both moments.
struct Scans {
    old: LongScan,
    new: LongScan,
    next: (Option<StoredEntry>, Option<StoredEntry>),
}

impl Scans {
    async fn open(client: &Client, (start, end): &KeyRange, moments: &MomentPair) -> mainstay_client::Result<Self> {
        let scan =
            |at_lsn| LongScan::open(client, start, end, ReadOptions { consistency: Consistency::Primary, at_lsn });
        let mut old = scan(moments.old).await?;
        let mut new = scan(moments.new).await?;
        let next = (old.next().await?, new.next().await?);
        Ok(Self { old, new, next })
    }

    async fn next(&mut self, moments: &MomentPair, clock: &ClusterClock) -> anyhow::Result<Option<Difference>> {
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
            if old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| moments.is_same(old, new)) {
                continue;
            }
            let has_expiry = old.iter().chain(&new).any(|(e, _)| e.expiry_us != 0);
            let now_us = clock.now_us_if(has_expiry).await?;
            if let Some(difference) = moments.compare(key, old, new, now_us) {
                return Ok(Some(difference));
            }
        }
    }
}
