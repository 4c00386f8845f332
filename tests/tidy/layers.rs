//! Checks that the modules of the node and of the backups use each other in one direction only.

/// The modules of `server/node/src`. Each one may only use those after it.
const NODE: [&str; 20] = [
    "sim",
    "shell",
    "console",
    "protocols",
    "peers",
    "node",
    "admin",
    "links",
    "archive",
    "access",
    "service",
    "directory",
    "host",
    "config",
    "net",
    "metrics",
    "limits",
    "events",
    "codes",
    "system",
];

/// The modules of `backup/src`. Each one may only use those after it.
const BACKUP: [&str; 22] = [
    "tests",
    "testing",
    "decoders",
    "embedded",
    "supervisor",
    "upkeep",
    "restore",
    "evidence",
    "upload",
    "owner",
    "catalog",
    "repository",
    "error",
    "names",
    "window",
    "author",
    "key_map",
    "duration",
    "plural",
    "timers",
    "sim",
    "system",
];

/// Crates that the lower modules of the node must not use, because they belong to one protocol.
const PROTOCOLS: [&str; 4] = ["axum::", "hyper::", "tonic::", "clap::Parser"];

/// The files of a running node that may append to the log themselves.
const APPENDS: [&str; 9] = [
    "service/write/",
    // It is admitted, and then appends without waiting for each commit.
    "links/pull.rs",
    // It only looks at the newest state.
    "service/read/acknowledged.rs",
    // The node's own records. No client waits for them, and nothing may hold them back: they free space, or keep the archive going.
    "service/drop_history.rs",
    "links/upkeep.rs",
    "service/system_keys.rs",
    "admin/time.rs",
    "links/unstamped.rs",
    "archive/standby.rs",
];

/// Returns the modules that a text uses by their path from the root of the crate.
fn used(text: &str) -> Vec<&str> {
    let after = text.split("crate::").skip(1);
    let groups = after.flat_map(|rest| match rest.strip_prefix('{') {
        // A group of modules, such as `use crate::{events, http}`.
        Some(group) => group.split('}').next().unwrap_or_default().split(',').map(str::trim).collect(),
        None => vec![rest],
    });
    groups.map(|rest| rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()).collect()
}

fn violations(name: &str, text: &str) -> Vec<String> {
    let Some(path) = name.strip_prefix("server/node/src/") else { return Vec::new() };
    let module = path.split(['/', '.']).next().unwrap_or_default();
    let place = |module: &str| NODE.iter().position(|m| *m == module);
    let Some(own) = place(module) else {
        return if module == "lib" {
            Vec::new()
        } else {
            vec![format!("{name}: the module {module} has no place in {NODE:?}")]
        };
    };
    let mut out = Vec::new();
    for other in used(text) {
        if place(other).is_some_and(|other| other < own) {
            out.push(format!("{name}: {module} must not use {other}, which is above it"));
        }
    }
    if matches!(module, "admin" | "links" | "archive" | "access" | "service") {
        let found = PROTOCOLS.iter().filter(|p| text.contains(*p));
        out.extend(found.map(|p| format!("{name}: {module} must not use {p}, which belongs to a protocol")));
    }
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    if matches!(module, "console" | "protocols" | "access") {
        let found = ["Driver", "store::Store", "RoleChecks"].into_iter().filter(|item| code.contains(item));
        out.extend(found.map(|item| format!("{name}: {module} must ask the service instead of using {item}")));
    }
    // Clippy can ban neither a unit struct as a value, nor a function for only some modules.
    if place("node") <= Some(own) && module != "net" && !path.ends_with("testing.rs") {
        let found = ["OsRng", "OsClock", "tokio::spawn", "JoinSet"].into_iter().filter(|item| code.contains(item));
        out.extend(found.map(|item| format!("{name}: a simulation cannot control {item}")));
    }
    let appends =
        ["store.append(", "store.append_", "store.transact", "store.write"].iter().any(|call| code.contains(call));
    if appends && !APPENDS.iter().any(|allowed| path.starts_with(allowed)) {
        out.push(format!("{name}: a write must go through service/write, so that it is admitted"));
    }
    out
}

#[test]
fn modules_of_the_node_use_only_those_below_them() {
    let wrong: Vec<String> = crate::sources().iter().flat_map(|(name, text)| violations(name, text)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(violations("server/node/src/service/x.rs", "use crate::node::ports;").len(), 1);
    assert_eq!(violations("server/node/src/net.rs", "use crate::{events, service};").len(), 1);
    assert_eq!(violations("server/node/src/access/mod.rs", "use axum::Router;").len(), 1);
    assert_eq!(violations("server/node/src/service/x.rs", "use crate::links::Links;").len(), 1);
    assert_eq!(violations("server/node/src/protocols/x.rs", "use mainstay_replication::driver::Driver;").len(), 1);
    assert_eq!(violations("server/node/src/admin/x.rs", "store.append(epoch, &batch, &[])").len(), 1);
    assert_eq!(violations("server/node/src/other/mod.rs", "").len(), 1);
    assert_eq!(violations("server/node/src/node/mod.rs", "use crate::service::{Code, Failure};"), Vec::<String>::new());
}

#[test]
fn the_node_has_all_bans_of_the_workspace() {
    let own = include_str!("../../server/node/clippy.toml");
    include_str!("../../clippy.toml").lines().for_each(|line| assert!(own.contains(line), "{line}"));
    assert_eq!(violations("server/node/src/archive/x.rs", "tokio::spawn(work(OsRng))").len(), 2);
}

fn violations_in_backup(name: &str, text: &str) -> Vec<String> {
    let Some(path) = name.strip_prefix("backup/src/").filter(|path| *path != "lib.rs") else { return Vec::new() };
    let module = path.split(['/', '.']).next().unwrap_or_default();
    let place = |module: &str| BACKUP.iter().position(|m| *m == module);
    let Some(own) = place(module) else {
        return vec![format!("{name}: the module {module} has no place in {BACKUP:?}")];
    };
    let code = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let used = code.lines().filter(|line| !line.trim_start().starts_with("//")).flat_map(used);
    // What the root of the crate exports may come from any layer.
    let is_above = |other: &&str| place(other).or(place("embedded")) < Some(own);
    used.filter(is_above).map(|other| format!("{name}: {module} must not use {other}, which is above it")).collect()
}

#[test]
fn modules_of_the_backups_use_only_those_below_them() {
    let wrong: Vec<String> =
        crate::sources().iter().flat_map(|(name, text)| violations_in_backup(name, text)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(violations_in_backup("backup/src/error.rs", "use crate::repository::Key;").len(), 1);
    assert_eq!(violations_in_backup("backup/src/owner/x.rs", "use crate::{Archiver, catalog};").len(), 1);
    assert_eq!(violations_in_backup("backup/src/other.rs", "").len(), 1);
}
