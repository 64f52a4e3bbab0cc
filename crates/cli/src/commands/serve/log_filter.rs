//! Filters the log by level, and turns one debug message of the HTTP/2 library into a warning.
//!
//! Old Go clients of etcd send an invalid `:authority`. `h2` resets such a stream before the server
//! sees it, and has no setting or callback for that. Its debug message is the only trace.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tracing::field::Field;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use crate::common::locked;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Passes log lines up to this level.
pub(crate) struct LogFilter(pub(crate) Level);

impl LogFilter {
    /// The level that the subscriber below this filter must accept.
    pub(crate) fn max_level(wanted: Level) -> Level {
        wanted.max(Level::DEBUG)
    }

    fn is_needed(&self, callsite: &Metadata<'_>) -> bool {
        *callsite.level() <= self.0 || (callsite.is_event() && callsite.target() == "h2::server")
    }
}

impl<S: Subscriber> Layer<S> for LogFilter {
    fn register_callsite(&self, callsite: &'static Metadata<'static>) -> Interest {
        if self.is_needed(callsite) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, callsite: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.is_needed(callsite)
    }

    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if event.metadata().target() == "h2::server" {
            event.record(&mut |_: &Field, message: &dyn std::fmt::Debug| {
                if format!("{message:?}").contains("malformed authority") {
                    warn_about_authority();
                }
            });
        }
        *event.metadata().level() <= self.0
    }
}

fn warn_about_authority() {
    static WARNED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut warned = locked(&WARNED);
    if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        *warned = Some(Instant::now());
        tracing::warn!(
            "a call was reset, because its `:authority` is not a host and a port. etcd's Go client \
             3.5.0 sends such calls, and so does etcdctl 3.4 with an endpoint that has `http://`: \
             upgrade the client. See COMPAT.md"
        );
    }
}
