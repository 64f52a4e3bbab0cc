//! Connects to S3 directly, or through the HTTP proxy in `AWS_PROXY_URL`.
//!
//! TLS goes through a tunnel, and plain text as requests with a whole URL, because proxies usually
//! refuse a tunnel to any port but 443. `HTTPS_PROXY` and its like are often set for other
//! programs, so a backup only names them when it cannot connect.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::PROXY_AUTHORIZATION;
use http::uri::Scheme;
use http::{Request, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower_service::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PROXY_VARIABLE: &str = "AWS_PROXY_URL";
const IGNORED_VARIABLES: [&str; 6] =
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];
/// Where a machine or a pod gets the credentials of its role. No proxy can reach these for it.
const LINK_LOCAL: &str = "169.254.0.0/16,fd00:ec2::/32";

/// What a failed connection should say about the proxy. `variable` reads the environment.
pub(super) fn hint(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    if variable(PROXY_VARIABLE).is_some() {
        return Some(format!("{PROXY_VARIABLE} is set, so also check that proxy"));
    }

    let ignored = IGNORED_VARIABLES.into_iter().find(|name| variable(name).is_some())?;
    Some(format!("{ignored} is ignored: if S3 needs that proxy, set {PROXY_VARIABLE}"))
}

#[derive(Clone, Debug)]
pub(super) struct ProxyConnector {
    tcp: HttpConnector,
    matcher: Arc<Matcher>,
}

impl ProxyConnector {
    /// `variable` reads the environment. No error quotes the URL, which may have a password.
    pub(super) fn new(variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));

        let Some(url) = variable(PROXY_VARIABLE) else {
            return Ok(Self { tcp, matcher: Arc::new(Matcher::builder().build_lossy()) });
        };
        let url = url.trim();
        let wrong = || format!("{PROXY_VARIABLE} must be http://[USER:PASSWORD@]HOST:PORT");
        if !url.starts_with("http://") {
            return Err(wrong());
        }

        let excludes = variable("AWS_PROXY_EXCLUDES").unwrap_or_default();
        let matcher = Matcher::builder().all(url).no(format!("{LINK_LOCAL},{excludes}"));
        Ok(Self { tcp, matcher: Arc::new(matcher.build_strict().map_err(|_| wrong())?) })
    }

    /// Adds the proxy's login to a request in plain text. A tunnel has it already.
    pub(super) fn add_login<B>(&self, request: &mut Request<B>) {
        if request.uri().scheme() == Some(&Scheme::HTTP)
            && let Some(proxy) = self.matcher.intercept(request.uri())
            && let Some(login) = proxy.basic_auth()
        {
            request.headers_mut().insert(PROXY_AUTHORIZATION, login.clone());
        }
    }
}

impl Service<Uri> for ProxyConnector {
    type Response = Stream;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Stream, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let mut tcp = self.tcp.clone();
        let proxy = self.matcher.intercept(&target);

        Box::pin(async move {
            let Some(proxy) = proxy else {
                return Ok(Stream { socket: tcp.call(target).await?, is_to_proxy: false });
            };
            if target.scheme() == Some(&Scheme::HTTP) {
                let socket = tcp.call(proxy.uri().clone()).await?;
                return Ok(Stream { socket, is_to_proxy: true });
            }

            let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
            if let Some(login) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(login.clone());
            }
            Ok(Stream { socket: tunnel.call(target).await?, is_to_proxy: false })
        })
    }
}

/// A socket that says whether its requests need a whole URL.
pub(super) struct Stream {
    socket: TokioIo<TcpStream>,
    is_to_proxy: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.socket.connected().proxy(self.is_to_proxy)
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_credentials_of_a_role_and_excluded_hosts_never_go_through_the_proxy() {
        let connector = ProxyConnector::new(|name| match name {
            PROXY_VARIABLE => Some("http://proxy.test:3128".to_owned()),
            _ => Some("store.test".to_owned()),
        });
        let matcher = connector.expect("the URL is valid").matcher;
        let is_proxied = |url| matcher.intercept(&Uri::from_static(url)).is_some();

        assert!(is_proxied("https://s3.test"));
        assert!(!is_proxied("https://store.test") && !is_proxied("http://169.254.170.2"));
    }
}
