//! Reads passwords from files, variables and the terminal.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Mutex;

use rustix::termios::{
    InputModes, LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr,
};
use tenure_platform::PLATFORM;

use super::Identity;
use crate::common::{escaped, locked, read_text};
use crate::error::Failure;

pub(super) struct CachedPassword {
    user: String,
    password: String,
    /// The path of an in-memory file from which child processes read the password. Only this user
    /// can open the file, and it disappears when this process exits.
    pub(super) file: Option<String>,
}

pub(super) static CACHED_PASSWORD: Mutex<Option<CachedPassword>> = Mutex::new(None);

impl Identity {
    /// Returns the password of an existing user. The file is read, or the prompt displayed, only
    /// once.
    pub(crate) fn password(&self, user: &str) -> Result<String, Failure> {
        let mut cached = locked(&CACHED_PASSWORD);
        if let Some(cached) = cached.as_ref().filter(|cached| cached.user == user) {
            return Ok(cached.password.clone());
        }
        let password = match &self.password_file {
            Some(file) => read_password_file(Path::new(file))?,
            None => prompt(&format!("Password for {user}: "), Echo::Off)?,
        };
        let file = PLATFORM.share_secret(password.as_bytes());
        *cached = Some(CachedPassword { user: user.to_owned(), password: password.clone(), file });
        Ok(password)
    }
}

pub(crate) fn password_on_command_line() -> Failure {
    Failure::usage(
        "a password on the command line is visible to every user of this machine, so it is refused",
    )
    .hint(
        "leave it out and type it when asked, or use --password-file FILE or TENURE_PASSWORD_FILE",
    )
}

/// Refuses `NAME:PASSWORD`, which etcdctl accepts.
pub(crate) fn check_name(user: &str) -> Result<(), Failure> {
    if user.contains(':') { Err(password_on_command_line()) } else { Ok(()) }
}

/// Reads a password from a file, or from standard input for `-`, without the line break at its end.
fn read_password_file(path: &Path) -> Result<String, Failure> {
    let wrong =
        |reason: &str| Failure::usage(format!("--password-file {}: {reason}", path.display()));
    let text = read_text(path)?;
    let secret = text.trim_end_matches(['\n', '\r']);
    match secret {
        "" => Err(wrong("it is empty")),
        _ if secret.contains('\n') => Err(wrong("it has more than one line")),
        _ => Ok(secret.to_owned()),
    }
}

/// Reads a new password from a file, or prompts for it twice.
pub(crate) fn new_password(user: &str, file: Option<&Path>) -> Result<String, Failure> {
    if let Some(file) = file {
        return read_password_file(file);
    }
    let mut question = format!("New password for {user}: ");
    for _ in 0..3 {
        let first = prompt(&question, Echo::Off)?;
        let reason = match first.is_empty() {
            true => "The password must not be empty.",
            false if prompt("Repeat the password: ", Echo::Off)? == first => return Ok(first),
            false => "The passwords do not match. Try again.",
        };
        question = format!("{reason}\nNew password for {user}: ");
    }
    Err(Failure::usage("the passwords did not match; nothing was changed"))
}

/// Whether the terminal shows what the user types.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Echo {
    On,
    Off,
}

/// Prompts on `/dev/tty`, because standard input may be redirected.
pub(crate) fn prompt(question: &str, echo: Echo) -> Result<String, Failure> {
    // The bytes of Ctrl-C and Ctrl-\.
    const INTERRUPT: u8 = 3;
    const QUIT: u8 = 28;
    let mut terminal = File::options().read(true).write(true).open("/dev/tty").map_err(|_| {
        Failure::usage("cannot ask for a password without a terminal")
            .hint("use --password-file FILE or TENURE_PASSWORD_FILE; `-` is standard input")
    })?;

    let before = tcgetattr(&terminal).map_err(io::Error::from)?;
    let mut modes = before.clone();
    if echo == Echo::Off {
        // SIGINT from Ctrl-C would kill this process and leave echo turned off. So disable signals,
        // and let the key end the line instead.
        modes.local_modes -= LocalModes::ECHO | LocalModes::ISIG;
        modes.special_codes[SpecialCodeIndex::VEOL] = INTERRUPT;
        modes.special_codes[SpecialCodeIndex::VEOL2] = QUIT;
        // Backspace removes a whole character.
        modes.input_modes |= InputModes::IUTF8;
    }

    // Change the terminal modes before printing the prompt, so that fast input is neither echoed
    // nor discarded.
    tcsetattr(&terminal, OptionalActions::Flush, &modes).map_err(io::Error::from)?;
    let mut typed = [0; 4_096];
    // A terminal returns one line at a time.
    let read = terminal
        .write_all(escaped(question, &['\n']).as_bytes())
        .and_then(|()| terminal.read(&mut typed));
    let _ = tcsetattr(&terminal, OptionalActions::Now, &before);
    if echo == Echo::Off {
        terminal.write_all(b"\n")?;
    }

    let line = match &typed[..read?] {
        // The exit code that shells report for an interrupted program.
        [] | [.., INTERRUPT | QUIT] => return Err(Failure::new(130, "")),
        [line @ .., b'\n'] | line => line,
    };
    String::from_utf8(line.to_vec()).map_err(|_| Failure::usage("the input is not valid UTF-8"))
}
