//! `tenure restore` creates the data directory of a new member from a backup file or a continuous
//! backup, and says what the operator must do next.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use serde_json::{Value, json};
use tenure_backup::chain::Until;
use tenure_certs::RevocationList;
use tenure_machine::consul::{CatalogService, MEMBERS_SERVICE};
use tenure_machine::{
    Feature, Machine, MemberRole, NamedObject, RESTORED_LOCK_WAIT_MS, RestoreChecklist,
    UncomparedLoss,
};
use tenure_migrate::import;
use tenure_runtime::backup::{self, RecordSource, RestoreConfig, RestoreError, RestoredMember};

use crate::commands::backup::snapshot::{
    backup_failure, jobs, read, stored_records, warn_of_lost_results,
};
use crate::commands::backup::{self as continuous, Intent, SourceArgs};
use crate::common::quoted;
use crate::error::{CommandResult, Failure, exit};
use crate::output::{format_duration_ms, format_timestamp, show_document, single_line};

/// How many pools, counters or locks the summary names. `-o json` has all.
const NAMES_MAX: usize = 20;

/// When the file was written, in ms since 1970.
fn modified_ms(file: &Path) -> u64 {
    let written = std::fs::metadata(file).and_then(|metadata| metadata.modified()).ok();
    written
        .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok())
        .map_or(0, |since_epoch| since_epoch.as_millis() as u64)
}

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
    /// Let new work begin without `tenure backup resume`, because the backup has every write of
    /// the old cluster, as in a planned move
    #[arg(long, conflicts_with = "clone")]
    no_hold: bool,
    /// Make a copy beside the old cluster, with its own id and its own issuer of tokens. It begins
    /// no work until `tenure backup resume`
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
        config.revocation_list = restorable.revocation_list;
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
        let lists = vec![open.backup.revocation_list];
        config.revocation_list = RevocationList::merge(lists, warn_of_lost_revocations);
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
        awaits_resume: !args.no_hold,
        revocation_list: Vec::new(),
    };
    let (machine, records) = read_source(&args, &mut config).await?;
    let UncomparedLoss { from, has_rollback: is_rolled_back } = machine.uncompared_loss();
    let earlier_loss = from.map(|from| format_timestamp(from.0));
    if args.no_hold && (earlier_loss.is_some() || is_rolled_back) {
        let reason = "this backup is of a cluster that had lost writes, and held new work back";
        return Err(Failure::usage(reason).hint("restore it without --no-hold, and then compare"));
    }
    config.voters = args.members.unwrap_or_else(|| machine.voters_to_restore());
    warn_of_orphaned_services(&machine, name);

    // The restore consumes the state, so take what the summary needs first.
    let record_count = machine.record_count();
    let stored = stored_records(&machine);
    let jobs = jobs(&machine);
    let checklist = machine.restore_checklist();
    let raises_version = config.awaits_resume && !machine.has(Feature::LostPeriods);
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
        "lost_from": earlier_loss.clone().or(restored.lost_from_ms.map(format_timestamp)),
        "was_rolled_back": is_rolled_back,
        "lost_until": format_timestamp(restored.lost_until_ms),
        "sessions_ended": restored.sessions_ended.to_string(),
        "awaits_resume": config.awaits_resume,
        "pools": names_document(&checklist.pools),
        "counters": names_document(&checklist.counters),
        "held_locks": names_document(&checklist.held_locks),
    });
    show_document(name, document, || {
        out!("restored {file} into {directory}: revision {backup_revision} became {revision}");
        out!("member {:016x}, cluster {cluster:016x}, issuer {issuer}", member.0);
        out!("idempotency records: {record_count}{stored}; jobs: {jobs}");
        if !config.revocation_list.is_empty() {
            out!("the certificates that were revoked stay revoked");
        }
        if raises_version {
            out!("the cluster version is now 3, so all members need release 0.3.0 or later");
        }

        print_losses(&args, &restored);
        if let Some(time) = &earlier_loss {
            out!("also lost: the changes after {time}, by earlier restores that were not resumed");
        }
        if is_rolled_back {
            out!(
                "also lost: the earlier writes for which this backup's cluster had raised \
                 ROLLED_BACK. Only its continuous backup has them"
            );
        }
        if args.replace {
            print_checklist(&checklist, config.awaits_resume);
        }

        if chart.is_some() {
            print_chart_steps(&args, !stored.is_empty());
        } else {
            if !stored.is_empty() {
                print_record_store_steps(&args);
            }
            args.member.print_restored_steps(config.voters, &old_voters);
            print_secret_steps(&args);
        }
        if args.clone {
            out!("the clone can be read, and begins no work until you run `tenure backup resume`");
        } else if config.awaits_resume {
            out!(
                "NEW WORK WAITS, and so do changes of counters. When the members run and you have \
                 compared, run `tenure backup resume`"
            );
        }
    })
}

/// Prints what an operator should compare with the application's own records, and how to correct
/// it.
fn print_checklist(checklist: &RestoreChecklist, awaits_resume: bool) {
    let RestoreChecklist { pools, counters, held_locks } = checklist;
    out!("compare these with your own records of that period:");
    out!("  jobs: finished ones are delivered again, and new ones are gone");
    if awaits_resume {
        out!("    name the finished ones with `tenure backup mark-done --queue QUEUE KEY...`");
        out!("    add --partly for those that have only got further");
        out!("    add a lost one that may have begun with `tenure queue put --repair`");
        out!("  schedules: their ticks are listed as missed, and do not run by themselves");
    }
    out!("  keys: requests with an idempotency key run again, and keys have their old values");
    if awaits_resume {
        out!(
            "    name the finished ones with `tenure backup mark-done --scope SCOPE KEY...`, or \
             with --service for requests"
        );
    }
    if !pools.is_empty() {
        out!("  pools: {}", names(pools));
        out!(
            "    units that were sold are free again. Take those of each lost order with `tenure \
             pool take POOL UNITS --key KEY --repair`"
        );
    }
    if !counters.is_empty() {
        out!("  counters: {}", names(counters));
        out!(
            "    they have gone back. Correct each with `tenure counter set COUNTER VALUE --repair`"
        );
    }
    out!("  pools and counters that were created in that period are gone");

    if awaits_resume {
        out!("native locks wait for {} after the start", format_duration_ms(RESTORED_LOCK_WAIT_MS));
    }
    if !held_locks.is_empty() {
        out!(
            "these locks were held, and wait for their holder's TTL, unless you release them with \
             `tenure lock release NAME`: {}",
            names(held_locks)
        );
    }
}

/// The first names of a list, on one line.
fn names(objects: &[NamedObject]) -> String {
    let name = |object: &NamedObject| match &object.namespace {
        Some(namespace) => format!("`{}` in namespace {namespace}", object.name),
        None => format!("`{}`", object.name),
    };
    let mut names: Vec<String> = objects.iter().take(NAMES_MAX).map(name).collect();
    if objects.len() > NAMES_MAX {
        names.push(format!("and {} more", objects.len() - NAMES_MAX));
    }
    single_line(&names.join(", "))
}

fn names_document(objects: &[NamedObject]) -> Value {
    let document = |object: &NamedObject| {
        let namespace = object.namespace.as_deref().unwrap_or("default");
        json!({ "namespace": namespace, "name": object.name })
    };
    objects.iter().map(document).collect()
}

pub(crate) fn warn_of_lost_revocations(reason: String) {
    err!("warning: {reason}. Its certificates may be valid again: use `tenure certs revoke`");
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
        out!("work from that period can run again: jobs, and requests with an idempotency key");
        out!(
            "for their first day, clients and gates ask `settle` first. Without one, check providers \
             without keys for that period"
        );
    } else {
        out!("this copy lacks every change after {lost_from}: connect no workers or gates to it");
    }
    out!(
        "all sessions and leases have ended ({} in the backup): a client learns that at its \
         first contact, and may trust its locks until then",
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
