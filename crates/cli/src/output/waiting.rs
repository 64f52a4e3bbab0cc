//! Displays what a command is waiting for: the current holder, how long it has been the holder, and
//! the queue.
//!
//! On a terminal this is one line that is updated in place. In the background nothing is printed,
//! because the user may be typing. Elsewhere there is one line at the start, and another one when
//! the holder changes. Nothing goes to standard output.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::output::{format_duration, single_line};
use crate::supervise::is_in_background;

/// Nothing is displayed for a wait that is shorter than this.
const INITIAL_DELAY: Duration = Duration::from_millis(400);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two status lines when they cannot be overwritten, as in a log file.
const MIN_LINE_INTERVAL: Duration = Duration::from_secs(10);

/// What a command waits for.
pub(crate) struct WaitStatus {
    /// The current holder. When it changes, a new line is printed.
    pub(crate) holder: String,
    /// How long the holder has held the resource, by the server's clock, which may be slightly
    /// behind.
    pub(crate) since: Option<Duration>,
    /// Details that change more often, such as the position in the queue.
    pub(crate) detail: String,
}

/// Runs `work`. Until it is done, calls `fetch_status` every second, and displays the reason for
/// the wait.
pub(crate) async fn with_wait_status<T, Fut: Future<Output = Option<WaitStatus>>>(
    label: &str,
    work: impl Future<Output = T>,
    fetch_status: impl Fn() -> Fut,
) -> T {
    let mut work = std::pin::pin!(work);
    let live = std::io::stderr().is_terminal()
        && std::env::var_os("TERM").is_some_and(|kind| kind != "dumb");
    let mut status_line =
        WaitLine { live, is_visible: false, holder: None, at: Instant::now(), held_since: None };
    let mut pause = INITIAL_DELAY;
    loop {
        let polling = async {
            sleep(pause).await;
            fetch_status().await
        };
        tokio::select! {
            biased;
            done = &mut work => {
                status_line.clear();
                return done;
            }
            reason = polling => {
                if let Some(reason) = reason {
                    status_line.update(label, reason);
                }
            }
        }
        pause = POLL_INTERVAL;
    }
}

struct WaitLine {
    /// Whether standard error is a terminal on which a line can be overwritten.
    live: bool,
    /// Whether the terminal shows a line that must be cleared.
    is_visible: bool,
    holder: Option<String>,
    /// When the last line was printed.
    at: Instant,
    /// When the current holder acquired the resource.
    held_since: Option<Instant>,
}

impl WaitLine {
    /// Shows the latest status: in place on a terminal, and elsewhere as a new line when the holder
    /// has changed.
    fn update(&mut self, label: &str, reason: WaitStatus) {
        if is_in_background() {
            return;
        }

        let is_new_holder = self.holder.as_ref() != Some(&reason.holder);
        if is_new_holder {
            self.held_since = None;
        }
        let held_since = reason.since.and_then(|since| Instant::now().checked_sub(since));
        // Keep the earliest start time of all responses, so that the displayed duration never
        // decreases.
        self.held_since = [self.held_since, held_since].into_iter().flatten().min();

        let since = self.held_since.map_or_else(String::new, |held_since| {
            format!(" for {}", format_duration(held_since.elapsed()))
        });
        let text =
            single_line(&format!("waiting for {label}: {}{since}{}", reason.holder, reason.detail));
        if self.live {
            // Disable line wrapping, so that even a long line can be overwritten.
            let _ = write!(std::io::stderr(), "\r\x1b[2K\x1b[?7l{text}\x1b[?7h");
            self.is_visible = true;
        } else if is_new_holder && (self.holder.is_none() || self.at.elapsed() >= MIN_LINE_INTERVAL)
        {
            err!("{text}");
            self.at = Instant::now();
        } else {
            // Nothing was shown, so a new holder must still count as new next time.
            return;
        }
        self.holder = Some(reason.holder);
    }

    fn clear(&mut self) {
        if std::mem::take(&mut self.is_visible) && !is_in_background() {
            let _ = write!(std::io::stderr(), "\r\x1b[2K");
        }
    }
}

impl Drop for WaitLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Describes the owner of a session: its command, process and host if they are known, otherwise its
/// name.
pub(crate) fn describe_owner(
    metadata: &BTreeMap<String, String>,
    name: &str,
    session: u64,
) -> String {
    let of = |key: &str| metadata.get(key).filter(|value| !value.is_empty());
    match (of("command"), of("pid"), of("host")) {
        (Some(command), Some(pid), Some(host)) => format!("`{command}` (process {pid} on {host})"),
        (None, Some(pid), Some(host)) => format!("process {pid} on {host}"),
        (_, _, Some(host)) if name.is_empty() => format!("session {session} on {host}"),
        (_, _, Some(host)) => format!("`{name}` on {host}"),
        _ if name.is_empty() => format!("session {session}"),
        _ => format!("`{name}` (session {session})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_is_a_process_and_not_a_number() {
        let metadata = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
        };
        let all = metadata(&[("host", "web-3"), ("pid", "42"), ("command", "./report.sh")]);
        assert_eq!(describe_owner(&all, "x", 7), "`./report.sh` (process 42 on web-3)");
        assert_eq!(
            describe_owner(&metadata(&[("host", "web-3"), ("pid", "42")]), "x", 7),
            "process 42 on web-3"
        );
        assert_eq!(
            describe_owner(&metadata(&[("host", "db-1")]), "patroni", 7),
            "`patroni` on db-1"
        );
        assert_eq!(describe_owner(&metadata(&[]), "nightly", 7), "`nightly` (session 7)");
        assert_eq!(describe_owner(&metadata(&[]), "", 7), "session 7");
    }
}
