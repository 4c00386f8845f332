//! The values that flags and settings accept. Each line of the list names one of them, followed by its values and separated by tabs.

use std::collections::BTreeMap;

use clap::{Arg, Command, CommandFactory};
use mainstay_cli::Cli;
use mainstay_node::config::{Config, ConfigLayers, KEYS, ValueOrigin};

use crate::support::web::{get, request};
use crate::support::{Scratch, TestNode, mainstay, until};

const LIST: &str = "values.txt";

/// What a recording tries for each flag and setting, separated by `|`.
const CANDIDATES: &str = "0|1|3|+3|100|4096|1000000|1073741824|1.5|true|false|\
    0s|1ms|500ms|10s|1.5m|1m 30s|15 minutes|+15m|2h|7d|2w|36500d|6 months|00:01:30|PT90S|2,5s|1,500s|PT1,500S|1,500h|\
    now|yesterday|-15m|15 minutes ago|1,500s ago|@7|@1795428000|2026-01-02|2026-01-02T10:00:00Z|2026-01-02 10:00 +01:00|\
    64KiB|16M|10mb|512Mi|256 MiB|1.5GiB|1TB|1ms,20ms|every 6h|every 1,500h|0 3 * * *|7d, 30 daily|all|none|off|never";

type Parsers = BTreeMap<String, Box<dyn Fn(&str) -> bool>>;

fn add_flags(command: &Command, path: &str, parsers: &mut Parsers) {
    for arg in command.get_arguments().filter(|arg| arg.get_action().takes_values()) {
        if super::is_recording() && (arg.is_hide_set() || !arg.get_possible_values().is_empty()) {
            continue;
        }
        let name = arg.get_long().map_or_else(|| format!("<{}>", arg.get_id()), |long| format!("--{long}"));
        let alone = Arg::new("x").long("x").value_parser(arg.get_value_parser().clone());
        let alone = Command::new("x").arg(alone.allow_hyphen_values(arg.is_allow_hyphen_values_set()));
        let accepts = move |value: &str| alone.clone().try_get_matches_from(["x", "--x", value]).is_ok();
        parsers.insert(format!("{path} {name}"), Box::new(accepts));
    }
    command.get_subcommands().for_each(|sub| add_flags(sub, &format!("{path} {}", sub.get_name()), parsers));
}

fn setting_accepts(path: &str, value: &str) -> bool {
    // Some settings need one of these.
    let others =
        [("archive.repository", "file:///backups"), ("copy.repository", "file:///copy"), ("replication.mode", "async")];
    let mut layers = ConfigLayers::defaults();
    for (path, value) in others.into_iter().chain([(path, value)]) {
        layers.set(path, value.to_owned(), ValueOrigin::Flag("--set".into())).unwrap();
    }
    Config::without_data(&layers).is_ok()
}

#[test]
fn released_values_are_accepted() {
    let mut parsers = Parsers::new();
    add_flags(&Cli::command(), "mainstay", &mut parsers);
    for key in KEYS {
        parsers.insert(key.path.to_owned(), Box::new(|value| setting_accepts(key.path, value)));
    }
    if super::is_recording() {
        let lines = parsers.iter().filter(|(_, accepts)| !accepts("anything")).filter_map(|(name, accepts)| {
            let values: Vec<_> = CANDIDATES.split('|').filter(|value| accepts(value)).collect();
            (!values.is_empty()).then(|| format!("{name}\t{}", values.join("\t")))
        });
        return super::check(LIST, &lines.collect());
    }
    let released = super::released(LIST);
    assert!(released.len() > 50, "{released:?}");
    let mut refused = Vec::new();
    for (name, values) in released.iter().map(|line| line.split_once('\t').unwrap()) {
        let is_refused = |value: &&str| !parsers.get(name).is_some_and(|accepts| accepts(value));
        refused.extend(values.split('\t').filter(is_refused).map(|value| format!("{name} {value}")));
    }
    assert!(refused.is_empty(), "programs may pass these values, so warn instead of refusing them: {refused:#?}");
}

#[tokio::test]
async fn doubtful_values_keep_their_meaning_and_cause_one_warning() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    for (command, prints, warnings) in [
        ("put k 1,500s --timeout 1,500m", "", 1),
        ("history k --since 36500d", "1,500s", 0),
        ("history k --since +15m", "1,500s", 1),
        ("put flag 1 --ttl PT1,500S", "", 1),
        ("config print --set recovery.rto=1,500h --repository file:///backups", "1h 30m", 1),
        ("config print --archive-interval-ms 1,500s", "1500", 1),
    ] {
        let out = mainstay(&super::at(&node.client, command));
        let [stdout, stderr] = [&out.stdout, &out.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(out.status.success() && stdout.contains(prints), "{command}: {out:?}");
        assert_eq!(stderr.matches(" means ").count(), warnings, "{command}: {stderr}");
    }
    for since in ["36500d", "%2B15m"] {
        let events = async || get(&node, &format!("/v1/events?since={since}"));
        until("the first event", events, |(_, events)| events.contains("started")).await;
        assert_eq!(request(&node.http, "PUT", "/v1/kv/http?ttl=1,500s", &[], "1").0, 204);
    }
    assert_eq!(node.log().matches("is a decimal point").count(), 1, "{}", node.log());
    for key in ["flag", "http"] {
        until("the expiry", async || get(&node, &format!("/v1/kv/{key}")).0, |code| *code == 404).await;
    }
}
