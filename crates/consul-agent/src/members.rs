//! Sends Consul API requests to the first member that responds.

use std::io;
use std::sync::Mutex;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, select_ok};
use http::header::{AUTHORIZATION, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tenure_api_consul::{AGENT_HEADER, NO_LEADER, NOT_ADMITTED};
use tenure_certs::lan::LanTls;
use tenure_client::{Remote, TlsOptions};
use tenure_runtime::{lock, strip_scheme};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::client::TlsStream;
use tonic::body::Body;
use tonic::client::GrpcService as _;
use tonic::transport::{Channel, Endpoint};

use tenure_api_consul::lan_client::handshake;

/// The interval of HTTP/2 pings. An unresponsive member is abandoned after twice this time, so a
/// lock holder learns that its machine is cut off long before its session ends.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const KNOWN_MAX: usize = 256;
const TOKEN_HEADER: &str = "x-consul-token";
/// Begins the reason of a member that refuses all requests of this agent.
const REFUSES: &str = "it refuses agents";

/// How to identify members, and to log in there.
#[derive(Clone, Default)]
pub struct Credentials {
    /// For members whose client ports use TLS.
    pub tls: Option<TlsOptions>,
    /// For the LAN ports of servers with an `encrypt` key. No other port is used then.
    pub lan_tls: Option<LanTls>,
    /// The default token, for requests that do not carry one.
    pub token: Option<String>,
}

/// Connections to members, over HTTP/2. Both ports of a member with `--consul` accept these
/// requests. All errors are messages for people.
pub struct MemberPool {
    credentials: Credentials,
    token: Option<HeaderValue>,
    /// What each request says about its sender.
    headers: Mutex<HeaderMap>,
    /// The known members, in the order in which they are tried. The member that responded last is
    /// first.
    known: Mutex<Vec<(Remote, Channel)>>,
}

impl MemberPool {
    /// `node` is the name of the agent's node, or empty if the requests are not an agent's.
    pub fn new(credentials: Credentials, addresses: &[String], node: &str) -> Result<Self, String> {
        let header = |text: &str, label: &str| {
            let value = HeaderValue::try_from(text).ok().filter(|_| text.is_ascii());
            value.ok_or_else(|| format!("{label} can only have printable ASCII characters"))
        };
        let token =
            credentials.token.as_ref().map(|token| header(token, "the login")).transpose()?;
        let members =
            Self { credentials, token, headers: Mutex::default(), known: Mutex::default() };
        members.set_header(AGENT_HEADER, header(node, "--name")?);
        addresses.iter().try_for_each(|address| members.add(address))?;
        Ok(members)
    }

    pub(crate) fn set_header(&self, name: &'static str, value: HeaderValue) {
        lock(&self.headers).insert(name, value);
    }

    /// Adds a member, unless it is already known.
    pub(crate) fn add(&self, address: &str) -> Result<(), String> {
        let configure = |endpoint: Endpoint| {
            endpoint
                .connect_timeout(PING_INTERVAL)
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_INTERVAL)
                .tcp_nodelay(true)
        };
        let remote = Remote::new(address, self.credentials.tls.as_ref())
            .map_err(|error| error.to_string())?
            .with(configure);

        let mut known = lock(&self.known);
        let is_known = known.iter().any(|(other, _)| other.authority() == remote.authority());
        if is_known || known.len() >= KNOWN_MAX {
            return Ok(());
        }

        let channel = match self.credentials.lan_tls.clone() {
            // The connector does the TLS handshake itself, so the URL is a plain one.
            Some(tls) => {
                let endpoint = Endpoint::from_shared(format!("http://{}", remote.authority()));
                configure(endpoint.map_err(|error| error.to_string())?)
                    .connect_with_connector_lazy(LanConnector(tls))
            }
            None => remote.connect_lazy(),
        };
        known.push((remote, channel));
        Ok(())
    }

    pub(crate) fn remove(&self, address: &str) {
        lock(&self.known).retain(|(remote, _)| remote.authority() != strip_scheme(address));
    }

    /// Sends a request, and fails over to the next member as long as a retry cannot apply the
    /// request twice. The error is a human-readable message.
    pub async fn send(
        &self,
        (method, path): (&Method, &str),
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response<Body>, String> {
        // Add the agent's headers, and its default token if the request has none.
        headers.extend(lock(&self.headers).clone());
        let has_token = [TOKEN_HEADER, AUTHORIZATION.as_str()]
            .iter()
            .any(|name| headers.get(*name).is_some_and(|value| !value.is_empty()));
        if let Some(token) = &self.token
            && !has_token
            && !path.contains("token=")
        {
            headers.insert(TOKEN_HEADER, token.clone());
        }

        let may_repeat = method.is_safe()
            || path.starts_with("/v1/session/renew/")
            || path.starts_with("/v1/tenure/");
        let known = lock(&self.known).clone();
        let mut reasons = Vec::new();
        for (remote, channel) in known {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .body(Body::new(Full::new(body.clone())));
            let mut request = request.map_err(|error| error.to_string())?;
            *request.headers_mut() = headers.clone();

            match exchange(channel, request).await {
                Ok(response) => return Ok(response),
                Err(ExchangeError::OutcomeUnknown(reason)) if !may_repeat => {
                    return Err(format!(
                        "the request may or may not have taken effect: {}: {reason}",
                        remote.authority()
                    ));
                }
                Err(ExchangeError::OutcomeUnknown(reason) | ExchangeError::NoEffect(reason)) => {
                    reasons.push(format!("{}: {}", remote.authority(), remote.explain(reason)));
                }
            }

            // Move the failed member to the end of the list.
            lock(&self.known).sort_by_key(|(other, _)| other.authority() == remote.authority());
        }

        // If all members refuse this agent, the cause is not a missing leader.
        if !reasons.is_empty() && reasons.iter().all(|reason| reason.contains(REFUSES)) {
            return Err(reasons.join("; "));
        }
        Err(format!("{NO_LEADER}: no member with a majority responds ({})", reasons.join("; ")))
    }

    /// Sends a request and returns the response body. Any status other than 200 is an error.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<Bytes, String> {
        let (head, body) =
            self.send((&method, path), HeaderMap::new(), body.into()).await?.into_parts();
        let body = body.collect().await.map_err(|error| error.message().to_owned())?.to_bytes();
        if head.status == StatusCode::OK {
            Ok(body)
        } else {
            Err(String::from_utf8_lossy(&body).into_owned())
        }
    }

    pub async fn json(&self, method: Method, path: &str, body: &Value) -> Result<Value, String> {
        let response = self.call(method, path, body.to_string()).await?;
        if response.is_empty() {
            Ok(Value::Null)
        } else {
            serde_json::from_slice(&response).map_err(|error| error.to_string())
        }
    }
}

struct LanConnector(LanTls);

impl tonic::codegen::Service<Uri> for LanConnector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// A name may stand for several servers, some of which are gone. The first with the key wins.
    fn call(&mut self, uri: Uri) -> Self::Future {
        let tls = self.0.clone();
        Box::pin(async move {
            let tls = &tls;
            let connect = |address| {
                async move { handshake(tls, TcpStream::connect(address).await?).await }.boxed()
            };
            let authority = uri.authority().map_or("", |authority| authority.as_str());
            let attempts: Vec<_> = lookup_host(authority).await?.map(connect).collect();
            if attempts.is_empty() {
                return Err(io::ErrorKind::NotFound.into());
            }
            Ok(TokioIo::new(select_ok(attempts).await?.0))
        })
    }
}

/// Why one member has not served a request.
enum ExchangeError {
    /// The request was not sent, or the member has refused it.
    NoEffect(String),
    /// The request may have taken effect.
    OutcomeUnknown(String),
}

/// An error and its causes, outermost first.
fn causes(
    error: &tonic::transport::Error,
) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |cause| cause.source())
}

fn root_cause(error: &tonic::transport::Error) -> String {
    causes(error).last().map(ToString::to_string).unwrap_or_default()
}

/// Sends a request to one member.
async fn exchange(
    mut channel: Channel,
    request: Request<Body>,
) -> Result<Response<Body>, ExchangeError> {
    std::future::poll_fn(|cx| channel.poll_ready(cx))
        .await
        .map_err(|error| ExchangeError::NoEffect(root_cause(&error)))?;
    let response = channel.call(request).await.map_err(|error| {
        if causes(&error).any(|cause| cause.is::<tonic::ConnectError>()) {
            ExchangeError::NoEffect(root_cause(&error))
        } else {
            ExchangeError::OutcomeUnknown(root_cause(&error))
        }
    })?;
    if ![StatusCode::INTERNAL_SERVER_ERROR, NOT_ADMITTED].contains(&response.status()) {
        return Ok(response);
    }

    // Another member may serve the request if this one refuses agents or has no leader. Any other
    // error is passed on to the client.
    let (head, body) = response.into_parts();
    let text = body
        .collect()
        .await
        .map_err(|error| ExchangeError::OutcomeUnknown(error.message().to_owned()))?
        .to_bytes();
    if head.status == NOT_ADMITTED {
        let reason = format!("{REFUSES}: {}", String::from_utf8_lossy(&text));
        return Err(ExchangeError::NoEffect(reason));
    }
    if text.starts_with(NO_LEADER.as_bytes()) {
        return Err(ExchangeError::NoEffect("it has no majority".to_owned()));
    }
    Ok(Response::from_parts(head, Body::new(Full::new(text))))
}

/// Percent-encodes a name for use as a segment of a URL path.
pub fn percent_encode(name: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    name.bytes().map(encode).collect()
}
