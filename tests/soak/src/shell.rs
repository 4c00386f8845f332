//! Runs commands of the binary under test, as an operator without a terminal does.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use serde_json::Value;
use tokio::process::Command;

use crate::judge::broken;

/// A command that takes longer hangs.
const TIMEOUT: Duration = Duration::from_secs(100);
/// A base backup waits this much longer for a prune that has died with its node.
const DEAD_PRUNE: Duration = Duration::from_secs(180);

/// The binary, and the variables that point it to one cluster.
#[derive(Clone, Debug)]
pub(crate) struct Shell {
    pub(crate) binary: PathBuf,
    pub(crate) env: Vec<(&'static str, String)>,
}

#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandOutput {
    /// Exit code 3 is a success with a warning.
    pub(crate) fn has_succeeded(&self) -> bool {
        matches!(self.code, 0 | 3)
    }

    /// Whether the binary lacks the command or one of its flags.
    pub(crate) fn is_unknown(&self) -> bool {
        ["unexpected argument", "unrecognized subcommand"].iter().any(|words| self.err.contains(words))
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_default()
    }
}

/// Returns a command that knows nothing of the caller's clusters, buckets or proxies.
pub(crate) fn command(binary: &std::path::Path) -> Command {
    let mut command = Command::new(binary);
    command.env_clear().envs([("AWS_ACCESS_KEY_ID", "soak"), ("AWS_SECRET_ACCESS_KEY", "soak")]);
    // A URL that has lost its endpoint must not lead to AWS. Nothing can listen on this port.
    command.env("AWS_ENDPOINT", "http://127.0.0.1:0");
    command.envs(std::env::var_os("PATH").map(|path| ("PATH", path))).stdin(Stdio::null()).kill_on_drop(true);
    command
}

impl Shell {
    /// Runs a command, whose words are separated by spaces and may end with `< FILE`. Fails only if it crashes or hangs.
    pub(crate) async fn run(&self, words: &str) -> anyhow::Result<CommandOutput> {
        let (words, input) = words.split_once(" < ").unwrap_or((words, "/dev/null"));
        self.run_words(&words.split_whitespace().map(str::to_owned).collect::<Vec<_>>(), input).await
    }

    pub(crate) async fn run_words(&self, arguments: &[String], input: &str) -> anyhow::Result<CommandOutput> {
        let mut command = command(&self.binary);
        let words = arguments.join(" ");
        command.args(arguments).envs(self.env.clone()).stdin(std::fs::File::open(input)?);
        let takes_base = ["backup create", "backup restore-point"].iter().any(|name| words.starts_with(name));
        let timeout = if takes_base { TIMEOUT + DEAD_PRUNE } else { TIMEOUT };
        let output = tokio::time::timeout(timeout, command.output()).await;
        let output = output.map_err(|_| broken("hang", format!("`mainstay {words}` does not end")))?;
        let output = output.with_context(|| format!("cannot run {}", self.binary.display()))?;
        let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        match output.status.code() {
            Some(code) if !err.contains("panicked") => Ok(CommandOutput { code, out, err }),
            _ => Err(broken("crash", format!("`mainstay {words}` ended with {}: {err}", output.status))),
        }
    }

    /// Runs a command without which the story cannot go on. Returns its output.
    pub(crate) async fn must(&self, words: &str) -> anyhow::Result<String> {
        let CommandOutput { code, out, err } = self.run(words).await?;
        anyhow::ensure!(code == 0 || code == 3, "`mainstay {words}` exited with {code}: {err}");
        Ok(out)
    }

    pub(crate) async fn status(&self) -> anyhow::Result<Status> {
        let output = self.run("status -o json --timeout 2s").await?;
        let mut status = Status { is_fine: output.code == 0, json: output.json(), err: output.err };
        if !status.is_fine && status.complaints().is_empty() {
            status.err = format!("`status` exits with {}: {}\n", output.code, output.out.trim());
        }
        Ok(status)
    }
}

#[derive(Debug)]
pub(crate) struct Status {
    pub(crate) is_fine: bool,
    pub(crate) json: Value,
    err: String,
}

impl Status {
    /// The ID and the epoch of the primary.
    pub(crate) fn primary(&self) -> Option<(u32, u64)> {
        let primaries = self.json["nodes"].as_array()?.iter().filter(|node| node["role"] == "primary");
        let of = |node: &Value| Some((u32::try_from(node["node"].as_u64()?).ok()?, node["epoch"].as_u64()?));
        primaries.filter_map(of).max_by_key(|(_, epoch)| *epoch)
    }

    /// Number of nodes that may fail now.
    pub(crate) fn survives(&self) -> usize {
        self.json["survives_node_failures"].as_u64().map_or(0, |n| n as usize)
    }

    /// Removes the report of writes that a takeover has left behind. It stays for a day, whatever an operator does.
    pub(crate) fn accept_left_behind(&mut self) {
        let Some(all) = self.json.get_mut("attention").and_then(Value::as_array_mut) else { return };
        let had_any = !all.is_empty();
        all.retain(|line| !line.as_str().is_some_and(|line| line.contains("archived writes were left behind")));
        self.is_fine |= had_any && self.complaints().is_empty();
    }

    pub(crate) fn sentences(&self) -> String {
        lines(&self.json["sentences"])
    }

    pub(crate) fn complaints(&self) -> String {
        lines(&self.json["attention"]) + &self.err
    }
}

fn lines(list: &Value) -> String {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(|line| format!("{line}\n")).collect()
}
