//! Backups in a single file: `tenure backup save` and `tenure backup inspect`. `tenure restore`
//! creates the data directory of a new member from such a file, or from a continuous backup.
//!
//! A backup gets its file name only after it is completely on disk and every checksum was verified.
//! A pipe or a device gets the bytes as they arrive: check them at the other end with `tenure
//! backup inspect`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tenure_backup::chain::Until;
use tenure_client::file::NewFile;
use tenure_client::{AuthToken, grpc};
use tenure_machine::consul::{CatalogService, MEMBERS_SERVICE};
use tenure_machine::{JOB_STATES, Machine, MemberRole};
use tenure_migrate::import;
use tenure_replica::ProblemKind;
use tenure_runtime::backup::{
    self, Backup, BackupError, OpenBackup, RecordSource, RestoreConfig, RestoreError,
    RestoredMember,
};
use tenure_wire::etcd::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, MemberListRequest, SnapshotRequest, StatusRequest,
};
use tenure_wire::tenure::v1::{SnapshotSaveRequest, StatusGetRequest};
use tonic::Code;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use crate::commands::backup::{self as continuous, Intent, SourceArgs};
use crate::common::quoted;
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit, explain_tls_failure};
use crate::output::{format_timestamp, print_fields, show_document};

/// How long to wait for the next chunk of a snapshot. A member writes its snapshot to disk before
/// it sends the first chunk, and the disk may be slow.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum FileCommand {
    /// Save the state of a running member to a file, at one revision; writes continue meanwhile
    Save {
        /// File to write; `-` is standard output. An existing file is replaced when the new one is
        /// complete
        file: PathBuf,
        /// Save the state of this member, even if it is behind the others or has no majority
        #[arg(long)]
        stale: bool,
        /// `tenure` saves everything. `etcd` saves keys and leases, for `etcdutl snapshot restore`
        #[arg(long, value_enum, default_value = "tenure")]
        format: Format,
        /// Save into the directory FILE, in a file named after the cluster and the time, and keep
        /// only the newest N of this cluster and format
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        rotate: Option<u32>,
    },
    /// Check every checksum of a file, and show what it contains
    #[command(aliases = ["status", "get", "show"])]
    Inspect {
        /// Backup file; `-` is standard input
        file: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Tenure,
    Etcd,
}

pub(crate) async fn run(common: &CommonArgs, command: FileCommand) -> CommandResult {
    match command {
        FileCommand::Save { file: directory, stale, format, rotate: Some(count) } => {
            let names = rotation_pattern(common, format).await?;
            let file = directory.join(jiff::Timestamp::now().strftime(&names).to_string());
            let saved = save(common, &file, stale, format).await?;
            delete_older(&directory, &names, &file, count as usize - 1)?;
            Ok(saved)
        }
        FileCommand::Save { file, stale, format, rotate: None } => {
            save(common, &file, stale, format).await
        }
        FileCommand::Inspect { file } => show(&file, &read(&file)?.backup),
    }
}

/// The pattern for the names of the backups that `--rotate` writes and deletes. It has the id of
/// the cluster, because other clusters may save into the same directory in the same second.
async fn rotation_pattern(common: &CommonArgs, format: Format) -> Result<String, Failure> {
    let (channel, auth_token) = connect_to_etcd(common).await?;
    let status = with_timeout(grpc::call(channel, &auth_token, StatusRequest {})).await?;
    let cluster = status.header.unwrap_or_default().cluster_id;
    let format = if format == Format::Etcd { "etcd" } else { "tenure" };
    Ok(format!("{format}-{cluster:016x}-%Y%m%dT%H%M%SZ"))
}

/// Deletes old backups in `directory`, except for `new` and the most recent others, whose number is
/// `others`. `new` is always kept, because its name may sort oldest if the clock was set back.
fn delete_older(directory: &Path, names: &str, new: &Path, others: usize) -> Result<(), Failure> {
    let wrong =
        |path: &Path, error| Failure::new(exit::FAILURE, format!("{}: {error}", path.display()));
    let files = std::fs::read_dir(directory).map_err(|error| wrong(directory, error))?;

    // `names` is the time format of the backups' file names, so sorting by name sorts by age.
    let is_old_backup = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        path != new && name.is_some_and(|name| jiff::civil::DateTime::strptime(names, name).is_ok())
    };
    let mut old: Vec<PathBuf> =
        files.filter_map(|file| Some(file.ok()?.path())).filter(is_old_backup).collect();
    old.sort_unstable_by(|a, b| b.cmp(a));

    for file in old.iter().skip(others) {
        match std::fs::remove_file(file) {
            // Another machine that backs up this cluster has already deleted the file.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            result => result.map_err(|error| wrong(file, error))?,
        }
    }
    Ok(())
}

/// Downloads a backup into `file`. With `stale`, the member need not be up to date.
async fn save(common: &CommonArgs, file: &Path, stale: bool, format: Format) -> CommandResult {
    let unwritable = |error| {
        Failure::new(exit::FAILURE, format!("{} cannot be written: {error}", file.display()))
    };

    let (new, bytes) = match format {
        Format::Tenure => {
            let auth_token = common.credentials().await?;
            let (remote, channel) = common.connect(CHUNK_TIMEOUT).await?;
            let mut new = NewFile::create(file).map_err(unwritable)?;
            let bytes = fetch(channel.clone(), &auth_token, &mut new, stale, unwritable).await;
            let bytes = bytes.map_err(|failure| explain_tls_failure(&remote, failure))?;
            warn_if_states_differ((channel, auth_token)).await;
            (new, bytes)
        }
        // With `--format etcd`, the server may be a real etcd instead of Tenure.
        Format::Etcd => {
            let connected = connect_to_etcd(common).await?;
            if !stale {
                // etcd's snapshot call returns whatever the member has. A linearizable read makes
                // it catch up first, and this one needs no permission on any key.
                let (channel, auth_token) = connected.clone();
                let request = MemberListRequest { linearizable: true };
                with_timeout(grpc::call(channel, &auth_token, request)).await?;
            }
            let mut new = NewFile::create(file).map_err(unwritable)?;
            let bytes = fetch_for_etcd(connected.clone(), &mut new, unwritable, |_, _| ()).await?;
            warn_if_states_differ(connected).await;
            (new, bytes)
        }
    };

    // Verify the file before it gets its name. A pipe or a device cannot be read back.
    let backup = match (new.temp_path(), format) {
        (Some(written), Format::Tenure) => Some(read(written)?.backup),
        (Some(written), Format::Etcd) => {
            let mut written = std::fs::File::open(written).map_err(unwritable)?;
            import::check(&mut written, file)
                .map_err(|error| Failure::new(exit::DAMAGED, error.to_string()))?;
            None
        }
        (None, _) => None,
    };
    new.commit().map_err(unwritable)?;

    match backup {
        Some(backup) => show(file, &backup),
        None if format == Format::Etcd && file.as_os_str() != "-" => {
            let document =
                json!({ "file": file.display().to_string(), "bytes": bytes.to_string() });
            show_document(file.display(), document, || {
                out!("saved {bytes} bytes into {}, for `etcdutl snapshot restore`", file.display());
            })
        }
        // Print to standard error, because the backup itself may have been written to standard
        // output.
        None => {
            err!("saved {bytes} bytes");
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// A backup of a disputed state is still saved, because an operator may want to inspect each.
async fn warn_if_states_differ((channel, auth_token): (Channel, AuthToken)) {
    if let Ok(status) = grpc::call(channel, &auth_token, StatusGetRequest::default()).await
        && status.alarms.iter().any(|alarm| alarm == ProblemKind::StatesDiffer.name())
    {
        let name = status.name;
        err!(
            "warning: this is the state of `{name}`, which differs from that of other members and \
             may be damaged"
        );
        err!("hint: keep your older backups, and see `tenure status`");
    }
}

/// Connects and logs in through the etcd API, which has its own login mechanism.
pub(crate) async fn connect_to_etcd(common: &CommonArgs) -> Result<(Channel, AuthToken), Failure> {
    let (_, channel) = common.connect(CHUNK_TIMEOUT).await?;
    // Only a user without a token needs to log in.
    let Some(name) = common.identity.user.clone().filter(|_| common.identity.token.is_none())
    else {
        return Ok((channel, common.credentials().await?));
    };

    let password = common.identity.password(&name)?;
    match grpc::call(channel.clone(), &None, AuthenticateRequest { name, password }).await {
        Ok(AuthenticateResponse { token, .. }) => {
            let mut auth_token: AsciiMetadataValue = token
                .parse()
                .map_err(|_| Failure::new(exit::FAILURE, "the server sent no usable token"))?;
            auth_token.set_sensitive(true);
            Ok((channel, Some(auth_token)))
        }
        // The server has authentication disabled, so no token is needed.
        Err(status) if status.code() == Code::FailedPrecondition => Ok((channel, None)),
        Err(status) if status.code() == Code::InvalidArgument => {
            Err(Failure::new(exit::DENIED, status.message()))
        }
        Err(status) => Err(status_failure(&status)),
    }
}

/// Fetches a snapshot over etcd's API, with the hash at its end. `progress` gets the number of
/// bytes received so far, and the total.
pub(crate) async fn fetch_for_etcd(
    (channel, auth_token): (Channel, AuthToken),
    file: &mut impl std::io::Write,
    unwritable: impl Fn(std::io::Error) -> Failure,
    mut progress: impl FnMut(u64, u64),
) -> Result<u64, Failure> {
    let mut chunks = with_timeout(grpc::stream(channel, &auth_token, SnapshotRequest {})).await?;
    let mut received = 0;
    while let Some(chunk) = with_timeout(chunks.message()).await? {
        received += chunk.blob.len() as u64;
        file.write_all(&chunk.blob).map_err(&unwritable)?;
        progress(received, received + chunk.remaining_bytes);
    }
    // A complete etcd snapshot consists of whole database pages followed by a 32-byte hash.
    if received % 512 != 32 {
        let reason =
            format!("the snapshot ended after {received} bytes, before the hash that ends it");
        return Err(Failure::new(exit::UNAVAILABLE, reason));
    }
    Ok(received)
}

async fn fetch(
    channel: Channel,
    auth_token: &AuthToken,
    file: &mut NewFile,
    stale: bool,
    unwritable: impl Fn(std::io::Error) -> Failure,
) -> Result<u64, Failure> {
    let mut chunks =
        with_timeout(grpc::stream(channel, auth_token, SnapshotSaveRequest { stale })).await?;
    let mut total = None;
    let mut received = 0;
    while let Some(chunk) = with_timeout(chunks.message()).await? {
        total = Some(chunk.total_bytes);
        received += chunk.bytes.len() as u64;
        file.write_all(&chunk.bytes).map_err(&unwritable)?;
    }

    if total != Some(received) {
        let reason = format!("the backup ended early, after {received} bytes");
        return Err(Failure::new(exit::UNAVAILABLE, reason));
    }
    Ok(received)
}

pub(crate) async fn with_timeout<T>(
    work: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, Failure> {
    match tokio::time::timeout(CHUNK_TIMEOUT, work).await {
        Ok(response) => response.map_err(|status| status_failure(&status)),
        Err(_) => Err(Failure::new(
            exit::UNAVAILABLE,
            format!("no response for {} s", CHUNK_TIMEOUT.as_secs()),
        )),
    }
}

fn status_failure(status: &tonic::Status) -> Failure {
    if let Some(denial) = grpc::denial(status) {
        return denial.into();
    }
    // An etcd with authentication enabled returns this error for a call without a login.
    if status.message().ends_with("user name is empty") {
        return Failure::new(exit::DENIED, "this cluster requires a login: specify a user").hint(
            "--user root asks for the password of root, and --password-file FILE reads it \
             from a file",
        );
    }
    let unavailable =
        matches!(status.code(), tonic::Code::Unavailable | tonic::Code::DeadlineExceeded);
    let failure =
        Failure::new(if unavailable { exit::UNAVAILABLE } else { exit::FAILURE }, status.message());
    if unavailable {
        failure.hint("--stale saves the state of this member without a majority")
    } else {
        failure
    }
}

fn read(file: &Path) -> Result<OpenBackup, Failure> {
    let open = backup::read(file).map_err(|error| backup_failure(&error))?;
    warn_of_lost_results(open.lost_results);
    Ok(open)
}

fn warn_of_lost_results(count: usize) {
    if count > 0 {
        err!(
            "warning: the backup lacks the results of {count} idempotency records: a retry gets an \
             error, and does not run again"
        );
    }
}

pub(crate) fn backup_failure(error: &BackupError) -> Failure {
    match error {
        BackupError::Damaged { .. } => Failure::new(exit::DAMAGED, error.to_string())
            .hint("use another backup: a damaged one cannot be restored"),
        BackupError::OtherFormat { .. } => Failure::new(exit::DAMAGED, error.to_string()),
        BackupError::Refused { .. } | BackupError::NotEmpty { .. } => {
            Failure::usage(error.to_string())
        }
        BackupError::Unreadable { .. } | BackupError::Directory(_) => {
            Failure::new(exit::FAILURE, error.to_string())
        }
    }
}

/// What a state contains, for `-o json`.
pub(crate) fn contents_document(machine: &Machine) -> Value {
    let counts = machine.counts();
    let position = machine.position();
    let (consul_keys, consul_services) = machine.consul_counts();

    json!({
        "time": format_timestamp(machine.wall().0.0),
        "revision": machine.revision().0.to_string(),
        "compact_revision": machine.compacted().0.to_string(),
        "index": position.index.0.to_string(),
        "term": position.term.0.to_string(),
        "cluster_id": machine.cluster().to_string(),
        "issuer_id": hex::encode(machine.issuer()),
        "cluster_version": machine.cluster_version(),
        "keys": counts.keys.to_string(),
        "records": machine.record_count().to_string(),
        "jobs": machine.job_counts().states.iter().sum::<u64>().to_string(),
        "revisions_kept": counts.revisions_kept.to_string(),
        "sessions": counts.sessions.to_string(),
        "locks": counts.locks_held.to_string(),
        "waiters": counts.lock_waiters.to_string(),
        "consul_keys": consul_keys.to_string(),
        "consul_services": consul_services.to_string(),
        "znodes": machine.znode_count().to_string(),
    })
}

/// The number of jobs, and how many are in each state.
fn jobs(machine: &Machine) -> String {
    let counts = machine.job_counts().states;
    let states = counts.iter().zip(JOB_STATES).filter(|(count, _)| **count > 0);
    let states: Vec<_> = states.map(|(count, state)| format!("{count} {state}")).collect();
    if states.is_empty() {
        "0".to_owned()
    } else {
        format!("{} ({})", counts.iter().sum::<u64>(), states.join(", "))
    }
}

/// Follows the number of records in a backup.
fn stored_records(machine: &Machine) -> String {
    if !machine.has_store() {
        return String::new();
    }
    format!(
        ", and {} old ones in the record store, which need the database's own backup",
        machine.stored_records().0
    )
}

/// What a state contains, for people.
pub(crate) fn contents(machine: &Machine) -> Vec<(&'static str, String)> {
    let counts = machine.counts();
    let position = machine.position();
    let (consul_keys, consul_services) = machine.consul_counts();
    let members: Vec<_> = machine
        .members()
        .filter(|member| member.is_live())
        .map(|member| format!("{} ({:016x}, {})", member.name, member.id.0, member.peer))
        .collect();

    vec![
        ("time", format!("{} (the last log entry)", format_timestamp(machine.wall().0.0))),
        ("revision", format!("{} (compacted up to {})", machine.revision(), machine.compacted())),
        ("log", format!("entry {} of term {}", position.index, position.term)),
        ("cluster", format!("{:016x}", machine.cluster())),
        ("issuer", hex::encode(machine.issuer())),
        (
            "records",
            format!("{} idempotency records{}", machine.record_count(), stored_records(machine)),
        ),
        ("jobs", jobs(machine)),
        ("keys", format!("{} in {} versions", counts.keys, counts.revisions_kept)),
        ("Consul", format!("{consul_keys} keys, {consul_services} services")),
        ("znodes", machine.znode_count().to_string()),
        ("sessions", counts.sessions.to_string()),
        ("locks", format!("{} held, {} waiting", counts.locks_held, counts.lock_waiters)),
        ("members", members.join(", ")),
    ]
}

/// Prints a backup file's size, digest and contents.
fn show(file: &Path, backup: &Backup) -> CommandResult {
    let members = backup.machine.members().filter(|member| member.is_live()).map(|member| {
        json!({
            "id": member.id.0.to_string(),
            "name": member.name,
            "peer": member.peer,
            "voter": backup.voters.contains(&member.id),
        })
    });
    let mut document = contents_document(&backup.machine);
    document["file"] = file.display().to_string().into();
    document["bytes"] = backup.bytes.to_string().into();
    document["sha256"] = hex::encode(backup.digest).into();
    document["members"] = members.collect();

    let head = vec![
        ("file", format!("{}, {} bytes", file.display(), backup.bytes)),
        ("sha256", hex::encode(backup.digest)),
    ];
    show_document(file.display(), document, || {
        print_fields(&[head, contents(&backup.machine)].concat())
    })
}

/// When the file was written, in ms since 1970.
fn modified_ms(file: &Path) -> u64 {
    let written = std::fs::metadata(file).and_then(|metadata| metadata.modified()).ok();
    written
        .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok())
        .map_or(0, |since_epoch| since_epoch.as_millis() as u64)
}

// ---- `tenure restore` ----

#[derive(Debug, clap::Args)]
#[command(
    group(clap::ArgGroup::new("fate").required(true).args(["replace", "clone"])),
    override_usage = "tenure restore [OPTIONS] --data-dir DIR --name NAME --replace BACKUP\n       \
        tenure restore [OPTIONS] --data-dir DIR --name NAME --clone BACKUP"
)]
pub(crate) struct RestoreArgs {
    /// Directory or s3:// URL of `tenure backup run`, or a file from `tenure backup save`; `-` is
    /// standard input
    #[arg(value_name = "BACKUP")]
    file: PathBuf,
    /// Stop at this time or revision of a continuous backup [default: its last write]
    #[arg(long, value_name = "TIME|REVISION", value_parser = continuous::parse_until)]
    until: Option<Until>,
    /// Do without damaged results. With --replace, also forget the later writes in the backup, and
    /// those of another history, whose work can then run again
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    member: NewMemberArgs,
    /// Replace the old cluster, which must never run again: tokens stay comparable, and new ones
    /// are higher
    #[arg(long)]
    replace: bool,
    /// Make a copy beside the old cluster, with its own id and its own issuer of tokens
    #[arg(long)]
    clone: bool,
    /// Accept writes once this many voters have started, unless --cluster lists them; 1 lets the
    /// member run alone [default: as many as the backup had]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=32))]
    members: Option<u32>,
    /// First revision, if the clock cannot be trusted; it must be above every earlier revision
    /// [default: 2^20 for each second since 2020]
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
}

/// The flags that describe the member whose data directory is created.
#[derive(Debug, clap::Args)]
pub(crate) struct NewMemberArgs {
    /// Directory of the new member; it must be empty or not exist
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// Name of the new member, the same as for `tenure serve`
    #[arg(long)]
    pub(crate) name: String,
    /// Cluster token, the same as for `tenure serve`
    #[arg(long, default_value = DEFAULT_TOKEN, value_name = "TEXT")]
    pub(crate) cluster_token: String,
}

const DEFAULT_TOKEN: &str = "tenure-cluster";

impl NewMemberArgs {
    fn serve_command(&self) -> String {
        let Self { data_dir, name, cluster_token } = self;
        let token = match cluster_token.as_str() {
            DEFAULT_TOKEN => String::new(),
            token => format!(" --cluster-token {}", quoted(token)),
        };
        format!(
            "tenure serve --name {} --data-dir {}{token}",
            quoted(name),
            quoted(&data_dir.display().to_string())
        )
    }

    /// Prints the commands that start the member and grow its cluster.
    pub(crate) fn print_next_steps(&self) {
        out!("start it:     {}", self.serve_command());
        out!("then grow it: tenure member add NAME --peer HOST:PORT");
    }

    /// Prints how to start a restored cluster of `voters`. `old_members` has the peer address of
    /// each voter in the backup, by name.
    fn print_restored_steps(&self, voters: u32, old_members: &BTreeMap<String, String>) {
        // A copy that has once run alone ignores the list, so only one of the two ways is offered.
        if voters > 1
            && old_members.len() == voters as usize
            && old_members.contains_key(&self.name)
        {
            let list: Vec<String> =
                old_members.iter().map(|(name, peer)| format!("{name}={peer}")).collect();
            out!(
                "now start all members with their usual commands. The others may be restored too, \
                 or empty"
            );
            out!(
                "each needs the same secret and list instead of --join, such as --cluster {}",
                quoted(&list.join(","))
            );
            out!(
                "`tenure etcd`, `tenure zookeeper` and `consul agent` need only their usual \
                 settings"
            );
            return;
        }

        if voters > 1 {
            out!(
                "start all members with one --cluster that lists this name, the others restored or \
                 empty"
            );
            out!(
                "or, without any --cluster, start only this copy. It accepts writes once there are \
                 {voters} voters:"
            );
        }
        self.print_next_steps();
        out!(
            "add the old members' flags for ports, TLS and limits, but neither --cluster nor --join"
        );
    }
}

/// The state in a file from `etcdctl snapshot save`, or `None` for any other file.
fn read_of_etcd(path: &Path) -> Result<Option<Machine>, Failure> {
    // A pipe can be read only once.
    let Some(Ok(mut file)) = path.is_file().then(|| std::fs::File::open(path)) else {
        return Ok(None);
    };
    if import::check(&mut file, path).is_err() {
        return Ok(None);
    }
    let damaged = |error: import::ImportError| Failure::new(exit::DAMAGED, error.to_string());
    let mut state = import::read(file, path, false).map_err(damaged)?;
    state.finalize();
    state.into_machine().map(Some).map_err(damaged)
}

/// Reads the state to restore, and notes in `config` how far its cluster is known to have come.
async fn read_source(
    args: &RestoreArgs,
    config: &mut RestoreConfig,
) -> Result<(Machine, Option<RecordSource>), Failure> {
    if let Some(url) = args.file.to_str().filter(|location| continuous::is_store(location)) {
        // Check the directory first, because replaying a continuous backup may take long.
        backup::check_empty(&config.data_dir).map_err(restore_failure)?;
        let intent = Intent {
            until: args.until.unwrap_or(Until::End),
            replaces: args.replace,
            accepts_loss: args.accept_loss,
        };
        let restorable = continuous::read(url, &args.source, intent, &config.data_dir).await?;
        config.newest_ms = restorable.newest_ms;
        config.newest_revision = restorable.newest_revision;
        let (records, lost) = restorable.state.records()?;
        warn_of_lost_results(lost);
        return Ok((restorable.state.machine, Some(records)));
    }

    // The source is a single file, in Tenure's format or in etcd's.
    if args.until.is_some() {
        return Err(Failure::usage("--until needs a continuous backup: a file has only one state"));
    }
    let Some(machine) = read_of_etcd(&args.file)? else {
        let mut open = read(&args.file)?;
        open.backup.machine.mark_restore_point(Vec::new());
        if args.replace {
            warn_of_continuous_backups(&open.backup.machine);
        }
        return Ok((open.backup.machine, Some(open.records)));
    };
    err!(
        "warning: a snapshot in etcd's format has only etcd's keys, leases and users, and the \
         cluster gets new ids"
    );
    config.newest_ms = modified_ms(&args.file);
    Ok((machine, None))
}

/// Runs `tenure restore`: creates a member's data directory from a backup, and explains what was
/// lost and what to do next.
pub(crate) async fn restore(args: RestoreArgs) -> CommandResult {
    let NewMemberArgs { data_dir, name, cluster_token } = &args.member;
    let chart = ChartRestore::of(data_dir);
    if chart.as_ref().is_some_and(ChartRestore::is_done) {
        out!("this volume was already restored, by the pod before this one");
        return Ok(ExitCode::SUCCESS);
    }

    let mut config = RestoreConfig {
        newest_ms: 0,
        newest_revision: 0,
        data_dir: data_dir.clone(),
        name: name.clone(),
        cluster_token: cluster_token.clone(),
        clone: args.clone,
        revision: args.revision,
        voters: 1,
    };
    let (machine, records) = read_source(&args, &mut config).await?;
    config.voters = args.members.unwrap_or_else(|| machine.voters_to_restore());
    warn_of_orphaned_services(&machine, name);

    // The restore consumes the state, so take what the summary needs first.
    let record_count = machine.record_count();
    let stored = stored_records(&machine);
    let jobs = jobs(&machine);
    // A clone must not be given the addresses of the original.
    let old_voters =
        machine.members().filter(|member| args.replace && member.role == MemberRole::Voter);
    let old_voters =
        old_voters.map(|member| (member.name.to_string(), member.peer.to_string())).collect();

    let restored = backup::restore(machine, records, &config).map_err(restore_failure)?;
    if let Some(chart) = &chart {
        chart.mark_done()?;
    }

    let RestoredMember { member, cluster, revision, backup_revision, .. } = restored;
    let file = args.file.display();
    let directory = data_dir.display();
    let issuer = hex::encode(restored.issuer);
    let document = json!({
        "file": file.to_string(),
        "data_dir": directory.to_string(),
        "name": name,
        "backup_revision": backup_revision.0.to_string(),
        "revision": revision.0.to_string(),
        "member_id": member.0.to_string(),
        "cluster_id": cluster.to_string(),
        "issuer_id": issuer,
        "records": record_count.to_string(),
        "lost_from": restored.lost_from_ms.map(format_timestamp),
        "lost_until": format_timestamp(restored.lost_until_ms),
        "sessions_ended": restored.sessions_ended.to_string(),
    });
    show_document(name, document, || {
        out!("restored {file} into {directory}: revision {backup_revision} became {revision}");
        out!("member {:016x}, cluster {cluster:016x}, issuer {issuer}", member.0);
        out!("idempotency records: {record_count}{stored}; jobs: {jobs}");
        if chart.is_some() {
            print_losses(&args, &restored);
            print_chart_steps(&args, !stored.is_empty());
            return;
        }

        if !stored.is_empty() {
            print_record_store_steps(&args);
        }
        print_losses(&args, &restored);
        args.member.print_restored_steps(config.voters, &old_voters);
        print_secret_steps(&args);
    })
}

/// A restore that the Helm chart runs, in an init container. Kubernetes runs that again whenever it
/// replaces the pod, and a refusal would then keep the restored member from starting.
struct ChartRestore<'a> {
    data_dir: &'a Path,
    /// The Helm revision that has asked for the restore.
    revision: String,
}

impl<'a> ChartRestore<'a> {
    fn of(data_dir: &'a Path) -> Option<Self> {
        Some(Self { data_dir, revision: std::env::var("TENURE_CHART").ok()? })
    }

    fn marker(&self) -> PathBuf {
        self.data_dir.with_extension("restored")
    }

    fn is_done(&self) -> bool {
        let is_marked = std::fs::read_to_string(self.marker()).is_ok_and(|it| it == self.revision);
        is_marked && backup::check_empty(self.data_dir).is_err()
    }

    fn mark_done(&self) -> std::io::Result<()> {
        std::fs::write(self.marker(), &self.revision)
    }
}

/// Prints how to continue in the Helm chart. `has_store` says that the backup has a record store.
fn print_chart_steps(args: &RestoreArgs, has_store: bool) {
    if args.clone {
        out!(
            "this is a clone. To replace the cluster instead, delete its volume, and restore again"
        );
        if has_store {
            out!("it is detached from the record store, so those old keys are new to it");
        }
        return;
    }

    out!(
        "now clear the value `restore`, and set `replicas` to the number of members. The others \
         receive this member's data"
    );
    if has_store {
        out!("then run `tenure store claim`, which shuts the old cluster out of the record store");
    }
}

fn warn_of_continuous_backups(machine: &Machine) {
    let (time, _) = machine.wall();
    for backup in machine.backups() {
        err!(
            "warning: this cluster has a continuous backup. If `tenure backup list {}` ends after \
             {}, restore that instead",
            quoted(&backup.location),
            continuous::exact_time(time.0)
        );
    }
}

/// Warns of Consul services at members other than `name`, the only member after the restore.
fn warn_of_orphaned_services(machine: &Machine, name: &str) {
    for member in machine.members().filter(|member| member.is_live()) {
        let member = member.name.to_string();
        let has_services = || {
            machine
                .on_node::<CatalogService>(&member)
                .any(|service| &*service.spec.id != MEMBERS_SERVICE)
        };
        if member != name && has_services() {
            err!(
                "warning: Consul services are registered at member `{member}`: they stay critical \
                 until a member has that name"
            );
        }
    }
}

fn print_record_store_steps(args: &RestoreArgs) {
    if args.replace {
        out!(
            "start it with --record-store, and run `tenure store claim`. That shuts the old \
             cluster out, so a drill must use a copy of the database"
        );
    } else {
        out!(
            "the clone is detached from the record store, so those old keys are new to it: \
             start it without --record-store"
        );
    }
}

/// Prints which changes a restored member lacks, and what that means for clients.
fn print_losses(args: &RestoreArgs, restored: &RestoredMember) {
    let lost_from = restored.lost_from_ms.map(format_timestamp);
    let lost_from = lost_from.as_deref().unwrap_or("the backup");
    let lost_until = format_timestamp(restored.lost_until_ms);

    if args.replace {
        out!("lost: every change after {lost_from}, until now ({lost_until})");
        out!(
            "work from that period can run again: jobs, scheduled ticks, and requests with an \
             idempotency key"
        );
        out!(
            "for a day, clients and gates ask `settle` first. Without one, check providers \
             without keys for that period"
        );
    } else {
        out!("this copy lacks every change after {lost_from}: connect no workers or gates to it");
    }
    out!(
        "all sessions and leases have ended ({} in the backup): a client learns that at its \
         first contact, and until then only fencing protects its locks",
        restored.sessions_ended
    );
}

fn print_secret_steps(args: &RestoreArgs) {
    out!(
        "without the old secret, it has a new certificate authority: all clients need the new \
         `tenure certs ca`, and those with certificates need new ones (tenure certs client \
         NAME)"
    );
    if args.replace {
        out!(
            "to keep the old ones, keep --cluster-secret-file, or add --cluster-secret-file \
             DIR/cluster-secret, where DIR is the data directory of any old member"
        );
        out!(
            "with that secret and an old peer address, a new cluster that serves retires the \
             old members that reach it. Make sure that no other old member starts again: both \
             clusters would run the same work"
        );
    }
}

fn restore_failure(error: RestoreError) -> Failure {
    match &error {
        RestoreError::Backup(error) => backup_failure(error),
        RestoreError::ClockBehind(_) | RestoreError::ClockTooLow { .. } => {
            Failure::new(exit::CONFLICT, error.to_string()).hint(
                "with a revision that is too low, tokens would be issued twice: when in \
                 doubt, correct the clock",
            )
        }
        RestoreError::Directory(_) | RestoreError::Random(_) => {
            Failure::new(exit::FAILURE, error.to_string())
        }
    }
}
