//! HTTP/1.1 as bytes, for both ends of the gate: the client of a test and the application.
//!
//! Nothing is normalised. The head is kept exactly as received, with each byte as one character, so
//! that a test can search it for forbidden content.

use std::io::{BufRead as _, BufReader, Error, Read as _, Result, Write as _};
use std::net::{Shutdown, TcpStream};

use bytes::Bytes;
use serde_json::Value;

use crate::common::LIMIT;

#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    /// The first line and the headers.
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
    /// The headers that came after the body.
    pub(crate) trailers: String,
    /// Whether the message is complete: false if the connection closed in the middle of the body.
    pub(crate) whole: bool,
    /// The request's sequence number at the application. `connection` identifies the connection on
    /// which it arrived.
    pub(crate) number: usize,
    pub(crate) connection: usize,
}

impl Message {
    pub(crate) fn status(&self) -> u16 {
        self.head.split(' ').nth(1).and_then(|code| code.get(..3)?.parse().ok()).unwrap_or_default()
    }

    /// Method and target of a request, as in `POST /orders`.
    pub(crate) fn operation(&self) -> &str {
        self.head.split_once(" HTTP/").map_or("", |(operation, _)| operation)
    }

    pub(crate) fn all(&self, name: &str) -> Vec<&str> {
        let fields = self.head.lines().skip(1).filter_map(|line| line.split_once(':'));
        fields
            .filter(|(field, _)| field.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
            .collect()
    }

    /// The values of a header, joined as HTTP does; empty if it has none.
    pub(crate) fn header(&self, name: &str) -> String {
        self.all(name).join(", ")
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        !self.all(name).is_empty()
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The response in one line: `201 made`, `201 made, again` for a replay, and `409 in-flight`
    /// for a refusal of the gate.
    pub(crate) fn summary(&self) -> String {
        let problem: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let kind = problem["type"].as_str().and_then(|it| it.strip_prefix("urn:tenure:"));
        if let Some((_, kind)) = kind.and_then(|it| it.split_once(':')) {
            assert_eq!(self.header("content-type"), "application/problem+json", "{self:?}");
            assert_eq!(problem["status"], self.status(), "{self:?}");
            let words =
                ["title", "detail"].map(|field| problem[field].as_str().unwrap_or_default().len());
            assert!(
                words.iter().all(|length| *length > 0),
                "title and detail are there: {problem}"
            );
            let retry = self.header("idempotency-retry");
            assert!(
                ["same-key", "new-key", "ask"].contains(&&*retry),
                "`{retry}` is not a known instruction: {self:?}"
            );
            return format!("{} {kind}", self.status());
        }
        assert!(!self.has("idempotency-retry"), "only refusals of the gate have it: {self:?}");
        let again = match &*self.header("idempotent-replayed") {
            "" => "",
            "true" => ", again",
            other => panic!("Idempotent-Replayed: {other}"),
        };
        let cut = if self.whole { "" } else { ", cut off" };
        format!("{} {}{again}{cut}", self.status(), self.text())
    }
}

/// A connection that speaks HTTP/1.1, from either end.
pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) fn to(address: &str) -> Self {
        Self::of(TcpStream::connect(address).unwrap())
    }

    pub(crate) fn of(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    pub(crate) fn stream(&self) -> &TcpStream {
        self.0.get_ref()
    }

    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) -> Result<()> {
        self.0.get_mut().write_all(bytes.as_ref())
    }

    pub(crate) fn end(&self) {
        let _ = self.stream().shutdown(Shutdown::Both);
    }

    /// A request with its body; `None` when the other end has closed.
    pub(crate) fn request(&mut self) -> Result<Option<Message>> {
        let Some(mut request) = self.head()? else { return Ok(None) };
        self.body(&mut request, false)?;
        Ok(Some(request))
    }

    /// The final response to a request of this method; `None` when there is none.
    pub(crate) fn read_response(&mut self, method: &str) -> Result<Option<Message>> {
        loop {
            let Some(mut response) = self.head()? else { return Ok(None) };
            match response.status() {
                101 => return Ok(Some(response)),
                100..200 => {}
                204 | 304 => return Ok(Some(response)),
                _ if method == "HEAD" => return Ok(Some(response)),
                _ => {
                    self.body(&mut response, true)?;
                    return Ok(Some(response));
                }
            }
        }
    }

    /// First line and headers, without a body yet.
    pub(crate) fn head(&mut self) -> Result<Option<Message>> {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            if self.0.read_until(b'\n', &mut head)? == 0 {
                return if head.is_empty() {
                    Ok(None)
                } else {
                    Err(Error::other("the head is cut off"))
                };
            }
        }
        let head = head.iter().map(|byte| char::from(*byte)).collect();
        Ok(Some(Message { head, whole: true, ..Message::default() }))
    }

    fn body(&mut self, message: &mut Message, is_response: bool) -> Result<()> {
        if message.header("transfer-encoding").to_ascii_lowercase().contains("chunked") {
            message.whole = self.chunks(message).is_ok();
        } else if let Ok(length) = message.header("content-length").parse() {
            let read = self.0.by_ref().take(length).read_to_end(&mut message.body);
            message.whole = read.is_ok_and(|read| read as u64 == length);
        } else if is_response {
            message.whole = self.0.read_to_end(&mut message.body).is_ok();
        }
        Ok(())
    }

    fn chunks(&mut self, message: &mut Message) -> Result<()> {
        loop {
            let size = self.line()?;
            let size = size.split(';').next().unwrap_or_default().trim();
            let size = u64::from_str_radix(size, 16).map_err(Error::other)?;
            if size == 0 {
                break;
            }
            if self.0.by_ref().take(size).read_to_end(&mut message.body)? as u64 != size {
                return Err(Error::other("a chunk is cut off"));
            }
            self.line()?;
        }
        loop {
            let line = self.line()?;
            if line.trim().is_empty() {
                return Ok(());
            }
            message.trailers += &line;
        }
    }

    pub(crate) fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        if line.ends_with('\n') { Ok(line) } else { Err(Error::other("a line is cut off")) }
    }

    /// Reads exactly `N` bytes.
    pub(crate) fn exactly<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// Builds a request with a `Content-Length`. `headers` are whole lines, and a missing `Host` is
/// added. Anonymous callers need a long idempotency key, so a request with a short key and no
/// credentials gets those of the test user Ann.
pub(crate) fn request(operation: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let has_host = headers.lines().any(|line| line.to_ascii_lowercase().starts_with("host:"));
    let host = if has_host { "" } else { "Host: shop.test\r\n" };
    let name_of = |line: &str| line.split(':').next().unwrap_or_default().to_ascii_lowercase();
    let keys = headers.lines().filter(|line| name_of(line).ends_with("idempotency-key"));
    let mut keys = keys.filter_map(|line| {
        line.split_once(':')?.1.trim().trim_start_matches('"').split('"').next()
    });
    let has_short_key = keys.any(|key| key.len() < 16);
    let has_caller =
        headers.lines().any(|line| ["authorization", "cookie"].contains(&&*name_of(line)));
    let ann = if has_short_key && !has_caller { "Authorization: Basic YW5uOjE=\r\n" } else { "" };
    let length = match operation.split(' ').next() {
        Some("GET" | "HEAD" | "OPTIONS") if body.is_empty() => String::new(),
        _ => format!("Content-Length: {}\r\n", body.len()),
    };
    [format!("{operation} HTTP/1.1\r\n{host}{ann}{length}{headers}\r\n").as_bytes(), body].concat()
}

/// Sends one request on a new connection.
pub(crate) fn send_request(
    address: &str,
    operation: &str,
    headers: &str,
    body: impl AsRef<[u8]>,
) -> Message {
    try_send_request(address, operation, headers, body)
        .unwrap_or_else(|error| panic!("{operation}: {error}"))
}

pub(crate) fn try_send_request(
    address: &str,
    operation: &str,
    headers: &str,
    body: impl AsRef<[u8]>,
) -> Result<Message> {
    let mut conn = Connection::of(TcpStream::connect(address)?);
    // If the request is refused while it is being sent, the response can still be read.
    let _ = conn.send(request(operation, headers, body.as_ref()));
    let method = operation.split(' ').next().unwrap_or_default();
    conn.read_response(method)?.ok_or_else(|| Error::other("no response"))
}

/// Sends one request with HTTP/2. The response is written out as if it had come with HTTP/1.1.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn send_http2_request(
    address: &str,
    operation: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Message {
    let lines = |fields: &http::HeaderMap| -> String {
        fields
            .iter()
            .map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap()))
            .collect()
    };
    let exchange = async {
        let stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let (mut client, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        let (method, path) = operation.split_once(' ').unwrap();
        let request =
            http::Request::builder().method(method).uri(format!("http://shop.test{path}"));
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (response, mut sending) =
            client.send_request(request.body(()).unwrap(), body.is_empty())?;
        if !body.is_empty() {
            sending.send_data(Bytes::copy_from_slice(body), true)?;
        }
        let (parts, mut receiving) = response.await?.into_parts();
        let head = format!("HTTP/2 {}\r\n{}\r\n", parts.status, lines(&parts.headers));
        let mut response = Message { head, whole: true, ..Message::default() };
        while let Some(data) = receiving.data().await {
            response.body.extend(data?);
        }
        response.trailers = lines(&receiving.trailers().await?.unwrap_or_default());
        Ok::<_, h2::Error>(response)
    };
    tokio::time::timeout(LIMIT, exchange).await.expect("no response").unwrap()
}
