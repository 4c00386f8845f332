//! The log of an old repository, whose objects are computed when they are listed or read.
//!
//! Each object has one record that is too large to be merged. Hashing a year of them would take hours, so only the last ones
//! continue each other. The earlier ones are intact, but each follows a chain hash that is made up.

use std::ops::RangeInclusive;

use bytes::Bytes;
use jiff::Timestamp;
use mainstay_bucket::{Entry, Generated, Object};
use mainstay_engine::batch::Batch;
use mainstay_engine::record::{Header, Kind, Record, TimelineStart, encode};
use mainstay_engine::{Chain, CommitTs, Epoch, Lsn, Position, TimelineId};
use parking_lot::Mutex;

use crate::names::{ObjectName, WalName};
use crate::repository::wal_object::{WalObjectBuilder, WriterId};
use crate::testing::{CLUSTER, WRITER};
use crate::tests::distance::noise;

/// The prefix of the repository in its bucket.
pub(super) const PREFIX: &str = "p/";
/// Time between a commit and the moment at which the store has the record.
pub(super) const UPLOAD_US: u64 = 200_000;
const VALUE_BYTES: usize = 66_000;

/// The records of one epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct EpochLog {
    pub(super) timeline: TimelineId,
    /// The timeline that ends at `prev`, if this epoch begins another one.
    pub(super) parent: Option<TimelineId>,
    pub(super) epoch: Epoch,
    pub(super) prev: Position,
    pub(super) first: Lsn,
    pub(super) first_us: u64,
    pub(super) last: Lsn,
}

impl EpochLog {
    fn name(&self, lsn: Lsn) -> String {
        format!("{PREFIX}{}", WalName::new(self.timeline, self.epoch, lsn, lsn))
    }
}

#[derive(Debug)]
pub(super) struct OldLog {
    /// The epochs in order of their names, which is also the order of their times.
    pub(super) epochs: Vec<EpochLog>,
    /// Time between two records.
    step_us: u64,
    /// The records after this time continue each other.
    chained_us: u64,
    batch: Vec<u8>,
    /// The records whose objects were deleted.
    pub(super) lost: Mutex<Vec<RangeInclusive<Lsn>>>,
}

pub(super) fn timestamp(us: u64) -> Timestamp {
    Timestamp::from_microsecond(us.cast_signed()).unwrap()
}

impl OldLog {
    pub(super) fn new(step_us: u64, chained_us: u64) -> Self {
        let mut write = Batch::new();
        let mut batch = Vec::new();
        write.put(b"key", &noise(1, VALUE_BYTES)).unwrap();
        write.encode(&mut batch);
        Self { epochs: Vec::new(), step_us, chained_us, batch, lost: Mutex::default() }
    }

    fn time_us(&self, epoch: &EpochLog, lsn: Lsn) -> u64 {
        epoch.first_us + (lsn.0 - epoch.first.0) * self.step_us
    }

    /// Returns the last record that was written at or before a time, and its epoch.
    pub(super) fn at(&self, time_us: u64) -> (&EpochLog, Position) {
        let epoch = self.epochs.iter().rfind(|epoch| epoch.first_us <= time_us).unwrap();
        let lsn = Lsn(epoch.first.0 + (time_us - epoch.first_us) / self.step_us).min(epoch.last);
        (epoch, Record::decode(&self.record(epoch, lsn).1).unwrap().position())
    }

    /// Returns a record, and the position before it.
    pub(super) fn record(&self, epoch: &EpochLog, lsn: Lsn) -> (Position, Vec<u8>) {
        let ts = CommitTs(self.time_us(epoch, lsn));
        let prev = match lsn {
            _ if lsn == epoch.first => epoch.prev,
            _ if ts.0 > self.chained_us => self.at(ts.0 - 1).1,
            _ => Position {
                epoch: epoch.epoch,
                lsn: lsn.prev(),
                chain: Chain([1; 16]),
                ts: CommitTs(ts.0 - self.step_us),
            },
        };
        let start =
            |parent| TimelineStart { cluster: CLUSTER, timeline: epoch.timeline, parent, fork: prev.lsn }.encode();
        let (kind, body) = match epoch.parent {
            _ if lsn > epoch.first => (Kind::Batch, self.batch.clone()),
            Some(parent) => (Kind::TimelineStart, start(parent)),
            None => (Kind::EpochStart, Vec::new()),
        };
        let header = Header { kind, epoch: epoch.epoch, lsn, ts, session: 0, sequence: 0 };
        let mut bytes = Vec::new();
        encode(&mut bytes, prev.chain, &header, |out| out.extend_from_slice(&body));
        (prev, bytes)
    }

    fn object(&self, epoch: &EpochLog, lsn: Lsn) -> Bytes {
        let (prev, record) = self.record(epoch, lsn);
        let mut object = WalObjectBuilder::new(prev, 1);
        object.push(&Record::decode(&record).unwrap()).unwrap();
        object.finish(&WriterId { timeline: epoch.timeline, epoch: epoch.epoch, ..WRITER }).unwrap().1
    }

    fn is_lost(&self, lsn: Lsn) -> bool {
        self.lost.lock().iter().any(|lost| lost.contains(&lsn))
    }

    pub(super) fn objects(&self) -> u64 {
        self.epochs.iter().map(|epoch| epoch.last.0 - epoch.first.0 + 1).sum()
    }
}

impl Generated for OldLog {
    fn get(&self, name: &str) -> Option<Object> {
        let ObjectName::Wal(WalName { timeline, epoch, first, last, .. }) =
            ObjectName::parse(name.strip_prefix(PREFIX)?)?
        else {
            return None;
        };
        let has = |e: &&EpochLog| {
            (e.timeline, e.epoch, first) == (timeline, epoch, last) && (e.first..=e.last).contains(&last)
        };
        let epoch = self.epochs.iter().find(has).filter(|_| !self.is_lost(last))?;
        let written = timestamp(self.time_us(epoch, last) + UPLOAD_US);
        Some(Object { bytes: self.object(epoch, last), written, is_frozen: false })
    }

    fn list(&self, from: &str) -> Box<dyn Iterator<Item = Entry> + '_> {
        let from = from.to_owned();
        Box::new(self.epochs.iter().flat_map(move |epoch| {
            let mut low = epoch.first.0;
            let mut high = epoch.last.0 + 1;
            if epoch.name(epoch.last) < from {
                low = high;
            }
            while low < high {
                let middle = low.midpoint(high);
                (low, high) = if epoch.name(Lsn(middle)) < from { (middle + 1, high) } else { (low, middle) };
            }
            // The values cannot be compressed, so all objects but the first one of an epoch have the same size.
            let mut usual = None;
            (low..=epoch.last.0).map(Lsn).filter(|lsn| !self.is_lost(*lsn)).map(move |lsn| {
                let size = || self.object(epoch, lsn).len();
                let size = if lsn == epoch.first { size() } else { *usual.get_or_insert_with(size) };
                (epoch.name(lsn), size, timestamp(self.time_us(epoch, lsn) + UPLOAD_US))
            })
        }))
    }
}
