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
mod following;
mod maintenance;
mod reports;
mod successor;
mod uploading;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tenure_client::{AuthToken, grpc};
use tenure_machine::SnapshotItem;
use tenure_runtime::backup::ReadOnlyDisk;
use tenure_runtime::clock::unix_ms;
use tenure_wire::tenure::v1::{self, LogEntry, SnapshotFollowReply};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use self::comparison::newest_restart;
use self::reports::call_if_permitted;
use self::successor::Followed;
use crate::Error;
use crate::chain::{Base, Chain};
use crate::expiry::Verified;
use crate::object_storage::Store;
use crate::replay::decode_segment;

const SEGMENT_BYTES: usize = 8 << 20;
/// The memory of a buffered entry, besides its data.
const ENTRY_BYTES: usize = 128;
/// A member sends a message at least every second, so a silent member is frozen or cut off.
const SILENCE: Duration = Duration::from_secs(3);
/// How long a message of a member may be on its way.
const POLL_MARGIN: Duration = Duration::from_millis(100);
/// The pause between two tries at a member. A cluster that has started waits for this process.
const RECONNECT_PAUSE: Duration = Duration::from_millis(150);
/// How often a setting must be refused at the start. Access control may just have been turned on.
const SETTING_TRIES: usize = 3;
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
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
}

impl Progress {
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
