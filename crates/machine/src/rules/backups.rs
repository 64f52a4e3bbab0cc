//! What continuous backups report about themselves, so that the cluster notices when one stops.
//!
//! A report takes no revision, and does not enter the checksum. So a backup can tell its own
//! reports from changes, and an idle cluster gives it nothing to store.
//!
//! # The wait after a start
//!
//! A majority that starts from its disks cannot know whether they are old copies. So new work waits
//! until each backup reports that it has compared its history, but at most `BACKUP_WAIT_MS`. A
//! backup that misses a start delays no other, until it has compared again.
//!
//! Hints name the locations in reports, and a report can delay or stop new work. So reporting needs
//! the permission `write backups`.

use tenure_wire::tenure::v1;

use crate::commit::{Commit, sum_event};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::rules::reasons::remove_url_secrets;
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::schema::Kind;
use crate::types::NamespaceId;

/// How long new work waits for the backups after a start, in milliseconds of log time.
pub const BACKUP_WAIT_MS: u64 = 15_000;
const BACKUPS_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 512;

impl Machine {
    /// The continuous backups that have reported and were not forgotten, by name.
    pub fn backups(&self) -> &[v1::BackupStatus] {
        &self.backups
    }

    /// Whether new work waits until the backups have compared their histories.
    pub fn awaits_backups(&self) -> bool {
        self.rollbacks.awaits_until.is_some()
    }

    /// Begins the wait after a start.
    pub(super) fn await_backups(&mut self) {
        // No backup follows a restored copy before it serves.
        if self.is_waiting_copy() {
            return;
        }

        for backup in self.backups.iter_mut().filter(|backup| backup.checks_starts) {
            backup.awaited = true;
            self.rollbacks.awaits_until = Some(self.stamp.plus(BACKUP_WAIT_MS));
        }
    }

    /// Gives up on the missing backups, if their time is over.
    pub(crate) fn end_due_backup_wait(&mut self) {
        if self.rollbacks.awaits_until.is_none_or(|until| self.stamp < until) {
            return;
        }

        for backup in self.backups.iter_mut().filter(|backup| backup.awaited) {
            backup.awaited = false;
            backup.checks_starts = false;
        }
        self.end_complete_backup_wait();
    }

    fn end_complete_backup_wait(&mut self) {
        if self.awaits_backups() && !self.backups.iter().any(|backup| backup.awaited) {
            self.rollbacks.awaits_until = None;
            self.sums.event([sum_event::RESTORED, self.position.index.0, 0]);
        }
    }

    /// Records that the backup at position `at` of the list has compared its history.
    fn record_comparison(&mut self, at: usize, restart_id: u64) {
        let restart = self.restarts().last().copied().unwrap_or_default();
        if restart_id != restart.id {
            return;
        }

        let backup = &mut self.backups[at];
        backup.checks_starts = true;
        backup.awaited = false;
        backup.compared_index = restart.index;
        self.end_complete_backup_wait();
    }
}

/// Checks a text that alarms will show.
pub(super) fn check_text(field: &str, text: &str) -> Result<(), RuleError> {
    let is_valid = text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control);
    ensure(is_valid, field, "the text must have at most 512 bytes, and no control characters")
}

pub(super) fn check_may_report(caller: &Caller<'_>) -> Result<(), RuleError> {
    caller.may_in(NamespaceId::DEFAULT, Kind::Backups, Verb::Write, NameSet::Prefix(b""))
}

impl CheckPermissions for v1::BackupReportRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        check_may_report(caller)
    }
}

impl Rule for v1::BackupReportRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        remove_url_secrets(&mut self.error);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        ensure(!self.name.is_empty(), "name", "a backup needs a name")?;
        check_text("name", &self.name)?;
        check_text("location", &self.location)?;
        check_text("error", &self.error)?;
        check_text("verification_error", self.verification_error())
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::BackupReportReply, Rejection> {
        // The end of a wait could not be undone if a later operation were rejected.
        ensure(commit.alone, "request", "this call must be the only one of its transaction")?;

        let now_ms = commit.m.wall.0;
        let backups = &mut commit.m.backups;

        // The first report adds a backup to the list, which is sorted by name.
        let at = backups.partition_point(|backup| backup.name < self.name);
        if backups.get(at).is_none_or(|backup| backup.name != self.name) {
            let reason =
                "a cluster can have at most 16 backups: end one with `tenure backup forget`";
            ensure(backups.len() < BACKUPS_MAX, "name", reason)?;
            // A new backup gets as long for its first base as it may lag later.
            backups.insert(
                at,
                v1::BackupStatus {
                    name: self.name.clone(),
                    stored_unix_ms: now_ms,
                    checks_starts: true,
                    ..Default::default()
                },
            );
        }

        let backup = &mut backups[at];
        if let Some(lag_ms) = self.lag_ms {
            backup.stored_unix_ms = now_ms.saturating_sub(lag_ms);
        }
        backup.lag_ms = self.lag_ms.map(|ms| ms.max(self.worst_lag_ms));
        backup.error.clone_from(&self.error);

        let location = if self.location.is_empty() { &self.name } else { &self.location };
        backup.location.clone_from(location);

        // Only a report that follows a verification has this field. It is empty after a success.
        if let Some(error) = &self.verification_error {
            backup.verification_error.clone_from(error);
            if error.is_empty() {
                backup.verified_unix_ms = now_ms;
            }
        }

        if let Some(restart_id) = self.compared_restart {
            commit.m.record_comparison(at, restart_id);
        }
        Ok(v1::BackupReportReply::default())
    }
}

impl CheckPermissions for v1::BackupForgetRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.may_in(NamespaceId::DEFAULT, Kind::Members, Verb::Manage, NameSet::Prefix(b""))
    }
}

impl Rule for v1::BackupForgetRequest {
    const ONLY_FINALIZES: bool = true;

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::BackupForgetReply, Rejection> {
        let existed = commit.m.backups.iter().any(|backup| backup.name == self.name);
        commit.m.backups.retain(|backup| backup.name != self.name);
        commit.m.end_complete_backup_wait();
        Ok(v1::BackupForgetReply { existed, header: None })
    }
}
