//! What continuous backups report about themselves, so that the cluster notices when one stops.
//!
//! A report takes no revision, and does not enter the checksum. So a backup can tell its own
//! reports from changes, and an idle cluster gives it nothing to store.

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::schema::Kind;
use crate::types::NamespaceId;

const BACKUPS_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 512;

impl Machine {
    /// The continuous backups that have reported and were not forgotten, by name.
    pub fn backups(&self) -> &[v1::BackupStatus] {
        &self.backups
    }
}

/// Checks a text that alarms will show.
pub(super) fn check_text(field: &str, text: &str) -> Result<(), RuleError> {
    let is_valid = text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control);
    ensure(is_valid, field, "the text must have at most 512 bytes, and no control characters")
}

impl CheckPermissions for v1::BackupReportRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        caller.may_in(NamespaceId::DEFAULT, Kind::Backups, Verb::Read, NameSet::Prefix(b""))
    }
}

impl Rule for v1::BackupReportRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        ensure(!self.name.is_empty(), "name", "a backup needs a name")?;
        check_text("name", &self.name)?;
        check_text("error", &self.error)?;
        check_text("verification_error", self.verification_error())
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::BackupReportReply, Rejection> {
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

        // Only a report that follows a verification has this field. It is empty after a success.
        if let Some(error) = &self.verification_error {
            backup.verification_error.clone_from(error);
            if error.is_empty() {
                backup.verified_unix_ms = now_ms;
            }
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
        Ok(v1::BackupForgetReply { existed, header: None })
    }
}
