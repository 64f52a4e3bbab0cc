//! Finds the records, jobs and reservations that have a key, whatever their scope, queue or pool.
//!
//! The index of records is ordered by a short hash of the bare key, so a search visits only the
//! entries with that hash. They are candidates: names and permissions are checked afterwards, for
//! an archived record when the member has read it.
//!
//! An effect key ends with the same hash. So it leads to its work too, without an index of its own.

use std::collections::BTreeSet;

use tenure_wire::tenure::v1;

use crate::entry::command::{JobId, RecordName};
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text};
use crate::rules::access::checks::NameSet;
use crate::rules::archive::{FinishedRecord, RecordRef};
use crate::rules::queues::reads::job_message;
use crate::rules::reads::{QueryContext, Read};
use crate::rules::store::not_looked_up;
use crate::rules::store::reads::StoreQuery;
use crate::rules::work_keys::{effect_key_of_work, is_work_key};
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::record_index::{
    Candidate, key_hash, position, record_key_of, short_hash, split_name,
};
use crate::tables::schema::{
    HoldState, Kind, Object, ObjectKey, RecordState, Stored as _, job_state_name,
};
use crate::types::Revision;

/// How many candidates one page examines. Each may need a read from disk.
const CANDIDATES_MAX: usize = 50;
/// How many of an effect key's 64 digits come from the digest of its work.
const DIGEST_DIGITS: usize = 56;

impl Machine {
    /// The effect key for the SHA-256 `digest` of some work, whose bare key is `key`.
    pub(super) fn searchable_effect_key(&self, digest: &[u8], key: &[u8]) -> String {
        let start = hex::encode(&digest[..DIGEST_DIGITS / 2]);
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
    /// Returns a page of the matches in memory and in the record store. A candidate in a record
    /// file gets a placeholder, which `finish_search` replaces.
    ///
    /// The index in memory and the store's rows are both ordered by a numeric *position*. A page
    /// covers the same range of positions in both, and its cursor is where the next range begins.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::SearchReply, RuleError> {
        ensure((1..=1_024).contains(&self.key.len()), "key", "a key must have 1 to 1,024 bytes")?;
        let from = if self.after.is_empty() { Ok(0u64) } else { self.after.parse() };
        let from =
            from.map_err(|_| RuleError::invalid("after", "use the `next` of the previous page"))?;

        let machine = view.machine;
        let mut reply = v1::SearchReply::default();
        if !view.caller().sees_namespace(view.namespace) {
            return Ok(reply);
        }

        // The text may also be the id of a job.
        if from == 0
            && let Some(id) = JobId::parse(&self.key)
        {
            reply.jobs.extend(view.visible_job(id));
        }

        // If the store may have more, the page ends before the last position that it has returned.
        let rows = view.live_rows()?;
        let truncated = view.stored.filter(|stored| stored.rows.len() >= CANDIDATES_MAX);
        let last_row =
            truncated.and_then(|stored| stored.rows.values().map(|row| row.position).max());
        let end = last_row.map(|position| position.max(from.saturating_add(1)));

        let hashes = machine.key_hashes(&self.key);
        let index = &machine.objects.indexes.records;
        let (candidates, next) = index.search(view.namespace, &hashes, (from, end), CANDIDATES_MAX);
        for candidate in candidates {
            match candidate {
                Candidate::InMemory(key) => {
                    let object = machine.objects.any(key).expect("it is indexed");
                    view.add_if_match(self, key, object, &mut reply);
                }
                Candidate::Archived(file, name) => {
                    reply.records.push(RecordRef::placeholder(file, name))
                }
            }
        }

        let rows_of_page =
            rows.into_iter().filter(|(row, _)| next.is_none_or(|next| row.position < next));
        for (_, record) in rows_of_page {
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
        let from = search.after.parse().unwrap_or(0);
        let hashes = self.machine.key_hashes(&search.key);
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
        let machine = self.machine;
        for reference in
            reply.records.iter().filter_map(|record| RecordRef::of(record.result.as_ref()))
        {
            if machine.is_in_store(reference.file) {
                return Err(not_looked_up());
            }

            // A record that has expired meanwhile has no slot, and is not lost.
            let was_read = records.iter().any(|record| record.name == reference.name);
            let file = machine.record_file(reference.file);
            if !was_read && file.is_some_and(|file| file.slot(&reference.name).is_some()) {
                return Err(record_lost());
            }
        }

        // Only the placeholders have a result.
        reply.records.retain(|record| record.result.is_none());

        // A record in memory is newer than its version in a file.
        for record in records {
            if let Some(object) = machine.objects.any(&record.key) {
                self.add_if_match(search, &record.key, object, reply);
            } else if let Some((_, file, _)) = machine.objects.indexes.records.find(&record.key)
                && let Some(current) = record.current(machine, file)
            {
                self.add_if_match(search, &record.key, &current.into_object(), reply);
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

        // An expired record matches nothing. An ordinary one is listed as a record.
        if let Object::IdempotencyRecord(record) = object {
            if record.state_at(self.machine.stamp).is_none() {
                return;
            }
            if !is_work_key(scope) {
                return self.add_record_if_match(search, self.record_message(key, record), reply);
            }
        }

        // What remains is a job or a hold, or the record that one has left when it ended.
        let effect_key = effect_key_of_work(self.machine, self.namespace, name.name());
        if bare != search.key.as_bytes() && effect_key != search.key {
            return;
        }

        // Its scope is a marker byte, `p` for a pool or `q` for a queue, and that one's name.
        match scope {
            [_, b'p', pool @ ..] if self.caller().sees(Kind::Pools, pool) => {
                // A confirmed hold is left to its record.
                reply.reservations.extend(match object {
                    Object::Hold(hold) if hold.state != HoldState::Confirmed => {
                        Some(self.hold_message(name.name(), hold))
                    }
                    Object::IdempotencyRecord(record) => {
                        self.sale_message(name.name(), record, Revision(0))
                    }
                    _ => None,
                });
            }
            [_, b'q', queue @ ..] => {
                let job = match object {
                    Object::Job(_) => self.visible_job(JobId::of_key(key)),
                    _ => self
                        .expired_job(object)
                        .filter(|_| self.caller().sees(Kind::Queues, queue))
                        .map(|job| v1::Job {
                            queue: text(queue),
                            key: Some(text(bare)),
                            effect_key,
                            ..job
                        }),
                };
                if let Some(job) = job
                    && reply.jobs.iter().all(|listed| listed.id != job.id)
                {
                    reply.jobs.push(job);
                }
            }
            _ => {}
        }
    }

    fn add_record_if_match(
        &self,
        search: &v1::SearchRequest,
        record: v1::IdempotencyRecord,
        reply: &mut v1::SearchReply,
    ) {
        let is_match = *record.key == *RecordName::sorted("", &search.key).key
            || record.effect_key == search.key;
        // A record that is being corrected is both in memory and in a file.
        let is_listed = reply
            .records
            .iter()
            .any(|listed| listed.scope == record.scope && listed.key == record.key);
        if !is_match || is_listed {
            return;
        }

        let scope = NameSet::One(record.scope.as_bytes());
        if self.caller().without_counting().may(Kind::Idempotency, Verb::Read, scope).is_ok() {
            reply.records.push(record);
        }
    }

    /// What the record of a key says about its job, unless the job itself is still kept.
    fn expired_job(&self, object: &Object) -> Option<v1::Job> {
        let Object::IdempotencyRecord(record) = object else { return None };
        let RecordState::Done(done) = &record.state else { return None };
        let id = JobId { revision: record.attempt.0, index: done.stored_result().status };
        self.machine.objects.any(&id.key(self.namespace)).is_none().then(|| v1::Job {
            id: id.to_string(),
            state: job_state_name(record.number as usize).to_owned(),
            since_ms: self.ms_ago(done.at),
            remaining_ms: record.remaining_ms(self.now()),
            details_expired: true,
            ..Default::default()
        })
    }
}
