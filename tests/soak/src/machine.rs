//! The binaries under test, and what this machine can do.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;

/// Set when this program has its own namespace for mounts.
const IS_APART: &str = "MAINSTAY_SOAK_MOUNTS";

/// The hidden setting with which minutes and days pass in seconds.
pub(crate) const SHORT_TIMERS: &str = "MAINSTAY_SHORT_TIMERS";

#[derive(Debug)]
pub(crate) struct Binaries {
    pub(crate) binary: PathBuf,
    /// The binary of the last release.
    pub(crate) old: Option<PathBuf>,
}

impl Binaries {
    /// Starts this program again in a namespace for mounts, if it may. Small disks disappear with it then, however it ends.
    pub(crate) fn prepare(binary: Option<PathBuf>, old: Option<PathBuf>) -> anyhow::Result<Self> {
        let this = std::env::current_exe()?;
        let unshare = || {
            let mut command = Command::new("unshare");
            command.arg("--mount").args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
            command
        };
        if !can_mount() && unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
            return Err(unshare().arg(&this).args(std::env::args_os().skip(1)).env(IS_APART, "1").exec().into());
        }
        let binary = binary.unwrap_or_else(|| this.with_file_name("mainstay"));
        let version = Command::new(&binary).arg("--version").output();
        version.with_context(|| format!("cannot run {}; build it, or pass --binary", binary.display()))?;
        if let Some(old) = &old {
            Command::new(old).arg("--version").output().with_context(|| format!("cannot run {}", old.display()))?;
        }
        Ok(Self { binary, old })
    }

    /// The needs of features and events that are not met.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        let all = [
            ("small-disks", can_mount()),
            ("faketime", crate::node::faketime().is_some()),
            ("old-node", self.old.is_some()),
        ];
        all.into_iter().filter(|(_, is_there)| !is_there).map(|(name, _)| name).collect()
    }
}

pub(crate) fn can_mount() -> bool {
    std::env::var_os(IS_APART).is_some()
}
