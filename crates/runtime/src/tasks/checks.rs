//! Active health checks: probes the registered instances over HTTP, TCP and gRPC, and proposes
//! changes of their health.
//!
//! - Only the leader probes. A proposal names its term and the registration. So if the member has
//!   lost the leadership, or the registration is gone, the proposal changes nothing. A new leader
//!   begins within `CHECK_EVERY`, and counts failures and successes from zero.
//! - Only changes of the health are proposed.
//! - Each instance has a task of its own, which probes it once in each interval. At most
//!   `PROBES_MAX` probes run at once, and others wait in order. Each ends with its timeout, and the
//!   size of a response is limited.
//! - Probes are spread over their intervals.
//! - Only a number or a fixed string is reported from a response: a status, `refused`,
//!   `NOT_SERVING`. Callers that may register instances must not be able to read the responses of
//!   an internal service. Redirects are not followed.
//!
//! `probe_targets.rs` decides which addresses may be probed. `--no-active-checks` disables all
//! probes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use tenure_machine::{Health, Machine, NamespaceId, Op, ProbeResult, ProbedInstance, Revision, Txn};
use tenure_replica::is_loopback;
use tenure_wire::tenure::v1::{self, service_check::Kind};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tonic_health::pb;

use crate::Context;
use crate::call::{FRAME_HEAD, frame_message};
use crate::driver::handle::View;
use crate::limits::probe_targets::ProbePolicy;

pub(super) const CHECK_EVERY: Duration = Duration::from_millis(200);
pub(super) const PROBES_MAX: usize = 256;
/// The number of instances that one query reads.
const PAGE: usize = 1_000;
/// The maximum number of bytes read from an HTTP response to find its status.
const HEAD_BYTES_MAX: usize = 4 << 10;
/// Size limits for a gRPC response: for its headers or trailers, and for its message.
const HEADER_BYTES_MAX: u32 = 16 << 10;
const RESPONSE_BYTES_MAX: usize = 4 << 10;
const HEALTH_PATH: &str = "http://health/grpc.health.v1.Health/Check";

/// Identifies an instance: namespace, service name and instance id.
type InstanceKey = (NamespaceId, Box<str>, Box<str>);

/// The health of an instance in the state, and the reason.
type StoredHealth = (Health, Box<str>);

/// The result of a probe: passing or warning, or why it failed.
pub(super) type ProbeOutcome = Result<Health, String>;

/// A connection, with or without TLS.
pub(super) trait ProbeStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> ProbeStream for T {}

/// True if the members run on several machines, so that a loopback address means a different
/// machine to each.
pub fn is_multi_host(machine: &Machine) -> bool {
    let members = || machine.members().filter(|member| member.is_live());
    members().count() > 1 && members().any(|member| !is_loopback(&member.peer))
}

/// Probes instances while this member is the leader, until the server stops.
pub async fn run(context: Context) {
    let permits = Arc::new(Semaphore::new(PROBES_MAX));
    let mut runner =
        HealthChecker { context, permits, is_multi_host: Arc::default(), probed: HashMap::new(), leadership: None };
    while !runner.context.is_stopping() {
        runner.refresh().await;
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

struct HealthChecker {
    context: Context,
    permits: Arc<Semaphore>,
    /// Members are on several machines.
    is_multi_host: Arc<AtomicBool>,
    /// The instances that have a task. A task ends when its sender is dropped.
    probed: HashMap<InstanceKey, (Revision, watch::Sender<StoredHealth>)>,
    /// The term in which this member is the leader, and the version of the instance list that it
    /// last read.
    leadership: Option<(u64, u64)>,
}

impl HealthChecker {
    /// Checks whether this member is the leader, and which instances it must probe. If a query is
    /// refused, nothing changes: the state machine rejects results from an old term anyway.
    async fn refresh(&mut self) {
        let query = |view: &View<'_>| {
            let leadership = view.member.is_leader().then(|| (view.member.leader().1, view.machine.probes_version()));
            (leadership, is_multi_host(view.machine))
        };
        let Ok((leadership, is_multi_host)) = self.context.query(true, query).await else { return };
        self.is_multi_host.store(is_multi_host, Ordering::Relaxed);
        if leadership.map(|(term, _)| term) != self.leadership.map(|(term, _)| term) {
            self.probed.clear();
        }
        let is_read = match leadership {
            Some((term, _)) if leadership != self.leadership => self.read(term).await,
            _ => true,
        };
        if is_read {
            self.leadership = leadership;
        }
    }

    /// Reads all instances to be probed. Returns false if a query was refused.
    async fn read(&mut self, term: u64) -> bool {
        let mut present = BTreeSet::new();
        let mut last: Option<ProbedInstance> = None;
        loop {
            let after = last.take();
            let query = move |view: &View<'_>| view.machine.probed_instances(after.as_ref(), PAGE);
            let Ok(page) = self.context.query(true, query).await else { return false };
            let is_last = page.len() < PAGE;
            last = page.last().cloned();
            for one in page {
                let name = (one.namespace, one.service.clone(), one.id.clone());
                present.insert(name.clone());
                self.sync_instance(term, name, one);
            }
            if is_last {
                break;
            }
        }
        self.probed.retain(|name, _| present.contains(name));
        true
    }

    /// Starts the probe task of an instance, or sends the stored health to its running task.
    fn sync_instance(&mut self, term: u64, name: InstanceKey, one: ProbedInstance) {
        let (token, spec) = (one.instance.token, &one.instance.spec);
        let Some(check) = spec.check.clone() else { return };
        let stored = (one.instance.checked, one.instance.reason);
        if let Some((_, task)) = self.probed.get(&name).filter(|(started, _)| *started == token) {
            task.send_replace(stored);
            return;
        }
        let port = u16::try_from(check.port.unwrap_or(spec.port)).unwrap_or(0);
        let target = ProbeTarget { token, term, address: spec.address.clone(), port, check, failures: 0, successes: 0 };
        let (sender, receiver) = watch::channel(stored);
        let (context, permits, is_multi_host) =
            (self.context.clone(), self.permits.clone(), self.is_multi_host.clone());
        tokio::spawn(probe_regularly(context, permits, is_multi_host, name.clone(), target, receiver));
        self.probed.insert(name, (token, sender));
    }
}

/// The task of an instance: probes it, and proposes a new health if necessary.
async fn probe_regularly(
    context: Context,
    permits: Arc<Semaphore>,
    is_multi_host: Arc<AtomicBool>,
    name: InstanceKey,
    mut target: ProbeTarget,
    mut stored: watch::Receiver<StoredHealth>,
) {
    let interval = target.check.interval_ms();
    // An instance that is down is probed soon, so that it recovers quickly. Other instances are
    // spread over the whole interval.
    let spread = if stored.borrow().0 == Health::Critical { interval.min(500) } else { interval };
    let mut pause = jitter(&name, target.token.0) % spread.max(1);
    loop {
        let ended = async { while stored.changed().await.is_ok() {} };
        if timeout(Duration::from_millis(pause), ended).await.is_ok() {
            return;
        }
        let outcome = {
            // The semaphore is never closed.
            let _permit = permits.acquire().await;
            target.probe(&context.settings.probe_targets, is_multi_host.load(Ordering::Relaxed)).await
        };
        let less = jitter(&name, u64::from(target.failures + target.successes) ^ target.token.0);
        pause = interval - less % (interval / 10).max(1);
        let Some((health, reason)) = target.evaluate(outcome, &stored.borrow()) else { continue };
        let ((namespace, service, instance), ProbeTarget { token, term, .. }) = (name.clone(), &target);
        tracing::debug!(%service, %instance, ?health, reason, "a probe changes a health");
        let probed = ProbeResult { service, instance, token: *token, term: *term, health, reason: reason.into() };
        // If the write fails, the next probe proposes the change again.
        let _ = context.write(Txn { namespace, ..Txn::of(Op::Probed(Box::new(probed))) }).await;
    }
}

/// An instance that this member probes in a term.
struct ProbeTarget {
    token: Revision,
    term: u64,
    address: String,
    port: u16,
    check: v1::ServiceCheck,
    failures: u32,
    successes: u32,
}

impl ProbeTarget {
    /// Counts a probe's outcome. Returns the health and reason to propose, if the health has
    /// changed.
    fn evaluate(&mut self, outcome: ProbeOutcome, stored: &StoredHealth) -> Option<(Health, String)> {
        let (stored, stored_reason) = stored;
        let (health, reason) = match outcome {
            Ok(health) => {
                self.failures = 0;
                self.successes = self.successes.saturating_add(1);
                if *stored == Health::Critical && self.successes < self.check.success_before_passing() {
                    return None;
                }
                let reason = if health == Health::Warning { "it reports too many requests" } else { "" };
                (health, reason.to_owned())
            }
            Err(reason) => {
                self.successes = 0;
                self.failures = self.failures.saturating_add(1);
                if self.failures < self.check.failures_before_critical() {
                    return None;
                }
                (Health::Critical, reason)
            }
        };
        // A critical instance keeps its first reason, unless that reason is only that it was never
        // probed.
        let is_new = *stored == Health::Critical && &**stored_reason == tenure_machine::NOT_CHECKED;
        (*stored != health || is_new).then_some((health, reason))
    }

    /// Runs one probe, within its timeout.
    async fn probe(&self, targets: &ProbePolicy, is_multi_host: bool) -> ProbeOutcome {
        let Self { address, port, check, .. } = self;
        let probing = async {
            let target = targets.find(address, *port, is_multi_host).await?;
            let stream =
                TcpStream::connect(target).await.map_err(|error| format!("TCP: {}", describe_error(&error)))?;
            match &check.kind {
                Some(Kind::Http(it)) => http(Box::new(stream), &request(address, *port, &it.path)).await,
                Some(Kind::Grpc(it)) => grpc(Box::new(stream), &it.service).await,
                // For TCP, a connection is enough.
                _ => Ok(Health::Passing),
            }
        };
        let late = |_| Err(format!("no response within {} ms", check.timeout_ms()));
        timeout(Duration::from_millis(check.timeout_ms()), probing).await.unwrap_or_else(late)
    }
}

/// A number that differs between instances and, with `salt`, between probes, so that probes do not
/// all run at the same time.
fn jitter((namespace, service, id): &InstanceKey, salt: u64) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64 ^ salt.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    for byte in namespace.0.to_le_bytes().into_iter().chain(service.bytes()).chain([0]).chain(id.bytes()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash >> 16
}

/// Describes the error of a connection.
pub(super) fn describe_error(error: &std::io::Error) -> &'static str {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    match error.kind() {
        ConnectionRefused => "refused",
        HostUnreachable | NetworkUnreachable => "unreachable",
        TimedOut => "no response",
        _ => "closed",
    }
}

fn request(address: &str, port: u16, path: &str) -> String {
    let host = if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
    format!(
        "GET {path} HTTP/1.1\r\nHost: {host}:{port}\r\nUser-Agent: tenure-check/{}\r\nAccept: */*\r\nConnection: close\r\n\r\n",
        env!("CARGO_PKG_VERSION")
    )
}

pub(super) async fn http(mut stream: Box<dyn ProbeStream>, request: &str) -> ProbeOutcome {
    let failed = |error: std::io::Error| format!("HTTP: {}", describe_error(&error));
    stream.write_all(request.as_bytes()).await.map_err(failed)?;
    stream.flush().await.map_err(failed)?;
    let mut head = BytesMut::with_capacity(512);
    while !head.contains(&b'\n') {
        if head.len() >= HEAD_BYTES_MAX || stream.read_buf(&mut head).await.map_err(failed)? == 0 {
            return Err("HTTP: the response has no status line".to_owned());
        }
    }
    status_health(&head).ok_or("HTTP: the response has no status line")?
}

/// The health for a status line. `None` if it is not a status line.
fn status_health(head: &[u8]) -> Option<ProbeOutcome> {
    let line = std::str::from_utf8(head.split(|byte| *byte == b'\n').next()?).ok()?;
    let (version, rest) = line.trim_end().split_once(' ')?;
    let status: u16 = rest.get(..3)?.parse().ok()?;
    if !version.starts_with("HTTP/1.") {
        return None;
    }
    Some(match status {
        200..=299 => Ok(Health::Passing),
        429 => Ok(Health::Warning),
        _ => Err(format!("HTTP status {status}")),
    })
}

/// Returns a fixed message, because the text of an HTTP/2 error may contain data from the probed
/// service.
fn failed(_: h2::Error) -> String {
    "gRPC: no response over HTTP/2".to_owned()
}

pub(super) async fn grpc(stream: Box<dyn ProbeStream>, service: &str) -> ProbeOutcome {
    let mut settings = h2::client::Builder::new();
    settings.enable_push(false).max_header_list_size(HEADER_BYTES_MAX);
    let (client, connection) = settings.handshake(stream).await.map_err(failed)?;
    let call = async {
        let mut client = client.ready().await.map_err(failed)?;
        let request = http::Request::post(HEALTH_PATH)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(|error| error.to_string())?;
        let (response, mut body) = client.send_request(request, false).map_err(failed)?;
        let mut message = BytesMut::new();
        frame_message(&pb::HealthCheckRequest { service: service.to_owned() }, &mut message);
        body.send_data(message.freeze(), true).map_err(failed)?;
        read_response(response.await.map_err(failed)?).await
    };
    // The connection only makes progress while it is polled. If it ends first, the probe has
    // failed.
    tokio::select! {
        biased;
        outcome = call => outcome,
        ended = connection => Err(ended.map_or_else(failed, |()| "gRPC: the connection was closed".to_owned())),
    }
}

async fn read_response(response: http::Response<h2::RecvStream>) -> ProbeOutcome {
    if !response.status().is_success() {
        return Err(format!("gRPC: HTTP status {}", response.status().as_u16()));
    }
    let (head, mut body) = response.into_parts();
    let mut bytes = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(failed)?;
        let _ = body.flow_control().release_capacity(data.len());
        if bytes.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err("gRPC: the response is too long".to_owned());
        }
        bytes.put_slice(&data);
    }
    let trailers = body.trailers().await.map_err(failed)?.unwrap_or_default();
    let header = |name| trailers.get(name).or_else(|| head.headers.get(name)).and_then(|value| value.to_str().ok());
    match header("grpc-status") {
        Some("0") => serving(&bytes.freeze()),
        Some("5") => Err("gRPC: unknown service".to_owned()),
        Some("12") => Err("gRPC: grpc.health.v1 is not served".to_owned()),
        code => match code.map(str::parse::<u16>) {
            Some(Ok(code)) => Err(format!("gRPC: status {code}")),
            _ => Err("gRPC: the response has no status".to_owned()),
        },
    }
}

fn serving(framed: &Bytes) -> ProbeOutcome {
    use pb::health_check_response::ServingStatus;
    let message = framed.get(FRAME_HEAD..).unwrap_or_default();
    let response =
        pb::HealthCheckResponse::decode(message).map_err(|_| "gRPC: the response is not a health response")?;
    match ServingStatus::try_from(response.status) {
        Ok(ServingStatus::Serving) => Ok(Health::Passing),
        Ok(status) => Err(format!("gRPC: {}", status.as_str_name())),
        Err(_) => Err(format!("gRPC: health {}", response.status)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target() -> ProbeTarget {
        ProbeTarget {
            token: Revision(2),
            term: 1,
            address: "127.0.0.1".into(),
            port: 1,
            check: v1::ServiceCheck {
                kind: Some(Kind::Tcp(v1::TcpProbe {})),
                port: None,
                interval_ms: Some(1_000),
                timeout_ms: Some(100),
                failures_before_critical: Some(3),
                success_before_passing: Some(2),
            },
            failures: 0,
            successes: 0,
        }
    }

    #[test]
    fn k2_only_transitions_are_proposed() {
        let (mut up, passing) = (target(), (Health::Passing, "".into()));
        let failed = || Err("refused".to_owned());
        assert_eq!(up.evaluate(Ok(Health::Passing), &passing), None);
        assert_eq!(up.evaluate(failed(), &passing), None);
        assert_eq!(up.evaluate(failed(), &passing), None);
        // A success in between resets the failure count.
        assert_eq!(up.evaluate(Ok(Health::Passing), &passing), None);
        assert_eq!((up.evaluate(failed(), &passing), up.evaluate(failed(), &passing)), (None, None));
        assert_eq!(up.evaluate(failed(), &passing), Some((Health::Critical, "refused".to_owned())));
        let (mut down, critical) = (target(), (Health::Critical, "refused".into()));
        assert_eq!(down.evaluate(Ok(Health::Passing), &critical), None);
        assert_eq!(down.evaluate(Ok(Health::Passing), &critical), Some((Health::Passing, String::new())));
        assert!(matches!(down.evaluate(Ok(Health::Warning), &passing), Some((Health::Warning, _))));
    }

    #[test]
    fn an_instance_that_was_never_up_gets_its_reason_once() {
        let (mut new, unchecked) = (target(), (Health::Critical, tenure_machine::NOT_CHECKED.into()));
        let failed = || Err("refused".to_owned());
        assert_eq!((new.evaluate(failed(), &unchecked), new.evaluate(failed(), &unchecked)), (None, None));
        assert_eq!(new.evaluate(failed(), &unchecked), Some((Health::Critical, "refused".to_owned())));
        assert_eq!(new.evaluate(Err("no route".to_owned()), &(Health::Critical, "refused".into())), None);
    }

    /// Without the limit, each probe could use megabytes for headers.
    #[tokio::test]
    async fn response_headers_are_bounded() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let asked = async |header_bytes: usize| {
            let serve = async {
                let (stream, _) = listener.accept().await.unwrap();
                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    let response = http::Response::builder().header("x", "x".repeat(header_bytes));
                    respond.send_response(response.header("grpc-status", "5").body(()).unwrap(), true).unwrap();
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                outcome = async { grpc(Box::new(TcpStream::connect(address).await.unwrap()), "").await } => outcome.unwrap_err(),
                () = serve => unreachable!(),
            }
        };
        assert_eq!(asked(1_000).await, "gRPC: unknown service");
        assert_eq!(asked(100_000).await, "gRPC: no response over HTTP/2");
    }

    #[test]
    fn status_lines() {
        let check =
            |line: &str, expected: Option<ProbeOutcome>| assert_eq!(status_health(line.as_bytes()), expected, "{line}");
        check("HTTP/1.1 200 OK\r\n", Some(Ok(Health::Passing)));
        check("HTTP/1.0 204\r\n", Some(Ok(Health::Passing)));
        check("HTTP/1.1 429 Too Many Requests\r\n", Some(Ok(Health::Warning)));
        check("HTTP/1.1 302 Found\r\n", Some(Err("HTTP status 302".to_owned())));
        check("HTTP/1.1 500 a-secret token=42\r\n", Some(Err("HTTP status 500".to_owned())));
        check("HTTP/2 200\r\n", None);
        check("SSH-2.0-OpenSSH\r\n", None);
        check("HTTP/1.1 abc\r\n", None);
    }
}
