//! Turns the state of a backup into the first state of another cluster.
//!
//! Keys, sessions, locks, waits and remembered requests are those of the backup. The table of
//! members is empty, and the members of the new cluster register again. Everything before the
//! restore is compacted, so an old watch or read fails instead of missing changes.
//!
//! # Tokens and numbers
//!
//! Tokens must never be issued twice, although the old cluster may have continued after the backup.
//! So the new state begins at a revision that the old cluster cannot have reached by counting: 2^20
//! for each second since 2020. Every later token is larger. The log also continues at that number
//! or above, because the tokens of etcd leases are log indexes.
//!
//! Other numbers that are issued once skip ahead in the same way: those of sequences, of versions
//! and schemas of configurations, of reservations, and the access revision. The gap is 2^20 for
//! each second since the backup. It also applies to objects that are created later.
//!
//! # Limits
//!
//! A session whose owner does not renew it in time ends, as after any outage. The owner of a lock
//! in the backup may have lost it later in the old cluster. Only the check of the token at the
//! resource detects that.

use crate::commit::sum_event;
use crate::entry::reply::Rejection;
use crate::state::{Machine, Position};
use crate::tables::history::{ChangeRing, CompactionMarks};
use crate::tables::schema::{Config, Object, Pool, Stored};
use crate::types::*;

/// Revisions stay below this limit, so that they are exact as JSON numbers.
const REVISION_END: u64 = 1 << 53;

/// 2020-01-01, where the revisions of restored states begin to count.
const EPOCH_UNIX_MS: u64 = 1_577_836_800_000;
/// The smallest gap in issued numbers. A minimum is needed because the clocks at backup and restore
/// may differ.
const GAP_MIN: u64 = 1_000;

/// The revision of a state that is restored at this time: 2^20 for each second since 2020, and zero
/// before. Counting cannot reach it, and each later restore gets a higher one.
pub fn revision_at(unix_ms: u64) -> Revision {
    let since = u128::from(unix_ms.saturating_sub(EPOCH_UNIX_MS));
    Revision(u64::try_from((since << 20) / 1000).unwrap_or(u64::MAX))
}

impl Machine {
    /// Turns this state into the first one of another cluster, and returns where its log begins.
    /// The caller writes a snapshot at that position. With an identity (cluster, issuer) the new
    /// cluster is a clone, whose tokens have another issuer. Without one it replaces the old
    /// cluster. A refusal changes nothing.
    pub fn restore(&mut self, revision: Revision, identity: Option<(u64, [u8; 16])>) -> Result<Position, Rejection> {
        if revision <= self.revision || revision.0 >= REVISION_END {
            return Err(Rejection::invalid(format!(
                "the restored state must begin at a revision above {}, which is that of the backup, and below 2^53",
                self.revision
            )));
        }
        if identity.is_some_and(|(cluster, _)| cluster == 0 || cluster == self.cluster) {
            return Err(Rejection::invalid("a clone needs its own cluster id, which cannot be zero"));
        }
        self.snapshot_abort();
        self.leave_gap(revision.0.saturating_sub(revision_at(self.wall.0).0).max(GAP_MIN));
        if let Some((cluster, issuer)) = identity {
            (self.cluster, self.issuer) = (cluster, issuer);
        }
        self.revision = revision;
        self.compact_floor = revision.0 as i64;
        self.keys.compact(revision);
        self.ring = ChangeRing::load(Vec::new(), revision);
        self.busy_ring = ChangeRing::busy(revision);
        self.marks = CompactionMarks::default();
        self.members.clear();
        self.forget_token_key();
        self.position.index = Index(self.position.index.0.max(revision.0));
        self.sums.event([sum_event::RESTORED, revision.0, self.cluster]);
        self.sums.record(self.position.index);
        Ok(self.position)
    }

    /// Advances every counter that issues unique numbers by `gap`.
    fn leave_gap(&mut self, gap: u64) {
        self.gap = self.gap.saturating_add(gap);
        let numbered = self.objects.table.iter().filter_map(|(key, object)| {
            let after = match object.clone() {
                Object::Sequence(it) => it.after_gap(gap).into_object(),
                Object::Config(it) => Config::clone(&it).after_gap(gap).into_object(),
                Object::Pool(it) => Pool { granted: it.granted.saturating_add(gap), ..*it }.into_object(),
                Object::Access(it) => it.after_gap(gap).into_object(),
                _ => return None,
            };
            Some((key.clone(), after))
        });
        for (key, after) in numbered.collect::<Vec<_>>() {
            self.objects.set(&key, Some(after));
        }
    }
}
