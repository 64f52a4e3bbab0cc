//! The environment of an act: a real member, and lanes that record the steps.
//!
//! The member has its log on disk, and listens on a free port of the loopback interface. Its
//! directory is removed at the end. No story reads `TENURE_ENDPOINTS`, so none can touch another
//! cluster.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tempfile::TempDir;
use tenure_client::{Client, ClientOptions};
use tenure_platform::PLATFORM;
use tenure_server::{Config, Server};
use tokio::net::TcpSocket;
use tokio::sync::{oneshot, watch};

use crate::scene::{Kind, Scene, Step, Tone};

/// A callback that receives all events recorded so far, after each step of a story.
pub type Listener = Arc<dyn Fn(&Scene) + Send + Sync>;

/// The environment for one run of a story: a real member and the recorded events. Clones share it.
#[derive(Clone)]
pub struct Stage {
    inner: Arc<Inner>,
}

struct Inner {
    member: Server,
    _peer_port: Option<TcpSocket>,
    client: Client,
    directory: TempDir,
    began: Instant,
    scene: Mutex<Scene>,
    listener: Listener,
}

/// The temporary directories of all story runs, for [`clean_up`].
static DIRECTORIES: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Removes the temporary directories of all story runs. Call this before the process exits in the
/// middle of a story, because destructors do not run then.
pub fn clean_up() {
    for directory in DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
        // A member that is starting may still add files.
        let is_refilled =
            |error: std::io::Error| error.kind() == std::io::ErrorKind::DirectoryNotEmpty;
        let _ = (0..100).all(|_| std::fs::remove_dir_all(&directory).is_err_and(is_refilled));
    }
}

/// A free address, and a socket that reserves it. The socket does not listen: connections are
/// refused, and no other program gets the port, but a listener with `SO_REUSEADDR` can bind it.
/// macOS does not allow that, so there the port stays unreserved.
pub(crate) fn reserve_address() -> Result<(SocketAddr, Option<TcpSocket>)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    Ok((socket.local_addr()?, PLATFORM.can_reserve_ports().then_some(socket)))
}

impl Stage {
    pub async fn open(listener: Listener) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("tenure-tour-").tempdir()?;
        DIRECTORIES
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(directory.path().to_owned());
        // Avoid the default peer port: the user's own server may be using it, and a member that
        // joins this demo cluster would connect to that server.
        let (peer_address, _peer_port) = reserve_address()?;
        let config = Config {
            name: "tour".to_owned(),
            peer_listen: peer_address.to_string(),
            // Short timers, so that a lease can be as short as one second.
            tick: Duration::from_millis(20),
            election_timeout: Duration::from_millis(200),
            heartbeat: Duration::from_millis(20),
            ..Config::local(directory.path().join("data"))
        };
        let member =
            Server::start(config).await.context("the member of the tour does not start")?;
        let client = client(&member)?;
        let scene = Mutex::default();
        Ok(Self {
            inner: Arc::new(Inner {
                member,
                _peer_port,
                client,
                directory,
                began: Instant::now(),
                scene,
                listener,
            }),
        })
    }

    /// Stops the member, and returns the events.
    pub async fn close(self) -> Scene {
        self.inner.member.stop().await;
        self.scene().clone()
    }

    /// The address of the member.
    pub fn address(&self) -> String {
        self.inner.member.address().to_string()
    }

    /// A client of the member.
    pub fn client(&self) -> &Client {
        &self.inner.client
    }

    /// An empty directory for the files of the story.
    pub fn directory(&self) -> &Path {
        self.inner.directory.path()
    }

    /// Adds a lane to the diagram for an actor, such as a client or a resource. The first lane is
    /// at the top.
    pub fn lane(&self, name: &str) -> Lane {
        let number = self.scene().lane(name);
        Lane { stage: self.clone(), number }
    }

    /// Runs `work` like a separate process: on its own thread, with its own client. A
    /// [`Signal::freeze`] inside stops all of it, including the renewal of its leases, as SIGSTOP
    /// or a long garbage collection does.
    pub async fn process<T, F, W>(&self, work: W) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>>,
        W: FnOnce(Client) -> F + Send + 'static,
    {
        let (done, result) = oneshot::channel();
        let stage = self.clone();
        std::thread::Builder::new().name("tour-process".to_owned()).spawn(move || {
            let run = || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(async { work(client(&stage.inner.member)?).await })
            };
            // The send fails only if the story run was cancelled.
            let _ = done.send(run());
        })?;
        result.await.context("a process of the story has panicked")?
    }

    fn scene(&self) -> MutexGuard<'_, Scene> {
        self.inner.scene.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, lane: usize, kind: Kind, tone: Tone, text: String) {
        let mut scene = self.scene();
        let at_us = self.inner.began.elapsed().as_micros() as u64;
        scene.steps.push(Step { at_us, lane, kind, tone, text });
        (self.inner.listener)(&scene);
    }
}

fn client(member: &Server) -> Result<Client> {
    let options =
        ClientOptions::default().timeout(Duration::from_secs(60)).without_renewal_thread();
    Ok(Client::with_options([member.address().to_string()], options)?)
}

/// An actor of the story. Its steps are printed and drawn.
#[derive(Clone)]
pub struct Lane {
    stage: Stage,
    number: usize,
}

impl Lane {
    /// Puts the actor into a state, such as `token 33`, which the diagram shows until the actor's
    /// next state.
    pub fn state(&self, tone: Tone, text: impl Into<String>) {
        self.stage.add(self.number, Kind::State, tone, text.into());
    }

    /// Ends the actor's current state.
    pub fn idle(&self, text: impl Into<String>) {
        self.stage.add(self.number, Kind::Idle, Tone::Plain, text.into());
    }

    /// Records an instantaneous event for this actor.
    pub fn mark(&self, tone: Tone, text: impl Into<String>) {
        self.stage.add(self.number, Kind::Mark { to: None }, tone, text.into());
    }

    /// Records a message from this lane to another: a request, a response or a write. If the next
    /// step is a [`mark`](Self::mark) in that lane, it is drawn as the effect.
    pub fn sends(&self, to: &Self, tone: Tone, text: impl Into<String>) {
        self.stage.add(self.number, Kind::Mark { to: Some(to.number) }, tone, text.into());
    }
}

/// A one-shot signal that other tasks can wait for.
#[derive(Clone, Default)]
pub struct Signal(Arc<watch::Sender<bool>>);

impl Signal {
    pub fn fire(&self) {
        self.0.send_replace(true);
    }

    pub async fn wait(&self) {
        // The sender exists as long as `self`.
        let _ = self.0.subscribe().wait_for(|fired| *fired).await;
    }

    /// Blocks this thread, and everything that runs on it, until the signal fires. See
    /// [`Stage::process`].
    pub fn freeze(&self) {
        while !*self.0.borrow() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
