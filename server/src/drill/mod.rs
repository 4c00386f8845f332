//! Drills: breaks a cluster, lets it recover, and measures what was lost and how long recovery took.

pub mod ports;
