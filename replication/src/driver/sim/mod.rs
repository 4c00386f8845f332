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
mod stories;
mod world;

use std::time::Duration;

use mainstay_engine::clock::{Clock, OsClock};
use mainstay_engine::rng::{OsRng, Rng};

use super::planted::{Bug, PLANTED};
use random::{Outcome, play};

/// Number of seeds that every run of the tests plays.
const FIXED_SEEDS: u64 = 40;

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// Returns the result of a run, or says how to repeat it.
fn passed<T>(seed: u64, result: Result<T, String>) -> T {
    let unseeded = if cfg!(tokio_unstable) { "" } else { ", but only if RUSTFLAGS has `--cfg tokio_unstable`" };
    result.unwrap_or_else(|why| panic!("{why}\nMAINSTAY_SEED={seed} MAINSTAY_TRACE=1 repeats this run{unseeded}"))
}

#[test]
fn real_drivers_lose_nothing_and_recover() {
    let began = OsClock.monotonic();
    let (seeds, seconds) = match (number("MAINSTAY_SEED"), number("MAINSTAY_SIM_SECONDS")) {
        (Some(seed), None) => (seed..=seed, u64::MAX),
        (first, Some(seconds)) => (first.unwrap_or(OsRng.next_u64() >> 20)..=u64::MAX, seconds),
        (None, None) => (1..=FIXED_SEEDS, u64::MAX),
    };
    let first = *seeds.start();
    let seeds = seeds.take_while(|_| (OsClock.monotonic() - began).as_secs() < seconds);
    let all: Vec<_> = seeds.map(|seed| passed(seed, play(seed))).collect();
    let sum = |count: fn(&Outcome) -> u64| all.iter().map(count).sum::<u64>();
    let [transfers, truncations, torn] = [sum(|o| o.seen.transfers), sum(|o| o.seen.truncations), sum(|o| o.seen.torn)];
    println!(
        "{} seeds from {first} on: {} simulated seconds, {} acknowledged writes, {} epochs, {transfers} transfers, {truncations} \
         truncations, {torn} torn logs, {} forced promotions",
        all.len(),
        sum(|o| o.time.as_secs()),
        sum(|o| o.seen.writes),
        sum(|o| o.seen.epochs),
        sum(|o| o.seen.forced),
    );
    assert!(all.len() < 500 || transfers.min(truncations).min(torn) > 0, "the faults miss a path");
}

/// The other process plays the seeds in the opposite order, so a run must not depend on earlier ones either.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs --cfg tokio_unstable")]
fn a_seed_gives_the_same_trace_and_disks_in_another_process() {
    const IS_OTHER: &str = "MAINSTAY_TEST_OTHER_PROCESS";
    let seeds = 0..if std::env::var_os("MAINSTAY_TEST_FULL").is_some() { 100 } else { 4 };
    let describe = |seed| format!("seed {seed}: {:?}", passed(seed, play(seed)));
    if std::env::var_os(IS_OTHER).is_some() {
        return seeds.rev().for_each(|seed| println!("{}", describe(seed)));
    }
    let mut other = std::process::Command::new(std::env::current_exe().unwrap());
    let output = other.args(["disks_in_another_process", "--nocapture"]).env(IS_OTHER, "1").output().unwrap();
    let theirs = String::from_utf8(output.stdout).unwrap();
    for ours in seeds.map(describe) {
        assert!(theirs.contains(&ours), "{ours}\nis not in\n{theirs}");
    }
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
