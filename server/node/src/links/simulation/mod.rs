//! A random simulation of two to four linked clusters, which decide with the server's `decide`, `merge` and `CausalContext`.
//!
//! The clusters around these are a model: the server's code for following, comparing and storing is tested with real
//! processes. Digests and the limits of a record are not simulated.

mod accidents;
mod cluster;
mod pull;
mod rules;
mod scenarios;
mod verdict;
mod world;

use mainstay_tasks::sim::seeds;

use rules::{Rule, Rules};
use world::World;

/// For each rule, a seed that fails without it. Some violations show only once in many thousand seeds. `scenarios` has two more rules.
const NEEDED: [(Rule, u64); 32] = [
    (Rule::GoneWins, 1),
    (Rule::OriginBreaksTies, 2737),
    (Rule::WinnerIsSent, 3066),
    (Rule::LoserIsKept, 0),
    (Rule::ConflictsArePulled, 136),
    (Rule::StampsGrow, 23),
    (Rule::PullKeepsStamp, 0),
    (Rule::DeleteLeavesTombstone, 14),
    (Rule::TombstoneWaits, 9),
    (Rule::OneRecord, 0),
    (Rule::ComparedKeysCount, 12),
    (Rule::OtherKeysAreSkipped, 32),
    (Rule::OtherKeysDoNotCount, 2),
    (Rule::PagesInOrder, 1),
    (Rule::NewOrigin, 0),
    (Rule::PositionNamesTimeline, 44),
    (Rule::NumbersHaveParts, 0),
    (Rule::JoinWithoutData, 29),
    (Rule::LeaseOutlastsDelete, 0),
    (Rule::KnownTombstoneIsIgnored, 2),
    (Rule::LostIncrementsAreListed, 0),
    (Rule::PartsNeedLastingNumber, 2),
    (Rule::NumberBeginsAfterExpiry, 146),
    (Rule::AbsenceNeedsMissedDelete, 34),
    (Rule::RemovalsArePassedOn, 83),
    (Rule::RemovalCountsForSeenKeys, 697),
    (Rule::ForgottenIsSentAgain, 729),
    (Rule::AbsentIsListed, 757),
    (Rule::PositionHasHash, 126),
    (Rule::ForkRenewsOrigin, 317),
    (Rule::StartRenewsOrigin, 1548),
    (Rule::UnstampedGetsStamp, 48),
];

#[test]
fn linked_clusters_converge_and_lose_nothing_silently() {
    let traces = std::env::var_os("MAINSTAY_TRACE").is_some();
    let check = |seed: &u64| seeds::passed(*seed, World::run(*seed, Rules { without: None }, traces));
    let new = seeds::random(u64::MAX).take(12).chain(seeds::random(if cfg!(feature = "slow-tests") { 5 } else { 1 }));
    println!("{} seeds passed", seeds::chosen(new).inspect(check).count());
}

#[test]
fn each_rule_is_needed() {
    for (rule, known) in NEEDED {
        let rules = Rules { without: Some(rule) };
        let violation = |seed| Some((seed, World::run(seed, rules, false).err()?));
        // After a change of the simulation, the known seed may pass.
        let (seed, violation) =
            (known..known + 200_000).find_map(violation).unwrap_or_else(|| panic!("{rule:?} is not needed"));
        println!("without {rule:?}, seed {seed}: {violation}");
        assert_eq!(World::run(seed, rules.completed(), false), Ok(()), "seed {seed} with {rule:?}");
    }
}
