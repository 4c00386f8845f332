//! `mainstay doctor`: checks a machine before a node runs on it. It tests the configuration that `mainstay server` would
//! use with the same flags, and says how to fix what it finds. It leaves nothing behind.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use jiff::{SignedDuration, Timestamp};
use mainstay_backup::repository::StorePermissions;
use mainstay_backup::repository::versions::{BucketProtection, Versioning};
use mainstay_backup::{Key, Repository};
use mainstay_engine::fs::{File, OpenMode};
use mainstay_engine::{Env, Error, Options};
use mainstay_node::PORTS;
use mainstay_node::codes::Exit;
use mainstay_node::config::Config;
use mainstay_node::directory;
use mainstay_node::net::{Tls, TlsFiles, host_names, read};
use mainstay_status::format::{size, time};
use mainstay_tasks::spawn_blocking;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use x509_parser::pem::parse_x509_pem;

use crate::backup::with_warnings;
use crate::failure::classify;
use crate::server::NodeArgs;
use crate::system::{self, StorageKind};
use crate::{GlobalArgs, output};

/// Number of syncs to measure, and the maximum time for all of them.
const SYNCS: usize = 200;
const SYNCS_TIME: Duration = Duration::from_secs(3);
/// Size of the record that is written before each sync.
const RECORD: [u8; 4096] = [0x5a; 4096];
/// Slower syncs limit the throughput noticeably. Beyond `SYNC_TOO_SLOW`, the node looks dead to the others.
const SYNC_SLOW: Duration = Duration::from_millis(10);
const SYNC_TOO_SLOW: Duration = Duration::from_millis(100);
/// Number of open files that is enough for large data sets and many connections.
const FILES_ENOUGH: u64 = 65_536;
/// The doctor warns if a certificate expires within this time.
const CERTIFICATE_WARNING: SignedDuration = SignedDuration::from_hours(30 * 24);
/// Maximum time to connect to another node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Further time for the test of a store that answers. SeaweedFS needs 20 s, because it lets racing writers wait.
const TEST_TIME: Duration = Duration::from_secs(60);

/// Check this machine before a node runs on it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay doctor --config /etc/mainstay.toml
  mainstay doctor --data /var/lib/mainstay --repository s3://bucket/prod
  mainstay doctor --data ./data -o json

Takes the flags of `mainstay server`, and checks the disk, the limits, the clock, the certificate, the ports,
the other nodes and the repository. Run it as the user that will run the node.
Exit codes: 0 all is well, 3 something should be improved, 4 the node would not work.")]
pub struct DoctorArgs {
    /// The node's configuration.
    #[command(flatten)]
    config: NodeArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Grade {
    Ok,
    Warning,
    Problem,
}

#[derive(Debug, Serialize)]
struct Finding {
    check: &'static str,
    result: Grade,
    found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    fix: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, found: impl Into<String>) -> Self {
        Self { check, result: Grade::Ok, found: found.into(), fix: None }
    }

    fn warning(check: &'static str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check, result: Grade::Warning, found: found.into(), fix: Some(fix.into()) }
    }

    fn problem(check: &'static str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check, result: Grade::Problem, found: found.into(), fix: Some(fix.into()) }
    }
}

#[derive(Serialize)]
struct Report {
    findings: Vec<Finding>,
}

pub(crate) async fn run(global: &GlobalArgs, args: DoctorArgs) -> anyhow::Result<Exit> {
    let layers = args.config.layers(&global.tls)?;
    let config = Config::new(&layers)?;
    config.warnings().iter().for_each(|warning| output::eprint(format!("warning: {warning}")));
    let env = Env::real();
    let mut findings = Vec::new();
    let data = data_directory(&env, &config.data);
    let is_running = data.is_running;
    findings.extend(data.problem);
    if let Some(dir) = data.measurable {
        findings.push(file_system(&dir));
        findings.extend(copy_on_write(&env, &dir, &config.data));
        findings.push(room(env.fs.free_bytes(&dir), &config.engine_options()));
        let measured = spawn_blocking(move || with_scratch_file(&env, &dir, |file| measure_syncs(&env, file))).await?;
        findings.push(sync_latency(measured));
    }
    findings.push(open_files());
    findings.push(clock().await);
    findings.extend(config.tls.as_ref().map(certificate));
    if is_running {
        findings.push(Finding::ok("ports", "a node runs here already"));
    } else {
        for entry in PORTS {
            if let Some(addr) = (entry.address)(&config) {
                findings.push(port(entry.setting, addr).await);
            }
        }
    }
    findings.extend(other_nodes(&config).await);
    findings.extend(repositories(&config, global.timeout).await);
    let worst = findings.iter().map(|f| f.result).max().unwrap_or(Grade::Ok);
    let report = Report { findings };
    output::print(global.output, &report, || text(&report.findings))?;
    Ok(match worst {
        Grade::Ok => Exit::Ok,
        Grade::Warning => Exit::Warnings,
        Grade::Problem => Exit::NegativeVerdict,
    })
}

fn text(findings: &[Finding]) -> String {
    let grade = |g| match g {
        Grade::Ok => "ok",
        Grade::Warning => "warning",
        Grade::Problem => "PROBLEM",
    };
    let rows = findings.iter().map(|f| vec![f.check.to_owned(), grade(f.result).to_owned(), f.found.clone()]);
    let mut out = output::table(&["check", "result", "found"], rows);
    for finding in findings {
        if let Some(fix) = &finding.fix {
            out.push_str(&format!("\n{}: {fix}", finding.check));
        }
    }
    out
}

struct DataDirectory {
    problem: Option<Finding>,
    is_running: bool,
    /// The directory, or the closest parent that exists. `None` if it cannot be used.
    measurable: Option<PathBuf>,
}

fn data_directory(env: &Env, data: &Path) -> DataDirectory {
    let bad = |what: String| DataDirectory {
        problem: Some(Finding::problem("data directory", what, "choose another directory, or correct its permissions")),
        is_running: false,
        measurable: None,
    };
    let mut is_running = false;
    match directory::has_node(env, data) {
        Ok(false) => {}
        Ok(true) => match directory::lock(env, data) {
            Ok(lock) => drop(lock),
            Err(e) if e.downcast_ref::<Error>().is_some_and(|e| matches!(e, Error::InUse(_))) => is_running = true,
            Err(e) => return bad(format!("{e:#}")),
        },
        Err(e) => return bad(format!("{e:#}")),
    }
    let existing = data.ancestors().map(|p| if p.as_os_str().is_empty() { Path::new(".") } else { p });
    let measurable = existing.into_iter().find(|p| env.fs.exists(p).unwrap_or(false)).map(Path::to_owned);
    DataDirectory { problem: None, is_running, measurable }
}

/// Finds file systems that lose data or do not support what a node needs.
fn file_system(dir: &Path) -> Finding {
    const CHECK: &str = "file system";
    let kind = match system::storage(dir) {
        Ok(kind) => kind,
        Err(e) => return Finding::warning(CHECK, format!("it cannot be identified: {e}"), "check it yourself"),
    };
    match kind {
        StorageKind::Memory => Finding::problem(
            CHECK,
            format!("{} is in memory, and a reboot deletes it", dir.display()),
            "choose a directory on a disk with --data",
        ),
        StorageKind::Container => Finding::warning(
            CHECK,
            format!("{} is part of the container, and is deleted with it", dir.display()),
            "mount a volume there",
        ),
        StorageKind::Network => Finding::warning(
            CHECK,
            format!("{} is on a network file system, which can lose synced data", dir.display()),
            "use a local disk: the other nodes and the repository hold the copies",
        ),
        StorageKind::Local => Finding::ok(CHECK, "local disk"),
    }
}

/// Warns if the log of `data` would keep copy-on-write. `existing` is `data` or its closest parent that exists.
fn copy_on_write(env: &Env, existing: &Path, data: &Path) -> Option<Finding> {
    // The log may have a file system of its own.
    let log = data.join("log");
    let dir = if env.fs.exists(&log).unwrap_or(false) { &log } else { existing };
    // The check of the syncs reports a disk that cannot be written.
    let is_copied = with_scratch_file(env, dir, |file| Ok(file.is_copy_on_write())).ok()?;
    is_copied.then(|| {
        Finding::warning(
            "copy-on-write",
            format!("it cannot be turned off in {}, so a full disk can end the node", dir.display()),
            "keep other programs and snapshots from filling this disk, or use ext4, XFS or btrfs",
        )
    })
}

/// Runs `test` on a new file in `dir` that is set up like a segment of the log, and removes the file.
fn with_scratch_file<T>(env: &Env, dir: &Path, test: impl FnOnce(&dyn File) -> io::Result<T>) -> io::Result<T> {
    let path = dir.join(format!(".mainstay-doctor-{:016x}", env.rng.next_u64()));
    let file = env.fs.open(&path, OpenMode::CreateNew)?;
    // The log goes on after this error, too.
    let _ = env.fs.turn_off_copy_on_write(&path);
    let result = test(&*file);
    env.fs.remove_file(&path)?;
    result
}

fn room(free: io::Result<u64>, options: &Options) -> Finding {
    const CHECK: &str = "disk space";
    let free = match free {
        Ok(free) => free,
        Err(e) => {
            return Finding::warning(CHECK, format!("unknown: {e}"), "check the permissions of the data directory");
        }
    };
    // The log writes one segment, prepares the next, and keeps the space for a third. All memtables must be able to flush.
    let memtables = options.memtable_bytes as u64 * (options.frozen_memtables_max as u64 + 1);
    let needed = 3 * options.segment_bytes + memtables + options.disk_reserve_bytes;
    let facts = format!("{} are free, and a node without data needs {}", size::bytes(free), size::bytes(needed));
    if free < needed {
        Finding::problem(CHECK, facts, "use a larger disk, or lower storage.memory_limit")
    } else if options.has_log_limit && free - needed < options.retained_log_bytes {
        let text = format!("{facts}, so the disk cannot hold the log that storage.retained_log_bytes allows");
        Finding::warning(CHECK, text, "use a larger disk, or remove that setting")
    } else {
        Finding::ok(
            CHECK,
            format!("{facts}; the rest is for up to twice the data, and for the log that is not archived"),
        )
    }
}

/// Measures how long syncs take, in the way that the log does them. Returns the sorted times.
fn measure_syncs(env: &Env, file: &dyn File) -> io::Result<Vec<Duration>> {
    let begun = env.clock.monotonic();
    let mut times = Vec::new();
    // As in the log, the file has its full length before the first record.
    file.set_len((SYNCS * RECORD.len()) as u64)?;
    file.sync_data()?;
    for i in 0..SYNCS {
        let start = env.clock.monotonic();
        file.write_all_at(&RECORD, (i * RECORD.len()) as u64)?;
        file.sync_data()?;
        let end = env.clock.monotonic();
        times.push(end - start);
        if end - begun > SYNCS_TIME {
            break;
        }
    }
    times.sort_unstable();
    Ok(times)
}

fn sync_latency(measured: io::Result<Vec<Duration>>) -> Finding {
    const CHECK: &str = "sync latency";
    let times = match measured {
        Ok(times) => times,
        Err(e) => {
            let fix = "run this as the user that will run the node, and check the permissions";
            return Finding::problem(CHECK, format!("the disk cannot be written: {e}"), fix);
        }
    };
    let at =
        |percent: usize| times.get((times.len() * percent / 100).min(times.len() - 1)).copied().unwrap_or_default();
    let half = at(50);
    let most = at(99);
    let ms = |t: Duration| t.as_secs_f64() * 1e3;
    let found =
        format!("half of {} syncs took {:.1} ms or less, 99 % {:.1} ms or less", times.len(), ms(half), ms(most));
    let fix = "use a local SSD, or a volume with more operations per second; every write waits for a sync";
    match () {
        () if half > SYNC_TOO_SLOW => Finding::problem(CHECK, found, fix),
        () if most > SYNC_SLOW => Finding::warning(CHECK, found, fix),
        () => Finding::ok(CHECK, found),
    }
}

fn open_files() -> Finding {
    use rustix::process::{Resource, getrlimit};
    // The process has raised its limit as far as a node would.
    match getrlimit(Resource::Nofile).current {
        Some(max) if max < FILES_ENOUGH => Finding::warning(
            "open files",
            format!("at most {max}; a node with much data and many clients needs more"),
            format!("set LimitNOFILE={FILES_ENOUGH} in the systemd unit, or raise `ulimit -Hn`"),
        ),
        Some(max) => Finding::ok("open files", format!("at most {max}")),
        None => Finding::ok("open files", "no limit"),
    }
}

/// Asks the operating system whether its clock is synchronized.
async fn clock() -> Finding {
    const CHECK: &str = "clock";
    const FIX: &str = "run chrony or systemd-timesyncd; expiry and restores to a time depend on the clock";
    let mut asked = tokio::process::Command::new("timedatectl");
    asked.args(["show", "--property=NTPSynchronized", "--value"]).kill_on_drop(true);
    let answer = tokio::time::timeout(CONNECT_TIMEOUT, asked.output()).await;
    match answer {
        Ok(Ok(out)) if out.stdout.starts_with(b"yes") => Finding::ok(CHECK, "synchronized"),
        Ok(Ok(out)) if out.stdout.starts_with(b"no") => Finding::warning(CHECK, "not synchronized", FIX),
        _ => Finding::warning(CHECK, "unknown, because `timedatectl` gives no answer here", FIX),
    }
}

/// Loads the certificate as the node will.
fn certificate(files: &TlsFiles) -> Finding {
    const CHECK: &str = "certificate";
    match Tls::load(files) {
        Ok(tls) => {
            let expires = tls.expires();
            let soon = Timestamp::now() + CERTIFICATE_WARNING;
            let pem = read(&files.cert).ok().and_then(|pem| parse_x509_pem(&pem).ok().map(|(_, first)| first.contents));
            let mut hosts = host_names(&pem.unwrap_or_default());
            hosts.retain(|host| host != mainstay_client::Tls::NODE_NAME);
            let hosts = if hosts.is_empty() {
                "no host name, so only for Mainstay's own clients".to_owned()
            } else {
                hosts.join(", ")
            };
            let found = format!("valid until {}, for {hosts}", expires.strftime("%F"));
            if expires < soon {
                Finding::warning(CHECK, found, "renew it; see `mainstay runbook certificate-expiring`")
            } else {
                Finding::ok(CHECK, found)
            }
        }
        Err(e) => {
            Finding::problem(CHECK, format!("{e:#}"), "correct tls.cert, or create a certificate with `mainstay cert`")
        }
    }
}

async fn port(key: &'static str, addr: SocketAddr) -> Finding {
    match TcpListener::bind(addr).await {
        Ok(_) => Finding::ok(key, format!("{addr} is free")),
        Err(e) => Finding::problem(
            key,
            format!("cannot listen on {addr}: {e}"),
            format!("stop the process that uses the port, or set {key} to another address of this machine"),
        ),
    }
}

/// Connects to the other nodes in the configuration.
async fn other_nodes(config: &Config) -> Vec<Finding> {
    let others = config.peers.iter().filter(|(id, _)| **id != config.node_id).map(|(_, addr)| addr);
    let connecting = others.chain(&config.join).map(|addr| async move {
        let fix = "start that node, or allow the connection in the firewall";
        match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await {
            Ok(Ok(_)) => Finding::ok("other node", format!("{addr} accepts connections")),
            Ok(Err(e)) => Finding::warning("other node", format!("cannot connect to {addr}: {e}"), fix),
            Err(_) => Finding::warning("other node", format!("{addr} does not answer"), fix),
        }
    });
    futures::future::join_all(connecting).await
}

async fn repositories(config: &Config, timeout: Duration) -> Vec<Finding> {
    let Some(url) = &config.repository else {
        let fix = "set archive.repository to a bucket; see `mainstay server --help`";
        return vec![Finding::warning("repository", "none: if all disks are lost, all data is lost", fix)];
    };
    let key = |file: Option<&PathBuf>| file.map(|file| Key::read(file)).transpose();
    let first = key(config.key_file.as_ref()).and_then(|key| Repository::open_with(url, key));
    let mut findings = repository("repository", first, config.backups.keep.is_some(), timeout).await;
    if config.copy.as_ref() == Some(url) {
        findings.push(Finding::problem(
            "copy",
            "it is the repository itself",
            "choose another URL for copy.repository",
        ));
    } else if let Some(url) = &config.copy {
        let key = key(config.copy_key_file.as_ref().or(config.key_file.as_ref()));
        let copy = key.and_then(|key| Repository::open_copy(url, key));
        findings.extend(repository("copy", copy, config.backups.copy_keep.is_some(), timeout).await);
    }
    findings
}

/// Returns the result of the test, or how long it has waited in vain. `timeout` applies to the first answer.
async fn test(
    repository: &Repository,
    timeout: Duration,
) -> Result<mainstay_backup::Result<StorePermissions>, Duration> {
    match tokio::time::timeout(timeout, repository.verify_owner(None)).await.map_err(|_| timeout)? {
        Err(e) if e.is_transient() => Ok(Err(e)),
        // The test finds any other error again.
        _ => tokio::time::timeout(timeout + TEST_TIME, repository.test()).await.map_err(|_| timeout + TEST_TIME),
    }
}

/// Tests a repository with objects of its own, which it deletes again if it may.
async fn repository(
    check: &'static str,
    opened: mainstay_backup::Result<Repository>,
    prunes: bool,
    timeout: Duration,
) -> Vec<Finding> {
    let (tested, working) = match opened.map(with_warnings) {
        Ok(repository) => {
            let tested = test(&repository, timeout).await;
            let works = matches!(tested, Ok(Ok(_)));
            (tested, works.then_some(repository))
        }
        Err(e) => (Ok(Err(e)), None),
    };
    let tested = match tested {
        Ok(Ok(rights)) if prunes && !rights.delete => Finding::warning(
            check,
            "it works, but these credentials may not delete, so this node cannot prune it",
            "remove the setting `keep`, and run `mainstay backup prune` elsewhere, with other credentials",
        ),
        Ok(Ok(StorePermissions { delete, overwrite, parts })) => {
            let may = |right| if right { "may" } else { "may not" };
            let rights = format!("these credentials {} delete and {} overwrite", may(delete), may(overwrite));
            let parts =
                if parts { "" } else { "; uploads in parts are not exclusive, so the archive uses one connection" };
            Finding::ok(
                check,
                format!("it can be read, listed and written, and creates are exclusive; {rights}{parts}"),
            )
        }
        Ok(Err(e)) => {
            let remedy = e.remedy();
            let e = anyhow::Error::new(e);
            let fix = remedy.map(str::to_owned).or(classify(&e).next);
            let fix = fix.unwrap_or_else(|| "correct the URL or the permissions".to_owned());
            Finding::problem(check, format!("{e:#}").trim_end_matches(&format!("; {fix}")), fix)
        }
        Err(waited) => {
            let found = format!("no answer within {} s", waited.as_secs());
            Finding::problem(check, found, "check the URL, and that the store is reachable from here")
        }
    };
    let Some(repository) = working else { return vec![tested] };
    let mount = repository.mount_warning().map(|mount| Finding::warning("mount", mount.found, mount.fix));
    let versions = if check == "copy" { "copy versions" } else { "versions" };
    let versions = repository.protection().await.map(|found| Finding::ok(versions, protection(found, time::now_us())));
    [tested].into_iter().chain(mount).chain(versions).collect()
}

/// Says whether deleted backups can be brought back. That is no judgment, because a copy may protect them instead.
fn protection(BucketProtection { versioning, lock_end }: BucketProtection, now_us: u64) -> String {
    let unknown = |what: &str, right: &str, e: mainstay_backup::Error| match e.is_denied() {
        true => format!("{what} is unknown without the right {right}"),
        false => format!("{what} is unknown, because the store does not tell"),
    };
    let versions = match versioning {
        Ok(Versioning::Enabled) => "the bucket keeps old versions".to_owned(),
        Ok(Versioning::Suspended) => "the bucket keeps no more versions, because versioning is suspended".to_owned(),
        Ok(Versioning::Off) => {
            return "the bucket keeps no versions, so deleted backups cannot be brought back from it".to_owned();
        }
        Err(e) => unknown("whether the bucket keeps versions", "s3:GetBucketVersioning", e),
    };
    let lock = match lock_end {
        Ok(Some(end)) if end.0 > now_us => format!("repo.json is locked until {}", time::utc_seconds(end.0)),
        Ok(Some(end)) => format!("the lock of repo.json has ended at {}", time::utc_seconds(end.0)),
        Ok(None) => "repo.json has no lock, or does not exist yet".to_owned(),
        Err(e) => unknown("the lock of repo.json", "s3:GetObjectRetention", e),
    };
    format!("{versions}; {lock}")
}

#[cfg(test)]
mod tests {
    use mainstay_engine::CommitTs;
    use mainstay_engine::clock::SimClock;
    use mainstay_engine::fs::sim::{CopyOnWrite, SimFs};

    use super::*;

    #[test]
    fn copy_on_write_is_a_warning_only_if_it_cannot_be_turned_off() {
        let data = Path::new("/data");
        let of = |kind| {
            let fs = SimFs::new(1);
            fs.prepare_dir(&data.join("log")).unwrap();
            fs.set_copy_on_write(kind);
            let (env, _) = Env::sim(fs.clone(), SimClock::new(CommitTs(1)), 1);
            let finding = copy_on_write(&env, data, data);
            assert_eq!(fs.files(), Vec::<PathBuf>::new());
            finding.map(|finding| finding.result)
        };
        let kinds = [CopyOnWrite::Never, CopyOnWrite::Optional, CopyOnWrite::Always];
        assert_eq!(kinds.map(of), [None, None, Some(Grade::Warning)]);
    }

    #[test]
    fn a_small_disk_is_enough_unless_a_chosen_limit_exceeds_it() {
        let of = |mib: u64, has_log_limit| room(Ok(mib << 20), &Options { has_log_limit, ..Options::default() }).result;
        assert_eq!([100, 500, 2000].map(|mib| of(mib, false)), [Grade::Problem, Grade::Ok, Grade::Ok]);
        assert_eq!([100, 500, 2000].map(|mib| of(mib, true)), [Grade::Problem, Grade::Warning, Grade::Ok]);
    }

    #[test]
    fn slow_syncs_are_a_warning_and_very_slow_ones_a_problem() {
        let of = |ms: u64, slow: usize| {
            let mut times = vec![Duration::from_millis(ms); 100 - slow];
            times.extend(vec![Duration::from_millis(50); slow]);
            sync_latency(Ok(times)).result
        };
        assert_eq!((of(1, 0), of(1, 5), of(200, 0)), (Grade::Ok, Grade::Warning, Grade::Problem));
    }
}
