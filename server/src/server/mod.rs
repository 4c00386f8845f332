//! `mainstay server`: run a node. Turns the flags into configuration and sets up logging to stderr;
//! `node` does the rest.

pub(super) mod config;
pub(super) mod generate;
mod node_args;

use std::io::IsTerminal;

use clap::Args;
use mainstay_node::codes::Exit;
use mainstay_node::config::Config;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use super::GlobalArgs;
use super::failure::usage;
pub(super) use node_args::NodeArgs;

/// Run a node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay server --data ./data
  mainstay server --data ./data --repository file:///var/backups/mainstay
  mainstay server --config /etc/mainstay.toml --node-id 2
  mainstay server --data ./data --listen 10.0.0.1:7400 --peer-listen 10.0.0.1:7401 \\
    --tls-cert certs/node1.crt
  mainstay server --data ./n1 --node-id 1 --listen 127.0.0.1:7410 --peer-listen 127.0.0.1:7411 \\
    --peers 1=127.0.0.1:7411,2=127.0.0.1:7421,3=127.0.0.1:7431
  mainstay server --data ./n4 --node-id 4 --listen 127.0.0.1:7440 --peer-listen 127.0.0.1:7441 \\
    --join 127.0.0.1:7411
  mainstay server --data ./standby --repository s3://bucket/prod --standby

Every configuration key can also be set with MAINSTAY__SECTION__KEY. Flags override the environment, which
overrides the file. `mainstay config print --origin` shows the result.")]
pub struct ServerArgs {
    /// The node's configuration.
    #[command(flatten)]
    pub config: NodeArgs,
    /// End this node when its parent ends, which is the process with this ID. For the nodes of a drill.
    #[arg(long, hide = true, value_name = "PID")]
    end_with: Option<i32>,
}

pub(crate) async fn run(global: &GlobalArgs, args: ServerArgs) -> anyhow::Result<Exit> {
    if let Some(parent) = args.end_with {
        crate::system::end_with(parent)?;
    }
    let layers = args.config.layers(&global.tls)?;
    let config = Config::new(&layers)?;
    log_to_stderr()?;
    if let Some(note) = crate::UNOPTIMIZED {
        tracing::info!(target: "mainstay::cli::server", "{note}");
    }
    for note in config.warnings() {
        tracing::warn!(target: "mainstay::cli::server", "{note}");
    }
    mainstay_node::console::serve_runbooks(crate::observe::runbook::PAGES);
    let ended = mainstay_node::run(config).await;
    #[cfg(feature = "otel")]
    mainstay_node::net::otel::finish().await;
    ended?;
    Ok(Exit::Ok)
}

/// Keeps each entry of the log in one line, whatever its message and its fields contain.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        out.write_str(&mainstay_status::format::escape::line(&text))
    }
}

/// Logs to stderr. `MAINSTAY_LOG` takes a filter such as `debug` or `mainstay=trace,warn`. With
/// `MAINSTAY_LOG_FORMAT=json`, each line is a JSON object.
fn log_to_stderr() -> anyhow::Result<()> {
    let filter = EnvFilter::try_from_env("MAINSTAY_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let color = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let format = std::env::var("MAINSTAY_LOG_FORMAT").unwrap_or_default();
    let log = match format.as_str() {
        "" | "text" => log.with_ansi(color).fmt_fields(EscapedFields).boxed(),
        "json" => log.json().flatten_event(true).boxed(),
        _ => return Err(usage(format!("MAINSTAY_LOG_FORMAT={format}: expected text or json"))),
    };
    let all = tracing_subscriber::registry().with(log.with_filter(filter));
    #[cfg(feature = "otel")]
    let all = all.with(mainstay_node::net::otel::layer()?);
    // In tests, a logger may already exist; keep it.
    let _ = all.try_init();
    Ok(())
}
