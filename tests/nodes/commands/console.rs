//! The console in a real browser, and the events and the report of a failover.

use std::process::Command;

use mainstay_client::{Client, History, Write};

use crate::support::web::{Browser, get, http, request};
use crate::support::{BINARY, Cluster, Scratch, TestNode, json, succeed, until};

/// Waits until all replicas know how fresh their data is. Before, a new primary cannot say how long writes had to wait.
async fn replicas_can_measure(cluster: &Cluster, primary: u64) {
    for node in cluster.nodes.iter().filter(|n| n.id != primary) {
        until("a fresh replica", || async { get(node, "/replica?max_lag=1s").0 }, |code| *code == 200).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_is_in_the_events_and_in_the_report() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let endpoints = cluster.endpoint_list();
    succeed(&["put", "k", "1", "--endpoints", &endpoints]);
    let old = cluster.settled().await.node_id;
    replicas_can_measure(&cluster, old).await;
    cluster.node(old).kill();
    succeed(&["put", "k", "2", "--endpoints", &endpoints]);
    let new = cluster.primary().await.node_id;
    let report = || async { json(&["incident", "report", "--since", "10m", "--endpoints", &endpoints], &[3]) };
    let is_measured = |r: &serde_json::Value| r["interruptions"].as_array().is_some_and(|all| !all.is_empty());
    let report = until("a measured failover", report, is_measured).await;
    let failover = &report["interruptions"][0];
    assert_eq!(failover["is_planned"], false, "{report:#}");
    assert!(failover["what"].as_str().unwrap().starts_with(&format!("node {new} took over")), "{report:#}");
    // The election starts only after the old primary was silent for a while.
    assert!(report["interrupted_ms"].as_u64().unwrap() > 100, "{report:#}");
    assert_eq!(report["missing"].as_array().unwrap().len(), 1, "{report:#}");

    cluster.node(old).start();
    replicas_can_measure(&cluster, cluster.whole().await.node_id).await;
    succeed(&["cluster", "switchover", "--endpoints", &endpoints]);
    let measured = || async { json(&["incident", "report", "--since", "10m", "--endpoints", &endpoints], &[0]) };
    let is_second = |r: &serde_json::Value| r["interruptions"][1]["is_planned"] == true;
    until("a measured switchover", measured, is_second).await;
    let text = succeed(&["incident", "report", "--since", "10m", "--endpoints", &endpoints]);
    assert!(text.contains("in 2 interruptions. No acknowledged write is known to be lost."), "{text}");
    assert!(text.contains("(planned)"), "{text}");
    let events = succeed(&["events", "--since", "10m", "--endpoints", &endpoints]);
    let took_over = events.lines().filter(|l| l.contains("  took_over  ")).count();
    assert_eq!(took_over, 2, "{events}");
    // Any node knows the events of all.
    let (code, text) = get(cluster.node(old), "/v1/events?since=10m");
    assert_eq!((code, text.matches("took_over").count()), (200, 2), "{text}");
}

/// Runs a command of the page in a shell, as it was copied. Returns its output.
fn run_copied(command: &str, code: i32, variables: &[(&str, &str)]) -> String {
    let script = command.replacen("mainstay undo", "mainstay undo --yes", 1).replacen("mainstay", "\"$0\"", 1);
    let out = Command::new("sh").args(["-c", &script, BINARY]).envs(variables.iter().copied()).output().unwrap();
    assert_eq!(out.status.code(), Some(code), "{command}: {out:?}");
    String::from_utf8(out.stdout).unwrap()
}

/// Clicks `write` or `range` in a row of the history, counted from 1. Returns the command that the page offers.
async fn choose(browser: &Browser, row: usize, action: &str) -> String {
    browser.click(&format!("#history tbody tr:nth-child({row}) .{action}"));
    browser.until_text("#undo-text", "mainstay undo").await
}

async fn list_changes(browser: &Browser, prefix: &str, rows: usize) {
    browser.value(&format!("$('prefix').value = '{prefix}'"));
    browser.click("#list-changes");
    until_rows(browser, rows).await;
}

async fn until_rows(browser: &Browser, rows: usize) {
    let count = || async { browser.value("$('history').tBodies[0].rows.length") };
    until("the changes", count, |shown| *shown == rows).await;
}

async fn value_of(client: &Client, key: &str) -> Option<String> {
    client.get(key).await.unwrap().map(|entry| String::from_utf8(entry.value).unwrap())
}

/// Finds keys with odd names and a deleted key, and runs the commands that undo their last change in a shell.
async fn check_keys(browser: &Browser, cluster: &Cluster) {
    const HTML: &str = "<img src=x><b>bold</b>";
    let client = cluster.client();
    let keys: [&[u8]; 3] = [b"-it's <b>$HOME</b> `id`", b"..", b"\xff\n"];
    for key in keys {
        client.put(key, HTML).await.unwrap();
        client.put(key, "wrong").await.unwrap();
    }
    browser.click("#list-keys");
    browser.until_text("#keys", "-it's <b>$HOME</b> `id`").await;
    for (n, key) in keys.into_iter().enumerate() {
        browser.click(&format!("#keys tbody tr:nth-child({}) button", n + 1));
        browser.until_text("#value", "wrong").await;
        browser.until_text("#history", HTML).await;
        assert_eq!(browser.value("document.querySelectorAll('.browser b, .browser img').length"), 0);
        run_copied(&choose(browser, 1, "write").await, 0, &[]);
        assert_eq!(client.get(key).await.unwrap().unwrap().value, HTML.as_bytes());
    }
    client.delete("..").await.unwrap();
    browser.click("#list-changes");
    browser.until_text("#history", "deleted").await;
    run_copied(&choose(browser, 1, "write").await, 0, &[]);
    browser.until_text("#undo-note", "the whole write").await;
    assert!(client.get("..").await.unwrap().is_some());

    choose(browser, 2, "range").await;
    browser.until_text("#undo-text", " --all").await;
    browser.until_text("#undo-note.bad-text", "every key in the whole database").await;
    assert_eq!(browser.value("$('undo-needs').textContent"), "");
}

/// Undoes a range of changes that is longer than the first list.
async fn check_range(browser: &Browser, client: &Client, variables: &[(&str, &str)]) {
    client.write(Write::new().put("shop/a", "good").put("shop/b", "good")).await.unwrap();
    let first = client.write(Write::new().put("shop/a", "wrong").put("other", "good")).await.unwrap().lsn;
    for n in 0..60 {
        client.put(format!("shop/new/{n}"), "wrong").await.unwrap();
    }
    let last = client.put("shop/b", "wrong").await.unwrap().lsn;
    client.put("shop/b", "later").await.unwrap();
    list_changes(browser, "shop/", 50).await;
    choose(browser, 2, "write").await;
    browser.click("#more-changes");
    until_rows(browser, 65).await;
    assert_eq!(browser.value("$('more-changes').hidden"), true);
    let command = choose(browser, 63, "range").await;
    assert!(command.ends_with(&format!("--to {} --until {last} --prefix=shop/", first - 1)), "{command}");
    assert_eq!(browser.value("document.querySelectorAll('#history .chosen').length"), 62);
    run_copied(&command, 3, variables);
    for (key, value) in
        [("shop/a", Some("good")), ("shop/b", Some("later")), ("shop/new/0", None), ("other", Some("good"))]
    {
        assert_eq!(value_of(client, key).await.as_deref(), value, "{key}");
    }
}

/// Lists and undoes a change that only the archive has.
async fn check_archive(browser: &Browser, client: &Client, variables: &[(&str, &str)]) {
    client.put("old/a", "forgotten").await.unwrap();
    client.put("old/a", "wrong").await.unwrap();
    client.drop_history().await.unwrap();
    let changes = async || client.history_with(History::prefix("old/")).await.unwrap().changes.len();
    until("the end of the history", changes, |changes| *changes == 1).await;
    list_changes(browser, "old/", 1).await;
    browser.until_text("#older-needs", "MAINSTAY_KEY_FILE").await;
    let listed = run_copied(&browser.until_text("#older-text", "--since").await, 0, variables);
    assert!(listed.contains("forgotten"), "{listed}");
    run_copied(&choose(browser, 1, "write").await, 0, variables);
    browser.until_text("#undo-needs", "MAINSTAY_KEY_FILE").await;
    assert_eq!(value_of(client, "old/a").await.as_deref(), Some("forgotten"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and chromedriver"]
async fn the_console_offers_commands_that_undo_changes_in_a_browser() {
    const TOKEN: &str = "the-token-of-the-administrator-of-this-test";
    let scratch = Scratch::new();
    let browser = Browser::start(&scratch.join("browser")).await;
    std::fs::write(scratch.join("token"), TOKEN).unwrap();
    let token_file = format!("--set=access.admin_token_file={}", scratch.join("token").display());
    let mut node =
        TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--set=access.users=true", &token_file]);
    node.start();
    let client = Client::builder().endpoints([&node.client]).token(TOKEN).token_without_tls().connect().unwrap();
    browser.open(&format!("http://{}/", http(&node)));
    browser.sign_in(TOKEN).await;
    browser.until_text("#backups", "1 base backup").await;

    let variables = [("MAINSTAY_TOKEN", TOKEN), ("MAINSTAY_TOKEN_WITHOUT_TLS", "true")];
    check_range(&browser, &client, &variables).await;
    browser.until_text("#undo-needs", "MAINSTAY_TOKEN, and MAINSTAY_TOKEN_WITHOUT_TLS=true").await;
    check_archive(&browser, &client, &variables).await;
}

/// Checks the legend of an idle chart, and that a message can contain code, but no HTML.
fn check_texts(browser: &Browser) {
    let idle = "(state.points.unshift({ time_us: 0, replica_lag_ms: {}, writes: { p50_us: 1, p99_us: 2 } }), \
                legend(charts()[1], { writes: {} }).map((key) => key.textContent))";
    assert_eq!(browser.value(idle), serde_json::json!(["median", "p99", "no writes"]));
    let shown = browser.value("messageElement('p', '<b> `<i>` `mainstay runbook //x` `').innerHTML");
    assert_eq!(shown, "&lt;b&gt; <code>&lt;i&gt;</code> <code>mainstay runbook //x</code> `");
}

async fn check_backups(browser: &Browser, scratch: &Scratch) {
    browser.until_text("#loss-all-note", "RPO of 10 min: met").await;
    browser.until_text("#recovery-note", "RTO of 60 min").await;
    browser.click_when_enabled("#backup").await;
    let result = browser.until_text("#result", "The backup contains all writes up to LSN").await;
    browser.until_text("#backups", &scratch.bucket()).await;
    let lsn = result.rsplit(' ').next().unwrap().trim_end_matches('.');
    let newest = || async { browser.value("document.querySelector('#bases td.number')?.textContent") };
    until("the backup in the list", newest, |shown| shown == lsn).await;
    browser.click("#restore");
    let command = browser.until_text("#command-text", "mainstay restore").await;
    let command = command.replace('\'', "");
    let restored = scratch.join("restored").display().to_string();
    let args = command.split(' ').skip(1).map(|word| if word == "./restored" { &restored } else { word });
    succeed(&args.chain(["--dry-run"]).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and chromedriver"]
async fn the_console_shows_and_operates_the_cluster_in_a_browser() {
    let scratch = Scratch::new();
    let abroad = Scratch::new();
    let browser = Browser::start(&scratch.join("browser")).await;
    let args = ["--repository", &scratch.bucket(), "--set", "recovery.rpo=10m", "--set", "recovery.rto=1h"];
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &args);
    cluster.nodes.iter_mut().for_each(|node| node.args.extend(["--zone".to_owned(), format!("z{}", node.id)]));
    cluster.start();
    let old = cluster.whole().await.node_id;
    // Any node shows the whole cluster.
    let replica = cluster.nodes.iter().find(|n| n.id != old).unwrap();
    browser.open(&format!("http://{}/", http(replica)));
    browser.until_text("#survival", "Survives the failure of any 1 node now").await;
    browser.until_text("#failures", "1 node").await;
    assert_eq!(browser.value("document.querySelectorAll('#nodes tbody tr').length"), 3);
    let nodes = browser.until_text("#nodes tbody", "primary").await;
    assert!(["replica", env!("CARGO_PKG_VERSION"), "of log"].iter().all(|text| nodes.contains(text)), "{nodes}");
    let id = json(&["status", "--endpoints", &cluster.endpoint_list()], &[0, 3])["cluster"].as_str().unwrap()[..8]
        .to_owned();
    browser.until_text("#name", &format!("cluster {id}")).await;
    browser.until_text("#losses tbody", "resume by themselves").await;
    check_keys(&browser, &cluster).await;
    check_texts(&browser);
    check_backups(&browser, &scratch).await;

    let mut us = TestNode::new(&abroad, 1, &[]);
    us.start();
    let invitation = succeed(&["link", "invite", "--name", "eu", "--endpoints", &cluster.endpoint_list()]);
    std::fs::write(abroad.join("invitation"), invitation).unwrap();
    succeed(&["link", "join", abroad.join("invitation").to_str().unwrap(), "--name", "us", "--endpoints", &us.client]);
    browser.until_text("#links tbody", &us.client).await;
    browser.until_text("#name", "cluster eu").await;

    let to: u64 = browser.value("document.querySelector('#target').value").as_str().unwrap().parse().unwrap();
    let last = cluster.nodes.iter().find(|n| n.id != old && n.id != to).unwrap();
    let has_copied = |(_, trend): &(u16, String)| trend.contains(&format!("\"primary\":{old},"));
    until("a sample of the primary", || async { get(last, "/v1/trend") }, has_copied).await;
    let last = http(last);
    replicas_can_measure(&cluster, old).await;
    browser.click("#switch");
    browser.click("#yes");
    browser.until_text("#result", &format!("Node {to} is the primary now")).await;
    assert_eq!(cluster.whole().await.node_id, to);
    browser.until_text("#events", "as an operator requested").await;

    browser.open(&format!("http://{}/", http(cluster.node(old))));
    browser.until_text("#survival", "Survives the failure of any 1 node now").await;
    cluster.node(old).kill();
    browser.until_text("#others", "Open the console of node").await;
    browser.click(&format!("#others a[href='http://{last}']"));
    browser.until_text("#survival", "Survives no node failure now").await;
    assert_eq!(browser.value("document.querySelector('#verdict').className"), "warning");
    browser.until_text("#nodes tbody", "does not answer").await;
    browser.until_text("#attention a[href$=node-lost]", "mainstay runbook node-lost").await;
    // The page is new, and the node that took the first samples is gone.
    browser.until_text("#writes-chart .failover", &format!("node {to}")).await;
    browser.until_text("#lag-chart svg", " ms").await;
    assert_ne!(browser.value("document.querySelectorAll('#lag-chart polyline').length"), 0);
    // Only that node has this event.
    let promotion = format!("node {to} is the primary now");
    browser.until_text("#events", &promotion).await;
    browser.until_text("#events-note", &format!("node {old} (")).await;
    cluster.node(to).kill();
    browser.until_text("#events-note", &format!("node {to} (")).await;
    assert!(browser.value("$('events').textContent").as_str().unwrap().contains(&promotion));
    browser.until_text("#survival", "There is no primary now").await;
    assert_eq!(browser.value("document.querySelector('#verdict').className"), "bad");
    browser.until_text("#next-step", &format!("Start node {}", old.min(to))).await;
    browser.until_text("#next-step", "not all may be needed").await;
    browser.until_text("#promote", &format!("--destroyed {},{}", old.min(to), old.max(to))).await;
}

/// The console redraws itself at any moment, also between the steps of a click.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and chromedriver"]
async fn a_click_reaches_only_its_button_on_a_page_that_changes_in_a_browser() {
    // `Browser::click` calls `scrollIntoView` once in each attempt, after it has found the element.
    const COVERED: &str = "wanted.scrollIntoView = () => cover.hidden = !cover.hidden";
    const REPLACED: &str = "wanted.scrollIntoView = () => wanted.replaceWith(wanted.cloneNode(true))";
    const MOVED: &str = "addEventListener('mousemove', () => wanted.before(other), { once: true })";
    let scratch = Scratch::new();
    let browser = Browser::start(&scratch.join("browser")).await;
    for change in [COVERED, REPLACED, MOVED] {
        browser.open(&format!(
            "data:text/html,<button id=wanted>same</button><button id=other>same</button>\
             <div id=cover hidden style='position: fixed; inset: 0'></div>\
             <script>clicks = []; document.onclick = (event) => clicks.push(event.target.id); {change}</script>"
        ));
        browser.click("#wanted");
        assert_eq!(browser.value("clicks"), serde_json::json!(["wanted"]), "{change}");
    }
}

#[test]
fn a_node_serves_the_runbooks_that_the_console_links_to() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    assert_eq!(get(&node, "/runbooks/no-primary"), (200, succeed(&["runbook", "no-primary"])));
    assert_eq!(get(&node, "/runbooks/other").0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_pages_cannot_change_the_cluster() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    let address = http(cluster.node(1));
    let post = |headers: &[&str]| request(&address, "POST", "/v1/switchover", headers, "").0;
    assert_eq!(post(&[]), 403);
    assert_eq!(post(&["mainstay-console: 1", "origin: http://evil.example"]), 403);
    assert_eq!(post(&["mainstay-console: 1", "host: evil.example", "origin: http://evil.example"]), 403);
    let own = format!("origin: http://{address}");
    assert_eq!(post(&["mainstay-console: 1", &own]), 409, "the only node has nobody to hand over to");
}
