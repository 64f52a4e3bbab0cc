//! Remembers at which paths this user's servers have had a cluster, so that none founds an empty
//! one there. A volume that is not mounted would otherwise run all finished work again.
//!
//! Each path has a small file in the user's state directory, which outlives the data directory.
//! Where that cannot be written, the server starts without this protection.

use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use tenure_server::Config;

use crate::common::quoted;
use crate::data_dir::has_data;
use crate::error::{Failure, exit};

const NOTES_MAX: usize = 256;

/// The note about one data directory. It has the cluster's id, a space, and the path.
pub(super) struct ServedPath {
    data_dir: PathBuf,
    note: PathBuf,
}

impl ServedPath {
    /// `None` if the user has no state directory.
    pub(super) fn of(data_dir: &Path) -> Option<Self> {
        let chosen = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
        let in_home = || Some(std::env::home_dir()?.join(".local/state"));
        let state = chosen.filter(|state| state.is_absolute()).or_else(in_home)?;

        // A link may point at the missing volume, so the path is not resolved.
        let data_dir: PathBuf = std::path::absolute(data_dir).ok()?.components().collect();
        let hash = Sha256::digest(data_dir.as_os_str().as_encoded_bytes());
        Some(Self { data_dir, note: state.join("tenure/served").join(hex::encode(&hash[..16])) })
    }

    /// Refuses to found a cluster in place of an earlier one, unless that is the `forgotten` one.
    pub(super) fn check(&self, config: &Config, forgotten: Option<&str>) -> Result<(), Failure> {
        let has_peers = config.cluster.len() > 1 || config.join.is_some();
        if has_peers || has_data(&self.data_dir) {
            return Ok(());
        }

        let note = fs::read_to_string(&self.note).unwrap_or_default();
        let Some((cluster, _)) = note.split_once(' ').filter(|(id, _)| Some(*id) != forgotten)
        else {
            return Ok(());
        };

        let directory = quoted(&self.data_dir.display().to_string());
        let reason = format!(
            "{directory} has no data, but cluster {cluster} was served there. An empty cluster \
             would run its finished work again"
        );
        Err(Failure::new(exit::CONFLICT, reason).hint(format!(
            "mount its volume, or use `tenure restore`. To give that cluster up and start empty, \
             add `--forget-cluster {cluster}`"
        )))
    }

    pub(super) fn remember(&self, cluster: u64) -> std::io::Result<()> {
        let notes = self.note.parent().expect("it is in the state directory");
        fs::create_dir_all(notes)?;

        let new = tempfile::NamedTempFile::new_in(notes)?;
        fs::write(&new, format!("{cluster:016x} {}", self.data_dir.display()))?;
        new.as_file().sync_all()?;
        new.persist(&self.note)?;
        prune(notes, &self.note)
    }
}

/// Removes the oldest notes beyond the limit. Those of temporary directories go first, so that a
/// test suite cannot displace a real server's.
fn prune(notes: &Path, newest: &Path) -> std::io::Result<()> {
    let mut others: Vec<PathBuf> = fs::read_dir(notes)?.flatten().map(|it| it.path()).collect();
    others.retain(|note| note != newest);
    if others.len() < NOTES_MAX {
        return Ok(());
    }

    let temporary = std::env::temp_dir();
    others.sort_by_cached_key(|note| {
        let text = fs::read_to_string(note).unwrap_or_default();
        let is_lasting =
            text.split_once(' ').is_some_and(|(_, path)| !Path::new(path).starts_with(&temporary));
        (is_lasting, fs::metadata(note).and_then(|it| it.modified()).ok())
    });
    others[..=others.len() - NOTES_MAX].iter().try_for_each(fs::remove_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_temporary_servers_displace_no_lasting_one() {
        let notes = tempfile::tempdir().unwrap();
        let served = |name: &str, data_dir| ServedPath { data_dir, note: notes.path().join(name) };
        served("real", "/var/lib/tenure".into()).remember(1).unwrap();

        for number in 0..NOTES_MAX + 10 {
            let name = number.to_string();
            served(&name, std::env::temp_dir().join(&name)).remember(2).unwrap();
        }

        assert_eq!(fs::read_dir(notes.path()).unwrap().count(), NOTES_MAX);
        assert!(notes.path().join("real").exists());
    }
}
