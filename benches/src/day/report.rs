//! Times the phases, and prints their figures.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Context;

use super::load::{Kind, Sample};
use super::members::Members;
use super::{Day, PHASE_TIMEOUT};

const KINDS: [(Kind, &str); 4] =
    [(Kind::Put, "put"), (Kind::Get, "get"), (Kind::LightPut, "light put"), (Kind::Sync, "fdatasync")];

/// A phase that has ended.
pub(super) struct Phase {
    name: &'static str,
    time: Range<Instant>,
    /// The most that one node has used.
    disk_gib: f64,
    memory_mib: f64,
}

impl Phase {
    pub(super) async fn run(
        name: &'static str,
        members: &Members,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Self> {
        let (began, mut disk, mut memory) = (Instant::now(), 0, 0);
        let watch = async {
            loop {
                let now = members.usage();
                (disk, memory) = (disk.max(now.0), memory.max(now.1));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = watch => {}
            done = tokio::time::timeout(PHASE_TIMEOUT, work) => done.context(name)?.context(name)?,
        }
        let (disk_gib, memory_mib) = (disk as f64 / f64::from(1 << 30), memory as f64 / f64::from(1 << 20));
        let seconds = began.elapsed().as_secs_f64();
        println!("{name}: {seconds:.1} s, up to {disk_gib:.2} GiB of disk and {memory_mib:.0} MiB of memory on a node");
        Ok(Self { name, time: began..Instant::now(), disk_gib, memory_mib })
    }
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
            let (calls, errors) = (times.len(), own().filter(|s| s.error.is_some()).count());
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
