//! Measures what a year costs, for `docs/reference/performance.md`. The commands run in the binary that `MAINSTAY_BINARY` names.

#![allow(clippy::disallowed_methods, reason = "a measurement of real processes")]

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::old_log::timestamp;
use super::old_repository::{HistorySize, OldRepository, SECOND_US};
use super::{Cost, costs_of_a_failover, costs_of_restores, now_us};

/// A cluster with 100 GiB, and a log object each second.
const YEAR: HistorySize = HistorySize { days: 365, seconds_per_object: 1, tables: 3200 };

fn print(days: u64, task: &str, Cost { listings, others, bytes }: Cost, more: &str) {
    println!(
        "{days} days, {task}: {listings} listings, {others} other requests, {:.1} MiB{more}",
        bytes as f64 / f64::from(1 << 20)
    );
}

/// Runs a command. Returns its peak memory in KiB, which only Linux shows.
fn run(old: &OldRepository, words: &str) -> Option<u64> {
    let dir = tempfile::tempdir().unwrap();
    let binary = std::env::var("MAINSTAY_BINARY").expect("set MAINSTAY_BINARY");
    let url = format!("s3://bucket/p?endpoint={}&region=us-east-1", old.bucket.endpoint());
    let mut command = Command::new(binary);
    command.args(words.split(' ')).args(["--repository", &url]).current_dir(&dir).stdout(Stdio::null());
    let mut child = command.envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")]).spawn().unwrap();
    let status = format!("/proc/{}/status", child.id());
    let mut peak = None;
    loop {
        let text = std::fs::read_to_string(&status).unwrap_or_default();
        peak = text.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok()).or(peak);
        if let Some(end) = child.try_wait().unwrap() {
            assert!(matches!(end.code(), Some(0 | 3)), "{words} ended with {end}");
            return peak;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[tokio::test]
#[ignore = "a measurement that takes a quarter of an hour"]
async fn what_the_commands_cost_after_a_year() {
    for days in [YEAR.days / 10, YEAR.days] {
        let old = OldRepository::new(HistorySize { days, ..YEAR }, now_us());
        let to_time = format!("restore --data restored --to-time {}", timestamp(old.base_us + 5 * SECOND_US));
        for words in [
            "restore --data restored --to-latest",
            &to_time,
            "backup verify --latest",
            "backup list",
            "backup prune --dry-run --keep 1y",
            "report audit --since 30d",
            "report audit --since 365d",
            "backup verify --sample 0%",
        ] {
            let began = Instant::now();
            let mut peak = None;
            let cost = Cost::of(&[&old.bucket], async { peak = run(&old, words) }).await;
            print(
                days,
                words,
                cost,
                &format!(", {:?} MiB of memory, {:.1?}", peak.map(|kib| kib >> 10), began.elapsed()),
            );
        }
    }
}

#[tokio::test]
#[ignore = "a measurement that takes several minutes"]
async fn what_the_tasks_cost_after_a_year() {
    for days in [YEAR.days / 10, YEAR.days] {
        let [old, copy] = [now_us(); 2].map(|now_us| OldRepository::new(HistorySize { days, ..YEAR }, now_us));
        let mut costs = Box::pin(costs_of_a_failover(&old, &copy.into_copy())).await;
        costs.extend(Box::pin(costs_of_restores(&OldRepository::new(old.shape, now_us()))).await);
        costs.into_iter().for_each(|(task, cost)| print(days, task, cost, ""));
    }
}
