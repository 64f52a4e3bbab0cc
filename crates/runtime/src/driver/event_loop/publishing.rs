//! Tells the rest of the process what a round of the loop has changed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tenure_replica::{Alarm, Completion, Effects, Millis};

use super::{DriverLoop, TicketWaiter};
use crate::clock::unix_ms;
use crate::driver::handle::MemberStats;
use crate::driver::principal::AccessView;
use crate::driver::reads::ReadContext;
use crate::driver::response_queue::ReplyTo;
use crate::lock;
use crate::peers::{PeerEvent, invite};

/// True if both are the same alarm, ignoring details that change constantly, such as the free
/// space.
fn is_same(one: &Alarm, other: &Alarm) -> bool {
    match (one, other) {
        (
            Alarm::DiskFull { .. }
            | Alarm::DiskLow { .. }
            | Alarm::SlowDisk { .. }
            | Alarm::Memory { .. },
            _,
        ) => one.kind() == other.kind(),
        (Alarm::DiskFullForRecords { .. } | Alarm::ResultsMissing { .. }, _) => {
            one.kind() == other.kind()
        }
        (Alarm::SecondCluster { .. }, _) => one.kind() == other.kind(),
        (Alarm::ClockSkew { member: one, .. }, Alarm::ClockSkew { member: other, .. }) => {
            one == other
        }
        _ => one == other,
    }
}

impl DriverLoop {
    pub(super) fn publish_and_reply(&mut self, effects: &mut Effects) {
        self.update_identity();
        self.update_access();
        // Watchers get the changes before callers get their replies.
        self.publish(effects);
        for (ticket, completion) in effects.completions.drain(..) {
            self.handle_completion(ticket, completion);
        }
    }

    /// Marks the audited writes that have changed something that watchers see. That
    /// distinguishes a heartbeat that changes the health of a service from a mere renewal.
    fn mark_visible_writes(&mut self, effects: &Effects) {
        for (ticket, completion) in &effects.completions {
            if let Completion::Done(reply) = completion
                && let Some(TicketWaiter::Write(ReplyTo::Audited(audited))) =
                    self.waiters.get_mut(&ticket.number)
            {
                let (write, _) = &mut **audited;
                write.is_visible = effects
                    .changes
                    .binary_search_by_key(&reply.revision, |change| change.record.mod_revision())
                    .is_ok();
            }
        }
    }

    pub(super) fn publish(&mut self, effects: &mut Effects) {
        self.mark_visible_writes(effects);
        let revision = self.member.machine().revision();
        debug_assert!(
            revision >= self.published,
            "the revision went back from {} to {}",
            self.published.0,
            revision.0
        );
        debug_assert!(
            effects.changes.is_sorted_by_key(|change| change.record.mod_revision()),
            "changes must reach the dispatcher in revision order"
        );
        let mut replaced = None;
        if std::mem::take(&mut effects.restored) {
            // A snapshot has replaced the state, leaving a gap in the change history. Find the last
            // revision before that gap; this iteration may have applied changes before it installed
            // the snapshot.
            let last = effects
                .changes
                .last()
                .map_or(self.published, |change| change.record.mod_revision());
            replaced = Some(self.published.max(last));
        }
        self.dispatcher.publish(
            &effects.changes,
            replaced,
            self.member.machine(),
            &mut self.responses,
        );
        self.published = revision;
        effects.changes.clear();
    }

    pub(super) fn log_leader(&mut self) {
        let now = self.member.leader();
        if now == self.logged_leader {
            return;
        }
        self.logged_leader = now;
        match now {
            (Some(leader), term) => {
                let message = match self.member.peers().into_iter().find(|(id, ..)| *id == leader) {
                    Some((_, name, _)) => format!("member {name} leads"),
                    None => "this member leads".to_owned(),
                };
                tracing::info!(term, "{message}");
            }
            (None, term) => tracing::info!(term, "no member leads"),
        }
    }

    pub(super) fn announce_first_write(&mut self) {
        let has_only_started = self.member.machine().has_only_started();
        if std::mem::replace(&mut self.had_only_started, has_only_started) && !has_only_started {
            self.handle.first_write.notify_waiters();
        }
    }

    /// Updates the list of members to connect to, if it has changed.
    pub(super) fn update_peer_list(&mut self) {
        let version = self.member.peers_version();
        if self.peers_version != Some(version) {
            self.peers_version = Some(version);
            self.transport.wanted.send_replace(self.member.peers());
        }
    }

    /// Passes an event of a peer connection to the member. A reply is dropped if the connection no
    /// longer waits for it.
    pub(super) fn peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::OwnHello { reply } => {
                let _ = reply.send(self.member.hello(unix_ms()));
            }
            PeerEvent::Greeting { hello, lane, reply } => {
                let wall = unix_ms();
                tracing::debug!(member = hello.name, ?lane, "a member says hello");
                let response =
                    self.member.handle_hello(&hello, wall).map(|()| self.member.hello(wall));
                if let Err(refusal) = &response {
                    // An alarm reports the refusal once. The peer retries constantly, so a warning
                    // would flood the log.
                    tracing::debug!(member = hello.name, "a member was refused: {refusal}");
                }
                let _ = reply.send(response);
            }
            PeerEvent::Closed { member, boot, left } => {
                tracing::debug!(%member, left, "a connection with a member has closed");
                // The peer counts as disconnected only when its last connection has closed.
                if left == 0 {
                    self.member.handle_disconnect(member, boot);
                }
            }
            PeerEvent::Refused { by, refusal } => {
                tracing::debug!(%by, "refused by a member: {refusal}");
                self.member.handle_refusal(by, &refusal);
            }

            // Requests of processes that want to join or rejoin.
            PeerEvent::Joining { member, reply } => {
                let _ = reply.send(self.member.machine().member(member).cloned());
            }
            PeerEvent::Invite { address, reply } => {
                let _ = reply.send(invite::expected_at(&self.member, &address));
            }
            PeerEvent::Rejoin { request, reply } => {
                let _ = reply.send(self.member.handle_rejoin(&request));
            }

            PeerEvent::Frames { from, boot, lane, frames, credit } => {
                tracing::trace!(%from, boot, ?lane, count = frames.len(), "messages");
                for frame in &frames {
                    self.transport.peer_rtt.on_receive(from, frame);
                    self.member.receive(from, frame);
                }
                // Returning the credit lets the connection pass on more frames.
                drop(credit);
            }
        }
    }

    /// Checks readiness with a linearizable read. Its success proves that an entry of the current
    /// term has been applied.
    pub(super) fn check_readiness(&mut self) {
        let Some(reply) = self.ready.take() else { return };
        match self.member.read() {
            Ok(ticket) => self.add_waiter(ticket, TicketWaiter::Ready(reply)),
            Err(_) => self.ready = Some(reply),
        }
    }

    /// Updates the fields of response headers. The term is that of the newest applied entry.
    fn update_identity(&mut self) {
        let machine = self.member.machine();
        self.handle.identity.advance(
            machine.cluster(),
            machine.position().term.0,
            machine.stamp(),
            self.member.contact_at(),
        );
        self.handle.identity.set_restored_at(machine.restored_at().0);
        self.handle.identity.set_dropped(machine.dropped_bytes());
    }

    /// Publishes users and namespaces before any reply of this iteration, and ends the watches of
    /// callers that have lost their permission.
    fn update_access(&mut self) {
        let machine = self.member.machine();
        if self.handle.access.borrow().matches_state(machine) {
            return;
        }
        self.handle.access.send_replace(Arc::new(AccessView::of(machine)));
        self.dispatcher.recheck_access(machine, &mut self.responses);
    }

    /// Advances incremental work: watch history and long reads. Returns true if more work is ready.
    pub(super) fn slices(&mut self, time: Millis) -> bool {
        self.dispatcher.tick(time.0, self.published, &mut self.responses);
        let mut is_busy = self.dispatcher.slices(self.member.machine(), &mut self.responses);
        let Self { member, handle, responses, reads, dispatcher, .. } = self;
        is_busy |= reads.slices(&mut ReadContext {
            member,
            identity: &handle.identity,
            responses,
            dispatcher,
        });
        if time.0 >= self.stats_due_at {
            self.stats_due_at = time.0 + 1000;
            self.publish_stats(time);
        }
        is_busy || self.expensive.is_ready()
    }

    /// Logs each alarm once when it begins, and once when it ends.
    fn log_alarms(&mut self, mut alarms: Vec<Alarm>) {
        // The audit log reports its own trouble. It may be blocked on the stream of this log.
        alarms.retain(|alarm| !matches!(alarm, Alarm::AuditLog { .. }));
        for alarm in alarms
            .iter()
            .filter(|alarm| !self.logged_alarms.iter().any(|known| is_same(known, alarm)))
        {
            tracing::warn!("{alarm}");
        }
        // Trouble with the record store is not over when only its cause changes.
        let continues = |known: &Alarm, alarm: &Alarm| {
            is_same(known, alarm)
                || matches!((known, alarm), (Alarm::RecordStore { .. }, Alarm::RecordStore { .. }))
        };
        for known in self
            .logged_alarms
            .iter()
            .filter(|known| !alarms.iter().any(|alarm| continues(known, alarm)))
        {
            tracing::info!("resolved: {known}");
        }
        self.logged_alarms = alarms;
    }

    /// Copies the member's statistics to the handle, where other threads read them without a query.
    /// Also logs changes of the alarms.
    fn publish_stats(&mut self, now: Millis) {
        let status = self.member.status();
        self.log_alarms(status.alarms.clone());

        let machine = self.member.machine();
        let namespaces = machine.namespaces().iter();
        let namespaces = namespaces
            .map(|(id, (name, _))| (name.clone(), machine.usage(*id), machine.open_jobs(*id)));
        let (queues, queues_left_out) = machine.queue_stats();
        let stats = MemberStats {
            status: Some(status),
            health: Some((self.member.health(), std::time::Instant::now())),
            counts: machine.counts(),
            lock_counts: machine.lock_counts(),
            jobs: machine.job_counts(),
            queues: queues.into(),
            queues_left_out,
            idle_ms: self.member.idle_ms(now),
            counters: machine.metrics().clone(),
            memory: machine.memory(),
            memory_by_kind: machine.memory_by_kind(),
            unknown_outcomes: machine.unknown_outcomes(),
            blocking_outcomes: machine.blocking_outcomes(),
            crashes: machine.crash_counts(),
            stored_records: machine.has_store().then(|| machine.stored_records().0),
            backups: machine.backups().to_vec(),
            znodes: machine.znode_count(),
            znode_watches: self.dispatcher.znode_watch_count(),
            namespaces: namespaces.collect(),
            revision: machine.revision().0,
            compacted: machine.compacted().0,
            failed: self.handle.metrics.failed.load(Ordering::Relaxed),
        };

        *lock(&self.handle.stats) = stats;
    }
}
