//! The clusters that read in the name of one link.
//!
//! A clone of the linked cluster has the same link and token. It may read, but only the cluster that answers at the
//! addresses of the link says how far the link has come \[I13\].

use mainstay_proto::v1::{FollowReport, FollowStart, LinkState};

use crate::service::stamps::item::OriginId;

/// Maximum number of clusters that read in the name of one link. A further one ends the call of a clone.
const READERS_MAX: usize = 4;

/// The newest call of one cluster.
#[derive(Clone, Debug)]
pub(super) struct LinkReader {
    /// The timeline of the reading cluster, which tells it from its clones.
    timeline: u64,
    origin: OriginId,
    call: u64,
    pub is_open: bool,
    /// Whether the cluster has seen nothing that the log of this one lacks.
    pub confirms_log: bool,
    pub report: FollowReport,
}

impl LinkReader {
    pub(super) fn new(start: &FollowStart, call: u64, confirms_log: bool) -> Self {
        let timeline = start.own_timeline;
        let origin = start.origin;
        Self { timeline, origin, call, is_open: true, confirms_log, report: FollowReport::default() }
    }

    /// Whether this is the cluster whose state was last read at the addresses of the link.
    pub(super) fn is_linked(&self, linked: Option<&LinkState>) -> bool {
        linked.is_none_or(|state| self.timeline == state.timeline)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct LinkReaders(Vec<LinkReader>);

impl LinkReaders {
    /// Adds a call, which ends an earlier one of the same cluster.
    pub(super) fn add(&mut self, reader: LinkReader, linked: Option<&LinkState>) {
        self.0.retain(|other| other.timeline != reader.timeline);
        if self.0.len() >= READERS_MAX {
            self.0.remove(self.0.iter().position(|other| !other.is_linked(linked)).unwrap_or(0));
        }
        self.0.push(reader);
    }

    /// Returns the reader of a call, unless the call has to end.
    pub(super) fn of_call(&mut self, call: u64) -> Option<&mut LinkReader> {
        self.0.iter_mut().find(|reader| reader.call == call)
    }

    /// Returns the reader that is the linked cluster itself, and not a clone of it.
    pub(super) fn linked(&self, linked: Option<&LinkState>) -> Option<&LinkReader> {
        self.0.iter().rfind(|reader| reader.is_linked(linked))
    }

    /// Forgets what was confirmed with any other origin. An open call repeats its report.
    pub(super) fn doubt_other_origins(&mut self, origin: OriginId) {
        self.0.iter_mut().filter(|reader| reader.origin != origin).for_each(|reader| reader.report.lsn = 0);
    }

    /// Ends all calls.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
