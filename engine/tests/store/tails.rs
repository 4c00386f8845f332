//! Compares log readers, their slots and the scrub with the model.
//!
//! Each reader gets every record once and in order. It learns when records it has read are truncated, and loses its
//! log only if its slot lags too far.

use mainstay_engine::exec::Progress;
use mainstay_engine::log::{Reader, Slot};
use mainstay_engine::record::Kind;
use mainstay_engine::{Error, Lsn, Result};

use crate::world::World;

#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadLimit {
    Committed,
    Durable,
    /// Including records that are only in memory.
    Appended,
}

#[derive(Debug)]
pub(crate) struct TailReader {
    slot: Slot,
    reader: Reader,
    /// The last record read, or the one before the first.
    read: usize,
    /// Position of the slot.
    at: usize,
    /// Whether records that were read have been truncated.
    cut: bool,
}

impl TailReader {
    /// Records that the log was truncated to `keep` records.
    pub(crate) fn note_cut(&mut self, keep: usize) {
        self.cut |= self.read > keep;
    }
}

/// Maximum number of readers. An additional one replaces the first, so that log can be released.
const TAILS_MAX: usize = 3;

/// Bytes that the scrub reads in one step, less than the size of most files.
const SCRUB_BYTES: u64 = 700;

impl World {
    /// Creates a slot and a reader at the end of the log or at another readable position.
    pub(crate) fn slot(&mut self, n: u16) -> Result<()> {
        if self.tails.len() == TAILS_MAX {
            self.tails.remove(0);
        }
        let log = self.store().log();
        let before = log.oldest().0 - 1;
        let last = log.last().lsn.0;
        let at = if n.is_multiple_of(2) { last } else { before + u64::from(n / 2) % (last + 1 - before) };
        let slot = log.slot("tail", Lsn(at));
        let reader = log.reader(Lsn(at + 1))?;
        let at = usize::try_from(at).unwrap();
        self.tails.push(TailReader { slot, reader, read: at, at, cut: false });
        Ok(())
    }

    /// Advances a slot to `short` records before its reader's position. It never moves back.
    pub(crate) fn advance(&mut self, n: u8, short: u8) {
        let Some(which) = self.tail_index(n) else { return };
        let tail = &mut self.tails[which];
        let to = tail.read.saturating_sub(usize::from(short));
        tail.slot.advance(Lsn(to as u64));
        if to > tail.at {
            tail.at = to;
            self.count("advanced a slot");
        }
    }

    fn tail_index(&self, n: u8) -> Option<usize> {
        usize::from(n).checked_rem(self.tails.len())
    }

    /// Lets a reader continue.
    pub(crate) fn tail(&mut self, n: u8, limit: ReadLimit, bytes_most: usize) -> Result<()> {
        let Some(which) = self.tail_index(n) else { return Ok(()) };
        let end = match limit {
            ReadLimit::Committed => self.store().committed().get(),
            ReadLimit::Durable => self.store().durable().get(),
            ReadLimit::Appended => Lsn::MAX,
        };
        let mut tail = self.tails.remove(which);
        let lost = tail.slot.lost();
        let ends_at = usize::try_from(end.0).unwrap_or(usize::MAX).min(self.records.len());
        let chunk = match tail.reader.next(end, bytes_most) {
            // Also drop the slot and the reader.
            Err(Error::Record(_)) if tail.cut => {
                self.count("a reader was cut");
                return Ok(());
            }
            Err(Error::LogGone { oldest, .. }) => {
                assert!(
                    lost && oldest > Lsn(tail.at as u64),
                    "gone under a slot at {}: {oldest} is the oldest",
                    tail.at
                );
                self.count("a slot was lost");
                return Ok(());
            }
            read => read?,
        };
        assert!(!tail.cut, "records up to {} were read and cut, and the reader was not told", tail.read);
        let Some(chunk) = chunk else {
            assert!(tail.read >= ends_at, "nothing after {}, and {ends_at} can be read", tail.read);
            self.count("a reader at the end");
            self.tails.insert(which, tail);
            return Ok(());
        };
        assert_eq!((chunk.first, chunk.last >= chunk.first), (Lsn(tail.read as u64 + 1), true));
        for record in chunk.records() {
            let record = record?;
            tail.read += 1;
            assert!(tail.read <= ends_at, "record {} is above {ends_at}", tail.read);
            let (body, ts) = &self.records[tail.read - 1];
            assert_eq!((record.header.lsn, record.header.ts), (Lsn(tail.read as u64), *ts));
            assert_eq!((record.header.kind, record.body), (Kind::Batch, &body[..]), "record {}", tail.read);
        }
        assert_eq!(chunk.last, Lsn(tail.read as u64));
        assert_eq!(tail.reader.next_lsn(), chunk.last.next());
        // A single record may exceed the limit.
        assert!(chunk.bytes.len() <= bytes_most || chunk.first == chunk.last, "{} bytes", chunk.bytes.len());
        self.count(if chunk.last.0 as usize == ends_at { "a reader came to the end" } else { "a reader went on" });
        self.tails.insert(which, tail);
        Ok(())
    }

    /// Checks that the log of every slot that is not lost still exists.
    pub(crate) fn check_slots(&self) {
        let oldest = self.store().log().oldest();
        for tail in self.tails.iter().filter(|t| !t.slot.lost()) {
            assert!(oldest <= Lsn(tail.at as u64 + 1), "the slot is at {}, the log begins at {oldest}", tail.at);
        }
    }

    /// Runs some steps of the scrub, or the rest of the pass. No damage may be reported, even if files are deleted
    /// meanwhile.
    pub(crate) fn scrub(&mut self, steps: Option<u8>) {
        let store = self.store();
        let step = || store.scrub_step(SCRUB_BYTES);
        let over = match steps {
            Some(n) => (0..n).any(|_| step() == Progress::Idle),
            None => {
                while step() == Progress::Worked {}
                true
            }
        };
        assert_eq!((store.scrub_findings(), store.scrub_unread()), (Vec::new(), Vec::new()));
        assert!(store.tree().damaged_tables().is_empty(), "{:?}", store.tree().damaged_tables());
        if over {
            self.count("the end of a scrub");
        }
    }
}
