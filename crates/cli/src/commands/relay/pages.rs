//! The relay's metrics and health checks. They only show the relay's last status, so no request
//! reaches the database.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tenure_guard::relay::Status;
use tenure_runtime::metrics::Exposition;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

/// Further connections wait, so that the relay keeps file descriptors for its work.
const CONNECTIONS_MAX: usize = 64;
/// How long a connection may take for its one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn serve(listener: TcpListener, status: watch::Receiver<Status>) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));

    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };

        let status = status.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let response = page(request.uri().path(), &status.borrow());
            async { Ok::<_, Infallible>(response) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);

        tokio::spawn(async move {
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
            drop(slot);
        });
    }
}

fn page(path: &str, status: &Status) -> Response<Full<Bytes>> {
    let (code, text) = match (path, &status.problem) {
        ("/metrics", _) => (StatusCode::OK, metrics(status)),
        ("/livez", _) | ("/readyz", None) => (StatusCode::OK, "ok\n".to_owned()),
        ("/readyz", Some(problem)) => (StatusCode::SERVICE_UNAVAILABLE, format!("{problem}\n")),
        _ => (StatusCode::NOT_FOUND, "unknown page: use /metrics, /livez or /readyz\n".to_owned()),
    };

    let response = Response::builder().status(code);
    let response = response.header("content-type", "text/plain; version=0.0.4; charset=utf-8");
    response.body(Full::from(text)).expect("the status and the header are valid")
}

fn metrics(status: &Status) -> String {
    let mut out = Exposition::new();
    out.gauge(
        "tenure_relay_ready",
        "1 if the relay reaches its database and Tenure, and both accept its login.",
        &[],
        f64::from(status.problem.is_none()),
    );
    out.gauge(
        "tenure_relay_oldest_due_seconds",
        "For how long the oldest row of the outbox has been due, not counting refused rows.",
        &[],
        status.backlog.oldest_due.as_secs_f64(),
    );
    out.gauge(
        "tenure_relay_refused_rows",
        "Rows of the outbox that cannot be sent until they are corrected.",
        &[],
        status.backlog.refused_rows as f64,
    );
    out.counter(
        "tenure_relay_sent_rows_total",
        "Rows that this relay has sent and deleted.",
        &[],
        status.sent_rows as f64,
    );
    out.into_text()
}
