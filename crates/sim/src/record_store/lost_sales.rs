//! A restore loses takes and refunds of which the record store has rows. Repeating them must lead
//! to the count that the pool had, wherever their records were at the backup and at the loss.

use super::*;

/// A cluster with the pool `p`, and its store.
struct Shop {
    state: State,
    store: MapStore,
    now: Moment,
}

impl Shop {
    fn new() -> Self {
        let mut shop =
            Self { state: State::default(), store: MapStore::default(), now: Moment::default() };
        shop.run(Op::Genesis { cluster: 1, issuer: [1; 16], cluster_version: CLUSTER_VERSION });
        shop.run(Op::SetLimit { limit: Limit::RecordsPerFile, value: 1 });
        shop.run(Op::Store(StoreOp::begin_writer(1, &Marks::new())));
        shop.run(message!(PoolCreateRequest, name: "p", capacity: 100u64));
        shop
    }

    fn try_run(&mut self, op: impl Into<Op>) -> Result<TxnReply, Rejection> {
        let txn = Txn::of(op.into());
        let names = self.state.machine.names_to_look_up(&txn, true).unwrap_or_default();
        let lookups = self.store.read(&StoreQuery::Slots(names.clone())).lookups(&names);

        self.now.stamp += 1;
        self.state.apply(self.now, Some(Txn { lookups, ..txn })).expect("no call waits").result
    }

    #[track_caller]
    fn run(&mut self, op: impl Into<Op>) {
        self.try_run(op).expect("the call succeeds");
    }

    /// Moves every record that is in a file to the store.
    fn age(&mut self) {
        for _ in 0..3 {
            let machine = &self.state.machine;
            let plan = machine.plan_copy(&self.store.marks).expect("the store is usable");
            let mut plan = plan.expect("there is a writer");
            while let Some(file) = plan.next_file() {
                plan.add_file(&self.state.files[&file]);
            }
            self.store.write(plan.into_batch());

            if let Some(drop) = machine.plan_drop(&self.store.marks, 0) {
                self.run(Op::Store(drop));
            }
        }
    }

    fn back_up(&mut self) -> (State, Moment) {
        (self.state.copy_by_snapshot(), self.now)
    }

    /// Restores a backup, claims the store, and resumes.
    fn restore(&mut self, (mut state, at): (State, Moment)) {
        let revision = Revision(self.state.machine.revision().0 + (1 << 20));
        state.machine.restore_and_hold(revision, None).expect("the revision is new");
        self.state = state;
        self.now = Moment { term: self.now.term + 1, ..at };
        self.run(message!(RestoreConfigureRequest, resume: true));

        let claim = self.state.machine.plan_claim(&self.store.marks, revision.0, true);
        let (batch, op) = claim.expect("the store can be claimed");
        self.store.write(batch);
        self.run(Op::Store(op));
        self.run(Op::Store(StoreOp::begin_writer(revision.0 + 1, &self.store.marks)));
    }

    fn confirmed(&self) -> u64 {
        self.state.machine.object::<Pool>(NS, b"p").expect("the pool exists").confirmed
    }
}

fn take(key: &str, quantity: u64) -> Op {
    message!(ReserveRequest, pool: "p", key: key, quantity: quantity, confirm: true).into()
}

fn refund(key: &str, id: &str, quantity: u64) -> Op {
    message!(PoolReturnRequest, name: "p", key: key, refund: id, quantity: quantity).into()
}

#[test]
fn repeating_the_lost_calls_restores_the_count_once() {
    let kept = [take("a", 5), take("b", 2), refund("a", "first", 1)];
    let lost = [
        take("c", 4),
        refund("c", "r", 1),
        refund("a", "second", 1),
        refund("a", "third", 2),
        refund("b", "", 2),
    ];

    for choices in 0..16 {
        let [ages_before, ages_lost, ages_between, restores_twice] =
            [0, 1, 2, 3].map(|bit| choices >> bit & 1 == 1);
        let mut shop = Shop::new();
        kept.iter().for_each(|op| shop.run(op.clone()));
        if ages_before {
            shop.age();
        }
        let backups = [shop.back_up(), shop.back_up()];
        lost.iter().for_each(|op| shop.run(op.clone()));
        if ages_lost {
            shop.age();
        }
        assert_eq!(shop.confirmed(), 4);

        for backup in backups.into_iter().take(1 + usize::from(restores_twice)) {
            shop.restore(backup);
            assert_eq!(shop.confirmed(), 6);

            for op in [&lost[..], &lost, &kept[2..]].concat() {
                shop.run(op);
                if ages_between {
                    shop.age();
                }
            }
            assert_eq!(shop.confirmed(), 4, "{choices:04b}");
        }

        assert!(shop.try_run(refund("a", "fourth", 2)).is_err(), "{choices:04b}");
        shop.run(refund("a", "", 5));
        shop.run(refund("a", "", 5));
        assert_eq!(shop.confirmed(), 3, "{choices:04b}");
    }
}

#[test]
fn a_cart_whose_confirmation_is_lost_takes_its_units_again_after_it_has_expired() {
    let mut shop = Shop::new();
    shop.run(message!(ReserveRequest, pool: "p", key: "a", quantity: 3u64, hold_ms: MINUTE));
    let backup = shop.back_up();
    shop.run(message!(ReservationConfirmRequest, pool: "p", key: "a", quantity: 3u64));
    shop.run(refund("a", "r", 1));
    shop.age();

    shop.restore(backup);
    shop.now.stamp += MINUTE;
    shop.run(take("other", 1));
    shop.age();

    assert!(shop.try_run(refund("a", "r", 1)).is_err());
    shop.run(take("a", 3));
    shop.run(refund("a", "r", 1));
    assert_eq!(shop.confirmed(), 3);
}

#[test]
fn a_lost_refund_does_not_take_its_sale_out_of_the_store() {
    let mut shop = Shop::new();
    shop.run(take("a", 3));
    shop.age();
    shop.run(Op::SetLimit { limit: Limit::RecordsPerFile, value: 100 });
    let backup = shop.back_up();
    shop.run(refund("a", "r", 1));
    shop.age();

    shop.restore(backup);
    shop.run(take("a", 3));
    shop.run(refund("a", "r", 1));

    assert_eq!(shop.confirmed(), 2);
}

#[test]
fn a_lost_return_of_an_unknown_rest_is_refused_by_name() {
    let mut shop = Shop::new();
    shop.run(take("order-7", 3));
    shop.run(refund("order-7", "r", 1));
    shop.age();
    let backup = shop.back_up();
    shop.run(refund("order-7", "", 3));
    shop.age();

    shop.restore(backup);

    let refusal = shop.try_run(refund("order-7", "", 3)).expect_err("its units are unknown");
    assert!(refusal.to_string().contains("`order-7` was returned in the period"), "{refusal}");
    assert_eq!(shop.confirmed(), 2);
}
