//! Fetches a snapshot from another member when this one's log is too far behind.
//!
//! # The steps
//!
//! 1. The leader's snapshot message has only the index and the file length, and is held back from
//!    the Raft library.
//! 2. The file is fetched in chunks. After a broken connection, the fetch resumes where it stopped.
//! 3. A job checks every byte, and loads the state. `records.rs` fetches the files that it needs.
//! 4. The library receives the message. One synced write moves the log to that index.
//! 5. The file gets its final name.
//!
//! A crash at any step leaves the old state or the new one.
//!
//! # Limits
//!
//! After a restart of the receiver, a fetch begins anew.

use super::outbox::Outbox;
use super::snapshot_sender::{PIECE_BYTES, PIECES_AHEAD};
use crate::job::Job;
use crate::peer::{Lane, PeerMessage};
use crate::snapshot::{INCOMING, LoadedSnapshot, SnapshotMeta, fetched_file};
use raft::eraftpb::Message;
use tenure_machine::{Machine, MemberId};

/// A missing snapshot chunk is requested again after this time.
const PIECE_MS: u64 = 1_000;
/// How many snapshot chunks may be queued for writing. The sender may be faster than the disk.
const WRITES_MAX: usize = 16;
/// If no chunk arrives for this long, the snapshot fetch is abandoned and its file removed.
const GIVE_UP_MS: u64 = 60_000;

/// The snapshot that is being fetched.
pub(super) struct IncomingSnapshot {
    from: MemberId,
    /// The leader's snapshot message, held back from the Raft library until the file is complete.
    message: Message,
    index: u64,
    bytes: u64,
    /// How many bytes of the snapshot file have arrived. `requested` is how many have been
    /// requested.
    received: u64,
    requested: u64,
    /// The number of chunks that are being written to disk.
    jobs: usize,
    requested_at: u64,
    /// When the last chunk arrived, or the fetch began.
    last_piece_at: u64,
    /// Identifies this fetch, to distinguish its jobs from those of an earlier one.
    number: u64,
    state: FetchState,
}

enum FetchState {
    Fetching,
    Loading,
    Loaded(LoadedSnapshot),
}

impl IncomingSnapshot {
    fn is_fetching(&self) -> bool {
        matches!(self.state, FetchState::Fetching)
    }

    /// Whether this snapshot fetch is making progress. While it is, offers of newer snapshots are
    /// ignored, because replication can resume from the older snapshot too.
    fn is_progressing(&self, now: u64) -> bool {
        !self.is_fetching() || (self.received > 0 && now < self.requested_at + 3 * PIECE_MS)
    }
}

#[derive(Default)]
pub(super) struct SnapshotFetch {
    incoming: Option<IncomingSnapshot>,
    number: u64,
    /// Write jobs for the snapshot chunks that arrived since the last poll.
    writes: Vec<Job>,
}

impl SnapshotFetch {
    /// How many bytes have arrived, and the length of the file.
    pub(super) fn progress(&self) -> Option<(u64, u64)> {
        self.incoming.as_ref().map(|i| (i.received, i.bytes))
    }

    /// Handles a snapshot offer, which the leader sends when its log does not reach back far
    /// enough.
    pub(super) fn handle_offer(&mut self, from: MemberId, message: Message, now: u64) {
        let meta = message.get_snapshot().get_metadata();
        let index = meta.index;
        let term = meta.term;
        // In place of the state, the message carries the length of the file.
        let Ok(bytes) = message.get_snapshot().data.as_ref().try_into().map(u64::from_le_bytes)
        else {
            return;
        };

        // Do not abandon a fetch that makes progress for another offer of the same leader.
        if let Some(incoming) = &self.incoming
            && incoming.index != index
            && incoming.from == from
            && incoming.is_progressing(now)
        {
            return;
        }

        if let Some(incoming) = &mut self.incoming
            && incoming.index == index
            && incoming.bytes == bytes
            && incoming.message.get_snapshot().get_metadata().term == term
        {
            // The same snapshot is offered again, possibly by another leader, so keep the bytes
            // already received.
            incoming.from = from;
            incoming.message = message;
            return;
        }

        self.number += 1;
        self.incoming = Some(IncomingSnapshot {
            from,
            message,
            index,
            bytes,
            received: 0,
            requested: 0,
            jobs: 0,
            requested_at: 0,
            last_piece_at: now,
            number: self.number,
            state: FetchState::Fetching,
        });
    }

    /// Requests missing snapshot chunks, and loads the file once it is complete. Needs enough free
    /// disk space for the rest of the file plus the reserve.
    pub(super) fn advance(
        &mut self,
        now: u64,
        (free, reserve): (u64, u64),
        outbox: &mut Outbox,
        jobs: &mut Vec<Job>,
    ) {
        // These come first: the file of an abandoned fetch must be removed before the file of a new
        // one is renamed.
        jobs.append(&mut self.writes);
        let Some(i) = self.incoming.as_mut().filter(|i| i.is_fetching()) else { return };
        if i.jobs == 0 && now >= i.last_piece_at + GIVE_UP_MS {
            if i.received > 0 {
                jobs.push(Job::Remove { name: INCOMING.to_owned() });
            }
            self.incoming = None;
        } else if i.received == i.bytes && i.jobs == 0 {
            i.state = FetchState::Loading;
            jobs.push(Job::LoadSnapshot { number: i.number, index: i.index });
        } else if i.jobs < WRITES_MAX {
            let has_space = free >= reserve.saturating_add(i.bytes - i.received);
            i.request_pieces(now, has_space, outbox);
        }
    }

    // Responses and job results.

    pub(super) fn piece(
        &mut self,
        from: MemberId,
        index: u64,
        offset: u64,
        bytes: &[u8],
        now: u64,
    ) {
        let Some(i) = self.incoming.as_mut().filter(|i| i.index == index && i.from == from) else {
            return;
        };
        let is_awaited =
            i.is_fetching() && offset == i.received && i.jobs < WRITES_MAX + PIECES_AHEAD as usize;
        if !is_awaited || bytes.is_empty() || bytes.len() as u64 > i.bytes - i.received {
            return;
        }
        i.received += bytes.len() as u64;
        i.requested = i.requested.max(i.received);
        i.requested_at = now;
        i.last_piece_at = now;
        i.jobs += 1;
        self.writes.push(Job::WritePiece {
            number: i.number,
            file: INCOMING,
            offset,
            bytes: bytes.to_vec(),
        });
    }

    /// Aborts the fetch, because the sender no longer has the snapshot.
    pub(super) fn no_piece(&mut self, from: MemberId, index: u64, outbox: &mut Outbox) {
        if self
            .incoming
            .as_ref()
            .is_some_and(|i| i.from == from && i.index == index && i.is_fetching())
        {
            self.abort(outbox);
        }
    }

    pub(super) fn written(&mut self, number: u64, done: bool, outbox: &mut Outbox) {
        let Some(i) = self.incoming.as_mut().filter(|i| i.number == number) else { return };
        assert!(i.jobs > 0, "a piece of snapshot {} was written that never came", i.index);
        i.jobs -= 1;
        if !done {
            self.abort(outbox);
        }
    }

    /// Handles the result of verifying and loading the fetched file. The state must belong to
    /// `cluster`; zero accepts any cluster.
    pub(super) fn loaded(
        &mut self,
        number: u64,
        loaded: Option<LoadedSnapshot>,
        cluster: u64,
        outbox: &mut Outbox,
    ) {
        let Some(i) = self.incoming.as_mut().filter(|i| i.number == number) else {
            // Another leader has offered another snapshot meanwhile.
            let cleanup = loaded.map(|loaded| Job::Remove { name: fetched_file(loaded.0.index) });
            return self.writes.extend(cleanup);
        };
        let wanted = i.message.get_snapshot().get_metadata();
        let is_wanted = |meta: &SnapshotMeta| {
            (meta.index, meta.term) == (wanted.index, wanted.term)
                && raft_proto::conf_state_eq(&meta.conf.state, &wanted.conf_state)
                && (cluster == 0 || meta.cluster == cluster)
        };
        match loaded.filter(|loaded| is_wanted(&loaded.0)) {
            Some(loaded) => i.state = FetchState::Loaded(loaded),
            None => self.abort(outbox),
        }
    }

    fn abort(&mut self, outbox: &mut Outbox) {
        if let Some(IncomingSnapshot { from, index, .. }) = self.incoming.take() {
            outbox.enqueue(from, Lane::Messages, &PeerMessage::CannotFetch { index });
        }
    }

    pub(super) fn loaded_state(&self) -> Option<&Machine> {
        if let FetchState::Loaded(loaded) = &self.incoming.as_ref()?.state {
            let (_, machine) = &**loaded;
            Some(machine)
        } else {
            None
        }
    }

    // Passing the snapshot to the Raft library.

    /// Removes the fetched snapshot, because the Raft library ignored it.
    pub(super) fn discard(&mut self) {
        let cleanup = self.incoming.take().map(|i| Job::Remove { name: fetched_file(i.index) });
        self.writes.extend(cleanup);
    }

    /// Once the fetched state is loaded, returns the leader's held-back snapshot message, and its
    /// sender.
    pub(super) fn offer(&self) -> Option<(MemberId, Message)> {
        let incoming =
            self.incoming.as_ref().filter(|i| matches!(i.state, FetchState::Loaded(_)))?;
        Some((incoming.from, incoming.message.clone()))
    }

    /// Takes the loaded state for installation, together with the length of its file.
    pub(super) fn take(&mut self) -> Option<(LoadedSnapshot, u64)> {
        match self.incoming.take()? {
            IncomingSnapshot { state: FetchState::Loaded(loaded), bytes, .. } => {
                Some((loaded, bytes))
            }
            _ => None,
        }
    }
}

impl IncomingSnapshot {
    fn request_pieces(&mut self, now: u64, has_space: bool, outbox: &mut Outbox) {
        let index = self.index;
        if self.requested > self.received && now >= self.requested_at + PIECE_MS {
            self.requested = self.received;
        }

        if self.requested == self.received && !has_space {
            if now >= self.requested_at + PIECE_MS {
                self.requested_at = now;
                outbox.enqueue(self.from, Lane::Messages, &PeerMessage::CannotFetch { index });
            }
            return;
        }

        let to = (self.received + PIECES_AHEAD * PIECE_BYTES).min(self.bytes);
        while self.requested < to {
            let offset = self.requested;
            let len = PIECE_BYTES.min(self.bytes - offset);
            outbox.enqueue(
                self.from,
                Lane::Messages,
                &PeerMessage::GetPiece { index, offset, len },
            );
            self.requested += len;
            self.requested_at = now;
        }
    }
}
