//! The list of all configuration keys, with their defaults, help texts and flags. To add a key, add it to [`KEYS`], and
//! read it in `check`.

/// One configuration key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Full name: `section.name`.
    pub path: &'static str,
    /// The default value; `None` if it is derived from other values or must be given.
    pub default: Option<&'static str>,
    /// Help text, with the unit.
    pub help: &'static str,
    /// The flag of `mainstay server` that sets this key, if it has one. `--set` sets any key.
    pub flag: Option<Flag>,
}

/// A flag of `mainstay server`.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The name, without dashes.
    pub name: &'static str,
    /// What the help calls the value. `None`: the flag has no value and sets the key to true.
    pub value: Option<&'static str>,
}

impl Key {
    /// The section.
    #[must_use]
    pub fn section(&self) -> &'static str {
        self.path.split_once('.').map_or("", |(s, _)| s)
    }

    /// The name within the section.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.path.split_once('.').map_or(self.path, |(_, n)| n)
    }

    /// Returns the environment variable that sets this key.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("{VARIABLE_PREFIX}{}__{}", self.section().to_uppercase(), self.name().to_uppercase())
    }
}

/// Prefix of the environment variables that set configuration keys.
pub(super) const VARIABLE_PREFIX: &str = "MAINSTAY__";

const fn key(path: &'static str, default: Option<&'static str>, help: &'static str) -> Key {
    Key { path, default, help, flag: None }
}

impl Key {
    /// Adds a flag with a value.
    const fn flag(self, name: &'static str, value: &'static str) -> Self {
        Self { flag: Some(Flag { name, value: Some(value) }), ..self }
    }

    /// Adds a flag without a value.
    const fn switch(self, name: &'static str) -> Self {
        Self { flag: Some(Flag { name, value: None }), ..self }
    }
}

/// All keys, by section.
pub const KEYS: &[Key] = &[
    key("node.id", Some("1"), "ID of this node, unique in the cluster, greater than 0").flag("node-id", "N"),
    key("node.data", None, "data directory").flag("data", "DIR"),
    key("node.peers", None, "peer addresses of all nodes of a new cluster, including this one: 1=HOST:PORT,2=HOST:PORT").flag("peers", "LIST"),
    key("node.join", None, "peer addresses of an existing cluster to join: HOST:PORT,HOST:PORT").flag("join", "LIST"),
    key("node.rejoin", Some("false"), "if this node was removed from its cluster before this start, join again and keep the data").switch("rejoin"),
    key(
        "node.part",
        Some("voter"),
        "voter, witness (votes, stores no data), learner (stores data, never leads) or spare (a learner that replaces a lost voter)",
    ).flag("part", "PART"),
    key("node.zone", None, "building or region that this node shares with others, like eu-west-1b").flag("zone", "ZONE"),
    key("node.moved", Some("false"), "the data directory was moved here, and the original no longer exists").switch("moved"),
    key(
        "node.replace_data",
        None,
        "timeline of a restored cluster: this node may set its own data aside to join it; no effect with other timelines",
    ).flag("replace-data", "TIMELINE"),
    key("listen.client", Some("127.0.0.1:7400"), "address for clients, IP:PORT; port 0 picks a free port").flag("listen", "IP:PORT"),
    key("listen.peer", Some("127.0.0.1:7401"), "address for the other nodes, IP:PORT; port 0 picks a free port").flag("peer-listen", "IP:PORT"),
    key(
        "listen.http",
        None,
        "address for the console, metrics and health checks, IP:PORT; default 127.0.0.1:7402, or a free port if that is in use",
    ).flag("http-listen", "IP:PORT"),
    key("listen.etcd", None, "address for clients of etcd, IP:PORT, or only IP for port 2379; off by default").flag("etcd-listen", "IP:PORT"),
    key("listen.advertise", None, "host name or IP that others use to reach this node, if it listens on 0.0.0.0").flag("advertise", "HOST"),
    key("listen.insecure", Some("false"), "allow listening beyond loopback without TLS or authentication").switch("insecure"),
    key("tls.cert", None, "certificate of this node (PEM); turns on TLS for all ports and the check of users"),
    key("tls.key", None, "private key of the certificate; default: the same path with the ending .key"),
    key("tls.ca", None, "certificate of the CA; default: ca.crt in the directory of the certificate"),
    key(
        "replication.mode",
        None,
        "commit mode of a new cluster: sync, quorum, semi-sync:K or async; default quorum, sync for two data nodes with a witness",
    ).flag("mode", "MODE"),
    key(
        "replication.min_in_sync",
        Some("1"),
        "minimum number of copies of an acknowledged write, for mode sync in a new cluster",
    ).flag("min-in-sync", "N"),
    key(
        "replication.max_lag",
        None,
        "limit for the acknowledged writes that a failover can lose, such as 5s or 16MiB, for mode async in a new cluster",
    ).flag("max-lag", "BOUND"),
    key(
        "replication.loss",
        None,
        "auto: fail over without an operator and lose up to max_lag, for mode async in a new cluster; default never",
    ).flag("loss", "POLICY"),
    key(
        "replication.read_leases",
        Some("true"),
        "answer reads without asking other nodes; turn it off if machines are suspended and continue with their old clocks",
    ),
    key("replication.copy_rate", Some("0"), "maximum rate at which the primary copies its data to other nodes, in bytes per second; 0 means no limit"),
    key("archive.repository", None, "URL of the repository: file:///path, s3://bucket/prefix, gs://…, az://…").flag("repository", "URL"),
    key("archive.key_file", None, "file with the key of the repository; a new repository is then encrypted").flag("key-file", "FILE"),
    key("archive.standby", Some("false"), "follow the repository of another cluster until this node is promoted").switch("standby"),
    key("archive.timeline", None, "timeline that a standby follows, if two clusters continue the same data; default: the newest")
        .flag("timeline", "TIMELINE"),
    key("archive.interval_ms", Some("1000"), "maximum time before a committed record is archived, in milliseconds").flag("archive-interval-ms", "MS"),
    key(
        "archive.test_restore_interval_s",
        Some("86400"),
        "time between two test restores of the newest backup, in seconds; 0 turns them off",
    ),
    key("archive.object_bytes", Some("4MiB"), "maximum size of an archive object in bytes; up to four times as much while the archive is behind"),
    key(
        "backup.schedule",
        Some("every 24h"),
        "when the primary takes a base backup: \"every 6h\", or a cron expression in UTC such as \"0 3 * * *\"",
    ),
    key(
        "backup.keep",
        None,
        "backups to keep, such as \"7d, 30 daily, 12 monthly\"; by default, nothing is ever deleted",
    ),
    key("backup.upload_rate", Some("0"), "maximum rate at which base backups are uploaded, in bytes per second; 0 means no limit"),
    key("recovery.rpo", None, "objective: maximum age of writes that the loss of all nodes may lose, such as 10s"),
    key("recovery.enforce_rpo", Some("false"), "slow down writes, and stop them if necessary, before recovery.rpo is violated"),
    key("recovery.rto", None, "objective: maximum time to restore from the repository, such as 15m"),
    key("events.hook", None, "command to run, or http:// or https:// URL to call, for each chosen event"),
    key("events.hook_on", Some("role_changed,warning"), "events for the hook: names, and levels such as warning, which includes error"),
    key("link.rpo", Some("60s"), "objective: maximum age of writes that a linked cluster may lack"),
    key(
        "storage.memory_limit",
        Some("256MiB"),
        "memory limit for memtables, log tail, table indexes and block cache, in bytes",
    ),
    key(
        "storage.memtable_bytes",
        None,
        "size at which a memtable is flushed, in bytes; default 1/12 of the memory limit",
    ),
    key("storage.segment_bytes", Some("24MiB"), "size of a log segment, in bytes"),
    key(
        "storage.retained_log_bytes",
        Some("1GiB"),
        "log kept on disk for replicas, archive and watches that are behind, in bytes",
    ),
    key("storage.compaction_rate", Some("0"), "maximum compaction throughput in bytes per second; 0 means no limit"),
    key(
        "storage.disk_reserve",
        None,
        "disk space in bytes that writes may not use, so that the node can still clean up; default 1/12 of the memory limit",
    ),
    key("storage.scrub_rate", Some("4MiB"), "read rate of the check for damage in bytes per second; 0 turns it off"),
    key("storage.scrub_interval_s", Some("86400"), "time between the starts of two checks for damage, in seconds"),
    key("storage.history_window_s", Some("600"), "how long old versions stay readable, in seconds"),
];

/// A key of an earlier release that has no effect anymore.
#[derive(Clone, Copy, Debug)]
pub struct Obsolete {
    /// Full name: `section.name`.
    pub path: &'static str,
    /// The flag of `mainstay server` that set it, without dashes.
    pub flag: &'static str,
    /// Why it is no longer needed.
    pub why: &'static str,
}

/// Keys that are accepted and ignored, so that the files and scripts of every release keep working.
pub const OBSOLETE: &[Obsolete] = &[Obsolete {
    path: "node.primary",
    flag: "primary",
    why: "the nodes choose their primary; `mainstay cluster switchover --to N` moves it",
}];

/// Returns the key with this path.
pub(super) fn find(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|k| k.path == path)
}

/// Returns the most similar path, if any is similar enough.
pub(super) fn nearest(path: &str) -> Option<String> {
    let name = path.rsplit('.').next().unwrap_or(path);
    let score = |k: &Key| {
        let whole = strsim::jaro_winkler(k.path, path);
        // The right name in the wrong section is a common mistake.
        if k.name() == name { whole.max(0.95) } else { whole.max(0.9 * strsim::jaro_winkler(k.name(), name)) }
    };
    let scored = KEYS.iter().map(|k| (score(k), k.path));
    let best = scored.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (best.0 >= 0.75).then(|| best.1.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_key_finds_the_right_one() {
        for (wrong, right) in [
            ("storage.memtabel_bytes", "storage.memtable_bytes"),
            ("node.memtable_bytes", "storage.memtable_bytes"),
            ("replication.mod", "replication.mode"),
            ("listen.clients", "listen.client"),
            ("archive.repo", "archive.repository"),
        ] {
            assert_eq!(nearest(wrong).as_deref(), Some(right), "{wrong}");
        }
        assert_eq!(nearest("xyzzy"), None);
    }

    #[test]
    fn paths_are_unique_and_in_known_sections() {
        let mut paths: Vec<_> = KEYS.iter().map(|k| k.path).collect();
        paths.sort_unstable();
        paths.dedup();
        assert_eq!(paths.len(), KEYS.len());
        for k in KEYS {
            assert!(
                ["node", "storage", "replication", "archive", "backup", "recovery", "events", "link", "listen", "tls"]
                    .contains(&k.section()),
                "{}",
                k.path
            );
        }
    }
}
