//! The recovery objectives, compared with what the loss of all nodes would cost now.
//!
//! An objective counts as met only if the primary reports a figure within it. Without a figure, that is unknown \[I16\].

use serde::Serialize;

use super::PotentialLoss;
use super::facts::{ArchiveFacts, PrimaryFacts};
use crate::format::size;
use crate::prediction::about;

/// The objectives `recovery.rpo` and `recovery.rto`.
#[derive(Debug, Default, Serialize)]
pub struct ObjectivesOverview {
    rpo_objective_ms: Option<u64>,
    rto_objective_ms: Option<u64>,
    /// Whether the RPO is met. `None` without an objective, and if it cannot be checked.
    pub(crate) rpo_met: Option<bool>,
    pub(crate) rto_met: Option<bool>,
    /// One sentence for the RPO and one for the RTO, or none without a repository.
    #[serde(skip)]
    pub sentences: Vec<String>,
}

impl ObjectivesOverview {
    pub(super) fn new(primary: &PrimaryFacts) -> Self {
        let Some(archive) = &primary.archive else { return Self::default() };
        let loss = primary.site_loss();
        let Comparison { is_met: rpo_met, sentence: rpo } = compare("RPO", rpo(loss), archive.rpo_ms);
        let Comparison { is_met: rto_met, sentence: mut rto } = compare("RTO", rto(loss, archive), archive.rto_ms);
        let is_too_slow = rto_met == Some(false) && !matches!(loss, PotentialLoss::Everything(_));
        if let Some(ms) = archive.rto_ms.and_then(|ms| archive.assumptions.instant_within(ms)).filter(|_| is_too_slow) {
            rto += &format!(" Only a restore with --instant meets it, in {}.", about(ms));
        }
        Self {
            rpo_objective_ms: archive.rpo_ms,
            rto_objective_ms: archive.rto_ms,
            rpo_met,
            rto_met,
            sentences: vec![rpo, rto],
        }
    }
}

/// What a restore would lose, or how long it would take.
pub(super) struct Figure {
    text: String,
    /// `None` if it is unknown. If nothing can be restored, it is `u64::MAX`, which no objective allows.
    pub(super) ms: Option<u64>,
}

impl Figure {
    fn known(text: impl Into<String>, ms: u64) -> Self {
        Self { text: text.into(), ms: Some(ms) }
    }

    fn unknown(text: &str) -> Self {
        Self { text: text.to_owned(), ms: None }
    }
}

fn rpo(loss: PotentialLoss) -> Figure {
    match loss {
        PotentialLoss::Nothing => Figure::known("a restore would lose nothing now", 0),
        PotentialLoss::Last { ms: Some(ms), .. } => {
            Figure::known(format!("a restore would lose {} now", size::millis(ms)), ms)
        }
        PotentialLoss::Everything(_) => Figure::known("nothing can be restored", u64::MAX),
        PotentialLoss::Last { ms: None, .. } | PotentialLoss::Unknown(_) => Figure::unknown("the loss is unknown"),
    }
}

pub(super) fn rto(loss: PotentialLoss, archive: &ArchiveFacts) -> Figure {
    let repository = &archive.repository;
    match (loss, archive.predicted_restore_ms) {
        (PotentialLoss::Everything(_), _) => rpo(loss),
        (PotentialLoss::Unknown(_), _) => Figure::unknown("the time of a restore is unknown"),
        _ if repository.test_error().is_some() => Figure::unknown("the last test restore failed"),
        _ if repository.damage.is_some() => Figure::unknown("the repository is damaged"),
        _ if repository.error.is_some() => Figure::unknown("the repository is failing"),
        (_, None) => Figure::unknown("the time of a restore is not measured"),
        (_, Some(ms)) => Figure::known(archive.assumptions.describe(ms), ms),
    }
}

/// A figure compared with its objective.
struct Comparison {
    is_met: Option<bool>,
    sentence: String,
}

fn compare(name: &str, Figure { text: figure, ms }: Figure, objective_ms: Option<u64>) -> Comparison {
    let Some(objective_ms) = objective_ms else {
        let sentence = format!("{name}: {figure}; no objective is set (recovery.{}).", name.to_lowercase());
        return Comparison { is_met: None, sentence };
    };
    let is_met = ms.map(|ms| ms <= objective_ms);
    let outcome = match is_met {
        Some(true) => "is met",
        Some(false) => "is NOT met",
        None => "cannot be checked",
    };
    let sentence = format!("{name}: {figure}; the objective of {} {outcome}.", size::millis(objective_ms));
    Comparison { is_met, sentence }
}

#[cfg(test)]
mod tests {
    use mainstay_backup::evidence::prediction::TransferRate;

    use super::*;
    use crate::facts::ReportedValue;
    use crate::judge::tests::{archive, cluster, failed_test, primary};
    use crate::prediction::Assumptions;

    fn with(change: fn(&mut ArchiveFacts)) -> ObjectivesOverview {
        let mut facts = cluster(1);
        let a = archive(&mut facts);
        a.rpo_ms = Some(10_000);
        a.rto_ms = Some(900_000);
        a.predicted_restore_ms = Some(180_000);
        change(a);
        ObjectivesOverview::new(primary(&mut facts))
    }

    #[test]
    fn the_rto_is_that_of_the_whole_cluster_and_names_the_rate_of_its_transfer() {
        let sentence = |ms, instant_ms, rate| {
            let mut facts = cluster(1);
            let a = archive(&mut facts);
            a.rto_ms = Some(60_000);
            a.predicted_restore_ms = Some(ms);
            a.assumptions = Assumptions { nodes: 3, instant_ms: Some(instant_ms), transfer_bytes: 1 << 30, rate };
            ObjectivesOverview::new(primary(&mut facts)).sentences.remove(1)
        };
        let assumed = TransferRate::new(None, None);
        assert_eq!(
            sentence(180_000, 12_000, assumed),
            "RTO: a recovery of 3 nodes would take about 3 min, including a transfer of 1.00 GiB between the nodes at an assumed \
             100.00 MiB/s; the objective of 60.0 s is NOT met. Only a restore with --instant meets it, in about 12.0 s."
        );
        assert!(sentence(180_000, 61_000, assumed).ends_with("is NOT met."));
        assert!(sentence(50_000, 12_000, assumed).ends_with("is met."));
        assert!(sentence(1, 1, TransferRate::new(Some(9 << 20), None)).contains("at the measured 9.00 MiB/s"));
        assert!(sentence(1, 1, TransferRate::new(None, Some(1 << 20))).contains("1.00 MiB/s (replication.copy_rate)"));
        assert!(!sentence(1, 1, TransferRate::new(Some(1 << 40), None)).contains("transfer"));
    }

    #[test]
    fn an_objective_is_met_only_by_a_known_figure() {
        let sentences = [
            "RPO: a restore would lose 850 ms now; the objective of 10.0 s is met.",
            "RTO: a recovery of one node would take about 3 min; the objective of 15 min is met.",
        ];
        assert_eq!(with(|_| ()).sentences, sentences);
        let met = |change| {
            let objectives = with(change);
            (objectives.rpo_met, objectives.rto_met)
        };
        assert_eq!(met(|a| a.exposure = ReportedValue::Known(Some(10_001))), (Some(false), Some(true)));
        assert_eq!(met(|a| a.exposure = ReportedValue::Unknown), (None, Some(true)));
        assert_eq!(
            met(|a| (a.repository.lag_ms, a.exposure) = (Some(10_001), ReportedValue::Known(None))).0,
            Some(true)
        );
        assert_eq!(met(|a| a.predicted_restore_ms = Some(900_001)), (Some(true), Some(false)));
        assert_eq!(met(|a| a.predicted_restore_ms = None), (Some(true), None));
        assert_eq!(met(|a| a.repository.is_gone = true), (Some(false), Some(false)));
        assert_eq!(met(|a| a.is_diverged = true), (None, None));
        assert_eq!(met(|a| a.repository.error = Some("timeout".into())), (Some(true), None));
        assert_eq!(met(|a| a.repository.test = failed_test()), (Some(true), None));
        assert!(with(|a| a.repository.is_gone = true).sentences[0].ends_with("is NOT met."));
        assert!(with(|a| a.is_diverged = true).sentences[1].ends_with("cannot be checked."));
        let without = with(|a| a.rto_ms = None);
        assert_eq!(
            without.sentences[1],
            "RTO: a recovery of one node would take about 3 min; no objective is set (recovery.rto)."
        );
    }
}
