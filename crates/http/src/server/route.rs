//! Routes a request to a generated gRPC service, the JSON API, a mounted API or a page.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt;
use tenure_runtime::call::{Code, Status};
use tenure_runtime::limits::memory_budget::{MemoryUse, SMALL};
use tenure_runtime::limits::probe_targets::{NEVER_PROBED, PROBE_HEADER};
use tenure_runtime::listener::{ClientInfo, TlsRejection};

use super::{ServerState, grpc};
use crate::body::{Body, full, plain};
use crate::origin_check::is_health;

/// A generated gRPC service, called as a function.
pub(crate) type TowerCall =
    Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Whether `path` is a method of the [`tower_services`], which are all in `grpc.*` packages.
pub(super) fn is_generated(path: &str) -> bool {
    path.starts_with("/grpc.")
}

/// The gRPC reflection (v1 and v1alpha) and health services. They are rarely called, so they use
/// tonic.
pub(super) fn tower_services()
-> Result<HashMap<&'static str, TowerCall>, tonic_reflection::server::Error> {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            // Register the encoded bytes, because the decoded set has lost the HTTP annotations.
            .register_encoded_file_descriptor_set(tenure_wire::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let mut services = HashMap::new();
    services.insert("grpc.reflection.v1.ServerReflection", mount(builder().build_v1()?));
    services.insert("grpc.reflection.v1alpha.ServerReflection", mount(builder().build_v1alpha()?));
    // A new reporter returns SERVING for the whole server (the empty service name), which is what
    // load balancers check.
    let (_, health) = tonic_health::server::health_reporter();
    let health = mount(health);
    let with_etcd_message: TowerCall =
        Arc::new(move |request| health(request).map(set_unknown_service_message).boxed());
    services.insert("grpc.health.v1.Health", with_etcd_message);
    Ok(services)
}

/// Uses the text of grpc-go, and so of etcd, for an unknown service.
fn set_unknown_service_message(mut response: Response<Body>) -> Response<Body> {
    let not_found = header::HeaderValue::from_static("5");
    if response.headers().get("grpc-status") == Some(&not_found) {
        response
            .headers_mut()
            .insert("grpc-message", header::HeaderValue::from_static("unknown service"));
    }
    response
}

fn mount<S>(service: S) -> TowerCall
where
    S: tower_service::Service<
            Request<Body>,
            Response = Response<tonic::body::Body>,
            Error = Infallible,
        > + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send + 'static,
{
    Arc::new(move |request| {
        let box_body = |result: Result<Response<tonic::body::Body>, Infallible>| {
            let Ok(response) = result;
            response.map(|body| body.map_err(Into::into).boxed_unsync())
        };
        service.clone().call(request).map(box_body).boxed()
    })
}

/// Handles a request that is not a hand-written gRPC method. A large response is charged to the
/// memory budget until its last byte has been sent.
pub(super) async fn handle_request(
    state: &Arc<ServerState>,
    mut request: Request<Body>,
    peer: ClientInfo,
) -> Response<Body> {
    let budget = peer.budget.clone();
    let is_read = request.method().is_safe();

    // HEAD is served as GET, and the body is dropped afterwards.
    let is_head = request.method() == Method::HEAD;
    if is_head {
        *request.method_mut() = Method::GET;
    }

    // A mounted API, such as Consul's, has its own routes. It gets every request on its dedicated
    // port, and elsewhere only the requests that it claims.
    let mounted =
        state.mounted.get().filter(|api| state.is_dedicated || api.claims(request.headers()));

    // A member that runs a service's health check sends this header. It may ask whether this member
    // is healthy, but nothing more.
    if request.headers().contains_key(PROBE_HEADER)
        && (mounted.is_some() || !is_health(request.uri().path()))
    {
        return plain(StatusCode::FORBIDDEN, NEVER_PROBED);
    }

    let uri = mounted.is_none().then(|| request.uri().clone());
    // Both are boxed, so that a connection keeps no memory for the branch it does not take.
    let response = match mounted {
        Some(api) => {
            let admission = match peer.rejection {
                Some(rejection) => Err(rejection.status().message),
                None => state.origin_check.check(&request, peer.is_loopback_listener),
            };
            match admission {
                Ok(()) => api.clone().serve(request, peer).await,
                Err(reason) => plain(StatusCode::FORBIDDEN, reason),
            }
        }
        None => dispatch(state, request, peer).boxed().await,
    };
    if is_head {
        return without_body(response);
    }

    let len = response.body().size_hint().exact().unwrap_or(0) as usize;
    if len <= SMALL {
        return response;
    }
    match budget.reserve(MemoryUse::Response, len) {
        Ok(permit) => {
            // A body of known length is already complete, in a single frame.
            let (head, mut body) = response.into_parts();
            let frame = body.frame().now_or_never().flatten();
            let data = frame.and_then(|frame| frame.ok()?.into_data().ok()).unwrap_or_default();
            Response::from_parts(head, full(permit.attach(data)))
        }
        Err(exceeded) => {
            // Refuse in the style of the API that was called. For a mounted API, `uri` is `None`.
            let status = Status::no_memory_for_response(exceeded, is_read);
            match uri {
                Some(uri) if crate::transcode::is_json_path(uri.path()) => {
                    crate::transcode::refuse(uri.path(), &status)
                }
                Some(_) => plain(status.code.http(), status.message + "\n"),
                None => plain(StatusCode::INTERNAL_SERVER_ERROR, status.message),
            }
        }
    }
}

/// The response to a HEAD request: that of GET, without its body.
fn without_body(response: Response<Body>) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    if let Some(len) = body.size_hint().exact() {
        head.headers.insert(header::CONTENT_LENGTH, len.into());
    }
    Response::from_parts(head, full(""))
}

/// Passes a request to a generated gRPC service, the JSON API or a page, if its caller may send it.
async fn dispatch(
    state: &Arc<ServerState>,
    request: Request<Body>,
    peer: ClientInfo,
) -> Response<Body> {
    let path = request.uri().path();

    // Health checks work without a client certificate.
    if let Some(rejection) = peer.rejection
        && (rejection != TlsRejection::NoCertificate || !is_health(path))
    {
        return refuse_tls(&request, rejection);
    }

    if grpc::is_grpc(&request) {
        // Hand-written gRPC methods over HTTP/2 are handled earlier, in `http2.rs`.
        return match state.tower().get(grpc::service_of(path)) {
            Some(service) if request.version() == http::Version::HTTP_2 => service(request).await,
            None if request.version() == http::Version::HTTP_2 => {
                trailers_only(&state.router.unknown(path))
            }
            _ => plain(StatusCode::HTTP_VERSION_NOT_SUPPORTED, "gRPC requires HTTP/2\n"),
        };
    }

    if let Err(reason) = state.origin_check.check(&request, peer.is_loopback_listener) {
        if crate::transcode::is_json_path(path) {
            return crate::transcode::refuse(path, &Status::new(Code::PermissionDenied, reason));
        }
        return plain(StatusCode::FORBIDDEN, reason + "\n");
    }

    // The path is a gRPC method's, but the request is not gRPC.
    if state.router.find(path).is_some() {
        let kind = request
            .headers()
            .get(header::CONTENT_TYPE)
            .map_or("".into(), |kind| String::from_utf8_lossy(kind.as_bytes()).into_owned());
        return plain(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("invalid gRPC request content-type {kind:?}\n"),
        );
    }

    if crate::transcode::is_json_path(path) {
        return crate::transcode::serve(state, request, peer).await;
    }
    let (head, _) = request.into_parts();
    crate::pages::serve(state, head, peer).await
}

/// Explains why the connection is rejected, in the format that the caller expects.
fn refuse_tls(request: &Request<Body>, rejection: TlsRejection) -> Response<Body> {
    let path = request.uri().path();
    let status = rejection.status();
    if grpc::is_grpc(request) {
        trailers_only(&status)
    } else if crate::transcode::is_json_path(path) {
        crate::transcode::refuse(path, &status)
    } else if rejection == TlsRejection::NoCertificate {
        let advice = "A browser or Prometheus needs one too. `tenure certs client NAME` \
            creates it, and \"Monitor a cluster\" in the manual shows how to install it.";
        plain(status.code.http(), format!("{}\n{advice}\n", status.message))
    } else {
        plain(status.code.http(), status.message + "\n")
    }
}

/// The response for a rejected gRPC call: headers only, without a message.
fn trailers_only(status: &Status) -> Response<Body> {
    let response = Response::builder().header(header::CONTENT_TYPE, "application/grpc");
    let response = response
        .header("grpc-status", status.code.header())
        .header("grpc-message", &status.message);
    // Neither header can be invalid: a parsed URI path is printable ASCII, and so are the
    // listener's error messages.
    response.body(full("")).unwrap_or_else(|_| plain(StatusCode::NOT_FOUND, "unknown service\n"))
}
