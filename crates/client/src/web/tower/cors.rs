//! CORS headers for replays and refusals, for when the CORS layer is inside the idempotency layer.
//!
//! The inner service never sees a request that is replayed or refused. It cannot be probed either,
//! because axum would run the handler for any method. So this module remembers what the service has
//! allowed in other responses. A browser sends a preflight request before it sends a key to another
//! origin, but perhaps to another process. CORS therefore works best as the outer layer, where this
//! module has nothing to do.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
    ORIGIN,
};
use http::{HeaderMap, HeaderValue, Method, request::Parts};

/// The cache is cleared at this size, because clients control the origins and paths.
const ENTRIES_MAX: usize = 1_024;

/// The CORS headers of the inner service, by origin and path.
#[derive(Default)]
pub(super) struct CorsCache(Mutex<HashMap<(HeaderValue, String), HeaderMap>>);

/// One request's handle to the CORS cache.
pub(super) struct CorsEntry {
    cache: Arc<CorsCache>,
    /// The cache key: origin and path. `None` if the request has no origin, or is a read.
    key: Option<(HeaderValue, String)>,
    is_preflight: bool,
}

impl CorsCache {
    pub(super) fn entry(self: &Arc<Self>, request: &Parts) -> CorsEntry {
        let is_preflight = request.method == Method::OPTIONS;
        let origin =
            request.headers.get(ORIGIN).filter(|_| is_preflight || !request.method.is_safe());
        let key = origin.map(|origin| (origin.clone(), request.uri.path().to_owned()));
        CorsEntry { cache: self.clone(), key, is_preflight }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(HeaderValue, String), HeaderMap>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CorsEntry {
    /// Remembers the CORS headers from one of the inner service's responses.
    pub(super) fn learn(&self, response: &HeaderMap) {
        let Some(key) = &self.key else { return };
        let mut cache = self.cache.lock();
        if !response.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
            if self.is_preflight {
                cache.remove(key);
            }
            return;
        }
        if cache.len() >= ENTRIES_MAX {
            cache.clear();
        }
        let names = [
            ACCESS_CONTROL_ALLOW_ORIGIN,
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            ACCESS_CONTROL_EXPOSE_HEADERS,
        ];
        let cors = response.iter().filter(|(name, _)| names.contains(name));
        // Only responses to the actual request list exposed headers, so a preflight must not erase
        // them.
        let cors: HeaderMap = cors.map(|(name, value)| (name.clone(), value.clone())).collect();
        cache.entry(key.clone()).or_default().extend(cors);
    }

    /// Adjusts the CORS headers of a replay or a refusal to the request's origin.
    pub(super) fn apply(&self, response: &mut HeaderMap) {
        let Some(key @ (origin, _)) = &self.key else { return };
        if response
            .get(ACCESS_CONTROL_ALLOW_ORIGIN)
            .is_some_and(|allowed| allowed != "*" && allowed != origin)
        {
            response.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
        }
        response.extend(self.cache.lock().get(key).cloned().unwrap_or_default());
    }
}
