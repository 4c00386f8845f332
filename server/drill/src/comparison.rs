//! Compares a report with an earlier one. Both are read as JSON, so the earlier one may come from another release.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer with a report of its own")]

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, ensure};
use serde::Serialize;
use serde_json::Value;

use super::report::{METHOD, SCHEMA};

/// Maximum size of an earlier report.
const BYTES_MAX: u64 = 256 << 20;
/// Two runs of the same drill differ by chance. A figure must change by this share of the smaller value to count.
const NOISE: f64 = 0.25;

/// A figure in a report. Less is better for each.
struct Measure {
    name: &'static str,
    unit: &'static str,
    /// JSON pointers to the figure in a run, a linked run or a restore. The largest value counts.
    pointers: &'static [&'static str],
    /// The smallest change that counts, unless the figure was or has become zero.
    least: f64,
}

const MEASURES: [Measure; 9] = [
    Measure { name: "lost writes", unit: "", pointers: &["/rpo/writes", "/lost"], least: 50.0 },
    Measure { name: "RPO", unit: "s", pointers: &["/rpo/seconds", "/rpo/measured_s"], least: 0.1 },
    Measure { name: "outage", unit: "s", pointers: &["/outage_s"], least: 0.1 },
    Measure {
        name: "first write",
        unit: "s",
        pointers: &["/rto/first_write_s", "/rto/measured_s", "/first_write_s"],
        least: 0.1,
    },
    Measure { name: "re-protected", unit: "s", pointers: &["/rto/reprotected_s"], least: 1.0 },
    Measure { name: "converged", unit: "s", pointers: &["/converged_s"], least: 0.5 },
    Measure { name: "median latency", unit: "ms", pointers: &["/costs/latency/p50_ms"], least: 1.0 },
    Measure { name: "99th percentile", unit: "ms", pointers: &["/costs/latency/p99_ms"], least: 10.0 },
    Measure { name: "slow replica", unit: "ms", pointers: &["/costs/latency_with_slow_replica/p50_ms"], least: 1.0 },
];

/// The settings that make two runs incomparable if they differ.
const CONDITIONS: [(&str, &str); 16] = [
    ("nodes", "/nodes"),
    ("clients", "/load/clients"),
    ("writes per second", "/load/writes_per_second"),
    ("records", "/dataset/records"),
    ("near delay", "/costs/near_ms"),
    ("far delay", "/costs/far_ms"),
    ("repository", "/repository"),
    ("writes per second", "/writes_per_second"),
    ("max-lag", "/max_lag"),
    ("sabotage", "/sabotage"),
    ("RPO objective", "/objectives/rpo_seconds"),
    ("RPO objective", "/rpo/objective_s"),
    ("basis of the RPO", "/rpo_basis"),
    ("RTO objective", "/objectives/rto_seconds"),
    ("RTO objective", "/rto/objective_s"),
    ("RTO objective", "/rto_seconds"),
];

/// The fields of `options` that make two reports incomparable if they differ. They apply to all runs.
const OPTIONS: [(&str, &str); 6] = [
    ("nodes", "nodes"),
    ("clients", "clients"),
    ("duration", "duration_s"),
    ("repeat", "repeat"),
    ("archive interval", "archive_interval_ms"),
    ("degrade-after", "degrade_after_s"),
];

/// What has changed since an earlier report.
#[derive(Debug, Serialize)]
pub struct ReportComparison {
    pub(crate) old_version: String,
    pub(crate) old_begun: String,
    pub(crate) changes: Vec<FigureChange>,
    /// Number of figures that are about the same.
    pub(crate) unchanged: usize,
    /// Scenarios that only one of the reports has.
    pub(crate) unmatched: Vec<String>,
    /// Settings that differ between the reports.
    pub(crate) other_conditions: Vec<&'static str>,
}

/// A figure or a verdict that has become better or worse.
#[derive(Debug, Serialize)]
pub(crate) struct FigureChange {
    pub(crate) scenario: String,
    pub(crate) measure: &'static str,
    pub(crate) old: String,
    pub(crate) new: String,
    pub(crate) is_better: bool,
}

/// Reads an earlier report, given as its file or its directory.
///
/// # Errors
/// Fails if the file is not a report that can be compared.
pub fn read(path: &Path) -> anyhow::Result<Value> {
    let path = if path.is_dir() { &path.join("report.json") } else { path };
    let name = path.display();
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes));
    read.with_context(|| format!("cannot read {name}"))?;
    let json = mainstay_status::format::file::decode(&bytes, "the report.json of a drill");
    let json = json.with_context(|| format!("cannot read {name}"))?;
    let report = serde_json::from_str(&json).with_context(|| format!("{name} is not the report.json of a drill"))?;
    ensure!(!scenarios(&report).is_empty(), "{name} is not the report.json of a drill, or has no run to compare");
    // The output of `-o json` has no number.
    let is_known = report.get("schema").is_none_or(|schema| *schema == SCHEMA);
    ensure!(is_known, "{name} is the report of a newer release");
    ensure!(
        report.get("method").is_some_and(|method| *method == METHOD),
        "{name} is the report of version {}, which measures in another way; run the drill again for a new baseline",
        text(&report, "version")
    );
    Ok(report)
}

/// Returns the runs of each scenario and mode.
fn scenarios(report: &Value) -> BTreeMap<String, Vec<&Value>> {
    let mut out: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
    for run in ["runs", "linked_runs"].into_iter().filter_map(|list| report.get(list)?.as_array()).flatten() {
        out.entry(format!("{} {}", text(run, "scenario"), text(run, "mode"))).or_default().push(run);
    }
    out.extend(report.get("restore").filter(|run| run.is_object()).map(|run| ("restore".to_owned(), vec![run])));
    out
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value.get(field).and_then(Value::as_str).unwrap_or("unknown")
}

/// A verdict in a report. The greater one is worse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RankedVerdict<'a> {
    rank: usize,
    word: &'a str,
}

/// Returns the worst verdict. A restore has that of its report.
fn verdict<'a>(report: &'a Value, runs: &[&'a Value]) -> Option<RankedVerdict<'a>> {
    let verdicts = runs.iter().filter_map(|run| run.get("verdict").or(report.get("verdict"))?.as_str());
    let ranked = |word| {
        let rank = ["pass", "partial", "fail"].iter().position(|known| *known == word)?;
        Some(RankedVerdict { rank, word })
    };
    verdicts.filter_map(ranked).max()
}

impl Measure {
    /// Returns the worst figure, unless one of the runs lacks it.
    fn worst(&self, runs: &[&Value]) -> Option<f64> {
        let of =
            |run: &Value| self.pointers.iter().filter_map(|pointer| run.pointer(pointer)?.as_f64()).reduce(f64::max);
        runs.iter().try_fold(0.0, |worst: f64, run| Some(worst.max(of(run)?)))
    }

    fn has_changed(&self, old: f64, new: f64) -> bool {
        let less = old.min(new);
        let more = old.max(new);
        (less == 0.0 && more > 0.0) || more - less >= self.least.max(NOISE * less)
    }

    fn text(&self, figure: Option<f64>) -> String {
        match figure {
            None => "not measured".to_owned(),
            Some(n) if self.unit.is_empty() => n.to_string(),
            Some(n) => format!("{n:.2} {}", self.unit),
        }
    }
}

/// Compares the worst runs of each scenario and mode.
pub fn compare(old: &Value, new: &Value) -> ReportComparison {
    let before = scenarios(old);
    let after = scenarios(new);
    let names = before.keys().chain(after.keys());
    let mut out = ReportComparison {
        old_version: text(old, "version").to_owned(),
        old_begun: text(old, "begun").to_owned(),
        changes: Vec::new(),
        unchanged: 0,
        unmatched: names.filter(|name| before.contains_key(*name) != after.contains_key(*name)).cloned().collect(),
        other_conditions: Vec::new(),
    };
    let differs = |pointer: &str| old.pointer(pointer) != new.pointer(pointer);
    out.other_conditions.extend(differs("/host/cpus").then_some("processors"));
    out.other_conditions.extend(differs("/host/debug_build").then_some("optimization"));
    out.other_conditions.extend((differs("/store/url") || differs("/store/endpoint")).then_some("object storage"));
    if let Some((old, new)) = old.get("options").zip(new.get("options")) {
        out.other_conditions
            .extend(OPTIONS.iter().filter(|(_, field)| old.get(field) != new.get(field)).map(|(name, _)| name));
    }
    for (scenario, old_runs, new_runs) in after.iter().filter_map(|(name, runs)| Some((name, before.get(name)?, runs)))
    {
        let mut add = |measure, old, new, is_better| {
            out.changes.push(FigureChange { scenario: scenario.clone(), measure, old, new, is_better });
        };
        if let Some((was, is)) = verdict(old, old_runs).zip(verdict(new, new_runs)).filter(|(was, is)| was != is) {
            add("verdict", was.word.to_owned(), is.word.to_owned(), is < was);
        }
        for measure in &MEASURES {
            let was = measure.worst(old_runs);
            let is = measure.worst(new_runs);
            match (was, is) {
                (None, None) => {}
                (Some(was), Some(is)) if !measure.has_changed(was, is) => out.unchanged += 1,
                // A time is missing if that step of the recovery did not happen.
                _ => {
                    add(measure.name, measure.text(was), measure.text(is), is.is_some() && (was.is_none() || is < was))
                }
            }
        }
        for (name, pointer) in CONDITIONS {
            let of = |runs: &[&Value]| runs.first().and_then(|run| run.pointer(pointer)).cloned();
            if of(old_runs) != of(new_runs) && !out.other_conditions.contains(&name) {
                out.other_conditions.push(name);
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn run(scenario: &str, verdict: &str, lost: u64, first_write_s: Option<f64>) -> Value {
        json!({
            "scenario": scenario, "mode": "quorum", "verdict": verdict, "nodes": 3,
            "rpo": { "writes": lost }, "rto": { "first_write_s": first_write_s },
        })
    }

    fn measures(compared: &ReportComparison) -> Vec<(&str, &str)> {
        compared.changes.iter().map(|c| (c.scenario.as_str(), c.measure)).collect()
    }

    #[test]
    fn a_report_that_was_measured_in_another_way_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (method, is_accepted) in [(None, false), (Some(METHOD), true), (Some(METHOD + 1), false)] {
            let report = json!({ "method": method, "runs": [run("partition", "pass", 0, None)] });
            std::fs::write(dir.path().join("report.json"), report.to_string()).unwrap();
            assert_eq!(read(dir.path()).is_ok(), is_accepted, "{method:?}");
        }
    }

    #[test]
    fn the_judged_outage_and_the_options_are_compared() {
        let mut old =
            json!({ "runs": [run("partition", "pass", 0, Some(1.0))], "options": { "archive_interval_ms": 1000 } });
        old["runs"][0]["outage_s"] = json!(1.1);
        let mut new = old.clone();
        new["runs"][0]["outage_s"] = json!(11.7);
        new["runs"][0]["max_lag"] = json!("1s");
        new["options"]["archive_interval_ms"] = json!(100);
        let compared = compare(&old, &new);
        assert_eq!(measures(&compared), [("partition quorum", "outage")]);
        assert_eq!(compared.other_conditions, ["archive interval", "max-lag"]);
    }

    #[test]
    fn changes_beyond_the_noise_are_better_or_worse() {
        let old = ["faster", "same", "lossy", "stuck", "gone"].map(|name| run(name, "pass", 0, Some(1.0)));
        let mut new = [
            run("faster", "pass", 0, Some(0.7)),
            run("same", "pass", 0, Some(1.2)),
            run("lossy", "pass", 0, Some(1.0)),
            run("lossy", "fail", 1, Some(1.0)),
            run("stuck", "pass", 0, None),
        ];
        new[0]["nodes"] = json!(5);
        let compared = compare(&json!({ "runs": old }), &json!({ "runs": new }));
        let changes: Vec<_> = compared.changes.iter().map(|c| (c.scenario.as_str(), c.measure, c.is_better)).collect();
        let expected = [
            ("faster quorum", "first write", true),
            ("lossy quorum", "verdict", false),
            ("lossy quorum", "lost writes", false),
            ("stuck quorum", "first write", false),
        ];
        assert_eq!(changes, expected);
        assert_eq!((compared.unchanged, compared.other_conditions), (5, vec!["nodes"]));
        assert_eq!(compared.unmatched, ["gone quorum"]);
    }
}
