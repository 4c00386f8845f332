//! The flags of a node's configuration. Each one belongs to a key in [`KEYS`], which also has its help.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};
use mainstay_node::config::{ConfigKey, ConfigLayers, KEY_FILE_VARIABLE, KEYS, ValueOrigin};

use crate::connect::TlsArgs;
use crate::failure::usage;

/// The flags of a node's configuration.
#[derive(Clone, Debug, Default)]
pub struct NodeArgs {
    common: CommonArgs,
    given: Vec<GivenFlag>,
}

/// A flag on the command line, with the key of the configuration that it sets.
#[derive(Clone, Debug)]
struct GivenFlag {
    key: &'static str,
    flag: &'static str,
    value: String,
}

/// The flags that do not belong to one key.
#[derive(Clone, Debug, Default, Args)]
struct CommonArgs {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set any configuration key, such as storage.memtable_bytes=8MiB; may be repeated
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
}

/// Returns the help of a flag: that of its key, with a capital letter and the default value.
fn help(key: &ConfigKey) -> String {
    let mut rest = key.help.chars();
    let first = rest.next().map(|c| c.to_ascii_uppercase());
    let default = key.default.filter(|default| *default != "false");
    let default = default.map_or_else(String::new, |default| format!(" [default: {default}]"));
    first.into_iter().chain(rest).chain(default.chars()).collect()
}

impl Args for NodeArgs {
    fn augment_args(command: Command) -> Command {
        let command = CommonArgs::augment_args(command);
        let flags = KEYS.iter().filter_map(|key| Some((key, key.flag?)));
        flags.fold(command, |command, (key, flag)| {
            let arg = Arg::new(key.path).long(flag.name).help(help(key));
            command.arg(match flag.value {
                Some(name) => arg.value_name(name),
                None => arg.action(ArgAction::SetTrue),
            })
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for NodeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let value = |key: &'static ConfigKey| {
            let flag = key.flag?;
            let value = match flag.value {
                Some(_) => matches.get_one::<String>(key.path).cloned(),
                None => matches.get_flag(key.path).then(|| "true".to_owned()),
            };
            value.map(|value| GivenFlag { key: key.path, flag: flag.name, value })
        };
        let given = KEYS.iter().filter_map(value).collect();
        Ok(Self { common: CommonArgs::from_arg_matches(matches)?, given })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl NodeArgs {
    /// The arguments of a node that is started with only `--config`.
    pub(crate) fn of_file(config: PathBuf) -> Self {
        Self { common: CommonArgs { config: Some(config), set: Vec::new() }, given: Vec::new() }
    }

    /// Returns the configuration layers: defaults, file, environment, flags. `tls` comes from the global options.
    ///
    /// # Errors
    /// Fails if a layer is invalid, or if a `--set` has no `=`.
    pub fn layers(self, tls: &TlsArgs) -> anyhow::Result<ConfigLayers> {
        let mut layers = ConfigLayers::defaults();
        if let Some(file) = &self.common.config {
            layers.add_file(file)?;
        }
        layers.add_environment(environment())?;
        for pair in &self.common.set {
            let malformed = || usage(format!("--set {pair}: expected SECTION.KEY=VALUE"));
            let (key, value) = pair.split_once('=').ok_or_else(malformed)?;
            layers.set(key.trim(), value.to_owned(), ValueOrigin::Flag("--set".to_owned()))?;
        }
        for GivenFlag { key, flag, value } in self.given {
            layers.set(key, value, ValueOrigin::Flag(format!("--{flag}")))?;
        }
        let files = [
            ("tls.cert", "--tls-cert", &tls.tls_cert),
            ("tls.key", "--tls-key", &tls.tls_key),
            ("tls.ca", "--tls-ca", &tls.tls_ca),
        ];
        for (key, flag, file) in files {
            if let Some(file) = file {
                layers.set(key, file.display().to_string(), ValueOrigin::Flag(flag.to_owned()))?;
            }
        }
        if let Some(file) = std::env::var_os(KEY_FILE_VARIABLE) {
            layers.fall_back_on_key_file(&file.to_string_lossy());
        }
        Ok(layers)
    }
}

/// Returns the environment, without variables that are not UTF-8.
fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: NodeArgs,
        #[command(flatten)]
        tls: TlsArgs,
    }

    fn layers(flags: &[&str]) -> anyhow::Result<ConfigLayers> {
        let cli = TestCli::parse_from([&["x"], flags].concat());
        cli.args.layers(&cli.tls)
    }

    #[test]
    fn every_flag_sets_its_key() {
        for (flag, value, key) in [
            ("--data", "d", "node.data"),
            ("--node-id", "2", "node.id"),
            ("--listen", "127.0.0.1:1", "listen.client"),
            ("--peer-listen", "127.0.0.1:2", "listen.peer"),
            ("--http-listen", "127.0.0.1:3", "listen.http"),
            ("--peers", "1=a:1", "node.peers"),
            ("--join", "a:1", "node.join"),
            ("--part", "witness", "node.part"),
            ("--replace-data", "0123456789abcdef", "node.replace_data"),
            ("--advertise", "db1", "listen.advertise"),
            ("--mode", "sync", "replication.mode"),
            ("--min-in-sync", "2", "replication.min_in_sync"),
            ("--repository", "file:///r", "archive.repository"),
            ("--key-file", "backup.key", "archive.key_file"),
            ("--archive-interval-ms", "50", "archive.interval_ms"),
            ("--tls-cert", "n.crt", "tls.cert"),
            ("--tls-key", "n.key", "tls.key"),
            ("--tls-ca", "ca.crt", "tls.ca"),
        ] {
            let l = layers(&[flag, value]).unwrap();
            let got = l.get(key).unwrap();
            assert_eq!((got.text.as_str(), &got.origin), (value, &ValueOrigin::Flag(flag.to_owned())));
        }
        let l = layers(&["--insecure", "--set", "storage.memory_limit=64MiB"]).unwrap();
        assert_eq!(l.get("listen.insecure").unwrap().text, "true");
        assert_eq!(l.get("storage.memory_limit").unwrap().text, "64MiB");
    }

    #[test]
    fn set_rejects_unknown_keys() {
        assert!(layers(&["--set", "storage.memory"]).is_err());
        assert!(layers(&["--set", "storage.memory_limi=1"]).unwrap_err().to_string().contains("storage.memory_limit"));
    }
}
