//! `tenure check`: the flags, the progress line and the exit codes. The crate `tenure-check` does
//! the work.

use std::cell::Cell;
use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use tenure_check::{CheckError, CheckFile, Options, Progress, TEMPLATE};
use tokio::signal::unix::{SignalKind, signal};

use crate::commands::tour::colours;
use crate::common::quoted;
use crate::error::{CommandResult, Failure, exit};
use crate::output::show_document;

const DEFAULT_FILE: &str = "check.toml";
/// What a shell reports after Ctrl-C.
const INTERRUPTED: u8 = 130;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  tenure check > check.toml               write a template, if there is no file
  tenure check                            run the program with each fault
  tenure check --only late:post-charges:1 repeat one run

It starts your program with a temporary server, and with stand-ins for its providers. It exits with \
0 if all runs pass, with 1 if one fails, and with another code if it cannot check. \
docs/guides/check.md describes the file.")]
pub(crate) struct CheckArgs {
    /// How to start the program, and what its providers do
    #[arg(value_name = "FILE", default_value = DEFAULT_FILE)]
    file: PathBuf,
    /// Repeat only this run, and show its story and the program's output
    #[arg(long, value_name = "RUN")]
    only: Option<String>,
    /// Number of runs at the same time [default: 3 per core; 1 with `setup`, `restore` or
    /// `exclusive`]
    #[arg(long, value_name = "N")]
    parallel: Option<NonZeroUsize>,
    /// Run without namespaces, so that the program can reach real providers and databases
    #[arg(long)]
    no_isolation: bool,
}

pub(crate) async fn run(args: CheckArgs) -> CommandResult {
    let file = read_file(&args.file)?;
    let directory = args.file.parent().filter(|parent| !parent.as_os_str().is_empty());
    let options = Options {
        directory: directory.unwrap_or(Path::new(".")).to_owned(),
        command: command_line(&args),
        only: args.only,
        is_isolated: !args.no_isolation,
        jobs: args.parallel,
    };

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let signalled = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };

    let line = ProgressLine::default();
    let result =
        tenure_check::check(&file, &options, &|progress| line.show(progress), signalled).await;
    line.clear();

    let report = result.map_err(|error| match error {
        CheckError::Interrupted => Failure::new(INTERRUPTED, ""),
        CheckError::Refused(reason) => Failure::usage(reason),
        CheckError::NoNamespaces(reason) => {
            Failure::new(exit::DENIED, format!("the program cannot be isolated here: {reason}"))
                .hint(
                    "`--no-isolation` runs it anyway. First make sure that it has no address or \
                 password of a real provider",
                )
        }
    })?;

    let verdict = if report.has_passed() { "passed" } else { "failed" };
    let _ = show_document(verdict, report.to_json(), || out!("{}", report.to_text(colours())))?;
    Ok(if report.has_passed() { ExitCode::SUCCESS } else { ExitCode::from(exit::FAILURE) })
}

fn read_file(path: &Path) -> Result<CheckFile, Failure> {
    let name = path.display();
    let text = match tenure_text::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.map_err(|error| Failure::usage(format!("{name}: {error}")))?,
    };

    // With `> check.toml`, the shell has created the file by now.
    if text.trim().is_empty() {
        out!("{}", TEMPLATE.trim_end());
        return Err(Failure::usage(format!("{name} is missing or empty, so here is a template"))
            .hint(format!("save it as {name}, and describe your program in it")));
    }
    CheckFile::parse(&text).map_err(|error| Failure::usage(format!("{name}: {error:#}")))
}

fn command_line(args: &CheckArgs) -> String {
    let mut command = "tenure check".to_owned();
    if args.file != Path::new(DEFAULT_FILE) {
        // After `--`, no flag could follow.
        let file = args.file.to_string_lossy();
        let file = if file.starts_with('-') { format!("./{file}") } else { file.into_owned() };
        command += &format!(" {}", quoted(&file));
    }
    if args.no_isolation {
        command += " --no-isolation";
    }
    command
}

/// A terminal gets one line that changes, and a log gets one for each phase and for every
/// twentieth run.
#[derive(Default)]
struct ProgressLine(Cell<Option<std::mem::Discriminant<Progress>>>);

impl ProgressLine {
    fn show(&self, progress: Progress) {
        let is_terminal = std::io::stderr().is_terminal();
        let text = match progress {
            Progress::CleanRuns => "Running the program without a fault".to_owned(),
            Progress::Faults { finished, total } => {
                format!("Running it with one fault at a time: {finished}/{total}")
            }
            Progress::RepeatingFailure => "Confirming each failure in a run of its own".to_owned(),
        };

        let phase = Some(std::mem::discriminant(&progress));
        if is_terminal {
            let _ = write!(std::io::stderr(), "\r\x1b[K{text}");
        } else if self.0.replace(phase) != phase
            || matches!(progress, Progress::Faults { finished, .. } if finished % 20 == 0)
        {
            err!("{text}");
        }
    }

    fn clear(&self) {
        if std::io::stderr().is_terminal() {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}
