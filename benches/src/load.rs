//! What several benchmarks share: their arguments, keys and values, a closed-loop load, and medians.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Nodes;

/// Number of tasks that send requests at the same time.
pub const TASKS: usize = 64;

/// The command line of a benchmark.
#[derive(Debug, Default)]
pub struct Args {
    /// Run only long enough to show that the benchmark works.
    pub quick: bool,
    /// The file that the figures are appended to.
    pub json: Option<PathBuf>,
    part: Option<String>,
}

impl Args {
    /// Reads the arguments of a benchmark that has these parts.
    ///
    /// # Errors
    /// An argument is unknown.
    pub fn parse(parts: &[&str]) -> anyhow::Result<Self> {
        let mut parsed = Self::default();
        let mut args = std::env::args().skip(1);
        while let Some(arg) = args.next() {
            match arg.as_str() {
                "--quick" => parsed.quick = true,
                "--json" => parsed.json = Some(args.next().context("--json needs a file")?.into()),
                // Cargo passes this to every benchmark.
                "--bench" => {}
                part if parts.contains(&part) => parsed.part = Some(arg),
                other => bail!("unknown argument {other}; use {}, --quick or --json FILE", parts.join(", ")),
            }
        }
        Ok(parsed)
    }

    /// Whether a part should run.
    #[must_use]
    pub fn wants(&self, part: &str) -> bool {
        self.part.as_deref().is_none_or(|only| only == part)
    }
}

/// The result of one round.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    /// Operations per second.
    pub per_second: f64,
    /// Processor time of all nodes for each operation, in microseconds.
    pub processor_us: f64,
}

impl Rate {
    /// Times some work that consists of `count` operations.
    ///
    /// # Errors
    /// The work fails, or a node has ended.
    pub async fn of(nodes: &Nodes, count: u64, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<Self> {
        let before = nodes.usage()?;
        let start = Instant::now();
        tokio::time::timeout(Duration::from_secs(600), work).await.context("the work does not end")??;
        let per_second = count as f64 / start.elapsed().as_secs_f64();
        let processor = nodes.usage()?.since(&before).processor;
        Ok(Self { per_second, processor_us: processor.as_secs_f64() * 1e6 / count as f64 })
    }

    /// Returns the medians of several rounds.
    #[must_use]
    pub fn median(rounds: &[Self]) -> Self {
        let of = |field: fn(&Self) -> f64| median(rounds.iter().map(field)).unwrap_or(f64::NAN);
        Self { per_second: of(|rate| rate.per_second), processor_us: of(|rate| rate.processor_us) }
    }
}

/// Returns the middle one of some values, or the upper of the two in the middle.
pub fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// Calls `request` with each number below `count`, from [`TASKS`] tasks that share a client.
///
/// # Errors
/// A request fails.
pub async fn repeat<C, F>(
    client: &C,
    count: u64,
    request: impl Fn(C, u64) -> F + Send + Sync + 'static,
) -> anyhow::Result<()>
where
    C: Clone + Send + 'static,
    F: Future<Output = anyhow::Result<()>> + Send,
{
    let shared = Arc::new((AtomicU64::new(0), request));
    let task = |_| {
        let shared = Arc::clone(&shared);
        let client = client.clone();
        async move {
            let (next, request) = &*shared;
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return Ok(());
                }
                request(client.clone(), number).await?;
            }
        }
    };
    (0..TASKS).map(task).collect::<JoinSet<_>>().join_all().await.into_iter().collect()
}

/// Returns the key with this number. It has 16 bytes.
#[must_use]
pub fn key(number: u64) -> Vec<u8> {
    format!("key-{number:012}").into_bytes()
}

/// Returns a value that cannot be compressed.
#[must_use]
pub fn random_value(bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    fastrand::fill(&mut value);
    value
}

/// Returns a value that differs for each number. Half of it can be compressed.
#[must_use]
pub fn value(number: u64, bytes: usize) -> Vec<u8> {
    let mut value = vec![b'v'; bytes];
    let mut state = number.wrapping_add(1);
    for word in value[..bytes / 2].as_chunks_mut().0 {
        state = (state ^ (state >> 29)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        *word = state.to_le_bytes();
    }
    value
}
