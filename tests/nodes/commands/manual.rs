//! The flags, settings and metrics that the manual names exist. Programs that follow it rely on them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory};
use mainstay_cli::Cli;
use mainstay_node::config::{ConfigKey, KEYS};

/// Pages that name what the binary lacks: what was removed, and the flags of the benchmarks.
const OTHER_PAGES: [&str; 2] = ["upgrade.md", "performance.md"];
/// Flags of other programs that the manual names without their program.
const FOREIGN_FLAGS: [&str; 5] =
    ["--release", "--rev", "--stop-timeout", "--etcd-compaction-interval", "--grace-period"];
/// Words that look like a setting or a metric, but are files, hosts, modules, attributes or placeholders.
const OTHER_NAMES: [&str; 9] = [
    "backup.key",
    "copy.key",
    "mainstay_VERSION_amd64.deb",
    "mainstay_client-VERSION-py3-none-any.whl",
    "node.mainstay.internal",
    "mainstay_client",
    "node.endpoint",
    "node.log",
    "MAINSTAY__SECTION__KEY",
];

fn pages(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let all = paths.flat_map(|path| if path.is_dir() { pages(&path) } else { vec![path] });
    all.filter(|path| {
        path.extension().is_some_and(|ending| ending == "md") && !OTHER_PAGES.iter().any(|page| path.ends_with(page))
    })
    .collect()
}

/// Returns the code within the sentences of a page, and the lines of its code blocks. Programs have tests of their own.
fn code(page: &str) -> Vec<String> {
    let mut out = Vec::new();
    for (n, part) in page.split("```").enumerate() {
        if n % 2 == 0 {
            out.extend(part.split('`').skip(1).step_by(2).map(|span| span.replace('\n', " ")));
        } else if !part.starts_with("rust") && !part.starts_with("python") {
            out.extend(part.replace("\\\n", " ").lines().map(str::to_owned));
        }
    }
    out
}

/// Returns the flags of a command and of all commands below it.
fn flags(command: &Command) -> BTreeSet<String> {
    let own = command.get_arguments().filter_map(|arg| Some(format!("--{}", arg.get_long()?)));
    own.chain(command.get_subcommands().flat_map(flags)).collect()
}

/// Returns the flags in one command line that its command lacks. A line may leave out the program, or also the command.
fn unknown_flags(cli: &Command, line: &str) -> Vec<String> {
    let mut words: Vec<_> = line.split_whitespace().take_while(|word| !["--", "#"].contains(word)).collect();
    match words.iter().position(|word| word.rsplit('/').next() == Some("mainstay")) {
        // In `sudo -u mainstay mainstay` and `systemctl stop mainstay`, the word also names a user and a service.
        Some(at) if words.get(at + 1) == Some(&"mainstay") => drop(words.drain(..at + 2)),
        Some(at) if at == 0 || words.get(at + 1).is_some_and(|name| cli.find_subcommand(name).is_some()) => {
            drop(words.drain(..=at));
        }
        _ if words.first().is_some_and(|word| word.starts_with("--") || cli.find_subcommand(word).is_some()) => {}
        _ => return Vec::new(),
    }
    let named = words.iter().scan(cli, |command, word| command.find_subcommand(word).inspect(|sub| *command = sub));
    let known = flags(named.last().unwrap_or(cli));
    let names = words.iter().filter_map(|word| word.split(|c: char| !c.is_alphanumeric() && c != '-').next());
    let is_unknown = |name: &&str| name.starts_with("--") && !known.contains(*name) && !FOREIGN_FLAGS.contains(name);
    names.filter(is_unknown).map(str::to_owned).collect()
}

/// Whether a word has the form of a setting, of its variable or of a metric, but names none.
fn is_unknown_name(word: &str, metrics: &BTreeSet<&str>) -> bool {
    if word.starts_with("mainstay_") {
        let of_histogram = ["_bucket", "_sum", "_count"].iter().find_map(|end| word.strip_suffix(end));
        let name = of_histogram.filter(|name| metrics.contains(name)).unwrap_or(word);
        // A name that ends in an underscore stands for a group.
        return !metrics.iter().any(|metric| *metric == name || name.ends_with('_') && metric.starts_with(name));
    }
    if word.starts_with("MAINSTAY__") {
        return !KEYS.iter().map(ConfigKey::variable).any(|variable| variable == word);
    }
    let Some((section, name)) = word.split_once('.') else { return false };
    !name.is_empty() && KEYS.iter().any(|key| key.section() == section) && !KEYS.iter().any(|key| key.path == word)
}

fn unknown(page: &str, cli: &Command, metrics: &BTreeSet<&str>) -> Vec<String> {
    let mut out = Vec::new();
    for line in code(page) {
        out.extend(line.split(['|', ';', '(', ')', '&']).flat_map(|command| unknown_flags(cli, command)));
        let words = line.split(|c: char| !c.is_ascii_alphanumeric() && !"_./-".contains(c));
        out.extend(
            words.filter(|word| is_unknown_name(word, metrics) && !OTHER_NAMES.contains(word)).map(str::to_owned),
        );
    }
    out
}

#[test]
fn the_flags_settings_and_metrics_of_the_manual_exist() {
    let root = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("..");
    let read = |path: &Path| std::fs::read_to_string(path).unwrap();
    let mut cli = Cli::command();
    cli.build();
    // A test of the node shows that it exports exactly the metrics in these tables.
    let reference = read(&root.join("docs/reference/metrics.md"));
    let metrics = reference.lines().filter_map(|line| line.strip_prefix("| `")?.split(['`', '{']).next()).collect();

    let mut wrong = Vec::new();
    for page in pages(&root.join("docs")).into_iter().chain([root.join("README.md")]) {
        let name = page.strip_prefix(&root).unwrap().display();
        wrong.extend(unknown(&read(&page), &cli, &metrics).iter().map(|word| format!("{name}: {word}")));
    }
    assert!(wrong.is_empty(), "the manual names what does not exist: {wrong:#?}");

    let page = "`--no-such`, `get --ttl`, `put --ttl`, `node.idd`, `node.id`, `mainstay_none`, `MAINSTAY__NODE__X`\n\
                ```sh\ncurl --fail x | mainstay import - \\\n  --wrong\n```";
    let found = ["--no-such", "--ttl", "node.idd", "mainstay_none", "MAINSTAY__NODE__X", "--wrong"];
    assert_eq!(unknown(page, &cli, &metrics), found);
}
