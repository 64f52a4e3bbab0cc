//! Drives a request, a job or a script from its trigger to its end.
//!
//! Whenever the program is quiet, the run does the first of these that applies:
//!
//! 1. It lets a caller try that is due.
//! 2. It waits, if a live process has work.
//! 3. It skips to the next thing that will happen, such as the end of a lease or a backoff.
//! 4. It ends, once the program has been quiet for longer than in its clean run.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use tenure_wire::tenure::v1;
use tokio::time::sleep;

use super::callers::{Caller, Role, Stage};
use super::processes::{ProcessId, Status};
use super::server::Work;
use super::{Run, State, TICK, rounded};
use crate::fields::{excerpt, flatten, parse_body};
use crate::file::Trigger;
use crate::observation::{Mark, Response, ResponseClass};
use crate::plan::{Fault, Site};

/// The program has finished its reaction to an event after this much quiet.
const SETTLED: Duration = Duration::from_millis(30);
/// A provider takes a moment to send its webhook.
const WEBHOOK_SETTLED: Duration = Duration::from_millis(150);
/// The quiet at the end of a run, if the program is known, and if not.
const LINGER: Duration = Duration::from_millis(200);
pub(super) const FIRST_LINGER: Duration = Duration::from_secs(1);
/// A program that has been quiet for this long will not start to serve.
const START_QUIET_MAX: Duration = Duration::from_secs(10);
const START_MAX: Duration = Duration::from_secs(120);
/// A run without any event for this long is stuck, unless `patience` is longer.
pub(super) const STALL_MAX: Duration = Duration::from_secs(35);
const RUN_MAX: Duration = Duration::from_secs(180);
const SKIPS_MAX: usize = 300;
const RESTARTS_MAX: usize = 20;
/// Retries can settle an unknown outcome. After this long, it is left to a person.
const SETTLING_MAX: Duration = Duration::from_hours(2);
/// The states of a job that end by themselves.
const PAUSES: [&str; 6] =
    ["scheduled", "backoff", "snoozed", "sleeping", "waiting", "needs-decision"];

/// What the driver remembers between its steps.
#[derive(Default)]
struct Course {
    skips: usize,
    restarts: usize,
    /// The orders that are jobs, each with its end if it has one.
    jobs: Vec<(String, Option<Response>)>,
    unknown_since: Option<Duration>,
}

enum Next {
    Wait,
    Skip { time: Duration, reason: String },
    End,
    Stuck(String),
}

impl Run {
    pub(super) async fn drive_order(&'static self) -> Result<()> {
        self.start_program().await?;

        let mut course = Course::default();
        self.lock().is_triggered = true;
        self.place_order(&mut course, 0).await?;
        self.await_end(&mut course).await?;

        // Some faults follow a clean run.
        let is_due = self.plan.point.is_none() && self.lock().seen.stuck.is_none();
        if let Some(fault) = self.plan.fault.filter(|_| is_due) {
            self.lock().seen.has_struck = true;
            match fault {
                Fault::LateRepeat => self.sit_out(self.file.forgets().unwrap_or_default()).await?,
                Fault::Restore => self.restore().await?,
                _ => {}
            }
            self.place_order(&mut course, usize::from(fault == Fault::SecondOrder)).await?;
            self.await_end(&mut course).await?;
        }

        let needs_decision = self.work().await?.needs_decision();
        if needs_decision {
            self.tell("Tenure", Mark::Plain, "lists an unknown outcome");
        }
        let user_state = self.user_state().await?;

        let seen = &mut self.lock().seen;
        seen.responses.extend(course.jobs.into_iter().filter_map(|(_, end)| end));
        seen.has_unknown_outcome |= needs_decision;
        seen.state = user_state;
        Ok(())
    }

    // ---- The start ----

    /// Starts all commands but a script, and waits until they are ready.
    async fn start_program(&'static self) -> Result<()> {
        let known = self.plan.profile.clone().unwrap_or_default();
        self.lock().seen.profile = known.clone();

        let first = usize::from(matches!(self.file.trigger, Trigger::Script));
        let spare = known.endpoint.filter(|_| self.plan.fault == Some(Fault::Duplicate));
        for command in (first..self.file.commands.len()).chain(spare) {
            let process = self.start(command, 0).await?;
            if self.file.commands.len() > 1 {
                self.tell_of(
                    process,
                    Mark::Plain,
                    format!("runs `{}`", excerpt(&self.file.commands[command], 50)),
                );
            }
        }

        loop {
            sleep(TICK).await;
            self.probe_endpoints().await?;

            let state = &mut *self.lock();
            for process in &state.processes {
                if let Status::Exited(code @ 1..) = process.status {
                    bail!(
                        "`{}` has exited with {code} at its start",
                        self.file.commands[process.command]
                    );
                }
            }

            let Some(missing) = self.missing_for_start(state) else { return Ok(()) };
            let has_processes = state.live_processes().next().is_some();
            if !has_processes
                || state.quiet > START_QUIET_MAX.max(self.file.patience)
                || self.began.elapsed() > START_MAX
            {
                bail!(missing);
            }
        }
    }

    /// Returns what the program must still do. The first run learns what each command does.
    fn missing_for_start(&self, state: &mut State) -> Option<String> {
        let profile = &mut state.seen.profile;
        let live = || state.processes.iter().filter(|process| process.is_alive());
        let is_learning = self.plan.profile.is_none();
        if is_learning {
            profile.endpoint = live().find(|it| it.front_port.is_some()).map(|it| it.command);
            profile.workers.extend(live().filter(|it| !it.queues.is_empty()).map(|it| it.command));
        }

        let mut endpoints = live().filter(|it| Some(it.command) == profile.endpoint).peekable();
        let is_listening =
            endpoints.peek().is_some() && endpoints.all(|it| it.front_port.is_some());
        if self.file.needs_endpoint() && !is_listening {
            return Some(
                "the program does not listen on 127.0.0.1:$PORT. It must read its port from \
                the variable PORT, and stay in the foreground"
                    .to_owned(),
            );
        }
        if let Trigger::Job { queue, .. } = &self.file.trigger
            && !live().any(|process| process.queues.contains(queue))
        {
            let others = Vec::from_iter(
                profile.served_queues.iter().map(|it| format!(", only for those of `{it}`")),
            );
            return Some(format!(
                "the program asks for no jobs of `{queue}`{}. `run` must start its worker, which must \
                 find the server through TENURE_ENDPOINTS",
                others.first().map_or("", String::as_str)
            ));
        }

        let has_task = |it: &super::Process| it.front_port.is_some() || !it.queues.is_empty();
        let is_worker_missing =
            live().any(|it| profile.workers.contains(&it.command) && it.queues.is_empty());
        let quiet = if is_learning && !live().all(has_task) { FIRST_LINGER } else { SETTLED };
        let is_ready = !is_worker_missing && (state.quiet >= quiet || state.processes.is_empty());
        (!is_ready).then(|| "a command of `run` does not get ready".to_owned())
    }

    async fn probe_endpoints(&self) -> Result<()> {
        let endpoint = self.plan.profile.as_ref().map(|profile| profile.endpoint);
        let may_listen = |command: usize| endpoint.is_none_or(|known| known == Some(command));
        let candidates = Vec::from_iter(
            self.lock().live_processes().filter(|(_, it)| may_listen(it.command)).map(|(id, _)| id),
        );

        for process in candidates.into_iter().filter(|_| self.file.needs_endpoint()) {
            self.probe(process).await?;
        }
        Ok(())
    }

    async fn place_order(&self, course: &mut Course, order: usize) -> Result<()> {
        let Trigger::Job { queue, payload } = &self.file.trigger else {
            self.add_customer(order);
            return Ok(());
        };

        let key = self.ids[order].clone();
        let job = v1::NewJob { payload: payload.replace("$ID", &key), key, ..Default::default() };
        let request =
            v1::EnqueueRequest { queue: queue.clone(), jobs: vec![job], ..Default::default() };
        self.tell("Tenure", Mark::Plain, format!("has a job in `{queue}`"));

        let added = self.server().call(request).await?.jobs;
        course.jobs.extend(added.into_iter().map(|job| (job.id, None)));
        Ok(())
    }

    // ---- The course ----

    async fn await_end(&'static self, course: &mut Course) -> Result<()> {
        let deadline = Instant::now() + RUN_MAX + self.file.patience;
        loop {
            sleep(TICK).await;
            self.deliver_late_call();
            self.replace_processes(course).await?;
            self.probe_endpoints().await?;
            self.send_due_requests().await?;

            let next = if course.restarts > RESTARTS_MAX {
                Next::Stuck("the program crashes again and again".to_owned())
            } else if course.skips > SKIPS_MAX || Instant::now() > deadline {
                Next::Stuck("the work never ends".to_owned())
            } else if self.time_since_event() > STALL_MAX.max(self.file.patience * 2) {
                Next::Stuck(self.describe_stall(course))
            } else {
                self.next_step(course).await?
            };

            match next {
                Next::Wait => {}
                Next::Skip { time, reason } => {
                    course.skips += 1;
                    self.tell("time", Mark::Wait, format!("{} later{reason}", rounded(time)));
                    self.skip(time).await?;
                    self.lock().renew_patience();
                }
                Next::End => return Ok(()),
                Next::Stuck(what) => {
                    self.lock().seen.stuck = Some(what);
                    return Ok(());
                }
            }
        }
    }

    /// Does what a supervisor would. A command that only prepares something may end with 0.
    async fn replace_processes(&'static self, course: &mut Course) -> Result<()> {
        let is_script =
            |command: usize| command == 0 && matches!(self.file.trigger, Trigger::Script);
        let count = self.lock().processes.len();

        for id in 0..count {
            let (command, status) = {
                let mut state = self.lock();
                if state.is_serving(id) && self.file.gate.is_none() {
                    continue; // In the story, its caller notices first.
                }

                let process = &mut state.processes[id];
                let had_task = process.front_port.is_some() || !process.queues.is_empty();
                let is_finished = is_script(process.command)
                    || (process.status == Status::Exited(0) && !had_task);
                if !process.is_buried
                    || is_finished
                    || std::mem::replace(&mut process.is_replaced, true)
                {
                    continue;
                }
                (process.command, process.status)
            };

            if let Status::Exited(code) = status {
                self.tell_of(id, Mark::Fault, format!("exits with {code}"));
            }
            course.restarts += 1;
            let successor: ProcessId = self.start(command, 0).await?;
            self.tell_of(successor, Mark::Plain, "starts in its place");
        }
        Ok(())
    }

    async fn send_due_requests(&'static self) -> Result<()> {
        let now = self.now();
        let is_ready = |state: &State, caller: &Caller| {
            // A held call waits for the first try of these.
            let is_early =
                caller.role == Role::Webhook && self.plan.fault == Some(Fault::EarlyWebhook);
            let is_awaited =
                caller.tries == 0 && (is_early || matches!(caller.role, Role::Duplicate(_)));
            let quiet = if caller.role == Role::Webhook { WEBHOOK_SETTLED } else { SETTLED };

            let is_due = match caller.stage {
                Stage::Due(at) => at <= now,
                Stage::Patient(at) => at <= Instant::now(),
                _ => false,
            };
            is_due && (is_awaited || state.is_settled(quiet))
        };

        let ready = {
            let state = self.lock();
            state.callers.iter().position(|caller| is_ready(&state, caller))
        };
        match ready {
            Some(caller) => self.send(caller).await,
            None => Ok(()),
        }
    }

    async fn next_step(&self, course: &mut Course) -> Result<Next> {
        if !self.lock().is_settled(SETTLED) {
            return Ok(Next::Wait);
        }
        let work = self.work().await?;
        self.read_jobs(course, &work).await?;

        let now = self.now();
        let state = self.lock();
        let is_served = |job: &&v1::Job| state.seen.profile.served_queues.contains(&job.queue);
        let has_work = work.leases().any(|lease| !state.orphans.contains(&lease.token))
            || work.jobs.iter().filter(is_served).any(|job| job.state == "ready");
        if has_work || !state.is_settled(SETTLED) {
            return Ok(Next::Wait);
        }

        // What Tenure waits for. All leases of a dead process end together.
        let unknown_since =
            course.unknown_since.take().or(Some(now)).filter(|_| work.needs_decision());
        course.unknown_since = unknown_since;
        let is_left_to_person = unknown_since.is_some_and(|since| now > since + SETTLING_MAX);
        let lease =
            work.leases().map(|lease| (lease.remaining, ", the lease has ended".to_owned())).max();
        let pauses = work.jobs.iter().filter(is_served).filter(|job| {
            PAUSES.contains(&job.state.as_str()) && job.remaining_ms > 0 && !is_left_to_person
        });
        let pauses =
            pauses.map(|job| (Duration::from_millis(job.remaining_ms), describe_pause(job)));
        let of_tenure = pauses.chain(lease).min();

        // An open request may wait for Tenure, but for nothing else that can be skipped.
        if of_tenure.is_none() && state.callers.iter().any(Caller::is_open) {
            return Ok(Next::Wait);
        }
        let dues = state.callers.iter().filter_map(|caller| match caller.stage {
            Stage::Due(at) => Some(at),
            _ => None,
        });
        let of_others = dues
            .map(|at| at.saturating_sub(now))
            .chain(state.ledger.next_arrival().map(|at| at.saturating_sub(state.skipped)))
            .map(|time| (time, String::new()));

        Ok(match of_others.chain(of_tenure).min() {
            Some((Duration::ZERO, reason)) if reason.is_empty() => Next::Wait,
            Some((time, reason)) => Next::Skip { time: time + Duration::from_millis(1), reason },
            None => self.ending(&state, course, &work),
        })
    }

    /// Nothing is left to skip to.
    fn ending(&self, state: &State, course: &Course, work: &Work) -> Next {
        let is_unknown = work.needs_decision() || state.seen.has_unknown_outcome;
        let has_stage =
            |wanted: fn(&Stage) -> bool| state.callers.iter().position(|it| wanted(&it.stage));
        if !is_unknown && has_stage(|stage| matches!(stage, Stage::Patient(_))).is_some() {
            return Next::Wait;
        }

        // The program may still be about to do something, such as a poll of its outbox.
        let mut responses =
            state.seen.responses.iter().chain(course.jobs.iter().flat_map(|(_, end)| end));
        let is_success = responses.all(|response| response.class == ResponseClass::Success);
        let lacks_effects =
            is_success && !is_unknown && state.ledger.effects().len() < self.plan.expected_effects;
        let awaits_poll = !state.seen.has_struck
            && self
                .plan
                .point
                .as_ref()
                .is_some_and(|point| matches!(point.site, Site::Port { .. }));
        let exhausted = has_stage(|stage| *stage == Stage::Exhausted);

        let linger = match &self.plan.profile {
            Some(profile) => LINGER + profile.pause.mul_f32(1.5),
            None => FIRST_LINGER,
        };
        let is_incomplete = (lacks_effects && exhausted.is_none()) || awaits_poll;
        let since_event = self.began.elapsed().saturating_sub(state.last_event);
        if state.longest_quiet < linger || (is_incomplete && since_event < self.file.patience) {
            return Next::Wait;
        }

        // A provider gives its webhook up, and then the effects show what is lost.
        let counts = |caller: &usize| self.plan.fault.is_none() || !state.is_webhook(*caller);
        match exhausted.filter(counts) {
            Some(caller) => {
                Next::Stuck(format!("{} every time", state.callers[caller].last_failure))
            }
            None if course.jobs.iter().any(|(_, end)| end.is_none()) && !is_unknown => {
                Next::Stuck("the job does not end".to_owned())
            }
            None => Next::End,
        }
    }

    /// Notes how the orders that are jobs have ended, before a skip lets their results expire.
    async fn read_jobs(&self, course: &mut Course, work: &Work) -> Result<()> {
        for (id, end) in course.jobs.iter_mut().filter(|(_, end)| end.is_none()) {
            let class =
                match work.jobs.iter().find(|job| job.id == *id).map(|job| job.state.as_str()) {
                    Some("done") | None => ResponseClass::Success,
                    Some("dead" | "cancelled") => ResponseClass::Refusal,
                    Some(_) => continue,
                };

            // A queue may keep no finished jobs.
            let job = self
                .server()
                .call(v1::JobGetRequest { id: id.clone(), ..Default::default() })
                .await;
            let job = job.ok().and_then(|reply| reply.job).unwrap_or_default();
            let status = if job.state.is_empty() { "done" } else { &job.state };
            let detail = if class == ResponseClass::Success { &job.result } else { &job.reason };
            let description = match self.excerpt(detail) {
                detail if detail.is_empty() => format!("the job is {status}"),
                detail => format!("the job is {status} ({detail})"),
            };

            self.tell("Tenure", Mark::Plain, description.clone());
            let fields = flatten(&parse_body("", job.result.as_bytes()));
            *end = Some(Response { class, status: status.to_owned(), fields, description });
        }
        Ok(())
    }

    fn describe_stall(&self, course: &Course) -> String {
        let what = if self.lock().callers.iter().any(Caller::is_open) {
            "the program has not responded"
        } else if course.jobs.iter().any(|(_, end)| end.is_none()) {
            "the job has made no progress"
        } else {
            "the program has neither finished its work nor made a call"
        };
        format!("{what} for {}", rounded(self.time_since_event()))
    }
}

impl State {
    fn is_settled(&self, quiet: Duration) -> bool {
        self.open_calls == 0 && !self.is_burying() && self.quiet >= quiet
    }

    /// A skip may have brought the program further, so its callers get their patience again.
    fn renew_patience(&mut self) {
        for caller in &mut self.callers {
            caller.patient_since = None;
            if caller.stage == Stage::Exhausted {
                caller.stage = Stage::Patient(Instant::now());
            }
        }
    }
}

fn describe_pause(job: &v1::Job) -> String {
    match job.state.as_str() {
        "waiting" => ", the job's wait has timed out",
        "sleeping" => ", the job wakes up",
        "scheduled" => ", a job is due",
        _ => ", the job runs again",
    }
    .to_owned()
}
