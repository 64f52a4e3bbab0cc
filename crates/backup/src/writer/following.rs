//! Follows the log of a member.

use std::convert::Infallible;

use futures_util::future::select_all;
use tenure_client::{AuthToken, grpc};
use tenure_machine::{Batch, supported_version};
use tenure_wire::tenure::v1::{SnapshotFollowReply, SnapshotFollowRequest};
use tokio::time::{Instant, sleep};
use tonic::Streaming;
use tonic::transport::Channel;

use super::{
    Environment, Progress, RECONNECT_PAUSE, SEGMENT_BYTES, SILENCE, Task, Writer, has_only_started,
    lock, next_reply, response, size_of_entry,
};
use crate::Error;
use crate::replay::digest_of;

/// How much of the log may wait in memory, and how much goes into one segment.
const BUFFER_BYTES: usize = 64 << 20;

impl<E: Environment> Writer<E> {
    // Following the log.

    pub(super) async fn connect(&self) -> Result<(Channel, AuthToken), Error> {
        let member = *lock(&self.member);
        self.environment.connect(member).await
    }

    pub(super) fn use_next_member(&self) {
        let mut member = lock(&self.member);
        *member = (*member + 1) % self.environment.member_count();
    }

    pub(super) async fn open_log(
        &self,
        index: u64,
    ) -> Result<(Streaming<SnapshotFollowReply>, SnapshotFollowReply), Error> {
        let member = *lock(&self.member);
        self.open_log_at(member, index).await
    }

    async fn open_log_at(
        &self,
        member: usize,
        index: u64,
    ) -> Result<(Streaming<SnapshotFollowReply>, SnapshotFollowReply), Error> {
        let (channel, token) = self.environment.connect(member).await?;
        let request = SnapshotFollowRequest {
            index,
            backup: self.options.name.clone(),
            cluster_version: supported_version().into(),
        };
        let mut replies = response(SILENCE, grpc::stream(channel.clone(), &token, request)).await?;
        let first = next_reply(&mut replies).await?;

        self.hold_successor(&first, channel, &token).await?;
        Ok((replies, first))
    }

    /// Waits until any member responds, makes it the current one, and returns its response. The
    /// current member gets a head start, but a machine that is down delays no other.
    pub(super) async fn find_member(&self) -> Result<SnapshotFollowReply, Error> {
        let count = self.environment.member_count();
        let current = *lock(&self.member);
        let keep_trying = |position: usize| async move {
            let member = (current + position) % count;
            sleep(RECONNECT_PAUSE * position as u32).await;
            loop {
                match self.open_log_at(member, 0).await {
                    Err(error @ Error::Unavailable(_)) => self.record(Task::Follow, Err(&error)),
                    opened => return (member, opened),
                }
                sleep(RECONNECT_PAUSE).await;
            }
        };

        let ((member, opened), ..) = select_all((0..count).map(keep_trying).map(Box::pin)).await;
        *lock(&self.member) = member;
        opened.map(|(_, reply)| reply)
    }

    /// Fills the buffer. Returns the reason when no member can continue the log.
    pub(super) async fn follow(&self, cluster: u64, chain: &str) -> String {
        let mut refusals = 0;
        let mut failures = 0;
        loop {
            let before = lock(&self.progress).caught_up_at;
            let Err(error) = self.follow_member(cluster, chain).await;
            if lock(&self.progress).caught_up_at != before {
                refusals = 0;
                failures = 0;
            }

            // Another member may have kept more of the log.
            refusals += usize::from(matches!(error, Error::Damaged(_)));
            if refusals >= self.environment.member_count() {
                return error.to_string();
            }

            self.record(Task::Follow, Err(&error));
            self.use_next_member();
            failures += 1;
            if failures % self.environment.member_count() == 0 {
                sleep(RECONNECT_PAUSE).await;
            }

            // The cluster may have restarted. Any other error returns with the next try.
            if matches!(error, Error::Unavailable(_))
                && let Ok(reply) = self.find_member().await
            {
                self.record(Task::Follow, Ok(()));
                if let Err(Error::Damaged(reason)) = self.compare_after_restart(&reply, chain).await
                {
                    return reason;
                }
            }
        }
    }

    /// Reads the log from the current member into the buffer, until that fails. `Damaged` means
    /// that this member cannot continue the chain.
    async fn follow_member(&self, cluster: u64, chain: &str) -> Result<Infallible, Error> {
        let last = lock(&self.progress).received.clone();
        let (mut replies, mut reply) =
            self.open_log(last.as_ref().map_or(0, |entry| entry.index)).await?;
        if reply.cluster_id != cluster {
            return Err(Error::Damaged("the member belongs to another cluster".to_owned()));
        }

        // The member repeats the last received entry, which shows whether it has the same history.
        if let Some(last) = last {
            if reply.entries.first().map(digest_of) != Some(digest_of(&last)) {
                return Err(Error::Damaged(format!(
                    "the cluster now has another entry {}",
                    last.index
                )));
            }
            let repeated = reply.entries.remove(0);
            match (repeated.checksum, last.checksum) {
                (Some(theirs), Some(ours)) if theirs == ours => {}
                (Some(_), Some(_)) => {
                    return Err(Error::Damaged(format!(
                        "the cluster now has another state after entry {}",
                        last.index
                    )));
                }
                // The states cannot be compared, so only a new base is sure to be restorable.
                _ => lock(&self.progress).wants_base = true,
            }
        }

        self.record(Task::Follow, Ok(()));
        loop {
            self.compare_after_restart(&reply, chain).await?;

            // Until this write is stored, the chain looks like a start that lost nothing.
            let is_first_write =
                has_only_started(&lock(&self.progress).cluster) && !has_only_started(&reply);
            lock(&self.followed).note_reply(&reply);
            lock(&self.progress).receive(reply);
            if is_first_write {
                self.upload_now.notify_one();
            }

            while lock(&self.progress).buffer_bytes >= BUFFER_BYTES {
                sleep(self.options.interval / 10).await;
            }
            reply = next_reply(&mut replies).await?;
        }
    }
}

impl Progress {
    /// Adds the entries of a member's message to the buffer.
    fn receive(&mut self, mut reply: SnapshotFollowReply) {
        let list = Vec::from(std::mem::take(&mut reply.revocation_list));
        if !list.is_empty() && list != self.revocation_list {
            self.revocation_list.clone_from(&list);
            self.unstored_lists.push(list);
        }

        for entry in std::mem::take(&mut reply.entries) {
            self.buffer_bytes += size_of_entry(&entry);
            if let Some(time) = Batch::time_of(&entry.data) {
                self.time_ms = time.0;
                self.timed_at = Some(Instant::now());
            }

            // Entries that change nothing are not worth an upload, until they fill a segment.
            let previous = self.received.as_ref().and_then(|entry| entry.checksum);
            if entry.checksum.is_none() || entry.checksum != previous {
                self.changed = entry.index;
            }
            if self.changed == entry.index && !entry.data.is_empty() {
                self.last_write = self.last_write.max(entry.index);
            }
            if self.changed == entry.index || self.buffer_bytes >= SEGMENT_BYTES {
                self.need(entry.index);
            }

            self.received = Some(entry.clone());
            self.buffer.push_back(entry);
        }

        self.is_confirmed = self.received.is_some();
        if self.received.as_ref().is_some_and(|entry| entry.index >= reply.applied_index) {
            self.caught_up_at = Some(Instant::now());
        }
        self.cluster = reply;
    }
}
