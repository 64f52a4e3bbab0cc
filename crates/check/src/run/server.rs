//! The run's temporary server, and the points at which the program changes something in it.
//!
//! The server lives in the run's process. Its two hooks, the hold of a write and the jump of its
//! clock, are Rust calls that no API offers.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures_util::future::BoxFuture;
use tenure_machine::{Call, Op, Txn};
use tenure_server::{Config, Server, WriteHook};
use tenure_wire::tenure::v1;
use tenure_wire::{Method, Plain as _};
use tokio::net::TcpStream;

use super::processes::{ProcessId, Status};
use super::{Run, listen, rounded};
use crate::observation::Mark;
use crate::plan::{Fault, Site};

/// Longer than any default lease.
const LEASES_END: Duration = Duration::from_secs(300);
const PAGE_SIZE: Option<u32> = Some(1_000);

pub(super) struct TemporaryServer(Server);

/// The jobs and idempotency records of the server.
pub(super) struct Work {
    pub(super) jobs: Vec<v1::Job>,
    pub(super) records: Vec<v1::IdempotencyRecord>,
}

/// A leased job, or a running attempt.
pub(super) struct Lease {
    pub(super) token: u64,
    /// The id of the job, unless this is an attempt.
    pub(super) job: Option<String>,
    pub(super) remaining: Duration,
}

impl Work {
    pub(super) fn leases(&self) -> impl Iterator<Item = Lease> {
        let lease = |token, job, ms| Lease { token, job, remaining: Duration::from_millis(ms) };
        let jobs = self.jobs.iter().filter(|job| job.state == "leased");
        let records = self.records.iter().filter(|record| record.state == "running");
        jobs.map(move |job| lease(job.token, Some(job.id.clone()), job.remaining_ms))
            .chain(records.map(move |record| lease(record.attempt, None, record.remaining_ms)))
    }

    pub(super) fn needs_decision(&self) -> bool {
        self.jobs.iter().any(|job| job.state == "needs-decision")
            || self.records.iter().any(|record| record.state == "needs-reconcile")
    }
}

impl TemporaryServer {
    pub(super) fn address(&self) -> SocketAddr {
        self.0.address()
    }

    pub(super) async fn skip(&self, time: Duration) -> Result<()> {
        self.0
            .skip_time(time)
            .await
            .map_err(|error| anyhow!("the temporary server has failed: {error}"))
    }

    pub(super) async fn call<Q: Method>(&self, request: Q) -> Result<Q::Reply> {
        let reply = self.0.in_process()(Q::PATH, request.to_bytes().into()).await;
        let reply =
            reply.map_err(|error| anyhow!("the temporary server refuses: {}", error.message))?;
        Ok(Q::Reply::from_bytes(reply)?)
    }

    pub(super) async fn has_lock_holder(&self) -> Result<bool> {
        let locks = self.call(v1::LockListRequest::default()).await?.locks;
        Ok(locks.iter().any(|lock| lock.holder_count > 0))
    }

    async fn jobs(&self) -> Result<Vec<v1::Job>> {
        let mut jobs = Vec::new();
        let mut request = v1::JobListRequest {
            all_queues: true,
            state: "all".to_owned(),
            brief: true,
            limit: PAGE_SIZE,
            ..Default::default()
        };
        loop {
            let page = self.call(request.clone()).await?;
            jobs.extend(page.jobs);
            request.after = page.next;
            if request.after.is_empty() {
                return Ok(jobs);
            }
        }
    }

    async fn records(&self) -> Result<Vec<v1::IdempotencyRecord>> {
        let mut records = Vec::new();
        let mut request =
            v1::IdempotencyListRequest { all_scopes: true, limit: PAGE_SIZE, ..Default::default() };
        loop {
            let page = self.call(request.clone()).await?;
            records.extend(page.records);
            request.after = page.next;
            if request.after.is_empty() {
                return Ok(records);
            }
        }
    }
}

impl Run {
    pub(super) async fn start_server(&'static self) -> Result<()> {
        let config = Config {
            fsync: false,
            disk_reserve: 0,
            is_test_server: true,
            write_hook: Some(Arc::new(Hook(self))),
            ..Config::local(self.directory.join("server"))
        };
        let server = Server::start(config).await.context("cannot start the temporary server")?;
        server.ready().await;

        self.server.get_or_init(|| TemporaryServer(server));
        Ok(())
    }

    pub(super) fn server(&self) -> &TemporaryServer {
        self.server.get().expect("the server starts first")
    }

    /// Opens a port at which one process reaches the server.
    pub(super) async fn open_server_port(&'static self, process: ProcessId) -> Result<u16> {
        listen(0, move |mut inside| async move {
            let mut outside = TcpStream::connect(self.server().address()).await?;
            outside.set_nodelay(true)?;
            self.lock().senders.insert(outside.local_addr()?, process);
            tokio::io::copy_bidirectional(&mut inside, &mut outside).await
        })
        .await
    }

    pub(super) async fn work(&self) -> Result<Work> {
        let server = self.server();
        let work = Work { jobs: server.jobs().await?, records: server.records().await? };

        // The record of a skipped step vanishes with its job.
        let has_skipped = work.records.iter().any(|record| record.state == "skipped");
        self.lock().seen.has_unknown_outcome |= has_skipped;
        Ok(work)
    }

    /// Ends the sessions of a process, and notes that it will not renew its other leases.
    pub(super) async fn abandon_leases(&self, id: ProcessId) -> Result<()> {
        let work = self.work().await?;
        let sessions = {
            let state = &mut *self.lock();
            let process = &state.processes[id];
            let jobs = work.jobs.iter().filter(|job| process.queues.contains(&job.queue));
            let records = work.records.iter().filter(|record| {
                process.keys.contains(&record.key)
                    || record.step.as_ref().is_some_and(|step| process.queues.contains(&step.queue))
            });
            state.orphans.extend(jobs.map(|job| job.token).chain(records.map(|it| it.attempt)));
            process.sessions.clone()
        };

        for id in sessions {
            // The process may have ended it.
            let _ = self.server().call(v1::SessionEndRequest { id, ..Default::default() }).await;
        }
        Ok(())
    }

    /// Lets the leases end, and then the providers' memory of their keys.
    pub(super) async fn sit_out(&self, outage: Duration) -> Result<()> {
        self.tell("time", Mark::Wait, format!("{} pass", rounded(outage)));
        self.skip(LEASES_END).await?;
        self.skip(outage).await
    }

    /// Returns whether the write may go on.
    async fn before_write(
        &'static self,
        process: ProcessId,
        change: Option<Change>,
    ) -> Result<bool> {
        let status = self.lock().processes[process].status;
        let Some(change) = change else { return Ok(self.lock().processes[process].is_alive()) };
        match status {
            Status::Killed | Status::Exited(_) => return Ok(false),
            Status::Woken if change.takes_lock => return Ok(false),
            _ => {}
        }

        let _call = self.open_call();
        if self.lock().seen.has_struck {
            self.work().await?;
        }

        match self.reach(process, Site::Tenure(change.call), change.takes_lock).await? {
            Some(Fault::KillBefore) => {
                self.tell_of(
                    process,
                    Mark::Fault,
                    format!("is killed before it {}", change.action),
                );
                self.kill(process, None);
                return Ok(false);
            }
            // The server still gets the call, so the process wakes up with its response.
            Some(Fault::Freeze) => self.freeze(process, &format!("as it {}", change.action)),
            _ => {}
        }
        Ok(true)
    }

    /// Notes what a process may own from now on. Returns the write's first change, if it is a
    /// point.
    fn record_write(&self, process: ProcessId, txn: &Txn) -> Option<Change> {
        let state = &mut *self.lock();
        state.seen.uses_tenure = true;
        let process = &mut state.processes[process];

        let ops = || txn.then.iter().chain(&txn.otherwise);
        for op in ops() {
            match op {
                Op::SessionCreate(session) => drop(process.sessions.insert(session.id.0)),
                Op::Call(logged) => match &logged.call {
                    Call::JobReceive(receive) => {
                        process.queues.extend(receive.queues.iter().cloned());
                        state.seen.profile.served_queues.extend(receive.queues.iter().cloned());
                    }
                    Call::IdempotencyBegin(begin) => drop(process.keys.insert(begin.key.clone())),
                    _ => process
                        .sessions
                        .extend(Some(logged.server_input.session().0).filter(|id| *id != 0)),
                },
                _ => {}
            }
        }
        ops().find_map(Change::of)
    }
}

struct Change {
    call: String,
    /// What the process does, for a story.
    action: String,
    takes_lock: bool,
}

impl Change {
    /// Calls that only wait, or keep something alive, come at any time, and are no points.
    fn of(op: &Op) -> Option<Self> {
        let call = match op {
            Op::Call(logged) => &logged.call,
            Op::SessionCreate(_) | Op::SessionEnd { .. } => return None,
            _ => return Some(Self::new(op, "writes to Tenure".to_owned(), false)),
        };

        let action = match call {
            Call::JobReceive(_)
            | Call::JobHeartbeat(_)
            | Call::IdempotencyHeartbeat(_)
            | Call::ServiceHeartbeat(_)
            | Call::QueueCancelWait(_)
            | Call::IdempotencyCancelWait(_)
            | Call::LockCancelWait(_)
            | Call::ReservationCancelWait(_) => return None,
            Call::IdempotencyBegin(begin) if !begin.job_id.is_empty() => "begins a step",
            Call::IdempotencyBegin(_) => "begins its attempt",
            Call::IdempotencyComplete(_) => "stores its result",
            Call::IdempotencyFail(_) => "stores its error",
            Call::JobEnqueue(_) => "adds a job",
            Call::JobAck(_) => "acknowledges its job",
            Call::JobNack(_) | Call::JobRelease(_) => "returns its job",
            Call::Reserve(_) => "reserves units",
            Call::ReservationConfirm(_) => "confirms its reservation",
            Call::LockAcquire(_) | Call::LockAcquireMany(_) => "gets the lock",
            Call::LockRelease(_) => "releases the lock",
            _ => "calls Tenure",
        };
        let takes_lock = matches!(call, Call::LockAcquire(_) | Call::LockAcquireMany(_));
        Some(Self::new(call, action.to_owned(), takes_lock))
    }

    fn new(variant: &dyn fmt::Debug, action: String, takes_lock: bool) -> Self {
        let call = format!("{variant:?}").chars().take_while(char::is_ascii_alphabetic).collect();
        Self { call, action, takes_lock }
    }
}

struct Hook(&'static Run);

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the hook of a check")
    }
}

impl WriteHook for Hook {
    fn allows(&self, peer: SocketAddr, txn: &Txn) -> BoxFuture<'static, bool> {
        let run = self.0;
        let sender = run.lock().senders.get(&peer).copied();
        let write = sender.map(|process| (process, run.record_write(process, txn)));

        Box::pin(async move {
            let Some((process, change)) = write else { return true };
            run.before_write(process, change).await.unwrap_or_else(|error| {
                run.refuse(format!("{error:#}"));
                false
            })
        })
    }
}
