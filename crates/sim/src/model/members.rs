//! The table of members in the naive model.

use super::invalid;
use tenure_machine::*;

#[derive(Clone, Debug, Default)]
pub(super) struct Members {
    pub(super) all: Vec<MemberRecord>,
    pub(super) cluster_version: u16,
}

impl Members {
    pub(super) fn raise(&mut self, to: u16) -> Result<OpReply, Rejection> {
        if self.all.iter().any(|m| m.is_live() && m.has_registered() && m.cluster_version < to) {
            return invalid("a member does not know it");
        }
        self.cluster_version = self.cluster_version.max(to);
        Ok(OpReply::Done)
    }

    /// Applies an operation, and returns the changed member.
    pub(super) fn change(&mut self, op: &Op) -> Result<OpReply, Rejection> {
        let (Op::MemberAdd { id, .. }
        | Op::MemberPromote { id }
        | Op::MemberRemove { id, .. }
        | Op::MemberUpdate { id, .. }
        | Op::MemberRegister { id, .. }
        | Op::MemberSeen { id, .. }) = op
        else {
            unreachable!("the lists make no {op:?}")
        };

        // Change a copy of the record, so that a rejection leaves the table as it was.
        let mut new = self.before(*id, op)?;
        match op {
            Op::MemberPromote { .. } if new.role == MemberRole::Voter => {
                return invalid("it is a voter");
            }
            Op::MemberPromote { .. } => new.role = MemberRole::Voter,
            Op::MemberRemove { .. } if self.is_last(&new) => {
                return invalid("it is the last voter");
            }
            Op::MemberRemove { by, .. } => {
                new.role = MemberRole::Removed;
                new.removed_by = Some(*by);
                new.clients.clear();
            }
            Op::MemberUpdate { peer, .. } if peer.is_empty() => return invalid("an address"),
            Op::MemberUpdate { peer, .. } => new.peer = peer.clone(),
            Op::MemberRegister {
                storage,
                boots,
                peer,
                reached_at,
                clients,
                ports,
                cluster_version,
                release,
                ..
            } => {
                // A member that starts must still have its own directory, not an older copy of it,
                // and a release that supports the cluster's version.
                if *storage == [0; 16] {
                    return invalid("a storage id");
                }
                if new.has_registered() && new.storage != *storage {
                    return Err(Rejection::OtherStorage { id: *id });
                }
                if *boots < new.boots {
                    return Err(Rejection::RolledBack {
                        id: *id,
                        boots: *boots,
                        recorded: new.boots,
                    });
                }
                if *cluster_version < self.cluster_version {
                    return invalid("an old release");
                }

                new.storage = *storage;
                new.boots = *boots;
                new.cluster_version = *cluster_version;
                new.clients = clients.clone();
                new.ports = ports.clone();
                new.release = release.clone();
                new.reached_at = reached_at.clone();
                if !peer.is_empty() {
                    new.peer = peer.clone();
                }
            }
            Op::MemberSeen { index, .. } => new.seen = new.seen.max(*index),
            _ => {}
        }

        // Check the new record against the other members.
        if matches!(op, Op::MemberAdd { .. } | Op::MemberUpdate { .. }) {
            self.check_unique(&new)?;
        }
        if let (Op::MemberAdd { .. }, Some(old)) = (op, new.replaces) {
            self.check_replaced(&new, old)?;
        }

        self.all.retain(|m| m.id != *id);
        self.all.push(new.clone());
        self.all.sort_by_key(|m| m.id);
        Ok(OpReply::Member(new.into()))
    }

    fn before(&self, id: MemberId, op: &Op) -> Result<MemberRecord, Rejection> {
        let existing = self.all.iter().find(|m| m.id == id);
        let Op::MemberAdd { name, peer, role, replaces, join, .. } = op else {
            return self.live(id).cloned();
        };
        if id.0 == 0 || name.is_empty() || peer.is_empty() {
            return invalid("an id, a name and an address");
        }
        if let Some(existing) = existing {
            return Err(exists(existing));
        }
        Ok(MemberRecord {
            id,
            name: name.clone(),
            peer: peer.clone(),
            reached_at: "".into(),
            clients: Vec::new(),
            ports: Vec::new(),
            role: *role,
            replaces: *replaces,
            storage: [0; 16],
            boots: 0,
            seen: Index(0),
            cluster_version: 0,
            release: "".into(),
            join: *join,
            fork: ForkState::None,
            removed_by: None,
        })
    }

    fn live(&self, id: MemberId) -> Result<&MemberRecord, Rejection> {
        match self.all.iter().find(|m| m.id == id) {
            None => Err(Rejection::NotFound { subject: "", name: Box::default() }),
            Some(removed) if !removed.is_live() => Err(Rejection::MemberRemoved { id }),
            Some(existing) => Ok(existing),
        }
    }

    /// Checks that a member's name and address are unique, unless one member replaces the other.
    fn check_unique(&self, new: &MemberRecord) -> Result<(), Rejection> {
        for other in self.all.iter().filter(|m| m.is_live() && m.id != new.id) {
            let pair = other.replaces == Some(new.id) || new.replaces == Some(other.id);
            if !pair && (other.name == new.name || other.peer == new.peer) {
                return Err(exists(other));
            }
        }
        Ok(())
    }

    fn check_replaced(&self, new: &MemberRecord, old: MemberId) -> Result<(), Rejection> {
        let replaced = self.live(old)?;
        let twice = self.all.iter().any(|m| m.is_live() && m.replaces == Some(old));
        if new.role != MemberRole::Voter || twice || self.is_last(replaced) {
            return invalid("it cannot be replaced by this one");
        }
        Ok(())
    }

    fn is_last(&self, member: &MemberRecord) -> bool {
        let others: Vec<_> =
            self.all.iter().filter(|m| m.role == MemberRole::Voter && m.id != member.id).collect();
        let come = others.iter().any(|m| m.has_registered());
        member.role == MemberRole::Voter
            && (others.is_empty() || (member.has_registered() && !come))
    }
}

fn exists(existing: &MemberRecord) -> Rejection {
    Rejection::MemberExists {
        id: existing.id,
        name: existing.name.clone(),
        peer: existing.peer.clone(),
        removed: !existing.is_live(),
    }
}
