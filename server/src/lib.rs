//! The command line: the tree of subcommands, dispatch, and the exit code. Each group of
//! subcommands has its own folder. The commands only parse, send and print; decisions belong to the node and the
//! libraries.

mod access;
mod backup;
mod cluster;
mod connect;
mod data;
mod drill;
mod failure;
mod help;
mod incomplete_output;
mod init;
mod inspect;
mod link;
mod lock;
mod notation;
mod observe;
mod one_cluster;
mod output;
mod paths;
mod private_directory;
mod progress;
mod repair;
mod server;
mod system;
mod terminal;
mod terminate;
mod usage_advice;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};

use mainstay_node::codes::Exit;
use mainstay_status::format::time;

use access::{cert, user};
use backup::restore;
use data::{delete, du, export, get, history, import, incr, put, scan, undo, watch};
pub use failure::UsageError;
use observe::{debug, doctor, events, incident, report, runbook, status, top};
pub use output::OutputFormat;
use server::{config, generate};
pub use system::raise_open_files;

/// What Mainstay is, as the first line of the help.
const ABOUT: &str = concat!(
    "A key-value store with a write-ahead log, synchronous, semi-synchronous or asynchronous replication, ",
    "snapshot backups to object storage, and point-in-time restore. It measures its RPO and RTO."
);

/// What an unoptimized build says about itself where speed matters.
const UNOPTIMIZED: Option<&str> =
    if cfg!(debug_assertions) { Some("this build is not optimized; one with `--release` is faster") } else { None };

const EXIT_CODES: &str = "\
Exit codes: 0 done, 1 failed, 2 usage, 3 done with warnings, 4 a check found a problem,
5 not found, 6 condition not met, 7 outcome unknown, 8 unavailable, 130 interrupted.";

/// The command line.
#[derive(Debug, Parser)]
#[command(name = "mainstay", version, propagate_version = true, max_term_width = 110)]
#[command(about = ABOUT, long_about = format!("{ABOUT}\n\n{EXIT_CODES}"))]
#[command(after_help = "\
Examples:
  mainstay demo                  # try a cluster on this machine, and break it
  mainstay drill run all         # measure RPO and RTO on scratch clusters
  mainstay server --data ./data  # run one node, no configuration needed
  mainstay restore --help        # the options and examples of a command")]
pub struct Cli {
    /// Options that every subcommand accepts.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
    /// End as soon as stdin is closed. For the test restores of a node, which must not write to its directory after its end.
    #[arg(long, global = true, hide = true)]
    end_with_stdin: bool,
}

const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";

/// Options that every subcommand accepts.
#[derive(Clone, Debug, Args)]
pub struct GlobalArgs {
    /// Nodes to connect to
    ///
    /// Client addresses of the cluster's nodes, HOST:PORT, separated by commas. One that answers is enough, because the
    /// command learns the other nodes from it.
    #[arg(
        long,
        global = true,
        hide_env_values = true,
        env = "MAINSTAY_ENDPOINTS",
        default_value = DEFAULT_ENDPOINT,
        value_delimiter = ','
    )]
    #[arg(value_name = "HOST:PORT", help_heading = "Global options")]
    pub endpoints: Vec<String>,
    /// Output format
    ///
    /// JSON documents carry "schema":1
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table, help_heading = "Global options")]
    pub output: OutputFormat,
    /// Maximum time for one operation, such as 500ms, 10s, 2m
    #[arg(long, global = true, default_value = "10s", value_name = "DURATION", value_parser = time::parse_duration)]
    #[arg(help_heading = "Global options", hide_short_help = true)]
    pub timeout: Duration,
    /// The certificate.
    #[command(flatten)]
    pub tls: connect::TlsArgs,
    /// File with the token of a user, if there is no certificate; or set MAINSTAY_TOKEN to the token
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options", hide_short_help = true)]
    pub token_file: Option<PathBuf>,
    /// Allow the token without TLS, on a network that you trust
    #[arg(long, global = true, env = "MAINSTAY_TOKEN_WITHOUT_TLS", value_parser = clap::builder::FalseyValueParser::new())]
    #[arg(help_heading = "Global options", hide_short_help = true)]
    pub token_without_tls: bool,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node
    Server(Box<server::ServerArgs>),
    /// Write a key
    Put(put::PutArgs),
    /// Read a key; exits with code 5 if it does not exist
    Get(get::GetArgs),
    /// Add to the number in a key and print the result
    Incr(incr::IncrArgs),
    /// Delete a key, or all keys in a range
    Delete(delete::DeleteArgs),
    /// List keys and values in key order
    Scan(scan::ScanArgs),
    /// Show the prefixes and keys that take the most space
    Du(du::DuArgs),
    /// Follow committed changes
    Watch(watch::WatchArgs),
    /// Show when and how keys were changed
    History(history::HistoryArgs),
    /// Revert one write, or the writes of a period, and keep the later ones
    Undo(undo::UndoArgs),
    /// Import records from a JSON Lines or CSV file, or from a running etcd
    Import(import::ImportArgs),
    /// Export keys and values as JSON Lines
    Export(export::ExportArgs),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Show the nodes, what a failure would lose now, and the RPO and RTO
    Status(status::StatusArgs),
    /// Watch the cluster in the terminal: nodes, load, busy keys, slow requests and events
    Top(top::TopArgs),
    /// Show what has happened in the cluster
    Events(events::EventsArgs),
    /// Print the runbook for an alert
    Runbook(runbook::RunbookArgs),
    /// Write a report about an incident
    #[command(subcommand)]
    Incident(incident::IncidentCommand),
    /// Write a page that shows whether the RPO and the RTO were met
    Report(report::ReportArgs),
    /// Check all tables and sealed log segments of running nodes for damage
    Scrub(repair::ScrubArgs),
    /// Replace damaged tables with good copies
    Repair(repair::RepairArgs),
    /// Take, list, verify and prune snapshot backups (base backups)
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Restore a data directory from a repository, as of a point in time
    Restore(restore::RestoreArgs),
    /// Try a cluster of three nodes on this machine, and break it
    Demo(drill::demo::DemoArgs),
    /// Break a scratch cluster and measure RPO and RTO
    #[command(subcommand)]
    Drill(drill::DrillCommand),
    /// Measure throughput, latency and lost writes of a running cluster
    Bench(drill::bench::BenchArgs),
    /// List, replace and promote nodes, and choose the replication mode
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Link clusters that all accept writes
    #[command(subcommand)]
    Link(link::LinkCommand),
    /// Write the certificates, keys and settings of a new cluster
    Init(init::InitArgs),
    /// Create certificates for TLS
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Create and revoke users and their tokens
    #[command(subcommand)]
    User(user::UserCommand),
    /// Show and check the configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Check this machine before a node runs on it
    Doctor(Box<doctor::DoctorArgs>),
    /// Collect information for support
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Generate completions, man pages, alerts and dashboards
    #[command(subcommand)]
    Generate(generate::GenerateCommand),
    /// Show the contents of a data directory's files, and find damage
    #[command(subcommand)]
    Inspect(inspect::InspectCommand),
}

/// Parses the command line, runs the command and reports its error.
pub fn main() -> ExitCode {
    let mut command = paths::with_home(Cli::command());
    let parsed = command.try_get_matches_from_mut(std::env::args_os());
    // A node would otherwise keep all help texts in memory.
    drop(command);
    let cli = match parsed.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)) {
        Ok(cli) => cli,
        // Only help and errors need the layout, so other commands do not pay for it.
        Err(e) => return explain(&help::command().try_get_matches().err().unwrap_or(e)),
    };
    // The command of a lock would inherit the limit, and programs that use `select` fail with a high one.
    if !matches!(cli.command, Command::Lock(_)) {
        raise_open_files();
    }
    if cli.end_with_stdin {
        #[expect(clippy::disallowed_methods, reason = "a command has no executor, and this only waits")]
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
        });
    }
    let format = cli.global.output;
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => return failure::report(&anyhow::Error::new(e).context("cannot start worker threads"), format),
    };
    let is_export = matches!(cli.command, Command::Export(_))
        || matches!(&cli.command, Command::Cluster(cluster) if cluster.is_export());
    let running = Box::pin(run(cli));
    let result =
        if is_export { runtime.block_on(incomplete_output::guard(running)) } else { runtime.block_on(running) };
    // Do not wait for a thread that is blocked reading stdin.
    runtime.shutdown_background();
    match result {
        Ok(exit) => ExitCode::from(exit.code()),
        Err(e) => failure::report(&e, format),
    }
}

/// Prints the help, the version, or what is wrong with the command line.
fn explain(e: &clap::Error) -> ExitCode {
    let format = if wants_json() { OutputFormat::Json } else { OutputFormat::Table };
    let args: Vec<_> = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect();
    if e.use_stderr() && incomplete_output::prints_keys(&args) {
        incomplete_output::mark_output();
    }
    if let Some(hint) = usage_advice::hint(e, &args) {
        return failure::report(&hint.into(), format);
    }
    if e.use_stderr() && format == OutputFormat::Json {
        let text = e.render().to_string();
        return failure::report(&failure::usage(text.trim_start_matches("error: ").trim_end()), format);
    }
    // Ignore a closed pipe: the exit code is the same.
    let _ = e.print();
    ExitCode::from(if e.use_stderr() { Exit::Usage.code() } else { Exit::Ok.code() })
}

/// Whether the command line asks for JSON, although it is invalid.
fn wants_json() -> bool {
    let args: Vec<_> = std::env::args_os().collect();
    let is_output = |arg: &OsString| arg == "-o" || arg == "--output";
    args.windows(2).any(|two| matches!(two, [flag, value] if is_output(flag) && value == "json"))
        || args.iter().any(|arg| arg == "-ojson" || arg == "--output=json")
}

async fn run(cli: Cli) -> anyhow::Result<Exit> {
    let global = one_cluster::choose(cli.global, &cli.command).await?;
    if handles_signals(&cli.command) {
        return dispatch(&global, cli.command).await;
    }
    tokio::select! {
        biased;
        result = dispatch(&global, cli.command) => result,
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

/// Whether a command handles Ctrl-C itself, to stop cleanly. Otherwise it is dropped wherever it waits. There is no default, so that
/// a new command must decide.
fn handles_signals(command: &Command) -> bool {
    match command {
        Command::Server(_)
        | Command::Import(_)
        | Command::Restore(_)
        | Command::Bench(_)
        | Command::Drill(_)
        | Command::Lock(_) => true,
        // The demo ends its scratch cluster when it is dropped.
        Command::Demo(_)
        | Command::Put(_)
        | Command::Get(_)
        | Command::Incr(_)
        | Command::Delete(_)
        | Command::Scan(_)
        | Command::Du(_)
        | Command::Watch(_)
        | Command::History(_)
        | Command::Undo(_)
        | Command::Export(_)
        | Command::Status(_)
        | Command::Top(_)
        | Command::Events(_)
        | Command::Runbook(_)
        | Command::Incident(_)
        | Command::Report(_)
        | Command::Scrub(_)
        | Command::Repair(_)
        | Command::Backup(_)
        | Command::Cluster(_)
        | Command::Link(_)
        | Command::Init(_)
        | Command::Cert(_)
        | Command::User(_)
        | Command::Config(_)
        | Command::Doctor(_)
        | Command::Debug(_)
        | Command::Generate(_)
        | Command::Inspect(_) => false,
    }
}

async fn dispatch(global: &GlobalArgs, command: Command) -> anyhow::Result<Exit> {
    match command {
        Command::Server(args) => server::run(global, *args).await,
        Command::Import(args) => import::run(global, args).await,
        Command::Restore(args) => restore::run(global, args).await,
        Command::Bench(args) => drill::bench::run(global, args).await,
        Command::Put(args) => put::run(global, args).await,
        Command::Get(args) => get::run(global, args).await,
        Command::Incr(args) => incr::run(global, args).await,
        Command::Delete(args) => delete::run(global, args).await,
        Command::Scan(args) => scan::run(global, args).await,
        Command::Du(args) => du::run(global, args).await,
        Command::Watch(args) => watch::run(global, args).await,
        Command::History(args) => history::run(global, args).await,
        Command::Undo(args) => undo::run(global, args).await,
        Command::Export(args) => export::run(global, args).await,
        Command::Lock(args) => lock::run(global, args).await,
        Command::Status(args) => status::run(global, args).await,
        Command::Top(args) => top::run(global, args).await,
        Command::Events(args) => events::run(global, args).await,
        Command::Runbook(args) => runbook::run(&args),
        Command::Incident(command) => incident::run(global, command).await,
        Command::Report(args) => report::run(global, args).await,
        Command::Scrub(args) => repair::scrub(global, args).await,
        Command::Repair(args) => repair::repair(global, args).await,
        Command::Backup(command) => backup::run(global, command).await,
        Command::Cluster(command) => cluster::run(global, command).await,
        Command::Link(command) => link::run(global, command).await,
        Command::Init(args) => init::run(global, args),
        Command::Cert(command) => cert::run(global, command),
        Command::User(command) => user::run(global, command).await,
        Command::Config(command) => config::run(global, command),
        Command::Doctor(args) => doctor::run(global, *args).await,
        Command::Debug(command) => debug::run(global, command).await,
        Command::Generate(command) => generate::run(command),
        Command::Inspect(command) => inspect::run(global, command),
        Command::Demo(args) => drill::demo::run(global.output, args).await,
        Command::Drill(command) => drill::run(global, command).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_tree_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_moment_duration_and_size_has_the_same_forms() {
        fn visit(command: &clap::Command, count: &mut usize) {
            for arg in command.get_arguments() {
                let forms: &[&str] = match arg.get_value_names().unwrap_or_default().first().map_or("", |n| n) {
                    "TIME" | "LSN|TIME" => &["2h", "-2h", "2 hours ago", "yesterday", "2026-01-02 10:00 UTC", "@7"],
                    "DURATION" | "SECONDS" | "MS" => &["1.5m", "1m 30s", "PT90S"],
                    "DAYS" => &["90", "2w", "48h"],
                    "BYTES" | "MIB" => &["4096", "512Mi", "1.5GiB", "10mb"],
                    "BOUND" => &["1.5m", "512Ki", "1.5MiB"],
                    _ => continue,
                };
                let alone = clap::Arg::new("x").long("x").value_parser(arg.get_value_parser().clone());
                let alone = clap::Command::new("x").arg(alone.allow_hyphen_values(arg.is_allow_hyphen_values_set()));
                for form in forms {
                    let parsed = alone.clone().try_get_matches_from(["x", "--x", form]);
                    assert!(parsed.is_ok(), "{} {} {form}", command.get_name(), arg.get_id());
                }
                *count += 1;
            }
            command.get_subcommands().for_each(|sub| visit(sub, count));
        }
        let mut count = 0;
        visit(&Cli::command(), &mut count);
        assert!(count > 40, "found only {count} arguments");
    }

    #[test]
    fn every_command_shows_examples() {
        fn visit(c: &clap::Command, path: &str, missing: &mut Vec<String>) {
            let help = c.clone().render_help().to_string();
            if !help.contains("Examples:") {
                missing.push(path.to_owned());
            }
            for sub in c.get_subcommands() {
                visit(sub, &format!("{path} {}", sub.get_name()), missing);
            }
        }
        let mut missing = Vec::new();
        visit(&Cli::command(), "mainstay", &mut missing);
        assert_eq!(missing, Vec::<String>::new());
    }
}
