//! Requests to the LAN port of a server, from another server or from an agent.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tenure_certs::lan::LanTls;
use tenure_http::body::Body;
use tenure_runtime::call::{Code, Status};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::LAN_HEADER;

pub const HELLO: &str = "/v1/tenure/hello";
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
pub const KNOWN_MAX: usize = 64;
const BODY_MAX: usize = 64 << 10;

/// Why a request to another server has failed.
pub struct LanError {
    pub reason: String,
    /// Whether the request lacked a valid login.
    pub needs_login: bool,
}

impl From<String> for LanError {
    fn from(reason: String) -> Self {
        Self { reason, needs_login: false }
    }
}

impl From<&str> for LanError {
    fn from(reason: &str) -> Self {
        reason.to_owned().into()
    }
}

impl From<Status> for LanError {
    fn from(status: Status) -> Self {
        Self { needs_login: status.code == Code::Unauthenticated, reason: status.message }
    }
}

/// Proves to a LAN port that this node has the key, once that port has proved the same.
pub async fn handshake(tls: &LanTls, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    stream.set_nodelay(true)?;
    let connected = TlsConnector::from(tls.client.clone()).connect(tls.name.clone(), stream).await;
    connected.map_err(|error| {
        io::Error::other(format!(
            "it is not the LAN port of a server with the same `datacenter` and `encrypt` key \
             ({error})"
        ))
    })
}

pub async fn read_body(mut body: Body) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(frame) = timeout(HELLO_TIMEOUT, body.frame()).await.ok()? {
        bytes.extend_from_slice(
            frame.ok()?.data_ref().filter(|data| bytes.len() + data.len() <= BODY_MAX)?,
        );
    }
    Some(bytes)
}

/// All addresses of these names, each of which has a port.
pub async fn resolve_all(names: BTreeSet<String>) -> BTreeSet<SocketAddr> {
    let found = join_all(
        names.into_iter().map(|name| timeout(HELLO_TIMEOUT, tokio::net::lookup_host(name))),
    )
    .await;
    found.into_iter().flatten().flatten().flatten().take(KNOWN_MAX).collect()
}

/// Sends a request to a LAN port, and returns its response.
pub async fn call_with_key(
    tls: Option<&LanTls>,
    datacenter_digest: &str,
    address: SocketAddr,
    path: &str,
    login: Option<&str>,
    body: Value,
) -> Result<Value, LanError> {
    let stream = timeout(HELLO_TIMEOUT, TcpStream::connect(address))
        .await
        .map_err(|_| "no response")?
        .map_err(text)?;
    let mut request = Request::put(path)
        .header("host", address.to_string())
        .header(LAN_HEADER, datacenter_digest);
    if let Some(login) = login {
        request = request.header("x-consul-token", login);
    }
    let request = request.body(Full::new(Bytes::from(body.to_string()))).map_err(text)?;
    match tls {
        Some(tls) => exchange(handshake(tls, stream).await.map_err(text)?, request).await,
        None => exchange(stream, request).await,
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
) -> Result<Value, LanError> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
    let response = async move {
        let (head, body) = sender.send_request(request).await.map_err(text)?.into_parts();
        let body = read_body(body.map_err(Into::into).boxed_unsync())
            .await
            .ok_or("its response is incomplete")?;
        if head.status != StatusCode::OK {
            let reason = String::from_utf8_lossy(&body).trim().to_owned();
            return Err(LanError { reason, needs_login: head.status == StatusCode::UNAUTHORIZED });
        }
        Ok(serde_json::from_slice(&body).map_err(text)?)
    };
    tokio::join!(response, connection).0
}
