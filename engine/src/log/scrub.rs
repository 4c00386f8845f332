//! Checks segments of a running log, in steps.
//!
//! A segment that is still being written is checked as far as it was durable. A segment that is released or truncated
//! meanwhile is not reported as damaged.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::inspect::SegmentWalk;
use super::{Log, Segment, SharedLog, lock};
use crate::error::{Error, Result};
use crate::finding::{Finding, ScrubStep};
use crate::lsn::{Lsn, Position};

/// How far a segment must have valid records.
#[derive(Clone, Copy, Debug)]
enum End {
    /// Exactly to this position, according to the next segment's header.
    Sealed(Position),
    /// At least to this LSN, unless the number of truncations changes.
    Open { durable: Lsn, cuts: u64 },
}

#[derive(Debug)]
pub(crate) struct SegmentScrub {
    shared: Arc<SharedLog>,
    segment: Weak<Segment>,
    path: PathBuf,
    seq: u64,
    bytes: u64,
    end: End,
    walk: Option<SegmentWalk>,
}

impl SegmentScrub {
    fn new(shared: &Arc<SharedLog>, segment: &Arc<Segment>, end: End) -> Self {
        let path = segment.path.clone();
        let seq = segment.seq;
        let bytes = segment.bytes;
        Self { shared: Arc::clone(shared), segment: Arc::downgrade(segment), path, seq, bytes, end, walk: None }
    }

    pub(crate) const fn seq(&self) -> u64 {
        self.seq
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Checks about this many more bytes.
    pub(crate) fn step(&mut self, bytes: u64) -> ScrubStep {
        let Some(segment) = self.segment.upgrade() else { return ScrubStep::Gone };
        let stepped = match &mut self.walk {
            Some(walk) => walk.step(bytes),
            None => match SegmentWalk::open(&*self.shared.env.fs, &self.path, segment.header().into(), None, None) {
                Ok(walk) => {
                    self.walk = Some(walk);
                    return ScrubStep::Read(0);
                }
                Err(e) => Err(e),
            },
        };
        let found = match stepped {
            Ok(Some(read)) => return ScrubStep::Read(read),
            Ok(None) => Ok(self.check_end()),
            Err(e) => self.unreadable(e).map(Some),
        };
        // The segment was released, reused or truncated meanwhile, so the result is invalid.
        if !self.is_unchanged(&segment) {
            return ScrubStep::Gone;
        }
        match found {
            Ok(found) => ScrubStep::Whole(found.into_iter().collect()),
            Err(e) => {
                self.walk = None;
                ScrubStep::Unread(e)
            }
        }
    }

    /// After the last valid frame: reports damage if the segment should continue.
    fn check_end(&self) -> Option<Finding> {
        let walk = self.walk.as_ref()?;
        let (is_whole, proof, durable) = match self.end {
            End::Sealed(end) => (walk.end == end, "the next segment proves that ", end.lsn),
            End::Open { durable, .. } => (walk.end.lsn >= durable, "", durable),
        };
        if is_whole {
            return None;
        }
        let invalid_frame = walk.invalid_frame();
        let why = invalid_frame.what.unwrap_or_else(|| "no record here".into());
        let what = format!("{why}; {proof}records up to LSN {durable} were durable");
        Some(Finding { path: self.path.clone(), offset: invalid_frame.offset, lsn: Some(walk.end.lsn.next()), what })
    }

    fn unreadable(&self, e: Error) -> Result<Finding> {
        if let Error::Io { source, .. } = &e
            && source.kind() == ErrorKind::NotFound
        {
            let what = "the segment is missing".to_owned();
            return Ok(Finding { path: self.path.clone(), offset: 0, lsn: None, what });
        }
        Finding::of(e, self.walk.as_ref().map_or(0, |w| w.invalid_frame().offset))
    }

    fn is_unchanged(&self, segment: &Arc<Segment>) -> bool {
        let segments = lock(&self.shared.segments);
        let at = segments.iter().position(|s| Arc::ptr_eq(s, segment));
        match self.end {
            End::Sealed(end) => at.and_then(|n| segments.get(n + 1)).is_some_and(|next| next.base == end),
            End::Open { cuts, .. } => at.is_some() && self.shared.cuts.load(Ordering::SeqCst) == cuts,
        }
    }
}

impl Log {
    /// All segments except the newest. They were synced before the next header was written.
    pub(crate) fn segments_to_scrub(&self) -> Vec<SegmentScrub> {
        let segments = lock(&self.shared.segments);
        let pairs = segments.iter().zip(segments.iter().skip(1)).filter(|(_, next)| next.header_synced());
        pairs.map(|(s, next)| SegmentScrub::new(&self.shared, s, End::Sealed(next.base))).collect()
    }

    /// Returns a check for the segment with this file name, sealed or not, if it has durable records.
    pub(crate) fn segment_to_scrub(&self, name: &str) -> Option<SegmentScrub> {
        // A truncation holds this lock, so the durable LSN and the number of truncations belong together.
        let _head = lock(&self.shared.head);
        let segments = lock(&self.shared.segments);
        let mut from = segments.iter().skip_while(|s| s.path.file_name() != Some(name.as_ref()));
        let segment = from.next()?;
        let durable = self.shared.durable.get();
        let end = match from.next() {
            Some(next) if next.header_synced() => End::Sealed(next.base),
            _ if durable <= segment.base.lsn => return None,
            next => End::Open { durable: next.map_or(durable, |n| n.base.lsn.min(durable)), cuts: self.cuts() },
        };
        Some(SegmentScrub::new(&self.shared, segment, end))
    }

    /// Whether this file is a segment of the log.
    pub(crate) fn has_segment(&self, path: &Path) -> bool {
        lock(&self.shared.segments).iter().any(|s| s.path == path)
    }
}
