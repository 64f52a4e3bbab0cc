//! Starts and stops the driver's threads.

use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tenure_replica::{Job, Member, run_job};
use tokio::sync::oneshot;

use super::{DriverEvent, DriverExit, DriverLoop, JobQueues, PeerTransport};
use crate::driver::disk_fs::FsDisk;
use crate::driver::executor::{self, LoopSender};
use crate::driver::handle::{Consistency, DriverShared, Handle, RequestError, View};
use crate::driver::identity::Identity;
use crate::driver::principal::AccessView;
use crate::driver::response_queue::ResponseBatch;
use crate::lock;
use crate::record_store::StoreClient;

/// The length of the driver's queue. When it is full, requests fail with
/// `RequestError::Overloaded`.
const QUEUE_MAX: usize = 16_384;
/// How long a stopping leader waits for the leadership transfer.
const LEADERSHIP_TRANSFER_MS: u64 = 1_500;
/// How long a stopping member waits for its snapshot. The whole stop has nine seconds.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping member waits for the repair of a damaged file.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// The running driver.
pub struct Driver {
    pub handle: Handle,
    /// The driver thread and the threads for jobs. All keep the data directory open.
    threads: Mutex<Vec<JoinHandle<()>>>,
    ending: tokio::sync::watch::Receiver<Option<DriverExit>>,
}

impl Driver {
    /// Starts the threads. `ready` is signalled once the member can serve linearizable reads.
    pub fn start(
        member: Member<FsDisk>,
        disk: FsDisk,
        clock: fn() -> u64,
        transport: PeerTransport,
        ready: oneshot::Sender<()>,
    ) -> std::io::Result<Self> {
        let (events, queue) = executor::event_queue(QUEUE_MAX);
        let handle = Handle::new(DriverShared {
            events: events.clone(),
            access: Arc::new(tokio::sync::watch::Sender::new(Arc::new(AccessView::of(
                member.machine(),
            )))),
            identity: Arc::new(Identity::new(member.status().member.0)),
            metrics: Arc::default(),
            published: Arc::default(),
            service: Arc::default(),
            syncs: disk.syncs(),
            peer_rtt: transport.peer_rtt.clone(),
            stats: Arc::default(),
            stopping: Arc::default(),
            stop_begun: Arc::default(),
            first_write: Arc::default(),
            file_scan: Arc::default(),
            snapshot_pacer: Default::default(),
            store: StoreClient::default(),
        });

        // Two threads run the member's jobs, so that urgent jobs do not wait behind the others.
        let mut threads = Vec::new();
        let mut start_worker = |name: &str| {
            let (jobs, queue) = std::sync::mpsc::channel();
            let disk = disk.clone().for_jobs();
            let events = events.clone();
            let thread = std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || run_worker(disk, &queue, &events))?;
            threads.push(thread);
            std::io::Result::Ok(jobs)
        };
        let jobs = JobQueues { ordered: start_worker("worker")?, urgent: start_worker("reader")? };

        let (batch_sender, responses) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(deliver_responses(responses));

        // The driver's thread runs the loop, and reports why it has ended, even after a panic.
        let (exit_sender, ending) = tokio::sync::watch::channel(None);
        let driver_handle = handle.clone();
        let thread = std::thread::Builder::new().name("driver".to_owned()).spawn(move || {
            let run = std::panic::AssertUnwindSafe(|| {
                let driver = DriverLoop::new(
                    member,
                    clock,
                    &driver_handle,
                    jobs,
                    batch_sender,
                    transport,
                    ready,
                );
                let (driver, queue) = queue.run(driver);
                driver.end(&queue)
            });
            let exit = std::panic::catch_unwind(run).unwrap_or_else(|_| {
                DriverExit::Fault("the driver panicked; see the message above".to_owned())
            });

            driver_handle.stopping.store(true, Ordering::Release);
            // The response queues will receive nothing more, so end their streams.
            driver_handle.end_streams();
            let _ = exit_sender.send(Some(exit));
        })?;
        threads.insert(0, thread);

        Ok(Self { handle, threads: Mutex::new(threads), ending })
    }

    /// Waits until the driver has ended.
    pub async fn ended(&self) -> DriverExit {
        let mut ending = self.ending.clone();
        match ending.wait_for(Option::is_some).await {
            Ok(ending) => ending.clone().unwrap_or(DriverExit::Stopped),
            Err(_) => DriverExit::Fault("the driver ended unexpectedly".to_owned()),
        }
    }

    /// Lets a running repair finish. Then, if this member is the leader, transfers leadership and
    /// waits for the transfer. Requests are still served meanwhile.
    pub async fn begin_stop(&self) {
        self.handle.stop_begun.store(true, Ordering::Release);

        let _ = tokio::time::timeout(REPAIR_TIMEOUT, async {
            while self.handle.query(Consistency::Stale, |view| view.member.is_repairing()).await
                == Ok(true)
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        let limit = tokio::time::Instant::now() + Duration::from_millis(LEADERSHIP_TRANSFER_MS);
        let leads = |view: &View<'_>| view.member.is_leader();
        if !self.handle.resign().await {
            return;
        }
        while tokio::time::Instant::now() < limit
            && self.handle.query(Consistency::Stale, leads).await == Ok(true)
        {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Writes a snapshot if that makes the next start faster, and time allows.
    pub async fn save_state(&self) {
        let save = async {
            if self
                .handle
                .query(Consistency::Stale, |view| view.member.wants_snapshot_at_stop())
                .await?
            {
                let index = self.handle.request_snapshot().await?;
                while self
                    .handle
                    .query(Consistency::Stale, |view| view.member.status().snapshot_index)
                    .await?
                    < index
                {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
            Ok::<_, RequestError>(())
        };
        let _ = tokio::time::timeout(SNAPSHOT_TIMEOUT, save).await;
    }

    /// Stops the driver and joins its threads, which releases the data directory.
    pub async fn stop(&self) -> DriverExit {
        self.handle.stopping.store(true, Ordering::Release);
        let _ = self.handle.send_waiting(DriverEvent::Stop).await;
        let ending = self.ended().await;
        let threads = std::mem::take(&mut *lock(&self.threads));
        for thread in threads {
            let _ = thread.join();
        }
        ending
    }
}

/// A worker thread: runs the disk jobs that would block the driver.
fn run_worker(mut disk: FsDisk, jobs: &Receiver<Job>, events: &LoopSender<DriverLoop>) {
    for job in jobs {
        let done = run_job(&mut disk, job);
        if events.send(DriverEvent::JobDone(done)).is_err() {
            return;
        }
    }
}

async fn deliver_responses(mut responses: tokio::sync::mpsc::UnboundedReceiver<ResponseBatch>) {
    while let Some(responses) = responses.recv().await {
        responses.deliver();
    }
}
