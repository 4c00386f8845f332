//! Parses and checks the values of a configuration. Errors name the key and where its value came
//! from. Nothing here opens the data directory, a socket or the repository.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use mainstay_backup::retention::Policy;
use mainstay_engine::TimelineId;
use mainstay_engine::limits::{BATCH_BYTES_MAX, Options, SEGMENT_BYTES_MAX};
use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::{MemberKind, Mode};

use super::hook::HIDDEN;
use super::{Chosen, ConfigError, Hook, Layers, Origin, Schedule, check_bound, parse_loss, parse_max_lag};
use crate::format::time::parse_duration;
use crate::net::TlsFiles;

/// The checked configuration of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// ID of this node, greater than 0.
    pub node_id: u64,
    /// Data directory.
    pub data: PathBuf,
    /// Address for clients; port 0 picks a free port.
    pub listen: SocketAddr,
    /// Address for other nodes; port 0 picks a free port.
    pub peer_listen: SocketAddr,
    /// Address for metrics and health checks; `None` takes port 7402 on loopback, or any free port if it is in use.
    pub http_listen: Option<SocketAddr>,
    /// Address for the etcd API; `None` turns it off.
    pub etcd_listen: Option<SocketAddr>,
    /// Peer addresses `HOST:PORT` of all nodes, including this one. Empty for a single node.
    pub peers: BTreeMap<u64, String>,
    /// Peer addresses of an existing cluster that this node joins.
    pub join: Vec<String>,
    /// Whether this node joins again if it was removed before it started.
    pub rejoin: bool,
    /// Role of this node in its cluster.
    pub kind: MemberKind,
    /// The building or region that this node shares with others.
    pub zone: Option<String>,
    /// Whether the data directory was moved here and the original no longer exists.
    pub moved: bool,
    /// Timeline of a restored cluster for which this node may set its own data aside.
    pub replace_data: Option<TimelineId>,
    /// Whether the node follows the repository until it is promoted.
    pub standby: bool,
    /// The timeline that a standby follows, if an operator has named one.
    pub timeline: Option<TimelineId>,
    /// Host that others use to reach this node, if it differs from the address it listens on.
    pub advertise: Option<String>,
    /// Commit mode of a new cluster; `None` selects it by the cluster's members.
    pub mode: Option<Mode>,
    /// Minimum number of copies of an acknowledged write in mode sync.
    pub min_in_sync: u8,
    /// Mode async of a new cluster: limit for the acknowledged writes that a failover can lose.
    pub max_lag: Option<MaxLag>,
    /// Mode async of a new cluster: whether it fails over without an operator.
    pub accepts_loss: Option<bool>,
    /// Whether a primary answers reads without asking the other nodes while they have promised not to vote.
    pub read_leases: bool,
    /// Maximum rate of all copies of the data to other nodes, in bytes per second; 0 means no limit.
    pub copy_rate: u64,
    /// Maximum age of writes that a linked cluster may lack.
    pub link_rpo: Duration,
    /// URL of the repository, if there is one.
    pub repository: Option<String>,
    /// File with the key of an encrypted repository.
    pub key_file: Option<PathBuf>,
    /// Maximum time before a committed record is archived, in milliseconds.
    pub archive_interval_ms: u64,
    /// Time between two test restores, in seconds; 0 turns them off.
    pub test_restore_interval_s: u64,
    /// Size at which an archive object is uploaded early, in bytes.
    pub archive_object_bytes: u64,
    /// When to take base backups, which ones to keep, and what they must achieve.
    pub backups: Backups,
    /// What the node runs or calls for the events in `hook_on`.
    pub hook: Option<Hook>,
    /// The events that the hook gets.
    pub hook_on: Chosen,
    /// Memory limit of the store, in bytes.
    pub memory_limit: u64,
    /// Size at which a memtable is flushed, in bytes.
    pub memtable_bytes: u64,
    /// Maximum compaction throughput in bytes per second; 0 means no limit.
    pub compaction_rate: u64,
    /// Read rate of the scrub in bytes per second; 0 turns it off.
    pub scrub_rate: u64,
    /// Time between the starts of two scrubs, in seconds.
    pub scrub_interval_s: u64,
    /// Size of a log segment, in bytes.
    pub segment_bytes: u64,
    /// Log kept on disk for replicas, archive and watches that are behind, in bytes.
    pub retained_log_bytes: u64,
    /// Disk space that writes may not use, in bytes.
    pub disk_reserve: u64,
    /// How long old versions stay readable, in seconds.
    pub history_window_s: u64,
    /// Whether the node may listen beyond loopback without TLS or authentication.
    pub insecure: bool,
    /// The files of the node's certificate. `None` turns off TLS.
    pub tls: Option<TlsFiles>,
}

/// The settings for backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backups {
    /// When the primary takes base backups.
    pub schedule: Schedule,
    /// Backups to keep. `None` keeps all.
    pub keep: Option<Policy>,
    /// Maximum rate at which base backups are uploaded, in bytes per second; 0 means no limit.
    pub upload_rate: u64,
    /// Objective: maximum age of writes that the loss of all nodes may lose.
    pub rpo: Option<Duration>,
    /// Whether writes wait for the archive before `rpo` is violated.
    pub enforce_rpo: bool,
    /// Objective: maximum time to restore from the repository.
    pub rto: Option<Duration>,
}

/// The port that clients of etcd use by default.
const ETCD_PORT: u16 = 2379;
const KIB: u64 = 1 << 10;
const GIB: u64 = 1 << 30;

fn etcd_listen(l: &Layers, may_be_public: bool) -> Result<Option<SocketAddr>, ConfigError> {
    let Some(text) = text(l, "listen.etcd") else { return Ok(None) };
    let address = text.parse().map(|ip| SocketAddr::new(ip, ETCD_PORT)).or_else(|_| parse(l, "listen.etcd"))?;
    loopback_only(address, may_be_public).map_err(|what| invalid(l, "listen.etcd", what))?;
    Ok(Some(address))
}

fn max_lag(l: &Layers) -> Result<Option<MaxLag>, ConfigError> {
    let path = "replication.max_lag";
    let max_lag = text(l, path).map(parse_max_lag).transpose().map_err(|what| invalid(l, path, what))?;
    let mode = text(l, "replication.mode").map(|_| parse(l, "replication.mode")).transpose()?;
    let wrong = if max_lag.is_some() { path } else { "replication.loss" };
    check_bound(mode, max_lag, accepts_loss(l)? == Some(true)).map_err(|what| invalid(l, wrong, what))?;
    Ok(max_lag)
}

fn accepts_loss(l: &Layers) -> Result<Option<bool>, ConfigError> {
    text(l, "replication.loss").map(parse_loss).transpose().map_err(|what| invalid(l, "replication.loss", what))
}

impl Config {
    /// Checks the layers and returns the configuration.
    ///
    /// # Errors
    /// `Invalid` names the key and its origin. `Missing`: there is no data directory.
    pub fn new(layers: &Layers) -> Result<Self, ConfigError> {
        if text(layers, "node.data").is_none() {
            let what = "no data directory: give --data DIR, or set node.data in the configuration file";
            return Err(ConfigError::Missing(what.to_owned()));
        }
        Self::without_data(layers)
    }

    /// Checks the layers. The data directory may be missing; it is then empty.
    ///
    /// # Errors
    /// `Invalid` names the key and its origin.
    pub fn without_data(layers: &Layers) -> Result<Self, ConfigError> {
        let l = layers;
        let node_id = number(l, "node.id", 1..=u64::MAX)?;
        let listen = parse(l, "listen.client")?;
        let peer_listen = parse(l, "listen.peer")?;
        let insecure = parse(l, "listen.insecure")?;
        let tls = tls(l)?;
        let http_listen = text(l, "listen.http").map(|_| parse(l, "listen.http")).transpose()?;
        let http = http_listen.map(|address| ("listen.http", address));
        for (path, address) in [("listen.client", listen), ("listen.peer", peer_listen)].into_iter().chain(http) {
            loopback_only(address, insecure || tls.is_some()).map_err(|what| invalid(l, path, what))?;
        }
        if listen == peer_listen && listen.port() != 0 {
            let what = "clients and peers need different addresses; this one is the same as listen.client";
            return Err(invalid(l, "listen.peer", what));
        }
        let peers = peers(l, node_id)?;
        let memory_limit = bytes(l, "storage.memory_limit", 16 << 20..=1024 * GIB)?;
        let defaults = Options::with_memory_limit(memory_limit);
        let memtable_bytes = given_bytes(l, "storage.memtable_bytes", 64 * KIB..=4 * GIB)?;
        let disk_reserve = given_bytes(l, "storage.disk_reserve", 0..=1024 * GIB)?;
        let segment_min = BATCH_BYTES_MAX as u64 + 64 * KIB;
        let join = join(l, !peers.is_empty())?;
        Ok(Self {
            node_id,
            data: PathBuf::from(text(l, "node.data").unwrap_or_default()),
            listen,
            peer_listen,
            http_listen,
            etcd_listen: etcd_listen(l, insecure || tls.is_some())?,
            join,
            rejoin: parse(l, "node.rejoin")?,
            kind: kind(l)?,
            zone: zone(l)?,
            moved: parse(l, "node.moved")?,
            replace_data: timeline(l, "node.replace_data")?,
            standby: standby(l)?,
            timeline: timeline(l, "archive.timeline")?,
            advertise: text(l, "listen.advertise").map(str::to_owned),
            mode: text(l, "replication.mode").map(|_| parse(l, "replication.mode")).transpose()?,
            min_in_sync: u8::try_from(number(l, "replication.min_in_sync", 1..=9)?).unwrap_or(1),
            max_lag: max_lag(l)?,
            accepts_loss: accepts_loss(l)?,
            read_leases: parse(l, "replication.read_leases")?,
            copy_rate: rate(l, "replication.copy_rate")?,
            repository: repository(l)?,
            key_file: text(l, "archive.key_file").map(PathBuf::from),
            archive_interval_ms: number(l, "archive.interval_ms", 10..=3_600_000)?,
            test_restore_interval_s: number(l, "archive.test_restore_interval_s", 0..=366 * 86_400)?,
            archive_object_bytes: bytes(l, "archive.object_bytes", 4 * KIB..=64 << 20)?,
            backups: backups(l)?,
            hook: text(l, "events.hook").map(|_| parse(l, "events.hook")).transpose()?,
            hook_on: parse(l, "events.hook_on")?,
            link_rpo: parse_time(text(l, "link.rpo").unwrap_or_default()).map_err(|e| invalid(l, "link.rpo", e))?,
            memory_limit,
            memtable_bytes: memtable_bytes.unwrap_or(defaults.memtable_bytes as u64),
            compaction_rate: bytes(l, "storage.compaction_rate", 0..=1024 * GIB)?,
            scrub_rate: bytes(l, "storage.scrub_rate", 0..=1024 * GIB)?,
            scrub_interval_s: number(l, "storage.scrub_interval_s", 1..=366 * 86_400)?,
            segment_bytes: bytes(l, "storage.segment_bytes", segment_min..=SEGMENT_BYTES_MAX)?,
            retained_log_bytes: bytes(l, "storage.retained_log_bytes", 0..=1024 * 1024 * GIB)?,
            disk_reserve: disk_reserve.unwrap_or(defaults.disk_reserve_bytes),
            history_window_s: number(l, "storage.history_window_s", 0..=366 * 86_400)?,
            insecure,
            tls,
            peers,
        })
    }

    /// Returns the options for the engine.
    #[must_use]
    pub fn engine_options(&self) -> Options {
        // The sizes are already checked; on a 32-bit machine they are capped.
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        Options {
            segment_bytes: self.segment_bytes,
            retained_log_bytes: self.retained_log_bytes,
            memtable_bytes: size(self.memtable_bytes),
            level_base_bytes: Options::level_base_of(self.memtable_bytes),
            compaction_bytes_per_second: self.compaction_rate,
            scrub_bytes_per_second: self.scrub_rate,
            scrub_interval: Duration::from_secs(self.scrub_interval_s),
            history_window_us: self.history_window_s * 1_000_000,
            disk_reserve_bytes: self.disk_reserve,
            ..Options::with_memory_limit(self.memory_limit)
        }
    }

    /// Returns the value of a key as text, including derived values.
    #[must_use]
    pub fn text(&self, path: &str) -> Option<String> {
        Some(match path {
            "node.id" => self.node_id.to_string(),
            "node.data" if self.data.as_os_str().is_empty() => return None,
            "node.data" => self.data.display().to_string(),
            "node.peers" if self.peers.is_empty() => return None,
            "node.peers" => self.peers.iter().map(|(n, a)| format!("{n}={a}")).collect::<Vec<_>>().join(","),
            "node.join" if self.join.is_empty() => return None,
            "node.join" => self.join.join(","),
            "node.rejoin" => self.rejoin.to_string(),
            "node.part" => self.kind.as_str().to_owned(),
            "node.zone" => self.zone.clone()?,
            "node.moved" => self.moved.to_string(),
            "node.replace_data" => self.replace_data?.to_string(),
            "archive.standby" => self.standby.to_string(),
            "archive.timeline" => self.timeline?.to_string(),
            "listen.advertise" => self.advertise.clone()?,
            "listen.client" => self.listen.to_string(),
            "listen.peer" => self.peer_listen.to_string(),
            "listen.http" => self.http_listen?.to_string(),
            "listen.etcd" => self.etcd_listen?.to_string(),
            "listen.insecure" => self.insecure.to_string(),
            "tls.cert" => self.tls.as_ref()?.cert.display().to_string(),
            "tls.key" => self.tls.as_ref()?.key.display().to_string(),
            "tls.ca" => self.tls.as_ref()?.ca.display().to_string(),
            "replication.mode" => self.mode?.to_string(),
            "replication.min_in_sync" => self.min_in_sync.to_string(),
            "replication.max_lag" => self.max_lag?.to_string(),
            "replication.loss" => if self.accepts_loss? { "auto" } else { "never" }.to_owned(),
            "replication.read_leases" => self.read_leases.to_string(),
            "replication.copy_rate" => self.copy_rate.to_string(),
            "archive.repository" => without_secrets(self.repository.as_deref()?),
            "archive.key_file" => self.key_file.as_ref()?.display().to_string(),
            "archive.interval_ms" => self.archive_interval_ms.to_string(),
            "archive.test_restore_interval_s" => self.test_restore_interval_s.to_string(),
            "archive.object_bytes" => self.archive_object_bytes.to_string(),
            "backup.schedule" => self.backups.schedule.to_string(),
            "backup.keep" => self.backups.keep.as_ref()?.to_string(),
            "backup.upload_rate" => self.backups.upload_rate.to_string(),
            "recovery.rpo" => time_text(self.backups.rpo?),
            "recovery.enforce_rpo" => self.backups.enforce_rpo.to_string(),
            "recovery.rto" => time_text(self.backups.rto?),
            "events.hook" => self.hook.as_ref().map(|_| HIDDEN.to_owned())?,
            "events.hook_on" => self.hook_on.to_string(),
            "link.rpo" => time_text(self.link_rpo),
            "storage.memtable_bytes" => self.memtable_bytes.to_string(),
            "storage.compaction_rate" => self.compaction_rate.to_string(),
            "storage.scrub_rate" => self.scrub_rate.to_string(),
            "storage.scrub_interval_s" => self.scrub_interval_s.to_string(),
            "storage.segment_bytes" => self.segment_bytes.to_string(),
            "storage.memory_limit" => self.memory_limit.to_string(),
            "storage.retained_log_bytes" => self.retained_log_bytes.to_string(),
            "storage.disk_reserve" => self.disk_reserve.to_string(),
            "storage.history_window_s" => self.history_window_s.to_string(),
            _ => return None,
        })
    }
}

/// Rejects an address that other machines can reach, unless `allowed` is set.
///
/// # Errors
/// Returns a message with advice.
pub fn loopback_only(address: SocketAddr, allowed: bool) -> Result<(), String> {
    if allowed || address.ip().is_loopback() {
        return Ok(());
    }
    Err("other machines can reach this address, so it needs TLS: create certificates with `mainstay cert` and pass \
         --tls-cert, or pass --insecure on a network that you trust"
        .to_owned())
}

fn text<'a>(l: &'a Layers, path: &str) -> Option<&'a str> {
    l.get(path).map(|v| v.text.trim()).filter(|t| !t.is_empty())
}

fn invalid(l: &Layers, path: &str, what: impl Into<String>) -> ConfigError {
    let value = l.get(path);
    ConfigError::Invalid {
        key: path.to_owned(),
        text: value
            .map_or_else(String::new, |v| if path == "events.hook" { HIDDEN.into() } else { without_secrets(&v.text) }),
        origin: value.map_or(Origin::Default, |v| v.origin.clone()),
        what: what.into(),
    }
}

fn parse<T: FromStr>(l: &Layers, path: &str) -> Result<T, ConfigError>
where
    T::Err: std::fmt::Display,
{
    let malformed = if path.starts_with("listen.") && path != "listen.insecure" { " (expected IP:PORT)" } else { "" };
    text(l, path).unwrap_or_default().parse().map_err(|e: T::Err| invalid(l, path, format!("{e}{malformed}")))
}

fn number(l: &Layers, path: &str, range: RangeInclusive<u64>) -> Result<u64, ConfigError> {
    let n: u64 = parse(l, path)?;
    if range.contains(&n) {
        return Ok(n);
    }
    let what = if *range.end() == u64::MAX {
        format!("must be at least {}", range.start())
    } else {
        format!("must be {} to {}", range.start(), range.end())
    };
    Err(invalid(l, path, what))
}

/// The same as [`bytes`], for a key without a default.
fn given_bytes(l: &Layers, path: &'static str, range: RangeInclusive<u64>) -> Result<Option<u64>, ConfigError> {
    text(l, path).map(|_| bytes(l, path, range)).transpose()
}

fn bytes(l: &Layers, path: &str, range: RangeInclusive<u64>) -> Result<u64, ConfigError> {
    let malformed = || invalid(l, path, "expected a number of bytes, such as 67108864, 64MiB or 1GiB");
    let n = parse_bytes(text(l, path).unwrap_or_default()).ok_or_else(malformed)?;
    if range.contains(&n) {
        return Ok(n);
    }
    let from = range.start();
    let to = range.end();
    let binary = |n: &u64| indicatif::BinaryBytes(*n);
    Err(invalid(l, path, format!("must be {from} ({}) to {to} ({}) bytes", binary(from), binary(to))))
}

/// Parses the rate of a transfer. A lower one than the minimum would let the receiver give up between two parts.
fn rate(l: &Layers, path: &str) -> Result<u64, ConfigError> {
    match bytes(l, path, 0..=1024 * GIB)? {
        1..1_000_000 => Err(invalid(l, path, "must be at least 1MB, or 0 for no limit")),
        rate => Ok(rate),
    }
}

fn timeline(l: &Layers, key: &'static str) -> Result<Option<TimelineId>, ConfigError> {
    let Some(value) = text(l, key) else { return Ok(None) };
    parse_timeline(value).map(Some).map_err(|what| invalid(l, key, what))
}

/// Parses the ID of a timeline.
pub(crate) fn parse_timeline(text: &str) -> Result<TimelineId, String> {
    let id = if text.len() == 16 { u64::from_str_radix(text, 16).ok() } else { None };
    id.map(TimelineId).ok_or_else(|| "expected 16 hexadecimal digits, as shown by `mainstay backup list`".to_owned())
}

/// Parses an objective, which needs a repository.
fn objective(l: &Layers, path: &str) -> Result<Option<Duration>, ConfigError> {
    let Some(value) = text(l, path) else { return Ok(None) };
    if text(l, "archive.repository").is_none() {
        return Err(invalid(l, path, "this needs a repository; set archive.repository"));
    }
    parse_time(value).map(Some).map_err(|what| invalid(l, path, what))
}

fn backups(l: &Layers) -> Result<Backups, ConfigError> {
    let interval: u64 = parse(l, "archive.interval_ms")?;
    let rpo = objective(l, "recovery.rpo")?;
    // The archive is always a little behind, so a very short time would cause a permanent warning.
    if rpo.is_some_and(|rpo| rpo < Duration::from_millis(interval.saturating_mul(4))) {
        return Err(invalid(l, "recovery.rpo", "must be at least four times as long as archive.interval_ms"));
    }
    let enforce_rpo = parse(l, "recovery.enforce_rpo")?;
    if enforce_rpo && rpo.is_none() {
        return Err(invalid(l, "recovery.enforce_rpo", "this needs an objective; set recovery.rpo"));
    }
    Ok(Backups {
        schedule: parse(l, "backup.schedule")?,
        keep: text(l, "backup.keep").map(|_| parse(l, "backup.keep")).transpose()?,
        upload_rate: rate(l, "backup.upload_rate")?,
        rpo,
        enforce_rpo,
        rto: objective(l, "recovery.rto")?,
    })
}

/// Parses a duration, with examples that fit a setting in the error.
pub(super) fn parse_time(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|_| format!("{text:?} is not understood; write a time such as 30s, 15m, 6h or 7d"))
}

/// Formats a time as the configuration contains it, such as `1h 30m`.
fn time_text(time: Duration) -> String {
    jiff::SignedDuration::try_from(time).map_or_else(|_| format!("{}s", time.as_secs()), |t| format!("{t:#}"))
}

/// Parses a size such as `123`, `64KiB`, `64 MiB` or `1GiB`. Also accepts the decimal units `kB`, `MB` and `GB`.
pub(crate) fn parse_bytes(text: &str) -> Option<u64> {
    let split = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at_checked(split)?;
    let factor = match unit.trim() {
        "" | "B" => 1,
        "KiB" | "K" => KIB,
        "MiB" | "M" => 1 << 20,
        "GiB" | "G" => GIB,
        "kB" | "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(factor)
}

fn peers(l: &Layers, node_id: u64) -> Result<BTreeMap<u64, String>, ConfigError> {
    let path = "node.peers";
    let mut all = BTreeMap::new();
    let Some(list) = text(l, path) else { return Ok(all) };
    for item in list.split(',').map(str::trim).filter(|i| !i.is_empty()) {
        let malformed = || invalid(l, path, format!("{item:?} must have the form ID=HOST:PORT"));
        let (id, address) = item.split_once('=').ok_or_else(malformed)?;
        let id: u64 = id.trim().parse().map_err(|_| malformed())?;
        let (host, port) = address.trim().rsplit_once(':').ok_or_else(malformed)?;
        if id == 0 || host.is_empty() || port.parse::<u16>().map_or(true, |p| p == 0) {
            return Err(malformed());
        }
        if all.insert(id, address.trim().to_owned()).is_some() {
            return Err(invalid(l, path, format!("node {id} is listed twice")));
        }
    }
    let mut addresses: Vec<_> = all.values().collect();
    addresses.sort_unstable();
    if let Some(duplicate) = addresses.windows(2).find(|w| w.first() == w.last()).and_then(|w| w.first()) {
        return Err(invalid(l, path, format!("{duplicate} is the address of two nodes")));
    }
    if !all.contains_key(&node_id) {
        let what = format!(
            "the list must contain all nodes, but this one (node {node_id}) is missing; add it, or correct --node-id"
        );
        return Err(invalid(l, path, what));
    }
    Ok(all)
}

fn zone(l: &Layers) -> Result<Option<String>, ConfigError> {
    let Some(zone) = text(l, "node.zone") else { return Ok(None) };
    if zone.len() > 63 || !zone.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b)) {
        return Err(invalid(l, "node.zone", "expected at most 63 letters, digits, '-', '_' or '.', like eu-west-1b"));
    }
    Ok(Some(zone.to_owned()))
}

fn kind(l: &Layers) -> Result<MemberKind, ConfigError> {
    match text(l, "node.part") {
        Some("voter") => Ok(MemberKind::Voter),
        Some("witness") => Ok(MemberKind::Witness),
        Some("learner") => Ok(MemberKind::Learner),
        Some("spare") => Ok(MemberKind::Spare),
        _ => Err(invalid(l, "node.part", "expected voter, witness, learner or spare")),
    }
}

fn join(l: &Layers, has_peers: bool) -> Result<Vec<String>, ConfigError> {
    let list = text(l, "node.join").unwrap_or_default();
    let addresses = list.split(',').map(str::trim).filter(|a| !a.is_empty());
    let check = |a: &str| {
        let port =
            a.rsplit_once(':').filter(|(host, _)| !host.is_empty()).and_then(|(_, port)| port.parse::<u16>().ok());
        let malformed = || invalid(l, "node.join", format!("{a:?} must have the form HOST:PORT"));
        port.filter(|p| *p > 0).map(|_| a.to_owned()).ok_or_else(malformed)
    };
    let join: Vec<_> = addresses.map(check).collect::<Result<_, _>>()?;
    if has_peers && !join.is_empty() {
        let what = "node.join joins an existing cluster, and node.peers creates one; set only one of them";
        return Err(invalid(l, "node.join", what));
    }
    Ok(join)
}

fn tls(l: &Layers) -> Result<Option<TlsFiles>, ConfigError> {
    let file = |path| text(l, path).map(PathBuf::from);
    let cert = file("tls.cert");
    let key = file("tls.key");
    let ca = file("tls.ca");
    let Some(cert) = cert else {
        let alone = ["tls.key", "tls.ca"].into_iter().find(|path| text(l, path).is_some());
        return alone.map_or(Ok(None), |path| Err(invalid(l, path, "it needs a certificate; set tls.cert, too")));
    };
    Ok(Some(TlsFiles::new(cert, key, ca)))
}

fn standby(l: &Layers) -> Result<bool, ConfigError> {
    let standby = parse(l, "archive.standby")?;
    if standby && text(l, "archive.repository").is_none() {
        return Err(invalid(
            l,
            "archive.standby",
            "a standby needs a repository; set archive.repository (--repository URL)",
        ));
    }
    if standby && (text(l, "node.peers").is_some() || text(l, "node.join").is_some()) {
        let what = "a standby has no link to other nodes; remove node.peers and node.join";
        return Err(invalid(l, "archive.standby", what));
    }
    Ok(standby)
}

fn repository(l: &Layers) -> Result<Option<String>, ConfigError> {
    let path = "archive.repository";
    let Some(given) = text(l, path) else { return Ok(None) };
    let expected = "expected a URL such as file:///var/backups/mainstay, without credentials";
    let url = url::Url::parse(given).map_err(|e| invalid(l, path, format!("{e}; {expected}")))?;
    if !["file", "s3", "gs", "az"].contains(&url.scheme()) {
        return Err(invalid(l, path, format!("unknown scheme {}; use file, s3, gs or az", url.scheme())));
    }
    Ok(Some(given.to_owned()))
}

/// Removes user, password and query from a URL. Returns other text unchanged.
fn without_secrets(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
    // A secret key can contain slashes, so a parser of URLs does not find its end.
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    // In Azure, a container comes before the `@`.
    let has_user = authority.contains(':') || (scheme != "az" && authority.contains('@'));
    let rest = rest.rsplit_once('@').filter(|_| has_user).map_or(rest, |(_, rest)| rest);
    format!("{scheme}://{}", rest.split('?').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(toml: &str) -> Result<Config, String> {
        let mut l = Layers::defaults();
        l.add_toml(toml, "f.toml").map_err(|e| e.to_string())?;
        Config::without_data(&l).map_err(|e| e.to_string())
    }

    #[test]
    fn a_single_node_only_needs_a_data_directory() {
        let mut l = Layers::defaults();
        assert!(Config::new(&l).unwrap_err().to_string().contains("--data"));
        l.set("node.data", "./data".to_owned(), Origin::Flag("--data".to_owned())).unwrap();
        let c = Config::new(&l).unwrap();
        assert_eq!((c.node_id, c.mode, c.min_in_sync, c.kind), (1, None, 1, MemberKind::Voter));
        assert!(c.peers.is_empty());
        assert_eq!(c.segment_bytes, 24 << 20);
    }

    #[test]
    fn invalid_values_are_rejected_with_key_and_reason() {
        for (toml, key, reason) in [
            ("[node]\nid = 0", "node.id", "at least 1"),
            ("[node]\nid = 4\npeers = '1=a:1,2=b:1'", "node.peers", "this one (node 4) is missing"),
            ("[node]\npeers = '1=a:1,1=b:1'", "node.peers", "listed twice"),
            ("[node]\npeers = '1=a:1,2=a:1'", "node.peers", "address of two nodes"),
            ("[node]\npeers = '1=a'", "node.peers", "ID=HOST:PORT"),
            ("[node]\npeers = '1=a:0'", "node.peers", "ID=HOST:PORT"),
            ("[node]\npart = 'boss'", "node.part", "witness"),
            ("[node]\nzone = 'a,b'", "node.zone", "eu-west-1b"),
            ("[node]\njoin = 'a'", "node.join", "HOST:PORT"),
            ("[node]\njoin = 'a:1'\npeers = '1=a:1'", "node.join", "only one of them"),
            ("[replication]\nmode = 'raft'", "replication.mode", "semi-sync:K"),
            ("[listen]\nclient = '0.0.0.0:7400'", "listen.client", "--insecure"),
            ("[listen]\nclient = 'localhost'", "listen.client", "IP:PORT"),
            ("[listen]\nclient = '127.0.0.1:7401'", "listen.peer", "different addresses"),
            ("[tls]\nkey = 'n.key'", "tls.key", "set tls.cert"),
            ("[storage]\nsegment_bytes = '1MiB'", "storage.segment_bytes", "must be"),
            ("[storage]\nsegment_bytes = 1073741825", "storage.segment_bytes", "to 1073741824 (1.00 GiB) bytes"),
            ("[storage]\nsegment_bytes = '2GiB'", "storage.segment_bytes", "to 1073741824 (1.00 GiB) bytes"),
            ("[storage]\nmemory_limit = 'lots'", "storage.memory_limit", "64MiB"),
            ("[storage]\nmemory_limit = -1", "storage.memory_limit", "64MiB"),
            ("[archive]\nrepository = '/tmp/x'", "archive.repository", "file:///"),
            ("[archive]\nrepository = 'ftp://x/y'", "archive.repository", "unknown scheme"),
            ("[backup]\nschedule = 'daily'", "backup.schedule", "every 6h"),
            ("[node]\nreplace_data = 'true'", "node.replace_data", "16 hexadecimal digits"),
            ("[backup]\nkeep = '30 days ago'", "backup.keep", "30 daily"),
            ("[recovery]\nenforce_rpo = true", "recovery.enforce_rpo", "set recovery.rpo"),
            ("[recovery]\nrpo = '10s'", "recovery.rpo", "set archive.repository"),
            ("[archive]\nrepository = 'file:///r'\n[recovery]\nrto = 'soon'", "recovery.rto", "15m"),
            ("[archive]\nrepository = 'file:///r'\n[recovery]\nrpo = '3s'", "recovery.rpo", "four times"),
        ] {
            let e = config(toml).unwrap_err();
            assert!(e.contains(key) && e.contains(reason), "{toml:?}: {e}");
        }
        assert!(config("[listen]\nclient = '0.0.0.0:7400'\ninsecure = true").is_ok());
        assert!(config("[listen]\nclient = '0.0.0.0:7400'\n[tls]\ncert = 'n.crt'").is_ok());
        assert_eq!(config("[storage]\nsegment_bytes = '1GiB'").unwrap().segment_bytes, 1 << 30);
    }

    #[test]
    fn sizes_have_units_and_do_not_overflow() {
        for (text, n) in
            [("7", Some(7)), ("64KiB", Some(64 << 10)), ("2 MiB", Some(2 << 20)), ("1GB", Some(1_000_000_000))]
        {
            assert_eq!(parse_bytes(text), n, "{text}");
        }
        for text in ["", "MiB", "1.5MiB", "99999999999999999999", "18446744073709551615GiB", "1 parsec", "é"] {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
    }

    #[test]
    fn every_key_has_a_text() {
        let archive = "[archive]\nkey_file = 'k'\nrepository = 's3://user:pw@bucket/p?token=x'";
        let c = config(&format!("{archive}\n[backup]\nkeep = '7d'\n[recovery]\nrpo = '10s'\nrto = '90m'")).unwrap();
        let without_value = [
            "node.data",
            "node.peers",
            "node.join",
            "node.zone",
            "node.replace_data",
            "archive.timeline",
            "listen.advertise",
            "listen.http",
            "listen.etcd",
            "events.hook",
            "replication.mode",
            "replication.max_lag",
            "replication.loss",
        ];
        let c = Config { tls: Some(TlsFiles::new("n.crt".into(), None, None)), ..c };
        for key in super::super::KEYS.iter().filter(|k| !without_value.contains(&k.path)) {
            assert!(c.text(key.path).is_some(), "{}", key.path);
        }
        assert_eq!(c.text("archive.repository").unwrap(), "s3://bucket/p");
        assert_eq!(c.text("recovery.rto").unwrap(), "1h 30m");
    }
}
