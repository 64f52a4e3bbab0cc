//! `tenure config run KEY --file FILE -- command`: keeps the settings of a program in a file.
//!
//! The newest version is written before the command starts. After a change, the file is replaced
//! atomically, and the command gets a signal or is restarted. Instances do not all change at the
//! same moment.
//!
//! The rules are those of the client's followers. `--check` is the validation, and the file is the
//! last known value: if the start gets no acceptable version, the command uses the existing file.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::{Pid, Signal, kill_process_group};
use tenure_client::file::NewFile;
use tenure_client::{Error, FollowConfig, Follower, Unchecked};
use tokio::time::sleep;

use crate::commands::config::Instance;
use crate::commands::lock::signal;
use crate::common::{BuilderExt as _, operands};
use crate::connection::{CommonArgs, command_prefix};
use crate::error::{CommandResult, Failure, exit};
use crate::supervise::{
    self, CommandExit, HAS_STOP_SIGNAL, LeaseStatus, Signals, client_log, print_nonblocking,
};

/// How long `--check` may take, and how often to look whether it has ended.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The pause before the file is written again, after that has failed.
const WRITE_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(
    after_help = "Example: tenure config run app/limits --file limits.json --signal hup ./app"
)]
pub(crate) struct RunArgs {
    key: String,
    /// File for the settings; the command also finds its path in TENURE_FILE
    ///
    /// A file that exists keeps its mode and owner. A new one has mode 600. If no acceptable
    /// version can be read at the start, the command starts with the existing file.
    #[arg(long, short = 'f', value_name = "FILE")]
    file: PathBuf,
    /// Use a version only if this shell command accepts the file in $TENURE_FILE
    ///
    /// The check gets a temporary file in the same directory, and must exit with 0 within 30 s.
    /// A refused version is checked again, up to a minute apart, in case the check had a bad
    /// moment. Use single quotes, so that your shell leaves $TENURE_FILE alone.
    #[arg(long, value_name = "COMMAND", value_parser = parse_check)]
    check: Option<String>,
    /// After a change, send the command this signal [default: restart it]
    #[arg(long, value_parser = signal(), value_name = "SIGNAL")]
    signal: Option<Signal>,
    #[command(flatten)]
    instance: Instance,
    /// The command and its arguments, including all flags after it
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Refuses a check that would look at the old file, and so accept every version.
fn parse_check(command: &str) -> Result<String, String> {
    if !command.contains("TENURE_FILE") {
        let example = r#"--check 'nginx -t -c "$TENURE_FILE"'"#;
        return Err(format!("the check must read the new version from $TENURE_FILE: {example}"));
    }
    Ok(command.to_owned())
}

pub(super) async fn run(common: &CommonArgs, args: RunArgs) -> CommandResult {
    let mut signals = Signals::catch()?;
    client_log::print();

    let settings = signals.or_terminate(follow(common, &args)).await??;
    store(&args.file, &settings.get())?;

    let mut file = SettingsFile { path: &args.file, settings, is_behind: false };
    loop {
        if let Some(ended) = run_once(common, &args, &mut file, &mut signals).await? {
            return ended.exit_result();
        }
    }
}

async fn follow(common: &CommonArgs, args: &RunArgs) -> Result<Follower<Vec<u8>>, Failure> {
    let existing = args.file.is_file().then(|| std::fs::read(&args.file).ok()).flatten();
    let patience = existing.is_some().then(|| common.scale_timeout(Duration::from_secs(5)));
    let following = common
        .following_client()?
        .settings(&args.key)
        .with(args.instance.instance.as_ref(), FollowConfig::instance)
        .with(&args.instance.labels, |settings, (name, value)| settings.label(name, value))
        .with(existing, FollowConfig::last_known)
        .with(patience, FollowConfig::startup_timeout)
        .rechecks();

    let check = args.check.clone().map(|command| Check { command, file: args.file.clone() });
    let opening = following.open(move |content| {
        if let Some(check) = &check {
            check.run(content)?;
        }
        Ok(content.to_vec())
    });
    opening.await.map_err(|error| start_failure(args, error))
}

fn start_failure(args: &RunArgs, error: Error) -> Failure {
    let publish = format!(
        "publish it: {} config put --file FILE {}",
        command_prefix(),
        operands([&args.key])
    );

    match error {
        Error::Invalid(refusal) => Failure::new(exit::FAILURE, refusal),
        error if error.is_absent() => Failure::from(error).hint(publish),
        error => error.into(),
    }
}

/// Runs the command until it ends, and meanwhile writes each new version of its settings to its
/// file. Returns `None` if the command was stopped so that it can restart with those settings.
async fn run_once(
    common: &CommonArgs,
    args: &RunArgs,
    file: &mut SettingsFile<'_>,
    signals: &mut Signals,
) -> Result<Option<CommandExit>, Failure> {
    // The supervisor stops the command for a restart once this flag is set.
    let outdated = Arc::new(AtomicBool::new(false));
    let is_outdated = Arc::clone(&outdated);
    let command = supervise::Command::new(common, &args.command)
        .env("TENURE_FILE", &args.file)
        .with_lease(move || {
            if is_outdated.load(Ordering::Relaxed) {
                LeaseStatus::StopRequested("the settings have changed".to_owned())
            } else {
                LeaseStatus::Unlimited
            }
        });
    let mut running = std::pin::pin!(command.run());

    // After a signal to terminate, the command is not restarted, even if its settings are outdated.
    let mut is_ending = false;
    // A reload kills a command that has not set its handler yet.
    let mut sent_reload = None;
    loop {
        tokio::select! {
            // Poll the command first, because its first poll opens the socket through which signals
            // are forwarded to it.
            biased;
            ended = &mut running => {
                let ended = ended?;
                if is_ending {
                    return Ok(Some(ended));
                }

                let died_of_reload = sent_reload.is_some() && ended.status.signal() == sent_reload;
                if died_of_reload {
                    let warning = "warning: the signal has ended the command, so it restarts";
                    print_nonblocking(warning.to_owned());
                }

                let must_restart = died_of_reload || outdated.load(Ordering::Relaxed);
                return Ok(if must_restart { None } else { Some(ended) });
            }
            signal = signals.next() => {
                is_ending |= [Signal::TERM, Signal::INT, Signal::QUIT].contains(&signal);
                sent_reload = None;
                supervise::forward_signal(signal);
            }
            () = file.replaced() => match args.signal {
                Some(signal) => {
                    sent_reload = Some(signal.as_raw());
                    supervise::signal_reload(signal);
                }
                None => outdated.store(true, Ordering::Relaxed),
            },
        }
    }
}

/// The file of the running command.
struct SettingsFile<'a> {
    path: &'a Path,
    settings: Follower<Vec<u8>>,
    /// Whether the last write has failed.
    is_behind: bool,
}

impl SettingsFile<'_> {
    /// Waits until the file has been replaced with other content. It may be dropped at any time.
    async fn replaced(&mut self) {
        loop {
            if self.is_behind {
                sleep(WRITE_PAUSE).await;
            } else {
                self.settings.changed().await;
            }

            let written = store(self.path, &self.settings.get());
            let was_behind = std::mem::replace(&mut self.is_behind, written.is_err());
            match (&written, was_behind) {
                (Err(failure), false) => print_nonblocking(format!(
                    "warning: {}; the command keeps its settings until that succeeds",
                    failure.message
                )),
                (Ok(_), true) => {
                    print_nonblocking(format!("{} is up to date", self.path.display()))
                }
                _ => {}
            }

            if matches!(written, Ok(true)) {
                return;
            }
        }
    }
}

/// Writes the file unless it already has this content. Returns whether it was written.
fn store(path: &Path, content: &[u8]) -> Result<bool, Failure> {
    if std::fs::read(path).is_ok_and(|now| now == content) {
        return Ok(false);
    }
    let written = NewFile::create(path).and_then(|mut file| {
        file.write_all(content)?;
        file.commit()
    });
    written.map_err(|error| {
        Failure::new(exit::FAILURE, format!("cannot write {}: {error}", path.display()))
    })?;
    Ok(true)
}

/// The shell command of `--check`, and the file whose versions it checks.
struct Check {
    command: String,
    file: PathBuf,
}

impl Check {
    /// Runs the check on a temporary copy of `content`. Its output goes to standard error.
    fn run(&self, content: &[u8]) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let status = self.status(content).map_err(Unchecked)?;
        match status.code() {
            Some(0) => Ok(()),
            // These come from the shell or a signal, and say nothing about the content.
            Some(126..=192) | None => {
                Err(Unchecked(format!("the check cannot run ({status})")).into())
            }
            Some(_) => Err(format!("the check has failed ({status})").into()),
        }
    }

    fn status(&self, content: &[u8]) -> Result<ExitStatus, String> {
        let copy = self.write_copy(content).map_err(|error| {
            format!("cannot write a copy beside {}: {error}", self.file.display())
        })?;

        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &self.command]).env("TENURE_FILE", copy.path());
        shell.stdin(Stdio::null()).stdout(std::io::stderr()).process_group(0);
        let mut child = shell.spawn().map_err(|error| format!("cannot start sh: {error}"))?;

        let deadline = Instant::now() + CHECK_TIMEOUT;
        while Instant::now() < deadline && !HAS_STOP_SIGNAL.load(Ordering::Relaxed) {
            match child.try_wait().map_err(|error| format!("cannot wait for sh: {error}"))? {
                Some(status) => return Ok(status),
                None => std::thread::sleep(CHECK_INTERVAL),
            }
        }

        // The check may have ended just now, so these calls can fail.
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let _ = child.wait();
        Err("the check was stopped before it had ended".to_owned())
    }

    /// The copy has the file's directory and extension, on which includes and formats depend.
    fn write_copy(&self, content: &[u8]) -> std::io::Result<tempfile::NamedTempFile> {
        let file = std::path::absolute(&self.file)?;
        let directory = file.parent().unwrap_or(&file);
        let mut suffix = OsString::from("-");
        suffix.push(file.file_name().unwrap_or_default());

        let mut copy = tempfile::Builder::new().suffix(&suffix).tempfile_in(directory)?;
        copy.write_all(content)?;
        Ok(copy)
    }
}
