//! Restores, standbys, and what becomes of the cluster that they replace.

mod accidents;
mod calibration;
mod configured;
mod deploys;
mod end_to_end;
mod evidence;
mod instant;
mod instant_cluster;
mod old_mistakes;
mod one_cluster;
mod owners;
mod recoveries;
mod restore;
mod standby;
mod succession;
mod undo;
mod undone;
mod volumes;
