//! This client's driver for the conformance suite that all clients share. It reads one call per
//! line of JSON, starts it immediately, and writes a line when the call has finished.
//! `tests/clients/conformance/README.md` lists the calls.
//!
//! `TENURE_ENDPOINTS` contains the addresses of the members.

use std::collections::HashMap;
use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, request::Parts};
use axum::routing::post;
use axum::{Extension, Router};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, try_join_all};
use hyper_util::rt::TokioExecutor;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{FutureExt as _, TraceContextExt as _};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use serde_json::{Value, json};
use tenure_client::tower::{IDEMPOTENCY_KEY, IDEMPOTENT_REPLAYED, IdempotencyLayer};
use tenure_client::{
    Attempt, Check, Client, ClientOptions, Decision, Delivery, Error, EventKind, Fence,
    Fingerprint, Follower, Health, Idempotent, JobHandle, JobResultError, Leader, LeaseState,
    LockGuard, MergeScope, NewJob, OnDuplicate, OnUnknown, Record, Registration, Reservation,
    RetryableError, RunError, SendOutcome, ServiceCheck, ServiceInstances, Session, Settlement,
    Snooze, Step, StepOutcome, StoredResult, Term, TlsOptions, UnknownOutcome, Watch, unfenced, v1,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower_service::Service as _;
use tracing::{Event, Level, Metadata, span};

/// The error for a call that this client does not have.
const UNSUPPORTED: &str = "unsupported";

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// An object that later calls use.
enum Handle {
    Session(Session),
    Lock(Arc<LockGuard>),
    /// The block of a lock, with its guard until it ends.
    Block(Fence, Option<LockGuard>),
    Work(Worker),
    Follower(Arc<dyn Followed>),
    Reservation(Reservation),
    /// With the existing keys that it has not reported yet.
    Watch(std::vec::IntoIter<Record>, Box<Watch>),
    Registration(Registration),
    Campaign(Arc<Campaign>),
}

struct Worker {
    bodies: Arc<Mutex<Vec<String>>>,
    traces: Arc<Mutex<Vec<String>>>,
    errors: Arc<Mutex<Vec<String>>>,
    stop: oneshot::Sender<()>,
    running: JoinHandle<Result<(), Error>>,
}

struct Driver {
    client: Client,
    /// The client of the bulk calls with a timeout. It connects before responses are lost.
    bulk_client: std::sync::OnceLock<Client>,
    made: Mutex<HashMap<String, Handle>>,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    opentelemetry::global::set_tracer_provider(SdkTracerProvider::builder().build());
    tracing::subscriber::set_global_default(WarningLog)?;
    let driver = Arc::new(Driver {
        client: client(ClientOptions::default())?,
        bulk_client: Default::default(),
        made: Mutex::default(),
    });
    // This thread only reads input; the calls run on tokio's threads.
    for line in std::io::stdin().lines() {
        let call: Value = serde_json::from_str(&line?)?;
        let driver = Arc::clone(&driver);
        tokio::spawn(async move {
            let reply = match driver.run(&call).await {
                Ok(value) => json!({"id": call["id"], "ok": value}),
                Err(failure) => json!({"id": call["id"], "error": describe(&*failure)}),
            };
            println!("{reply}");
        });
    }
    Ok(())
}

fn client(options: ClientOptions) -> Result<Client, Error> {
    let endpoints = env::var("TENURE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:2379".to_owned());
    let options = match (env::var("TENURE_USER"), env::var("TENURE_PASSWORD_FILE")) {
        (Ok(user), Ok(file)) => options.user_with_file(user, file),
        _ => options,
    };
    let options = match env::var("TENURE_CACERT") {
        Ok(file) => options.tls(TlsOptions::default().ca_file(file)),
        Err(_) => options,
    };
    Client::with_options(endpoints.split(','), options)
}

fn describe(failure: &(dyn std::error::Error + Send + Sync + 'static)) -> Value {
    match failure.downcast_ref() {
        Some(JobResultError::Failed { state, .. }) => {
            return json!({"kind": "job_failed", "state": state, "detail": failure.to_string()});
        }
        Some(JobResultError::Service(error)) => return describe(error),
        None => {}
    }
    let cause = match failure.downcast_ref() {
        Some(RunError::Service(error)) => Some(error),
        Some(RunError::Work(error)) if error.is::<Error>() => error.downcast_ref(),
        Some(RunError::Work(error)) => return json!({"kind": "work", "detail": error.to_string()}),
        Some(RunError::Failed(stored)) => {
            let output = stored.output.as_deref().map(String::from_utf8_lossy);
            return json!({"kind": "failed", "status": stored.status, "output": output});
        }
        _ => failure.downcast_ref::<Error>(),
    };
    let kind = match cause {
        Some(Error::Refused(problem)) => {
            return json!({"kind": "refused", "code": problem.code.name(), "facts": problem.facts,
                "detail": problem.message});
        }
        Some(Error::Lost(_) | Error::AttemptEnded) => "lost",
        Some(Error::Unavailable { .. } | Error::NotApplied { .. }) => "unavailable",
        Some(Error::Unknown { .. } | Error::Protocol(_)) => "unknown",
        None if failure.to_string() == UNSUPPORTED => UNSUPPORTED,
        Some(Error::Invalid(_)) | None => "invalid",
    };
    json!({"kind": kind, "detail": failure.to_string(), "message": failure.to_string()})
}

impl Driver {
    async fn run(&self, call: &Value) -> Result<Value, Failure> {
        let args = &call["args"];
        let text = |name: &str| args[name].as_str().unwrap_or_default().to_owned();
        let number = |name: &str| args[name].as_u64().unwrap_or_default();
        let time = |name: &str| Duration::from_millis(number(name));
        let lost = |state| Ok(json!({"lost": state == LeaseState::Lost}));
        let client = match args["timeout_ms"].as_u64().filter(|_| args["url"].is_null()) {
            Some(ms) => client(ClientOptions::default().timeout(Duration::from_millis(ms)))?,
            None => self.client.clone(),
        };
        match call["call"].as_str().unwrap_or_default() {
            "session" => {
                let session = client.session().ttl(time("ttl_ms")).await?;
                let id = session.id().to_string();
                self.keep(call, Handle::Session(session));
                Ok(json!({"id": id}))
            }
            "session.state" => lost(self.session(&call["on"])?.state()),
            "session.end" => {
                let Handle::Session(session) = self.take(call)? else {
                    return Err("it is not a session".into());
                };
                session.end().await?;
                Ok(json!({}))
            }
            "lock" | "leader" => {
                let session = match args.get("session") {
                    Some(session) => self.session(session)?,
                    None => client.session().ttl(time("ttl_ms")).await?,
                };
                let acquire = session.lock(text("name")).value(text("value"));
                let guard =
                    if number("wait_ms") > 0 { acquire.wait(time("wait_ms")) } else { acquire }
                        .await?;
                let token = guard.token();
                self.keep(call, Handle::Lock(Arc::new(guard)));
                Ok(json!({"token": token}))
            }
            "locked.begin" => {
                let outer = match args.get("inside") {
                    Some(block) => self.fence(block)?,
                    None => Fence::default(),
                };
                let guard = client.session().ttl(time("ttl_ms")).await?.lock(text("name")).await?;
                let fence = outer.scope(async { guard.fence() }).await;
                let token = guard.token();
                self.keep(call, Handle::Block(fence, Some(guard)));
                Ok(json!({"token": token}))
            }
            "locked.end" => {
                let guard = match self.made.lock().expect("no panic").get_mut(name(&call["on"])) {
                    Some(Handle::Block(_, guard)) => guard.take(),
                    _ => None,
                };
                done(guard.ok_or("no block has this name")?.release().await)
            }
            "fenced.put" => done(self.fence(&call["on"])?.scope(write(&client, args)).await),
            "fenced.change" => done(self.fence(&call["on"])?.scope(change(&client, args)).await),
            "lock.state" | "leader.state" => lost(self.lock(call)?.state()),
            "lock.wait_lost" => {
                self.lock(call)?.lost().await;
                Ok(json!({}))
            }
            "log.warnings" => {
                let warnings = WARNINGS.lock().expect("no panic");
                let count = warnings.iter().filter(|line| line.contains(&text("contains"))).count();
                Ok(json!({"count": count}))
            }
            "campaign" => {
                self.keep(call, Handle::Campaign(Campaign::start(client, args)));
                Ok(json!({}))
            }
            verb if verb.starts_with("campaign.") => {
                let campaign = match self.made.lock().expect("no panic").get(name(&call["on"])) {
                    Some(Handle::Campaign(campaign)) => campaign.clone(),
                    _ => return Err("no campaign has this name".into()),
                };
                campaign.run(verb, args).await
            }
            "lock.put" | "leader.put" => {
                let guard = self.lock(call)?;
                guard.check()?;
                let put = client.put(text("key"), text("value")).require_lock(&*guard).await?;
                Ok(json!({"revision": put.revision}))
            }
            "lock.release" | "leader.resign" => {
                let Handle::Lock(guard) = self.take(call)? else {
                    return Err("it is not a lock".into());
                };
                Arc::into_inner(guard)
                    .ok_or("a put under the lock is still running")?
                    .release()
                    .await?;
                Ok(json!({}))
            }
            "issuer" => Ok(json!({"issuer": client.issuer().await?})),
            "put" => {
                let mut put = client.put(text("key"), text("value"));
                if let Some(revision) = args["if_revision"].as_u64() {
                    put = put.expect_mod_revision(revision);
                }
                Ok(json!({"revision": put.await?.revision}))
            }
            "get" => {
                let record = in_namespace(&client, args)?.get(text("key")).await?;
                let revision = record.as_ref().map_or(0, |record| record.mod_revision);
                Ok(json!({
                    "value": record.as_ref().and_then(|record| record.value_str()),
                    "revision": revision,
                }))
            }
            "counter.add" => {
                let by = args["by"].as_i64().unwrap_or_default();
                Ok(json!({"value": client.counter(text("name")).add(by).await?.value}))
            }
            "txn" => {
                let mut transaction = client.transaction();
                for check in args["if"].as_array().into_iter().flatten() {
                    let key = name(&check["key"]).to_owned();
                    transaction = match check["value"].as_str() {
                        Some(value) => transaction.when(Check::key_is(key, value.to_owned())),
                        None => transaction.when(Check::key_at(key, 0)),
                    };
                }
                for put in args["put"].as_array().into_iter().flatten() {
                    transaction = transaction.then(Step::put(
                        name(&put["key"]).to_owned(),
                        name(&put["value"]).to_owned(),
                    ));
                }
                Ok(json!({"succeeded": transaction.await?.succeeded}))
            }
            "once" => {
                let records = client
                    .idempotent(text("scope"))
                    .attempt_ttl(time("ttl_ms"))
                    .on_unknown(on_unknown(args));
                let records = records.retention(time("retention_ms"));
                let records = retry_period(args).into_iter().fold(records, Idempotent::retry_for);
                let records = match &args["fingerprint"] {
                    Value::Null => records,
                    Value::String(text) => records.fingerprint(Fingerprint::of(text)),
                    other => {
                        let mut sorted = other.clone();
                        sorted.sort_all_objects();
                        records.fingerprint(Fingerprint::of(sorted.to_string()))
                    }
                };
                let effect = |_| async {
                    sleep(time("work_ms")).await;
                    if args["unknown"] == true {
                        return Err(Error::Unknown {
                            request: "once",
                            reason: "as requested".to_owned(),
                        }
                        .into());
                    }
                    Ok(StoredResult::new(
                        text("result").repeat(usize::try_from(number("repeat").max(1))?),
                    ))
                };
                let ran = records.run(text("key"), effect).await?;
                let result = String::from_utf8_lossy(&ran.result.body);
                Ok(json!({"result": result, "ran": !ran.replayed, "unconfirmed": ran.unconfirmed}))
            }
            "once.charge" => {
                let records = client
                    .idempotent(text("scope"))
                    .attempt_ttl(Duration::from_secs(600))
                    .on_unknown(on_unknown(args));
                let records = match &args["declare"] {
                    Value::Null => records,
                    own if own == "own" => records.fails_with(Declined::code),
                    _ => records.fails_with(ProviderError::code),
                };
                let records = with_settle(records, args);
                let effect = async |attempt| {
                    if args["declined"] == true {
                        return Err(tenure_client::Failure::retryable("nothing was sent"));
                    }
                    let classify: fn(Failure) -> _ = if args["if_refused"] == true {
                        tenure_client::Failure::retryable_if_refused
                    } else {
                        tenure_client::Failure::of
                    };
                    let error = match charge(args, &attempt).await.map_err(classify)? {
                        (status, _) if !status.is_success() && !args["declare"].is_null() => {
                            return Err(classify(refusal(args, status)));
                        }
                        // hyper has no error for a status, so the program makes this claim.
                        (StatusCode::TOO_MANY_REQUESTS, _) if args["if_refused"] == true => {
                            return Err(tenure_client::Failure::retryable("http status: 429"));
                        }
                        (status, _) if !status.is_success() => {
                            format!("http status: {}", status.as_u16())
                        }
                        _ if args["after"] == "raise" => "the receipt is unreadable".to_owned(),
                        (_, receipt) => return Ok(StoredResult::new(receipt)),
                    };
                    Err(classify(error.into()))
                };
                let ran = records.run(text("key"), effect).await?;
                Ok(json!({
                    "result": String::from_utf8_lossy(&ran.result.body),
                    "ran": !ran.replayed,
                }))
            }
            "once.json" => {
                let ran = client
                    .idempotent(text("scope"))
                    .run_json(text("key"), |_| async { Ok(args["result"].clone()) })
                    .await?;
                Ok(json!({"result": ran.result, "ran": !ran.replayed}))
            }
            "idempotent" => pay(&client, args).await,
            "enqueue" => {
                let trace = HashMap::from([("traceparent".to_owned(), text("traceparent"))]);
                let queue = client.queue(text("queue"));
                let context = TraceContextPropagator::new().extract(&trace);
                let job =
                    args["key"].as_str().into_iter().fold(NewJob::new(text("body")), NewJob::key);
                let job = args["merge_key"].as_str().into_iter().fold(job, NewJob::merge_key);
                Ok(json!({"id": queue.enqueue(job).with_context(context).await?.id}))
            }
            "work" => {
                self.keep(call, Handle::Work(work(&client, args)));
                Ok(json!({}))
            }
            "work.done" => match self.made.lock().expect("no panic").get(name(&call["on"])) {
                Some(Handle::Work(worker)) => {
                    Ok(json!({"bodies": *worker.bodies.lock().expect("no panic")}))
                }
                _ => Err("no worker has this name".into()),
            },
            "work.traces" => match self.made.lock().expect("no panic").get(name(&call["on"])) {
                Some(Handle::Work(worker)) => {
                    Ok(json!({"trace_ids": *worker.traces.lock().expect("no panic")}))
                }
                _ => Err("no worker has this name".into()),
            },
            "work.errors" => match self.made.lock().expect("no panic").get(name(&call["on"])) {
                Some(Handle::Work(worker)) => {
                    Ok(json!({"messages": *worker.errors.lock().expect("no panic")}))
                }
                _ => Err("no worker has this name".into()),
            },
            "work.stop" => {
                let Handle::Work(worker) = self.take(call)? else {
                    return Err("it is not a worker".into());
                };
                // The worker may have stopped already.
                let _ = worker.stop.send(());
                worker.running.await??;
                Ok(json!({"bodies": *worker.bodies.lock().expect("no panic")}))
            }
            "settings" => {
                Ok(self.keep_follower(call, settings(&client, args).await?, |text| json!(text)))
            }
            "follow.service" => {
                let registry = client.registry();
                let follow =
                    tags(args).fold(registry.follow(text("service")), |it, tag| it.tag(tag));
                Ok(self.keep_follower(call, follow.await?, describe_instances))
            }
            "follow.leader" => {
                let follower = client.follow_leader(text("name")).await?;
                Ok(self.keep_follower(call, follower, describe_leader))
            }
            "follow.get" => Ok(self.follower(call)?.get()),
            "follow.wait" => Ok(json!({"value": self.follower(call)?.changed().await})),
            "follow.seen" => Ok(json!({"values": self.follower(call)?.seen()})),
            "read" => read(&client, args).await,
            "pool" if args["if_absent"] == true => {
                let pool = client.pool(text("name"));
                pool.create_if_absent(number("size")).await?;
                done(pool.set_key_retention(time("key_retention_ms")).await)
            }
            "pool" => done(client.pool(text("name")).create(number("size")).await),
            "pool.resize" => done(client.pool(text("pool")).resize(number("size")).await),
            "pool.reservation" => {
                let found = client.pool(text("pool")).reservation(text("key")).await?;
                Ok(found.as_ref().map_or(json!({"state": null}), reservation_fields))
            }
            "pool.confirm" => {
                done(client.pool(text("pool")).confirm(text("key"), number("amount")).await)
            }
            "pool.cancel" => done(client.pool(text("pool")).cancel(text("key")).await),
            "pool.extend" => {
                done(client.pool(text("pool")).extend(text("key"), time("ttl_ms")).await)
            }
            "pool.give_back" => {
                let pool = client.pool(text("pool"));
                done(match args["refund"].as_str() {
                    Some(refund) => {
                        pool.give_back_part(text("key"), number("amount"), refund).await
                    }
                    None => pool.give_back(text("key"), number("amount")).await,
                })
            }
            "pool.sales" => {
                let sales = client.pool(text("pool")).sales().await?;
                let listed: Vec<_> = sales.listed.iter().map(reservation_fields).collect();
                Ok(json!({"listed": listed, "unlisted": sales.unlisted}))
            }
            "work.generated" => work_on_generated(&client, args).map(|()| json!({})),
            "pool.restock" => done(client.pool(text("pool")).restock(number("amount")).await),
            "pool.take" => Ok(json!({
                "taken": client.pool(text("pool")).take(text("key"), number("amount")).await?,
            })),
            "reserve" => {
                let reserve = client
                    .reserve(text("pool"), number("amount"))
                    .hold(time("ttl_ms"))
                    .renew(args["renew"] != false);
                let held =
                    args["key"].as_str().into_iter().fold(reserve, |it, key| it.key(key)).await?;
                let reply = json!({
                    "token": held.token(),
                    "confirmed": held.is_confirmed(),
                    "effect_key": held.effect_key(),
                });
                self.keep(call, Handle::Reservation(held));
                Ok(reply)
            }
            verb @ ("reserve.confirm" | "reserve.release" | "reserve.give_back") => {
                let Handle::Reservation(mut held) = self.take(call)? else {
                    return Err("it is not a reservation".into());
                };
                let outcome = match verb {
                    "reserve.confirm" => held.confirm().await,
                    "reserve.release" => held.cancel().await,
                    _ => held.give_back().await,
                };
                self.keep(&json!({"as": call["on"]}), Handle::Reservation(held));
                Ok(outcome.map(|()| json!({}))?)
            }
            "list" => {
                let records = client.range(text("prefix")).prefix().all().await?.records;
                Ok(json!({"keys": records.iter().map(Record::key_str).collect::<Vec<_>>()}))
            }
            "update" => {
                let append = |old: Option<&Record>| {
                    Some(
                        format!(
                            "{}{}",
                            old.and_then(Record::value_str).unwrap_or_default(),
                            text("append")
                        )
                        .into(),
                    )
                };
                Ok(json!({"revision": client.update(text("key"), append).await?}))
            }
            "watch" => {
                let mut existing = Vec::new();
                let mut from = args["from_revision"].as_u64();
                if args["existing"] == true {
                    let list = client.range(text("prefix")).prefix().all().await?;
                    (existing, from) = (list.records, Some(list.revision + 1));
                }
                let watch = from
                    .into_iter()
                    .fold(client.watch(text("prefix")).prefix(), |it, at| it.from_revision(at));
                self.keep(call, Handle::Watch(existing.into_iter(), Box::new(watch.await?)));
                Ok(json!({}))
            }
            "watch.next" => {
                let Handle::Watch(mut existing, mut watch) = self.take(call)? else {
                    return Err("it is not a watch".into());
                };
                let (kind, record) = match existing.next() {
                    Some(record) => (EventKind::Put, record),
                    None => watch
                        .next()
                        .await
                        .ok_or("the watch has ended")?
                        .map(|it| (it.kind, it.record))?,
                };
                self.keep(&json!({"as": call["on"]}), Handle::Watch(existing, watch));
                let kind = if kind == EventKind::Put { "put" } else { "delete" };
                Ok(json!({
                    "type": kind,
                    "key": record.key_str(),
                    "value": record.value_str(),
                    "revision": record.mod_revision,
                }))
            }
            "enqueue.many" => {
                let has_timeout = args["timeout_ms"].is_u64();
                let client = if has_timeout {
                    self.bulk_client.get_or_init(|| client)
                } else {
                    &self.client
                };
                let jobs = (0..number("count")).map(|number| NewJob::new(number.to_string()));

                let outcomes = match client.queue(text("queue")).enqueue_many(jobs).await {
                    Ok(added) => {
                        added.into_iter().map(tenure_client::EnqueueOutcome::Enqueued).collect()
                    }
                    Err(stopped) => stopped.outcomes,
                };
                let count = |wanted| outcomes.iter().filter(|outcome| **outcome == wanted).count();
                let unknown = count(tenure_client::EnqueueOutcome::Unknown);
                let not_enqueued = count(tenure_client::EnqueueOutcome::NotEnqueued);
                let enqueued = outcomes.len() - unknown - not_enqueued;
                Ok(json!({"enqueued": enqueued, "unknown": unknown, "not_enqueued": not_enqueued}))
            }
            "enqueue.options" => {
                Ok(json!({"id": client.queue(text("queue")).enqueue(job_of(args)?).await?.id}))
            }
            "queue.configure" => {
                let [rate_limit, rate_period_ms] =
                    ["rate_limit", "rate_period_ms"].map(|field| args[field].as_u64());
                let settings = v1::QueueSettings {
                    rate_limit,
                    rate_period_ms,
                    tenant_in_flight: args["tenant_in_flight"].as_u64(),
                    tenant_rate_limit: args["tenant_rate_limit"].as_u64(),
                    tenant_rate_period_ms: args["tenant_rate_period_ms"].as_u64(),
                    cleanup: args["cleanup"].as_str().map(str::to_owned),
                    ..Default::default()
                };
                done(client.queue(text("queue")).configure(settings).await)
            }
            "job.status" => {
                let job = job_handle(&client, args).status().await?;
                Ok(json!({
                    "id": job.id,
                    "state": job.state,
                    "progress": job.progress,
                    "waiting_for": job.waiting_for,
                    "unread": job.unread,
                }))
            }
            "job.cancel" => {
                Ok(json!({"state": job_handle(&client, args).cancel(text("reason")).await?}))
            }
            "job.run_now" => Ok(json!({"woken": job_handle(&client, args).run_now().await?})),
            "job.send" => {
                let job = job_handle(&client, args);
                let outcome = match job.send_json(text("name"), &args["value"]).await? {
                    SendOutcome::Stored => "stored",
                    SendOutcome::Repeat => "repeat",
                    SendOutcome::Conflict => "conflict",
                    SendOutcome::TooLate => "too-late",
                };
                Ok(json!({"outcome": outcome}))
            }
            "job.result" => {
                let result = job_handle(&client, args).result().wait(time("wait_ms")).await?;
                let text = (!result.is_empty()).then(|| String::from_utf8_lossy(&result));
                Ok(json!({
                    "result": serde_json::from_slice(&result).unwrap_or_else(|_| json!(text)),
                }))
            }
            "schedule.put" => {
                let schedule = client.schedule(text("name"));
                let put = schedule.put(text("calendar"), text("queue"), job_of(args)?);
                let put = put.time_zone(text("time_zone")).grace(time("grace_ms"));
                done(if args["no_overlap"] == true { put.no_overlap() } else { put }.await)
            }
            "schedule.get" => {
                Ok(match in_namespace(&client, args)?.schedule(text("name")).get().await? {
                    Some(it) => {
                        let missed = it.missed.iter().map(|range| {
                            let (first, last) = (range.first_unix_ms, range.last_unix_ms);
                            json!({"first": first, "last": last, "count": range.count})
                        });
                        json!({
                            "calendar": it.calendar, "queue": it.queue, "paused": it.paused,
                            "state": it.state, "missed": missed.collect::<Vec<_>>(),
                        })
                    }
                    None => json!({"calendar": null}),
                })
            }
            "schedule.pause" => done(client.schedule(text("name")).pause().await),
            "schedule.resume" => done(client.schedule(text("name")).resume().await),
            "schedule.delete" => done(client.schedule(text("name")).delete().await),
            "schedule.dismiss" => done(client.schedule(text("name")).dismiss().await),
            "schedule.run_at" => {
                let schedule = client.schedule(text("name"));
                let tick = std::time::UNIX_EPOCH + time("at_unix_ms");
                let job = if args["force"] == true {
                    schedule.force_run_at(tick).await?
                } else {
                    schedule.run_at(tick).await?
                };
                Ok(json!({"id": job.id}))
            }
            "schedule.run" => Ok(json!({"id": client.schedule(text("name")).run().await?.id})),
            "register" => {
                let registry = client.registry();
                let register = registry.register(
                    text("service"),
                    text("instance"),
                    text("address"),
                    number("port").try_into()?,
                );
                let register = tags(args)
                    .fold(register, |it, tag| it.tag(tag))
                    .check(ServiceCheck::ttl(time("ttl_ms")));
                self.keep(call, Handle::Registration(register.await?));
                Ok(json!({}))
            }
            verb @ ("register.health" | "register.end") => {
                let Handle::Registration(registered) = self.take(call)? else {
                    return Err("it is not a registration".into());
                };
                if verb == "register.end" {
                    return done(registered.deregister().await);
                }

                let health = Health::from_str_name(&text("health").to_uppercase());
                let sent = registered.set_health(health.unwrap_or_default(), text("reason")).await;
                self.keep(&json!({"as": call["on"]}), Handle::Registration(registered));
                done(sent)
            }
            "find" => {
                let registry = client.registry();
                let find = tags(args).fold(registry.find(text("service")), |it, tag| it.tag(tag));
                let found = find.await?.instances.into_iter();
                let found = found.map(
                    |it| json!({"instance": it.instance, "address": it.address, "port": it.port}),
                );
                Ok(json!({"instances": found.collect::<Vec<_>>()}))
            }
            _ => Err(UNSUPPORTED.into()),
        }
    }

    fn keep(&self, call: &Value, made: Handle) {
        if let Some(name) = call["as"].as_str() {
            self.made.lock().expect("no panic").insert(name.to_owned(), made);
        }
    }

    fn keep_follower<T: Send + Sync + 'static>(
        &self,
        call: &Value,
        follower: Follower<T>,
        describe: fn(&T) -> Value,
    ) -> Value {
        let followed = Arc::new(Following::start(follower, describe));
        let first = followed.get();
        self.keep(call, Handle::Follower(followed));
        first
    }

    fn follower(&self, call: &Value) -> Result<Arc<dyn Followed>, Failure> {
        match self.made.lock().expect("no panic").get(name(&call["on"])) {
            Some(Handle::Follower(followed)) => Ok(Arc::clone(followed)),
            _ => Err(format!("no follower is named {}", call["on"]).into()),
        }
    }

    fn take(&self, call: &Value) -> Result<Handle, Failure> {
        let made = self.made.lock().expect("no panic").remove(name(&call["on"]));
        made.ok_or_else(|| format!("nothing is named {}", call["on"]).into())
    }

    fn session(&self, on: &Value) -> Result<Session, Failure> {
        match self.made.lock().expect("no panic").get(name(on)) {
            Some(Handle::Session(session)) => Ok(session.clone()),
            _ => Err(format!("no session is named {on}").into()),
        }
    }

    fn fence(&self, on: &Value) -> Result<Fence, Failure> {
        match self.made.lock().expect("no panic").get(name(on)) {
            Some(Handle::Block(fence, _)) => Ok(fence.clone()),
            Some(Handle::Campaign(it)) => Ok(it.state.lock().expect("no panic").fence.clone()),
            _ => Err(format!("no block or campaign is named {on}").into()),
        }
    }

    fn lock(&self, call: &Value) -> Result<Arc<LockGuard>, Failure> {
        match self.made.lock().expect("no panic").get(name(&call["on"])) {
            Some(Handle::Lock(guard)) => Ok(Arc::clone(guard)),
            _ => Err(format!("no lock is named {}", call["on"]).into()),
        }
    }
}

fn name(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Makes the call of `fenced.change`.
async fn change(client: &Client, args: &Value) -> Result<(), Error> {
    let object = name(&args["name"]);
    let job = |key: &Value| match name(key) {
        "" => NewJob::new(""),
        key => NewJob::new("").key(key),
    };

    let changing = async {
        match (name(&args["how"]), args["key"].as_str(), args["merge_key"].as_str()) {
            ("add", ..) => client.counter(object).add(1).await.map(drop),
            ("set", ..) => client.counter(object).set(10).await,
            ("next", ..) => client.sequence(object).next().await.map(drop),
            ("enqueue", _, Some(merge_key)) => {
                client.queue(object).enqueue(NewJob::new("").merge_key(merge_key)).await.map(drop)
            }
            ("enqueue", ..) => client.queue(object).enqueue(job(&args["key"])).await.map(drop),
            ("enqueue_many", ..) => {
                let jobs: Vec<_> = args["keys"].as_array().into_iter().flatten().map(job).collect();
                client.queue(object).enqueue_many(jobs).await.map(drop).map_err(|it| it.error)
            }
            (_, key, _) => {
                let hold = client.reserve(object, 1).hold(Duration::from_secs(600)).renew(false);
                let hold = if let Some(key) = key { hold.key(key) } else { hold };
                hold.await.map(std::mem::forget)
            }
        }
    };
    if args["unfenced"] == true { unfenced(changing).await } else { changing.await }
}

/// Makes the write of `fenced.put`.
async fn write(usual: &Client, args: &Value) -> Result<(), Error> {
    let other = || client(ClientOptions::default());
    let client = if args["other_client"] == true { other()? } else { in_namespace(usual, args)? };
    let (key, value) = (name(&args["key"]).to_owned(), name(&args["value"]).to_owned());

    let writing = async {
        match name(&args["how"]) {
            "delete" => client.delete(key).await.map(drop),
            "update" => client.update(key, |_| Some(value.clone().into())).await.map(drop),
            "txn" => client.transaction().then(Step::put(key, value)).await.map(drop),
            _ => client.put(key, value).await.map(drop),
        }
    };
    if args["unfenced"] == true { unfenced(writing).await } else { writing.await }
}

fn job_handle(client: &Client, args: &Value) -> JobHandle {
    match args["id"].as_str() {
        Some(id) => client.job(id),
        None => client.queue(name(&args["queue"])).job(name(&args["key"])),
    }
}

fn done(result: Result<(), Error>) -> Result<Value, Failure> {
    Ok(result.map(|()| json!({}))?)
}

fn tags(args: &Value) -> impl Iterator<Item = &str> {
    args["tags"].as_array().into_iter().flatten().map(name)
}

/// A job with each option that the arguments have.
fn job_of(args: &Value) -> Result<NewJob, Failure> {
    let mut job = NewJob::new(name(&args["body"]));
    for (option, value) in args.as_object().into_iter().flatten() {
        let number = value.as_i64().unwrap_or(0);
        let time = Duration::from_millis(value.as_u64().unwrap_or(0));
        job = match (option.as_str(), name(value)) {
            ("merge_key", key) => job.merge_key(key),
            ("merge_until", "done") => job.merge_until(MergeScope::UntilDone),
            ("on_duplicate", "replace") => job.on_duplicate(OnDuplicate::ReplacePayload),
            ("on_duplicate", "return") => job.on_duplicate(OnDuplicate::ReturnExisting),
            ("on_duplicate", "error") => job.on_duplicate(OnDuplicate::Error),
            ("on_duplicate", "first") => job.on_duplicate(OnDuplicate::KeepFirst),
            ("key", key) => job.key(key),
            ("at_unix_ms", _) => job.at(UNIX_EPOCH + time),
            ("priority", _) => job.priority(number.try_into()?),
            ("group", group) => job.group(group),
            ("tenant", tenant) => job.tenant(tenant),
            ("max_attempts", _) => job.max_attempts(number.try_into()?),
            ("headers", _) => value
                .as_object()
                .into_iter()
                .flatten()
                .fold(job, |job, it| job.header(it.0, name(it.1))),
            ("visibility_ms", _) => job.visibility(time),
            ("retention_ms", _) => job.retention(time),
            ("expire_after_ms", _) => job.expire_after(time),
            _ => job,
        };
    }
    Ok(job)
}

/// Runs a worker until it is stopped, and records the body of each job whose handler has finished.
fn work(client: &Client, args: &Value) -> Worker {
    let [bodies, traces, errors] = [(); 3].map(|()| Arc::new(Mutex::new(Vec::new())));
    let shared = (Arc::clone(&bodies), Arc::clone(&traces), args.clone(), client.clone());
    let mut queues = args["queues"].as_array().into_iter().flatten().map(name);
    let mut work = client.queue(queues.next().unwrap_or(name(&args["queue"]))).work(move |job| {
        let (bodies, traces, args, client) = shared.clone();
        async move {
            let trace = opentelemetry::Context::current().span().span_context().trace_id();
            traces.lock().expect("no panic").push(trace.to_string());
            let body = job.payload_str().unwrap_or_default();
            for text in args["progress"].as_array().into_iter().flatten() {
                job.report_progress(name(text));
            }
            let handler = Handler { client: client.clone(), job: job.clone() };
            let steps = match args["lock"].as_str() {
                Some(lock) => {
                    let entry = json!({"steps": args["steps"], "around_steps": true});
                    handler.run_locked(lock, &entry).await
                }
                None => handler.run(&args["steps"]).await,
            };
            let values = match steps {
                Err(error) if error.is::<Undone>() => {
                    bodies.lock().expect("no panic").push(body.to_owned());
                    return Ok(json!("declined"));
                }
                steps => steps?,
            };
            let result = match (&args["returns"], args["repeat"].as_u64()) {
                _ if args["returns_tick"] == true => {
                    let tick = job.scheduled_at().unwrap_or(std::time::UNIX_EPOCH);
                    json!(tick.duration_since(std::time::UNIX_EPOCH)?.as_millis())
                }
                (Value::String(text), Some(count)) => text.repeat(count.try_into()?).into(),
                (Value::Null, _) if !values.is_empty() => values.into(),
                (other, _) => other.clone(),
            };
            let work_ms = args["work_ms"]
                .as_u64()
                .filter(|_| args["slow"].as_str().is_none_or(|slow| slow == body));
            let time = Duration::from_millis(work_ms.unwrap_or_default());
            let block = |time| tokio::task::block_in_place(|| std::thread::sleep(time));
            if args["gives_up"] == true {
                while !job.must_stop() && job.check().is_ok() {
                    block(Duration::from_millis(20));
                }
                return Ok(result);
            } else if let Some(key) = args["once"].as_str() {
                let ttl = Duration::from_millis(args["visibility_ms"].as_u64().unwrap_or_default());
                let send = |_| async {
                    block(time);
                    Ok(StoredResult::new("sent"))
                };
                with_settle(client.idempotent("").attempt_ttl(ttl), &args).run(key, send).await?;
            } else if args["ignores_cancel"] == true {
                block(time);
            } else {
                sleep(time).await;
            }
            if let Some(url) = args["url"].as_str() {
                let (status, _) = send(
                    Request::post(url).header("effect-key", job.effect_key()).body(Body::empty())?,
                )
                .await?;
                if !status.is_success() {
                    return Err(format!("the provider responded with {status}").into());
                }
            }
            bodies.lock().expect("no panic").push(body.to_owned());
            if args["fail"] == true {
                Err(Failure::from("it fails, as requested"))
            } else {
                Ok(result)
            }
        }
    });
    work = queues.fold(work, |work, queue| work.also(queue));
    if let Some(slots) = args["concurrency"].as_u64() {
        work = work.concurrency(slots.try_into().expect("a small number"));
    }
    if let Some(ms) = args["job_timeout_ms"].as_u64() {
        work = work.job_timeout(Duration::from_millis(ms));
    }
    if let Some(ms) = args["visibility_ms"].as_u64() {
        work = work.visibility(Duration::from_millis(ms));
    }
    if let Some(ms) = args["grace_ms"].as_u64() {
        work = work.grace(Duration::from_millis(ms));
    }
    let messages = Arc::clone(&errors);
    work = work.on_error(move |error, _| {
        // The error may be one that cannot be printed.
        let message = catch_unwind(AssertUnwindSafe(|| error.to_string())).unwrap_or_default();
        messages.lock().expect("no panic").push(message);
    });

    let (stop, stopped) = oneshot::channel();
    let running =
        tokio::spawn(async move { work.run_until(async { drop(stopped.await) }).await.map(drop) });
    Worker { bodies, traces, errors, stop, running }
}

/// Starts a worker whose jobs describe their own handlers. After SIGTERM, it ends the process.
fn work_on_generated(client: &Client, args: &Value) -> Result<(), Failure> {
    let shared = (client.clone(), name(&args["url"]).to_owned());
    let work = client.queue(name(&args["queue"])).work(move |job| {
        let (client, url) = shared.clone();
        async move {
            let payload = job
                .payload_str()
                .unwrap_or_default()
                .replace("$delivery", &format!("{url}/{}", job.token()));
            let handlers: Value = serde_json::from_str(&payload)?;
            let handler = if job.ended().is_some() { &handlers["cleanup"] } else { &handlers };

            let response = step_work(&client, &handler["effect"], job.effect_key()).await?;
            let steps = match handler["versions"].as_array() {
                Some(versions) => &versions[response.parse::<usize>()?],
                None => &handler["steps"],
            };
            match (Handler { client, job }).run(steps).await {
                Err(error) if error.is::<Undone>() => Ok(json!("declined")),
                values => values.map(Value::from),
            }
        }
    });

    let number = |name: &str| args[name].as_u64().unwrap_or_default();
    let work = args["cleanup_queue"].as_str().into_iter().fold(work, tenure_client::Work::also);
    let work = work
        .concurrency(number("concurrency").try_into()?)
        .visibility(Duration::from_millis(number("visibility_ms")))
        .grace(Duration::from_millis(number("grace_ms")));

    let mut sigterm = signal(SignalKind::terminate())?;
    tokio::spawn(async move {
        let ended = work.run_until(async { _ = sigterm.recv().await }).await;
        std::process::exit(ended.is_err().into());
    });
    Ok(())
}

/// Interprets the lists of steps that describe a job's handler.
#[derive(Clone)]
struct Handler {
    client: Client,
    job: Arc<Delivery>,
}

/// Makes the handler return `declined`, after it has undone its steps.
#[derive(Debug, thiserror::Error)]
#[error("the steps are undone")]
struct Undone;

impl Handler {
    /// Runs a list of steps, and returns their values. It is boxed, because lists can be nested.
    fn run<'a>(&'a self, steps: &'a Value) -> BoxFuture<'a, Result<Vec<Value>, Failure>> {
        Box::pin(async move {
            let mut values = Vec::new();
            for step in steps.as_array().into_iter().flatten() {
                values.push(self.run_entry(step).await?);
            }
            Ok(values)
        })
    }

    async fn run_entry(&self, entry: &Value) -> Result<Value, Failure> {
        if let Some(branches) = entry["join"].as_array() {
            return Ok(self.join(branches, entry["cancels"] == true).await?.into());
        }
        if entry["try"].is_array() {
            return Ok(self.run_or_undo(&entry["try"], &entry["undo"]).await?.into());
        }
        if let Some(lock) = entry["locked"].as_str() {
            return Ok(self.run_locked(lock, entry).boxed().await?.into());
        }
        if let Some(patch) = entry["patched"].as_str() {
            let branch = if self.job.patched(patch).boxed().await? { "then" } else { "otherwise" };
            return Ok(self.run(&entry[branch]).await?.into());
        }
        if let Some(wait) = entry["received"].as_str() {
            let ended = self.job.ended().ok_or("not a cleanup")?;
            return Ok(ended.received_json(wait).boxed().await?.unwrap_or(json!("nothing")));
        }
        if entry["outcome"].is_string() {
            return self.branch_on_outcome(entry).boxed().await;
        }
        if entry["ended"] == true {
            return Ok(self.describe_ended_job());
        }

        if let Some(ms) = entry["pause_ms"].as_u64() {
            sleep(Duration::from_millis(ms)).await;
        } else if let Some(names) = entry["retire"].as_array() {
            let names: Vec<&str> = names.iter().map(name).collect();
            self.job.retire(names).boxed().await?;
        } else if let Some(steps) = entry["ignore"].as_array() {
            self.job.ended().ok_or("not a cleanup")?.ignore(steps.iter().map(name));
        } else if let Some(key) = entry["until_key"].as_str() {
            wait_for_key(&self.client, key).boxed().await?;
        } else if entry["keyed"].is_string() || entry["keyless"].is_string() {
            self.run_keyed(entry).boxed().await?;
        } else {
            return run_and_report(&self.client, &self.job, entry).boxed().await;
        }
        Ok(Value::Null)
    }

    fn describe_ended_job(&self) -> Value {
        let Some(ended) = self.job.ended() else { return Value::Null };
        json!({
            "id": ended.id,
            "queue": ended.queue,
            "cause": ended.cause,
            "reason": ended.reason,
            "effect_key": ended.effect_key,
            "steps": ended.steps,
            "may_have_run": ended.may_have_run,
        })
    }

    async fn branch_on_outcome(&self, entry: &Value) -> Result<Value, Failure> {
        let mut read = self.job.ended().ok_or("not a cleanup")?.outcome(name(&entry["outcome"]));
        if let Some(url) = entry["settle"].as_str().map(str::to_owned) {
            read = read.settle(move |unknown| query_provider(url.clone(), unknown));
        }

        let (value, branch) = match read.await {
            Ok(StepOutcome::Done(result)) => {
                let text = result.map(|result| String::from_utf8_lossy(&result.body).into_owned());
                (json!({ "done": text }), "if_done")
            }
            Ok(StepOutcome::Failed(failure)) => (json!({ "failed": failure.code }), "otherwise"),
            Ok(StepOutcome::NoEffect) => (json!("no-effect"), "otherwise"),
            Err(error) => (catch(&self.client, entry, Err(error)).await?, "otherwise"),
        };
        self.run(&entry[branch]).await?;
        Ok(value)
    }

    async fn join(&self, branches: &[Value], cancels: bool) -> Result<Vec<Vec<Value>>, Failure> {
        if cancels {
            return try_join_all(branches.iter().map(|steps| self.run(steps))).await;
        }

        let spawn = |steps: &Value| {
            let handler = self.clone();
            let steps = steps.clone();
            let task = tokio::spawn(async move { handler.run(&steps).await });
            async { task.await? }
        };
        try_join_all(branches.iter().map(spawn)).await
    }

    async fn run_or_undo(&self, steps: &Value, undo: &Value) -> Result<Vec<Value>, Failure> {
        match self.run(steps).await {
            Err(error) if matches!(error.downcast_ref(), Some(RunError::Failed(_))) => {
                self.run(undo).await?;
                Err(Undone.into())
            }
            values => values,
        }
    }

    async fn run_locked(&self, lock: &str, entry: &Value) -> Result<Vec<Value>, Failure> {
        let session = self.client.session().ttl(Duration::from_secs(600)).await?;
        let mut acquire = session.lock(lock);
        if entry["around_steps"] == true {
            acquire = acquire.around_steps();
        }
        if entry["shared"] == true {
            acquire = acquire.shared();
        }

        let guard = acquire.await?;
        let values = self.run(&entry["steps"]).await;
        guard.release().await?;
        session.end().await?;
        values
    }

    async fn run_keyed(&self, entry: &Value) -> Result<(), Failure> {
        let client = &self.client;
        let key = name(&entry["name"]);
        let call = async {
            match name(&entry["keyed"]) {
                _ if entry["keyless"] == "enqueue" => {
                    drop(client.queue("mails").enqueue(key).await?)
                }
                _ if entry["keyless"] == "counter" => drop(client.counter(key).add(1).await?),
                _ if entry["keyless"] == "put" => drop(client.put(key.to_owned(), "yes").await?),
                _ if entry["keyless"] == "schedule" => drop(client.schedule(key).run().await?),
                _ if entry["keyless"] == "publish" => {
                    let (key, content) = (key.to_owned(), "1".to_owned());
                    client
                        .change(v1::ConfigPublishRequest { key, content, ..Default::default() })
                        .await?;
                }
                _ if entry["keyless"] == "update" => {
                    client.update(key.to_owned(), |_| Some("x".into())).await?;
                }
                "once" => _ = client.idempotent("").run_json(key, |_| async { Ok(()) }).await?,
                "enqueue" => drop(client.queue("mails").enqueue(NewJob::new(key).key(key)).await?),
                "take" => drop(client.pool("stock").take(key, 1).await?),
                _ => client.reserve("stock", 1).key(key).await?.confirm().await?,
            }
            Ok::<(), RunError>(())
        };

        if entry["inside"] == "step" {
            let step = self.job.step(key).on_unknown(OnUnknown::Retry);
            return Ok(step.run_json(|_| async { Ok(call.await?) }).await?);
        }
        Ok(call.await?)
    }
}

/// Runs a step, and tells the provider what the handler has got, if the scenario asks for that.
async fn run_and_report(client: &Client, job: &Delivery, args: &Value) -> Result<Value, Failure> {
    let outcome = run_in_its_place(client, job, args).await;
    let value = catch(client, args, outcome).await?;

    if let Some(url) = args["seen"].as_str() {
        let outcome = if value.is_object() { "failed" } else { name(&value) };
        send(Request::post(format!("{url}{outcome}")).body(Body::empty())?).await?;
    }
    Ok(value)
}

/// Handles a step's error as a careless handler would, if the scenario asks for that.
async fn catch(
    client: &Client,
    args: &Value,
    outcome: Result<Value, RunError>,
) -> Result<Value, RunError> {
    match outcome {
        Ok(value) => Ok(value),
        Err(error) if args["catch"] != true => Err(error),
        Err(RunError::Failed(stored)) => {
            Ok(json!({"type": stored.error_type, "message": stored.message, "code": stored.code}))
        }
        Err(_) => {
            let _ = client.put("compensated", "yes").await;
            Ok("caught".into())
        }
    }
}

async fn run_step_or_wait(
    client: &Client,
    job: &Delivery,
    args: &Value,
) -> Result<Value, RunError> {
    let step_name = name(&args["name"]);
    if let Some(ms) = args["sleep_ms"].as_u64() {
        job.sleep(step_name, Duration::from_millis(ms)).await?;
        return Ok(json!("slept"));
    }
    if let Some(ms) = args["sleep_until_in_ms"].as_i64() {
        let (now, offset) =
            (std::time::SystemTime::now(), Duration::from_millis(ms.unsigned_abs()));
        job.sleep_until(step_name, if ms < 0 { now - offset } else { now + offset }).await?;
        return Ok(json!("slept"));
    }
    if let Some(ms) = args["wait_ms"].as_u64() {
        let value = job.wait_json(step_name, Duration::from_millis(ms)).await?;
        return Ok(value.unwrap_or(json!("timed-out")));
    }
    run_step(client, job, args).await.map(Value::from)
}

/// Runs a step directly, or inside other work.
async fn run_in_its_place(
    client: &Client,
    job: &Delivery,
    args: &Value,
) -> Result<Value, RunError> {
    let running = run_step_or_wait(client, job, args).boxed();
    let Some(inside) = args["inside"].as_str() else { return running.await };

    let ttl = Duration::from_secs(600);
    let work = |_| async { Ok(running.await?) };
    if inside == "step" {
        job.step("outer").attempt_ttl(ttl).run_json(work).await
    } else {
        Ok(client.idempotent("").attempt_ttl(ttl).run_json("outer", work).await?.result)
    }
}

async fn run_step(
    client: &Client,
    job: &Delivery,
    args: &Value,
) -> Result<Option<String>, RunError> {
    let ttl = Duration::from_millis(args["ttl_ms"].as_u64().unwrap_or(600_000));
    let mut step = job.step(name(&args["name"])).attempt_ttl(ttl).on_unknown(on_unknown(args));
    if let Some(period) = retry_period(args) {
        step = step.retry_for(period);
    }
    if let Some(url) = args["settle"].as_str().map(str::to_owned) {
        step = step.settle(move |unknown| query_provider(url.clone(), unknown));
    }
    if args["inserted"] == true {
        step = step.inserted();
    }
    if args["declare"] == "all" {
        step = step.fails_with(|_: &std::io::Error| Some(String::new()));
    } else if args["declare"] == "own" {
        step = step.fails_with(Declined::code);
    } else if args["declare"] == true || args["declare"] == "reject" {
        step = step.fails_with(ProviderError::code);
    }

    let work = |attempt: Attempt| async move {
        while args["awaits_cancel"] == true && !job.is_cancel_requested() {
            sleep(Duration::from_millis(20)).await;
        }

        match step_work(client, args, attempt.effect_key()).await {
            Ok(body) => Ok(Some(body)),
            Err(error) if args["declare"] == "bare" && error.is::<Declined>() => {
                Err(tenure_client::Failure::Final(StoredResult::failure("Reject", "declined", "")))
            }
            Err(error) => Err(tenure_client::Failure::of(error)),
        }
    };
    step.run_json(work).await
}

async fn step_work(client: &Client, args: &Value, effect_key: &str) -> Result<String, Failure> {
    if let Some(gate) = args["gate"].as_str() {
        wait_for_key(client, gate).await?;
        client.put(format!("{gate}/passed"), "yes").await?;
    }

    let request =
        Request::post(name(&args["url"])).header("effect-key", effect_key).body(Body::empty())?;
    let limit = args["timeout_ms"].as_u64().map_or(Duration::MAX, Duration::from_millis);
    let response = timeout(limit, send(request)).await.unwrap_or_else(|late| Err(late.into()));
    let (status, body) = response.map_err(|source| ProviderError { status: 0, source })?;
    if let Some(key) = args["enqueue"].as_str().filter(|_| status.is_success()) {
        client.queue("mails").enqueue(NewJob::new(key).key(key)).await?;
    }

    match (status.as_u16(), args["retry_ms"].as_u64()) {
        _ if args["odd"] == true => Err(OddError.into()),
        (429, Some(ms)) => {
            Err(RetryableError::new("status 429").delay(Duration::from_millis(ms)).into())
        }
        (429, None) => Err(Snooze(Duration::from_millis(100)).into()),
        (200..300, _) if args["value"] == "unstorable" => {
            Ok("x".repeat(tenure_client::BODY_BYTES_MAX + 1))
        }
        (200..300, _) => Ok(body),
        _ => Err(refusal(args, status)),
    }
}

async fn wait_for_key(client: &Client, key: &str) -> Result<(), Error> {
    while client.get(key.to_owned()).await?.is_none() {
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// The error of work whose provider has responded with this status.
fn refusal(args: &Value, status: StatusCode) -> Failure {
    let has_own_error = args["declare"] == "own" || args["declare"] == "bare";
    if has_own_error && status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS {
        return Declined.into();
    }

    // The source is worded like ureq's error.
    let status = status.as_u16();
    ProviderError { status, source: format!("http status: {status}").into() }.into()
}

#[derive(Debug, thiserror::Error)]
#[error("declined")]
struct Declined;

impl Declined {
    fn code(&self) -> Option<String> {
        Some(String::new())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("status {status}")]
struct ProviderError {
    status: u16,
    source: Failure,
}

impl ProviderError {
    fn code(&self) -> Option<String> {
        Some(format!("http_{}", self.status))
    }
}

/// An error that cannot be printed, and is its own source.
#[derive(Debug)]
struct OddError;

impl std::fmt::Display for OddError {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        panic!("this error has no message")
    }
}

impl std::error::Error for OddError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self)
    }
}

fn with_settle(records: Idempotent, args: &Value) -> Idempotent {
    match args["settle"].as_str().map(str::to_owned) {
        Some(url) => records.settle(move |unknown| query_provider(url.clone(), unknown)),
        None => records,
    }
}

fn retry_period(args: &Value) -> Option<Duration> {
    args["retry_for_ms"].as_u64().map(Duration::from_millis)
}

fn on_unknown(args: &Value) -> OnUnknown {
    match name(&args["on_unknown"]) {
        "retry" => OnUnknown::Retry,
        "skip" => OnUnknown::Skip,
        _ => OnUnknown::Ask,
    }
}

/// Calls the payment provider, and returns its response.
async fn charge(args: &Value, attempt: &Attempt) -> Result<(StatusCode, String), Failure> {
    let request = Request::post(name(&args["url"]))
        .header("effect-key", attempt.effect_key())
        .body(Body::empty())?;
    timeout(Duration::from_millis(args["timeout_ms"].as_u64().unwrap_or_default()), send(request))
        .await?
}

/// Asks the payment provider whether it has a charge.
async fn query_provider(url: String, unknown: UnknownOutcome) -> Settlement {
    Ok(
        match send(Request::get(url).header("effect-key", unknown.effect_key).body(Body::empty())?)
            .await?
        {
            (StatusCode::OK, receipt) => {
                Some(Decision::Complete(StoredResult::new(receipt).status(200)))
            }
            (StatusCode::PAYMENT_REQUIRED, _) => Some(Decision::Fail(StoredResult::failure(
                "ProviderError",
                "status 402",
                "http_402",
            ))),
            (status, _) => (status == StatusCode::NOT_FOUND).then_some(Decision::Release),
        },
    )
}

async fn send(request: Request<Body>) -> Result<(StatusCode, String), Failure> {
    let provider = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build_http();
    let (head, body) = provider.request(request).await?.into_parts();
    Ok((head.status, String::from_utf8(to_bytes(Body::new(body), 1 << 20).await?.into())?))
}

/// Sends a request to a web service that has idempotency keys.
async fn pay(client: &Client, args: &Value) -> Result<Value, Failure> {
    let header =
        |request: &Parts, name: &str| request.headers.get(name)?.to_str().ok().map(str::to_owned);
    let keys = match name(&args["profile"]) {
        "webhook" => {
            IdempotencyLayer::webhook(client, move |request, _| header(request, "idempotency-key"))
        }
        _ => IdempotencyLayer::new(client, move |request| header(request, "x-user"))
            .on_unknown(on_unknown(args)),
    };
    let keys = retry_period(args).into_iter().fold(keys, IdempotencyLayer::retry_for);
    let keys = match args["settle"].as_str().map(str::to_owned) {
        Some(url) => keys.settle(move |unknown, _| query_provider(url.clone(), unknown)),
        None => keys,
    };
    let status = StatusCode::from_u16(u16::try_from(args["status"].as_u64().unwrap_or(200))?)?;
    let time = Duration::from_millis(args["work_ms"].as_u64().unwrap_or_default());
    let order = args.clone();
    let handler = move |Extension(attempt): Extension<Attempt>, body: String| async move {
        sleep(time).await;
        let headers = order["headers"].as_object().into_iter().flatten();
        let headers = headers.map(|(header, value)| (header.clone(), name(value).to_owned()));
        let headers = axum::response::AppendHeaders(Vec::from_iter(headers));
        if order["url"].is_null() {
            return (status, headers, body);
        }
        let (status, body) = charge(&order, &attempt)
            .await
            .unwrap_or_else(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()));
        (status, headers, body)
    };
    let mut service: Router =
        Router::new().route("/pay", post(handler)).layer(keys.service("shop"));
    let target = args["query"].as_str().map_or("/pay".to_owned(), |query| format!("/pay?{query}"));
    let mut request = Request::post(target).header("x-user", name(&args["caller"]));
    if let Some(host) = args["host"].as_str() {
        request = request.header("host", host);
    }
    if let Some(key) = args["key"].as_str() {
        request = request.header(IDEMPOTENCY_KEY, key);
    }
    let response = service.call(request.body(Body::from(name(&args["body"]).to_owned()))?).await?;
    let status = response.status().as_u16();
    let replayed = response.headers().contains_key(IDEMPOTENT_REPLAYED);
    let body = to_bytes(response.into_body(), 1 << 20).await?;
    Ok(json!({"status": status, "body": String::from_utf8_lossy(&body), "replayed": replayed}))
}

// ---- Campaigns ----

/// A campaign in the background, and what its work has seen.
#[derive(Default)]
struct Campaign {
    state: Mutex<CampaignState>,
    stop: CancellationToken,
    /// The arguments of `campaign.finish` for the running work.
    finish: watch::Sender<Option<Value>>,
    outcome: watch::Sender<Option<Result<Value, Error>>>,
}

#[derive(Default)]
struct CampaignState {
    terms: Vec<Value>,
    stuck: u32,
    /// The fence of the latest term.
    fence: Fence,
}

impl Campaign {
    fn start(client: Client, args: &Value) -> Arc<Self> {
        let campaign = Arc::<Self>::default();
        let stuck = campaign.clone();
        let candidate = client
            .candidate(name(&args["name"]))
            .value(name(&args["value"]).to_owned())
            .ttl(Duration::from_millis(args["ttl_ms"].as_u64().unwrap_or_default()))
            .priority(args["priority"].as_i64().unwrap_or_default() as i32)
            .lock_delay(Duration::from_millis(args["lock_delay_ms"].as_u64().unwrap_or_default()))
            .on_stuck(move || stuck.state.lock().expect("no panic").stuck += 1);

        let running = campaign.clone();
        let args = args.clone();
        tokio::spawn(async move {
            let work = |term| running.clone().spawn_work(client.clone(), term, args.clone());
            let outcome = candidate.run_as_leader(running.stop.cancelled(), work).await;
            running.outcome.send_replace(Some(outcome.map(Option::unwrap_or_default)));
        });
        campaign
    }

    /// Runs the work in a task, which outlives the campaign's future if it lingers.
    fn spawn_work(
        self: Arc<Self>,
        client: Client,
        term: Term,
        args: Value,
    ) -> impl Future<Output = Result<Value, Error>> {
        self.finish.send_replace(None);
        let entry = json!({"token": term.token(), "told": false, "running": true});
        let fence = term.lock().fence();
        self.state.lock().expect("no panic").fence = fence.clone();
        self.state.lock().expect("no panic").terms.push(entry);

        let task = tokio::spawn(async move {
            let finish = fence.scope(self.work(&client, &term, &args)).await;
            self.note("running", false);
            finish
        });

        // `Protocol` stands for an error of the work itself.
        task.map(|finish| {
            let finish = finish.expect("no panic");
            let error = finish["error"].as_str().map(|message| Error::Protocol(message.to_owned()));
            error.map_or(Ok(finish), Err)
        })
    }

    /// Returns the arguments of `campaign.finish`, or `null` if the term has ended first.
    async fn work(&self, client: &Client, term: &Term, args: &Value) -> Value {
        let writing = async {
            while let Some(key) = args["writes"].as_str() {
                let _ = client.put(key.to_owned(), term.token().to_string()).await;
                sleep(Duration::from_millis(100)).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            finish = self.finished() => return finish,
            () = term.ended() => self.note("told", true),
            never = writing => return never,
        }

        if args["lingers"] == true { self.finished().await } else { Value::Null }
    }

    async fn finished(&self) -> Value {
        let mut receiver = self.finish.subscribe();
        loop {
            let finish =
                receiver.wait_for(Option::is_some).await.expect("the sender is a field").clone();
            let finish = finish.unwrap_or_default();
            let Some(key) = finish["put"].as_str() else { return finish };

            self.finish.send_replace(None);
            let hasty = client(ClientOptions::default().timeout(Duration::from_secs(1)));
            if let Err(error) = hasty.expect("it has worked before").put(key.to_owned(), "x").await
            {
                return json!({"error": format!("the plan was not written: {error}")});
            }
        }
    }

    fn note(&self, field: &str, value: bool) {
        let mut state = self.state.lock().expect("no panic");
        state.terms.last_mut().expect("a term has begun")[field] = value.into();
    }

    async fn run(&self, verb: &str, args: &Value) -> Result<Value, Failure> {
        match verb {
            "campaign.state" => {
                let state = self.state.lock().expect("no panic");
                let ended = self.outcome.borrow().is_some();
                return Ok(json!({"terms": state.terms, "stuck": state.stuck, "ended": ended}));
            }
            "campaign.finish" => drop(self.finish.send_replace(Some(args.clone()))),
            "campaign.stop" => self.stop.cancel(),
            "campaign.wait" => return self.result().await,
            _ => return Err(UNSUPPORTED.into()),
        }
        Ok(json!({}))
    }

    async fn result(&self) -> Result<Value, Failure> {
        let mut outcome = self.outcome.subscribe();
        let outcome = outcome.wait_for(Option::is_some).await?.clone();

        match outcome.expect("it has just been set") {
            Ok(finish) => Ok(json!({"result": finish["result"]})),
            Err(Error::Protocol(message)) => Err(RunError::Work(message.into()).into()),
            Err(error) => Err(error.into()),
        }
    }
}

// ---- Followers ----

/// A follower whose values are JSON.
trait Followed: Send + Sync {
    fn get(&self) -> Value;
    fn changed(&self) -> BoxFuture<'_, Value>;
    fn seen(&self) -> Vec<Value>;
}

struct Following<T> {
    follower: Follower<T>,
    /// The clone that `follow.wait` uses.
    waiter: tokio::sync::Mutex<Follower<T>>,
    seen: Arc<Mutex<Vec<Value>>>,
    describe: fn(&T) -> Value,
}

impl<T: Send + Sync + 'static> Following<T> {
    fn start(follower: Follower<T>, describe: fn(&T) -> Value) -> Self {
        let seen = Arc::new(Mutex::new(vec![describe(&follower.get())]));

        let mut observer = follower.clone();
        let values = Arc::clone(&seen);
        tokio::spawn(async move {
            loop {
                let value = observer.changed().await;
                values.lock().expect("no panic").push(describe(&value));
            }
        });

        Self { waiter: follower.clone().into(), follower, seen, describe }
    }
}

impl<T: Send + Sync> Followed for Following<T> {
    fn get(&self) -> Value {
        json!({"value": (self.describe)(&self.follower.get()), "stale": self.follower.is_stale()})
    }

    fn changed(&self) -> BoxFuture<'_, Value> {
        async {
            let value = self.waiter.lock().await.changed().await;
            (self.describe)(&value)
        }
        .boxed()
    }

    fn seen(&self) -> Vec<Value> {
        self.seen.lock().expect("no panic").clone()
    }
}

fn in_namespace(shared: &Client, args: &Value) -> Result<Client, Error> {
    match args["namespace"].as_str() {
        Some(namespace) => client(ClientOptions::default().namespace(namespace)),
        None => Ok(shared.clone()),
    }
}

async fn settings(shared: &Client, args: &Value) -> Result<Follower<String>, Error> {
    let client = in_namespace(shared, args)?;
    let default = name(&args["default"]).to_owned();
    let mut settings = client.settings(name(&args["name"])).default(default.clone());
    if let Some(file) = args["file"].as_str() {
        settings = settings.cache(file);
    }

    let delay = Duration::from_millis(args["callback_ms"].as_u64().unwrap_or(0));
    let max = args["max"].as_u64();
    let opening = settings.open(move |content| {
        let text = String::from_utf8(content.to_vec())?;
        if text != default {
            std::thread::sleep(delay);
        }
        match max {
            Some(max) if text.parse::<u64>()? > max => Err(format!("it is above {max}").into()),
            _ => Ok(text),
        }
    });
    opening.await
}

fn describe_instances(found: &ServiceInstances) -> Value {
    let described = found.instances.iter().map(|it| {
        let health = it.health.as_str_name().to_lowercase();
        json!({"instance": it.instance, "address": it.address, "port": it.port, "health": health,
            "reason": it.reason})
    });
    described.collect()
}

fn describe_leader(leader: &Option<Leader>) -> Value {
    let described = |it: &Leader| json!({"value": it.value, "token": it.token});
    leader.as_ref().map_or(Value::Null, described)
}

/// The plain call takes a typed request, so the driver knows only the one that the scenarios use.
async fn read(client: &Client, args: &Value) -> Result<Value, Failure> {
    if args["path"] != "services:get" {
        return Err(UNSUPPORTED.into());
    }

    let body = &args["body"];
    let request = v1::ServiceGetRequest {
        service: name(&body["service"]).to_owned(),
        after: body["after"].to_string().trim_matches('"').parse()?,
        wait_ms: body["wait_ms"].as_u64().unwrap_or(0),
        ..Default::default()
    };
    let found = client.read(request).await?.into();
    Ok(json!({"instances": describe_instances(&found)}))
}

// ---- The log ----

/// The client's warnings and errors, and the notices of a follower's or an instance's recovery.
static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct WarningLog;

impl tracing::Subscriber for WarningLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_primitive = metadata.target().starts_with("tenure_client::primitives");
        let lowest = if is_primitive { Level::INFO } else { Level::WARN };
        metadata.is_event() && *metadata.level() <= lowest
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |_: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            line += &format!("{value:?} ");
        });

        eprintln!("{line}");
        WARNINGS.lock().expect("no panic").push(line);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

fn reservation_fields(it: &tenure_wire::tenure::v1::KeyedReservation) -> Value {
    json!({
        "key": it.key, "state": it.state, "quantity": it.quantity, "returned": it.returned,
        "remaining_ms": it.remaining_ms, "effect_key": it.effect_key,
    })
}
