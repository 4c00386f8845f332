//! `mainstay config`: show and check the configuration. The output is valid TOML.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use mainstay_node::codes::Exit;
use mainstay_node::config::{Config, ConfigLayers, KEYS, ValueOrigin};
use serde::Serialize;

use super::NodeArgs;
use crate::{GlobalArgs, output};

/// Show and check the configuration
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay config print --origin
  mainstay config check /etc/mainstay.toml")]
pub enum ConfigCommand {
    /// Show the configuration that a server would use
    Print(Box<PrintArgs>),
    /// Check a configuration file
    Check(CheckArgs),
}

/// Show the configuration that a server would use
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay config print
  mainstay config print --origin --config /etc/mainstay.toml
  MAINSTAY__NODE__ID=2 mainstay config print -o json")]
pub struct PrintArgs {
    /// Show where each value comes from
    #[arg(long)]
    origin: bool,
    /// The node's configuration.
    #[command(flatten)]
    config: NodeArgs,
}

/// Check a configuration file
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay config check /etc/mainstay.toml")]
pub struct CheckArgs {
    /// The file
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

#[derive(Serialize)]
struct PrintOutput {
    values: BTreeMap<&'static str, ValueOutput>,
}

#[derive(Serialize)]
struct ValueOutput {
    value: Option<String>,
    origin: String,
}

pub(crate) fn run(global: &GlobalArgs, command: ConfigCommand) -> anyhow::Result<Exit> {
    match command {
        ConfigCommand::Print(args) => {
            let layers = args.config.layers(&global.tls)?;
            let config = check(&layers)?;
            output::print(global.output, &document(&layers, &config), || toml(&layers, &config, args.origin))?;
        }
        ConfigCommand::Check(args) => {
            let mut layers = ConfigLayers::defaults();
            layers.add_file(&args.file)?;
            check(&layers)?;
            let file = args.file.display().to_string();
            output::print(global.output, &BTreeMap::from([("valid", &file)]), || format!("{file} is valid"))?;
        }
    }
    Ok(Exit::Ok)
}

/// Returns the configuration, and prints its warnings.
fn check(layers: &ConfigLayers) -> anyhow::Result<Config> {
    let config = Config::without_data(layers)?;
    for warning in config.warnings() {
        output::eprint(format!("warning: {warning}"));
    }
    Ok(config)
}

fn origin(layers: &ConfigLayers, path: &str) -> String {
    layers.get(path).map_or(ValueOrigin::Default, |v| v.origin.clone()).to_string()
}

fn document(layers: &ConfigLayers, config: &Config) -> PrintOutput {
    let value = |path| ValueOutput { value: config.text(path), origin: origin(layers, path) };
    PrintOutput { values: KEYS.iter().map(|k| (k.path, value(k.path))).collect() }
}

fn toml(layers: &ConfigLayers, config: &Config, with_origin: bool) -> String {
    let mut out = String::new();
    let mut section = "";
    for key in KEYS {
        if key.section() != section {
            let gap = if section.is_empty() { "" } else { "\n" };
            section = key.section();
            let _ = writeln!(out, "{gap}[{section}]");
        }
        let _ = writeln!(out, "# {}", key.help);
        let line = match config.text(key.path) {
            Some(text) if text.parse::<u64>().is_ok() || text == "true" || text == "false" => {
                format!("{} = {text}", key.name())
            }
            Some(text) => format!("{} = {}", key.name(), toml::Value::String(text)),
            None => format!("# {} is not set", key.name()),
        };
        let _ = match with_origin {
            true => writeln!(out, "{line}  # {}", origin(layers, key.path)),
            false => writeln!(out, "{line}"),
        };
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_configuration_parses_to_the_same_values() {
        let mut l = ConfigLayers::defaults();
        l.add_toml("[node]\ndata = 'd'\nid = 2\npeers = '1=a:1,2=b:1'\n[archive]\nrepository = 'file:///r'", "f")
            .unwrap();
        let config = Config::new(&l).unwrap();
        let mut again = ConfigLayers::defaults();
        again.add_toml(&toml(&l, &config, true), "printed").unwrap();
        assert_eq!(Config { explicit: config.explicit.clone(), ..Config::new(&again).unwrap() }, config);
    }
}
