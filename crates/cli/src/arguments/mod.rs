//! Rules that apply to the arguments of every command.

pub(crate) mod paths;
pub(crate) mod verbs;
pub(crate) mod zero;

use std::collections::BTreeMap;

use clap::{Arg, ArgMatches, Command, Id};

use crate::error::Failure;

/// Refuses the values that would be misread, in a command and its subcommands.
pub(crate) fn check_values(cli: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    let mut known: BTreeMap<&str, &Arg> = BTreeMap::new();
    let mut command = cli;
    let mut matches = matches;
    loop {
        known.extend(command.get_arguments().map(|arg| (arg.get_id().as_str(), arg)));
        for arg in matches.ids().filter_map(|id| known.get(Id::as_str(id))) {
            zero::check(arg, matches)?;
            paths::check(arg, matches)?;
        }
        let Some((name, inner)) = matches.subcommand() else { return Ok(()) };
        command = command.find_subcommand(name).expect("its arguments were just read");
        matches = inner;
    }
}
