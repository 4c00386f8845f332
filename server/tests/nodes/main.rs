//! Tests of real nodes, which are child processes, and of the command line. Each module has one subject.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "a test fails by panicking and observes real processes"
)]

mod access;
mod archive;
mod archive_lag;
mod backup_settings;
mod bad_input;
mod balancers;
mod bill;
mod bounded_loss;
mod cache;
mod causes;
mod certificates;
mod checksums;
mod cli;
mod client_contract;
#[cfg(target_os = "linux")]
mod client_faults;
mod clocks;
mod cluster;
mod cluster_change;
mod console;
mod counters;
mod crowds;
mod debug;
mod deploy;
mod doctor;
mod encryption;
mod end_to_end;
mod etcd;
mod expiry;
mod failing_disk;
mod first_steps;
mod forwarding;
mod frames;
mod healing;
mod hooks;
mod http;
mod http_keys;
mod input;
mod inspect;
mod instant;
mod joining;
mod lagging;
mod leases;
mod link_commands;
mod links;
mod lost_writes;
mod one_cluster;
mod outcome;
mod outside_texts;
mod pipeline;
mod plain_users;
mod ports;
mod quotas;
mod rates;
mod readiness;
#[cfg(target_os = "linux")]
mod recoveries;
mod relay;
mod releases;
mod repair;
mod repository;
mod restore;
mod retention;
mod rewrites;
mod s3;
mod set_back;
mod single_node;
mod spares;
mod stale_reads;
mod standby;
mod succession;
#[path = "../support/mod.rs"]
mod support;
mod tls;
mod undo;
mod undone;
mod verdict;
mod volumes;
mod watches;
mod zones;
