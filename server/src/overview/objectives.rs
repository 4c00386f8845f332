//! The recovery objectives, compared with what the loss of all disks would cost now.
//!
//! An objective counts as met only if the primary reports a figure within it. Without a figure, the verdict is unknown \[I16\].

use mainstay_proto::v1::{ArchiveStatus, StatusResponse};

use super::{Loss, site_loss};
use crate::format::size;

/// Returns a sentence for the RPO and one for the RTO, or none without a repository. `s` is the status of the primary.
pub(super) fn sentences(s: &StatusResponse) -> Vec<String> {
    let Some(archive) = s.archive.as_ref().filter(|a| !a.repository.is_empty()) else { return Vec::new() };
    let loss = site_loss(s);
    vec![sentence("RPO", rpo(loss), archive.rpo_ms), sentence("RTO", rto(loss, archive), archive.rto_ms)]
}

/// A figure in words, and in milliseconds if it is known.
type Figure = (String, Option<u64>);

fn rpo(loss: Loss) -> Figure {
    match loss {
        Loss::Nothing => ("a restore would lose nothing now".to_owned(), Some(0)),
        Loss::Last { ms, .. } => (format!("a restore would lose {} now", size::millis(ms)), Some(ms)),
        Loss::Everything(_) => ("nothing can be restored".to_owned(), Some(u64::MAX)),
        Loss::Unknown(_) => ("the loss is unknown".to_owned(), None),
    }
}

fn rto(loss: Loss, archive: &ArchiveStatus) -> Figure {
    let unknown = |text: &str| (text.to_owned(), None);
    match (loss, archive.predicted_rto_ms) {
        (Loss::Everything(_), _) => rpo(loss),
        (Loss::Unknown(_), _) => unknown("the time of a restore is unknown"),
        _ if archive.test_restore.as_ref().is_some_and(|test| !test.error.is_empty()) => {
            unknown("the last test restore failed")
        }
        _ if archive.check.as_ref().is_some_and(|check| !check.damage.is_empty()) => {
            unknown("the repository is damaged")
        }
        _ if !archive.last_error.is_empty() => unknown("the repository is failing"),
        (_, 0) => unknown("the time of a restore is not measured"),
        // The prediction leaves out the fixed costs of a restore, so its milliseconds would mislead.
        (_, ms @ ..1_000) => ("a restore would take about 1 s or less".to_owned(), Some(ms)),
        (_, ms) => (format!("a restore would take about {}", size::millis(ms)), Some(ms)),
    }
}

fn sentence(name: &str, (figure, ms): Figure, objective_ms: u64) -> String {
    if objective_ms == 0 {
        return format!("{name}: {figure}; no objective is set (recovery.{}).", name.to_lowercase());
    }
    let verdict = match ms {
        Some(ms) if ms <= objective_ms => "is met",
        Some(_) => "is NOT met",
        None => "cannot be checked",
    };
    format!("{name}: {figure}; the objective of {} {verdict}.", size::millis(objective_ms))
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::TestRestore;

    use super::*;

    fn with(change: impl FnOnce(&mut ArchiveStatus)) -> Vec<String> {
        let mut archive = ArchiveStatus {
            repository: "file:///r".into(),
            base_ts_us: 7,
            lag_ms: 850,
            rpo_ms: 10_000,
            predicted_rto_ms: 180_000,
            rto_ms: 900_000,
            ..ArchiveStatus::default()
        };
        change(&mut archive);
        sentences(&StatusResponse { commit_lsn: 9, archived_lsn: 8, archive: Some(archive), ..Default::default() })
    }

    #[test]
    fn an_objective_is_met_only_by_a_known_figure() {
        let met = [
            "RPO: a restore would lose 850 ms now; the objective of 10.0 s is met.",
            "RTO: a restore would take about 3 min; the objective of 15 min is met.",
        ];
        assert_eq!(with(|_| ()), met);
        let verdicts = |sentences: Vec<String>, ends: [&str; 2]| {
            assert!(sentences[0].ends_with(ends[0]) && sentences[1].ends_with(ends[1]), "{sentences:?}");
        };
        verdicts(with(|a| a.lag_ms = 10_001), ["is NOT met.", "is met."]);
        verdicts(with(|a| a.predicted_rto_ms = 900_001), ["is met.", "is NOT met."]);
        verdicts(with(|a| a.predicted_rto_ms = 0), ["is met.", "cannot be checked."]);
        verdicts(with(|a| a.gone = true), ["is NOT met."; 2]);
        verdicts(with(|a| a.diverged = true), ["cannot be checked."; 2]);
        verdicts(with(|a| a.last_error = "timeout".into()), ["is met.", "cannot be checked."]);
        let failed = TestRestore { error: "damaged".into(), ..TestRestore::default() };
        verdicts(with(|a| a.test_restore = Some(failed)), ["is met.", "cannot be checked."]);
        let without = with(|a| a.rto_ms = 0);
        assert_eq!(without[1], "RTO: a restore would take about 3 min; no objective is set (recovery.rto).");
        assert!(with(|a| a.repository.clear()).is_empty());
    }
}
