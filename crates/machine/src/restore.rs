//! Turns the state of a backup into the first state of another cluster.
//!
//! The old cluster may have continued after the backup, so clients may have seen things that the
//! restore takes back. The backup cannot say which clients, so the restore treats all alike:
//!
//! - Every session ends, of every protocol, with its locks, ephemeral znodes and attached keys.
//!   Every wait ends. So a client learns of the loss at its first contact.
//! - All history is compacted, so an old watch or read fails instead of missing changes.
//! - Indexes that clients poll move to the revision of the restore, so a blocking query with an
//!   older index returns at once.
//!
//! Running attempts and delivered jobs have no session, and keep their leases: a worker that is
//! still alive can finish, and its work does not run again. Tokens of the lost period match
//! nothing. The table of members is empty, and the members of the new cluster register again.
//! `rules/recovery.rs` has the precautions that follow.
//!
//! # Tokens and numbers
//!
//! Tokens must never be issued twice. So the new state begins at a revision that the old cluster
//! cannot have reached by counting: 2^20 for each second since 2020. Every later token is larger.
//! The log also continues at that number or above, because the tokens of etcd leases are log
//! indexes.
//!
//! Other numbers that are issued once skip ahead in the same way: those of sequences, of versions
//! and schemas of configurations, of reservations, Consul's `LockIndex`, and the access revision.
//! All gaps together equal the new revision, so the numbers also grow from one restore to the next,
//! whichever backup each uses. Sequential znode names have only 32 bits, so their gap is bounded:
//! see `skip_names`.
//! Both gaps also apply to objects that are created later,
//! because an object of that name may have existed in the lost period.
//!
//! The versions of existing znodes skip the bounded gap too, because they are the only condition
//! that a ZooKeeper client can put on a write.
//!
//! # An accepted rollback
//!
//! A cluster that continues from old disks has the same lost period, so it takes the same steps
//! while it runs. It keeps its members, its logins and its log indexes.
//!
//! # Limits
//!
//! A client that has not reached the new cluster yet still believes in its lock. Native locks wait
//! for it, but not those of other protocols, nor for a longer TTL that the backup does not show.
//! Only the check of the token at the resource detects a second holder then.

use crate::commit::{Commit, sum_event};
use crate::entry::command::{Ticket, Txn};
use crate::entry::consul::{CatalogService, ConsulKey, TableIndex};
use crate::entry::reply::{ApplyOutput, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::entry::tree::Znode;
use crate::release::Feature;
use crate::state::{Machine, Position};
use crate::tables::history::{ChangeRing, CompactionMarks};
use crate::tables::schema::{Config, Object, ObjectKey, Pool, Rollbacks, Service, Stored};
use crate::types::*;

/// Revisions stay below this limit, so that they are exact as JSON numbers.
const REVISION_END: u64 = 1 << 53;

/// The smallest gap in issued numbers. It applies if an operator chooses a very low revision.
const GAP_MIN: u64 = 1_000;
/// How many revisions an accepted rollback skips if the clock gives no higher one.
const REVISIONS_SKIPPED: u64 = 1 << 32;
/// The usual minimum of sequential names that each znode skips.
const NAMES_SKIPPED: u64 = 10_000_000;

impl Machine {
    /// Turns this state into the first one of another cluster, and returns where its log begins.
    /// The caller writes a snapshot at that position. With an identity (cluster, issuer) the new
    /// cluster is a clone, whose tokens have another issuer. Without one it replaces the old
    /// cluster. A refusal changes nothing.
    pub fn restore(
        &mut self,
        revision: Revision,
        identity: Option<(u64, [u8; 16])>,
    ) -> Result<Position, Rejection> {
        self.restore_with(revision, identity, false)
    }

    /// Like [`Self::restore`], but the new cluster holds new work back until an operator resumes
    /// it. That raises an older cluster version to the one with the rules of the hold.
    pub fn restore_and_hold(
        &mut self,
        revision: Revision,
        identity: Option<(u64, [u8; 16])>,
    ) -> Result<Position, Rejection> {
        self.restore_with(revision, identity, true)
    }

    fn restore_with(
        &mut self,
        revision: Revision,
        identity: Option<(u64, [u8; 16])>,
        holds: bool,
    ) -> Result<Position, Rejection> {
        if revision <= self.revision || revision.0 >= REVISION_END {
            return Err(Rejection::invalid(format!(
                "the restored state must begin at a revision above {}, which is that of the \
                 backup, and below 2^53",
                self.revision
            )));
        }
        if identity.is_some_and(|(cluster, _)| cluster == 0 || cluster == self.cluster) {
            return Err(Rejection::invalid(
                "a clone needs its own cluster id, which cannot be zero",
            ));
        }

        self.snapshot_abort();
        if holds {
            self.begin_held_recovery(revision, identity.is_some());
        } else {
            self.begin_recovery();
        }
        self.rollbacks = Rollbacks { restored_from: self.restored_from(), ..Rollbacks::default() };
        self.backups.iter_mut().for_each(|backup| backup.awaited = false);
        self.release_store(revision);

        // Members go first: Consul's catalog keeps the node of a member whose session ends.
        self.members.clear();
        self.end_sessions_at(revision, &mut ApplyOutput::default());
        self.objects.indexes.recipe_locks.settle(None);

        // The old cluster may have issued more numbers since the backup.
        self.advance_numbers();

        if let Some((cluster, issuer)) = identity {
            self.cluster = cluster;
            self.issuer = issuer;
            // Only a replacement keeps the backups, so that its alarms ask for them to be
            // restarted.
            self.backups.clear();
            self.detach_clone_from_store();
        }

        self.restored_at = revision;
        self.drop_history_before(revision);
        self.forget_token_key();

        // The tokens of etcd's leases are log indexes, so the log skips ahead too.
        self.position.index = Index(self.position.index.0.max(revision.0));
        self.sums.event([sum_event::RESTORED, revision.0, self.cluster]);
        self.sums.record(self.position.index);
        Ok(self.position)
    }

    /// Moves a running cluster beyond every token and number that a rollback has made it forget.
    pub(crate) fn skip_lost_period(&mut self, out: &mut ApplyOutput) {
        let by_clock = revision_at(self.wall.0);
        let is_clock_usable = self.revision < by_clock && by_clock.0 < REVISION_END;
        let revision =
            if is_clock_usable { by_clock } else { Revision(self.revision.0 + REVISIONS_SKIPPED) };

        self.record_lost_period(revision);
        if self.has(Feature::LostPeriods) {
            self.record_rollback(revision);
            self.keep_held_locks_back();
            self.begin_lock_wait();
        }
        self.end_sessions_at(revision, out);
        self.advance_numbers();
        self.drop_history_before(revision);

        self.rollbacks.accepted_at = revision;
        self.sums.event([sum_event::RESTORED, revision.0, self.cluster]);
        out.breaks_history = true;
    }

    /// Compacts all history, so that an old watch or read fails instead of missing changes.
    fn drop_history_before(&mut self, revision: Revision) {
        self.compact_floor = revision.0 as i64;
        self.keys.compact(revision);
        self.ring = ChangeRing::load(Vec::new(), revision);
        self.busy_ring = ChangeRing::busy(revision);
        self.marks = CompactionMarks::default();
    }

    /// The revision at which this state began after its newest restore, or zero if it was never
    /// restored.
    pub fn restored_at(&self) -> Revision {
        self.restored_at
    }

    /// The first revision after the newest restore or accepted rollback, or zero. A client that has
    /// only seen lower revisions may have seen changes that are lost.
    pub fn lost_period_end(&self) -> Revision {
        self.restored_at.max(self.rollbacks.accepted_at)
    }

    /// Ends all waits and sessions in one commit, which takes `revision`. No lower revision is
    /// safe, because the old cluster may have used it for other changes.
    fn end_sessions_at(&mut self, revision: Revision, out: &mut ApplyOutput) {
        let waits: Vec<_> = self.waits.table.iter().map(|(number, _)| *number).collect();
        let sessions: Vec<_> = self.sessions.table.iter().map(|(id, _)| *id).collect();

        self.revision = Revision(revision.0 - 1);
        let system = Txn::default();
        let mut commit = Commit::new(self, &system, Ticket::default(), out, true);

        // Waits end first, or callers that are gone would be granted locks, attempts and jobs.
        for number in waits {
            let reason =
                "the wait has ended, because the cluster was restored from a backup: ask again";
            commit.end_wait(number, Err(RuleError::new(RuleErrorCode::Cancelled, reason).into()));
        }
        for id in sessions {
            commit.end_session(id).expect(
                "without waiters, the end of a session grants nothing that could be refused",
            );
        }
        commit.finish();
        self.revision = revision;
    }

    /// Advances every counter that issues unique numbers by a gap, and every index that clients
    /// poll to the current revision. Unfinished attempts lose their decisions.
    fn advance_numbers(&mut self) {
        let now = self.revision;
        let gap = now.0.saturating_sub(self.gap).max(GAP_MIN);
        self.gap = self.gap.saturating_add(gap);
        self.first_znode_sequence = skip_names(self.first_znode_sequence, gap);

        let objects = self.objects.table.iter();
        let advanced: Vec<_> = objects
            .filter_map(|(key, object)| {
                let advanced = Self::object_after_gap(object, gap, now)?;
                Some((key.clone(), advanced))
            })
            .collect();
        for (key, object) in advanced {
            self.objects.set(&key, Some(object));
        }

        // Keys of the lost period have vanished without tombstones. The catalog's index stays zero
        // until Consul's API is used.
        let catalog = (self.table_index(TableIndex::CATALOG) > 0).then_some(TableIndex::CATALOG);
        for table in
            [TableIndex::REAPED_TOMBSTONES, TableIndex::SESSIONS].into_iter().chain(catalog)
        {
            let key = ObjectKey::of::<TableIndex>(NamespaceId::DEFAULT, table.as_bytes());
            self.objects.set(&key, Some(TableIndex { value: now.0 }.into_object()));
        }
    }

    /// The object with its counters advanced by `gap`, and its index at `now`. `None` if a restore
    /// leaves the object as it is.
    fn object_after_gap(object: &Object, gap: u64, now: Revision) -> Option<Object> {
        Some(match object {
            Object::IdempotencyRecord(record) => record.after_restore()?.into_object(),
            Object::Sequence(sequence) => sequence.after_gap(gap).into_object(),
            Object::Config(config) => Config::clone(config).after_gap(gap).into_object(),
            Object::Pool(pool) => {
                Pool { granted: pool.granted.saturating_add(gap), ..**pool }.into_object()
            }
            Object::Access(access) => access.after_gap(gap).into_object(),
            Object::Znode(node) => Znode {
                creations: skip_names(node.creations, gap),
                version: skip_names(node.version, gap),
                acl_version: skip_names(node.acl_version, gap),
                ..Znode::clone(node)
            }
            .into_object(),

            Object::Service(service) => {
                Service { index: now, ..Service::clone(service) }.into_object()
            }
            Object::CatalogService(service) => {
                CatalogService { modified: now, ..CatalogService::clone(service) }.into_object()
            }
            // The index of a read of one key must stay its `ModifyIndex`, because some clients use
            // it for check-and-set.
            Object::ConsulKey(pair) => {
                let was_ever_locked = pair.lock_index > 0;
                let lock_index =
                    if was_ever_locked { pair.lock_index.saturating_add(gap) } else { 0 };
                ConsulKey { modified: now, lock_index, ..ConsulKey::clone(pair) }.into_object()
            }
            _ => return None,
        })
    }
}

/// The suffix of a znode's next sequential child after a restore, where `gap` is that of other
/// numbers.
///
/// It skips `NAMES_SKIPPED`, and up to as many more: 1,024 for each second on the clock,
/// starting over at the limit. So two restores of one backup continue at different names. It never
/// skips more than 1/64 of the names that are left, so no number of restores overflows the counter.
fn skip_names(next: i32, gap: u64) -> i32 {
    let left = u64::from(i32::MAX.abs_diff(next));
    next + (NAMES_SKIPPED + (gap >> 10) % NAMES_SKIPPED).min(left / 64) as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_in_sequential_names_is_bounded_and_never_overflows() {
        for gap in [GAP_MIN, 86_400 << 20, (NAMES_SKIPPED << 10) - 1, u64::MAX] {
            assert!((10_000_000..20_000_000).contains(&skip_names(0, gap)), "{gap}");
            let mut next = 0;
            for _ in 0..500 {
                let after = skip_names(next, gap);
                assert!(after > next && after - next < 20_000_000, "{next} became {after}");
                next = after;
            }
            assert_eq!(skip_names(i32::MAX, gap), i32::MAX);
            assert!(skip_names(i32::MIN, gap) > i32::MIN);
        }
    }
}
