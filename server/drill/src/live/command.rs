//! The user's commands that break and heal a node. A command must name exactly one node. Host names come from the
//! cluster, so they are checked before a shell sees them.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer with a directory of its own")]

use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_proto::v1::Member;
use rustix::process::{Pid, Signal, kill_process_group};

/// An error shows this many bytes from the end of a command's output.
const OUTPUT_BYTES: u64 = 400;

/// A shell command with `{node}` or `{id}` in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandTemplate(String);

impl std::str::FromStr for CommandTemplate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !text.contains("{node}") && !text.contains("{id}") {
            return Err("the command must contain {node} for the host of a node, or {id} for its number".to_owned());
        }
        Ok(Self(text.to_owned()))
    }
}

impl std::fmt::Display for CommandTemplate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl CommandTemplate {
    /// Returns the command for a member.
    ///
    /// # Errors
    /// Fails if it is the same for another member, because it would then hit both.
    pub(super) fn fill(&self, member: &Member, all: &[Member]) -> anyhow::Result<String> {
        let command = self.text(member)?;
        for other in all.iter().filter(|other| other.node_id != member.node_id) {
            if self.text(other)? == command {
                let a = member.node_id;
                let b = other.node_id;
                bail!("nodes {a} and {b} share a host, so `{self}` could hit both; put {{id}} into the command");
            }
        }
        Ok(command)
    }

    fn text(&self, member: &Member) -> anyhow::Result<String> {
        let addr = &member.client_addr;
        let host = addr.rsplit_once(':').map_or("", |(host, _)| host).trim_start_matches('[').trim_end_matches(']');
        let is_plain = host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c));
        if self.0.contains("{node}") && (host.is_empty() || host.starts_with('-') || !is_plain) {
            bail!("the address of node {} has no usable host name: {addr:?}", member.node_id);
        }
        Ok(self.0.replace("{id}", &member.node_id.to_string()).replace("{node}", host))
    }
}

/// Runs a command with `sh`. Its output replaces the file `log`.
///
/// # Errors
/// Fails unless the command succeeds within `timeout`. After that time, it is killed with its children.
pub(super) async fn run_in_shell(command: &str, log: &Path, timeout: Duration) -> anyhow::Result<()> {
    // A file and not a pipe, which a node that the command starts would keep open.
    let output = std::fs::File::create(log).with_context(|| format!("cannot create {}", log.display()))?;
    let mut shell = tokio::process::Command::new("sh");
    // In its own process group, Ctrl-C does not stop the command between breaking a node and bringing it back.
    shell.args(["-c", command]).process_group(0).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
    let mut child = shell.spawn().context("cannot run sh")?;
    let Ok(status) = tokio::time::timeout(timeout, child.wait()).await else {
        if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // The command may have ended just now.
            let _ = kill_process_group(group, Signal::KILL);
        }
        bail!("`{command}` did not end within {} s{}", timeout.as_secs_f64(), end_of(log).unwrap_or_default());
    };
    let status = status?;
    if !status.success() {
        bail!("`{command}` ended with {status}{}", end_of(log).unwrap_or_default());
    }
    Ok(())
}

fn end_of(log: &Path) -> Option<String> {
    let mut file = std::fs::File::open(log).ok()?;
    file.seek(SeekFrom::Start(file.metadata().ok()?.len().saturating_sub(OUTPUT_BYTES))).ok()?;
    let mut end = Vec::new();
    file.take(OUTPUT_BYTES).read_to_end(&mut end).ok()?;
    let text = String::from_utf8_lossy(&end).split_whitespace().collect::<Vec<_>>().join(" ");
    (!text.is_empty()).then(|| format!(": {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(template: &str, addrs: &[&str]) -> anyhow::Result<String> {
        let member =
            |(node_id, addr): (u64, &&str)| Member { node_id, client_addr: (*addr).into(), ..Member::default() };
        let all: Vec<Member> = (1..).zip(addrs).map(member).collect();
        template.parse::<CommandTemplate>().unwrap().fill(&all[0], &all)
    }

    #[test]
    fn a_command_names_exactly_one_node() {
        assert_eq!(fill("echo {node} {id}", &["db1.example:7400", "db2.example:7400"]).unwrap(), "echo db1.example 1");
        assert_eq!(fill("echo {node}", &["[fd00::1]:7400"]).unwrap(), "echo fd00::1");
        assert_eq!(fill("echo {node} {id}", &["a:1", "a:2"]).unwrap(), "echo a 1");
        assert!(fill("echo {node}", &["a:1", "a:2"]).is_err());
        assert!("echo".parse::<CommandTemplate>().is_err());
    }

    #[test]
    fn only_plain_host_names_reach_the_shell() {
        for addr in ["", "a b:1", "a;b:1", "$(a):1", "-a:1"] {
            assert!(fill("echo {node}", &[addr]).is_err(), "{addr}");
        }
    }

    #[tokio::test]
    async fn a_command_that_fails_or_hangs_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let failed = run_in_shell("echo no such unit >&2; exit 5", &log, Duration::from_secs(60)).await.unwrap_err();
        assert!(failed.to_string().ends_with("5: no such unit"), "{failed}");
        let hung = run_in_shell("sleep 600", &log, Duration::from_millis(50)).await.unwrap_err();
        assert!(hung.to_string().contains("did not end"), "{hung}");
    }
}
