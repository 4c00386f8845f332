//! The features and events that the search combines, and what it leaves out.

pub(crate) const NAMES: [&str; 3] = ["eu", "us", "asia"];

#[derive(Debug)]
pub(crate) struct Feature {
    pub(crate) name: &'static str,
    /// Its words in the line of a cluster. `{a|b}` stands for one of `a` and `b`.
    pub(crate) words: &'static str,
    /// The features without which it makes no sense.
    pub(crate) needs: &'static [&'static str],
}

const fn feature(name: &'static str, words: &'static str, needs: &'static [&'static str]) -> Feature {
    Feature { name, words, needs }
}

/// The features that choose a commit mode. A setup has at most one of them.
pub(crate) const MODES: [&str; 4] = ["sync", "semi-sync", "async", "bounded"];

/// All features. Each comes after those that it needs.
pub(crate) const FEATURES: &[Feature] = &[
    feature("replicas", "nodes={2|2|3|3|3|3|3|3|3|4|5}", &[]),
    feature("sync", "mode=sync min-in-sync={1|1|2}", &["replicas"]),
    feature("semi-sync", "mode=semi-sync:1", &["replicas"]),
    feature("async", "mode=async", &["replicas"]),
    feature("bounded", "mode=async max-lag={2s|5s} loss={auto|auto|never}", &["replicas"]),
    feature("witness", "witness", &["replicas"]),
    feature("learner", "learner", &[]),
    feature("spare", "spare", &["replicas"]),
    feature("zones", "zones", &["replicas"]),
    feature("lines", "lines", &["replicas"]),
    feature("no-read-leases", "no-read-leases", &["replicas"]),
    feature("old-node", "old-node", &["replicas"]),
    feature("front", "front", &["replicas"]),
    feature("tls", "tls {|password}", &[]),
    feature("plain-users", "plain-users {|password}", &[]),
    feature("small-disks", "small-disks", &[]),
    feature("short-history", "short-history", &[]),
    feature("throttled", "throttled", &[]),
    feature("repository", "repository", &[]),
    feature("copy", "copy", &["repository"]),
    feature("encrypted", "encrypted", &["repository"]),
    feature("retention", "retention", &["repository"]),
    feature("test-restores", "test-restores", &["repository"]),
    feature("objectives", "objectives", &["repository"]),
    feature("short-timers", "short-timers", &["repository"]),
    feature("standby", "standby", &["repository"]),
    feature("links", "", &[]),
];

/// Something that happens. `@` stands for a cluster, `;` ends a line, and `{a|b}` stands for one of `a` and `b`.
#[derive(Debug)]
pub(crate) struct Event {
    pub(crate) name: &'static str,
    pub(crate) lines: &'static str,
    /// Features, `faketime`, or `audits` for any feature with which the repository is checked every few seconds.
    pub(crate) needs: &'static [&'static str],
}

const fn event(name: &'static str, needs: &'static [&'static str], lines: &'static str) -> Event {
    Event { name, lines, needs }
}

pub(crate) const EVENTS: &[Event] = &[
    // Failures.
    event("kill-primary", &[], "kill @.primary"),
    event("kill-replica", &["replicas"], "kill @.{replica|replica|replicas}"),
    event("kill-all", &[], "restart @.{all|all|majority}"),
    event("pause", &[], "pause @.{primary|primary|majority}"),
    event("stop", &[], "stop @.{primary|primary|primary|all}"),
    event("cut", &["replicas", "lines"], "cut @.{primary|primary|replica} {both|both|from|to}"),
    event("slow", &["replicas", "lines"], "slow @.replicas {400ms|3s|6s}; write @ 30"),
    event("narrow", &["replicas", "lines"], "narrow @.replicas {30000|100000}; write @ 60"),
    event(
        "relay",
        &["replicas", "front"],
        "hide @.primary; write @ 20; write @ 40; {|kill @.primary|kill @.replica|pause @.primary}; write @ 30; heal @",
    ),
    event("cut-links", &["links"], "{cut @.links both|cut @.links from|slow @.links 2s}"),
    event("full-disk", &["small-disks"], "fill @.{primary|majority|all}"),
    event("damage", &[], "write @ 150; damage @.{primary|majority}; {scrub @|}"),
    event(
        "damage-log",
        &[],
        "write @ 60; damage @.{primary|primary|replica|majority} log; {restart @.all|restart @.primary|}",
    ),
    // A log segment that has ended stays only while a replica needs it.
    event(
        "damage-old-log",
        &["replicas"],
        "stop @.replica; bulk @; damage @.primary log; {scrub @; restart @.primary|scrub @||}; start @.all",
    ),
    event("wipe", &["replicas"], "wipe @.{primary|primary|replica|majority}"),
    event("wrong-clock", &["faketime"], "{kill @.majority; |}restart @.{1|2} clock={+2h|+2h|-2h}"),
    // Accidents.
    event("set-back-one", &["replicas"], "snapshot @.all; write @ 40; {kill @.primary; |}set-back @.{replica|1}"),
    event("set-back-all", &[], "snapshot @.all; write @ 40; wait 1s; set-back @.all"),
    event("clone", &["repository"], "{rest @; |}clone @; wait 3s"),
    event("take-over", &["repository"], "take-over @"),
    event("roll-back", &["repository"], "mark @ {time|time|lsn|point}; write @ 30; take-over @ back"),
    event("account-lost", &["repository", "copy"], "{mark @ time; |}write @ 20; take-over @ from-copy"),
    event("region-returns", &["repository"], "take-over @{| beside}; {change-key @; |}write @ 20; return @; wait 3s"),
    event("other-settings", &[], "restart @.{replicas|all|primary} {bare|bare|mode=sync}"),
    event("bucket-fails", &["repository"], "bucket @ {fails|fails|is-slow}"),
    event("bucket-forgets", &["repository", "audits"], "bucket @ forgets-{newest|old}"),
    event("bucket-freezes", &["repository", "audits"], "bucket @ freezes"),
    event("bucket-damages", &["repository", "test-restores"], "bucket @ damages-{log|table|manifest}"),
    event("copy-damages", &["repository", "copy", "test-restores"], "bucket @.copy damages-{log|table|manifest}"),
    event("bucket-forbids", &["repository"], "bucket @ forbids; run @ backup create -o json"),
    event(
        "copy-misbehaves",
        &["repository", "copy", "audits"],
        "bucket @.copy {fails|forgets-newest|forgets-old|forbids}",
    ),
    event("standby-fails", &["repository", "standby"], "{kill|wipe|pause} @.standby"),
    event("days-pass", &["repository", "short-timers"], "write @ 30; wait 12s; write @ 30; wait 12s"),
    // Operators.
    event("switchover", &["replicas"], "run @ cluster switchover{| --to $replica| --to $primary| &}"),
    event(
        "mode",
        &[],
        "run @ cluster mode {sync|sync --min-in-sync 3|quorum|semi-sync:1|semi-sync:2|async|async --max-lag 2s --loss auto}",
    ),
    event("join", &[], "join @ {voter|voter|learner|spare|witness}"),
    event("remove", &["replicas"], "run @ cluster remove ${replica|replica|primary}"),
    event("replace", &[], "{replace @.primary|replace @.primary|run @ cluster replace $primary --with $replica}"),
    event("add-voter", &["learner"], "run @ cluster add-voter $extra"),
    event("prefer-zones", &["replicas", "zones"], "run @ cluster prefer-zones {z0|z1,z2|nowhere}"),
    event("promote", &["replicas"], "{kill @.majority|kill @.primary}; promote @"),
    event("upgrade", &["replicas", "old-node"], "upgrade @.1"),
    event("maintenance", &[], "run @ {cluster drop-history --yes|cluster correct-time --yes|repair}"),
    event(
        "backup",
        &["repository"],
        "run @ {backup create -o json|backup create -o json|backup create &|backup restore-point mark -o json; run @ backup unpin mark}",
    ),
    event(
        "prune",
        &["repository"],
        "run @ {backup prune --keep 1s -o json|backup prune --keep 1s &|backup copy --to $scratch|backup verify|backup off --yes}",
    ),
    event("change-key", &["repository", "encrypted"], "change-key @"),
    event("compare", &["links"], "run @ link compare $other{| &}"),
    event("unlink", &["links"], "unlink @"),
    event(
        "take",
        &["links"],
        "cut @.links both; write eu 40; write us 40; heal @; wait 2s; run @ link conflicts take $conflict",
    ),
    event(
        "users",
        &["tls"],
        "run @ user create other --role admin; run @ user token other; run @ {user quota app --requests 20|user revoke other|user delete other}",
    ),
    event("import", &[], "import @; wait 1s"),
    event("undo", &[], "undo @"),
    // Trials.
    event("try-failover", &["replicas"], "try @ failover"),
    event("try-survival", &["replicas"], "{heal @; |}try @{|.primary|.replica} survival"),
    event(
        "rolling-restart",
        &["replicas", "lines"],
        "heal @; rest @; narrow @.replica 30000; stop @.replica; write @ 150; start @.all; try @ survival; heal @",
    ),
    // The judge restores each mark at the end, after all that has followed.
    event("mark", &["repository"], "mark @ {time|time|lsn|point}; write @ 20; {try @ marks|try @ new-cluster|}"),
    event("try-restore", &["repository"], "try @ restore"),
];

/// The events that go on while the next event happens.
pub(crate) const LASTING: [&str; 8] =
    ["cut", "slow", "narrow", "cut-links", "full-disk", "bucket-fails", "other-settings", "import"];

/// The events that give the cluster another primary, which is when most is at stake.
pub(crate) const CHANGES_OF_PRIMARY: [&str; 4] = ["kill-primary", "stop", "switchover", "replace"];

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::{Command, CommandFactory};

    fn sources(dir: &Path) -> String {
        let text = |path: &Path| if path.is_dir() { sources(path) } else { std::fs::read_to_string(path).unwrap() };
        std::fs::read_dir(dir).unwrap().map(|entry| text(&entry.unwrap().path())).collect()
    }

    fn commands(command: &Command) -> Vec<String> {
        let below = |sub: &Command| match commands(sub) {
            none if none.is_empty() => vec![sub.get_name().to_owned()],
            some => some.iter().map(|rest| format!("{} {rest}", sub.get_name())).collect(),
        };
        command.get_subcommands().flat_map(below).collect()
    }

    #[test]
    fn each_command_and_setting_is_used_or_left_out_with_a_reason() {
        let package = Path::new(env!("CARGO_MANIFEST_DIR"));
        let code = sources(&package.join("src"));
        // What a comment mentions is not used.
        let code: String = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
        let page = std::fs::read_to_string(package.join("README.md")).unwrap();
        let rows = page.split_once("## What it leaves out").unwrap().1.lines().filter(|line| line.starts_with("| `"));
        let left_out: Vec<_> =
            rows.flat_map(|row| row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2)).collect();
        let is_left_out = |name: &str| left_out.iter().any(|n| name == *n || name.starts_with(&format!("{n} ")));

        let is_run = |name: &str| {
            // A single word in quotes may be anything.
            let ends = [" ", "|", "{", "}", if name.contains(' ') || name == "server" { "\"" } else { " " }];
            ["\"", "@ ", "{", "|"]
                .iter()
                .any(|start| ends.iter().any(|end| code.contains(&format!("{start}{name}{end}"))))
        };
        let cli = mainstay_cli::Cli::command();
        let mut unknown: Vec<_> = commands(&cli).into_iter().filter(|name| !is_run(name)).collect();
        let is_set = |key: &&mainstay_node::config::ConfigKey| {
            code.contains(&format!("{}=", key.path))
                || key.flag.is_some_and(|flag| code.contains(&format!("--{}", flag.name)))
        };
        unknown.extend(mainstay_node::config::KEYS.iter().filter(|key| !is_set(key)).map(|key| key.path.to_owned()));
        unknown.retain(|name| !is_left_out(name));
        assert!(unknown.is_empty(), "teach the soak test these, or list them in tests/soak/README.md: {unknown:?}");
    }
}
