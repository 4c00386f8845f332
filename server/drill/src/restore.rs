//! Measures a restore of the user's own backups: the command that an operator would run, then a node on the result.
//!
//! It must never write to the repository, and the node must never reach the live cluster or its links. So the restore
//! takes no pin, and the clone gets a new cluster ID and no repository. The drill itself asks the cluster what the restore lacks, and
//! tells it the result.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use mainstay_backup::evidence::recovery::FailureTime;
use mainstay_backup::owner::succession::IDLE_MAX;
use mainstay_backup::supervisor::known_repository::RepositoryLocation;
use mainstay_backup::{Error, Key, Repository, Target, plan};
use mainstay_client::{Client, RecordDrillRequest, Scan, Tls};
use mainstay_status::format::time::now_us;
use serde::{Deserialize, Serialize};

use super::measure::Clock;
use super::report::{DrillReport, RecoveryStep, StepEnd, restore_ends, steps};
use super::scratch::{
    ClusterOptions, CommandError, NodeAnswer, ScratchCluster, ScratchDir, primary, run_json, wait_for,
};
use super::{ProgressCallback, Verdict};

/// Maximum wait for the first read, and for each call after it.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of keys in one scan. A single scan could outlive its view of a large store.
const PAGE_KEYS: u64 = 100_000;
/// The clocks of two machines may differ by this many seconds before the age of a write counts as unknown.
const CLOCK_SLACK_S: f64 = 1.0;

/// The settings of the drill. Each field is the flag of `mainstay drill run restore` with the same name.
pub struct RestoreDrillOptions {
    pub repository: String,
    pub key_file: Option<PathBuf>,
    pub timeline: Option<String>,
    pub dir: Option<PathBuf>,
    pub keep: bool,
    /// Without these, the objectives that the cluster has stored apply.
    pub rpo_seconds: Option<f64>,
    pub rto_seconds: Option<f64>,
    pub failed_at: Option<FailureTime>,
    /// A client for `--endpoints`, where the backed-up cluster may be running.
    pub cluster: Option<Client>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RpoBasis {
    /// The age of the oldest write that the running cluster has and the restore lacks.
    Cluster,
    /// The age of the newest restorable write when the cluster failed.
    FailedAt,
    /// The age of the newest restorable write now.
    #[default]
    Age,
}

/// An objective and its measurement, in seconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct ObjectiveCheck {
    pub(crate) objective_s: Option<f64>,
    pub(crate) measured_s: Option<f64>,
    /// `None` if the drill cannot tell.
    pub(crate) is_met: Option<bool>,
}

/// The result of a restore drill. Times are in seconds since the start of the restore.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RestoreReport {
    /// URL of the repository without credentials.
    pub(crate) repository: String,
    pub(crate) timeline: Option<String>,
    /// By how much the cluster's time was ahead of the repository's, if that is significant. The age includes it.
    pub(crate) time_ahead_s: Option<f64>,
    pub(crate) lsn: Option<u64>,
    pub(crate) commit_time: Option<String>,
    pub(crate) fetched_bytes: Option<u64>,
    pub(crate) replayed_records: Option<u64>,
    pub(crate) keys: Option<u64>,
    /// The age of the newest restorable write.
    pub(crate) age_s: Option<f64>,
    pub(crate) rpo: ObjectiveCheck,
    pub(crate) rpo_basis: RpoBasis,
    /// The time until the node has served a read and a write.
    pub(crate) rto: ObjectiveCheck,
    pub(crate) restored_s: Option<f64>,
    pub(crate) first_read_s: Option<f64>,
    pub(crate) all_read_s: Option<f64>,
    pub(crate) phases: BTreeMap<String, f64>,
    /// The parts of the time until the first write, in their order.
    pub(crate) steps: Vec<RecoveryStep>,
    /// Whether the cluster has recorded this drill for its report.
    pub(crate) is_recorded: bool,
    /// Whether the drill changes no verdict in the cluster's report: it used another repository, or could not start.
    pub(crate) is_only_listed: bool,
    pub(crate) reasons: Vec<String>,
    pub(crate) kept: Option<PathBuf>,
}

/// What `mainstay restore -o json` prints.
#[derive(Deserialize)]
struct RestoreOutput {
    plan: PlanOutput,
    lsn: u64,
    commit_ts_us: u64,
    commit_time: String,
    records: u64,
    bytes: u64,
    phases: BTreeMap<String, f64>,
    rpo_objective_s: Option<f64>,
    rto_objective_s: Option<f64>,
    time_offset_us: Option<i64>,
}

#[derive(Deserialize)]
struct PlanOutput {
    cluster: String,
    timeline: String,
    problems: Vec<String>,
}

/// Runs the drill. Dropping the future ends its processes and deletes the clone.
///
/// # Errors
/// Fails if the URL, the key file or the scratch directory cannot be used. A restore that fails is a result, not an error.
pub fn run<'a>(options: &'a RestoreDrillOptions, progress: ProgressCallback<'a>) -> crate::DrillFuture<'a> {
    Box::pin(report_on(options, progress))
}

async fn report_on(options: &RestoreDrillOptions, progress: ProgressCallback<'_>) -> anyhow::Result<DrillReport> {
    let mut report = DrillReport::begin();
    report.host.note = "the restore and its node ran on this machine";
    let key = options.key_file.as_deref().map(Key::read).transpose()?;
    let repository = Repository::open_with(&options.repository, key)?;
    let parent = std::path::absolute(options.dir.clone().unwrap_or_else(std::env::temp_dir))?;
    let directory = url::Url::parse(&options.repository)
        .ok()
        .filter(|url| url.scheme() == "file")
        .and_then(|url| url.to_file_path().ok());
    ensure!(!directory.is_some_and(|dir| parent.starts_with(dir)), "--dir must be outside the repository");
    let scratch = ScratchDir::new(&parent, options.keep)?;
    let kept = options.keep.then(|| scratch.path().to_owned());
    let mut result = RestoreReport { repository: repository.url().to_owned(), kept, ..RestoreReport::default() };
    result.rpo.objective_s = options.rpo_seconds;
    result.rto.objective_s = options.rto_seconds;
    report.verdict = match measure(options, &scratch, &mut result, progress).await {
        Ok(()) => judge(&mut result, options.failed_at.map_or(0.0, |time| time.precision_us as f64 / 1e6)),
        Err(e) => {
            result.is_only_listed = result.lsn.is_none() && !is_fault_of(&repository, &e).await;
            result.reasons.push(format!("{e:#}"));
            result.reasons.push(format!(
                "the clone was in {}; if that disk is too small, choose another with --dir",
                parent.display()
            ));
            Verdict::Fail
        }
    };
    result.is_recorded = record(options, &repository, &mut result).await.is_some();
    report.restore = Some(result);
    Ok(report)
}

/// Whether a restore has failed because of what the repository contains, and not because of this machine or its credentials.
async fn is_fault_of(repository: &Repository, error: &anyhow::Error) -> bool {
    error.downcast_ref::<CommandError>().is_some_and(|failed| failed.names_object)
        || matches!(
            plan(repository, Target::Latest, None).await,
            Err(Error::NoRepository(_) | Error::NoBase { .. } | Error::Gap { .. } | Error::UnknownTimeline { .. })
        )
}

/// Tells the cluster the result, if the repository has its backups.
async fn record(options: &RestoreDrillOptions, repository: &Repository, result: &mut RestoreReport) -> Option<()> {
    let client = options.cluster.as_ref()?;
    let NodeAnswer { addr, status } = primary(client).await?;
    let is_first = status
        .archive
        .is_some_and(|own| RepositoryLocation::of(&own.address) == RepositoryLocation::of(repository.address()));
    let is_own = result.timeline.as_ref().map_or(is_first, |timeline| *timeline == status.timeline);
    result.is_only_listed |= !is_first;
    let ms = |s: f64| (s * 1e3).ceil() as u64;
    let drill = RecordDrillRequest {
        repository: result.repository.clone(),
        failed: result.keys.is_none(),
        rpo_ms: result.rpo.measured_s.filter(|_| result.rpo_basis == RpoBasis::Cluster).map(ms),
        rto_ms: result.rto.measured_s.map(ms),
        only_listed: result.is_only_listed,
    };
    if !is_own {
        return None;
    }
    client.record_drill(&addr, &drill).await.ok()
}

/// Asks the running cluster for the commit timestamp of the first write that a restore lacks. The inner result is `None` if there is no
/// such write. The outer one is `None` if no primary of that cluster and timeline says so.
async fn first_lacking_us(client: &Client, restored: &RestoreOutput) -> Option<Option<u64>> {
    let status = primary(client).await?.status;
    let is_same = (&status.cluster_id, &status.timeline) == (&restored.plan.cluster, &restored.plan.timeline);
    if !is_same || status.commit_lsn < restored.lsn || status.archive.as_ref().is_some_and(|archive| archive.diverged) {
        return None;
    }
    // A watch does not show the writes that are acknowledged but not committed.
    let exposed_us =
        status.archive.and_then(|archive| archive.exposure?.age_ms).map(|ms| now_us().saturating_sub(ms * 1000));
    if status.commit_lsn == restored.lsn {
        return Some(exposed_us);
    }
    let first = async { client.watch(restored.lsn + 1, "", status.commit_lsn).await?.next().await };
    let Ok(Ok(first)) = tokio::time::timeout(CALL_TIMEOUT, first).await else { return None };
    Some(first.map(|write| write.commit_ts_us).or(exposed_us))
}

async fn measure(
    options: &RestoreDrillOptions,
    scratch: &ScratchDir,
    result: &mut RestoreReport,
    progress: ProgressCallback<'_>,
) -> anyhow::Result<()> {
    let Certificates { node: node_certificate, administrator: tls } = create_certificates(scratch).await?;
    let clock = Clock::start();
    let step = |text: &str| {
        let at_s = clock.us() as f64 / 1e6;
        progress(format!("restore: {at_s:>6.2} s  {text}"));
        Some(at_s)
    };
    let data = scratch.join("restored");
    step(&format!("restoring the newest write into {}", data.display()));
    let begun_us = now_us();
    let output = restore(options, &data).await?;
    result.restored_s = step("restored; starting a node");
    // The restore has listed the repository by the end of this phase, so an age is never too low.
    let listed_s = begun_us as f64 / 1e6 + output.phases.get("locate").copied().unwrap_or(0.0);
    note_restore(options, &output, listed_s, result);

    let single = ClusterOptions {
        name: "node".to_owned(),
        nodes: 1,
        mode: None,
        repository: None,
        archive_interval_ms: 0,
        can_cut: false,
    };
    let mut cluster = ScratchCluster::new(scratch, &single, Some(data))?;
    cluster.nodes.iter_mut().for_each(|node| node.set_flag("--tls-cert", node_certificate.clone()));
    cluster.start().await?;
    let client = Client::builder().endpoints(cluster.endpoints()).tls(tls).timeout(CALL_TIMEOUT).connect()?;
    let canary = format!("mainstay-drill/{}", now_us());
    let read = || async { client.scan(Scan::all().limit(1)).await.ok()?.next().await.ok() };
    wait_for("a read at the restored node", CALL_TIMEOUT, read).await?;
    result.first_read_s = step("the node serves reads");
    client.put(canary.clone(), "").await.context("the restored node rejects writes")?;
    result.rto.measured_s = step("the node accepts writes; reading all keys");
    client.delete(canary).await.context("the restored node rejects writes")?;
    let mut ends = restore_ends(0.0, result.restored_s.unwrap_or(0.0), |phase| output.phases.get(phase).copied());
    ends.extend(result.first_read_s.map(|at_s| StepEnd { name: "start the node", at_s }));
    result.steps = steps(&ends, "first write", result.rto.measured_s);
    result.keys = Some(count_keys(&client).await.context("cannot read the restored keys")?);
    result.all_read_s = step("all keys are read");
    // This comes last, so that a cluster that does not answer adds to no time.
    if let Some(cluster) = options.cluster.as_ref().filter(|_| options.failed_at.is_none())
        && let Some(first_us) = first_lacking_us(cluster, &output).await
    {
        let age_s = |us: u64| (listed_s - us as f64 / 1e6 + result.time_ahead_s.unwrap_or(0.0)).max(0.0);
        // With clocks that differ, only "nothing" is known.
        let measured_s = first_us.map_or(Some(0.0), |us| result.age_s.and(Some(age_s(us))));
        result.rpo_basis = RpoBasis::Cluster;
        result.rpo.measured_s = measured_s;
    }
    Ok(())
}

struct Certificates {
    /// The path of the certificate of the node.
    node: String,
    administrator: Tls,
}

/// Creates a CA that only this drill has, because other users of the machine can reach all ports of its node.
async fn create_certificates(scratch: &ScratchDir) -> anyhow::Result<Certificates> {
    let dir = scratch.join("certs");
    let dir_text = text(&dir)?;
    for command in [&["create-ca"][..], &["create-node", "node"], &["create-client", "drill", "--admin"]] {
        run_json(&[&["cert"], command, &["--dir", &dir_text]].concat()).await?;
    }
    let administrator = Tls::from_files(dir.join("ca.crt"), dir.join("drill.crt"), dir.join("drill.key"))?;
    Ok(Certificates { node: text(&dir.join("node.crt"))?, administrator })
}

fn text(path: &Path) -> anyhow::Result<String> {
    path.to_str().map(str::to_owned).context("the drill needs paths that are valid UTF-8")
}

async fn restore(options: &RestoreDrillOptions, data: &Path) -> anyhow::Result<RestoreOutput> {
    let data = text(data)?;
    let key_file = options.key_file.as_deref().map(text).transpose()?;
    let mut args = vec!["restore", "--to-latest", "--new-cluster", "--read-only", "--data", &data];
    args.extend(["--repository", &options.repository]);
    args.extend(key_file.iter().flat_map(|file| ["--key-file", file]));
    args.extend(options.timeline.iter().flat_map(|id| ["--timeline", id]));
    Ok(serde_json::from_value(run_json(&args).await?.printed)?)
}

/// Notes what the restore has printed. It has listed the repository at `listed_s`, in seconds since the Unix epoch.
fn note_restore(options: &RestoreDrillOptions, output: &RestoreOutput, listed_s: f64, result: &mut RestoreReport) {
    // A cluster whose time is ahead would make an old write look new.
    result.time_ahead_s = output.time_offset_us.map(|us| us as f64 / 1e6).filter(|s| *s > CLOCK_SLACK_S);
    let newest_s = output.commit_ts_us as f64 / 1e6 - result.time_ahead_s.unwrap_or(0.0);
    let age_at = |at_s: f64| (at_s - newest_s >= -CLOCK_SLACK_S).then(|| (at_s - newest_s).max(0.0));
    result.age_s = age_at(listed_s);
    (result.rpo_basis, result.rpo.measured_s) = match options.failed_at {
        Some(time) => (RpoBasis::FailedAt, age_at(time.latest_us(now_us()) as f64 / 1e6)),
        None => (RpoBasis::Age, result.age_s),
    };
    result.rpo.objective_s = options.rpo_seconds.or(output.rpo_objective_s);
    result.rto.objective_s = options.rto_seconds.or(output.rto_objective_s);
    result.timeline = Some(output.plan.timeline.clone());
    result.lsn = Some(output.lsn);
    result.commit_time = Some(output.commit_time.clone());
    result.fetched_bytes = Some(output.bytes);
    result.replayed_records = Some(output.records);
    result.phases.clone_from(&output.phases);
    result.reasons = output.plan.problems.iter().map(|problem| format!("the restore warned: {problem}")).collect();
}

/// Reads all keys and values. Returns their number.
async fn count_keys(client: &Client) -> anyhow::Result<u64> {
    let mut keys = 0;
    let mut last: Option<Vec<u8>> = None;
    loop {
        // Each page begins with the last key of the one before, because a longer key may exceed the limit for keys.
        let mut page = client.scan(Scan::range(last.clone().unwrap_or_default(), []).limit(PAGE_KEYS)).await?;
        let mut in_page = 0;
        while let Some(entry) = page.next().await? {
            in_page += 1;
            keys += u64::from(last.as_ref() != Some(&entry.key));
            last = Some(entry.key);
        }
        if in_page < PAGE_KEYS {
            return Ok(keys);
        }
    }
}

/// Compares the measurements with the objectives, and adds the reasons for all that is not met. The failure may have been up to
/// `precision_s` earlier than the measurement assumes.
fn judge(result: &mut RestoreReport, precision_s: f64) -> Verdict {
    let RestoreReport { rpo, rpo_basis, rto, reasons, .. } = result;
    let found = |age: f64, objective| match rpo_basis {
        RpoBasis::Cluster => format!("the restore lacks a write that was {age:.1} s old, and the RPO is {objective} s"),
        RpoBasis::FailedAt => {
            format!("the newest restorable write was up to {age:.1} s old at the failure, and the RPO is {objective} s")
        }
        RpoBasis::Age => format!("the newest restorable write is {age:.1} s old, and the RPO is {objective} s"),
    };
    let advice = match rpo_basis {
        RpoBasis::Cluster => ". `mainstay status` shows why the archive is behind",
        RpoBasis::FailedAt => "",
        RpoBasis::Age => ". If the cluster is running, name it with --endpoints; if it is gone, give --failed-at",
    };
    match (rpo.measured_s, rpo.objective_s) {
        (None, _) if *rpo_basis == RpoBasis::FailedAt => {
            reasons.push("the newest write is from after --failed-at, so the loss is unknown; check that time".into());
        }
        (None, _) => {
            reasons.push("the newest write lies in the future, so its age is unknown; check the clocks".into())
        }
        (_, None) => reasons.push("there is no RPO to check; give --rpo-seconds, or set recovery.rpo".into()),
        (Some(age), Some(objective)) if age <= objective => rpo.is_met = Some(true),
        (Some(age), Some(objective))
            if *rpo_basis != RpoBasis::Cluster && age - precision_s <= objective + IDLE_MAX.as_secs_f64() =>
        {
            let idle = format!(
                "an idle cluster writes only every {} s, so it is possible that nothing is missing",
                IDLE_MAX.as_secs()
            );
            reasons.push(format!("{}. But {idle}{advice}", found(age, objective)));
        }
        (Some(age), Some(objective)) => {
            rpo.is_met = Some(false);
            reasons.push(found(age, objective) + advice);
        }
    }
    match rto.measured_s.zip(rto.objective_s) {
        None => reasons.push("there is no RTO to check; give --rto-seconds, or set recovery.rto".into()),
        Some((time, objective)) => {
            rto.is_met = Some(time <= objective);
            reasons.extend(
                (time > objective).then(|| format!("service was back after {time:.2} s, and the RTO is {objective} s")),
            );
        }
    }
    if rpo.is_met == Some(false) || rto.is_met == Some(false) {
        Verdict::Fail
    } else if reasons.is_empty() {
        Verdict::Pass
    } else {
        Verdict::Partial
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_measured_and_within_its_objective_passes() {
        let verdict = |rpo: [Option<f64>; 2], rto: [Option<f64>; 2]| {
            let check =
                |[measured_s, objective_s]: [Option<f64>; 2]| ObjectiveCheck { objective_s, measured_s, is_met: None };
            judge(&mut RestoreReport { rpo: check(rpo), rto: check(rto), ..RestoreReport::default() }, 0.0)
        };
        let good = [Some(1.0), Some(5.0)];
        assert_eq!(verdict(good, good), Verdict::Pass);
        assert_eq!(verdict(good, [Some(5.1), Some(5.0)]), Verdict::Fail);
        assert_eq!(verdict([Some(35.1), Some(5.0)], good), Verdict::Fail);
        assert_eq!(verdict([Some(34.9), Some(5.0)], good), Verdict::Partial, "the cluster may be idle");
        assert_eq!(verdict([None, Some(5.0)], good), Verdict::Partial, "the clocks differ");
        assert_eq!(verdict([Some(1.0), None], good), Verdict::Partial);
        assert_eq!(verdict(good, [Some(1.0), None]), Verdict::Partial);
    }
}
