//! Which release this is, the rules of each cluster version, and a stand-in for the next release.
//!
//! Testing an upgrade takes two releases. To save a second build, a debug build can pretend to be
//! the next one, which changes one rule and one format:
//!
//! - Idempotency records are kept twice as long by default.
//! - Snapshots store the compaction marks as differences, in a new section.
//!
//! Both changes show how a real one must wait for the cluster version. Other builds have neither.

use std::sync::OnceLock;

/// The newest cluster version that this release supports.
pub const CLUSTER_VERSION: u16 = 3;

macro_rules! features {
    ($($version:literal { $($(#[$meta:meta])* $name:ident,)* })*) => {
        /// A rule or a format that a cluster version has introduced. Older logs replay without it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature { $($($(#[$meta])* $name,)*)* }

        impl Feature {
            /// The first cluster version that has it.
            pub const fn version(self) -> u16 {
                match self { $($(Self::$name)|* => $version,)* }
            }
        }
    };
}

features! {
    2 {
        /// A record file lists its scopes, and its slots count at their packed size.
        ArchivedScopes,
        /// A take behind a waiter is refused as in flight, and not as sold out.
        BusyTake,
        /// A job keeps the reason of a cancellation that does not end it.
        CancelReasons,
        /// A key that derives from a job's effect key must not be older than the job.
        ChildKeys,
        /// The crash of the last process of a service or an election is kept.
        Crashes,
        /// A dead job that has had an effect does not expire, and protects its queue.
        DeadJobsStay,
        /// The author of a setting's version defaults to its user.
        DefaultAuthor,
        /// A retryable error keeps the unknown outcome of an earlier attempt.
        DoubtOutlastsErrors,
        /// A job shows the values that were sent to it, and not stored.
        DroppedValues,
        /// A user who may take a lock may also require it.
        FenceOfTaker,
        /// The state knows when an empty cluster was founded.
        FoundingTime,
        /// Pools have a key retention, confirmations by key, and refunds.
        KeyedSales,
        /// A job that is removed after a rollback keeps its key.
        KeysAfterRollback,
        /// A schedule keeps the ticks that it has missed.
        MissedTicks,
        /// The times without a leader are kept.
        Outages,
        /// An abandoned attempt that nobody repeats is reported.
        OverdueRetries,
        /// A redrive skips the jobs that their group has overtaken.
        OvertakenJobs,
        /// A restored cluster holds new work back until it is resumed.
        RestoreHold,
        /// A worker can ask for a wait only if it has begun.
        ResumeOnlyWaits,
        /// A job stops if its handler skips a done step.
        StepChanges,
        /// The summary of a failed step has its message.
        StepErrors,
        /// The steps of a failed job that has begun none are unknown.
        SteplessFailures,
    }
    3 {
        /// A record file has only records of one class of retention.
        ArchiveByRetention,
        /// A cleanup is found by the key that it shows, and can read its job's values.
        CleanupsOfWaits,
        /// Deletions and releases work above any limit, and refunds use the reserve.
        DeletionsAlwaysFit,
        /// A released record is dropped when memory is short.
        DroppableReleases,
        /// A job whose steps have done nothing still expires.
        ExpiryWithoutEffect,
        /// A reservation that waits is only granted while its required locks are held.
        FencedWaits,
        /// An enqueue can let the first payload under its key win.
        FirstPayload,
        /// No deletion forgets an effect, a sale or an unknown outcome unasked.
        GuardedDeletions,
        /// A heartbeat does not revive a lease whose work would not be granted now.
        LateHeartbeats,
        /// A wait can last ten years, and a sleep can end at a time of day.
        LongWaits,
        /// The hold decides nothing, and the lost period can be repaired.
        LostPeriods,
        /// A job remembers that its handler has used idempotency records.
        OnceOfJobs,
        /// Only the request that has left an unknown outcome may repeat or settle it.
        Owners,
        /// A handler can declare patches and retire steps. Without that, a new wait or `once` stops
        /// its job as a new step does.
        Patches,
        /// A redrive keeps a job's time to live.
        RedrivesExpire,
        /// A result can be deleted while its key stays used.
        ResultDeletion,
        /// `RETRY` repeats an unknown outcome only for a limited time.
        RetryPeriod,
        /// A setting can get its schema before its first version.
        SchemaFirst,
        /// A new step is refused under a lock of its handler.
        StepsUnderLocks,
        /// A queue can limit the rate of each tenant.
        TenantRates,
        /// An attempt that has completed a new step does not count.
        UncountedAttempts,
        /// A return without a key frees no unit of a listed sale.
        UnlistedReturns,
    }
}

impl Feature {
    /// Resets a field that only steers this feature, unless the cluster version has the feature.
    pub(crate) fn clear_unless_in<T: Default>(self, cluster_version: u16, field: &mut T) {
        if cluster_version < self.version() {
            *field = T::default();
        }
    }

    /// The cluster version that a request needs, depending on whether it uses this feature.
    pub(crate) const fn version_if(self, is_used: bool) -> u16 {
        if is_used { self.version() } else { 1 }
    }
}

/// What the next release changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextChange {
    Rule,
    Format,
}

/// Set if this process pretends, to the change that does not wait for the cluster version.
static PRETENDED: OnceLock<Option<NextChange>> = OnceLock::new();

/// Makes a debug build act as the next release. Call it before any state exists. The change
/// `ungated` takes effect at once, as it would in a careless release.
#[doc(hidden)]
pub fn pretend_next_release(ungated: Option<NextChange>) {
    PRETENDED.get_or_init(|| ungated);
}

pub(crate) fn is_next_release() -> bool {
    cfg!(debug_assertions) && PRETENDED.get().is_some()
}

/// The name of this release, such as `0.1.0`.
pub fn release() -> &'static str {
    if is_next_release() {
        concat!(env!("CARGO_PKG_VERSION"), "+next")
    } else {
        env!("CARGO_PKG_VERSION")
    }
}

/// The release that a member reports, without its build. One release has a build for each
/// architecture, so only a replay that differs makes another build suspect.
pub fn without_build(release: &str) -> &str {
    release.split_once(' ').map_or(release, |(version, _)| version)
}

/// [`CLUSTER_VERSION`], or one more in a process that pretends to be the next release.
pub fn supported_version() -> u16 {
    CLUSTER_VERSION + u16::from(is_next_release())
}

impl NextChange {
    /// Whether this change applies to a state with that cluster version.
    pub(crate) fn is_in_force(self, cluster_version: u16) -> bool {
        is_next_release()
            && (cluster_version > CLUSTER_VERSION || PRETENDED.get() == Some(&Some(self)))
    }
}
