//! The last responses to reads with `?cached`, for times when no member responds.

use std::collections::HashMap;

use bytes::Bytes;
use http::header::{AGE, AUTHORIZATION};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use tenure_http::body::{Body, full};
use tokio::time::Instant;

/// The size of each of the two generations.
const BYTES_MAX: usize = 8 << 20;
const ENTRY_BYTES: usize = 1_024;

#[derive(Default)]
pub(crate) struct Cache {
    /// The newer generation comes first.
    generations: [HashMap<Vec<u8>, (HeaderMap, Bytes, Instant)>; 2],
    bytes: usize,
}

/// The names of a request's parameters, each with its whole text.
pub(crate) fn parameters<B>(request: &Request<B>) -> impl Iterator<Item = (&str, &str)> {
    request
        .uri()
        .query()
        .unwrap_or_default()
        .split('&')
        .map(|pair| (pair.split('=').next().unwrap_or(pair), pair))
}

/// The key of a request's response, if it may be cached. Callers with other tokens do not share it.
pub(crate) fn key_of<B>(request: &Request<B>) -> Option<Vec<u8>> {
    if request.method() != Method::GET {
        return None;
    }
    let path = request.uri().path().strip_prefix("/v1/")?;
    let has = |wanted| parameters(request).any(|(name, _)| name == wanted);
    let is_cached = path == "agent/members"
        || (tenure_api_consul::is_cacheable(path) && has("cached") && !has("consistent"));
    if !is_cached {
        return None;
    }

    // `index` and `wait` only decide when a response is sent, so they are not part of the key.
    let tokens = ["x-consul-token", AUTHORIZATION.as_str()]
        .map(|name| request.headers().get(name).map_or(&[][..], HeaderValue::as_bytes));
    let query = parameters(request)
        .filter(|(name, _)| !["index", "wait"].contains(name))
        .map(|(_, pair)| pair.as_bytes());
    let pieces: Vec<_> = tokens.into_iter().chain([path.as_bytes()]).chain(query).collect();
    Some(pieces.join(&b'\n'))
}

impl Cache {
    pub(crate) fn insert(&mut self, key: Vec<u8>, response: &Response<Bytes>) {
        self.generations[1].remove(&key);
        self.bytes -= self.generations[0]
            .remove(&key)
            .map_or(0, |(_, body, _)| ENTRY_BYTES + key.len() + body.len());
        let bytes = ENTRY_BYTES + key.len() + response.body().len();
        if !response.status().is_success() || bytes > BYTES_MAX {
            return;
        }
        if self.bytes + bytes > BYTES_MAX {
            self.generations[1] = std::mem::take(&mut self.generations[0]);
            self.bytes = 0;
        }
        self.bytes += bytes;
        // The original stays charged to its connection.
        self.generations[0].insert(
            key,
            (response.headers().clone(), Bytes::copy_from_slice(response.body()), Instant::now()),
        );
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Response<Body>> {
        let (headers, body, at) =
            self.generations.iter().find_map(|generation| generation.get(key))?;
        let mut response = Response::new(full(body.clone()));
        response.headers_mut().clone_from(headers);
        response.headers_mut().insert(AGE, at.elapsed().as_secs().into());
        response.headers_mut().insert("x-consul-knownleader", HeaderValue::from_static("false"));
        Some(response)
    }
}
