//! The workloads over the etcd API. Nearly all are closed loops: a client sends a request, waits
//! for the response, and sends the next.

use crate::measure::{Histogram, RunStats, Window};
use crate::rpc::{Rpc, Stream, frame};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::etcd::v3lockpb;

/// The servers, and how much load they get.
pub(crate) struct Target {
    /// One endpoint per member. The clients are spread evenly over them.
    pub(crate) endpoints: Vec<String>,
    /// The processes whose CPU time is measured.
    pub(crate) pids: Vec<u32>,
    pub(crate) clients: usize,
    pub(crate) duration: Duration,
    pub(crate) value_bytes: usize,
    pub(crate) keys: u64,
}

impl Target {
    /// The endpoint of the `i`-th client.
    pub(crate) fn endpoint(&self, i: usize) -> &str {
        &self.endpoints[i % self.endpoints.len()]
    }
}

/// A cheap random number generator (xorshift64*). With the same seed, every server gets the same
/// load.
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Generates incompressible random bytes.
    pub(crate) fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut b = Vec::with_capacity(len + 8);
        while b.len() < len {
            b.extend_from_slice(&self.next().to_le_bytes());
        }
        b.truncate(len);
        b
    }
}

/// The `n`-th key of the benchmark, 24 bytes.
pub(crate) fn key(n: u64) -> String {
    format!("bench/{n:018}")
}

pub(crate) trait Load: Send + 'static {
    /// Performs one operation and waits for its response.
    fn operate(&mut self) -> impl Future<Output = Result<()>> + Send;
}

/// Runs every client in a closed loop: a short warm-up, then the measured window.
pub(crate) async fn closed_loop<C: Load>(target: &Target, clients: Vec<C>) -> Result<RunStats> {
    Ok(closed_loop_during(target, clients, tokio::time::sleep(target.duration)).await?.0)
}

/// Like `closed_loop`, but measures for as long as `work` runs.
async fn closed_loop_during<C: Load, T>(
    target: &Target,
    clients: Vec<C>,
    work: impl Future<Output = T>,
) -> Result<(RunStats, T)> {
    let measuring = Arc::new(AtomicBool::new(false));
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for client in clients {
        tasks.push(tokio::spawn(run_client(client, measuring.clone(), stop.clone())));
    }

    let warm_up = (target.duration / 5).min(Duration::from_millis(500));
    tokio::time::sleep(warm_up).await;

    let window = Window::open(&target.pids)?;
    measuring.store(true, Ordering::Relaxed);
    let output = work.await;
    measuring.store(false, Ordering::Relaxed);
    let mut stats = window.close(Histogram::new(), 0, 0)?;
    stop.store(true, Ordering::Relaxed);

    // Add up the clients. The fewest and most operations of any client show how fair the server is.
    let mut fewest = u64::MAX;
    let mut most = 0;
    let mut last_error = None;
    for task in tasks {
        let client = task.await?;
        let operations = client.latencies.count();
        stats.latencies.merge(&client.latencies);
        stats.errors += client.errors;
        fewest = fewest.min(operations);
        most = most.max(operations);

        if let Some(error) = client.last_error {
            if operations == 0 {
                return Err(error.context("a client never got a response"));
            }
            last_error = Some(error);
        }
    }

    if let Some(error) = last_error {
        eprintln!("{} operations failed, the last one by: {error:#}", stats.errors);
    }
    stats.operations = stats.latencies.count();
    stats.fairness = Some((most, fewest));
    Ok((stats, output))
}

struct ClientStats {
    latencies: Histogram,
    errors: u64,
    last_error: Option<anyhow::Error>,
}

/// Repeats the client's operation until `stop` is set. Latencies count only while `measuring` is
/// set, but errors always count.
async fn run_client(
    mut client: impl Load,
    measuring: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
) -> ClientStats {
    let mut stats = ClientStats { latencies: Histogram::new(), errors: 0, last_error: None };
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        match client.operate().await {
            Ok(()) if measuring.load(Ordering::Relaxed) => stats.latencies.add(began.elapsed()),
            Ok(()) => {}
            Err(error) => {
                stats.errors += 1;
                stats.last_error = Some(error);
                // Back off, so that a rejected client does not take CPU time from the server.
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }
    stats
}

struct PutClient {
    rpc: Rpc,
    rng: Rng,
    keys: u64,
    value: Bytes,
}

impl Load for PutClient {
    async fn operate(&mut self) -> Result<()> {
        let request = pb::PutRequest {
            key: key(self.rng.next() % self.keys).into(),
            value: self.value.clone(),
            ..Default::default()
        };
        self.rpc.undecoded(&request).await.map(drop)
    }
}

/// Measures puts over the etcd API, with one connection per client.
pub(crate) async fn put(target: &Target) -> Result<RunStats> {
    Ok(put_during(target, tokio::time::sleep(target.duration)).await?.0)
}

/// Like `put`, but measures for as long as `work` runs.
pub(crate) async fn put_during<T>(
    target: &Target,
    work: impl Future<Output = T>,
) -> Result<(RunStats, T)> {
    let mut clients = Vec::new();
    for i in 0..target.clients {
        let mut rng = Rng::new(i as u64 + 1);
        let value = rng.bytes(target.value_bytes).into();
        clients.push(PutClient {
            rpc: Rpc::connect(target.endpoint(i)).await?,
            rng,
            keys: target.keys,
            value,
        });
    }
    closed_loop_during(target, clients, work).await
}

struct GetClient {
    rpc: Rpc,
    rng: Rng,
    keys: u64,
}

impl Load for GetClient {
    async fn operate(&mut self) -> Result<()> {
        let request =
            pb::RangeRequest { key: key(self.rng.next() % self.keys).into(), ..Default::default() };
        let response = self.rpc.unary(&request).await?;
        ensure!(response.kvs.len() == 1, "a key is missing");
        Ok(())
    }
}

/// Measures linearizable gets of existing keys over the etcd API.
pub(crate) async fn get(target: &Target) -> Result<RunStats> {
    let mut clients = Vec::new();
    for i in 0..target.clients {
        clients.push(GetClient {
            rpc: Rpc::connect(target.endpoint(i)).await?,
            rng: Rng::new(i as u64 + 1),
            keys: target.keys,
        });
    }
    closed_loop(target, clients).await
}

struct RangeClient {
    rpc: Rpc,
    request: pb::RangeRequest,
}

impl Load for RangeClient {
    async fn operate(&mut self) -> Result<()> {
        self.rpc.undecoded(&self.request).await.map(drop)
    }
}

/// Measures range reads of `keys` keys. Each key counts as an operation.
pub(crate) async fn range(target: &Target, keys: u64) -> Result<RunStats> {
    let request =
        pb::RangeRequest { key: key(0).into(), range_end: key(keys).into(), ..Default::default() };
    let response = Rpc::connect(target.endpoint(0)).await?.unary(&request).await?;
    ensure!(
        response.kvs.len() as u64 == keys,
        "the range holds {} keys, not {keys}",
        response.kvs.len()
    );
    let mut clients = Vec::new();
    for i in 0..target.clients {
        clients.push(RangeClient {
            rpc: Rpc::connect(target.endpoint(i)).await?,
            request: request.clone(),
        });
    }
    let mut stats = closed_loop(target, clients).await?;
    stats.operations *= keys;
    Ok(stats)
}

/// Writes keys `0..keys`, 100 per transaction. Returns the elapsed seconds.
pub(crate) async fn fill(endpoint: &str, keys: u64, value_bytes: usize) -> Result<f64> {
    const CONNECTIONS: u64 = 16;
    let began = Instant::now();
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(Rpc::connect(endpoint).await?);
    }
    in_parallel(keys.div_ceil(100), CONNECTIONS, move |n| {
        let mut rpc = connections[(n % CONNECTIONS) as usize].clone();
        async move {
            let mut rng = Rng::new(n + 77);
            let hundred = n * 100..keys.min(n * 100 + 100);
            let success =
                hundred.map(|n| put_op(key(n).into(), rng.bytes(value_bytes).into(), 0)).collect();
            rpc.unary(&pb::TxnRequest { success, ..Default::default() }).await?;
            Ok(())
        }
    })
    .await?;
    Ok(began.elapsed().as_secs_f64())
}

/// Runs `work` for each number in `0..count`, spread over `tasks` tasks.
pub(crate) async fn in_parallel<F, R>(count: u64, tasks: u64, work: F) -> Result<()>
where
    F: Fn(u64) -> R + Clone + Send + 'static,
    R: Future<Output = Result<()>> + Send,
{
    let mut running = tokio::task::JoinSet::new();
    for first in 0..tasks {
        let work = work.clone();
        running.spawn(async move {
            for n in (first..count).step_by(tasks as usize) {
                work(n).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    Ok(())
}

fn put_op(key: Bytes, value: Bytes, lease: i64) -> pb::RequestOp {
    let put = pb::PutRequest { key, value, lease, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

/// The lock of etcd's Go package `concurrency`. Each client creates a key below the prefix of the
/// lock, bound to its lease. The key with the lowest create revision holds the lock; every other
/// client waits for the deletion of the key before its own.
struct RecipeMutex {
    rpc: Rpc,
    prefix: String,
    lease: i64,
}

impl RecipeMutex {
    fn my_key(&self) -> String {
        format!("{}/{:x}", self.prefix, self.lease)
    }

    /// Locks as etcd's Go client does: each contender creates a key under the prefix, and the
    /// oldest key owns the lock.
    async fn lock(&mut self) -> Result<()> {
        // One transaction creates our key, or reads it if it exists, and finds the oldest key.
        let mine: Bytes = self.my_key().into();
        let absent = pb::Compare {
            result: pb::compare::CompareResult::Equal as i32,
            target: pb::compare::CompareTarget::Create as i32,
            key: mine.clone(),
            target_union: Some(pb::compare::TargetUnion::CreateRevision(0)),
            ..Default::default()
        };
        let range = |request| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestRange(request)),
        };
        let oldest = pb::RangeRequest {
            key: self.prefix.clone().into(),
            range_end: prefix_end(&self.prefix),
            sort_order: pb::range_request::SortOrder::Ascend as i32,
            sort_target: pb::range_request::SortTarget::Create as i32,
            limit: 1,
            ..Default::default()
        };
        let txn = pb::TxnRequest {
            compare: vec![absent],
            success: vec![put_op(mine.clone(), Bytes::new(), self.lease), range(oldest.clone())],
            failure: vec![
                range(pb::RangeRequest { key: mine.clone(), ..Default::default() }),
                range(oldest),
            ],
        };
        let response = self.rpc.unary(&txn).await?;

        // The revision that created our key is our position in the queue.
        let mut my_revision = response.header.as_ref().context("no header")?.revision;
        let ranges: Vec<_> = response
            .responses
            .iter()
            .filter_map(|r| match &r.response {
                Some(pb::response_op::Response::ResponseRange(r)) => Some(r),
                _ => None,
            })
            .collect();
        if !response.succeeded {
            my_revision = ranges[0].kvs[0].create_revision;
        }

        let owner = ranges.last().context("no owner range")?;
        if owner.kvs.is_empty() || owner.kvs[0].create_revision == my_revision {
            return Ok(());
        }
        self.wait_for_predecessors(my_revision).await?;

        // Like etcd's Go client, check that the lease did not expire during the wait.
        let response =
            self.rpc.unary(&pb::RangeRequest { key: mine, ..Default::default() }).await?;
        ensure!(response.kvs.len() == 1, "the lease ended while waiting");
        Ok(())
    }

    async fn wait_for_predecessors(&mut self, my_revision: i64) -> Result<()> {
        loop {
            let last = pb::RangeRequest {
                key: format!("{}/", self.prefix).into(),
                range_end: prefix_end(&format!("{}/", self.prefix)),
                sort_order: pb::range_request::SortOrder::Descend as i32,
                sort_target: pb::range_request::SortTarget::Create as i32,
                limit: 1,
                max_create_revision: my_revision - 1,
                ..Default::default()
            };
            let response = self.rpc.unary(&last).await?;
            let Some(before) = response.kvs.first() else { return Ok(()) };
            let from = response.header.as_ref().context("no header")?.revision;
            self.wait_for_deletion(before.key.clone(), from).await?;
        }
    }

    async fn wait_for_deletion(&mut self, key: Bytes, from: i64) -> Result<()> {
        let mut stream = self.rpc.stream::<pb::WatchRequest>().await?;
        stream.send(&create_watch(key, Bytes::new(), from, 0))?;
        while let Some(response) = stream.receive.next::<pb::WatchResponse>().await? {
            if response.events.iter().any(|e| e.r#type == 1) {
                return Ok(());
            }
        }
        anyhow::bail!("the watch ended")
    }
}

impl Load for RecipeMutex {
    async fn operate(&mut self) -> Result<()> {
        self.lock().await?;
        let delete = pb::DeleteRangeRequest { key: self.my_key().into(), ..Default::default() };
        self.rpc.unary(&delete).await?;
        Ok(())
    }
}

/// Whether the clients compete for one lock, or each has its own.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Locks {
    Shared,
    PerClient,
}

/// Measures lock acquire and release using the recipe from etcd's Go client. With `Locks::Shared`,
/// all clients contend for one lock.
pub(crate) async fn recipe_mutex(target: &Target, locks: Locks) -> Result<RunStats> {
    let mut clients = Vec::new();
    for i in 0..target.clients {
        let mut rpc = Rpc::connect(target.endpoint(i)).await?;
        let lease = grant(&mut rpc, 60).await?;
        let prefix = if locks == Locks::Shared {
            "bench-mutex/hot".to_owned()
        } else {
            format!("bench-mutex/own{i}")
        };
        clients.push(RecipeMutex { rpc, prefix, lease });
    }
    closed_loop(target, clients).await
}

struct LockRpc {
    rpc: Rpc,
    name: Bytes,
    lease: i64,
}

impl Load for LockRpc {
    async fn operate(&mut self) -> Result<()> {
        let response = self
            .rpc
            .unary(&v3lockpb::LockRequest { name: self.name.clone(), lease: self.lease })
            .await?;
        self.rpc.unary(&v3lockpb::UnlockRequest { key: response.key }).await?;
        Ok(())
    }
}

/// Measures acquire and release of a single lock using etcd's Lock service.
pub(crate) async fn lock_rpc(target: &Target) -> Result<RunStats> {
    let mut clients = Vec::new();
    for i in 0..target.clients {
        let mut rpc = Rpc::connect(target.endpoint(i)).await?;
        let lease = grant(&mut rpc, 60).await?;
        clients.push(LockRpc { rpc, name: "bench-lock-rpc".into(), lease });
    }
    closed_loop(target, clients).await
}

pub(crate) async fn grant(rpc: &mut Rpc, ttl_seconds: i64) -> Result<i64> {
    let response = rpc.unary(&pb::LeaseGrantRequest { ttl: ttl_seconds, id: 0 }).await?;
    ensure!(response.error.is_empty(), "the lease was refused: {}", response.error);
    Ok(response.id)
}

pub(crate) fn create_watch(
    key: Bytes,
    range_end: Bytes,
    start_revision: i64,
    watch_id: i64,
) -> pb::WatchRequest {
    let create =
        pb::WatchCreateRequest { key, range_end, start_revision, watch_id, ..Default::default() };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}

pub(crate) fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// Runs `watchers` watchers of one key on 100 connections. The next put is sent once all of them
/// have received the previous event. Each event counts as an operation, and its latency is measured
/// from before the put.
pub(crate) async fn watch_fan_out(target: &Target, watchers: usize) -> Result<RunStats> {
    let connections = 100.min(watchers);
    let received = Arc::new(AtomicU64::new(0));
    let all_received = Arc::new(tokio::sync::Notify::new());
    let began = Instant::now();
    // When the latest put was sent, in nanoseconds since `began`.
    let sent_at = Arc::new(AtomicU64::new(0));
    // The total number of events at which every watcher has received the latest put.
    let goal = Arc::new(AtomicU64::new(u64::MAX));
    let hot: Bytes = "bench-watch/hot".into();

    // Each connection has a task that counts its events, and wakes the writer at the `goal`.
    let mut tasks = Vec::new();
    let (stop, stopping) = tokio::sync::watch::channel(false);
    for connection in 0..connections {
        let mut rpc = Rpc::connect(target.endpoint(connection)).await?;
        let share = watchers / connections + usize::from(connection < watchers % connections);
        let stream = open_watches(&mut rpc, &hot, share).await?;

        let received = received.clone();
        let all_received = all_received.clone();
        let sent_at = sent_at.clone();
        let goal = goal.clone();
        let mut stopping = stopping.clone();
        tasks.push(tokio::spawn(async move {
            // Keep both halves of the stream: if the sending half is dropped, the server ends the
            // watches.
            let mut stream = stream;
            let mut latencies = Histogram::new();
            loop {
                let message = tokio::select! {
                    m = stream.receive.next_bytes() => m,
                    _ = stopping.changed() => return latencies,
                };
                let Ok(Some(_)) = message else { return latencies };

                let delay = began.elapsed().as_nanos() as u64 - sent_at.load(Ordering::Relaxed);
                latencies.add(Duration::from_nanos(delay));
                let total = received.fetch_add(1, Ordering::Relaxed) + 1;
                if total >= goal.load(Ordering::Relaxed) {
                    all_received.notify_one();
                }
            }
        }));
    }

    // Write the key, wait until every watcher has the event, and repeat.
    let mut rpc = Rpc::connect(target.endpoint(0)).await?;
    let value: Bytes = Rng::new(5).bytes(target.value_bytes).into();
    let window = Window::open(&target.pids)?;
    let mut puts = 0u64;
    while window.elapsed() < target.duration {
        puts += 1;
        goal.store(puts * watchers as u64, Ordering::Relaxed);
        sent_at.store(began.elapsed().as_nanos() as u64, Ordering::Relaxed);
        let request =
            pb::PutRequest { key: hot.clone(), value: value.clone(), ..Default::default() };
        rpc.unary(&request).await?;

        while received.load(Ordering::Relaxed) < puts * watchers as u64 {
            tokio::time::timeout(Duration::from_secs(30), all_received.notified())
                .await
                .context("events were lost")?;
        }
    }

    let operations = received.load(Ordering::Relaxed);
    let mut stats = window.close(Histogram::new(), operations, 0)?;
    stop.send_replace(true);
    for task in tasks {
        stats.latencies.merge(&task.await?);
    }
    Ok(stats)
}

/// Opens a stream with `count` watches of `key`, and waits until the server has confirmed them.
async fn open_watches(rpc: &mut Rpc, key: &Bytes, count: usize) -> Result<Stream> {
    let mut stream = rpc.stream::<pb::WatchRequest>().await?;
    for id in 0..count {
        stream.send(&create_watch(key.clone(), Bytes::new(), 0, id as i64 + 1))?;
    }

    for _ in 0..count {
        let response: pb::WatchResponse =
            stream.receive.next().await?.context("the watch ended")?;
        ensure!(
            response.created && !response.canceled,
            "a watch was refused: {}",
            response.cancel_reason
        );
    }
    Ok(stream)
}

/// Keeps `leases` leases alive over a few streams, renewing each every 20 s. Each keep-alive
/// response counts as an operation.
pub(crate) async fn leases(target: &Target, leases: u64, ttl_seconds: i64) -> Result<RunStats> {
    let streams = 16;
    let renewed = Arc::new(AtomicU64::new(0));
    let lost = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    let ready = Arc::new(tokio::sync::Barrier::new(streams + 1));

    // Each stream's task grants its share of the leases, and renews them until `stop` is set.
    for stream in 0..streams {
        let endpoint = target.endpoint(stream).to_owned();
        let renewed = renewed.clone();
        let lost = lost.clone();
        let stop = stop.clone();
        let ready = ready.clone();
        tasks.push(tokio::spawn(async move {
            let mut rpc = Rpc::connect(&endpoint).await?;
            let ids = grant_many(&rpc, leases / streams as u64, ttl_seconds).await?;
            let Stream { mut send, mut receive } =
                rpc.stream::<pb::LeaseKeepAliveRequest>().await?;
            ready.wait().await;

            // Count the responses. One without a TTL means that the lease has expired.
            let reader = tokio::spawn(async move {
                while let Ok(Some(response)) = receive.next::<pb::LeaseKeepAliveResponse>().await {
                    renewed.fetch_add(1, Ordering::Relaxed);
                    if response.ttl <= 0 {
                        lost.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });

            // Spread this stream's keep-alives over 20 s, in 1,000 ticks of 20 ms.
            let per_tick = (ids.len() / 1000).max(1);
            let mut next = stream * 7 % ids.len().max(1);
            let mut ticks = tokio::time::interval(Duration::from_millis(20));
            while !stop.load(Ordering::Relaxed) {
                ticks.tick().await;
                for _ in 0..per_tick {
                    next = (next + 1) % ids.len();
                    send.send_data(frame(&pb::LeaseKeepAliveRequest { id: ids[next] }), false)?;
                }
            }
            reader.abort();
            anyhow::Ok(())
        }));
    }

    // Measure once all streams have their leases and have been renewing for a second.
    ready.wait().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = renewed.load(Ordering::Relaxed);
    let window = Window::open(&target.pids)?;
    tokio::time::sleep(target.duration).await;
    let operations = renewed.load(Ordering::Relaxed) - before;
    let stats = window.close(Histogram::new(), operations, lost.load(Ordering::Relaxed))?;

    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await??;
    }
    Ok(stats)
}

/// Grants `count` leases, 32 at a time, so that the setup does not take longer than the
/// measurement. Returns their ids.
async fn grant_many(rpc: &Rpc, count: u64, ttl_seconds: i64) -> Result<Vec<i64>> {
    let mut ids = Vec::new();
    for first in (0..count).step_by(32) {
        let mut inflight = tokio::task::JoinSet::new();
        for _ in first..count.min(first + 32) {
            let mut rpc = rpc.clone();
            inflight.spawn(async move { grant(&mut rpc, ttl_seconds).await });
        }
        while let Some(id) = inflight.join_next().await {
            ids.push(id??);
        }
    }
    Ok(ids)
}
