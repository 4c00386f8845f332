//! The commands with their options and values, and the exit codes.

use std::collections::BTreeSet;

use clap::{Arg, Command, CommandFactory};
use mainstay_cli::Cli;

const LIST: &str = "command-line.txt";
/// The end of a line about an argument without which the command fails.
const REQUIRED: &str = " is required";

/// The names by which an option can be given. A positional argument has its number.
fn names(arg: &Arg) -> Vec<String> {
    let long = arg.get_long().into_iter().chain(arg.get_all_aliases().into_iter().flatten());
    let short = arg.get_short().into_iter().chain(arg.get_all_short_aliases().into_iter().flatten());
    let place = arg.get_index().map(|n| format!("<{n}>"));
    long.map(|l| format!("--{l}")).chain(short.map(|s| format!("-{s}"))).chain(place).collect()
}

fn is_everywhere(arg: &Arg) -> bool {
    arg.is_global_set() || arg.get_id() == "help" || arg.get_id() == "version"
}

/// Adds what `command` accepts. Each line is something that a program can write after `path`. Hidden arguments are
/// accepted, but they are no promise, so they are not recorded.
fn describe(command: &Command, path: &str, lines: &mut BTreeSet<String>) {
    let is_root = path == "mainstay";
    lines.insert(path.to_owned());
    let is_listed = |a: &&Arg| (is_root || !is_everywhere(a)) && !(a.is_hide_set() && super::is_recording());
    for arg in command.get_arguments().filter(is_listed) {
        let path = if is_everywhere(arg) { "mainstay …" } else { path };
        let takes_value = arg.get_action().takes_values();
        let most = arg.get_num_args().map_or(1, |n| n.max_values());
        let is_list =
            most > 1 || arg.get_value_delimiter().is_some() || matches!(arg.get_action(), clap::ArgAction::Append);
        for name in names(arg) {
            let name = format!("{path} {name}");
            if !takes_value {
                lines.insert(name);
                continue;
            }
            lines.insert(format!("{name} VALUE"));
            lines.extend(arg.is_required_set().then(|| format!("{name}{REQUIRED}")));
            lines.extend(arg.get_num_args().filter(|n| n.min_values() == 0).map(|_| name.clone()));
            lines.extend(is_list.then(|| format!("{name} VALUES")));
            let values = arg.get_possible_values();
            lines.extend(values.iter().flat_map(|v| v.get_name_and_aliases()).map(|v| format!("{name} {v}")));
        }
        if let Some(variable) = arg.get_env() {
            lines.insert(format!("{} {path}", variable.display()));
        }
    }
    for sub in command.get_subcommands().filter(|s| s.get_name() != "help") {
        for name in std::iter::once(sub.get_name()).chain(sub.get_all_aliases()) {
            describe(sub, &format!("{path} {name}"), lines);
        }
    }
}

/// Returns the exit codes with their meaning, as the help shows them.
fn exit_codes(command: &Command) -> BTreeSet<String> {
    let about = command.get_long_about().unwrap().to_string().replace('\n', " ");
    let list = about.split_once("Exit codes: ").unwrap().1.trim_end_matches('.').to_owned();
    list.split(", ").map(|code| format!("exit code {code}")).collect()
}

/// The command of a line that describes an argument.
fn command_of(line: &str) -> &str {
    let end = [" -", " <"].iter().filter_map(|start| line.find(start)).min();
    &line[..end.unwrap_or(line.len())]
}

#[test]
fn released_commands_are_accepted() {
    let mut command = Cli::command();
    command.build();
    let mut today = exit_codes(&command);
    describe(&command, "mainstay", &mut today);
    let released = super::released(LIST);
    let is_stricter = |line: &&String| line.ends_with(REQUIRED) && !released.contains(*line);
    let stricter: Vec<_> =
        today.iter().filter(is_stricter).filter(|line| released.contains(command_of(line))).collect();
    assert!(stricter.is_empty(), "programs may call these commands without the argument: {stricter:#?}");
    // An argument that is no longer required can still be given.
    today.extend(released.into_iter().filter(|line| line.ends_with(REQUIRED)));
    super::check(LIST, &today);
}
