//! Simulations of disasters with real nodes, on one thread and in simulated time.
//!
//! Only the [`Host`](crate::host::Host) and the transport are replaced. A story does to a [`World`] what operators and failures do. Its
//! `ledger` notes what has really happened, and each of the `commands` compares its answer with that.
//!
//! `tests/README.md` says how to search with new seeds, and how to repeat one.

mod bucket;
mod clients;
mod commands;
mod exits;
mod ledger;
mod network;
mod procedures;
mod random;
mod stories;
mod world;

use std::sync::Arc;
use std::time::Duration;

use mainstay_tasks::sim::{self, seeds};
use parking_lot::Mutex;

use world::World;

/// Number of random stories in every run of the tests.
const FIXED_SEEDS: u64 = if cfg!(feature = "slow-tests") { 40 } else { 4 };

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn pick<T: Copy>(choices: &[T]) -> T {
    choices[sim::below(choices.len() as u64) as usize]
}

#[derive(Debug, Default)]
struct Outcome {
    /// What has happened, a line for each step.
    steps: Vec<String>,
    failure: Option<String>,
    time: Duration,
    /// Hashes of the order of all tasks, and of each disk.
    hashes: Vec<u64>,
}

impl Outcome {
    fn result(&self) -> Result<(), String> {
        self.failure.as_ref().map_or(Ok(()), |why| Err(format!("{why}\n\n{}\n", self.steps.join("\n"))))
    }
}

/// Takes a world apart, also after a failure. Its nodes refer to it, so it would never be freed.
struct Ending<'a>(Arc<World>, &'a Mutex<Outcome>);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        let hashes = [vec![sim::trace()], self.0.end()].concat();
        *self.1.lock() = Outcome { steps: self.0.steps.lock().clone(), failure: None, time: sim::now(), hashes };
    }
}

fn run(seed: u64, story: impl AsyncFnOnce(&Arc<World>)) -> Outcome {
    let outcome = Mutex::default();
    let ended = sim::run(seed, async { Box::pin(story(&Ending(World::new(), &outcome).0)).await });
    Outcome { failure: ended.err(), ..outcome.into_inner() }
}

/// Plays a fixed story. The seed only chooses its timings.
fn play(story: impl AsyncFn(&Arc<World>)) {
    play_seeds(1, story);
}

/// Plays a fixed story with `count` seeds, for a race that needs several tries.
fn play_seeds(count: u64, story: impl AsyncFn(&Arc<World>)) {
    seeds::chosen(1..=count).for_each(|seed| seeds::passed(seed, run(seed, &story).result()));
}

#[test]
fn random_disasters_are_survived_and_judged_truly() {
    let mut count = 0;
    let mut time = Duration::ZERO;
    for seed in seeds::chosen(1..=FIXED_SEEDS) {
        let outcome = run(seed, random::story);
        count += 1;
        time += outcome.time;
        seeds::passed(seed, outcome.result());
    }
    println!("{count} stories of {} simulated seconds", time.as_secs());
}

#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs --cfg tokio_unstable")]
fn a_seed_gives_the_same_trace_and_disks_in_another_process() {
    seeds::compare_with_another_process(|seed| {
        let Outcome { steps, failure, hashes, .. } = run(seed, random::story);
        format!("{hashes:?} {failure:?} {steps:?}")
    });
}
