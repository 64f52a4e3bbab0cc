//! Backups in a single file: `tenure backup save` and `tenure backup inspect`.
//!
//! A backup gets its file name only after it is completely on disk and every checksum was verified.
//! A pipe or a device gets the bytes as they arrive: check them at the other end with `tenure
//! backup inspect`. A backup of another cluster is never replaced: after the loss of a disk, it is
//! all that is left of that cluster.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value, json};
use tenure_client::file::NewFile;
use tenure_client::{AuthToken, grpc};
use tenure_machine::{JOB_STATES, Machine};
use tenure_migrate::import;
use tenure_replica::ProblemKind;
use tenure_runtime::backup::{self, Backup, BackupError, OpenBackup};
use tenure_wire::etcd::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, MemberListRequest, SnapshotRequest, StatusRequest,
};
use tenure_wire::tenure::v1::{SnapshotSaveRequest, StatusGetRequest};
use tonic::Code;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use crate::common::quoted;
use crate::connection::{AsMember, CommonArgs};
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
        /// complete, unless it is the backup of another cluster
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
        #[command(flatten)]
        as_member: AsMember,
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
        FileCommand::Save { file: directory, stale, format, rotate: Some(count), as_member } => {
            let common = &as_member.apply(common)?;
            let names = rotation_pattern(common, format).await?;
            let file = directory.join(jiff::Timestamp::now().strftime(&names).to_string());
            let saved = save(common, &file, stale, format).await?;
            delete_older(&directory, &names, &file, count as usize - 1)?;
            Ok(saved)
        }
        FileCommand::Save { file, stale, format, rotate: None, as_member } => {
            save(&as_member.apply(common)?, &file, stale, format).await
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
    if let Some(written) = new.temp_path() {
        check_same_cluster(file, written)?;
    }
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

/// Fails unless `file` is missing, is empty, or is a backup of the cluster in `written`.
fn check_same_cluster(file: &Path, written: &Path) -> Result<(), Failure> {
    if !file.metadata().is_ok_and(|it| it.is_file() && it.len() > 0) {
        return Ok(());
    }

    let name = quoted(&file.display().to_string());
    let Some(old) = cluster_of(file) else {
        let reason = format!("{name} was not replaced, because its cluster cannot be told");
        return Err(Failure::new(exit::CONFLICT, reason).hint(
            "it may be a compressed, encrypted or damaged backup, and the only copy of its data: \
             choose another file, or move it away",
        ));
    };
    if cluster_of(written) == Some(old) {
        return Ok(());
    }

    let reason =
        format!("{name} is the backup of another cluster, {old:016x}, and was not replaced");
    Err(Failure::new(exit::CONFLICT, reason).hint(format!(
        "if this cluster has lost its data and started empty, stop it, and use `tenure restore \
         {name}`. Otherwise choose another file, or move this one away"
    )))
}

/// The cluster that has written a backup, in either format. `None` for any other file.
fn cluster_of(file: &Path) -> Option<u64> {
    backup::cluster_of(file).ok().or_else(|| import::cluster_of(file))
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

pub(crate) fn read(file: &Path) -> Result<OpenBackup, Failure> {
    let open = backup::read(file).map_err(|error| backup_failure(&error))?;
    warn_of_lost_results(open.lost_results);
    Ok(open)
}

pub(crate) fn warn_of_lost_results(count: usize) {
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
pub(crate) fn jobs(machine: &Machine) -> String {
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
pub(crate) fn stored_records(machine: &Machine) -> String {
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
