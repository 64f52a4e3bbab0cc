//! The gate's metrics and health endpoints. They have their own port, because the application may
//! have a `/metrics` too.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::keyed::REPLACED;
use crate::proxy::GateState;

/// The timeout for each of the two readiness checks (the Tenure server and the application).
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn serve(gate: Arc<GateState>, stream: TcpStream) {
    let service = service_fn(|request| page(&gate, request));
    let mut settings = hyper::server::conn::http1::Builder::new();
    settings.timer(TokioTimer::new());
    let _ = settings.serve_connection(TokioIo::new(stream), service).await;
}

async fn page(
    gate: &GateState,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, text) = match request.uri().path() {
        "/metrics" => (StatusCode::OK, gate.metrics.text()),
        "/livez" => (StatusCode::OK, "ok\n".to_owned()),
        "/readyz" => ready(gate).await,
        "/" => {
            let text = format!(
                "tenure gate before {}\n\n/metrics\n/livez\n/readyz\n",
                gate.upstream.authority()
            );
            (StatusCode::OK, text)
        }
        _ => (StatusCode::NOT_FOUND, "unknown page: use /metrics, /livez or /readyz\n".to_owned()),
    };
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    Ok(response)
}

/// Checks that the Tenure server and the application can be reached. This does not check the disk:
/// requests without an idempotency key work even if it is full.
async fn ready(gate: &GateState) -> (StatusCode, String) {
    // If the idempotency records were rolled back, the gate is not ready until a backup is
    // restored. It usually notices that by a jump in the tokens of its attempts, but now it gets no
    // requests. Tokens are revisions, so ask the server for its revision instead.
    if gate.tokens.are_replaced()
        && let Ok(Ok(status)) =
            timeout(CHECK_TIMEOUT, gate.client.read(tenure_client::v1::StatusGetRequest::default()))
                .await
    {
        let no_earlier_token = 0;
        gate.tokens.observe(no_earlier_token, status.revision);
    }

    let (records, application) = tokio::join!(
        timeout(CHECK_TIMEOUT, gate.client.get("tenure/gate/ready")),
        timeout(CHECK_TIMEOUT, gate.upstream.probe()),
    );
    let records = match records {
        Ok(Ok(_)) if gate.tokens.are_replaced() => REPLACED.to_owned(),
        Ok(Ok(_)) => "ok".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no response in time".to_owned(),
    };
    let application = match application {
        Ok(Ok(())) => "ok".to_owned(),
        Ok(Err(failure)) => failure.to_string(),
        Err(_) => "no connection in time".to_owned(),
    };

    let is_ready = records == "ok" && application == "ok";
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, format!("records: {records}\napplication: {application}\n"))
}
