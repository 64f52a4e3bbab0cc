//! Consul's HTTP API and DNS interface, so that Consul clients work with Tenure unchanged.
//!
//! What a client can rely on:
//!
//! - Reads are linearizable unless they ask for `stale`. Even then, a response is never older than
//!   the index in the request.
//! - A blocking query returns early only when its own result changes. See `blocking.rs`.
//! - A request waits for an election to finish. If it still fails, the status is 500, because that
//!   is the only status on which the Go client's `Lock` retries.
//! - A request that needs too much memory or time is refused, and others do not wait for it. On
//!   the driver's thread, a handler only collects references. See `render.rs` for the rest.
//!
//! This file identifies the caller and finds the endpoint. The API is served on a port of its own,
//! and, only if that port is on, on Tenure's port to requests with [`AGENT_HEADER`]. `COMPAT.md`
//! lists every path.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod agent;
mod api;
mod autopilot;
mod blocking;
mod call;
mod catalog;
mod catalog_json;
mod definitions;
pub mod dns;
mod fields;
mod filter;
mod kv;
pub mod lan_client;
mod render;
mod sessions;
mod snapshot;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::header::{ALLOW, AUTHORIZATION, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode};

use self::api::ConsulError;
pub use self::api::{CONSUL_VERSION, NO_LEADER};
pub use self::api::{ConsulAddresses, ConsulApi};
use self::call::{Call, HandlerResult, Params};
pub use self::catalog_json::status_text;
pub use self::definitions::validate_definitions;
use std::time::Duration;
use tenure_http::body::{Body, percent_decode, plain, read_whole};
use tenure_http::server::{HttpApi, HttpServer};
use tenure_runtime::audit::{AuditEntry, OpenRecord};
use tenure_runtime::auth::AuthError;
use tenure_runtime::call::{Encoding, RequestMetadata};
use tenure_runtime::limits::request_budget::RequestBudget;
use tenure_runtime::listener::ClientInfo;
use tenure_runtime::listener::ListenerTls;

/// Marks a request on any port as a Consul API request. The value is the node name of the
/// forwarding agent, or empty if the member itself acts as the agent.
pub const AGENT_HEADER: &str = "x-tenure-agent";
/// The id of the cluster that an agent belongs to, once it has joined one.
pub const CLUSTER_HEADER: &str = "x-tenure-cluster";
/// The header with the first revision of the newest restore that an agent has followed.
pub const RESTORE_HEADER: &str = "x-tenure-restored-at";
/// Marks the requests of a node of `consul agent`. The value is [`datacenter_digest`].
pub const LAN_HEADER: &str = "x-tenure-lan";
/// The refusal of `consul join` by a node that cannot check the caller's permissions.
pub const JOIN_LOCALLY: &str =
    "this node accepts `consul join` only on 127.0.0.1 or ::1: run it there, or use `retry_join`";
/// The status with which a member refuses all requests of an agent. The agent tries another member.
pub const NOT_ADMITTED: StatusCode = StatusCode::NOT_IMPLEMENTED;

/// The idle timeout on Consul's port. Its clients are idle between session renewals, and do not
/// retry a write on a closed connection. The Go client closes its idle connections after 90 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The largest request body that any endpoint accepts, except for a snapshot.
pub const BODY_MAX: usize = 4 << 20;
/// The largest snapshot file that can be restored.
pub const SNAPSHOT_MAX: usize = 128 << 20;

type Handler = for<'a> fn(&'a Call) -> BoxFuture<'a, HandlerResult>;

struct Endpoint {
    method: Method,
    /// The path after `/v1/`. If it ends with a slash, a name follows.
    path: &'static str,
    body_max: usize,
    handler: Handler,
}

macro_rules! endpoints {
    ($($method:ident $path:literal $(, $body_max:expr)? => $handler:path;)*) => {
        &[$(Endpoint {
            method: Method::$method,
            path: $path,
            body_max: [$($body_max,)? 64 << 10][0],
            handler: |call| $handler(call).boxed(),
        },)*]
    };
}

/// The routing table. The first matching path wins.
static ENDPOINTS: &[Endpoint] = endpoints! {
    GET "kv/" => kv::get;
    PUT "kv/", kv::VALUE_MAX => kv::put;
    DELETE "kv/" => kv::delete;
    PUT "txn", BODY_MAX => kv::txn;
    PUT "session/create" => sessions::create;
    PUT "session/renew/" => sessions::renew;
    PUT "session/destroy/" => sessions::destroy;
    PUT "session/destroy" => sessions::destroy_without_ttl;
    GET "session/info/" => sessions::info;
    GET "session/node/" => sessions::of_node;
    GET "session/list" => sessions::list;
    PUT "event/fire/", 4 << 10 => sessions::fire;
    GET "event/list" => sessions::events;
    GET "status/leader" => agent::leader;
    GET "status/peers" => agent::peers;
    GET "operator/raft/configuration" => autopilot::raft_configuration;
    DELETE "operator/raft/peer" => autopilot::remove_peer;
    GET "snapshot" => snapshot::save;
    PUT "snapshot", SNAPSHOT_MAX => snapshot::restore;
    PUT "catalog/register", 512 << 10 => catalog::register;
    PUT "catalog/deregister" => catalog::deregister;
    GET "catalog/datacenters" => catalog::datacenters;
    GET "catalog/nodes" => catalog::nodes;
    GET "catalog/services" => catalog::services;
    GET "catalog/service/" => catalog::service;
    GET "catalog/node/" => catalog::node;
    GET "catalog/node-services/" => catalog::node_services;
    GET "health/service/" => catalog::health_of_service;
    GET "health/checks/" => catalog::checks_of_service;
    GET "health/node/" => catalog::checks_of_node;
    GET "health/state/" => catalog::checks_in_state;
    GET "agent/self" => agent::agent_self;
    GET "agent/members" => agent::members;
    PUT "agent/force-leave/" => agent::force_leave;
    PUT "agent/join/" => agent::join;
    PUT "agent/leave" => definitions::leave;
    PUT "agent/reload" => definitions::reload;
    PUT "agent/maintenance" => agent::node_maintenance;
    GET "agent/services" => agent::services;
    PUT "agent/service/register" => agent::register_service;
    PUT "agent/service/deregister/" => agent::deregister_service;
    PUT "agent/service/maintenance/" => agent::service_maintenance;
    GET "agent/service/" => agent::service;
    GET "agent/health/service/id/" => agent::health_by_id;
    GET "agent/health/service/name/" => agent::health_by_name;
    GET "agent/checks" => agent::checks;
    PUT "agent/check/register" => agent::register_check;
    PUT "agent/check/deregister/" => agent::deregister_check;
    PUT "agent/check/pass/" => agent::pass;
    PUT "agent/check/warn/" => agent::warn;
    PUT "agent/check/fail/" => agent::fail;
    PUT "agent/check/update/", 512 << 10 => agent::update;
    GET "agent/connect/ca/roots" => agent::roots;
    // For `tenure migrate from-consul`.
    PUT "tenure/index" => snapshot::continue_index;
    // Internal endpoints for `tenure agent`.
    PUT "tenure/attach" => agent::attach;
    GET "tenure/probes" => agent::probes;
    GET "tenure/health" => agent::health_of_all;
    PUT "tenure/probed/" => agent::report_probe;
    PUT "tenure/files", BODY_MAX => definitions::put_files;
    PUT "tenure/restore", BODY_MAX => definitions::restore;
    PUT "tenure/dns" => dns::forwarded;
};

/// The method of each endpoint and its path after `/v1/`, in the order in which they are matched.
/// If a path ends with a slash, a name follows.
pub fn routes() -> impl Iterator<Item = (&'static Method, &'static str)> {
    ENDPOINTS.iter().map(|endpoint| (&endpoint.method, endpoint.path))
}

/// Finds the endpoint and the name at the end of the path. On failure, returns the response to
/// send.
fn endpoint<'a>(
    method: &Method,
    path: &'a str,
) -> Result<(&'static Endpoint, &'a str), Box<Response<Body>>> {
    // Only an endpoint whose path ends in a slash takes a name.
    let name_in = |endpoint: &Endpoint| {
        let name = path.strip_prefix("/v1/")?.strip_prefix(endpoint.path)?;
        (name.is_empty() || endpoint.path.ends_with('/')).then_some(name)
    };
    let Some((first, name)) =
        ENDPOINTS.iter().find_map(|endpoint| Some((endpoint, name_in(endpoint)?)))
    else {
        let reason = "Invalid URL path: this is Tenure, and COMPAT.md lists the paths of Consul \
            that it serves";
        return Err(plain(StatusCode::NOT_FOUND, reason).into());
    };

    let of_path = || ENDPOINTS.iter().filter(|endpoint| endpoint.path == first.path);
    if let Some(endpoint) = of_path().find(|endpoint| endpoint.method == method) {
        return Ok((endpoint, name));
    }

    // The path exists, but not with this method, so list the methods that it has.
    let allowed =
        of_path().fold("OPTIONS".to_owned(), |all, endpoint| format!("{all},{}", endpoint.method));
    let mut response = match *method {
        Method::OPTIONS => plain(StatusCode::OK, ""),
        _ => plain(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed")),
    };
    if let Ok(allowed) = HeaderValue::from_str(&allowed) {
        response.headers_mut().insert(ALLOW, allowed);
    }
    Err(response.into())
}

/// Redirects a request whose path has `//`, `.` or `..`, or lacks the slash before a name, as Go's
/// HTTP router does for Consul. Clients would take a 404 to mean that a key does not exist.
pub fn redirect_to_tidy_path(uri: &http::Uri) -> Option<Response<Body>> {
    let path = uri.path();
    let matches_with_slash =
        |endpoint: &Endpoint| endpoint.path.strip_suffix('/') == path.strip_prefix("/v1/");
    let lacks_slash = path.starts_with("/v1/")
        && ENDPOINTS.iter().any(matches_with_slash)
        && endpoint(&Method::GET, path)
            .is_err_and(|response| response.status() == StatusCode::NOT_FOUND);
    if !(lacks_slash || path.contains("//") || path.contains("/.")) {
        return None;
    }

    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    let slash = if !segments.is_empty() && (lacks_slash || path.ends_with('/')) { "/" } else { "" };
    let tidy = format!("/{}{slash}", segments.join("/"));
    if tidy == path {
        return None;
    }

    let location = uri.query().map_or(tidy.clone(), |query| format!("{tidy}?{query}"));
    let mut response = plain(StatusCode::MOVED_PERMANENTLY, "");
    response.headers_mut().insert(http::header::LOCATION, location.try_into().ok()?);
    Some(response)
}

/// Builds the server for a port that only Consul's clients or agents use. It has the limits of
/// `shared`.
pub fn dedicated_server(
    shared: &HttpServer,
    api: Arc<dyn HttpApi>,
    tls: Option<Arc<ListenerTls>>,
) -> HttpServer {
    // Accept host names under `.consul`, because clients reach a member as `consul.service.consul`.
    shared.dedicated(api, tls, ".consul", IDLE_TIMEOUT)
}

/// The value of [`LAN_HEADER`].
pub fn datacenter_digest(datacenter: &str) -> String {
    let text = format!("tenure lan {} ", datacenter.to_lowercase());
    hex::encode(<sha2::Sha256 as sha2::Digest>::digest(text))
}

/// Keeps the rows of an object that match the `filter` in a URL's query. `None` if that fails.
pub fn filtered(
    mut rows: serde_json::Value,
    query: &str,
    budget: &mut RequestBudget,
) -> Option<serde_json::Value> {
    let filter =
        filter::Filter::parse(Params::of(query).get("filter").unwrap_or_default(), budget).ok()?;
    let mut has_failed = false;
    rows.as_object_mut()?.retain(|_, row| {
        filter.matches(row, budget).inspect_err(|_| has_failed = true).unwrap_or(false)
    });
    (!has_failed).then_some(rows)
}

/// Whether Consul's agents serve this path, after `/v1/`, from their cache if a client allows it.
pub fn is_cacheable(path: &str) -> bool {
    ["catalog/", "health/", "agent/connect/"].iter().any(|start| path.starts_with(start))
}

impl ConsulApi {
    /// Why this member refuses all requests of an agent.
    fn refusal(&self, headers: &HeaderMap) -> Option<&'static str> {
        let cluster = self.context.identity.cluster();
        let followed_restore =
            headers.get(RESTORE_HEADER).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());

        if self.addresses.http.is_none() {
            Some("Consul's API is turned off at this member: start it with --consul")
        } else if headers
            .get(LAN_HEADER)
            .is_some_and(|digest| *digest != datacenter_digest(&self.datacenter))
        {
            Some("it has another `datacenter`")
        } else if headers.get(CLUSTER_HEADER).is_some_and(|id| *id != HeaderValue::from(cluster)) {
            Some(if cluster == 0 {
                "it has no cluster yet"
            } else {
                "it belongs to another cluster than this agent. To move the agent there, stop it, \
                 delete tenure-cluster.json in its data directory, and start it"
            })
        } else if followed_restore > Some(self.context.identity.restored_at()) {
            Some(
                "a restore has replaced its cluster, and this agent has followed the new one. If \
                 the restore was undone, stop the agent, delete tenure-cluster.json in its data \
                 directory, and start it",
            )
        } else {
            None
        }
    }
}

impl HttpApi for ConsulApi {
    fn claims(&self, headers: &HeaderMap) -> bool {
        headers.contains_key(AGENT_HEADER)
    }

    fn serve(
        self: Arc<Self>,
        request: Request<Body>,
        peer: ClientInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        if let Some(reason) = self.refusal(request.headers()) {
            return std::future::ready(plain(NOT_ADMITTED, reason)).boxed();
        }
        async move {
            let response = serve(&self, request, peer).await;
            self.metrics.count_response(response.status());
            response
        }
        .boxed()
    }
}

/// Serves one HTTP request: finds its endpoint, runs the handler, and audits the outcome.
async fn serve(api: &Arc<ConsulApi>, request: Request<Body>, peer: ClientInfo) -> Response<Body> {
    if let Some(redirect) = redirect_to_tidy_path(request.uri()) {
        return redirect;
    }
    if request.uri().path().split('/').nth(1) == Some("ui") {
        return point_to_dashboard(api);
    }

    let (endpoint, name) = match endpoint(request.method(), request.uri().path()) {
        Ok((endpoint, name)) => (endpoint, String::from_utf8(percent_decode(name))),
        Err(response) => return *response,
    };
    let Ok(name) = name else { return ConsulError::bad_request("the path is not UTF-8").into() };

    let record = api.context.settings.audit.as_ref().map(|audit| {
        let entry = audit.new_entry(audit_path(endpoint), Some(peer.address), None);
        entry.add_name("path", &format!("/v1/{}{name}", endpoint.path));
        OpenRecord::new(entry)
    });

    // Boxed, so that a blocking query does not keep this future's memory while it waits.
    let audit_entry = record.as_ref().map(|record| record.entry.clone());
    let reading = read_call(api, request, peer, (endpoint, name), audit_entry).boxed();
    let result = match reading.await {
        Ok(call) => (endpoint.handler)(&call).await,
        Err(problem) => Err(problem),
    };
    let response = result.unwrap_or_else(Into::into);

    if let Some(record) = record {
        let status = response.status();
        record
            .end_as(status.canonical_reason().unwrap_or_default(), status == StatusCode::FORBIDDEN);
    }
    response
}

/// Tells a visitor of Consul's `/ui` where Tenure's own dashboard is.
fn point_to_dashboard(api: &ConsulApi) -> Response<Body> {
    let url = api.context.settings.client_urls.first().map_or("", |url| url);
    let name = &api.node.name;
    let tunnel = if tenure_replica::is_loopback(tenure_runtime::strip_scheme(url)) {
        " From another machine, forward that port with `ssh -L`."
    } else {
        ""
    };
    plain(
        StatusCode::OK,
        format!("This is Tenure. Its dashboard is at {url}/ on the server {name}.{tunnel}\n"),
    )
}

/// The name of an endpoint in the audit log, which treats heartbeats as reads.
fn audit_path(endpoint: &Endpoint) -> &'static str {
    let heartbeats = [
        "session/renew/",
        "agent/check/pass/",
        "agent/check/update/",
        "tenure/attach",
        "tenure/dns",
    ];
    match endpoint.method {
        Method::GET if endpoint.path == "snapshot" => "/consul/Snapshot",
        Method::GET => "/consul/Get",
        _ if heartbeats.contains(&endpoint.path) => "/consul/Heartbeat",
        Method::DELETE => "/consul/Delete",
        _ => "/consul/Put",
    }
}

/// Authenticates the caller and reads the request.
async fn read_call(
    api: &Arc<ConsulApi>,
    request: Request<Body>,
    peer: ClientInfo,
    (endpoint, name): (&Endpoint, String),
    audit_entry: Option<Arc<AuditEntry>>,
) -> Result<Box<Call>, ConsulError> {
    let (head, body) = request.into_parts();
    let params = Params::of(head.uri.query().unwrap_or_default());
    api.check_scope(&params)?;
    if let Some(entry) = audit_entry.as_ref().filter(|entry| entry.must_be_refused()) {
        return Err(ConsulError::internal(format!(
            "the audit log {} cannot be written",
            entry.file()
        )));
    }

    let metadata = credentials(&head.headers, &params);
    let caller = RequestMetadata {
        audit_entry,
        ..RequestMetadata::from_client(peer, Encoding::Grpc, metadata)
    };
    // Admit the caller as for a comparable native method. As in Consul, anyone may read the
    // `status/` endpoints.
    let method = if endpoint.path.starts_with("status/") {
        "/tenure.v1.Kv/Get"
    } else {
        "/tenure.v1.Sessions/Create"
    };
    let context =
        api.context.clone().admit(&caller, method).await.map_err(
            |auth_error| match auth_error {
                AuthError::Failed(failure) => ConsulError::from(failure),
                AuthError::Busy => {
                    ConsulError(StatusCode::TOO_MANY_REQUESTS, auth_error.message().into())
                }
                auth_error => ConsulError::denied(auth_error.message()),
            },
        )?;

    // Only PUT has a body. It stays charged to the memory budget as long as the call lasts.
    let mut permit = None;
    let body = if head.method == Method::PUT {
        let max = endpoint.body_max;
        let read = read_whole(body, max, &caller.budget, &mut permit);
        tokio::time::timeout(api.request_timeout, read)
            .await
            .map_err(|_| {
                ConsulError(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time".into())
            })?
            .map_err(|status| ConsulError::internal(status.message))?
            .map_err(|_| {
                ConsulError::too_large(format!("Request body too large, max size: {max} bytes"))
            })?
    } else {
        Bytes::new()
    };

    // An agent that forwards a request names its node.
    let agent = head
        .headers
        .get(AGENT_HEADER)
        .and_then(|node| node.to_str().ok())
        .filter(|node| !node.is_empty());
    Ok(Box::new(Call {
        api: api.clone(),
        context,
        path: endpoint.path,
        name,
        params,
        body,
        agent: agent.map(Into::into),
        is_proxied: tenure_runtime::call::has_proxy_header(&head.headers),
        decoded: OnceLock::new(),
        _permit: permit,
    }))
}

/// The headers of a native call with the same login as a Consul request.
pub fn login_of(headers: &HeaderMap) -> HeaderMap {
    credentials(headers, &Params::of(""))
}

/// Converts a Consul token to an `Authorization` header. A token with a colon is a user name and a
/// password.
fn credentials(headers: &HeaderMap, params: &Params) -> HeaderMap {
    use base64::Engine as _;
    let token =
        headers.get("x-consul-token").and_then(|token| token.to_str().ok()).or(params.get("token"));
    let value = match token.filter(|token| !token.is_empty()) {
        Some(login) if login.contains(':') => HeaderValue::try_from(format!(
            "Basic {}",
            base64::engine::general_purpose::STANDARD.encode(login)
        ))
        .ok(),
        Some(token) => HeaderValue::try_from(token).ok(),
        None => headers.get(AUTHORIZATION).cloned(),
    };
    value.into_iter().map(|value| (AUTHORIZATION, value)).collect()
}

/// Passes any bytes to each decoder of this crate, for the fuzzer.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    use tenure_runtime::limits::memory_budget::MemoryBudget;

    let budget = || {
        RequestBudget::new(&MemoryBudget::new(64 << 20).connection_budget(), Duration::from_secs(5))
    };
    dns::fuzz(input);
    let _ = snapshot::read_state(&mut &*input, &mut budget());
    if let Ok(filter) = filter::Filter::parse(&String::from_utf8_lossy(input), &mut budget()) {
        let row = serde_json::json!({
            "Node": "n1", "Tags": ["x"], "Meta": {"a": "b"}, "Checks": [{"Port": 1}],
        });
        let _ = filter.matches(&row, &mut budget());
    }
    if let Ok(value) = serde_json::from_slice(input) {
        let _ = fields::Fields::of(value).and_then(catalog_json::read_registration);
    }
}
