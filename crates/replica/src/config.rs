//! The settings of a member. The state machine does not read them when it applies entries, so
//! members may have different values.

use crate::skipped_entries::{ApplyObserver, NoopObserver};
use std::sync::Arc;
use tenure_machine::{MemberId, MemoryLimits};

/// The upper bound on the configurable transaction size. A snapshot block can hold a transaction of
/// this size.
pub(crate) const REQUEST_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Debug)]
pub struct Config {
    pub member: MemberId,
    pub name: String,
    /// The path of the data directory, only for the commands that alarms suggest.
    pub data_dir: String,
    /// The cluster's name, from the command-line flags. A data directory that belongs to another
    /// cluster is refused.
    pub cluster_token: String,
    /// All members of a new cluster, including this one: id, name, address. Empty for a
    /// single-member cluster.
    pub peers: Vec<(MemberId, String, String)>,
    /// Whether a majority of `peers` may found the cluster, instead of all of them.
    pub bootstrap_with_majority: bool,
    /// Whether a majority of `peers` may begin with a restored copy, instead of all of them.
    pub restore_with_majority: bool,
    /// Whether this member has set its copy of migrated or restored data aside for a newer one.
    pub had_copy: bool,
    /// Why this member must not found an empty cluster, such as a backup that it should restore.
    pub founding_obstacle: Option<String>,
    /// This member's peer port. If the member's address in `peers` is wrong, other members try this
    /// port at the source IP address of its connections. Zero disables that fallback.
    pub peer_port: u16,
    /// The cluster to join, if this is a new member of a running cluster. `peers` then lists only
    /// this member.
    pub join: Option<Join>,
    /// Whether members use TLS, so that every connected peer has proved that it belongs to the
    /// cluster.
    pub peers_authenticated: bool,
    /// Whether this member's authenticated peer port is open even while it has no peers. It may
    /// then be the wiped founder of a cluster that keeps dialling it.
    pub listens_alone: bool,
    /// The URLs that are published to clients.
    pub clients: Vec<String>,
    /// All TCP ports on which this member listens, which are published to the other members.
    pub ports: Vec<u16>,
    /// The newest cluster version that this release supports. Tests lower it to simulate an older
    /// release.
    pub cluster_version: u16,
    /// The version, and optionally the build, such as `0.1.0 (build 1a2b3c4d5e6f)`.
    pub release: String,
    #[doc(hidden)]
    #[cfg(debug_assertions)]
    pub sabotage: Option<Sabotage>,
    pub tick_ms: u64,
    /// A follower may start an election after this many ticks without a message from the leader.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Seeds the jitter of election timeouts.
    pub seed: u64,
    /// A random id for each process start, so that replies to requests from before a restart never
    /// reach a new caller.
    pub boot: u64,
    /// Random bytes: the storage id of a new directory, and the issuer id of a new cluster.
    pub random: [u8; 32],

    /// The size of the first log segment, which is zero-filled at each startup before requests are
    /// served.
    pub first_segment_bytes: u64,
    pub segment_bytes: u64,
    /// A snapshot is written after this many bytes of log.
    pub snapshot_log_bytes: u64,
    /// The shortest pause between two passes that verify all files.
    pub scrub_pause_ms: u64,
    /// How often, in log time, the member rewrites its files without deleted and expired data.
    pub erase_interval_ms: u64,
    /// After this much work in one poll, in logical bytes, further changes are not kept for
    /// watchers, who read them from the history instead.
    pub poll_work_max: u64,
    /// Transactions are combined into entries of about this size.
    pub max_batch_bytes: usize,
    /// The largest transaction that is accepted.
    pub max_request_bytes: usize,
    /// The maximum number and total size of transactions queued for the next poll.
    pub max_queued: usize,
    pub max_queued_bytes: usize,
    /// With less free disk space than this, the member only accepts requests that free space.
    pub disk_reserve_bytes: u64,
    pub memory: MemoryLimits,
    /// The policy for compacting history. With `None`, history is compacted only at a client's
    /// request.
    pub autocompact: Option<AutoCompact>,
    /// Notified before and after each log entry is applied.
    pub apply_observer: Arc<dyn ApplyObserver>,
}

/// The cluster that a new member joins, as described by its join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// The id of the cluster to join. Zero means any cluster that accepts the token.
    pub cluster: u64,
    pub secret: [u8; 16],
    /// Known members of the cluster: id, name, address. A member with several addresses is listed
    /// several times.
    pub peers: Vec<(MemberId, String, String)>,
}

impl Join {
    /// The secret of a member that was added without a join token, so that none is checked. It is
    /// not all zeros, which would mark the member as a founder of another cluster.
    pub const NO_SECRET: [u8; 16] = [1; 16];
}

/// Bugs that a simulated member has on purpose, to test that the simulator's checks detect them.
#[doc(hidden)]
#[cfg(debug_assertions)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sabotage {
    SkipReadIndex,
    SendBeforeSync,
    AckBeforeSync,
    ForgetStorage,
    LocalFlagInApply,
    ApplyTwice,
    ForgetVote,
    SkipRecordSync,
    VoteWithTornLog,
    ReplaceConnected,
    IgnoreFork,
}

/// Whether the simulator has planted this `Sabotage`. In a release build, it is a constant `false`.
macro_rules! has_bug {
    ($config:expr, $bug:ident) => {
        match &$config {
            #[cfg(debug_assertions)]
            $crate::Config { sabotage: Some($crate::Sabotage::$bug), .. } => true,
            _ => false,
        }
    };
}
pub(crate) use has_bug;

/// How much key history to keep: versions younger than `keep_ms` or among the newest
/// `keep_revisions`, as long as history stays within its share of memory.
#[derive(Clone, Copy, Debug)]
pub struct AutoCompact {
    pub keep_ms: u64,
    pub keep_revisions: u64,
    pub history_share_percent: u64,
}

impl Default for AutoCompact {
    fn default() -> Self {
        Self { keep_ms: 3_600_000, keep_revisions: 10_000, history_share_percent: 25 }
    }
}

impl Config {
    /// For how long a member counts as synced after it last responded with a complete log.
    pub(crate) fn synced_window_ms(&self) -> u64 {
        (3 * self.heartbeat_ticks as u64 * self.tick_ms).max(5_000)
    }

    /// The configuration of a single-member cluster, with the default sizes.
    pub fn alone(member: MemberId, name: &str, boot: u64, random: [u8; 32]) -> Self {
        Self {
            member,
            name: name.to_owned(),
            data_dir: "DIR".to_owned(),
            cluster_token: "tenure".to_owned(),

            peers: Vec::new(),
            bootstrap_with_majority: false,
            restore_with_majority: false,
            had_copy: false,
            founding_obstacle: None,
            peer_port: 0,
            join: None,
            peers_authenticated: true,
            listens_alone: false,
            clients: Vec::new(),
            ports: Vec::new(),

            cluster_version: tenure_machine::supported_version(),
            release: tenure_machine::release().to_owned(),
            #[cfg(debug_assertions)]
            sabotage: None,

            tick_ms: 100,
            election_ticks: 10,
            heartbeat_ticks: 1,
            seed: boot,
            boot,
            random,

            first_segment_bytes: 256 << 10,
            segment_bytes: 16 << 20,
            snapshot_log_bytes: 64 << 20,
            scrub_pause_ms: 20_000,
            erase_interval_ms: 6 * 3_600_000,

            poll_work_max: 256 << 20,
            max_batch_bytes: 1 << 20,
            max_request_bytes: 3 << 19,
            max_queued: 16_384,
            max_queued_bytes: 64 << 20,
            disk_reserve_bytes: 64 << 20,
            memory: MemoryLimits {
                soft: 0,
                hard: tenure_machine::Limit::MemoryBytes.default_value(),
            },
            autocompact: Some(AutoCompact::default()),
            apply_observer: Arc::new(NoopObserver),
        }
    }

    pub(crate) fn election_ms(&self) -> u64 {
        self.tick_ms * self.election_ticks as u64
    }

    /// This member's peer address, as given in the command-line flags.
    pub(crate) fn address(&self) -> Option<&str> {
        let own = self.peers.iter().find(|(id, ..)| *id == self.member)?;
        Some(&*own.2).filter(|address| !address.is_empty())
    }

    /// The initial voters. Empty for a joining member, which gets them from a snapshot.
    pub(crate) fn voters(&self) -> Vec<u64> {
        if self.join.is_some() {
            return Vec::new();
        }
        if self.peers.is_empty() {
            return vec![self.member.0];
        }
        self.peers.iter().map(|(id, ..)| id.0).collect()
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let invalid = |problem: &str| Err(problem.to_owned());
        if self.member.0 == 0 {
            return invalid("the id of a member must not be zero");
        }
        if self.join.is_none() && !self.voters().contains(&self.member.0) {
            return invalid("the list of members does not name this member");
        }
        if self.tick_ms == 0
            || self.heartbeat_ticks == 0
            || self.election_ticks <= self.heartbeat_ticks
        {
            return invalid("the election timeout must be longer than the heartbeat interval");
        }
        if self.first_segment_bytes < 64 << 10
            || self.segment_bytes < 64 << 10
            || self.segment_bytes > 1 << 30
        {
            return invalid("a segment of the log must have 64 KiB to 1 GiB");
        }
        if self.max_batch_bytes == 0
            || self.max_request_bytes > REQUEST_BYTES_MAX
            || self.max_batch_bytes > REQUEST_BYTES_MAX
        {
            return invalid("the limits of a request and of a batch must be at most 64 MiB");
        }
        Ok(())
    }
}
