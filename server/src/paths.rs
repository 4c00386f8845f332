//! Makes `~/` the home directory in every argument that is a path.

use std::any::TypeId;
use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Arg, Command};
use mainstay_status::format::file::expand_home;

/// Expands `~/` in the path arguments of a command and all its subcommands, so that a new argument cannot miss it.
pub(super) fn with_home(command: Command) -> Command {
    let expand = |arg: Arg| match arg.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        true => arg.value_parser(PathBufValueParser::new().map(expand_home)),
        false => arg,
    };
    command.mut_args(expand).mut_subcommands(with_home)
}
