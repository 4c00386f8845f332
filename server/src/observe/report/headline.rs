//! The first sentences of a report. An auditor may quote them without the rest of the page, so they have all that limits the verdict.

use mainstay_status::format::plural::counted;
use mainstay_status::format::size::millis;
use mainstay_status::period::{ObjectiveOutcome, PeriodReport};

use super::backups::BackupSummary;
use super::page::period;

const RPO: &str = "the recovery point objective (RPO)";
const RTO: &str = "the recovery time objective (RTO)";

/// `shares_disk` says whether the repository is on the disk of a node's data, if that is known.
pub(super) fn headline(p: &PeriodReport, backups: &BackupSummary, shares_disk: Option<bool>) -> String {
    let say = |holds: bool, sentence: &str| holds.then(|| sentence.to_owned());
    let is_predicted = p.rto.worst_ms.is_some() && p.rto.objective_ms.is_some() && p.restored_us.is_none();
    let sentences = [
        Some(format!("In the {} from {}, {}.", millis((p.to_us - p.from_us) / 1000), period(p), verdict(p))),
        say(p.is_rto_met_with_instant, "Only a restore with --instant would have met the RTO."),
        say(is_predicted, "The RTO rests on a prediction: no test restore of all data had passed yet."),
        recoveries(p),
        say(
            backups.has_open_split == Some(true),
            "A split brain is still open: two clusters have taken writes, and an operator must choose one.",
        ),
        say(shares_disk == Some(true), "The archive shares a disk with the data, so one failure can destroy both."),
        say(shares_disk.is_none(), "The archive is a directory, and may share a disk with the data."),
        say(backups.copy.as_deref() == Some(""), "There is no second repository."),
    ];
    sentences.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn verdict(p: &PeriodReport) -> String {
    let names = |is_so: fn(&ObjectiveOutcome) -> bool| match (is_so(&p.rpo), is_so(&p.rto)) {
        (true, true) => format!("{RPO} and {RTO} were"),
        (true, false) => format!("{RPO} was"),
        (false, _) => format!("{RTO} was"),
    };
    match p.is_met() {
        Some(true) => format!("{} met", names(|o| o.is_met == Some(true))),
        Some(false) => format!("{} missed", names(|o| o.is_met == Some(false))),
        None if p.rpo.objective_ms.or(p.rto.objective_ms).is_none() => "no objective is recorded".to_owned(),
        None => format!("it is not known whether {} met", names(|o| o.objective_ms.is_some() && o.is_met.is_none())),
    }
}

fn recoveries(p: &PeriodReport) -> Option<String> {
    let lost = match p.recoveries.iter().filter_map(|r| r.lost_writes_at_least).max() {
        Some(writes) => format!("has lost at least {}", counted(writes, "write")),
        None => "may have lost writes".to_owned(),
    };
    match p.recoveries.len() {
        0 => None,
        1 => Some(format!("The cluster went through 1 recovery, and {lost}.")),
        count => Some(format!("The cluster went through {count} recoveries, and {lost}.")),
    }
}

#[cfg(test)]
mod tests {
    use mainstay_backup::evidence::objectives::ObjectiveHistory;
    use mainstay_backup::evidence::objectives::intervals::{Interval, State};
    use mainstay_status::period::PeriodRequest;

    use super::*;

    #[test]
    fn a_met_objective_names_what_it_rests_on() {
        let request = PeriodRequest { from_us: 0, to_us: 1000, ends_now: false, created_us: 0 };
        let restore = vec![Interval { worst_ms: Some(1), ..Interval::new(0, 1000, State::Measured, Some(5)) }];
        let mut period = PeriodReport::new(request, ObjectiveHistory { restore, ..Default::default() }, Vec::new());
        let with_copy = |url: &str| BackupSummary { copy: Some(url.to_owned()), ..BackupSummary::default() };
        let untested = headline(&period, &with_copy(""), Some(false));
        assert!(untested.contains("(RTO) was met. The RTO rests on a prediction"), "{untested}");
        assert!(untested.ends_with("There is no second repository."), "{untested}");
        period.restored_us = Some(500);
        let tested = headline(&period, &with_copy("s3://copy"), Some(false));
        assert!(tested.ends_with("the recovery time objective (RTO) was met."), "{tested}");
    }
}
