//! The end of a run: compares what was read back with the ledger, and builds the report.

use std::collections::BTreeSet;

use super::{ReadBackData, ScenarioRun, bounded_loss};
use crate::Scenario;
use crate::checker::{CheckResult, ExpectedState, FoundKeys, compare_except, has_lost_all, measure_loss};
use crate::ledger::{self, LedgerContents, Reply};
use crate::measure::{SampleKind, latency, outage_s, series};
use crate::report::{Dataset, LedgerReport, LoadReport, RecoveryTimes, RunReport, steps};
use crate::verdict::{AllowedLoss, Judgment, Objectives, RunMeasurements, Verdict, evaluate};
use mainstay_backup::repository::scratch::ArchiveSize;

/// The ledger of a run, its comparison with the data, and the measurements that follow from both.
struct RunEvidence {
    recorded: LedgerContents,
    compared: CheckResult,
    facts: RunMeasurements,
}

impl ScenarioRun<'_> {
    fn allowed(&self) -> AllowedLoss {
        match self.scenario {
            scenario if scenario.loses_region() => AllowedLoss::Tail,
            Scenario::PrimaryCrash if self.options.max_lag.is_some() => AllowedLoss::Tail,
            Scenario::Modes if self.is_async() => AllowedLoss::Tail,
            _ => AllowedLoss::Nothing,
        }
    }

    /// Returns the recovery time. With load after the recovery, service is back when it is sustained.
    fn recovery_s(&self) -> Option<f64> {
        match self.scenario {
            Scenario::FatFinger => self.rto.first_write_s,
            Scenario::BadDeploy => self.repair.as_ref()?.repaired_s,
            _ => self.rto.sustained_s,
        }
    }

    /// Returns the name of the step that ends the recovery.
    const fn last_step(&self) -> &'static str {
        match self.scenario {
            Scenario::FatFinger => "first write",
            Scenario::BadDeploy => "undo",
            _ => "reach the full rate",
        }
    }

    /// Fails the run if a standby has lost a write that was archived.
    fn check_standby(&mut self, first_lost_lsn: Option<u64>) {
        if matches!(self.scenario, Scenario::PilotLight | Scenario::WarmStandby)
            && let Some(lsn) = first_lost_lsn.filter(|lsn| *lsn <= self.archived_before)
        {
            self.broken.push(format!("LSN {lsn} was archived before the fault, but the standby has lost it"));
        }
    }

    /// Compares what was read back with the ledger.
    fn judge(&mut self, ReadBackData { found, upto }: &ReadBackData) -> anyhow::Result<RunEvidence> {
        let recorded = ledger::read(self.work.ledger.path())?;
        if self.recoveries.is_empty() {
            self.end_first_write();
        } else {
            self.rto = RecoveryTimes::worst(&self.recoveries);
        }
        let fault_us = self.faults_us.first().copied().unwrap_or(u64::MAX);
        let compared = compare_except(
            &recorded.attempts,
            &self.work.reads(),
            found,
            ExpectedState { upto: *upto, epoch_before: self.epoch_before },
            self.repair.as_ref().map_or(&BTreeSet::new(), |repair| &repair.keys_in_range),
        );
        self.check_standby(compared.first_lost_lsn);
        let bounded = bounded_loss::judge(self, &recorded.attempts, &compared);
        let ends_us = if self.destroyed_us.is_empty() { &self.faults_us } else { &self.destroyed_us };
        let mut rpo = bounded.unwrap_or_else(|| measure_loss(&recorded.attempts, &compared, ends_us));
        let samples = self.work.samples();
        let load_us = samples.iter().map(|s| s.sent_us).min().unwrap_or(0);
        rpo.is_lower_bound = has_lost_all(&recorded.attempts, &compared, load_us..fault_us);
        if let Some(pitr) = &mut self.pitr {
            let c = &compared.counts;
            pitr.exact = upto.map(|_| c.lost + c.phantom + c.wrong + c.torn + c.resurrected == 0);
        }
        if let Some(own) = self.own_report {
            self.results.push(own.beside(&rpo, self.rto.sustained_s));
            self.broken.extend(own.contradictions(&rpo, tally(&recorded).unknown));
        }
        let acked_before_fault =
            recorded.attempts.iter().filter(|a| a.acked().is_some() && a.replied_us <= fault_us).count() as u64;
        let facts = RunMeasurements {
            acked_before_fault,
            counts: compared.counts.clone(),
            // A write can arrive between the count and the kill. If it is lost, it was at risk, too.
            writes_at_risk: self.writes_at_risk.map(|writes| writes.max(rpo.writes)),
            is_async_failover: self.is_async() && self.scenario.tests_failover(),
            rpo,
            worst_lag_s: self.worst_lag_s,
            stale_reads: compared.stale_reads,
            prefix_rule_holds: compared.prefix_rule_holds(),
            outage_s: self.recovery_s().map(|s| outage_s(&samples, fault_us, s)),
            broken: std::mem::take(&mut self.broken),
            skipped: std::mem::take(&mut self.skipped),
        };
        Ok(RunEvidence { recorded, compared, facts })
    }

    pub(super) fn evaluate(
        mut self,
        seed: u64,
        read_back: &ReadBackData,
        archive_size: ArchiveSize,
    ) -> anyhow::Result<RunReport> {
        let RunEvidence { recorded, compared, facts } = self.judge(read_back)?;
        let objectives = Objectives {
            allowed_loss: self.allowed(),
            rpo_seconds: self.options.rpo_seconds,
            rto_seconds: self.options.rto_seconds,
        };
        let Judgment { verdict, reasons } = evaluate(&objectives, &facts);
        self.mark(format!("verdict: {}", verdict.as_str()));
        self.keep_evidence(verdict, seed);
        let Replies { attempted, acked, refused, unknown } = tally(&recorded);
        // The first write after the target is the mistake itself.
        let later = |upto| {
            recorded.attempts.iter().filter(move |a| matches!(a.reply, Reply::Acked { lsn, .. } if lsn > upto)).skip(1)
        };
        Ok(RunReport {
            scenario: self.scenario.as_str(),
            nodes: self.options.nodes,
            seed,
            verdict,
            reasons,
            sabotage: self.options.sabotage,
            objectives,
            attempted,
            acked,
            refused,
            unknown,
            rpo: facts.rpo,
            writes_at_risk: facts.writes_at_risk,
            worst_lag_s: self.worst_lag_s,
            outage_s: facts.outage_s,
            recovery_s: self.recovery_s(),
            steps: steps(&self.rto.step_ends, self.last_step(), self.recovery_s()),
            later_writes: read_back.upto.map(|upto| later(upto).count() as u64),
            uses_store: self.in_store.is_some(),
            faults_at_s: self.faults_us.iter().map(|us| *us as f64 / 1e6).collect(),
            counts: compared.counts.clone(),
            prefix_rule_holds: compared.prefix_rule_holds(),
            holes: compared.holes,
            keeps_bound: self.keeps_bound,
            replicas_agree: self.replicas_agree,
            pitr: self.pitr.take(),
            cluster_report: self.own_report,
            load: self.load_report(),
            dataset: self.dataset(&read_back.found, archive_size),
            ledger: LedgerReport { entries: recorded.entries, digest: format!("{:016x}", recorded.digest) },
            findings: compared.findings,
            series: series(&self.work.samples()),
            mode: self.mode_name(),
            max_lag: self.options.max_lag.map(|bound| bound.to_string()),
            undo: self.repair,
            rto: self.rto,
            recoveries: self.recoveries,
            timeline: self.timeline,
            notes: self.notes,
            results: self.results,
            copies: self.copies,
            costs: self.costs,
        })
    }

    /// Saves ledger and logs beside the report, unless the run passed.
    fn keep_evidence(&mut self, verdict: Verdict, seed: u64) {
        let Some(report) = self.options.report.as_ref().filter(|_| verdict != Verdict::Pass) else { return };
        let mode = self.mode_name().replace(", ", "-").replace([':', ' '], "-");
        let to = report.join(format!("evidence-{}-{mode}-seed{seed}", self.scenario.as_str()));
        match self.scratch.save_evidence(&to) {
            Ok(()) => self.note(format!("ledger and logs: {}", to.display())),
            Err(e) => self.note(format!("ledger and logs could not be saved: {e:#}")),
        }
    }

    fn load_report(&self) -> LoadReport {
        let fault_us = self.faults_us.first().copied().unwrap_or(u64::MAX);
        let samples = self.work.samples();
        LoadReport {
            clients: self.options.clients,
            writes_per_second: self.options.writes_per_second,
            acked_per_second_before: self.baseline,
            shed: samples.iter().filter(|s| s.kind == SampleKind::Shed).count() as u64,
            latency_before: latency(&samples, 0, fault_us.saturating_sub(1)),
            latency_after: latency(&samples, fault_us, u64::MAX),
        }
    }

    fn dataset(&self, found: &FoundKeys, archive: ArchiveSize) -> Dataset {
        Dataset {
            records: self.options.records,
            keys_found: found.len() as u64,
            bytes_found: found.iter().map(|(k, f)| (k.len() + f.value.len()) as u64).sum(),
            archive_objects: archive.objects,
            archive_bytes: archive.bytes,
        }
    }
}

/// The number of writes in the ledger, in all and by their reply.
struct Replies {
    attempted: u64,
    acked: u64,
    refused: u64,
    unknown: u64,
}

fn tally(recorded: &LedgerContents) -> Replies {
    let count = |f: fn(&Reply) -> bool| recorded.attempts.iter().filter(|a| f(&a.reply)).count() as u64;
    Replies {
        attempted: recorded.attempts.len() as u64,
        acked: count(|t| matches!(t, Reply::Acked { .. })),
        refused: count(|t| matches!(t, Reply::Refused { .. })),
        unknown: count(|t| matches!(t, Reply::Unknown { .. })),
    }
}
