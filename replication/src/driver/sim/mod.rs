//! Simulations of whole clusters with real drivers and stores, on one thread and in simulated time.
//!
//! Only the disks, the network and the clocks are replaced. `core/sim` is much faster, but has a stand-in for the driver.
//!
//! `MAINSTAY_SEED=N` runs one seed, `MAINSTAY_TRACE=1` prints what happens, and `MAINSTAY_SIM_SECONDS=N` tries new seeds.

mod client;
mod faults;
mod ledger;
mod network;
mod random;
mod remote_tables;
mod stories;
mod transfers;
mod world;

use std::time::Duration;

use mainstay_tasks::sim::seeds::{self, passed};

use super::planted::{Bug, PLANTED};
use random::{Outcome, play};

/// Number of seeds that every run of the tests plays.
const FIXED_SEEDS: u64 = 40;

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

#[test]
fn real_drivers_lose_nothing_and_recover() {
    let all: Vec<_> = seeds::chosen(1..=FIXED_SEEDS).map(|seed| passed(seed, play(seed))).collect();
    let sum = |count: fn(&Outcome) -> u64| all.iter().map(count).sum::<u64>();
    let [transfers, truncations, torn] = [sum(|o| o.seen.transfers), sum(|o| o.seen.truncations), sum(|o| o.seen.torn)];
    let resumed = sum(|o| o.seen.resumed);
    println!(
        "{} seeds: {} simulated seconds, {} acknowledged writes, {} epochs, {transfers} transfers, {resumed} resumed \
         ones, {truncations} truncations, {torn} torn logs, {} forced promotions, {} failovers despite lasting faults",
        all.len(),
        sum(|o| o.time.as_secs()),
        sum(|o| o.seen.writes),
        sum(|o| o.seen.epochs),
        sum(|o| o.seen.forced),
        sum(|o| o.seen.promised_failovers),
    );
    assert!(all.len() < 500 || transfers.min(resumed).min(truncations).min(torn) > 0, "the faults miss a path");
}

#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs --cfg tokio_unstable")]
fn a_seed_gives_the_same_trace_and_disks_in_another_process() {
    seeds::compare_with_another_process(|seed| format!("{:?}", passed(seed, play(seed))));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
fn random_stories_find_each_planted_bug() {
    for bug in Bug::ALL {
        PLANTED.set(Some(bug));
        let found = (1..1000).find_map(|seed| play(seed).err().map(|why| (seed, why)));
        PLANTED.set(None);
        let (seed, why) = found.unwrap_or_else(|| panic!("no story finds {bug:?}"));
        passed(seed, play(seed));
        println!("{bug:?}, seed {seed}: {}", why.lines().next().unwrap());
    }
}
