//! Clusters in several zones: the choice of timeouts, leases while the timeouts change, and the preferred zones.

use std::time::Duration;

use mainstay_tasks::sim::seeds;

use super::scenario::{Fault, FaultMix, clients, create, run};
use super::timing::primary;
use super::world::{World, ms};
use crate::core::{ConfigurationChange, Core, Event, OmittedRule};
use crate::policy::Distance;
use crate::rule::Mode;

const FAR_APART: FaultMix = FaultMix {
    nodes: None,
    mode: None,
    faults: &[
        (4, Fault::Zones(ZoneFault::Distance)),
        (8, Fault::Zones(ZoneFault::OtherTimes)),
        (2, Fault::Zones(ZoneFault::Prefer)),
        (1, Fault::Zones(ZoneFault::Lose)),
        (3, Fault::Crash),
        (2, Fault::Pause),
        (2, Fault::Partition),
        (2, Fault::LoseMessages),
        (1, Fault::FullDisk),
        (1, Fault::ChangeMode),
        (1, Fault::Join),
        (2, Fault::HandOver),
        (2, Fault::Reject),
        (2, Fault::RestartOthers),
    ],
    gap: ms(1000),
    crashes_at_start: 0,
};

/// What can happen to a cluster in several zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ZoneFault {
    /// The delay between the zones changes.
    Distance,
    /// The primary chooses other timeouts at once. Any choice must be safe.
    OtherTimes,
    /// An operator prefers a zone.
    Prefer,
    /// All nodes of a zone crash, and stay down until the faults end.
    Lose,
}

/// The zone of a node. Nodes 1 to 3 have one each.
pub(super) fn zone(node: u64) -> String {
    ["c", "a", "b"][usize::try_from(node % 3).unwrap()].to_owned()
}

pub(super) fn inject(w: &mut World, fault: ZoneFault, i: usize, primaries: &[usize]) {
    let zone = w.nodes[i].start.zone.clone();
    match fault {
        ZoneFault::Distance => w.network.between_zones = w.time_below(ms(150)),
        ZoneFault::OtherTimes => {
            let distance = [Distance::Site, Distance::Continent, Distance::World][usize::try_from(w.below(3)).unwrap()];
            primaries.iter().for_each(|i| choose(w, *i, distance));
        }
        ZoneFault::Prefer => primaries.iter().for_each(|i| prefer(w, *i, &zone)),
        ZoneFault::Lose => {
            let lost: Vec<_> = (0..w.nodes.len()).filter(|i| w.nodes[*i].start.zone == zone).collect();
            lost.into_iter().for_each(|i| w.crash(i));
        }
    }
}

/// Lets a primary propose other timeouts without a measurement.
fn choose(w: &mut World, i: usize, distance: Distance) {
    let core = &mut w.nodes[i].process.as_mut().unwrap().core;
    if core.changeable_rule().is_some() {
        core.propose(|rule| rule.policy.distance = distance).unwrap();
        w.event(i, Event::Tick);
    }
}

fn prefer(w: &mut World, i: usize, zone: &str) {
    w.event(i, Event::Change(ConfigurationChange::PreferZones(vec![zone.to_owned()])));
}

/// Three nodes in three zones, with this round trip between them, when they have stored their zones.
fn cluster(omitted: Option<OmittedRule>, round_trip: Duration) -> World {
    let mut w = World::new(1, omitted);
    w.network.between_zones = round_trip / 2;
    create(&mut w, &FaultMix { nodes: Some((3, 0)), mode: Some(Mode::Quorum), ..FAR_APART });
    clients(&mut w);
    let has_zones = |w: &World| {
        (0..3)
            .filter_map(|i| w.core(i))
            .any(|c| c.is_change_complete() && c.rule().is_some_and(|r| r.zones().len() == 3))
    };
    assert_eq!(w.run(ms(30_000), has_zones), Ok(true));
    w
}

fn wait(w: &mut World, millis: u64) {
    assert_eq!(w.run(ms(millis), |_| false), Ok(false));
}

fn is_at(w: &World, distance: Distance) -> bool {
    (0..3).filter_map(|i| w.core(i)?.rule()).all(|rule| rule.policy.distance == distance)
}

fn leads(w: &World, i: usize) -> bool {
    w.core(i).and_then(Core::leads).is_some()
}

#[test]
fn clusters_in_zones_lose_nothing_and_recover() {
    for seed in seeds::chosen(0..40) {
        seeds::passed(seed, run(seed, &FAR_APART, None));
    }
}

#[test]
fn a_new_cluster_starts_with_the_format_that_all_founders_read() {
    for last_reads in [1, 2] {
        let mut w = World::new(1, None);
        create(&mut w, &FaultMix { nodes: Some((3, 0)), mode: Some(Mode::Quorum), ..FAR_APART });
        w.crash(2);
        w.nodes[2].reads = last_reads;
        w.start(2);
        let format = |w: &World| w.core(0).and_then(Core::configuration).map(|c| c.format);
        assert_eq!(w.run(ms(5000), |w| format(w).is_some()), Ok(true));
        assert_eq!(format(&w), Some(last_reads));
    }
}

#[test]
fn a_primary_reads_alone_at_any_distance() {
    let distances = [
        (2, Distance::Site),
        (35, Distance::Site),
        (80, Distance::Continent),
        (140, Distance::Continent),
        (160, Distance::World),
        (400, Distance::World),
    ];
    for (round_trip, distance) in distances {
        let mut w = cluster(None, ms(round_trip));
        wait(&mut w, 15_000);
        assert!(is_at(&w, distance), "{round_trip} ms");
        let first = primary(&w);
        let needs_others = |w: &World| w.core(first).unwrap().leadership().read_lease_until <= w.clock(first);
        assert_eq!(w.run(ms(10_000), needs_others), Ok(false), "{round_trip} ms");

        let began = w.now;
        let epoch = w.ledger.last_epoch();
        w.crash(first);
        assert_eq!(w.run(ms(5000), |w| w.ledger.last_epoch() > epoch), Ok(true), "{round_trip} ms");
        println!("round trip {round_trip} ms: {distance:?}, a killed primary is replaced in {:?}", w.now - began);
        w.start(first);
        w.network.between_zones = Duration::ZERO;
        assert_eq!(w.run(ms(20_000), |w| is_at(w, Distance::Site)), Ok(true), "{round_trip} ms");
    }
}

#[test]
fn busy_machines_and_slow_disks_are_no_distance() {
    let stays = |omitted| {
        let mut w = cluster(omitted, Duration::ZERO);
        // Most round trips take more than 40 ms.
        w.network.delay = ms(50);
        w.nodes.iter_mut().for_each(|n| n.disk.slow = ms(300));
        (0..4).all(|_| {
            w.pause((primary(&w) + 1) % 3, ms(7000));
            w.run(ms(12_000), |w| !is_at(w, Distance::Site)) == Ok(false)
        })
    };
    assert!(stays(None));
    assert!(!stays(Some(OmittedRule::ShortestRoundTrip)));
}

#[test]
fn the_times_stay_near_a_limit_and_while_the_far_node_is_down() {
    let stays_near_a_limit = |omitted| {
        let mut w = cluster(omitted, ms(44));
        assert_eq!(w.run(ms(10_000), |w| is_at(w, Distance::Continent)), Ok(true));
        w.network.between_zones = ms(17);
        w.run(ms(15_000), |w| is_at(w, Distance::Site)) == Ok(false)
    };
    assert!(stays_near_a_limit(None));
    assert!(!stays_near_a_limit(Some(OmittedRule::SteadyTimeouts)));

    let stays_after_a_failover = |omitted| {
        let mut w = cluster(omitted, ms(80));
        assert_eq!(w.run(ms(10_000), |w| is_at(w, Distance::Continent)), Ok(true));
        w.crash(primary(&w));
        w.network.between_zones = Duration::ZERO;
        w.run(ms(15_000), |w| is_at(w, Distance::Site)) == Ok(false)
    };
    assert!(stays_after_a_failover(None));
    assert!(!stays_after_a_failover(Some(OmittedRule::AllRoundTrips)));
}

/// Cuts the primary off. Messages that are on their way still arrive. Returns the other nodes.
fn cut_off(w: &mut World, first: usize) -> [usize; 2] {
    let others = [(first + 1) % 3, (first + 2) % 3];
    w.network.cuts = others.iter().flat_map(|i| [(first, *i), (*i, first)]).collect();
    others
}

/// The primary proposes longer timeouts, but no voter receives them. Replies with short leases are still on their way.
#[test]
fn short_leases_do_not_grow_with_the_times() {
    let run = |omitted| {
        let mut w = cluster(omitted, ms(110));
        let first = primary(&w);
        let others = cut_off(&mut w, first);
        choose(&mut w, first, Distance::World);
        w.run(ms(60), |_| false)?;
        others.iter().for_each(|i| w.event(*i, Event::PrimaryGone));
        w.run(ms(3000), |_| false)
    };
    assert_eq!(run(None), Ok(false));
    assert!(run(Some(OmittedRule::OldReadLeases)).is_err(), "the leases that the primary has are short");
    assert!(run(Some(OmittedRule::StoredTimeouts)).is_err(), "the leases that are on their way are short");
}

/// The voters grant long leases and restart, with the same timeouts on their disks or with shorter ones.
#[test]
fn a_restarted_voter_waits_for_the_lease_that_the_primary_counts_on() {
    let run = |omitted, then| {
        let mut w = cluster(omitted, Duration::ZERO);
        let first = primary(&w);
        choose(&mut w, first, Distance::World);
        wait(&mut w, 500);
        choose(&mut w, first, then);
        wait(&mut w, 30);
        assert!(is_at(&w, then));
        for i in cut_off(&mut w, first) {
            w.crash(i);
            w.start(i);
        }
        w.run(ms(3000), |_| false)
    };
    assert_eq!(run(None, Distance::World), Ok(false));
    assert_eq!(run(None, Distance::Site), Ok(false));
    assert!(run(Some(OmittedRule::RestartTimeouts), Distance::World).is_err());
}

#[test]
fn an_election_and_a_hand_over_choose_a_preferred_zone() {
    let last_leads = |omitted, crashes| {
        let mut w = cluster(omitted, Duration::ZERO);
        assert!(leads(&w, 0));
        w.event(0, Event::Change(ConfigurationChange::PreferZones(vec!["a".into(), "c".into()])));
        assert_eq!(w.run(ms(20_000), |w| !leads(w, 0)), Ok(false), "the primary stays in its preferred zone");
        let are_equal = |w: &World| w.nodes[..3].iter().all(|n| n.disk.commit == w.nodes[0].disk.records().len());
        assert_eq!(w.run(ms(5000), are_equal), Ok(true));
        if crashes {
            w.crash(0)
        } else {
            w.event(0, Event::HandOver { to: None, patience: Duration::ZERO })
        }
        assert_eq!(w.run(ms(2000), |w| leads(w, 1) || leads(w, 2)), Ok(true));
        leads(&w, 2)
    };
    for crashes in [true, false] {
        assert!(last_leads(None, crashes));
        assert!(!last_leads(Some(OmittedRule::PreferredCandidate), crashes));
    }
}

/// The operator's command waits at the primary until the preference is stored.
#[test]
fn a_primary_confirms_a_preference_before_it_hands_over() {
    let mut w = cluster(None, Duration::ZERO);
    wait(&mut w, 10_000);
    assert!(leads(&w, 0));
    prefer(&mut w, 0, "c");
    wait(&mut w, 4000);
    assert!(w.core(0).unwrap().is_change_complete());
    assert_eq!(w.run(ms(3000), |w| leads(w, 2)), Ok(true));
}

/// The only node in the preferred zone crashes whenever it leads.
#[test]
fn the_primary_returns_to_its_zone_ever_more_slowly() {
    let returns = |omitted| {
        let mut w = cluster(omitted, Duration::ZERO);
        let first = primary(&w);
        prefer(&mut w, first, "c");
        let end = w.now + ms(120_000);
        let mut returns = 0;
        while w.run(end.saturating_sub(w.now), |w| leads(w, 2)).unwrap() {
            returns += 1;
            w.crash(2);
            wait(&mut w, 1000);
            w.start(2);
        }
        returns
    };
    let slowly = returns(None);
    let at_once = returns(Some(OmittedRule::ReturnSlowly));
    assert!((3..=7).contains(&slowly) && at_once > 15, "{slowly} and {at_once}");
}
