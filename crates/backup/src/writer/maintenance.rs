//! Writes bases, verifies the chain, and removes what has expired.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use tenure_client::grpc;
use tenure_runtime::clock::unix_ms;
use tenure_wire::tenure::v1;
use tokio::time::{Instant, sleep};

use super::{Alarm, Environment, Maintenance, Task, Writer, lock, random, read_header, response};
use crate::Error;
use crate::chain::{self, Base, Chain, Clocks};
use crate::expiry::{self, Verified};

/// A part of a base ends at this size, or where a file ends.
const PART_BYTES: usize = 8 << 20;
/// A member sends each file of a base in chunks of this size, so a shorter chunk ends a file.
const CHUNK_BYTES: usize = 256 << 10;
/// How long a base and its verification may take, unless bases are more frequent.
const VERIFY_TIME: Duration = Duration::from_secs(3 * 3_600);
/// A shorter log never causes a new base, however small the last one was.
const LOG_BYTES_MIN: u64 = 256 << 20;
/// A member writes its snapshot before it sends the first chunk, and the disk may be slow.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a part of a base is tried, before the base begins again.
const PART_ATTEMPTS: u32 = 10;

impl<E: Environment> Writer<E> {
    pub(super) fn clocks(&self) -> Clocks {
        // No entries arrive while the buffer is full, but the expiry must continue.
        let progress = lock(&self.progress);
        Clocks::with_log_at(
            progress.time_ms + progress.timed_at.map_or(0, |at| at.elapsed().as_millis() as u64),
        )
    }

    /// The retention, plus the time by which this machine's clock has jumped ahead. The leader may
    /// share that clock. A jump is accepted once the retention has really passed.
    fn keep_ms(&self) -> u64 {
        let now_ms = unix_ms();
        let mut reading = lock(&self.clock_reading);
        let (trusted_at, trusted_ms) = *reading;

        let jump_ms = now_ms.saturating_sub(trusted_ms + trusted_at.elapsed().as_millis() as u64);
        if jump_ms < 1_000 || trusted_at.elapsed() > self.options.retention {
            *reading = (Instant::now(), now_ms);
        }
        (self.options.retention.as_millis() as u64).saturating_add(jump_ms)
    }

    // Bases, verification and expiry.

    pub(super) async fn maintain(&self, cluster: u64, name: &str) -> Infallible {
        // A base must not be older than the first entry of the chain.
        while !lock(&self.progress).is_confirmed {
            sleep(self.options.interval / 10).await;
        }

        let mut state = Maintenance::default();
        let mut pause = self.options.interval;

        loop {
            let result = self.maintain_once(cluster, name, &mut state).await;
            self.record(Task::Maintain, result.as_ref().map(drop));
            match result {
                Ok(idle) => {
                    self.set_alarm(Alarm::Maintenance, None);
                    pause = self.options.interval;
                    if let Some(chain) = idle {
                        self.wait_for_work(&chain, &state).await;
                    }
                }
                Err(error) => {
                    // The log may still be stored, so no other alarm would show this.
                    if pause >= self.options.report_interval / 2 {
                        self.set_alarm(Alarm::Maintenance, Some(error.to_string()));
                    }
                    sleep(pause).await;
                    pause = (2 * pause).min(self.options.report_interval);
                }
            }
        }
    }

    /// Verifies the newest base, deletes what has expired, and stores the next base, as far as each
    /// is due. Returns the chain if it needs no new base.
    async fn maintain_once(
        &self,
        cluster: u64,
        name: &str,
        state: &mut Maintenance,
    ) -> Result<Option<Chain>, Error> {
        lock(&self.progress).stored_bytes = 0;
        let (chain, is_restorable) = self.list_chain(name).await?;

        self.set_first_verification_deadline(&chain);
        if is_restorable && let Some(&base) = chain.bases.last() {
            self.verify_if_due(&chain, base, state).await?;
        }

        // A store that refuses deletions must still get new bases, so this error is returned last.
        let expired = self.expire(cluster, name, is_restorable, state).await;
        if is_restorable && !self.is_base_due(&chain, state) {
            return expired.map(|()| Some(chain));
        }

        if chain.bases.is_empty() {
            // Another disk may have been mounted since the start.
            self.own_chains(cluster).await?;
        }
        self.put_base(cluster, name, state).await?;

        let (_, is_restorable) = self.list_chain(name).await?;
        if !is_restorable {
            return Err(Error::Unavailable(
                "the store does not list all objects that it has accepted".to_owned(),
            ));
        }
        expired.map(|()| None)
    }

    /// Sets the deadline for the next verification, unless there is one. It counts from the newest
    /// base: a process that dies in each verification must not get a new deadline at each start.
    fn set_first_verification_deadline(&self, chain: &Chain) {
        let stored_ms = Clocks::with_log_at(chain.last_time_ms).earliest();
        let age_ms = chain.bases.last().map_or(0, |base| stored_ms.saturating_sub(base.time_ms));
        let remaining = self.verification_limit().saturating_sub(Duration::from_millis(age_ms));
        lock(&self.report).overdue_at.get_or_insert(Instant::now() + remaining);
    }

    /// Verifies the newest base, unless it has a current verdict. For a new base, also sets when
    /// the next one is due.
    async fn verify_if_due(
        &self,
        chain: &Chain,
        base: Base,
        state: &mut Maintenance,
    ) -> Result<(), Error> {
        let is_new = state.judged.is_none_or(|(judged, _)| judged != base);
        if is_new {
            // Only the first base is dated by the time of day. Later ones were just stored by this
            // process, whatever their time says.
            let is_first = state.judged.is_none();
            let age_ms =
                if is_first { self.clocks().earliest().saturating_sub(base.time_ms) } else { 0 };
            let remaining =
                self.options.base_interval.saturating_sub(Duration::from_millis(age_ms));
            state.due_at = Instant::now().checked_add(remaining);
        }

        // An old verdict is not renewed if its base is about to be replaced.
        let lacks_verdict = is_new || !lock(&self.report).has_verdict;
        if lacks_verdict || (self.is_verdict_old(state) && !self.is_base_due(chain, state)) {
            self.verify(chain, base, state).await?;
        }
        Ok(())
    }

    /// Waits until a base or a verification may be due, or more may have expired.
    async fn wait_for_work(&self, chain: &Chain, state: &Maintenance) {
        let until = Instant::now()
            + (self.options.retention / 100).min(VERIFY_TIME).max(self.options.report_interval);
        let was_full = self.store.is_full();
        while lock(&self.progress).is_restorable
            && lock(&self.report).has_verdict
            && self.store.is_full() == was_full
            && !(Instant::now() >= until
                || self.is_base_due(chain, state)
                || self.is_verdict_old(state))
        {
            sleep(self.options.interval).await;
        }
    }

    fn is_base_due(&self, chain: &Chain, state: &Maintenance) -> bool {
        let clocks = self.clocks();
        let Some(base) = chain.bases.last() else { return true };

        let progress = lock(&self.progress);
        let is_old =
            progress.changed > base.index && state.due_at.is_some_and(|at| at <= Instant::now());
        let is_outgrown = chain.log_bytes + progress.stored_bytes > base.bytes.max(LOG_BYTES_MIN);
        progress.wants_base || is_old || is_outgrown || clocks.is_future(base.time_ms)
    }

    /// An idle cluster gets no new bases, so its last one is verified again.
    fn is_verdict_old(&self, state: &Maintenance) -> bool {
        state.judged.is_some_and(|(_, at)| {
            at.elapsed() >= self.options.base_interval.max(self.options.report_interval / 2)
        })
    }

    /// The longest time between two verdicts that raises no alarm.
    fn verification_limit(&self) -> Duration {
        let period = self.options.base_interval.min(Duration::from_secs(u32::MAX.into()));
        period + period.min(VERIFY_TIME).max(self.options.report_interval)
    }

    async fn expire(
        &self,
        cluster: u64,
        name: &str,
        is_restorable: bool,
        state: &mut Maintenance,
    ) -> Result<(), Error> {
        if state.is_full && !is_restorable && state.verified.is_none() && state.judged.is_none() {
            // There is no room for a base of this chain, so an earlier chain must have the one that
            // stays.
            let chains = Chain::of_cluster(&self.store, name).await?;
            if let Some((chain, &base)) = chains
                .iter()
                .rev()
                .find_map(|chain| Some((chain.name.clone(), chain.bases.last()?)))
            {
                self.environment.verify(&chain, 1).await?;
                state.verified = Some(Verified { chain, base });
            }
        }

        let Some(verified) = &state.verified else { return Ok(()) };
        // In a full store, the verified base may be that of another chain.
        let histories = self.settled_histories(cluster, name).await;
        let is_own = histories.as_ref().is_some_and(|it| !it.forked.contains(&verified.chain));
        if verified.chain != name && !is_own {
            return Ok(());
        }

        expiry::expire(
            &self.store,
            verified,
            self.clocks(),
            self.keep_ms(),
            state.is_full || self.store.is_full(),
            histories.as_ref(),
            &mut state.orphans,
        )
        .await
    }

    /// Whether the base before the newest is whole, and the log between them too. If not, the
    /// newest has already repaired that.
    async fn has_predecessor(&self, chain: &Chain) -> Result<bool, Error> {
        let [.., previous, newest] = &chain.bases[..] else { return Ok(false) };
        let log = chain::segments(&self.store, &chain.name, previous.index).await?;
        match previous.check_parts(&self.store, &chain.name).await {
            Err(Error::Damaged(_)) => Ok(false),
            checked => checked.map(|()| chain::unbroken_from(previous, &log).0 >= newest.index),
        }
    }

    /// Verifies that the newest base (a full backup) can be restored, and reports the verdict. A
    /// bad base raises an alarm, and starts a repair: a new base is stored. Returns an error only
    /// if there is no verdict, so that it should be tried again.
    async fn verify(
        &self,
        chain: &Chain,
        base: Base,
        state: &mut Maintenance,
    ) -> Result<(), Error> {
        let was_repairing = state.is_repairing;
        // Starting at the previous base also checks the log between the two.
        let base_count = if self.has_predecessor(chain).await? { 2 } else { 1 };

        match self.environment.verify(&chain.name, base_count).await {
            Err(error @ Error::Unavailable(_)) => return Err(error),
            // The repair has worked, but its alarm stays until the next regular verification.
            Ok(()) if was_repairing => state.is_repairing = false,
            Ok(()) => {
                tracing::info!("the base at revision {} is verified", base.revision);
                state.verified = Some(Verified { chain: chain.name.clone(), base });
                self.set_alarm(Alarm::Verification, None);
            }
            Err(error) => {
                // One new base makes the newest writes restorable. More would only fill the store.
                state.verified = None;
                state.is_repairing = !was_repairing;
                lock(&self.progress).wants_base |= state.is_repairing;
                let reason = format!("verification: {error}; nothing expires meanwhile");
                self.set_alarm(Alarm::Verification, Some(reason));
            }
        }

        state.judged = Some((base, Instant::now()));
        let mut report = lock(&self.report);
        report.overdue_at = Some(Instant::now() + self.verification_limit());
        report.has_verdict = true;
        report.has_news = true;
        report.is_urgent = true;
        Ok(())
    }

    async fn put_base(
        &self,
        cluster: u64,
        chain: &str,
        state: &mut Maintenance,
    ) -> Result<(), Error> {
        let was_wanted = std::mem::take(&mut lock(&self.progress).wants_base);
        let mut added = BTreeSet::new();
        state.is_full = false;
        let result = self.put_objects(cluster, chain, state, &mut added).await;
        if result.is_err() {
            lock(&self.progress).wants_base |= was_wanted;
            state.failed_members += usize::from(!state.is_full);
            // They would take space from the log. Any that remain expire later.
            let _ = expiry::delete_unused(&self.store, chain, added).await;
        }
        result.map(|base| {
            tracing::info!("stored a base of {} bytes, at revision {}", base.bytes, base.revision)
        })
    }

    /// Stores a new base: a member's snapshot in parts, and then the list of those parts. Parts are
    /// named after their content, so only missing ones are stored. These are noted in `added`. Any
    /// failure to store is taken as a sign that the store is full.
    async fn put_objects(
        &self,
        cluster: u64,
        chain: &str,
        state: &mut Maintenance,
        added: &mut BTreeSet<String>,
    ) -> Result<Base, Error> {
        let present = chain::whole_parts(&self.store, chain).await?;

        // Ask a member for a snapshot. After each failure, the next member is asked.
        let member = (*lock(&self.member) + state.failed_members) % self.environment.member_count();
        let (channel, token) = self.environment.connect(member).await?;
        let request = v1::SnapshotSaveRequest { stale: false };
        let mut chunks = response(CHUNK_TIMEOUT, grpc::stream(channel, &token, request)).await?;

        // Join its chunks into parts, and store each part as soon as it is whole.
        let mut base = Base { writer: random(), ..Base::default() };
        let mut ids = Vec::new();
        let mut part = Vec::new();
        let mut is_complete = false;
        while !is_complete {
            let chunk = response(CHUNK_TIMEOUT, chunks.message()).await?;
            let chunk =
                chunk.ok_or_else(|| Error::Unavailable("the base has ended early".to_owned()))?;
            part.extend_from_slice(&chunk.bytes);

            // Only the last chunk has the total size. A part also ends with each file, so that
            // bases can share the files that have not changed.
            is_complete = chunk.total_bytes > 0;
            let ends_file = chunk.bytes.len() < CHUNK_BYTES;
            let ends_part = is_complete || ends_file || part.len() >= PART_BYTES;
            if part.is_empty() || !ends_part {
                continue;
            }

            if base.bytes == 0 {
                read_header(&mut base, cluster, &part)?;
            }

            let id = chain::part_id(&self.store, &part);
            if !present.contains(&id) {
                added.insert(id.clone());
            }
            // A repair writes every part again, which also mends the older bases that share it.
            if state.is_repairing || !present.contains(&id) {
                self.put_part(&chain::part_name(chain, &id), &part)
                    .await
                    .inspect_err(|_| state.is_full = true)?;
            }
            base.bytes += std::mem::take(&mut part).len() as u64;
            ids.push(id);
        }

        // The log must reach the base, or the previous base could not be compared with it.
        self.wait_until_stored(base.index).await.inspect_err(|_| state.is_full = true)?;

        // The list of parts goes last, because it makes the base visible.
        chain::check_listed(&self.store, chain, &ids).await?;
        self.put_part(&base.name(chain), ids.join("\n").as_bytes())
            .await
            .inspect_err(|_| state.is_full = true)?;
        Ok(base)
    }

    /// Has the log stored up to `index`, and waits for that. Fails if the uploads keep failing.
    async fn wait_until_stored(&self, index: u64) -> Result<(), Error> {
        let give_up_at = Instant::now() + PART_ATTEMPTS * self.options.interval;
        while lock(&self.progress).need(index) {
            let error = lock(&self.report).errors[Task::Upload as usize].clone();
            if let Some(error) = error
                && Instant::now() >= give_up_at
            {
                return Err(Error::Unavailable(error));
            }
            sleep(self.options.interval / 10).await;
        }
        Ok(())
    }

    async fn put_part(&self, name: &str, content: &[u8]) -> Result<(), Error> {
        for _ in 1..PART_ATTEMPTS {
            let Err(error) = self.store.put(name, content).await else { return Ok(()) };
            self.record(Task::Maintain, Err(&error));
            sleep(self.options.interval).await;
        }
        self.store.put(name, content).await
    }
}
