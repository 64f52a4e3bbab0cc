//! The loss of all disks, and the operator's work after it, by the table of `restore.md`.
//!
//! The operator has the shop's log of the lost period, and the providers' records.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tenure_machine::{Call, CallReply, v1};

use super::cluster::fact;
use super::events::Event;
use super::orders::{OrderId, Product};
use super::program::{CLEANUPS, PARCELS, POOL, REFUND_PERIOD, scope_of};
use super::providers::Effect;
use super::{DAY, HOUR, MINUTE, Shop, audit, date};
use crate::state::{State, message};

/// The last backup, and what has happened since.
pub(super) struct Backup {
    /// `None` once the disks are lost.
    state: Option<State>,
    taken: u64,
    /// For a week from this time on, the disks can be lost.
    loss_after: u64,
    lost: LostWork,
}

#[derive(Default)]
struct LostWork {
    /// Sales and refunds, in their order.
    pool_changes: Vec<Call>,
    /// By queue, and by key or else id.
    jobs: BTreeMap<(String, String), LostJob>,
    values: Vec<v1::JobSendRequest>,
    /// The scope and the key of each `once` that has succeeded.
    completed: BTreeSet<(String, String)>,
}

#[derive(Default)]
struct LostJob {
    order: Option<OrderId>,
    has_key: bool,
    /// For a job that is newer than the backup: what was enqueued, and when.
    enqueued: Option<(v1::NewJob, u64)>,
    has_run: bool,
    is_given_up: bool,
    is_finished: bool,
}

pub(super) fn take_last_backup(shop: &Shop) {
    shop.log(None, || "the last backup is taken".to_owned());
    let backup = Backup {
        state: Some(shop.cluster.borrow_mut().back_up()),
        taken: shop.now(),
        loss_after: shop.now() + shop.duration(&[0, MINUTE, HOUR, DAY, 4 * DAY]),
        lost: LostWork::default(),
    };
    shop.backup.replace(Some(backup));
    shop.tasks.move_clock(shop.now() + 1);
}

pub(super) fn lose_disks(shop: &Rc<Shop>) {
    let mut slot = shop.backup.borrow_mut();
    let backup = slot.as_mut().expect("there is a backup");
    let state = backup.state.take().expect("the disks are lost once");
    let (taken, lost) = (backup.taken, std::mem::take(&mut backup.lost));
    drop(slot);

    shop.cluster.borrow_mut().is_up = false;
    shop.announce(Event::Restore, "all disks are lost");
    for order in lost.jobs.values().filter_map(|job| job.order) {
        shop.note(order, Event::Restore);
        shop.order(order).has_lost_work = true;
    }
    shop.spawn(async move |shop| restore(shop, state, taken, lost).await);
}

async fn restore(shop: &Rc<Shop>, state: State, taken: u64, lost: LostWork) {
    shop.tasks.sleep(shop.duration(&[HOUR, DAY])).await;
    shop.await_store().await;
    shop.log(None, || format!("the operator restores the backup of {}", date(taken)));
    shop.cluster.borrow_mut().restore(shop.now(), state);
    shop.signal_available();

    // Comparing takes time. No outage interrupts the commands that follow.
    let dead_before = audit::dead_jobs(shop);
    shop.await_operator().await;
    shop.await_store().await;
    audit::check_hold(shop, &dead_before);

    shop.repair_pool(&lost.pool_changes);
    let can_mark = shop.cluster.borrow().machine().cluster_version() > 2;
    if can_mark {
        shop.mark_payments(taken, &lost);
        lost.jobs.iter().for_each(|((queue, name), job)| shop.mark_job(queue, name, job));
        lost.values.iter().for_each(|send| shop.send_again(send, &lost));
    } else {
        shop.delete_finished_jobs(&lost);
    }

    shop.follow(None, "resumes", message!(RestoreConfigureRequest, resume: true));
    shop.add_unbegun_jobs(&lost);
    shop.backup.take();
    shop.signal_available();
}

impl Shop {
    /// Whether no backup may still be restored, and no repair is under way.
    pub(super) fn may_back_up(&self) -> bool {
        let is_obsolete =
            |it: &mut Backup| it.state.is_some() && self.now() > it.loss_after + 7 * DAY;
        self.backup.borrow_mut().take_if(is_obsolete);
        self.backup.borrow().is_none()
    }

    pub(super) fn may_lose_disks(&self) -> bool {
        let backup = self.backup.borrow();
        backup.as_ref().is_some_and(|it| it.state.is_some() && self.now() >= it.loss_after)
    }

    async fn await_store(&self) {
        let is_ready = || {
            let cluster = self.cluster.borrow();
            cluster.is_store_up && (cluster.is_up || !cluster.machine().awaits_resume())
        };
        while !is_ready() {
            self.tasks.sleep(HOUR).await;
        }
    }

    // ---- The shop's log ----

    pub(super) fn log_change(&self, call: Call, reply: &CallReply) {
        let mut backup = self.backup.borrow_mut();
        let Some(Backup { lost, .. }) = backup.as_mut() else { return };

        match (call, reply) {
            (Call::Reserve(take), _) if !take.confirm => {}
            (call @ (Call::Reserve(_) | Call::ReservationConfirm(_) | Call::PoolReturn(_)), _) => {
                lost.pool_changes.push(call);
            }
            (Call::JobEnqueue(mut enqueue), CallReply::JobEnqueue(reply)) => {
                let job = enqueue.jobs.remove(0);
                if !job.key.is_empty() && !reply.jobs[0].duplicate {
                    let entry = lost.keyed_job(&enqueue.queue, &job.key);
                    entry.enqueued = Some((job, self.now()));
                }
            }
            (Call::IdempotencyComplete(once), _) => {
                lost.completed.insert((once.scope, once.key));
            }
            (Call::JobSend(send), CallReply::JobSend(reply)) if reply.outcome == "stored" => {
                lost.keyed_job(&send.queue, &send.key);
                lost.values.push(send);
            }
            (Call::JobCancel(cancel), CallReply::JobCancel(reply))
                if reply.state != "done" && !cancel.key.is_empty() =>
            {
                lost.keyed_job(&cancel.queue, &cancel.key).is_given_up = true;
            }
            _ => {}
        }
    }

    /// Notes that a handler has made a call, or has returned.
    pub(super) fn log_progress(&self, delivery: &v1::DeliveredJob, has_returned: bool) {
        let mut backup = self.backup.borrow_mut();
        let Some(Backup { lost, .. }) = backup.as_mut() else { return };

        let name = (delivery.queue.clone(), delivery.key.clone().unwrap_or(delivery.id.clone()));
        let job = lost.jobs.entry(name).or_default();
        job.order = Some(self.order_of_delivery(delivery));
        job.has_key = delivery.key.is_some();
        job.has_run = true;
        job.is_finished |= has_returned;

        if delivery.ended.is_some() {
            let ended = lost.keyed_job(PARCELS, delivery.key());
            ended.is_given_up = true;
            ended.is_finished |= has_returned;
        }
    }

    // ---- The repair ----

    fn repair_pool(&self, changes: &[Call]) {
        for change in changes {
            match change {
                Call::Reserve(take) => self.take_again(&take.key, take.quantity),
                Call::ReservationConfirm(sale) => self.take_again(&sale.key, sale.quantity),
                Call::PoolReturn(refund) => {
                    self.follow(OrderId::named_in(&refund.key), "repeats a return", refund.clone());
                }
                _ => unreachable!("no other call changes a sale"),
            }
        }
    }

    fn take_again(&self, key: &str, quantity: u64) {
        let order = OrderId::named_in(key);
        let take = message!(
            ReserveRequest,
            pool: POOL, key: key, quantity: quantity, confirm: true, repair: true
        );
        self.log(order, || "the operator takes the lost sale".to_owned());
        match self.command(take.clone()) {
            Ok(_) => return,
            Err(refusal) if fact(&refusal, "state") == Some("returned") => return,
            Err(_) => {}
        }

        let pool = self.read(message!(PoolGetRequest, name: POOL)).expect("the pool exists");
        let is_in_the_way =
            |cart: &&v1::Hold| cart.state() == v1::hold::State::Held && cart.key != key;
        for cart in pool.holds.iter().filter(is_in_the_way) {
            let cancel = message!(ReservationCancelRequest, pool: POOL, key: &cart.key);
            self.follow(OrderId::named_in(&cart.key), "cancels a cart that is in the way", cancel);
        }
        self.follow(order, "takes the lost sale again", take);
    }

    /// Marks each `once` that has succeeded since the backup, or whose payment was made since.
    fn mark_payments(&self, since: u64, lost: &LostWork) {
        let providers = self.providers.borrow();
        let recent = providers.records.iter().filter(|((order, effect), records)| {
            records.iter().any(|record| record.at >= since)
                || lost.completed.contains(&(scope_of(*effect), order.to_string()))
        });
        let payments: Vec<(OrderId, Effect)> = recent.map(|(name, _)| *name).collect();
        drop(providers);

        for (order, effect) in payments {
            self.note(order, Event::Restore);
            let retention = match self.order(order).product {
                Product::Ticket => Some(REFUND_PERIOD),
                Product::TopUp => None,
                Product::Parcel | Product::Payout => continue,
            };
            let mark = message!(
                BackupMarkDoneRequest,
                scope: scope_of(effect), keys: [order.to_string()], retention_ms: retention
            );
            self.follow(Some(order), &format!("marks the {effect:?} as done"), mark);
        }
    }

    fn mark_job(&self, queue: &str, name: &str, job: &LostJob) {
        let is_known = || self.job(queue, name).is_ok();
        if queue == CLEANUPS && !is_known() {
            return;
        }

        // An empty queue with default settings may be missing.
        let create =
            message!(QueueConfigureRequest, queue: queue, settings: message!(QueueSettings));
        self.command(create).ok();

        let mark = message!(BackupMarkDoneRequest, queue: queue, keys: [name.to_owned()], by_id: !job.has_key);
        if job.is_finished {
            self.follow(job.order, &format!("marks its job in {queue} as done"), mark);
            return;
        }

        if let Some((new, at)) = &job.enqueued {
            if !(job.has_run || job.is_given_up) {
                return;
            }
            self.add_job(queue, new, *at, true);
        }
        let partly = v1::BackupMarkDoneRequest { partly: true, ..mark };
        self.follow(job.order, &format!("marks its job in {queue} as partly done"), partly);
        if job.is_given_up {
            self.cancel_job(name);
        }
    }

    fn cancel_job(&self, key: &str) {
        let cancel = message!(JobCancelRequest, queue: PARCELS, key: key);
        self.follow(OrderId::named_in(key), "cancels its job", cancel);
    }

    fn add_job(&self, queue: &str, job: &v1::NewJob, enqueued: u64, repair: bool) {
        let job = v1::NewJob { age_ms: self.now() - enqueued, ..job.clone() };
        let order = OrderId::named_in(&job.key);
        let enqueue = message!(EnqueueRequest, queue: queue, jobs: [job], repair: repair);
        self.follow(order, &format!("adds its job to {queue}, with repair: {repair}"), enqueue);
    }

    fn send_again(&self, send: &v1::JobSendRequest, lost: &LostWork) {
        let job = &lost.jobs[&(send.queue.clone(), send.key.clone())];
        if job.is_finished || job.is_given_up || job.is_unbegun() {
            return;
        }

        let advice = format!("sends `{}` again", send.name);
        let reply = self.follow(job.order, &advice, send.clone());
        if reply.is_some_and(|reply| reply.outcome == "too-late") {
            self.cancel_job(&send.key);
        }
    }

    fn add_unbegun_jobs(&self, lost: &LostWork) {
        for ((queue, key), job) in lost.jobs.iter().filter(|(_, job)| job.is_unbegun()) {
            let (new, at) = job.enqueued.as_ref().expect("the job is new");
            self.add_job(queue, new, *at, false);
            for send in lost.values.iter().filter(|send| send.key == *key) {
                self.follow(job.order, &format!("sends `{}` again", send.name), send.clone());
            }
        }
    }

    /// Cluster version 2 has no marks. Its guide has finished jobs deleted.
    fn delete_finished_jobs(&self, lost: &LostWork) {
        for ((queue, key), job) in lost.jobs.iter().filter(|(_, job)| job.is_finished) {
            let Ok(known) = self.job(queue, key) else { continue };
            let delete =
                message!(PurgeRequest, queue: queue, confirm: queue, ids: [known.id], force: true);
            self.follow(job.order, "deletes its job", delete);
        }
    }
}

impl LostWork {
    fn keyed_job(&mut self, queue: &str, key: &str) -> &mut LostJob {
        let job = self.jobs.entry((queue.to_owned(), key.to_owned())).or_default();
        job.order = OrderId::named_in(key);
        job.has_key = true;
        job
    }
}

impl LostJob {
    fn is_unbegun(&self) -> bool {
        self.enqueued.is_some() && !self.has_run && !self.is_given_up
    }
}
