//! The layout of `--help`: commands in groups, the global options once, and examples that can be pasted.
//!
//! Only the presentation changes here. Parsing and completions use the plain definition in [`Cli`].

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command, CommandFactory};

use super::Cli;

/// The groups of commands. `docs/reference/cli.md` has a section for each.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Nodes and cluster", &["server", "status", "cluster", "link"]),
    ("Data", &["put", "get", "incr", "delete", "scan", "du", "watch", "history", "undo", "import", "export", "lock"]),
    ("Backup and restore", &["backup", "restore"]),
    ("Drills", &["drill", "demo", "bench"]),
    ("Monitoring", &["top", "events", "runbook", "incident", "report", "debug"]),
    ("Damage and repair", &["scrub", "repair", "inspect"]),
    ("Setup and security", &["init", "doctor", "config", "cert", "user", "generate"]),
];

/// The heading for commands that are in no group.
const OTHER: &str = "Other commands";

/// What the help of a subcommand says instead of the global options.
const GLOBALS: &str = "Global options, such as --endpoints and -o json: see `mainstay --help`";

/// Returns the definition of the command line, laid out for help.
pub(super) fn command() -> Command {
    grouped(with_globals_once())
}

/// Returns the definition of the command line in which only the top level shows the global options.
pub(super) fn with_globals_once() -> Command {
    fn hide(command: Command, globals: &[Arg]) -> Command {
        // For a node, the certificate is its own.
        let configures_node = command.get_arguments().any(|arg| arg.get_id() == "config");
        let own =
            globals.iter().cloned().map(|arg| match configures_node && arg.get_id().as_str().starts_with("tls_") {
                true => arg.help_heading(None).hide_short_help(false),
                false => arg.hide(true),
            });
        command
            .args(own)
            .version(env!("CARGO_PKG_VERSION"))
            .disable_version_flag(true)
            .mut_subcommands(|sub| hide(sub, globals))
    }
    let root = Cli::command();
    let version = Arg::new("version").short('V').long("version").action(ArgAction::Version);
    let globals: Vec<_> = root.get_arguments().filter(|arg| arg.is_global_set()).cloned().chain([version]).collect();
    root.mut_subcommands(|sub| hide(sub, &globals))
}

/// Lists the commands in groups: with their descriptions for `--help`, and only by name for `-h`.
fn grouped(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let width = root.get_subcommands().map(|c| c.get_name().len()).max().unwrap_or(0);
    let is_grouped = |c: &&Command| GROUPS.iter().any(|(_, names)| names.contains(&c.get_name()));
    let others = root.get_subcommands().filter(|c| !c.is_hide_set() && !is_grouped(c)).collect::<Vec<_>>();
    let groups = GROUPS.map(|(title, names)| (title, names.iter().filter_map(|n| root.find_subcommand(n)).collect()));
    let mut short = format!("{header}Commands{header:#} (--help describes them):");
    let mut long = Vec::new();
    for (title, commands) in groups.into_iter().chain([(OTHER, others)]).filter(|(_, all)| !all.is_empty()) {
        let names: Vec<_> = commands.iter().map(|c| c.get_name()).collect();
        short += &format!("\n  {title:<20}{literal}{}{literal:#}", names.join(", "));
        let lines = commands.iter().map(|c| {
            let about = c.get_about().map(StyledStr::to_string).unwrap_or_default();
            format!("\n  {literal}{:<width$}{literal:#}  {about}", c.get_name())
        });
        long.push(format!("{header}{title}:{header:#}{}", lines.collect::<String>()));
    }
    let body = format!("{{before-help}}{header}Options:{header:#}\n{{options}}");
    with_examples(root.before_help(short).before_long_help(long.join("\n\n")), &body)
}

/// Moves the examples of a command and its subcommands into the template, where clap does not wrap them. A wrapped
/// example would be two commands when it is pasted. `body` is the template for the commands and options.
fn with_examples(command: Command, body: &str) -> Command {
    let text = command.get_after_help().map(StyledStr::to_string).unwrap_or_default();
    let (examples, notes) = text.split_once("\n\n").unwrap_or((&text, ""));
    let template = format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{body}\n\n{examples}{{after-help}}");
    let command = if notes.is_empty() { command.after_help(None::<&str>) } else { command.after_help(reflow(notes)) };
    command.help_template(template).mut_subcommands(|sub| with_examples(sub, &format!("{{all-args}}\n\n{GLOBALS}")))
}

/// Joins the lines of each paragraph, so that clap wraps them to the terminal. Indented lines stay as they are.
fn reflow(text: &str) -> String {
    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut out = String::new();
    let mut previous = None;
    for line in text.lines() {
        out.extend(previous.map(|previous| if is_prose(previous) && is_prose(line) { ' ' } else { '\n' }));
        out.push_str(line);
        previous = Some(line);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_without_a_group_stays_in_the_help() {
        let help = command().render_long_help().to_string();
        assert!(!help.contains(OTHER), "add the new command to GROUPS:\n{help}");
        let mut with_new = grouped(Cli::command().subcommand(Command::new("novel").about("Do something new")));
        assert!(with_new.render_help().to_string().contains("novel"));
        assert!(with_new.render_long_help().to_string().contains("Other commands:\n  novel     Do something new"));
    }

    #[test]
    fn global_options_are_shown_once_and_accepted_everywhere() {
        let shown = |args: &str| command().try_get_matches_from(args.split(' ')).unwrap_err().to_string();
        assert!(shown("mainstay --help").contains("--token-file"));
        for name in ["put", "backup", "backup list", "server"] {
            let help = shown(&format!("mainstay {name} --timeout 1s --help"));
            assert!(help.contains(GLOBALS) && !help.contains("--token-file") && !help.contains("--version"), "{help}");
            assert_eq!(help.contains("--tls-ca"), name == "server", "{help}");
            assert!(shown(&format!("mainstay {name} --version")).contains(env!("CARGO_PKG_VERSION")));
        }
    }

    /// Returns the calls of `mainstay` in a line for the shell.
    fn calls(line: &str) -> Vec<Vec<String>> {
        let code = line.trim().split("  ").next().unwrap().replace("$lsn", "7");
        let mut words = Vec::new();
        for (i, part) in code.split(['\'', '"']).enumerate() {
            if i % 2 == 1 {
                words.push(part.to_owned());
            } else {
                words.extend(part.split([' ', '(']).filter(|word| !word.is_empty()).map(str::to_owned));
            }
        }
        let parts = words.split(|word| ["|", "<", ">", "&&"].contains(&word.as_str()));
        parts.filter_map(|part| Some(part[part.iter().position(|word| word == "mainstay")?..].to_vec())).collect()
    }

    #[test]
    fn examples_are_valid_and_never_wrapped() {
        fn visit(plain: &Command, shown: &Command, parser: &mut Command) {
            let text = plain.get_after_help().unwrap().to_string();
            let examples = text.split("\n\n").next().unwrap();
            let help = shown.clone().term_width(60).render_long_help().to_string();
            assert!(examples.starts_with("Examples:") && help.contains(examples), "{help}");
            for call in examples.replace("\\\n    ", "").lines().flat_map(calls) {
                if let Err(e) = parser.try_get_matches_from_mut(&call) {
                    assert!(!e.use_stderr(), "{call:?}: {e}");
                }
            }
            plain.get_subcommands().zip(shown.get_subcommands()).for_each(|(plain, shown)| visit(plain, shown, parser));
        }
        visit(&Cli::command(), &command(), &mut Cli::command());
    }
}
