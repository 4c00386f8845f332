//! The process and the disk of one node.

use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, ensure};
use mainstay_drill::process::{NodeProcess, Signal};
use tokio::time::Instant;

use crate::damage::DetectionDeadline;
use crate::judge::broken;

pub(crate) const CLIENT_PORT: u16 = 27400;
pub(crate) const PEER_PORT: u16 = 27401;
pub(crate) const HTTP_PORT: u16 = 27402;
pub(crate) const ETCD_PORT: u16 = 27403;
/// An orderly stop may wait 35 s for lagging replicas.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough for the log segments, the reserve, and a transfer of the data.
const SMALL_DISK: &str = "size=256m";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeRole {
    Member,
    Standby,
    /// It continues the same data elsewhere: as a clone, or in a region that was given up.
    Rival,
    /// It was restored as a new cluster, to look at the data.
    Trial,
    /// It was removed, and never starts again.
    Gone,
}

#[derive(Debug)]
pub(crate) struct SoakNode {
    pub(crate) id: u32,
    pub(crate) side: NodeRole,
    /// `voter`, `witness`, `learner` or `spare`, when it joined.
    pub(crate) part: String,
    pub(crate) ip: String,
    pub(crate) binary: PathBuf,
    /// The flags of every start.
    pub(crate) flags: Vec<String>,
    /// The flags that name the repositories.
    pub(crate) backup_flags: Vec<String>,
    pub(crate) env: Vec<(&'static str, String)>,
    pub(crate) pid: Arc<AtomicU32>,
    /// Whether it runs with a wrong clock or wrong settings.
    pub(crate) is_odd: bool,
    pub(crate) is_paused: bool,
    /// Whether its disk was wiped, rolled back or damaged since `status` was last fine.
    pub(crate) is_spoiled: bool,
    /// Set while it may have damage that it cannot know of. It stays spoiled until then, whatever `status` says.
    pub(crate) hidden: Option<DetectionDeadline>,
    /// Whether a command may have removed it.
    pub(crate) may_be_removed: bool,
    /// When it was killed, unless it has been started since.
    pub(crate) killed_at: Option<Instant>,
    /// The damage that its snapshot may have.
    saved_damage: Option<DetectionDeadline>,
    /// Its key, its log and its snapshot.
    dir: PathBuf,
    is_mounted: bool,
    process: Option<NodeProcess>,
}

impl SoakNode {
    pub(crate) fn new(id: u32, ip: String, dir: PathBuf, binary: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(dir.join("disk"))?;
        Ok(Self {
            id,
            side: NodeRole::Member,
            part: "voter".to_owned(),
            ip,
            binary: binary.to_owned(),
            flags: Vec::new(),
            backup_flags: Vec::new(),
            env: Vec::new(),
            killed_at: None,
            saved_damage: None,
            pid: Arc::default(),
            is_odd: false,
            is_paused: false,
            is_spoiled: false,
            hidden: None,
            may_be_removed: false,
            dir,
            is_mounted: false,
            process: None,
        })
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("disk/data")
    }

    pub(crate) fn key_file(&self) -> PathBuf {
        self.dir.join("repository.key")
    }

    pub(crate) fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.ip)
    }

    pub(crate) fn log(&self) -> String {
        fs::read(self.dir.join("log")).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    pub(crate) fn add_flags(&mut self, words: &str) {
        self.flags.extend(words.split_whitespace().map(str::to_owned));
    }

    /// Replaces a flag that has a value, or removes it.
    pub(crate) fn set_flag(&mut self, flag: &str, value: Option<&str>) {
        if let Some(at) = self.flags.iter().position(|word| word == flag) {
            self.flags.drain(at..at + 2);
        }
        self.flags.extend(value.into_iter().flat_map(|value| [flag.to_owned(), value.to_owned()]));
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.exit_status().is_none())
    }

    /// Starts the node unless it runs. `once` are flags for this start only. `clock` is an offset such as `+2h`.
    pub(crate) fn start(&mut self, once: &str, clock: Option<&str>) -> anyhow::Result<()> {
        if self.is_running() {
            return Ok(());
        }
        let mut command = crate::shell::command(&self.binary).into_std();
        command
            .arg("server")
            .arg("--data")
            .arg(self.data())
            .args(&self.flags)
            .args(&self.backup_flags)
            .envs(self.env.clone());
        command.args(once.split_whitespace()).process_group(0);
        if let Some((clock, library)) = clock.zip(faketime()) {
            command.env("LD_PRELOAD", library).envs([("FAKETIME", clock), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
        }
        let process = NodeProcess::spawn(&mut command, &self.dir.join("log"));
        let process = process.with_context(|| format!("cannot run {}", self.binary.display()))?;
        self.pid.store(process.id(), Relaxed);
        self.process = Some(process);
        self.is_paused = false;
        self.is_odd = false;
        self.killed_at = None;
        Ok(())
    }

    /// Sends a signal to the node if it is running.
    fn signal(&self, signal: Signal) {
        let _ = self.process.as_ref().map(|process| process.signal(signal));
    }

    pub(crate) fn pause(&mut self, is_paused: bool) {
        self.signal(if is_paused { Signal::STOP } else { Signal::CONT });
        self.is_paused = is_paused;
    }

    pub(crate) async fn kill(&mut self) {
        self.signal(Signal::KILL);
        if let Some(mut process) = self.process.take() {
            let _ = process.exited(STOP_TIMEOUT).await;
            self.killed_at = Some(Instant::now());
        }
        self.pid.store(0, Relaxed);
        self.is_paused = false;
    }

    /// Stops the node in order. Returns whether it has exited with code 0.
    pub(crate) async fn stop(&mut self) -> anyhow::Result<bool> {
        let was_running = self.is_running();
        self.pause(false);
        self.signal(Signal::TERM);
        let Some(mut process) = self.process.take().filter(|_| was_running) else { return Ok(false) };
        let status = process.exited(STOP_TIMEOUT).await;
        self.pid.store(0, Relaxed);
        Ok(status.map_err(|_| broken("hang", format!("node {} ignores SIGTERM", self.id)))?.success())
    }

    pub(crate) async fn wipe(&mut self) {
        self.kill().await;
        let _ = fs::remove_dir_all(self.data());
        self.hidden = None;
    }

    /// Gives the node a file system that can be filled.
    pub(crate) fn mount_small_disk(&mut self) -> anyhow::Result<()> {
        ensure!(crate::machine::can_mount(), "small disks need root or user namespaces");
        let mut mount = std::process::Command::new("mount");
        self.is_mounted =
            mount.args(["-t", "tmpfs", "-o", SMALL_DISK, "none"]).arg(self.dir.join("disk")).status()?.success();
        ensure!(self.is_mounted, "cannot mount a small disk");
        Ok(())
    }

    /// Takes all free space of a small disk, or gives it back. Returns whether the disk is small.
    pub(crate) fn fill(&self, is_full: bool) -> bool {
        let ballast = self.dir.join("disk/ballast");
        if !is_full {
            let _ = fs::remove_file(ballast);
        } else if self.is_mounted
            && let Ok(mut file) = fs::File::options().create(true).append(true).open(ballast)
        {
            let block = vec![1; 1 << 20];
            while file.write_all(&block).is_ok() {}
        }
        self.is_mounted
    }

    /// Copies the data directory. The node must not write meanwhile.
    pub(crate) async fn save_disk(&mut self) -> anyhow::Result<()> {
        // The node may have found its damage, and not repaired it yet.
        self.saved_damage = self.is_spoiled.then_some(DetectionDeadline::UntilStart);
        let _ = fs::remove_dir_all(self.dir.join("snapshot"));
        if self.data().exists() { copy(&self.data(), &self.dir.join("snapshot")).await } else { Ok(()) }
    }

    pub(crate) fn has_saved_disk(&self) -> bool {
        self.dir.join("snapshot").exists()
    }

    /// Returns to the snapshot. As on a volume, the lock file keeps its inode, by which a node would recognize a copy.
    pub(crate) async fn set_back(&mut self) -> anyhow::Result<()> {
        self.kill().await;
        self.fill(false);
        self.hidden = self.saved_damage;
        for path in fs::read_dir(self.data()).into_iter().flatten().flatten().map(|entry| entry.path()) {
            if !path.to_string_lossy().ends_with("LOCK") {
                fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path))?;
            }
        }
        copy(&self.dir.join("snapshot"), &self.data()).await
    }
}

impl Drop for SoakNode {
    fn drop(&mut self) {
        self.process = None;
        if self.is_mounted {
            let _ = std::process::Command::new("umount").arg("--lazy").arg(self.dir.join("disk")).status();
        }
    }
}

async fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let status = tokio::process::Command::new("cp").args(["-aT", "--sparse=always"]).args([from, to]).status().await?;
    ensure!(status.success(), "cannot copy {}", from.display());
    Ok(())
}

/// The library that gives a process another clock, if it is installed.
pub(crate) fn faketime() -> Option<PathBuf> {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    Some(PathBuf::from(library)).filter(|library| library.exists())
}
