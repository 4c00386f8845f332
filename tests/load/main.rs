//! Tests that measure a node or put much load on the machine. They are a program of their own, because `cargo test` runs
//! programs one after another. So they do not disturb the other tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "a test fails by panicking and observes real processes"
)]

mod demo;
mod drill;
#[cfg(target_os = "linux")]
mod hostile;
mod kill;
mod memory;
mod own_cluster;
#[path = "../support/mod.rs"]
mod support;
