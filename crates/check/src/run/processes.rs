//! Starts, kills and replaces the program's processes, and runs the file's other commands.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use rustix::process::{Pid, Signal};
use tenure_client::{Client, ClientOptions};
use tenure_gate::config::Settings;
use tenure_gate::{Gate, Upstream};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::{Run, State, tree};
use crate::fields::excerpt;
use crate::observation::Mark;

/// How much of each process's output is kept.
const OUTPUT_BYTES: usize = 16 << 10;
const OUTPUT_LINES: usize = 20;
const OUTPUTS_MAX: usize = 5;
/// How long the output of an ended process may still take. Its children may keep the pipes open.
const OUTPUT_WAIT: Duration = Duration::from_millis(200);
const COMMAND_LIMIT: Duration = Duration::from_secs(120);
const COMMAND_BYTES_MAX: u64 = 1 << 20;
/// How long a request to an allowed port counts as work. After that, it probably waits for a lock.
const PORT_REQUEST_BUSY: Duration = Duration::from_millis(500);

/// The index of a process in the order of their starts.
pub(super) type ProcessId = usize;

/// One start of a command.
pub(super) struct Process {
    pub(super) command: usize,
    pub(super) pid: Pid,
    /// Its `$PORT`.
    pub(super) port: u16,
    /// Where requests go once it listens: its own port, or that of its gate.
    pub(super) front_port: Option<u16>,
    pub(super) status: Status,
    /// Whether the server knows of its end, so that another process can take its place.
    pub(super) is_buried: bool,
    pub(super) is_replaced: bool,
    /// The queues that it has asked for jobs, the keys that it has begun, and its sessions.
    pub(super) queues: BTreeSet<String>,
    pub(super) keys: BTreeSet<String>,
    pub(super) sessions: BTreeSet<u64>,
    pub(super) stdout: Vec<u8>,
    /// Both of its streams.
    output: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Running,
    Frozen,
    /// It runs again after a freeze, and may not get another lock.
    Woken,
    Killed,
    Exited(i32),
}

impl Process {
    pub(super) fn is_alive(&self) -> bool {
        !matches!(self.status, Status::Killed | Status::Exited(_))
    }
}

impl State {
    pub(super) fn live_processes(&self) -> impl Iterator<Item = (ProcessId, &Process)> {
        self.processes.iter().enumerate().filter(|(_, process)| process.is_alive())
    }

    /// Whether a process has ended, but its leases are not known yet.
    pub(super) fn is_burying(&self) -> bool {
        self.processes.iter().any(|process| !process.is_alive() && !process.is_buried)
    }
}

pub(super) fn name(process: ProcessId) -> String {
    format!("process {}", process + 1)
}

impl Run {
    /// Starts a command, with stand-ins of its own. `order` is the index of its `$ID`.
    pub(super) async fn start(&'static self, command: usize, order: usize) -> Result<ProcessId> {
        let id = self.lock().processes.len();
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?.local_addr()?.port();
        let smtp_port = self.open_smtp(id).await?;

        let mut shell = self.shell(&self.file.commands[command]);
        shell
            .env("ID", &self.ids[order])
            .env("PORT", port.to_string())
            .env("TENURE_ENDPOINTS", format!("127.0.0.1:{}", self.open_server_port(id).await?))
            .env("SMTP_URL", format!("smtp://127.0.0.1:{smtp_port}"))
            .env("SMTP_HOST", "127.0.0.1")
            .env("SMTP_PORT", smtp_port.to_string());
        for provider in &self.file.providers {
            shell.env(
                provider,
                format!("http://127.0.0.1:{}", self.open_provider(id, provider).await?),
            );
        }
        for &allowed in &self.file.allowed_ports {
            shell.env(format!("PORT_{allowed}"), self.open_port(id, allowed).await?.to_string());
        }

        let child = shell.spawn().context("cannot start `sh`")?;
        let pid = child.id().and_then(|id| Pid::from_raw(id as i32)).context("`sh` has no id")?;
        self.lock().processes.push(Process {
            command,
            pid,
            port,
            front_port: None,
            status: Status::Running,
            is_buried: false,
            is_replaced: false,
            queues: BTreeSet::new(),
            keys: BTreeSet::new(),
            sessions: BTreeSet::new(),
            stdout: Vec::new(),
            output: Vec::new(),
        });
        self.record_event();
        tokio::spawn(self.await_exit(id, child));
        Ok(id)
    }

    /// A command whose environment leads to no proxy and no real cluster.
    fn shell(&self, line: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).process_group(0);
        shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

        for (name, _) in std::env::vars_os() {
            let upper = name.to_string_lossy().to_uppercase();
            let is_cluster =
                ["TENURE_", "ETCDCTL_", "CONSUL_"].iter().any(|it| upper.starts_with(it));
            if upper.ends_with("_PROXY") || (is_cluster && upper != "TENURE_SERVICE") {
                shell.env_remove(name);
            }
        }

        // The program may call `tenure`, even if that is not installed.
        let mut path = std::env::var_os("PATH").unwrap_or_default();
        if let Some(directory) = std::env::current_exe().ok().as_deref().and_then(|it| it.parent())
        {
            path.extend([OsString::from(":"), directory.into()]);
        }

        shell
            .env("PATH", path)
            .env("no_proxy", "*")
            .env("ID", &self.ids[0])
            .env("SCRATCH", self.directory.join("scratch"))
            .env("TMPDIR", self.directory.join("tmp"))
            .env("TENURE_CONTEXTS", self.directory.join("contexts"))
            .env("TENURE_ENDPOINTS", self.server().address().to_string())
            .env("PYTHONUNBUFFERED", "1")
            .envs(
                self.file
                    .allowed_ports
                    .iter()
                    .map(|port| (format!("PORT_{port}"), port.to_string())),
            );
        shell
    }

    async fn await_exit(&'static self, id: ProcessId, mut child: Child) {
        let streams = (child.stdout.take(), child.stderr.take());
        let output = tokio::spawn(async move {
            tokio::join!(
                self.keep_output(id, streams.0, true),
                self.keep_output(id, streams.1, false)
            )
        });

        // As a shell does, report a signal as a code above 128.
        let status = child.wait().await.ok();
        let code = status.and_then(|it| it.code().or(it.signal().map(|signal| 128 + signal)));
        let _ = timeout(OUTPUT_WAIT, output).await;

        if self.end(id, Status::Exited(code.unwrap_or(1))) {
            self.bury(id).await;
        }
    }

    async fn keep_output(
        &self,
        id: ProcessId,
        stream: Option<impl AsyncRead + Unpin>,
        is_stdout: bool,
    ) {
        let Some(mut stream) = stream else { return };
        let mut chunk = vec![0; OUTPUT_BYTES];
        while let Ok(length @ 1..) = stream.read(&mut chunk).await {
            let Process { stdout, output, .. } = &mut self.lock().processes[id];
            for kept in [output].into_iter().chain(is_stdout.then_some(stdout)) {
                kept.extend_from_slice(&chunk[..length]);
                kept.drain(..kept.len().saturating_sub(OUTPUT_BYTES));
            }
        }
    }

    /// Kills what is left of a process. Returns false if it had ended before.
    pub(super) fn end(&self, id: ProcessId, status: Status) -> bool {
        let process = &mut self.lock().processes[id];
        if !process.is_alive() {
            return false;
        }

        // The id of an exited process may be reused, but not that of a group with members.
        match status {
            Status::Killed => tree::signal(process.pid, Signal::KILL),
            _ => drop(rustix::process::kill_process_group(process.pid, Signal::KILL)),
        }
        process.status = status;
        true
    }

    /// Kills a process. Nothing takes its place until `outage` has passed.
    pub(super) fn kill(&'static self, id: ProcessId, outage: Option<Duration>) {
        if !self.end(id, Status::Killed) {
            return;
        }

        // The call that has caused this is dropped with its connection, so it cannot wait.
        tokio::spawn(async move {
            if let Some(outage) = outage
                && let Err(error) = self.sit_out(outage).await
            {
                self.refuse(format!("{error:#}"));
            }
            self.bury(id).await;
        });
    }

    async fn bury(&self, id: ProcessId) {
        if let Err(error) = self.abandon_leases(id).await {
            self.refuse(format!("{error:#}"));
        }
        self.lock().processes[id].is_buried = true;
        self.record_event();
    }

    pub(super) fn set_frozen(&self, id: ProcessId, is_frozen: bool) {
        let process = &mut self.lock().processes[id];
        if process.is_alive() {
            tree::signal(process.pid, if is_frozen { Signal::STOP } else { Signal::CONT });
            process.status = if is_frozen { Status::Frozen } else { Status::Woken };
        }
    }

    pub(super) fn kill_all(&self) {
        let count = self.lock().processes.len();
        tree::kill_descendants();
        for id in 0..count {
            self.end(id, Status::Killed);
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        let state = self.lock();
        state.port_request.is_some_and(|sent| sent.elapsed() < PORT_REQUEST_BUSY)
            || state.live_processes().any(|(_, process)| tree::is_busy(process.pid))
    }

    pub(super) fn tell_of(&self, process: ProcessId, mark: Mark, text: impl Into<String>) {
        self.tell(&name(process), mark, text);
    }

    /// Finds out whether a process listens on its port, and then puts a gate in front of it.
    pub(super) async fn probe(&self, id: ProcessId) -> Result<()> {
        let Process { port, front_port, .. } = self.lock().processes[id];
        if front_port.is_some() || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_err() {
            return Ok(());
        }

        let front_port = match &self.file.gate {
            Some(settings) => self.start_gate(settings, port).await?,
            None => port,
        };
        self.lock().processes[id].front_port = Some(front_port);
        Ok(())
    }

    async fn start_gate(&self, settings: &str, port: u16) -> Result<u16> {
        let listen = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let gate = Gate::start(tenure_gate::Config {
            listener: listen().await?,
            pages: listen().await?,
            upstream: Upstream::new(&format!("127.0.0.1:{port}"))
                .map_err(|reason| anyhow!(reason))?,
            settings: Settings::read(settings).map_err(|reason| anyhow!(reason))?,
            client: Client::with_options(
                [self.server().address().to_string()],
                ClientOptions::default(),
            )?,
            service: "check".to_owned(),
            command: "tenure".to_owned(),
            directory: self.directory.join("tmp"),
            keys_are_usable: tokio::sync::watch::channel(true).1,
        })?;

        // It serves until the run's process ends.
        Ok(Box::leak(Box::new(gate)).address().port())
    }

    /// The last lines of the first few processes that have printed something new.
    pub(super) fn output(&self) -> String {
        let (mut parts, mut known) = (Vec::new(), BTreeSet::new());
        for (id, process) in self.lock().processes.iter().enumerate() {
            let lines = last_lines(&process.output);
            if !lines.is_empty() && parts.len() < OUTPUTS_MAX && known.insert(lines.clone()) {
                parts.push(format!("  The output of {}:\n{lines}", name(id)));
            }
        }
        parts.join("\n")
    }

    // ---- `setup`, `restore` and `state` ----

    pub(super) async fn set_up(&self) -> Result<()> {
        for name in ["scratch", "tmp"] {
            std::fs::create_dir(self.directory.join(name))?;
        }
        match &self.file.setup {
            Some(command) => self.output_of("setup", command).await.map(drop),
            None => Ok(()),
        }
    }

    pub(super) async fn restore(&self) -> Result<()> {
        let Some(command) = &self.file.restore else { return Ok(()) };
        self.tell("restore", Mark::Fault, "puts the program's data back");
        self.output_of("restore", command).await.map(drop)
    }

    pub(super) async fn user_state(&self) -> Result<Option<String>> {
        let Some(command) = &self.file.state else { return Ok(None) };
        let state = self.output_of("state", command).await?;
        Ok(Some(self.without_ids(state.trim())))
    }

    async fn output_of(&self, field: &str, command: &str) -> Result<String> {
        // With files in place of pipes, the command may leave a server running.
        let files = ["out", "err"].map(|stream| self.directory.join(format!("{field}.{stream}")));
        let mut shell = self.shell(command);
        shell.stdout(std::fs::File::create(&files[0])?).stderr(std::fs::File::create(&files[1])?);

        let is_flooding = |_: &State| {
            files.iter().any(|file| file.metadata().is_ok_and(|it| it.len() > COMMAND_BYTES_MAX))
        };
        let status = tokio::select! {
            status = shell.kill_on_drop(true).status() => Some(status?),
            _ = self.wait_until(COMMAND_LIMIT, is_flooding) => None,
        };
        ensure!(!is_flooding(&self.lock()), "`{field}` prints more than 1 MiB: make it print less");
        let status =
            status.with_context(|| format!("`{field}` has not ended within {COMMAND_LIMIT:?}"))?;

        let [stdout, stderr] = files.map(|file| std::fs::read(file).unwrap_or_default());
        if !status.success() {
            bail!("`{field}` has failed ({status}):\n{}", last_lines(&[stdout, stderr].concat()));
        }
        Ok(String::from_utf8_lossy(&stdout).into_owned())
    }
}

fn last_lines(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let lines = text.lines().map(|line| excerpt(line, 300)).filter(|line| !line.is_empty());
    let lines = Vec::from_iter(lines.map(|line| format!("    {line}")));
    lines[lines.len().saturating_sub(OUTPUT_LINES)..].join("\n")
}
