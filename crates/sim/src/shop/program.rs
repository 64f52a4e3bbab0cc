//! The shop's code. Each function follows an example of the guides, with default settings.

use std::rc::Rc;

use tenure_machine::RuleErrorCode::{Conflict, Held, NotFound};
use tenure_machine::{OnExpire, Op, RuleError, SessionApi, SessionCreate, SessionId};

use super::client::{Attempt, Client, DONE, Error, Outcome, Policy};
use super::cluster::fact;
use super::events::Event;
use super::orders::{OrderId, TicketRequest};
use super::providers::Effect;
use super::scheduler::Process;
use super::{DAY, HOUR, MINUTE, SECOND, Shop, audit, worker};
use crate::state::message;

pub(super) const POOL: &str = "stock";
pub(super) const SCHEDULE: &str = "payouts";

pub(super) const PARCELS: &str = "parcels";
pub(super) const CLEANUPS: &str = "parcel-cleanups";
pub(super) const MAILS: &str = "mails";
const PAYOUTS: &str = "payouts";
const FOLLOW_UPS: &str = "follow-ups";
pub(super) const QUEUES: [&str; 5] = [PARCELS, CLEANUPS, MAILS, PAYOUTS, FOLLOW_UPS];

pub(super) const REFUND_PERIOD: u64 = 400 * DAY;
pub(super) const DECISION_PERIOD: u64 = 2 * DAY;
pub(super) const CART_TTL: u64 = 10 * MINUTE;
const WEEK: u64 = 7 * DAY;
const ROLLOUT: u64 = 10 * MINUTE;
const SESSION_TTL: u64 = 15 * SECOND;

/// The value of the step `stock` if it has made a sale.
pub(super) const TAKEN: &str = "taken";

pub(super) fn start(shop: &Rc<Shop>) {
    let (capacity, calendar) = (shop.plan.borrow().capacity, shop.plan.borrow().calendar);
    let pool = message!(PoolCreateRequest, name: POOL, capacity: capacity, key_retention_ms: REFUND_PERIOD);
    shop.write(pool).expect("the pool is new");

    for queue in QUEUES {
        let cleanup = (queue == PARCELS).then(|| CLEANUPS.to_owned());
        let settings = message!(QueueSettings, cleanup: cleanup);
        let configure = message!(QueueConfigureRequest, queue: queue, settings: settings);
        shop.write(configure).expect("the settings are valid");
    }
    let schedule = message!(SchedulePutRequest, name: SCHEDULE, calendar: calendar, queue: PAYOUTS);
    shop.write(schedule).expect("the calendar is valid");
    shop.apply_deadlines();

    shop.spawn(worker::dispatch);
    restart(shop, Process::Candidate(0));
    restart(shop, Process::Candidate(1));
}

pub(super) fn restart(shop: &Rc<Shop>, process: Process) {
    if let Process::Candidate(_) = process {
        Client::new(shop, process, None).spawn(campaign);
    }
}

// ---- Deployments ----

/// A change of [`fulfil`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    CheckIdentity,
    RemoveText,
    RenameShip,
}

impl Change {
    pub(super) const ALL: [Self; 3] = [Self::CheckIdentity, Self::RemoveText, Self::RenameShip];
}

#[derive(Clone, Copy)]
struct Deployment {
    at: u64,
    declared_at: Option<u64>,
}

/// The changes that have been deployed.
#[derive(Clone, Copy, Default)]
pub(super) struct Release([Option<Deployment>; Change::ALL.len()]);

impl Release {
    /// Returns whether the change is new.
    pub(super) fn add(&mut self, change: Change, is_declared: bool, at: u64) -> bool {
        let is_new = !self.has(change);
        self.0[change as usize]
            .get_or_insert(Deployment { at, declared_at: is_declared.then_some(at) });
        is_new
    }

    pub(super) fn has(self, change: Change) -> bool {
        self.0[change as usize].is_some()
    }

    fn declares(self, change: Change) -> bool {
        self.0[change as usize].is_some_and(|it| it.declared_at.is_some())
    }

    /// Returns whether a declaration was missing.
    pub(super) fn declare_all(&mut self, now: u64) -> bool {
        let was_missing = self.0.iter().flatten().any(|it| it.declared_at.is_none());
        for deployment in self.0.iter_mut().flatten() {
            deployment.declared_at.get_or_insert(now);
        }
        was_missing
    }

    /// Whether all workers had this release at that time, with every change declared.
    pub(super) fn was_complete(self, at: u64) -> bool {
        let mut deployments = self.0.iter().flatten();
        deployments.all(|it| it.declared_at.is_some_and(|declared| declared + ROLLOUT < at))
    }

    /// The code of one worker. Old and new ones run side by side during a rollout.
    fn of_worker(job: &Client) -> Self {
        let shop = &job.shop;
        let has_arrived = |it: &Deployment| {
            let is_rolling = shop.now() <= it.at + ROLLOUT;
            if is_rolling {
                shop.note(job.order(), Event::Deployment);
            }
            !is_rolling || shop.one_in(2)
        };
        Self(shop.release.get().0.map(|deployment| deployment.filter(has_arrived)))
    }
}

// ---- Endpoints ----

pub(super) async fn fill_cart(client: &Client) -> Outcome<&'static str> {
    let (cart, seats) = cart_of(client);
    match client.read(message!(ReservationGetRequest, pool: POOL, key: &cart)).await {
        Err(error) if error.is(NotFound) => {}
        found => return found.map(|_| "held"),
    }

    let hold = message!(ReserveRequest, pool: POOL, key: cart, quantity: seats, hold_ms: CART_TTL);
    match client.call(hold).await {
        Err(Error::Refused(refusal)) if fact(&refusal, "state") == Some("returned") => {
            Ok("declined")
        }
        Err(error) if error.is(Held) || error.is(Conflict) => Ok("sold out"),
        reserved => reserved.map(|_| "held"),
    }
}

pub(super) async fn empty_cart(client: &Client) -> Outcome<&'static str> {
    let (cart, _) = cart_of(client);
    client.call(message!(ReservationCancelRequest, pool: POOL, key: cart)).await.map(|_| "emptied")
}

/// Notes the request in the shop's database, so that the leader can follow it up.
pub(super) async fn serve_ticket(client: &Client, request: TicketRequest) -> Outcome<&'static str> {
    let (shop, order) = (&client.shop, client.order());
    shop.order(order).unfinished.insert(request, shop.now());

    let response = match request {
        TicketRequest::CheckOut => check_out(client).await?,
        TicketRequest::Refund(credit_note) => refund_seat(client, credit_note).await?,
    };
    shop.order(order).unfinished.remove(&request);
    Ok(response)
}

async fn check_out(client: &Client) -> Outcome<&'static str> {
    let (cart, seats) = cart_of(client);
    let confirm = message!(ReservationConfirmRequest, pool: POOL, key: &cart, quantity: seats);
    match client.call(confirm).await {
        Err(error) if error.is(NotFound) => return Ok("expired"),
        Err(error) if error.is(Conflict) => return Ok("declined"),
        confirmed => confirmed?,
    };

    let sale = client.read(message!(ReservationGetRequest, pool: POOL, key: &cart)).await?;
    let effect_key = sale.reservation.unwrap_or_default().effect_key;
    let pay = async |work: &Attempt<'_>| work.request_with_key(Effect::Charge, &effect_key).await;
    match once(client, Effect::Charge, Some(REFUND_PERIOD), pay).await {
        Err(Error::Failed) => {
            client
                .call(message!(PoolReturnRequest, name: POOL, key: cart, quantity: seats))
                .await?;
            Ok("declined")
        }
        paid => paid.map(|()| "paid"),
    }
}

async fn refund_seat(client: &Client, credit_note: u8) -> Outcome<&'static str> {
    let (cart, _) = cart_of(client);
    let id = format!("{cart} note {credit_note}");
    let give_back = message!(PoolReturnRequest, name: POOL, key: cart, quantity: 1u64, refund: &id);
    client.call(give_back).await?;

    let refund = Effect::Refund(credit_note);
    let pay_back = async |work: &Attempt<'_>| work.request_with_key(refund, &id).await;
    once(client, refund, Some(REFUND_PERIOD), pay_back).await.map(|()| "refunded")
}

pub(super) async fn top_up(client: &Client) -> Outcome<&'static str> {
    match once(client, Effect::Charge, None, async |work| work.request(Effect::Charge).await).await
    {
        Err(Error::Failed) => Ok("declined"),
        paid => paid.map(|()| "paid"),
    }
}

pub(super) async fn order_parcel(client: &Client) -> Outcome<&'static str> {
    let order = client.order().to_string();
    let group = client.shop.order(client.order()).group.clone();
    let job = message!(NewJob, key: &order, payload: &order, group: group);
    client.call(message!(EnqueueRequest, queue: PARCELS, jobs: [job])).await.map(|_| "accepted")
}

pub(super) async fn send(client: &Client, name: &str, value: &str) -> Outcome<&'static str> {
    let key = client.order().to_string();
    let send = message!(JobSendRequest, queue: PARCELS, key: key, name: name, value: value);
    let outcome = client.call(send).await?.outcome;
    Ok(if matches!(&*outcome, "stored" | "repeat") { "stored" } else { "too late" })
}

pub(super) async fn cancel_parcel(client: &Client) -> Outcome<&'static str> {
    let key = client.order().to_string();
    client.call(message!(JobCancelRequest, queue: PARCELS, key: key)).await.map(|_| "requested")
}

fn cart_of(client: &Client) -> (String, u64) {
    (client.order().to_string(), client.shop.order(client.order()).quantity)
}

/// The scope of an endpoint's `once`. Its key is the order.
pub(super) fn scope_of(effect: Effect) -> String {
    match effect {
        Effect::Refund(credit_note) => format!("refund-{credit_note}"),
        _ => "charge".to_owned(),
    }
}

async fn once(
    client: &Client,
    effect: Effect,
    retention: Option<u64>,
    work: impl AsyncFnOnce(&Attempt<'_>) -> Outcome<&'static str>,
) -> Outcome {
    let begin = message!(
        IdempotencyBeginRequest,
        scope: scope_of(effect), key: client.order().to_string(), retention_ms: retention,
        parent_job: client.job_id()
    );
    client.run_once(begin, Policy::Retry, work).await.map(drop)
}

// ---- Handlers ----

pub(super) async fn handle(job: &Client) -> Outcome<&'static str> {
    let detail = job.delivery().payload.split(' ').nth(1).unwrap_or_default();
    let result = match (&*job.delivery().queue, detail) {
        (PARCELS, _) => fulfil(job, Release::of_worker(job)).await?,
        (CLEANUPS, _) => clean_up(job).await?,
        (PAYOUTS, _) => provider_step(job, "payout", Policy::Settle, Effect::Payout).await?,
        (MAILS, "receipt") => {
            return provider_step(job, "receipt", Policy::Ask, Effect::Receipt).await;
        }
        (MAILS, _) => provider_step(job, "reminder", Policy::Ask, Effect::Reminder).await?,
        (_, credit_note) => {
            let request =
                credit_note.parse().map_or(TicketRequest::CheckOut, TicketRequest::Refund);
            serve_ticket(job, request).await?
        }
    };
    // A parcel that has shipped has its reminder to come.
    job.shop.order(job.order()).is_open = job.delivery().queue == PARCELS && result == "shipped";
    Ok(result)
}

async fn fulfil(job: &Client, release: Release) -> Outcome<&'static str> {
    let checks_identity = takes(job, release, Change::CheckIdentity).await?;
    if checks_identity {
        job.wait("identity", DAY).await?.ok_or(Error::Failed)?;
    } else if release.declares(Change::CheckIdentity) {
        // The job may have run in a release that had the wait, and had not declared it.
        job.retire("identity").await?;
    }

    let stock = job.step("stock", Policy::RetryFor(REFUND_PERIOD), async |it| take(job, it).await);
    if stock.await?.as_deref() != Some(TAKEN) {
        audit::check_refusal(&job.shop, job.order(), "sold out");
        return Ok("sold out");
    }
    match provider_step(job, "charge", Policy::Retry, Effect::Charge).await {
        Err(Error::Failed) => return restock(job).await.map(|()| "declined"),
        charged => charged?,
    };

    if !release.has(Change::RemoveText) {
        provider_step(job, "text", Policy::Ask, Effect::Text).await?;
    } else if release.declares(Change::RemoveText) {
        job.retire("text").await?;
    }
    enqueue_mail(job, "receipt", None).await?;

    if job.wait("decision", DECISION_PERIOD).await?.is_some() {
        provider_step(job, "refund", Policy::Retry, Effect::Refund(0)).await?;
        return restock(job).await.map(|()| "cancelled");
    }

    job.sleep("packing", DAY).await?;
    let name = if takes(job, release, Change::RenameShip).await? { "dispatch" } else { "ship" };
    provider_step(job, name, Policy::Settle, Effect::Shipment).await?;

    job.sleep("delivery", DAY).await?;
    enqueue_mail(job, "reminder", Some(3 * HOUR)).await?;
    Ok("shipped")
}

/// Whether the job takes the new code.
async fn takes(job: &Client, release: Release, change: Change) -> Outcome<bool> {
    if release.declares(change) {
        job.patched(&format!("{change:?}")).await
    } else {
        Ok(release.has(change))
    }
}

async fn clean_up(job: &Client) -> Outcome<&'static str> {
    let shipment = job.outcome("ship", Policy::Settle).await?;
    let dispatch = job.outcome("dispatch", Policy::Settle).await?;
    let stock = job.outcome("stock", Policy::Ask).await?;
    let charge = job.outcome("charge", Policy::Ask).await?;
    let refund = job.outcome("refund", Policy::Ask).await?;
    if shipment.or(dispatch).is_some() {
        return Ok("shipped");
    }

    if charge.is_some() && refund.is_none() {
        provider_step(job, "refund", Policy::Retry, Effect::Refund(0)).await?;
    }
    if stock.as_deref() == Some(TAKEN) {
        restock(job).await?;
    }
    Ok("undone")
}

async fn provider_step(
    job: &Client,
    name: &str,
    policy: Policy,
    effect: Effect,
) -> Outcome<&'static str> {
    job.step(name, policy, async |work| work.request(effect).await).await.map(|_| DONE)
}

async fn take(job: &Client, work: &Attempt<'_>) -> Outcome<&'static str> {
    let (key, quantity) = cart_of(job);
    let take = message!(
        ReserveRequest,
        pool: POOL, key: key, quantity: quantity, confirm: true, parent_job: job.job_id()
    );
    let is_sold_out =
        |it: &RuleError| matches!(it.code, Held | Conflict) && fact(it, "state").is_none();
    match work.call(take).await {
        Err(Error::Refused(refusal)) if is_sold_out(&refusal) => Ok("sold out"),
        taken => taken.map(|_| TAKEN),
    }
}

async fn restock(job: &Client) -> Outcome {
    let (key, quantity) = cart_of(job);
    let give_back = message!(PoolReturnRequest, name: POOL, key: key, quantity: quantity);
    let work = async |work: &Attempt<'_>| work.call(give_back).await.map(|_| DONE);
    job.step("restock", Policy::RetryFor(WEEK), work).await.map(drop)
}

async fn enqueue_mail(job: &Client, kind: &str, expire_after: Option<u64>) -> Outcome {
    let key = format!("{} {kind}", job.order());
    let mail = message!(NewJob, key: &key, payload: &key, ttl_ms: expire_after);
    let enqueue = message!(EnqueueRequest, queue: MAILS, jobs: [mail], parent_job: job.job_id());

    let work = async |work: &Attempt<'_>| {
        let is_new = !work.call(enqueue).await?.jobs[0].duplicate;
        if let Some(ms) = expire_after.filter(|_| is_new) {
            job.shop.order(job.order()).reminder_expiry = Some(job.shop.now() + ms);
        }
        Ok(DONE)
    };
    job.step(&format!("enqueue-{kind}"), Policy::RetryFor(WEEK), work).await.map(drop)
}

// ---- The leader ----

/// Now and then, leads and follows up the requests that were never finished. A leader does not
/// check its lease, so only the fence stops it after a freeze.
async fn campaign(client: &Client) {
    let shop = &client.shop;
    loop {
        shop.tasks.sleep(shop.between(DAY, 5 * DAY)).await;
        if stale_requests(shop).is_empty() || !shop.is_available() {
            continue;
        }

        let session = open_session(shop);
        let acquire = message!(LockAcquireRequest, name: "leader", session: session);
        if let Ok(lock) = client.call(acquire).await {
            follow_up(client, lock.token).await.ok();
        }
    }
}

async fn follow_up(client: &Client, token: u64) -> Outcome {
    for (order, request) in stale_requests(&client.shop) {
        let payload = match request {
            TicketRequest::CheckOut => order.to_string(),
            TicketRequest::Refund(credit_note) => format!("{order} {credit_note}"),
        };
        let job = message!(NewJob, merge_key: &payload, payload: &payload);
        let fence = message!(RequireLock, name: "leader", token: token);
        let enqueue =
            message!(EnqueueRequest, queue: FOLLOW_UPS, jobs: [job], require_locks: [fence]);

        let write = || {
            let reply = client.shop.write(enqueue.clone())?;
            audit::check_leader(&client.shop, token);
            Ok(reply)
        };
        client.send(false, write).await?;
    }
    Ok(())
}

fn stale_requests(shop: &Shop) -> Vec<(OrderId, TicketRequest)> {
    let mut stale = Vec::new();
    for (id, order) in shop.orders.borrow().iter() {
        let old = order.unfinished.iter().filter(|(_, since)| **since + HOUR < shop.now());
        stale.extend(old.map(|(request, _)| (id, *request)));
    }
    stale
}

/// Opens a session that lasts for one TTL.
fn open_session(shop: &Rc<Shop>) -> u64 {
    let id = SessionId(shop.between(1, 1 << 50));
    let create = SessionCreate {
        id,
        api: SessionApi::Native,
        ttl_ms: SESSION_TTL,
        on_expire: OnExpire::Delete,
        name: "candidate".into(),
        metadata: Vec::new(),
        secret: Some([7; 16]),
    };
    shop.cluster.borrow_mut().propose(shop.now(), Op::SessionCreate(create));

    shop.spawn(async move |shop| {
        shop.tasks.sleep(SESSION_TTL).await;
        while !shop.cluster.borrow().is_up {
            shop.tasks.sleep(HOUR).await;
        }
        shop.cluster.borrow_mut().propose(shop.now(), Op::SessionEnd { session: id, token: None });
    });
    id.0
}
