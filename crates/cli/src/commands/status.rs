//! `tenure status`: the state of the cluster and of each member, at a glance.
//!
//! It queries every endpoint, and every member that the responses mention. If a member does not
//! respond, its row shows what another member reports about it. The first line and the exit code
//! of `--check` are the judgement of the best informed member (`tenure_replica::Health`). The
//! command adds only what no member can know: that the endpoints belong to different clusters.

use std::process::ExitCode;
use std::time::Duration;

use prost::Message as _;
use serde_json::{Value, json};
use tenure_client::{AuthToken, TlsOptions, grpc};
use tenure_replica::{HealthLevel, ProblemKind};
use tenure_wire::tenure::v1::{self, StatusGetReply, StatusGetRequest};

use crate::common::quoted;
use crate::connection::{CommonArgs, command_prefix, dial};
use crate::error::{CommandResult, Failure, exit, unreachable_failure};
use crate::output::{format_duration_ms, print_table, show_all, value_of};

/// The timeout for querying members that are not among the given endpoints.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// After a start or an election, the leader needs a few heartbeats to learn who is synced. The
/// command asks again for this long before it reports a running member as behind.
const RETRY_FOR: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The kind of the problem that only this command can find.
const OTHER_CLUSTER: &str = "OTHER_CLUSTER";

/// The response of one endpoint.
struct Probe {
    endpoint: String,
    /// The name of the member at the endpoint. Empty if it is unknown.
    name: String,
    response: Result<StatusGetReply, String>,
    /// Set if the member has responded by refusing the caller.
    denial: Option<tenure_client::Error>,
    /// Whether the user has given the endpoint, as opposed to a member.
    is_given: bool,
}

/// Prints the cluster's status. The exit code says whether it has a majority or, with
/// `checks_health`, whether it is healthy.
pub(crate) async fn run(common: &CommonArgs, checks_health: bool) -> CommandResult {
    // Logging in needs a majority, but members may still report their status, so continue without a
    // login.
    let token = match tokio::time::timeout(common.command_timeout, common.credentials()).await {
        Ok(Err(failure)) if failure.exit != exit::UNAVAILABLE => return Err(failure),
        token => token.ok().and_then(Result::ok).flatten(),
    };
    let access = (common.tls()?, token);

    // If a member responds although it is reported as down or behind, retry for a moment.
    let started = tokio::time::Instant::now();
    let mut all = probe_cluster(common, &access).await;
    while may_be_settling(&all) && started.elapsed() < RETRY_FOR {
        tokio::time::sleep(RETRY_DELAY).await;
        all = probe_cluster(common, &access).await;
    }
    add_other_clusters(&mut all);

    // The best informed member's response speaks for the cluster. Without any, explain why.
    let view = best_view(&all);
    let documents = all.iter().map(document).collect::<Result<Vec<_>, Failure>>()?;
    let exit_code =
        show_all("name", &documents, || view.into_iter().for_each(|view| print(view, &all)))?;
    let Some(view) = view else {
        if let Some(denial) = all.iter().find_map(|probe| probe.denial.clone()) {
            return Err(denial.into());
        }
        let reasons = all.iter().filter_map(|probe| {
            let reason = probe.response.as_ref().err()?;
            Some(format!("{}: {reason}", probe.endpoint))
        });
        return Err(unreachable_failure(&reasons.collect::<Vec<_>>()));
    };

    if !checks_health {
        return Ok(if view.has_majority { exit_code } else { ExitCode::from(exit::UNAVAILABLE) });
    }
    Ok(match view.health.as_ref().map(|health| health.level.as_str()) {
        Some(level) if level == HealthLevel::Healthy.name() => exit_code,
        Some(level) if level != HealthLevel::Unavailable.name() => ExitCode::from(exit::UNHEALTHY),
        _ => ExitCode::from(exit::UNAVAILABLE),
    })
}

/// Queries the given endpoints, and then the members that are not among them.
async fn probe_cluster(common: &CommonArgs, access: &Credentials) -> Vec<Probe> {
    // Each target is an endpoint and its member's name, which is not known yet for these.
    let named = common.endpoints.iter().map(|endpoint| (endpoint.clone(), String::new())).collect();
    let mut all = probe_all(named, access, common.command_timeout).await;
    let Some(view) = best_view(&all) else { return all };

    let mut others: Vec<(String, String)> = view
        .members
        .iter()
        .filter(|member| !responses(&all).any(|response| response.member_id == member.id))
        .filter_map(|member| Some((member.client_urls.first()?.clone(), member.name.clone())))
        .collect();

    // An endpoint that did not respond may be the address of a known member. Give it that member's
    // name, and do not try it again.
    for (url, name) in &others {
        let probe = all.iter_mut().find(|probe| {
            probe.response.is_err() && without_scheme(&probe.endpoint) == without_scheme(url)
        });
        if let Some(probe) = probe {
            probe.name.clone_from(name);
        }
    }
    others.retain(|(_, name)| all.iter().all(|probe| probe.name != *name));

    all.extend(probe_all(others, access, common.command_timeout.min(OTHERS_TIMEOUT)).await);
    all
}

fn problems(view: &StatusGetReply) -> impl Iterator<Item = &v1::HealthProblem> {
    view.health.iter().flat_map(|health| &health.problems)
}

/// Whether a member responds, but does not count.
fn may_be_settling(all: &[Probe]) -> bool {
    let kinds =
        [ProblemKind::Down, ProblemKind::Behind, ProblemKind::Partitioned].map(ProblemKind::name);
    let is_pending = |problem: &v1::HealthProblem| {
        kinds.contains(&problem.kind.as_str())
            && responses(all).any(|response| response.name == problem.member)
    };
    best_view(all).is_some_and(|view| view.has_majority && problems(view).any(is_pending))
}

/// Whether a member belongs to another cluster than `view`. That happens after a restore, or if it
/// was started on an empty directory without `--join`. It may even have the same member id.
fn is_other_cluster(response: &StatusGetReply, view: &StatusGetReply) -> bool {
    response.cluster_id != 0
        && (response.cluster_id, response.restored_at) != (view.cluster_id, view.restored_at)
}

/// Whether the member's cluster has not begun to accept writes.
fn is_waiting(response: &StatusGetReply) -> bool {
    let kinds = [ProblemKind::AwaitingMembers, ProblemKind::OldCluster, ProblemKind::FirstStart]
        .map(ProblemKind::name);
    response.alarms.iter().any(|alarm| kinds.contains(&alarm.as_str()))
}

/// What a member of another cluster is, as seen from `view`.
fn describe_other(other: &StatusGetReply, view: &StatusGetReply) -> &'static str {
    if other.cluster_id != view.cluster_id {
        "serves ANOTHER CLUSTER. Two clients could hold the same lock: stop this member"
    } else if is_waiting(other) || (other.restored_at > view.restored_at && !other.has_majority) {
        "has ANOTHER RESTORED COPY of this cluster, which accepts no writes. To keep this cluster, \
         start that member with an empty directory. Its own status has the other choice"
    } else if other.restored_at < view.restored_at {
        "belongs to the OLD CLUSTER from before this restore, and may have newer writes. Keep only \
         one of the two"
    } else {
        "serves a LATER RESTORE of this cluster. Two clients could hold the same lock: stop the \
         old members"
    }
}

/// Adds a problem to the health in every response if the endpoints belong to several clusters.
fn add_other_clusters(all: &mut [Probe]) {
    let Some(view) = best_view(all) else { return };
    let problem = |probe: &Probe| {
        let other =
            probe.response.as_ref().ok().filter(|response| is_other_cluster(response, view))?;
        Some(v1::HealthProblem {
            kind: OTHER_CLUSTER.to_owned(),
            level: HealthLevel::Degraded.name().to_owned(),
            member: probe.name.clone(),
            text: format!("{} {}", probe.endpoint, describe_other(other, view)),
        })
    };
    let found: Vec<_> = all.iter().filter_map(problem).collect();
    if found.is_empty() {
        return;
    }

    // These problems come first, and make the cluster at least degraded.
    for health in all.iter_mut().filter_map(|probe| probe.response.as_mut().ok()?.health.as_mut()) {
        let rest = if health.problems.is_empty() {
            String::new()
        } else {
            format!("; {}", health.summary)
        };
        health.summary = format!("DANGER: the endpoints belong to different clusters{rest}");
        if health.level != HealthLevel::Unavailable.name() {
            HealthLevel::Degraded.name().clone_into(&mut health.level);
        }
        health.problems = [&found[..], &health.problems].concat();
    }
}

/// The TLS options and the login for all endpoints.
type Credentials = (Option<TlsOptions>, AuthToken);

async fn probe_all(
    endpoints: Vec<(String, String)>,
    access: &Credentials,
    timeout: Duration,
) -> Vec<Probe> {
    let probes = endpoints
        .into_iter()
        .map(|(endpoint, name)| tokio::spawn(probe_one(endpoint, name, access.clone(), timeout)));
    let mut all = Vec::new();
    for probe in probes.collect::<Vec<_>>() {
        all.extend(probe.await);
    }
    all
}

async fn probe_one(
    endpoint: String,
    name: String,
    (tls, proof): Credentials,
    timeout: Duration,
) -> Probe {
    let mut denial = None;
    let response = match dial(&endpoint, tls.as_ref(), timeout, Duration::ZERO).await {
        Ok((remote, channel)) => {
            let response = grpc::call(channel, &proof, StatusGetRequest::default()).await;
            denial = response.as_ref().err().and_then(grpc::denial);
            response.map_err(|status| remote.explain(status.message().to_owned()))
        }
        Err(reason) => Err(reason),
    };
    let is_given = name.is_empty();
    let name = response.as_ref().map_or(name, |response| response.name.clone());
    Probe { endpoint, name, response, denial, is_given }
}

fn without_scheme(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, plain)| plain).trim_end_matches('/')
}

fn responses(all: &[Probe]) -> impl Iterator<Item = &StatusGetReply> {
    all.iter().filter_map(|probe| probe.response.as_ref().ok())
}

/// Selects the most reliable response of the cluster that the user has asked. Prefers a member that
/// serves, then the leader, then the newest term.
fn best_view(all: &[Probe]) -> Option<&StatusGetReply> {
    let rank = |status: &&StatusGetReply| {
        let serves = status.has_majority && !is_waiting(status);
        (
            serves,
            status.has_majority,
            status.leader == status.member_id,
            status.raft_term,
            status.applied_index,
        )
    };
    let given =
        all.iter().filter(|probe| probe.is_given).filter_map(|probe| probe.response.as_ref().ok());
    let asked = given.max_by_key(rank)?;
    responses(all).filter(|response| !is_other_cluster(response, asked)).max_by_key(rank)
}

/// Prints the status for people. `view` is the response of the best informed member.
fn print(view: &StatusGetReply, all: &[Probe]) {
    let mut members: Vec<&v1::Member> = view.members.iter().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));

    out!("{}", summary_line(view));
    print_counts(view);
    print_unfinished_work(view);
    print_releases(view, all, &members);
    print_backups(view);
    out!();
    print_members(view, all, &members);
    print_problems(view, all, &members);
}

/// A member's own response, if it has responded as part of the cluster that `view` describes.
fn response_of<'a>(
    member: &v1::Member,
    view: &StatusGetReply,
    all: &'a [Probe],
) -> Option<&'a StatusGetReply> {
    responses(all)
        .find(|response| response.member_id == member.id && !is_other_cluster(response, view))
}

/// Prints the work that waits for a person. It does not affect the cluster's health.
fn print_unfinished_work(view: &StatusGetReply) {
    let kinds = [
        (view.unknown_outcomes, "unknown outcome", "once list --state needs-reconcile"),
        (view.dead_jobs, "dead job", "queue jobs --state dead"),
        (view.stopped_jobs, "stopped job", "queue jobs --state needs-decision"),
    ];
    for (count, noun, command) in kinds.into_iter().filter(|(count, ..)| *count > 0) {
        let plural = if count == 1 { "" } else { "s" };
        let list = format!("{} {command}", command_prefix());
        out!("{count} {noun}{plural} in all namespaces: `{list}` lists those of one");
    }
}

/// Prints one line with the revision and the amount of data.
fn print_counts(view: &StatusGetReply) {
    let StatusGetReply { revision, keys, sessions, locks, lock_waiters, .. } = view;
    let counted = |(count, noun): (&u64, &str)| {
        format!("{count} {noun}{}", if *count == 1 { "" } else { "s" })
    };
    let consul = view.consul.clone().unwrap_or_default();
    let znodes = view.zookeeper.as_ref().map_or(0, |zookeeper| zookeeper.nodes);

    // Leave out the kinds that are unused, but say "0 keys" if there are no keys of any kind.
    let data = [
        (keys, "key"),
        (&consul.keys, "Consul key"),
        (&consul.services, "Consul service"),
        (&znodes, "znode"),
    ];
    let data = data
        .into_iter()
        .filter(|(count, noun)| **count > 0 || (*noun == "key" && consul.keys + znodes == 0));
    let counts = data
        .chain([(sessions, "session"), (locks, "lock")])
        .map(counted)
        .collect::<Vec<_>>()
        .join(", ");
    out!("revision {revision}, {counts} held, {lock_waiters} waiting");
}

/// Prints the members' releases, whether they use TLS, and the state of an upgrade.
fn print_releases(view: &StatusGetReply, all: &[Probe], members: &[&v1::Member]) {
    let transport = match members {
        [] | [_] => "",
        members if members.iter().all(|member| member.encrypted) => ", peer TLS on",
        _ => ", peer TLS OFF",
    };

    // List the members that run a different release, as happens during an upgrade.
    let mut others = String::new();
    for member in members {
        let release =
            response_of(member, view, all).map_or(&member.version, |response| &response.version);
        if !release.is_empty() && *release != view.version {
            others += &format!(" ({} has {release})", member.name);
        }
    }

    out!("release {}{others}, cluster version {}{transport}", view.version, view.cluster_version);
    if !view.upgrade.is_empty() {
        out!("upgrade: {}", view.upgrade);
    }
}

/// Prints the settle period after a restore, each backup's progress, and what backups do not cover.
fn print_backups(view: &StatusGetReply) {
    if view.settle_remaining_ms > 0 {
        out!("{}", super::backup::settle_period(view.settle_remaining_ms));
    }

    for backup in &view.backups {
        let ago = |ms: u64| format_duration_ms(view.unix_ms.saturating_sub(ms));
        let progress = match backup.lag_ms {
            Some(lag_ms) => {
                let report_age = ago(backup.stored_unix_ms + lag_ms);
                format!("{} behind, as of {report_age} ago", format_duration_ms(lag_ms))
            }
            None => "no progress reported".to_owned(),
        };
        let verified = match backup.verified_unix_ms {
            0 => "not verified yet".to_owned(),
            ms => format!("verified {} ago", ago(ms)),
        };
        out!("backup {}: {progress}; {verified}", backup.name);

        if backup.awaited {
            let limit = tenure_machine::BACKUP_WAIT_MS / 1_000;
            out!("  new work waits up to {limit} s, until this backup has compared its history");
        } else if !backup.checks_starts {
            out!("  no start waits for it: it has missed one");
        }
    }

    if let Some(records) = view.stored_records {
        out!(
            "record store: {records} old keys exist only there, and need the database's own backup"
        );
    }
}

/// Prints the tables of members and their ports, and the failed endpoints that belong to no known
/// member.
fn print_members(view: &StatusGetReply, all: &[Probe], members: &[&v1::Member]) {
    let response_of = |member: &v1::Member| response_of(member, view, all);
    let rows = members.iter().map(|member| row(member, response_of(member), all, view));
    // Keep the table within 80 columns. `-o json` has the remaining fields.
    print_table("NAME, ENDPOINT, ROLE, STATE, LAG, MEMORY, DISK FREE, UPTIME", rows);

    let ports = members
        .iter()
        .filter_map(|member| Some((&member.name, response_of(member)?.zookeeper.as_ref()?)));
    print_zookeeper(&ports.collect::<Vec<_>>());
    let ports = members
        .iter()
        .filter_map(|member| Some((&member.name, response_of(member)?.consul.as_ref()?)));
    print_consul(&ports.collect::<Vec<_>>());

    for probe in all {
        if let Err(reason) = &probe.response
            && !members.iter().any(|member| member.name == probe.name)
        {
            let outcome = if probe.denial.is_some() { "refused" } else { "no response" };
            out!("{}: {outcome} ({reason})", probe.endpoint);
        }
    }
}

/// Prints the alarms, and a hint on how to bring back the voters that are down.
/// `view` is the best informed member's response, and `all` has the result for each endpoint.
fn print_problems(view: &StatusGetReply, all: &[Probe], members: &[&v1::Member]) {
    // A running member counts as down if the cluster has a majority and this member is cut off from
    // it.
    let serves = |response: &StatusGetReply| response.has_majority || !view.has_majority;
    let down = down_voters(view, |member| response_of(member, view, all).is_some_and(serves));

    for v1::HealthProblem { kind, member, text, .. } in problems(view) {
        // The status's first line reports a lost majority, and the hint below covers down voters.
        let is_explained =
            kind == ProblemKind::NoMajority.name() || down.iter().any(|down| down.name == *member);
        match kind.as_str() {
            OTHER_CLUSTER => out!("DANGER: {text}"),
            _ if is_explained => {}
            _ if member.is_empty() => out!("ALARM: {text}"),
            _ => out!("ALARM at {member}: {text}"),
        }
    }

    // The alarms of a member that is cut off have not reached the others, and may explain why.
    for member in members.iter().filter(|member| !member.connected) {
        let Some(response) = response_of(member, view, all) else { continue };
        for alarm in &response.alarm_texts {
            out!("ALARM at {}: {alarm}", response.name);
        }
    }

    // A member that responds as part of another cluster has that cluster's data, so restarting it
    // would not help.
    let is_elsewhere = |member: &v1::Member| {
        responses(all)
            .any(|response| response.name == member.name && is_other_cluster(response, view))
    };
    let down: Vec<_> = down.into_iter().filter(|member| !is_elsewhere(member)).collect();
    if let Some(hint) = recovery_hint(view, &down) {
        err!("hint: {hint}");
    }
}

/// Prints a row for each member that responded, if the ZooKeeper protocol is in use.
fn print_zookeeper(members: &[(&String, &v1::ZookeeperStatus)]) {
    if members.is_empty() {
        return;
    }
    out!();
    let rows = members.iter().map(|(name, port)| {
        let address = if port.address.is_empty() { "no port" } else { &port.address };
        row![name, address, port.connections, port.watches, port.nodes]
    });
    print_table("NAME, ZOOKEEPER, CONNECTIONS, WATCHES, NODES", rows);
}

/// Prints a row for each member that has a Consul or DNS port, and warns of leaked sessions.
fn print_consul(members: &[(&String, &v1::ConsulStatus)]) {
    /// The number of TTL-less sessions that suggests an application is leaking them.
    const MANY_SESSIONS: u64 = 1_000;

    let has_port =
        |consul: &v1::ConsulStatus| !consul.address.is_empty() || !consul.dns_address.is_empty();
    let with_port = || members.iter().filter(|(_, consul)| has_port(consul));
    if with_port().next().is_some() {
        out!();
        let port = |address: &String| {
            if address.is_empty() { "no port".to_owned() } else { address.clone() }
        };
        print_table(
            "NAME, CONSUL, DNS",
            with_port()
                .map(|(name, consul)| row![name, port(&consul.address), port(&consul.dns_address)]),
        );
    }

    let leaking = members.iter().find(|(_, consul)| consul.endless_sessions >= MANY_SESSIONS);
    if let Some((_, consul)) = leaking {
        let node = &consul.endless_node;
        let address = if consul.address.is_empty() { "127.0.0.1:8500" } else { &consul.address };
        out!(
            "node {node} has {} Consul sessions without a TTL. To end them:",
            consul.endless_sessions
        );
        out!(
            "  curl -X PUT {}",
            quoted(&format!("http://{address}/v1/session/destroy?node={node}"))
        );
    }
}

/// Returns the voters that are down, sorted by name. `is_serving` returns whether a member has
/// responded and is not cut off from the majority.
fn down_voters(
    view: &StatusGetReply,
    is_serving: impl Fn(&v1::Member) -> bool,
) -> Vec<&v1::Member> {
    let is_down = |member: &&v1::Member| {
        member.role() == v1::MemberRole::Voter && !is_serving(member) && !member.connected
    };
    let mut down: Vec<&v1::Member> = view.members.iter().filter(is_down).collect();
    down.sort_by(|a, b| a.name.cmp(&b.name));
    down
}

/// Whether the member has stopped because its state differs.
fn has_diverged(view: &StatusGetReply, member: &v1::Member) -> bool {
    let name = format!("member `{}`", member.name);
    let mut alarms = view.alarms.iter().zip(&view.alarm_texts);
    alarms.any(|(kind, text)| kind == ProblemKind::Diverged.name() && text.contains(&name))
}

/// Returns a hint on how to restore the members that are down.
fn recovery_hint(view: &StatusGetReply, down: &[&v1::Member]) -> Option<String> {
    // These alarms say what to do.
    let explained = [
        ProblemKind::Forked,
        ProblemKind::StatesDiffer,
        ProblemKind::FirstStart,
        ProblemKind::NotFounded,
        ProblemKind::RejoinRefused,
    ];
    if problems(view).any(|problem| explained.iter().any(|kind| problem.kind == kind.name())) {
        return None;
    }

    // A diverged member has its own alarm, so it needs a hint only while it is being replaced.
    let has_successor =
        |member: &v1::Member| view.members.iter().any(|next| next.replaces == member.id);
    let down: Vec<_> =
        down.iter().filter(|member| !has_diverged(view, member) || has_successor(member)).collect();
    let first = down.first()?;

    // If a replacement is already under way, report its progress.
    let tenure = command_prefix();
    if let Some(next) =
        view.members.iter().find(|member| member.replaces == first.id && view.has_majority)
    {
        let old_name = &first.name;
        let name = &next.name;
        return Some(match next.started {
            _ if name == old_name => {
                format!("{name} has lost its data, and is rejoining: keep it running")
            }
            true => format!("{name} replaces {old_name} as soon as it has caught up"),
            false => format!(
                "{name} will replace {old_name}, but has not started yet. To get a new start \
                 command:\n  {tenure} member token {}",
                quoted(name)
            ),
        });
    }

    // Members that are refused are running, so starting them again would change nothing.
    let is_refused = !view.has_majority
        && problems(view).any(|problem| problem.kind == ProblemKind::Peer.name());
    let start = if is_refused {
        "the PEER alarms say why members are refused. An old copy of a directory counts as gone"
            .to_owned()
    } else {
        let names =
            down.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(" and ");
        format!(
            "start {names} again, with the same flags and directory: no acknowledged write is lost"
        )
    };
    Some(format!("{start}. {}", lost_directory_hint(view, first)))
}

/// How to restore the newest state that is left. This member's own may be from an old disk.
fn lost_majority_hint(view: &StatusGetReply) -> String {
    let restore =
        |source: &str| format!("tenure restore {source} --data-dir restored --name r0 --replace");
    let from_member =
        format!("{} backup save last --stale\n  {}", command_prefix(), restore("last"));

    // The caller may lack the permission to see the backups, or the state may be older than they.
    let newest = view.backups.iter().max_by_key(|it| (it.checks_starts, it.stored_unix_ms));
    let Some(newest) = newest else {
        return format!(
            "Only if a majority is gone for good, and no backup has later writes, save what is \
             left, stop this member and restore:\n  {from_member}"
        );
    };

    let list =
        |backup: &v1::BackupStatus| format!("tenure backup list {}", quoted(&backup.location));
    let lists: Vec<String> = view.backups.iter().map(list).collect();
    format!(
        "Only if a majority is gone for good, stop this member, and restore the continuous backup \
         that ends last:\n  {}\n  {}\nBut if it ends before {}, this member has more. Then save \
         that before you stop it:\n  {from_member}",
        lists.join("\n  "),
        restore(&quoted(&newest.location)),
        super::backup::exact_time(view.applied_unix_ms)
    )
}

/// What to do if `member` cannot simply be started again.
fn lost_directory_hint(view: &StatusGetReply, member: &v1::Member) -> String {
    let tenure = command_prefix();
    if !view.has_majority {
        return lost_majority_hint(view);
    }

    if member.encrypted {
        let cluster: Vec<_> =
            view.members.iter().map(|other| format!("{}={}", other.name, other.peer)).collect();
        return format!(
            "If the directory is lost or damaged, start it with the cluster's secret and \
             with --cluster {}, and it rejoins by itself. To replace it by hand:\n  {tenure} \
             member replace {} NEW-NAME --peer HOST:PORT",
            quoted(&cluster.join(",")),
            quoted(&member.name)
        );
    }

    format!(
        "If the directory is lost, replace the member, here or on another machine:\n  \
         {tenure} member replace {} {} --peer {}",
        quoted(&member.name),
        quoted(&format!("{}b", member.name)),
        quoted(&member.peer)
    )
}

/// The state of the cluster in one line.
fn summary_line(view: &StatusGetReply) -> String {
    let summary = view.health.as_ref().map_or("?", |health| &health.summary);
    let leader = view.members.iter().find(|member| member.leader && view.has_majority);
    let leader = leader.map_or_else(String::new, |leader| {
        format!("; leader {}, term {}", leader.name, view.raft_term)
    });
    format!("cluster {:016x}: {summary}{leader}", view.cluster_id)
}

/// A member's row in the table. If the member has sent no `response` itself, the row relies on
/// `view`, the response of the best informed member.
fn row(
    member: &v1::Member,
    response: Option<&StatusGetReply>,
    all: &[Probe],
    view: &StatusGetReply,
) -> Vec<String> {
    let unknown = || "?".to_owned();
    let size_or = |direct: Option<u64>, indirect: Option<u64>| {
        direct.or(indirect).map_or_else(unknown, format_size)
    };
    let probe = all.iter().find(|probe| probe.name == member.name);
    let endpoint = probe.map(|probe| without_scheme(&probe.endpoint).to_owned());

    let is_running = response.is_some() || member.connected;
    let state = match response {
        Some(status) if status.fetch_bytes > 0 => {
            format!("fetching {}%", status.fetched_bytes * 100 / status.fetch_bytes)
        }
        Some(status) if status.transferring_leadership => "transferring".to_owned(),
        Some(status) if !status.has_majority => "no majority".to_owned(),
        _ if view.has_majority && !member.synced && is_running => "behind".to_owned(),
        Some(status) => {
            // The alarm for divergence is about another member.
            let alarms =
                status.alarms.iter().filter(|alarm| *alarm != ProblemKind::Diverged.name());
            alarms.fold("up".to_owned(), |state, alarm| format!("{state}, {alarm}"))
        }
        None if has_diverged(view, member) => ProblemKind::Diverged.name().to_owned(),
        None if member.connected => "up, not reached".to_owned(),
        None if !member.started => "not started".to_owned(),
        None => "DOWN".to_owned(),
    };

    vec![
        member.name.clone(),
        endpoint.unwrap_or_else(unknown),
        crate::commands::member::role(member),
        state,
        member.lag.filter(|_| is_running).map_or_else(unknown, |lag| lag.to_string()),
        size_or(response.map(|status| status.memory_used_bytes), member.memory_used_bytes),
        size_or(response.map(|status| status.disk_free_bytes), member.disk_free_bytes),
        response.map_or_else(unknown, |status| format_duration_ms(status.uptime_ms)),
    ]
}

pub(crate) fn format_size(bytes: u64) -> String {
    match bytes {
        b if b >= 1 << 30 => format!("{:.1} GiB", b as f64 / f64::from(1 << 30)),
        b if b >= 1 << 20 => format!("{:.1} MiB", b as f64 / f64::from(1 << 20)),
        b => format!("{:.1} KiB", b as f64 / 1024.0),
    }
}

/// Builds an endpoint's JSON output: its `GET /v1/status` response plus its address.
fn document(probe: &Probe) -> Result<Value, Failure> {
    let mut document = match &probe.response {
        Ok(response) => value_of::<StatusGetReply>(&[response.encode_to_vec()])?,
        Err(reason) => json!({ "name": probe.name, "error": reason }),
    };
    document["endpoint"] = json!(probe.endpoint);
    Ok(document)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(has_majority: bool, connected: &[bool]) -> StatusGetReply {
        let member = |(n, connected): (usize, &bool)| v1::Member {
            id: n as u64 + 1,
            name: format!("n{n}"),
            role: v1::MemberRole::Voter.into(),
            leader: has_majority && n == 0,
            connected: *connected,
            ..Default::default()
        };
        let members = connected.iter().enumerate().map(member).collect();
        StatusGetReply { has_majority, raft_term: 4, members, ..Default::default() }
    }

    /// The operator may have lost the printed command that starts the replacement member, so the
    /// hint must name that member.
    #[test]
    fn the_hint_for_a_replaced_member_names_its_successor() {
        let mut view = view(true, &[true, true, false]);
        let cure_now =
            |view: &StatusGetReply| recovery_hint(view, &down_voters(view, |_| false)).unwrap();
        assert!(cure_now(&view).contains("member replace n2 n2b"), "{}", cure_now(&view));
        view.members.push(v1::Member {
            id: 9,
            name: "n2b".into(),
            replaces: 3,
            ..Default::default()
        });
        assert!(cure_now(&view).contains("member token n2b"), "{}", cure_now(&view));
        view.members[3].started = true;
        assert!(cure_now(&view).contains("as soon as it has caught up"), "{}", cure_now(&view));
    }
}
