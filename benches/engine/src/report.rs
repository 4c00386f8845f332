//! The format of results, and the tables at the end.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

/// The result of one workload on one engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Line {
    pub engine: String,
    pub workload: String,
    pub round: u32,
    pub ops: u64,
    pub seconds: f64,
    pub ops_per_second: f64,
    /// Latency of a sample of the operations, in microseconds.
    pub p50_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    /// Durability of a normal write.
    pub durability: String,
    pub keys: u64,
    pub value_bytes: usize,
    /// Size of the store's files after the workload, or 0 if it was not measured.
    pub disk_bytes: u64,
    /// The part of `disk_bytes` that contains old versions for reads of the past.
    pub history_bytes: u64,
    /// Size of the other files, divided by the compressed size of all keys and values. 0 if it was not measured.
    pub space_amplification: f64,
    /// Maximum memory of the process so far, in MiB.
    pub rss_mib: u64,
    /// Memory of the process at the end of the workload, in MiB.
    pub rss_now_mib: u64,
    /// Statistics of the engine.
    pub notes: String,
    /// Writes per second of the thread that writes during a read workload, or 0 if there is none.
    pub concurrent_writes_per_second: f64,
    /// In workload `sustained`: operations in the slowest second, divided by those in the median second.
    pub worst_second: f64,
    /// In workload `one-key`: the disk space of the store with its log, and what opening it reads.
    pub allocated_bytes: u64,
    pub open_read_bytes: u64,
    /// Whether a shape has reached its time limit. Its bytes are then unknown.
    pub ended_early: bool,
    /// In a shape: the bytes written to all files, and those of flushes and compactions alone.
    pub written_bytes: Option<u64>,
    pub table_bytes: Option<u64>,
}

impl Line {
    /// Formats the result for the terminal.
    pub fn shown(&self) -> String {
        let mut out = format!(
            "{:<19} {:<17} {:>11.0} op/s  p50 {:>8.1}  p99 {:>8.1}  p99.9 {:>8.1} us  {:>5}/{} MiB",
            self.engine,
            self.workload,
            self.ops_per_second,
            self.p50_us,
            self.p99_us,
            self.p999_us,
            self.rss_now_mib,
            self.rss_mib
        );
        if self.disk_bytes > 0 {
            let _ = write!(out, "  {} MiB on disk", self.disk_bytes >> 20);
        }
        if self.history_bytes > 0 {
            let _ = write!(out, ", {} MiB of it history", self.history_bytes >> 20);
        }
        if self.space_amplification > 0.0 {
            let _ = write!(out, "  space {:.2}", self.space_amplification);
        }
        if self.concurrent_writes_per_second > 0.0 {
            let _ = write!(out, ", with {:.0} writes/s", self.concurrent_writes_per_second);
        }
        if self.worst_second > 0.0 {
            let _ = write!(out, "  worst second {:.0} %", self.worst_second * 100.0);
        }
        if self.allocated_bytes > 0 {
            let _ =
                write!(out, "  {} KiB on disk, {} KiB read", self.allocated_bytes >> 10, self.open_read_bytes >> 10);
        }
        if let Some(bytes) = self.written_bytes {
            let _ = write!(out, "  {:.0} MB written", bytes as f64 / 1e6);
        }
        if self.ended_early {
            let _ = write!(out, "  out of time after {} operations", self.ops);
        }
        if !self.notes.is_empty() {
            let _ = write!(out, "\n    {}", self.notes);
        }
        out
    }
}

/// A table at the end: its title, its number of decimal places, and the figure of a line.
type Figure = (&'static str, usize, fn(&Line) -> Option<f64>);

const FIGURES: [Figure; 7] = [
    ("operations/s", 0, |l| Some(l.ops_per_second)),
    ("writes/s beside", 0, |l| Some(l.concurrent_writes_per_second).filter(|rate| *rate > 0.0)),
    ("p99, us", 1, |l| Some(l.p99_us).filter(|us| *us > 0.0)),
    ("MB written", 0, |l| l.written_bytes.map(|bytes| bytes as f64 / 1e6)),
    ("MB of tables", 1, |l| l.table_bytes.map(|bytes| bytes as f64 / 1e6)),
    ("KiB on disk", 0, |l| (l.allocated_bytes > 0).then_some((l.allocated_bytes >> 10) as f64)),
    ("KiB read to open", 0, |l| (l.allocated_bytes > 0).then_some((l.open_read_bytes >> 10) as f64)),
];

/// The values of a figure in all rounds.
struct Spread {
    min: f64,
    median: f64,
    max: f64,
}

impl Spread {
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let min = *values.first()?;
        let max = *values.last()?;
        Some(Self { min, median: values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]), max })
    }

    fn text(&self, decimals: usize) -> String {
        format!("{:.decimals$} ({:.decimals$}-{:.decimals$})", self.median, self.min, self.max)
    }
}

/// Returns the tables with all results. A ratio compares the first engine with another one in the same round.
pub fn tables(lines: &[Line]) -> String {
    let engines = distinct(lines.iter().map(|l| l.engine.as_str()));
    let workloads = distinct(lines.iter().map(|l| l.workload.as_str()));
    let rounds = |workload: &str, engine: &str| {
        lines.iter().filter(|l| l.workload == workload && l.engine == engine).collect::<Vec<_>>().into_iter()
    };
    let mut out = "\nEach figure is the median of the rounds, with the lowest and the highest.\n".to_owned();
    for line in lines.iter().filter(|line| line.ended_early) {
        let Line { engine, workload, round, ops, .. } = line;
        let _ = writeln!(out, "In round {round}, {engine} ran out of time in {workload}, after {ops} operations.");
    }
    for (title, decimals, figure) in FIGURES {
        out += &table(title, &workloads, &engines, |w, e| {
            Some(Spread::of(rounds(w, e).filter_map(figure))?.text(decimals))
        });
    }
    let Some((first, others)) = engines.split_first() else { return out };
    let ratio = |workload: &str, other: &str| {
        Spread::of(
            rounds(workload, first).zip(rounds(workload, other)).map(|(a, b)| a.ops_per_second / b.ops_per_second),
        )
    };
    let mean = |other| {
        let logarithms: Option<f64> = workloads.iter().map(|w| Some(ratio(w, other)?.median.ln())).sum();
        Some(format!("{:.2}", (logarithms? / workloads.len() as f64).exp()))
    };
    out += &table(&format!("{first} to"), &workloads, others, |w, e| Some(ratio(w, e)?.text(2)));
    out + &row("geometric mean", others.iter().copied().map(mean).collect())
}

/// Returns each name once, in the order of their first appearance.
fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = std::collections::BTreeSet::new();
    names.filter(|name| seen.insert(*name)).collect()
}

/// Returns nothing for a table without a figure.
fn table(title: &str, rows: &[&str], columns: &[&str], cell: impl Fn(&str, &str) -> Option<String>) -> String {
    let body: String = rows.iter().map(|name| row(name, columns.iter().map(|c| cell(name, c)).collect())).collect();
    let header = row(title, columns.iter().map(|name| Some((*name).to_owned())).collect());
    if body.is_empty() { body } else { format!("\n{header}{body}") }
}

/// Returns nothing for a row without a figure.
fn row(name: &str, cells: Vec<Option<String>>) -> String {
    if cells.iter().all(Option::is_none) {
        return String::new();
    }
    cells.iter().fold(format!("{name:<18}"), |row, cell| format!("{row} {:>29}", cell.as_deref().unwrap_or("-"))) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_compare_the_engines_within_each_round() {
        let mut lines = Vec::new();
        for (engine, workload, rates) in [
            ("mainstay", "scan", [10.0, 300.0, 200.0]),
            ("rocksdb", "scan", [5.0, 100.0, 400.0]),
            ("mainstay", "queue", [8.0, 80.0, 40.0]),
            ("rocksdb", "queue", [1.0, 8.0, 10.0]),
        ] {
            let line = Line { engine: engine.to_owned(), workload: workload.to_owned(), ..Line::default() };
            lines.extend(rates.map(|ops_per_second| Line { ops_per_second, ..line.clone() }));
        }
        lines[11].ended_early = true;
        let text = tables(&lines).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains("rocksdb ran out of time in queue"), "{text}");
        assert!(text.contains("operations/s mainstay rocksdb scan 200 (10-300) 100 (5-400)"), "{text}");
        assert!(
            text.ends_with("to rocksdb scan 2.00 (0.50-3.00) queue 8.00 (4.00-10.00) geometric mean 4.00"),
            "{text}"
        );
        assert!(!text.contains("MB written"), "unknown is not zero: {text}");
    }
}
