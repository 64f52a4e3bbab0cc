//! A Tenure or etcd process under measurement. It listens on free loopback ports, keeps its data in
//! a temporary directory, and is killed when dropped.

use crate::measure::rss_mib;
use crate::rpc::Rpc;
use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tenure_wire::etcd::etcdserverpb as pb;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Tenure,
    Etcd,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tenure => "tenure",
            Self::Etcd => "etcd",
        }
    }
}

/// The path of each server's executable.
pub(crate) struct Programs {
    pub(crate) tenure: PathBuf,
    pub(crate) etcd: PathBuf,
}

impl Programs {
    fn of(&self, kind: Kind) -> &Path {
        match kind {
            Kind::Tenure => &self.tenure,
            Kind::Etcd => &self.etcd,
        }
    }
}

/// The name and the ports of a member.
#[derive(Clone)]
pub(crate) struct MemberAddress {
    pub(crate) name: String,
    port: u16,
    peer_port: u16,
}

impl MemberAddress {
    pub(crate) fn new(number: usize) -> Result<Self> {
        Ok(Self { name: format!("n{number}"), port: free_port()?, peer_port: free_port()? })
    }

    /// The member's peer address.
    pub(crate) fn peer(&self) -> String {
        format!("127.0.0.1:{}", self.peer_port)
    }
}

/// The command-line flags for members that bootstrap a new cluster together.
pub(crate) fn initial_cluster_flags(kind: Kind, addresses: &[MemberAddress]) -> Vec<String> {
    let members = |scheme: &str| {
        addresses
            .iter()
            .map(|p| format!("{}={scheme}{}", p.name, p.peer()))
            .collect::<Vec<String>>()
            .join(",")
    };
    match kind {
        Kind::Tenure if addresses.len() == 1 => Vec::new(),
        Kind::Tenure => vec!["--cluster".to_owned(), members("")],
        Kind::Etcd => vec!["--initial-cluster".to_owned(), members("http://")],
    }
}

/// A running member. Dropping it kills the process and removes its directory.
pub(crate) struct Member {
    child: Child,
    pub(crate) kind: Kind,
    program: PathBuf,
    directory: Directory,
    address: MemberAddress,
    /// The flags that specify which cluster the member belongs to.
    membership: Vec<String>,
    started: Instant,
    /// The time from the start of the process to its first acknowledged write, after
    /// [`Self::wait_for_write`].
    pub(crate) first_write: Duration,
}

impl Member {
    /// Starts a single-member cluster, and waits until it accepts a write.
    pub(crate) async fn start(kind: Kind, programs: &Programs) -> Result<Self> {
        let address = MemberAddress::new(0)?;
        let membership = initial_cluster_flags(kind, std::slice::from_ref(&address));
        let mut member = Self::spawn(kind, programs, address, membership)?;
        member.wait_for_write().await?;
        Ok(member)
    }

    /// Starts the process without waiting for it.
    pub(crate) fn spawn(
        kind: Kind,
        programs: &Programs,
        address: MemberAddress,
        membership: Vec<String>,
    ) -> Result<Self> {
        let program = programs.of(kind).to_owned();
        let directory = Directory::new(kind.name())?;
        let started = Instant::now();
        let first_write = Duration::ZERO;
        let child = launch(kind, &program, directory.path(), &address, &membership)?;
        Ok(Self { child, kind, program, directory, address, membership, started, first_write })
    }

    pub(crate) fn name(&self) -> &'static str {
        self.kind.name()
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.address.port)
    }

    pub(crate) fn port(&self) -> u16 {
        self.address.port
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn address(&self) -> &MemberAddress {
        &self.address
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    pub(crate) fn rss_mib(&self) -> Result<f64> {
        rss_mib(self.pid())
    }

    /// Stops the member with SIGTERM, restarts it on the same directory with `flags` added, and
    /// waits until it accepts a write.
    pub(crate) async fn restart(&mut self, flags: &[&str]) -> Result<()> {
        self.stop().await?;
        self.spawn_again(flags)?;
        self.wait_for_write().await
    }

    /// Lets the member exit normally.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        self.wait_for_end().await
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Sends SIGSTOP, and waits until every thread of the process has stopped.
    pub(crate) fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)?;

        let status = waitpid(Some(Pid::from_child(&self.child)), WaitOptions::UNTRACED)?;
        let is_stopped = status.is_some_and(|(_, status)| status.stopped());
        ensure!(is_stopped, "{} ended instead of stopping", self.title());
        Ok(())
    }

    /// Waits for the process to exit after a signal.
    pub(crate) async fn wait_for_end(&mut self) -> Result<()> {
        let began = Instant::now();
        while self.child.try_wait()?.is_none() {
            ensure!(
                began.elapsed() < Duration::from_secs(30),
                "{} did not end by a signal",
                self.title()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Starts the process again on its directory, with `flags` added, without waiting for it.
    pub(crate) fn spawn_again(&mut self, flags: &[&str]) -> Result<()> {
        let all: Vec<String> =
            self.membership.iter().cloned().chain(flags.iter().map(|&f| f.to_owned())).collect();
        self.started = Instant::now();
        self.child = launch(self.kind, &self.program, self.directory.path(), &self.address, &all)?;
        Ok(())
    }

    /// Fails if the process has exited unexpectedly. The error contains its log.
    pub(crate) fn check(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            let log =
                std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
            bail!("{} ended with {status}:\n{}", self.title(), log.trim_end());
        }
        Ok(())
    }

    fn title(&self) -> String {
        format!("{} {}", self.kind.name(), self.address.name)
    }

    pub(crate) async fn wait_for_write(&mut self) -> Result<()> {
        loop {
            self.check()?;
            if first_write(&self.endpoint()).await.is_ok() {
                self.first_write = self.started.elapsed();
                return Ok(());
            }
            ensure!(
                self.started.elapsed() < Duration::from_secs(60),
                "{} took no write in a minute",
                self.title()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a Tenure or etcd process that keeps its data and its log in `directory`.
fn launch(
    kind: Kind,
    program: &Path,
    directory: &Path,
    address: &MemberAddress,
    flags: &[String],
) -> Result<Child> {
    let mut command = Command::new(program);
    let data = directory.join("data").display().to_string();
    let client = format!("127.0.0.1:{}", address.port);
    let peer = address.peer();

    match kind {
        Kind::Tenure => {
            command.args(["serve", "--data-dir", &data, "--listen", &client]);
            // Give only cluster members a peer port. With one, a new single member would first
            // spend two seconds listening for an old cluster.
            if flags.iter().any(|flag| flag == "--cluster" || flag == "--join") {
                command.args(["--peer-listen", &peer]);
            }
        }
        Kind::Etcd => {
            let client = format!("http://{client}");
            let peer = format!("http://{peer}");
            command.args([
                "--data-dir",
                &data,
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--quota-backend-bytes", "8589934592", "--log-level", "error"]);
        }
    }
    command.args(["--name", &address.name]).args(flags);

    let log = std::fs::OpenOptions::new().create(true).append(true).open(directory.join("log"))?;
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    command.spawn().with_context(|| format!("starting {}", program.display()))
}

async fn first_write(endpoint: &str) -> Result<()> {
    let mut rpc = Rpc::connect(endpoint).await?;
    let put = pb::PutRequest { key: "bench-first".into(), value: "1".into(), ..Default::default() };
    tokio::time::timeout(Duration::from_secs(2), rpc.unary(&put)).await??;
    Ok(())
}

/// A free port below the ephemeral range. An outgoing connection could take an ephemeral port while
/// the server is down.
pub(crate) fn free_port() -> Result<u16> {
    for _ in 0..100 {
        let mut random = [0u8; 2];
        getrandom::fill(&mut random).map_err(|e| anyhow::anyhow!("no random bytes: {e}"))?;
        let port = 12_000 + u16::from_le_bytes(random) % 20_000;
        if std::net::TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return Ok(port);
        }
    }
    bail!("no free port was found")
}

/// A temporary directory, removed on drop.
pub(crate) struct Directory(PathBuf);

impl Directory {
    pub(crate) fn new(name: &str) -> Result<Self> {
        let mut random = [0u8; 8];
        getrandom::fill(&mut random).map_err(|e| anyhow::anyhow!("no random bytes: {e}"))?;
        let path = std::env::temp_dir()
            .join(format!("tenure-bench-{name}-{:016x}", u64::from_le_bytes(random)));
        std::fs::create_dir_all(&path)?;
        Ok(Self(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
