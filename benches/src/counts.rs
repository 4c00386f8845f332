//! Counts the allocations and system calls of processes. Counting slows them down, so no time is measured meanwhile.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};

/// Names the directory in which `counts.c` keeps its counts.
const VARIABLE: &str = "BENCH_COUNTS";

/// Whether the allocations of this process and its children are counted.
#[must_use]
pub fn is_counted() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Compiles a source file of this crate into a library for `LD_PRELOAD` in `dir`.
pub(crate) fn compile(name: &str, dir: &Path) -> anyhow::Result<PathBuf> {
    let source = format!("{}/src/{name}", env!("CARGO_MANIFEST_DIR"));
    let library = dir.join("preload.so");
    let compiled = Command::new("cc").args(["-O2", "-shared", "-fPIC", &source, "-o"]).arg(&library).status();
    ensure!(compiled.context("starting cc")?.success(), "{source} does not compile");
    Ok(library)
}

/// Runs a command so that its allocations, and those of its children, are counted.
///
/// # Errors
/// There is no C compiler, or the command fails.
pub fn run_counted(command: &mut Command) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let library = compile("counts.c", dir.path())?;
    ensure!(command.env("LD_PRELOAD", &library).env(VARIABLE, dir.path()).status()?.success(), "counting has failed");
    Ok(())
}

/// Returns how often these processes have called `malloc`, `calloc` or `realloc`.
///
/// # Errors
/// They were not started by [`run_counted`].
#[expect(clippy::disallowed_methods, reason = "these are not the files of a store")]
pub fn allocations(processes: &[u32]) -> anyhow::Result<u64> {
    let dir = PathBuf::from(std::env::var_os(VARIABLE).context("allocations are not counted")?);
    let of = |pid: &u32| {
        let bytes = std::fs::read(dir.join(pid.to_string())).context("a process has no count")?;
        Ok(u64::from_ne_bytes(bytes.as_slice().try_into()?))
    };
    processes.iter().map(of).sum()
}

/// Counts the system calls of some processes with `perf`.
#[derive(Debug)]
pub struct SystemCalls(Option<Child>);

impl SystemCalls {
    /// Starts counting. Returns when `perf` has attached itself, or has failed.
    #[must_use]
    pub fn start(processes: &[u32]) -> Self {
        let processes: Vec<_> = processes.iter().map(u32::to_string).collect();
        let mut perf = Command::new("perf");
        // It counts while `cat` runs, and `cat` repeats a byte to show that it does.
        perf.args(["stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", &processes.join(","), "cat"]);
        let mut perf = perf.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().ok();
        if let Some(Child { stdin: Some(input), stdout: Some(output), .. }) = &mut perf {
            let _ = input.write_all(b"\n").and_then(|()| output.read_exact(&mut [0]));
        }
        Self(perf)
    }

    /// Returns the count, or `None` if `perf` is not installed or not allowed to count.
    #[must_use]
    pub fn stop(self) -> Option<u64> {
        let output = self.0?.wait_with_output().ok()?;
        String::from_utf8_lossy(&output.stderr).lines().find_map(|line| line.split_once(',')?.0.parse().ok())
    }
}
