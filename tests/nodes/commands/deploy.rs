//! Checks that the files in `deploy/` and the runbooks use only commands, flags, configuration keys and metrics that exist.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mainstay_cli::Cli;
use mainstay_node::codes::{Cause, Code};
use mainstay_node::config::KEYS;
use mainstay_proto::v1::WriteRequest;
use mainstay_proto::v1::kv_client::KvClient;

use crate::support::system::first_screen;
use crate::support::web::http;
use crate::support::{BINARY, Cluster, Scratch, TestNode, mainstay, succeed, until};
use clap::Parser;

fn deploy(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(deploy(name)).unwrap()
}

/// Returns what follows `start` in each line.
fn after<'a>(text: &'a str, start: &str) -> Vec<&'a str> {
    text.lines().filter_map(|l| l.trim().strip_prefix(start)).map(str::trim).collect()
}

#[test]
fn commands_and_configuration_keys_exist() {
    let unit = read("mainstay.service");
    let compose = read("compose.yaml");
    let image = read("Dockerfile");
    let started = after(&unit, "ExecStart=/usr/local/bin/mainstay");
    let in_compose = after(&compose, "command:");
    let in_unit = after(&unit, "#   mainstay");
    let by_hand = after(&compose, "#   docker compose -f deploy/compose.yaml exec node1 mainstay");
    let commands = [started, in_compose, in_unit, by_hand].concat();
    assert_eq!(commands.len(), 6, "{commands:?}");
    for command in commands {
        let words = ["mainstay"].into_iter().chain(command.split_whitespace());
        Cli::try_parse_from(words).unwrap_or_else(|e| panic!("{command}: {e}"));
    }
    let chart = read("helm/mainstay/templates/cluster.yaml");
    let variables: Vec<String> = [&compose, &image, &chart]
        .iter()
        .flat_map(|text| text.split(|c: char| !c.is_ascii_uppercase() && c != '_'))
        .filter(|word| word.starts_with("MAINSTAY__"))
        .map(str::to_owned)
        .collect();
    assert!(variables.len() > 5, "{variables:?}");
    for variable in variables {
        assert!(KEYS.iter().any(|k| k.variable() == variable), "{variable} is not a configuration key");
    }
    let checked = mainstay(&["config", "check", deploy("mainstay.toml").to_str().unwrap()]);
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    let reference = read("../docs/reference/configuration.md");
    assert!(reference.contains(&read("mainstay.toml")), "the reference shows another file");
}

#[test]
fn every_deployment_lets_a_stopping_node_archive() {
    let seconds = |file: &str, start: &str| -> i32 {
        let text = read(file);
        let (_, rest) = text.split_once(start).unwrap_or_else(|| panic!("{file} lacks {start}"));
        rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap()
    };
    let chart = "helm/mainstay/templates/cluster.yaml";
    let limits = [
        seconds("mainstay.service", "TimeoutStopSec="),
        seconds("compose.yaml", "stop_grace_period: "),
        seconds("Dockerfile", "--stop-timeout "),
        seconds(chart, "terminationGracePeriodSeconds: ") - seconds(chart, "command: [timeout, \""),
    ];
    assert!(limits.iter().all(|&limit| limit >= 60), "{limits:?}");
    let order = after(&read("mainstay.service"), "After=").join(" ");
    assert!(order.contains("remote-fs.target") && order.contains("var-backups-mainstay.mount"), "{order}");
}

fn runbooks() -> Vec<(String, String)> {
    let files = std::fs::read_dir(deploy("../docs/runbooks")).unwrap().map(|f| f.unwrap().path());
    let mut pages: Vec<_> = files
        .filter(|path| !path.ends_with(".DS_Store"))
        .map(|path| (path.file_name().unwrap().to_str().unwrap().to_owned(), std::fs::read_to_string(path).unwrap()))
        .collect();
    pages.sort();
    pages
}

#[test]
fn alerts_dashboards_and_runbooks_name_only_metrics_that_exist() {
    let reference = read("../docs/reference/metrics.md");
    let known: BTreeSet<_> =
        reference.lines().filter_map(|l| l.strip_prefix("| `")?.split(['`', '{']).next()).collect();
    let exists = |name: &str| {
        let of_histogram = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
        known.contains(name) || of_histogram.is_some_and(|name| known.contains(name))
    };
    let mut texts = runbooks();
    let boards: Vec<_> = std::fs::read_dir(deploy("dashboards"))
        .unwrap()
        .map(|f| f.unwrap().file_name())
        .filter(|name| name != ".DS_Store")
        .collect();
    texts.extend(boards.iter().map(|name| {
        let name = format!("dashboards/{}", name.to_str().unwrap());
        let text = read(&name);
        let board: serde_json::Value = serde_json::from_str(&text).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert!(board["panels"].as_array().unwrap().len() > 5, "{name}");
        (name, text)
    }));
    texts.extend(["alerts.yml", "alerts.test.yml", "alerts.timing.test.yml"].map(|name| (name.to_owned(), read(name))));
    let mut used = 0;
    for (name, text) in &texts {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for metric in words.filter(|word| word.starts_with("mainstay_")) {
            assert!(exists(metric), "{name}: there is no metric {metric}");
            used += 1;
        }
    }
    assert!(used > 100, "found only {used} metrics");
    assert!(!exists("mainstay_no_such_metric"));
    let codes = texts.iter().flat_map(|(_, text)| text.split("result=~\"").skip(1));
    for code in codes.flat_map(|rest| rest.split('"').next().unwrap().split('|')) {
        assert!(Code::parse(code).is_some(), "there is no error code {code}");
    }

    // The binary contains the same files.
    assert_eq!(succeed(&["generate", "alerts"]), read("alerts.yml"));
    let scratch = Scratch::new();
    let dir = scratch.join("boards");
    succeed(&["generate", "dashboards", dir.to_str().unwrap()]);
    for name in &boards {
        let written = std::fs::read_to_string(dir.join(name)).unwrap();
        assert_eq!(written, read(&format!("dashboards/{}", name.to_str().unwrap())));
    }
}

#[test]
fn the_alert_for_failing_requests_and_its_runbook_have_the_codes_that_the_cluster_causes() {
    let of_cluster = Code::ALL.iter().filter(|code| code.meaning().cause == Cause::Cluster);
    let codes: Vec<_> = of_cluster.map(|code| code.as_str()).collect();
    let selector = format!("result=~\"{}\"", codes.join("|"));
    assert!(read("alerts.yml").contains(&selector), "MainstayRequestsFailing must have {selector}");
    let runbook = read("../docs/runbooks/requests-failing.md");
    for code in codes {
        assert!(runbook.contains(&format!("`{code}`")), "the runbook does not explain {code}");
    }
}

#[tokio::test]
#[ignore = "needs curl"]
async fn every_alert_has_a_runbook_and_its_commands_work() {
    let alerts = read("alerts.yml");
    let pages = runbooks();
    let names = after(&alerts, "- alert:");
    let links = after(&alerts, "runbook: mainstay runbook");
    let linked = succeed(&["generate", "alerts", "--runbook-url", "https://example.com/pages/"]);
    assert_eq!(names.len(), links.len());
    for (name, link) in names.iter().zip(&links) {
        let page = pages.iter().find(|(file, _)| file.strip_suffix(".md") == Some(*link));
        let (_, text) = page.unwrap_or_else(|| panic!("{name}: there is no {link}"));
        assert!(text.lines().next().unwrap().contains(name), "{link} does not explain {name}");
        assert_eq!([link, name].map(|name| succeed(&["runbook", name])), [&text[..]; 2]);
        assert!(linked.contains(&format!(" runbook_url: https://example.com/pages/{link}.md\n")), "{linked}");
    }
    for (file, text) in pages.iter().filter(|(file, text)| file != "README.md" && text.contains("curl ")) {
        assert!(text.contains("(README.md#set-up-your-shell)"), "{file} does not say what curl needs with TLS");
    }

    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--repository", &bucket]);
    cluster.start();
    succeed(&["backup", "create", "--endpoints", &cluster.endpoint_list()]);
    let path = format!("{}:{}", Path::new(BINARY).parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut count = 0;
    for (file, text) in pages.iter().filter(|(file, _)| file != "README.md") {
        // The commands of another page may have moved the role.
        let primary = cluster.whole().await.node_id;
        let node = cluster.node(primary);
        let data = node.data.to_str().unwrap().to_owned();
        let http = http(node);
        let node_address = node.client.clone();
        let blocks = text.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
        // `tests/procedures.sh` runs the blocks that need a node's machine, or that change the cluster.
        let is_disaster = ["all-nodes-lost.md", "backups-deleted.md"].contains(&file.as_str());
        let is_procedure = |block: &&str| is_disaster || ["sudo ", "cert renew"].iter().any(|c| block.contains(c));
        for line in blocks
            .filter(|block| !is_procedure(block))
            .flat_map(str::lines)
            .map(str::trim)
            .filter(|line| !line.is_empty())
        {
            if line.split('#').next().unwrap().trim() == "mainstay top" {
                let screen = first_screen(Command::new(BINARY).args(["top", "--endpoints", &node_address]));
                assert!(screen.iter().any(|line| line.contains("busiest keys")), "{file}: {screen:#?}");
                continue;
            }
            let command = line.replace("localhost:7402", &http).replace("/var/lib/mainstay/data", &data);
            let out = Command::new("sh")
                .args(["-c", &command])
                .current_dir(scratch.path())
                .env("PATH", &path)
                .env("MAINSTAY_ENDPOINTS", cluster.endpoint_list())
                .env("MAINSTAY_REPOSITORY", &bucket)
                .stdin(Stdio::null())
                .output()
                .unwrap();
            // Code 3 means that something needs attention, which is what an operator wants to know.
            let is_good = matches!(out.status.code(), Some(0 | 3)) && !(out.stdout.is_empty() && out.stderr.is_empty());
            assert!(is_good, "{file}: {line}: {}\n{}", out.status, String::from_utf8_lossy(&out.stderr));
            count += 1;
        }
        // Commands in the text are not executed, but they must be valid.
        for command in text.split("`mainstay ").skip(1).map(|rest| rest.split('`').next().unwrap()) {
            let command = command.replace(" ID", " 4");
            let words = ["mainstay"].into_iter().chain(command.split_whitespace());
            Cli::try_parse_from(words).unwrap_or_else(|e| panic!("{file}: {command}: {e}"));
        }
    }
    assert!(count > 30, "found only {count} commands");
}

#[test]
#[ignore = "needs curl"]
fn the_runbooks_say_how_curl_works_with_tls() {
    let start = read("../docs/runbooks/README.md");
    let command = start.lines().rfind(|l| l.starts_with("curl ")).unwrap();
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 1);
    cluster.start();
    let command = command.replace("localhost:7402", &http(cluster.node(1))).replace("alice", "admin");
    let curl =
        Command::new("sh").args(["-c", &format!("{command}/metrics")]).current_dir(scratch.join("certs")).output();
    let out = curl.unwrap();
    assert!(String::from_utf8_lossy(&out.stdout).contains("mainstay_role"), "{command}: {out:?}");
}

/// Sends a write without operations, which is invalid, as a part of this trace.
async fn send_bad_write(addr: &str, trace: &str) {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let mut node = KvClient::new(endpoint.connect().await.unwrap());
    let mut request = tonic::Request::new(WriteRequest::default());
    request.metadata_mut().insert("traceparent", format!("00-{trace}-00f067aa0ba902b7-01").parse().unwrap());
    node.write(request).await.unwrap_err();
}

#[tokio::test]
async fn the_log_has_one_line_for_each_event_and_names_the_trace_of_a_request() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    let debug = [("MAINSTAY_LOG_FORMAT", "json"), ("MAINSTAY_LOG", "info,mainstay=debug")];
    node.env.extend(debug.map(|(name, value)| (name.to_owned(), value.to_owned())));
    node.start();
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    send_bad_write(&node.client, trace).await;
    until("a base backup", || async { node.log() }, |log| log.contains("backup_created")).await;
    node.stop();
    let log = node.log();
    let lines: Vec<serde_json::Value> = log.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
    for event in ["started", "role_changed", "backup_created", "stopping"] {
        assert_eq!(lines.iter().filter(|l| l["event"] == event).count(), 1, "{event}:\n{log}");
    }
    let failure = lines.iter().find(|l| l["span"]["trace_id"] == trace);
    assert_eq!(failure.unwrap_or_else(|| panic!("no line has the trace:\n{log}"))["code"], "BAD_REQUEST");
}

#[cfg(feature = "otel")]
mod traces {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use axum::body::Bytes;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::TcpListenerStream;

    use super::*;

    /// An OpenTelemetry collector that rejects everything until it is switched on.
    struct Collector {
        addr: String,
        is_on: Arc<AtomicBool>,
        accepted: mpsc::UnboundedReceiver<Bytes>,
    }

    impl Collector {
        async fn start() -> Self {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addr = listener.local_addr().unwrap().to_string();
            let is_on = Arc::new(AtomicBool::new(false));
            let (sender, accepted) = mpsc::unbounded_channel();
            let accepts = Arc::clone(&is_on);
            let export = move |message: Bytes| async move {
                let is_accepted = accepts.load(Ordering::Relaxed);
                if is_accepted {
                    sender.send(message).unwrap();
                }
                let status = if is_accepted { "0" } else { "14" };
                // An empty message, which has a header of five bytes.
                ([("content-type", "application/grpc"), ("grpc-status", status)], [0; 5])
            };
            let path = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
            let service = axum::Router::new().route(path, axum::routing::post(export));
            let server = tonic::transport::Server::builder().add_routes(service.into());
            tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
            Self { addr, is_on, accepted }
        }
    }

    #[tokio::test]
    async fn a_collector_gets_the_requests_of_a_trace() {
        let mut collector = Collector::start().await;
        let scratch = Scratch::new();
        let mut node = TestNode::new(&scratch, 1, &[]);
        node.env.push(("OTEL_EXPORTER_OTLP_ENDPOINT".into(), format!("http://{}", collector.addr)));
        node.env.push(("OTEL_BSP_SCHEDULE_DELAY".into(), "20".into()));
        node.start();
        let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
        let request = || async {
            send_bad_write(&node.client, trace).await;
            node.log()
        };
        until("a failure to send traces", request, |log| log.contains("cannot send traces")).await;
        collector.is_on.store(true, Ordering::Relaxed);
        let log = until("the end of the failure", request, |log| log.contains("receives traces again")).await;
        assert_eq!(log.matches("cannot send traces").count(), 1, "{log}");

        let message = collector.accepted.recv().await.unwrap();
        let contains = |part: &[u8]| message.windows(part.len()).any(|w| w == part);
        assert!(contains(&u128::from_str_radix(trace, 16).unwrap().to_be_bytes()), "the trace is continued");
        assert!(contains(&0x00f0_67aa_0ba9_02b7_u64.to_be_bytes()), "the span of the client is the parent");
        for text in ["mainstay", "mainstay.v1.Kv/Write", "BAD_REQUEST"] {
            assert!(contains(text.as_bytes()), "{text} is missing in {message:?}");
        }
        // This blocks the thread of the collector, which therefore does not answer. The node stops nevertheless.
        node.stop();
    }
}
