//! Warns of times and durations on the command line that may not mean what their author intended. Releases have accepted
//! them, so they cannot be refused.

use std::any::TypeId;

use clap::{ArgMatches, Command};

/// Prints a warning for each such argument of the chosen subcommand.
pub(super) fn warn(command: &Command, matches: &ArgMatches) {
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        return warn(command, matches);
    }
    // The flags of a node stay text until they become settings, which have their own warnings.
    for arg in command.get_arguments().filter(|arg| arg.get_value_parser().type_id() != TypeId::of::<String>()) {
        let warning = match arg.get_value_names().unwrap_or_default().first().map_or("", |name| name) {
            "TIME" => mainstay_status::format::time::warning,
            "LSN|TIME" | "DURATION" | "SECONDS" | "MS" | "DAYS" | "BOUND" => mainstay_backup::duration::warning,
            _ => continue,
        };
        let values = matches.get_raw(arg.get_id().as_str()).into_iter().flatten();
        for warning in values.filter_map(|value| warning(value.to_str()?)) {
            crate::output::eprint(format!("warning: {warning}"));
        }
    }
}
