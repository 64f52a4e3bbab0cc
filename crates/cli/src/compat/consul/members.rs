//! Sends Consul API requests to the first member that responds.

use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use serde_json::Value;
use tenure_api_consul::{AGENT_HEADER, LAN_HEADER, NO_LEADER, NOT_ADMITTED};
use tenure_client::{Remote, TlsOptions};
use tonic::body::Body;
use tonic::client::GrpcService as _;
use tonic::transport::Channel;

use crate::common::locked;
use crate::connection::CommonArgs;
use crate::error::Failure;

/// The interval of HTTP/2 pings. An unresponsive member is abandoned after twice this time, so a
/// lock holder learns that its machine is cut off long before its session ends.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const KNOWN_MAX: usize = 256;
const TOKEN_HEADER: &str = "x-consul-token";
/// Begins the reason of a member that refuses all requests of this agent.
const REFUSES: &str = "it refuses agents";

/// Connections to members, over HTTP/2. Both ports of a member with `--consul` accept these
/// requests.
pub(super) struct MemberPool {
    tls: Option<TlsOptions>,
    /// The name of the agent's node. Empty if the requests are not sent by an agent.
    node: HeaderValue,
    /// The default token, for requests that do not carry one.
    token: Option<HeaderValue>,
    /// What the LAN ports of `consul agent` ask for.
    lan_proof: Option<HeaderValue>,
    /// The known members, in the order in which they are tried. The member that responded last is
    /// first.
    known: Mutex<Vec<(Remote, Channel)>>,
}

impl MemberPool {
    pub(super) fn new(common: &CommonArgs, addresses: &[String], node: &str) -> Result<Self, Failure> {
        let header = |text: &str, label: &str| {
            let value = HeaderValue::try_from(text).ok().filter(|_| text.is_ascii());
            value.ok_or_else(|| Failure::usage(format!("{label} can only have printable ASCII characters")))
        };
        let token = common.consul_token()?.map(|token| header(&token, "the login")).transpose()?;
        let members =
            Self { tls: common.tls()?, node: header(node, "--name")?, token, lan_proof: None, known: Mutex::default() };
        addresses.iter().try_for_each(|address| members.add(address))?;
        Ok(members)
    }

    pub(super) fn with_lan_proof(self, proof: Option<&str>) -> Self {
        Self { lan_proof: proof.and_then(|proof| proof.try_into().ok()), ..self }
    }

    /// Adds a member, unless it is already known.
    pub(super) fn add(&self, address: &str) -> Result<(), Failure> {
        let remote = Remote::new(address, self.tls.as_ref())?.with(|it| {
            it.connect_timeout(PING_INTERVAL)
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_INTERVAL)
                .tcp_nodelay(true)
        });
        let mut known = locked(&self.known);
        if known.len() < KNOWN_MAX && known.iter().all(|(other, _)| other.authority() != remote.authority()) {
            let channel = remote.connect_lazy();
            known.push((remote, channel));
        }
        Ok(())
    }

    /// Sends a request, and fails over to the next member as long as a retry cannot apply the
    /// request twice. The error is a human-readable message.
    pub(super) async fn send(
        &self,
        (method, path): (&Method, &str),
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response<Body>, String> {
        headers.insert(AGENT_HEADER, self.node.clone());
        headers.extend(self.lan_proof.clone().map(|proof| (http::HeaderName::from_static(LAN_HEADER), proof)));
        let has_token = [TOKEN_HEADER, AUTHORIZATION.as_str()]
            .iter()
            .any(|name| headers.get(*name).is_some_and(|it| !it.is_empty()));
        if let Some(token) = self.token.as_ref().filter(|_| !has_token && !path.contains("token=")) {
            headers.insert(TOKEN_HEADER, token.clone());
        }
        let may_repeat = method.is_safe() || path.starts_with("/v1/session/renew/") || path.starts_with("/v1/tenure/");
        let (known, mut reason) = (locked(&self.known).clone(), Vec::new());
        for (remote, channel) in known {
            let request = Request::builder().method(method).uri(path).body(Body::new(Full::new(body.clone())));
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
                Err((failed, _)) => reason.push(format!("{}: {}", remote.authority(), remote.explain(failed))),
            }
            // Move the failed member to the end of the list.
            locked(&self.known).sort_by_key(|(other, _)| other.authority() == remote.authority());
        }
        if !reason.is_empty() && reason.iter().all(|reason| reason.contains(REFUSES)) {
            return Err(reason.join("; "));
        }
        Err(format!("{NO_LEADER}: no member with a majority responds ({})", reason.join("; ")))
    }

    /// Sends a request and returns the response body. Any status other than 200 is an error.
    pub(super) async fn call(&self, method: Method, path: &str, body: impl Into<Bytes>) -> Result<Bytes, String> {
        let (head, body) = self.send((&method, path), HeaderMap::new(), body.into()).await?.into_parts();
        let body = body.collect().await.map_err(|error| error.message().to_owned())?.to_bytes();
        if head.status == StatusCode::OK { Ok(body) } else { Err(String::from_utf8_lossy(&body).into_owned()) }
    }

    pub(super) async fn json(&self, method: Method, path: &str, body: &Value) -> Result<Value, String> {
        let response = self.call(method, path, body.to_string()).await?;
        if response.is_empty() {
            Ok(Value::Null)
        } else {
            serde_json::from_slice(&response).map_err(|error| error.to_string())
        }
    }
}

/// Sends a request to one member. The flag in the error is true if the request may have taken
/// effect.
async fn exchange(mut channel: Channel, request: Request<Body>) -> Result<Response<Body>, (String, bool)> {
    let failed = |error: tonic::transport::Error| {
        let causes = || std::iter::successors(Some(&error as &dyn std::error::Error), |cause| cause.source());
        let reason = causes().last().map(ToString::to_string).unwrap_or_default();
        (reason, !causes().any(|cause| cause.is::<tonic::ConnectError>()))
    };
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.map_err(|error| (failed(error).0, false))?;
    let response = channel.call(request).await.map_err(failed)?;
    if ![StatusCode::INTERNAL_SERVER_ERROR, NOT_ADMITTED].contains(&response.status()) {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let text = body.collect().await.map_err(|error| (error.message().to_owned(), true))?.to_bytes();
    match text.starts_with(NO_LEADER.as_bytes()) {
        _ if head.status == NOT_ADMITTED => Err((format!("{REFUSES}: {}", String::from_utf8_lossy(&text)), false)),
        true => Err(("it has no majority".to_owned(), false)),
        false => Ok(Response::from_parts(head, Body::new(Full::new(text)))),
    }
}

/// Percent-encodes a name for use as a segment of a URL path.
pub(super) fn percent_encode(name: &str) -> String {
    let encode =
        |byte: u8| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    name.bytes().map(encode).collect()
}
