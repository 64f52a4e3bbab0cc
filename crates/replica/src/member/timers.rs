//! Timers for the member's periodic tasks.

/// The timer of one periodic task. `interval_ms` is the minimum time between two runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Timer {
    /// Retries registering this process start with the cluster, until the membership table records
    /// it.
    Register,
    /// Adapts the Raft configuration to the membership table.
    Reconcile,
    /// Adds the initial members of a statically configured cluster to the membership table.
    AddFounders,
    RaiseVersion,
    SendStats,
    /// Transfers leadership to another member if the leader's disk is full.
    TransferOnFullDisk,
    /// Begins a round in which all members compare checksums of their states.
    CompareStates,
    /// Removes old history and other obsolete state.
    CompactHistory,
    /// Retries work whose background job has failed.
    RetryJobs,
    /// Like `CompactHistory`, but more frequent while memory is short, because writes may be
    /// refused until something is removed.
    ReclaimMemory,
    /// Checks that the log is not being written to a deleted file.
    CheckOpenFiles,
    /// Records in the membership table which members have forked.
    RecordForks,
    /// Ends the receives that wait at lost members.
    EndReceives,
    /// Records that the cluster which this copy would replace has served again.
    RecordOldCluster,
}

impl Timer {
    const COUNT: usize = 14;

    pub(super) fn interval_ms(self) -> u64 {
        match self {
            Self::ReclaimMemory => 20,
            Self::Reconcile | Self::CheckOpenFiles | Self::EndReceives => 200,
            Self::Register
            | Self::AddFounders
            | Self::RaiseVersion
            | Self::SendStats
            | Self::RecordForks
            | Self::RecordOldCluster
            | Self::CompactHistory
            | Self::CompareStates => 1_000,
            Self::RetryJobs => 5_000,
            Self::TransferOnFullDisk => 10_000,
        }
    }
}

/// The next due time of each timer.
pub(super) struct Timers([u64; Timer::COUNT]);

impl Timers {
    pub(super) fn new() -> Self {
        let mut timers = Self([0; Timer::COUNT]);
        timers.reset(Timer::CompactHistory, 0);
        timers
    }

    pub(super) fn is_due(&self, timer: Timer, now: u64) -> bool {
        now >= self.0[timer as usize]
    }

    pub(super) fn reset(&mut self, timer: Timer, now: u64) {
        self.0[timer as usize] = now + timer.interval_ms();
    }

    /// Returns whether the timer is due, and restarts it if so.
    pub(super) fn fire_if_due(&mut self, timer: Timer, now: u64) -> bool {
        let is_due = self.is_due(timer, now);
        if is_due {
            self.reset(timer, now);
        }
        is_due
    }

    /// Makes a task due at once, because something has changed.
    pub(super) fn make_urgent(&mut self, timer: Timer) {
        self.0[timer as usize] = 0;
    }

    pub(super) fn is_urgent(&self, timer: Timer) -> bool {
        self.0[timer as usize] == 0
    }
}
