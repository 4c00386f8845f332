//! Chooses the seeds of a test. `MAINSTAY_SEED=N` runs one seed, and `MAINSTAY_SIM_SECONDS=N` tries new ones for that long.

#![expect(clippy::expect_used, reason = "a test fails by panicking")]

use mainstay_engine::clock::{Clock, OsClock};
use mainstay_engine::rng::{OsRng, Rng};

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// The seed that the user has asked for.
#[must_use]
pub fn given() -> Option<u64> {
    number("MAINSTAY_SEED")
}

/// The seeds that the variables ask for, or else those from 1 to `fixed`. With both variables, the search begins at the given seed.
pub fn chosen(fixed: u64) -> impl Iterator<Item = u64> {
    let began = OsClock.monotonic();
    let (seeds, seconds) = match (given(), number("MAINSTAY_SIM_SECONDS")) {
        (Some(seed), None) => (seed..=seed, u64::MAX),
        (first, Some(seconds)) => (first.unwrap_or(OsRng.next_u64() >> 20)..=u64::MAX, seconds),
        (None, None) => (1..=fixed, u64::MAX),
    };
    seeds.take_while(move |_| (OsClock.monotonic() - began).as_secs() < seconds)
}

/// Returns the result of a run.
///
/// # Panics
/// If it has failed. The message says how to repeat it.
pub fn passed<T>(seed: u64, result: Result<T, String>) -> T {
    let unseeded = if cfg!(tokio_unstable) { "" } else { ", but only if RUSTFLAGS has `--cfg tokio_unstable`" };
    result.unwrap_or_else(|why| panic!("{why}\nMAINSTAY_SEED={seed} MAINSTAY_TRACE=1 repeats this run{unseeded}"))
}

/// Lets `play` describe the runs of some seeds, here and in a second process with the same test. That one plays them in the opposite
/// order, so a run must not depend on earlier ones either.
///
/// # Panics
/// If two descriptions differ.
pub fn compare_with_another_process(play: impl Fn(u64) -> String) {
    const IS_OTHER: &str = "MAINSTAY_TEST_OTHER_PROCESS";
    let seeds = 0..if std::env::var_os("MAINSTAY_TEST_FULL").is_some() { 100 } else { 4 };
    let describe = |seed| format!("seed {seed}: {}\n", play(seed));
    if std::env::var_os(IS_OTHER).is_some() {
        return seeds.rev().for_each(|seed| print!("{}", describe(seed)));
    }
    let mut other = std::process::Command::new(std::env::current_exe().expect("the test has a binary"));
    other.args(["--exact", std::thread::current().name().expect("a test names its thread"), "--nocapture"]);
    let output = other.env(IS_OTHER, "1").output().expect("the test can start again");
    let theirs = String::from_utf8_lossy(&output.stdout);
    for ours in seeds.map(describe) {
        assert!(theirs.contains(&ours), "{ours}is not in\n{theirs}");
    }
}
