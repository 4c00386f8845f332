//! `mainstay debug bundle`: collects what somebody needs to find the cause of a problem. It contains no keys, no values
//! and no secrets, and it is text, so that its owner can read it before sending it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use mainstay_client::Client;
use mainstay_engine::Env;
use mainstay_engine::fs::OpenMode;
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::counted;
use mainstay_status::format::time;
use mainstay_status::{ClusterOverview, EndpointResponse, ask};
use serde::Serialize;
use serde_json::Value;

use crate::{GlobalArgs, connect, output};

/// Collect information for support
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay debug bundle problem.json")]
pub enum DebugCommand {
    /// Collect status, configuration, events and metrics of all nodes in a file, without keys, values or secrets
    Bundle(BundleArgs),
}

/// Collect status, configuration, events and metrics of all nodes in a file, without keys, values or secrets
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay debug bundle problem.json
  mainstay debug bundle cluster.json --endpoints db1:7400,db2:7400,db3:7400

Nodes that do not answer are listed with the error. Read the file before you send it: it contains host names.
Exit code 3 if a node is missing.")]
pub struct BundleArgs {
    /// File to create
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

#[derive(Serialize)]
struct Bundle {
    schema: u32,
    created: String,
    /// Version of this binary. Each node has its own.
    version: &'static str,
    cluster: ClusterOverview,
    nodes: Vec<NodeBundle>,
}

#[derive(Default, Serialize)]
struct NodeBundle {
    addr: String,
    /// Why the node is missing.
    error: Option<String>,
    version: String,
    configuration: BTreeMap<String, String>,
    events: Vec<Value>,
    metrics: Vec<String>,
}

#[derive(Serialize)]
struct BundleOutput {
    file: String,
    nodes: usize,
    missing: usize,
}

pub(crate) async fn run(global: &GlobalArgs, command: DebugCommand) -> anyhow::Result<Exit> {
    let DebugCommand::Bundle(args) = command;
    let client = connect::client(global)?;
    let answers = ask(&client).await;
    let nodes = futures::future::join_all(answers.iter().map(|answer| node(&client, answer))).await;
    let missing = nodes.iter().filter(|n| n.error.is_some()).count();
    let written = BundleOutput { file: args.file.display().to_string(), nodes: nodes.len() - missing, missing };
    let version = env!("CARGO_PKG_VERSION");
    let bundle = Bundle {
        schema: 1,
        created: time::utc(time::now_us()),
        version,
        cluster: ClusterOverview::new(&answers),
        nodes,
    };
    write(&args.file, &serde_json::to_vec_pretty(&bundle)?)?;
    output::print(global.output, &written, || {
        let missing = if missing > 0 { format!("; {missing} did not answer") } else { String::new() };
        format!("wrote {} with {}{missing}", written.file, counted(written.nodes, "node"))
    })?;
    Ok(if missing > 0 { Exit::Warnings } else { Exit::Ok })
}

async fn node(client: &Client, (addr, status): &EndpointResponse) -> NodeBundle {
    let missing = |e: String| NodeBundle { addr: addr.clone(), error: Some(e), ..NodeBundle::default() };
    let status = match status {
        Ok(status) => status,
        Err(e) => return missing(e.clone()),
    };
    match client.diagnose(addr, 0).await {
        Ok(found) => NodeBundle {
            addr: addr.clone(),
            error: None,
            version: status.version.clone(),
            configuration: found.configuration.into_iter().collect(),
            events: found.events.iter().filter_map(|e| serde_json::from_str(e).ok()).collect(),
            metrics: found.metrics.lines().filter(|l| !l.starts_with('#')).map(str::to_owned).collect(),
        },
        Err(e) => missing(e.to_string()),
    }
}

/// Creates the file, and never overwrites one.
fn write(path: &Path, text: &[u8]) -> anyhow::Result<()> {
    let file = Env::real().fs.open(path, OpenMode::CreateNew);
    let file = file.with_context(|| format!("cannot create {}", path.display()))?;
    file.write_all_at(text, 0).with_context(|| format!("cannot write {}", path.display()))
}
