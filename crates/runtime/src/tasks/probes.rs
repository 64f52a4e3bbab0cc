//! The probes of Consul's checks: HTTP, TCP and gRPC, each with or without TLS.
//!
//! The leader runs the checks that are registered at members, and each agent runs the checks of its
//! own node. As in the native registry (`checks.rs`), only status changes are reported, only a
//! number or a fixed string is reported from a response, and redirects are not followed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tenure_machine::consul::{AgentOp, CatalogCheck, CheckResult, CheckRunner, ConsulOp, ConsulWrite, TableIndex};
use tenure_machine::{Health, Revision, Txn};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::checks::{CHECK_EVERY, PROBES_MAX, ProbeOutcome, ProbeStream, describe_error, grpc, http};
use crate::Context;
use crate::driver::handle::View;
use crate::limits::probe_targets::ProbePolicy;

pub enum ProbeProtocol {
    /// An HTTP probe, with the full text of the request.
    Http(String),
    Tcp,
    /// A gRPC health probe, with the name of the service.
    Grpc(String),
}

impl ProbeProtocol {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Http(_) => "http",
            Self::Tcp => "tcp",
            Self::Grpc(_) => "grpc",
        }
    }
}

/// How a check is run. It is stored as the field `Probe` in the details of the check.
pub struct Probe {
    pub protocol: ProbeProtocol,
    pub host: String,
    pub port: u16,
    pub uses_tls: bool,
    /// The TLS server name; if empty, `host` is used.
    pub server_name: String,
    pub skips_verify: bool,
    pub interval: Duration,
    pub timeout: Duration,
    /// How many consecutive successes make the check pass.
    pub successes: u16,
    /// How many consecutive failures make the check a warning, and how many make it critical.
    pub failures: (u16, u16),
    /// The address of the caller that registered the check.
    pub caller: Option<IpAddr>,
}

impl Probe {
    pub fn to_json(&self) -> Value {
        let (ProbeProtocol::Http(request) | ProbeProtocol::Grpc(request)) = &self.protocol else {
            return self.with_request("");
        };
        self.with_request(request)
    }

    fn with_request(&self, request: &str) -> Value {
        json!({
            "protocol": self.protocol.name(), "request": request, "host": self.host, "port": self.port,
            "tls": self.uses_tls, "server_name": self.server_name, "skip_verify": self.skips_verify,
            "interval_ms": self.interval.as_millis() as u64, "timeout_ms": self.timeout.as_millis() as u64,
            "successes": self.successes, "warning": self.failures.0, "critical": self.failures.1, "caller": self.caller,
        })
    }

    fn of_details(details: &str) -> Option<Self> {
        let it = &details.parse::<Value>().ok()?["Probe"];
        let text = |name: &str| it[name].as_str().map(str::to_owned);
        let number = |name: &str| u16::try_from(it[name].as_u64()?).ok();
        let duration = |name: &str| it[name].as_u64().map(Duration::from_millis);
        Some(Self {
            protocol: match it["protocol"].as_str()? {
                "http" => ProbeProtocol::Http(text("request")?),
                "grpc" => ProbeProtocol::Grpc(text("request")?),
                _ => ProbeProtocol::Tcp,
            },
            host: text("host")?,
            port: number("port")?,
            uses_tls: it["tls"].as_bool()?,
            server_name: text("server_name")?,
            skips_verify: it["skip_verify"].as_bool()?,
            interval: duration("interval_ms")?,
            timeout: duration("timeout_ms")?,
            successes: number("successes")?,
            failures: (number("warning")?, number("critical")?),
            caller: text("caller").and_then(|caller| caller.parse().ok()),
        })
    }

    /// Tries each address of the host, because `localhost` may have two.
    async fn run(&self, targets: &ProbePolicy) -> ProbeOutcome {
        let addresses = targets.find_for(&self.host, self.port, self.caller).await?;
        let stream =
            TcpStream::connect(&addresses[..]).await.map_err(|error| format!("TCP: {}", describe_error(&error)))?;
        let stream: Box<dyn ProbeStream> = if self.uses_tls {
            let name = if self.server_name.is_empty() { &self.host } else { &self.server_name };
            let name = ServerName::try_from(name.clone()).map_err(|_| "TLS: the server name is not valid")?;
            let secured = connector(self.skips_verify, matches!(self.protocol, ProbeProtocol::Grpc(_)))
                .connect(name, stream)
                .await;
            Box::new(secured.map_err(|_| "TLS: the handshake failed, or the certificate is not trusted")?)
        } else {
            Box::new(stream)
        };
        match &self.protocol {
            ProbeProtocol::Http(request) => http(stream, request).await,
            ProbeProtocol::Tcp => Ok(Health::Passing),
            ProbeProtocol::Grpc(service) => grpc(stream, service).await,
        }
    }

    /// Counts a probe's outcome, and returns the check's result if enough consecutive probes agree.
    /// `streak` counts successes upwards and failures downwards.
    fn evaluate(&self, outcome: ProbeOutcome, streak: &mut i32) -> Option<CheckResult> {
        *streak = if outcome.is_ok() { (*streak).max(0).saturating_add(1) } else { (*streak).min(0).saturating_sub(1) };
        let reached = |needed: u16| streak.unsigned_abs() >= u32::from(needed);
        let (status, detail) = match outcome {
            Ok(Health::Warning) if reached(self.successes) => (Health::Warning, "HTTP status 429".to_owned()),
            Ok(status) if reached(self.successes) => (status, "success".to_owned()),
            Err(reason) if reached(self.failures.1) => (Health::Critical, reason),
            Err(reason) if reached(self.failures.0) => (Health::Warning, reason),
            _ => return None,
        };
        Some(CheckResult {
            status,
            output: format!("{} {}:{}: {detail}", self.protocol.name(), self.host, self.port).into(),
        })
    }
}

/// A check that this process has to run.
#[derive(Clone)]
pub struct ProbedCheck {
    pub node: Box<str>,
    pub id: Box<str>,
    pub token: u64,
    pub result: CheckResult,
    pub details: Box<str>,
}

/// Reports the new result of a check. If that fails, the next probe reports it again.
pub type Reporter = Arc<dyn Fn(ProbedCheck) -> BoxFuture<'static, ()> + Send + Sync>;

/// Runs probes, each check in a task of its own.
pub struct ProbeRunner {
    targets: Arc<ProbePolicy>,
    report: Reporter,
    permits: Arc<Semaphore>,
    /// The running probe tasks. A task ends when its sender is dropped.
    running: HashMap<(Box<str>, Box<str>, u64), watch::Sender<CheckResult>>,
}

impl ProbeRunner {
    /// Creates the runner for an agent. Only local programs can register checks there, so they may
    /// name any target.
    pub fn of_agent(report: Reporter) -> Self {
        let everywhere = ["0.0.0.0/0".to_owned(), "::/0".to_owned()];
        Self::new(ProbePolicy::new(&everywhere, [0; 2]).expect("these are networks"), report)
    }

    fn new(targets: ProbePolicy, report: Reporter) -> Self {
        Self {
            targets: Arc::new(targets),
            report,
            permits: Arc::new(Semaphore::new(PROBES_MAX)),
            running: HashMap::new(),
        }
    }

    /// Runs these checks from now on, and no others.
    pub fn update(&mut self, checks: Vec<ProbedCheck>) {
        let mut before = std::mem::take(&mut self.running);
        for check in checks {
            let name = (check.node.clone(), check.id.clone(), check.token);
            let task = before.remove(&name).unwrap_or_else(|| {
                let (sender, stored) = watch::channel(check.result.clone());
                tokio::spawn(probe_regularly(
                    check.clone(),
                    stored,
                    self.targets.clone(),
                    self.permits.clone(),
                    self.report.clone(),
                ));
                sender
            });
            task.send_replace(check.result);
            self.running.insert(name, task);
        }
    }
}

async fn probe_regularly(
    check: ProbedCheck,
    mut stored: watch::Receiver<CheckResult>,
    targets: Arc<ProbePolicy>,
    permits: Arc<Semaphore>,
    report: Reporter,
) {
    let Some(probe) = Probe::of_details(&check.details) else { return };
    // A new instance is probed soon, so that it is listed quickly. Other probes are spread over the
    // interval.
    let is_critical = check.result.status == Health::Critical;
    let spread = if is_critical { probe.interval.min(Duration::from_millis(500)) } else { probe.interval };
    let (mut pause, mut streak) = (spread / 256 * (getrandom::u32().unwrap_or(0) % 256), 0);
    while timeout(pause, async { while stored.changed().await.is_ok() {} }).await.is_err() {
        let outcome = {
            // The semaphore is never closed.
            let _permit = permits.acquire().await;
            let late = |_| Err(format!("no response within {} ms", probe.timeout.as_millis()));
            timeout(probe.timeout, probe.run(&targets)).await.unwrap_or_else(late)
        };
        pause = probe.interval;
        let has_changed = |result: &CheckResult| {
            let stored = stored.borrow();
            result.status != stored.status || stored.output.is_empty()
        };
        if let Some(result) = probe.evaluate(outcome, &mut streak).filter(has_changed) {
            report(ProbedCheck { result, ..check.clone() }).await;
        }
    }
}

/// Runs the probes of this member's own node and, while it is the leader, the probes that are
/// assigned to the leader.
pub async fn run(context: Context) {
    let writer = context.clone();
    let report: Reporter = Arc::new(move |ProbedCheck { node, id, token, result, .. }| {
        let request = AgentOp::Probed { check: id, token: Revision(token), result };
        let (writer, op) =
            (writer.clone(), tenure_machine::Op::Consul(ConsulWrite::of(ConsulOp::Agent { node, request })));
        async move { drop(writer.write(Txn::of(op)).await) }.boxed()
    });
    let (mut probes, mut seen) = (ProbeRunner::new(context.settings.probe_targets.clone(), report), (false, 0));
    while !context.is_stopping() {
        let settings = context.settings.clone();
        let query = move |View { machine, member, .. }: &View<'_>| {
            let now = (member.is_leader(), machine.table_index(TableIndex::CATALOG));
            let is_ours = |check: &&Arc<CatalogCheck>| match check.spec.runner {
                CheckRunner::Leader => now.0,
                CheckRunner::Agent => check.node.eq_ignore_ascii_case(&settings.name),
                CheckRunner::External | CheckRunner::Ttl(_) => false,
            };
            (now != seen).then(|| (now, machine.consul_objects().filter(is_ours).cloned().collect::<Vec<_>>()))
        };
        if let Ok(Some((now, checks))) = context.expensive_query(true, query).await {
            seen = now;
            let probed = |it: &Arc<CatalogCheck>| {
                let (id, details) = (it.spec.id.clone(), it.spec.details.clone());
                ProbedCheck { node: it.node.clone(), id, token: it.token.0, result: it.result.clone(), details }
            };
            probes.update(checks.iter().map(probed).collect());
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

fn connector(skips_verify: bool, is_http2: bool) -> TlsConnector {
    static ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let roots = ROOTS.get_or_init(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        roots.into()
    });
    let builder = ClientConfig::builder_with_provider(default_provider().into()).with_safe_default_protocol_versions();
    let mut config =
        builder.expect("ring has these versions").with_root_certificates(roots.clone()).with_no_client_auth();
    config.alpn_protocols.extend(is_http2.then(|| b"h2".to_vec()));
    if skips_verify {
        config.dangerous().set_certificate_verifier(Arc::new(NoServerVerification));
    }
    Arc::new(config).into()
}

/// Accepts every server, for checks with `TLSSkipVerify`.
#[derive(Debug)]
struct NoServerVerification;

type SignatureResult = Result<HandshakeSignatureValid, rustls::Error>;

impl ServerCertVerifier for NoServerVerification {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> SignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> SignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}
