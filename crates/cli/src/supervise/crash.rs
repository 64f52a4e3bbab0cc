//! Tells the cluster that a supervised command has crashed.
//!
//! The supervisor outlives its command, and removes the instance or releases the lock. Without a
//! report, that would look like a clean shutdown.

use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use rustix::process::Signal;
use tenure_client::Client;
use tenure_wire::tenure::v1;
use tokio::time::timeout;

use super::{CommandExit, signal_exit_code};
use crate::common::hostname;
use crate::connection::CommonArgs;
use crate::error::Failure;

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// How a command has crashed, if it has. One that cannot start has taken the place of its
/// predecessor's crash, so it counts too.
pub(crate) fn reason(ended: &Result<CommandExit, Failure>) -> Option<String> {
    ended.as_ref().map_or_else(|failure| Some(failure.message.clone()), CommandExit::crash_reason)
}

impl CommandExit {
    /// How the command has crashed. `None` if it has succeeded, or someone has asked it to stop.
    fn crash_reason(&self) -> Option<String> {
        let requests = [Signal::TERM, Signal::INT, Signal::HUP];
        let was_asked = requests.iter().any(|it| self.code() == signal_exit_code(it.as_raw()));
        if self.status.success() || was_asked || self.is_interrupted || self.stopped.is_some() {
            return None;
        }

        Some(match self.status.signal() {
            Some(signal) => format!("its command was killed by signal {signal}"),
            None => format!("its command exited with code {}", self.code()),
        })
    }
}

/// Reports a crash of a `service` or an `election`, after its process has left it. The command's
/// own exit code matters more, so a failure is ignored.
pub(crate) async fn report(common: &CommonArgs, client: &Client, crash: v1::CrashReportRequest) {
    let request = v1::CrashReportRequest { host: hostname(), ..crash };
    let _ = timeout(common.scale_timeout(REPORT_TIMEOUT), client.change(request)).await;
}
