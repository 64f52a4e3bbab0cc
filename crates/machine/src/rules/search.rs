//! Finds the records, jobs and reservations that have a key, whatever their scope, queue or pool.
//!
//! The index of records is ordered by a short hash of the bare key, so a search visits only the
//! entries with that hash. They are candidates: names and permissions are checked afterwards, for
//! an archived record when the member has read it.
//!
//! An effect key ends with the same hash. So it leads to its work too, without an index of its own.

use std::collections::BTreeSet;

use tenure_wire::tenure::v1;

use crate::entry::codec::hex;
use crate::entry::command::{JobId, RecordName};
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text};
use crate::rules::access::checks::NameSet;
use crate::rules::archive::{FinishedRecord, RecordRef};
use crate::rules::queues::reads::job_message;
use crate::rules::reads::{QueryContext, Read};
use crate::rules::reservations::RETURNED;
use crate::rules::store::not_looked_up;
use crate::rules::store::reads::StoreQuery;
use crate::rules::work_keys::{effect_key_of_work, is_work_key};
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::record_index::{
    Candidate, key_hash, position, record_key_of, short_hash, split_name,
};
use crate::tables::schema::{
    HoldState, JOB_STATES, Kind, Object, ObjectKey, RecordState, Stored as _,
};

/// How many candidates one page examines. Each may need a read from disk.
const CANDIDATES_MAX: usize = 50;
/// How many of an effect key's 64 digits come from the digest of its work.
const DIGEST_DIGITS: usize = 56;

impl Machine {
    /// The effect key for the SHA-256 `digest` of some work, whose bare key is `key`.
    pub(super) fn searchable_effect_key(&self, digest: &[u8], key: &[u8]) -> String {
        let start = hex(&digest[..DIGEST_DIGITS / 2]);
        format!("{start}{:08x}", key_hash(key) ^ self.effect_key_mask(&start))
    }

    /// Keeps other systems from testing guesses of a key against its effect key.
    fn effect_key_mask(&self, start: &str) -> u32 {
        u32::from_be_bytes(short_hash(&[&self.issuer[..], start.as_bytes()].concat()))
    }

    /// The hashes of the bare keys that a search may mean.
    fn key_hashes(&self, text: &str) -> BTreeSet<u32> {
        let spellings =
            [text, &RecordName::sorted("", text).key].map(|key| key_hash(key.as_bytes()));
        spellings.into_iter().chain(self.key_hash_in_effect_key(text)).collect()
    }

    fn key_hash_in_effect_key(&self, text: &str) -> Option<u32> {
        let (start, end) =
            text.split_at_checked(DIGEST_DIGITS).filter(|(_, end)| end.len() == 8)?;
        Some(u32::from_str_radix(end, 16).ok()? ^ self.effect_key_mask(start))
    }
}

/// Archived candidates are only references in `records`: see [`QueryContext::finish_search`].
impl Read for v1::SearchRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::SearchReply, RuleError> {
        ensure((1..=1_024).contains(&self.key.len()), "key", "a key must have 1 to 1,024 bytes")?;
        let from = if self.after.is_empty() { Ok(0u64) } else { self.after.parse() };
        let from =
            from.map_err(|_| RuleError::invalid("after", "use the `next` of the previous page"))?;
        let (machine, mut reply) = (view.machine, v1::SearchReply::default());
        if !view.caller().sees_namespace(view.namespace) {
            return Ok(reply);
        }
        reply.jobs.extend(
            JobId::parse(&self.key).filter(|_| from == 0).and_then(|id| view.visible_job(id)),
        );
        let (rows, hashes) = (view.live_rows()?, machine.key_hashes(&self.key));
        // If the store may have more, the page ends before the last position that it has returned.
        let full = view.stored.filter(|stored| stored.rows.len() >= CANDIDATES_MAX);
        let end = full.and_then(|it| {
            it.rows.values().map(|row| row.position.max(from.saturating_add(1))).max()
        });
        let (candidates, next) = machine.objects.indexes.records.search(
            view.namespace,
            &hashes,
            (from, end),
            CANDIDATES_MAX,
        );
        for candidate in candidates {
            match candidate {
                Candidate::InMemory(key) => {
                    view.add_if_match(
                        self,
                        key,
                        machine.objects.any(key).expect("it is indexed"),
                        &mut reply,
                    );
                }
                Candidate::Archived(file, name) => {
                    reply.records.push(RecordRef::placeholder(file, name))
                }
            }
        }
        for (_, record) in
            rows.into_iter().filter(|(row, _)| next.is_none_or(|next| row.position < next))
        {
            let (key, record) = record.ok_or_else(record_lost)?;
            view.add_if_match(self, &key, &record.into_object(), &mut reply);
        }
        Ok(v1::SearchReply { next: next.map(|next| next.to_string()).unwrap_or_default(), ..reply })
    }
}

fn record_lost() -> RuleError {
    let reason = "work has probably finished under this key, but no member can read its record: \
        look it up with its scope";
    RuleError::new(RuleErrorCode::ResultNotRetained, reason)
}

impl QueryContext<'_> {
    pub(super) fn store_query_of_search(&self, search: &v1::SearchRequest) -> StoreQuery {
        let (from, hashes) =
            (search.after.parse().unwrap_or(0), self.machine.key_hashes(&search.key));
        let ranges = hashes
            .into_iter()
            .map(|hash| position(hash, 0).max(from)..=position(hash, u32::MAX))
            .collect();
        StoreQuery::Positions { namespace: self.namespace, ranges, limit: CANDIDATES_MAX }
    }

    /// Replaces the references in a search's reply with the matches among `records`, which the
    /// member has read for them.
    ///
    /// # Errors
    /// A record is missing. Leaving it out would say that its work has never run.
    pub fn finish_search(
        &self,
        search: &v1::SearchRequest,
        reply: &mut v1::SearchReply,
        records: &[FinishedRecord],
    ) -> Result<(), RuleError> {
        let is_lost = |at: RecordRef| {
            records.iter().all(|it| it.name != at.name)
                && self.machine.record_file(at.file).is_some_and(|it| it.slot(&at.name).is_some())
        };
        for at in reply.records.iter().filter_map(|it| RecordRef::of(it.result.as_ref())) {
            if self.machine.is_in_store(at.file) {
                return Err(not_looked_up());
            } else if is_lost(at) {
                return Err(record_lost());
            }
        }
        reply.records.retain(|it| it.result.is_none());
        for record in records {
            let archived = || {
                record.current(
                    self.machine,
                    self.machine.objects.indexes.records.find(&record.key)?.1,
                )
            };
            let in_memory = self.machine.objects.any(&record.key).cloned();
            if let Some(object) = in_memory.or_else(|| Some(archived()?.into_object())) {
                self.add_if_match(search, &record.key, &object, reply);
            }
        }
        Ok(())
    }

    fn visible_job(&self, id: JobId) -> Option<v1::Job> {
        job_message(self, id, 0, 1)
            .filter(|job| self.caller().sees(Kind::Queues, job.queue.as_bytes()))
    }

    /// Adds a record, job or hold to the reply, if it has the key and the caller may read it.
    fn add_if_match(
        &self,
        search: &v1::SearchRequest,
        key: &ObjectKey,
        object: &Object,
        reply: &mut v1::SearchReply,
    ) {
        let Some(name) = record_key_of(key, object) else { return };
        let (scope, bare) = split_name(name.name());
        if let Object::IdempotencyRecord(record) = object {
            if record.state_at(self.machine.stamp).is_none() {
                return;
            } else if !is_work_key(scope) {
                let found = self.record_message(key, record);
                let is_match = *found.key == *RecordName::sorted("", &search.key).key
                    || found.effect_key == search.key;
                let caller = self.caller().without_counting();
                // A record that is being corrected is both in memory and in a file.
                let is_new = reply
                    .records
                    .iter()
                    .all(|it| (&it.scope, &it.key) != (&found.scope, &found.key));
                if is_match
                    && is_new
                    && caller.may(Kind::Idempotency, Verb::Read, NameSet::One(scope)).is_ok()
                {
                    reply.records.push(found);
                }
                return;
            }
        }
        let effect_key = effect_key_of_work(self.machine, self.namespace, name.name());
        if bare != search.key.as_bytes() && effect_key != search.key {
            return;
        }
        match scope {
            [_, b'p', pool @ ..] if self.caller().sees(Kind::Pools, pool) => {
                let named = |it| v1::KeyedReservation {
                    pool: text(pool),
                    key: text(bare),
                    effect_key,
                    ..it
                };
                reply.reservations.extend(self.reservation_of(object).map(named));
            }
            [_, b'q', queue @ ..] => {
                let job = match object {
                    Object::Job(_) => self.visible_job(JobId::of_key(key)),
                    _ => self
                        .expired_job(object)
                        .filter(|_| self.caller().sees(Kind::Queues, queue))
                        .map(|it| v1::Job {
                            queue: text(queue),
                            key: Some(text(bare)),
                            effect_key,
                            ..it
                        }),
                };
                let job = job.filter(|job| reply.jobs.iter().all(|it| it.id != job.id));
                reply.jobs.extend(job);
            }
            _ => {}
        }
    }

    /// What the record of a key says about its job, unless the job itself is still kept.
    fn expired_job(&self, object: &Object) -> Option<v1::Job> {
        let Object::IdempotencyRecord(record) = object else { return None };
        let RecordState::Done(done) = &record.state else { return None };
        let id = JobId { revision: record.attempt.0, index: done.stored_result().status };
        self.machine.objects.any(&id.key(self.namespace)).is_none().then(|| v1::Job {
            id: id.to_string(),
            state: JOB_STATES[record.number as usize].to_owned(),
            since_ms: self.now().0.saturating_sub(done.at.0),
            remaining_ms: record.remaining_ms(self.now()),
            details_expired: true,
            ..Default::default()
        })
    }

    /// A reservation without its names. A confirmed hold is left to its record.
    fn reservation_of(&self, object: &Object) -> Option<v1::KeyedReservation> {
        let (state, token, quantity, since) = match object {
            Object::Hold(hold) if hold.state != HoldState::Confirmed => {
                (hold.state.as_str_name().to_lowercase(), hold.token, hold.quantity, hold.since)
            }
            Object::IdempotencyRecord(record) => {
                let RecordState::Done(done) = &record.state else { return None };
                let state = if record.number == RETURNED { "returned" } else { "confirmed" };
                (state.to_owned(), record.attempt, done.stored_result().status.into(), done.at)
            }
            _ => return None,
        };
        let (now, until) = (self.now().0, object.tracked().deadline()?.0);
        let (since_ms, remaining_ms) = (now.saturating_sub(since.0), until.saturating_sub(now));
        Some(v1::KeyedReservation {
            state,
            token: token.0,
            quantity,
            since_ms,
            remaining_ms,
            ..Default::default()
        })
    }
}
