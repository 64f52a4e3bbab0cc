//! Drives a lock holder or a leader.
//!
//! The holder freezes at a point, and its session ends. A successor takes the lock, writes, and is
//! stopped. Then the holder wakes, but gets no lock again, so it must not write.
//!
//! Only the server's time jumps. The holder therefore still believes in its lease, exactly as if it
//! had frozen just after checking it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::time::{sleep, timeout};

use super::order::{FIRST_LINGER, STALL_MAX};
use super::processes::{ProcessId, Status};
use super::{Run, State};
use crate::observation::{Mark, Takeover};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a leader may continue after its first write.
const TERM: Duration = Duration::from_millis(500);
/// Longer than a lock's delay or minimum hold.
const FREEZE_TIME: Duration = Duration::from_secs(60);
/// A frozen process may hold a lock of the database that `state` reads.
const STATE_LIMIT: Duration = Duration::from_secs(5);

/// What shows that a process has written.
#[derive(PartialEq, Eq)]
struct Writes {
    effects: usize,
    state: Option<String>,
}

impl Run {
    pub(super) async fn drive_holder(&'static self) -> Result<()> {
        let before = self.writes().await;
        self.lock().is_triggered = true;
        let holder = self.start(0, 0).await?;

        if self.plan.fault.is_none() {
            return self.observe_holder(holder, &before).await;
        }

        let is_over = |state: &State| state.processes[holder].status != Status::Running;
        self.wait_until(STALL_MAX, is_over).await;
        if self.lock().processes[holder].status == Status::Frozen {
            let takeover = self.take_over(holder).await?;
            self.lock().seen.takeover = Some(takeover);
        }
        Ok(())
    }

    async fn observe_holder(&self, holder: ProcessId, before: &Writes) -> Result<()> {
        let pause = self.await_write(holder, before, STALL_MAX).await;
        self.await_rest(holder, TERM.max(FIRST_LINGER)).await;

        let state = self.user_state().await?;
        let run = &mut *self.lock();
        run.seen.state = state;
        run.seen.profile.pause = pause.unwrap_or_default();
        if let Status::Exited(code @ 1..) = run.processes[holder].status {
            run.seen.stuck = Some(format!("the program exits with {code}"));
        }
        Ok(())
    }

    async fn take_over(&'static self, holder: ProcessId) -> Result<Takeover> {
        // The holder's last call may still be on its way through the server.
        self.await_rest(holder, 2 * POLL_INTERVAL).await;
        let at_freeze = self.writes().await;
        self.abandon_leases(holder).await?;
        self.skip(FREEZE_TIME).await?;
        self.tell("time", Mark::Wait, "60 s later, its session has ended");

        let pause = self.plan.profile.as_ref().map_or(Duration::ZERO, |it| it.pause.mul_f32(1.5));
        let successor = self.start(0, 0).await?;
        self.tell_of(successor, Mark::Plain, "starts as its successor");
        let has_written =
            self.await_write(successor, &at_freeze, pause + self.file.patience).await.is_some();
        self.await_rest(successor, TERM).await;
        self.kill(successor, None);

        let after_successor = self.writes().await;
        self.tell_state(successor, &at_freeze, &after_successor);
        self.tell_of(holder, Mark::Plain, "wakes up");
        self.wake(holder).await;
        self.await_rest(holder, pause + TERM).await;

        let at_end = self.writes().await;
        self.tell_state(holder, &after_successor, &at_end);

        let state = self.lock();
        let routes = Vec::from_iter(state.ledger.effects().map(|effect| effect.route));
        let of_successor = BTreeSet::from_iter(&routes[at_freeze.effects..after_successor.effects]);
        let is_state_known =
            after_successor.state.is_some() && after_successor.state != at_freeze.state;
        Ok(Takeover {
            has_successor_written: has_written,
            stale_write: routes[after_successor.effects..]
                .iter()
                .find(|it| of_successor.contains(it))
                .copied(),
            has_changed_state: is_state_known
                && at_end.state.is_some()
                && at_end.state != after_successor.state,
        })
    }

    fn tell_state(&self, process: ProcessId, before: &Writes, after: &Writes) {
        if let Some(state) = after.state.as_ref().filter(|_| after.state != before.state) {
            self.tell_of(
                process,
                Mark::Effect,
                format!("changes `state` to `{}`", self.excerpt(state)),
            );
        }
    }

    /// `state` may fail before the program has created its tables.
    async fn writes(&self) -> Writes {
        let state =
            timeout(STATE_LIMIT, self.user_state()).await.ok().and_then(Result::ok).flatten();
        Writes {
            effects: self.lock().ledger.effects().len(),
            state: state.filter(|it| !it.is_empty()),
        }
    }

    /// Returns for how long the process has been idle before its first write. `None` if it has
    /// ended, or has been idle for `limit`, without one.
    async fn await_write(
        &self,
        process: ProcessId,
        before: &Writes,
        limit: Duration,
    ) -> Option<Duration> {
        let mut idle = Duration::ZERO;
        loop {
            let is_alive = self.lock().processes[process].is_alive();
            let writes = self.writes().await;
            if writes.effects > before.effects
                || (writes.state.is_some() && writes.state != before.state)
            {
                return Some(idle);
            }
            if !is_alive || idle > limit {
                return None;
            }
            idle += self.idle_time().await;
        }
    }

    /// Waits until the process has ended, or has been idle for `limit` in all.
    async fn await_rest(&self, process: ProcessId, limit: Duration) {
        let mut idle = Duration::ZERO;
        while idle < limit && self.lock().processes[process].is_alive() {
            idle += self.idle_time().await;
        }
    }

    /// Lets a moment pass. If the program was busy, only a tenth of it counts.
    async fn idle_time(&self) -> Duration {
        let began = Instant::now();
        sleep(POLL_INTERVAL).await;
        let passed = began.elapsed().min(2 * POLL_INTERVAL);
        if self.is_busy() { passed / 10 } else { passed }
    }
}
