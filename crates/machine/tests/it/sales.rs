//! Holds and sales that are named by their key: see `src/rules/sales.rs`.

use tenure_machine::*;

use crate::job_steps::{DAY_MS, call};
use crate::work::{Log, m};

/// A cluster with the pool `p` of ten units, which keeps keys for 30 days.
fn shop() -> Log {
    let mut log = Log::current();
    log.run(m!(PoolCreateRequest, name: "p", capacity: 10u64, key_retention_ms: 30 * DAY_MS));
    log
}

fn hold(key: &str, quantity: u64) -> v1::ReserveRequest {
    m!(ReserveRequest, pool: "p", key: key, quantity: quantity)
}

fn take(key: &str, quantity: u64) -> v1::ReserveRequest {
    v1::ReserveRequest { confirm: true, ..hold(key, quantity) }
}

fn confirm(key: &str, quantity: u64) -> v1::ReservationConfirmRequest {
    m!(ReservationConfirmRequest, pool: "p", key: key, quantity: quantity)
}

fn give_back(key: &str, quantity: u64, refund: &str) -> v1::PoolReturnRequest {
    m!(PoolReturnRequest, name: "p", key: key, quantity: quantity, refund: refund)
}

fn confirmed(log: &Log) -> u64 {
    log.machine.object::<Pool>(NamespaceId::DEFAULT, b"p").unwrap().confirmed
}

#[track_caller]
fn assert_refused(log: &mut Log, op: impl Into<Op>, text: &str) {
    let error = call(log, op).unwrap_err();
    assert!(error.contains(text), "{error}");
}

#[test]
fn a_repeated_confirmation_says_sold_for_as_long_as_the_key_is_kept() {
    let mut log = shop();
    let Ok(CallReply::Reserve(cart)) = call(&mut log, hold("ada", 2)) else { panic!() };
    let by_holder =
        v1::ReservationConfirmRequest { id: cart.id, token: cart.token, ..confirm("ada", 2) };

    assert_refused(&mut log, confirm("ada", 3), "Mismatch");
    log.run(confirm("ada", 2));
    log.apply(29 * DAY_MS, Vec::new());

    log.run(confirm("ada", 2));
    log.run(by_holder);
    assert_refused(&mut log, confirm("ada", 3), "Mismatch");
    assert_refused(&mut log, m!(ReservationCancelRequest, pool: "p", key: "ada"), "Fenced");
    log.apply(DAY_MS, Vec::new());
    assert_refused(&mut log, confirm("ada", 2), "no hold");
    assert_eq!(confirmed(&log), 2);
}

#[test]
fn an_expired_hold_frees_its_key_and_its_holder_cannot_confirm_the_next_one() {
    let mut log = shop();
    let Ok(CallReply::Reserve(old)) = call(&mut log, hold("ada", 2)) else { panic!() };
    log.run(m!(ReservationExtendRequest, pool: "p", key: "ada", hold_ms: 90_000u64));

    log.apply(89_999, Vec::new());
    assert_refused(&mut log, hold("ada", 2), "InFlight");
    log.apply(1, Vec::new());
    assert_refused(&mut log, confirm("ada", 2), "no hold");
    log.run(hold("ada", 2));

    let by_holder =
        v1::ReservationConfirmRequest { id: old.id, token: old.token, ..confirm("ada", 2) };
    assert_refused(&mut log, by_holder, "Fenced");
    assert_eq!(confirmed(&log), 0);
}

#[test]
fn refunds_return_once_each_and_never_the_units_of_another_sale() {
    let mut log = shop();
    log.run(take("ada", 4));
    log.run(take("bob", 6));

    log.run(give_back("ada", 1, "first"));
    let mut log = log.fork();
    log.run(give_back("ada", 1, "first"));
    log.run(give_back("bob", 1, "first"));
    assert_refused(&mut log, give_back("ada", 2, "first"), "Mismatch");
    assert_refused(&mut log, give_back("ada", 1, ""), "give the refund an id");
    assert_refused(&mut log, give_back("ada", 4, "second"), "only 3 of the 4");
    assert_eq!(confirmed(&log), 8);

    log.run(give_back("ada", 4, ""));
    log.run(give_back("ada", 4, ""));
    log.run(give_back("ada", 1, "first"));
    assert_refused(&mut log, give_back("ada", 1, "third"), "only 0 of the 4");
    assert_refused(&mut log, confirm("ada", 4), "returned");
    assert_eq!(confirmed(&log), 5);
}

#[test]
fn a_late_refund_names_the_retention_but_a_repeat_still_succeeds() {
    let mut log = shop();
    log.run(take("ada", 4));
    log.apply(30 * DAY_MS - 1, Vec::new());
    log.run(give_back("ada", 1, "in time"));

    log.apply(1, Vec::new());

    log.run(give_back("ada", 1, "in time"));
    assert_refused(&mut log, give_back("ada", 1, "late"), "keeps keys for 30 days");
    assert_eq!(confirmed(&log), 3);

    // A new sale under the same key has its own refunds.
    log.run(take("ada", 2));
    log.run(give_back("ada", 1, "in time"));
    assert_eq!(confirmed(&log), 4);
}

#[test]
fn a_call_cannot_shorten_the_retention_of_its_pool() {
    let mut log = shop();
    log.run(v1::ReserveRequest { key_retention_ms: Some(DAY_MS), ..take("ada", 1) });

    log.apply(29 * DAY_MS, Vec::new());

    log.run(give_back("ada", 1, ""));
}

#[test]
fn a_repair_confirms_the_cart_that_has_its_key() {
    let mut log = shop();
    log.run(hold("ada", 2));
    let repair = |quantity| v1::ReserveRequest { repair: true, ..take("ada", quantity) };

    assert_refused(&mut log, repair(3), "Mismatch");
    log.run(repair(2));
    log.run(repair(2));

    log.apply(DAY_MS, Vec::new());
    assert_eq!(confirmed(&log), 2);
}

#[test]
fn a_take_behind_a_waiter_is_only_sold_out_if_too_few_units_are_free() {
    let mut log = shop();
    log.run(take("early", 8));
    let wait = Some(v1::reserve_request::Wait::WaitMs(DAY_MS));
    log.run(v1::ReserveRequest { wait, ..hold("family", 4) });

    assert_refused(&mut log, take("solo", 1), "InFlight");
    assert_refused(&mut log, take("group", 3), "Held");
}

#[test]
fn a_waiter_that_has_lost_its_lock_gets_no_hold() {
    let mut log = shop();
    log.run(take("ada", 10));
    log.run(crate::work::session(SessionId(7)));
    let lock = call(&mut log, m!(LockAcquireRequest, name: "l", session: 7u64));
    let Ok(CallReply::LockAcquire(lock)) = lock else { panic!("{lock:?}") };
    let (token, session) = (Revision(lock.token), SessionId(7));
    let requires = vec![RequireLock { name: b"l"[..].into(), token, session }];
    let wait = Some(v1::reserve_request::Wait::WaitMs(DAY_MS));
    let waiting = v1::ReserveRequest { wait, ..hold("", 1) };
    log.submit(Txn { requires, ..Txn::of(waiting.into()) }).unwrap();
    let held = |log: &Log| log.machine.object::<Pool>(NamespaceId::DEFAULT, b"p").unwrap().held;

    let mut kept = log.fork();
    let mut lost = log.fork();
    lost.run(Op::SessionEnd { session, token: None });
    kept.run(give_back("ada", 10, ""));
    lost.run(give_back("ada", 10, ""));

    assert_eq!((held(&kept), held(&lost)), (1, 0));
}
