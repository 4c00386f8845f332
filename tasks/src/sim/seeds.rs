//! Chooses the seeds of a test. `MAINSTAY_SEED=N` runs one seed, and `MAINSTAY_SIM_SECONDS=N` tries new ones for that long.

#![expect(clippy::expect_used, reason = "a test fails by panicking")]

use mainstay_engine::clock::{Clock, OsClock};
use mainstay_engine::rng::{OsRng, Rng};

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// Returns the seed of a test that runs once, and prints it.
#[must_use]
pub fn one(default: u64) -> u64 {
    let seed = number("MAINSTAY_SEED").unwrap_or(default);
    println!("MAINSTAY_SEED={seed}");
    seed
}

/// The seeds to run: `default`, and then new ones if there is time for a search. A given seed replaces `default`, and a
/// search begins at it.
pub fn chosen(default: impl Iterator<Item = u64> + Send + 'static) -> Box<dyn Iterator<Item = u64> + Send> {
    match (number("MAINSTAY_SEED"), number("MAINSTAY_SIM_SECONDS")) {
        (Some(first), Some(seconds)) => Box::new(search(first, seconds)),
        (Some(seed), None) => Box::new(std::iter::once(seed)),
        (None, Some(seconds)) => Box::new(default.chain(random(seconds))),
        (None, None) => Box::new(default),
    }
}

/// Whether the user has given a seed. A test cannot demand then that its seeds reach every case.
#[must_use]
pub fn is_given() -> bool {
    number("MAINSTAY_SEED").is_some()
}

/// Consecutive seeds from a random one on, until `seconds` have passed since the first.
pub fn random(seconds: u64) -> impl Iterator<Item = u64> {
    search(OsRng.next_u64() >> 20, seconds)
}

fn search(first: u64, seconds: u64) -> impl Iterator<Item = u64> {
    let mut began = None;
    (first..=u64::MAX).take_while(move |_| {
        let now = OsClock.monotonic();
        (now - *began.get_or_insert(now)).as_secs() < seconds
    })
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
