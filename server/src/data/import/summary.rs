//! What an import has done with the records of a file, as text and as JSON.

use mainstay_status::format::plural::{counted, counted_as};
use mainstay_status::format::size;
use serde::Serialize;

/// Totals of the acknowledged batches.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Tally {
    pub(super) records: u64,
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

/// What the reader has found besides the records that it has passed on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct InputCounts {
    /// Number of records that were left out, because they had expired.
    pub(super) expired: u64,
    /// Number of records whose key an earlier record has.
    pub(super) repeated: u64,
    pub(super) repeated_is_lower_bound: bool,
    /// Number of titles and repeated headers in a CSV file.
    pub(super) ignored_lines: u64,
}

#[derive(Serialize)]
pub(super) struct Summary {
    #[serde(flatten)]
    tally: Tally,
    #[serde(flatten)]
    input: InputCounts,
    /// Number of records that had not expired, and were left out for any reason in `tally`.
    skipped: u64,
    seconds: f64,
    records_per_second: f64,
    dry_run: bool,
}

impl Summary {
    pub(super) fn new(tally: Tally, input: InputCounts, seconds: f64, dry_run: bool) -> Self {
        let skipped = tally.lease_ended + tally.left_out + tally.outdated + tally.present;
        let records_per_second = tally.records as f64 / seconds.max(1e-9);
        Self { tally, input, skipped, seconds, records_per_second, dry_run }
    }

    pub(super) fn text(&self) -> String {
        let Self { tally, input, seconds, records_per_second, .. } = self;
        let records = counted(tally.records, "record");
        let expired = if input.expired > 0 { format!(", {} had expired", input.expired) } else { String::new() };
        let bytes = size::bytes(tally.bytes);
        let mut parts = vec![if self.dry_run {
            format!("would import {records}{expired}, {bytes}; nothing was written")
        } else {
            let lsn = tally.last_lsn;
            format!(
                "imported {records}{expired}, {bytes}, in {seconds:.1} s, {records_per_second:.0} records/s, last LSN {lsn}"
            )
        }];
        let at_least = if input.repeated_is_lower_bound { "at least " } else { "" };
        let repeats = counted_as(input.repeated, "record repeats", "records repeat");
        let details = [
            (input.repeated, format!("{at_least}{repeats} the key of an earlier one")),
            (input.ignored_lines, format!("ignored {} without a record", counted(input.ignored_lines, "line"))),
            (tally.lease_ended, format!("left out {} whose lease has ended or is unknown here", tally.lease_ended)),
            (tally.left_out, format!("left out {} because of --if-absent", tally.left_out)),
            (tally.outdated, format!("left out {} whose keys have changed since, or may have", tally.outdated)),
            (tally.present, format!("the cluster already had {}", tally.present)),
        ];
        parts.extend(details.into_iter().filter(|(count, _)| *count > 0).map(|(_, text)| text));
        parts.extend(tally.degraded.then(|| "the cluster is degraded".to_owned()));
        parts.join("; ")
    }
}
