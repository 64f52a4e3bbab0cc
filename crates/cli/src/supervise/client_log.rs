//! Prints what the client's followers and registrations log, for commands that rely on them.

use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::supervise::print_nonblocking;

/// Prints these messages to standard error from now on, in the style of the command's own.
pub(crate) fn print() {
    let targets = Targets::new().with_target("tenure_client::primitives", Level::INFO);
    // This fails only if the process has a log already.
    let _ = tracing_subscriber::registry().with(Printer).with(targets).try_init();
}

struct Printer;

impl<S: Subscriber> Layer<S> for Printer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let prefix = match *event.metadata().level() {
            Level::ERROR => "error: ",
            Level::WARN => "warning: ",
            _ => "",
        };

        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            if field.name() == "message" {
                print_nonblocking(format!("{prefix}{value:?}"));
            }
        });
    }
}
