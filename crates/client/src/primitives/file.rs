//! Writes files atomically: backups, and the last good value of a configuration.
//!
//! A regular file gets its final name only after it is complete and on disk. Until then, an older
//! file with that name is untouched. A replaced file keeps its permissions and, as far as this
//! process may set them, its owner and group. A new file is readable only by its owner. Symbolic
//! links are followed, and their target is replaced. Pipes, devices and terminals are written
//! directly, so data written to them before a failure cannot be undone.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The suffix of temporary files, which follows the final name and a number.
const TEMP_SUFFIX: &str = ".part";
/// The maximum number of symbolic links to follow.
const LINKS_MAX: usize = 40;

/// A file that is being written. If it is dropped before [`Self::commit`], it is deleted.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    /// The temporary name and the final one. `None` if this is not a regular file.
    names: Option<(PathBuf, PathBuf)>,
}

impl NewFile {
    /// Creates the file `path`. `-` is standard output.
    pub fn create(path: &Path) -> io::Result<Self> {
        if path.as_os_str() == "-" {
            let stdout = io::stdout();
            let file = File::from(std::os::fd::AsFd::as_fd(&stdout).try_clone_to_owned()?);
            return Ok(Self { file, names: None });
        }

        // Find the regular file to replace or create. Anything else is written directly.
        let target = match fs::metadata(path) {
            Ok(existing) if existing.is_dir() => {
                return Err(io::Error::new(
                    io::ErrorKind::IsADirectory,
                    "it is a directory: set the name of a file in it",
                ));
            }
            Ok(existing) if existing.is_file() => {
                let target = fs::canonicalize(path)?;
                // `/dev/stdout` and similar paths can lead to an open file that no longer has a
                // name.
                let has_name =
                    fs::metadata(&target).is_ok_and(|named| named.ino() == existing.ino());
                if !has_name {
                    let file = OpenOptions::new().write(true).truncate(true).open(path)?;
                    return Ok(Self { file, names: None });
                }
                target
            }
            Ok(_) => {
                return Ok(Self { file: OpenOptions::new().write(true).open(path)?, names: None });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => resolve_links(path)?,
            Err(error) => return Err(error),
        };

        remove_stale_temp_files(&target);
        let (file, temp_path) = create_temp(&target)?;
        Ok(Self { file, names: Some((temp_path, target)) })
    }

    /// The path of the temporary file. `None` if the output is not a regular file and so cannot be
    /// read back.
    pub fn temp_path(&self) -> Option<&Path> {
        self.names.as_ref().map(|(temp_path, _)| &**temp_path)
    }

    /// Syncs the file to disk, and renames it to its final name.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.flush()?;
        if let Some((_, target)) = &self.names {
            copy_access(target, &self.file)?;
        }
        // Some devices do not support syncing, so the result only matters for regular files.
        let synced = self.file.sync_all();
        let Some((temp_path, target)) = &self.names else { return Ok(()) };
        synced?;
        fs::rename(temp_path, target)?;
        let directory = directory_of(target);
        self.names = None;
        File::open(directory)?.sync_all()
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if let Some((temp_path, _)) = &self.names {
            let _ = fs::remove_file(temp_path);
        }
    }
}

/// Gives the new file the owner, group and permissions of the old one, if that exists.
fn copy_access(old_path: &Path, new: &File) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    let Ok(old) = fs::metadata(old_path) else { return Ok(()) };

    // In a directory such as /tmp, anyone could have created the old file in order to read a
    // backup, so do not copy its owner.
    let directory = fs::metadata(directory_of(old_path))?;
    let is_shared = directory.mode() & STICKY != 0;
    if is_shared && ![directory.uid(), new.metadata()?.uid()].contains(&old.uid()) {
        return Ok(());
    }

    // Only root may set the owner, but every member of a group may set that group.
    let has_owner = fchown(new, Some(old.uid()), None).is_ok();
    let has_group = fchown(new, None, Some(old.gid())).is_ok();
    let mode = match (has_owner, has_group) {
        (true, true) => old.mode() & 0o7777,
        // Under another owner, the setuid, setgid and sticky bits are dropped.
        (false, true) => old.mode() & 0o777,
        // The file keeps this process's group, which gets only the permissions that all users had.
        (_, false) => (old.mode() & 0o707) | ((old.mode() & 0o007) << 3),
    };

    #[cfg(target_os = "linux")]
    if has_group {
        // If the file has an ACL, the mode's group bits are the ACL mask: an upper bound for the
        // ACL entries.
        const ACL: &str = "system.posix_acl_access";
        let mut acl = vec![0; 64 << 10];
        if let Ok(length) = rustix::fs::getxattr(old_path, ACL, &mut acl[..]) {
            rustix::fs::fsetxattr(new, ACL, &acl[..length], rustix::fs::XattrFlags::empty())?;
        }
    }

    // Some file systems have one mode for all files, and refuse to set it.
    if new.metadata()?.mode() & 0o7777 == mode {
        Ok(())
    } else {
        new.set_permissions(Permissions::from_mode(mode))
    }
}

fn directory_of(file: &Path) -> PathBuf {
    file.parent()
        .filter(|directory| !directory.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
        .to_owned()
}

/// Follows links, and returns the path at which to create the file.
fn resolve_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(to) => path = directory_of(&path).join(to),
            Err(_) => return Ok(path),
        }
    }
    Err(io::Error::other("too many links: it may lead to itself"))
}

/// Creates a temporary file, which stays locked while it is written.
fn create_temp(target: &Path) -> io::Result<(File, PathBuf)> {
    loop {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut name = target.as_os_str().to_owned();
        name.push(format!(".{}-{}{TEMP_SUFFIX}", std::process::id(), now.subsec_nanos()));
        let temp_path = PathBuf::from(name);
        // `create_new` does not follow links, which another user may have created.
        let file = match OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temp_path)
        {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
            opened => opened?,
        };
        // Another process may have removed the temporary file as stale before it was locked.
        let is_ours = !matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        if is_ours && fs::metadata(&temp_path).is_ok() {
            return Ok((file, temp_path));
        }
    }
}

/// Removes temporary files that killed processes left behind. Such files are no longer locked.
fn remove_stale_temp_files(target: &Path) {
    let Some(name) = target.file_name().and_then(|name| name.to_str()) else { return };
    let Ok(entries) = fs::read_dir(directory_of(target)) else { return };
    for entry in entries.flatten() {
        let other = entry.file_name();
        let number = other
            .to_str()
            .and_then(|o| o.strip_prefix(name)?.strip_prefix('.')?.strip_suffix(TEMP_SUFFIX));
        let is_stale = number
            .is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit() || b == b'-'));
        if is_stale
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{chown, symlink};

    fn directory(name: &str) -> PathBuf {
        let directory =
            std::env::temp_dir().join(format!("tenure-file-{name}-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        directory
    }

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(directory)
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_is_complete_and_private_and_leaves_no_temp_files() {
        let directory = directory("whole");
        let file = directory.join("backup");
        let mut first = NewFile::create(&file).unwrap();
        first.write_all(b"old").unwrap();
        first.commit().unwrap();
        // Concurrent writers do not interfere, and a killed writer's temporary file is removed
        // later.
        fs::write(directory.join("backup.12-34.part"), "left").unwrap();
        fs::write(directory.join("backup.notes.part"), "notes").unwrap();
        let (mut one, mut two) = (NewFile::create(&file).unwrap(), NewFile::create(&file).unwrap());
        one.write_all(b"one").unwrap();
        two.write_all(b"two").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"old");
        one.commit().unwrap();
        drop(two);
        assert_eq!(fs::read(&file).unwrap(), b"one");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(names(&directory), ["backup", "backup.notes.part"]);
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn a_file_that_is_replaced_keeps_its_mode_and_owner() {
        let directory = directory("mode");
        let file = directory.join("settings");
        let access =
            || fs::metadata(&file).map(|file| (file.mode(), file.uid(), file.gid())).unwrap();
        fs::write(&file, "old").unwrap();
        // Only root can change the owner, so ignore a failure.
        let _ = chown(&file, Some(65_534), Some(65_534));
        for mode in [0o644, 0o440, 0o2750] {
            fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            let before = access();
            NewFile::create(&file).unwrap().commit().unwrap();
            assert_eq!(access(), before, "{mode:o}");
        }
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn links_are_followed_and_stay() {
        let directory = directory("links");
        fs::create_dir(directory.join("vault")).unwrap();
        fs::write(directory.join("vault/there"), "old").unwrap();
        for target in ["there", "not-there"] {
            let link = directory.join(format!("to-{target}"));
            symlink(format!("vault/{target}"), &link).unwrap();
            let mut new = NewFile::create(&link).unwrap();
            new.write_all(b"new").unwrap();
            new.commit().unwrap();
            assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
            assert_eq!(fs::read(directory.join("vault").join(target)).unwrap(), b"new");
        }
        assert!(NewFile::create(&directory).is_err(), "a directory is not a file");
        let mut null = NewFile::create(Path::new("/dev/null")).unwrap();
        null.write_all(b"gone").unwrap();
        assert!(null.temp_path().is_none());
        null.commit().unwrap();
        assert!(!fs::metadata("/dev/null").unwrap().is_file());
        fs::remove_dir_all(&directory).unwrap();
    }
}
