//! The relay's metrics and health checks. They only show the relay's last status, so no request
//! reaches the database.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use tenure_guard::relay::Status;
use tenure_runtime::metrics::Exposition;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// How long a connection may take for its one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn serve(listener: TcpListener, status: watch::Receiver<Status>) {
    crate::small_server::serve(listener, CONNECTION_TIMEOUT, move |request| {
        std::future::ready(page(request.uri().path(), &status.borrow()))
    })
    .await;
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
