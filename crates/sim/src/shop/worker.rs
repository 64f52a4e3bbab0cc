//! The workers, as `clients/README.md` describes them: deliveries, steps, waits and reports.

use std::cell::Cell;
use std::rc::Rc;

use tenure_machine::RuleErrorCode::{InFlight, Invalid, NeedsReconcile, Quota};
use tenure_machine::v1;

use super::client::{Attempt, Client, Error, Outcome, Policy, describe, value_of};
use super::cluster::fact;
use super::events::Event;
use super::program::{self, QUEUES};
use super::scheduler::{Process, Signal};
use super::{HOUR, SECOND, Shop};
use crate::state::message;

/// Hands the ready jobs to two workers.
///
/// Long polls would fill the year with calls. So would a job that is put back for days, and the
/// workers therefore slow down until a job makes progress again.
pub(super) async fn dispatch(shop: &Rc<Shop>) {
    let pause = Rc::new(Cell::new(0));
    loop {
        if !shop.can_deliver() {
            shop.tasks.wait_for(Signal::JobIsReady).await;
        }
        shop.tasks.sleep(pause.get()).await;
        pause.update(|pause| (2 * pause + SECOND / 10).min(HOUR));

        let mut workers = [Process::Worker(0), Process::Worker(1)];
        workers.rotate_left(usize::from(shop.one_in(2)));
        let worker = workers.into_iter().find(|it| shop.tasks.frozen_until(*it).is_none());
        if worker.is_none() {
            shop.announce(Event::Freeze, "both workers are frozen");
        }
        let Some(worker) = worker.filter(|_| shop.can_deliver()) else { continue };

        let receive = message!(
            ReceiveRequest,
            queues: QUEUES.map(str::to_owned), max: 20u32, worker: format!("{worker:?}")
        );
        for job in shop.write(receive).map(|reply| reply.jobs).unwrap_or_default() {
            let mut client = Client::new(shop, worker, Some(shop.order_of_delivery(&job)));
            client.job = Some(job);

            let pause = pause.clone();
            client.spawn(async move |client| {
                let outcome = program::handle(client).await;
                if !client.finish(outcome).await {
                    pause.set(0);
                }
            });
        }
    }
}

impl Client {
    pub(super) fn delivery(&self) -> &v1::DeliveredJob {
        self.job.as_ref().expect("this is a handler")
    }

    /// Reports the handler's outcome. Returns whether the job was put back without progress.
    async fn finish(&self, outcome: Outcome<&str>) -> bool {
        let v1::DeliveredJob { id, token, .. } = self.delivery();
        let release = message!(JobReleaseRequest, id: id, token: *token);
        let nack = message!(NackRequest, id: id, token: *token);

        let error = match outcome {
            Ok(result) => {
                let receipt = message!(JobReceipt, id: id, token: *token, result: result);
                let ack = || {
                    let reply =
                        self.shop.write(message!(AckRequest, receipts: [receipt.clone()]))?;
                    self.shop.log_progress(self.delivery(), true);
                    Ok(reply)
                };
                let reply = self.send(true, ack).await;
                let error = reply.err();
                self.log(|| format!("acknowledges `{result}`: {:?}", error.as_ref().map(describe)));
                return false;
            }
            Err(Error::Refused(refusal)) if fact(&refusal, "step").is_some() => {
                self.log(|| format!("{:.120}", refusal.reason));
                Error::Blocked { awaits_decision: refusal.code == NeedsReconcile }
            }
            Err(error) => error,
        };

        let reply = match error {
            Error::Suspended => self.call(v1::JobReleaseRequest { suspend: true, ..release }).await,
            Error::Blocked { awaits_decision } => {
                self.call(v1::JobReleaseRequest { awaits_decision, ..release }).await
            }
            Error::Failed => self.call(v1::NackRequest { dead: true, ..nack }).await,
            _ if error.is(Invalid) => {
                self.call(v1::NackRequest { dead: true, mistake: true, ..nack }).await
            }
            _ => self.call(nack).await,
        };
        self.log(|| {
            let state = reply.map_or_else(|error| describe(&error), |reply| reply.state);
            format!("reports {}: {state}", describe(&error))
        });
        matches!(error, Error::Blocked { .. })
    }

    pub(super) async fn step(
        &self,
        name: &str,
        policy: Policy,
        work: impl AsyncFnOnce(&Attempt<'_>) -> Outcome<&'static str>,
    ) -> Outcome<Option<String>> {
        let job = self.delivery();
        let begin = message!(
            IdempotencyBeginRequest,
            scope: &job.step_scope, key: format!("{name}@{}", job.effect_key),
            job_id: &job.id, job_token: job.token
        );

        self.run_once(begin, policy, work).await.map_err(|error| match error {
            _ if error.is(NeedsReconcile) && policy == Policy::Settle => {
                Error::Blocked { awaits_decision: false }
            }
            _ => as_blocked(error),
        })
    }

    /// Returns the value, or `None` after the timeout.
    pub(super) async fn wait(&self, name: &str, timeout: u64) -> Outcome<Option<String>> {
        self.suspend(message!(JobWaitRequest, name: name, timeout_ms: timeout)).await
    }

    pub(super) async fn sleep(&self, name: &str, ms: u64) -> Outcome {
        self.suspend(message!(JobWaitRequest, name: name, timeout_ms: ms, sleep: true)).await?;
        Ok(())
    }

    async fn suspend(&self, wait: v1::JobWaitRequest) -> Outcome<Option<String>> {
        let (job, name) = (self.delivery(), wait.name.clone());
        let wait = v1::JobWaitRequest { id: job.id.clone(), token: job.token, ..wait };
        let reply = self.call(wait).await.map_err(as_blocked)?;

        self.log(|| format!("the wait `{name}` is {} {}", reply.state, reply.value));
        match &*reply.state {
            "pending" => Err(Error::Suspended),
            state => Ok((state == "received").then_some(reply.value)),
        }
    }

    pub(super) async fn patched(&self, name: &str) -> Outcome<bool> {
        let job = self.delivery();
        let patch = message!(JobPatchRequest, id: &job.id, token: job.token, name: name);
        let reply = self.call(patch).await.map_err(as_blocked)?;
        self.log(|| format!("the patch `{name}` is {}", reply.patched));
        Ok(reply.patched)
    }

    pub(super) async fn retire(&self, name: &str) -> Outcome {
        let job = self.delivery();
        let names = [name.to_owned()];
        let retire = message!(JobRetireRequest, id: &job.id, token: job.token, names: names);
        self.call(retire).await.map(drop).map_err(as_blocked)
    }

    /// In a cleanup: the value of the ended job's step, or `None` if that has had no effect.
    pub(super) async fn outcome(&self, name: &str, policy: Policy) -> Outcome<Option<String>> {
        let job = self.delivery();
        let mut request = message!(StepOutcomeRequest, id: &job.id, token: job.token, name: name);
        let mut reply = self.call(request.clone()).await.map_err(as_blocked)?;

        let has_settle = policy == Policy::Settle;
        if let Some(record) = reply.record.as_ref().filter(|_| has_settle)
            && let Some(decision) = self.find_out(&record.effect_key, record.since_ms)
        {
            let attempt = record.attempt;
            let decision =
                message!(IdempotencyReconcileRequest, attempt: attempt, decision: decision);
            request.decision = Some(decision.into());
            reply = self.call(request).await.map_err(as_blocked)?;
        }

        self.log(|| format!("the outcome of `{name}` is {}", reply.outcome));
        match &*reply.outcome {
            "done" => Ok(Some(reply.result.and_then(value_of).unwrap_or_default())),
            "unknown" => Err(Error::Blocked { awaits_decision: !has_settle }),
            _ => Ok(None),
        }
    }
}

/// A step or a wait that cannot begin yet costs its job no attempt.
fn as_blocked(error: Error) -> Error {
    if error.is(InFlight) || error.is(Quota) {
        Error::Blocked { awaits_decision: false }
    } else {
        error
    }
}
