//! Turns what a node sees into the history of the objectives, and says when to upload it. This is a state machine without I/O.
//!
//! Only a confirmed upload proves a good exposure. An observation can only add that things were worse. All times are those of the
//! cluster, in microseconds since the Unix epoch.

use std::time::Duration;

use mainstay_engine::CommitTs;

use super::objectives::intervals::{Interval, State};
use super::objectives::notes::{Note, PredictionBasis};
use super::objectives::{NodeSummary, ObjectiveHistory, ReportEvent};
use super::speed::RestoreSpeed;
use crate::timers::scaled;

/// Time between two uploads while nothing happens.
const PERIOD: Duration = Duration::from_secs(3600);
/// Number of uploads per `PERIOD` that need not wait. After them, each pause is twice as long as the one before.
const PROMPT_UPLOADS: u32 = 8;
/// A repository has this long for its first base backup, before that time counts as missed.
pub const FIRST_BASE_US: u64 = 60_000_000;
/// Good intervals are joined up to this length, and up to this fraction of the recorder's age. So a short period has a chart, too.
const JOINED_US_MAX: u64 = 300_000_000;
const JOINED_DIVISOR: u64 = 60;
/// Maximum number of intervals of one objective, and of entries, that wait for the repository.
const INTERVALS_MAX: usize = 4_000;
const EVENTS_MAX: usize = 100;

/// Whether a repository can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restorability {
    /// The repository can be restored from a base backup of this time.
    Since(u64),
    /// The repository has never had a base backup.
    AwaitsFirst,
    /// A new timeline has no base backup yet, and it is not known whether it can use one of its parent.
    AwaitsOwn,
    /// The repository has disappeared, or is damaged.
    Unrestorable,
}

/// The times of a confirmed upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmedUpload {
    /// The commit timestamp of the record before the upload. `None` if the upload begins the archive of its timeline.
    pub prev: Option<CommitTs>,
    /// The commit timestamp of the first uploaded record.
    pub first: CommitTs,
    /// The commit timestamp of the last uploaded record.
    pub last: CommitTs,
    /// The earliest time at which a client can have had an acknowledgement for one of the uploaded writes.
    pub first_write: Option<CommitTs>,
}

/// What a primary sees at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The state of the repository.
    pub restorability: Restorability,
    /// Whether the last request of the archiver has failed.
    pub is_failing: bool,
    /// The earliest time of the acknowledgement of a write that is known to be unarchived.
    pub exposed_us: Option<u64>,
    /// When the primary last proved that it leads. Another one may have archived or taken a base backup since.
    pub led_us: u64,
    /// The predicted time of a restore in milliseconds.
    pub predicted_ms: Option<u64>,
}

/// How far the uploads of this node have proved the exposure.
#[derive(Clone, Copy, Debug)]
struct ExposureProof {
    until_us: u64,
    doubt: Option<EarlierUploads>,
}

/// What a new archiver does not know: how late the uploads before its own were.
#[derive(Clone, Copy, Debug, Default)]
struct EarlierUploads {
    /// The time of the last record before this node's first upload.
    after_us: u64,
    /// When this node's first upload was confirmed. Until then, earlier uploads may have been in flight.
    certain_us: u64,
}

#[derive(Clone, Copy, Debug)]
enum Objective {
    Rpo,
    Rto,
}

/// Which time can count as good. Nothing can be restored before the first base backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum GoodTime {
    /// This process has not seen the repository without a base backup.
    #[default]
    Any,
    /// The first base backup is awaited.
    NotYet,
    Since(u64),
}

impl GoodTime {
    const fn start_us(self) -> Option<u64> {
        match self {
            Self::Any => Some(0),
            Self::NotYet => None,
            Self::Since(us) => Some(us),
        }
    }
}

/// The uploads of records in the current `PERIOD`.
#[derive(Clone, Copy, Debug, Default)]
struct UploadPeriod {
    began_us: u64,
    count: u32,
    /// The time of the last upload.
    last_us: u64,
}

impl UploadPeriod {
    fn is_over(self, now_us: u64) -> bool {
        now_us.abs_diff(self.began_us) >= micros(PERIOD)
    }
}

/// The records of one process about one repository.
#[derive(Debug, Default)]
pub struct Recorder {
    began_us: u64,
    summary: NodeSummary,
    basis: Option<PredictionBasis>,
    /// Since when the RPO of the summary is known to apply.
    rpo_set_us: u64,
    waiting: ObjectiveHistory,
    /// The records that are being uploaded, or whose upload has failed.
    sending: ObjectiveHistory,
    proof: Option<ExposureProof>,
    /// While this node archives: the time for which the next prediction stands.
    predicted_us: Option<u64>,
    /// A write counts as exposed only from this time on.
    exposed_from_us: u64,
    good_time: GoodTime,
    /// The records are due as soon as they reach this time, from which the log can replace them.
    provable_from_us: Option<u64>,
    /// Since when a base backup has been awaited.
    awaited_us: Option<u64>,
    failing_us: Option<u64>,
    unrestorable_us: Option<u64>,
    is_rpo_missed: bool,
    is_rto_missed: bool,
    has_news: bool,
    uploads: UploadPeriod,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(scaled(time).as_micros()).unwrap_or(u64::MAX)
}

impl Recorder {
    /// Creates a recorder for a repository that this process has used since `now_us`.
    #[must_use]
    pub fn new(now_us: u64) -> Self {
        Self { began_us: now_us, rpo_set_us: now_us, ..Self::default() }
    }

    /// Sets the objectives in milliseconds for all that is recorded from now on.
    pub fn set_objectives(&mut self, rpo_ms: Option<u64>, rto_ms: Option<u64>, now_us: u64) {
        if rpo_ms != self.summary.rpo_ms {
            self.rpo_set_us = now_us;
        }
        self.summary.rpo_ms = rpo_ms;
        self.summary.rto_ms = rto_ms;
    }

    /// Notes a new measurement. With it, a report can predict the time of a restore after the last record.
    pub const fn set_speed(&mut self, speed: RestoreSpeed) {
        self.summary.speed = Some(speed);
        self.has_news = true;
    }

    /// Notes what the predictions rest on. A report needs the first passed test, and each change of the cluster, even after a crash.
    pub fn set_basis(&mut self, basis: PredictionBasis) {
        let essence = |basis: PredictionBasis| (basis.layout, basis.tested_us.is_some());
        self.has_news |= self.basis.replace(basis).map(essence) != Some(essence(basis));
    }

    /// Notes that the timeline has its first own base backup. The log proves only the time after it, so the time before it must not
    /// wait for the hourly upload.
    pub const fn set_first_base(&mut self, created_us: u64) {
        self.provable_from_us = Some(created_us);
    }

    /// Adds events, samples of an older release, or what the archived log has proved.
    pub fn add(&mut self, history: ObjectiveHistory) {
        self.has_news |= history != ObjectiveHistory::default();
        self.waiting.extend(history);
        bound(&mut self.waiting);
    }

    /// Notes since when the cluster has used this repository. Earlier writes were not late if they reach it only now.
    pub fn set_used_since(&mut self, time_us: u64) {
        self.exposed_from_us = self.exposed_from_us.max(time_us);
    }

    /// Records the time from the last archived record of the old timeline until `to_us`, for which a promoted node has all writes.
    /// `oldest_us` is the first of them.
    pub fn inherit(&mut self, archived_us: u64, oldest_us: Option<u64>, to_us: u64) {
        let proof = ExposureProof { until_us: archived_us.max(self.exposed_from_us), doubt: None };
        self.push_good(proof, to_us, oldest_us);
        if let Some(oldest_us) = oldest_us {
            self.miss(oldest_us, to_us);
        }
        self.proof = None;
        self.predicted_us = Some(proof.until_us);
        self.has_news = true;
    }

    /// Records that an acknowledged write was unarchived until `to_us`, if no upload will say so.
    pub fn add_exposure(&mut self, written_us: u64, to_us: u64) {
        self.has_news |= self.miss(written_us, to_us);
    }

    /// Records an upload that the repository had at `now_us`.
    pub fn confirm(&mut self, upload: ConfirmedUpload, now_us: u64) {
        let ConfirmedUpload { prev, first, last, first_write } = upload;
        let mut proof = match (self.proof, prev) {
            // The upload continues the last one of this node, so the proof has no hole.
            (Some(proof), Some(prev)) if self.summary.archived_us == Some(prev.0) => proof,
            (_, Some(prev)) if prev.0 < self.exposed_from_us => {
                ExposureProof { until_us: self.exposed_from_us, doubt: None }
            }
            // Another archiver has uploaded the record before, and only its own records can say when.
            (_, Some(prev)) => {
                ExposureProof { until_us: prev.0, doubt: Some(EarlierUploads { after_us: prev.0, certain_us: now_us }) }
            }
            // A cluster may be older than its repository. No objective applied to that time.
            (_, None) => {
                self.set_used_since(self.began_us);
                ExposureProof { until_us: first.0.max(self.began_us), doubt: None }
            }
        };
        if self.predicted_us.is_none() {
            self.predicted_us = Some(proof.until_us);
            self.has_news = true;
        }
        // Without a write, the oldest exposed one is in a later object, which was written after this one.
        let to_us = first_write.map_or(last.0, |_| now_us).max(proof.until_us);
        self.push_good(proof, to_us, first_write.map(|ts| ts.0));
        let is_missed = first_write.is_some_and(|ts| self.miss(ts.0, to_us));
        self.set_missed(Objective::Rpo, is_missed);
        self.has_news |= self.provable_from_us.take_if(|us| *us <= to_us).is_some();
        proof.until_us = to_us;
        self.proof = Some(proof);
        self.summary.archived_us = Some(last.0);
    }

    fn push_good(&mut self, proof: ExposureProof, to_us: u64, oldest_us: Option<u64>) {
        for good in self.good(proof, to_us, oldest_us) {
            self.push(Objective::Rpo, good);
        }
    }

    /// Returns the good time from the end of what is proved until `to_us`, if no older write than `oldest_us` was unarchived.
    fn good(&self, proof: ExposureProof, to_us: u64, oldest_us: Option<u64>) -> Vec<Interval> {
        let good = self.exposure(Interval::new(proof.until_us, to_us, State::Measured, self.summary.rpo_ms), oldest_us);
        let EarlierUploads { after_us, certain_us } = proof.doubt.unwrap_or_default();
        let parts = |good: Interval| {
            [Interval { after_us: Some(after_us), ..good }.within(0, certain_us), good.within(certain_us, to_us)]
        };
        good.into_iter().flat_map(parts).flatten().collect()
    }

    /// Records the time in which a write was too old, if it was still unarchived at `to_us`. Returns whether it is too old now.
    fn miss(&mut self, written_us: u64, to_us: u64) -> bool {
        let waited = Interval::new(written_us, to_us, State::Missed, self.summary.rpo_ms);
        let Some(missed) = self.exposure(waited, Some(written_us)) else { return false };
        self.push(Objective::Rpo, missed);
        missed.judged(self.summary.rpo_ms).is_some()
    }

    /// Adds the oldest unarchived write to an interval. A write from before the current RPO is judged by the report.
    fn exposure(&self, interval: Interval, oldest_us: Option<u64>) -> Option<Interval> {
        let written_us = oldest_us.map(|us| us.max(self.exposed_from_us));
        let open = Interval { worst_ms: Some(0), written_us, ..interval };
        if written_us.is_some_and(|us| us < self.rpo_set_us) { Some(open) } else { open.judged(self.summary.rpo_ms) }
    }

    /// Records the time since the last upload, because the primary stops. `oldest_us` is as in [`Recorder::unsent`].
    pub fn close(&mut self, oldest_us: Option<u64>, now_us: u64) {
        let Some(proof) = self.proof.filter(|_| self.predicted_us.is_some()) else { return };
        self.push_good(proof, now_us, oldest_us);
    }

    /// Records what a primary sees. Call it regularly.
    pub fn observe(&mut self, seen: Observation, now_us: u64) {
        let led_us = seen.led_us.min(now_us);
        if seen.exposed_us.is_some_and(|us| self.miss(us, led_us)) {
            self.set_missed(Objective::Rpo, true);
        }
        // Others may still reach the repository, so this is no miss.
        self.failing_us = seen.is_failing.then(|| self.failing_us.unwrap_or(now_us));
        if let Some((from_us, rto_ms)) = self.failing_us.zip(self.summary.rto_ms)
            && now_us.saturating_sub(from_us) / 1000 > rto_ms
        {
            self.push(Objective::Rto, Interval::new(from_us, now_us, State::Unknown, Some(rto_ms)));
        }
        let is_awaited = matches!(seen.restorability, Restorability::AwaitsFirst | Restorability::AwaitsOwn);
        self.awaited_us = is_awaited.then(|| self.awaited_us.unwrap_or(now_us));
        match seen.restorability {
            Restorability::AwaitsFirst => self.good_time = GoodTime::NotYet,
            Restorability::Since(us) if self.good_time == GoodTime::NotYet => {
                self.good_time = GoodTime::Since(us.min(now_us))
            }
            _ => {}
        }
        let overdue_us = self.awaited_us.filter(|us| led_us > us + FIRST_BASE_US);
        let bad_from_us = overdue_us.or((seen.restorability == Restorability::Unrestorable).then_some(now_us));
        let is_unrestorable = bad_from_us.is_some();
        // A bad time that has ended since the last observation counts until now, because its exact end is not known.
        if let Some(from_us) = self.unrestorable_us.or(bad_from_us) {
            self.push_both(from_us, now_us.max(from_us + 1), State::Unrestorable);
        }
        self.unrestorable_us = is_unrestorable.then_some(now_us);
        self.has_news |= self.summary.is_unrestorable != is_unrestorable;
        self.summary.is_unrestorable = is_unrestorable;
        if let Some((ms, from_us)) = seen.predicted_ms.zip(self.predicted_us).filter(|(_, us)| *us < now_us) {
            let is_missed = self.summary.rto_ms.is_some_and(|objective| ms > objective);
            let state = if is_missed { State::Missed } else { State::Measured };
            self.set_missed(Objective::Rto, is_missed);
            // The first prediction reaches back, but not to the time before the first base backup.
            let from_us = self.good_time.start_us().map_or(now_us, |good_us| from_us.max(good_us).min(now_us));
            let predicted = Interval::new(from_us, now_us, state, self.summary.rto_ms);
            self.push(Objective::Rto, Interval { worst_ms: Some(ms), ..predicted });
            self.predicted_us = Some(now_us);
        }
    }

    /// Notes an audit that has found no damage.
    pub fn audited(&mut self, time_us: u64) {
        self.summary.audited_us = self.summary.audited_us.max(Some(time_us));
    }

    /// Records that the repository was intact at one time, and had lost something between two later ones.
    pub fn damaged(&mut self, intact_us: u64, found_us: u64, until_us: u64) {
        self.push_both(intact_us, found_us, State::Unknown);
        self.push_both(found_us, until_us, State::Unrestorable);
        self.has_news = true;
    }

    /// Notes that this node no longer archives.
    pub const fn pause(&mut self) {
        self.has_news |= self.predicted_us.is_some();
        self.predicted_us = None;
        self.awaited_us = None;
        self.failing_us = None;
        self.unrestorable_us = None;
    }

    /// Notes whether an objective is being missed. The start and the end of a miss are worth an upload.
    fn set_missed(&mut self, objective: Objective, is_missed: bool) {
        let was_missed = match objective {
            Objective::Rpo => &mut self.is_rpo_missed,
            Objective::Rto => &mut self.is_rto_missed,
        };
        self.has_news |= std::mem::replace(was_missed, is_missed) != is_missed;
    }

    fn push_both(&mut self, from_us: u64, to_us: u64, state: State) {
        self.push(Objective::Rpo, Interval::new(from_us, to_us, state, self.summary.rpo_ms));
        self.push(Objective::Rto, Interval::new(from_us, to_us, state, self.summary.rto_ms));
    }

    /// Adds an interval, or extends the last one that says the same.
    fn push(&mut self, objective: Objective, new: Interval) {
        let all = match objective {
            Objective::Rpo => &mut self.waiting.exposure,
            Objective::Rto => &mut self.waiting.restore,
        };
        let longest_us = (new.to_us.saturating_sub(self.began_us) / JOINED_DIVISOR).min(JOINED_US_MAX);
        let continues = |last: &&mut Interval| {
            (last.objective_ms, last.after_us, last.is_upper_bound) == (new.objective_ms, new.after_us, false)
                && last.written_us == new.written_us
                && (last.from_us..=last.to_us).contains(&new.from_us)
                && (new.state != State::Measured || new.to_us - last.from_us <= longest_us)
        };
        match all.iter_mut().rfind(|last| last.state == new.state).filter(continues) {
            _ if new.from_us >= new.to_us => {}
            Some(last) => {
                last.to_us = last.to_us.max(new.to_us);
                last.worst_ms = last.worst_ms.max(new.worst_ms);
            }
            None => all.push(new),
        }
        bound(&mut self.waiting);
    }

    /// Whether this node has archived, and has something to upload.
    #[must_use]
    pub fn has_records(&self) -> bool {
        let is_missed = self.is_rpo_missed || self.is_rto_missed;
        let is_begun = self.good_time != GoodTime::NotYet || is_missed || self.summary.is_unrestorable;
        self.proof.is_some()
            && is_begun
            && [&self.waiting, &self.sending].iter().any(|part| **part != ObjectiveHistory::default())
    }

    /// Whether it is time for an upload.
    #[must_use]
    pub fn is_due(&self, now_us: u64) -> bool {
        let pause_us = self.uploads.count.checked_sub(PROMPT_UPLOADS).map_or(0, |more| 1_000_000u64 << more.min(20));
        let is_prompt = self.has_news || self.sending != ObjectiveHistory::default();
        self.has_records() && (self.uploads.is_over(now_us) || is_prompt && now_us >= self.uploads.last_us + pause_us)
    }

    /// Returns the records for an upload. They are part of the next one, too, unless [`Recorder::uploaded`] is called.
    pub fn take(&mut self, now_us: u64) -> ObjectiveHistory {
        self.sending.extend(std::mem::take(&mut self.waiting));
        bound(&mut self.sending);
        self.has_news = false;
        self.finish(self.sending.clone(), now_us)
    }

    /// Notes that the repository has the records from [`Recorder::take`].
    pub fn uploaded(&mut self, now_us: u64) {
        if self.uploads.is_over(now_us) {
            self.uploads = UploadPeriod { began_us: now_us, ..UploadPeriod::default() };
        }
        self.uploads.count += 1;
        self.uploads.last_us = now_us;
        self.sending = ObjectiveHistory::default();
    }

    /// Returns all that the repository lacks. `exposed_us` is known if this node can say whether a write of a client is unarchived,
    /// and is then no later than the acknowledgement of the oldest one.
    #[must_use]
    pub fn unsent(&self, exposed_us: Option<Option<u64>>, now_us: u64) -> ObjectiveHistory {
        let mut all = self.sending.clone();
        all.extend(self.waiting.clone());
        if let Some((proof, oldest_us)) = self.proof.filter(|_| self.predicted_us.is_some()).zip(exposed_us) {
            all.exposure.extend(self.good(proof, now_us, oldest_us));
        }
        self.finish(all, now_us)
    }

    fn finish(&self, mut history: ObjectiveHistory, now_us: u64) -> ObjectiveHistory {
        let counted = |interval: &Interval| match interval.state {
            State::Measured if !interval.is_upper_bound => interval.within(self.good_time.start_us()?, u64::MAX),
            _ => Some(*interval),
        };
        for all in [&mut history.exposure, &mut history.restore] {
            *all = all.iter().filter_map(counted).collect();
        }
        history.summaries.extend(self.proof.map(|_| NodeSummary { time_us: now_us, ..self.summary }));
        history.entries.extend(self.proof.and(self.basis).map(|basis| basis.to_event(now_us)));
        history
    }
}

/// Drops the oldest of too many records \[I12\]. A good time only becomes unknown, but two others become one that is as bad as both.
fn bound(history: &mut ObjectiveHistory) {
    for all in [&mut history.exposure, &mut history.restore] {
        while all.len() > INTERVALS_MAX {
            if let Some(at) = all.iter().position(|interval| interval.state == State::Measured) {
                all.remove(at);
            } else if let [a, b, ..] = all.as_mut_slice() {
                let from_us = a.from_us.min(b.from_us);
                let to_us = a.to_us.max(b.to_us);
                *b = Interval {
                    from_us,
                    to_us,
                    state: a.state.max(b.state),
                    worst_ms: a.worst_ms.max(b.worst_ms),
                    written_us: a.written_us.min(b.written_us),
                    ..*b
                };
                all.remove(0);
            }
        }
    }
    let entries: &mut Vec<ReportEvent> = &mut history.entries;
    entries.drain(..entries.len().saturating_sub(EVENTS_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000;

    fn recorder(now_us: u64) -> Recorder {
        let mut recorder = Recorder::new(now_us);
        recorder.set_objectives(Some(1000), None, now_us);
        recorder
    }

    /// An upload of one write.
    fn upload(prev_us: Option<u64>, us: u64) -> ConfirmedUpload {
        ConfirmedUpload {
            prev: prev_us.map(CommitTs),
            first: CommitTs(us),
            last: CommitTs(us),
            first_write: Some(CommitTs(us)),
        }
    }

    fn seen(restorability: Restorability) -> Observation {
        Observation { restorability, is_failing: false, exposed_us: None, led_us: u64::MAX, predicted_ms: None }
    }

    fn states(history: &ObjectiveHistory) -> Vec<(u64, u64, State)> {
        history.proved()[0].iter().map(|i| (i.from_us / S, i.to_us / S, i.state)).collect()
    }

    #[test]
    fn a_new_repository_counts_from_its_first_base_backup_unless_that_is_late() {
        for (base, expected) in [(150, (150, 200, State::Measured)), (170, (100, 170, State::Unrestorable))] {
            let mut recorder = recorder(100 * S);
            recorder.observe(seen(Restorability::AwaitsFirst), 100 * S);
            // The cluster is older than its repository.
            recorder.confirm(upload(None, S), 101 * S);
            assert!(!recorder.is_due(101 * S));
            recorder.observe(seen(Restorability::AwaitsFirst), (base - 1) * S);
            recorder.observe(seen(Restorability::Since(base * S)), base * S);
            recorder.confirm(upload(Some(S), 200 * S), 200 * S);
            assert!(recorder.is_due(200 * S));
            assert_eq!(states(&recorder.take(200 * S))[0], expected);
        }
    }

    #[test]
    fn a_late_first_prediction_counts_from_the_first_base_backup_whatever_its_verdict() {
        for predicted_ms in [1, 20_000] {
            let mut recorder = recorder(0);
            recorder.set_objectives(None, Some(10_000), 0);
            recorder.observe(seen(Restorability::AwaitsFirst), S);
            recorder.confirm(upload(None, S), S);
            let predicted = Observation { predicted_ms: Some(predicted_ms), ..seen(Restorability::Since(2 * S)) };
            recorder.observe(predicted, 9 * S);
            assert_eq!(recorder.take(9 * S).proved()[1][0].from_us, 2 * S);
        }
    }

    #[test]
    fn a_write_is_judged_by_the_objective_of_its_time() {
        for (before, after, worst) in [(4, 60, State::Missed), (60, 4, State::Measured)] {
            let mut old = Recorder::new(0);
            let mut new = Recorder::new(20 * S);
            old.set_objectives(Some(before * 1000), None, 0);
            old.confirm(upload(None, S), S);
            let mut history = old.take(2 * S);
            new.set_objectives(Some(after * 1000), None, 20 * S);
            new.confirm(upload(Some(S), 10 * S), 22 * S);
            history.extend(new.take(22 * S));
            let last = history.proved()[0].pop().unwrap();
            assert_eq!((last.state, last.objective_ms, last.worst_ms), (worst, Some(before * 1000), Some(12_000)));
        }
    }

    #[test]
    fn a_stop_proves_the_idle_time_before_it() {
        let mut recorder = recorder(0);
        recorder.confirm(upload(None, S), S);
        recorder.close(None, 20 * S);
        recorder.pause();
        assert_eq!(states(&recorder.take(20 * S)), [(1, 20, State::Measured)]);
    }

    #[test]
    fn a_repository_that_fails_for_longer_than_the_rto_leaves_that_unknown() {
        for (seconds, is_met) in [(5, true), (20, false)] {
            let mut recorder = recorder(0);
            recorder.set_objectives(None, Some(10_000), 0);
            recorder.confirm(upload(None, 0), 0);
            for s in 1..30 {
                let good = Observation { predicted_ms: Some(1), ..seen(Restorability::Since(0)) };
                recorder.observe(Observation { is_failing: s <= seconds, ..good }, s * S);
            }
            assert_eq!(recorder.take(30 * S).proved()[1].iter().all(|i| i.is_met() == Some(true)), is_met);
        }
    }

    #[test]
    fn an_objective_that_is_missed_again_and_again_causes_few_uploads_and_loses_no_miss() {
        let mut recorder = recorder(0);
        let mut uploaded = ObjectiveHistory::default();
        let mut uploads = 0;
        for n in 1..=900u64 {
            let now_us = n * 4 * S + n % 2 * 2 * S;
            recorder.confirm(upload((n > 1).then(|| (n - 1) * 4 * S), n * 4 * S), now_us);
            if recorder.is_due(now_us) {
                uploaded.extend(recorder.take(now_us));
                recorder.uploaded(now_us);
                uploads += 1;
            }
        }
        uploaded.extend(recorder.unsent(None, 3600 * S));
        assert!((PROMPT_UPLOADS..25).contains(&uploads), "{uploads}");
        assert_eq!(states(&uploaded).iter().filter(|(.., state)| *state == State::Missed).count(), 450);
    }
}
