//! Mode `async` with a bound: what was acknowledged before its commit, and whether a failover was allowed to lose it.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_engine::Epoch;
use mainstay_tasks::sim::seeds;

use super::scenario::{ANYTHING, Fault, FaultMix, create, run};
use super::timing::primary;
use super::world::{Record, World, ms};
use crate::core::{ConfigurationChange, Event, OmittedRule, Role};
use crate::policy::{MaxLag, Policy};
use crate::rule::Mode;

/// Size of every record.
pub(super) const RECORD_BYTES: u64 = 100;

/// A write that was acknowledged before its commit.
#[derive(Clone, Copy, Debug)]
struct Acknowledgement {
    record: Record,
    by: Epoch,
    at: Duration,
    /// The bound, and whether the policy allows a loss.
    bound: Option<(MaxLag, bool)>,
}

#[derive(Default)]
pub(super) struct EarlyAckLedger {
    /// When each write was appended.
    written: BTreeMap<u64, Duration>,
    /// The writes that are not committed, by their index in the log.
    open: BTreeMap<usize, Acknowledgement>,
    /// Number of records that each epoch has acknowledged.
    reached: BTreeMap<Epoch, usize>,
    newest: Epoch,
    /// Number of writes in whose place an empty record was committed.
    lost: usize,
}

impl EarlyAckLedger {
    pub(super) fn written(&mut self, id: u64, now: Duration) {
        self.written.insert(id, now);
    }

    fn acknowledged(&mut self, index: usize, new: Acknowledgement) -> Result<(), String> {
        if new.by < self.newest {
            return Err(format!("epoch {} acknowledges LSN {} after epoch {} began", new.by, index + 1, self.newest));
        }
        match self.open.get(&index) {
            Some(old) if old.record != new.record => Err(format!("two writes are acknowledged at LSN {}", index + 1)),
            _ => {
                self.open.insert(index, new);
                Ok(())
            }
        }
    }

    pub(super) fn committed(&mut self, index: usize, record: Record) -> Result<(), String> {
        if self.open.remove(&index).is_none_or(|old| old.record == record) {
            return Ok(());
        }
        self.lost += 1;
        if record.id == 0 { Ok(()) } else { Err(format!("another write gets LSN {} of a lost one", index + 1)) }
    }

    /// Checks what each earlier primary loses if this log continues.
    pub(super) fn started(&mut self, epoch: Epoch, log: &[Record]) -> Result<(), String> {
        self.newest = self.newest.max(epoch);
        let mut lost: BTreeMap<Epoch, Vec<Acknowledgement>> = BTreeMap::new();
        for (_, a) in self.open.iter().filter(|(i, a)| a.by < epoch && log.get(**i) != Some(&a.record)) {
            lost.entry(a.by).or_default().push(*a);
        }
        for (by, lost) in lost {
            let first = lost[0];
            let last = lost[lost.len() - 1];
            let time = last.at - self.written[&first.record.id];
            let is_allowed = match first.bound {
                Some((MaxLag::Time(bound), true)) => time <= bound,
                Some((MaxLag::Bytes(bound), true)) => lost.len() as u64 * RECORD_BYTES <= bound,
                _ => false,
            };
            if !is_allowed {
                let count = lost.len();
                return Err(format!("epoch {epoch} loses {count} writes of epoch {by} in {time:?}: {:?}", first.bound));
            }
        }
        Ok(())
    }
}

/// Acknowledges the writes that the core of this node allows.
pub(super) fn acknowledge(w: &mut World, i: usize) {
    let Some(core) = w.core(i) else { return };
    let (Role::Primary(state), Some(rule)) = (core.role(), core.rule()) else { return };
    let by = state.epoch();
    let committed = usize::try_from(state.commit().0).unwrap();
    let bound = rule.max_lag().map(|max_lag| (max_lag, rule.policy.accepts_loss));
    let to = usize::try_from(core.acknowledged().lsn.0).unwrap();
    let disk = &w.nodes[i].disk;
    let reached = w.ledger.early.reached.insert(by, to).unwrap_or(0);
    for index in reached.max(committed)..to {
        let record = disk.records()[index];
        let mut result = if index < disk.synced { Ok(()) } else { Err(format!("LSN {} is not on disk", index + 1)) };
        if record.id != 0 {
            result = result.and(w.ledger.early.acknowledged(index, Acknowledgement { record, by, at: w.now, bound }));
        }
        w.ledger.violation = w.ledger.violation.take().or(result.err());
    }
}

/// Returns the initial policy. Scenarios that change the lag bound also begin with one.
pub(super) fn first_policy(mix: &FaultMix, mode: Mode) -> Policy {
    let has_bound = mix.nodes.is_some() && mode == Mode::Async && mix.faults.iter().any(|(_, f)| *f == Fault::Bound);
    Policy { max_lag: has_bound.then_some(MaxLag::Time(ms(300))), accepts_loss: has_bound, ..Policy::default() }
}

pub(super) fn change_bound(w: &mut World, primaries: &[usize]) {
    let time = MaxLag::Time(ms(50) + w.time_below(ms(2000)));
    let max_lag = if w.chance(50) { time } else { MaxLag::Bytes(w.below(30 * RECORD_BYTES)) };
    let change = ConfigurationChange::Bounded { max_lag, accepts_loss: w.chance(80) };
    primaries.iter().for_each(|i| w.event(*i, Event::Change(change.clone())));
}

const fn bounded(nodes: (u64, u64), faults: &'static [(u64, Fault)]) -> FaultMix {
    FaultMix { nodes: Some(nodes), mode: Some(Mode::Async), faults, gap: ms(700), ..ANYTHING }
}

#[test]
fn no_failover_loses_more_than_the_bound() {
    const LAGGING: &[(u64, Fault)] = &[
        (6, Fault::SlowStream),
        (4, Fault::Crash),
        (3, Fault::CutOff),
        (2, Fault::Bound),
        (1, Fault::Pause),
        (1, Fault::StuckDisk),
        (1, Fault::HandOver),
        (1, Fault::Reject),
        (1, Fault::Partition),
    ];
    for seed in seeds::chosen(0..12) {
        let nodes = [(3, 0), (2, 1), (5, 0), (4, 1)][usize::try_from(seed % 4).unwrap()];
        for faults in [LAGGING, ANYTHING.faults] {
            seeds::passed(seed, run(seed, &bounded(nodes, faults), None));
        }
    }
}

/// A cluster with this bound that takes a write every 5 ms. Returns it and its primary.
fn cluster(omitted: Option<OmittedRule>, nodes: (u64, u64), max_lag: MaxLag, accepts_loss: bool) -> (World, usize) {
    fn writes(w: &mut World) {
        (0..w.nodes.len()).for_each(|i| w.write(i));
        w.after(ms(5), writes);
    }
    let mut w = World::new(1, omitted);
    create(&mut w, &bounded(nodes, &[(1, Fault::Bound)]));
    writes(&mut w);
    assert_eq!(w.run(ms(2500), |_| false), Ok(false));
    let first = primary(&w);
    w.event(first, Event::Change(ConfigurationChange::Bounded { max_lag, accepts_loss }));
    assert_eq!(w.run(ms(1500), |_| false), Ok(false));
    assert!(w.core(first).unwrap().is_change_complete());
    (w, first)
}

/// Keeps new records from all replicas for a while; other messages get through.
fn lag(w: &mut World, time: Duration) -> Result<bool, String> {
    w.nodes.iter_mut().for_each(|n| n.disk.stream_gap = ms(1_000_000));
    w.run(time, |_| false)
}

/// Ends the primary and the lag. Returns whether another epoch commits writes, and how long that took.
fn fail_over(w: &mut World, first: usize) -> Result<Option<Duration>, String> {
    let began = w.now;
    let epoch = w.ledger.last_epoch();
    w.crash(first);
    w.nodes.iter_mut().for_each(|n| n.disk.stream_gap = Duration::ZERO);
    let took = w.run(ms(4000), |w| w.ledger.last_epoch() > epoch)?.then_some(w.now - began);
    w.run(ms(1000), |_| false)?;
    Ok(took)
}

const LONG: MaxLag = MaxLag::Time(ms(5000));

#[test]
fn a_failover_takes_less_than_two_seconds_and_keeps_each_kind_of_bound() {
    let bounds = [
        (MaxLag::Time(ms(100)), OmittedRule::MaxLag),
        (MaxLag::Bytes(10 * RECORD_BYTES), OmittedRule::MaxLag),
        (LONG, OmittedRule::UncommittedMax),
        (LONG, OmittedRule::Skip),
    ];
    for (max_lag, rule) in bounds {
        let run = |omitted| {
            let (mut w, first) = cluster(omitted, (3, 0), max_lag, true);
            lag(&mut w, ms(600))?;
            let holds_writes = w.core(first).unwrap().acknowledged().holds_writes;
            let took = fail_over(&mut w, first)?;
            let reported = w.core(primary(&w)).unwrap().failover().map(|f| (f.from.node, f.max_lag));
            assert_eq!(reported, Some((w.nodes[first].start.node, max_lag)));
            Ok::<_, String>((holds_writes, took.unwrap(), w.ledger.early.lost))
        };
        let (holds_writes, took, lost) = run(None).unwrap();
        assert!(holds_writes && took < ms(1500) && lost > 5, "{max_lag}: {holds_writes}, {took:?}, {lost} lost");
        assert!(run(Some(rule)).is_err(), "nothing goes wrong without {rule:?}");
    }
}

#[test]
fn a_primary_stops_acknowledging_before_it_is_replaced() {
    let run = |omitted| {
        let (mut w, first) = cluster(omitted, (3, 0), LONG, true);
        // Its last writes reach its disk while it is paused. It continues after the election.
        w.nodes[first].disk.stuck_until = w.now + ms(2000);
        w.run(ms(30), |_| false)?;
        w.network.cuts.extend((0..3).flat_map(|i| [(first, i), (i, first)]));
        w.run(ms(20), |_| false)?;
        w.nodes[first].process.as_mut().unwrap().is_paused = true;
        w.run(ms(2500), |_| false)?;
        assert!(w.ledger.epochs() > 1);
        let durable = mainstay_engine::Lsn(w.nodes[first].disk.synced as u64);
        w.resume_with(first, Event::Durable(durable));
        w.run(ms(100), |_| false)
    };
    assert_eq!(run(None), Ok(false));
    assert!(
        run(Some(OmittedRule::EarlyReadLease)).is_err(),
        "the old primary acknowledges a write that is lost already"
    );
}

#[test]
fn without_the_policy_only_the_old_primary_leads_again() {
    let run = |omitted| {
        let (mut w, first) = cluster(omitted, (3, 0), LONG, false);
        lag(&mut w, ms(100))?;
        assert_eq!(fail_over(&mut w, first)?, None);
        w.start(first);
        let needed = w.nodes[first].disk.records().len();
        assert!(w.run(ms(3000), |w| w.ledger.acknowledged() > needed)?);
        Ok::<_, String>(w.ledger.early.lost)
    };
    assert_eq!(run(None), Ok(0));
    assert!(run(Some(OmittedRule::LossPolicy)).is_err(), "a replica takes over");
}

#[test]
fn a_primary_that_restarts_at_once_loses_nothing() {
    let lost = |omitted| {
        let (mut w, first) = cluster(omitted, (3, 0), LONG, true);
        lag(&mut w, ms(100)).unwrap();
        w.after(ms(700), move |w| w.start(first));
        fail_over(&mut w, first).unwrap().unwrap();
        w.ledger.early.lost
    };
    assert_eq!(lost(None), 0);
    assert!(lost(Some(OmittedRule::RestartTime)) > 0);
}

/// When the command returns, an operator relies on the new mode for all earlier writes as well.
#[test]
fn another_mode_is_confirmed_only_when_the_acknowledged_writes_are_committed() {
    let is_confirmed = |omitted| {
        let (mut w, first) = cluster(omitted, (3, 0), LONG, true);
        lag(&mut w, ms(100)).unwrap();
        w.event(first, Event::Change(ConfigurationChange::Mode { mode: Mode::Quorum, min_in_sync: 1 }));
        w.run(ms(200), |_| false).unwrap();
        (w.core(first).unwrap().is_change_complete(), fail_over(&mut w, first).is_ok())
    };
    assert_eq!(is_confirmed(None), (false, true));
    assert_eq!(is_confirmed(Some(OmittedRule::EarlyRecords)), (true, false));
}

#[test]
fn of_two_data_nodes_a_dead_one_leaves_and_cannot_take_over() {
    let (mut w, first) = cluster(None, (2, 1), MaxLag::Time(ms(100)), true);
    let second = 1 - first;
    assert_eq!(w.core(first).unwrap().survival().unwrap().tolerated_failures(), 1);
    w.crash(second);
    let before = w.ledger.acknowledged();
    assert_eq!(w.run(ms(2000), |w| w.ledger.acknowledged() > before + 100), Ok(true));
    assert!(w.core(first).unwrap().rule().unwrap().is_degraded());
    assert_eq!(w.core(first).unwrap().survival().unwrap().tolerated_failures(), 0);
    w.after(ms(10), move |w| w.start(second));
    assert_eq!(fail_over(&mut w, first), Ok(None));
    w.start(first);
    let survives = |w: &World| (0..2).filter_map(|i| w.core(i)?.survival()).any(|s| s.tolerated_failures() == 1);
    assert_eq!(w.run(ms(10_000), survives), Ok(true));
    w.run(ms(500), |_| false).unwrap();
    let second = primary(&w);
    assert!(fail_over(&mut w, second).unwrap().is_some());
}
