//! `tenure serve`: collects the settings of the server, and runs it in the foreground.
//!
//! Flags override environment variables, which override the settings file, which overrides the
//! defaults. The file is TOML. Its keys are the long flags, and an unknown key is an error.
//!
//! With `--dev`, the data is in a temporary directory, and the server never belongs to a cluster.

mod flags;
mod hints;
mod log_filter;
mod served_paths;
mod temp_data;

use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::process::Signal;
use tenure_platform::PLATFORM;
use tenure_server::{Config, DriverExit, Server};
use tokio::sync::Notify;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use self::hints::named_start_failure;
use self::served_paths::ServedPath;
use self::temp_data::TempData;
use crate::common::quoted;
use crate::connection;
use crate::error::{CommandResult, Failure, exit};
use crate::output::single_line;
use crate::supervise::signals::{mark_handled, on_signals};

pub(crate) use self::flags::{
    SECRET_VARIABLE, ServeArgs, ServeCommand, config, embedded_member_args, merge_config_file,
    parse_args, read_cluster_secret, with_defaults,
};
pub(crate) use self::hints::start_failure;

pub(crate) use self::log_filter::LogFilter;

/// The flags that `-h` shows, so that it fits on a screen.
pub(crate) const BASIC_FLAGS: [&str; 7] =
    ["help", "dev", "config", "name", "data_dir", "listen", "cluster"];

/// Prepares the process for a member: logging, system limits and signals.
pub(crate) fn prepare_process(args: &ServeArgs) -> Result<(), Failure> {
    log_to_stderr(args);
    prepare_system()
}

/// Like [`prepare_process`], but does not initialise logging.
pub(crate) fn prepare_system() -> Result<(), Failure> {
    PLATFORM.tune_for_server();
    let signals = [Signal::TERM, Signal::INT, Signal::HUP];
    mark_handled(&signals);
    // Tools send SIGHUP to all machines at once, to reload. The parts with files have handlers.
    on_signals(&signals, |signal| {
        if signal != Signal::HUP {
            stop_on_signal(signal)
        }
    })
}

/// Runs the server until a signal or a fatal error stops it.
pub(crate) fn run(command: ServeCommand) -> CommandResult {
    let args = command.settings;
    prepare_process(&args)?;
    if command.stop_on_eof {
        std::thread::Builder::new().name("stdin".to_owned()).spawn(|| {
            // Treat a read error on standard input as end of file.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            stop_member("standard input was closed");
        })?;
    }
    if command.dev {
        return run_dev(&args);
    }

    let config = config(args.clone())?;
    let served = ServedPath::of(&config.data_dir);
    if let Some(served) = &served {
        served.check(&config, command.forget_cluster.as_deref())?;
    }

    warn_of_settings(&args);
    run_member(config, async |server: &Server| {
        announce(server, &args).await;
        server.ready().await;
        if let Some((served, cluster)) = served.as_ref().zip(server.cluster().await)
            && let Err(error) = served.remember(cluster)
        {
            tracing::debug!("the path of the data directory cannot be remembered: {error}");
        }
    })
}

fn run_dev(args: &ServeArgs) -> CommandResult {
    let data = temp_data(&[Signal::HUP, Signal::QUIT])?;
    let mut args = args.clone();
    args.data_dir = Some(data.path());
    let mut config = Config {
        cluster: Vec::new(),
        join: None,
        backup: None,
        record_store: None,
        fsync: false,
        is_test_server: true,
        ..config(args.clone())?
    };
    // Shut down quickly, so that a worker left running by one test does not delay the next test.
    config.http.stop_grace = Duration::from_millis(20);
    run_member(config, async |server: &Server| {
        server.ready().await;
        // The caller may have closed the pipe.
        let _ = writeln!(std::io::stdout(), "{}", connectable_address(server.address()));
        announce(server, &args).await;
    })
}

/// Creates a temporary data directory that is deleted however the member stops. The `stopping`
/// signals then stop it too.
pub(crate) fn temp_data(stopping: &[Signal]) -> Result<TempData, Failure> {
    let signals: Vec<Signal> =
        crate::supervise::signals_to_catch().filter(|signal| stopping.contains(signal)).collect();
    mark_handled(&signals);
    on_signals(&signals, stop_on_signal)?;
    TempData::create().map_err(|error| {
        let reason =
            format!("cannot create a directory in {}: {error}", std::env::temp_dir().display());
        Failure::new(exit::FAILURE, reason)
            .hint("set TMPDIR to a directory that this user can write to")
    })
}

/// Runs a member in a process for which [`prepare_process`] has already been called.
pub(crate) fn run_prepared(config: Config, args: &ServeArgs) -> CommandResult {
    warn_of_settings(args);
    run_member(config, async |server: &Server| announce(server, args).await)
}

fn warn_of_settings(args: &ServeArgs) {
    connection::variable_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    if args.unsafe_no_fsync {
        tracing::warn!("--unsafe-no-fsync: a crash of this machine WILL lose acknowledged writes");
    }
    // Debug builds are for Tenure's own tests and developers, who need no reminder.
    if cfg!(all(unoptimised, not(debug_assertions))) {
        tracing::warn!(
            "this build is not optimised, and is five to ten times slower: for real work and for \
             measuring, build with `cargo build --release --bin tenure`"
        );
    }
}

/// Builds the tokio runtime of a member. It has one thread fewer than there are cores, because the
/// driver has its own thread. More threads only add wake-ups.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let threads = std::thread::available_parallelism()
        .map_or(1, |cores| cores.get().saturating_sub(1))
        .max(1);
    tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()
}

/// Runs a member until a signal or a fatal error stops it. `announce` runs concurrently with the
/// member, and may take a long time. It runs again after a rejoin.
pub(crate) fn run_member(config: Config, announce: impl AsyncFn(&Server)) -> CommandResult {
    // A member that acts as a Consul server may be set to leave its cluster when it is stopped,
    // which needs extra time.
    let leaves = config.as_consul.as_ref().is_some_and(|consul| consul.leaves_on_terminate);
    if leaves {
        DRAIN_TIME.get_or_init(|| LEAVE_TIME);
    }

    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let mut starting = Server::start_unless_dialled(config.clone());
        let server = loop {
            let server = tokio::select! {
                server = starting => {
                    server.map_err(|error| named_start_failure(error, &config.name))?
                }
                () = STOP.notified() => return Ok(ExitCode::SUCCESS),
            };

            // The member has loaded its state and is listening. Do not wait for a majority here:
            // systemd would then never finish starting the first member of a new cluster.
            notify_systemd("READY=1");
            let announced = async {
                announce(&server).await;
                std::future::pending().await
            };
            let exit = tokio::select! {
                never = announced => never,
                () = STOP.notified() => None,
                exit = server.wait() => Some(exit),
            };

            // A member whose data is lost or superseded starts again within this process.
            starting = match exit {
                None => break server,
                Some(DriverExit::Lost { loss, reason }) => {
                    server.rejoin(config.clone(), loss, reason)
                }
                Some(DriverExit::Superseded(reason)) => {
                    server.restart_empty(config.clone(), reason)
                }
                Some(DriverExit::Stopped) => {
                    server.stop().await;
                    return Ok(ExitCode::SUCCESS);
                }
                Some(fault) => {
                    tracing::error!("stopped: {fault}");
                    // The last messages of an outvoted member show the others why it has left.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    return Ok(ExitCode::from(exit::FAILURE));
                }
            };
        };

        tracing::info!("{}: stopping", STOP_REASON.get().unwrap_or(&""));
        notify_systemd("STOPPING=1");
        if leaves {
            server.leave().await;
        }
        server.stop().await;
        Ok(ExitCode::SUCCESS)
    });

    // Do not wait for a thread that is blocked in a DNS lookup: it cannot be stopped, and its
    // result is no longer needed.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Reports the state of this process to systemd, if `NOTIFY_SOCKET` is set (sd_notify(3)).
pub(crate) fn notify_systemd(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = PLATFORM.unix_address(&socket);
    let sent = address.and_then(|to| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &to));
    if let Err(error) = sent {
        tracing::warn!("NOTIFY_SOCKET {}: {error}", socket.display());
    }
}

/// The longest time from a signal to the end of the process. Many supervisors kill after ten
/// seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// What a server of `consul agent` adds to that, to give up its vote.
const LEAVE_TIME: Duration = Duration::from_secs(5);
/// What this process adds to [`STOP_TIMEOUT`]. A gate finishes its requests in that time.
pub(crate) static DRAIN_TIME: OnceLock<Duration> = OnceLock::new();

/// Notify this to stop the member that runs in this process. A notification sent before the member
/// starts is not lost.
static STOP: Notify = Notify::const_new();
static STOP_REASON: OnceLock<&str> = OnceLock::new();

fn stop_on_signal(signal: Signal) {
    stop_member(match signal {
        Signal::TERM => "SIGTERM",
        Signal::HUP => "SIGHUP",
        _ => "interrupted",
    });
}

/// Asks the member to stop, and exits the process after [`STOP_TIMEOUT`] even if all other threads
/// are stuck. As with `kill -9`, no acknowledged write is lost.
fn stop_member(reason: &'static str) {
    STOP_REASON.get_or_init(|| reason);
    STOP.notify_one();
    std::thread::sleep(STOP_TIMEOUT.saturating_add(DRAIN_TIME.get().copied().unwrap_or_default()));
    // Log from another thread, because writing to standard error may block.
    std::thread::spawn(|| tracing::error!("the stop took too long: ending at once"));
    std::thread::sleep(Duration::from_millis(100));
    std::process::exit(exit::FAILURE.into());
}

/// Formats a log event on one line. Events contain names that callers choose: a line break in a
/// name could forge a log line, and a control character could move the cursor.
struct OneLine(DefaultFields);

impl<'w> FormatFields<'w> for OneLine {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&single_line(&text))
    }
}

fn log_to_stderr(args: &ServeArgs) {
    let builder = tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_max_level(LogFilter::max_level(args.log_level))
        .with_target(false)
        // tracing would print these errors with a macro that panics if standard error is closed.
        .log_internal_errors(false);
    match args.log_format.as_str() {
        "json" => builder.json().finish().with(LogFilter(args.log_level)).init(),
        _ => {
            let colour = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
            builder
                .with_ansi(colour)
                .fmt_fields(OneLine(DefaultFields::new()))
                .finish()
                .with(LogFilter(args.log_level))
                .init();
        }
    }
}

/// Replaces an unspecified address such as 0.0.0.0, which clients cannot connect to, by 127.0.0.1.
pub(crate) fn connectable_address(address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        SocketAddr::new([127, 0, 0, 1].into(), address.port())
    } else {
        address
    }
}

/// Logs where the server listens. On a terminal it also prints commands to try.
async fn announce(server: &Server, args: &ServeArgs) {
    let address = server.address();
    let here = connectable_address(address);
    let revision = server.revision().await;
    let has_tls = args.auto_tls || args.cert_file.is_some();
    let scheme = if has_tls { "https" } else { "http" };
    tracing::info!(
        "serving on {address} at revision {revision}, with a dashboard at {scheme}://{here}/"
    );
    if !std::io::stdout().is_terminal() {
        return;
    }
    if has_tls {
        let flag = |directory: &PathBuf| {
            format!(" --data-dir {}", quoted(&directory.display().to_string()))
        };
        let directory = args.data_dir.as_ref().map(flag).unwrap_or_default();
        let _ = writeln!(
            std::io::stdout(),
            "\n\
             Clients find this member at https://{here}. If the cluster makes its certificates \
             itself, try:\n  tenure certs client me{directory}\n  tenure --cacert \
             ca.crt --cert me.crt --key me.key --endpoints https://{here} put greeting hello"
        );
        return;
    }
    let elsewhere =
        if address.port() == 2379 { String::new() } else { format!(" --endpoints {here}") };
    let address = here;
    // The server continues if the terminal is closed.
    let _ = writeln!(
        std::io::stdout(),
        "\nhttp://{address}/ shows who holds what. Try, in another terminal:\n  \
         tenure put greeting hello{elsewhere}\n  \
         tenure lock jobs/nightly{elsewhere} sh -c 'echo \"token $TENURE_TOKEN\"; sleep 5'\n  \
         etcdctl --endpoints {address} get greeting\n  \
         curl http://{address}/v1/kv/greeting\n  \
         tenure tour"
    );
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_log_event_is_always_one_line() {
        let lines = LogBuffer::default();
        let own = lines.clone();
        let builder = tracing_subscriber::fmt().with_writer(move || own.clone()).with_ansi(true);
        let subscriber = builder.fmt_fields(OneLine(DefaultFields::new())).finish();
        tracing::subscriber::with_default(subscriber, || {
            let name = "n0\n2026-01-01T00:00:00Z ERROR forged\u{1b}[2K\r";
            tracing::info!(key = %name, other = name, "member {name} came");
        });
        let log = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert_eq!(log.lines().count(), 1, "{log:?}");
        assert!(
            log.contains("came") && log.contains("forged") && !log.contains("\u{1b}[2K"),
            "{log:?}"
        );
    }
}
