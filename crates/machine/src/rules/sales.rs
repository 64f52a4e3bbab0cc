//! Sales: reservations with a key whose units are confirmed.
//!
//! A sale is the record that its key leaves (see `work_keys.rs`), so it lasts as long as the key is
//! kept. During that time, a repeat learns that the key is sold, and its units can be returned.
//!
//! # Refunds
//!
//! A refund returns a part of a sale. The sale counts its returned units, so all refunds together
//! never exceed it. Each refund also leaves a record under its own id, so that a repeat returns
//! nothing. That record outlives the sale's.
//!
//! # Units without a key
//!
//! A return without a key must not free a listed sale's units, which can still return by their key.
//! So a pool counts the units that were taken without a key. Sales expire on disk, where no rule
//! notices it. If the count is too low for a return, the member therefore lists the sales first,
//! and attaches the result. That only counts if no units have returned meanwhile.
//!
//! # Limits
//!
//! Rules only know a sale's quantity if it fits into 32 bits. A larger sale returns as a whole.

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::ServerInput;
use crate::entry::rule_error::{RuleError, RuleErrorCode, duration_in_words, ensure, text};
use crate::release::Feature;
use crate::rules::lost_sales::Origin;
use crate::rules::reads::{QueryContext, Read};
use crate::rules::record_list::{RecordList, invalid_page_token};
use crate::rules::reservations::check_pool;
use crate::rules::work_keys::{
    KEY_RETENTION_DEFAULT_MS, WorkEnd, check_key, effect_key_of_work, is_of_pool, pool_of_scope,
    scope_of_pool,
};
use crate::state::Machine;
use crate::tables::record_index::split_name;
use crate::tables::schema::{Hold, IdempotencyRecord, ObjectKey, Pool, RecordState, WorkKey};
use crate::types::*;

// The values of `WorkEnd::state`. A value above `RETURNED` says that this many more than `RETURNED`
// units were refunded, but not all.
pub(super) const CONFIRMED: u32 = 1;
pub(super) const RETURNED: u32 = 2;

/// A sale, as its record has it.
struct Sale {
    end: WorkEnd,
    changed_at: LogTime,
    /// When the key is forgotten.
    until: LogTime,
    origin: Origin,
    /// Whether its last refund is lost: see `lost_sales.rs`.
    has_lost_change: bool,
}

impl Sale {
    /// `None` if the record has expired, is from a deleted pool with the same name, or is lost.
    fn of(record: &IdempotencyRecord, created: Revision, machine: &Machine) -> Option<Self> {
        let RecordState::Done(done) = &record.state else { return None };
        let now = machine.stamp;
        let index = done.stored_result().status;
        let end = WorkEnd { revision: record.attempt, index, state: record.number };
        let is_live = record.attempt >= created && record.state_at(now).is_some();
        (is_live && !machine.is_lost_sale(record)).then(|| Self {
            origin: Origin::of(record),
            has_lost_change: machine.has_lost_change(record),
            end,
            changed_at: done.at,
            until: now.plus(record.remaining_ms(now)),
        })
    }

    /// The number of units that were sold. Zero if it is too large to be known.
    fn quantity(&self) -> u64 {
        self.end.index.into()
    }

    fn counts_lost_refunds(&self) -> bool {
        self.has_lost_change || self.origin.counts_lost_refunds
    }

    /// The origin of the record that replaces this one.
    fn next_origin(&self, is_whole_return: bool) -> Origin {
        Origin::new(self.counts_lost_refunds() && !is_whole_return, is_whole_return)
    }

    fn returned(&self) -> u64 {
        if self.end.state == RETURNED { self.quantity() } else { refunded(self.end) }
    }
}

/// The units that partial refunds have returned.
fn refunded(end: WorkEnd) -> u64 {
    end.state.saturating_sub(RETURNED).into()
}

/// Whether this is the record of a refund, or of a sale of which units have returned.
pub(super) fn is_record_of_return(key: &ObjectKey, record: &IdempotencyRecord) -> bool {
    is_of_pool(key.name()) && record.number >= RETURNED
}

pub(super) fn no_hold(pool: &str, key: &str) -> RuleError {
    let reason =
        format!("`{pool}` has no hold with the key `{key}`: it may have expired or been cancelled");
    RuleError::new(RuleErrorCode::NotFound, reason).fact("name", key).fact("state", "none")
}

fn no_sale(it: &v1::PoolReturnRequest, pool: Pool) -> RuleError {
    let reason = format!(
        "there is no sale with this key: it was never confirmed, or has expired. The pool `{}` \
         keeps keys for {}, unless they were sold under an earlier setting",
        it.name,
        duration_in_words(pool.retention_ms())
    );
    RuleError::new(RuleErrorCode::NotFound, format!("`{}`: {reason}", it.key)).fact("name", &it.key)
}

fn reword_mismatch(error: RuleError, reason: String) -> RuleError {
    match error.code {
        RuleErrorCode::Mismatch => RuleError { reason: reason.into(), ..error },
        _ => error,
    }
}

// ---- Changes ----

impl Commit<'_> {
    /// The pool with more confirmed units.
    pub(super) fn with_sale(&self, pool: Pool, quantity: u64, key: Option<&WorkKey>) -> Pool {
        let is_counted = key.is_none() && self.m.has(Feature::UnlistedReturns);
        let unlisted = pool.unlisted + if is_counted { quantity } else { 0 };
        Pool { confirmed: pool.confirmed + quantity, unlisted, ..pool }
    }

    /// The pool with its counts after a return. Refuses one without a key that would free units of
    /// a listed sale.
    pub(super) fn count_return(
        &self,
        it: &v1::PoolReturnRequest,
        pool: Pool,
    ) -> Result<Pool, RuleError> {
        if !self.m.has(Feature::UnlistedReturns) {
            return Ok(pool);
        }
        if !it.key.is_empty() {
            return Ok(Pool { returned_at: self.at, ..pool });
        }

        let counted = match self.server_input {
            ServerInput::Unlisted(count) if pool.created.max(pool.returned_at) <= count.at => {
                Some(count.units)
            }
            _ => None,
        };
        let unlisted = pool.unlisted.max(counted.unwrap_or(0));
        if let Some(unlisted) = unlisted.checked_sub(it.quantity) {
            return Ok(Pool { unlisted, returned_at: self.at, ..pool });
        }

        let remedy = match counted {
            Some(_) => "return a sale by its key",
            None => {
                "return a sale by its key. To count expired sales too, repeat the call outside of \
                 a transaction, as a user who may read the pool, and while no record store is down"
            }
        };
        let reason = format!(
            "{unlisted} of the {} confirmed units of `{}` are known to belong to no listed sale, \
             and only those can return without a key: {remedy}",
            pool.confirmed, it.name
        );
        Err(pool.refuse(RuleErrorCode::Conflict, &it.name, reason).fact("unlisted", unlisted))
    }

    /// Remembers that a key has its units, so that a repeat takes no more.
    pub(super) fn confirm_key(&mut self, key: &WorkKey, token: Revision, quantity: u64) {
        let end =
            WorkEnd { revision: token, index: quantity.try_into().unwrap_or(0), state: CONFIRMED };
        self.store_sale(key, end, 0, Origin::default());
    }

    /// Stores the record of a sale or a refund.
    fn store_sale(&mut self, key: &WorkKey, end: WorkEnd, extra_ms: u64, origin: Origin) {
        self.end_work(self.txn.namespace, key, end, extra_ms, origin.algorithm(self.m));
    }

    /// Whether the key of a confirmation is already sold. Refuses another quantity than that of
    /// its hold or its sale, and a sale that was returned.
    pub(super) fn is_sold(
        &self,
        confirm: &v1::ReservationConfirmRequest,
        pool: Pool,
    ) -> Result<bool, RuleError> {
        let v1::ReservationConfirmRequest { pool: name, key, quantity, .. } = confirm;
        let namespace = self.txn.namespace;
        let Some(work_key) = WorkKey::of_sale(name, key, *quantity, pool.retention_ms()) else {
            return Ok(false);
        };

        let explain = |error| {
            reword_mismatch(error, format!("the quantity of `{key}` in `{name}` is not {quantity}"))
        };

        // An open hold needs no record store, so a paid order can always be confirmed.
        if self.m.open_work(namespace, &work_key).map_err(explain)?.is_some() {
            return Ok(false);
        }
        match self.ended_work(namespace, &work_key, pool.created).map_err(explain)? {
            Some((WorkEnd { state: RETURNED, .. }, _)) => {
                let reason = format!("the units of `{key}` were returned to `{name}`");
                Err(pool.refuse(RuleErrorCode::Conflict, name, reason).fact("state", "returned"))
            }
            sale => Ok(sale.is_some()),
        }
    }

    /// Refuses a key that still has sold units.
    pub(super) fn check_unsold(&self, name: &str, key: &str, pool: Pool) -> Result<(), RuleError> {
        let is_held = self.m.hold_with_key(self.txn.namespace, name, key).is_some();
        if is_held || self.sale(name, key, pool)?.is_none_or(|sale| sale.end.state == RETURNED) {
            return Ok(());
        }
        let reason =
            format!("`{key}` of `{name}` is already confirmed: only a return frees its units");
        Err(RuleError::new(RuleErrorCode::Fenced, reason)
            .fact("name", name)
            .fact("state", "confirmed"))
    }

    /// Records that a sale, or a part of it, returns. The result is the number of units to free,
    /// which is zero for a repeat.
    pub(super) fn return_sale(
        &mut self,
        it: &v1::PoolReturnRequest,
        pool: Pool,
    ) -> Result<u64, RuleError> {
        if let Some(refund_key) = WorkKey::of_refund(it) {
            return self.refund(it, pool, refund_key);
        }

        let namespace = self.txn.namespace;
        let work_key = WorkKey::of_sale(&it.name, &it.key, it.quantity, KEY_RETENTION_DEFAULT_MS)
            .expect("a sale has a key");
        self.ended_work(namespace, &work_key, pool.created).map_err(|error| {
            let reason = "has another quantity: to return a part, give the refund an id";
            reword_mismatch(error, format!("the sale `{}` {reason}", it.key))
        })?;

        let sale = self.sale(&it.name, &it.key, pool)?.ok_or_else(|| no_sale(it, pool))?;
        if sale.end.state == RETURNED && !sale.has_lost_change {
            return Ok(0);
        }
        if sale.end.state == RETURNED && !sale.origin.is_whole_return {
            let reason = format!(
                "`{}` was returned in the period that a restore has lost, and it is not known how \
                 many units that has freed: repeat its refunds with their ids, and return the rest \
                 without a key",
                it.key
            );
            return Err(pool.refuse(RuleErrorCode::Conflict, &it.name, reason));
        }

        let units = it.quantity - refunded(sale.end);
        let end = WorkEnd { state: RETURNED, ..sale.end };
        self.store_sale(&work_key, end, 0, sale.next_origin(units == it.quantity));
        Ok(units)
    }

    fn refund(
        &mut self,
        it: &v1::PoolReturnRequest,
        pool: Pool,
        refund_key: WorkKey,
    ) -> Result<u64, RuleError> {
        let namespace = self.txn.namespace;
        let sale = self.sale(&it.name, &it.key, pool)?;

        // The refunds of an earlier sale with the same key do not count.
        let since = sale.as_ref().map_or(pool.created, |sale| sale.end.revision);
        let with_change = |is_lost: bool| {
            let counts = |record: &IdempotencyRecord| {
                record.attempt >= since && self.m.has_lost_change(record) == is_lost
            };
            refund_key.check_quantity(self.ended_use(namespace, &refund_key, counts)?)
        };
        let explain = |error| {
            let reason = "has returned another quantity: a new refund needs a new id";
            reword_mismatch(error, format!("the refund `{}` of `{}` {reason}", it.refund, it.key))
        };
        if with_change(false).map_err(explain)?.is_some() {
            return Ok(0);
        }

        let sale = sale.ok_or_else(|| no_sale(it, pool))?;
        let is_counted =
            sale.counts_lost_refunds() && with_change(true).map_err(explain)?.is_some();
        if !is_counted {
            self.count_refund(it, pool, &sale)?;
        }

        let end = WorkEnd { revision: sale.end.revision, index: 0, state: RETURNED };
        self.store_sale(&refund_key, end, sale.until.0 - self.m.stamp.0, Origin::default());
        Ok(it.quantity)
    }

    /// Adds a refund to its sale. Refuses more units than are left.
    fn count_refund(
        &mut self,
        it: &v1::PoolReturnRequest,
        pool: Pool,
        sale: &Sale,
    ) -> Result<(), RuleError> {
        let is_known = (1..u32::MAX).contains(&sale.end.index);
        ensure(is_known, "refund", "a sale of this size can only return as a whole")?;
        let left = sale.quantity() - sale.returned();
        if it.quantity > left {
            let reason = format!(
                "only {left} of the {} units of `{}` are left to return",
                sale.quantity(),
                it.key
            );
            return Err(pool.refuse(RuleErrorCode::Conflict, &it.name, reason).fact("left", left));
        }

        // The sale keeps the rest of its retention.
        let state = match it.quantity {
            all if all == left => RETURNED,
            part => RETURNED + (sale.returned() + part) as u32,
        };
        let sale_key =
            WorkKey::of_sale(&it.name, &it.key, sale.quantity(), 0).expect("a sale has a key");
        self.store_sale(&sale_key, WorkEnd { state, ..sale.end }, 0, sale.next_origin(false));
        Ok(())
    }

    /// The sale with this key, whatever its quantity.
    fn sale(&self, name: &str, key: &str, pool: Pool) -> Result<Option<Sale>, RuleError> {
        let Some(work_key) = WorkKey::in_pool(name, key) else { return Ok(None) };
        let record = self.record(&work_key.record_key(self.txn.namespace))?;
        Ok(record.and_then(|record| Sale::of(&record, pool.created, self.m)))
    }
}

// ---- Reads ----

impl Read for v1::ReservationGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ReservationGetReply, RuleError> {
        check_pool("pool", &self.pool)?;
        check_key(&self.key, None)?;
        let work_key = WorkKey::in_pool(&self.pool, &self.key)
            .ok_or_else(|| RuleError::invalid("key", "specify the key of the reservation"))?;
        let provisional = |refusal| view.machine.provisional(refusal);
        let pool = view.get::<Pool>("pool", &self.pool).map_err(provisional)?;

        let key = work_key.record_key(view.namespace);
        let reservation = match view.machine.hold_with_key(view.namespace, &self.pool, &self.key) {
            Some((_, hold)) => {
                (hold.until > view.now()).then(|| view.hold_message(key.name(), hold))
            }
            None => {
                let record = view.machine.record(&key, &view.lookups(&key))?;
                record.and_then(|record| view.sale_message(key.name(), &record, pool.created))
            }
        };
        let reservation = reservation.ok_or_else(|| provisional(no_hold(&self.pool, &self.key)))?;
        Ok(v1::ReservationGetReply { header: None, reservation: Some(reservation) })
    }
}

/// The member adds the sales from files, and then calls [`finish_sales_page`].
impl Read for v1::PoolSalesRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::PoolSalesReply, RuleError> {
        check_pool("name", &self.name)?;
        let pool = view.get::<Pool>("pool", &self.name)?;

        // A page token begins with the units that the earlier pages have not listed.
        let (unlisted, after) = match self.after.split_once(':') {
            Some((units, after)) => (units.parse().map_err(|_| invalid_page_token())?, after),
            None => (pool.confirmed.cast_signed(), &*self.after),
        };
        Ok(v1::PoolSalesReply { unlisted, ..view.list_records(self, after)? })
    }
}

/// Takes the sales of a complete page out of its total, and passes the rest on to the next page.
pub fn finish_sales_page(page: &mut v1::PoolSalesReply) {
    let listed = page.sales.iter().map(|sale| sale.quantity - sale.returned).sum();
    page.unlisted = page.unlisted.saturating_sub_unsigned(listed);
    if !page.next.is_empty() {
        page.next = format!("{}:{}", page.unlisted, page.next);
    }
}

impl RecordList for v1::PoolSalesRequest {
    type Item = v1::KeyedReservation;

    const IS_OF_WORK_KEYS: bool = true;

    fn names(&self) -> Option<(String, &str)> {
        Some((scope_of_pool(&self.name), ""))
    }

    fn page_limit(&self) -> Option<u32> {
        self.limit
    }

    fn wants_finished(&self) -> bool {
        true
    }

    fn item(
        &self,
        view: &QueryContext<'_>,
        name: &[u8],
        record: &IdempotencyRecord,
    ) -> Option<Self::Item> {
        let pool = view.machine.object::<Pool>(view.namespace, self.name.as_bytes())?;
        view.sale_message(name, record, pool.created)
    }

    fn parts(page: &Self::Reply) -> (&[Self::Item], &str) {
        (&page.sales, &page.next)
    }

    fn parts_mut(page: &mut Self::Reply) -> (&mut Vec<Self::Item>, &mut String) {
        (&mut page.sales, &mut page.next)
    }
}

impl QueryContext<'_> {
    /// The message of a hold. `name` is that of the record that the hold would leave.
    pub(super) fn hold_message(&self, name: &[u8], hold: &Hold) -> v1::KeyedReservation {
        v1::KeyedReservation {
            state: hold.state.as_str_name().to_lowercase(),
            token: hold.token.0,
            quantity: hold.quantity,
            ..self.reservation_message(name, hold.since, hold.until)
        }
    }

    /// The message of a sale, unless it has expired or is older than `created`.
    pub(super) fn sale_message(
        &self,
        name: &[u8],
        record: &IdempotencyRecord,
        created: Revision,
    ) -> Option<v1::KeyedReservation> {
        let sale = Sale::of(record, created, self.machine)?;
        Some(v1::KeyedReservation {
            state: if sale.end.state == RETURNED { "returned" } else { "confirmed" }.to_owned(),
            token: sale.end.revision.0,
            quantity: sale.quantity(),
            returned: sale.returned(),
            ..self.reservation_message(name, sale.changed_at, sale.until)
        })
    }

    /// The fields that holds and sales share.
    fn reservation_message(
        &self,
        name: &[u8],
        since: LogTime,
        until: LogTime,
    ) -> v1::KeyedReservation {
        let (scope, bare_key) = split_name(name);
        let now = self.now().0;
        v1::KeyedReservation {
            pool: text(pool_of_scope(scope).unwrap_or_default()),
            key: text(bare_key),
            effect_key: effect_key_of_work(self.machine, self.namespace, name),
            since_ms: self.ms_ago(since),
            remaining_ms: until.0.saturating_sub(now),
            ..Default::default()
        }
    }
}
