//! The default data directories. They are in the user's own data directory, because a server that
//! is started from another working directory must not begin empty, and run finished work again.

use std::path::{Path, PathBuf};

use crate::common::quoted;
use crate::error::Failure;

/// A program that keeps data.
pub(crate) struct DefaultDirectory {
    /// Below the user's data directory.
    path: &'static str,
    /// Where release 0.1.0 has kept the data, in the working directory.
    old_path: &'static str,
}

pub(crate) const SERVER: DefaultDirectory =
    DefaultDirectory { path: "tenure/server", old_path: "tenure-data" };
pub(crate) const GATE: DefaultDirectory =
    DefaultDirectory { path: "tenure/gate", old_path: "tenure-gate" };

impl DefaultDirectory {
    /// The directory of `--data-dir`, or else the default. Refuses a default that may leave the
    /// user's data behind.
    pub(crate) fn or_flag(&self, flag: Option<&Path>) -> Result<PathBuf, Failure> {
        if let Some(directory) = flag {
            return Ok(directory.to_owned());
        }

        let old = Path::new(self.old_path);
        if old.is_dir() {
            return Err(left_behind(&std::path::absolute(old)?, "is no longer the default"));
        }

        let in_home = std::env::home_dir().filter(|home| home.is_absolute());
        let in_home = in_home.map(|home| home.join(".local/share").join(self.path));
        let chosen = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from);
        let chosen = chosen.filter(|base| base.is_absolute()).map(|base| base.join(self.path));

        // One terminal may have the variable, and another not.
        if let (Some(chosen), Some(in_home)) = (&chosen, &in_home)
            && !chosen.exists()
            && in_home.exists()
        {
            return Err(left_behind(in_home, "is only the default without XDG_DATA_HOME"));
        }

        chosen.or(in_home).ok_or_else(|| {
            Failure::usage("this user has no home directory, so the data has no default place")
                .hint("choose one with --data-dir DIR")
        })
    }
}

fn left_behind(directory: &Path, reason: &str) -> Failure {
    let directory = quoted(&directory.display().to_string());
    Failure::usage(format!("{directory} may have your data, but {reason}")).hint(format!(
        "add `--data-dir {directory}` to use it. If you do not need its data, move it away"
    ))
}

/// Whether a member has ever started in this directory, or was restored into it. If the directory
/// cannot be read, the start reports that.
pub(crate) fn has_data(directory: &Path) -> bool {
    directory.join(tenure_replica::IDENTITY_FILE).try_exists().unwrap_or(true)
}
