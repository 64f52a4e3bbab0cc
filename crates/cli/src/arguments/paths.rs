//! Refuses paths that begin with `~` or `$`.
//!
//! Only a shell expands them, and not in a settings file, a variable, or `--flag=~/data`. The path
//! would then name a directory `~` in the working directory, and a server would start empty
//! wherever it is started next.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches};

use crate::common::quoted;
use crate::error::Failure;

const PATH_NAMES: [&str; 4] = ["FILE", "DIR", "LOCATION", "BACKUP"];

/// Fails if `arg` is a path whose start a shell should have expanded.
pub(super) fn check(arg: &Arg, matches: &ArgMatches) -> Result<(), Failure> {
    let id = arg.get_id().as_str();
    let value_names = arg.get_value_names().unwrap_or_default();
    let is_path = matches.try_get_many::<PathBuf>(id).is_ok()
        || value_names.iter().any(|name| PATH_NAMES.contains(&name.as_str()));

    let mut values = matches.get_raw(id).into_iter().flatten().filter(|_| is_path);
    values.try_for_each(|value| refuse_unexpanded(Path::new(value)))
}

pub(crate) fn refuse_unexpanded(path: &Path) -> Result<(), Failure> {
    let text = path.to_string_lossy();
    let Some(mark) = text.chars().next().filter(|mark| "~$".contains(*mark)) else {
        return Ok(());
    };

    let reason = format!("`{text}` begins with `{mark}`, which only a shell expands: write it out");
    let literal = Path::new(".").join(path);
    let first = literal.iter().take(2).collect::<PathBuf>();
    let existing = [literal, first].into_iter().find(|path| path.exists()).map(|path| {
        format!(
            "{} exists, and may have your data from an earlier run. Move it to the new path first",
            quoted(&path.display().to_string())
        )
    });
    Err(Failure::usage(reason).hint_if(existing))
}
