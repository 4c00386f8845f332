//! Incidents whose cause the first screen of `du`, `top` or the console must name, and who may see those keys.

use std::process::Command;
use std::time::Duration;

use mainstay_client::{Client, Consistency, ReadOptions, Scan, Write};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::{PutRequest, RangeRequest};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::etcd::{channel, enable, prefix};
use crate::security::plain_users::{ADMIN, client, with_users};
use crate::support::system::first_screen;
use crate::support::web::{Browser, exchange, get, request};
use crate::support::{Cluster, Scratch, check_refusal, json, succeed, until};

const USERS: u64 = 40_000;
/// A key that would move the cursor of a terminal, and add elements to a page.
const HOSTILE: &str = "<b>\x1b[2J</b>";

/// Returns bytes that cannot be compressed.
fn noise(bytes: usize) -> Vec<u8> {
    let rng = SeededRng::new(1);
    (0..bytes / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

/// Writes the innocent data, which has most of the live keys and bytes.
async fn put_users(client: &Client) {
    for part in 0..4 {
        let keys = (part..USERS).step_by(4).map(|n| format!("user/{n}"));
        client.write(keys.fold(Write::new(), |write, key| write.put(key, [7; 100]))).await.unwrap();
    }
}

/// Returns the token of a new user.
async fn add_user(cluster: &Cluster, name: &str, role: &str, prefixes: &[Vec<u8>]) -> String {
    let admin = client(cluster, ADMIN);
    admin.create_user(name, role, prefixes, false).await.unwrap();
    let token = admin.create_token(name).await.unwrap().token;
    for node in &cluster.nodes {
        let status =
            async || request(&node.http, "GET", "/metrics", &[&format!("authorization: Bearer {token}")], "").0;
        until("the token", status, |code| *code == 200).await;
    }
    token
}

/// Clients that repeat their requests until this is dropped.
struct Load<'a>(&'a Cluster, JoinSet<()>);

impl<'a> Load<'a> {
    /// Starts a client that reads and writes all users evenly.
    async fn innocent(cluster: &'a Cluster) -> Self {
        put_users(&client(cluster, ADMIN)).await;
        let mut load = Self(cluster, JoinSet::new());
        let work = |client: Client, n: u64| async move {
            let key = |m| format!("user/{}", (n * 8 + m) * 7_919 % USERS);
            let _ = futures::future::join_all((0..8).map(|m| client.get(key(m)))).await;
            let _ = client.put(key(0), [8; 100]).await;
        };
        load.add("web", 100, work).await;
        load
    }

    /// Adds a user who pauses this many milliseconds between two rounds. Returns after the rounds of about two seconds.
    async fn add<F>(&mut self, user: &str, pause_ms: u64, work: impl Fn(Client, u64) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let client = client(self.0, &add_user(self.0, user, "read-write", &[]).await);
        let (rounds, mut done) = tokio::sync::watch::channel(0);
        self.1.spawn(async move {
            for n in 1..u64::MAX {
                work(client.clone(), n).await;
                rounds.send_replace(n);
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
        });
        done.wait_for(|n| *n >= 2_000 / pause_ms).await.unwrap();
    }
}

fn command(cluster: &Cluster, token: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mainstay"));
    command
        .args(args)
        .args(["--token-without-tls", "--endpoints", &cluster.endpoint_list()])
        .env("MAINSTAY_TOKEN", token);
    command
}

/// Returns the first `count` rows of the table whose head begins with `head`.
fn rows<'a>(screen: &'a [String], head: &str, count: usize) -> impl Iterator<Item = &'a String> {
    screen.iter().skip_while(move |line| !line.starts_with(head)).skip(1).take(count)
}

fn has(line: &str, words: &[&str]) -> bool {
    words.iter().all(|word| line.contains(word))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn du_and_top_name_a_rewritten_key_and_its_writer() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 1);
    let mut load = Load::innocent(&cluster).await;
    let admin = client(&cluster, ADMIN);
    let value = noise(256 << 10);
    admin.put("jobs/7/name", "report").await.unwrap();
    for _ in 0..80 {
        admin.put("jobs/7/state", value.clone()).await.unwrap();
    }
    let screen = first_screen(&mut command(&cluster, ADMIN, &["du"]));
    let [jobs, users] = &Vec::from_iter(rows(&screen, "STORED", 2))[..] else { panic!("{screen:#?}") };
    assert!(has(jobs, &["20.0", "256.03 KiB", " 2 ", "jobs/"]) && has(users, &["40000", "user/"]), "{screen:#?}");
    assert!(screen.iter().any(|line| line.starts_with("jobs/7/state takes 20.0")), "{screen:#?}");
    // The archive, the flush and the watches each have a line only while they are behind.
    let readers = screen.iter().filter(|line| line.contains("is retained for")).count();
    assert!(readers <= 3 && screen.len() == 9 + readers, "{screen:#?}");
    assert!(screen.iter().any(|line| line.contains("estimated")), "{screen:#?}");
    let many = first_screen(&mut command(&cluster, ADMIN, &["du", "user/"]));
    assert!(many.len() <= 24 && many.iter().any(|line| line.contains("of a sample")), "{many:#?}");
    assert!(
        many.iter().any(|line| has(line, &[" 40000 ", "(total)"])) && many.iter().all(|line| line.len() <= 80),
        "{many:#?}"
    );

    admin.write(Write::new().delete_prefix("jobs/")).await.unwrap();
    let screen = first_screen(&mut command(&cluster, ADMIN, &["du"]));
    assert!(rows(&screen, "STORED", 1).any(|row| has(row, &["20.0", " 0 B ", "jobs/"])), "{screen:#?}");

    let value = noise(256 << 10);
    let rewrite = move |client: Client, _| {
        let value = value.clone();
        async move { drop(client.put("jobs/8/state", value).await) }
    };
    load.add("scheduler", 50, rewrite).await;
    let screen = first_screen(&mut command(&cluster, ADMIN, &["top"]));
    assert!(screen.len() <= 25, "{screen:#?}");
    assert!(rows(&screen, "BUSIEST KEYS", 3).any(|row| has(row, &["jobs/8/state", "scheduler at"])), "{screen:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_names_a_hot_counter_and_its_caller() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 3);
    let mut load = Load::innocent(&cluster).await;
    let count = |client: Client, _| async move {
        let _ = futures::future::join_all((0..200).map(|_| client.increment("stats/hits", 1))).await;
    };
    load.add("tracker", 100, count).await;
    let screen = first_screen(&mut command(&cluster, ADMIN, &["top"]));
    assert!(rows(&screen, "BUSIEST KEYS", 3).any(|row| has(row, &["stats/hits ", "tracker at"])), "{screen:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_names_a_client_that_scans_everything_on_any_node() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 3);
    let mut load = Load::innocent(&cluster).await;
    let scan = |client: Client, _| async move {
        let scan = Scan::prefix("").read(ReadOptions { consistency: Consistency::Stale, at_lsn: 0 });
        let Ok(mut entries) = client.scan(scan).await else { return };
        while entries.next().await.is_ok_and(|entry| entry.is_some()) {}
    };
    load.add("export", 500, scan).await;
    let screen = first_screen(&mut command(&cluster, ADMIN, &["top"]));
    assert!(rows(&screen, "BUSIEST KEYS", 3).any(|row| has(row, &["(any key)", "export at"])), "{screen:#?}");
    // On a busy machine, writes can be much slower than this small scan, so the screen need not have it among the slow requests.
    let out = command(&cluster, ADMIN, &["top", "-o", "json"]).output().unwrap();
    let traffic: Value = serde_json::from_slice(&out.stdout).unwrap();
    let mut slow = traffic["slow_requests"].as_array().unwrap().iter();
    let scan =
        slow.find(|r| r["operation"] == "scan" && r["returned"] == USERS).unwrap_or_else(|| panic!("{traffic:#}"));
    assert_eq!([&scan["user"], &scan["key"], &scan["end"]], ["export", "", ""], "{scan}");
    let node = cluster.nodes.iter().find(|node| scan["node"] == node.id).unwrap();
    let metrics = request(&node.http, "GET", "/metrics", &[&format!("authorization: Bearer {ADMIN}")], "").1;
    let sum =
        metrics.lines().find_map(|l| l.strip_prefix("mainstay_request_duration_seconds_sum{operation=\"scan\"} "));
    let sum_us = (sum.unwrap().parse::<f64>().unwrap() * 1e6).round();
    assert!(sum_us >= scan["duration_us"].as_f64().unwrap(), "{sum:?}: {scan}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_all_protocols_are_counted_also_if_a_replica_forwards_them() {
    let scratch = Scratch::new();
    // With a single voter, a busy machine cannot cause a failover. So the replica stays one, and forwards every request.
    let mut cluster = crate::etcd::cluster(&scratch, 1);
    let learner = cluster.newcomer(&scratch, 2, "learner");
    enable(learner);
    learner.start();
    let primary = cluster.settled().await.node_id;
    let client = cluster.client();
    let replica = &cluster.nodes[1];
    let etcd = || KvClient::new(channel(replica)).max_decoding_message_size(usize::MAX);
    let large = vec![7; 8 << 20];
    let write = async |key: &'static str| match key {
        "native" => drop(client.put(key, large.clone()).await),
        "http" => drop(exchange(&replica.http, "PUT", "/v1/kv/http", &[], &large)),
        _ => drop(etcd().put(PutRequest { key: key.into(), value: large.clone().into(), ..Default::default() }).await),
    };
    let find = |list: &str, is_wanted: &dyn Fn(&Value) -> bool| {
        let traffic: Value = serde_json::from_str(&get(replica, "/v1/traffic").1).unwrap();
        traffic[list].as_array().unwrap().iter().find(|item| is_wanted(item)).cloned()
    };
    for key in ["native", "http", "etcd"] {
        let is_slow = |r: &Value| r["operation"] == "write" && r["key"] == key && r["node"] == primary;
        let is_busy = |k: &Value| k["name"] == key && k["bytes_per_second"].as_f64().unwrap() > 3e5;
        let reported = async || (write(key).await, find("slow_requests", &is_slow), find("busiest", &is_busy));
        until(key, reported, |((), slow, busy)| slow.is_some() && busy.is_some()).await;
    }
    // A fast machine needs more keys until a read is slow.
    let mut keys = 0;
    for how in ["history", "count", "parts"] {
        let found = loop {
            assert!(keys < 50 * USERS, "{how} is never slow");
            for _ in 0..4 {
                let write =
                    (keys..keys + USERS / 4).fold(Write::new(), |write, n| write.put(format!("user/{n}"), [7; 100]));
                keys += client.write(write).await.map(|_| USERS / 4).unwrap();
            }
            let returned = match how {
                "history" => (get(replica, "/v1/history?prefix=user/"), 100).1,
                "count" => (etcd().range(RangeRequest { count_only: true, ..prefix("user/") }).await.unwrap(), 0).1,
                _ => etcd().range(prefix("user/")).await.unwrap().get_ref().kvs.len() as u64,
            };
            let is_wanted = |r: &Value| r["returned"] == returned && r["skipped"] == keys - returned;
            if let Some(found) = find("slow_requests", &is_wanted) {
                break found;
            }
        };
        assert!(found["key"] == "user/" && found["end"] == "user0", "{how}: {found}");
        assert!(found["address"].as_str().unwrap().starts_with("127.0.0.1:"), "{how}: {found}");
    }
    // This scan waits at the replica for the next write.
    let scan = async || {
        let next = client.put("next", "").await.unwrap().lsn + 1;
        let address = replica.http.clone();
        let path = format!("/v1/scan?prefix=next&stale&lsn={next}");
        let scanning = tokio::task::spawn_blocking(move || request(&address, "GET", &path, &[], ""));
        tokio::time::sleep(Duration::from_millis(100)).await;
        client.put("next", "").await.unwrap();
        assert_eq!(scanning.await.unwrap().0, 200);
        find("slow_requests", &|r| r["key"] == "next" && r["operation"] == "scan" && r["returned"] == 1)
    };
    until("a slow scan over HTTP", scan, Option::is_some).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn du_advises_a_command_with_the_separator_that_groups_the_keys() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    cluster.whole().await;
    let keys = (0..1000).map(|n| format!("session-{n}"));
    cluster.client().write(keys.fold(Write::new(), |write, key| write.put(key, [7; 100]))).await.unwrap();
    let endpoints = cluster.endpoint_list();
    for (notation, separator, name) in [(None, "-", "session-"), (Some("--hex"), "2d", "73657373696f6e2d")] {
        let args = Vec::from_iter(["du", "--endpoints", &endpoints].into_iter().chain(notation));
        let advised = [&args[..], &["--separator", separator]].concat();
        let text = succeed(&args);
        assert!(text.ends_with(&format!("explain 100 %:\n  mainstay {}\n", advised.join(" "))), "{text}");
        let text = succeed(&advised);
        assert!(text.contains(&format!(" {name}\n")) && !text.contains("--separator"), "{text}");
        assert_eq!(json(&args, &[0])["unlisted"], 990);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn du_says_who_retains_the_log() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--set", "storage.memory_limit=64MiB"]);
    cluster.nodes.iter_mut().for_each(enable);
    cluster.start();
    let primary = cluster.whole().await.node_id;
    let [lost, other] = [primary % 3 + 1, (primary + 1) % 3 + 1];
    cluster.node(lost).kill();
    let client = cluster.client();
    let endpoints = cluster.endpoint_list();
    let du = async || {
        client.put("large", vec![7; 4 << 20]).await.unwrap();
        succeed(&["du", "--endpoints", &endpoints])
    };
    let readers = [&format!("retained for node {lost}\n"), "retained for watches of etcd clients"];
    until("a long log", du, |text| has(text, &readers)).await;
    let sizes = async || {
        // `du` asks the primary, which can change on a busy machine.
        let asked = cluster.primary().await.node_id;
        let log = cluster.nodes.iter().find(|node| node.id == asked).unwrap().data.join("log");
        let files = std::fs::read_dir(&log).unwrap().filter_map(|file| file.ok()?.metadata().ok());
        (files.map(|file| file.len()).sum::<u64>(), json(&["du", "--endpoints", &endpoints], &[0])["log_bytes"].take())
    };
    until("the size of the files", sizes, |(files, reported)| reported == files).await;
    // One node is left, so there is no primary.
    cluster.node(primary).kill();
    let usage = json(&["du", "--node", &cluster.node(other).client, "--hex", "--endpoints", &endpoints], &[0]);
    assert_eq!((&usage["node"], &usage["children"][0]["name"]), (&other.into(), &"6c61726765".into()), "{usage}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_reach_only_those_who_may_read_them_and_only_as_text() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 1);
    let admin = client(&cluster, ADMIN);
    let node = &cluster.nodes[0];
    let monitor = add_user(&cluster, "monitor", "monitor", &[]).await;
    let app = add_user(&cluster, "app", "read-only", &[b"app/".to_vec()]).await;
    let reader = add_user(&cluster, "reader", "read-only", &[]).await;
    admin.put("app/1", "é".repeat(500)).await.unwrap();
    let mut load = Load(&cluster, JoinSet::new());
    let work = |client: Client, _| async move { drop(client.put(format!("hidden{HOSTILE}"), vec![7; 1 << 20]).await) };
    load.add("writer", 1_000, work).await;
    let http =
        |token: &str, path: &str| request(&node.http, "GET", path, &[&format!("authorization: Bearer {token}")], "");
    // The key has a slash, so `du` lists all of it only without a separator.
    for args in [&["top"][..], &["du", "--separator", ""], &["scan", "hid"]] {
        let screen = first_screen(&mut command(&cluster, &reader, args));
        assert!(screen.iter().any(|line| has(line, &["hidden<", "[2J</b>"])), "{args:?}: {screen:#?}");
    }
    for token in [&monitor, &app] {
        let screen = first_screen(&mut command(&cluster, token, &["top"])).join("\n");
        assert!(screen.contains("primary") && !screen.contains("hidden") && screen.ends_with("q quit"), "{screen}");
        for args in [&["top", "-o", "json"][..], &["du"], &["du", "ap"]] {
            let out = command(&cluster, token, args).output().unwrap();
            assert!(!out.status.success() && !String::from_utf8_lossy(&out.stdout).contains("hidden"), "{out:?}");
        }
        assert_eq!(["/v1/traffic", "/v1/usage", "/v1/usage?prefix=ap"].map(|path| http(token, path).0), [403; 3]);
    }
    check_refusal(&command(&cluster, &app, &["du"]).output().unwrap(), "du", 1, &["app/"]);
    assert!(has(&http(&app, "/v1/usage?prefix=app/").1, &[r#""name":"app/1""#, r#""live_bytes":1005"#]));
    let bundle = scratch.join("bundle.json");
    assert!(command(&cluster, ADMIN, &["debug", "bundle", bundle.to_str().unwrap()]).status().unwrap().success());
    let shared = ["/metrics", "/v1/cluster", "/v1/events", "/v1/trend"].map(|path| http(ADMIN, path).1).concat();
    let diagnosis = format!("{:?}", admin.diagnose(&node.client, 0).await.unwrap());
    for text in [shared, diagnosis, node.log(), std::fs::read_to_string(bundle).unwrap()] {
        assert!(!text.is_empty() && !text.contains("hidden"), "{text}");
    }
    let in_terminal = first_screen(&mut command(&cluster, &app, &["scan", "app/"]));
    assert_eq!(in_terminal, [format!("app/1\t{}… (1000 B in all)", "é".repeat(128))]);
    let in_pipe = command(&cluster, &app, &["scan", "app/"]).output().unwrap().stdout;
    assert_eq!(in_pipe, format!("app/1\t{}\n", "é".repeat(500)).as_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium and chromedriver"]
async fn the_console_browses_folders_and_names_the_causes_in_a_browser() {
    let scratch = Scratch::new();
    let browser = Browser::start(&scratch.join("browser")).await;
    let cluster = with_users(&scratch, 3);
    let mut load = Load::innocent(&cluster).await;
    let admin = client(&cluster, ADMIN);
    admin.put(b"order/\xff/1", "first order").await.unwrap();
    let work = |client: Client, _| async move {
        let _ = client.put(format!("jobs/{HOSTILE}"), noise(4 << 20)).await;
        let Ok(mut entries) = client.scan(Scan::prefix("user/")).await else { return };
        while entries.next().await.is_ok_and(|entry| entry.is_some()) {}
    };
    load.add("batch", 1_000, work).await;
    let monitor = add_user(&cluster, "monitor", "monitor", &[]).await;
    let primary = admin.status_all().await.into_iter().find_map(|(_, status)| status.ok()).unwrap().primary_id;
    browser.open(&format!("http://{}/", cluster.nodes.iter().find(|node| node.id != primary).unwrap().http));
    browser.sign_in(ADMIN).await;
    let busiest = browser.until_text("#busiest tbody", "jobs/<b>\\u{1b}[2J</b>").await;
    assert!(busiest.contains("batch at 127.0.0.1:"), "{busiest}");
    browser.until_text("#all-traffic", "Show all").await;
    browser.value("$('all-traffic').click()");
    browser.until_text("#slow tbody", "scan user/…").await;
    assert_eq!(browser.value("document.querySelectorAll('#traffic b').length"), 0);
    // On a busy machine, this load causes failovers, and the console reads a folder only once.
    drop(load);
    admin.wait_archived().await.unwrap();
    browser.click("#browse");
    browser.until_text("#children tbody tr:nth-child(1)", "jobs/…").await;
    browser.until_text("#children tbody tr:nth-child(2)", "40,000").await;
    browser.until_text("#folder-note", "estimated").await;
    browser.click("#children tbody tr:nth-child(3) button");
    browser.until_text("#children tbody", "\\xff/…").await;
    browser.click("#children tbody button");
    browser.until_text("#children tbody", "order/\\xff/1").await;
    browser.click("#children tbody button");
    browser.until_text("#value", "first order").await;
    browser.click("#list-keys");
    browser.until_text("#keys tbody", "order/\\xff/1").await;
    browser.click("#browse");
    until("the folder", async || browser.value("$('folder').hidden"), |is_hidden| *is_hidden == false).await;
    browser.click("#path button");
    browser.until_text("#children tbody", "jobs/…").await;
    browser.click("#children tbody button");
    browser.until_text("#children tbody", "4.0 MiB").await;
    assert_eq!(browser.value("document.querySelectorAll('.browser b').length"), 0);

    browser.click("#sign-out");
    browser.sign_in(&monitor).await;
    browser.until_text("#viewer", "with the role monitor").await;
    assert_eq!(browser.value("$('traffic').hidden && !document.body.textContent.includes('jobs/')"), true);
}
