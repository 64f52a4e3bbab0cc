//! Files that refuse the write of a stale worker.
//!
//! A worker may be frozen for a minute, lose its lock, wake up and write. No lock service can stop
//! this write: the file has to refuse it. So each write has the fencing token of its lock. The file
//! remembers the highest token so far, and refuses lower ones.
//!
//! ```no_run
//! use tenure_guard::files::{self, Token};
//!
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let token = Token::new(std::env::var("TENURE_TOKEN")?.parse()?);
//! files::raise("report.json", token)?; // from here on no older worker can write
//! let last = std::fs::read("report.json").unwrap_or_default();
//! files::write("report.json", token, [&last[..], b"one line more\n"].concat())?;
//! # Ok(())
//! # }
//! ```
//!
//! # How it works
//!
//! Next to `report.json` there is a directory `report.json.fence` with the file `token`. It has one
//! line with the highest token and its issuer, or `-` without an issuer. A writer locks this
//! directory with `flock`. It compares the tokens, stores its own if it is higher, and replaces the
//! content. Each new file is synced and then renamed, and its directory is synced too. So readers
//! always see the old content or the new one, even after a crash.
//!
//! # Limits
//!
//! - In a container, mount the directory, not the single file.
//! - The directory must be on a local disk. NFS and SMB are refused, because their locks can end
//!   while a frozen machine still believes that it has them.
//! - A writer that is frozen in the middle of a write keeps the lock. Others get [`Problem::Busy`]
//!   with its process id, and can continue when it has ended.
//! - Programs that write the file without this guard are not stopped.
//! - One token may write several times. This guard does not order the writes of one worker.
//! - A write replaces the file. Hard links to it keep the old content.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, flock, unlinkat};
use rustix::io::{Errno, retry_on_intr};

/// How long a writer waits for another one. Writes are short, unless a process is frozen.
const LOCK_WAIT: Duration = Duration::from_secs(10);

/// A fencing token: the number that the holder of a lock got, and its issuer.
///
/// Numbers from two issuers cannot be compared, because a new cluster starts at 1 again. `tenure
/// status` shows the issuer. After the first token with an issuer, tokens without one are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    number: u64,
    issuer: Option<[u8; 16]>,
}

impl Token {
    /// A token without an issuer. This is enough if there is only one cluster.
    pub fn new(number: u64) -> Self {
        Self { number, issuer: None }
    }

    /// The same number with an issuer, which has 32 hexadecimal digits.
    pub fn of_issuer(self, issuer: &str) -> Result<Self, InvalidToken> {
        let is_hex = issuer.len() == 32 && issuer.bytes().all(|b| b.is_ascii_hexdigit());
        let issuer =
            u128::from_str_radix(issuer, 16).ok().filter(|_| is_hex).ok_or(InvalidToken)?;
        Ok(Self { issuer: Some(issuer.to_be_bytes()), ..self })
    }

    /// Refuses this token if `highest` is newer or has another issuer.
    pub(crate) fn check(self, highest: Token) -> Result<(), Rejection> {
        if highest.issuer.is_some() && highest.issuer != self.issuer {
            return Err(Rejection::OtherIssuer { token: self, highest });
        }
        if self.number < highest.number {
            return Err(Rejection::Stale { token: self.number, highest: highest.number });
        }
        Ok(())
    }
}

/// The stored form: `34 -`, or the number and 32 hexadecimal digits.
impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.issuer {
            Some(issuer) => write!(f, "{} {:032x}", self.number, u128::from_be_bytes(issuer)),
            None => write!(f, "{} -", self.number),
        }
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let (number, issuer) = text.split_once(' ').ok_or(InvalidToken)?;
        let token = Self::new(number.parse().map_err(|_| InvalidToken)?);
        if issuer == "-" { Ok(token) } else { token.of_issuer(issuer) }
    }
}

/// The text is not a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a token must have a number, a space, and the issuer: 32 hexadecimal digits, or `-` for none"
)]
pub struct InvalidToken;

/// Why a token may not write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// Another worker has taken over with a newer token, so the caller must stop.
    #[error(
        "token {token} is stale, token {highest} has already written: stop, another worker has \
         taken over"
    )]
    Stale {
        /// The token of the caller.
        token: u64,
        /// The highest fencing token that the resource has seen.
        highest: u64,
    },
    /// The two tokens have different issuers, so they cannot be compared.
    #[error(
        "token `{token}` and the highest token `{highest}` are from different issuers: use the \
         right issuer, or change it if the locks have moved to another cluster"
    )]
    OtherIssuer {
        /// The token of the caller.
        token: Token,
        /// The highest fencing token that the resource has seen.
        highest: Token,
    },
}

/// A file that was not written, and why.
#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}", path.display())]
pub struct Error {
    /// The path that the caller used.
    pub path: PathBuf,
    /// The cause of the failure.
    pub problem: Problem,
}

impl Error {
    /// True if a newer token has written. The worker has lost its lock and must stop.
    pub fn is_stale(&self) -> bool {
        matches!(self.problem, Problem::Refused(Rejection::Stale { .. }))
    }
}

/// Why a guarded file could not be written.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// The token may not write here.
    #[error(transparent)]
    Refused(#[from] Rejection),
    /// Another process has been writing for ten seconds.
    #[error(
        "{} has been writing it for {} s. If that process hangs, end it and try again",
        .0.map_or("another process".to_owned(), |pid| format!("process {pid}")),
        LOCK_WAIT.as_secs()
    )]
    Busy(Option<u32>),
    /// The stored token cannot be read, so no token can be compared with it.
    #[error(
        "{} is damaged: write a line into it with the highest token, such as `34 -`",
        .0.display()
    )]
    Damaged(PathBuf),
    /// The `.fence` directory was deleted or moved during this write, so another write may have
    /// started.
    #[error("its `.fence` directory was deleted or moved during the write: nothing was written")]
    Displaced,
    /// The file is on a network file system, where locks are not reliable.
    #[error("it is on a network file system, where locks are not reliable: use a local disk")]
    Network,
    /// Only this file is mounted, which is common in containers. It cannot be replaced, and other
    /// containers would not see its fence.
    #[error(
        "only this file is mounted, so it cannot be replaced: mount the directory that contains it"
    )]
    Mounted,
    /// An I/O error from the operating system.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Replaces the whole file, unless a newer token has written it.
///
/// After success, the content is on the disk. After an error, the file has its old content. Only
/// after [`Problem::Io`] it may have the new one.
pub fn write(path: impl AsRef<Path>, token: Token, content: impl AsRef<[u8]>) -> Result<(), Error> {
    locked(path.as_ref(), |fence| {
        fence.raise(token)?;
        fence.replace(&fence.file, content.as_ref())
    })
}

/// Refuses all older tokens from now on, without writing the file.
///
/// A new holder must call this before it reads the file. Otherwise the old holder could still write
/// between this read and the first write of the new one.
pub fn raise(path: impl AsRef<Path>, token: Token) -> Result<(), Error> {
    locked(path.as_ref(), |fence| fence.raise(token))
}

/// Accepts tokens from another issuer from now on, starting with this one.
///
/// Use this if the locks have moved to another cluster. Make sure that no worker of the old cluster
/// is still running.
pub fn change_issuer(path: impl AsRef<Path>, token: Token) -> Result<(), Error> {
    locked(path.as_ref(), |fence| match fence.raise(token) {
        Err(Problem::Refused(Rejection::OtherIssuer { .. })) => fence.store(token),
        raised => raised,
    })
}

/// The locked `.fence` directory next to a guarded file, which stores its highest token.
struct FenceDirectory {
    file: PathBuf,
    directory: PathBuf,
    /// Dropping this releases the lock.
    lock: File,
}

fn locked(
    path: &Path,
    change: impl FnOnce(&FenceDirectory) -> Result<(), Problem>,
) -> Result<(), Error> {
    let change = || change(&FenceDirectory::lock(resolve(path)?)?);
    change().map_err(|problem| Error { path: path.to_owned(), problem })
}

/// Resolves all links, so that every name of the file leads to the same lock. The file need not
/// exist.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    match path.canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        found => return found,
    }
    let name = path.file_name().ok_or(ErrorKind::InvalidInput)?;
    let directory = path
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let directory = directory.canonicalize()?;
    match fs::read_link(path) {
        Ok(target) => resolve(&directory.join(target)),
        Err(_) => Ok(directory.join(name)),
    }
}

impl FenceDirectory {
    fn lock(file: PathBuf) -> Result<Self, Problem> {
        if is_mounted(&file) {
            return Err(Problem::Mounted);
        }
        let mut directory = file.clone().into_os_string();
        directory.push(".fence");
        let directory = PathBuf::from(directory);
        loop {
            match fs::create_dir(&directory) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                    return Err(with_path(&directory, error).into());
                }
                _ => {}
            }
            let lock = File::open(&directory).map_err(|error| with_path(&directory, error))?;
            if is_network(&lock)? {
                return Err(Problem::Network);
            }
            let lock = wait_for(lock)?;
            // The lock belongs to the directory's inode, so check that the path still refers to it.
            if is_same(&lock, &directory) {
                return Ok(Self { file, directory, lock });
            }
        }
    }

    fn token_file(&self) -> PathBuf {
        self.directory.join("token")
    }

    /// The highest fencing token stored for the file, if any.
    fn highest(&self) -> Result<Option<Token>, Problem> {
        let file = self.token_file();
        match fs::read_to_string(&file) {
            Ok(line) => {
                line.trim_end().parse().map(Some).map_err(|InvalidToken| Problem::Damaged(file))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(with_path(&file, error).into()),
        }
    }

    fn raise(&self, token: Token) -> Result<(), Problem> {
        match self.highest()? {
            Some(highest) if highest == token => return Ok(()),
            Some(highest) => token.check(highest)?,
            None => {}
        }
        self.store(token)
    }

    fn store(&self, token: Token) -> Result<(), Problem> {
        self.replace(&self.token_file(), format!("{token}\n").as_bytes())?;
        // The `.fence` directory may be new, so sync its parent too.
        Ok(sync_directory_of(&self.directory)?)
    }

    /// Replaces the content of a file atomically.
    ///
    /// While this process is frozen here, the locked directory may be deleted or replaced, which
    /// lets another writer in. So the new file is created in the locked directory, with the inode
    /// number of the directory in its name, and renamed by the path of the directory. The rename
    /// fails if the path leads to another directory.
    fn replace(&self, target: &Path, content: &[u8]) -> Result<(), Problem> {
        let staged = format!("new-{}", self.lock.metadata()?.ino());
        let placed = self
            .stage(&staged, target, content)
            .and_then(|()| fs::rename(self.directory.join(&staged), target).map_err(displaced));
        if placed.is_err() {
            // Remove the temporary file, because the disk may be full.
            let _ = unlinkat(&self.lock, &staged, AtFlags::empty());
        }
        placed?;
        Ok(sync_directory_of(target)?)
    }

    /// Writes the new file, with the permissions of the old one.
    fn stage(&self, staged: &str, target: &Path, content: &[u8]) -> Result<(), Problem> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&self.lock, staged, flags, Mode::from_raw_mode(0o666));
        let mut file =
            File::from(file.map_err(|error| displaced(with_path(&self.directory, error.into())))?);
        if let Ok(old) = target.metadata() {
            // Only root may set the owner, but every member of a group may set that group.
            let _ = fchown(&file, Some(old.uid()), None);
            let _ = fchown(&file, None, Some(old.gid()));
            // Set the permissions last, because a change of the owner clears the setuid and setgid
            // bits.
            file.set_permissions(old.permissions())?;
        }
        file.write_all(content)?;
        Ok(file.sync_all()?)
    }
}

/// Takes the lock, with a timeout. `flock` has none, so a helper thread waits. After the timeout,
/// the thread stays until it gets the lock, and releases it at once.
fn wait_for(lock: File) -> Result<File, Problem> {
    let waiting = lock.try_clone()?;
    let (send, locked) = mpsc::channel();
    let wait = move || {
        send.send(
            retry_on_intr(|| flock(&waiting, FlockOperation::LockExclusive)).map(|()| waiting),
        )
    };
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => std::thread::Builder::new().spawn(wait)?,
        tried => return tried.map(|()| lock).map_err(|error| Problem::Io(error.into())),
    };
    match locked.recv_timeout(LOCK_WAIT) {
        Ok(locked) => locked.map_err(|error| Problem::Io(error.into())),
        Err(_) => Err(Problem::Busy(holder(&lock))),
    }
}

/// Adds the path to an error, because the guarded file may be writable while its `.fence` directory
/// is not.
fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn displaced(error: io::Error) -> Problem {
    match error.kind() {
        ErrorKind::NotFound => Problem::Displaced,
        ErrorKind::ResourceBusy => Problem::Mounted,
        _ => error.into(),
    }
}

fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

fn is_same(open: &File, name: &Path) -> bool {
    let id = |file: fs::Metadata| (file.dev(), file.ino());
    matches!(
        (open.metadata().map(id), name.metadata().map(id)),
        (Ok(open), Ok(named)) if open == named
    )
}

/// True for NFS, SMB and CIFS.
#[cfg(target_os = "linux")]
fn is_network(directory: &File) -> io::Result<bool> {
    let kind = rustix::fs::fstatfs(directory)?.f_type as u32;
    Ok([0x6969, 0x517b, 0xfe53_4d42, 0xff53_4d42].contains(&kind))
}

/// True if the file itself is a mount point. Linux reports this since 5.8.
#[cfg(target_os = "linux")]
fn is_mounted(file: &Path) -> bool {
    use rustix::fs::{CWD, StatxAttributes, StatxFlags, statx};
    statx(CWD, file, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(not(target_os = "linux"))]
fn is_mounted(_: &Path) -> bool {
    false
}

#[cfg(target_os = "macos")]
fn is_network(directory: &File) -> io::Result<bool> {
    const MNT_LOCAL: u32 = 0x1000;
    Ok(rustix::fs::fstatfs(directory)?.f_flags & MNT_LOCAL == 0)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn is_network(_: &File) -> io::Result<bool> {
    Ok(false)
}

#[cfg(not(target_os = "linux"))]
fn holder(_: &File) -> Option<u32> {
    None
}

/// The process that holds the lock, from lines like
/// `1: FLOCK  ADVISORY  WRITE 4711 fe:00:9986098 0 EOF`.
#[cfg(target_os = "linux")]
fn holder(lock: &File) -> Option<u32> {
    let lock = lock.metadata().ok()?;
    let major = rustix::fs::major(lock.dev());
    let minor = rustix::fs::minor(lock.dev());
    let id = format!("{major:02x}:{minor:02x}:{}", lock.ino());

    fs::read_to_string("/proc/locks").ok()?.lines().find_map(|line| {
        let mut words = line.split_whitespace().skip_while(|word| *word != "FLOCK").skip(3);
        let pid = words.next()?;
        if words.next()? == id { pid.parse().ok() } else { None }
    })
}
