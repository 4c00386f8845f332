//! What an import has done with the records of a file, as text and as JSON.

use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use serde::Serialize;

/// Totals of the acknowledged batches.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Tally {
    pub(super) records: u64,
    pub(super) expired: u64,
    /// Number of records that were left out, because the cluster does not have their lease.
    pub(super) lease_ended: u64,
    /// Number of records that `--if-absent` has left out.
    pub(super) left_out: u64,
    /// Number of records of lost writes that were left out, because a key has changed since, or may have.
    pub(super) outdated: u64,
    /// Number of records of lost writes that the cluster already has.
    pub(super) present: u64,
    pub(super) bytes: u64,
    pub(super) last_lsn: u64,
    pub(super) degraded: bool,
}

#[derive(Serialize)]
pub(super) struct Summary {
    #[serde(flatten)]
    pub(super) tally: Tally,
    pub(super) seconds: f64,
    pub(super) records_per_second: f64,
}

pub(super) fn text(s: &Summary) -> String {
    let t = &s.tally;
    let expired = if t.expired > 0 { format!(", {} had expired", t.expired) } else { String::new() };
    let ended = if t.lease_ended > 0 {
        format!("; left out {} whose lease has ended or is unknown here", t.lease_ended)
    } else {
        String::new()
    };
    let left_out =
        if t.left_out > 0 { format!("; left out {} because of --if-absent", t.left_out) } else { String::new() };
    let outdated = if t.outdated > 0 {
        format!("; left out {} whose keys have changed since, or may have", t.outdated)
    } else {
        String::new()
    };
    let present = if t.present > 0 { format!("; the cluster already had {}", t.present) } else { String::new() };
    let degraded = if t.degraded { "; the cluster is degraded" } else { "" };
    format!(
        "imported {}{expired}, {}, in {:.1} s, {:.0} records/s, last LSN {}{ended}{left_out}{outdated}{present}{degraded}",
        counted(t.records, "record"),
        size::bytes(t.bytes),
        s.seconds,
        s.records_per_second,
        t.last_lsn
    )
}
