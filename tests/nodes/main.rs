//! Tests of real nodes, which are child processes, and of the command line. Each folder has one subject.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "a test fails by panicking and observes real processes"
)]

mod backups;
mod clients;
mod commands;
mod etcd;
mod links;
mod recovery;
mod releases;
mod replication;
mod security;
#[path = "../support/mod.rs"]
mod support;
