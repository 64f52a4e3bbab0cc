//! Refuses arguments that are zero or empty, unless that is a valid value.
//!
//! In many requests, zero or an empty string means that a field is not set. A script that computes
//! 0 for the remaining time, or uses an empty variable, would then get the default: a job that
//! never expires, or the jobs of every group instead of one. So this module rejects such arguments
//! in all commands. Where zero or an empty string is a normal value, the argument is marked with
//! [`ZeroIsAValue`].

use std::time::Duration;

use clap::builder::ArgExt;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches};

use crate::connection::HEADING;
use crate::error::Failure;

#[derive(Clone, Copy, Debug)]
pub(crate) struct ZeroIsAValue;

impl ArgExt for ZeroIsAValue {}

/// Fails if the user set `arg` to zero or to an empty string. Defaults are not checked.
pub(super) fn check(arg: &Arg, matches: &ArgMatches) -> Result<(), Failure> {
    let id = arg.get_id().as_str();
    let source = matches.value_source(id);
    let is_flag = source == Some(ValueSource::CommandLine);
    let is_given = is_flag || source == Some(ValueSource::EnvVariable);
    if arg.get::<ZeroIsAValue>().is_some() || !is_given {
        return Ok(());
    }

    let is_zero = has(matches, id, Duration::is_zero)
        || has(matches, id, |number: &u16| *number == 0)
        || has(matches, id, |number: &u32| *number == 0)
        || has(matches, id, |number: &u64| *number == 0)
        || has(matches, id, |number: &usize| *number == 0);
    // Allow empty connection flags, which clear the context's value, and empty environment
    // variables, which count as unset.
    let is_empty =
        is_flag && arg.get_help_heading() != Some(HEADING) && has(matches, id, String::is_empty);

    let positional = || arg.to_string().trim_matches(['<', '>', '[', ']', '.']).to_owned();
    let name = arg.get_long().map_or_else(positional, |long| format!("--{long}"));
    let failure = match (is_zero, is_empty) {
        (true, _) => Failure::usage(format!("{name} must be greater than 0")),
        (_, true) => Failure::usage(format!("{name} is empty")),
        _ => return Ok(()),
    };
    if arg.is_required_set() {
        return Err(failure);
    }
    Err(failure.hint("leave it out if you mean the default"))
}

/// Whether the argument `id` has type `T` and a value that satisfies the predicate.
fn has<T: Clone + Send + Sync + 'static>(
    matches: &ArgMatches,
    id: &str,
    is: impl Fn(&T) -> bool,
) -> bool {
    matches.try_get_many(id).is_ok_and(|values| values.is_some_and(|mut values| values.any(is)))
}
