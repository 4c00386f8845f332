//! Prepares the next memory-mapped window on the segment, in another thread.
//!
//! Mapping 256 KiB takes 100 µs or more, and a writer of 1 KiB values needs a new window every 256 writes. A
//! truncation discards all prepared windows, because the file may be shorter afterwards.

use std::io;
use std::sync::{Arc, Mutex, OnceLock};

use super::lock;
use super::segment::Segment;
use crate::exec::Wake;
use crate::fs::Window;

#[derive(Debug)]
pub(super) struct MappedRange {
    segment: Arc<Segment>,
    from: u64,
    to: u64,
    window: Box<dyn Window>,
}

impl MappedRange {
    /// Maps `from..to` of a segment. Returns `None` if the file system does not support mapping.
    pub(super) fn new(segment: &Arc<Segment>, from: u64, to: u64) -> io::Result<Option<Self>> {
        let len = usize::try_from(to.saturating_sub(from)).map_err(|_| io::ErrorKind::InvalidInput)?;
        let window = segment.file.window(from, len)?;
        Ok(window.map(|window| Self { segment: Arc::clone(segment), from, to, window }))
    }

    /// Whether this range contains `offset..end` of `segment`. Checks both ends, because a truncation lowers offsets.
    pub(super) fn holds(&self, segment: &Arc<Segment>, offset: u64, end: u64) -> bool {
        self.from <= offset && end <= self.to && Arc::ptr_eq(&self.segment, segment)
    }

    pub(super) fn to(&self) -> u64 {
        self.to
    }

    pub(super) fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.window.write_at(bytes, offset)
    }
}

#[derive(Debug, Default)]
pub(super) struct WindowPremapper {
    state: Mutex<State>,
    /// Wakes the thread that calls [`WindowPremapper::make`]. Without one, nothing is prepared.
    maker: OnceLock<Wake>,
}

#[derive(Debug, Default)]
struct State {
    wanted: Option<WantedRange>,
    made: Option<MappedRange>,
    /// The previous window. Unmapping is slow too, so the preparing thread does it.
    used: Option<MappedRange>,
    #[cfg(test)]
    taken: u32,
}

#[derive(Debug)]
struct WantedRange {
    segment: Arc<Segment>,
    from: u64,
    to: u64,
}

impl WindowPremapper {
    /// Registers the thread that calls [`WindowPremapper::make`]. Only the first call has an effect.
    pub(super) fn set_premap_thread(&self, wake: &Wake) {
        let _ = self.maker.set(wake.clone());
    }

    /// Requests a window on `from..to` of `segment`, which replaces any earlier request. `used` is the previous
    /// window.
    pub(super) fn want(&self, segment: &Arc<Segment>, from: u64, to: u64, used: Option<MappedRange>) {
        let Some(wake) = self.maker.get() else { return };
        let before = {
            let mut state = lock(&self.state);
            state.wanted = Some(WantedRange { segment: Arc::clone(segment), from, to });
            (state.made.take(), std::mem::replace(&mut state.used, used))
        };
        drop(before);
        wake.wake();
    }

    /// Returns the prepared window if it contains `offset..end` of `segment`. Waits for one that is being prepared,
    /// since mapping another would not be faster.
    pub(super) fn take(&self, segment: &Arc<Segment>, offset: u64, end: u64) -> Option<MappedRange> {
        let mut state = lock(&self.state);
        let made = state.made.take_if(|made| made.holds(segment, offset, end));
        if made.is_none() {
            // The request is outdated: the caller maps a window itself.
            state.wanted = None;
        }
        #[cfg(test)]
        {
            state.taken += u32::from(made.is_some());
        }
        made
    }

    /// Maps the requested window. Returns false if there was no request. Errors are ignored here: the writer maps the
    /// window itself then, and gets the error.
    pub(super) fn make(&self) -> bool {
        let mut state = lock(&self.state);
        let Some(WantedRange { segment, from, to }) = state.wanted.take() else { return false };
        // Done under the lock, so that a truncation waits and then discards this window.
        state.made = MappedRange::new(&segment, from, to).unwrap_or_default();
        let used = state.used.take();
        drop(state);
        drop(used);
        true
    }

    pub(super) fn clear(&self) {
        let mut state = lock(&self.state);
        let gone = (state.wanted.take(), state.made.take(), state.used.take());
        drop(state);
        drop(gone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::Env;
    use crate::limits::Options;
    use crate::log::{Log, Progress};
    use crate::lsn::{CommitTs, Epoch, Lsn, Position};
    use crate::record::{Kind, Record};
    use crate::rng::{Rng, SeededRng};

    fn put(log: &Log, body: &[u8]) -> Lsn {
        log.append(Kind::Batch, Epoch(1), CommitTs(0), 0, 0, body).unwrap().lsn
    }

    fn bodies(log: &Log) -> Vec<Vec<u8>> {
        let mut reader = log.reader(log.oldest()).unwrap();
        let mut out = Vec::new();
        while let Some(chunk) = reader.next(Lsn::MAX, 100_000).unwrap() {
            let mut rest = &chunk.bytes[..];
            while !rest.is_empty() {
                let record = Record::decode(rest).unwrap();
                out.push(record.body.to_vec());
                rest = &rest[record.bytes.len()..];
            }
        }
        out
    }

    /// Writes groups of all kinds through prepared windows, with large records, truncations and new segments in
    /// between, and compares the file with what was appended.
    #[test]
    fn prepared_windows_write_the_right_bytes() {
        for seed in 1..=4 {
            println!("seed {seed}");
            let dir = tempfile::tempdir().unwrap();
            // One size has several windows per segment, the other has only one. Nothing is read from memory.
            let segment_bytes = if seed % 2 == 0 { 200 << 10 } else { 1 << 20 };
            let options = Options { segment_bytes, tail_memory_bytes: 0, ..Options::tiny() };
            let open = || Log::open(&Env::real(), dir.path(), &options, Lsn::ZERO, Position::default()).unwrap().0;
            let log = open();
            log.set_preparer(&Wake::new());
            let rng = SeededRng::new(seed);
            let mut all = Vec::new();
            let mut directs = 0;
            for n in 0..4000_u64 {
                let len = if rng.below(100) == 0 { 20_000 } else { rng.below(3000) };
                let body: Vec<u8> = (0..len).map(|at| (n ^ at) as u8).collect();
                let lsn = put(&log, &body);
                all.push(body);
                let nothing = || {
                    let state = lock(&log.shared.premapper.state);
                    state.wanted.is_none() && state.made.is_none()
                };
                match rng.below(200) {
                    0 => {
                        // After several synced groups in a row, the log bypasses the page cache.
                        log.sync_to(lsn).unwrap();
                        for _ in 0..8 {
                            all.push(vec![n as u8; 100]);
                            log.sync_to(put(&log, &all[all.len() - 1])).unwrap();
                        }
                        let direct = lock(&log.shared.sink).is_direct();
                        assert!(!direct || nothing(), "seed {seed}: a window is ahead of direct writes");
                        directs += u32::from(direct);
                    }
                    1 => {
                        log.sync_to(lsn).unwrap();
                        let keep = Lsn(lsn.0 - rng.below(all.len().min(20) as u64));
                        log.truncate_above(keep, Lsn::ZERO).unwrap();
                        all.truncate(keep.0 as usize);
                        assert!(nothing(), "seed {seed}: a window is left of what was cut");
                    }
                    _ => log.write_to(lsn).unwrap(),
                }
                if rng.below(3) == 0 {
                    while log.prepare_step().unwrap() == Progress::Worked {}
                }
            }
            println!("{directs} times direct");
            let used = lock(&log.shared.premapper.state).taken;
            let has_windows = crate::system::allows_mapped_writes(&tempfile::tempfile().unwrap());
            assert!(
                used > 8 || segment_bytes < 1 << 20 || !has_windows,
                "seed {seed}: {used} windows made ahead were used"
            );
            assert!(bodies(&log) == all, "seed {seed}");
            log.close().unwrap();
            drop(log);
            assert!(bodies(&open()) == all, "seed {seed}: opened again");
        }
    }
}
