//! Signal handling for commands that do not run another program. Commands that run one use
//! `supervise` instead.
//!
//! Most commands install no signal handlers, so the default action ends them. The first process of
//! a container (PID 1) is an exception: it never receives a signal that it does not handle, so
//! `docker stop` would wait for its timeout. [`handle_signals_as_pid1`] therefore handles the
//! signals that a command does not handle itself.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::Failure;
use crate::supervise::signal_exit_code;

/// A bit mask of the signals that this command handles itself.
static HANDLED: AtomicU64 = AtomicU64::new(0);

fn bit(signal: Signal) -> u64 {
    1 << signal.as_raw()
}

/// Records that this command handles these signals from now on.
pub(crate) fn mark_handled(signals: &[Signal]) {
    HANDLED.fetch_or(signals.iter().copied().map(bit).sum(), Ordering::Relaxed);
}

/// Calls `handler` on a dedicated thread whenever one of `signals` arrives. The handlers are
/// installed by the time this function returns.
pub(crate) fn on_signals(signals: &[Signal], handler: fn(Signal)) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    for &number in signals {
        let _inside = runtime.enter();
        let mut stream = signal(SignalKind::from_raw(number.as_raw()))?;
        runtime.spawn(async move {
            while stream.recv().await.is_some() {
                handler(number);
            }
        });
    }
    let wait = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("signals".to_owned()).spawn(wait)?;
    Ok(())
}

/// Lets signals end this program even if it is the first process of a container.
pub(crate) fn handle_signals_as_pid1() -> Result<(), Failure> {
    if std::process::id() != 1 {
        return Ok(());
    }
    on_signals(&[Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT], |signal| {
        if HANDLED.load(Ordering::Relaxed) & bit(signal) == 0 {
            std::process::exit(signal_exit_code(signal.as_raw()).into());
        }
    })
}

/// Waits for Ctrl-C or SIGTERM, for a command that has to clean up before it ends. Returns the exit
/// code.
pub(crate) async fn wait_for_termination() -> u8 {
    mark_handled(&[Signal::INT, Signal::TERM]);
    let streams = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    let (Ok(mut interrupt), Ok(mut terminate)) = streams else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => signal_exit_code(Signal::INT.as_raw()),
        _ = terminate.recv() => signal_exit_code(Signal::TERM.as_raw()),
    }
}
