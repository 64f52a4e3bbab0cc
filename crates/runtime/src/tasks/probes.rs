//! A single probe of a health check: HTTP, TCP or gRPC, each with or without TLS. `checks.rs`
//! decides when probes run, and what their outcomes mean.
//!
//! Only a number or a fixed string is reported from a response: a status, `refused`, `NOT_SERVING`.
//! Callers that may register checks must not be able to read the responses of an internal service.
//! Only Consul's checks follow redirects, and only on the same host. The size of a response is
//! limited.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, LOCATION};
use http::uri::PathAndQuery;
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use serde_json::{Value, json};
use tenure_certs::crypto_provider;
use tenure_machine::Health;
use tenure_wire::tenure::v1::{self, service_check::Kind};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use tonic_health::pb;
use url::{Position, Url};

use crate::call::{FRAME_HEAD, frame_message};
use crate::limits::probe_targets::PROBE_HEADER;
use crate::lock;

/// The maximum number of bytes read from an HTTP response, including informational responses.
const HEAD_BYTES_MAX: u64 = 64 << 10;
const HEADERS_MAX: usize = 500;
/// The size limit for a gRPC response's headers or trailers.
const HEADER_BYTES_MAX: u32 = 16 << 10;
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// The result of a probe: passing or warning, or why it failed.
pub type ProbeOutcome = Result<Health, String>;

/// A connection, with or without TLS.
trait ProbeStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> ProbeStream for T {}

/// How one request of a probe has ended, unless it has failed.
pub(super) enum ProbeStep {
    Done(Health),
    Redirect(Box<Probe>),
}

/// The certificate and the authorities of this process for Consul's checks.
#[derive(Clone, Default)]
pub struct CheckTls {
    identity: Option<Arc<SingleCertAndKey>>,
    roots: Option<Arc<RootCertStore>>,
}

static CHECK_TLS: Mutex<CheckTls> = Mutex::new(CheckTls { identity: None, roots: None });

impl CheckTls {
    /// Reads a certificate with its key, and authorities that replace those of the system. All are
    /// PEM files. The error is a message for the operator.
    pub fn load(pair: Option<(PathBuf, PathBuf)>, authorities: &[PathBuf]) -> Result<Self, String> {
        let identity = pair.map(|(cert, key)| {
            let chain = tenure_certs::own_chain(&cert, &tenure_certs::read(&cert)?)?;
            let pair = CertifiedKey::from_der(
                chain,
                tenure_certs::key(&key, &tenure_certs::read(&key)?)?,
                &crypto_provider(),
            );
            pair.map(|pair| Arc::new(pair.into()))
                .map_err(|error| format!("{} cannot be used: {error}", key.display()))
        });

        let mut roots = RootCertStore::empty();
        for file in authorities {
            roots.extend(tenure_certs::roots(file, &tenure_certs::read(file)?)?.roots);
        }
        Ok(Self {
            identity: identity.transpose()?,
            roots: (!roots.is_empty()).then(|| roots.into()),
        })
    }

    /// Makes all later probes of Consul's checks use these.
    pub fn install(self) {
        *lock(&CHECK_TLS) = self;
    }
}

#[derive(Clone)]
pub enum ProbeProtocol {
    Http(HttpRequest),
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

/// How a check is run. A Consul check stores this as the field `Probe` of its details.
#[derive(Clone)]
pub struct Probe {
    pub protocol: ProbeProtocol,
    pub host: String,
    pub port: u16,
    pub uses_tls: bool,
    /// The TLS server name; if empty, `host` is used.
    pub server_name: String,
    pub skips_verify: bool,
    /// Whether the probe uses [`CheckTls`].
    pub is_of_consul: bool,
    pub follows_redirects: bool,
    pub interval: Duration,
    pub timeout: Duration,
    /// How many consecutive successes make the check pass.
    pub successes: u16,
    /// How many consecutive failures make the check a warning, and how many make it critical.
    pub failures: (u16, u16),
    /// The address of the caller that registered a Consul check.
    pub caller: Option<IpAddr>,
    /// The user who registered the check. Empty without a login.
    pub user: Box<str>,
}

impl Probe {
    /// The probe of an instance in the native registry. `None` if the instance is not probed.
    pub(super) fn of_instance(spec: &v1::ServiceInstance, user: &str) -> Option<Self> {
        let check = spec.check.as_ref()?;
        let host = spec.address.trim_matches(['[', ']']);
        let port = u16::try_from(check.port.unwrap_or(spec.port)).ok()?;
        let tls = check.tls.clone().unwrap_or_default();
        let failures = u16::try_from(check.failures_before_critical()).ok()?;

        Some(Self {
            protocol: match check.kind.as_ref()? {
                Kind::Http(http) => ProbeProtocol::Http(HttpRequest::get(host, port, &http.path)),
                Kind::Tcp(_) => ProbeProtocol::Tcp,
                Kind::Grpc(grpc) => ProbeProtocol::Grpc(grpc.service.clone()),
                Kind::TtlMs(_) => return None,
            },
            host: host.to_owned(),
            port,
            uses_tls: check.tls.is_some(),
            server_name: tls.server_name,
            skips_verify: tls.skip_verify,
            interval: Duration::from_millis(check.interval_ms()),
            timeout: Duration::from_millis(check.timeout_ms()),
            successes: u16::try_from(check.success_before_passing()).ok()?,
            // The thresholds are equal, so a failing instance becomes critical without a warning.
            failures: (failures, failures),
            is_of_consul: false,
            follows_redirects: false,
            caller: None,
            user: user.into(),
        })
    }

    pub fn to_json(&self) -> Value {
        let request = match &self.protocol {
            ProbeProtocol::Http(HttpRequest { method, target, headers, body }) => {
                json!({"method": method, "target": target, "headers": headers, "body": body})
            }
            ProbeProtocol::Grpc(service) => json!(service),
            ProbeProtocol::Tcp => Value::Null,
        };
        let (warning, critical) = self.failures;

        json!({
            "protocol": self.protocol.name(),
            "request": request,
            "host": self.host,
            "port": self.port,
            "tls": self.uses_tls,
            "server_name": self.server_name,
            "skip_verify": self.skips_verify,
            "interval_ms": self.interval.as_millis() as u64,
            "timeout_ms": self.timeout.as_millis() as u64,
            "successes": self.successes,
            "warning": warning,
            "critical": critical,
            "caller": self.caller,
            "user": self.user,
            "redirects": self.follows_redirects,
        })
    }

    /// Reads the probe from the details of a Consul check. `None` if the check has none.
    pub fn of_details(details: &str) -> Option<Self> {
        let json = &details.parse::<Value>().ok()?["Probe"];
        let text = |name: &str| json[name].as_str().map(str::to_owned);
        let number = |name: &str| u16::try_from(json[name].as_u64()?).ok();
        let duration = |name: &str| json[name].as_u64().map(Duration::from_millis);

        Some(Self {
            protocol: match json["protocol"].as_str()? {
                "http" => ProbeProtocol::Http(HttpRequest::of_json(&json["request"])?),
                "grpc" => ProbeProtocol::Grpc(text("request")?),
                _ => ProbeProtocol::Tcp,
            },
            host: text("host")?,
            port: number("port")?,
            uses_tls: json["tls"].as_bool()?,
            server_name: text("server_name")?,
            skips_verify: json["skip_verify"].as_bool()?,
            interval: duration("interval_ms")?,
            timeout: duration("timeout_ms")?,
            successes: number("successes")?,
            failures: (number("warning")?, number("critical")?),
            caller: text("caller").and_then(|caller| caller.parse().ok()),
            is_of_consul: true,
            follows_redirects: json["redirects"] == true,
            user: text("user")?.into(),
        })
    }

    /// Probes the first of these addresses that accepts a connection. The caller has checked that
    /// they may be probed, so the host name is not resolved again. The caller also sets the
    /// timeout.
    pub(super) async fn run(&self, addresses: &[SocketAddr]) -> Result<ProbeStep, String> {
        let stream = TcpStream::connect(addresses)
            .await
            .map_err(|error| format!("TCP: {}", describe_error(&error)))?;
        let stream = if self.uses_tls { self.start_tls(stream).await? } else { Box::new(stream) };

        match &self.protocol {
            ProbeProtocol::Http(request) => {
                let head = http(stream, request).await?;
                match self.redirected(request, &head) {
                    Some(next) => Ok(ProbeStep::Redirect(Box::new(next))),
                    None => status_health(head.status()).map(ProbeStep::Done),
                }
            }
            ProbeProtocol::Tcp => Ok(ProbeStep::Done(Health::Passing)),
            ProbeProtocol::Grpc(service) => {
                let has_name = self.uses_tls && !self.server_name.is_empty();
                let authority = if has_name { self.server_name.clone() } else { self.authority() };
                let origin = format!("{}://{authority}", self.scheme());
                grpc(stream, &origin, service).await.map(ProbeStep::Done)
            }
        }
    }

    pub fn scheme(&self) -> &'static str {
        if self.uses_tls { "https" } else { "http" }
    }

    /// The target as `host:port`.
    pub fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// The probe that follows a redirect, if the head of a response has one to the same host.
    fn redirected(&self, request: &HttpRequest, head: &http::Response<()>) -> Option<Self> {
        if !self.follows_redirects {
            return None;
        }
        let keeps_method = match head.status().as_u16() {
            301..=303 => false,
            307 | 308 => true,
            _ => return None,
        };

        // The location may be relative to the URL of the request.
        let (_, host) = request.headers.iter().find(|(name, _)| name == "host")?;
        let from = Url::parse(&format!("{}://{host}{}", self.scheme(), request.target)).ok()?;
        let location = String::from_utf8_lossy(head.headers().get(LOCATION)?.as_bytes());
        let to = from.join(&location).ok().filter(|to| ["http", "https"].contains(&to.scheme()))?;

        // The scheme and the port may change, but not the host. With a `Host` header of its own,
        // the check knows the same server under two names.
        let mut next = self.clone();
        if to.origin() != from.origin() {
            let is_same_host = to.host() == from.host()
                || to.host_str()?.trim_matches(['[', ']']).eq_ignore_ascii_case(&self.host);
            if !is_same_host {
                return None;
            }
            next.uses_tls = to.scheme() == "https";
            next.port = to.port_or_known_default()?;
        }

        let mut request = request.clone();
        if !keeps_method && request.method != "HEAD" {
            request.method = "GET".to_owned();
            request.body = String::new();
        }
        request.target = to[Position::BeforePath..Position::AfterQuery].to_owned();
        let authority = to[Position::BeforeHost..Position::AfterPort].to_owned();
        request.headers.retain(|(name, _)| name != "host");
        request.headers.insert(0, ("host".to_owned(), authority));
        Some(Self { protocol: ProbeProtocol::Http(request), ..next })
    }

    /// Does the TLS handshake with the probed service.
    async fn start_tls(&self, stream: TcpStream) -> Result<Box<dyn ProbeStream>, &'static str> {
        let name = if self.server_name.is_empty() { &self.host } else { &self.server_name };
        let name =
            ServerName::try_from(name.clone()).map_err(|_| "TLS: the server name is not valid")?;
        let builder = ClientConfig::builder_with_provider(crypto_provider().into())
            .with_safe_default_protocol_versions();
        let builder = builder.expect("ring has these versions");

        // Only Consul's checks use the operator's authorities and client certificate.
        let tls = if self.is_of_consul { lock(&CHECK_TLS).clone() } else { CheckTls::default() };
        let builder = if self.skips_verify {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(NoServerVerification))
        } else if let Some(roots) = tls.roots {
            builder.with_root_certificates(roots)
        } else {
            let roots = system_roots().await.ok_or("TLS: cannot read the trusted authorities")?;
            builder.with_root_certificates(roots)
        };
        let mut config = match tls.identity {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        };
        if matches!(self.protocol, ProbeProtocol::Grpc(_)) {
            config.alpn_protocols.push(b"h2".to_vec());
        }

        match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(_) => Err("TLS: the handshake failed, or the certificate is not trusted"),
        }
    }
}

/// The request of an HTTP probe. Its parts were validated when the check was registered.
#[derive(Clone)]
pub struct HttpRequest {
    pub method: String,
    /// The path and the query.
    pub target: String,
    /// With names in lower case, and without the headers that frame a message.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl HttpRequest {
    fn get(address: &str, port: u16, path: &str) -> Self {
        let host = crate::advertise::with_default_port(address, port);
        let agent = concat!("tenure-check/", env!("CARGO_PKG_VERSION"));
        let headers = [("host", &*host), ("user-agent", agent), ("accept", "*/*")];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Self { method: "GET".to_owned(), target: path.to_owned(), headers, body: String::new() }
    }

    fn of_json(it: &Value) -> Option<Self> {
        let text = |name: &str| it[name].as_str().map(str::to_owned);
        let headers = serde_json::from_value(it["headers"].clone()).ok()?;
        Some(Self {
            method: text("method")?,
            target: text("target")?,
            headers,
            body: text("body")?,
        })
    }

    fn build(&self) -> http::Result<http::Request<Full<Bytes>>> {
        let Self { method, target, headers, body } = self;
        let target = PathAndQuery::try_from(escape_url(target))?;
        // The mark is the first header, so that no other part of the request can hide it.
        let request =
            http::Request::builder().method(method.as_str()).uri(target).header(PROBE_HEADER, 1);
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        request
            .header(CONTENT_LENGTH, body.len())
            .header(CONNECTION, "close")
            .body(body.clone().into())
    }
}

/// Removes a URL's fragment, and percent-encodes the characters that a URL cannot contain. People
/// write queries with quotes and spaces, and Consul accepts them.
pub fn escape_url(url: &str) -> String {
    let escape = |byte: u8| match byte {
        b'"' | b'<' | b'>' | b'`' | b' ' | 0x80.. => format!("%{byte:02X}"),
        _ => char::from(byte).to_string(),
    };
    url.bytes().take_while(|byte| *byte != b'#').map(escape).collect()
}

/// Describes the error of a connection.
fn describe_error(error: &std::io::Error) -> &'static str {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    match error.kind() {
        ConnectionRefused => "refused",
        HostUnreachable | NetworkUnreachable => "unreachable",
        TimedOut => "no response",
        _ => "closed",
    }
}

/// Returns the status and the headers of the final response, without waiting for its body.
async fn http(
    stream: Box<dyn ProbeStream>,
    request: &HttpRequest,
) -> Result<http::Response<()>, &'static str> {
    let failed = |error: hyper::Error| {
        if error.is_parse() {
            "HTTP: the response is not valid"
        } else {
            "HTTP: the response is incomplete or too long"
        }
    };

    let request =
        request.build().map_err(|_| "HTTP: the path or a header of the check is not valid")?;

    // A service as simple as `nc -l` responds before it has read the request, which hyper would
    // refuse. The pipe holds the response back until hyper has written, and limits its size.
    let (client_end, relay_end) = tokio::io::duplex(4 << 10);
    let (mut client, connection) = hyper::client::conn::http1::Builder::new()
        .max_headers(HEADERS_MAX)
        .ignore_invalid_headers_in_responses(true)
        .handshake(TokioIo::new(client_end))
        .await
        .map_err(failed)?;

    let relay = async {
        let (reader, writer) = tokio::io::split(stream);
        let mut pipe = BufReader::new(relay_end);
        // Wait for the first bytes of the request.
        pipe.fill_buf().await?;
        let mut service = tokio::io::join(reader.take(HEAD_BYTES_MAX), writer);
        tokio::io::copy_bidirectional(&mut service, &mut pipe).await
    };

    // The connection and the relay only make progress while they are polled.
    let drive = async {
        // If either fails, so does the request.
        let _ = tokio::join!(connection, relay);
        std::future::pending().await
    };
    tokio::select! {
        response = client.send_request(request) => Ok(response.map_err(failed)?.map(drop)),
        never = drive => never,
    }
}

fn status_health(status: http::StatusCode) -> ProbeOutcome {
    match status.as_u16() {
        200..=299 => Ok(Health::Passing),
        429 => Ok(Health::Warning),
        status => Err(format!("HTTP status {status}")),
    }
}

/// Returns a fixed message, because the text of an HTTP/2 error may contain data from the probed
/// service.
fn failed(_: h2::Error) -> String {
    "gRPC: no response over HTTP/2".to_owned()
}

/// Asks for the health of `service` with gRPC's standard health check.
async fn grpc(stream: Box<dyn ProbeStream>, origin: &str, service: &str) -> ProbeOutcome {
    let mut settings = h2::client::Builder::new();
    settings.enable_push(false).max_header_list_size(HEADER_BYTES_MAX);
    let (client, connection) = settings.handshake(stream).await.map_err(failed)?;

    let call = async {
        let mut client = client.ready().await.map_err(failed)?;
        let request = http::Request::post(format!("{origin}/grpc.health.v1.Health/Check"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(|error| error.to_string())?;
        let ends_stream = false;
        let (response, mut body) = client.send_request(request, ends_stream).map_err(failed)?;

        let mut message = BytesMut::new();
        frame_message(&pb::HealthCheckRequest { service: service.to_owned() }, &mut message);
        let ends_stream = true;
        body.send_data(message.freeze(), ends_stream).map_err(failed)?;
        read_response(response.await.map_err(failed)?).await
    };

    // The connection only makes progress while it is polled. If it ends first, the probe has
    // failed.
    tokio::select! {
        biased;
        outcome = call => outcome,
        result = connection => match result {
            Ok(()) => Err("gRPC: the connection was closed".to_owned()),
            Err(error) => Err(failed(error)),
        },
    }
}

/// Reads the response to a gRPC health check, up to a size limit, and returns its outcome.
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

    // The status is in the trailers, or in the headers of a response that has no message.
    let trailers = body.trailers().await.map_err(failed)?.unwrap_or_default();
    let header = |name| {
        trailers.get(name).or_else(|| head.headers.get(name)).and_then(|value| value.to_str().ok())
    };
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
    let response = pb::HealthCheckResponse::decode(message)
        .map_err(|_| "gRPC: the response is not a health response")?;
    match ServingStatus::try_from(response.status) {
        Ok(ServingStatus::Serving) => Ok(Health::Passing),
        Ok(status) => Err(format!("gRPC: {}", status.as_str_name())),
        Err(_) => Err(format!("gRPC: health {}", response.status)),
    }
}

/// The certificate authorities that this machine trusts. Their files are read once, on a blocking
/// thread, which finishes even if the probe that started it times out.
async fn system_roots() -> Option<Arc<RootCertStore>> {
    static ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        roots.into()
    });
    // Other probes wait here, so that they do not each occupy a thread.
    static LOADED: OnceCell<Arc<RootCertStore>> = OnceCell::const_new();
    LOADED
        .get_or_try_init(|| tokio::task::spawn_blocking(|| Arc::clone(&ROOTS)))
        .await
        .ok()
        .cloned()
}

/// Accepts every server, for checks that skip verification.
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

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> SignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> SignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    /// Without the limit, each probe could use megabytes for headers.
    #[tokio::test]
    async fn response_headers_are_bounded() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let asked = async |header_bytes: usize| {
            let serve = async {
                let (stream, _) = listener.accept().await.unwrap();
                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    assert_eq!(request.uri().scheme_str(), Some("https"));
                    let response = http::Response::builder().header("x", "x".repeat(header_bytes));
                    respond
                        .send_response(response.header("grpc-status", "5").body(()).unwrap(), true)
                        .unwrap();
                }
                std::future::pending::<()>().await;
            };
            let probe = async {
                grpc(Box::new(TcpStream::connect(address).await.unwrap()), "https://app", "").await
            };
            tokio::select! {
            outcome = probe => outcome.unwrap_err(),
                () = serve => unreachable!(),
            }
        };
        assert_eq!(asked(1_000).await, "gRPC: unknown service");
        assert_eq!(asked(100_000).await, "gRPC: no response over HTTP/2");
    }

    #[test]
    fn redirects_stay_on_the_host() {
        let check =
            v1::ServiceCheck { kind: Some(Kind::Tcp(v1::TcpProbe {})), ..Default::default() };
        let spec = v1::ServiceInstance {
            address: "10.0.0.1".into(),
            port: 81,
            check: Some(check),
            ..Default::default()
        };
        let probe = Probe { follows_redirects: true, ..Probe::of_instance(&spec, "").unwrap() };
        for (status, location, expected) in [
            (301, "c?d#e", Some("GET http://10.0.0.1:81/a/c?d ")),
            (307, "http://app/x y", Some("POST http://10.0.0.1:81/x%20y hi")),
            (302, "https://10.0.0.1", Some("GET https://10.0.0.1:443/ ")),
            (302, "//10.0.0.2:81/", None),
            (302, "../ok", Some("GET http://10.0.0.1:81/ok ")),
            (308, "?x", Some("POST http://10.0.0.1:81/a/b?x hi")),
            (302, "http://APP:82/./c/../d", Some("GET http://10.0.0.1:82/d ")),
            (302, "http://app@10.0.0.2/", None),
            (302, "/\\10.0.0.2/", None),
            (302, "ftp://app/", None),
            (200, "/", None),
        ] {
            let head = http::Response::builder()
                .status(status)
                .header(LOCATION, location)
                .body(())
                .unwrap();
            let request = json!({
                "method": "POST", "target": "/a/b", "headers": [["host", "app"]], "body": "hi"
            });
            let next =
                probe.redirected(&HttpRequest::of_json(&request).unwrap(), &head).map(|next| {
                    let ProbeProtocol::Http(HttpRequest { method, target, body, .. }) =
                        &next.protocol
                    else {
                        panic!()
                    };
                    format!("{method} {}://{}{target} {body}", next.scheme(), next.authority())
                });
            assert_eq!(next.as_deref(), expected);
        }
    }

    /// Each response is there before the request is sent.
    #[tokio::test]
    async fn the_final_status_decides_and_no_text_of_the_response_is_reported() {
        let hints = "HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n";
        let invalid = Err("HTTP: the response is not valid");
        let incomplete = Err("HTTP: the response is incomplete or too long");
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n", Ok(Health::Passing)),
            ("HTTP/1.0 204\nnot a header\n\n", Ok(Health::Passing)),
            (&format!("{hints}{hints}HTTP/1.1 200 OK\r\n\r\n"), Ok(Health::Passing)),
            (
                &format!("HTTP/1.1 200 OK\r\n{}\r\n", "set-cookie: a=b\r\n".repeat(400)),
                Ok(Health::Passing),
            ),
            ("HTTP/1.1 429 Too Many Requests\r\n\r\n", Ok(Health::Warning)),
            ("HTTP/1.1 302 Found\r\n\r\n", Err("HTTP status 302")),
            (&format!("{hints}HTTP/1.1 500 token=42\r\n\r\n"), Err("HTTP status 500")),
            ("SSH-2.0-OpenSSH\r\n", invalid),
            ("HTTP/1.1 abc\r\n\r\n", invalid),
            ("", incomplete),
            (&format!("{}HTTP/1.1 200 OK\r\n\r\n", hints.repeat(2_000)), incomplete),
        ] {
            let (stream, mut service) = tokio::io::duplex(1 << 20);
            service.write_all(response.as_bytes()).await.unwrap();
            service.shutdown().await.unwrap();
            let head = http(Box::new(stream), &HttpRequest::get("app", 80, "/a?b=\"c\"")).await;
            let outcome = head.map_err(str::to_owned).and_then(|head| status_health(head.status()));
            assert_eq!(outcome, expected.map_err(str::to_owned), "{response:.80}");
            let mut request = String::new();
            service.read_to_string(&mut request).await.unwrap();
            assert!(
                request.starts_with(&format!("GET /a?b=%22c%22 HTTP/1.1\r\n{PROBE_HEADER}: 1\r\n")),
                "{request}"
            );
        }
    }
}
