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

use crate::consul_lan::handshake;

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

    pub(super) fn set_header(&self, name: &'static str, value: HeaderValue) {
        lock(&self.headers).insert(name, value);
    }

    /// Adds a member, unless it is already known.
    pub(super) fn add(&self, address: &str) -> Result<(), String> {
        let configure = |it: Endpoint| {
            it.connect_timeout(PING_INTERVAL)
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_INTERVAL)
                .tcp_nodelay(true)
        };
        let remote = Remote::new(address, self.credentials.tls.as_ref())
            .map_err(|error| error.to_string())?
            .with(configure);
        let mut known = lock(&self.known);
        if known.len() < KNOWN_MAX
            && known.iter().all(|(other, _)| other.authority() != remote.authority())
        {
            let channel = match self.credentials.lan_tls.clone() {
                Some(tls) => {
                    let endpoint = Endpoint::from_shared(format!("http://{}", remote.authority()));
                    configure(endpoint.map_err(|error| error.to_string())?)
                        .connect_with_connector_lazy(LanConnector(tls))
                }
                None => remote.connect_lazy(),
            };
            known.push((remote, channel));
        }
        Ok(())
    }

    pub(super) fn remove(&self, address: &str) {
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
        headers.extend(lock(&self.headers).clone());
        let has_token = [TOKEN_HEADER, AUTHORIZATION.as_str()]
            .iter()
            .any(|name| headers.get(*name).is_some_and(|it| !it.is_empty()));
        if let Some(token) = self.token.as_ref().filter(|_| !has_token && !path.contains("token="))
        {
            headers.insert(TOKEN_HEADER, token.clone());
        }
        let may_repeat = method.is_safe()
            || path.starts_with("/v1/session/renew/")
            || path.starts_with("/v1/tenure/");
        let (known, mut reason) = (lock(&self.known).clone(), Vec::new());
        for (remote, channel) in known {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .body(Body::new(Full::new(body.clone())));
            let mut request = request.map_err(|error| error.to_string())?;
            *request.headers_mut() = headers.clone();
            match exchange(channel, request).await {
                Ok(response) => return Ok(response),
                Err((failed, is_sent)) if is_sent && !may_repeat => {
                    return Err(format!(
                        "the request may or may not have taken effect: {}: {failed}",
                        remote.authority()
                    ));
                }
                Err((failed, _)) => {
                    reason.push(format!("{}: {}", remote.authority(), remote.explain(failed)))
                }
            }
            // Move the failed member to the end of the list.
            lock(&self.known).sort_by_key(|(other, _)| other.authority() == remote.authority());
        }
        if !reason.is_empty() && reason.iter().all(|reason| reason.contains(REFUSES)) {
            return Err(reason.join("; "));
        }
        Err(format!("{NO_LEADER}: no member with a majority responds ({})", reason.join("; ")))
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
            let attempts: Vec<_> = lookup_host(uri.authority().map_or("", |it| it.as_str()))
                .await?
                .map(connect)
                .collect();
            if attempts.is_empty() {
                return Err(io::ErrorKind::NotFound.into());
            }
            Ok(TokioIo::new(select_ok(attempts).await?.0))
        })
    }
}

/// Sends a request to one member. The flag in the error is true if the request may have taken
/// effect.
async fn exchange(
    mut channel: Channel,
    request: Request<Body>,
) -> Result<Response<Body>, (String, bool)> {
    let failed = |error: tonic::transport::Error| {
        let causes = || {
            std::iter::successors(Some(&error as &dyn std::error::Error), |cause| cause.source())
        };
        let reason = causes().last().map(ToString::to_string).unwrap_or_default();
        (reason, !causes().any(|cause| cause.is::<tonic::ConnectError>()))
    };
    std::future::poll_fn(|cx| channel.poll_ready(cx))
        .await
        .map_err(|error| (failed(error).0, false))?;
    let response = channel.call(request).await.map_err(failed)?;
    if ![StatusCode::INTERNAL_SERVER_ERROR, NOT_ADMITTED].contains(&response.status()) {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let text = body.collect().await.map_err(|error| (error.message().to_owned(), true))?.to_bytes();
    match text.starts_with(NO_LEADER.as_bytes()) {
        _ if head.status == NOT_ADMITTED => {
            Err((format!("{REFUSES}: {}", String::from_utf8_lossy(&text)), false))
        }
        true => Err(("it has no majority".to_owned(), false)),
        false => Ok(Response::from_parts(head, Body::new(Full::new(text)))),
    }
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
