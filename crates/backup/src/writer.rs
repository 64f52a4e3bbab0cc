//! Keeps a backup up to date. Four loops share one `Progress`:
//!
//! - `follow` reads the log from any member into a bounded buffer.
//! - `upload` stores the buffer as a segment, once an interval, if the state has changed.
//! - `maintain` stores bases, has them verified, and only then deletes what has expired.
//! - `report` records the progress in the cluster, which raises an alarm if the reports stop.
//!
//! The process keeps nothing on disk. After a start or a lost connection, it asks for the last
//! entry again. If the member has the same one, the chain continues. Otherwise a new one begins.
//!
//! # Limits
//!
//! While the store is down, the log waits in the buffer, and then at the members. If they drop it,
//! the next chain begins after a gap.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use prost::Message as _;
use tenure_client::{AuthToken, grpc};
use tenure_machine::{Batch, SnapshotItem};
use tenure_runtime::backup::ReadOnlyDisk;
use tenure_wire::tenure::v1::{self, LogEntry, SnapshotFollowReply, SnapshotFollowRequest};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::Error;
use crate::chain::{self, Base, Chain, PART_BYTES, Segment};
use crate::replay::{decode_segment, digest_of};
use crate::store::Store;

/// How much of the log may wait in memory, and how much goes into one segment.
const BUFFER_BYTES: usize = 64 << 20;
const SEGMENT_BYTES: usize = 8 << 20;
/// The memory of a buffered entry, besides its data.
const ENTRY_BYTES: usize = 128;
/// A shorter log never causes a new base, however small the last one was.
const LOG_BYTES_MIN: u64 = 256 << 20;
/// A member sends a message at least every second, so a silent member is frozen or cut off.
const SILENCE: Duration = Duration::from_secs(3);
/// How long a message of a member may be on its way.
const POLL_MARGIN: Duration = Duration::from_millis(100);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A member writes its snapshot before it sends the first chunk, and the disk may be slow.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a part of a base is tried, before the base begins again.
const PART_ATTEMPTS: u32 = 10;
/// The longest text of an error in a report.
const ERROR_BYTES: usize = 500;

/// What the writer needs from its process.
pub trait Environment {
    /// How many members `connect` chooses from.
    fn member_count(&self) -> usize;

    /// Connects to the member with this number, and logs in.
    fn connect(&self, member: usize) -> impl Future<Output = Result<(Channel, AuthToken), Error>>;

    /// Verifies the newest two bases of a chain. That needs as much memory as a member has, so it
    /// belongs in another process.
    fn verify(&self, chain: &str) -> impl Future<Output = Result<(), Error>>;
}

/// The settings of a writer.
pub struct Options {
    /// What the cluster's status and alarms call this backup.
    pub name: String,
    /// The shortest time between two segments.
    pub interval: Duration,
    pub base_interval: Duration,
    /// How far back the backup reaches.
    pub retention: Duration,
    /// The time between two reports, and the longest pause after a failed base or verification.
    pub report_interval: Duration,
}

/// What the loops know about the current chain.
#[derive(Default)]
struct Progress {
    /// The entries that are not stored yet, and their size.
    buffer: VecDeque<LogEntry>,
    buffer_bytes: usize,
    /// The newest entry that was received, in this process or an earlier one.
    received: Option<LogEntry>,
    /// The log is uploaded if it is not stored up to this index. Entries that change nothing, such
    /// as reports, wait for a change.
    needed: u64,
    stored: u64,
    stored_time_ms: u64,
    /// The size of the segments since the chain was last listed.
    stored_bytes: u64,
    has_base: bool,
    /// Set if a member has continued the log without confirming the last checksum. That may have
    /// come from a member that was wrong, and then only a new base makes later writes restorable.
    wants_base: bool,
    /// When the buffer last had all that the member had applied.
    caught_up_at: Option<Instant>,
}

/// What the next report says.
#[derive(Default)]
struct Report {
    /// Everything that was acknowledged before this time can be restored.
    stored_at: Option<Instant>,
    /// Why each of `follow`, `upload` and `maintain` is failing, if it is.
    errors: [Option<String>; 3],
    /// The result of a verification that is not reported yet: its error, or an empty text.
    verification: Option<String>,
    is_urgent: bool,
}

/// What `maintain` remembers between its steps.
#[derive(Default)]
struct Maintenance {
    /// The newest base that has a verdict, and the verdict that the cluster should show.
    verified: Option<Base>,
    failure: Option<String>,
    /// Set from a failed verification until the base that repairs it has been verified.
    is_repairing: bool,
    may_expire: bool,
}

#[derive(Clone, Copy)]
enum Task {
    Follow,
    Upload,
    Maintain,
}

/// Keeps the backup in `store` up to date.
pub struct Writer<E> {
    store: Store,
    environment: E,
    options: Options,
    /// The member that `follow` uses, and the other loops too.
    member: Mutex<usize>,
    progress: Mutex<Progress>,
    report: Mutex<Report>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn random() -> u64 {
    getrandom::u64().expect("the system has random numbers")
}

/// Waits for a response of a member. `Err(Damaged)` means that it lacks the requested entry.
async fn response<T>(limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) if status.code() == Code::OutOfRange => Err(Error::Damaged(status.message().to_owned())),
        Ok(Err(status)) if grpc::denial(&status).is_some() => Err(Error::Setting(status.message().to_owned())),
        Ok(Err(status)) => Err(Error::Unavailable(format!("the member failed: {}", status.message()))),
        Err(_) => Err(Error::Unavailable(format!("the member sent nothing for {} s", limit.as_secs()))),
    }
}

async fn next_reply(replies: &mut Streaming<SnapshotFollowReply>) -> Result<SnapshotFollowReply, Error> {
    let ended = || Error::Unavailable("the member has ended the stream".to_owned());
    response(SILENCE, replies.message()).await?.ok_or_else(ended)
}

impl<E: Environment> Writer<E> {
    pub fn new(store: Store, environment: E, options: Options) -> Self {
        let (member, progress, report) = Default::default();
        Self { store, environment, options, member, progress, report }
    }

    /// Runs until it is dropped. It retries whatever may pass, and returns only an
    /// [`Error::Setting`] at the start, such as a wrong key or a missing permission.
    pub async fn run(&self) -> Error {
        tokio::select! {
            error = self.write_chains() => error,
            never = self.send_reports() => match never {},
        }
    }

    /// Waits until the writes that were acknowledged so far are stored, but only for a few seconds.
    /// `run` must be polled meanwhile.
    pub async fn flushed(&self) {
        let wanted = Some(Instant::now() + POLL_MARGIN);
        let stored = async {
            while lock(&self.report).stored_at < wanted {
                sleep(POLL_MARGIN).await;
            }
        };
        if timeout(STOP_TIMEOUT, stored).await.is_err() {
            tracing::warn!("stopping although the newest writes may not be stored");
        }
    }

    async fn write_chains(&self) -> Error {
        let mut broken = None;
        loop {
            let (cluster, chain) = match self.find_chain(broken.as_deref()).await {
                Ok(found) => found,
                Err(error @ Error::Setting(_)) if broken.is_none() => return error,
                Err(error) => {
                    self.record(Task::Follow, Err(&error));
                    sleep(self.options.interval).await;
                    continue;
                }
            };
            let log = async {
                let reason = self.follow(cluster).await;
                tracing::warn!("{reason}, so chain {chain} ends");
                while self.has_unstored() {
                    sleep(self.options.interval).await;
                }
            };
            tokio::select! {
                () = log => {}
                never = self.upload(&chain) => match never {},
                never = self.maintain(cluster, &chain) => match never {},
            }
            broken = Some(chain);
        }
    }

    /// Chooses the newest chain of the cluster, or a new one if that is `broken` or unusable.
    async fn find_chain(&self, broken: Option<&str>) -> Result<(u64, String), Error> {
        let cluster = self.open_log(0).await.inspect_err(|_| self.use_next_member())?.1.cluster_id;
        *lock(&self.progress) = Progress::default();
        if let Some(name) = Chain::names(&self.store, cluster).await?.pop().filter(|name| Some(&**name) != broken)
            && let Some(segment) = Chain::read(&self.store, &name).await?.last_segment
        {
            let object = segment.name(&name);
            match self.store.get(&object).await.and_then(|content| decode_segment(&object, content)) {
                Ok(mut entries) => {
                    let (received, stored, stored_time_ms) = (entries.pop(), segment.last, segment.time_ms);
                    *lock(&self.progress) = Progress { received, stored, stored_time_ms, ..Progress::default() };
                    tracing::info!("continuing chain {name} after entry {stored}");
                    return Ok((cluster, name));
                }
                Err(Error::Damaged(reason)) => tracing::warn!("{reason}, so chain {name} ends"),
                Err(error) => return Err(error),
            }
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let name = Chain::new_name(cluster, now.as_millis() as u64, random());
        tracing::info!("beginning chain {name} in {}", self.store.location());
        Ok((cluster, name))
    }

    // Following the log.

    async fn connect(&self) -> Result<(Channel, AuthToken), Error> {
        let member = *lock(&self.member);
        self.environment.connect(member).await
    }

    fn use_next_member(&self) {
        let mut member = lock(&self.member);
        *member = (*member + 1) % self.environment.member_count();
    }

    async fn open_log(&self, index: u64) -> Result<(Streaming<SnapshotFollowReply>, SnapshotFollowReply), Error> {
        let (channel, token) = self.connect().await?;
        let mut replies = response(SILENCE, grpc::stream(channel, &token, SnapshotFollowRequest { index })).await?;
        next_reply(&mut replies).await.map(|first| (replies, first))
    }

    /// Fills the buffer. Returns the reason when no member can continue the log.
    async fn follow(&self, cluster: u64) -> String {
        let (mut refusals, mut failures) = (0, 0);
        loop {
            let before = lock(&self.progress).caught_up_at;
            let Err(error) = self.follow_member(cluster).await;
            if lock(&self.progress).caught_up_at != before {
                (refusals, failures) = (0, 0);
            }
            // Another member may have kept more of the log.
            refusals += usize::from(matches!(error, Error::Damaged(_)));
            if refusals >= self.environment.member_count() {
                return error.to_string();
            }
            self.record(Task::Follow, Err(&error));
            self.use_next_member();
            failures += 1;
            if failures % self.environment.member_count() == 0 {
                sleep(self.options.interval / 4).await;
            }
        }
    }

    async fn follow_member(&self, cluster: u64) -> Result<Infallible, Error> {
        let last = lock(&self.progress).received.clone();
        let (mut replies, mut reply) = self.open_log(last.as_ref().map_or(0, |entry| entry.index)).await?;
        if reply.cluster_id != cluster {
            return Err(Error::Damaged("the member belongs to another cluster".to_owned()));
        }
        if let Some(last) = last {
            if reply.entries.first().map(digest_of) != Some(digest_of(&last)) {
                return Err(Error::Damaged(format!("the cluster now has another entry {}", last.index)));
            }
            match (reply.entries.remove(0).checksum, last.checksum) {
                (Some(theirs), Some(ours)) if theirs == ours => {}
                (Some(_), Some(_)) => {
                    return Err(Error::Damaged(format!(
                        "the cluster now has another state after entry {}",
                        last.index
                    )));
                }
                _ => lock(&self.progress).wants_base = true,
            }
        }
        self.record(Task::Follow, Ok(()));
        loop {
            lock(&self.progress).receive(reply);
            while lock(&self.progress).buffer_bytes >= BUFFER_BYTES {
                sleep(self.options.interval / 10).await;
            }
            reply = next_reply(&mut replies).await?;
        }
    }

    // Storing the log.

    fn has_unstored(&self) -> bool {
        let progress = lock(&self.progress);
        progress.stored < progress.needed && !progress.buffer.is_empty()
    }

    async fn upload(&self, chain: &str) -> Infallible {
        let writer = random();
        loop {
            let (began, caught_up_at) = (Instant::now(), lock(&self.progress).caught_up_at);
            let needed = lock(&self.progress).needed;
            let mut result = Ok(());
            while result.is_ok() && self.has_unstored() && lock(&self.progress).stored < needed {
                result = self.put_segment(chain, writer).await;
            }
            if result.is_ok() && lock(&self.progress).has_base && caught_up_at.is_some() {
                let mut report = lock(&self.report);
                // The first one may end an alarm.
                let was_stale = report.stored_at.is_none_or(|at| at.elapsed() > self.options.report_interval);
                report.is_urgent |= was_stale && report.stored_at != caught_up_at;
                report.stored_at = caught_up_at;
            }
            self.record(Task::Upload, result.as_ref().copied());
            tokio::time::sleep_until(began + self.options.interval).await;
        }
    }

    async fn put_segment(&self, chain: &str, writer: u64) -> Result<(), Error> {
        let (entries, earlier_ms) = {
            let (progress, mut bytes) = (lock(&self.progress), 0);
            let mut entries = Vec::new();
            for entry in &progress.buffer {
                entries.push(entry.clone());
                bytes += size_of_entry(entry);
                if bytes >= SEGMENT_BYTES {
                    break;
                }
            }
            (entries, progress.stored_time_ms)
        };
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let time_ms = entries.iter().rev().find_map(|it| Batch::time_of(&it.data)).map_or(earlier_ms, |time| time.0);
        let segment = Segment { first: first.index, last: last.index, time_ms, writer, bytes: 0 };
        let (count, size) = (entries.len(), entries.iter().map(size_of_entry).sum::<usize>());
        let content = SnapshotFollowReply { entries, ..Default::default() }.encode_to_vec();
        self.store.put(&segment.name(chain), &content).await?;
        let mut progress = lock(&self.progress);
        progress.buffer.drain(..count);
        progress.buffer_bytes -= size;
        progress.stored_bytes += content.len() as u64;
        (progress.stored, progress.stored_time_ms) = (segment.last, time_ms);
        Ok(())
    }

    // Bases, verification and expiry.

    async fn maintain(&self, cluster: u64, name: &str) -> Infallible {
        // A base must not be older than the first entry of the chain.
        while lock(&self.progress).received.is_none() {
            sleep(self.options.interval / 10).await;
        }
        let (mut state, mut pause) = (Maintenance::default(), self.options.interval);
        loop {
            let result = self.maintain_once(cluster, name, &mut state).await;
            self.record(Task::Maintain, result.as_ref().copied());
            let has_lasted = pause >= self.options.report_interval;
            if let Err(error) = result {
                // The log may still be stored, so no other alarm would show this.
                if has_lasted {
                    self.report_failure(Some(error.to_string()));
                }
                sleep(pause).await;
                pause = (2 * pause).min(self.options.report_interval);
            } else {
                if has_lasted && state.verified.is_some() {
                    self.report_failure(state.failure.clone());
                }
                pause = self.options.interval;
            }
        }
    }

    /// Takes the next step, or waits until one may be due.
    async fn maintain_once(&self, cluster: u64, name: &str, state: &mut Maintenance) -> Result<(), Error> {
        lock(&self.progress).stored_bytes = 0;
        let chain = Chain::read(&self.store, name).await?;
        lock(&self.progress).has_base = !chain.bases.is_empty();
        let Some(&base) = chain.bases.last() else { return self.put_base(cluster, name).await };
        let is_due = || {
            let progress = lock(&self.progress);
            let age = Duration::from_millis(progress.stored_time_ms.saturating_sub(base.time_ms));
            let log_bytes = chain.log_bytes + progress.stored_bytes;
            progress.wants_base || age >= self.options.base_interval || log_bytes > base.bytes.max(LOG_BYTES_MIN)
        };
        if state.verified != Some(base) {
            self.verify(name, base, state).await?;
        }
        let expired = match state.may_expire {
            true => chain::expire(&self.store, cluster, &chain, self.options.retention.as_millis() as u64).await,
            false => Ok(()),
        };
        let has_expired = state.may_expire && expired.is_ok();
        state.may_expire &= !has_expired;
        // A store that refuses deletions must still get new bases.
        if is_due() {
            self.put_base(cluster, name).await?;
            return expired;
        }
        if has_expired || expired.is_err() {
            return expired;
        }
        // The chain is listed again before a base, because another process may have stored one.
        let mut checked_at = Instant::now();
        while !is_due() {
            sleep(self.options.interval).await;
            // If the store was emptied or unmounted, the new segments alone would be useless.
            if checked_at.elapsed() >= self.options.report_interval {
                checked_at = Instant::now();
                if let Err(Error::Damaged(reason)) = self.store.get(&base.name(name)).await {
                    tracing::error!("the newest base is lost: {reason}");
                    state.verified = None;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Verifies the newest base. Fails only if that should be tried again.
    async fn verify(&self, chain: &str, base: Base, state: &mut Maintenance) -> Result<(), Error> {
        state.may_expire = false;
        let was_repairing = state.is_repairing;
        match self.environment.verify(chain).await {
            Err(error @ Error::Unavailable(_)) => return Err(error),
            // The failure stays visible until the next regular base.
            Ok(()) if was_repairing => state.is_repairing = false,
            Ok(()) => {
                tracing::info!("the base at revision {} is verified", base.revision);
                (state.failure, state.may_expire) = (None, true);
            }
            Err(error) => {
                tracing::error!("the verification has failed: {error}");
                // One new base makes the newest writes restorable. More would only fill the store.
                state.is_repairing = !was_repairing;
                lock(&self.progress).wants_base |= state.is_repairing;
                state.failure = Some(format!("verification: {error}"));
            }
        }
        state.verified = Some(base);
        self.report_failure(state.failure.clone());
        Ok(())
    }

    async fn put_base(&self, cluster: u64, chain: &str) -> Result<(), Error> {
        let mut base = Base { writer: random(), ..Base::default() };
        let was_wanted = std::mem::take(&mut lock(&self.progress).wants_base);
        let mut result = self.put_parts(cluster, chain, &mut base).await;
        if result.is_ok() {
            // The log must reach the base, or the previous base could not be compared with it.
            while lock(&self.progress).need(base.index) {
                sleep(self.options.interval / 10).await;
            }
            result = self.put_part(&base.name(chain), &[]).await;
        } else {
            // They would take space from the log. Any that remain expire later.
            for number in 0..base.bytes / PART_BYTES {
                let _ = self.store.delete(&base.part_name(chain, number)).await;
            }
        }
        lock(&self.progress).wants_base |= was_wanted && result.is_err();
        result.inspect(|()| tracing::info!("stored a base of {} bytes, at revision {}", base.bytes, base.revision))
    }

    async fn put_parts(&self, cluster: u64, chain: &str, base: &mut Base) -> Result<(), Error> {
        let (channel, token) = self.connect().await?;
        let request = v1::SnapshotSaveRequest { stale: false };
        let mut chunks = response(CHUNK_TIMEOUT, grpc::stream(channel, &token, request)).await?;
        let (mut buffer, mut is_complete) = (Vec::new(), false);
        while !is_complete || !buffer.is_empty() {
            while !is_complete && buffer.len() < PART_BYTES as usize {
                let chunk = response(CHUNK_TIMEOUT, chunks.message()).await?;
                let chunk = chunk.ok_or_else(|| Error::Unavailable("the base has ended early".to_owned()))?;
                buffer.extend_from_slice(&chunk.bytes);
                is_complete = chunk.total_bytes > 0;
            }
            let rest = buffer.split_off(buffer.len().min(PART_BYTES as usize));
            let part = std::mem::replace(&mut buffer, rest);
            if base.bytes == 0 {
                read_header(base, cluster, &part)?;
            }
            self.put_part(&base.part_name(chain, base.bytes / PART_BYTES), &part).await?;
            base.bytes += part.len() as u64;
        }
        Ok(())
    }

    async fn put_part(&self, name: &str, content: &[u8]) -> Result<(), Error> {
        for _ in 1..PART_ATTEMPTS {
            let Err(error) = self.store.put(name, content).await else { return Ok(()) };
            self.record(Task::Maintain, Err(&error));
            sleep(self.options.interval).await;
        }
        self.store.put(name, content).await
    }

    // Reports.

    /// Logs when a loop begins to fail or recovers, and keeps the error for the next report.
    fn record(&self, task: Task, result: Result<(), &Error>) {
        let error = &mut lock(&self.report).errors[task as usize];
        let activity = ["reading the log", "storing the log", "storing and verifying bases"][task as usize];
        match (std::mem::replace(error, result.err().map(Error::to_string)), result) {
            (None, Err(error)) => tracing::warn!("{activity} fails, and is retried: {error}"),
            (Some(_), Ok(())) => tracing::info!("{activity} works again"),
            _ => {}
        }
    }

    /// Raises the alarm for a failed backup, or ends it.
    fn report_failure(&self, failure: Option<String>) {
        let mut report = lock(&self.report);
        (report.verification, report.is_urgent) = (Some(failure.unwrap_or_default()), true);
    }

    async fn send_reports(&self) -> Infallible {
        let mut due_at = Instant::now();
        loop {
            if std::mem::take(&mut lock(&self.report).is_urgent) || Instant::now() >= due_at {
                let result = self.send_report().await;
                let pause = if result.is_ok() { self.options.report_interval } else { 5 * self.options.interval };
                result.unwrap_or_else(|error| tracing::warn!("cannot report to the cluster: {error}"));
                due_at = Instant::now() + pause;
            }
            sleep(self.options.interval).await;
        }
    }

    async fn send_report(&self) -> Result<(), Error> {
        let (channel, token) = self.connect().await?;
        let brief = |text: &String| text[..text.floor_char_boundary(ERROR_BYTES)].replace(char::is_control, " ");
        let (request, verification) = {
            let report = lock(&self.report);
            let request = v1::BackupReportRequest {
                name: self.options.name.clone(),
                lag_ms: report.stored_at.map(|at| at.elapsed().as_millis() as u64),
                error: report.errors.iter().flatten().next().map(brief).unwrap_or_default(),
                verification_error: report.verification.as_ref().map(brief),
                ..Default::default()
            };
            (request, report.verification.clone())
        };
        response(SILENCE, grpc::call(channel, &token, request)).await?;
        lock(&self.report).verification.take_if(|newest| Some(&*newest) == verification.as_ref());
        Ok(())
    }
}

impl Progress {
    fn receive(&mut self, reply: SnapshotFollowReply) {
        for entry in reply.entries {
            let previous = self.received.as_ref().and_then(|it| it.checksum);
            self.buffer_bytes += size_of_entry(&entry);
            if entry.checksum.is_none() || entry.checksum != previous || self.buffer_bytes >= SEGMENT_BYTES {
                self.need(entry.index);
            }
            self.received = Some(entry.clone());
            self.buffer.push_back(entry);
        }
        if self.received.as_ref().is_some_and(|entry| entry.index >= reply.applied_index) {
            self.caught_up_at = Some(Instant::now());
        }
    }

    /// Has the log stored up to `index`, and returns whether that is still to come.
    fn need(&mut self, index: u64) -> bool {
        self.needed = self.needed.max(index);
        self.stored < index
    }
}

fn size_of_entry(entry: &LogEntry) -> usize {
    entry.data.len() + ENTRY_BYTES
}

/// Describes a base by the header of its snapshot, which is in its first part.
fn read_header(base: &mut Base, expected: u64, part: &[u8]) -> Result<(), Error> {
    let mut header = None;
    // Reading ends with an error after the first block.
    let _ = tenure_replica::read_blocks(&mut ReadOnlyDisk::Bytes(part.to_vec()), "", |_, block| {
        let _ = SnapshotItem::for_each(block, |item| header = Some(item));
        Err(String::new())
    });
    match header {
        Some(SnapshotItem::State { position, revision, wall, cluster, .. }) if cluster == expected => {
            (base.index, base.time_ms, base.revision) = (position.index.0, wall.0, revision.0);
            Ok(())
        }
        _ => Err(Error::Unavailable("the member has sent a damaged base, or that of another cluster".to_owned())),
    }
}
