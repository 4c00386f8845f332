//! Commands that show the state of nodes and clusters, and change nothing.

mod callers;
pub(super) mod debug;
pub(super) mod doctor;
pub(super) mod events;
pub(super) mod incident;
pub(super) mod report;
pub(super) mod runbook;
pub(super) mod status;
pub(super) mod top;
mod traffic;
