//! Gives each run a process of its own, and takes care that nothing of it remains.
//!
//! The command starts this binary again, sends it an [`Assignment`] as one line, and reads the
//! result from its standard output. The run's standard input stays open. When it closes, the
//! command has ended or wants to, so the run kills its program and removes its directory. That
//! works even after `kill -9`.
//!
//! An isolated run has one more process. The first enters new namespaces, and its child is their
//! process 1. When that ends, the kernel kills whatever the program has left behind.

use std::ffi::OsStr;
use std::fmt;
use std::io::{self, BufRead as _, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::{Deserialize, Serialize};
use tenure_platform::PLATFORM;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use crate::check::Options;
use crate::file::CheckFile;
use crate::isolation;
use crate::observation::Observation;
use crate::plan::Plan;

const RUN_ARGUMENT: &str = "--run-of-check";
const ISOLATE_ARGUMENT: &str = "--isolated-run-of-check";

/// All that a run needs to know.
#[derive(Deserialize, Serialize)]
pub(crate) struct Assignment {
    pub(crate) file: String,
    pub(crate) plan: Plan,
    /// The run's own temporary directory.
    pub(crate) directory: PathBuf,
    /// The Unix sockets to hide. `None` without isolation.
    pub(crate) hidden_sockets: Option<Vec<PathBuf>>,
}

#[derive(Deserialize, Serialize)]
enum RunResult {
    Finished(Box<Observation>),
    Refused(String),
    NoNamespaces(String),
}

/// The error of a system that forbids namespaces.
#[derive(Debug)]
pub(crate) struct NoNamespaces(pub(crate) String);

impl fmt::Display for NoNamespaces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NoNamespaces {}

/// The Unix socket through which a run reaches an allowed port outside of its namespace.
pub(crate) fn port_socket(directory: &Path, port: u16) -> PathBuf {
    directory.join(format!("port-{port}"))
}

// ---- The command's side ----

pub(crate) struct Launcher<'a> {
    file: &'a CheckFile,
    options: &'a Options,
    hidden_sockets: Option<Vec<PathBuf>>,
    is_cancelled: watch::Sender<bool>,
}

impl<'a> Launcher<'a> {
    pub(crate) fn new(file: &'a CheckFile, options: &'a Options) -> Self {
        let hidden_sockets = options.is_isolated.then(isolation::unix_sockets);
        Self { file, options, hidden_sockets, is_cancelled: watch::Sender::new(false) }
    }

    /// Makes all runs clean up and fail.
    pub(crate) fn cancel(&self) {
        self.is_cancelled.send_replace(true);
    }

    pub(crate) async fn check_allowed_ports(&self) -> Result<()> {
        for &port in &self.file.allowed_ports {
            ensure!(
                TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_ok(),
                "`allow` names port {port}, but nothing listens on 127.0.0.1:{port}: start that \
                 server first"
            );
        }
        Ok(())
    }

    pub(crate) async fn run(&self, plan: &Plan) -> Result<Observation> {
        let mut cancellation = self.is_cancelled.subscribe();
        ensure!(!*cancellation.borrow(), "interrupted");

        let directory = tempfile::Builder::new().prefix("tenure-check-").tempdir()?;
        let mut forwarders = JoinSet::new();
        for &port in &self.file.allowed_ports {
            let listener = UnixListener::bind(port_socket(directory.path(), port))
                .context("cannot create a socket in the temporary directory: set TMPDIR=/tmp")?;
            forwarders.spawn(forward(listener, port));
        }

        // In its own process group, the run is not hit by Ctrl-C, and can clean up.
        let argument = if self.options.is_isolated { ISOLATE_ARGUMENT } else { RUN_ARGUMENT };
        let mut child = tokio::process::Command::from(this_program(argument))
            .current_dir(&self.options.directory)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start a run")?;
        let (Some(mut input), Some(mut output)) = (child.stdin.take(), child.stdout.take()) else {
            unreachable!("both are pipes")
        };

        let assignment = serde_json::to_string(&Assignment {
            file: self.file.text.clone(),
            plan: plan.clone(),
            directory: directory.path().to_owned(),
            hidden_sockets: self.hidden_sockets.clone(),
        })?;
        let mut result = Vec::new();
        let exchange = async {
            // A run that cannot isolate itself reads nothing, but has a result.
            let _ = input.write_all(format!("{assignment}\n").as_bytes()).await;
            output.read_to_end(&mut result).await
        };
        tokio::select! {
            _ = exchange => {}
            _ = cancellation.wait_for(|is_cancelled| *is_cancelled) => {}
        }

        drop((input, output));
        let status = child.wait().await?;
        match serde_json::from_slice(&result) {
            Ok(RunResult::Finished(seen)) => Ok(*seen),
            Ok(RunResult::Refused(reason)) => Err(anyhow!(reason)),
            Ok(RunResult::NoNamespaces(reason)) => Err(NoNamespaces(reason).into()),
            Err(_) => bail!("the process of a run has ended without a result ({status})"),
        }
    }
}

fn this_program(argument: &str) -> std::process::Command {
    let mut command = std::process::Command::new(PLATFORM.current_exe());
    command.arg0("tenure").arg(argument);
    command
}

async fn forward(listener: UnixListener, port: u16) {
    let mut connections = JoinSet::new();
    while let Ok((mut inside, _)) = listener.accept().await {
        connections.spawn(async move {
            let mut outside = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
            outside.set_nodelay(true)?;
            tokio::io::copy_bidirectional(&mut inside, &mut outside).await
        });
    }
}

// ---- The run's side ----

/// Does the work of a run, if a check has started this process for one. Call it before any thread
/// is started, because only a process with one thread can enter a user namespace.
#[must_use]
pub fn run_if_launched() -> Option<ExitCode> {
    let result = match std::env::args_os().nth(1).as_deref().and_then(OsStr::to_str)? {
        RUN_ARGUMENT => run().unwrap_or_else(|error| match error.downcast::<NoNamespaces>() {
            Ok(NoNamespaces(reason)) => RunResult::NoNamespaces(reason),
            Err(error) => RunResult::Refused(format!("{error:#}")),
        }),
        ISOLATE_ARGUMENT => {
            let status = isolation::enter().and_then(|()| Ok(this_program(RUN_ARGUMENT).status()?));
            match status {
                Ok(status) => return Some(ExitCode::from(u8::from(!status.success()))),
                Err(error) => RunResult::NoNamespaces(format!("{error:#}")),
            }
        }
        _ => return None,
    };

    // The command may be gone.
    let _ = io::stdout().write_all(&serde_json::to_vec(&result).unwrap_or_default());
    Some(ExitCode::SUCCESS)
}

fn run() -> Result<RunResult> {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    let assignment: Assignment = serde_json::from_str(&line)?;
    let directory = assignment.directory.clone();

    let isolate =
        |sockets| isolation::prepare(sockets).map_err(|error| NoNamespaces(format!("{error:#}")));
    let network = assignment.hidden_sockets.as_deref().map(isolate).transpose()?;
    PLATFORM.prepare_to_supervise()?;

    let (close, closed) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(close);
    });

    // Nothing is stopped in an orderly way: the server and the stand-ins end with this process.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let seen =
        runtime.block_on(crate::run::execute(assignment, network, async { drop(closed.await) }));
    std::mem::forget(runtime);

    let _ = std::fs::remove_dir_all(directory);
    Ok(RunResult::Finished(Box::new(seen?)))
}
