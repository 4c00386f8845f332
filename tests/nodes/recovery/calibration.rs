//! Calibrates the drill on real nodes. Each test has an answer that is known without the drill.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use mainstay_client::Client;
use mainstay_drill::ledger::Ledger;
use mainstay_drill::measure::{Clock, outage_s, sustained};
use mainstay_drill::workload::{InterimCheck, RunningLoad, Workload};

use crate::support::{BINARY, PATIENCE, Scratch, Signal, TestNode, json, until};

const SEED: u64 = 1;
const PAUSE: Duration = Duration::from_secs(3);

fn workload(scratch: &Scratch, clock: Clock) -> Arc<Workload> {
    println!("seed {SEED}");
    Workload::new(clock, Ledger::create(&scratch.join("ledger")).unwrap(), SEED, 100)
}

fn start(node: &mut TestNode) -> Client {
    node.start();
    Client::builder().endpoints([&node.client]).timeout(PATIENCE).connect().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_from_400_writes_ago_has_lost_exactly_those() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    let work = workload(&scratch, Clock::start());
    let write_400 = async |client: &Client| {
        for _ in 0..20 {
            futures::future::join_all((0..20).map(|_| work.write_next(client, 1, 0))).await;
        }
    };
    write_400(&start(&mut node)).await;
    node.stop();
    let copy = scratch.join("copy");
    assert!(Command::new("cp").arg("-Rp").args([&node.data, &copy]).status().unwrap().success());
    write_400(&start(&mut node)).await;
    node.kill();
    std::fs::remove_dir_all(&node.data).unwrap();
    std::fs::rename(copy, &node.data).unwrap();
    node.args.push("--moved".to_owned());

    let client = start(&mut node);
    for writes in [800, 1200] {
        let InterimCheck { compared, acked } = work.compare_so_far(&client).await.unwrap();
        assert_eq!((acked, compared.counts.lost), (writes, 400));
        assert_eq!(compared.lost, (401..=800).collect());
        write_400(&client).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_of_three_seconds_is_an_outage_of_at_least_that() {
    let scratch = Scratch::new();
    let clock = Clock::start();
    let mut node = TestNode::new(&scratch, 1, &[]);
    let work = workload(&scratch, clock);
    let client = start(&mut node);
    work.preload(&client).await.unwrap();
    let load = RunningLoad::with_clients(&work, std::slice::from_ref(&client), client.clone(), 20);
    let service_since = async |us| {
        until("sustained service", async || sustained(&work.samples(), us, 0, 10.0), Option::is_some).await.unwrap()
    };
    service_since(0).await;
    let fault_us = clock.us();
    node.signal(Signal::STOP);
    let stopped_us = clock.us();
    tokio::time::sleep(PAUSE).await;
    node.signal(Signal::CONT);
    let back_us = service_since(stopped_us).await;
    load.stop().await;
    let outage = outage_s(&work.samples(), fault_us, (back_us - fault_us) as f64 / 1e6);
    assert!(outage >= PAUSE.as_secs_f64(), "{outage}");
    assert_eq!(work.compare_so_far(&client).await.unwrap().compared.counts.lost, 0);
}

#[test]
fn an_archive_interval_of_ten_seconds_fails_an_rpo_of_five() {
    let drill = "drill run region-loss --archive-interval-ms 10000 --rpo-seconds 5 \
                 --nodes 1 --mode async --records 100 --duration 2s --writes-per-second 20";
    let report = json(&drill.split(' ').collect::<Vec<_>>(), &[4]);
    let run = &report["runs"][0];
    let rpo = &report["runs"][0]["rpo"];
    assert!(run["reasons"].to_string().contains("writes), objective 5 s"), "{run:#}");
    assert!(rpo["seconds"].as_f64() > Some(5.0) && rpo["is_lower_bound"] == false, "{run:#}");
    assert!(run["worst_lag_s"].as_f64() >= Some(10.0) && run["counts"]["resurrected"] == 0, "{run:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bench_does_not_pass_a_pause_of_three_seconds() {
    let scratch = Scratch::new();
    let ledgers = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let mut bench = Command::new(BINARY);
    bench.args("bench --for 1m --clients 1 --writes-per-second 200 --timeout 60s -o json".split(' '));
    bench.args(["--endpoints", &node.client, "--dir"]).arg(ledgers.path());
    let bench = bench.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let entries = async || {
        let inside = |dir: std::path::PathBuf| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let text: String = inside(ledgers.path().into()).flat_map(inside).flat_map(std::fs::read_to_string).collect();
        ["intent", "outcome"].map(|entry| text.matches(&format!(r#""entry":"{entry}""#)).count())
    };
    until("the load", entries, |[_, answered]| *answered > 100).await;
    node.signal(Signal::STOP);
    // On a busy machine, the bench may take a while to read the last responses.
    let pause = async || {
        let before = until("a client that can send no more", entries, |[sent, answered]| sent - answered >= 128).await;
        tokio::time::sleep(PAUSE).await;
        (before[1], entries().await[1])
    };
    until("a pause without responses", pause, |(before, after)| before == after).await;
    node.signal(Signal::CONT);
    assert!(Command::new("kill").args(["-INT", &bench.id().to_string()]).status().unwrap().success());

    let report: serde_json::Value = serde_json::from_slice(&bench.wait_with_output().unwrap().stdout).unwrap();
    assert!(report["longest_gap_s"].as_f64() >= Some(PAUSE.as_secs_f64()), "{report:#}");
    assert!(report["verdict"] == "partial" && report["errors"]["NOT_SENT"].as_u64() > Some(200), "{report:#}");
    assert_eq!(report["counts"]["lost"], 0, "{report:#}");
}
