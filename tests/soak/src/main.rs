//! The soak test: plays random stories of failures, accidents and commands on real processes, and judges each by the promises of
//! the manual. See `tests/soak/README.md`.

#![expect(clippy::disallowed_methods, reason = "an outside observer, with real files and real time")]

mod catalog;
mod cluster;
mod damage;
mod judge;
mod ledger;
mod load;
mod machine;
mod node;
mod play;
mod printed;
mod search;
mod shell;
mod story;
mod system;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use futures::{StreamExt, TryStreamExt, future, stream};
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use judge::Violation;
use machine::Binaries;
use play::play;
use search::Search;
use story::{Story, parse_duration};

/// Search for broken promises, or replay stories. Exits with 1 after a finding, and with 2 if it could not play everything
#[derive(Debug, Parser)]
struct Args {
    /// Stories to replay instead of searching
    stories: Vec<PathBuf>,
    /// How long to start new stories
    #[arg(long = "for", value_name = "DURATION", default_value = "30m", value_parser = parse_duration)]
    time: Duration,
    /// Seed of the search [default: a random one]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The binary to test [default: `mainstay` in the directory of this program]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// The binary of the last release, for the feature `old-node`
    #[arg(long, value_name = "PATH")]
    old: Option<PathBuf>,
    /// Number of stories that run at the same time
    #[arg(long, value_name = "N", default_value = "4")]
    jobs: usize,
    /// How long to look for a shorter story with the same finding [default: 5m, and 0s for a replay]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    shorten: Option<Duration>,
    /// Directory for the story and the logs of each finding, and the logs of each replay
    #[arg(long, value_name = "DIR", default_value = "target/soak")]
    findings: PathBuf,
}

/// Asks until the answer is yes, at least once. Returns the last answer.
async fn until(limit: Duration, mut is_so: impl AsyncFnMut() -> anyhow::Result<bool>) -> anyhow::Result<bool> {
    let end = Instant::now() + limit;
    loop {
        let is_last = Instant::now() >= end;
        let answer = is_so().await?;
        if answer || is_last {
            return Ok(answer);
        }
        sleep(Duration::from_millis(400)).await;
    }
}

#[derive(Default)]
struct Tally {
    passed: usize,
    found: usize,
    unplayed: usize,
    /// How many pairs a search has tried, and how many there are.
    share: Option<(usize, usize)>,
    /// The start of each finding that was shortened, without its numbers.
    known: BTreeSet<String>,
}

struct Soak {
    args: Args,
    binaries: Arc<Binaries>,
    tally: Mutex<Tally>,
}

impl Soak {
    async fn replay(&self) -> anyhow::Result<()> {
        let read = |path: &PathBuf| {
            let story = Story::parse(&fs::read_to_string(path)?);
            let needs_old = story.0.iter().any(|line| line.has("old-node"));
            anyhow::ensure!(!needs_old || self.binaries.old.is_some(), "`old-node` needs --old");
            Ok((path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), story))
        };
        let read = |path| read(path).with_context(|| format!("cannot read {}", path.display()));
        let stories = self.args.stories.iter().map(read).collect::<anyhow::Result<Vec<_>>>()?;
        let replay = async |(name, story): (String, Story)| {
            let needs_mount = story.0.iter().any(|line| line.has("small-disks"));
            anyhow::ensure!(!needs_mount || machine::can_mount(), "{name}: small disks need root or user namespaces");
            self.judge(&name, &story).await.map(drop)
        };
        stream::iter(stories).map(Ok).try_for_each_concurrent(self.args.jobs, replay).await
    }

    async fn search(&self) -> anyhow::Result<()> {
        let seed = self.args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
        let missing = self.binaries.missing();
        println!("seed {seed}; left out for lack of a right, a program or a flag: {missing:?}");
        let search = Mutex::new(Search::new(seed, missing));
        let end = Instant::now() + self.args.time;
        let one = async |number: usize| {
            let draft = search.lock().next().context("no story")?;
            if let Some((happened, has_passed)) = self.judge(&format!("{seed}-{number}"), &draft.story).await? {
                search.lock().count(&draft, &happened, has_passed);
                self.tally.lock().share = Some(search.lock().share());
            }
            anyhow::Ok(())
        };
        let numbers = stream::iter(1..).take_while(|_| future::ready(Instant::now() < end));
        numbers.map(Ok).try_for_each_concurrent(self.args.jobs, one).await
    }

    /// Plays a story, and reports the result. If it could be played, returns which lines have had an effect, and whether it has passed.
    async fn judge(&self, name: &str, story: &Story) -> anyhow::Result<Option<(Vec<bool>, bool)>> {
        let began = Instant::now();
        let played = play(story, &self.binaries).await?;
        let file = self.args.findings.join(format!("{name}.story"));
        if played.result.is_err() || !self.args.stories.is_empty() {
            fs::create_dir_all(&self.args.findings)?;
            fs::write(file.with_extension("log"), played.trace)?;
        }
        let Err(error) = played.result else {
            // In a replay, these may be the point of the story.
            let idle = story.0.iter().zip(&played.happened).filter(|(_, happened)| !**happened);
            let idle: String = idle.map(|(line, _)| format!("; `{line}` had no effect")).collect();
            self.tally.lock().passed += 1;
            println!("{name}: ok, {:.0?}{idle}", began.elapsed());
            return Ok(Some((played.happened, true)));
        };
        let comment: String = format!("{error:#}").lines().map(|line| format!("# {line}\n")).collect();
        fs::write(&file, format!("{comment}{story}"))?;
        let Some(Violation { kind, what }) = error.downcast_ref() else {
            self.tally.lock().unplayed += 1;
            println!("{name}: cannot be played, see {}\n{comment}", file.display());
            return Ok(None);
        };
        self.tally.lock().found += 1;
        println!("{name}: FINDING, see {}\n{comment}", file.display());
        let is_new = self
            .tally
            .lock()
            .known
            .insert(format!("{kind}{what}").chars().filter(char::is_ascii_alphabetic).take(40).collect());
        if let Some(short) = self.shorten(story, kind, is_new).await? {
            fs::write(&file, format!("{comment}{short}"))?;
            println!("{name}: shortened to\n{short}");
        }
        Ok(Some((played.happened, false)))
    }

    /// Leaves out one step or feature after the other, as long as the same kind of promise is broken.
    async fn shorten(&self, story: &Story, kind: &str, is_new: bool) -> anyhow::Result<Option<Story>> {
        let default = if self.args.stories.is_empty() && is_new { Duration::from_secs(300) } else { Duration::ZERO };
        let end = Instant::now() + self.args.shorten.filter(|_| is_new).unwrap_or(default);
        let mut shortest = story.clone();
        let mut needed = 0;
        while let Some(shorter) = shortest.shorter().into_iter().nth(needed).filter(|_| Instant::now() < end) {
            let result = play(&shorter, &self.binaries).await?.result;
            if result.is_err_and(|e| e.downcast_ref::<Violation>().is_some_and(|broken| broken.kind == kind)) {
                shortest = shorter;
            } else {
                needed += 1;
            }
        }
        Ok(Some(shortest).filter(|shortest| shortest != story))
    }
}

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::from(2)
    })
}

fn run() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let binaries = Arc::new(Binaries::prepare(args.binary.clone(), args.old.clone())?);
    #[expect(deprecated, reason = "the nodes use the same provider")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let soak = Soak { args, binaries, tally: Mutex::default() };
    let ended = tokio::runtime::Runtime::new()?.block_on(async {
        let [term, interrupt, hangup] = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()].map(signal);
        let mut term = term?;
        let mut interrupt = interrupt?;
        let mut hangup = hangup?;
        // Dropping a story ends its processes.
        tokio::select! {
            done = async { if soak.args.stories.is_empty() { soak.search().await } else { soak.replay().await } } => done,
            _ = term.recv() => anyhow::bail!("interrupted"),
            _ = interrupt.recv() => anyhow::bail!("interrupted"),
            _ = hangup.recv() => anyhow::bail!("interrupted"),
        }
    });
    let Tally { passed, found, unplayed, share, .. } = *soak.tally.lock();
    if let Some((tried, all)) = share {
        println!("{} % of the pairs were tried: {tried} of {all}", tried * 100 / all);
    }
    println!("{passed} stories passed, {found} broke a promise, {unplayed} could not be played");
    if found > 0 {
        return Ok(ExitCode::from(1));
    }
    ended.map(|()| ExitCode::from(2 * u8::from(unplayed > 0)))
}
