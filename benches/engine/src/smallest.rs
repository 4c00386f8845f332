//! The workload `one-key`: what a store costs before it has data.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::report::Line;
use crate::{Options, engines, system};

/// Time for the background threads of an engine to allocate what they want to have ready.
const SETTLE_TIME: Duration = Duration::from_millis(1500);

/// Writes one key, closes the store, and measures its size and what opening it reads.
pub fn run(options: &Options, name: &str, dir: &Path) -> Result<Line> {
    let engine = engines::open(name, dir, options.cache_mib)?;
    engine.put_synced(b"key", b"value")?;
    std::thread::sleep(SETTLE_TIME);
    let while_open = allocated_bytes(dir)?;
    drop(engine);
    let allocated_bytes = allocated_bytes(dir)?.max(while_open);
    let read_bytes = || system::read_bytes().unwrap_or_default();
    let before = read_bytes();
    let start = Instant::now();
    let engine = engines::open(name, dir, options.cache_mib)?;
    ensure!(engine.get(b"key", &mut |_| ())?, "the key is missing");
    let seconds = start.elapsed().as_secs_f64();
    let open_read_bytes = read_bytes() - before;
    Ok(Line {
        engine: name.to_owned(),
        workload: "one-key".to_owned(),
        round: options.round,
        ops: 1,
        seconds,
        ops_per_second: 1.0 / seconds,
        keys: 1,
        allocated_bytes,
        open_read_bytes,
        ..Line::default()
    })
}

/// Returns the disk space of all files in a directory, with logs. The holes of sparse files do not count.
fn allocated_bytes(dir: &Path) -> Result<u64> {
    let mut all = 0;
    for entry in std::fs::read_dir(dir)? {
        let (entry, of) = entry.and_then(|entry| entry.metadata().map(|of| (entry, of)))?;
        all += if of.is_dir() { allocated_bytes(&entry.path())? } else { of.blocks() * 512 };
    }
    Ok(all)
}
