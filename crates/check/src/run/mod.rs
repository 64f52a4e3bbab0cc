//! One run: a new server, new stand-ins and new processes of the program, with at most one fault.
//!
//! `order` or `exclusive` drives the run. Meanwhile the program's calls arrive at `providers`,
//! `smtp`, `server` and `ports`, each of which asks `faults` what happens at its point. Each
//! process has its own ports, so every call shows its sender.
//!
//! # Time
//!
//! The run's time is the real time plus what it has skipped. It skips only while the program is
//! *quiet*: no call arrives, and none of its threads wants a processor. Quiet time is counted in
//! samples and not read from a clock, so a loaded machine makes a run slower, but does not end it.

mod callers;
mod exclusive;
mod faults;
mod ledger;
mod order;
mod ports;
mod processes;
mod providers;
mod server;
mod smtp;
mod tree;

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use self::callers::Caller;
use self::ledger::Ledger;
use self::processes::{Process, ProcessId};
use self::server::TemporaryServer;
use crate::fields::excerpt;
use crate::file::{CheckFile, Trigger};
use crate::isolation::{Blocked, Network};
use crate::launch::Assignment;
use crate::observation::{Line, Mark, Observation};
use crate::plan::Plan;

/// How often the program is sampled, and a condition is checked.
const TICK: Duration = Duration::from_millis(10);
/// A program that is busy for this long without any call is taken to be always busy.
const BUSY_MAX: Duration = Duration::from_secs(10);
const STORY_LINES_MAX: usize = 20_000;

struct Run {
    file: CheckFile,
    plan: Plan,
    /// `$ID`, and the id of a second order.
    ids: [String; 2],
    directory: PathBuf,
    is_isolated: bool,
    began: Instant,
    server: OnceLock<TemporaryServer>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    seen: Observation,
    ledger: Ledger,
    processes: Vec<Process>,
    callers: Vec<Caller>,
    /// The process behind each connection that the server sees.
    senders: HashMap<SocketAddr, ProcessId>,
    /// The tokens of the jobs and attempts whose process has ended.
    orphans: BTreeSet<u64>,
    /// Calls before the trigger belong to the program's start, and are no points.
    is_triggered: bool,
    /// The calls that are being served or held.
    open_calls: usize,
    holds_frozen_call: bool,
    /// When the latest request went to an allowed port, if it has no response yet.
    port_request: Option<Instant>,
    skipped: Duration,
    /// The real time at the latest call or story line.
    last_event: Duration,
    quiet: Duration,
    /// The longest `quiet` since the latest event.
    longest_quiet: Duration,
    /// Why the run can have no verdict.
    refusal: Option<String>,
    /// The local ports at which a connection was refused.
    refused_ports: BTreeSet<u16>,
}

/// Executes a run, unless `interrupt` completes first. No process of the program survives this.
pub(crate) async fn execute(
    assignment: Assignment,
    network: Option<Network>,
    interrupt: impl Future<Output = ()>,
) -> Result<Observation> {
    let ids = [random_uuid(), random_uuid()];
    let run: &'static Run = Box::leak(Box::new(Run {
        file: CheckFile::parse(&assignment.file)?,
        directory: assignment.directory,
        is_isolated: network.is_some(),
        began: Instant::now(),
        server: OnceLock::new(),
        state: Mutex::new(State {
            ledger: Ledger::new(&ids[0], assignment.plan.declined),
            ..State::default()
        }),
        plan: assignment.plan,
        ids,
    }));
    if let Some(network) = network {
        network.watch(|blocked| run.record_blocked(blocked));
    }

    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let result = tokio::select! {
        result = run.drive() => run.check_refused_ports().await.and(result),
        refusal = run.sample() => Err(anyhow!(refusal)),
        () = interrupt => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("a run was terminated")),
    };
    run.kill_all();

    let output = run.output();
    match result {
        Ok(()) => Ok(Observation { output, real_time: run.began.elapsed(), ..run.observation() }),
        Err(error) if output.is_empty() => Err(error),
        Err(error) => bail!("{error:#}\n\n{output}"),
    }
}

impl Run {
    async fn drive(&'static self) -> Result<()> {
        self.start_server().await?;
        self.open_allowed_ports().await?;
        self.set_up().await?;

        match self.file.trigger {
            Trigger::Exclusive => self.drive_holder().await,
            _ => self.drive_order().await,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn observation(&self) -> Observation {
        let mut state = self.lock();
        let mut seen = std::mem::take(&mut state.seen);
        std::mem::take(&mut state.ledger).report(&mut seen);

        let effects = seen.effects.iter_mut().map(|effect| &mut effect.fields);
        for fields in effects.chain(seen.responses.iter_mut().map(|it| &mut it.fields)) {
            let normal = |(name, value): (&String, &String)| {
                (self.without_ids(name), self.without_ids(value))
            };
            *fields = fields.iter().map(normal).collect();
        }
        seen
    }

    fn without_ids(&self, text: &str) -> String {
        self.ids.iter().fold(text.to_owned(), |text, id| text.replace(id, "$ID"))
    }

    /// A text of the program, as a story shows it.
    fn excerpt(&self, text: &str) -> String {
        excerpt(&self.without_ids(text), 48)
    }

    /// Adds a line to the story.
    fn tell(&self, actor: &str, mark: Mark, text: impl Into<String>) {
        self.record_event();
        let story = &mut self.lock().seen.story;
        if story.len() < STORY_LINES_MAX {
            story.push(Line { actor: actor.to_owned(), mark, text: text.into() });
        }
    }

    /// Ends the run without a verdict.
    fn refuse(&self, reason: String) {
        self.lock().refusal.get_or_insert(reason);
    }

    // ---- Time ----

    fn now(&self) -> Duration {
        self.began.elapsed() + self.lock().skipped
    }

    /// Lets the time of the server and the stand-ins jump.
    async fn skip(&self, time: Duration) -> Result<()> {
        self.lock().skipped += time;
        self.record_event();
        self.server().skip(time).await
    }

    fn record_event(&self) {
        let mut state = self.lock();
        state.last_event = self.began.elapsed();
        (state.quiet, state.longest_quiet) = (Duration::ZERO, Duration::ZERO);
    }

    fn time_since_event(&self) -> Duration {
        self.began.elapsed().saturating_sub(self.lock().last_event)
    }

    /// Counts a call of the program as open, until the result is dropped.
    fn open_call(&'static self) -> OpenCall {
        let mut state = self.lock();
        state.open_calls += 1;
        if state.is_triggered && !state.callers.iter().any(Caller::is_open) {
            state.seen.profile.pause = state.seen.profile.pause.max(state.longest_quiet);
        }
        drop(state);

        self.record_event();
        OpenCall(self)
    }

    /// Measures quiet time, until the run is refused.
    async fn sample(&self) -> String {
        loop {
            sleep(TICK).await;
            let is_busy = self.time_since_event() < BUSY_MAX && self.is_busy();

            let mut state = self.lock();
            state.quiet = if is_busy { Duration::ZERO } else { state.quiet + TICK };
            state.longest_quiet = state.longest_quiet.max(state.quiet);
            if let Some(refusal) = state.refusal.take() {
                return refusal;
            }
        }
    }

    /// Returns whether the condition has become true within `limit` of real time.
    async fn wait_until(&self, limit: Duration, condition: impl Fn(&State) -> bool) -> bool {
        let deadline = Instant::now() + limit;
        while !condition(&self.lock()) {
            if Instant::now() > deadline {
                return false;
            }
            sleep(TICK).await;
        }
        true
    }

    // ---- Blocked connections ----

    fn record_blocked(&self, blocked: Blocked) {
        let target = match blocked {
            Blocked::Connection(address) if address.ip().is_loopback() => {
                self.lock().refused_ports.insert(address.port());
                return;
            }
            Blocked::Connection(address) => address.to_string(),
            Blocked::Lookup(name) => excerpt(&name, 100),
        };
        self.refuse(format!(
            "the program has tried to reach {target}, which the check has blocked. If that is a \
             provider, add a `[provider.NAME]`, and read its address from the variable NAME. Turn \
             off anything else in `run`, such as telemetry or downloads"
        ));
    }

    /// The program may have been waiting for one of its own servers, which listens by now.
    async fn check_refused_ports(&self) -> Result<()> {
        let mut ports = self.lock().refused_ports.clone();
        ports.retain(|port| self.lock().processes.iter().all(|process| process.port != *port));

        for port in ports {
            if TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_err() {
                bail!(
                    "the program has tried to reach port {port} of this machine, which the check \
                     has blocked. For its own database, add `allow = [{port}]`. For a provider or \
                     for Tenure, read the address from the environment"
                );
            }
        }
        Ok(())
    }
}

struct OpenCall(&'static Run);

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.lock().open_calls -= 1;
        self.0.record_event();
    }
}

/// Serves a port of the loopback interface, or any free one for 0. Returns the port.
async fn listen<F: Future + Send + 'static>(
    port: u16,
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    let port = listener.local_addr()?.port();

    tokio::spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(TICK).await;
                continue;
            };
            let _ = stream.set_nodelay(true);
            let connection = serve(stream);
            tokio::spawn(async { drop(connection.await) });
        }
    });
    Ok(port)
}

fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the system has random numbers");
    bytes
}

fn random_uuid() -> String {
    let mut bytes = random_bytes::<16>();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex::encode(&bytes[part])).join("-")
}

/// A duration in its largest unit, such as "15 s" or "24 h".
fn rounded(time: Duration) -> String {
    let (unit, seconds) = match time.as_secs() {
        0..120 => ("s", 1.0),
        120..3_000 => ("min", 60.0),
        3_000..172_800 => ("h", 3_600.0),
        _ => ("days", 86_400.0),
    };
    format!("{} {unit}", (time.as_secs_f64() / seconds).round().max(1.0))
}
