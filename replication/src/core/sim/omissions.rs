//! Each safety rule is needed: without it, a few seeds of a fitting mix of faults find a violation.

use std::time::Duration;

use mainstay_engine::Lsn;

use super::scenario::{Fault, FaultMix, lose_log, run};
use super::timing::{cluster_without, primary};
use super::world::{World, ms};
use crate::core::{ConfigurationChange, Core, Event, OmittedRule};
use crate::rule::Mode;

const fn mix(nodes: (u64, u64), mode: Mode, gap: Duration, faults: &'static [(u64, Fault)]) -> FaultMix {
    FaultMix { nodes: Some(nodes), mode: Some(mode), faults, gap, crashes_at_start: 0 }
}

const ELECTIONS: &[(u64, Fault)] =
    &[(3, Fault::Crash), (2, Fault::CutOff), (2, Fault::Partition), (2, Fault::SlowStream)];

const OMISSIONS: &[(OmittedRule, FaultMix)] = &[
    (
        OmittedRule::DiskId,
        mix(
            (3, 0),
            Mode::Quorum,
            ms(800),
            &[(2, Fault::LoseDisk), (1, Fault::CrashAll), (1, Fault::Crash), (1, Fault::SlowStream)],
        ),
    ),
    (OmittedRule::NewestConfiguration, mix((2, 1), Mode::Sync, ms(1500), &[(1, Fault::CutOff), (1, Fault::Crash)])),
    (
        OmittedRule::Majority,
        mix((3, 0), Mode::Sync, ms(500), &[(1, Fault::Crash), (2, Fault::Partition), (2, Fault::Reject)]),
    ),
    (OmittedRule::Blocking, mix((3, 0), Mode::Async, ms(1000), ELECTIONS)),
    (OmittedRule::NewestLog, mix((3, 0), Mode::Quorum, ms(500), ELECTIONS)),
    (
        OmittedRule::StoredConfiguration,
        mix((2, 1), Mode::Sync, ms(1000), &[(1, Fault::CutOff), (2, Fault::CrashAll), (2, Fault::Crash)]),
    ),
    (
        OmittedRule::Predecessors,
        mix((3, 0), Mode::Quorum, ms(200), &[(5, Fault::Remove), (2, Fault::CutOff), (1, Fault::Partition)]),
    ),
    (
        OmittedRule::OldRule,
        mix((3, 0), Mode::Quorum, ms(300), &[(3, Fault::ChangeMode), (2, Fault::CutOff), (1, Fault::Crash)]),
    ),
    (OmittedRule::ReadLease, mix((3, 0), Mode::Quorum, ms(1000), &[(1, Fault::Reject)])),
    (OmittedRule::Format, FaultMix { nodes: None, ..mix((3, 0), Mode::Quorum, ms(1000), &[(1, Fault::Crash)]) }),
    (OmittedRule::RestartWait, mix((3, 0), Mode::Quorum, ms(1000), &[(1, Fault::RestartOthers)])),
];

#[test]
fn no_rule_can_be_left_out() {
    for (rule, mix) in OMISSIONS {
        let found = (0..200).find_map(|seed| run(seed, mix, Some(*rule)).err().map(|why| (seed, why)));
        let (seed, why) = found.unwrap_or_else(|| panic!("nothing goes wrong without {rule:?}"));
        println!("without {rule:?}, seed {seed}: {why}");
    }
}

/// A node votes for the second primary, which starts its epoch. Both crash, and the node is asked for its vote again.
#[test]
fn a_vote_survives_a_crash() {
    let run = |omitted| {
        let mut w = cluster_without(omitted, 1, (3, 0), Mode::Quorum);
        let first = primary(&w);
        w.crash(first);
        assert!(w.run(ms(3000), |w| w.ledger.epochs() == 2)?);
        let second = primary(&w);
        let third = 3 - first - second;
        [second, third].iter().for_each(|i| w.crash(*i));
        w.run(ms(10), |_| false)?;
        [first, third].iter().for_each(|i| w.start(*i));
        w.run(ms(3000), |_| false)
    };
    assert_eq!(run(None), Ok(false));
    assert!(run(Some(OmittedRule::StoredVote)).is_err(), "two nodes start one epoch");
}

/// Keeps new records from these nodes; other messages get through.
fn stop_streams(w: &mut World, nodes: &[usize]) -> Result<(), String> {
    nodes.iter().for_each(|i| w.nodes[*i].disk.stream_gap = ms(1_000_000));
    w.run(ms(100), |_| false).map(|_| ())
}

/// A primary acknowledges records that only it has, then changes to mode `quorum`, and dies. The others know the new
/// configuration, but it was never confirmed.
#[test]
fn a_pending_configuration_does_not_hide_records() {
    let run = |omitted| {
        let mut w = cluster_without(omitted, 1, (3, 0), Mode::Async);
        let first = primary(&w);
        let others: Vec<_> = (0..3).filter(|i| *i != first).collect();
        stop_streams(&mut w, &others)?;
        w.event(first, Event::Change(ConfigurationChange::Mode { mode: Mode::Quorum, min_in_sync: 1 }));
        w.run(ms(100), |_| false)?;
        w.crash(first);
        w.run(ms(3000), |_| false)
    };
    assert_eq!(run(None), Ok(false));
    assert!(run(Some(OmittedRule::Pending)).is_err(), "a candidate has to consider the old rule");
    assert!(run(Some(OmittedRule::OldRecords)).is_err(), "the new rule has to hold for old records");
}

/// Figure 8 of the Raft paper: a record of an older epoch is on a majority, and is replaced all the same.
#[test]
fn records_of_older_epochs_commit_only_through_epoch_start() {
    let run = |omitted| {
        let mut w = cluster_without(omitted, 1, (3, 0), Mode::Quorum);
        let first = primary(&w);
        let others: Vec<_> = (0..3).filter(|i| *i != first).collect();
        // The last records are only on the first primary.
        stop_streams(&mut w, &others)?;
        w.crash(first);
        // The second one starts an epoch, and only it has the record of that.
        let leads = |w: &World, i: usize| w.core(i).is_some_and(|core| core.leads().is_some());
        assert!(w.run(ms(3000), |w| others.iter().any(|i| leads(w, *i)))?);
        let second = primary(&w);
        let third = 3 - first - second;
        w.run(ms(3), |_| false)?;
        others.iter().for_each(|i| w.crash(*i));
        // The first one leads again. The third one gets the old records, but not yet the new `EpochStart`.
        let len = w.nodes[first].disk.records().len();
        w.batch = Some(len - w.nodes[third].disk.records().len());
        w.nodes[third].disk.stream_gap = ms(500);
        [first, third].iter().for_each(|i| w.start(*i));
        assert!(w.run(ms(5000), |w| w.ledger.acknowledged() >= len)?);
        [first, third].iter().for_each(|i| w.crash(*i));
        w.run(ms(10), |_| false)?;
        [second, third].iter().for_each(|i| w.start(*i));
        w.run(ms(3000), |_| false)
    };
    assert_eq!(run(None), Ok(false));
    assert!(run(Some(OmittedRule::EpochStart)).is_err(), "the second primary replaces a committed record");
}

/// A replica loses its log while its last acknowledgement is still on its way.
#[test]
fn an_acknowledgement_from_before_a_restart_does_not_count() {
    let run = |omitted| {
        let mut w = cluster_without(omitted, 1, (3, 0), Mode::Quorum);
        let first = primary(&w);
        let second = (first + 1) % 3;
        let third = (first + 2) % 3;
        stop_streams(&mut w, &[third])?;
        // From now on, acknowledgements come a little later.
        w.nodes[second].disk.stream_gap = ms(5);
        assert!(w.run(ms(100), |w| w.nodes[second].disk.synced > w.nodes[first].disk.commit)?);
        let disk = &w.nodes[second].disk;
        let starts = w.nodes[second].life;
        let committed = w.nodes[first].disk.commit;
        let durable = disk.synced;
        let epoch = w.core(first).and_then(Core::leads).unwrap();
        let late = Event::Ack { disk: disk.promise.disk, stream: starts, epoch, durable: Lsn(durable as u64) };
        lose_log(&mut w, second);
        // It gets back what was committed, and then no more for a while.
        w.batch = Some(committed);
        w.nodes[second].disk.stream_gap = ms(200);
        w.start(second);
        assert!(w.run(ms(150), |w| w.core(second).is_some_and(Core::can_vouch))?);
        w.event(first, late);
        w.run(ms(1), |_| false)?;
        w.crash(first);
        w.run(ms(3000), |_| false)
    };
    assert_eq!(run(None), Ok(false));
    assert!(run(Some(OmittedRule::Restart)).is_err(), "the primary commits records that only it has");
}
