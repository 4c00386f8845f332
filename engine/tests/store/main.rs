//! The whole store on a simulated disk, compared with a model: after any failure, the recovered state is that of the
//! model at an LSN between durable and appended.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "a test fails by panicking and observes real processes"
)]

mod clock;
mod copy_on_write;
mod cost;
mod create;
mod damage;
mod db;
mod db_cost;
mod embedded;
mod ended;
mod exhaustive;
mod faults;
mod first_segments;
mod full_disk;
mod keyspaces;
mod log_life;
mod manifest_end;
mod model;
mod open_files;
mod options;
mod planted;
mod reads;
mod reclaim;
mod repair;
mod restore;
mod retained_log;
mod scrub;
mod stall;
mod sweep;
mod table_memory;
mod tails;
mod transact;
mod world;

/// Whether tests repeat as often as they can, as before a release.
fn is_full() -> bool {
    std::env::var_os("MAINSTAY_TEST_FULL").is_some()
}

/// Chooses a number of rounds: that of `cargo test`, or that with the feature `slow-tests`.
const fn rounds<T: Copy>(usual: T, slow: T) -> T {
    if cfg!(feature = "slow-tests") { slow } else { usual }
}
