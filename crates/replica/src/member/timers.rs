//! Periodic work, and when each part of it is next due.

/// A periodic task. `interval_ms` is the least time between two runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Timer {
    /// Registers this start with the cluster, until the table has it.
    Register,
    /// Adapts the configuration to the table of members.
    Reconcile,
    /// Adds the members of a static start to the table.
    AddFounders,
    RaiseBehaviour,
    SendStats,
    /// A leader whose disk is full hands over to another member.
    TransferOnFullDisk,
    /// Has all members compare their states.
    CompareStates,
    /// Removes old history and what is no longer needed.
    CompactHistory,
    /// Begins work again whose job has failed.
    RetryJobs,
    /// The same while memory is short: writes may be refused until something is removed.
    ReclaimMemory,
}

impl Timer {
    const COUNT: usize = 10;

    pub(super) fn interval_ms(self) -> u64 {
        match self {
            Self::ReclaimMemory => 20,
            Self::Reconcile => 200,
            Self::Register | Self::AddFounders | Self::RaiseBehaviour | Self::SendStats | Self::CompactHistory => 1_000,
            Self::CompareStates | Self::RetryJobs => 5_000,
            Self::TransferOnFullDisk => 10_000,
        }
    }
}

/// When each chore is due.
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

    /// Whether it is due. If so, marks it as done.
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
