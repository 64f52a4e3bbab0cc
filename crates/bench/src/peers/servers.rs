//! The servers that are compared. Each runs in a temporary directory, and syncs every write.
//! PostgreSQL and Redis come from Debian's packages.

use crate::member::{Directory, free_port};
use anyhow::{Context as _, Result, bail, ensure};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Engine {
    Tenure,
    /// PostgreSQL, where `synchronous_commit` is on by default.
    Postgres,
    /// Redis with `appendfsync always`.
    Redis,
    /// A server that only reads, syncs and responds.
    Floor,
}

impl Engine {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tenure => "Tenure",
            Self::Postgres => "PostgreSQL",
            Self::Redis => "Redis",
            Self::Floor => "floor",
        }
    }
}

/// Finds an executable in PATH, the system directories, or Debian's PostgreSQL directories.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let postgres = versions.map(|version| version.path().join("bin"));
    let system = ["/usr/sbin", "/usr/local/sbin"].map(PathBuf::from);
    let mut directories = postgres.chain(std::env::split_paths(&path)).chain(system);
    directories.find_map(|directory| Some(directory.join(name)).filter(|file| file.is_file()))
}

/// A running server. Dropping it kills the process and removes its directory.
pub(crate) struct Server {
    name: &'static str,
    pub(crate) port: u16,
    child: Child,
    _directory: Directory,
}

impl Drop for Server {
    fn drop(&mut self) {
        // The id of a process that has been reaped may belong to another one by now.
        if let Ok(Some(_)) = self.child.try_wait() {
            return;
        }

        // Kill the children too, because nginx workers outlive their parent.
        for pid in self.pids().unwrap_or_default() {
            if let Some(pid) = rustix::process::Pid::from_raw(pid as i32) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        }
        let _ = self.child.wait();
    }
}

impl Server {
    /// Starts a new server. `tenure` is the path of Tenure's program.
    pub(crate) async fn start(engine: Engine, tenure: &Path) -> Result<Self> {
        let installed = |name| {
            find(name).with_context(|| {
                format!("{name} is missing: apt-get install postgresql redis-server")
            })
        };
        let program = match engine {
            Engine::Tenure => tenure.to_owned(),
            Engine::Postgres => installed("postgres")?,
            Engine::Redis => installed("redis-server")?,
            Engine::Floor => std::env::current_exe()?,
        };

        let directory = Directory::new(engine.name())?;
        let port = free_port()?;
        let data = directory.path().join("data");
        std::fs::create_dir(&data)?;

        let mut command = Command::new(&program);
        match engine {
            Engine::Tenure => {
                command.args(["serve", "--listen", &format!("127.0.0.1:{port}")]);
                command.arg("--data-dir").arg(data);
            }
            Engine::Postgres => postgres(&mut command, &program, &directory, &data, port)?,
            Engine::Redis => {
                command.args(["--bind", "127.0.0.1", "--port", &port.to_string()]);
                // Take no snapshots, but sync every write, as the other servers do.
                command.args(["--save", "", "--appendonly", "yes", "--appendfsync", "always"]);
                command.args(["--loglevel", "warning", "--dir"]).arg(&data);
            }
            Engine::Floor => {
                command.args(["floor", &port.to_string()]).arg(data.join("log"));
            }
        }
        Self::launch(engine.name(), command, directory, port).await
    }

    /// Starts a program with its data in `directory`, and waits until it listens.
    pub(crate) async fn launch(
        name: &'static str,
        mut command: Command,
        directory: Directory,
        port: u16,
    ) -> Result<Self> {
        let log = std::fs::File::create(directory.path().join("log"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("starting {name}"))?;
        let mut server = Self { name, port, child, _directory: directory };
        server.wait_until_it_listens().await?;
        Ok(server)
    }

    async fn wait_until_it_listens(&mut self) -> Result<()> {
        let began = Instant::now();
        while std::net::TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            if let Some(status) = self.child.try_wait()? {
                bail!("{} ended at once: {status}", self.name);
            }
            ensure!(began.elapsed() < Duration::from_secs(20), "{} does not listen", self.name);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Lets the server exit normally.
    pub(crate) async fn stop(mut self) -> Result<()> {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;

        let began = Instant::now();
        while self.child.try_wait()?.is_none() {
            ensure!(began.elapsed() < Duration::from_secs(60), "{} does not stop", self.name);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// The process and its current children, such as the backends of PostgreSQL.
    pub(crate) fn pids(&self) -> Result<Vec<u32>> {
        let parent = self.child.id();
        let mut pids = vec![parent];
        for entry in std::fs::read_dir("/proc")? {
            let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            if parent_of(pid) == Some(parent) {
                pids.push(pid);
            }
        }
        Ok(pids)
    }
}

fn parent_of(pid: u32) -> Option<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(')').next()?.split_whitespace().nth(1)?.parse().ok()
}

/// Creates a new database, and sets up `command` to serve it. PostgreSQL refuses to run as root, so
/// under root it runs as another user.
fn postgres(
    command: &mut Command,
    program: &Path,
    directory: &Directory,
    data: &Path,
    port: u16,
) -> Result<()> {
    const UNPRIVILEGED: u32 = 65_534;

    let is_root = rustix::process::geteuid().is_root();
    let mut init = Command::new(program.with_file_name("initdb"));
    if is_root {
        for path in [directory.path(), data] {
            std::os::unix::fs::chown(path, Some(UNPRIVILEGED), None)?;
        }
        init.uid(UNPRIVILEGED);
        command.uid(UNPRIVILEGED);
    }

    init.args(["-U", "bench", "-A", "trust", "-E", "UTF8", "--no-locale", "-D"])
        .arg(data)
        .current_dir(data);
    let output = init.stdin(Stdio::null()).output().context("initdb")?;
    ensure!(output.status.success(), "initdb failed: {}", String::from_utf8_lossy(&output.stderr));

    command.arg("-D").arg(data).args(["-h", "127.0.0.1", "-p", &port.to_string(), "-k"]).arg(data);
    command.args(["-c", "max_connections=300", "-c", "shared_buffers=256MB"]).current_dir(data);
    Ok(())
}
