//! The fields of JSON documents, the settings and the metrics, from a cluster that has seen a bit of everything.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::web::{get, http, request};
use crate::support::{Cluster, PATIENCE, Scratch, mainstay};

/// Adds a line for each field of a document. A field without a value has no type, so it is left out.
pub(super) fn describe(document: &Value, path: &str, lines: &mut BTreeSet<String>) {
    let kind = match document {
        Value::Null => return,
        Value::Object(fields) => return fields.iter().for_each(|(k, v)| describe(v, &format!("{path}.{k}"), lines)),
        Value::Array(items) => return items.iter().for_each(|v| describe(v, &format!("{path}[]"), lines)),
        Value::Bool(_) => "true or false",
        Value::Number(_) => "number",
        Value::String(_) => "text",
    };
    lines.insert(format!("{path}: {kind}"));
}

/// Runs a command and adds the fields of what it prints: one document, or one per line.
pub(super) fn run(name: &str, args: &[&str], lines: &mut BTreeSet<String>) {
    let out = mainstay(&[&name.split(' ').collect::<Vec<_>>()[..], args, &["-o", "json"]].concat());
    let text = if out.stdout.is_empty() { out.stderr } else { out.stdout };
    for document in serde_json::Deserializer::from_slice(&text).into_iter() {
        let document = document.unwrap_or_else(|e| panic!("{name}: {e}: {}", String::from_utf8_lossy(&text)));
        describe(&document, name, lines);
    }
}

const METRICS: &str = "metrics.txt";

/// Commands and their arguments. `{…}` is replaced by a path or an address.
const COMMANDS: [(&str, &str); 43] = [
    ("put", "k 1"),
    ("put", "k 2 --if-absent"),
    ("put", "counter 1"),
    ("incr", "counter"),
    ("put", "expiring 1 --ttl 1h"),
    ("get", "expiring"),
    ("get", "missing"),
    ("scan", ""),
    ("history", "k"),
    ("undo", "counter --to 1 --dry-run"),
    ("undo", "counter --to 1 --yes"),
    ("delete", "--prefix count --dry-run"),
    ("delete", "k"),
    ("export", ""),
    ("import", "{records}"),
    ("watch", "--from 1 --to 6"),
    ("status", ""),
    ("events", ""),
    ("incident report", "--since 1h"),
    ("scrub", ""),
    ("repair", ""),
    ("backup create", ""),
    ("backup restore-point", "point"),
    ("backup list", "--repository {bucket}"),
    ("backup verify", "--repository {bucket}"),
    ("backup prune", "--repository {bucket} --keep 7d --dry-run"),
    ("backup unpin", "point --repository {bucket}"),
    ("backup create-key", "{key}"),
    ("restore", "--repository {bucket} --data {restored} --to-latest --dry-run"),
    ("restore", "--repository {bucket} --data {restored} --to-latest"),
    ("inspect manifest", "{restored}"),
    ("inspect log", "{restored}"),
    ("cluster members", ""),
    ("cluster mode", "quorum"),
    ("cluster switchover", ""),
    ("cluster lost-writes", ""),
    ("config print", ""),
    ("doctor", "--data {new}"),
    ("debug bundle", "{bundle}"),
    ("drill list", ""),
    ("cert create-ca", "--dir {certs}"),
    ("cert create-client", "somebody --dir {certs}"),
    ("cert renew", "somebody --dir {certs}"),
];

const REQUESTS: [(&str, &str); 6] = [
    ("GET", "/v1/cluster"),
    ("GET", "/v1/events?since=1h"),
    ("POST", "/v1/backups"),
    ("GET", "/v1/backups"),
    ("GET", "/v1/kv/missing"),
    ("POST", "/v1/switchover"),
];

/// Adds the names of the metrics with their labels.
pub(super) fn describe_metrics(text: &str, lines: &mut BTreeSet<String>) {
    for sample in text.lines().filter(|l| !l.starts_with('#')) {
        let series = sample.rsplit_once(' ').unwrap().0;
        let name = series.split('{').next().unwrap();
        let labels = series[name.len()..].split('"').step_by(2).map(|l| l.trim_matches(['{', ',', '=', '}']));
        let labels: Vec<_> = labels.filter(|l| !l.is_empty()).collect();
        lines.insert(format!("{name}{{{}}}", labels.join(",")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_documents_and_metrics_keep_their_fields() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--repository", &scratch.bucket()]);
    cluster.start();
    cluster.settled().await;
    let endpoints = cluster.endpoint_list();
    std::fs::write(scratch.join("records"), "{\"key\":\"imported\",\"value\":\"1\"}\n").unwrap();
    let mut today = BTreeSet::new();
    for (name, args) in COMMANDS {
        let args = args.replace("{bucket}", &scratch.bucket());
        let path =
            |word: &str| word.strip_prefix('{')?.strip_suffix('}').map(|name| scratch.join(name).display().to_string());
        let mut args: Vec<String> = args.split_whitespace().map(|w| path(w).unwrap_or_else(|| w.to_owned())).collect();
        args.extend(["--endpoints".to_owned(), endpoints.clone()]);
        run(name, &args.iter().map(String::as_str).collect::<Vec<_>>(), &mut today);
    }
    let primary = cluster.settled().await.node_id;
    for (method, path) in REQUESTS {
        let (_, body) = request(&http(cluster.node(primary)), method, path, &["mainstay-console: 1"], "");
        describe(&serde_json::from_str(&body).unwrap(), &format!("{method} {path}"), &mut today);
    }
    super::check("documents.txt", &today);

    // Some metrics appear only after the new primary has measured something.
    let released = super::released(METRICS);
    let mut today = BTreeSet::new();
    let end = Instant::now() + PATIENCE;
    while today.is_empty() || !released.is_subset(&today) && Instant::now() < end {
        cluster.nodes.iter().for_each(|node| describe_metrics(&get(node, "/metrics").1, &mut today));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    super::check(METRICS, &today);
}
