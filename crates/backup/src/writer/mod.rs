//! Keeps a backup up to date. Five loops share one `Progress`:
//!
//! - `follow` reads the log from any member into a bounded buffer.
//! - `upload` stores the buffer as a segment, once an interval, if the state has changed.
//! - `maintain` stores bases, has them verified, and only then deletes what has expired.
//! - `watch_store` lists the newest base and its log. If anything is missing, a new base follows.
//! - `report` records the progress in the cluster, which raises an alarm if the reports stop.
//!
//! The process keeps nothing on disk. After a start or a lost connection, it asks for the last
//! entry again. If the member has the same one, the chain continues. Otherwise a new one begins.
//! Before that, it reports each chain with entries that the cluster lacks: see `comparison.rs`.
//!
//! A location belongs to the cluster whose base it has. Any other cluster gets an alarm. One that
//! was founded in place of the followed cluster also holds new work back: see `successor.rs`.
//!
//! # Limits
//!
//! While the store is down, the log waits in the buffer, and then at the members. If they drop it,
//! the next chain begins after a gap.

mod comparison;
mod successor;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::select_all;
use prost::Message as _;
use tenure_client::{AuthToken, grpc};
use tenure_machine::{BACKUP_WAIT_MS, Batch, SnapshotItem};
use tenure_runtime::backup::ReadOnlyDisk;
use tenure_runtime::clock::unix_ms;
use tenure_wire::Method;
use tenure_wire::tenure::v1::{self, LogEntry, SnapshotFollowReply, SnapshotFollowRequest};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use self::comparison::{forked_at, newest_restart};
use self::successor::Followed;
use crate::Error;
use crate::chain::{self, Base, Chain, Clocks, Segment};
use crate::expiry::{self, Verified};
use crate::forks::has_two_histories;
use crate::object_storage::Store;
use crate::replay::{decode_segment, digest_of};
use crate::revocations;

/// How much of the log may wait in memory, and how much goes into one segment.
const BUFFER_BYTES: usize = 64 << 20;
const SEGMENT_BYTES: usize = 8 << 20;
/// A part of a base ends at this size, or where a file ends.
const PART_BYTES: usize = 8 << 20;
/// A member sends each file of a base in chunks of this size, so a shorter chunk ends a file.
const CHUNK_BYTES: usize = 256 << 10;
/// How long a base and its verification may take, unless bases are more frequent.
const VERIFY_TIME: Duration = Duration::from_secs(3 * 3_600);
/// The memory of a buffered entry, besides its data.
const ENTRY_BYTES: usize = 128;
/// A shorter log never causes a new base, however small the last one was.
const LOG_BYTES_MIN: u64 = 256 << 20;
/// A member sends a message at least every second, so a silent member is frozen or cut off.
const SILENCE: Duration = Duration::from_secs(3);
/// How long a message of a member may be on its way.
const POLL_MARGIN: Duration = Duration::from_millis(100);
/// The pause between two tries at a member. A cluster that has started waits for this process.
const RECONNECT_PAUSE: Duration = Duration::from_millis(150);
/// How often a setting must be refused at the start. Access control may just have been turned on.
const SETTING_TRIES: usize = 3;
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A member writes its snapshot before it sends the first chunk, and the disk may be slow.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a part of a base is tried, before the base begins again.
const PART_ATTEMPTS: u32 = 10;
/// How often the log repeats that the user may not report.
const UNWATCHED_WARNING_INTERVAL: Duration = Duration::from_secs(3_600);
/// The longest text of an error in a report.
const ERROR_BYTES: usize = 500;

/// What the writer needs from its process.
pub trait Environment {
    /// How many members `connect` chooses from.
    fn member_count(&self) -> usize;

    /// Connects to the member with this number, and logs in.
    fn connect(&self, member: usize) -> impl Future<Output = Result<(Channel, AuthToken), Error>>;

    /// Verifies the newest `bases` of a chain. That needs as much memory as a member has, so it
    /// belongs in another process.
    fn verify(&self, chain: &str, bases: usize) -> impl Future<Output = Result<(), Error>>;

    /// Fails if the key that a restore would use is no longer the one that the writer uses.
    fn check_key(&self) -> Result<(), Error> {
        Ok(())
    }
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
    /// The member's newest message, without its entries. Each segment repeats it.
    cluster: SnapshotFollowReply,
    /// The log is uploaded if it is not stored up to this index. Entries that change nothing, such
    /// as reports, wait for a change.
    needed: u64,
    stored: u64,
    stored_time_ms: u64,
    /// The size of the segments since the chain was last listed.
    stored_bytes: u64,
    /// The newest entry that has changed the state, and the time of the newest entry.
    changed: u64,
    time_ms: u64,
    /// When that entry arrived.
    timed_at: Option<Instant>,
    /// The newest entry that a cluster must not lack. Unlike `changed`, it is never an empty entry,
    /// which may precede a restart that is not listed yet.
    last_write: u64,
    /// The index of the newest restart beyond which the store is known to have no lost history.
    checked_restart: u64,
    /// Whether a member has confirmed that this is its history.
    is_confirmed: bool,
    /// Whether the last listing had a whole base, and all of the log after it.
    is_restorable: bool,
    /// Set if a member has continued the log without confirming the last checksum. That may have
    /// come from a member that was wrong, and then only a new base makes later writes restorable.
    wants_base: bool,
    /// When the buffer last had all that the member had applied.
    caught_up_at: Option<Instant>,
    /// The newest list of revoked certificates that a member has sent, and those not stored yet.
    revocation_list: Vec<u8>,
    unstored_lists: Vec<Vec<u8>>,
}

/// What the next report says.
#[derive(Default)]
struct Report {
    /// Everything that was acknowledged before this time can be restored.
    stored_at: Option<Instant>,
    /// The longest time by which `stored_at` was behind since the last regular report.
    worst_lag: Duration,
    /// Why each `Task` is failing, if it is.
    errors: [Option<String>; 4],
    /// The reasons for the alarm, by `Alarm`.
    alarms: [Option<String>; 6],
    /// Whether the cluster has yet to learn of a verification, or of a change in `alarms`.
    has_news: bool,
    /// Whether a verification has finished since the start, and since an alarm last began.
    /// Only then does an alarm end.
    has_verdict: bool,
    /// When the next verification must have finished.
    overdue_at: Option<Instant>,
    is_urgent: bool,
    /// The id of the restart after which the histories were last compared, and when that was.
    compared_restart: Option<u64>,
    compared_at: Option<Instant>,
    /// The forks that the user was not permitted to report, by their ids.
    unreported_forks: BTreeMap<u64, v1::BackupReportForkRequest>,
}

/// What `maintain` remembers between its steps.
#[derive(Default)]
struct Maintenance {
    /// The newest base that has a verdict, and when it got it.
    judged: Option<(Base, Instant)>,
    /// When that base is to be replaced.
    due_at: Option<Instant>,
    /// The base before which others may expire. `None` after a failed verification.
    verified: Option<Verified>,
    /// Set from a failed verification until the base that repairs it has been verified.
    is_repairing: bool,
    /// Whether the store has refused the last base.
    is_full: bool,
    /// How often a member has failed to send a base. Each time, the next one is asked.
    failed_members: usize,
    /// The parts that no base used at the last expiry.
    orphans: BTreeSet<String>,
}

#[derive(Clone, Copy)]
enum Task {
    Follow,
    Upload,
    Maintain,
    Watch,
}

/// The reasons for the alarm of a failed backup. The cluster shows the first that applies.
#[derive(Clone, Copy)]
enum Alarm {
    OtherCluster,
    Key,
    Missing,
    Verification,
    Maintenance,
    Overdue,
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
    followed: Mutex<Followed>,
    /// Wakes `send_reports`.
    has_compared: Notify,
    /// Wakes `upload` at the end of a chain, and at the first write after a restart.
    upload_now: Notify,
    /// When the time of day was last trusted, and what it was, in ms since 1970.
    clock_reading: Mutex<(Instant, u64)>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Makes a text fit for a report.
fn brief(text: &str) -> String {
    text[..text.floor_char_boundary(ERROR_BYTES)].replace(char::is_control, " ")
}

fn random() -> u64 {
    getrandom::u64().expect("the system has random numbers")
}

/// Waits for a response of a member. `Err(Damaged)` means that it lacks the requested entry.
async fn response<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Error> {
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) if status.code() == Code::OutOfRange => {
            Err(Error::Damaged(status.message().to_owned()))
        }
        Ok(Err(status)) if grpc::denial(&status).is_some() => {
            Err(Error::Setting(status.message().to_owned()))
        }
        Ok(Err(status)) => {
            Err(Error::Unavailable(format!("the member failed: {}", status.message())))
        }
        Err(_) => {
            Err(Error::Unavailable(format!("the member sent nothing for {} s", limit.as_secs())))
        }
    }
}

async fn next_reply(
    replies: &mut Streaming<SnapshotFollowReply>,
) -> Result<SnapshotFollowReply, Error> {
    let ended = || Error::Unavailable("the member has ended the stream".to_owned());
    response(SILENCE, replies.message()).await?.ok_or_else(ended)
}

impl<E: Environment> Writer<E> {
    pub fn new(store: Store, environment: E, options: Options) -> Self {
        let (member, progress, report, followed) = Default::default();
        Self {
            store,
            environment,
            options,
            member,
            progress,
            report,
            followed,
            has_compared: Notify::new(),
            upload_now: Notify::new(),
            clock_reading: Mutex::new((Instant::now(), unix_ms())),
        }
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

    /// Writes one chain (an unbroken piece of the log, with its full backups) after another.
    /// Returns only if a setting is wrong before the first chain.
    async fn write_chains(&self) -> Error {
        let mut broken = None;
        let mut refusals = 0;
        loop {
            let (cluster, chain) = match self.find_chain(broken.as_deref()).await {
                Ok(found) => found,
                Err(error) => {
                    refusals = if matches!(error, Error::Setting(_)) { refusals + 1 } else { 0 };
                    if refusals >= SETTING_TRIES && broken.is_none() {
                        return error;
                    }

                    self.record(Task::Follow, Err(&error));
                    self.use_next_member();
                    self.pause_before_listing().await;
                    continue;
                }
            };

            // The loops run until no member can continue the log, and the buffer has been stored.
            let log = async {
                let reason = tokio::select! {
                    reason = self.follow(cluster, &chain) => reason,
                    reason = self.watch_store(cluster, &chain) => reason,
                };
                tracing::warn!("{reason}, so chain {chain} ends");
                // The cluster may be waiting, and the next regular upload may be a minute away.
                self.upload_now.notify_one();
                while self.has_unstored() {
                    sleep(POLL_MARGIN).await;
                }
            };
            tokio::select! {
                () = log => {}
                reason = self.upload(&chain) => tracing::warn!("{reason}, so chain {chain} ends"),
                never = self.maintain(cluster, &chain) => match never {},
            }
            broken = Some(chain);
        }
    }

    /// Each try lists the whole location, so they slow down if it belongs to another cluster.
    async fn pause_before_listing(&self) {
        let is_taken = lock(&self.report).alarms[Alarm::OtherCluster as usize].is_some();
        if !is_taken {
            return sleep(self.options.interval.min(Duration::from_secs(1))).await;
        }

        // An operator's next try may start another empty cluster, which a connection then holds.
        let watch_endpoints = async {
            loop {
                sleep(RECONNECT_PAUSE).await;
                if lock(&self.followed).can_have_successor() {
                    let _ = self.find_member().await;
                }
            }
        };
        let _ = timeout(self.options.report_interval / 4, watch_endpoints).await;
    }

    /// The chains of the cluster. Fails, and raises the alarm, if the location belongs to another.
    async fn own_chains(&self, cluster: u64) -> Result<Vec<Chain>, Error> {
        let (own, others): (Vec<_>, Vec<_>) = Chain::list(&self.store)
            .await?
            .into_iter()
            .partition(|chain| chain.cluster() == format!("{cluster:016x}"));
        let has_base = |chain: &&Chain| !chain.bases.is_empty();
        let owner = others.iter().find(has_base).filter(|_| own.iter().find(has_base).is_none());
        let refusal = owner.map(|owner| {
            format!(
                "the location belongs to cluster {}, so nothing is stored. If this cluster has \
                 lost its disks, finished work can run again: stop it, and use `tenure restore`. \
                 Otherwise choose another location",
                owner.cluster()
            )
        });
        self.set_alarm(Alarm::OtherCluster, refusal.clone());
        if let Some(refusal) = refusal {
            lock(&self.report).stored_at = None;
            return Err(Error::Unavailable(refusal));
        }

        own.iter().for_each(|chain| lock(&self.followed).note_chain(chain));
        Ok(own)
    }

    /// Chooses the chain to write: the cluster's newest, or a new one if that is unusable or is
    /// `broken`, the chain that has just ended. Returns the cluster's id and the chain's name.
    async fn find_chain(&self, broken: Option<&str>) -> Result<(u64, String), Error> {
        let found = self.find_member().await?;
        let cluster = found.cluster_id;
        *lock(&self.progress) = Progress::default();
        lock(&self.report).unreported_forks.clear();

        // The full comparison finds whatever the sample finds, including its errors, only later.
        let sample = async {
            let _ = self.compare_sample(&found).await;
            std::future::pending::<Infallible>().await
        };
        let compare = async {
            let chains = self.own_chains(cluster).await?;
            self.compare_chains(cluster, &chains).await.map(|comparison| (chains, comparison))
        };
        let (chains, comparison) = tokio::select! {
            never = sample => match never {},
            compared = compare => compared?,
        };
        self.record(Task::Follow, Ok(()));
        self.report_comparison(&comparison.cluster);

        let restart_index = newest_restart(&comparison.cluster).index;
        let progress = Progress {
            last_write: comparison.shared_index.max(restart_index),
            checked_restart: restart_index,
            cluster: comparison.cluster,
            ..Progress::default()
        };

        // Continue the newest chain after its last entry, if that entry can be read. But if the
        // cluster has restarted since, this machine may be a clone, and the chain the original's.
        if let Some(Chain { name, last_segment: Some(segment), .. }) = chains.last().cloned()
            && Some(&*name) != broken
            && comparison.current.contains(&name)
        {
            let object = segment.name(&name);
            match self.store.get(&object).await.and_then(|content| decode_segment(&object, content))
            {
                Ok(SnapshotFollowReply { mut entries, .. }) => {
                    *lock(&self.progress) = Progress {
                        received: entries.pop(),
                        stored: segment.last,
                        stored_time_ms: segment.time_ms,
                        changed: segment.last,
                        time_ms: segment.time_ms,
                        ..progress
                    };
                    tracing::info!("continuing chain {name} after entry {}", segment.last);
                    return Ok((cluster, name));
                }
                Err(Error::Damaged(reason)) => tracing::warn!("{reason}, so chain {name} ends"),
                Err(error) => return Err(error),
            }
        }

        // A new chain must sort last, even if this machine's clock was ahead before.
        let newest_ms = chains.last().map_or(0, Chain::created_ms);
        let name = Chain::new_name(cluster, unix_ms().max(newest_ms.saturating_add(1)), random());
        *lock(&self.progress) = progress;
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

    async fn open_log(
        &self,
        index: u64,
    ) -> Result<(Streaming<SnapshotFollowReply>, SnapshotFollowReply), Error> {
        let member = *lock(&self.member);
        self.open_log_at(member, index).await
    }

    async fn open_log_at(
        &self,
        member: usize,
        index: u64,
    ) -> Result<(Streaming<SnapshotFollowReply>, SnapshotFollowReply), Error> {
        let (channel, token) = self.environment.connect(member).await?;
        let request = SnapshotFollowRequest { index, backup: self.options.name.clone() };
        let mut replies = response(SILENCE, grpc::stream(channel.clone(), &token, request)).await?;
        let first = next_reply(&mut replies).await?;

        self.hold_successor(&first, channel, &token).await?;
        Ok((replies, first))
    }

    /// Waits until any member responds, makes it the current one, and returns its response. The
    /// current member gets a head start, but a machine that is down delays no other.
    async fn find_member(&self) -> Result<SnapshotFollowReply, Error> {
        let count = self.environment.member_count();
        let current = *lock(&self.member);
        let keep_trying = |position: usize| async move {
            let member = (current + position) % count;
            sleep(RECONNECT_PAUSE * position as u32).await;
            loop {
                match self.open_log_at(member, 0).await {
                    Err(error @ Error::Unavailable(_)) => self.record(Task::Follow, Err(&error)),
                    opened => return (member, opened),
                }
                sleep(RECONNECT_PAUSE).await;
            }
        };

        let ((member, opened), ..) = select_all((0..count).map(keep_trying).map(Box::pin)).await;
        *lock(&self.member) = member;
        opened.map(|(_, reply)| reply)
    }

    /// Fills the buffer. Returns the reason when no member can continue the log.
    async fn follow(&self, cluster: u64, chain: &str) -> String {
        let mut refusals = 0;
        let mut failures = 0;
        loop {
            let before = lock(&self.progress).caught_up_at;
            let Err(error) = self.follow_member(cluster, chain).await;
            if lock(&self.progress).caught_up_at != before {
                refusals = 0;
                failures = 0;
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
                sleep(RECONNECT_PAUSE).await;
            }

            // The cluster may have restarted. Any other error returns with the next try.
            if matches!(error, Error::Unavailable(_))
                && let Ok(reply) = self.find_member().await
            {
                self.record(Task::Follow, Ok(()));
                if let Err(Error::Damaged(reason)) = self.compare_after_restart(&reply, chain).await
                {
                    return reason;
                }
            }
        }
    }

    /// Reads the log from the current member into the buffer, until that fails. `Damaged` means
    /// that this member cannot continue the chain.
    async fn follow_member(&self, cluster: u64, chain: &str) -> Result<Infallible, Error> {
        let last = lock(&self.progress).received.clone();
        let (mut replies, mut reply) =
            self.open_log(last.as_ref().map_or(0, |entry| entry.index)).await?;
        if reply.cluster_id != cluster {
            return Err(Error::Damaged("the member belongs to another cluster".to_owned()));
        }

        // The member repeats the last received entry, which shows whether it has the same history.
        if let Some(last) = last {
            if reply.entries.first().map(digest_of) != Some(digest_of(&last)) {
                return Err(Error::Damaged(format!(
                    "the cluster now has another entry {}",
                    last.index
                )));
            }
            let repeated = reply.entries.remove(0);
            match (repeated.checksum, last.checksum) {
                (Some(theirs), Some(ours)) if theirs == ours => {}
                (Some(_), Some(_)) => {
                    return Err(Error::Damaged(format!(
                        "the cluster now has another state after entry {}",
                        last.index
                    )));
                }
                // The states cannot be compared, so only a new base is sure to be restorable.
                _ => lock(&self.progress).wants_base = true,
            }
        }

        self.record(Task::Follow, Ok(()));
        loop {
            self.compare_after_restart(&reply, chain).await?;

            // Until this write is stored, the chain looks like a start that lost nothing.
            let is_first_write =
                has_only_started(&lock(&self.progress).cluster) && !has_only_started(&reply);
            lock(&self.followed).note_reply(&reply);
            lock(&self.progress).receive(reply);
            if is_first_write {
                self.upload_now.notify_one();
            }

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

    /// Stores the buffered log once an interval, and notes how far the backup can be restored.
    /// Returns the reason if the rest of the buffer does not belong into this chain.
    async fn upload(&self, chain: &str) -> String {
        let writer = random();
        loop {
            let began = Instant::now();
            let caught_up_at = lock(&self.progress).caught_up_at;
            let needed = lock(&self.progress).needed;

            // Store the log up to the index that was needed when the round began, so that the round
            // ends under load too.
            let mut result = self.put_revocation_lists(chain).await;
            while result.is_ok() && self.has_unstored() && lock(&self.progress).stored < needed {
                result = self.put_segment(chain, writer).await;
            }
            if let Err(Error::Damaged(reason)) = result {
                return reason;
            }

            // At `caught_up_at`, this writer had received the whole log. So all writes from before
            // then can now be restored.
            if result.is_ok() && lock(&self.progress).is_restorable && caught_up_at.is_some() {
                let mut report = lock(&self.report);
                // The first progress after a stall may end an alarm, so report it at once.
                let was_stale =
                    report.stored_at.is_none_or(|at| at.elapsed() > self.options.report_interval);
                report.is_urgent |= was_stale && report.stored_at != caught_up_at;

                let lag = report.stored_at.map(|at| at.elapsed()).unwrap_or_default();
                report.worst_lag = report.worst_lag.max(lag);
                report.stored_at = caught_up_at;
            }

            self.record(Task::Upload, result.as_ref().copied());
            let _ = timeout_at(began + self.options.interval, self.upload_now.notified()).await;
        }
    }

    async fn put_revocation_lists(&self, chain: &str) -> Result<(), Error> {
        let lists = lock(&self.progress).unstored_lists.clone();
        for list in lists {
            revocations::put(&self.store, chain::cluster_of(chain), &list).await?;
            lock(&self.progress).unstored_lists.remove(0);
        }
        Ok(())
    }

    /// Stores the oldest buffered entries as one segment.
    async fn put_segment(&self, chain: &str, writer: u64) -> Result<(), Error> {
        let (entries, earlier_ms) = {
            let progress = lock(&self.progress);
            (progress.next_segment(), progress.stored_time_ms)
        };
        let Some(first) = entries.first() else { return Ok(()) };
        let last = entries.last().unwrap_or(first);

        // A second writer may have stored a history that the cluster has lost at a new restart.
        // Adding to that chain would make it unrestorable.
        let cluster = lock(&self.progress).cluster.clone();
        let checked_restart = lock(&self.progress).checked_restart;
        if let Some(fork) = self.sample(&cluster, checked_restart).await?.fork() {
            return Err(forked_at(fork));
        }
        lock(&self.progress).checked_restart = newest_restart(&cluster).index;

        // A segment has the time of its last entry with a time, or else that of the previous
        // segment.
        let newest_time = entries.iter().rev().find_map(|entry| Batch::time_of(&entry.data));
        let time_ms = newest_time.map_or(earlier_ms, |time| time.0);
        let mut segment =
            Segment { first: first.index, last: last.index, time_ms, writer, ..Segment::default() };
        let count = entries.len();
        let size: usize = entries.iter().map(size_of_entry).sum();

        let content = SnapshotFollowReply { entries, backup: None, restored_from: None, ..cluster }
            .encode_to_vec();
        segment.bytes = self.store.stored_len(&content);
        self.store.put(&segment.name(chain), &content).await?;

        // The entries leave the buffer only now, so that a failed put can be repeated.
        let mut progress = lock(&self.progress);
        progress.buffer.drain(..count);
        progress.buffer_bytes -= size;
        progress.stored_bytes += content.len() as u64;
        progress.stored = segment.last;
        progress.stored_time_ms = time_ms;
        Ok(())
    }

    // Watching the store.

    /// Returns the reason if the chain cannot be continued. This has its own loop, because a base
    /// or a verification can take hours.
    async fn watch_store(&self, cluster: u64, chain: &str) -> String {
        let mut compared = Vec::new();
        loop {
            // This leaves time for a repair within one period.
            sleep(self.options.report_interval * 3 / 4).await;
            self.set_alarm(
                Alarm::Key,
                self.environment.check_key().err().map(|error| error.to_string()),
            );
            let listed = self.list_chain(chain).await;
            lock(&self.progress).is_restorable &= listed.is_ok();
            self.record(Task::Watch, listed.as_ref().map(drop));

            if let Ok((listed, _)) = listed
                && has_two_histories(&self.store, &listed).await == Ok(true)
            {
                let reason = "a copy of the cluster has stored other entries in its chain";
                self.set_alarm(Alarm::Missing, Some(reason.to_owned()));
                return reason.to_owned();
            }

            // A new chain may be that of a clone. After an error, the next round tries again.
            if let Ok(names) = Chain::names(&self.store, chain).await
                && names != compared
                && self.compare_other_chains(cluster, chain).await.is_ok()
            {
                compared = names;
            }
        }
    }

    /// Lists a chain, and returns whether all that was stored since its newest base is still there.
    async fn list_chain(&self, name: &str) -> Result<(Chain, bool), Error> {
        let (stored, was_restorable) = {
            let progress = lock(&self.progress);
            (progress.stored, progress.is_restorable)
        };

        // Look for a missing base, a missing part, or a hole in the log.
        let chain = Chain::read(&self.store, name).await?;
        lock(&self.followed).note_chain(&chain);
        let (end, end_ms) = chain.unbroken;
        let damage = match chain.bases.last() {
            // A new chain is still waiting for its first base.
            None if !was_restorable => return Ok((chain, false)),
            None => Some("its bases are missing".to_owned()),
            Some(base) => match base.check_parts(&self.store, name).await {
                Ok(()) => {
                    (end < stored).then(|| format!("entry {} of the log is missing", end + 1))
                }
                Err(Error::Damaged(reason)) => Some(reason),
                Err(error) => return Err(error),
            },
        };
        if damage.is_some()
            && Chain::read(&self.store, name).await?.bases.last() != chain.bases.last()
        {
            // The base has been replaced during the listing, and may have expired.
            return Box::pin(self.list_chain(name)).await;
        }

        // A restore would end at the hole, so the backup lags from that time on. Without a base,
        // `end` is 0 and nothing can be restored.
        if end < stored {
            let behind = Duration::from_millis(self.clocks().earliest().saturating_sub(end_ms));
            lock(&self.report).stored_at = Instant::now().checked_sub(behind).filter(|_| end > 0);
        }

        // After damage, the alarm only ends with a new verification.
        let is_restorable = damage.is_none();
        lock(&self.report).has_verdict &= is_restorable;
        lock(&self.progress).is_restorable = is_restorable;
        self.set_alarm(
            Alarm::Missing,
            damage.map(|reason| format!("{reason}, and no new base has replaced it yet")),
        );
        Ok((chain, is_restorable))
    }

    fn clocks(&self) -> Clocks {
        // No entries arrive while the buffer is full, but the expiry must continue.
        let progress = lock(&self.progress);
        Clocks::with_log_at(
            progress.time_ms + progress.timed_at.map_or(0, |at| at.elapsed().as_millis() as u64),
        )
    }

    /// The retention, plus the time by which this machine's clock has jumped ahead. The leader may
    /// share that clock. A jump is accepted once the retention has really passed.
    fn keep_ms(&self) -> u64 {
        let now_ms = unix_ms();
        let mut reading = lock(&self.clock_reading);
        let (trusted_at, trusted_ms) = *reading;

        let jump_ms = now_ms.saturating_sub(trusted_ms + trusted_at.elapsed().as_millis() as u64);
        if jump_ms < 1_000 || trusted_at.elapsed() > self.options.retention {
            *reading = (Instant::now(), now_ms);
        }
        (self.options.retention.as_millis() as u64).saturating_add(jump_ms)
    }

    // Bases, verification and expiry.

    async fn maintain(&self, cluster: u64, name: &str) -> Infallible {
        // A base must not be older than the first entry of the chain.
        while !lock(&self.progress).is_confirmed {
            sleep(self.options.interval / 10).await;
        }

        let mut state = Maintenance::default();
        let mut pause = self.options.interval;

        loop {
            let result = self.maintain_once(cluster, name, &mut state).await;
            self.record(Task::Maintain, result.as_ref().map(drop));
            match result {
                Ok(idle) => {
                    self.set_alarm(Alarm::Maintenance, None);
                    pause = self.options.interval;
                    if let Some(chain) = idle {
                        self.wait_for_work(&chain, &state).await;
                    }
                }
                Err(error) => {
                    // The log may still be stored, so no other alarm would show this.
                    if pause >= self.options.report_interval / 2 {
                        self.set_alarm(Alarm::Maintenance, Some(error.to_string()));
                    }
                    sleep(pause).await;
                    pause = (2 * pause).min(self.options.report_interval);
                }
            }
        }
    }

    /// Verifies the newest base, deletes what has expired, and stores the next base, as far as each
    /// is due. Returns the chain if it needs no new base.
    async fn maintain_once(
        &self,
        cluster: u64,
        name: &str,
        state: &mut Maintenance,
    ) -> Result<Option<Chain>, Error> {
        lock(&self.progress).stored_bytes = 0;
        let (chain, is_restorable) = self.list_chain(name).await?;

        self.set_first_verification_deadline(&chain);
        if is_restorable && let Some(&base) = chain.bases.last() {
            self.verify_if_due(&chain, base, state).await?;
        }

        // A store that refuses deletions must still get new bases, so this error is returned last.
        let expired = self.expire(cluster, name, is_restorable, state).await;
        if is_restorable && !self.is_base_due(&chain, state) {
            return expired.map(|()| Some(chain));
        }

        if chain.bases.is_empty() {
            // Another disk may have been mounted since the start.
            self.own_chains(cluster).await?;
        }
        self.put_base(cluster, name, state).await?;

        let (_, is_restorable) = self.list_chain(name).await?;
        if !is_restorable {
            return Err(Error::Unavailable(
                "the store does not list all objects that it has accepted".to_owned(),
            ));
        }
        expired.map(|()| None)
    }

    /// Sets the deadline for the next verification, unless there is one. It counts from the newest
    /// base: a process that dies in each verification must not get a new deadline at each start.
    fn set_first_verification_deadline(&self, chain: &Chain) {
        let stored_ms = Clocks::with_log_at(chain.last_time_ms).earliest();
        let age_ms = chain.bases.last().map_or(0, |base| stored_ms.saturating_sub(base.time_ms));
        let remaining = self.verification_limit().saturating_sub(Duration::from_millis(age_ms));
        lock(&self.report).overdue_at.get_or_insert(Instant::now() + remaining);
    }

    /// Verifies the newest base, unless it has a current verdict. For a new base, also sets when
    /// the next one is due.
    async fn verify_if_due(
        &self,
        chain: &Chain,
        base: Base,
        state: &mut Maintenance,
    ) -> Result<(), Error> {
        let is_new = state.judged.is_none_or(|(judged, _)| judged != base);
        if is_new {
            // Only the first base is dated by the time of day. Later ones were just stored by this
            // process, whatever their time says.
            let is_first = state.judged.is_none();
            let age_ms =
                if is_first { self.clocks().earliest().saturating_sub(base.time_ms) } else { 0 };
            let remaining =
                self.options.base_interval.saturating_sub(Duration::from_millis(age_ms));
            state.due_at = Instant::now().checked_add(remaining);
        }

        // An old verdict is not renewed if its base is about to be replaced.
        let lacks_verdict = is_new || !lock(&self.report).has_verdict;
        if lacks_verdict || (self.is_verdict_old(state) && !self.is_base_due(chain, state)) {
            self.verify(chain, base, state).await?;
        }
        Ok(())
    }

    /// Waits until a base or a verification may be due, or more may have expired.
    async fn wait_for_work(&self, chain: &Chain, state: &Maintenance) {
        let until = Instant::now()
            + (self.options.retention / 100).min(VERIFY_TIME).max(self.options.report_interval);
        let was_full = self.store.is_full();
        while lock(&self.progress).is_restorable
            && lock(&self.report).has_verdict
            && self.store.is_full() == was_full
            && !(Instant::now() >= until
                || self.is_base_due(chain, state)
                || self.is_verdict_old(state))
        {
            sleep(self.options.interval).await;
        }
    }

    fn is_base_due(&self, chain: &Chain, state: &Maintenance) -> bool {
        let clocks = self.clocks();
        let Some(base) = chain.bases.last() else { return true };

        let progress = lock(&self.progress);
        let is_old =
            progress.changed > base.index && state.due_at.is_some_and(|at| at <= Instant::now());
        let is_outgrown = chain.log_bytes + progress.stored_bytes > base.bytes.max(LOG_BYTES_MIN);
        progress.wants_base || is_old || is_outgrown || clocks.is_future(base.time_ms)
    }

    /// An idle cluster gets no new bases, so its last one is verified again.
    fn is_verdict_old(&self, state: &Maintenance) -> bool {
        state.judged.is_some_and(|(_, at)| {
            at.elapsed() >= self.options.base_interval.max(self.options.report_interval / 2)
        })
    }

    /// The longest time between two verdicts that raises no alarm.
    fn verification_limit(&self) -> Duration {
        let period = self.options.base_interval.min(Duration::from_secs(u32::MAX.into()));
        period + period.min(VERIFY_TIME).max(self.options.report_interval)
    }

    async fn expire(
        &self,
        cluster: u64,
        name: &str,
        is_restorable: bool,
        state: &mut Maintenance,
    ) -> Result<(), Error> {
        if state.is_full && !is_restorable && state.verified.is_none() && state.judged.is_none() {
            // There is no room for a base of this chain, so an earlier chain must have the one that
            // stays.
            let chains = Chain::of_cluster(&self.store, name).await?;
            if let Some((chain, &base)) = chains
                .iter()
                .rev()
                .find_map(|chain| Some((chain.name.clone(), chain.bases.last()?)))
            {
                self.environment.verify(&chain, 1).await?;
                state.verified = Some(Verified { chain, base });
            }
        }

        let Some(verified) = &state.verified else { return Ok(()) };
        // In a full store, the verified base may be that of another chain.
        let histories = self.settled_histories(cluster, name).await;
        let is_own = histories.as_ref().is_some_and(|it| !it.forked.contains(&verified.chain));
        if verified.chain != name && !is_own {
            return Ok(());
        }

        expiry::expire(
            &self.store,
            verified,
            self.clocks(),
            self.keep_ms(),
            state.is_full || self.store.is_full(),
            histories.as_ref(),
            &mut state.orphans,
        )
        .await
    }

    /// Whether the base before the newest is whole, and the log between them too. If not, the
    /// newest has already repaired that.
    async fn has_predecessor(&self, chain: &Chain) -> Result<bool, Error> {
        let [.., previous, newest] = &chain.bases[..] else { return Ok(false) };
        let log = chain::segments(&self.store, &chain.name, previous.index).await?;
        match previous.check_parts(&self.store, &chain.name).await {
            Err(Error::Damaged(_)) => Ok(false),
            checked => checked.map(|()| chain::unbroken_from(previous, &log).0 >= newest.index),
        }
    }

    /// Verifies that the newest base (a full backup) can be restored, and reports the verdict. A
    /// bad base raises an alarm, and starts a repair: a new base is stored. Returns an error only
    /// if there is no verdict, so that it should be tried again.
    async fn verify(
        &self,
        chain: &Chain,
        base: Base,
        state: &mut Maintenance,
    ) -> Result<(), Error> {
        let was_repairing = state.is_repairing;
        // Starting at the previous base also checks the log between the two.
        let base_count = if self.has_predecessor(chain).await? { 2 } else { 1 };

        match self.environment.verify(&chain.name, base_count).await {
            Err(error @ Error::Unavailable(_)) => return Err(error),
            // The repair has worked, but its alarm stays until the next regular verification.
            Ok(()) if was_repairing => state.is_repairing = false,
            Ok(()) => {
                tracing::info!("the base at revision {} is verified", base.revision);
                state.verified = Some(Verified { chain: chain.name.clone(), base });
                self.set_alarm(Alarm::Verification, None);
            }
            Err(error) => {
                // One new base makes the newest writes restorable. More would only fill the store.
                state.verified = None;
                state.is_repairing = !was_repairing;
                lock(&self.progress).wants_base |= state.is_repairing;
                let reason = format!("verification: {error}; nothing expires meanwhile");
                self.set_alarm(Alarm::Verification, Some(reason));
            }
        }

        state.judged = Some((base, Instant::now()));
        let mut report = lock(&self.report);
        report.overdue_at = Some(Instant::now() + self.verification_limit());
        report.has_verdict = true;
        report.has_news = true;
        report.is_urgent = true;
        Ok(())
    }

    async fn put_base(
        &self,
        cluster: u64,
        chain: &str,
        state: &mut Maintenance,
    ) -> Result<(), Error> {
        let was_wanted = std::mem::take(&mut lock(&self.progress).wants_base);
        let mut added = BTreeSet::new();
        state.is_full = false;
        let result = self.put_objects(cluster, chain, state, &mut added).await;
        if result.is_err() {
            lock(&self.progress).wants_base |= was_wanted;
            state.failed_members += usize::from(!state.is_full);
            // They would take space from the log. Any that remain expire later.
            let _ = expiry::delete_unused(&self.store, chain, added).await;
        }
        result.map(|base| {
            tracing::info!("stored a base of {} bytes, at revision {}", base.bytes, base.revision)
        })
    }

    /// Stores a new base: a member's snapshot in parts, and then the list of those parts. Parts are
    /// named after their content, so only missing ones are stored. These are noted in `added`. Any
    /// failure to store is taken as a sign that the store is full.
    async fn put_objects(
        &self,
        cluster: u64,
        chain: &str,
        state: &mut Maintenance,
        added: &mut BTreeSet<String>,
    ) -> Result<Base, Error> {
        let present = chain::whole_parts(&self.store, chain).await?;

        // Ask a member for a snapshot. After each failure, the next member is asked.
        let member = (*lock(&self.member) + state.failed_members) % self.environment.member_count();
        let (channel, token) = self.environment.connect(member).await?;
        let request = v1::SnapshotSaveRequest { stale: false };
        let mut chunks = response(CHUNK_TIMEOUT, grpc::stream(channel, &token, request)).await?;

        // Join its chunks into parts, and store each part as soon as it is whole.
        let mut base = Base { writer: random(), ..Base::default() };
        let mut ids = Vec::new();
        let mut part = Vec::new();
        let mut is_complete = false;
        while !is_complete {
            let chunk = response(CHUNK_TIMEOUT, chunks.message()).await?;
            let chunk =
                chunk.ok_or_else(|| Error::Unavailable("the base has ended early".to_owned()))?;
            part.extend_from_slice(&chunk.bytes);

            // Only the last chunk has the total size. A part also ends with each file, so that
            // bases can share the files that have not changed.
            is_complete = chunk.total_bytes > 0;
            let ends_file = chunk.bytes.len() < CHUNK_BYTES;
            let ends_part = is_complete || ends_file || part.len() >= PART_BYTES;
            if part.is_empty() || !ends_part {
                continue;
            }

            if base.bytes == 0 {
                read_header(&mut base, cluster, &part)?;
            }

            let id = chain::part_id(&self.store, &part);
            if !present.contains(&id) {
                added.insert(id.clone());
            }
            // A repair writes every part again, which also mends the older bases that share it.
            if state.is_repairing || !present.contains(&id) {
                self.put_part(&chain::part_name(chain, &id), &part)
                    .await
                    .inspect_err(|_| state.is_full = true)?;
            }
            base.bytes += std::mem::take(&mut part).len() as u64;
            ids.push(id);
        }

        // The log must reach the base, or the previous base could not be compared with it.
        self.wait_until_stored(base.index).await.inspect_err(|_| state.is_full = true)?;

        // The list of parts goes last, because it makes the base visible.
        chain::check_listed(&self.store, chain, &ids).await?;
        self.put_part(&base.name(chain), ids.join("\n").as_bytes())
            .await
            .inspect_err(|_| state.is_full = true)?;
        Ok(base)
    }

    /// Has the log stored up to `index`, and waits for that. Fails if the uploads keep failing.
    async fn wait_until_stored(&self, index: u64) -> Result<(), Error> {
        let give_up_at = Instant::now() + PART_ATTEMPTS * self.options.interval;
        while lock(&self.progress).need(index) {
            let error = lock(&self.report).errors[Task::Upload as usize].clone();
            if let Some(error) = error
                && Instant::now() >= give_up_at
            {
                return Err(Error::Unavailable(error));
            }
            sleep(self.options.interval / 10).await;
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
        let activity = [
            "reading the log",
            "storing the log",
            "storing and verifying bases",
            "listing the backup",
        ][task as usize];
        match (std::mem::replace(error, result.err().map(Error::to_string)), result) {
            (None, Err(error)) => tracing::warn!("{activity} fails, and is retried: {error}"),
            (Some(_), Ok(())) => tracing::info!("{activity} works again"),
            _ => {}
        }
    }

    /// Raises the alarm of a failed backup for one reason, or ends that reason.
    fn set_alarm(&self, alarm: Alarm, reason: Option<String>) {
        let mut report = lock(&self.report);
        if report.alarms[alarm as usize] != reason {
            report.has_verdict &= report.alarms[alarm as usize].is_some();
            if let Some(reason) = &reason {
                tracing::error!("the backup has failed: {reason}");
            }
            report.alarms[alarm as usize] = reason;
            report.has_news = true;
            report.is_urgent = true;
        }
    }

    /// Reports to the cluster once a report interval, and sooner if something is urgent.
    async fn send_reports(&self) -> Infallible {
        let mut due_at = Instant::now();
        let mut period_began = Instant::now();
        let mut warned_at = None;
        loop {
            let is_overdue = lock(&self.report).overdue_at.is_some_and(|at| at <= Instant::now());
            self.set_alarm(
                Alarm::Overdue,
                is_overdue.then(|| "its verification is overdue".to_owned()),
            );

            let is_urgent = std::mem::take(&mut lock(&self.report).is_urgent);
            if is_urgent || Instant::now() >= due_at {
                // News that could not be sent stays for the next report.
                let has_news = std::mem::take(&mut lock(&self.report).has_news);
                let result = tokio::select! {
                    result = self.send_report(has_news) => result,
                    // This report may hang at a member that is gone.
                    () = self.has_compared.notified() => {
                        lock(&self.report).has_news |= has_news;
                        due_at = Instant::now();
                        continue;
                    }
                };
                let has_arrived = matches!(result, Ok(true));
                lock(&self.report).has_news |= has_news && !has_arrived;

                // The worst lag covers a whole interval, however many urgent reports it has.
                if has_arrived && period_began.elapsed() >= self.options.report_interval {
                    period_began = Instant::now();
                    lock(&self.report).worst_lag = Duration::ZERO;
                }

                let wait = Duration::from_millis(BACKUP_WAIT_MS);
                let may_be_awaited =
                    lock(&self.report).compared_at.is_some_and(|at| at.elapsed() < wait);
                let pause = match result {
                    Ok(is_permitted) => {
                        log_permission(is_permitted, &mut warned_at);
                        self.options.report_interval / if is_permitted { 1 } else { 4 }
                    }
                    Err(Error::Unavailable(_)) if may_be_awaited => RECONNECT_PAUSE,
                    Err(error) => {
                        tracing::warn!("cannot report to the cluster: {error}");
                        5 * self.options.interval
                    }
                };
                due_at = Instant::now() + pause;
            }

            let next_round = due_at.min(Instant::now() + self.options.interval);
            let _ = timeout_at(next_round, self.has_compared.notified()).await;
        }
    }

    /// Returns whether the user is permitted to report.
    async fn send_report(&self, has_news: bool) -> Result<bool, Error> {
        if !self.report_remaining_forks().await? {
            return Ok(false);
        }

        let request = {
            let report = lock(&self.report);
            // A comparison lets new work begin, so it must not overtake a rollback.
            let has_reported_forks = report.unreported_forks.is_empty();
            let alarm = report.alarms.iter().flatten().next().map(|alarm| brief(alarm));
            v1::BackupReportRequest {
                name: self.options.name.clone(),
                location: brief(self.store.location()),
                compared_restart: report.compared_restart.filter(|_| has_reported_forks),
                lag_ms: report.stored_at.map(|at| at.elapsed().as_millis() as u64),
                worst_lag_ms: report.worst_lag.as_millis() as u64,
                error: report
                    .errors
                    .iter()
                    .flatten()
                    .next()
                    .map(|error| brief(error))
                    .unwrap_or_default(),
                verification_error: alarm
                    .or_else(|| (has_news && report.has_verdict).then(String::new)),
                ..Default::default()
            }
        };
        Ok(self.send_if_permitted(request).await?.is_some())
    }

    /// Sends a report. Returns `None` if the user lacks the permission `write backups`.
    async fn send_if_permitted<Q: Method>(&self, request: Q) -> Result<Option<Q::Reply>, Error> {
        let (channel, token) = self.connect().await?;
        call_if_permitted(channel, &token, request).await
    }
}

/// Returns `None` if the user lacks the permission for the call.
async fn call_if_permitted<Q: Method>(
    channel: Channel,
    token: &AuthToken,
    request: Q,
) -> Result<Option<Q::Reply>, Error> {
    let call = async {
        match grpc::call(channel, token, request).await {
            Err(status) if status.code() == Code::PermissionDenied => Ok(None),
            reply => reply.map(Some),
        }
    };
    response(SILENCE, call).await
}

/// Warns every hour while the user may not report, and says when that has ended.
fn log_permission(is_permitted: bool, warned_at: &mut Option<Instant>) {
    if is_permitted {
        if warned_at.take().is_some() {
            tracing::info!("the cluster now watches this backup");
        }
        return;
    }

    if warned_at.is_none_or(|at| at.elapsed() >= UNWATCHED_WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        tracing::warn!(
            "no alarm watches this backup, and it cannot protect a start from old disks, because \
             its user may not report. It keeps backing up. An administrator can allow reports: \
             `tenure role grant ROLE write backups`"
        );
    }
}

impl Progress {
    /// Adds the entries of a member's message to the buffer.
    fn receive(&mut self, mut reply: SnapshotFollowReply) {
        let list = Vec::from(std::mem::take(&mut reply.revocation_list));
        if !list.is_empty() && list != self.revocation_list {
            self.revocation_list.clone_from(&list);
            self.unstored_lists.push(list);
        }

        for entry in std::mem::take(&mut reply.entries) {
            self.buffer_bytes += size_of_entry(&entry);
            if let Some(time) = Batch::time_of(&entry.data) {
                self.time_ms = time.0;
                self.timed_at = Some(Instant::now());
            }

            // Entries that change nothing are not worth an upload, until they fill a segment.
            let previous = self.received.as_ref().and_then(|entry| entry.checksum);
            if entry.checksum.is_none() || entry.checksum != previous {
                self.changed = entry.index;
            }
            if self.changed == entry.index && !entry.data.is_empty() {
                self.last_write = self.last_write.max(entry.index);
            }
            if self.changed == entry.index || self.buffer_bytes >= SEGMENT_BYTES {
                self.need(entry.index);
            }

            self.received = Some(entry.clone());
            self.buffer.push_back(entry);
        }

        self.is_confirmed = self.received.is_some();
        if self.received.as_ref().is_some_and(|entry| entry.index >= reply.applied_index) {
            self.caught_up_at = Some(Instant::now());
        }
        self.cluster = reply;
    }

    /// The oldest buffered entries, until they fill a segment.
    fn next_segment(&self) -> Vec<LogEntry> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in &self.buffer {
            entries.push(entry.clone());
            bytes += size_of_entry(entry);
            if bytes >= SEGMENT_BYTES {
                break;
            }
        }
        entries
    }

    /// Has the log stored up to `index`, and returns whether that is still to come.
    fn need(&mut self, index: u64) -> bool {
        self.needed = self.needed.max(index);
        self.stored < index
    }
}

/// Whether the cluster has had no write since its newest restart.
fn has_only_started(cluster: &SnapshotFollowReply) -> bool {
    cluster.restarts.last().is_some_and(|restart| restart.last_write_id == cluster.last_write_id)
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
        Some(SnapshotItem::State { position, revision, wall, cluster, restored_at, .. })
            if cluster == expected =>
        {
            base.index = position.index.0;
            base.time_ms = wall.0;
            base.revision = revision.0;
            base.restored_at = restored_at.0;
            Ok(())
        }
        _ => Err(Error::Unavailable(
            "the member has sent a damaged base, or that of another cluster".to_owned(),
        )),
    }
}
