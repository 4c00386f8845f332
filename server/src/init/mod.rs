//! `mainstay init`: writes the certificates, keys and settings of a new cluster into one folder. It contacts nothing.
//!
//! [`Setup`] checks all arguments before `folder.rs` writes the first file. The folder appears as a whole, or not at all.

mod folder;
mod hosts;
mod setup;
mod steps;
mod texts;

use std::path::PathBuf;

use clap::Args;
use mainstay_node::codes::Exit;
use serde::Serialize;

use crate::{GlobalArgs, output};
use setup::Setup;

/// Write the certificates, keys and settings of a new cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay init prod db1.example.com db2.example.com db3.example.com \\
    --repository s3://my-bucket/prod --rpo 1m --rto 15m
  mainstay init prod db1 db2 db3 --witness db3 --zone a=db1 --zone b=db2 --zone c=db3 \\
    --repository s3://my-bucket/prod --copy-to s3://other-bucket/prod
  mainstay init trial localhost:7410 localhost:7420 localhost:7430    # on this machine

The command contacts nothing, never overwrites a file, and prints the next steps. Keep the folder safe: it has the key
of the CA and the key of the backups, and you need it to recover the cluster.")]
pub struct InitArgs {
    /// Folder to create
    folder: PathBuf,
    /// Host name or IP of each node, optionally with a port
    ///
    /// A node serves clients at that port, 7400 by default. It uses the next two ports for its peers and for HTTP.
    #[arg(value_name = "HOST[:PORT]", required = true, value_delimiter = ',')]
    hosts: Vec<String>,
    /// URL of the repository for backups, such as s3://BUCKET/PREFIX
    ///
    /// Required, unless all nodes run on this machine. They then use a directory in the folder.
    #[arg(long, value_name = "URL")]
    repository: Option<String>,
    /// URL of a second repository, which the cluster keeps as a copy of the first one
    #[arg(long, value_name = "URL")]
    copy_to: Option<String>,
    /// Maximum age of the writes that the loss of all nodes may lose, such as 1m
    #[arg(long, value_name = "DURATION", value_parser = duration_text)]
    rpo: Option<String>,
    /// Maximum time to restore the cluster from the repository, such as 15m
    #[arg(long, value_name = "DURATION", value_parser = duration_text)]
    rto: Option<String>,
    /// One of the hosts that only votes, and stores no data
    #[arg(long, value_name = "HOST")]
    witness: Option<String>,
    /// A zone and its hosts, such as eu-west-1a=db1,db2; repeat it for each zone
    #[arg(long, value_name = "ZONE=HOSTS")]
    zone: Vec<String>,
}

/// Checks a duration, and keeps it as the user has written it.
fn duration_text(text: &str) -> Result<String, String> {
    mainstay_status::format::time::parse_duration(text).map(|_| text.to_owned())
}

#[derive(Serialize)]
struct InitOutput<'a> {
    folder: &'a str,
    shell_file: String,
    nodes: Vec<NodeOutput<'a>>,
    warnings: &'a [String],
}

#[derive(Serialize)]
struct NodeOutput<'a> {
    node: u64,
    endpoint: String,
    folder: String,
    part: &'static str,
    zone: Option<&'a str>,
}

pub(crate) fn run(global: &GlobalArgs, args: InitArgs) -> anyhow::Result<Exit> {
    let setup = Setup::new(args)?;
    folder::create(&setup)?;
    let warnings = steps::warnings(&setup);
    let nodes = setup.nodes.iter().map(|node| NodeOutput {
        node: node.id,
        endpoint: node.host.client(),
        folder: setup.path(&node.name()),
        part: node.part.as_str(),
        zone: node.zone.as_deref(),
    });
    let created = InitOutput {
        folder: &setup.folder,
        shell_file: setup.path(texts::SHELL_FILE),
        nodes: nodes.collect(),
        warnings: &warnings,
    };
    output::print(global.output, &created, || steps::text(&setup))?;
    if global.output == output::OutputFormat::Table {
        for warning in &warnings {
            output::eprint(format!("warning: {warning}"));
        }
    }
    Ok(Exit::Ok)
}
