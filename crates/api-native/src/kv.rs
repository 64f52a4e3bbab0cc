//! Native keys: get, put, delete, and ranges in pages.
//!
//! If an expectation (`expect`) fails, the response is CONFLICT with the current record, read in
//! the same step.

use bytes::Bytes;
use tenure_machine::{
    Compare, CompareTarget, Condition, Delete, HeldLock, Key, NamespaceId, Op, Order, Put, Range,
    RangeReply, Relation, RequireLock, Revision, SortBy, Space, Span, Txn,
};
use tenure_runtime::driver::handle::{Read, Request};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::{
    ApiError, Caller, PendingState, Plan, ResponseEncoder, Routes, either, encoded, errors,
    invalid_field, key, namespace, planned, record, request_id, session_id,
};

/// The number of keys in a page, unless the caller sets `limit`.
const PAGE_DEFAULT: u32 = 1_000;
const PAGE_MAX: u32 = 10_000;
/// A page ends early when it reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// The maximum number of revisions in `expect.any_revision`.
const REVISIONS_MAX: usize = 16;

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    planned(router, context, "/tenure.v1.Kv/Get", |context, _, request| get(context, &request));
    planned(router, context, "/tenure.v1.Kv/Put", |context, caller, request| {
        put(context, caller, &request)
    });
    planned(router, context, "/tenure.v1.Kv/Delete", |context, caller, request| {
        delete(context, caller, &request)
    });
    planned(router, context, "/tenure.v1.Kv/Range", |context, _, request| range(context, &request));
}

pub(crate) fn get(context: &Context, request: &v1::GetRequest) -> Result<Plan, ApiError> {
    let namespace = namespace(context, &request.namespace)?;
    let name = non_empty_key(either("key", &request.key, &request.key_bytes)?)?;
    let key = key(namespace, name);
    let encoder = ResponseEncoder::Get(name.into());
    let read = match revision(request.revision)? {
        0 => Read::Get(key),
        revision => Read::Range(Box::new(Range { revision, ..Range::of(Span::one(key)) })),
    };
    Ok(Plan::Ready(Request::Read(read, Consistency::stale_if(request.stale)), encoder))
}

fn non_empty_key(name: &[u8]) -> Result<&[u8], ApiError> {
    if name.is_empty() { Err(invalid_field("key", "the key is empty")) } else { Ok(name) }
}

/// Validates the revision to read at. Returns 0 for the newest revision.
fn revision(revision: Option<u64>) -> Result<i64, ApiError> {
    let Some(revision) = revision else { return Ok(0) };
    let given = i64::try_from(revision).ok().filter(|revision| *revision > 0);
    given.ok_or_else(|| {
        invalid_field(
            "revision",
            "`revision` must be from 1 to below 2^63: leave it out to read the newest",
        )
    })
}

pub(crate) fn get_response(
    key: &[u8],
    found: Option<&tenure_machine::Record>,
    header: v1::Header,
) -> Result<Bytes, ApiError> {
    match found {
        Some(found) => {
            Ok(encoded(&v1::GetReply { header: Some(header), record: Some(record(found)) }))
        }
        None => {
            let facts = [
                ("name", String::from_utf8_lossy(key).into_owned()),
                ("revision", header.revision.to_string()),
            ];
            Err(Box::new(errors::not_found("the key does not exist", &facts)))
        }
    }
}

pub(crate) fn put(
    context: &Context,
    caller: &Caller,
    request: &v1::PutRequest,
) -> Result<Plan, ApiError> {
    let namespace = namespace(context, &request.namespace)?;
    let put = put_op(namespace, request)?;
    let mut txn = Txn {
        namespace,
        request: request_id(request.request.as_ref(), caller)?,
        requires: requires(&request.require_locks)?,
        then: Vec::with_capacity(1),
        ..Txn::default()
    };
    let expected = expected(request.expect.as_ref())?.map(|fact| (put.key.clone(), fact));
    txn.then.push(Op::Put(put));
    let pending_state =
        expected.map_or(PendingState::Empty, |(key, fact)| expect(&mut txn, key, fact));
    Ok(Plan::Ready(Request::Write(txn), ResponseEncoder::Change(pending_state)))
}

pub(crate) fn put_op(namespace: NamespaceId, request: &v1::PutRequest) -> Result<Put, ApiError> {
    Ok(Put {
        key: key(namespace, non_empty_key(either("key", &request.key, &request.key_bytes)?)?),
        value: either("value", &request.value, &request.value_bytes)?.into(),
        session: session_id("session", request.session)?,
        prev: request.prev,
        keep_value: false,
        keep_session: false,
    })
}

/// Validates a write's `expect` condition. An empty condition is rejected: it most likely comes
/// from an unset variable in the caller's code, and was not meant as an unconditional write.
fn expected(expect: Option<&v1::Expect>) -> Result<Option<&v1::expect::Fact>, ApiError> {
    let empty = || invalid_field("expect", "set a field of `expect`, or leave it out");
    let fact = expect.map(|expect| expect.fact.as_ref().ok_or_else(empty)).transpose()?;
    match fact {
        Some(v1::expect::Fact::AnyRevision(any))
            if !(1..=REVISIONS_MAX).contains(&any.revisions.len()) =>
        {
            Err(invalid_field("expect.any_revision", format!("set 1 to {REVISIONS_MAX} revisions")))
        }
        fact => Ok(fact),
    }
}

/// Makes the only operation of a transaction conditional. If the expectation fails, the transaction
/// reads the key instead.
fn expect(txn: &mut Txn, key: Key, fact: &v1::expect::Fact) -> PendingState {
    txn.compares = expectations(&key, fact);
    txn.otherwise = vec![Op::Range(Range::of(Span::one(key)))];
    // A transaction ANDs its compares, but an `expect` condition ORs them. So negate the compares
    // and swap the branches.
    let is_negated = txn.compares.len() > 1;
    if is_negated {
        txn.compares.iter_mut().for_each(|compare| compare.relation = Relation::NotEqual);
        std::mem::swap(&mut txn.then, &mut txn.otherwise);
    }
    PendingState::Expectation { is_negated }
}

/// Converts an `expect` condition to compares. The condition is met if at least one compare is
/// true.
fn expectations(key: &Key, fact: &v1::expect::Fact) -> Vec<Compare> {
    use v1::expect::Fact;
    let compare = |relation, target| Compare { span: Span::one(key.clone()), relation, target };
    let equal = |target| vec![compare(Relation::Equal, target)];

    match fact {
        // A key that does not exist has version 0.
        Fact::Absent(true) => equal(CompareTarget::Version(0)),
        Fact::Absent(false) => vec![compare(Relation::Greater, CompareTarget::Version(0))],
        Fact::Version(n) => equal(CompareTarget::Version(signed(*n))),
        Fact::ModRevision(n) => equal(CompareTarget::ModRevision(signed(*n))),
        Fact::Value(text) => equal(CompareTarget::Value(text.as_bytes().into())),
        Fact::ValueBytes(bytes) => equal(CompareTarget::Value(bytes[..].into())),
        Fact::AnyRevision(any) => {
            let target = |n: &u64| compare(Relation::Equal, CompareTarget::ModRevision(signed(*n)));
            any.revisions.iter().map(target).collect()
        }
    }
}

/// Builds the preconditions (`expect` and required locks) of a put or delete inside a transaction.
/// If one fails, the whole transaction is rejected.
pub(crate) fn requirements(
    key: &Key,
    expect: Option<&v1::Expect>,
    locks: &[v1::RequireLock],
) -> Result<Vec<Condition>, ApiError> {
    let expected = expected(expect)?.map(|fact| Condition::KeyIs(expectations(key, fact)));
    Ok(held_locks(locks)?.into_iter().chain(expected).collect())
}

/// The conditions for the locks that an operation of a transaction requires.
pub(crate) fn held_locks(locks: &[v1::RequireLock]) -> Result<Vec<Condition>, ApiError> {
    let held = |RequireLock { name, token, session }| {
        Condition::LockHeld(HeldLock { name, token, session })
    };
    Ok(requires(locks)?.into_iter().map(held).collect())
}

pub(crate) fn requires(locks: &[v1::RequireLock]) -> Result<Vec<RequireLock>, ApiError> {
    let one = |lock: &v1::RequireLock| {
        if lock.name.is_empty() {
            return Err(invalid_field("require_locks.name", "the name of a lock is empty"));
        }
        Ok(RequireLock {
            name: lock.name.as_bytes().into(),
            token: Revision(lock.token),
            session: session_id("require_locks.session", lock.session)?,
        })
    };
    locks.iter().map(one).collect()
}

pub(crate) fn delete(
    context: &Context,
    caller: &Caller,
    request: &v1::DeleteRequest,
) -> Result<Plan, ApiError> {
    let namespace = namespace(context, &request.namespace)?;
    let delete = delete_op(namespace, request)?;
    let mut txn = Txn {
        namespace,
        request: request_id(request.request.as_ref(), caller)?,
        requires: requires(&request.require_locks)?,
        ..Txn::default()
    };
    let expected = expected(request.expect.as_ref())?.map(|fact| (delete.span.start.clone(), fact));
    txn.then.push(Op::Delete(delete));
    let pending_state =
        expected.map_or(PendingState::Empty, |(key, fact)| expect(&mut txn, key, fact));
    Ok(Plan::Ready(Request::Write(txn), ResponseEncoder::Change(pending_state)))
}

pub(crate) fn delete_op(
    namespace: NamespaceId,
    request: &v1::DeleteRequest,
) -> Result<Delete, ApiError> {
    let start = either("key", &request.key, &request.key_bytes)?;
    let end = either("end", &request.end, &request.end_bytes)?;
    let span = match (request.prefix, end.is_empty()) {
        (true, false) => return Err(invalid_field("prefix", "use `prefix` or `end`, not both")),
        (true, true) => prefix_span(namespace, start),
        (false, false) => Span { start: key(namespace, start), end: Some(key(namespace, end)) },
        (false, true) => Span::one(key(namespace, non_empty_key(start)?)),
    };
    if request.expect.is_some() && span.end.is_some() {
        return Err(invalid_field("expect", "`expect` needs a single key, not a range"));
    }
    Ok(Delete { span, prev: request.prev })
}

/// The start of a range. The state machine refuses empty keys, so an empty start is replaced by the
/// smallest possible key.
fn first(namespace: NamespaceId, start: &[u8]) -> Key {
    key(namespace, if start.is_empty() { &[0] } else { start })
}

/// All keys with this prefix.
fn prefix_span(namespace: NamespaceId, prefix: &[u8]) -> Span {
    let mut end = prefix.to_vec();
    while end.last() == Some(&0xff) {
        end.pop();
    }
    let end = match end.last_mut() {
        Some(last) => {
            *last += 1;
            key(namespace, &end)
        }
        None => Key::end_of(Space::Keys, namespace),
    };
    Span { start: first(namespace, prefix), end: Some(end) }
}

/// The state of a paginated range request that is needed to build its response.
pub struct RangePage {
    /// The number of keys in earlier pages.
    delivered: u64,
}

pub(crate) fn range(context: &Context, request: &v1::RangeRequest) -> Result<Plan, ApiError> {
    let namespace = namespace(context, &request.namespace)?;
    let mut range = range_op(namespace, request)?;
    range.limit = i64::from(request.limit.unwrap_or(PAGE_DEFAULT));
    if range.limit > PAGE_MAX.into() {
        return Err(invalid_field("limit", format!("a page has at most {PAGE_MAX} keys")));
    }
    let delivered = resume(&mut range, &request.resume, namespace)?;
    let read = Request::Read(Read::Range(Box::new(range)), Consistency::stale_if(request.stale));
    Ok(Plan::Ready(read, ResponseEncoder::Range(Box::new(RangePage { delivered }))))
}

/// Validates a range request, and converts it to the state machine's read.
fn range_op(namespace: NamespaceId, request: &v1::RangeRequest) -> Result<Range, ApiError> {
    if request.limit == Some(0) {
        return Err(invalid_field(
            "limit",
            "`limit` must be greater than zero: to get only the count, set `count_only`",
        ));
    }

    // Without `prefix` or `end`, the range extends to the last key of the namespace.
    let start = either("key", &request.key, &request.key_bytes)?;
    let end = either("end", &request.end, &request.end_bytes)?;
    let span = match (request.prefix, end.is_empty()) {
        (true, false) => return Err(invalid_field("prefix", "use `prefix` or `end`, not both")),
        (true, true) => prefix_span(namespace, start),
        (false, false) => Span { start: first(namespace, start), end: Some(key(namespace, end)) },
        (false, true) => {
            Span { start: first(namespace, start), end: Some(Key::end_of(Space::Keys, namespace)) }
        }
    };

    Ok(Range {
        revision: revision(request.revision)?,
        order: if request.descending { Order::Descending } else { Order::None },
        sort_by: SortBy::Key,
        keys_only: request.keys_only,
        count_only: request.count_only,
        limit: i64::from(request.limit()),
        ..Range::of(span)
    })
}

/// Narrows `range` to continue after an earlier page. A cursor is the number of keys delivered so
/// far (8 bytes, big endian), followed by the last delivered key.
fn resume(range: &mut Range, cursor: &[u8], namespace: NamespaceId) -> Result<u64, ApiError> {
    if cursor.is_empty() {
        return Ok(0);
    }
    let Some((delivered, last)) = cursor.split_first_chunk::<8>() else {
        return Err(invalid_field("resume", "this is not the `next` of a page"));
    };
    if range.order == Order::Descending {
        range.span.end = Some(key(namespace, last));
    } else {
        let mut next = last.to_vec();
        next.push(0);
        range.span.start = key(namespace, &next);
    }
    Ok(u64::from_be_bytes(*delivered))
}

fn cursor(delivered: u64, last: &[u8]) -> Bytes {
    let mut cursor = delivered.to_be_bytes().to_vec();
    cursor.extend_from_slice(last);
    cursor.into()
}

impl RangePage {
    pub(crate) fn response(&self, range: &RangeReply, header: v1::Header) -> v1::RangeReply {
        let mut records = Vec::with_capacity(range.records.len());
        let mut bytes = 0;
        for found in &range.records {
            if bytes >= PAGE_BYTES {
                break;
            }
            bytes += found.as_bytes().len();
            records.push(to_record(found, range.keys_only));
        }
        let next = match range.records.get(records.len().wrapping_sub(1)) {
            Some(last) if range.more || records.len() < range.records.len() => {
                cursor(self.delivered + records.len() as u64, last.name())
            }
            _ => Bytes::new(),
        };
        v1::RangeReply { header: Some(header), records, count: self.delivered + range.count, next }
    }
}

fn to_record(found: &tenure_machine::Record, keys_only: bool) -> v1::Record {
    let mut message = record(found);
    if keys_only {
        omit_value(&mut message);
    }
    message
}

/// Replaces the value by its size.
pub(crate) fn omit_value(message: &mut v1::Record) {
    message.size = Some((message.value.len() + message.value_bytes.len()) as u64);
    message.value = String::new();
    message.value_bytes = Bytes::new();
}

/// Converts a transaction's compare, which tests one key, a prefix or a range of keys.
pub(crate) fn compare(namespace: NamespaceId, request: &v1::Compare) -> Result<Compare, ApiError> {
    use v1::compare::{Fact, Relation as Wire};

    let start = either("compares.key", &request.key, &request.key_bytes)?;
    let end = either("compares.end", &request.end, &request.end_bytes)?;
    let span = match (request.prefix, end.is_empty()) {
        (true, false) => {
            return Err(invalid_field("compares.prefix", "use `prefix` or `end`, not both"));
        }
        (true, true) => prefix_span(namespace, start),
        (false, false) => Span { start: key(namespace, start), end: Some(key(namespace, end)) },
        (false, true) => Span::one(key(namespace, non_empty_key(start)?)),
    };

    let relation = match Wire::try_from(request.relation) {
        Ok(Wire::Equal) => Relation::Equal,
        Ok(Wire::NotEqual) => Relation::NotEqual,
        Ok(Wire::Greater) => Relation::Greater,
        Ok(Wire::Less) => Relation::Less,
        Err(_) => return Err(invalid_field("compares.relation", "unknown relation")),
    };

    let target = match &request.fact {
        Some(Fact::Version(n)) => CompareTarget::Version(signed(*n)),
        Some(Fact::CreateRevision(n)) => CompareTarget::CreateRevision(signed(*n)),
        Some(Fact::ModRevision(n)) => CompareTarget::ModRevision(signed(*n)),
        Some(Fact::Value(text)) => CompareTarget::Value(text.as_bytes().into()),
        Some(Fact::ValueBytes(bytes)) => CompareTarget::Value(bytes[..].into()),
        Some(Fact::Session(n)) => {
            CompareTarget::Lease(session_id("compares.session", *n)?.0 as i64)
        }
        None => {
            return Err(invalid_field(
                "compares.fact",
                "set the version, revision, value or session to compare with",
            ));
        }
    };

    Ok(Compare { span, relation, target })
}

/// Converts to `i64`, saturating at `i64::MAX`, which no version or revision reaches.
fn signed(n: u64) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

/// Plans a range read inside a transaction, where no default page limit applies.
pub(crate) fn range_step(
    namespace: NamespaceId,
    request: &v1::RangeRequest,
) -> Result<Op, ApiError> {
    let mut range = range_op(namespace, request)?;
    resume(&mut range, &request.resume, namespace)?;
    Ok(Op::Range(range))
}

/// The response to a range in a transaction.
pub(crate) fn range_reply(range: &RangeReply) -> v1::RangeReply {
    let records: Vec<_> =
        range.records.iter().map(|found| to_record(found, range.keys_only)).collect();
    let next = match range.records.last() {
        Some(last) if range.more => cursor(records.len() as u64, last.name()),
        _ => Bytes::new(),
    };
    v1::RangeReply { header: None, records, count: range.count, next }
}

pub(crate) fn put_reply(
    header: Option<v1::Header>,
    prev: Option<&tenure_machine::Record>,
) -> v1::PutReply {
    v1::PutReply { header, prev: prev.map(record) }
}

pub(crate) fn delete_reply(
    header: Option<v1::Header>,
    deleted: u64,
    prev: &[tenure_machine::Record],
) -> v1::DeleteReply {
    v1::DeleteReply { header, deleted, prev: prev.iter().map(record).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes() {
        let check = |prefix: &[u8], end: &[u8]| {
            let span = prefix_span(NamespaceId::DEFAULT, prefix);
            assert_eq!(span.end.unwrap(), key(NamespaceId::DEFAULT, end), "{prefix:?}");
        };
        check(b"a", b"b");
        check(b"a\xff\xff", b"b");
        let all = prefix_span(NamespaceId::DEFAULT, b"\xff\xff");
        assert_eq!(all.end.unwrap(), Key::end_of(Space::Keys, NamespaceId::DEFAULT));
    }

    #[test]
    fn both_forms_of_a_key_are_refused() {
        let request = v1::PutRequest {
            key: "a".to_owned(),
            key_bytes: Bytes::from_static(b"a"),
            ..Default::default()
        };
        let error = put_op(NamespaceId::DEFAULT, &request).err().unwrap();
        assert_eq!((error.code.as_str(), error.facts["field"].as_str()), ("INVALID", "key"));
    }

    #[test]
    fn huge_numbers_compare_as_the_maximum() {
        use v1::compare::{Fact, Relation as Wire};
        let read = |fact| {
            let key = "a".to_owned();
            let relation = Wire::Less.into();
            compare(
                NamespaceId::DEFAULT,
                &v1::Compare { key, relation, fact: Some(fact), ..Default::default() },
            )
        };
        let check = |fact, expected| assert_eq!(read(fact).unwrap().target, expected);
        check(Fact::Version(7), CompareTarget::Version(7));
        check(Fact::Version(u64::MAX), CompareTarget::Version(i64::MAX));
        check(Fact::CreateRevision(1 << 63), CompareTarget::CreateRevision(i64::MAX));
        check(Fact::ModRevision(u64::MAX), CompareTarget::ModRevision(i64::MAX));
        assert_eq!(read(Fact::Session(1 << 63)).err().unwrap().facts["field"], "compares.session");
    }

    #[test]
    fn a_cursor_resumes_after_the_last_key() {
        let mut range = Range::of(prefix_span(NamespaceId::DEFAULT, b"k"));
        assert_eq!(resume(&mut range, &cursor(12, b"k5"), NamespaceId::DEFAULT).unwrap(), 12);
        assert_eq!(range.span.start.name(), b"k5\0");
        assert!(resume(&mut range, b"short", NamespaceId::DEFAULT).is_err());
    }
}
