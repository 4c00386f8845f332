//! `mainstay generate`: files that belong to this version. Shell completions and man pages are made from the same
//! definitions as `--help`; alerts and dashboards are those of `deploy/`. The links in `embedded/` make them a part of
//! the package.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, CommandFactory, Subcommand};
use clap_complete::Shell;
use mainstay_node::codes::Exit;
use url::Url;

use crate::{Cli, output};

/// The alert rules for Prometheus.
const ALERTS: &str = include_str!("../../embedded/alerts.yml");

/// The dashboards for Grafana, with the names of their files.
const DASHBOARDS: [(&str, &str); 3] = [
    ("overview.json", include_str!("../../embedded/dashboards/overview.json")),
    ("durability.json", include_str!("../../embedded/dashboards/durability.json")),
    ("storage.json", include_str!("../../embedded/dashboards/storage.json")),
];

/// Generate completions, man pages, alerts and dashboards
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay generate alerts > /etc/prometheus/mainstay.yml
  mainstay generate dashboards /var/lib/grafana/dashboards
  mainstay generate completions bash > /etc/bash_completion.d/mainstay
  mainstay generate man /usr/local/share/man/man1")]
pub enum GenerateCommand {
    /// Print the completions for a shell
    Completions(CompletionsArgs),
    /// Write a man page for each command
    Man(ManArgs),
    /// Print the alert rules for Prometheus
    #[command(after_help = "\
Examples:
  mainstay generate alerts > /etc/prometheus/mainstay.yml
  mainstay generate alerts --runbook-url https://git.example.com/mainstay/runbooks

Add the file to `rule_files` in prometheus.yml. Each alert names its runbook.")]
    Alerts {
        /// Also link each alert to URL/NAME.md, your copy of its runbook
        #[arg(long, value_name = "URL")]
        runbook_url: Option<Url>,
    },
    /// Write the dashboards for Grafana
    Dashboards(DashboardsArgs),
}

/// Print the completions for a shell
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay generate completions bash > /etc/bash_completion.d/mainstay
  mainstay generate completions zsh > /usr/local/share/zsh/site-functions/_mainstay
  mainstay generate completions fish > ~/.config/fish/completions/mainstay.fish")]
pub struct CompletionsArgs {
    /// The shell
    shell: Shell,
}

/// Write a man page for each command
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay generate man /usr/local/share/man/man1
  mainstay generate man ./man && man -l ./man/mainstay-restore.1")]
pub struct ManArgs {
    /// Directory for the pages; it is created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Write the dashboards for Grafana
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay generate dashboards /var/lib/grafana/dashboards
  mainstay generate dashboards .

Import the files in Grafana, or let it load the directory.")]
pub struct DashboardsArgs {
    /// Directory for the files; it is created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

fn alerts(runbook_url: Option<&Url>) -> String {
    let with_link = |line: &str| match runbook_url.zip(line.split_once("runbook: mainstay runbook ")) {
        Some((url, (indent, name))) => {
            format!("{line}\n{indent}runbook_url: {}/{name}.md\n", url.as_str().trim_end_matches('/'))
        }
        None => format!("{line}\n"),
    };
    ALERTS.lines().map(with_link).collect()
}

#[expect(
    clippy::disallowed_methods,
    reason = "other users must read these files, but the store's directories are private"
)]
fn create_dir(dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
}

#[expect(clippy::disallowed_methods, reason = "the operator's files, not those of the store")]
fn write_dashboards(dir: &Path) -> anyhow::Result<()> {
    create_dir(dir)?;
    for (name, text) in DASHBOARDS {
        let path = dir.join(name);
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

fn print(text: &[u8]) -> anyhow::Result<()> {
    let mut out = output::stdout();
    out.write_all(text)?;
    out.flush()?;
    Ok(())
}

pub(crate) fn run(command: GenerateCommand) -> anyhow::Result<Exit> {
    match command {
        GenerateCommand::Alerts { runbook_url } => print(alerts(runbook_url.as_ref()).as_bytes())?,
        GenerateCommand::Dashboards(args) => write_dashboards(&args.dir)?,
        GenerateCommand::Completions(args) => {
            // The generator panics if its output fails, so that a closed pipe must not reach it.
            let mut script = Vec::new();
            clap_complete::generate(args.shell, &mut Cli::command(), "mainstay", &mut script);
            print(&script)?;
        }
        GenerateCommand::Man(args) => {
            create_dir(&args.dir)?;
            clap_mangen::generate_to(crate::help::with_globals_once(), &args.dir)
                .with_context(|| format!("cannot write to {}", args.dir.display()))?;
        }
    }
    Ok(Exit::Ok)
}
