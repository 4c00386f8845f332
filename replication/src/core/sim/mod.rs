//! Simulations of whole clusters: many cores with simulated clocks, disks and network, under faults chosen by a seed.
//!
//! `MAINSTAY_SEED=N` runs one seed, `MAINSTAY_TRACE=1` prints what happens, and `MAINSTAY_SIM_SECONDS=N` sets how long
//! new seeds are tried.

mod bounded_loss;
mod connections;
mod ledger;
mod losses;
mod omissions;
mod scenario;
mod script;
mod sites;
mod spares;
mod ticks;
mod timing;
mod world;
mod zones;

use std::time::Duration;

use mainstay_engine::clock::{Clock, OsClock};
use mainstay_engine::rng::{OsRng, Rng};

use scenario::{ANYTHING, RunStats, run};

/// Seeds that failed once.
const FAILED: &[u64] =
    &[15_282_930_755_792, 7_612_258_847_167, 5_167_340_518_027, 1_945_578_721_312, 9_985_325_239_223];

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().and_then(|s| s.parse().ok())
}

#[test]
fn clusters_lose_nothing_and_recover() {
    let check = |seed: u64| match run(seed, &ANYTHING, None) {
        Ok(outcome) => outcome,
        Err(why) => panic!("{why}; MAINSTAY_SEED={seed} MAINSTAY_TRACE=1 shows the steps"),
    };
    if let Some(seed) = number("MAINSTAY_SEED") {
        println!("{:?}", check(seed));
        return;
    }
    FAILED.iter().for_each(|seed| _ = check(*seed));
    let clock = OsClock;
    let began = clock.monotonic();
    let first = OsRng.next_u64() >> 20;
    let (seconds, most) = number("MAINSTAY_SIM_SECONDS")
        .map_or((15, if cfg!(feature = "slow-tests") { 300 } else { 50 }), |s| (s, u64::MAX));
    let mut total = RunStats::default();
    let mut stuck = 0;
    let mut runs = 0;
    while runs < most && clock.monotonic() - began < Duration::from_secs(seconds) {
        let outcome = check(first + runs);
        total.acknowledged += outcome.acknowledged;
        total.reads += outcome.reads;
        total.epochs += outcome.epochs;
        stuck += u64::from(outcome.is_stuck);
        runs += 1;
    }
    println!("{runs} runs, {stuck} without a possible primary at the end, {total:?}");
}
