//! Prints a table of interfaces and sizes, with the ratio to Redis or etcd and the 99th percentile of each cell.
//!
//! `cargo bench -p mainstay-benches --bench speed -- [WORD…] [--rounds N] [--json FILE] [--against BINARY] [--counts]`
//!
//! Words select cells: `rust`, `python`, `http`, `etcd`; `100b`, `16kib`, `256kib`, `1mib`; `put`, `get`, `scan`; `one`, `many`,
//! `tasks`. `redis-server` and `etcd` must be in `PATH`, and `python3` needs the packages of `client/python/requirements-dev.txt`.
//!
//! With `--against`, another build of the server takes the place of Redis and etcd. `--counts` prints the allocations and system
//! calls of the nodes instead, which vary much less than times.

use std::process::Command;

use anyhow::Context;
use mainstay_benches::speed::Comparison;
use mainstay_benches::{binary, counts};

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let mut comparison = Comparison { binary: binary()?, against: None, words: Vec::new(), rounds: 3, json: None };
    let mut wants_counts = false;
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} needs a value"));
        match arg.as_str() {
            "--rounds" => comparison.rounds = value()?.parse().context("--rounds needs a number")?,
            "--json" => comparison.json = Some(value()?.into()),
            "--against" => comparison.against = Some(value()?.into()),
            "--counts" => wants_counts = true,
            // Cargo passes this to every benchmark.
            "--bench" => {}
            _ => comparison.words.push(arg),
        }
    }
    if !wants_counts {
        return comparison.run().await;
    }
    if counts::is_counted() {
        return comparison.count().await;
    }
    let mut again = Command::new(std::env::current_exe()?);
    counts::run_counted(again.args(std::env::args().skip(1)).env("BENCH_BINARY", &comparison.binary))
}
