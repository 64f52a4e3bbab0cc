//! Remembered requests: a retry gets the first reply, and never runs again.
//!
//! How long a reply is kept depends on the kind of the request id:
//!
//! - one-shot (a UUID): ten minutes of log time after the reply
//! - numbered under a session: until the session ends
//! - numbered in a series, without a session: until ten minutes after the series was last used
//!
//! Replies to numbered requests are also dropped as soon as the client acknowledges them; such a
//! number is refused from then on. A different request under a known id is refused too.
//!
//! Nothing is forgotten early. When the table is full, new ids are refused before they run. A user
//! may only take a slot while more slots are free than that user already has, so one user cannot
//! take them all.
//!
//! Limits:
//!
//! - For a reply above `BODY_BYTES_MAX`, only the outcome is kept. A reply that only repeats the
//!   state, such as the replay of an idempotency record, is not kept at all: the retry reads the
//!   state again.
//! - An error message is stored with a fixed size, so a retry gets a very long one cut short.
//! - When memory or a quota is short, the oldest bodies are dropped first: see `drop_body`.
//! - A refusal for lack of quota is not remembered, so the same request can succeed later.
//!   Neither is a refusal that quotes so much of its request that it does not fit.
//! - Without memory or a slot for its id, a request that is harmless to repeat runs without being
//!   remembered: see `rules/memory_limit.rs`.
//! - A client that creates a session again under an old id also starts its request numbers again.
//!   (Ids are random unless the client chooses one.)

use crate::entry::codec::{DecodeError, Reader};
use crate::entry::coded::{Coded, coded_enum, coded_struct};
use crate::entry::record::Record;
use crate::entry::reply::{OpReply, Rejection, Reply, TxnReply, name};
use crate::entry::request_id::RequestId;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::tables::counts::{ByNamespace, CountBy, Delta};
use crate::tables::snapmap::SnapMap;
use crate::tables::visits::{Set, VisitCounter};
use crate::tables::waits::WaiterNumber;
use crate::types::*;
use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// The key and value of the error detail that marks a request's outcome as unknown.
const REPLY_FACT: &str = "reply";
const FORGOTTEN: &str = "forgotten";

/// How long the reply to a one-shot request is kept, in log time. Clients stop retrying after half
/// of it.
pub(crate) const KEPT_MS: u64 = 10 * 60 * 1000;
/// For an encoded reply larger than this, only the outcome is kept.
pub(crate) const BODY_BYTES_MAX: usize = 16 << 10;
/// Stored replies smaller than this keep their body even when memory is short.
const BODY_BYTES_MIN: usize = 512;
/// The maximum number of expired replies dropped per log entry, so that no single entry does all
/// the cleanup. Each transaction in the entry raises the limit by two. Expired request series have
/// the same limit, and their requests count towards it.
const DROPPED_PER_ENTRY: usize = 256;

/// A one-shot request id, with the user who sent it.
pub(crate) type OneShotId = (Box<str>, [u8; 16]);
/// A session and a request number within it.
pub(crate) type SessionRequestId = (SessionId, u64);
/// The id of a request series (requests numbered without a session), with the user who started it.
pub(crate) type SeriesId = (u64, Box<str>);

coded_struct! {
    /// A sequence of requests that a client numbers itself, without a session.
    pub(crate) struct Series as "a series of requests" {
        /// The series' internal number, under which its requests are stored.
        number: u64,
        /// The namespace of the series' first request.
        namespace: NamespaceId,
        /// The acknowledgement watermark: the client has received the replies to all requests below
        /// this number.
        acked: u64,
        /// When a request of the series last arrived or got its reply, accurate to a second.
        used: LogTime,
    }
}

/// A request in a series: the number of the series, and the request's number within it.
pub(crate) type SeriesRequestId = (u64, u64);

coded_struct! {
    /// The stored state of one request, kept so that a retry does not run it again.
    pub(crate) struct RememberedRequest as "a remembered request" {
        /// The namespace of the request, whose quota its memory counts towards.
        namespace: NamespaceId,
        digest: [u8; 16],
        state: RequestState,
    }
}

coded_enum! {
    enum RequestState as "a remembered request" {
        /// The request is waiting, for a lock for example, and gets its reply later.
        Waiting(WaiterNumber) = 0,
        Replied {
            at: LogTime,
            /// The reply's sequence number among all replies. One-shot requests are dropped in this
            /// order.
            order: u64,
            reply: Box<[u8]>,
        } = 1,
    }
}

/// The key of a remembered request: one-shot, numbered under a session, or numbered in a series.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestKey {
    OneShot(OneShotId),
    Numbered(SessionRequestId),
    InSeries(SeriesRequestId),
}

impl RequestKey {
    /// The bytes of the user's name, which is stored both in the table and in `drop_order`.
    fn bytes(&self) -> u64 {
        match self {
            Self::OneShot((principal, _)) => 2 * principal.len() as u64,
            Self::Numbered(_) | Self::InSeries(_) => 0,
        }
    }
}

/// What the table knows about a request before it runs.
#[derive(Debug, PartialEq)]
pub(crate) enum Lookup {
    /// The request is unknown, so it may run.
    New,
    /// The request has already run, and this is its stored reply.
    Replied(Reply),
    /// The request is still waiting, under this waiter number.
    Waiting(WaiterNumber),
    /// The request must not run.
    Refused(Rejection),
}

/// The overhead of a remembered request and its slots, without principal and reply.
pub(crate) const REMEMBERED_BYTES: usize = 168;
/// The size of an entry in the index of replies whose bodies can be dropped.
const BODY_INDEX_BYTES: usize = 96;
/// The size of a series without its requests, in its table and in the index by last use.
pub(crate) const SERIES_BYTES: u64 = 200;
/// The last-use time of a request series is updated at most once per this interval.
const USED_AGAIN_MS: u64 = 1000;
/// The format version of a stored request.
const REMEMBERED_FORMAT: u8 = 1;

#[derive(Default)]
pub(crate) struct Requests {
    pub(crate) one_shot: SnapMap<OneShotId, RememberedRequest>,
    pub(crate) numbered: SnapMap<SessionRequestId, RememberedRequest>,
    /// Per session, the number below which requests are acknowledged.
    pub(crate) acked: SnapMap<SessionId, u64>,
    pub(crate) next_order: u64,
    /// One-shot requests in the order of their replies. An entry is skipped if its request was
    /// removed, or has got a newer reply.
    drop_order: VisitCounter<VecDeque<(u64, OneShotId)>>,
    pub(crate) series: SnapMap<SeriesId, Series>,
    pub(crate) in_series: SnapMap<SeriesRequestId, RememberedRequest>,
    /// All series by the time of their last use.
    by_use: Set<(LogTime, SeriesId)>,
    /// How many one-shot requests and series each user has.
    by_user: CountBy<Box<str>>,
    /// How many requests of each session, and of each series, are kept.
    by_session: CountBy<SessionId>,
    by_series: CountBy<u64>,
    /// Replies whose bodies can be dropped, by namespace and then by age.
    bodies: Set<(NamespaceId, u64, RequestKey)>,
    pub(crate) bytes: ByNamespace,
}

impl Requests {
    pub(crate) fn new() -> Self {
        Self { next_order: 1, ..Self::default() }
    }

    pub(crate) fn len(&self) -> u64 {
        (self.one_shot.len() + self.numbered.len() + self.in_series.len()) as u64
    }

    fn get(&self, key: &RequestKey) -> Option<&RememberedRequest> {
        match key {
            RequestKey::OneShot(id) => self.one_shot.get(id),
            RequestKey::Numbered(id) => self.numbered.get(id),
            RequestKey::InSeries(id) => self.in_series.get(id),
        }
    }

    /// Puts, replaces or removes a remembered request. After a removal, a retry runs again.
    pub(crate) fn set(&mut self, key: RequestKey, new: Option<RememberedRequest>) {
        // Each kind of request id has its own table, and counts against its own limit.
        if let Some(new) = &new {
            self.bytes.add(new.namespace, key.bytes() + new.bytes());
            self.bodies.extend(new.body().map(|order| (new.namespace, order, key.clone())));
            match &key {
                RequestKey::OneShot(id @ (principal, _)) => {
                    self.count_of_user(principal, Delta::Add);
                    self.drop_order.extend(new.replied_at().map(|(_, order)| (order, id.clone())));
                }
                RequestKey::Numbered((session, _)) => self.by_session.add(*session, 1),
                RequestKey::InSeries((series, _)) => self.by_series.add(*series, 1),
            }
        }

        let old = match &key {
            RequestKey::OneShot(id) => self.one_shot.set(id.clone(), new),
            RequestKey::Numbered(id) => self.numbered.set(*id, new),
            RequestKey::InSeries(id) => self.in_series.set(*id, new),
        };

        let Some(old) = old else { return };
        self.bytes.remove(old.namespace, key.bytes() + old.bytes());
        match &key {
            RequestKey::OneShot((principal, _)) => self.count_of_user(principal, Delta::Remove),
            RequestKey::Numbered((session, _)) => self.by_session.remove(session, 1),
            RequestKey::InSeries((series, _)) => self.by_series.remove(series, 1),
        }
        if let Some(order) = old.body() {
            self.bodies.remove(&(old.namespace, order, key));
        }
    }

    fn forget(&mut self, all: Vec<RequestKey>) {
        all.into_iter().for_each(|key| self.set(key, None));
    }

    /// Forgets everything under a session that has ended.
    pub(crate) fn forget_session(&mut self, session: SessionId) {
        self.acked.remove(&session);
        self.forget_numbered((session, 0)..=(session, u64::MAX));
    }

    fn forget_numbered(&mut self, range: RangeInclusive<SessionRequestId>) {
        let old = self.numbered.range(range).map(|(id, _)| RequestKey::Numbered(*id)).collect();
        self.forget(old);
    }

    /// Whether a reply in the namespace has a body that can be dropped.
    pub(crate) fn has_bodies(&self, namespace: NamespaceId) -> bool {
        self.first_body(namespace).is_some()
    }

    fn first_body(&self, namespace: NamespaceId) -> Option<&(NamespaceId, u64, RequestKey)> {
        let first =
            self.bodies.range((namespace, 0, RequestKey::OneShot(OneShotId::default()))..).next();
        first.filter(|(of, ..)| *of == namespace)
    }

    /// Drops the body of the namespace's oldest stored reply that still has one. The outcome is
    /// kept, so a retry still does not run again. Returns the bytes freed, or `None` if no reply
    /// has a body.
    pub(crate) fn drop_body(&mut self, namespace: NamespaceId) -> Option<u64> {
        let entry = self.first_body(namespace).cloned()?;
        let known = match &entry.2 {
            RequestKey::OneShot(id) => self.one_shot.get_mut(id),
            RequestKey::Numbered(id) => self.numbered.get_mut(id),
            RequestKey::InSeries(at) => self.in_series.get_mut(at),
        };
        let known = known.expect("every body is that of a remembered reply");
        let before = known.bytes();
        if let RequestState::Replied { reply, .. } = &mut known.state {
            *reply = outcome(&decoded(reply));
        }
        let freed = before - known.bytes();
        self.bytes.remove(namespace, freed);
        self.bodies.remove(&entry);
        Some(freed)
    }

    /// Drops replies that have expired, a bounded number per entry.
    pub(crate) fn drop_old(&mut self, now: LogTime, txns: usize) {
        for _ in 0..DROPPED_PER_ENTRY + 2 * txns {
            if !self.drop_oldest(now) {
                break;
            }
        }
        let mut left = DROPPED_PER_ENTRY + 2 * txns;
        while left > 0
            && let Some(dropped) = self.drop_unused(now)
        {
            left = left.saturating_sub(1 + dropped);
        }
    }

    /// Drops the least recently used series if it has expired, and returns how many requests were
    /// dropped with it. A series with a waiting request is kept for another period.
    fn drop_unused(&mut self, now: LogTime) -> Option<usize> {
        let (used, id) = self
            .by_use
            .first()
            .filter(|(used, _)| used.plus(KEPT_MS + USED_AGAIN_MS) <= now)
            .cloned()?;
        let series = self.series.get(&id).cloned().expect("a series is used until it is dropped");

        let range = (series.number, 0)..=(series.number, u64::MAX);
        if self.in_series.range(range.clone()).any(|(_, request)| request.waiter().is_some()) {
            self.use_series(&id, now);
            return Some(0);
        }

        let dropped = self.by_series.get(&series.number) as usize;
        self.forget_in_series(range);
        self.series.remove(&id);
        let (_, principal) = &id;
        self.count_of_user(principal, Delta::Remove);
        self.by_use.remove(&(used, id.clone()));
        self.bytes.remove(series.namespace, series_bytes(&id));
        Some(dropped)
    }

    /// Drops the oldest reply if it has expired.
    fn drop_oldest(&mut self, now: LogTime) -> bool {
        let Some(id) =
            self.oldest().filter(|(_, at)| at.plus(KEPT_MS) <= now).map(|(id, _)| id.clone())
        else {
            return false;
        };
        self.drop_order.pop_front();
        self.set(RequestKey::OneShot(id), None);
        true
    }

    /// The oldest stored reply to a one-shot request. Skipping stale entries of `drop_order` does
    /// not count towards the cleanup limit per log entry: a member that loaded a snapshot has no
    /// stale entries, yet must drop the same replies at the same log entry.
    fn oldest(&mut self) -> Option<(&OneShotId, LogTime)> {
        while let Some((order, id)) = self.drop_order.front() {
            match self.one_shot.get(id).and_then(RememberedRequest::replied_at) {
                Some((at, kept)) if kept == *order => {
                    return self.drop_order.front().map(|(_, id)| (id, at));
                }
                _ => drop(self.drop_order.pop_front()),
            }
        }
        None
    }

    /// Looks up a request before it runs, and forgets the replies that the client has acknowledged.
    /// The session of a numbered request must be alive. `max_open` limits the stored requests per
    /// session or series. `max_kept` limits the total number of one-shot requests and series.
    pub(crate) fn lookup(
        &mut self,
        principal: &str,
        request: &RequestId,
        digest: [u8; 16],
        now: LogTime,
        max_open: u64,
        max_kept: u64,
    ) -> Lookup {
        // For a numbered request: its key, whether the client has acknowledged its reply, and how
        // many requests its session or series has stored.
        let (key, is_acked, open) = match *request {
            RequestId::Uuid(uuid) => {
                return self.lookup_one_shot(principal, uuid, digest, now, max_kept);
            }
            RequestId::Session { session, seq, acked_below } => {
                let acked_below = self.acknowledge_in_session(session, acked_below);
                (
                    RequestKey::Numbered((session, seq)),
                    seq < acked_below,
                    self.by_session.get(&session),
                )
            }

            RequestId::Series { series, seq, acked_below } => {
                let id: SeriesId = (series, principal.into());
                let Some((number, acked_below)) = self.acknowledge_in_series(&id, acked_below)
                else {
                    // A new series needs a slot, like a one-shot request.
                    return match self.reserve_slot(principal, now, max_kept) {
                        Err(full) => Lookup::Refused(full),
                        Ok(()) if seq < acked_below => Lookup::Refused(acknowledged(request)),
                        Ok(()) => Lookup::New,
                    };
                };
                self.use_series(&id, now);
                (
                    RequestKey::InSeries((number, seq)),
                    seq < acked_below,
                    self.by_series.get(&number),
                )
            }
        };

        match self.get(&key) {
            Some(remembered) => remembered.lookup(digest),
            // The client has acknowledged the reply, so this is a delayed duplicate. It must not
            // run a second time.
            None if is_acked => Lookup::Refused(acknowledged(request)),
            None if open >= max_open => Lookup::Refused(Rejection::RateLimited {
                subject: name::SESSION_REQUESTS,
                limit: max_open,
            }),
            None => Lookup::New,
        }
    }

    fn lookup_one_shot(
        &mut self,
        principal: &str,
        uuid: [u8; 16],
        digest: [u8; 16],
        now: LogTime,
        max_kept: u64,
    ) -> Lookup {
        let key = RequestKey::OneShot((principal.into(), uuid));
        match self.get(&key) {
            Some(remembered) if !remembered.is_expired(now) => return remembered.lookup(digest),
            // The request has expired but was not dropped yet, so treat it as unknown.
            Some(_) => self.set(key, None),
            None => {}
        }

        match self.reserve_slot(principal, now, max_kept) {
            Ok(()) => Lookup::New,
            Err(full) => Lookup::Refused(full),
        }
    }

    /// Forgets a session's replies below `below`. Returns the highest such bound so far.
    fn acknowledge_in_session(&mut self, session: SessionId, below: u64) -> u64 {
        let before = self.acked.get(&session).copied().unwrap_or(0);
        if below > before {
            self.acked.insert(session, below);
            self.forget_numbered((session, before)..=(session, below - 1));
        }
        below.max(before)
    }

    /// Forgets a series' replies below `below`. Returns the number of the series and the highest
    /// such bound so far, or `None` if the series is new.
    fn acknowledge_in_series(&mut self, id: &SeriesId, below: u64) -> Option<(u64, u64)> {
        let series = self.series.get_mut(id)?;
        let number = series.number;
        let before = series.acked;
        if below > before {
            series.acked = below;
            self.forget_in_series((number, before)..=(number, below - 1));
        }
        Some((number, below.max(before)))
    }

    /// Restores the order of replies after a snapshot was loaded.
    pub(crate) fn finish_load(&mut self) {
        self.drop_order.make_contiguous().sort_unstable_by_key(|(order, _)| *order);
    }

    /// The number of one-shot requests and series.
    pub(crate) fn kept(&self) -> u64 {
        (self.one_shot.len() + self.series.len()) as u64
    }

    /// Ensures that the table can take another one-shot request or series, dropping expired ones if
    /// necessary. Fails if it stays full.
    fn reserve_slot(&mut self, principal: &str, now: LogTime, max: u64) -> Result<(), Rejection> {
        while let Some((subject, limit)) = self.full(principal, max) {
            if !self.drop_oldest(now) && self.drop_unused(now).is_none() {
                return Err(Rejection::RateLimited { subject, limit });
            }
        }
        Ok(())
    }

    /// The limit that has been reached, if any: the table's, or the user's. Without access control
    /// callers have no name, so only the table's limit applies.
    fn full(&self, principal: &str, max: u64) -> Option<(&'static str, u64)> {
        let free = max.saturating_sub(self.kept());
        let own = self.by_user.get(principal);
        match free {
            0 => Some((name::ONE_SHOT_REQUESTS, max)),
            free if own >= free => Some((name::OWN_REQUESTS, own)),
            _ => None,
        }
    }

    /// Counts a one-shot request or a request series towards its user's limit. Callers without a
    /// login are not counted.
    fn count_of_user(&mut self, principal: &str, delta: Delta) {
        match delta {
            _ if principal.is_empty() => {}
            Delta::Add => self.by_user.add(principal.into(), 1),
            Delta::Remove => self.by_user.remove(principal, 1),
        }
    }

    /// Updates the time at which a series was last used, at most once a second.
    fn use_series(&mut self, id: &SeriesId, now: LogTime) {
        let Some(used) = self.series.get(id).map(|series| series.used) else { return };
        if used.plus(USED_AGAIN_MS) > now {
            return;
        }
        if let Some(series) = self.series.get_mut(id) {
            series.used = now;
            assert!(
                self.by_use.remove(&(used, id.clone())),
                "series {id:?} would never be dropped"
            );
            self.by_use.insert((now, id.clone()));
        }
    }

    /// Creates the request's series, if this is the first request to be remembered in it.
    pub(crate) fn ensure_series(
        &mut self,
        principal: &str,
        request: &RequestId,
        namespace: NamespaceId,
        now: LogTime,
    ) {
        let RequestId::Series { series, acked_below, .. } = *request else { return };
        let id: SeriesId = (series, principal.into());
        if self.series.get(&id).is_none() {
            let number = self.next_order;
            self.next_order += 1;
            self.add_series(id, Series { number, namespace, acked: acked_below, used: now });
        }
    }

    pub(crate) fn add_series(&mut self, id: SeriesId, series: Series) {
        self.bytes.add(series.namespace, series_bytes(&id));
        self.by_use.insert((series.used, id.clone()));
        self.count_of_user(&id.1, Delta::Add);
        self.series.insert(id, series);
    }

    fn forget_in_series(&mut self, range: RangeInclusive<SeriesRequestId>) {
        let old = self.in_series.range(range).map(|(id, _)| RequestKey::InSeries(*id)).collect();
        self.forget(old);
    }

    /// The remembered reply of a request, without running or forgetting anything. `None` if the
    /// request is unknown.
    pub(crate) fn find(
        &self,
        principal: &str,
        request: &RequestId,
        digest: [u8; 16],
        now: LogTime,
    ) -> Option<Lookup> {
        let is_one_shot = matches!(request, RequestId::Uuid(_));
        self.known(principal, request)
            .filter(|r| !is_one_shot || !r.is_expired(now))
            .map(|r| r.lookup(digest))
    }

    /// Whether remembering the request would take a new slot: it is one-shot, or begins a series.
    pub(crate) fn takes_slot(&self, principal: &str, request: &RequestId) -> bool {
        matches!(self.key_of(principal, request), None | Some(RequestKey::OneShot(_)))
    }

    /// The remembered request, even if it has expired.
    fn known(&self, principal: &str, request: &RequestId) -> Option<&RememberedRequest> {
        self.get(&self.key_of(principal, request)?)
    }

    /// The table key of a request. `None` for a request of an unknown series.
    fn key_of(&self, principal: &str, request: &RequestId) -> Option<RequestKey> {
        Some(match *request {
            RequestId::Uuid(uuid) => RequestKey::OneShot((principal.into(), uuid)),
            RequestId::Session { session, seq, .. } => RequestKey::Numbered((session, seq)),
            RequestId::Series { series, seq, .. } => {
                RequestKey::InSeries((self.series.get(&(series, principal.into()))?.number, seq))
            }
        })
    }

    fn replace(&mut self, principal: &str, request: &RequestId, new: Option<RememberedRequest>) {
        if let Some(key) = self.key_of(principal, request) {
            self.set(key, new);
        }
    }

    /// Remembers the reply to a request.
    pub(crate) fn remember_reply(
        &mut self,
        principal: &str,
        request: &RequestId,
        (namespace, digest): (NamespaceId, [u8; 16]),
        reply: &Reply,
        now: LogTime,
    ) {
        let Some(reply) = retained(reply) else { return self.replace(principal, request, None) };
        let order = self.next_order;
        self.next_order += 1;
        let state = RequestState::Replied { at: now, order, reply };
        self.replace(principal, request, Some(RememberedRequest { namespace, digest, state }));
        if let RequestId::Series { series, .. } = *request {
            self.use_series(&(series, principal.into()), now);
        }
    }

    /// Records that a request is waiting for its reply, so that a retry does not run it again.
    pub(crate) fn wait(
        &mut self,
        principal: &str,
        request: &RequestId,
        (namespace, digest): (NamespaceId, [u8; 16]),
        waiter: WaiterNumber,
    ) {
        self.replace(
            principal,
            request,
            Some(RememberedRequest { namespace, digest, state: RequestState::Waiting(waiter) }),
        );
    }

    /// Stores the reply to a request that had to wait, unless the client has acknowledged it or the
    /// session has ended. If the reply only asks the client to log in again, the request is
    /// forgotten instead, so that it can be retried under the same id.
    pub(crate) fn remember_waiter_reply(
        &mut self,
        principal: &str,
        request: &RequestId,
        waiter: WaiterNumber,
        reply: &Reply,
        now: LogTime,
    ) {
        if let Some(r) = self.known(principal, request).filter(|r| r.waiter() == Some(waiter)) {
            let known = (r.namespace, r.digest);
            match &reply.result {
                Err(Rejection::Refused(error)) if error.code == RuleErrorCode::Unauthenticated => {
                    self.replace(principal, request, None);
                }
                Err(rejection) if rejection.is_held_back() => {
                    self.replace(principal, request, None);
                }
                _ => self.remember_reply(principal, request, known, reply, now),
            }
        }
    }
}

fn acknowledged(request: &RequestId) -> Rejection {
    let (seq, of) = match request {
        RequestId::Session { session, seq, .. } => (seq, format!("session {session}")),
        RequestId::Series { series, seq, .. } => (seq, format!("series {series:x}")),
        RequestId::Uuid(_) => unreachable!("a one-shot request is not acknowledged"),
    };
    let reason =
        format!("request {seq} of {of} was already acknowledged, so its response is forgotten");
    forgotten(RuleErrorCode::Invalid, reason).into()
}

/// The error for a request that may have been applied, but whose reply is lost.
fn forgotten(code: RuleErrorCode, reason: String) -> RuleError {
    RuleError::new(code, reason).fact(REPLY_FACT, FORGOTTEN)
}

/// The error for a request under a session that has ended.
pub fn forgotten_with_session(session: SessionId) -> Rejection {
    let reason =
        format!("session {session} has ended, so the responses to its requests are forgotten");
    forgotten(RuleErrorCode::SessionExpired, reason).fact("session", session).into()
}

impl Rejection {
    /// Whether this rejection leaves the outcome unknown: the request may have been applied, but
    /// its reply is no longer stored. Any other rejection means that the request was not applied.
    pub fn is_outcome_unknown(&self) -> bool {
        let Self::Refused(refusal) = self.cause() else { return false };
        refusal.facts.iter().any(|(name, value)| (&**name, &**value) == (REPLY_FACT, FORGOTTEN))
    }
}

/// The reply to the oldest caller when too many callers wait under one request id.
pub fn too_many_retries() -> Rejection {
    let reason = "too many retries of this request are waiting; retry to get the response";
    forgotten(RuleErrorCode::InFlight, reason.to_owned()).into()
}

fn series_bytes(id: &SeriesId) -> u64 {
    SERIES_BYTES + 2 * id.1.len() as u64
}

impl RememberedRequest {
    fn bytes(&self) -> u64 {
        let reply = match &self.state {
            RequestState::Waiting(_) => 0,
            RequestState::Replied { reply, .. } => reply.len(),
        };
        (REMEMBERED_BYTES + reply + if self.body().is_some() { BODY_INDEX_BYTES } else { 0 }) as u64
    }

    /// The stored reply's sequence number, if the reply has a body that can be dropped.
    fn body(&self) -> Option<u64> {
        match &self.state {
            RequestState::Replied { order, reply, .. }
                if reply.len() > BODY_BYTES_MIN && has_body(reply) =>
            {
                Some(*order)
            }
            _ => None,
        }
    }

    fn is_expired(&self, now: LogTime) -> bool {
        self.replied_at().is_some_and(|(at, _)| at.plus(KEPT_MS) <= now)
    }

    /// When the request got its reply, and the reply's sequence number.
    fn replied_at(&self) -> Option<(LogTime, u64)> {
        match self.state {
            RequestState::Replied { at, order, .. } => Some((at, order)),
            RequestState::Waiting(_) => None,
        }
    }

    fn lookup(&self, digest: [u8; 16]) -> Lookup {
        if digest != self.digest {
            return Lookup::Refused(Rejection::Mismatch);
        }
        match &self.state {
            RequestState::Waiting(number) => Lookup::Waiting(*number),
            RequestState::Replied { reply, .. } => {
                Lookup::Replied(Reply { replayed: true, ..decoded(reply).without_padding() })
            }
        }
    }

    /// The number of the waiter, if the request waits.
    pub(crate) fn waiter(&self) -> Option<WaiterNumber> {
        match self.state {
            RequestState::Waiting(number) => Some(number),
            RequestState::Replied { .. } => None,
        }
    }
}

/// Encodes a reply for storage: in full, or only its outcome if it is too large. Returns `None` for
/// a large reply that only reads back existing state, because a retry can safely run again and get
/// the same result.
fn retained(reply: &Reply) -> Option<Box<[u8]>> {
    let mut bytes = Vec::new();
    // A reply that is known to be too large is not encoded. Thousands of waiters may share it.
    let is_large = reply.result.as_ref().is_ok_and(|whole| match &whole.results[..] {
        [OpReply::Call(only)] => only.encoded_len() > BODY_BYTES_MAX,
        results => record_bytes(results) > BODY_BYTES_MAX,
    });
    if !is_large {
        reply.encode_padded(&mut bytes);
    }
    if is_large || bytes.len() > BODY_BYTES_MAX {
        if let Ok(whole) = &reply.result
            && let [only] = &whole.results[..]
            && only.repeats_state()
        {
            return None;
        }
        return Some(outcome(reply));
    }
    Some(bytes.into())
}

/// Encodes a reply without its body. A rejection is kept whole, except for the value of a
/// conflicting key.
pub(crate) fn outcome(reply: &Reply) -> Box<[u8]> {
    let result = match &reply.result {
        Ok(whole) => {
            Ok(TxnReply { succeeded: whole.succeeded, results: vec![OpReply::ResultNotRetained] })
        }
        Err(refused) => Err(refused.without_value().unwrap_or_else(|| refused.clone())),
    };
    let mut bytes = Vec::new();
    Reply { result, revision: reply.revision, replayed: reply.replayed }.encode_padded(&mut bytes);
    bytes.into()
}

fn decoded(reply: &[u8]) -> Reply {
    Reply::decode(reply).expect("a remembered reply was encoded here or checked when it was loaded")
}

fn has_body(reply: &[u8]) -> bool {
    let has_value =
        |reply: Reply| reply.result.is_err_and(|refused| refused.without_value().is_some());
    is_done(reply) || Reply::decode(reply).is_ok_and(has_value)
}

/// Whether an encoded reply is a success. Reads only the flag after format, revision and
/// `replayed`.
fn is_done(reply: &[u8]) -> bool {
    const SUBJECT: &str = "a reply";
    let mut r = Reader::new(reply);
    let head = r.byte(SUBJECT).and_then(|_| r.varint(SUBJECT)).and_then(|_| r.flag(SUBJECT));
    head.is_ok() && r.flag(SUBJECT).unwrap_or(false)
}

/// The bytes of all records in a reply.
fn record_bytes(results: &[OpReply]) -> usize {
    let all =
        |records: &[Record]| records.iter().map(|record| record.as_bytes().len()).sum::<usize>();
    let of_one = |result: &OpReply| match result {
        OpReply::Range(range) => all(&range.records),
        OpReply::Delete { prev, .. } => all(prev),
        OpReply::Txn(inner) => record_bytes(&inner.results),
        _ => 0,
    };
    results.iter().map(of_one).sum()
}

/// Appends a remembered request in the format of snapshots.
pub(crate) fn write(b: &mut Vec<u8>, key: &impl Coded, remembered: &RememberedRequest) {
    key.write(b);
    b.push(REMEMBERED_FORMAT);
    remembered.write(b);
}

pub(crate) fn read<K: Coded>(r: &mut Reader<'_>) -> Result<(K, RememberedRequest), DecodeError> {
    const SUBJECT: &str = "a remembered request";
    let key = K::read(r, SUBJECT)?;
    r.format(REMEMBERED_FORMAT, SUBJECT)?;
    let mut remembered = RememberedRequest::read(r, SUBJECT)?;
    if let RequestState::Replied { reply, .. } = &mut remembered.state {
        if r.is_format_0() {
            *reply = crate::entry::format0::reply(reply)?;
        }
        Reply::decode(reply)?;
    }
    Ok((key, remembered))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::reply::{FailedCompare, TickOutcome};

    /// A reply with this message in each position where a reply can have one.
    fn replies(message: &str) -> [Reply; 6] {
        let refused = RuleError::conflict("k", message);
        let failed =
            FailedCompare { index: 0, reason: message.into(), facts: Vec::new(), record: None };
        let with = |result| TxnReply { succeeded: false, results: vec![result] };
        let results = [
            Err(Rejection::invalid(message)),
            Err(refused.clone().into()),
            Err(refused.clone().fact("0", message).into()),
            Err(Rejection::At { position: "1".into(), reason: Box::new(refused.into()) }),
            Ok(with(OpReply::Txn(with(OpReply::Failed(Box::new(failed)))))),
            Ok(with(OpReply::Ticked(TickOutcome::Refused(message.into())))),
        ];
        results.map(|result| Reply { revision: Revision(1), replayed: true, result })
    }

    #[test]
    fn the_wording_of_a_message_does_not_change_the_usage() {
        let remember = |reply: &Reply| {
            let (mut table, id) = (Requests::new(), RequestId::Uuid([1; 16]));
            table.remember_reply("", &id, (NamespaceId::DEFAULT, [0; 16]), reply, LogTime(0));
            (table.bytes.total(), table.find("", &id, [0; 16], LogTime(0)))
        };
        for (short, long) in
            replies("no").into_iter().zip(replies(&"\u{20ac}".repeat(BODY_BYTES_MAX)))
        {
            assert_eq!(remember(&short), (remember(&long).0, Some(Lookup::Replied(short.clone()))));
        }
    }
}
