//! `tenure backup`: runs, lists and verifies continuous backups, and reads one for `tenure
//! restore`. `snapshot.rs` has the commands for single files.

pub(crate) mod marks;
pub(crate) mod owner;
pub(crate) mod restore;
pub(crate) mod snapshot;

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::json;
use tenure_backup::Error;
use tenure_backup::chain::{Chain, Until, choose, older_rivals};
use tenure_backup::forks::{Lineage, heads, without_abandoned_starts};
use tenure_backup::object_storage::{Key, Store};
use tenure_backup::replay::{Event, LaterWork, Replayed, Replayer};
use tenure_backup::revocations;
use tenure_backup::writer::{Environment, Options, Writer};
use tenure_client::units::duration;
use tenure_client::{AuthToken, grpc};
use tenure_machine::format_size;
use tenure_platform::PLATFORM;
use tenure_wire::tenure::v1;
use tonic::transport::Channel;

use crate::arguments::zero::ZeroIsAValue;
use crate::commands::backup::restore::warn_of_lost_revocations;
use crate::commands::backup::snapshot::FileCommand;
use crate::commands::serve::notify_systemd;
use crate::common::long_duration;
use crate::common::read_file;
use crate::connection::{AsMember, CommonArgs, dial};
use crate::error::{CommandResult, Failure, exit};
use crate::output::{
    format_duration_ms, format_timestamp, print_fields, print_table, show, show_all, show_document,
};

/// The time between two reports to the cluster.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// How long a member may take to accept a connection, before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const SETTING_RETRY: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a restore waits for a store that fails.
const RESTORE_PATIENCE: Duration = Duration::from_secs(180);
/// How long a restore watches a backup with recent writes, to see whether its cluster still runs.
const GROWTH_WAIT: Duration = Duration::from_millis(2_500);

pub(crate) const EXAMPLES: &str = "Examples:
  tenure backup run /backup/tenure        keep a backup up to date
  tenure backup verify /backup/tenure     restore it in memory, and compare
  tenure backup save monday.backup        save one file, now

`tenure restore` creates a data directory from either kind.";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Keep a backup up to date: store a base, and then the log as it grows
    ///
    /// Each base is verified before older ones expire. The cluster raises an alarm if the backup
    /// falls behind or fails. List all members in --endpoints.
    Run(RunArgs),
    /// Show the chains of a continuous backup, and the times that each can restore
    List {
        /// Directory, or s3://BUCKET/PREFIX
        #[arg(value_name = "LOCATION")]
        url: String,
    },
    /// Restore a backup in memory, and compare it with the cluster's checksums
    ///
    /// Exits with 65 if it is damaged or differs. Run it with the binary of the next release to
    /// check an upgrade against your own traffic.
    Verify {
        /// Directory, s3://BUCKET/PREFIX, or a file from `tenure backup save`
        #[arg(value_name = "BACKUP")]
        url: String,
        #[command(flatten)]
        source: SourceArgs,
        /// Check only the newest N bases and the log after them [default: all]
        #[arg(long, value_name = "N")]
        bases: Option<std::num::NonZeroUsize>,
    },
    /// Stop the alarms of a continuous backup that no longer runs; its objects stay
    Forget {
        /// The name in `tenure status`
        name: String,
    },
    /// Give up the writes that a backup has and the cluster lacks, and let new work begin again
    ///
    /// This ends the alarms ROLLED_BACK and BACKUP_FORKED. Work that was finished in those writes
    /// can run again. After a rollback, fencing tokens and sequences jump ahead, and all sessions
    /// and watches end. `tenure restore` brings the writes back instead.
    AcceptLoss,
    /// Let new work begin in a restored cluster, once you have compared it with your own records
    ///
    /// This ends the alarm RESTORED, and starts the settle period. It gives up no writes that a
    /// backup has.
    Resume {
        /// Resume a clone although its unfinished jobs and unknown outcomes will run again
        #[arg(long)]
        force: bool,
    },
    /// Name work that was done in the period that a restore has lost, so that it does not run again
    ///
    /// Do this before `tenure backup resume`, so that no retry comes first. A marked key matches
    /// any payload or request, and has no result. Repeating the command is harmless.
    #[command(after_help = marks::EXAMPLES)]
    MarkDone(marks::MarkArgs),
    /// Show or set how much longer a restored cluster has `settle` asked before new work
    ///
    /// The backup may lack work that has run. For a day after `resume`, clients and gates with a
    /// `settle` function therefore ask it first. End that once no client retries a request, and no
    /// job waits, from before the restore.
    SettlePeriod {
        /// The remaining time, from now; 0s ends the period
        #[arg(value_name = "DURATION", value_parser = duration, add = ZeroIsAValue)]
        remaining: Option<Duration>,
    },
    #[command(flatten)]
    File(FileCommand),
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Directory, or s3://BUCKET/PREFIX; the AWS_* variables give endpoint and credentials
    #[arg(value_name = "LOCATION")]
    url: String,
    #[command(flatten)]
    key: KeyArg,
    /// Store the backup in S3 without encryption
    #[arg(long, conflicts_with = "key_file")]
    unencrypted: bool,
    /// How far back the backup reaches
    #[arg(long, default_value = "7d", value_name = "DURATION", value_parser = long_duration)]
    retention: Duration,
    /// Time between two bases; one is also taken when the log outgrows the last
    #[arg(long, default_value = "1d", value_name = "DURATION", value_parser = long_duration)]
    base_interval: Duration,
    /// Time between two uploads of the log, at most 1m
    #[arg(long, default_value = "1s", value_name = "DURATION", value_parser = duration)]
    interval: Duration,
    /// Address at which members with `--backup http://HOST:PORT` ask whether there is a backup
    ///
    /// It needs no login, and reveals only the id of the cluster.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    #[command(flatten)]
    as_member: AsMember,
    /// Name in the status and the alarms [default: the URL]
    #[arg(long)]
    name: Option<String>,
    /// Lowest level of log lines: error, warn, info, debug or trace
    #[arg(long, env = "TENURE_LOG", default_value = "info", value_name = "LEVEL")]
    log_level: tracing::Level,
}

#[derive(Debug, clap::Args)]
struct KeyArg {
    /// File with the encryption key of a continuous backup: at least 32 random characters
    #[arg(long, env = "TENURE_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// The flags for reading a continuous backup.
#[derive(Debug, clap::Args)]
pub(crate) struct SourceArgs {
    #[command(flatten)]
    key: KeyArg,
    /// Cluster id or chain from `tenure backup list`, if there is more than one choice
    #[arg(long, value_name = "NAME")]
    chain: Option<String>,
}

impl KeyArg {
    fn read(&self) -> Result<Option<Key>, Failure> {
        self.key_file.as_deref().map(|file| Ok(Key::new(&read_file(file)?)?)).transpose()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable(reason) => Self::new(exit::UNAVAILABLE, reason),
            Error::Setting(reason) => Self::usage(reason),
            Error::Damaged(reason) => Self::new(exit::DAMAGED, reason),
            Error::OtherResult(reason) => Self::new(exit::DAMAGED, reason)
                .hint("the backup is intact: use the release that the cluster ran"),
            Error::Format0 => Self::new(exit::DAMAGED, error.to_string()).hint(
                "the backup is intact. Run `tenure backup save FILE` with the old binary, and \
                 `tenure restore FILE` with this one. If the old cluster is gone, first restore \
                 and start it with the old binary. The changelog has the commands",
            ),
            Error::Incomplete { reason, until_ms } => {
                let time = exact_time(until_ms);
                Self::new(
                    exit::DAMAGED,
                    format!("{reason}; the last time that can be restored is {time}"),
                )
                .hint(format!("`tenure restore --until {time}` stops there"))
            }
        }
    }
}

/// A time with its milliseconds, so that `--until` means the same.
pub(crate) fn exact_time(unix_ms: u64) -> String {
    Timestamp::from_millisecond(unix_ms as i64)
        .map_or_else(|_| "?".to_owned(), |time| format!("{time:.3}"))
}

pub(crate) fn parse_until(text: &str) -> Result<Until, String> {
    let time = || {
        text.parse::<Timestamp>().ok().map(|time| Until::Time(time.as_millisecond().max(0) as u64))
    };
    let parsed = text.parse().ok().map(Until::Revision).or_else(time);
    parsed.ok_or_else(|| {
        "expected a revision, or a time such as 2030-01-31T08:00Z or 2030-01-31T09:00+01:00"
            .to_owned()
    })
}

/// Whether a location is that of a continuous backup, as opposed to a file.
pub(crate) fn is_store(location: &str) -> bool {
    Store::is_url(location) || Path::new(location).is_dir()
}

/// Runs a subcommand of `tenure backup`, for a continuous backup (a store) or a single file.
pub(crate) async fn run(common: &CommonArgs, command: BackupCommand) -> CommandResult {
    match command {
        BackupCommand::Run(args) => keep_up_to_date(common, &args).await,
        BackupCommand::List { url } => list(&url).await,
        BackupCommand::Verify { url, source, bases } if is_store(&url) => {
            verify(&url, &source, bases.map_or(usize::MAX, Into::into)).await
        }
        BackupCommand::Verify { url, .. } => {
            snapshot::run(common, FileCommand::Inspect { file: url.into() }).await
        }
        BackupCommand::Forget { name } => {
            let request = v1::BackupForgetRequest { name: name.clone(), ..Default::default() };
            let reply = common.client()?.change(request).await?;
            if !reply.existed {
                let failure =
                    Failure::new(exit::NOT_FOUND, format!("the cluster knows no backup `{name}`"));
                return Err(failure.hint("`tenure status` shows the names"));
            }
            show::<v1::BackupForgetReply>(&name, || out!("forgot backup {name}"))
        }
        BackupCommand::AcceptLoss => accept_loss(common).await,
        BackupCommand::Resume { force } => resume(common, force).await,
        BackupCommand::MarkDone(args) => marks::run(&common.client()?, args).await,
        BackupCommand::SettlePeriod { remaining } => run_settle_period(common, remaining).await,
        BackupCommand::File(command) => snapshot::run(common, command).await,
    }
}

async fn accept_loss(common: &CommonArgs) -> CommandResult {
    let reply = common.client()?.change(v1::BackupAcceptLossRequest::default()).await?;

    show::<v1::BackupAcceptLossReply>(reply.forks, || {
        if reply.forks == 0 {
            out!("there is nothing to accept: no backup reports writes that the cluster lacks");
            return;
        }
        if reply.was_earlier_cluster {
            out!("the earlier cluster's backup stays as it is: back this one up to a new location");
        } else {
            out!(
                "the writes that only the backup has are given up, and expire after a week or more"
            );
        }
        if reply.was_rollback {
            out!("tokens and sequences have jumped ahead, and all sessions and watches have ended");
            out!("native locks wait for their holders of the lost period");
            out!("if the cluster has a record store, now run `tenure store claim`");
        }
    })
}

async fn resume(common: &CommonArgs, force: bool) -> CommandResult {
    let request = v1::RestoreConfigureRequest { resume: true, force, ..Default::default() };
    let reply = common.client()?.change(request).await?;

    show::<v1::RestoreConfigureReply>(reply.resumed, || {
        if !reply.resumed {
            out!("there is nothing to resume: no restore holds new work back");
        } else if reply.missing_voters > 0 {
            out!("resumed: new work begins when {} more voters have started", reply.missing_voters);
        } else {
            out!("resumed: the restore no longer holds new work back");
        }
    })
}

/// Shows what is left of the settle period, after setting it to `remaining` if that is given.
async fn run_settle_period(common: &CommonArgs, remaining: Option<Duration>) -> CommandResult {
    let client = common.client()?;
    let ms = match remaining {
        Some(remaining) => {
            let ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
            let request =
                v1::RestoreConfigureRequest { settle_remaining_ms: Some(ms), ..Default::default() };
            client.change(request).await?;
            ms
        }
        None => client.read(v1::StatusGetRequest::default()).await?.settle_remaining_ms,
    };

    let document = json!({ "settle_remaining_ms": ms.to_string() });
    show_document(ms, document, || out!("{}", settle_period(ms)))
}

pub(crate) fn settle_period(remaining_ms: u64) -> String {
    match remaining_ms {
        0 => "no settle period: new work runs without asking `settle`".to_owned(),
        ms => format!(
            "restored: for another {}, `settle` is asked before new work",
            format_duration_ms(ms)
        ),
    }
}

struct Process<'a> {
    common: &'a CommonArgs,
    args: &'a RunArgs,
    /// The key as it was at the start.
    key: Option<Key>,
    token: RefCell<AuthToken>,
}

impl Process<'_> {
    /// Exchanges the last token for a new one. After a start, the cluster waits for this process,
    /// and a password would queue behind those of all its clients.
    async fn renew_token(&self, channel: Channel) -> AuthToken {
        let old = Some(self.token.borrow().clone()?);
        let renewal = grpc::call(channel, &old, v1::LoginRequest::default());
        let reply = tokio::time::timeout(CONNECT_TIMEOUT, renewal).await.ok()?.ok()?;

        let token = format!("Bearer {}", reply.token).parse().ok();
        self.token.borrow_mut().clone_from(&token);
        token
    }
}

impl Environment for Process<'_> {
    fn member_count(&self) -> usize {
        if self.args.as_member.is_set() { 1 } else { self.common.endpoints.len().max(1) }
    }

    /// Connects and logs in to the endpoint with the index `member`. A denied login is a wrong
    /// setting, and every other failure counts as an outage.
    async fn connect(&self, member: usize) -> Result<(Channel, AuthToken), Error> {
        let failed = |failure: Failure| match failure.exit {
            exit::DENIED => Error::Setting(failure.message),
            _ => Error::Unavailable(failure.message),
        };

        // A member has a new token after each start.
        let common = self.args.as_member.apply(self.common).map_err(failed)?;
        let endpoint = &common.endpoints[member];
        let tls = common.tls().map_err(failed)?;
        // The writer has its own time limits for calls.
        let dialled =
            dial(endpoint, tls.as_ref(), CONNECT_TIMEOUT, Duration::from_secs(3_600)).await;
        let (_, channel) =
            dialled.map_err(|reason| Error::Unavailable(format!("{endpoint}: {reason}")))?;

        if !self.args.as_member.is_set()
            && let Some(token) = self.renew_token(channel.clone()).await
        {
            return Ok((channel, Some(token)));
        }

        // An ordinary client logs in, and the writer only takes its token.
        let client = common.quiet_client(std::slice::from_ref(endpoint)).map_err(failed)?;
        let token = tokio::time::timeout(self.common.command_timeout, client.auth_token()).await;
        let token = token
            .map_err(|_| Error::Unavailable(format!("{endpoint}: no response to the login")))?;
        let token = token.map_err(|error| failed(error.into()))?;
        self.token.borrow_mut().clone_from(&token);
        Ok((channel, token))
    }

    fn check_key(&self) -> Result<(), Error> {
        let reason = match self.args.key.read() {
            Ok(key) if key == self.key => return Ok(()),
            Ok(_) => "--key-file has changed".to_owned(),
            Err(failure) => failure.message,
        };
        Err(Error::Setting(format!(
            "{reason}, and a restore needs the old key: put it back, or use a new location"
        )))
    }

    /// Verifies a chain by running `tenure backup verify` in a child process.
    async fn verify(&self, chain: &str, bases: usize) -> Result<(), Error> {
        let mut child = tokio::process::Command::new(PLATFORM.current_exe());
        child.args(["backup", "verify", &format!("--bases={bases}"), "--chain", chain]);
        if let Some(file) = &self.args.key.key_file {
            child.arg("--key-file").arg(file);
        }
        child.args(["--", &self.args.url]).stdin(Stdio::null()).kill_on_drop(true);
        let output = child.output().await;
        let output = output.map_err(|error| {
            Error::Unavailable(format!("cannot start the verification: {error}"))
        })?;

        // Pass on the child's warnings, and take the reason for a failure from its error line.
        let errors = String::from_utf8_lossy(&output.stderr);
        for warning in errors.lines().filter_map(|line| line.strip_prefix("warning: ")) {
            tracing::warn!("{warning}");
        }
        let reason =
            errors.lines().find_map(|line| line.strip_prefix("error: ")).map(str::to_owned);
        let reason = reason
            .unwrap_or_else(|| format!("it ended with {}; it may need more memory", output.status));

        match output.status.code() {
            Some(0) => Ok(()),
            Some(code) if code == i32::from(exit::DAMAGED) => Err(Error::Damaged(reason)),
            _ => Err(Error::Unavailable(reason)),
        }
    }
}

/// Runs `tenure backup run`: writes a continuous backup until SIGTERM, and then flushes it.
async fn keep_up_to_date(common: &CommonArgs, args: &RunArgs) -> CommandResult {
    let key = args.key.read()?;
    if Store::is_url(&args.url) && key.is_none() && !args.unencrypted {
        return Err(Failure::usage(
            "a backup contains all data, so S3 needs --key-file FILE or --unencrypted",
        )
        .hint(
            "`openssl rand -hex 32 > FILE` makes a key; keep a copy where the loss of the \
             members spares it",
        ));
    }
    if !(Duration::from_millis(10)..=REPORT_INTERVAL).contains(&args.interval)
        || args.base_interval < args.interval
    {
        return Err(Failure::usage(
            "--interval must be from 10ms to 1m, and --base-interval at least as long",
        ));
    }
    // A wrong setting must fail now, instead of being retried.
    common.client()?;

    // The directory may exist already, and be open to other users.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    let store = Store::open(&args.url, key.clone(), true)?;
    tracing_subscriber::fmt()
        .with_max_level(args.log_level)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_target(false)
        .log_internal_errors(false)
        .init();

    if let Some(address) = &args.listen {
        let listener = tokio::net::TcpListener::bind(address).await;
        let listener = listener
            .map_err(|error| Failure::new(exit::FAILURE, format!("--listen {address}: {error}")))?;
        tokio::spawn(owner::serve(listener, store.clone()));
    }

    let RunArgs { retention, base_interval, interval, .. } = *args;
    let name = args.name.clone().unwrap_or_else(|| store.location().to_owned());
    let options =
        Options { name, interval, base_interval, retention, report_interval: REPORT_INTERVAL };
    let writer =
        Writer::new(store, Process { common, args, key, token: RefCell::default() }, options);

    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    crate::supervise::signals::mark_handled(&[rustix::process::Signal::TERM]);
    notify_systemd("READY=1");
    let stop = async {
        terminate.recv().await;
        writer.flushed().await;
    };

    let writing = async {
        loop {
            let error = writer.run().await;
            if args.listen.is_none() {
                return error;
            }
            // New members wait for the port, and the backup's user may only be added afterwards.
            tracing::error!("nothing is backed up: {error}; trying again");
            tokio::time::sleep(SETTING_RETRY).await;
        }
    };
    tokio::select! {
        error = writing => Err(error.into()),
        () = stop => Ok(ExitCode::SUCCESS),
    }
}

/// Lists the chains of the backup at `url`, with the period that each can restore.
async fn list(url: &str) -> CommandResult {
    let chains = Chain::list(&Store::open(url, None, false)?).await?;
    let from = |chain: &Chain| chain.bases.first().map(|base| exact_time(base.time_ms));
    let base_bytes = |chain: &Chain| chain.bases.last().map_or(0, |base| base.bytes);

    let document = |chain: &Chain| {
        json!({
            "chain": chain.name,
            "from": from(chain),
            "until": exact_time(chain.last_time_ms),
            "last_index": chain.last_index.to_string(),
            "bases": chain.bases.len(),
            "base_bytes": base_bytes(chain).to_string(),
        })
    };
    let row = |chain: &Chain| {
        let from = from(chain).unwrap_or_else(|| "no base yet".to_owned());
        row![
            chain.name,
            from,
            exact_time(chain.last_time_ms),
            chain.bases.len(),
            format_size(base_bytes(chain))
        ]
    };

    show_all("chain", &chains.iter().map(document).collect::<Vec<_>>(), || {
        print_table("CHAIN, FROM, UNTIL, BASES, BASE SIZE", chains.iter().map(row));
    })
}

/// Returns a handler that prints warnings, and the progress of work that takes long.
fn print_events() -> impl Fn(Event<'_>) {
    let printed_at = Cell::new(Instant::now());
    move |event| match event {
        Event::Warning(text) => err!("warning: {text}"),
        Event::Progress { unit, done, total }
            if printed_at.get().elapsed() >= PROGRESS_INTERVAL =>
        {
            printed_at.set(Instant::now());
            err!("read {done} of {total} {unit}");
        }
        Event::Progress { .. } => {}
    }
}

/// Replays a chain to check that it reaches the cluster's checksums, and shows what it contains.
async fn verify(url: &str, source: &SourceArgs, bases: usize) -> CommandResult {
    let store = Store::open(url, source.key.read()?, false)?;
    let chains = Chain::list(&store).await?;
    let prefix = source.chain.as_deref().unwrap_or_default();
    let candidates = without_abandoned_starts(&store, &chains, prefix, Until::End).await?;
    let chain = choose(&candidates, prefix, Until::End)?;

    let replayer =
        Replayer { store: &store, temp_dir: &std::env::temp_dir(), on_event: &print_events() };
    let state = replayer.verify(chain, bases).await?;
    let machine = &state.machine;

    let (_, lost) = state.records()?;
    if lost > 0 {
        // The objects are intact, so no new base could be better.
        err!(
            "warning: the cluster had lost the results of {lost} idempotency records, so the \
             backup lacks them too"
        );
    }

    let verdict = format!("release {} reaches the cluster's checksums", tenure_machine::release());
    let mut document = snapshot::contents_document(machine);
    document["chain"] = chain.name.clone().into();
    let fields =
        [vec![("verified", verdict), ("chain", chain.name.clone())], snapshot::contents(machine)]
            .concat();
    show_document(&chain.name, document, || print_fields(&fields))
}

/// The state that a restore begins with, and how far the store knows its cluster to have come.
pub(crate) struct Restorable {
    pub(crate) state: Replayed,
    pub(crate) newest_ms: u64,
    pub(crate) newest_revision: u64,
    pub(crate) revocation_list: Vec<u8>,
}

/// What the operator has said about the old cluster.
pub(crate) struct Intent {
    pub(crate) until: Until,
    pub(crate) replaces: bool,
    pub(crate) accepts_loss: bool,
}

/// Replays the continuous backup at `url` up to the point that the operator wants to restore.
/// The temporary file goes into `data_dir`.
///
/// A backup consists of chains: full snapshots (bases), with the log that follows them. Only one
/// chain is replayed, but the cluster's other chains show how far that cluster had come.
/// If the restore replaces that cluster, this also checks that it has stopped writing.
pub(crate) async fn read(
    url: &str,
    source: &SourceArgs,
    intent: Intent,
    data_dir: &Path,
) -> Result<Restorable, Failure> {
    let warn = |error: &Error| {
        err!("warning: {error}; retrying for up to {} s", RESTORE_PATIENCE.as_secs())
    };
    let store = Store::open(url, source.key.read()?, false)?.with_retries(RESTORE_PATIENCE, warn);
    let chains = Chain::list(&store).await?;
    let listed_at = tokio::time::Instant::now();

    let prefix = source.chain.as_deref().unwrap_or_default();
    check_one_history(&store, &chains, prefix, intent.until).await?;
    let candidates = without_abandoned_starts(&store, &chains, prefix, intent.until).await?;
    let chain = choose(&candidates, prefix, intent.until)?;
    let related = of_same_cluster(&chains, chain);

    let temp_dir = std::path::absolute(data_dir)?;
    // The data directory may not exist yet.
    let temp_dir = temp_dir.ancestors().find(|path| path.is_dir()).unwrap_or(&temp_dir);
    let replayer = Replayer { store: &store, temp_dir, on_event: &print_events() };
    let mut state = replay(&replayer, chain, &intent).await?;

    // The chain has ended before the requested revision. The number may have been meant as a time.
    if let Until::Revision(wanted) = intent.until
        && state.machine.position().index.0 == chain.last_index
        && state.machine.revision().0 < wanted
    {
        let reason = format!(
            "--until {wanted} is a revision, and the backup ends at {}",
            state.machine.revision()
        );
        return Err(Failure::usage(reason)
            .hint("write a time like 2030-01-31T08:00Z; without --until, all is restored"));
    }

    // Find the cluster's last known activity, in all chains but those that both began and ended
    // before this one. The names of chains sort by their start.
    let is_earlier = |other: &Chain| other.name < chain.name && other.last_index < chain.last_index;
    let later = related.iter().filter(|other| !is_earlier(other));
    let newest_ms = later.map(|other| other.last_time_ms).max().unwrap_or(0);

    if intent.replaces {
        // The old cluster must be gone. If its backup is recent, give it time to show new writes.
        let is_recent =
            tenure_runtime::clock::unix_ms() < newest_ms + REPORT_INTERVAL.as_millis() as u64;
        if is_recent {
            tokio::time::sleep_until(listed_at + GROWTH_WAIT).await;
        }
        check_not_grown(&related, &of_same_cluster(&Chain::list(&store).await?, chain))?;
        check_forgotten_writes(&replayer, &related, chain, &state, &intent).await?;
    }

    // The operator has not seen what backups in other locations have, so those still report it.
    let given_up = if intent.accepts_loss { &related[..] } else { &[] };
    state.machine.mark_restore_point(given_up.iter().map(|chain| chain.name.clone()).collect());

    // The restored cluster must begin above the revisions of every chain, or tokens could repeat.
    let newest_revision =
        related.iter().flat_map(|chain| &chain.bases).map(|base| base.revision).max().unwrap_or(0);

    let revocation_list =
        revocations::read(&store, chain.cluster(), warn_of_lost_revocations).await?;
    Ok(Restorable { state, newest_ms, newest_revision, revocation_list })
}

fn of_same_cluster(chains: &[Chain], chain: &Chain) -> Vec<Chain> {
    chains.iter().filter(|other| other.cluster() == chain.cluster()).cloned().collect()
}

/// Fails if the chains from which a restore would choose have forked into different histories.
/// The operator must then pick one with `--chain`, whose value is `prefix`.
async fn check_one_history(
    store: &Store,
    chains: &[Chain],
    prefix: &str,
    until: Until,
) -> Result<(), Failure> {
    let is_candidate = |chain: &&Chain| {
        chain.name.starts_with(prefix)
            && chain.bases.first().is_some_and(|base| until.includes(base))
    };
    let candidates: Vec<Chain> = chains.iter().filter(is_candidate).cloned().collect();
    // `choose` has its own error for several clusters.
    if candidates.len() < 2
        || candidates.iter().any(|chain| chain.cluster() != candidates[0].cluster())
    {
        return Ok(());
    }

    let lineages = Lineage::read_all(store, &candidates).await?;
    let newest_restore = lineages.iter().map(|it| it.restored_at).max().unwrap_or(0);
    let mut choices = heads(&lineages);

    // If the newest restore may be a drill, the histories from before it are choices too.
    let mut older = lineages.clone();
    older.retain(|lineage| lineage.restored_at < newest_restore);
    let has_drill = !older_rivals(&candidates, newest_restore).is_empty();
    if has_drill {
        choices.splice(0..0, heads(&older));
    }
    if choices.len() < 2 {
        return Ok(());
    }

    let choice = |chain: &&Chain| {
        let lineage = lineages.iter().find(|it| it.chain == *chain).expect("each head has one");
        let remark = if lineage.is_rolled_back {
            "; it lacks writes of another"
        } else if has_drill && lineage.restored_at == newest_restore {
            "; it began with a restore, which may have been a drill"
        } else {
            ""
        };
        format!("\n  --chain {}  (until {}{remark})", chain.name, exact_time(chain.last_time_ms))
    };
    let choices: String = choices.iter().map(choice).collect();
    let reason = "the backup has different histories, because members have started from old or \
        copied data";
    Err(Failure::usage(reason).hint(format!(
        "choose one, usually the one that ends when production lost its disks:{choices}"
    )))
}

/// Rebuilds the state. If only files of results are damaged, the operator may do without them.
async fn replay(
    replayer: &Replayer<'_>,
    chain: &Chain,
    intent: &Intent,
) -> Result<Replayed, Failure> {
    let damage = match replayer.restore(chain, intent.until).await {
        Err(damage @ (Error::Damaged(_) | Error::Incomplete { .. })) => damage,
        restored => return Ok(restored?),
    };
    let state = match replayer.salvage(chain, intent.until).await {
        Err(Error::Damaged(_)) => return Err(damage.into()),
        salvaged => salvaged?,
    };

    let (_, lost) = state.records()?;
    if lost > 0 && !intent.accepts_loss {
        let reason = format!("{damage}, so the results of {lost} idempotency records are lost");
        return Err(Failure::new(exit::DAMAGED, reason).hint(
            "--accept-loss restores everything else. Those keys stay used: a retry gets an error, \
             and does not run again",
        ));
    }
    Ok(state)
}

fn check_not_grown(before: &[Chain], after: &[Chain]) -> Result<(), Failure> {
    let end = |chain: &Chain| chain.last_index;
    if before.iter().map(end).eq(after.iter().map(end)) {
        return Ok(());
    }
    Err(Failure::new(
        exit::CONFLICT,
        "the backup has grown during the restore, so its cluster still runs",
    )
    .hint("stop the old members first. To look at old data beside a running cluster, use --clone"))
}

/// Fails if restoring `state`, which was replayed from `chain`, would forget writes that are in the
/// cluster's backup chains (`related`). If the operator accepts the loss, it only warns.
async fn check_forgotten_writes(
    replayer: &Replayer<'_>,
    related: &[Chain],
    chain: &Chain,
    state: &Replayed,
    intent: &Intent,
) -> Result<(), Failure> {
    let lineages = Lineage::read_all(replayer.store, related).await?;
    let lineage = lineages.iter().find(|lineage| lineage.chain.name == chain.name);
    let mut same_history = related.to_vec();
    let mut losses = Vec::new();

    // A chain that forked from this one loses its writes since the fork.
    for other in &lineages {
        let Some(fork) = lineage.and_then(|lineage| lineage.fork_from(other)) else { continue };
        same_history.retain(|chain| chain.name != other.chain.name);
        if other.revision > fork.revision {
            let work =
                replayer.later_work(std::slice::from_ref(other.chain), fork.index - 1).await?;
            losses.push(format!(
                "chain {} has another history, with {} revisions that this restore forgets (as far \
                 as its log reaches, {})",
                other.chain.name,
                other.revision - fork.revision,
                describe(&work)
            ));
        }
    }

    // Indexes skip ahead at a restore, so only the times show that the cluster from before it has
    // kept running. The chosen chain may then be a drill's.
    for other in lineage.map_or(Vec::new(), |own| older_rivals(related, own.restored_at)) {
        losses.push(format!(
            "chain {} has kept running beside this one until {}, and this restore forgets its writes",
            other.name,
            exact_time(other.last_time_ms)
        ));
    }

    // The other chains lose their writes after the point that is restored.
    let index = state.machine.position().index.0;
    if same_history.iter().any(|chain| chain.last_index > index) {
        let work = replayer.later_work(&same_history, index).await?;
        let time = format_timestamp(state.machine.wall().0.0);
        losses.push(format!(
            "the backup has writes after {time} that this restore forgets ({})",
            describe(&work)
        ));
    }

    if losses.is_empty() {
        return Ok(());
    }
    let loss = format!("{}. Finished work can run again", losses.join("; "));
    if !intent.accepts_loss {
        return Err(Failure::new(exit::CONFLICT, loss).hint(
            "to recover deleted data, restore with --clone and copy it from there. \
             --accept-loss forgets them",
        ));
    }
    err!("warning: {loss}");
    Ok(())
}

fn describe(work: &LaterWork) -> String {
    let LaterWork { finished_records, added_jobs, finished_jobs } = work;
    format!(
        "finished idempotency records: {finished_records}, finished jobs: {finished_jobs}, added \
         jobs: {added_jobs}"
    )
}
