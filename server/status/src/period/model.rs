//! Plays the life of a cluster with the real recorder, and compares each report with a ledger of what really happened.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_backup::evidence::log_proof::{UploadRun, prove};
use mainstay_backup::evidence::objectives::ObjectiveHistory;
use mainstay_backup::evidence::recorder::{ConfirmedUpload, Observation, Recorder, Restorability};
use mainstay_backup::evidence::recovery::{LostWrites, Recovery};
use mainstay_backup::evidence::speed::{RestoreSize, RestoreSpeed};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::{CommitTs, TimelineId};
use mainstay_tasks::sim::seeds;

use super::{PeriodReport, PeriodRequest};
use crate::recovery::collect;

/// Number of histories that every run plays. It then tries new ones for `MAINSTAY_SIM_SECONDS`.
const HISTORIES: u64 = if cfg!(feature = "slow-tests") { 40 } else { 8 };
const S: u64 = 1_000_000;
const TICK: u64 = S / 10;
const START: u64 = 1_800_000_000 * S;
const HEARTBEAT: u64 = 25 * S;
const AUDIT_INTERVAL: u64 = 200 * S;

/// A record of the log, and whether a client has written it.
type Record = (u64, bool);

/// The log of one timeline, and its archive.
#[derive(Default)]
struct Timeline {
    log: Vec<Record>,
    /// Number of archived records.
    archived: usize,
    uploads: Vec<UploadRun>,
    base_us: Option<u64>,
    began_us: u64,
}

/// The process of a primary.
struct Primary {
    recorder: Recorder,
    /// The end of the upload that is on its way, and its number of records.
    upload: Option<(u64, usize)>,
    next_upload_us: u64,
    next_audit_us: u64,
    began_us: u64,
}

/// An outage, as it really was.
struct Outage {
    /// The last record that the old cluster had archived. Nothing later is known about it.
    last_sign_us: u64,
    failed_us: u64,
    ended_us: u64,
    lost_us: u64,
    lost_writes: u64,
}

#[derive(Default)]
struct Ledger {
    /// For the oldest client write of each upload: when it was written, and when it was archived or lost.
    exposed: Vec<(u64, u64)>,
    /// When each damage began, and when it was repaired.
    damage: Vec<(u64, u64)>,
    outages: Vec<Outage>,
}

struct World {
    rng: SeededRng,
    now: u64,
    rpo_ms: u64,
    rto_ms: u64,
    /// By how much the clock of the store is behind, and in which steps it states times.
    store_clock: (u64, u64),
    is_writing: bool,
    is_bucket_up: bool,
    /// Time of an upload, and the most records that it takes.
    bandwidth: (u64, usize),
    timelines: Vec<Timeline>,
    primary: Option<Primary>,
    intact_us: u64,
    /// When an audit has found the present damage.
    found_us: Option<u64>,
    records: ObjectiveHistory,
    recoveries: Vec<Recovery>,
    ledger: Ledger,
    story: Vec<String>,
}

impl World {
    fn new(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        let pick = |all: &[u64]| all[rng.below(all.len() as u64) as usize];
        let rpo_ms = pick(&[2000, 4000, 10_000, 60_000]);
        let rto_ms = pick(&[60_000, 300_000]);
        let store_clock = (pick(&[0, 0, 7 * S]), pick(&[1, S]));
        let mut this = Self {
            rng,
            now: START,
            rpo_ms,
            rto_ms,
            store_clock,
            is_writing: false,
            is_bucket_up: true,
            bandwidth: (TICK, usize::MAX),
            timelines: vec![Timeline { began_us: START, ..Timeline::default() }],
            primary: None,
            intact_us: START,
            found_us: None,
            records: ObjectiveHistory::default(),
            recoveries: Vec::new(),
            ledger: Ledger::default(),
            story: Vec::new(),
        };
        this.start();
        this.pass(3 * S);
        this
    }

    fn pick<T: Copy>(&self, all: &[T]) -> T {
        all[self.rng.below(all.len() as u64) as usize]
    }

    fn timeline(&mut self) -> &mut Timeline {
        self.timelines.last_mut().unwrap()
    }

    fn append(&mut self, is_write: bool) {
        self.now += 1;
        let record = (self.now, is_write);
        self.timeline().log.push(record);
    }

    fn store_time(&self) -> u64 {
        let (behind, step) = self.store_clock;
        (self.now - behind) / step * step
    }

    fn oldest_exposed(&self) -> Option<u64> {
        let timeline = self.timelines.last().unwrap();
        timeline.log[timeline.archived..].iter().find(|(_, is_write)| *is_write).map(|(us, _)| *us)
    }

    fn is_damaged(&self) -> bool {
        self.ledger.damage.last().is_some_and(|(_, until)| *until == u64::MAX)
    }

    fn start(&mut self) {
        let mut recorder = Recorder::new(self.now);
        recorder.set_objectives(Some(self.rpo_ms), Some(self.rto_ms), self.now);
        recorder.set_speed(RestoreSpeed { latency: Duration::from_millis(30), ..RestoreSpeed::default() });
        let began_us = self.now;
        self.primary =
            Some(Primary { recorder, upload: None, next_upload_us: 0, next_audit_us: began_us + S, began_us });
        self.append(false);
        self.observe();
    }

    /// An orderly stop, or a switchover.
    fn stop(&mut self) {
        let was_writing = std::mem::take(&mut self.is_writing);
        for _ in 0..100 {
            if self.timeline().archived < self.timeline().log.len() {
                self.primary.as_mut().unwrap().next_upload_us = 0;
                self.pass(TICK);
            }
        }
        self.observe();
        let oldest_us = self.oldest_exposed();
        self.primary.as_mut().unwrap().recorder.close(oldest_us, self.now);
        self.primary.as_mut().unwrap().recorder.pause();
        self.upload_records(Recorder::has_records);
        self.primary = None;
        self.is_writing = was_writing;
    }

    fn pass(&mut self, us: u64) {
        for _ in 0..us / TICK {
            self.now += TICK;
            let Some(began_us) = self.primary.as_ref().map(|primary| primary.began_us) else { continue };
            let is_idle = self.timeline().archived == self.timeline().log.len();
            if self.is_writing && self.rng.below(3) == 0 {
                self.append(true);
            } else if is_idle && self.now > self.timeline().log.last().unwrap().0 + HEARTBEAT {
                self.append(false);
            }
            self.archive();
            self.audit();
            if (self.now / TICK).is_multiple_of(10) {
                self.observe();
            }
            if (self.now - began_us) / TICK == 150 && self.is_bucket_up {
                let proved = self.log_proof(&self.known(true), START, began_us);
                self.primary.as_mut().unwrap().recorder.add(proved);
            }
            let now = self.now;
            if self.is_bucket_up || (now / TICK).is_multiple_of(100) {
                self.upload_records(|recorder| recorder.is_due(now));
            }
        }
    }

    fn archive(&mut self) {
        let now = self.now;
        let written_us = self.store_time();
        let (took_us, most) = self.bandwidth;
        let primary = self.primary.as_mut().unwrap();
        let timeline = self.timelines.last_mut().unwrap();
        let waiting = timeline.log.len() - timeline.archived;
        match primary.upload {
            None if waiting > 0 && now >= primary.next_upload_us => {
                primary.upload = Some((now + took_us, waiting.min(most)))
            }
            Some((end_us, count)) if now >= end_us && self.is_bucket_up => {
                let records = &timeline.log[timeline.archived..][..count];
                let first_us = records[0].0;
                let last_us = records[count - 1].0;
                let prev_us = timeline.archived.checked_sub(1).map(|at| timeline.log[at].0);
                let write_us = records.iter().find(|(_, is_write)| *is_write).map(|(us, _)| *us);
                let prev = prev_us.map(CommitTs);
                let first_write = write_us.map(CommitTs);
                primary.recorder.confirm(
                    ConfirmedUpload { prev, first: CommitTs(first_us), last: CommitTs(last_us), first_write },
                    now,
                );
                self.ledger.exposed.extend(write_us.map(|us| (us, now)));
                let prev_us = prev_us.or(Some(first_us));
                timeline.uploads.push(UploadRun {
                    prev_us,
                    first_us,
                    last_us,
                    written_us,
                    size: RestoreSize::default(),
                });
                timeline.archived += count;
                timeline.base_us.get_or_insert(now);
                primary.upload = None;
                primary.next_upload_us = if count < waiting { 0 } else { now + S };
            }
            _ => {}
        }
    }

    /// One audit finds damage, and the next one, a few seconds later, finds it repaired.
    fn audit(&mut self) {
        let now = self.now;
        let is_damaged = self.is_damaged();
        let primary = self.primary.as_mut().unwrap();
        if now < primary.next_audit_us || !self.is_bucket_up {
            return;
        }
        primary.next_audit_us = now + AUDIT_INTERVAL;
        if let Some(found_us) = self.found_us.take() {
            primary.recorder.damaged(self.intact_us, found_us, now);
            self.ledger.damage.last_mut().unwrap().1 = now;
        } else if is_damaged {
            primary.recorder.damaged(self.intact_us, now, now);
            self.found_us = Some(now);
            primary.next_audit_us = now + 3 * S;
            return self.observe();
        }
        self.intact_us = now;
        primary.recorder.audited(now);
        self.observe();
    }

    fn observe(&mut self) {
        let backups = match self.timelines.last().unwrap().base_us {
            _ if self.found_us.is_some() => Restorability::Unrestorable,
            Some(us) => Restorability::Since(us),
            None if self.timelines.len() > 1 => Restorability::Since(START),
            None => Restorability::AwaitsFirst,
        };
        let seen = Observation {
            led_us: u64::MAX,
            restorability: backups,
            is_failing: !self.is_bucket_up,
            exposed_us: self.oldest_exposed(),
            predicted_ms: Some(480),
        };
        self.primary.as_mut().unwrap().recorder.observe(seen, self.now);
    }

    fn upload_records(&mut self, is_due: impl Fn(&Recorder) -> bool) {
        let written_us = Some(self.store_time());
        let recorder = &mut self.primary.as_mut().unwrap().recorder;
        if is_due(recorder) {
            let mut history = recorder.take(self.now);
            if self.is_bucket_up {
                history.summaries.iter_mut().for_each(|summary| summary.written_us = written_us);
                self.records.extend(history);
                recorder.uploaded(self.now);
            }
        }
    }

    /// All nodes are lost. With `is_rollback`, the operator restores an earlier moment. The first tries may be given up.
    fn disaster(&mut self, is_rollback: bool) {
        let failed_us = self.now;
        let old = self.timelines.len() - 1;
        self.ledger.exposed.extend(self.oldest_exposed().map(|us| (us, failed_us)));
        self.primary = None;
        self.is_bucket_up = true;
        self.is_writing = false;
        let Timeline { log, archived, .. } = &self.timelines[old];
        let log = log.clone();
        let archived = *archived;
        let mut is_typed = self.pick(&[true, false]);
        for is_last in self.pick(&[&[true][..], &[true], &[false, true], &[false, false, true]]) {
            self.pass(self.pick(&[S, 20 * S, 100 * S]));
            let kept =
                if is_rollback { archived - self.rng.below(archived.min(200) as u64) as usize } else { archived };
            let kept_until_us = log[kept - 1].0;
            let mut recovery = Recovery {
                timeline: TimelineId(self.timelines.len() as u64),
                parent: TimelineId(old as u64),
                kept_until_us,
                last_sign_us: kept_until_us,
                // Operators type it once.
                failed_us: std::mem::take(&mut is_typed).then_some(failed_us),
                began_us: self.now,
                rpo_objective_ms: Some(self.rpo_ms),
                rto_objective_ms: Some(self.rto_ms),
                notes_ready: true,
                is_archive_read: true,
                ..Recovery::default()
            };
            self.pass(self.pick(&[S, 10 * S]));
            recovery.ended_us = self.now;
            recovery.serving_us = self.now;
            self.timelines.push(Timeline { began_us: self.now, ..Timeline::default() });
            self.start();
            self.pass(S);
            recovery.successor_us = Some(self.now);
            for earlier in self.recoveries.iter().rev() {
                if !recovery.may_repeat(earlier, earlier.timeline == recovery.parent) {
                    break;
                }
                recovery.add_attempt(earlier);
            }
            recovery.note_old_activity(log[archived - 1].0);
            log[kept..archived]
                .iter()
                .filter(|(_, is_write)| *is_write)
                .for_each(|(us, _)| LostWrites::add(&mut recovery.lost, CommitTs(*us)));
            // The users are confirmed.
            self.pass(self.pick(&[0, 0, 30 * S]));
            recovery.ready_us = (*is_last || self.pick(&[true, false])).then_some(self.now);
            if *is_last {
                let lost: Vec<_> = log[kept..].iter().filter(|(_, is_write)| *is_write).collect();
                let lost_us = lost.first().map_or(0, |(us, _)| failed_us - us);
                let lost_writes = lost.len() as u64;
                let last_sign_us = log[archived - 1].0;
                self.ledger.outages.push(Outage { last_sign_us, failed_us, ended_us: self.now, lost_us, lost_writes });
                self.append(true);
                recovery.first_write_us = Some(self.now);
            } else {
                self.pass(5 * S);
                self.stop();
            }
            self.recoveries.push(recovery);
        }
    }

    /// Lets one thing happen.
    fn play(&mut self, has_faults: bool) {
        let harmless = ["write", "write", "idle", "restart", "switchover"];
        let faults = [
            "bucket down",
            "bucket up",
            "bucket up",
            "slow",
            "fast",
            "crash",
            "crash",
            "crash after an upload",
            "damage",
            "disaster",
            "rollback",
        ];
        let what = if has_faults && self.pick(&[true, false]) { self.pick(&faults) } else { self.pick(&harmless) };
        // A node that fails between the repair of damage and its next upload takes the evidence with it.
        let is_risky =
            self.is_damaged() || self.ledger.damage.last().is_some_and(|(from, _)| !self.has_record_of_damage(*from));
        self.story.push(format!("{}: {what}", (self.now - START) / S));
        match what {
            "write" | "idle" => self.is_writing = what == "write",
            "bucket down" | "bucket up" => self.is_bucket_up = what == "bucket up",
            "slow" => self.bandwidth = (3 * S, 5),
            "fast" => self.bandwidth = (TICK, usize::MAX),
            _ if is_risky => {}
            "damage" => self.ledger.damage.push((self.now + 1, u64::MAX)),
            "disaster" | "rollback" => {
                self.bandwidth = (TICK, usize::MAX);
                self.disaster(what == "rollback");
            }
            _ => {
                if what == "crash after an upload" {
                    // There is no time to upload the record of that upload.
                    self.now += 3 * S;
                    self.is_bucket_up = true;
                    self.archive();
                }
                if what.starts_with("crash") {
                    self.primary = None;
                } else {
                    self.stop();
                }
                self.pass(if what == "switchover" { 0 } else { self.pick(&[S, 5 * S, 200 * S]) });
                self.start();
            }
        }
        self.pass(self.pick(&[2 * S, 2 * S, 15 * S, 15 * S, 100 * S, 700 * S]));
    }

    fn has_record_of_damage(&self, from_us: u64) -> bool {
        let is_it = |i: &super::Interval| i.state == super::State::Unrestorable && i.to_us > from_us;
        self.records.exposure.iter().any(is_it) && self.records.summaries.last().is_some_and(|s| !s.is_unrestorable)
    }

    fn known(&self, asks_node: bool) -> ObjectiveHistory {
        let mut history = self.records.clone();
        if let Some(primary) = self.primary.as_ref().filter(|_| asks_node) {
            history.extend(primary.recorder.unsent(Some(self.oldest_exposed()), self.now));
        }
        history
    }

    fn log_proof(&self, known: &ObjectiveHistory, from_us: u64, to_us: u64) -> ObjectiveHistory {
        let mut proved = ObjectiveHistory::default();
        for (at, timeline) in self.timelines.iter().enumerate() {
            let until_us = self.timelines.get(at + 1).map_or(to_us, |next| next.began_us.min(to_us));
            proved.extend(prove(known, timeline.base_us.unwrap_or(u64::MAX).max(from_us), until_us, &timeline.uploads));
        }
        proved
    }

    fn report(&mut self, from_us: u64, until_us: Option<u64>, asks_node: bool) -> PeriodReport {
        if asks_node {
            self.observe();
        }
        let mut history = self.known(asks_node);
        let to_us = until_us.unwrap_or(self.now);
        history.extend(self.log_proof(&history, from_us, to_us));
        let request = PeriodRequest { from_us, to_us, ends_now: until_us.is_none(), created_us: START };
        PeriodReport::new(request, history, collect(self.recoveries.clone(), []))
    }

    /// Returns what is wrong with a report.
    fn check(&self, period: &PeriodReport) -> Result<(), String> {
        let PeriodReport { from_us, to_us, .. } = *period;
        let overlaps = |from: u64, to: u64| from.max(from_us) < to.min(to_us);
        let exposed = self.ledger.exposed.iter().copied().chain(self.oldest_exposed().map(|us| (us, self.now)));
        let worst_us =
            exposed.filter(|(from, to)| overlaps(*from, *to)).map(|(from, to)| to.min(to_us) - from).max().unwrap_or(0);
        let damage = || self.ledger.damage.iter().filter(|(from, to)| overlaps(*from, *to));
        let is_known_damage = damage().any(|(from, _)| Some(*from) < period.audited_us);
        let outages =
            |start: fn(&Outage) -> u64| self.ledger.outages.iter().filter(move |o| overlaps(start(o), o.ended_us + 1));
        let misses = |start| {
            let rpo = worst_us > self.rpo_ms * 1000 || outages(start).any(|o| o.lost_us > self.rpo_ms * 1000);
            [rpo, outages(start).any(|o| o.ended_us - o.failed_us > self.rto_ms * 1000)]
        };
        // A report cannot tell the time since the last sign of life from the outage after it.
        let certain = misses(|o| o.failed_us);
        let possible = misses(|o| o.last_sign_us);
        for (at, outcome) in [&period.rpo, &period.rto].into_iter().enumerate() {
            match outcome.is_met {
                Some(true) if certain[at] || is_known_damage => {
                    return Err(format!("objective {at} is not met: {outcome:?}"));
                }
                Some(false) if !possible[at] && damage().count() == 0 => {
                    return Err(format!("objective {at} is not missed: {outcome:?}"));
                }
                _ => {}
            }
        }
        if period.rpo.is_met == Some(true) && period.rpo.worst_ms.unwrap_or(0) * 1000 < worst_us {
            return Err(format!("the exposure was {worst_us} µs: {:?}", period.rpo));
        }
        for r in &period.recoveries {
            let outage = self
                .ledger
                .outages
                .iter()
                .find(|o| Some(o.ended_us) == r.record.ready_us)
                .ok_or(format!("a try: {r:?}"))?;
            let holds = |figure: mainstay_backup::evidence::recovery::AchievedObjective, us: u64| {
                (figure.at_least_ms * 1000..=figure.ms.map_or(u64::MAX, |ms| ms * 1000)).contains(&us)
            };
            let are_right = holds(r.rpo, outage.lost_us) && holds(r.rto, outage.ended_us - outage.failed_us);
            if !are_right || r.lost_writes_at_least > Some(outage.lost_writes) {
                return Err(format!(
                    "{} µs were lost in an outage of {} µs: {r:?}",
                    outage.lost_us,
                    outage.ended_us - outage.failed_us
                ));
            }
        }
        Ok(())
    }
}

#[test]
fn a_report_agrees_with_the_ledger() {
    let mut tally = BTreeMap::new();
    let mut histories = 0;
    for seed in seeds::chosen(0..HISTORIES) {
        let mut world = World::new(seed);
        let has_faults = seed % 4 > 0;
        histories += 1;
        for _ in 0..20 {
            world.play(has_faults);
            for _ in 0..3 {
                let moment = || START + world.rng.below(world.now - START);
                let from_us = world.pick(&[0, moment(), moment(), world.now - 5 * S]);
                let until_us = world
                    .pick(&[None, Some(moment()), Some(from_us + 3 * S)])
                    .filter(|us| (from_us.max(START + S) + 1..world.now).contains(us));
                let asks_node = !has_faults || world.pick(&[true, false]);
                let period = world.report(from_us, until_us, asks_node);
                let result = world.check(&period).and_then(|()| {
                    let is_right = has_faults || period.is_met() == Some(true);
                    is_right
                        .then_some(())
                        .ok_or_else(|| format!("there was no fault: {:?} {:?}", period.rpo, period.rto))
                });
                let times = [period.from_us, period.to_us, world.now].map(|us| us.saturating_sub(START));
                result.unwrap_or_else(|what| {
                    panic!("MAINSTAY_SEED={seed}: {what}\nfrom, to, now: {times:?}\n{:#?}", world.story)
                });
                *tally.entry((has_faults, !period.recoveries.is_empty(), period.is_met())).or_insert(0) += 1;
            }
        }
    }
    println!("{histories} histories; reports by faults, recoveries and verdict: {tally:?}");
    assert!(seeds::is_given() || tally.len() == 7, "some kind of report never occurs");
}
