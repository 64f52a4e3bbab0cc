//! The plain pages: version, health, metrics, the OpenAPI document, the dashboard and the tour.
//!
//! `/health`, `/livez`, `/readyz` and `/version` respond like etcd 3.7, because clients and probes
//! depend on them. Without a quorum `/readyz` fails, but `/livez` does not, because a restart would
//! not help. Each check has a time limit.
//!
//! Only `/metrics` may need a login: when access control is on, users see the metrics of their own
//! namespaces.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue, LOCATION};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt as _;
use tenure_runtime::call::{Encoding, RequestMetadata, Status};
use tenure_runtime::listener::ClientInfo;
use tenure_runtime::metrics::Exposition;

use crate::body::{Body, full, plain};
use crate::origin_check::{is_from_this_machine, is_web_ui_path};
use crate::server::ServerState;

/// The etcd release that the etcd API follows, for `/version` and `Maintenance.Status`.
pub const ETCD_VERSION: &str = "3.7.3";
/// The cluster version that etcd reports for this release.
pub const ETCD_CLUSTER_VERSION: &str = "3.7.0";

/// The time limit of a check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

pub type CheckFuture<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

pub type MetricsFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Option<String>, Status>> + Send + 'a>>;

/// The checks of `/readyz`, with etcd's names and in its order.
const CHECKS: [&str; 4] =
    ["data_corruption", "serializable_read", "linearizable_read", "non_learner"];
/// The check of `/livez`, which only fails because of problems that a restart can solve.
const LIVE_CHECK: &str = "serializable_read";

/// What the pages need to know about the member.
pub trait Health: Send + Sync + 'static {
    /// The id of the cluster, or 0 before the member has one.
    fn cluster(&self) -> u64 {
        0
    }

    fn has_access_control(&self) -> bool {
        true
    }

    /// Runs the check with this name. The error is a single line.
    fn run(&self, name: &'static str) -> CheckFuture<'_>;

    /// The result of `/health`. The error is the reason that etcd would give, such as `RAFT NO
    /// LEADER`, `ALARM NOSPACE` or `RANGE ERROR:...`. With `serializable` no majority is needed.
    /// The alarms in `excluded` (`NOSPACE`, `CORRUPT`) are ignored.
    fn health(&self, serializable: bool, excluded: &[String]) -> CheckFuture<'_>;

    /// The metrics visible to a caller with limited permissions. `None` if the caller may see all
    /// metrics.
    fn metrics_for<'a>(&'a self, _caller: &'a RequestMetadata) -> MetricsFuture<'a> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// The metrics of the queues that a caller may read, or without a caller, of all queues.
    fn queue_metrics<'a>(&'a self, _caller: Option<&'a RequestMetadata>) -> MetricsFuture<'a> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Adds the member's metrics to those of the HTTP server and the process.
    fn metrics(&self, out: &mut Exposition);
}

/// Serves a request that belongs to no API: one of the pages, a redirect, or an error.
pub(crate) async fn serve(state: &ServerState, head: Parts, peer: ClientInfo) -> Response<Body> {
    let verb = &head.method;
    let uri = &head.uri;
    let path = uri.path();
    if path.starts_with("//") {
        // Clients send such paths if their endpoint ends with a slash. etcd redirects them too.
        return redirect_to_single_slash(uri);
    }

    // A monitoring port does not serve the tour.
    if let Some(tour) = state.config.tour.filter(|_| !state.is_for_pages()) {
        if path == "/tour" {
            let mut response = plain(StatusCode::TEMPORARY_REDIRECT, "");
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("tour/"));
            return response;
        }
        if let Some(below) = path.strip_prefix("/tour/") {
            // The scenarios of the interactive tour start processes, so only a local caller of a
            // member without access control may run one. Such a caller can already change all data.
            let may_run = is_from_this_machine(peer.address, &head.headers)
                && !state.health.has_access_control();
            return tour(verb, below, may_run).map(|body| body.map_err(Into::into).boxed_unsync());
        }
    }

    // All other pages have fixed paths, and only support GET.
    let is_web_page = is_web_ui_path(path);
    let is_known = is_web_page
        || matches!(
            path,
            "/version" | "/health" | "/livez" | "/readyz" | "/metrics" | "/openapi.json"
        );
    let subpath = path.strip_prefix("/livez/").or_else(|| path.strip_prefix("/readyz/"));
    if !is_known && subpath.is_none() {
        return plain(StatusCode::NOT_FOUND, "404 page not found\n");
    }
    if is_web_page && *verb != Method::GET {
        // Respond like etcd, which has no page at this path.
        return plain(StatusCode::NOT_FOUND, "404 page not found\n");
    }
    if *verb != Method::GET {
        let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return response;
    }

    let query = uri.query().unwrap_or_default();
    match path {
        path if is_web_page => crate::web::serve(path),
        "/version" => with_content_type("application/json", version()),
        "/health" => health(state, query).await,
        "/metrics" => metrics(state, head.headers, peer).await,
        "/openapi.json" => with_content_type("application/json", openapi(state)),
        _ => checks(state, path, subpath, query).await,
    }
}

fn redirect_to_single_slash(uri: &http::Uri) -> Response<Body> {
    // A location that starts with two slashes would name another server.
    let target = uri.path_and_query().map_or("", |target| target.as_str());
    let location = format!("/{}", target.trim_start_matches(['/', '\\']));

    let mut response = plain(StatusCode::TEMPORARY_REDIRECT, "");
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

fn with_content_type(kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

async fn metrics(
    state: &ServerState,
    metadata: http::HeaderMap,
    peer: ClientInfo,
) -> Response<Body> {
    let caller = RequestMetadata::from_client(peer, Encoding::NativeJson, metadata);
    // The dedicated monitoring port is for operators, who may see all metrics.
    let caller = (!state.is_for_pages()).then_some(&caller);
    let text = async {
        let limited =
            if let Some(caller) = caller { state.health.metrics_for(caller).await? } else { None };
        let queues = state.health.queue_metrics(caller).await?.unwrap_or_default();
        Ok::<_, Status>(limited.unwrap_or_else(|| state.metrics()) + &queues)
    };
    match text.await {
        Ok(text) => with_content_type("text/plain; version=0.0.4; charset=utf-8", text),
        Err(status) => plain(status.code.http(), status.message + "\n"),
    }
}

fn openapi(state: &ServerState) -> Bytes {
    state.openapi.get_or_init(|| crate::openapi::document(state.transcoder()).into()).clone()
}

fn version() -> String {
    let server = ETCD_VERSION;
    let cluster = ETCD_CLUSTER_VERSION;
    format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{cluster}"}}"#)
}

async fn health(state: &ServerState, query: &str) -> Response<Body> {
    let serializable = parameter(query, "serializable").next().is_some_and(|value| value == "true");
    let excluded: Vec<String> = parameter(query, "exclude").map(Cow::into_owned).collect();
    match with_timeout(state.health.health(serializable, &excluded)).await {
        Ok(()) => plain(StatusCode::OK, r#"{"health":"true","reason":""}"#),
        Err(reason) => {
            let reason = serde_json::Value::String(reason);
            let text = format!("{{\"health\":\"false\",\"reason\":{reason}}}\n");
            plain(StatusCode::SERVICE_UNAVAILABLE, text)
        }
    }
}

/// Serves `/livez`, `/readyz`, and individual checks such as `/readyz/non_learner`.
async fn checks(
    state: &ServerState,
    path: &str,
    only: Option<&str>,
    query: &str,
) -> Response<Body> {
    let mut names = CHECKS.to_vec();
    if path.starts_with("/livez") {
        names.retain(|name| *name == LIVE_CHECK);
    }
    match only {
        Some(only) => names.retain(|name| *name == only),
        None => names.retain(|name| parameter(query, "exclude").all(|excluded| excluded != *name)),
    }
    if only.is_some() && names.is_empty() {
        return plain(StatusCode::NOT_FOUND, "404 page not found\n");
    }

    let mut report = String::new();
    let mut is_healthy = true;
    for name in names {
        // Writing to a `String` cannot fail.
        let _ = match with_timeout(state.health.run(name)).await {
            Ok(()) => writeln!(report, "[+]{name} ok"),
            Err(reason) => {
                is_healthy = false;
                writeln!(report, "[-]{name} failed: {reason}")
            }
        };
    }

    if !is_healthy {
        return plain(StatusCode::SERVICE_UNAVAILABLE, report + "\n");
    }
    if parameter(query, "verbose").next().is_none() {
        report.clear();
    }
    plain(StatusCode::OK, report + "ok\n")
}

async fn with_timeout(check: CheckFuture<'_>) -> Result<(), String> {
    tokio::time::timeout(CHECK_TIMEOUT, check)
        .await
        .unwrap_or_else(|_| Err("context deadline exceeded".into()))
}

/// The values of a URL query parameter.
fn parameter<'q>(query: &'q str, name: &'q str) -> impl Iterator<Item = Cow<'q, str>> {
    form_urlencoded::parse(query.as_bytes())
        .filter(move |(known, _)| known == name)
        .map(|(_, value)| value)
}
