//! Replication: the commit rule, the configuration, elections, log shipping and catch-up.
//!
//! `core` decides, without I/O; `driver` carries the decisions out. This crate knows neither gRPC nor backups.

pub mod configuration;
pub mod core;
#[cfg(any(test, feature = "sim"))]
pub mod decoders;
pub mod driver;
pub mod lineage;
pub mod policy;
pub mod rule;
