//! The result of a drill, and its file `report.json`. A value that was not measured is `null`.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer with a report of its own")]

pub mod html;
pub mod table;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::Serialize;

use super::checker::{Counts, MeasuredLoss};
use super::fault::Sabotage;
use super::measure::{Latency, SeriesPoint};
use super::strategies::StrategySummary;
use super::verdict::{Objectives, Verdict};
use super::{DrillOptions, Scenario};

/// Version of the report. Increase it when a field that the manual names is removed or changes meaning.
pub(super) const SCHEMA: u32 = 1;

/// Version of the way in which the drill measures. Only reports with the same one can be compared.
pub(super) const METHOD: u32 = 2;

/// The result of a drill: all its runs.
#[derive(Debug, Serialize)]
pub struct DrillReport {
    /// The worst verdict of all runs.
    pub verdict: Verdict,
    /// Version of this binary, which also runs the nodes.
    pub(crate) version: &'static str,
    method: u32,
    /// `None` for `restore`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) options: Option<OptionsReport>,
    /// When the drill began, in UTC.
    pub(crate) begun: String,
    pub(crate) host: HostInfo,
    /// The object storage of `--scratch-repository`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<super::store::StoreReport>,
    pub(crate) runs: Vec<RunReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) linked_runs: Vec<super::linked::report::LinkedReport>,
    /// Runs and losses for each scenario and mode.
    pub(crate) summary: Vec<ScenarioSummary>,
    /// Scenarios that this machine cannot run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) skipped: Vec<SkippedScenario>,
    /// The comparison of `strategies`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) strategies: Vec<StrategySummary>,
    /// The result of `restore`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) restore: Option<super::restore::RestoreReport>,
    /// The comparison with an earlier report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comparison: Option<super::comparison::ReportComparison>,
}

impl DrillReport {
    /// Creates the report of a drill that begins now.
    pub(super) fn begin() -> Self {
        Self {
            verdict: Verdict::Partial,
            version: env!("CARGO_PKG_VERSION"),
            method: METHOD,
            options: None,
            begun: jiff::Timestamp::now().to_string(),
            host: HostInfo {
                os: std::env::consts::OS,
                architecture: std::env::consts::ARCH,
                cpus: std::thread::available_parallelism().map_or(1, usize::from),
                debug_build: cfg!(debug_assertions),
                note: "all nodes, clients, ledger and bucket share one machine, its disk and its loopback",
            },
            store: None,
            runs: Vec::new(),
            linked_runs: Vec::new(),
            summary: Vec::new(),
            skipped: Vec::new(),
            strategies: Vec::new(),
            restore: None,
            comparison: None,
        }
    }
}

/// The options that affect the figures, as far as some runs do not report them.
#[derive(Debug, Serialize)]
pub(super) struct OptionsReport {
    nodes: u32,
    clients: u32,
    duration_s: f64,
    repeat: u32,
    archive_interval_ms: u64,
    degrade_after_s: f64,
}

impl From<&DrillOptions> for OptionsReport {
    fn from(options: &DrillOptions) -> Self {
        let DrillOptions { nodes, clients, duration, repeat, archive_interval_ms, degrade_after, .. } = *options;
        let duration_s = duration.as_secs_f64();
        let degrade_after_s = degrade_after.as_secs_f64();
        Self { nodes, clients, duration_s, repeat, archive_interval_ms, degrade_after_s }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct HostInfo {
    pub(crate) os: &'static str,
    pub(crate) architecture: &'static str,
    pub(crate) cpus: usize,
    pub(crate) debug_build: bool,
    pub(crate) note: &'static str,
}

/// What the scenario `modes` has measured in one mode, besides loss and recovery.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ModeCosts {
    /// Round-trip times to the near replica, to the others, and to the near one while it is slow.
    pub(crate) near_ms: f64,
    pub(crate) far_ms: f64,
    pub(crate) slow_ms: f64,
    /// The least time for which the network held back the data of the primary before it was destroyed.
    pub(crate) held_back_ms: f64,
    pub(crate) latency: Option<Latency>,
    pub(crate) latency_with_slow_replica: Option<Latency>,
    /// Whether the drill had to promote a replica, as an operator would.
    pub(crate) needs_operator: bool,
    /// Why the machine was too busy to measure the latencies, if it was.
    pub(crate) too_busy: Option<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct SkippedScenario {
    pub(crate) scenario: &'static str,
    pub(crate) why: String,
}

/// The copies of the data right before a region or zone is lost. The bucket counts as one.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct CopyCounts {
    pub(crate) all: usize,
    /// The copies outside the lost region or zone.
    pub(crate) elsewhere: usize,
    /// The copies outside the lost region or zone that belong to a running node.
    pub(crate) running_elsewhere: usize,
}

/// An event, with the time on the drill's clock.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Event {
    pub(crate) at_s: f64,
    pub(crate) event: String,
}

/// One part of a recovery. Each begins where the one before has ended.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct RecoveryStep {
    pub(crate) name: &'static str,
    pub(crate) seconds: f64,
}

/// The end of a step of a recovery.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepEnd {
    pub(super) name: &'static str,
    /// Seconds since the fault.
    pub(super) at_s: f64,
}

/// Divides the time until `total_s` into steps, of which `last` is the last one. The `earlier` steps that ended after it did not delay
/// the recovery.
pub(super) fn steps(earlier: &[StepEnd], last: &'static str, total_s: Option<f64>) -> Vec<RecoveryStep> {
    let Some(total_s) = total_s else { return Vec::new() };
    let mut ends: Vec<_> = earlier.iter().copied().filter(|end| end.at_s < total_s).collect();
    ends.sort_by(|a, b| a.at_s.total_cmp(&b.at_s));
    ends.push(StepEnd { name: last, at_s: total_s });
    let mut start_s = 0.0;
    let step = |StepEnd { name, at_s }| RecoveryStep { name, seconds: at_s - std::mem::replace(&mut start_s, at_s) };
    ends.into_iter().map(step).collect()
}

/// Returns the end of each phase of `mainstay restore`, which ran between two times. `phase` returns the length that it has printed.
pub(super) fn restore_ends(from_s: f64, to_s: f64, phase: impl Fn(&str) -> Option<f64>) -> Vec<StepEnd> {
    let mut end = to_s;
    let mut ends = Vec::new();
    for name in ["open", "replay", "fetch", "locate"] {
        ends.push(StepEnd { name, at_s: end });
        end = (end - phase(name).unwrap_or(0.0)).max(from_s);
    }
    ends.push(StepEnd { name: "start the restore", at_s: end });
    ends.reverse();
    ends
}

/// Recovery times in seconds since the fault, and the time of each phase.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct RecoveryTimes {
    pub(crate) first_read_s: Option<f64>,
    pub(crate) first_write_s: Option<f64>,
    pub(crate) sustained_s: Option<f64>,
    pub(crate) reprotected_s: Option<f64>,
    /// Longest time without an acknowledged write between sustained service and the end of the
    /// load. Returning nodes must not interrupt service.
    pub(crate) longest_gap_after_s: Option<f64>,
    pub(crate) phases: BTreeMap<&'static str, f64>,
    /// The steps that are over.
    #[serde(skip)]
    pub(super) step_ends: Vec<StepEnd>,
    /// Start of the times, if it is not the fault itself.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) basis: &'static str,
}

impl RecoveryTimes {
    /// Returns the longest of each time, or `None` if one recovery lacks it.
    pub(super) fn worst(recoveries: &[FaultRecovery]) -> Self {
        let longest = |clock: fn(&RecoveryTimes) -> Option<f64>| {
            recoveries.iter().map(|r| clock(&r.rto)).try_fold(0.0, |longest: f64, s| Some(longest.max(s?)))
        };
        let slowest = recoveries
            .iter()
            .max_by(|a, b| a.rto.sustained_s.partial_cmp(&b.rto.sustained_s).unwrap_or(Ordering::Equal));
        let mut phases = BTreeMap::new();
        for (phase, s) in recoveries.iter().flat_map(|r| &r.rto.phases) {
            phases.entry(*phase).and_modify(|longest: &mut f64| *longest = longest.max(*s)).or_insert(*s);
        }
        Self {
            first_read_s: longest(|r| r.first_read_s),
            first_write_s: longest(|r| r.first_write_s),
            sustained_s: longest(|r| r.sustained_s),
            reprotected_s: longest(|r| r.reprotected_s),
            longest_gap_after_s: longest(|r| r.longest_gap_after_s),
            phases,
            step_ends: slowest.map(|r| r.rto.step_ends.clone()).unwrap_or_default(),
            basis: "",
        }
    }
}

/// A fault of a run with several faults.
#[derive(Clone, Debug, Serialize)]
pub(super) struct FaultRecovery {
    pub(super) fault: String,
    #[serde(flatten)]
    pub(super) rto: RecoveryTimes,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct PointInTimeRestore {
    pub(super) asked_lsn: Option<u64>,
    pub(super) landed_lsn: u64,
    pub(super) landed_time: String,
    pub(super) exact: Option<bool>,
    /// Archived LSN at the last check before the fault.
    pub(super) archived_before_lsn: u64,
    pub(super) problems: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct LoadReport {
    pub(crate) clients: u32,
    pub(crate) writes_per_second: u32,
    pub(super) acked_per_second_before: f64,
    pub(super) shed: u64,
    pub(super) latency_before: Option<Latency>,
    pub(super) latency_after: Option<Latency>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Dataset {
    pub(crate) records: u64,
    pub(super) keys_found: u64,
    pub(super) bytes_found: u64,
    pub(super) archive_objects: u64,
    pub(super) archive_bytes: u64,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct LedgerReport {
    pub(super) entries: u64,
    pub(super) digest: String,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct RunReport {
    pub(crate) scenario: &'static str,
    pub(crate) mode: String,
    /// The bound of mode `async`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_lag: Option<String>,
    pub(crate) nodes: u32,
    pub(crate) seed: u64,
    pub(crate) verdict: Verdict,
    pub(crate) reasons: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sabotage: Option<Sabotage>,
    pub(crate) objectives: Objectives,
    pub(super) attempted: u64,
    pub(crate) acked: u64,
    pub(super) refused: u64,
    pub(super) unknown: u64,
    /// Writes that only the failing nodes had, acknowledged or not. `None` if the scenario holds back no data.
    pub(crate) writes_at_risk: Option<u64>,
    pub(crate) rpo: MeasuredLoss,
    /// If all nodes were lost: the longest time that a write can wait until it is in the repository, including its upload.
    pub(crate) worst_lag_s: Option<f64>,
    pub(crate) rto: RecoveryTimes,
    /// The figure that is compared with the RTO: `recovery_s`, or a longer pause of writes. `None` if service did not come back in time.
    pub(crate) outage_s: Option<f64>,
    /// The time of the longest recovery.
    pub(crate) recovery_s: Option<f64>,
    /// The parts of the longest recovery, in order. They add up to `recovery_s`.
    pub(crate) steps: Vec<RecoveryStep>,
    /// After a restore to an earlier moment: the acknowledged writes after the mistake, which the restored node lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) later_writes: Option<u64>,
    /// Whether the bucket was the store of `--scratch-repository`, and not a directory on this machine.
    pub(crate) uses_store: bool,
    /// Time of each fault on the drill's clock.
    pub(crate) faults_at_s: Vec<f64>,
    /// All faults, if there are several. `rto` then has the longest times.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) recoveries: Vec<FaultRecovery>,
    pub(super) counts: Counts,
    pub(crate) prefix_rule_holds: bool,
    /// False if a failover has lost more than `--max-lag` allows.
    #[serde(skip)]
    pub(crate) keeps_bound: bool,
    pub(super) holes: u64,
    pub(super) replicas_agree: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pitr: Option<PointInTimeRestore>,
    /// The repair of `bad-deploy`, with the good writes that it has lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) undo: Option<super::scenario::TenantRepair>,
    /// What the cluster itself reports about the recovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cluster_report: Option<super::scenario::ReportedRecovery>,
    pub(crate) load: LoadReport,
    pub(crate) dataset: Dataset,
    pub(super) ledger: LedgerReport,
    pub(crate) timeline: Vec<Event>,
    pub(super) findings: Vec<String>,
    pub(super) notes: Vec<String>,
    /// Measurements that only this scenario has.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) results: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) copies: Option<CopyCounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) costs: Option<ModeCosts>,
    pub(crate) series: Vec<SeriesPoint>,
}

impl RunReport {
    /// Returns the outage if it is another pause than that of the longest recovery.
    pub(crate) fn longer_pause_s(&self) -> Option<f64> {
        // The pause of a recovery begins with the last write before its fault, so it can be slightly longer than the recovery.
        self.outage_s.filter(|s| self.recovery_s.is_some_and(|recovery_s| *s > 1.1 * recovery_s))
    }

    /// Whether the fault could hardly have lost a write, because it neither holds back data nor needs a restore.
    pub(crate) fn mainly_measures_time(&self) -> bool {
        let restores = |s: Scenario| s.loses_region() || matches!(s, Scenario::FatFinger | Scenario::BadDeploy);
        self.writes_at_risk.is_none() && !Scenario::named(self.scenario).is_some_and(restores)
    }

    /// Returns the number of good writes that an undo has lost by design.
    pub(crate) fn undone_writes(&self) -> Option<usize> {
        self.undo.as_ref().map(|undo| undo.lost_good_writes.len())
    }

    /// Returns the times of each fault.
    pub(crate) fn clocks(&self) -> Vec<&RecoveryTimes> {
        if self.recoveries.is_empty() { vec![&self.rto] } else { self.recoveries.iter().map(|r| &r.rto).collect() }
    }
}

/// Summary of all runs of a scenario and mode.
#[derive(Debug, Serialize)]
pub(crate) struct ScenarioSummary {
    pub(crate) scenario: &'static str,
    pub(crate) mode: String,
    pub(crate) runs: usize,
    pub(crate) faults: usize,
    pub(crate) runs_with_loss: usize,
    pub(crate) first_write_median_s: Option<f64>,
    pub(crate) first_write_max_s: Option<f64>,
}

pub(super) fn summary(runs: &[RunReport]) -> Vec<ScenarioSummary> {
    let mut groups: BTreeMap<(&'static str, &str), Vec<&RunReport>> = BTreeMap::new();
    for run in runs {
        groups.entry((run.scenario, &run.mode)).or_default().push(run);
    }
    let sum = |((scenario, mode), runs): ((&'static str, &str), Vec<&RunReport>)| {
        let with_loss = runs.iter().filter(|r| r.rpo.writes > 0).count();
        let clocks: Vec<&RecoveryTimes> = runs.iter().flat_map(|r| r.clocks()).collect();
        let mut first_write: Vec<f64> = clocks.iter().filter_map(|c| c.first_write_s).collect();
        first_write.sort_by(f64::total_cmp);
        ScenarioSummary {
            scenario,
            mode: mode.to_owned(),
            runs: runs.len(),
            faults: clocks.len(),
            runs_with_loss: with_loss,
            first_write_median_s: first_write.get(first_write.len() / 2).copied(),
            first_write_max_s: first_write.last().copied(),
        }
    };
    groups.into_iter().map(sum).collect()
}

/// Writes `report.json` into a directory, and creates the directory if necessary. Returns the path of the file.
pub(crate) fn write_json(dir: &Path, body: &impl Serialize) -> anyhow::Result<PathBuf> {
    #[derive(Serialize)]
    struct VersionedDocument<T> {
        schema: u32,
        #[serde(flatten)]
        body: T,
    }
    write_file(dir, "report.json", &serde_json::to_vec_pretty(&VersionedDocument { schema: SCHEMA, body })?)
}

/// Writes a file of a report, and creates the directory if necessary. Returns the path of the file.
pub(crate) fn write_file(dir: &Path, name: &str, content: &[u8]) -> anyhow::Result<PathBuf> {
    create_dir(dir)?;
    let path = dir.join(name);
    // Rename, so that other programs never see an incomplete report.
    let partial = dir.join(format!("{name}.partial"));
    std::fs::write(&partial, content).with_context(|| format!("cannot write {}", partial.display()))?;
    std::fs::rename(&partial, &path).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

/// Creates the directory of a report.
pub fn create_dir(dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_are_in_order_and_add_up() {
        let mut ends = restore_ends(1.0, 5.0, |phase| (phase != "replay").then_some(1.0));
        ends.extend([StepEnd { name: "verify", at_s: 9.0 }, StepEnd { name: "notice", at_s: 0.5 }]);
        let steps: Vec<_> =
            steps(&ends, "write", Some(7.0)).iter().map(|s| format!("{} {}", s.name, s.seconds)).collect();
        assert_eq!(
            steps,
            ["notice 0.5", "start the restore 1.5", "locate 1", "fetch 1", "replay 0", "open 1", "write 2"]
        );
    }

    #[test]
    fn a_run_reports_its_slowest_recovery() {
        let recovery = |write: f64, read: Option<f64>| FaultRecovery {
            fault: String::new(),
            rto: RecoveryTimes { first_write_s: Some(write), first_read_s: read, ..RecoveryTimes::default() },
        };
        let worst = RecoveryTimes::worst(&[recovery(0.3, Some(0.1)), recovery(0.5, None), recovery(0.4, Some(0.2))]);
        assert_eq!((worst.first_write_s, worst.first_read_s), (Some(0.5), None), "one recovery had no read");
    }
}
