//! Those who send requests to the program: its customer, and the providers with their webhooks.
//!
//! A caller that gets no final response tries again at once, after 59 s, and after an hour. Those
//! waits are skipped. For `patience`, it then keeps trying in real time, because the program may
//! have a clock of its own. A script is a request too: its response is its exit code.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use http::header;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;

use super::processes::{self, ProcessId, Status};
use super::providers::BODY_BYTES_MAX;
use super::{Run, State, random_bytes};
use crate::fields::{flatten, parse_body};
use crate::file::{Request, RouteId, Trigger};
use crate::observation::{Mark, Response, ResponseClass};
use crate::plan::Fault;

/// The second of these comes just before a late effect.
const RETRY_AGES: [Duration; 3] =
    [Duration::ZERO, Duration::from_secs(59), Duration::from_hours(1)];
const PATIENT_INTERVAL: Duration = Duration::from_millis(250);
const WEBHOOK_DELAY: Duration = Duration::from_hours(1);
/// Besides a 5xx, these ask for a retry.
const RETRY_STATUSES: [u16; 5] = [202, 408, 409, 425, 429];

pub(super) struct Caller {
    pub(super) role: Role,
    /// `None` for a script.
    request: Option<Request>,
    /// The index of its `$ID`.
    order: usize,
    pub(super) stage: Stage,
    pub(super) tries: usize,
    first_failure: Option<Duration>,
    /// When its first try in real time was sent.
    pub(super) patient_since: Option<Instant>,
    pub(super) last_failure: String,
    /// For a duplicate: whether its first effect is held, and whether the original runs again.
    pub(super) is_held: bool,
    pub(super) is_overlap_over: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Customer,
    Webhook,
    /// The request of the caller with this index, at a second process.
    Duplicate(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// It tries at this time of the run, which may be skipped to.
    Due(Duration),
    /// It tries at this real time.
    Patient(Instant),
    /// It has tried for `patience`.
    Exhausted,
    Open(ProcessId),
    Done,
}

impl Caller {
    fn new(role: Role, request: Option<Request>, order: usize, due: Duration) -> Self {
        Self {
            role,
            request,
            order,
            stage: Stage::Due(due),
            tries: 0,
            first_failure: None,
            patient_since: None,
            last_failure: String::new(),
            is_held: false,
            is_overlap_over: false,
        }
    }

    pub(super) fn process(&self) -> Option<ProcessId> {
        if let Stage::Open(process) = self.stage { Some(process) } else { None }
    }

    pub(super) fn is_open(&self) -> bool {
        self.process().is_some()
    }
}

impl State {
    pub(super) fn is_serving(&self, process: ProcessId) -> bool {
        self.callers.iter().any(|caller| caller.process() == Some(process))
    }

    /// Adds a second copy of the request that a process is serving, and returns its index.
    pub(super) fn add_duplicate(&mut self, process: ProcessId) -> Option<usize> {
        let index = self.callers.iter().rposition(|caller| caller.process() == Some(process))?;
        let Caller { request, order, .. } = &self.callers[index];
        self.callers.push(Caller::new(
            Role::Duplicate(index),
            request.clone(),
            *order,
            Duration::ZERO,
        ));
        Some(self.callers.len() - 1)
    }

    pub(super) fn is_webhook(&self, caller: usize) -> bool {
        match self.callers[caller].role {
            Role::Duplicate(original) => self.is_webhook(original),
            role => role == Role::Webhook,
        }
    }

    fn actor(&self, caller: usize) -> &'static str {
        match self.callers[caller] {
            Caller { role: Role::Duplicate(_), .. } => "duplicate",
            Caller { role: Role::Webhook, .. } => "webhook",
            Caller { request: None, .. } => "script",
            Caller { order: 0, .. } => "customer",
            _ => "customer 2",
        }
    }
}

impl Run {
    pub(super) fn add_customer(&self, order: usize) {
        let request = match &self.file.trigger {
            Trigger::Request(request) => Some(request.clone().with("$ID", &self.ids[order])),
            _ => None,
        };
        self.lock().callers.push(Caller::new(Role::Customer, request, order, Duration::ZERO));
    }

    /// Announces an effect, if its route has a webhook.
    pub(super) fn send_webhook(&self, route: RouteId, object: &Value, fault: Option<Fault>) {
        let Some(template) = &self.file.routes[route].webhook else { return };
        let order =
            usize::from(self.plan.fault == Some(Fault::SecondOrder) && self.lock().seen.has_struck);
        let request = template
            .clone()
            .with("$ID", &self.ids[order])
            .with("$EVENT", &format!("event_{}", hex::encode(random_bytes::<8>())))
            .with("$EFFECT", object["id"].as_str().unwrap_or_default())
            .with("$OBJECT", &object.to_string());

        let now = self.now();
        let times = match fault {
            Some(Fault::LateWebhook) => vec![now + WEBHOOK_DELAY],
            Some(Fault::WebhookTwice) => vec![now, now + WEBHOOK_DELAY],
            _ => vec![now],
        };
        let webhook = |due| Caller::new(Role::Webhook, Some(request.clone()), order, due);
        self.lock().callers.extend(times.into_iter().map(webhook));
    }

    /// Begins a caller's next try, unless no process is ready for it.
    pub(super) async fn send(&'static self, index: usize) -> Result<()> {
        let (request, order) = {
            let caller = &self.lock().callers[index];
            (caller.request.clone(), caller.order)
        };
        let (process, port) = match request {
            Some(_) => match self.endpoint_for(index) {
                Some(endpoint) => endpoint,
                None => return Ok(()),
            },
            None => (self.start(0, order).await?, 0),
        };

        let (actor, is_repeat) = {
            let mut state = self.lock();
            let caller = &mut state.callers[index];
            if let Stage::Patient(_) = caller.stage {
                caller.patient_since.get_or_insert_with(Instant::now);
            }
            caller.stage = Stage::Open(process);
            caller.tries += 1;
            let is_repeat = caller.tries > 1;
            (state.actor(index), is_repeat)
        };

        let (again, name) = (if is_repeat { " again" } else { "" }, processes::name(process));
        let text = match &request {
            Some(request) => format!(
                "sends {} {}{again} to {name}",
                request.method,
                self.excerpt(&request.target)
            ),
            None => format!("runs{again} as {name}"),
        };
        self.tell(actor, Mark::Plain, text);

        tokio::spawn(async move {
            let sent = Instant::now();
            let result = match request {
                Some(request) => self.await_response(index, &request, port).await,
                None => self.await_script(process).await,
            };
            if let Err(error) = self.abandon_gate_leases(index).await {
                self.refuse(format!("{error:#}"));
            }
            self.end_try(index, sent, result);
        });
        Ok(())
    }

    /// After an error, the gate lets its lease run out, in case the program is still working.
    async fn abandon_gate_leases(&self, caller: usize) -> Result<()> {
        if self.file.gate.is_none() {
            return Ok(());
        }
        let records = self.work().await?.records;

        let state = &mut *self.lock();
        let mut others = state.callers.iter().enumerate().filter(|(index, _)| *index != caller);
        if !others.any(|(_, other)| other.is_open()) {
            let of_gate =
                records.iter().filter(|it| it.scope.starts_with(tenure_gate::SCOPE_PREFIX));
            state.orphans.extend(of_gate.map(|record| record.attempt));
        }
        Ok(())
    }

    /// A duplicate goes to the second process, and all else to the first that is alive.
    fn endpoint_for(&self, caller: usize) -> Option<(ProcessId, u16)> {
        let state = self.lock();
        let endpoints = state
            .live_processes()
            .filter(|(_, it)| Some(it.command) == state.seen.profile.endpoint);
        let mut endpoints = endpoints.filter_map(|(id, process)| Some((id, process.front_port?)));

        match state.callers[caller].role {
            Role::Duplicate(_) => endpoints.last(),
            _ => endpoints.next(),
        }
    }

    /// Returns the final response, or what the caller got instead.
    async fn await_response(
        &self,
        index: usize,
        request: &Request,
        port: u16,
    ) -> Result<Response, String> {
        let (head, body) =
            exchange(request, port).await.map_err(|_| "gets no response".to_owned())?;
        let status = head.status.as_u16();
        let mut fields = flatten(&parse_body("", &body));

        // A story shows the gist of a problem document, and nothing of a page.
        let body = String::from_utf8_lossy(&body);
        let problem =
            fields.get("type").and_then(|kind| kind.strip_prefix("urn:tenure:idempotency:"));
        let title = fields.get("title").filter(|_| status >= 400).map(String::as_str);
        let gist = problem.or(title).unwrap_or(&body);
        let gist = if gist.trim_start().starts_with('<') { "" } else { gist };
        let text = format!("gets {status} {}", self.excerpt(gist)).trim_end().to_owned();

        let is_webhook = self.lock().is_webhook(index);
        if !is_webhook {
            self.lock().seen.ends_with_202 = status == 202;
        }

        let class = match status {
            202 if self.plan.is_202_final => ResponseClass::Success,
            200..300 if is_webhook => ResponseClass::Success,
            _ if is_webhook => return Err(text),
            _ if head.headers.get("idempotency-retry").is_some_and(|it| it == "ask") => {
                ResponseClass::Unknown
            }
            _ if status >= 500 || RETRY_STATUSES.contains(&status) => return Err(text),
            400.. => ResponseClass::Refusal,
            _ => ResponseClass::Success,
        };

        // A form may show its result only by where it redirects to.
        let location = head.headers.get(header::LOCATION).and_then(|it| it.to_str().ok());
        fields.extend(location.map(|target| ("Location".to_owned(), target.to_owned())));
        Ok(Response { class, status: status.to_string(), fields, description: text })
    }

    async fn await_script(&self, process: ProcessId) -> Result<Response, String> {
        while !self
            .wait_until(Duration::from_secs(1), |state| state.processes[process].is_buried)
            .await
        {}

        let state = self.lock();
        let script = &state.processes[process];
        match script.status {
            Status::Exited(0) => Ok(Response {
                class: ResponseClass::Success,
                status: "0".to_owned(),
                fields: flatten(&parse_body("", &script.stdout)),
                description: "exits with 0".to_owned(),
            }),
            Status::Exited(code) => Err(format!("exits with {code}")),
            _ => Err("has crashed".to_owned()),
        }
    }

    fn end_try(&self, index: usize, sent: Instant, result: Result<Response, String>) {
        let actor = self.lock().actor(index);
        self.tell(
            actor,
            Mark::Plain,
            result.as_ref().map_or_else(Clone::clone, |it| it.description.clone()),
        );

        let now = self.now();
        let state = &mut *self.lock();
        let is_webhook = state.is_webhook(index);
        let caller = &mut state.callers[index];
        let failure = match result {
            Ok(response) => {
                caller.stage = Stage::Done;
                let description = format!("the {actor} {}", response.description);
                state
                    .seen
                    .responses
                    .extend((!is_webhook).then_some(Response { description, ..response }));
                return;
            }
            Err(failure) => failure,
        };

        caller.last_failure = format!("the {actor} {failure}");
        let first_failure = *caller.first_failure.get_or_insert(now);
        caller.stage = match RETRY_AGES.get(caller.tries - 1) {
            Some(age) => Stage::Due(first_failure + *age),
            None if caller.patient_since.is_some_and(|it| sent >= it + self.file.patience) => {
                Stage::Exhausted
            }
            None => Stage::Patient(Instant::now() + PATIENT_INTERVAL),
        };
    }
}

async fn exchange(request: &Request, port: u16) -> Result<(http::response::Parts, Bytes)> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    let mut builder = hyper::client::conn::http1::Builder::new();
    let (mut sender, connection) =
        builder.title_case_headers(true).handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);

    // All processes have one host name, as behind a load balancer.
    let mut message = http::Request::builder().method(&request.method).uri(&request.target);
    for (name, value) in &request.headers {
        message = message.header(name, value);
    }
    if !request.headers.contains_key("host") {
        message = message.header(header::HOST, "localhost");
    }
    if !request.method.is_safe() && !request.headers.contains_key("content-length") {
        message = message.header(header::CONTENT_LENGTH, request.body.len());
    }

    let message = message.body(Full::<Bytes>::from(request.body.clone()))?;
    let (head, body) = sender.send_request(message).await?.into_parts();
    let body =
        Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
    Ok((head, body.to_bytes()))
}
