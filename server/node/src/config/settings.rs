//! The table of all settings. An entry defines the key, its help, default and flag, and the field that holds its value:
//!
//! ```text
//! /// help, which `--help` and `config print` show
//! "section.key" = "default", flag("name", "VALUE") => config.field: Type = syntax();
//! ```
//!
//! The default and the flag are optional, and `switch("name")` is a flag without a value. The syntax is a function of
//! `syntax.rs`. Rules between several settings are in `rules.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use mainstay_backup::upkeep::retention::RetentionPolicy;
use mainstay_backup::upkeep::schedule::Schedule;
use mainstay_engine::TimelineId;
use mainstay_engine::limits::{BATCH_BYTES_MAX, Options, SEGMENT_BYTES_MAX};
use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::{Mode, Part};
use mainstay_status::format::file::expand_home;

use super::syntax::*;
use super::{ConfigError, ConfigKey, ConfigLayers, EventFilter, Hook, parse_max_lag};
use crate::net::TlsFiles;

macro_rules! settings {
    ($(
        #[doc = $help:literal]
        $path:literal $(= $default:literal)? $(, $flag:ident $flag_args:tt)? =>
        // The value goes to one of three places. A default that is computed may use the fields above it.
        $(config.$field:ident: $type:ty = $syntax:expr $(, default $computed:expr)?;)?
        $(backups.$backups_field:ident: $backups_type:ty = $backups_syntax:expr;)?
        $(tls.$tls_field:ident;)?
    )+) => {
        /// All keys, by section.
        pub const KEYS: &[ConfigKey] = &[$(ConfigKey::new($path, $help.trim_ascii()) $(.default($default))? $(.$flag $flag_args)?),+];

        /// The checked configuration of a node.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct Config {
            $($(#[doc = $help] pub $field: $type,)?)+
            /// When to take base backups, which ones to keep, and what they must achieve.
            pub backups: BackupConfig,
            /// The files of the node's certificate. `None` turns off TLS.
            pub tls: Option<TlsFiles>,
            /// The keys that the operator has set.
            pub explicit: BTreeSet<&'static str>,
        }

        /// The settings for backups.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct BackupConfig {
            $($(#[doc = $help] pub $backups_field: $backups_type,)?)+
        }

        impl Config {
            /// Parses each value, without the rules between settings.
            pub(super) fn parse(layers: &ConfigLayers) -> Result<Self, ConfigError> {
                $($(let $field: $type = match layers.text($path) {
                    $("" => $computed,)?
                    _ => $syntax.read(layers, $path)?,
                };)?)+
                let backups = BackupConfig { $($($backups_field: $backups_syntax.read(layers, $path)?,)?)+ };
                let explicit = KEYS.iter().map(|key| key.path).filter(|path| layers.is_explicit(path)).collect();
                Ok(Self { $($($field,)?)+ backups, tls: tls_files(layers), explicit })
            }

            /// Returns the value of a key as text, including derived values.
            #[must_use]
            pub fn text(&self, key: &str) -> Option<String> {
                match key {
                    $($path => {
                        $($syntax.print(&self.$field))?
                        $($backups_syntax.print(&self.backups.$backups_field))?
                        $(path().print(&self.tls.as_ref()?.$tls_field))?
                    })+
                    _ => None,
                }
            }
        }
    };
}

const YEAR_S: u64 = 366 * 86_400;

settings! {
    /// ID of this node, unique in the cluster, greater than 0
    "node.id" = "1", flag("node-id", "N") => config.node_id: u64 = number(1..=u64::MAX);
    /// data directory
    "node.data", flag("data", "DIR") => config.data: PathBuf = path();
    /// peer addresses of all nodes of a new cluster, including this one: 1=HOST:PORT,2=HOST:PORT
    "node.peers", flag("peers", "LIST") => config.peers: BTreeMap<u64, String> = peer_list();
    /// peer addresses of an existing cluster to join: HOST:PORT,HOST:PORT
    "node.join", flag("join", "LIST") => config.join: Vec<String> = host_list();
    /// if this node was removed from its cluster before this start, join again and keep the data
    "node.rejoin" = "false", switch("rejoin") => config.rejoin: bool = plain();
    /// voter, witness (votes, stores no data), learner (stores data, never leads) or spare (a learner that replaces a lost voter)
    "node.part" = "voter", flag("part", "PART") => config.part: Part = part();
    /// building or region that this node shares with others, like eu-west-1b
    "node.zone", flag("zone", "ZONE") => config.zone: Option<String> = optional(zone_name());
    /// mode sync: how long a primary lets writes wait before it drops the last in-sync node outside its zone; 0s: as long as for any node
    "node.degrade_after" = "0s" => config.degrade_after: Duration = duration_or_zero();
    /// the data directory was moved here, and the original no longer exists
    "node.moved" = "false", switch("moved") => config.moved: bool = plain();
    /// the cluster from which this node was restored is gone, so archive at once instead of waiting until it has been quiet for a minute
    "node.take_over" = "false", switch("take-over") => config.take_over: bool = plain();
    /// timeline of a restored cluster: this node may set its own data aside to join it; no effect with other timelines
    "node.replace_data", flag("replace-data", "TIMELINE")
        => config.replace_data: Option<TimelineId> = optional(parsed_by(parse_timeline));

    /// address for clients, IP:PORT; port 0 picks a free port
    "listen.client" = "127.0.0.1:7400", flag("listen", "IP:PORT") => config.listen: SocketAddr = address();
    /// address for the other nodes, IP:PORT; port 0 picks a free port
    "listen.peer" = "127.0.0.1:7401", flag("peer-listen", "IP:PORT") => config.peer_listen: SocketAddr = address();
    /// address for the console, metrics and health checks, IP:PORT; default 127.0.0.1:7402, or a free port if that is in use
    "listen.http", flag("http-listen", "IP:PORT") => config.http_listen: Option<SocketAddr> = optional(address());
    /// address for clients of etcd, IP:PORT, or only IP for port 2379; off by default
    "listen.etcd", flag("etcd-listen", "IP:PORT")
        => config.etcd_listen: Option<SocketAddr> = optional(address_or_ip(2379));
    /// host name or IP that others use to reach this node, if it listens on 0.0.0.0; default: its host in node.peers
    "listen.advertise", flag("advertise", "HOST") => config.advertise: Option<String> = optional(plain());
    /// allow listening beyond loopback without TLS or authentication
    "listen.insecure" = "false", switch("insecure") => config.insecure: bool = plain();

    /// certificate of this node (PEM); turns on TLS for all ports
    "tls.cert" => tls.cert;
    /// private key of the certificate; default: the same path with the ending .key
    "tls.key" => tls.key;
    /// certificate of the CA; default: ca.crt in the directory of the certificate
    "tls.ca" => tls.ca;

    /// check the users of all requests; default: true with TLS, and false without
    "access.users" => config.users: Option<bool> = optional(plain());
    /// file with a token that allows everything, the same on all nodes; needed for users without TLS
    "access.admin_token_file" => config.admin_token_file: Option<PathBuf> = optional(path());
    /// role of a certificate of the CA whose name is no user; by default, it is refused
    "access.certificate_role" => config.certificate_role: Option<String> = optional(role());
    /// role of a caller without a certificate, token or password; by default, it is refused
    "access.anonymous_role" => config.anonymous_role: Option<String> = optional(role());

    /// commit mode of a new cluster: sync, quorum, semi-sync:K or async; default quorum, sync for two data nodes with a witness
    "replication.mode", flag("mode", "MODE") => config.mode: Option<Mode> = optional(plain());
    /// minimum number of copies of an acknowledged write, for mode sync in a new cluster
    "replication.min_in_sync" = "1", flag("min-in-sync", "N") => config.min_in_sync: u8 = number(1..=9);
    /// limit for the acknowledged writes that a failover can lose, such as 5s or 16MiB, for mode async in a new cluster
    "replication.max_lag", flag("max-lag", "BOUND")
        => config.max_lag: Option<MaxLag> = optional(parsed_by(parse_max_lag));
    /// auto: fail over without an operator and lose up to max_lag, for mode async in a new cluster; default never
    "replication.loss", flag("loss", "POLICY") => config.accepts_loss: Option<bool> = optional(loss_policy());
    /// answer reads without asking other nodes; turn it off if machines are suspended and continue with their old clocks
    "replication.read_leases" = "true" => config.read_leases: bool = plain();
    /// maximum rate at which the primary transfers its data to other nodes, in bytes per second; 0 means no limit
    "replication.copy_rate" = "0" => config.transfer_limit: u64 = transfer_rate();

    /// URL of the repository: file:///path, s3://bucket/prefix, gs://…, az://…
    "archive.repository", flag("repository", "URL") => config.repository: Option<String> = optional(repository_url());
    /// file with the key of the repository; a new repository is then encrypted
    "archive.key_file", flag("key-file", "FILE") => config.key_file: Option<PathBuf> = optional(path());
    /// follow the repository of another cluster until this node is promoted
    "archive.standby" = "false", switch("standby") => config.standby: bool = plain();
    /// timeline that a standby follows, if two clusters continue the same data; default: the newest
    "archive.timeline", flag("timeline", "TIMELINE")
        => config.timeline: Option<TimelineId> = optional(parsed_by(parse_timeline));
    /// time between two uploads of the committed records: milliseconds, or a duration such as 2s; more than 25s counts as 25s
    "archive.interval_ms" = "1000", flag("archive-interval-ms", "MS")
        => config.archive_interval_ms: u64 = millis(10..=3_600_000);
    /// time between two test restores of the newest backup: seconds, or a duration such as 12h; 0 turns them off
    "archive.test_restore_interval_s" = "86400" => config.test_restore_interval_s: u64 = seconds(0..=YEAR_S);
    /// maximum size of an archive object in bytes; up to four times as much while the archive is behind
    "archive.object_bytes" = "4MiB" => config.archive_object_bytes: u64 = bytes(4 * KIB..=64 * MIB);

    /// when the cluster takes a base backup: "every 6h", or a cron expression in UTC such as "0 3 * * *"
    "backup.schedule" = "every 24h" => backups.schedule: Schedule = plain();
    /// backups to keep, such as "7d, 30 daily, 12 monthly"; by default, and with "all", nothing is ever deleted
    "backup.keep" => backups.keep: Option<RetentionPolicy> = unless("all", plain());
    /// maximum rate at which base backups are uploaded, in bytes per second; 0 means no limit
    "backup.upload_rate" = "0" => backups.upload_rate: u64 = transfer_rate();

    /// URL of a second repository, which the primary keeps as a copy of the first one
    "copy.repository", flag("copy-to", "URL") => config.copy: Option<String> = unless("none", repository_url());
    /// file with the key of the copy; default: archive.key_file
    "copy.key_file" => config.copy_key_file: Option<PathBuf> = optional(path());
    /// backups to keep in the copy, written like backup.keep; by default, and with "all", nothing is ever deleted
    "copy.keep" => backups.copy_keep: Option<RetentionPolicy> = unless("all", plain());

    /// objective: maximum age of writes that the loss of all nodes may lose, such as 10s
    "recovery.rpo" => backups.rpo: Option<Duration> = unless("none", duration());
    /// slow down writes, and stop them if necessary, before recovery.rpo is violated
    "recovery.enforce_rpo" = "false" => backups.enforce_rpo: bool = plain();
    /// objective: maximum time to restore from the repository, such as 15m
    "recovery.rto" => backups.rto: Option<Duration> = unless("none", duration());

    /// command to run, or http:// or https:// URL to call, for each chosen event
    "events.hook" => config.hook: Option<Hook> = optional(secret());
    /// events for the hook: names, and levels such as warning, which includes error
    "events.hook_on" = "role_changed,warning" => config.hook_on: EventFilter = plain();

    /// objective: maximum age of writes that a linked cluster may lack
    "link.rpo" = "60s" => config.link_rpo: Duration = duration();

    /// memory limit for memtables, log tail, table indexes and block cache, in bytes
    "storage.memory_limit" = "256MiB" => config.memory_limit: u64 = bytes(16 * MIB..=TIB);
    /// size at which a memtable is flushed, in bytes; default 1/12 of the memory limit
    "storage.memtable_bytes" => config.memtable_bytes: u64 = bytes(64 * KIB..=4 * GIB),
        default Options::with_memory_limit(memory_limit).memtable_bytes as u64;
    /// size of a log segment, in bytes
    "storage.segment_bytes" = "24MiB"
        => config.segment_bytes: u64 = bytes(BATCH_BYTES_MAX as u64 + 64 * KIB..=SEGMENT_BYTES_MAX);
    /// log kept on disk for replicas, archive and watches that are behind, in bytes; unless it is set, a new replica gets as much as there is data
    "storage.retained_log_bytes" = "1GiB" => config.retained_log_bytes: u64 = bytes(0..=1024 * TIB);
    /// maximum compaction throughput in bytes per second; 0 means no limit
    "storage.compaction_rate" = "0" => config.compaction_rate: u64 = bytes(0..=TIB);
    /// disk space in bytes that writes may not use, so that the node can still clean up; default 1/12 of the memory limit
    "storage.disk_reserve" => config.disk_reserve: u64 = bytes(0..=TIB),
        default Options::with_memory_limit(memory_limit).disk_reserve_bytes;
    /// read rate of the check for damage in bytes per second; 0 turns it off
    "storage.scrub_rate" = "4MiB" => config.scrub_rate: u64 = bytes(0..=TIB);
    /// time between the starts of two checks for damage: seconds, or a duration such as 7d
    "storage.scrub_interval_s" = "86400" => config.scrub_interval_s: u64 = seconds(1..=YEAR_S);
    /// how long old versions stay readable: seconds, or a duration such as 1h
    "storage.history_window_s" = "600" => config.history_window_s: u64 = seconds(0..=YEAR_S);
}

impl Config {
    /// Whether requests must come from a user or an administrator.
    #[must_use]
    pub fn checks_users(&self) -> bool {
        self.users.unwrap_or(self.tls.is_some())
    }

    /// Names the settings that give callers without a user a role.
    #[must_use]
    pub fn default_roles(&self) -> String {
        let all = [("certificate_role", &self.certificate_role), ("anonymous_role", &self.anonymous_role)];
        let set = all.into_iter().filter_map(|(name, role)| Some(format!("access.{name}={}", role.as_ref()?)));
        set.collect::<Vec<_>>().join(" and ")
    }
}

fn tls_files(layers: &ConfigLayers) -> Option<TlsFiles> {
    let file = |key| layers.is_set(key).then(|| expand_home(layers.text(key)));
    Some(TlsFiles::new(file("tls.cert")?, file("tls.key"), file("tls.ca")))
}
