//! The operator, who looks at the cluster now and then, and follows `applications.md`.

use std::rc::Rc;

use tenure_cron::Calendar;
use tenure_machine::v1::idempotency_reconcile_request::Decision;
use tenure_machine::{MemoryLevel, NamespaceId, RuleError, RuleErrorCode, Schedule, v1};

use super::audit::{self, Problem};
use super::client::{DONE, SETTLE_AGE, done};
use super::cluster::Write;
use super::events::Event;
use super::orders::OrderId;
use super::program::{MAILS, POOL, SCHEDULE, TAKEN, scope_of};
use super::providers::Effect;
use super::{HOUR, Shop};
use crate::state::message;

pub(super) async fn watch(shop: &Rc<Shop>) {
    loop {
        shop.await_operator().await;
        if !shop.is_available() || !shop.has_alert() {
            continue;
        }

        let undecided = shop.undecided_records();
        if undecided.is_empty() && shop.has_memory_alarm() {
            shop.check_memory_later();
        }
        undecided.iter().for_each(|record| shop.decide(record));

        for queue in shop.queues() {
            if queue.stopped > 0 {
                shop.continue_stopped_jobs(&queue.name);
            }
            if queue.dead > 0 {
                shop.jobs(&queue.name, "dead").iter().for_each(|job| shop.handle_dead_job(job));
            }
        }
        shop.run_missed_ticks();
    }
}

impl Shop {
    pub(super) async fn await_operator(&self) {
        let longest = self.plan.borrow().operator_delay;
        self.tasks.sleep(self.between(longest / 12, longest)).await;
    }

    /// What the metrics show.
    fn has_alert(&self) -> bool {
        let cluster = self.cluster.borrow();
        let (machine, jobs) = (cluster.machine(), cluster.machine().job_counts());
        let schedule = machine.object::<Schedule>(NamespaceId::DEFAULT, SCHEDULE.as_bytes());
        machine.unknown_outcomes() + jobs.dead() + jobs.stopped > 0
            || schedule.is_some_and(Schedule::has_missed)
            || self.has_memory_alarm()
    }

    /// Runs a command. If the memory is too full for it, follows the error and raises the limit.
    pub(super) fn command<W: Write>(&self, request: W) -> Result<W::Reply, RuleError> {
        match self.write(request.clone()) {
            Err(refusal) if refusal.code == RuleErrorCode::Quota => {
                self.log(None, || format!("the operator doubles the memory: {}", refusal.reason));
                self.cluster.borrow_mut().double_memory_limit(self.now());
                self.write(request)
            }
            result => result,
        }
    }

    /// Runs a command that a guide advises, and that must therefore work.
    pub(super) fn follow<W: Write>(
        &self,
        order: Option<OrderId>,
        advice: &str,
        request: W,
    ) -> Option<W::Reply> {
        self.log(order, || format!("the operator {advice}"));
        let refused = |refusal: &RuleError| {
            self.report(Problem::AdviceFails, order, format!("{advice}: {}", refusal.reason));
        };
        self.command(request).inspect_err(refused).ok()
    }

    // ---- Reads ----

    pub(super) fn queues(&self) -> Vec<v1::Queue> {
        self.read(message!(QueueListRequest)).expect("queues can be listed").queues
    }

    pub(super) fn jobs(&self, queue: &str, state: &str) -> Vec<v1::Job> {
        let list = message!(JobListRequest, queue: queue, state: state, limit: 1_000u32);
        match self.read(list) {
            // An empty queue is dropped when memory is short.
            Err(refusal) if refusal.code == RuleErrorCode::NotFound => Vec::new(),
            reply => reply.expect("jobs can be listed").jobs,
        }
    }

    pub(super) fn job(&self, queue: &str, key: &str) -> Result<v1::Job, RuleError> {
        let reply = self.read(message!(JobGetRequest, queue: queue, key: key))?;
        Ok(reply.job.unwrap_or_default())
    }

    pub(super) fn sale(&self, order: OrderId) -> Option<v1::KeyedReservation> {
        let get = message!(ReservationGetRequest, pool: POOL, key: order.to_string());
        self.read(get).ok()?.reservation.filter(|it| it.state != "held")
    }

    pub(super) fn schedule(&self) -> v1::Schedule {
        let reply = self.read(message!(ScheduleGetRequest, name: SCHEDULE));
        reply.expect("the schedule exists").schedule.unwrap_or_default()
    }

    pub(super) fn undecided_records(&self) -> Vec<v1::IdempotencyRecord> {
        let mut list = message!(IdempotencyListRequest, all_scopes: true, state: "needs-reconcile");
        let mut records = Vec::new();
        loop {
            let page = self.read(list.clone()).expect("records can be listed");
            records.extend(page.records);
            if page.next.is_empty() {
                return records;
            }
            list.after = page.next;
        }
    }

    pub(super) fn has_memory_alarm(&self) -> bool {
        self.cluster.borrow().machine().memory().level() > MemoryLevel::Normal
    }

    // ---- Unknown outcomes ----

    fn decide(&self, record: &v1::IdempotencyRecord) {
        if record.since_ms < SETTLE_AGE {
            return;
        }

        // A step can outlive a job without a key. Its provider still shows the effect key.
        let (order, work) = self.work_of(record);
        order.inspect(|order| audit::check_report(self, *order, &format!("`{work}` is unknown")));
        let value = match order {
            // A job and its cleanup each have a step `refund`.
            Some(order) if work != "refund" => self.find_effect(order, work),
            _ => self.providers.borrow().has_key(&record.effect_key).then_some(DONE),
        };

        let advice = format!("decides `{work}`: {}", value.unwrap_or("not done"));
        let reconcile = message!(
            IdempotencyReconcileRequest,
            scope: &record.scope, key: &record.key, attempt: record.attempt,
            decision: value.map_or(Decision::Release(true), done)
        );
        self.follow(order, &advice, reconcile);
    }

    /// The order of a record, with the name of its step or else its scope.
    fn work_of<'a>(&self, record: &'a v1::IdempotencyRecord) -> (Option<OrderId>, &'a str) {
        let Some(step) = &record.step else {
            return (OrderId::named_in(&record.key), &record.scope);
        };

        let job = || self.read(message!(JobGetRequest, id: &step.job_id)).ok()?.job;
        (OrderId::named_in(&step.job_key).or_else(|| self.order_of_listed(&job()?)), &step.name)
    }

    /// Checks the other system. Returns the work's value if it was done.
    fn find_effect(&self, order: OrderId, work: &str) -> Option<&'static str> {
        let has_done = |effect| self.providers.borrow().has_done(order, effect);
        let has_mail = |kind: &str| {
            let job = self.job(MAILS, &format!("{order} {kind}"));
            !job.is_err_and(|refusal| refusal.code == RuleErrorCode::NotFound)
        };

        let is_done = match work {
            "stock" => return self.sale(order).map(|_| TAKEN),
            "restock" => self.sale(order).is_some_and(|sale| sale.state == "returned"),
            "enqueue-receipt" => has_done(Effect::Receipt) || has_mail("receipt"),
            "enqueue-reminder" => has_done(Effect::Reminder) || has_mail("reminder"),
            "charge" => has_done(Effect::Charge),
            "ship" | "dispatch" => has_done(Effect::Shipment),
            "payout" => has_done(Effect::Payout),
            "text" => has_done(Effect::Text),
            "receipt" => has_done(Effect::Receipt),
            "reminder" => has_done(Effect::Reminder),
            refund => (0..3).map(Effect::Refund).any(|it| scope_of(it) == refund && has_done(it)),
        };
        is_done.then_some(DONE)
    }

    /// Once all unknown outcomes are decided, the alarm must clear by itself.
    fn check_memory_later(self: &Rc<Self>) {
        self.spawn(async |shop| {
            shop.tasks.sleep(HOUR).await;
            if shop.is_available() && shop.undecided_records().is_empty() && shop.has_memory_alarm()
            {
                let detail = "no outcome is unknown, but the memory stays full".to_owned();
                shop.report(Problem::RefusesNewWork, None, detail);
            }
        });
    }

    // ---- Jobs ----

    fn continue_stopped_jobs(&self, queue: &str) {
        let mut release = self.release.get();
        let can_declare = self.cluster.borrow().machine().cluster_version() > 2;

        let is_stopped = |job: &&v1::Job| job.reason_code() == "steps-changed";
        for job in self.jobs(queue, "needs-decision").iter().filter(is_stopped) {
            let order = self.order_of_listed(job).expect("an unfinished job has its payload");
            audit::check_report(self, order, "its job is stopped");

            let has_new_name = job.waiting_for.iter().any(|skipped| skipped == "dispatch");
            if has_new_name && job.reason.contains("the new step `ship`") {
                // It has shipped before the rename was declared, so its cleanup must finish it.
                self.follow(
                    Some(order),
                    "cancels the job",
                    message!(JobCancelRequest, id: &job.id),
                );
            } else if !can_declare || release.was_complete(self.now() - job.since_ms) {
                // No declaration is missing, so its new work repeats nothing.
                let ids = [job.id.clone()];
                let accept = message!(RedriveRequest, queue: queue, ids: ids, steps_changed: true);
                self.follow(Some(order), "continues the job", accept);
            }
        }

        if can_declare && release.declare_all(self.now()) {
            self.release.set(release);
            self.announce(Event::Deployment, "a deployment declares all changes");
        }
    }

    fn handle_dead_job(&self, job: &v1::Job) {
        let order = self.order_of_listed(job);
        let cancel = message!(JobCancelRequest, id: &job.id);
        if let Some(order) = order {
            audit::check_report(self, order, &format!("its job is dead: {}", job.reason));
        }

        // The cleanup decides by the outcomes of the steps, so it can run after a late success.
        if job.reason_code() == "succeeded-late" {
            self.follow(order, "dismisses the late success", cancel);
        } else if job.cleanup.is_some() {
            // It counts as dead until its cleanup is done.
        } else if job.reason.contains("time to live") || !self.redrive(order, job) {
            self.follow(order, "gives the job up", cancel);
        }
    }

    /// Returns whether the job runs again.
    fn redrive(&self, order: Option<OrderId>, job: &v1::Job) -> bool {
        let redrive = message!(RedriveRequest, queue: &job.queue, ids: [job.id.clone()]);
        let advice = format!("redrives {} {}: {}", job.queue, job.id, job.reason);
        self.follow(order, &advice, redrive).is_some_and(|reply| reply.count > 0)
    }

    fn run_missed_ticks(&self) {
        let missed = self.schedule().missed;
        if missed.is_empty() {
            return;
        }

        for range in missed {
            let calendar = Calendar::read(&range.calendar, "").expect("the calendar is valid");
            let ticks =
                std::iter::successors(Some(range.first_unix_ms), |at| calendar.next_after(*at));
            for at in ticks.take_while(|at| *at <= range.last_unix_ms) {
                let order = self.payout_of(at);
                if range.may_have_run && self.providers.borrow().has_done(order, Effect::Payout) {
                    continue;
                }
                let force = range.may_have_run;
                let run =
                    message!(ScheduleRunRequest, name: SCHEDULE, at_unix_ms: at, force: force);
                self.follow(Some(order), "runs the missed tick", run);
            }
        }
        self.follow(
            None,
            "dismisses the other ticks",
            message!(ScheduleDismissRequest, name: SCHEDULE),
        );
    }
}
