//! What the repository has lost, and how current its copy is.

use mainstay_engine::Env;
use mainstay_engine::limits::records_between;
use mainstay_proto::v1::{ArchiveStatus, CopyStatus, RepositoryCheck, StatusResponse};
use serde::Serialize;

use super::Loss;
use crate::format::size;

/// A copy that is further behind needs attention, in milliseconds.
const COPY_LAG_MAX_MS: u64 = 15 * 60_000;
/// Time for which a repaired loss is shown, in milliseconds.
const LOSS_SHOWN_MS: u64 = 24 * 3_600_000;

/// Returns the URL that opens the repository of a node. Older releases leave out its options, and without `endpoint` it would name
/// another bucket, in a public cloud. So for them, only a directory is known.
#[must_use]
pub fn address(archive: &ArchiveStatus) -> Option<&str> {
    let directory = archive.repository.starts_with("file:").then_some(&archive.repository);
    Some(&archive.address).filter(|address| !address.is_empty()).or(directory).map(String::as_str)
}

/// The second repository.
#[derive(Debug, Serialize)]
pub(crate) struct Copy {
    repository: String,
    /// What the loss of all nodes and of the first repository would cost. `None` if that may be everything.
    rpo_ms: Option<u64>,
    rpo_records: Option<u64>,
    test_restore_ok: Option<bool>,
}

fn copy_of(s: &StatusResponse) -> Option<&CopyStatus> {
    s.archive.as_ref()?.copy.as_ref()
}

impl Copy {
    pub(super) fn new(s: &StatusResponse) -> Option<Self> {
        let copy = copy_of(s)?;
        let (rpo_ms, rpo_records) = match copy_loss(s)? {
            Loss::Nothing => (Some(0), Some(0)),
            Loss::Last { records, ms } => (Some(ms), Some(records)),
            Loss::Everything(_) | Loss::Unknown(_) => (None, None),
        };
        let test_restore_ok = copy.test_restore.as_ref().map(|test| test.error.is_empty());
        Some(Self { repository: copy.repository.clone(), rpo_ms, rpo_records, test_restore_ok })
    }
}

/// Returns what a restore would lose because of damage, or `None` if there is none.
pub(super) fn damage_loss(s: &StatusResponse, check: Option<&RepositoryCheck>) -> Option<Loss> {
    let check = check.filter(|check| !check.damage.is_empty())?;
    Some(match check.restorable_lsn {
        0 => Loss::Unknown("the repository lacks objects that a restore needs"),
        lsn => Loss::Last { records: records_between(lsn, s.commit_lsn.max(s.acknowledged_lsn)), ms: check.lost_ms },
    })
}

/// Returns what is lost with all disks and the first repository, or `None` without a copy. `s` is the status of the primary.
#[must_use]
pub fn copy_loss(s: &StatusResponse) -> Option<Loss> {
    let copy = copy_of(s)?;
    let records = records_between(copy.copied_lsn, s.commit_lsn.max(s.acknowledged_lsn));
    Some(damage_loss(s, copy.check.as_ref()).unwrap_or(match records {
        _ if copy.gone => Loss::Everything("the copy has disappeared"),
        _ if copy.copied_lsn == 0 => Loss::Unknown("no copied data is known yet"),
        0 => Loss::Nothing,
        records => Loss::Last { records, ms: copy.lag_ms },
    }))
}

fn age_ms(us: u64) -> u64 {
    Env::real().clock.wall().0.saturating_sub(us) / 1000
}

/// The audits of each repository, with its name in messages.
fn checks(s: &StatusResponse) -> impl Iterator<Item = (&str, &RepositoryCheck)> {
    let first = s.archive.as_ref().and_then(|a| a.check.as_ref()).map(|check| ("archive", check));
    first.into_iter().chain(copy_of(s).and_then(|copy| copy.check.as_ref()).map(|check| ("copy", check)))
}

pub(super) fn sentences(s: &StatusResponse) -> Vec<String> {
    let mut out = Vec::new();
    if let Some((copy, loss)) = copy_of(s).zip(copy_loss(s)) {
        let loss = super::loss_text(loss, &format!(" (copy: {})", copy.repository));
        out.push(format!("If all disks and the first repository died now, {loss}."));
        if copy.gap_last > 0 {
            out.push(format!("The copy cannot restore a moment in LSN {}-{}.", copy.gap_first, copy.gap_last));
        }
        out.extend(copy.test_restore.as_ref().map(|test| super::test_restore_text(test).replacen(':', " (copy):", 1)));
    }
    for (name, check) in checks(s).filter(|(_, c)| c.damage.is_empty() && age_ms(c.last_loss_us) < LOSS_SHOWN_MS) {
        let age = size::millis(age_ms(check.last_loss_us));
        out.push(format!("The {name} is protected again after a loss that was found {age} ago: {}.", check.last_loss));
    }
    out.extend(s.archive.iter().flat_map(|a| &a.notes).map(|note| format!("Note: {note}.")));
    out
}

pub(super) fn attention(s: &StatusResponse) -> Vec<String> {
    let mut out = Vec::new();
    let is_failing = s.archive.as_ref().is_some_and(|a| !a.last_error.is_empty());
    for (name, check) in checks(s) {
        if !check.damage.is_empty() {
            out.push(format!("{name}: {}; see `mainstay runbook repository-damaged`", check.damage));
        }
        if !check.error.is_empty() && !is_failing {
            out.push(format!("{name}: cannot check whether it is complete: {}", check.error));
        }
    }
    let Some(copy) = copy_of(s) else { return out };
    let problem = if !copy.last_error.is_empty() {
        Some(copy.last_error.clone())
    } else if copy.copied_lsn == 0 {
        Some("nothing is known to be restorable from it yet".to_owned())
    } else {
        (copy.lag_ms > COPY_LAG_MAX_MS).then(|| format!("{} behind", size::millis(copy.lag_ms)))
    };
    let failed = copy.test_restore.as_ref().filter(|test| !test.error.is_empty());
    let failed = failed.map(|test| format!("the last test restore failed: {}", test.error));
    out.extend(
        problem.into_iter().chain(failed).map(|text| format!("copy: {text}; see `mainstay runbook copy-behind`")),
    );
    out
}
