//! Holds new work back in a *successor*: an empty cluster that was founded at the endpoints of the
//! followed one, after that was last seen. Its members have lost their disks, or have started with
//! the wrong directory, so it would run finished work again.
//!
//! # Limits
//!
//! Only a process that has followed the old cluster can tell. The successor serves until this
//! process reaches it, which usually takes a fraction of a second.

use tenure_client::AuthToken;
use tenure_machine::Batch;
use tenure_wire::tenure::v1::{self, SnapshotFollowReply};
use tonic::transport::Channel;

use super::{Environment, Writer, brief, call_if_permitted, lock};
use crate::Error;
use crate::chain::Chain;

/// The cluster whose log this process has received last.
#[derive(Default)]
pub(super) struct Followed {
    cluster: u64,
    /// The newest time that its members have sent, in ms since 1970.
    seen_ms: u64,
    /// The cluster of which the location is known to have a base, in hexadecimal.
    restorable: String,
    /// The successor that already knows.
    reported_to: u64,
}

impl Followed {
    pub(super) fn note_reply(&mut self, reply: &SnapshotFollowReply) {
        if self.cluster != reply.cluster_id {
            self.cluster = reply.cluster_id;
            self.seen_ms = 0;
        }

        // A member of release 0.1.0 sends no time but that of its entries.
        let entry_time = reply.entries.iter().rev().find_map(|entry| Batch::time_of(&entry.data));
        let time_ms = reply.unix_ms.max(entry_time.map_or(0, |time| time.0));
        if time_ms > 0 {
            self.seen_ms = time_ms;
        }
    }

    pub(super) fn note_chain(&mut self, chain: &Chain) {
        if !chain.bases.is_empty() {
            chain.cluster().clone_into(&mut self.restorable);
        }
    }

    /// Whether a cluster was followed, and can be restored.
    pub(super) fn can_have_successor(&self) -> bool {
        self.seen_ms > 0 && self.restorable == format!("{:016x}", self.cluster)
    }

    /// The followed cluster, if `found` is a successor that has not learnt of it yet.
    fn predecessor_of(&self, found: &SnapshotFollowReply) -> Option<u64> {
        let is_new = ![self.cluster, self.reported_to].contains(&found.cluster_id);
        let is_founded_since = found.founded_unix_ms >= self.seen_ms;
        (is_new && is_founded_since && self.can_have_successor()).then_some(self.cluster)
    }
}

impl<E: Environment> Writer<E> {
    /// Reports the followed cluster as a fork, if `found` is its successor.
    pub(super) async fn hold_successor(
        &self,
        found: &SnapshotFollowReply,
        channel: Channel,
        token: &AuthToken,
    ) -> Result<(), Error> {
        let Some(earlier) = lock(&self.followed).predecessor_of(found) else { return Ok(()) };
        let request = v1::BackupReportForkRequest {
            cluster_id: found.cluster_id,
            id: earlier,
            location: brief(self.store.location()),
            chain: format!("{earlier:016x}"),
            cause: v1::BackupForkCause::EarlierCluster.into(),
            ..Default::default()
        };

        // Without the permission, the next connection tries again.
        if call_if_permitted(channel, token, request).await?.is_some() {
            lock(&self.followed).reported_to = found.cluster_id;
            tracing::error!(
                "an empty cluster has started in place of cluster {earlier:016x}, so its new work \
                 waits. See `tenure status`"
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::Base;

    fn reply(cluster_id: u64, unix_ms: u64, founded_unix_ms: u64) -> SnapshotFollowReply {
        SnapshotFollowReply { cluster_id, unix_ms, founded_unix_ms, ..Default::default() }
    }

    #[test]
    fn only_a_cluster_that_was_founded_since_succeeds_a_restorable_one() {
        let mut followed = Followed::default();
        let founded_since = reply(2, 9_000, 5_001);
        assert_eq!(followed.predecessor_of(&founded_since), None);

        followed.note_reply(&reply(1, 5_000, 1_000));
        assert_eq!(followed.predecessor_of(&founded_since), None);

        let name = Chain::new_name(1, 0, 0);
        followed.note_chain(&Chain { name, bases: vec![Base::default()], ..Chain::default() });
        assert_eq!(followed.predecessor_of(&founded_since), Some(1));
        for other in [reply(2, 9_000, 4_999), reply(2, 9_000, 0), reply(1, 9_000, 5_001)] {
            assert_eq!(followed.predecessor_of(&other), None);
        }
    }
}
