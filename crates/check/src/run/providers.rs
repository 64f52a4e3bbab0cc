//! The stand-ins' HTTP servers, and the faults that strike at a call to a provider.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tenure_gate::config::normalize_path;

use super::ledger::{Call, Outcome, Reply};
use super::processes::ProcessId;
use super::{Run, listen};
use crate::fields::{excerpt, flatten, parse_body, parse_form};
use crate::file::{MAIL, RouteKind};
use crate::observation::Mark;
use crate::plan::{Fault, LATE_EFFECT, Site};

pub(super) const BODY_BYTES_MAX: usize = 64 << 20;
/// How long a provider stays silent if the program has no timeout.
const SILENCE_MAX: Duration = Duration::from_secs(30);

impl Run {
    /// Opens a port at which one process reaches a provider.
    pub(super) async fn open_provider(
        &'static self,
        process: ProcessId,
        provider: &'static str,
    ) -> Result<u16> {
        listen(0, move |stream| {
            let service = service_fn(move |request| self.serve_http(process, provider, request));
            http1::Builder::new().serve_connection(TokioIo::new(stream), service)
        })
        .await
    }

    /// An error closes the connection without a response.
    async fn serve_http(
        &'static self,
        process: ProcessId,
        provider: &str,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();

        let call = self.read_call(provider, &head, &body).context("unknown route")?;
        let reply = self.serve_call(process, call).await.context("the connection breaks")?;
        let response = Response::builder()
            .status(reply.status)
            .header(header::CONTENT_TYPE, "application/json");
        Ok(response.body(Full::from(reply.body.to_string()))?)
    }

    fn read_call(&self, provider: &str, head: &Parts, body: &[u8]) -> Option<Call> {
        let path = normalize_path(head.uri.path());
        let Some((route, stars)) = self.file.route_of(provider, &head.method, &path) else {
            self.refuse_route(provider, head);
            return None;
        };

        let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
        let body = parse_body(header("content-type").unwrap_or_default(), body);
        let mut fields = flatten(&body);
        fields.extend(flatten(&parse_form(head.uri.query().unwrap_or_default().as_bytes())));
        fields
            .extend((1..).zip(stars).map(|(number, text)| (format!("*{number}"), text.to_owned())));

        // Some providers expect their key in the body.
        let value = |name: &Option<String>| {
            let name = name.as_deref()?;
            header(name).or(fields.get(name).map(String::as_str)).filter(|value| !value.is_empty())
        };
        let options = &self.file.routes[route];
        let key = value(&options.key).map(str::to_owned);
        let token = value(&options.fence).and_then(|token| token.parse().ok());
        Some(Call { route, path: path.into_owned(), fields, body, key, token, ..Call::default() })
    }

    fn refuse_route(&self, provider: &str, head: &Parts) {
        // A long segment with a digit is probably an id.
        let is_id = |segment: &str| {
            let digits = segment.bytes().filter(u8::is_ascii_digit).count();
            digits > 0 && (digits == segment.len() || segment.len() >= 12)
        };
        let segments = head.uri.path().split('/').map(|it| if is_id(it) { "*" } else { it });
        let route =
            excerpt(&format!("{} {}", head.method, Vec::from_iter(segments).join("/")), 200);

        let options = match head.headers.contains_key("idempotency-key") && !head.method.is_safe() {
            true => r#"{ key = "Idempotency-Key" }"#,
            false => "{}",
        };
        self.refuse(format!(
            "the program calls {route}, which the file does not describe. Add this line below \
             `[provider.{provider}]`:\n\n{route:?} = {options}"
        ));
    }

    /// Serves a call to any stand-in. Returns `None` if the connection breaks.
    pub(super) async fn serve_call(&'static self, process: ProcessId, call: Call) -> Option<Reply> {
        let _call = self.open_call();
        self.strike_call(process, call).await.unwrap_or_else(|error| {
            self.refuse(format!("{error:#}"));
            None
        })
    }

    async fn strike_call(
        &'static self,
        process: ProcessId,
        mut call: Call,
    ) -> Result<Option<Reply>> {
        let subject = self.describe(&call);
        let tell_fault = |text: &str| self.tell_of(process, Mark::Fault, text);
        if self.file.routes[call.route].kind != RouteKind::Read {
            self.add_context(&mut call).await?;
            self.let_original_catch_up(process).await;
        }

        // The faults before the effect.
        let fault = self.reach(process, Site::Route(call.route), false).await?;
        match fault {
            Some(Fault::KillBefore) => {
                tell_fault(&format!("is killed before {subject}"));
                self.kill(process, None);
                return Ok(None);
            }
            Some(Fault::Refused) => {
                tell_fault(&format!(
                    "{subject}: refused with {}",
                    if call.route == MAIL { 451 } else { 429 }
                ));
                return Ok(Some(Reply::error(
                    429,
                    "rate_limit_error",
                    "rate_limit",
                    "Too many requests.",
                )));
            }
            Some(Fault::Late) => {
                tell_fault(&format!(
                    "{subject}: the connection breaks, but the call is on its way"
                ));
                let state = &mut *self.lock();
                state.ledger.delay(call, state.skipped + LATE_EFFECT);
                return Ok(None);
            }
            Some(Fault::Duplicate) => self.hold_for_duplicate(process, &subject).await,
            Some(Fault::Freeze) => {
                self.hold_frozen(process, &format!("just before {subject}")).await
            }
            _ => {}
        }

        self.deliver_late_call();
        let reply = self.deliver(&super::processes::name(process), &call, fault);

        // The faults after the effect.
        match fault {
            Some(Fault::ErrorAfter) => {
                tell_fault("gets status 500");
                return Ok(Some(Reply::error(
                    500,
                    "api_error",
                    "internal",
                    "Something went wrong.",
                )));
            }
            Some(Fault::LostResponse) => tell_fault("gets no response: the connection breaks"),
            Some(Fault::KillAfter | Fault::Outage) => {
                tell_fault("is killed");
                self.kill(process, self.file.forgets().filter(|_| fault == Some(Fault::Outage)));
            }
            Some(Fault::Silence) => {
                tell_fault("gets no response, and waits");
                tokio::time::sleep(SILENCE_MAX).await;
            }
            Some(Fault::EarlyWebhook) => {
                self.hold_for_webhook().await;
                return Ok(Some(reply));
            }
            _ => return Ok(Some(reply)),
        }
        Ok(None)
    }

    /// Notes what protects a call, because the fix for a repeat depends on it.
    async fn add_context(&self, call: &mut Call) -> Result<()> {
        let work = self.work().await?;
        let state = self.lock();
        call.follows_empty_lookup = state.ledger.has_found_nothing(call.route);
        for lease in work.leases().filter(|lease| !state.orphans.contains(&lease.token)) {
            call.is_in_attempt |= lease.job.is_none();
            call.jobs.extend(lease.job);
        }
        Ok(())
    }

    /// Only skipped time counts, so even a slow retry comes before the late call.
    pub(super) fn deliver_late_call(&self) {
        let skipped = self.lock().skipped;
        let arrived = self.lock().ledger.take_arrived(skipped);
        if let Some(call) = arrived {
            self.deliver("late call", &call, None);
        }
    }

    fn deliver(&self, actor: &str, call: &Call, fault: Option<Fault>) -> Reply {
        let now = self.now();
        let (outcome, reply) = self.lock().ledger.serve(&self.file, call, now);

        let status = reply.status;
        let result = match outcome {
            Outcome::TookEffect if call.route == MAIL => "is sent".to_owned(),
            Outcome::TookEffect => "takes effect".to_owned(),
            Outcome::Replayed => "the key is known, so the response is replayed".to_owned(),
            Outcome::KeyInUse => format!("{status}, the key is in use"),
            Outcome::KeyChanged => format!("{status}, the key had another body"),
            Outcome::Declined => format!("declined with {status}"),
            Outcome::Fenced => format!("{status}, the token is too low"),
            Outcome::Found(0) => "finds nothing".to_owned(),
            Outcome::Found(count) => format!("finds {count}"),
            Outcome::Read => status.to_string(),
        };
        let mark = if outcome == Outcome::TookEffect { Mark::Effect } else { Mark::Plain };
        self.tell(actor, mark, format!("{}: {result}", self.describe(call)));

        if outcome == Outcome::TookEffect {
            self.send_webhook(call.route, &reply.body, fault);
        }
        reply
    }

    fn describe(&self, call: &Call) -> String {
        let route = &self.file.routes[call.route];
        let mut text = route.name.clone();
        if call.route == MAIL {
            text += &format!(" {:?}", self.excerpt(&call.fields["subject"]));
        }

        match (&call.key, &route.key) {
            (Some(key), _) => {
                let start = key.char_indices().nth_back(3).map_or(0, |(index, _)| index);
                text += &format!(", key …{}", self.excerpt(&key[start..]));
            }
            (None, Some(_)) => text += ", no key",
            (None, None) => {}
        }
        match (call.token, &route.fence) {
            (Some(token), _) => text + &format!(", token {token}"),
            (None, Some(_)) => text + ", no token",
            (None, None) => text,
        }
    }
}
