//! The calls that arrive after a start, before the backups have compared their histories.
//!
//! The state machine refuses such a call, and does not remember that. But the wait usually lasts
//! only a moment, and an ordinary restart must fail no call. So the member keeps the refusal back,
//! and proposes the transaction again when the wait is over.
//!
//! If the wait lasts longer than `RETRY_AFTER_MS`, callers with a request id get their refusals,
//! and repeat the calls themselves. Otherwise they would take the member for dead, and the outcome
//! for unknown.

use std::collections::HashMap;

use tenure_machine::{BACKUP_WAIT_MS, Call, Machine, Op, Reply, Txn};
use tenure_replica::Millis;

use crate::driver::response_queue::ReplyTo;

const RETRY_AFTER_MS: u64 = 1_000;
/// The limit for any other caller. Without a leader, the wait itself would not end.
const GIVE_UP_AFTER_MS: u64 = BACKUP_WAIT_MS + 1_000;
/// How many calls may wait. Further ones get their refusal at once.
const HELD_MAX: usize = 4_096;

pub(super) struct HeldWrite {
    pub(super) txn: Txn,
    pub(super) caller: ReplyTo,
    pub(super) refusal: Reply,
    until: Millis,
}

impl HeldWrite {
    /// Whether it must get its refusal instead of being proposed again.
    pub(super) fn is_over(&self, now: Millis) -> bool {
        now >= self.until || self.caller.is_closed()
    }
}

#[derive(Default)]
pub(super) struct BackupWait {
    /// Copies of the transactions on their way through the log, by ticket number.
    proposed: HashMap<u64, Txn>,
    held: Vec<HeldWrite>,
    /// When the first call of the current wait was held.
    first_held_at: Option<Millis>,
    /// The awaited backups that the server's log has named.
    logged: Vec<String>,
}

impl BackupWait {
    pub(super) fn record_proposed(&mut self, ticket: u64, txn: Txn) {
        self.proposed.insert(ticket, txn);
    }

    /// Ends the record of a proposal. Returns its transaction if that could be held.
    pub(super) fn take_proposed(&mut self, ticket: u64) -> Option<Txn> {
        if self.proposed.is_empty() {
            return None;
        }
        self.proposed.remove(&ticket).filter(|_| self.held.len() < HELD_MAX)
    }

    pub(super) fn hold(&mut self, txn: Txn, caller: ReplyTo, refusal: Reply, now: Millis) {
        let can_retry = txn.request.is_some_and(|id| !id.is_generated());
        let first_held_at = *self.first_held_at.get_or_insert(now);
        let until =
            if can_retry { first_held_at.0 + RETRY_AFTER_MS } else { now.0 + GIVE_UP_AFTER_MS };
        let until = Millis(until);
        self.held.push(HeldWrite { txn, caller, refusal, until });
    }

    /// Keeps the calls that `txn` may cancel from being proposed again. They would come after their
    /// cancellation, and grant something that no caller wants.
    pub(super) fn note_cancellation(&mut self, txn: &Txn) {
        let Some(
            cancel @ (Call::LockCancelWait(_)
            | Call::ReservationCancelWait(_)
            | Call::IdempotencyCancelWait(_)
            | Call::QueueCancelWait(_)),
        ) = call_of(txn)
        else {
            return;
        };

        let is_cancelled = |earlier: &Txn| call_of(earlier).is_some_and(|it| cancels(cancel, it));
        self.proposed.retain(|_, earlier| !is_cancelled(earlier));
        for write in self.held.iter_mut().filter(|write| is_cancelled(&write.txn)) {
            write.until = Millis(0);
        }
    }

    /// Takes the calls that need not, or cannot, wait any longer, in the order of their arrival.
    pub(super) fn take_due(&mut self, machine: &Machine, now: Millis) -> Vec<HeldWrite> {
        if !machine.awaits_backups() {
            self.first_held_at = None;
        }
        self.held.extract_if(.., |write| !machine.awaits_backups() || write.is_over(now)).collect()
    }

    pub(super) fn take_all(&mut self) -> Vec<HeldWrite> {
        std::mem::take(&mut self.held)
    }

    /// Logs for which backups new work waits, and how each wait ends.
    pub(super) fn log_changes(&mut self, machine: &Machine) {
        if self.logged.is_empty() && !machine.awaits_backups() {
            return;
        }

        let was_awaited = std::mem::take(&mut self.logged);
        for backup in machine.backups() {
            let name = &backup.name;
            match (was_awaited.contains(name), backup.awaited) {
                (false, true) => tracing::info!(
                    "new work waits up to {} s, until backup {name} has compared its history",
                    BACKUP_WAIT_MS / 1_000
                ),
                (true, false) if backup.checks_starts => {
                    tracing::info!("backup {name} has compared its history");
                }
                (true, false) => tracing::warn!(
                    "backup {name} has not compared its history in time, so new work begins"
                ),
                _ => {}
            }
            if backup.awaited {
                self.logged.push(name.clone());
            }
        }
    }
}

fn call_of(txn: &Txn) -> Option<&Call> {
    if let [Op::Call(logged)] = &txn.then[..] { Some(&logged.call) } else { None }
}

/// Whether `cancel` may be meant for `call`. A wrong match only costs that call a retry.
fn cancels(cancel: &Call, call: &Call) -> bool {
    match (cancel, call) {
        (Call::LockCancelWait(cancel), Call::LockAcquire(call)) => cancel.name == call.name,
        (Call::LockCancelWait(cancel), Call::LockAcquireMany(call)) => {
            call.locks.iter().any(|lock| lock.name == cancel.name)
        }
        (Call::ReservationCancelWait(cancel), Call::Reserve(call)) => cancel.pool == call.pool,
        (Call::IdempotencyCancelWait(cancel), Call::IdempotencyBegin(call)) => {
            cancel.waiter == call.waiter
        }
        (Call::QueueCancelWait(cancel), Call::JobReceive(call)) => cancel.receiver == call.receiver,
        _ => false,
    }
}
