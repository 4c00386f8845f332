//! A small file system for one scratch node, which the drill can really fill or stall. It is mounted in a namespace of the
//! node's process, so it disappears with the node, however the drill ends. The drill reaches it through `/proc`, and must
//! never fill or stall another file system.

#![expect(clippy::disallowed_methods, reason = "the drill is an outside observer; damage is its task")]

use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use mainstay_tasks::spawn_blocking;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::scratch::{ScratchDir, ScratchNode};

/// Size of a volume in MiB: enough for the log segments and the disk reserve of a node.
const SIZE_MIB: u64 = 192;
/// Space for each record of the data set, in its log and in its tables.
const BYTES_PER_RECORD: u64 = 2000;
/// Maximum time to mount a volume, and to freeze or thaw it.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The kind of file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// It can be filled, and a user namespace is enough to mount it.
    Tmpfs,
    /// It can be stalled, and only root can mount it.
    Ext4,
}

impl FileSystem {
    /// Returns the words of a command that mounts a new volume at `dir`, and then runs its other arguments.
    fn mount(self, dir: &Path, mib: u64) -> Vec<String> {
        let mount = match self {
            FileSystem::Tmpfs => format!(r#"mount -t tmpfs -o size={mib}m none "$0""#),
            FileSystem::Ext4 => format!(r#"mkfs.ext4 -q "$0.image" {mib}M >&2 && mount -o loop "$0.image" "$0""#),
        };
        let script = format!(r#"mkdir "$0" && {mount} && exec "$@""#);
        let as_root = (self == FileSystem::Tmpfs && !rustix::process::geteuid().is_root()).then_some("--map-root-user");
        let dir = dir.display().to_string();
        ["unshare", "--mount"]
            .into_iter()
            .chain(as_root)
            .chain(["sh", "-c", &script, &dir])
            .map(str::to_owned)
            .collect()
    }

    /// Tries to mount a volume in a new directory of `parent`. If that fails, says what is needed.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub(super) async fn obstacle(self, parent: &Path) -> anyhow::Result<Option<String>> {
        let scratch = ScratchDir::new(parent, false)?;
        let words = self.mount(&scratch.join("trial"), SIZE_MIB);
        let (program, args) = words.split_first().context("no command")?;
        let (needs, trial): (_, &[&str]) = match self {
            FileSystem::Tmpfs => ("Linux, and root or user namespaces", &["true"]),
            FileSystem::Ext4 => ("Linux, root, loop devices, mkfs.ext4 and fsfreeze", &["fsfreeze", "--version"]),
        };
        let trying = Command::new(program).args(args).args(trial).stdin(Stdio::null()).kill_on_drop(true).output();
        let why = match tokio::time::timeout(TIMEOUT, trying).await {
            Ok(Ok(out)) if out.status.success() => return Ok(None),
            Ok(Ok(out)) => String::from_utf8_lossy(&out.stderr).lines().last().unwrap_or_default().to_owned(),
            Ok(Err(e)) => format!("{program}: {e}"),
            Err(_) => "mounting takes too long".to_owned(),
        };
        Ok(Some(format!("it needs {needs} ({why})")))
    }
}

#[derive(Debug)]
pub(super) struct Volume {
    dir: PathBuf,
    mib: u64,
}

impl Volume {
    /// Moves the data directory of a node that has not started yet to a new volume. The node can start only once.
    pub(super) fn give(node: &mut ScratchNode, kind: FileSystem, scratch: &ScratchDir, records: u64) -> Self {
        let volume = Self { dir: scratch.join("volume"), mib: SIZE_MIB + ((records * BYTES_PER_RECORD) >> 20) };
        node.under = kind.mount(&volume.dir, volume.mib);
        node.data = volume.dir.join("data");
        node.set_flag("--data", node.data.display().to_string());
        volume
    }

    /// Returns the path at which this process sees the volume.
    fn path(&self, node: &ScratchNode) -> anyhow::Result<PathBuf> {
        let path = crate::system::in_namespace_of(node.pid(), &self.dir);
        let inside = std::fs::metadata(&path).context("cannot reach the volume of the node")?;
        ensure!(inside.dev() != std::fs::metadata(&self.dir)?.dev(), "the volume of the node is not mounted");
        Ok(path)
    }

    /// Takes all free space.
    pub(super) async fn fill(&self, node: &ScratchNode) -> anyhow::Result<()> {
        let mut ballast = std::fs::File::options().create(true).append(true).open(self.path(node)?.join("ballast"))?;
        let mib = self.mib;
        let filling = spawn_blocking(move || {
            let block = vec![1; 1 << 20];
            match (0..=mib).try_for_each(|_| ballast.write_all(&block)) {
                Err(e) if e.kind() == ErrorKind::StorageFull => Ok(()),
                Err(e) => Err(e).context("cannot fill the volume"),
                Ok(()) => bail!("the volume is larger than {mib} MiB"),
            }
        });
        filling.await?
    }

    /// Frees the space that `fill` has taken.
    pub(super) fn free(&self, node: &ScratchNode) -> anyhow::Result<()> {
        std::fs::remove_file(self.path(node)?.join("ballast")).context("cannot free the volume")
    }

    /// Starts a process that can stall the volume.
    pub(super) fn freezer(&self, node: &ScratchNode) -> anyhow::Result<VolumeFreezer> {
        // A node cannot even be killed while its volume is frozen. So this process outlives the drill, and thaws the volume
        // when its input ends. Ctrl-C must not reach it.
        let script = r#"trap '' PIPE; while read -r how; do fsfreeze "$how" . 2>&1 && echo done; done; fsfreeze -u ."#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(self.path(node)?).process_group(0);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let input = child.stdin.take().context("no standard input")?;
        let output = BufReader::new(child.stdout.take().context("no standard output")?).lines();
        Ok(VolumeFreezer { input, output, _child: child })
    }
}

/// Stalls a volume. Dropping it ends the stall.
#[derive(Debug)]
pub(super) struct VolumeFreezer {
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _child: Child,
}

impl VolumeFreezer {
    /// Makes all writes to the volume wait.
    pub(super) async fn freeze(&mut self) -> anyhow::Result<()> {
        self.send("--freeze\n").await
    }

    pub(super) async fn thaw(&mut self) -> anyhow::Result<()> {
        self.send("--unfreeze\n").await
    }

    async fn send(&mut self, line: &str) -> anyhow::Result<()> {
        self.input.write_all(line.as_bytes()).await?;
        let answer = tokio::time::timeout(TIMEOUT, self.output.next_line()).await.context("fsfreeze hangs")??;
        let answer = answer.context("fsfreeze has ended")?;
        ensure!(answer == "done", "{answer}");
        Ok(())
    }
}
