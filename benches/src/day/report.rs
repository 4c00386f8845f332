//! Times the phases, and prints their figures.

use std::collections::BTreeSet;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;

use super::load::{Kind, Sample};
use super::{Day, NODES, PHASE_TIMEOUT};
use crate::Nodes;

const KINDS: [(Kind, &str); 4] =
    [(Kind::Put, "put"), (Kind::Get, "get"), (Kind::LightPut, "light put"), (Kind::Sync, "fdatasync")];

/// A phase that has ended.
pub(super) struct Phase {
    name: &'static str,
    time: Range<Instant>,
    /// The most disk space that one node has used.
    disk_gib: f64,
    memory_mib: f64,
}

impl Phase {
    pub(super) async fn run(
        name: &'static str,
        nodes: &Nodes,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Self> {
        let began = Instant::now();
        let mut disk = 0;
        let mut memory = 0;
        let watch = async {
            loop {
                let now = footprint(nodes);
                disk = disk.max(now.0);
                memory = memory.max(now.1);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = watch => {}
            done = tokio::time::timeout(PHASE_TIMEOUT, work) => done.context(name)?.context(name)?,
        }
        let disk_gib = disk as f64 / f64::from(1 << 30);
        let memory_mib = memory as f64 / f64::from(1 << 20);
        let seconds = began.elapsed().as_secs_f64();
        println!("{name}: {seconds:.1} s, up to {disk_gib:.2} GiB of disk and {memory_mib:.0} MiB of memory on a node");
        Ok(Self { name, time: began..Instant::now(), disk_gib, memory_mib })
    }
}

/// Returns the disk space and the resident memory of the node that uses most of each, in bytes.
fn footprint(nodes: &Nodes) -> (u64, u64) {
    let disk = (0..NODES).map(|node| allocated(&nodes.data(node), &mut BTreeSet::new()));
    let memory = nodes.processes().into_iter().filter_map(|pid| crate::memory(pid, "VmRSS:").ok());
    (disk.max().unwrap_or(0), memory.max().unwrap_or(0))
}

/// Returns the disk space of a directory. A file with several names counts once, and files may disappear meanwhile.
fn allocated(dir: &Path, seen: &mut BTreeSet<u64>) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => allocated(&entry.path(), seen),
        Ok(found) if seen.insert(found.ino()) => found.blocks() * 512,
        _ => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

/// Prints the table of a system. Returns the number of failed calls.
pub(super) fn print(day: &Day, system: &str, phases: &[Phase], samples: &[Sample]) -> anyhow::Result<usize> {
    let title = format!("{system}, {} GiB", day.gib);
    println!("\n{title:<28} {:>8} {:>9} {:>9} {:>9} {:>7}", "calls", "p50 ms", "p99 ms", "max ms", "errors");
    for phase in phases {
        let save = |what: &str, value, unit| {
            let workload = format!("day-{}-gib-{}-{what}", day.gib, phase.name).replace(' ', "-");
            crate::save_figure(day.json.as_deref(), &workload, system, value, unit, None)
        };
        save("time", (phase.time.end - phase.time.start).as_secs_f64(), "s")?;
        save("disk", phase.disk_gib, "GiB")?;
        save("memory", phase.memory_mib, "MiB")?;
        for (kind, name) in KINDS {
            let own = || samples.iter().filter(|s| s.kind == kind && phase.time.contains(&s.due));
            let mut times: Vec<_> = own().map(|s| s.took).collect();
            times.sort_unstable();
            let calls = times.len();
            let errors = own().filter(|s| s.error.is_some()).count();
            let percentile = |p: usize| times.get((calls * p).div_ceil(100).saturating_sub(1));
            let [p50, p99, max] = [50, 99, 100].map(|p| percentile(p).map_or(f64::NAN, |t| t.as_secs_f64() * 1e3));
            let row = if kind == Kind::Put { phase.name } else { "" };
            println!("{row:<18} {name:<9} {calls:>8} {p50:>9.1} {p99:>9.1} {max:>9.1} {errors:>7}");
            for (what, value, unit) in
                [("p50", p50, "ms"), ("p99", p99, "ms"), ("max", max, "ms"), ("errors", errors as f64, "calls")]
            {
                save(&format!("{name}-{what}"), value, unit)?;
            }
        }
    }
    let errors = || samples.iter().filter_map(|s| s.error.as_ref());
    errors().take(1).for_each(|first| println!("the first error: {first:#}"));
    Ok(errors().count())
}
