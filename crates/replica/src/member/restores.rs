//! How a restored cluster treats the cluster that it replaces, and copies that start late.
//!
//! A restore with `--replace` keeps the cluster id, and `restored_at` orders the restores. Once the
//! new cluster serves, it retires every older member that it meets. Until then it retires nobody,
//! because it may be a mistaken attempt to repair one member. If it meets an old cluster that
//! serves, it records that in its state, and waits for an operator (`rules/recovery.rs`). A copy
//! without a leader cannot change its state, so a file keeps that knowledge until then.
//!
//! A cluster that has begun with a majority of its initial members may meet their copies later.
//! Such a copy is set aside, unless it comes from a newer backup.

use super::Member;
use super::requests::Requester;
use super::timers::Timer;
use crate::disk::{Disk, read_if_exists, remove_if_exists};
use crate::effects::PREFER_BACKUP;
use crate::fault::OpenError;
use crate::identity::{OLD_CLUSTER_FILE, write_atomically};
use crate::peer::{Hello, MEMBERS_MAX, PeerRefusal, RefusalKind};
use std::collections::BTreeMap;
use tenure_machine::{Machine, MemberId, MemberRecord, Op, Txn, revision_at};

/// How long a peer counts as running after its last `Hello`. Peers dial every second.
const SIGHTING_MS: u64 = 3_000;

/// What a member has learned from its peers, before its own cluster has served.
#[derive(Default)]
pub(super) struct Sightings {
    /// The peers whose clusters accept writes, by their own address.
    peers: BTreeMap<String, Sighting>,
    /// When this member's copy last refused an initial member that has data too.
    other_data_at: u64,
    /// The contents of the file. Empty if there is none.
    stored: String,
}

struct Sighting {
    cluster: u64,
    restored_at: u64,
    /// The time of the peer's last entry, in ms since 1970. `None` once it has had a majority.
    served_ms: Option<u64>,
}

impl Sighting {
    /// Whether this is the cluster that `copy` would replace, and it has served since the restore.
    fn blocks(&self, copy: &Machine) -> bool {
        let is_older = self.cluster == copy.cluster() && self.restored_at < copy.restored_at().0;
        // The first revision of a restore is derived from its time.
        is_older && self.served_ms.is_none_or(|ms| revision_at(ms) > copy.restored_at())
    }
}

impl Sightings {
    pub(super) fn read(disk: &mut dyn Disk) -> Result<Self, OpenError> {
        let bytes = read_if_exists(disk, OLD_CLUSTER_FILE)?.unwrap_or_default();
        let stored = String::from_utf8_lossy(&bytes).into_owned();
        let parse = |line: &str| {
            let mut fields = line.splitn(3, ' ');
            let cluster = fields.next()?.parse().ok()?;
            let restored_at = fields.next()?.parse().ok()?;
            Some((fields.next()?.to_owned(), Sighting { cluster, restored_at, served_ms: None }))
        };
        Ok(Self { peers: stored.lines().filter_map(parse).collect(), stored, other_data_at: 0 })
    }

    /// Brings the file up to date. After an error, the next call tries again.
    fn store(&mut self, copy: &Machine, disk: &mut dyn Disk) {
        let blocking =
            self.peers.iter().filter(|(_, peer)| copy.is_waiting_copy() && peer.blocks(copy));
        let text: String = blocking
            .map(|(address, peer)| format!("{} {} {address}\n", peer.cluster, peer.restored_at))
            .collect();
        if text == self.stored {
            return;
        }

        let is_stored = if text.is_empty() {
            remove_if_exists(disk, OLD_CLUSTER_FILE).is_ok()
        } else {
            write_atomically(disk, OLD_CLUSTER_FILE, text.as_bytes()).is_ok()
        };
        if is_stored {
            self.stored = text;
        }
    }

    fn record(&mut self, hello: &Hello) {
        // An operator who empties an old directory has given up its writes.
        let address = hello.addresses.first().unwrap_or(&hello.name);
        let earlier = self.peers.remove(address);
        if hello.cluster == 0 || hello.is_waiting_copy || self.peers.len() >= MEMBERS_MAX {
            return;
        }

        let had_majority =
            hello.has_majority || earlier.is_some_and(|peer| peer.served_ms.is_none());
        let served_ms = if had_majority { None } else { Some(hello.applied_wall_ms) };
        let sighting =
            Sighting { cluster: hello.cluster, restored_at: hello.restored_at, served_ms };
        self.peers.insert(address.clone(), sighting);
    }

    /// Whether the cluster that `copy` would replace has served since the restore.
    pub(super) fn has_old_cluster_served(&self, copy: &Machine) -> bool {
        self.peers.values().any(|peer| peer.blocks(copy))
    }

    pub(super) fn record_other_data(&mut self, now: u64) {
        self.other_data_at = now;
    }

    /// Whether every running peer has had the time to connect, and none has other data.
    pub(super) fn is_uncontested(&self, now: u64) -> bool {
        now >= self.other_data_at + SIGHTING_MS
    }
}

/// Explains why a member with a restored copy waits for a member of the old cluster.
pub(super) fn keep_one(restored: &str, old: &str) -> String {
    format!(
        "`{restored}` was restored, but `{old}` has run, and may have newer writes. To keep them, \
         start `{restored}` with an empty directory, or, if no majority is left, restore from \
         `tenure backup save --stale FILE` at `{old}`. {PREFER_BACKUP}. To give them up, start \
         `{old}` with an empty directory"
    )
}

/// Whether a late copy has writes that a restored cluster lacks. It has none if it comes from that
/// cluster's own backup.
fn is_newer(copy: &Hello, cluster: &Hello) -> bool {
    copy.backup_wall_ms > cluster.backup_wall_ms && copy.previous_restore != cluster.restored_at
}

/// Explains why a copy that has started late is refused.
fn late_copy(name: &str, is_newer: bool) -> PeerRefusal {
    PeerRefusal::temporary(if is_newer {
        format!(
            "`{name}` was restored from a newer backup than the members that have begun without \
             it, so it keeps its files. Work that only it knows can run again. To give up its \
             writes, start `{name}` with an empty directory. To give up the writes of the others \
             instead, stop all members, and restore that backup into empty directories"
        )
    } else {
        format!("the restored cluster has begun without `{name}`, whose copy will be set aside")
    })
}

impl<D: Disk> Member<D> {
    /// Retires the side whose cluster a later restore has replaced. A clone has another cluster id,
    /// an empty member has none, and a copy has not become a cluster yet.
    pub(super) fn compare_restores(&mut self, hello: &Hello) -> Result<(), PeerRefusal> {
        if self.is_empty() || self.machine.is_waiting_copy() {
            self.sightings.record(hello);
        }

        let own = self.machine.restored_at().0;
        let is_copy = hello.copy_revision.or(self.copy_revision()).is_some();
        if hello.cluster == 0
            || hello.cluster != self.machine.cluster()
            || hello.restored_at == own
            || is_copy
        {
            return Ok(());
        }
        Err(if hello.restored_at < own {
            self.refuse_older(hello)
        } else {
            self.refuse_newer(hello)
        })
    }

    /// Refuses a member of the cluster that this one replaces.
    fn refuse_older(&mut self, hello: &Hello) -> PeerRefusal {
        let name = &hello.name;
        if self.machine.is_waiting_copy() {
            let problem = keep_one(&self.config.name, name);
            self.links.record_stranger_problem(hello.member, problem.clone(), self.clock.elapsed);
            return PeerRefusal::temporary(problem);
        }

        if !self.links.contains(hello.member) {
            let problem = format!(
                "`{name}` belongs to the cluster before the restore, so it has been retired"
            );
            self.links.record_stranger_problem(hello.member, problem, self.clock.elapsed);
        }
        let reason = retirement_reason(&self.config.name, self.machine.restored_at().0);
        PeerRefusal { kind: RefusalKind::Retired, reason }
    }

    /// Refuses a member of the cluster that replaces this one.
    fn refuse_newer(&mut self, hello: &Hello) -> PeerRefusal {
        if hello.is_waiting_copy {
            return PeerRefusal::temporary(keep_one(&hello.name, &self.config.name));
        }

        // Without TLS, any process could send this. Only the response to a dial counts then.
        if self.config.peers_authenticated {
            self.registration.retire(retirement_reason(&hello.name, hello.restored_at));
        }
        PeerRefusal::temporary(format!(
            "`{}` belongs to the cluster before the restore",
            self.config.name
        ))
    }

    /// Proposes that this copy wait for an operator, if its old cluster has served again.
    pub(super) fn report_old_cluster(&mut self) {
        if self.is_empty() {
            return;
        }
        self.sightings.store(&self.machine, &mut self.disk);

        let now = self.clock.elapsed;
        let is_news = self.machine.watches_old_cluster()
            && self.sightings.has_old_cluster_served(&self.machine);
        if is_news
            && self.raft.leader().is_some()
            && self.timers.fire_if_due(Timer::RecordOldCluster, now)
        {
            self.requests.push(Txn::of_member(Op::OldClusterServed), 256, now, Requester::Member);
        }
    }

    // Copies that start late.

    /// The initial members of this restored cluster that have never joined it.
    pub(super) fn late_founders(&self) -> Vec<u64> {
        if self.machine.restored_at().0 == 0 {
            return Vec::new();
        }
        let is_late = |record: &&MemberRecord| {
            record.is_live() && !record.has_registered() && record.join == [0; 32]
        };
        self.machine.members().filter(is_late).map(|record| record.id.0).collect()
    }

    /// Whether a peer has a restored copy from which this member's state does not stem.
    fn has_other_copy(&self, hello: &Hello) -> bool {
        let own = self.machine.restored_at().0;
        own > 0 && hello.is_waiting_copy && hello.restored_at != own
    }

    /// Refuses a connection between a restored cluster and the copy of one of its initial members.
    /// Both sides reach the same result, and the copy is set aside unless it is newer.
    pub(super) fn compare_late_copy(&mut self, hello: &Hello) -> Result<(), PeerRefusal> {
        if self.copy_revision().is_none() {
            let has_joined =
                self.machine.member(hello.member).is_some_and(MemberRecord::has_registered);
            if self.has_other_copy(hello) && self.raft.is_configured(hello.member) && !has_joined {
                return Err(late_copy(&hello.name, is_newer(hello, &self.hello(0))));
            }
            return Ok(());
        }

        let is_awaited = hello.cluster_token == self.config.cluster_token
            && hello.late_founders.contains(&self.config.member.0)
            && self.machine.is_waiting_copy();
        if !is_awaited {
            return Ok(());
        }

        let is_newer = is_newer(&self.hello(0), hello);
        if !is_newer {
            let reason =
                format!("member `{}` has begun with a backup that is at least as new", hello.name);
            self.registration.supersede(reason);
        }
        self.sightings.record_other_data(self.clock.elapsed);
        Err(late_copy(&self.config.name, is_newer))
    }

    /// An empty member accepts every copy. Once it has the state of one, the logs of the others
    /// must not reach it.
    pub(super) fn disconnect_other_copies(&mut self) {
        let others = self.links.iter().filter(|(_, link)| self.has_other_copy(link.hello()));
        let others: Vec<(MemberId, u64)> =
            others.map(|(id, link)| (id, link.hello().boot)).collect();
        for (id, boot) in others {
            self.inbox.refuse(id, "it has another restored copy");
            self.handle_disconnect(id, boot);
        }
    }
}

/// Why an old member stops, after it has met `member` of the cluster that has replaced its own.
pub fn retirement_reason(member: &str, restored_at: u64) -> String {
    format!(
        "`tenure restore --replace` has replaced its cluster, and member `{member}` serves the new \
         one, from revision {restored_at} on"
    )
}
