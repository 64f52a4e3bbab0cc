//! `tenure migrate`: creates the data directory of a new member from a running etcd or its
//! snapshot, or from a running ZooKeeper.
//!
//! The copy is kept in memory. The directory is written only at the end, after both sides were
//! compared. So an interrupted command leaves nothing behind, and can simply be run again. The copy
//! serves no clients, so no lease expires before the switch, however long it takes.
//!
//! With `--follow` the copy keeps applying changes from a watch. The user decides when to switch:
//! when no client writes to the old cluster any more, Ctrl-C ends the copy. It then catches up,
//! copies the current leases or compares every znode, and checks that nothing has changed
//! meanwhile.

use std::fs::{self, File, OpenOptions};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use tenure_client::{AuthToken, grpc};
use tenure_migrate::import::{
    self, Checksum, ChecksumBuilder, ImportError, ImportedState, NewCluster,
};
use tenure_migrate::zookeeper::{Mirror, SourceError, Tree};
use tenure_runtime::config::SOURCE_MEMBERS_FILE;
use tenure_runtime::driver::disk_fs::RESERVE_FILE;
use tenure_wire::etcd::etcdserverpb as pb;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::commands::backup::restore::NewMemberArgs;
use crate::commands::backup::snapshot::{
    backup_failure, connect_to_etcd, fetch_for_etcd, with_timeout,
};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::output::show_document;
use crate::supervise::signals::mark_handled;

/// How long the copy waits for the next change while it catches up.
const CATCH_UP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cutover waits for a moment without writes on the source cluster.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(1);
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// How often the copy is compacted to the source etcd's compaction revision.
const COMPACT_EVERY: Duration = Duration::from_secs(60);
/// How often the copied znodes are compared with the source ZooKeeper, to find changes that fire no
/// watch event.
const COMPARE_EVERY: Duration = Duration::from_secs(60);
/// The cutover compares the copy with the source at least this many times before it gives up,
/// because one comparison may take longer than `QUIESCE_TIMEOUT`.
const COMPARISONS_MIN: u32 = 3;
/// The maximum number of concurrent lease requests.
const LEASE_CONCURRENCY: usize = 64;
/// The approximate size of a page of keys, in bytes.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_MAX: i64 = 10_000;

#[derive(Debug, clap::Subcommand)]
#[expect(clippy::enum_variant_names, reason = "they are the names of the commands")]
pub(crate) enum MigrateCommand {
    /// Create the data directory of a new member from a running etcd or its snapshot, with history
    /// and leases
    FromEtcd(FromEtcdArgs),
    /// Create the data directory of a new member from the znodes of a running ZooKeeper
    FromZookeeper(FromZookeeperArgs),
    /// Copy the keys and external nodes of a running Consul into a running Tenure
    FromConsul(crate::compat::consul::migrate::FromConsulArgs),
}

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "tenure migrate from-zookeeper [OPTIONS] --data-dir DIR --name NAME SOURCE"
)]
pub(crate) struct FromZookeeperArgs {
    /// Members of the ZooKeeper as HOST:PORT, comma separated. With a chroot such as /kafka at the
    /// end, only that subtree is copied
    source: String,
    #[command(flatten)]
    member: NewMemberArgs,
    /// Keep copying changes until Ctrl-C; stop the clients of the ZooKeeper first
    #[arg(long)]
    follow: bool,
    /// Log in as with `addauth digest`, to read znodes with restricted access; repeatable
    #[arg(
        long,
        env = "TENURE_ZOOKEEPER_LOGIN",
        hide_env_values = true,
        value_name = "USER:PASSWORD"
    )]
    login: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[command(override_usage = "tenure migrate from-etcd [OPTIONS] --data-dir DIR --name NAME SOURCE")]
pub(crate) struct FromEtcdArgs {
    /// Members of the etcd as http://HOST:PORT, comma separated; or a file that `etcdctl snapshot
    /// save` wrote
    source: String,
    #[command(flatten)]
    member: NewMemberArgs,
    /// Keep copying changes until Ctrl-C; stop the clients of the etcd first
    #[arg(long)]
    follow: bool,
    /// Accept a file without a hash at its end, such as a copy of `member/snap/db`
    #[arg(long)]
    skip_hash_check: bool,
}

pub(crate) async fn run(common: &CommonArgs, command: MigrateCommand) -> CommandResult {
    match command {
        MigrateCommand::FromEtcd(args) => from_etcd(common, args).await,
        MigrateCommand::FromZookeeper(args) => from_zookeeper(args).await,
        MigrateCommand::FromConsul(args) => crate::compat::consul::migrate::run(common, args).await,
    }
}

/// Creates a data directory from an etcd snapshot file, or from a running etcd.
async fn from_etcd(common: &CommonArgs, args: FromEtcdArgs) -> CommandResult {
    check_empty(&args.member.data_dir)?;

    let path = Path::new(&args.source);
    if path.exists() {
        if args.follow {
            return Err(Failure::usage("--follow needs a running etcd, but SOURCE is a file"));
        }
        let file = File::open(path)
            .map_err(|error| Failure::new(exit::FAILURE, format!("{}: {error}", args.source)))?;
        let mut copy = import::read(file, path, args.skip_hash_check).map_err(import_failure)?;
        copy.finalize();
        return bootstrap_from_etcd(copy, &args, None);
    }

    let is_address =
        args.source.contains("://") || (args.source.contains(':') && !args.source.contains('/'));
    if !is_address {
        return Err(Failure::usage(format!("file {} does not exist", args.source))
            .hint("to copy from a running etcd, use http://HOST:PORT"));
    }
    from_running_etcd(common, args).await
}

/// Copies a running etcd, and compares both sides before it writes the data directory.
async fn from_running_etcd(common: &CommonArgs, args: FromEtcdArgs) -> CommandResult {
    let endpoints = args.source.split(',').map(|endpoint| endpoint.trim().to_owned()).collect();
    let source = EtcdSource { common: CommonArgs { endpoints, ..common.clone() } };
    let mut copy = source.copy(&args.member.data_dir).await?;
    if args.follow {
        source.follow(&mut copy, &args.member.data_dir).await?;
    }
    copy.finalize();

    let source_sum = source.sum(&copy).await?;
    let copy_sum = copy.sum();
    if let Some(source_sum) = &source_sum
        && *source_sum != copy_sum
    {
        return Err(Failure::new(
            exit::FAILURE,
            format!("the copy differs: {source_sum} in the etcd, {copy_sum} in the copy"),
        )
        .hint("nothing was written. Please report this; meanwhile, copy from a snapshot file"));
    }

    // Later writes are acceptable for a trial copy, but not for the switch that --follow prepares.
    let (source_revision, _) = source.revision().await?;
    if source_revision > copy.revision() {
        let reason = format!(
            "the etcd is still written to: the copy lacks {} later revisions",
            source_revision - copy.revision()
        );
        if args.follow {
            return Err(Failure::new(exit::CONFLICT, reason)
                .hint("nothing was written. Stop its clients first"));
        }
        err!("warning: {reason}. Use it only for a trial");
    }

    bootstrap_from_etcd(copy, &args, source_sum)
}

/// Writes the data directory and prints a summary. `source_sum` is the checksum of the source, if
/// it was compared.
fn bootstrap_from_etcd(
    copy: ImportedState,
    args: &FromEtcdArgs,
    source_sum: Option<Checksum>,
) -> CommandResult {
    // Creating the cluster consumes the copy, so take the summary's numbers first.
    let revision = copy.revision();
    let compacted = copy.compacted();
    let versions = copy.versions();
    let leases = copy.leases();
    let orphans = copy.orphans;
    let users = copy.users();
    let skipped = copy.skipped.clone();
    let source_members = copy.source_members;

    let NewMemberArgs { data_dir, name, cluster_token } = &args.member;
    let NewCluster { member, cluster, issuer, sum } =
        copy.create_cluster(data_dir, name, cluster_token).map_err(import_failure)?;
    if source_members > 1 {
        fs::write(data_dir.join(SOURCE_MEMBERS_FILE), source_members.to_string())?;
    }

    let directory = data_dir.display();
    let sha256 = hex::encode(sum.sha256);
    let document = json!({
        "source": args.source,
        "data_dir": directory.to_string(),
        "name": name,
        "revision": revision.to_string(),
        "compact_revision": compacted.to_string(),
        "keys": sum.keys.to_string(),
        "revisions_kept": versions.to_string(),
        "leases": leases.to_string(),
        "sha256": sha256,
        "compared_with_source": source_sum.is_some(),
        "keys_without_their_lease": orphans.to_string(),
        "users": users.to_string(),
        "skipped": skipped,
        "member_id": member.0.to_string(),
        "cluster_id": cluster.to_string(),
        "issuer_id": hex::encode(issuer),
    });

    show_document(name, document, || {
        out!(
            "copied {} into {directory}: revision {revision}, compacted up to {compacted}",
            args.source
        );
        out!("{} keys in {versions} versions, {leases} leases", sum.keys);
        match source_sum {
            Some(_) => out!("the copy equals the etcd: sha256 {sha256}"),
            None => out!("the directory was verified: sha256 {sha256}"),
        }
        if orphans > 0 {
            out!("{orphans} keys have a lease that no longer exists; they are kept, as in etcd");
        }
        if users > 0 {
            out!("{users} users with their passwords and roles");
        }
        if !skipped.is_empty() {
            out!(
                "not copied, because these names are not allowed in Tenure: {}",
                skipped.join(", ")
            );
        }

        args.member.print_next_steps();
        out!(
            "or copy on each machine, and start all with `tenure etcd` and one full \
             --initial-cluster"
        );
        out!(
            "leases start to run when the member serves; later changes in the etcd are not copied"
        );
    })
}

fn import_failure(error: ImportError) -> Failure {
    use tenure_runtime::backup::RestoreError;
    match &error {
        ImportError::NoHash(_) => Failure::new(exit::DAMAGED, error.to_string())
            .hint("save it again with `etcdctl snapshot save`, or use --skip-hash-check"),
        ImportError::WrongHash(_) | ImportError::Damaged { .. } => {
            Failure::new(exit::DAMAGED, error.to_string())
                .hint("save it again with `etcdctl snapshot save`")
        }
        ImportError::Directory(RestoreError::Backup(error)) => backup_failure(error),
        _ => Failure::new(exit::FAILURE, error.to_string()),
    }
}

/// Checks that the directory is empty before the copy starts, because copying may take an hour.
fn check_empty(data_dir: &Path) -> Result<(), Failure> {
    match fs::read_dir(data_dir) {
        Ok(entries) => match entries.flatten().find(|entry| entry.file_name() != "lost+found") {
            None => Ok(()),
            Some(entry) => {
                let reason = format!(
                    "the directory is not empty ({} is there): use an empty or a new one",
                    entry.path().display()
                );
                Err(Failure::usage(reason))
            }
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Failure::new(exit::FAILURE, format!("{}: {error}", data_dir.display()))),
    }
}

/// Installs a SIGINT handler, so that Ctrl-C starts the cutover instead of ending the program.
fn interrupts() -> Result<Signal, Failure> {
    let interrupts = signal(SignalKind::interrupt())?;
    mark_handled(&[rustix::process::Signal::INT]);
    Ok(interrupts)
}

/// Announces the cutover, and resolves to a failure if the user cancels it with a second Ctrl-C.
async fn second_interrupt(interrupts: &mut Signal) -> Failure {
    err!("catching up; press Ctrl-C again to cancel");
    interrupts.recv().await;
    Failure::new(exit::CANCELLED, "cancelled; nothing was written")
}

/// The etcd cluster to migrate from.
struct EtcdSource {
    common: CommonArgs,
}

/// Why a watch ended.
enum WatchEnd {
    /// The user pressed Ctrl-C to start the cutover.
    Interrupted,
    /// The connection failed. A new watch can continue.
    Disconnected(String),
    /// The next revision is already compacted.
    Compacted,
}

impl EtcdSource {
    async fn connect(&self) -> Result<(Channel, AuthToken), Failure> {
        connect_to_etcd(&self.common).await.map_err(|failure| Failure { hint: None, ..failure })
    }

    /// Fetches a snapshot and imports it. The temporary file, and the directory if it is new, are
    /// unlinked immediately, so that a crash leaves nothing behind.
    async fn copy(&self, data_dir: &Path) -> Result<ImportedState, Failure> {
        let unwritable =
            |error| Failure::new(exit::FAILURE, format!("{}: {error}", data_dir.display()));
        let connected = self.connect().await?;

        let is_new = !data_dir.exists();
        fs::create_dir_all(data_dir).map_err(unwritable)?;
        let path = data_dir.join(".copy");
        let open = OpenOptions::new().read(true).write(true).create_new(true).open(&path);
        let file = open.and_then(|file| fs::remove_file(&path).map(|()| file));
        if is_new {
            let _ = fs::remove_dir(data_dir);
        }
        let mut file = file.map_err(unwritable)?;

        let mut reported = Instant::now();
        fetch_for_etcd(connected, &mut file, unwritable, |received, total| {
            if reported.elapsed() >= REPORT_EVERY {
                reported = Instant::now();
                err!("copying: {} of {} MiB", received >> 20, total >> 20);
            }
        })
        .await?;
        let skip_hash_check = false;
        import::read(file, Path::new("the snapshot that was sent"), skip_hash_check)
            .map_err(import_failure)
    }

    /// Applies the source etcd's changes to the copy until the user starts the cutover.
    async fn follow(&self, copy: &mut ImportedState, data_dir: &Path) -> Result<(), Failure> {
        let mut interrupts = interrupts()?;
        err!(
            "copied up to revision {}; following: stop the clients of the etcd, then press Ctrl-C \
             to switch",
            copy.revision()
        );
        loop {
            match self.watch(copy, &mut interrupts).await? {
                WatchEnd::Interrupted => break,
                WatchEnd::Compacted => {
                    err!("the etcd has already compacted the next revision: copying again");
                    *copy = self.copy(data_dir).await?;
                }
                WatchEnd::Disconnected(reason) => {
                    err!("warning: the etcd does not respond ({reason}); still trying");
                    tokio::select! {
                        _ = interrupts.recv() => break,
                        () = tokio::time::sleep(RETRY) => {}
                    }
                }
            }
        }
        tokio::select! {
            biased;
            cancelled = second_interrupt(&mut interrupts) => Err(cancelled),
            done = self.cut_over(copy, data_dir) => done,
        }
    }

    /// Applies the source etcd's changes to the copy until the user starts the cutover, or the
    /// watch ends.
    async fn watch(
        &self,
        copy: &mut ImportedState,
        interrupts: &mut Signal,
    ) -> Result<WatchEnd, Failure> {
        let mut changes = match self.changes(copy.revision() + 1).await {
            Ok(changes) => changes,
            Err(reason) => return Ok(WatchEnd::Disconnected(reason)),
        };
        let mut reported_at = Instant::now();
        let mut compacted_at = Instant::now();
        let mut reported_revision = copy.revision();

        loop {
            let next = tokio::select! {
                _ = interrupts.recv() => return Ok(WatchEnd::Interrupted),
                next = changes.next(copy) => next?,
                () = tokio::time::sleep(REPORT_EVERY) => None,
            };
            if let Some(ended) = next {
                return Ok(ended);
            }

            if reported_at.elapsed() >= REPORT_EVERY && copy.revision() > reported_revision {
                reported_at = Instant::now();
                reported_revision = copy.revision();
                err!("following: revision {reported_revision}");
            }

            // The copy is in memory, so drop the history that the source has dropped.
            if compacted_at.elapsed() >= COMPACT_EVERY {
                compacted_at = Instant::now();
                if let Ok(to) = self.compacted(copy.compacted(), copy.revision()).await {
                    copy.compact(to);
                }
            }
        }
    }

    async fn changes(&self, from: u64) -> Result<ChangeStream, String> {
        let (channel, proof) = self.connect().await.map_err(|failure| failure.message)?;
        let create = pb::WatchCreateRequest {
            key: ALL_KEYS.into(),
            range_end: ALL_KEYS.into(),
            start_revision: from as i64,
            // Without fragmentation, a response could exceed the message size limit.
            fragment: true,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        // The watch ends when the request stream ends, so keep the stream open forever.
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let responses = grpc::exchange(channel, &proof, requests)
            .await
            .map_err(|status| status.message().to_owned())?;
        Ok(ChangeStream { responses, pending_events: Vec::new() })
    }

    /// Waits for a moment without writes on the source, so that the copy has all changes and a
    /// matching set of leases.
    async fn cut_over(&self, copy: &mut ImportedState, data_dir: &Path) -> Result<(), Failure> {
        // A watch does not deliver changes to users and roles, and etcd before 3.5 does not report
        // whether they changed.
        let users =
            request_optional(self.call(pb::AuthStatusRequest {}), Code::Unimplemented).await?;
        if users.is_none_or(|status| status.auth_revision != copy.access_revision()) {
            err!("users or roles may have changed: copying again");
            *copy = self.copy(data_dir).await?;
        }

        let started = Instant::now();
        let first = copy.revision();
        while started.elapsed() < QUIESCE_TIMEOUT {
            let (revision, _) = self.revision().await?;
            if revision > copy.revision() {
                let has_caught_up = self.catch_up(copy, revision).await?;
                if !has_caught_up {
                    *copy = self.copy(data_dir).await?;
                    continue;
                }
            }

            // The leases match the copy only if nothing was written while they were read.
            let leases = self.leases().await?;
            let (revision, _) = self.revision().await?;
            if revision == copy.revision() {
                copy.set_leases(leases);
                let to = self.compacted(copy.compacted(), copy.revision()).await?;
                copy.compact(to);
                return Ok(());
            }
        }

        let reason = format!(
            "the etcd is still written to: {} revisions since Ctrl-C",
            copy.revision() - first
        );
        Err(Failure::new(exit::CONFLICT, reason).hint(
            "nothing was written. Stop its clients first, or leave out --follow to copy a \
             single revision",
        ))
    }

    /// Applies all changes up to a revision. Returns `false` if some of them are already compacted.
    async fn catch_up(&self, copy: &mut ImportedState, to: u64) -> Result<bool, Failure> {
        let broken = |reason: String| {
            Failure::new(exit::UNAVAILABLE, format!("the etcd does not respond: {reason}"))
        };
        let mut changes = self.changes(copy.revision() + 1).await.map_err(broken)?;
        while copy.revision() < to {
            match tokio::time::timeout(CATCH_UP_IDLE_TIMEOUT, changes.next(copy)).await {
                Ok(next) => match next? {
                    None => {}
                    Some(WatchEnd::Compacted) => return Ok(false),
                    Some(WatchEnd::Disconnected(reason)) => return Err(broken(reason)),
                    Some(WatchEnd::Interrupted) => {}
                },
                Err(_) => {
                    return Err(broken(format!(
                        "no change came for {} s",
                        CATCH_UP_IDLE_TIMEOUT.as_secs()
                    )));
                }
            }
        }
        Ok(true)
    }

    async fn call<Q: tenure_wire::Method + 'static>(&self, request: Q) -> Result<Q::Reply, Status> {
        let (channel, proof) =
            self.connect().await.map_err(|failure| Status::unavailable(failure.message))?;
        grpc::call(channel, &proof, request).await
    }

    /// The source's current revision and key count, from a linearizable read.
    async fn revision(&self) -> Result<(u64, i64), Failure> {
        let request = pb::RangeRequest {
            key: ALL_KEYS.into(),
            range_end: ALL_KEYS.into(),
            count_only: true,
            ..Default::default()
        };
        let reply = request_with_timeout(self.call(request)).await?;
        Ok((reply.header.unwrap_or_default().revision as u64, reply.count))
    }

    /// The compacted revision. etcd has no call that returns it, so this searches for the lowest
    /// revision that can be read.
    async fn compacted(&self, mut low: u64, high: u64) -> Result<u64, Failure> {
        let is_readable = async |revision: u64| {
            let key = ALL_KEYS.into();
            let request = pb::RangeRequest {
                key,
                revision: revision as i64,
                count_only: true,
                ..Default::default()
            };
            match request_optional(self.call(request), Code::OutOfRange).await? {
                Some(_) => Ok::<bool, Failure>(true),
                None => Ok(false),
            }
        };
        if is_readable(low.max(1)).await? {
            return Ok(low);
        }
        // `high` can be read, and `low` cannot.
        let mut high = high;
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            if is_readable(middle).await? { high = middle } else { low = middle }
        }
        Ok(high)
    }

    /// Every lease with its granted TTL.
    async fn leases(&self) -> Result<Vec<(i64, i64)>, Failure> {
        let (channel, proof) = self.connect().await?;
        let list = grpc::call(channel.clone(), &proof, pb::LeaseLeasesRequest {});
        let ids = request_with_timeout(list).await?.leases;

        // The list has no TTLs, so ask for each lease, several at a time.
        let mut leases = Vec::with_capacity(ids.len());
        for batch in ids.chunks(LEASE_CONCURRENCY) {
            let mut requests = tokio::task::JoinSet::new();
            for lease in batch {
                let request = pb::LeaseTimeToLiveRequest { id: lease.id, keys: false };
                let channel = channel.clone();
                let proof = proof.clone();
                requests.spawn(async move {
                    request_with_timeout(grpc::call(channel, &proof, request)).await
                });
            }

            while let Some(response) = requests.join_next().await {
                let lease =
                    response.map_err(|error| Failure::new(exit::FAILURE, error.to_string()))??;
                // Leave out a lease that has ended since it was listed: it has no granted TTL.
                if lease.granted_ttl > 0 {
                    leases.push((lease.id, lease.granted_ttl));
                }
            }
        }
        Ok(leases)
    }

    /// Computes the checksum of all keys in the source etcd at the copy's revision, for comparison
    /// with the copy. Returns `None` if the source has compacted that revision.
    async fn sum(&self, copy: &ImportedState) -> Result<Option<Checksum>, Failure> {
        const FIRST_PAGE_KEYS: i64 = 40;
        /// An estimate of what a record takes in a response besides its key and value.
        const RECORD_OVERHEAD_BYTES: usize = 32;

        let (channel, proof) = self.connect().await?;
        let mut sum = ChecksumBuilder::default();
        let mut limit = FIRST_PAGE_KEYS;
        let mut key = ALL_KEYS.to_vec();

        loop {
            let request = pb::RangeRequest {
                key: key.clone().into(),
                range_end: ALL_KEYS.into(),
                revision: copy.revision() as i64,
                limit,
                ..Default::default()
            };
            let call = grpc::call(channel.clone(), &proof, request);
            let Some(page) = request_optional(call, Code::OutOfRange).await? else {
                return Ok(None);
            };

            let bytes: usize = page
                .kvs
                .iter()
                .map(|key| key.key.len() + key.value.len() + RECORD_OVERHEAD_BYTES)
                .sum();
            if let Some(last) = page.kvs.last() {
                // The next page starts at the smallest key after this one.
                key = last.key.to_vec();
                key.push(0);
            }
            for record in page.kvs {
                sum.add(&copy.as_imported(record));
            }
            if !page.more {
                return Ok(Some(sum.finish()));
            }

            // Aim for pages of `PAGE_BYTES`, but at most double the number of keys each time.
            let fits = limit * PAGE_BYTES as i64 / bytes.max(1) as i64;
            limit = fits.clamp(1, (2 * limit).min(PAGE_KEYS_MAX));
        }
    }
}

/// In etcd's API, this value means the first key as the start of a range, and no limit as its end.
const ALL_KEYS: &[u8] = &[0];

async fn request_with_timeout<T>(
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    // Drop the error's hint, which was written for `tenure backup save`.
    with_timeout(work).await.map_err(|failure| Failure { hint: None, ..failure })
}

/// Like [`request_with_timeout`], but returns `None` if the call fails with `code`.
async fn request_optional<T>(
    work: impl Future<Output = Result<T, Status>>,
    code: Code,
) -> Result<Option<T>, Failure> {
    let work = async {
        match work.await {
            Ok(response) => Ok(Some(response)),
            Err(status) if status.code() == code => Ok(None),
            Err(status) => Err(status),
        }
    };
    request_with_timeout(work).await
}

/// A watch of all keys in the source etcd.
struct ChangeStream {
    responses: Streaming<pb::WatchResponse>,
    /// The events received so far for a fragmented revision, which must be applied as a whole.
    pending_events: Vec<tenure_wire::etcd::mvccpb::Event>,
}

impl ChangeStream {
    /// Applies the next response of the watch. The future may be dropped while it waits.
    async fn next(&mut self, copy: &mut ImportedState) -> Result<Option<WatchEnd>, Failure> {
        let mut response = match self.responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(Some(WatchEnd::Disconnected("it ended the watch".to_owned()))),
            Err(status) => return Ok(Some(WatchEnd::Disconnected(status.message().to_owned()))),
        };
        if response.compact_revision > 0 {
            return Ok(Some(WatchEnd::Compacted));
        }
        if response.canceled {
            let reason = format!("the etcd refuses the watch: {}", response.cancel_reason);
            return Err(Failure::new(exit::DENIED, reason));
        }
        self.pending_events.append(&mut response.events);
        if !response.fragment {
            copy.follow(&std::mem::take(&mut self.pending_events)).map_err(import_failure)?;
        }
        Ok(None)
    }
}

/// Creates a data directory from a running ZooKeeper.
async fn from_zookeeper(args: FromZookeeperArgs) -> CommandResult {
    let address = args.source.parse().map_err(|reason: String| {
        Failure::usage(reason)
            .hint("use HOST:PORT, or a connect string such as zk1:2181,zk2:2181/kafka")
    })?;
    let logins: Vec<String> =
        args.login.iter().filter(|login| !login.is_empty()).cloned().collect();
    if logins.iter().any(|login| !login.contains(':')) {
        return Err(Failure::usage("--login needs USER:PASSWORD"));
    }
    check_empty(&args.member.data_dir)?;

    let mut mirror = Mirror::open(address, logins).await.map_err(|error| match error {
        SourceError::Lost(reason) => {
            Failure::new(exit::UNAVAILABLE, format!("no ZooKeeper responds ({reason})"))
                .hint("use its clientPort, without TLS, and check that it has a leader")
        }
        error => source_failure(error),
    })?;
    if args.follow && !mirror.is_watching() {
        err!("warning: this ZooKeeper has no recursive watches, which came with 3.6. The copy");
        err!(
            "compares all nodes every {} s instead, and the switch takes longer",
            COMPARE_EVERY.as_secs()
        );
    }

    copy_zookeeper(&mut mirror).await?;
    let tree = if args.follow {
        follow_zookeeper(&mut mirror).await?
    } else {
        cut_over_zookeeper(&mut mirror).await?
    };
    bootstrap_from_zookeeper(mirror, tree, &args).await
}

/// Reads every znode once.
async fn copy_zookeeper(mirror: &mut Mirror) -> Result<(), Failure> {
    let mut reported = Instant::now();
    let mut waited = Duration::ZERO;
    while !mirror.is_complete() {
        if let Err(error) = mirror.step().await {
            let started = Instant::now();
            reconnect(mirror, error, || waited + started.elapsed() >= QUIESCE_TIMEOUT).await?;
            waited += started.elapsed();
        }
        if reported.elapsed() >= REPORT_EVERY {
            reported = Instant::now();
            err!("copying: {} nodes", mirror.count());
        }
    }
    Ok(())
}

/// Connects again if the error is a lost connection, until that works or `gives_up` returns true.
async fn reconnect(
    mirror: &mut Mirror,
    mut error: SourceError,
    gives_up: impl Fn() -> bool,
) -> Result<(), Failure> {
    let mut reported: Option<Instant> = None;
    loop {
        if !matches!(error, SourceError::Lost(_)) || gives_up() {
            return Err(source_failure(error));
        }
        if reported.is_none_or(|reported| reported.elapsed() >= REPORT_EVERY) {
            reported = Some(Instant::now());
            err!("warning: the ZooKeeper does not respond ({error}); still trying");
        }
        tokio::time::sleep(RETRY).await;
        match mirror.reconnect().await {
            Ok(()) => break,
            Err(next) => error = next,
        }
    }
    err!("connected again; comparing all nodes to find the missed changes");
    Ok(())
}

/// Applies the source ZooKeeper's changes to the copy until the user presses Ctrl-C, and then
/// performs the cutover.
async fn follow_zookeeper(mirror: &mut Mirror) -> Result<Tree, Failure> {
    let mut interrupts = interrupts()?;
    err!("copied {} nodes up to zxid {:#x}", mirror.count(), mirror.zxid());
    err!("following: stop the clients of the ZooKeeper, then press Ctrl-C to switch");

    // A step of the ZooKeeper mirror cannot be interrupted, so the loop checks this flag between
    // steps.
    let switch_wanted = AtomicBool::new(false);
    let cancel = async {
        interrupts.recv().await;
        switch_wanted.store(true, Ordering::Relaxed);
        second_interrupt(&mut interrupts).await
    };

    let work = async {
        let mut reported_at = Instant::now();
        let mut compared_at = Instant::now();
        let mut reported_zxid = mirror.zxid();
        while !switch_wanted.load(Ordering::Relaxed) {
            // Besides applying changes, compare the whole copy with the source from time to time.
            let progress = if mirror.is_complete() && compared_at.elapsed() >= COMPARE_EVERY {
                mirror.begin_comparison().await
            } else {
                mirror.step().await
            };
            if let Err(error) = progress {
                // The reconnect timeout starts only after the user has requested the cutover.
                let started = std::sync::OnceLock::new();
                let is_late = || started.get_or_init(Instant::now).elapsed() >= QUIESCE_TIMEOUT;
                reconnect(mirror, error, || switch_wanted.load(Ordering::Relaxed) && is_late())
                    .await?;
            }

            // The pause between two comparisons begins when the first one ends.
            if mirror.is_comparing() {
                compared_at = Instant::now();
            }
            if reported_at.elapsed() >= REPORT_EVERY
                && mirror.zxid() > reported_zxid
                && mirror.is_watching()
            {
                reported_at = Instant::now();
                reported_zxid = mirror.zxid();
                err!("following: zxid {reported_zxid:#x}, {} nodes", mirror.count());
            }
        }
        cut_over_zookeeper(mirror).await
    };

    tokio::select! {
        biased;
        cancelled = cancel => Err(cancelled),
        tree = work => tree,
    }
}

/// Compares all znodes repeatedly, until one comparison sees no concurrent writes.
async fn cut_over_zookeeper(mirror: &mut Mirror) -> Result<Tree, Failure> {
    let started = Instant::now();
    let mut comparisons = 0;
    let mut disconnects = 0;
    while started.elapsed() < QUIESCE_TIMEOUT || comparisons < COMPARISONS_MIN {
        match compare_zookeeper(mirror).await {
            Ok(Some(tree)) => return Ok(tree),
            Ok(None) => comparisons += 1,
            Err(error) => {
                let limit = QUIESCE_TIMEOUT + started.elapsed();
                let gives_up = || started.elapsed() >= limit || disconnects >= COMPARISONS_MIN;
                reconnect(mirror, error, gives_up).await?;
                disconnects += 1;
            }
        }
    }

    let reason =
        format!("the ZooKeeper is still written to: {comparisons} comparisons found changes");
    Err(Failure::new(exit::CONFLICT, reason)
        .hint("nothing was written. Stop its clients before the copy ends"))
}

/// Compares all znodes once. Returns the tree, unless the source changed meanwhile.
async fn compare_zookeeper(mirror: &mut Mirror) -> Result<Option<Tree>, SourceError> {
    mirror.begin_comparison().await?;
    let mut reported_at = Instant::now();
    while !mirror.is_complete() {
        mirror.step().await?;
        if reported_at.elapsed() >= REPORT_EVERY {
            reported_at = Instant::now();
            err!("still comparing {} nodes", mirror.count());
        }
    }

    if mirror.is_exact().await? {
        return mirror.take_tree().await.map(Some);
    }
    mirror.wait().await?;
    Ok(None)
}

/// Writes the new member's data directory from `state`. If the source ZooKeeper changes meanwhile,
/// the copy is incomplete, so this removes the directory again and fails.
async fn write_while_watching(
    mut mirror: Mirror,
    state: impl FnOnce() -> ImportedState + Send + 'static,
    member: &NewMemberArgs,
) -> Result<NewCluster, Failure> {
    let NewMemberArgs { data_dir, name, cluster_token } = member;
    let writing = tokio::task::spawn_blocking({
        let data_dir = data_dir.clone();
        let name = name.clone();
        let cluster_token = cluster_token.clone();
        move || state().create_cluster(&data_dir, &name, &cluster_token)
    });

    // Keep watching while the directory is written, to detect clients that were not stopped.
    let mut is_connected = true;
    while is_connected && !writing.is_finished() {
        is_connected = mirror.wait().await.is_ok();
    }
    let cluster = writing
        .await
        .map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?
        .map_err(import_failure)?;

    let last_check = if is_connected { mirror.close().await.ok() } else { None };
    let Some(changed) = last_check else {
        err!(
            "warning: lost the connection to the ZooKeeper after the copy, so later writes would \
             have gone unnoticed; copy again unless its clients were stopped"
        );
        return Ok(cluster);
    };
    if let Some(path) = &changed {
        remove_new_member(data_dir)?;
        let reason = format!(
            "the ZooKeeper is still written to; the directory lacks a later change of {path}"
        );
        return Err(Failure::new(exit::CONFLICT, reason)
            .hint("the directory was removed. Stop its clients, and copy again"));
    }
    Ok(cluster)
}

/// Writes the data directory from the copied znodes, and prints what was copied and left out.
async fn bootstrap_from_zookeeper(
    mirror: Mirror,
    tree: Tree,
    args: &FromZookeeperArgs,
) -> CommandResult {
    let Tree { nodes, zxid, ephemeral, skipped, unknown_schemes } = tree;
    let NewMemberArgs { data_dir, name, .. } = &args.member;
    let count = nodes.len();
    let directory = data_dir.display();

    err!("all nodes are compared; writing the directory");
    let state = move || ImportedState::of_nodes(nodes, zxid);
    let NewCluster { member, cluster, issuer, sum } =
        write_while_watching(mirror, state, &args.member).await?;

    for (scheme, entries) in &unknown_schemes {
        err!(
            "warning: Tenure has no `{scheme}` logins; such ACL entries ({entries}) match no client"
        );
    }
    let sha256 = hex::encode(sum.sha256);
    let document = json!({
        "source": args.source,
        "data_dir": directory.to_string(),
        "name": name,
        "revision": zxid.to_string(),
        "nodes": count.to_string(),
        "sha256": sha256,
        "compared_with_source": true,
        "ephemeral_znodes_skipped": ephemeral.to_string(),
        "skipped": skipped,
        "unknown_acl_schemes": unknown_schemes.keys().collect::<Vec<_>>(),
        "member_id": member.0.to_string(),
        "cluster_id": cluster.to_string(),
        "issuer_id": hex::encode(issuer),
    });

    show_document(name, document, || {
        out!("copied {} into {directory}", args.source);
        out!("{count} nodes with their ACLs, versions and counters, up to zxid {zxid:#x}");
        out!("the copy equals the ZooKeeper, and the directory was read back and verified:");
        out!("sha256 {sha256}");
        if ephemeral > 0 {
            out!("not copied: ephemeral nodes ({ephemeral}); their clients create them again");
        }
        for item in &skipped {
            out!("not copied: {item}");
        }
        out!("any containers and TTL nodes are now persistent: ZooKeeper hides their type");
        args.member.print_next_steps();
        out!("add --zookeeper HOST:PORT to `tenure serve`; later changes are not copied");
        out!("or copy on each machine, and start all with `tenure zookeeper zoo.cfg`");
    })
}

/// Removes the files of a member that was just created in an empty directory.
fn remove_new_member(data_dir: &Path) -> std::io::Result<()> {
    let is_ours = |name: &str| tenure_replica::is_member_file(name) || name == RESERVE_FILE;
    for entry in fs::read_dir(data_dir)?.flatten() {
        if is_ours(&entry.file_name().to_string_lossy()) {
            fs::remove_file(entry.path())?;
        }
    }

    // The directory may be a mount point, which cannot be removed.
    let _ = fs::remove_dir(data_dir);
    Ok(())
}

fn source_failure(error: SourceError) -> Failure {
    let reason = error.to_string();
    match error {
        SourceError::Lost(_) => {
            Failure::new(exit::UNAVAILABLE, format!("the ZooKeeper does not respond: {reason}"))
                .hint("nothing was written. Try again")
        }
        SourceError::Unreadable(_) | SourceError::HiddenAcl(_) => {
            Failure::new(exit::DENIED, reason)
                .hint("add --login for a user with READ and ADMIN there, or for the super user")
        }
        SourceError::Login => Failure::new(exit::DENIED, reason),
        SourceError::NoRoot(_) => Failure::new(exit::NOT_FOUND, reason),
        SourceError::Malformed => {
            Failure::new(exit::FAILURE, "the ZooKeeper sent an invalid response")
        }
        SourceError::Refused { .. } => Failure::new(exit::FAILURE, reason),
    }
}
