//! Advice for a command or a flag that does not exist, such as one of redis-cli, etcdctl or restic.
//!
//! The advice is only printed. A guess is never run, because it could change data.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory};
use mainstay_node::codes::Exit;

use super::Cli;
use super::failure::Hint;

/// What users type, separated by commas, and the advice for it.
const ADVICE: &[(&str, &str)] = &[
    ("set, mset, write, insert", "`mainstay put KEY VALUE` writes a key"),
    ("setnx", "`mainstay put KEY VALUE --if-absent` writes a key unless it exists"),
    ("flock, elect, unlock", "`mainstay lock KEY -- COMMAND` holds a lock until the command ends"),
    ("setex, expire, ttl, lease", "`mainstay put KEY VALUE --ttl 30m` writes a key that expires"),
    ("txn, cas", "`mainstay put KEY VALUE --if-version LSN` writes a key only if it is unchanged"),
    ("read, cat, mget, exists", "`mainstay get KEY` reads a key"),
    ("del, rm, remove, unlink", "`mainstay delete KEY` deletes a key"),
    ("flushall, flushdb", "`mainstay delete --prefix PREFIX` deletes all keys with a prefix"),
    ("ls, list, keys, range, find", "`mainstay scan [PREFIX]` lists keys; `mainstay backup list` lists backups"),
    ("incrby, decr, decrby", "`mainstay incr KEY [BY]` adds to a number; BY may be negative"),
    ("subscribe, psubscribe, monitor, tail", "`mainstay watch [PREFIX]` follows changes"),
    (
        "dbsize, memory, bigkeys, size, df, usage",
        "`mainstay du [PREFIX]` shows sizes and counts; `mainstay scan --keys-only` lists all keys for an exact count",
    ),
    ("slowlog, latency", "`mainstay top` shows the recent slow requests"),
    ("hotkeys, client, clients, client list", "`mainstay top` shows the callers, and the busiest keys"),
    ("dump", "`mainstay export [PREFIX]` prints keys and values"),
    ("load", "`mainstay import FILE` writes the keys of a file"),
    ("rollback, revert", "`mainstay undo --write LSN` reverts a write"),
    ("version", "`mainstay --version` prints the version"),
    ("start, serve, run", "`mainstay server --data DIR` runs a node"),
    ("info, ping, health, stats, endpoint, alarm, cluster status, cluster info, cluster health", STATUS),
    ("member, nodes, cluster ls, cluster list, cluster nodes, cluster member", MEMBERS),
    ("member add, cluster add, cluster join, cluster meet", "`mainstay server --join HOST:PORT` adds a node"),
    ("member remove, cluster rm, cluster delete, cluster forget", "`mainstay cluster remove ID` removes a node"),
    ("member promote", "`mainstay cluster add-voter ID` makes a learner a voter"),
    ("failover, move-leader, cluster failover", "`mainstay cluster switchover` moves the primary to another node"),
    ("snapshot, save, bgsave, backup save, backup now, backup run", "`mainstay backup create` takes a snapshot backup"),
    ("snapshots, backups, snapshot list, snapshot status, backup ls, backup status", BACKUPS),
    ("backup restore, snapshot restore, recover, pitr", RESTORE),
    ("backup init", "`mainstay server --repository URL` creates the repository and keeps backups in it"),
    ("check, backup check", "`mainstay backup verify` checks a repository; `mainstay scrub` checks the nodes' files"),
    ("forget, backup forget, backup rm, backup delete, backup remove", PRUNE),
    ("compact, compaction, defrag", "nodes compact their data by themselves, so there is nothing to run"),
    ("logs, log", "`mainstay events` shows what has happened; `mainstay inspect log DIR` shows the write-ahead log"),
    ("benchmark, check perf", "`mainstay bench` measures a running cluster"),
    ("auth, acl, role, user add, user passwd", "`mainstay user create NAME --role ROLE` creates a user"),
    ("users, user ls, user get", "`mainstay user list` lists the users"),
    ("user rm, user del, user remove", "`mainstay user delete NAME` deletes a user"),
    ("links, link ls, link status", "`mainstay link list` lists the links"),
    ("link rm, link delete", "`mainstay link remove NAME` removes a link"),
    ("config get, config show, config list", "`mainstay config print` shows the configuration"),
    ("config set", "`mainstay server --set SECTION.KEY=VALUE` starts a node with a setting"),
    ("completion", "`mainstay generate completions SHELL` prints the completions"),
    ("drill ls", "`mainstay drill list` lists the scenarios"),
    ("drill modes", "`mainstay drill run modes` compares the replication modes"),
    ("drill restore", "`mainstay drill run restore --repository URL` times a restore of your backups"),
    ("drill all", "`mainstay drill run all` runs the main scenarios"),
];
const STATUS: &str = "`mainstay status` shows the nodes and what needs attention";
const MEMBERS: &str = "`mainstay cluster members` lists the nodes";
const BACKUPS: &str = "`mainstay backup list` lists the backups";
const RESTORE: &str = "`mainstay restore --repository URL --data DIR --to-latest` restores a backup; \
                       `mainstay restore --help` shows how to choose a point in time";
const PRUNE: &str = "`mainstay backup prune --dry-run` shows which backups the retention policy would delete";

/// Returns advice if `error` is about an unknown command or flag whose meaning is known. `args` are the program's arguments.
pub(super) fn hint(error: &clap::Error, args: &[String]) -> Option<Hint> {
    if matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(flag)) if flag == "--json") {
        let what = "there is no flag --json".to_owned();
        let next = "`-o json` prints JSON".to_owned();
        return Some(Hint { what, next, exit: Exit::Usage });
    }
    let unknown = error.get(ContextKind::InvalidSubcommand).filter(|_| error.kind() == ErrorKind::InvalidSubcommand);
    let Some(ContextValue::String(word)) = unknown else { return None };
    let (before, rest) = args.split_at_checked(args.iter().position(|arg| arg == word)?)?;
    let root = Cli::command();
    let parent = before.iter().find(|arg| root.find_subcommand(arg).is_some());
    let typed = parent.map_or_else(|| word.clone(), |parent| format!("{parent} {word}"));
    let lower = typed.to_lowercase();
    let with_next = rest.get(1).map(|next| format!("{lower} {}", next.to_lowercase()));
    let next = with_next.and_then(|both| listed(&both)).or_else(|| listed(&lower)).or_else(|| named(&root, &lower))?;
    Some(Hint { what: format!("there is no command `mainstay {typed}`"), next, exit: Exit::Usage })
}

fn listed(typed: &str) -> Option<String> {
    let found = ADVICE.iter().find(|(all, _)| all.split(", ").any(|one| one == typed));
    found.map(|(_, advice)| (*advice).to_owned())
}

/// Finds the commands with this name, for a word that was typed in capitals or without its parent.
fn named(root: &Command, name: &str) -> Option<String> {
    if root.find_subcommand(name).is_some() {
        return Some(format!("commands are lowercase: `mainstay {name}`"));
    }
    let parents = root.get_subcommands().filter(|parent| parent.find_subcommand(name).is_some());
    let paths: Vec<_> = parents.map(|parent| format!("`mainstay {} {name}`", parent.get_name())).collect();
    (!paths.is_empty()).then(|| format!("did you mean {}?", paths.join(" or ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_is_reachable_and_names_real_commands() {
        let mut root = Cli::command();
        for (all, advice) in ADVICE {
            for typed in all.split(", ") {
                let args: Vec<_> = ["mainstay"].into_iter().chain(typed.split(' ')).map(str::to_owned).collect();
                let error = root.try_get_matches_from_mut(&args).unwrap_err();
                assert_eq!(hint(&error, &args[1..]).map(|hint| hint.next).as_deref(), Some(*advice), "{typed}");
            }
            for call in advice.split('`').skip(1).step_by(2) {
                let kind = root.try_get_matches_from_mut(call.split(' ')).err().map(|e| e.kind());
                assert!(!matches!(kind, Some(ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument)), "{call}");
            }
        }
    }
}
