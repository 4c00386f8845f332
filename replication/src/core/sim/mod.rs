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

use mainstay_tasks::sim::seeds;

use scenario::{ANYTHING, RunStats, run};

/// Seeds that failed once.
const FAILED: &[u64] =
    &[15_282_930_755_792, 7_612_258_847_167, 5_167_340_518_027, 1_945_578_721_312, 9_985_325_239_223];

#[test]
fn clusters_lose_nothing_and_recover() {
    let new = seeds::random(15).take(if cfg!(feature = "slow-tests") { 300 } else { 50 });
    let mut total = RunStats::default();
    let mut stuck = 0;
    let mut runs = 0;
    for seed in seeds::chosen(FAILED.iter().copied().chain(new)) {
        let outcome = seeds::passed(seed, run(seed, &ANYTHING, None));
        total.acknowledged += outcome.acknowledged;
        total.reads += outcome.reads;
        total.epochs += outcome.epochs;
        stuck += u64::from(outcome.is_stuck);
        runs += 1;
    }
    println!("{runs} runs, {stuck} without a possible primary at the end, {total:?}");
}
