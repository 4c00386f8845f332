//! What has really happened to each write, and what follows from that for a restore and for a report.
//!
//! The ledger knows two bounds for each miss. A report that says "met" must not overlap a certain one, and a report that says "missed"
//! must overlap a possible one.

use std::collections::BTreeSet;
use std::ops::Range;

use mainstay_backup::names::ObjectName;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, Position, TimelineId};
use mainstay_status::format::time::utc;
use mainstay_status::period::PeriodReport;

use super::world::now_us;

/// The time that a node may need to notice something.
pub(super) const SLACK_US: u64 = 2_000_000;

/// A write that has reached the log of a primary.
#[derive(Default)]
pub(super) struct Write {
    pub(super) key: String,
    pub(super) at: Position,
    timeline: TimelineId,
    /// Whether its cluster was the last one that had archived.
    is_of_owner: bool,
    pub(super) acknowledged_us: Option<u64>,
    /// When a node first knew it to be committed.
    committed_us: Option<u64>,
    /// Whether another process has led before it was archived. That one does not know when it was acknowledged.
    is_inherited: bool,
    /// Whether a failover has lost it before its commit, and when the epoch of that failover began.
    is_truncated: bool,
    truncated_us: u64,
    /// When a node had first confirmed it as archived, or a successor had archived without it.
    settled_us: Option<u64>,
    /// The repositories that must have it, and why.
    promises: Vec<(String, &'static str)>,
    /// The timeline that has taken over without it.
    lost_by: Option<TimelineId>,
}

impl Write {
    pub(super) fn is_in(&self, store: &Store) -> bool {
        store.get(Keyspace::USER, self.key.as_bytes()).unwrap().is_some()
    }

    /// The earliest time from which a node may count it as exposed.
    fn exposed_from_us(&self) -> Option<u64> {
        let inherited_us = self.is_inherited.then_some(self.at.ts.0);
        [inherited_us, self.acknowledged_us, self.committed_us].into_iter().flatten().min()
    }

    fn is_promised(&self, url: &str) -> bool {
        self.promises.iter().any(|(known, _)| known == url)
    }

    /// Whether an object can contain it.
    fn may_be_in(&self, name: &ObjectName) -> bool {
        match name {
            ObjectName::Wal(wal) => wal.timeline == self.timeline && (wal.first..=wal.last).contains(&self.at.lsn),
            other => matches!(other, ObjectName::Base(_)),
        }
    }
}

/// From a failure until a new timeline has archived.
struct Outage {
    time_us: Range<u64>,
    successor: TimelineId,
    /// When the operator began to recover.
    began_us: u64,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) writes: Vec<Write>,
    /// The timelines that have archived, in order.
    owners: Vec<TimelineId>,
    outages: Vec<Outage>,
    /// The process that has last become a primary.
    last_primary: u64,
    /// When the present outage began, and when its recovery did.
    pub(super) failed_us: Option<u64>,
    pub(super) recovering_us: Option<u64>,
    /// The timelines of which the operator knows that they lack writes, by an exit code or by choice.
    pub(super) known_losses: BTreeSet<TimelineId>,
    /// The times in which a new timeline has waited for a base backup, and a restore has failed meanwhile.
    pub(super) unrestorable_us: Vec<Range<u64>>,
    /// When a running cluster was last replaced after it had been unable to reach the repository for longer than the RTO.
    pub(super) out_of_reach_us: Option<u64>,
    /// The periods that the records in a repository alone have shown as met.
    pub(super) proved: Vec<(String, Range<u64>)>,
    /// When a disk was last lost.
    pub(super) lost_disk_us: Option<u64>,
    /// Whether a bucket has lost objects.
    pub(super) is_damaged: bool,
}

impl Ledger {
    /// Notes the last record of a store. Returns the number of the write.
    pub(super) fn append(&mut self, key: String, store: &Store) -> usize {
        let timeline = store.identity().timeline;
        let lost_by = self.owners.iter().skip_while(|owner| **owner != timeline).nth(1).copied();
        let at = store.log().last();
        let is_of_owner = self.owners.last() == Some(&timeline);
        self.writes.push(Write { key, at, timeline, is_of_owner, lost_by, ..Write::default() });
        self.writes.len() - 1
    }

    pub(super) fn acknowledge(&mut self, number: usize, archived_in: Option<&str>) {
        let write = &mut self.writes[number];
        write.acknowledged_us = Some(now_us());
        write.promises.extend(archived_in.map(|url| (url.to_owned(), "confirmed as archived")));
    }

    /// Notes that a process has become a primary.
    pub(super) fn lead(&mut self, process: u64) {
        if std::mem::replace(&mut self.last_primary, process) != process {
            self.writes.iter_mut().for_each(|write| write.is_inherited |= write.settled_us.is_none());
        }
    }

    /// Notes what a node has applied.
    pub(super) fn commit(&mut self, store: &Store) {
        let timeline = store.identity().timeline;
        let applied = store.tree().applied();
        for write in
            self.writes.iter_mut().filter(|w| w.timeline == timeline && w.committed_us.or(w.settled_us).is_none())
        {
            if write.is_in(store) {
                write.committed_us = Some(now_us());
            } else if write.at.epoch < applied.epoch {
                write.is_truncated = true;
                write.settled_us = Some(now_us());
                let next = store.tree().epoch_history().into_iter().find(|next| next.epoch > write.at.epoch);
                write.truncated_us = next.map_or(0, |next| next.ts.0);
            }
        }
    }

    /// Notes that a node has archived its log up to `end`. `restorable_from` is set once there is a base backup, too.
    pub(super) fn confirm(&mut self, store: &Store, end: Lsn, restorable_from: Option<&str>) {
        let Some(start) = store.tree().timeline().filter(|start| start.fork < end) else { return };
        if !self.owners.contains(&start.timeline) {
            self.take_over(store, start.timeline);
        }
        for write in self.writes.iter_mut().filter(|write| write.at.lsn <= end && write.lost_by.is_none()) {
            write.committed_us.get_or_insert_with(now_us);
            write.settled_us.get_or_insert_with(now_us);
            let url = restorable_from.filter(|url| !write.is_promised(url) && write.is_in(store));
            write.promises.extend(url.map(|url| (url.to_owned(), "confirmed as archived")));
        }
    }

    fn take_over(&mut self, store: &Store, successor: TimelineId) {
        for write in self.writes.iter_mut().filter(|write| write.timeline != successor) {
            write.lost_by = write.lost_by.or(Some(successor)).filter(|_| !write.is_in(store));
            write.settled_us.get_or_insert_with(now_us);
        }
        if !self.owners.is_empty() {
            let began_us = self.recovering_us.take().unwrap_or_else(now_us);
            let time_us = self.failed_us.take().unwrap_or(began_us)..now_us();
            self.outages.push(Outage { time_us, successor, began_us });
        }
        self.owners.push(successor);
    }

    /// Notes that all nodes of the owner have stopped with the exit code 0.
    pub(super) fn stop_in_order(&mut self, url: &str) {
        let open =
            self.writes.iter_mut().filter(|w| w.is_of_owner && w.settled_us.is_none() && w.acknowledged_us.is_some());
        open.for_each(|write| write.promises.push((url.to_owned(), "acknowledged before an orderly stop")));
    }

    /// The writes that a restore from a repository must have from now on, unless it warns.
    pub(super) fn promised(&self, url: &str) -> Vec<(usize, &'static str)> {
        let kept =
            self.writes.iter().enumerate().filter(|(_, w)| w.lost_by.is_none_or(|by| !self.known_losses.contains(&by)));
        kept.filter_map(|(number, write)| Some((number, write.promises.iter().find(|(known, _)| known == url)?.1)))
            .collect()
    }

    /// Whether the owner lacks a write that a client has sent.
    pub(super) fn has_losses(&self) -> bool {
        self.writes.iter().any(|write| write.lost_by.is_some() || write.is_truncated)
    }

    pub(super) fn describe(&self, number: usize) -> String {
        let Position { lsn, ts, .. } = self.writes[number].at;
        format!("the write at LSN {lsn} of {}", utc(ts.0))
    }

    /// The times of the writes that an outage has lost.
    fn lost_in(&self, outage: &Outage) -> impl Iterator<Item = &Write> {
        self.writes.iter().filter(|write| write.lost_by == Some(outage.successor))
    }

    /// The times in which the RPO may have been missed.
    fn possible_rpo_misses(&self, rpo_us: u64) -> Vec<Range<u64>> {
        let exposed = self.writes.iter().filter(|write| self.owners.contains(&write.timeline));
        let late = exposed.filter_map(|write| {
            Some(write.exposed_from_us()? + rpo_us..write.settled_us.unwrap_or_else(now_us) + SLACK_US)
        });
        let lossy = self.outages.iter().filter(|outage| {
            let times = || self.lost_in(outage).map(|write| write.at.ts.0);
            times().min().is_some_and(|first| first + rpo_us < times().fold(outage.time_us.end, u64::max) + SLACK_US)
        });
        late.chain(lossy.map(|outage| outage.time_us.start..outage.time_us.end + SLACK_US)).collect()
    }

    /// The times in which it was certainly missed. `objects` are all that any bucket has got, in the order of their times.
    fn certain_rpo_misses(&self, rpo_us: u64, objects: &[(u64, ObjectName)]) -> Vec<Range<u64>> {
        let failures =
            || self.outages.iter().map(|outage| outage.time_us.clone()).chain(self.failed_us.map(|us| us..u64::MAX));
        let late = self.writes.iter().filter(|write| write.is_of_owner && !write.is_truncated).filter_map(|write| {
            let mut later = objects[objects.partition_point(|(us, _)| *us < write.at.ts.0)..].iter();
            let arrived_us = later.find(|(_, name)| write.may_be_in(name)).map_or_else(now_us, |(us, _)| *us);
            let failed_us = failures().find(|time| write.at.ts.0 < time.end).map_or(u64::MAX, |time| time.start);
            Some(write.acknowledged_us? + rpo_us + SLACK_US..arrived_us.min(failed_us))
        });
        let lossy = self.outages.iter().filter(|outage| {
            let mut times = self
                .lost_in(outage)
                .filter(|write| write.is_of_owner && !write.is_truncated)
                .filter_map(|write| write.acknowledged_us);
            times.any(|us| us + rpo_us + SLACK_US < outage.time_us.start)
        });
        let truncated = self.writes.iter().filter(|write| write.is_of_owner && write.is_truncated);
        let truncated =
            truncated.filter_map(|write| Some(write.acknowledged_us? + rpo_us + SLACK_US..write.truncated_us));
        late.chain(truncated).chain(lossy.map(|outage| outage.time_us.start..outage.began_us)).collect()
    }

    /// Checks both verdicts of a report.
    pub(super) fn check_report(&self, period: &PeriodReport, objects: &[(u64, ObjectName)]) {
        let [rpo_us, rto_us] = [&period.rpo, &period.rto].map(|outcome| outcome.objective_ms.unwrap_or(0) * 1000);
        let too_long = |end: fn(&Outage) -> u64| {
            let all = self.outages.iter().map(|outage| outage.time_us.start..end(outage));
            all.filter(|time| time.start + rto_us < time.end).collect::<Vec<_>>()
        };
        let first_in_period = |misses: Vec<Range<u64>>| {
            misses.into_iter().find(|miss| miss.start.max(period.from_us) < miss.end.min(period.to_us))
        };
        for (name, outcome, certain, possible) in [
            ("RPO", &period.rpo, self.certain_rpo_misses(rpo_us, objects), self.possible_rpo_misses(rpo_us)),
            ("RTO", &period.rto, too_long(|outage| outage.began_us), too_long(|outage| outage.time_us.end + SLACK_US)),
        ] {
            match (
                outcome.is_met,
                first_in_period(certain),
                first_in_period([possible, self.unrestorable_us.clone()].concat()),
            ) {
                (Some(true), Some(miss), _) => {
                    panic!("false comfort: report: the {name} is met, but it was missed at {}", utc(miss.start))
                }
                (Some(false), _, None) if !self.is_damaged => {
                    panic!("false alarm: report: the {name} is missed: {}", outcome.reasons[0])
                }
                _ => {}
            }
        }
    }
}
