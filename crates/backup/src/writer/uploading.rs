//! Uploads the log in segments, and watches that they stay in the store.

use std::time::Duration;

use prost::Message as _;
use tenure_machine::Batch;
use tenure_wire::tenure::v1::{LogEntry, SnapshotFollowReply};
use tokio::time::{Instant, sleep, timeout_at};

use super::comparison::{forked_at, newest_restart};
use super::{
    Alarm, Environment, Progress, SEGMENT_BYTES, Task, Writer, lock, random, size_of_entry,
};
use crate::chain::{self, Chain, Segment};
use crate::forks::has_two_histories;
use crate::{Error, revocations};

impl<E: Environment> Writer<E> {
    // Storing the log.

    pub(super) fn has_unstored(&self) -> bool {
        let progress = lock(&self.progress);
        progress.stored < progress.needed && !progress.buffer.is_empty()
    }

    /// Stores the buffered log once an interval, and notes how far the backup can be restored.
    /// Returns the reason if the rest of the buffer does not belong into this chain.
    pub(super) async fn upload(&self, chain: &str) -> String {
        let writer = random();
        loop {
            let began = Instant::now();
            let caught_up_at = lock(&self.progress).caught_up_at;
            let needed = lock(&self.progress).needed;

            // Store the log up to the index that was needed when the round began, so that the round
            // ends under load too.
            let mut result = self.put_revocation_lists(chain).await;
            while result.is_ok() && self.has_unstored() && lock(&self.progress).stored < needed {
                result = self.put_segment(chain, writer).await;
            }
            if let Err(Error::Damaged(reason)) = result {
                return reason;
            }

            // At `caught_up_at`, this writer had received the whole log. So all writes from before
            // then can now be restored.
            if result.is_ok() && lock(&self.progress).is_restorable && caught_up_at.is_some() {
                let mut report = lock(&self.report);
                // The first progress after a stall may end an alarm, so report it at once.
                let was_stale =
                    report.stored_at.is_none_or(|at| at.elapsed() > self.options.report_interval);
                report.is_urgent |= was_stale && report.stored_at != caught_up_at;

                let lag = report.stored_at.map(|at| at.elapsed()).unwrap_or_default();
                report.worst_lag = report.worst_lag.max(lag);
                report.stored_at = caught_up_at;
            }

            self.record(Task::Upload, result.as_ref().copied());
            let _ = timeout_at(began + self.options.interval, self.upload_now.notified()).await;
        }
    }

    async fn put_revocation_lists(&self, chain: &str) -> Result<(), Error> {
        let lists = lock(&self.progress).unstored_lists.clone();
        for list in lists {
            revocations::put(&self.store, chain::cluster_of(chain), &list).await?;
            lock(&self.progress).unstored_lists.remove(0);
        }
        Ok(())
    }

    /// Stores the oldest buffered entries as one segment.
    async fn put_segment(&self, chain: &str, writer: u64) -> Result<(), Error> {
        let (entries, earlier_ms) = {
            let progress = lock(&self.progress);
            (progress.next_segment(), progress.stored_time_ms)
        };
        let Some(first) = entries.first() else { return Ok(()) };
        let last = entries.last().unwrap_or(first);

        // A second writer may have stored a history that the cluster has lost at a new restart.
        // Adding to that chain would make it unrestorable.
        let cluster = lock(&self.progress).cluster.clone();
        let checked_restart = lock(&self.progress).checked_restart;
        if let Some(fork) = self.sample(&cluster, checked_restart).await?.fork() {
            return Err(forked_at(fork));
        }
        lock(&self.progress).checked_restart = newest_restart(&cluster).index;

        // A segment has the time of its last entry with a time, or else that of the previous
        // segment.
        let newest_time = entries.iter().rev().find_map(|entry| Batch::time_of(&entry.data));
        let time_ms = newest_time.map_or(earlier_ms, |time| time.0);
        let mut segment =
            Segment { first: first.index, last: last.index, time_ms, writer, ..Segment::default() };
        let count = entries.len();
        let size: usize = entries.iter().map(size_of_entry).sum();

        let content = SnapshotFollowReply { entries, backup: None, restored_from: None, ..cluster }
            .encode_to_vec();
        segment.bytes = self.store.stored_len(&content);
        self.store.put(&segment.name(chain), &content).await?;

        // The entries leave the buffer only now, so that a failed put can be repeated.
        let mut progress = lock(&self.progress);
        progress.buffer.drain(..count);
        progress.buffer_bytes -= size;
        progress.stored_bytes += content.len() as u64;
        progress.stored = segment.last;
        progress.stored_time_ms = time_ms;
        Ok(())
    }

    // Watching the store.

    /// Returns the reason if the chain cannot be continued. This has its own loop, because a base
    /// or a verification can take hours.
    pub(super) async fn watch_store(&self, cluster: u64, chain: &str) -> String {
        let mut compared = Vec::new();
        loop {
            // This leaves time for a repair within one period.
            sleep(self.options.report_interval * 3 / 4).await;
            self.set_alarm(
                Alarm::Key,
                self.environment.check_key().err().map(|error| error.to_string()),
            );
            let listed = self.list_chain(chain).await;
            lock(&self.progress).is_restorable &= listed.is_ok();
            self.record(Task::Watch, listed.as_ref().map(drop));

            if let Ok((listed, _)) = listed
                && has_two_histories(&self.store, &listed).await == Ok(true)
            {
                let reason = "a copy of the cluster has stored other entries in its chain";
                self.set_alarm(Alarm::Missing, Some(reason.to_owned()));
                return reason.to_owned();
            }

            // A new chain may be that of a clone. After an error, the next round tries again.
            if let Ok(names) = Chain::names(&self.store, chain).await
                && names != compared
                && self.compare_other_chains(cluster, chain).await.is_ok()
            {
                compared = names;
            }
        }
    }

    /// Lists a chain, and returns whether all that was stored since its newest base is still there.
    pub(super) async fn list_chain(&self, name: &str) -> Result<(Chain, bool), Error> {
        let (stored, was_restorable) = {
            let progress = lock(&self.progress);
            (progress.stored, progress.is_restorable)
        };

        // Look for a missing base, a missing part, or a hole in the log.
        let chain = Chain::read(&self.store, name).await?;
        lock(&self.followed).note_chain(&chain);
        let (end, end_ms) = chain.unbroken;
        let damage = match chain.bases.last() {
            // A new chain is still waiting for its first base.
            None if !was_restorable => return Ok((chain, false)),
            None => Some("its bases are missing".to_owned()),
            Some(base) => match base.check_parts(&self.store, name).await {
                Ok(()) => {
                    (end < stored).then(|| format!("entry {} of the log is missing", end + 1))
                }
                Err(Error::Damaged(reason)) => Some(reason),
                Err(error) => return Err(error),
            },
        };
        if damage.is_some()
            && Chain::read(&self.store, name).await?.bases.last() != chain.bases.last()
        {
            // The base has been replaced during the listing, and may have expired.
            return Box::pin(self.list_chain(name)).await;
        }

        // A restore would end at the hole, so the backup lags from that time on. Without a base,
        // `end` is 0 and nothing can be restored.
        if end < stored {
            let behind = Duration::from_millis(self.clocks().earliest().saturating_sub(end_ms));
            lock(&self.report).stored_at = Instant::now().checked_sub(behind).filter(|_| end > 0);
        }

        // After damage, the alarm only ends with a new verification.
        let is_restorable = damage.is_none();
        lock(&self.report).has_verdict &= is_restorable;
        lock(&self.progress).is_restorable = is_restorable;
        self.set_alarm(
            Alarm::Missing,
            damage.map(|reason| format!("{reason}, and no new base has replaced it yet")),
        );
        Ok((chain, is_restorable))
    }
}

impl Progress {
    /// The oldest buffered entries, until they fill a segment.
    fn next_segment(&self) -> Vec<LogEntry> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in &self.buffer {
            entries.push(entry.clone());
            bytes += size_of_entry(entry);
            if bytes >= SEGMENT_BYTES {
                break;
            }
        }
        entries
    }
}
