//! Preserves the upper and lower case of header names in stored responses.
//!
//! In HTTP, `Location` and `location` are the same name, but some programs distinguish them. hyper
//! forwards each name in its original case, but keeps this information in a private type. So this
//! module lets hyper write the names of a response into memory before the response is stored, and
//! lets hyper read them again before it is repeated.

use std::collections::HashMap;
use std::convert::Infallible;

use bytes::Bytes;
use http::{Extensions, HeaderValue, Request, Response, response::Parts};
use http_body_util::Empty;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

use crate::upstream::{HEAD_BYTES_MAX, HEADERS_MAX};

/// The original names of the headers in a response, by their lower-case names.
pub(crate) async fn original_names(response: &Parts) -> HashMap<String, String> {
    // Make a response with the same names and no values. Its extensions have their case.
    let mut head = Response::new(Empty::<Bytes>::new());
    for name in response.headers.keys() {
        head.headers_mut().insert(name, HeaderValue::from_static(""));
    }
    for name in ["content-length", "transfer-encoding", "connection"] {
        head.headers_mut().remove(name);
    }
    *head.extensions_mut() = response.extensions.clone();

    // hyper only reveals the case when it writes, so let it serve that response through a pipe.
    let (mut client, server) = duplex(HEAD_BYTES_MAX);
    let service = service_fn(|_| std::future::ready(Ok::<_, Infallible>(head.clone())));
    let mut settings = hyper::server::conn::http1::Builder::new();
    settings.preserve_header_case(true).auto_date_header(false);
    let writing = settings.serve_connection(TokioIo::new(server), service);
    let reading = async {
        let mut text = String::new();
        client.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n").await?;
        client.read_to_string(&mut text).await.map(|_| text)
    };
    let (_, text) = tokio::join!(writing, reading);

    let text = text.unwrap_or_default();
    let names = text.lines().filter_map(|line| Some(line.split_once(':')?.0.to_owned()));
    names.map(|name| (name.to_ascii_lowercase(), name)).collect()
}

/// The extensions that make hyper write the headers of a response with these names.
pub(crate) async fn extensions_for(names: impl Iterator<Item = &str>) -> Option<Extensions> {
    // Only hyper's parser can create them, so let it read such a response from a pipe.
    let names: String = names.map(|name| format!("{name}: 1\r\n")).collect();
    let (mut server, client) = duplex(HEAD_BYTES_MAX);
    let mut settings = hyper::client::conn::http1::Builder::new();
    settings.preserve_header_case(true).max_headers(HEADERS_MAX).max_buf_size(HEAD_BYTES_MAX);
    let (mut sender, connection) = settings.handshake(TokioIo::new(client)).await.ok()?;

    let responding = async {
        let _request = server.read(&mut [0; 1_024]).await?;
        server.write_all(format!("HTTP/1.1 204 No Content\r\n{names}\r\n").as_bytes()).await?;
        // Never finish, so that the response wins the race below.
        std::future::pending::<std::io::Result<()>>().await
    };

    tokio::select! {
        response = sender.send_request(Request::new(Empty::<Bytes>::new())) => {
            let (head, _) = response.ok()?.into_parts();
            Some(head.extensions)
        }
        _ = connection => None,
        _ = responding => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn header_case_is_preserved() {
        let names = ["Location", "X-Request-ID", "eTag"];
        let (mut response, ()) = Response::new(()).into_parts();
        response.extensions = extensions_for(names.into_iter()).await.unwrap();
        for name in names {
            response
                .headers
                .insert(name.parse::<http::HeaderName>().unwrap(), HeaderValue::from_static("1"));
        }
        let found = original_names(&response).await;
        assert_eq!(names.map(|name| found[&name.to_ascii_lowercase()].as_str()), names);
    }
}
