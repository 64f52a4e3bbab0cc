//! The status of this member, as a unary call and as a stream. Neither needs a quorum.
//!
//! A stream reads the status once per interval, no matter how often it changes.

use std::time::Duration;

use tenure_replica::{Health, Problem};
use tenure_runtime::call::{Closed, Incoming, Outgoing, RequestMetadata, Status};
use tenure_runtime::driver::handle::View;
use tenure_runtime::tasks::quorum_loss;
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::sessions::{native_unary, query};
use crate::{ApiError, Routes, decode_request, errors, into_status, invalid_field, members};

/// A status stream sends a response at least this often, even if nothing has changed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    native_unary(
        router,
        context,
        "/tenure.v1.Status/Get",
        |context, request: v1::StatusGetRequest| {
            get(
                context,
                if request.linearizable { Consistency::Linearizable } else { Consistency::Stale },
            )
        },
    );
    native_unary(
        router,
        context,
        "/tenure.v1.Status/History",
        async |context: Context, request: v1::StatusHistoryRequest| {
            Ok(v1::StatusHistoryReply {
                samples: context.settings.load.after(request.after_unix_ms),
            })
        },
    );
    crate::stream(router, context, "/tenure.v1.Status/Watch", watch);
}

/// Polls the status, and sends it whenever its summary has changed or a heartbeat is due.
async fn watch(
    context: Context,
    _: RequestMetadata,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    let Some(message) = incoming.next().await else {
        return Err(Status::invalid_argument("no request came"));
    };
    let request: v1::StatusWatchRequest =
        decode_request(&context, message?).map_err(into_status)?;
    let every = match request.every_ms {
        None => Duration::from_secs(1),
        Some(ms @ 250..=60_000) => Duration::from_millis(ms),
        _ => {
            return Err(into_status(invalid_field(
                "every_ms",
                "`every_ms` must be from 250 to 60000",
            )));
        }
    };

    let _slot = context
        .acquire_stream_permit(Some(outgoing.budget()))
        .map_err(errors::no_stream_permit)
        .map_err(into_status)?;

    let run = async {
        let mut last = None;
        let mut sent_at = tokio::time::Instant::now();
        loop {
            let status = get(context.clone(), Consistency::Stale).await.map_err(into_status)?;
            let summary = StatusSummary::of(&status);
            if last.as_ref() != Some(&summary) || sent_at.elapsed() >= HEARTBEAT_INTERVAL {
                last = Some(summary);
                sent_at = tokio::time::Instant::now();
                outgoing.send_message(status, None).await?;
            }
            tokio::time::sleep(every).await;
        }
    };

    tokio::select! {
        ended = run => ended,
        () = outgoing.closed() => Err(Closed.into()),
    }
}

/// The parts of the status whose change triggers a new response on a stream. The other parts change
/// constantly.
#[derive(PartialEq)]
struct StatusSummary {
    numbers: [u64; 6],
    flags: [bool; 2],
    health: Option<v1::ClusterHealth>,
    members: Vec<(u64, i32, bool)>,
}

impl StatusSummary {
    fn of(status: &v1::StatusGetReply) -> Self {
        let v1::StatusGetReply { revision, raft_term, leader, sessions, waiters, watchers, .. } =
            *status;
        Self {
            numbers: [revision, raft_term, leader, sessions, waiters, watchers],
            flags: [status.has_majority, status.transferring_leadership],
            health: status.health.clone(),
            members: status
                .members
                .iter()
                .map(|member| (member.id, member.role, member.connected))
                .collect(),
        }
    }
}

/// Collects the status of this member from the server, the replica and the state machine.
async fn get(context: Context, consistency: Consistency) -> Result<v1::StatusGetReply, ApiError> {
    // Gather what the server knows outside of the driver.
    let apis = context.api_status();
    let watchers = apis.etcd_watchers;
    let requests = context.metrics.client_requests.load(std::sync::atomic::Ordering::Relaxed);
    let syncs = context.syncs.snapshot();
    let label = context.settings.label.clone();
    let unix_ms = (context.settings.clock)();
    let uptime_ms = context.settings.started.elapsed().as_millis() as u64;
    let encrypted = members::is_encrypted(&context);
    let znode_watches =
        if apis.zookeeper_address.is_some() { context.stats().znode_watches } else { 0 };
    let address_text = |address: Option<std::net::SocketAddr>| {
        address.map(|address| address.to_string()).unwrap_or_default()
    };

    let read = move |view: &View<'_>| {
        let status = view.member.status();
        let machine = view.machine;
        let memory = machine.memory();

        // The counts cover all namespaces, so not everyone may see them.
        let may_see_stats = machine.can_read_all_metrics(view.principal);
        let counts =
            if may_see_stats { machine.counts() } else { tenure_machine::Counts::default() };

        // The ZooKeeper and Consul sections only appear if that API is enabled or has data.
        let uses_zookeeper = apis.zookeeper_address.is_some() || machine.znode_count() > 0;
        let visible = |count| if may_see_stats { count } else { 0 };
        let zookeeper = uses_zookeeper.then(|| v1::ZookeeperStatus {
            address: address_text(apis.zookeeper_address),
            connections: visible(apis.zookeeper_connections),
            watches: visible(znode_watches),
            nodes: visible(machine.znode_count()),
        });

        let (node, endless_sessions) =
            machine.most_sessions_without_ttl().filter(|_| may_see_stats).unwrap_or_default();
        let (keys, services) = if may_see_stats { machine.consul_counts() } else { (0, 0) };
        let consul = v1::ConsulStatus {
            keys,
            services,
            address: address_text(apis.consul_address),
            dns_address: address_text(apis.dns_address),
            endless_node: node.to_owned(),
            endless_sessions,
        };

        // Report no issuer before the cluster has formed. A fencing guard would remember the zeros
        // of the empty state, and later refuse the real issuer.
        let issuer = (machine.cluster() != 0).then_some(machine.issuer());

        v1::StatusGetReply {
            consul: Some(consul).filter(|consul| *consul != v1::ConsulStatus::default()),
            health: Some(to_health(view.member.health())),
            member_id: status.member.0,
            cluster_id: machine.cluster(),
            issuer_id: issuer.map(hex::encode).unwrap_or_default(),
            leader: status.leader.map_or(0, |leader| leader.0),
            raft_term: status.term,
            committed_index: status.committed,
            applied_index: status.applied,
            revision: machine.revision().0,
            compact_revision: machine.compacted().0,
            version: tenure_machine::release().to_owned(),
            applied_unix_ms: machine.wall().0.0,
            restored_at: machine.restored_at().0,
            settle_remaining_ms: machine.settle_remaining_ms(),
            stored_records: (may_see_stats && machine.has_store())
                .then(|| machine.stored_records().0),
            backups: if may_see_stats { machine.backups().to_vec() } else { Vec::new() },
            upgrade: crate::upgrade::describe(&status, machine.cluster_version()),
            cluster_version: u32::from(machine.cluster_version()),
            memory_used_bytes: memory.used,
            memory_soft_limit_bytes: memory.soft,
            memory_hard_limit_bytes: memory.hard,
            db_bytes: status.log_file_bytes + status.snapshot_bytes,
            log_bytes: status.log_file_bytes,
            snapshot_bytes: status.snapshot_bytes,
            keys: counts.keys,
            sessions: counts.sessions,
            locks: counts.locks_held,
            waiters: counts.waiters,
            lock_waiters: counts.lock_waiters,
            unknown_outcomes: visible(machine.unknown_outcomes()),
            dead_jobs: visible(machine.job_counts().dead()),
            stopped_jobs: visible(machine.job_counts().stopped),
            watchers,
            alarms: status.alarms.iter().map(|alarm| alarm.kind().name().to_owned()).collect(),
            uptime_ms,
            role: members::role_of(&status, status.member).into(),
            has_majority: quorum_loss::has_majority(&status),
            transferring_leadership: status.transferring_leadership,
            disk_free_bytes: status.disk_free,
            fetched_bytes: status.snapshot_progress.map_or(0, |(fetched, _)| fetched),
            fetch_bytes: status.snapshot_progress.map_or(0, |(_, total)| total),
            alarm_texts: status.alarms.iter().map(ToString::to_string).collect(),
            members: members::to_members(&status, memory.used, encrypted),
            label,
            unix_ms,
            requests,
            syncs: syncs.counts.iter().sum(),
            sync_us: (syncs.sum * 1e6) as u64,
            zookeeper,
            name: status.name,
        }
    };
    query(&context, consistency, read).await
}

fn to_health(health: Health) -> v1::ClusterHealth {
    let to_problem = |Problem { kind, level, member, text }| v1::HealthProblem {
        kind: kind.name().to_owned(),
        level: level.name().to_owned(),
        member,
        text,
    };
    v1::ClusterHealth {
        level: health.level.name().to_owned(),
        summary: health.summary,
        problems: health.problems.into_iter().map(to_problem).collect(),
        voters: health.voters as u32,
        synced_voters: health.synced_voters as u32,
        tolerated_failures: health.tolerated_failures as u32,
    }
}
