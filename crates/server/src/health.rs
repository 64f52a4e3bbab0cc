//! The health checks and the metrics of a member, for `pages.rs`.
//!
//! Each check has a time limit. Metrics come from stats that the driver publishes about once a
//! second, so reading them costs the driver nothing.
//!
//! The checks ask only whether this member can serve. They ignore the cluster's health level, or
//! one expiring certificate would take all members out of service.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tenure_api_etcd::maintenance::is_out_of_space;
use tenure_api_native::errors::from_auth_error;
use tenure_api_native::into_status;
use tenure_certs::expiry::{CertFiles, Expiry};
use tenure_http::pages::{CheckFuture, Health, MetricsFuture};
use tenure_machine::{
    AccessMode, BEGIN_OUTCOMES, FENCED_KINDS, JOB_STATES, MemberId, QUEUE_STATS_MAX, QueueStats,
    Usage, WAIT_BOUNDS_MS,
};
use tenure_replica::{Alarm, ProblemKind, Status};
use tenure_runtime::call::RequestMetadata;
use tenure_runtime::clock::unix_ms;
use tenure_runtime::driver::handle::{MemberStats, View};
use tenure_runtime::metrics::{Exposition, HistogramSnapshot};
use tenure_runtime::peers::{LaneStats, PeerStats};
use tenure_runtime::{Config, Consistency, Context};
use tenure_wire::tenure::v1;

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// A driver that has published no stats for this long is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(5);
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Raises alarms about the files outside of the data directory: the operator's certificates and
/// the audit log. Runs until the server ends.
pub(crate) async fn watch_files(context: Context, config: Config) {
    let clients = config.client_tls.map(|tls| CertFiles::new(tls.pair, tls.trusted_ca));
    let peers = config.peer_tls.map(|tls| CertFiles::new(Some((tls.cert, tls.key)), Some(tls.ca)));
    let mut ports: Vec<CertFiles> = clients.into_iter().chain(peers).collect();
    if ports.is_empty() && context.settings.audit.is_none() {
        return;
    }

    let alarm = |Expiry { file, at, has_expired }| Alarm::Certificate {
        file: file.display().to_string(),
        at,
        has_expired,
    };
    let mut reported = Vec::new();
    loop {
        let now = (unix_ms() / 1000) as i64;
        let within = config.cert_expiry_warning;
        let check = move || {
            let expiring: BTreeSet<_> =
                ports.iter_mut().flat_map(|port| port.expiring(now, within)).collect();
            (expiring, ports)
        };
        // Read the files on a blocking thread, because a network file system may be slow.
        let Ok((expiring, checked)) = tokio::task::spawn_blocking(check).await else { return };
        ports = checked;

        let mut alarms: Vec<Alarm> = expiring.into_iter().map(alarm).collect();
        if context.settings.audit.as_ref().is_some_and(|audit| !audit.is_writable()) {
            alarms.push(Alarm::AuditLog { is_required: config.audit_required });
        }

        if alarms != reported {
            reported.clone_from(&alarms);
            context.set_server_alarms(alarms).await;
        }
        tokio::time::sleep(FILE_CHECK_INTERVAL).await;
    }
}

async fn check(
    context: &Context,
    consistency: Consistency,
    holds: fn(&View<'_>) -> bool,
) -> Result<bool, String> {
    match tokio::time::timeout(CHECK_TIMEOUT, context.query(consistency, holds)).await {
        Ok(read) => {
            read.map_err(|failure| tenure_api_etcd::errors::from_request_error(&failure).message)
        }
        Err(_) => Err("the member did not respond in time".to_owned()),
    }
}

async fn read(context: &Context, consistency: Consistency) -> Result<(), String> {
    check(context, consistency, |_| true).await.map(drop)
}

/// Keeps load balancers away from a restored copy that accepts no writes yet.
async fn has_its_voters(context: &Context) -> Result<(), String> {
    let is_complete =
        check(context, Consistency::Stale, |view| !view.machine.is_waiting_copy()).await?;
    if is_complete {
        Ok(())
    } else {
        Err(tenure_replica::AdmissionError::AwaitingMembers.to_string())
    }
}

/// Fails until the cluster has chosen its cluster version (the version of the state machine's
/// rules). A new cluster takes a moment to choose, and until then refuses calls that need the
/// version. This check is part of `linearizable_read`, because the list of checks must match
/// etcd's.
async fn cluster_version(context: &Context) -> Result<(), String> {
    match context
        .query(Consistency::Stale, |view| {
            view.machine.awaits_cluster_version(MemberId(view.identity.member()))
        })
        .await
    {
        Ok(false) => Ok(()),
        Ok(true) => Err("the cluster has not settled on its cluster version yet".to_owned()),
        Err(failure) => Err(tenure_api_etcd::errors::from_request_error(&failure).message),
    }
}

/// Serves the health checks and the metrics of the member that the context belongs to.
pub(crate) struct MemberHealth(pub(crate) Context);

impl std::ops::Deref for MemberHealth {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.0
    }
}

impl Health for MemberHealth {
    fn cluster(&self) -> u64 {
        self.identity.cluster()
    }

    fn has_access_control(&self) -> bool {
        self.access.borrow().mode != AccessMode::Off
    }

    fn run(&self, name: &'static str) -> CheckFuture<'_> {
        Box::pin(async move {
            match name {
                "serializable_read" => read(self, Consistency::Stale).await,
                "linearizable_read" => {
                    read(self, Consistency::Linearizable).await?;
                    has_its_voters(self).await?;
                    cluster_version(self).await
                }
                // The published stats would be a second old, and a rolling replacement is faster.
                "non_learner" => {
                    if check(self, Consistency::Stale, |view| view.member.has_vote()).await? {
                        Ok(())
                    } else {
                        Err("this member is a learner or still catching up: it has no vote yet"
                            .to_owned())
                    }
                }
                // `data_corruption` always passes, because a member with corrupt data does not run.
                _ => Ok(()),
            }
        })
    }

    fn health(&self, serializable: bool, excluded: &[String]) -> CheckFuture<'_> {
        let counts_space = !excluded.iter().any(|alarm| alarm == "NOSPACE");
        Box::pin(async move {
            if self.is_stopping() {
                return Err("RAFT NO LEADER".to_owned());
            }
            let stats = self.stats();
            let alarms = stats.status.map(|status| status.alarms).unwrap_or_default();
            if counts_space && is_out_of_space(&alarms, &stats.memory) {
                return Err("ALARM NOSPACE".to_owned());
            }
            read(self, Consistency::stale_if(serializable))
                .await
                .map_err(|reason| format!("RANGE ERROR:{reason}"))?;
            if serializable { Ok(()) } else { has_its_voters(self).await }
        })
    }

    fn metrics_for<'a>(&'a self, caller: &'a RequestMetadata) -> MetricsFuture<'a> {
        Box::pin(async move {
            let visible = self.visible_namespaces(caller).await;
            let visible =
                visible.map_err(|auth_error| into_status(Box::new(from_auth_error(auth_error))))?;
            Ok(visible.map(|visible| {
                let mut out = Exposition::new();
                namespaces(&mut out, &self.stats(), |name| {
                    visible.iter().any(|known| **known == *name)
                });
                out.into_text()
            }))
        })
    }

    fn queue_metrics<'a>(&'a self, caller: Option<&'a RequestMetadata>) -> MetricsFuture<'a> {
        Box::pin(async move {
            let stats = self.stats();
            let mut out = Exposition::new();
            let visible = if let Some(caller) = caller {
                self.visible_queues(caller).await
            } else {
                stats.queues
            };
            queues(&mut out, &visible, stats.idle_ms);
            Ok(Some(out.into_text()))
        })
    }

    /// Writes the member's metrics: first those from the driver's published stats, then the live
    /// counters of this process. The `etcd_` metrics keep etcd's names, for existing dashboards.
    fn metrics(&self, out: &mut Exposition) {
        let stats = self.stats();
        namespaces(out, &stats, |_| true);
        cluster_health(out, &stats);
        consensus(out, &stats);
        storage(out, &stats);
        primitives(out, &stats);

        let stored = stats.stored_records.unwrap_or(0) as f64;
        out.gauge(
            "tenure_stored_records",
            "Idempotency records that only the record store has.",
            &[],
            stored,
        );

        backups(out, &stats, (self.settings.clock)());
        if let Some(peers) = self.peers.get() {
            connections(out, &peers.stats());
        }
        self.write_api_metrics(out, &stats);
        let handle = &self.handle;

        for (member, times) in handle.peer_rtt.histograms() {
            let help = "Round-Trip-Time histogram between peers.";
            let to = format!("{:x}", member.0);
            out.histogram(
                "etcd_network_peer_round_trip_time_seconds",
                help,
                &[("To", &to)],
                &times,
            );
        }

        let load = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed) as f64;
        let help =
            "Open streams and long polls that watch or observe, including those of etcd clients.";
        out.gauge("tenure_watch_streams", help, &[], self.watch_streams() as f64);
        if let Some(audit) = &self.settings.audit {
            audit.metrics(out);
        }

        let metrics = &handle.metrics;
        out.counter(
            "tenure_requests_total",
            "Requests handed to the driver.",
            &[],
            load(&metrics.requests),
        );
        let help = "Requests refused because the queue was full.";
        out.counter("tenure_requests_overloaded_total", help, &[], load(&metrics.overloaded));

        let ticks = &metrics.schedules;
        for (result, count) in
            [("done", &ticks.done), ("skipped", &ticks.skipped), ("refused", &ticks.refused)]
        {
            let help = "Ticks of schedules that this member proposed as a leader, by result.";
            out.counter("tenure_schedule_ticks_total", help, &[("result", result)], load(count));
        }
        let help = "Ticks of schedules that were due while this member led, but did not run.";
        out.counter("tenure_schedule_missed_ticks_total", help, &[], load(&ticks.missed));

        let help = "The latency distributions of fsync called by WAL.";
        out.histogram("etcd_disk_wal_fsync_duration_seconds", help, &[], &self.syncs.snapshot());
        let applying = &self.settings.crash_loop;
        let help = "How long each log entry blocked all others while it was applied.";
        out.histogram("tenure_apply_duration_seconds", help, &[], &applying.times());
        let help = "The longest time for which a log entry has blocked all others since the start.";
        out.gauge("tenure_apply_duration_seconds_max", help, &[], applying.longest());

        let help = "Which version is running. 1 for 'server_version' label with current version.";
        out.gauge(
            "etcd_server_version",
            help,
            &[("server_version", tenure_http::pages::ETCD_VERSION)],
            1.0,
        );
        let version = [("version", tenure_machine::release())];
        out.gauge("tenure_build_info", "The version of the program; always 1.", &version, 1.0);
    }
}

/// The usage of each namespace.
fn namespaces(out: &mut Exposition, stats: &MemberStats, is_visible: impl Fn(&str) -> bool) {
    type NamespaceMetric = (&'static str, &'static str, fn(&(Box<str>, Usage, u64)) -> u64);
    let all: [NamespaceMetric; 3] = [
        (
            "tenure_namespace_memory_bytes",
            "Bytes of state of a namespace as accounted.",
            |(_, usage, _)| usage.bytes,
        ),
        (
            "tenure_namespace_sessions",
            "Live sessions and leases of a namespace.",
            |(_, usage, _)| usage.sessions,
        ),
        ("tenure_namespace_jobs", "Jobs of a namespace that are not finished.", |(_, _, jobs)| {
            *jobs
        }),
    ];

    for (name, help, value_of) in all {
        for entry @ (namespace, ..) in &stats.namespaces {
            if is_visible(namespace) {
                out.gauge(name, help, &[("namespace", namespace)], value_of(entry) as f64);
            }
        }
    }
}

/// Writes the metrics of each queue. The ages in `queues` are as of the last log entry, so
/// `idle_ms`, the time since then, is added to them.
fn queues(out: &mut Exposition, queues: &[QueueStats], idle_ms: u64) {
    fn labels(queue: &QueueStats) -> [(&str, &str); 2] {
        let namespace =
            if queue.namespace_name.is_empty() { "default" } else { &queue.namespace_name };
        [("namespace", namespace), ("queue", &queue.name)]
    }

    for queue in queues {
        // How many finished jobs are kept says nothing about the queue.
        let is_exported =
            |(state, _): &(&str, u64)| !matches!(*state, "done" | "cancelled" | "cleaned-up");
        for (state, count) in JOB_STATES.into_iter().zip(queue.jobs.states).filter(is_exported) {
            let [namespace, name] = labels(queue);
            let help = "Jobs of a queue by state. Running jobs are `leased`.";
            out.gauge(
                "tenure_queue_jobs",
                help,
                &[namespace, name, ("state", state)],
                count as f64,
            );
        }
    }

    type QueueMetric = (&'static str, &'static str, fn(&QueueStats, u64) -> f64);
    let all: [QueueMetric; 6] = [
        (
            "tenure_queue_jobs_failing",
            "Unfinished jobs of a queue that keep failing.",
            |queue, _| queue.jobs.failing as f64,
        ),
        (
            "tenure_queue_paused",
            "1 if an operator or its breaker has paused a queue.",
            |queue, _| queue.is_paused.into(),
        ),
        (
            "tenure_queue_oldest_ready_seconds",
            "The longest time for which a job of a queue has been ready; 0 if no job is ready.",
            |queue, idle_ms| seconds(queue.jobs.oldest_ready_ms(idle_ms)),
        ),
        (
            "tenure_queue_receivers",
            "Idle workers that are waiting for a job of a queue.",
            |queue, _| queue.receivers as f64,
        ),
        ("tenure_queue_jobs_done_total", "Jobs of a queue that were acknowledged.", |queue, _| {
            queue.succeeded as f64
        }),
        (
            "tenure_queue_attempts_failed_total",
            "Attempts in a queue that failed, or whose visibility timeout expired.",
            |queue, _| queue.failed as f64,
        ),
    ];

    for (name, help, value_of) in all {
        let add = if name.ends_with("_total") { Exposition::counter } else { Exposition::gauge };
        for queue in queues {
            add(out, name, help, &labels(queue), value_of(queue, idle_ms));
        }
    }
}

/// What the continuous backups have reported.
fn backups(out: &mut Exposition, stats: &MemberStats, now_ms: u64) {
    type BackupMetric = (&'static str, &'static str, fn(&v1::BackupStatus, u64) -> Option<u64>);
    let all: [BackupMetric; 3] = [
        (
            "tenure_backup_lag_seconds",
            "How far a backup was behind at its last report.",
            |backup, _| backup.lag_ms,
        ),
        (
            "tenure_backup_age_seconds",
            "The time since the newest write that a backup is known to have. It reports once a \
             minute.",
            |backup, now_ms| Some(now_ms.saturating_sub(backup.stored_unix_ms)),
        ),
        (
            "tenure_backup_verified_timestamp_seconds",
            "When a backup last passed its verification; 0 if never.",
            |backup, _| Some(backup.verified_unix_ms),
        ),
    ];

    for (name, help, ms_of) in all {
        for backup in &stats.backups {
            let Some(ms) = ms_of(backup, now_ms) else { continue };
            out.gauge(name, help, &[("name", &backup.name)], ms as f64 / 1e3);
        }
    }
}

/// The cluster's health as this member judges it, and which members keep up with the log.
fn cluster_health(out: &mut Exposition, stats: &MemberStats) {
    let Some(status) = &stats.status else { return };
    let Some((health, assessed_at)) = stats.health.clone() else { return };

    // A driver whose disk hangs publishes nothing, and its last judgement may be "healthy".
    let age = assessed_at.elapsed();
    let health =
        if age >= STALLED_AFTER { health.stalled(&status.name, age.as_secs()) } else { health };

    let help = "The health of the cluster as this member judges it: 0 healthy, 1 warning, 2 \
        degraded, 3 unavailable.";
    out.gauge("tenure_health_level", help, &[], f64::from(health.level as u8));
    for kind in ProblemKind::ALL {
        let count = health.problems.iter().filter(|problem| problem.kind == *kind).count();
        let help = "Problems of the cluster that this member knows of, by kind.";
        out.gauge("tenure_health_problems", help, &[("kind", kind.name())], count as f64);
    }

    out.gauge("tenure_voters", "Members that vote.", &[], health.voters as f64);
    let help = "Voters that keep up with the log, including the leader.";
    out.gauge("tenure_voters_synced", help, &[], health.synced_voters as f64);
    let help = "How many more voters may fail before writes stop.";
    out.gauge("tenure_tolerated_failures", help, &[], health.tolerated_failures as f64);

    // While a member rejoins, it has two records. Prometheus refuses a repeated series.
    let by_name: std::collections::BTreeMap<_, _> =
        status.members.iter().map(|peer| (&peer.record.name, peer)).collect();
    for peer in by_name.into_values() {
        let help = "Whether a member leads, or responds to the leader and keeps up with the log.";
        out.gauge(
            "tenure_member_synced",
            help,
            &[("name", &peer.record.name)],
            f64::from(u8::from(peer.is_synced)),
        );
    }
}

/// The member's role, its proposals, and the alarms.
fn consensus(out: &mut Exposition, stats: &MemberStats) {
    let Some(status) = &stats.status else { return };
    let flag = |set: bool| if set { 1.0 } else { 0.0 };
    let is_leader = status.leader == Some(status.member);

    let help = "Whether or not a leader exists. 1 is existence, 0 is not.";
    out.gauge("etcd_server_has_leader", help, &[], flag(status.leader.is_some()));
    let help = "Whether or not this member is a leader. 1 if is, 0 otherwise.";
    out.gauge("etcd_server_is_leader", help, &[], flag(is_leader));
    let is_learner = status.learners.contains(&status.member);
    let help = "Whether or not this member is a learner. 1 if is, 0 otherwise.";
    out.gauge("etcd_server_is_learner", help, &[], flag(is_learner));
    let help = "The number of leader changes seen.";
    out.counter("etcd_server_leader_changes_seen_total", help, &[], status.leader_changes as f64);

    let help = "The total number of consensus proposals committed.";
    out.gauge("etcd_server_proposals_committed_total", help, &[], status.committed as f64);
    let help = "The total number of consensus proposals applied.";
    out.gauge("etcd_server_proposals_applied_total", help, &[], status.applied as f64);
    let help = "The current number of pending proposals to commit.";
    out.gauge("etcd_server_proposals_pending", help, &[], (status.queued + status.proposed) as f64);
    let help = "The total number of failed proposals seen.";
    out.counter("etcd_server_proposals_failed_total", help, &[], stats.failed as f64);

    let help = "Messages from other members that a correct member never sends.";
    out.counter("tenure_peer_messages_impossible_total", help, &[], status.refused_messages as f64);
    out.gauge(
        "tenure_alarms",
        "Active alarms, which an operator should check.",
        &[],
        status.alarms.len() as f64,
    );
    let diverged =
        status.alarms.iter().filter(|alarm| matches!(alarm, Alarm::Diverged { .. })).count();
    let help = "Other members that have stopped because their state differs from the majority's.";
    out.gauge("tenure_diverged_members", help, &[], diverged as f64);
    let states_differ =
        status.alarms.iter().any(|alarm| matches!(alarm, Alarm::StatesDiffer { .. }));
    let help = "1 while writes are refused because no majority of the members has the same state.";
    out.gauge("tenure_states_differ", help, &[], f64::from(u8::from(states_differ)));
}

/// A metric for each peer: its name, its help text, its label, and its value in one lane.
type PeerMetric = (&'static str, &'static str, &'static str, fn(&LaneStats) -> u64);

/// The traffic to and from each other member, summed over both lanes, and the connections.
fn connections(out: &mut Exposition, metrics: &PeerStats) {
    let stats: [PeerMetric; 8] = [
        (
            "etcd_network_peer_sent_failures_total",
            "The total number of send failures from peers.",
            "To",
            |lane| lane.dropped_full + lane.dropped_down,
        ),
        (
            "etcd_network_peer_sent_bytes_total",
            "The total number of bytes sent to peers.",
            "To",
            |lane| lane.sent_bytes,
        ),
        (
            "etcd_network_peer_received_bytes_total",
            "The total number of bytes received from peers.",
            "From",
            |lane| lane.received_bytes,
        ),
        ("tenure_peer_messages_sent_total", "Messages sent to a member.", "to", |lane| {
            lane.sent_frames
        }),
        (
            "tenure_peer_messages_received_total",
            "Messages received from a member.",
            "from",
            |lane| lane.received_frames,
        ),
        (
            "tenure_peer_messages_dropped_total",
            "Messages dropped because there was no connection or the queue was full.",
            "to",
            |lane| lane.dropped_full + lane.dropped_down,
        ),
        ("tenure_peer_connects_total", "Connections made to a member.", "to", |lane| lane.connects),
        ("tenure_peer_queued_bytes", "Bytes that wait to be sent to a member.", "to", |lane| {
            lane.queued_bytes as u64
        }),
    ];

    for (name, help, label, value_of) in stats {
        let add = if name.ends_with("_total") { Exposition::counter } else { Exposition::gauge };
        for link in &metrics.links {
            let id = format!("{:x}", link.member.0);
            // etcd labels a peer only with its id.
            let labels = [(label, id.as_str()), ("name", link.name.as_str())];
            let labels = if name.starts_with("etcd_") { &labels[..1] } else { &labels[..] };
            add(out, name, help, labels, (value_of(&link.messages) + value_of(&link.bulk)) as f64);
        }
    }

    for link in &metrics.links {
        let labels = [("name", link.name.as_str())];
        let help = "Whether there is a connection for messages to a member.";
        out.gauge(
            "tenure_peer_connected",
            help,
            &labels,
            if link.is_connected { 1.0 } else { 0.0 },
        );
    }

    let help = "Connections from other members.";
    out.gauge("tenure_peer_connections_inbound", help, &[], metrics.inbound as f64);
    let help = "Unauthenticated connections that were closed at the connection limit, and messages \
        for unknown members.";
    for (reason, count) in
        [("inbound", metrics.inbound_excess), ("unknown", metrics.dropped_unknown)]
    {
        out.counter("tenure_peer_refused_total", help, &[("reason", reason)], count as f64);
    }
}

/// Adds the metrics of the native primitives. The counters cover what this member has applied since
/// it started. All members apply the same entries, so do not sum the counters across members.
fn primitives(out: &mut Exposition, stats: &MemberStats) {
    let MemberStats { jobs, counters, .. } = stats;

    for (state, count) in JOB_STATES.iter().zip(jobs.states) {
        out.gauge("tenure_jobs", "Jobs of all queues by state.", &[("state", state)], count as f64);
    }
    out.gauge(
        "tenure_jobs_failing",
        "Unfinished jobs of all queues that keep failing.",
        &[],
        jobs.failing as f64,
    );
    let help = "Jobs that wait because their handler has renamed, removed or skipped a step.";
    out.gauge("tenure_jobs_stopped", help, &[], jobs.stopped as f64);
    let help = "Age of the oldest ready job in all queues.";
    out.gauge(
        "tenure_job_oldest_ready_seconds",
        help,
        &[],
        seconds(jobs.oldest_ready_ms(stats.idle_ms)),
    );
    let help = format!(
        "Queues that have no metrics of their own, because there are more than {QUEUE_STATS_MAX}."
    );
    out.gauge("tenure_queues_left_out", &help, &[], stats.queues_left_out as f64);

    let help = "Jobs delivered to workers.";
    out.counter("tenure_job_deliveries_total", help, &[], counters.deliveries as f64);
    let help = "Jobs delivered to workers again.";
    out.counter("tenure_job_redeliveries_total", help, &[], counters.redeliveries as f64);

    for (outcome, count) in BEGIN_OUTCOMES.iter().zip(counters.begins) {
        let help = "Attempts to begin under an idempotency key, by result.";
        out.counter("tenure_idempotency_begins_total", help, &[("outcome", outcome)], count as f64);
    }
    let help = "Idempotency records whose outcome is unknown, and that need a decision.";
    out.gauge("tenure_idempotency_undecided", help, &[], stats.unknown_outcomes as f64);
    let help = "Undecided records that block their callers. A late retry may repeat the others.";
    out.gauge("tenure_idempotency_blocking", help, &[], stats.blocking_outcomes as f64);

    for (kind, count) in stats.crashes {
        let help = "Services and elections whose last process has crashed, and has not returned.";
        out.gauge("tenure_crashed", help, &[("kind", kind)], count as f64);
    }

    for kind in FENCED_KINDS {
        let count = counters.fenced.get(kind).copied().unwrap_or(0);
        let help = "Requests refused because of a stale token, by the kind of object.";
        out.counter("tenure_fenced_total", help, &[("kind", kind)], count as f64);
    }

    let waits = HistogramSnapshot {
        bounds: WAIT_BOUNDS_MS.map(seconds).into(),
        counts: counters.lock_waits.counts.into(),
        sum: seconds(counters.lock_waits.sum_ms),
    };
    out.histogram(
        "tenure_lock_wait_seconds",
        "How long callers waited for the locks that they got.",
        &[],
        &waits,
    );
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

/// What the state contains, and how much memory and disk it takes.
fn storage(out: &mut Exposition, stats: &MemberStats) {
    let Some(status) = &stats.status else { return };
    etcd_database(out, stats);
    memory_use(out, stats, status);
    object_counts(out, stats);
    disk_use(out, status);
}

/// The size and the revisions of the state, under etcd's names.
fn etcd_database(out: &mut Exposition, stats: &MemberStats) {
    let MemberStats { memory, counts, .. } = stats;

    // Both database size metrics report the bytes that count towards the quota. They exclude the
    // log on disk, whose size changes with every snapshot: alerts would mistake that for a database
    // that needs defragmentation.
    let help = "Total size of the underlying database physically allocated in bytes.";
    out.gauge("etcd_mvcc_db_total_size_in_bytes", help, &[], memory.used as f64);
    let help = "Total size of the underlying database logically in use in bytes.";
    out.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", help, &[], memory.used as f64);
    let help = "Current backend storage quota size in bytes.";
    out.gauge("etcd_server_quota_backend_bytes", help, &[], memory.hard as f64);

    out.gauge("etcd_debugging_mvcc_keys_total", "Total number of keys.", &[], counts.keys as f64);
    let help = "The current revision of store.";
    out.gauge("etcd_debugging_mvcc_current_revision", help, &[], stats.revision as f64);
    let help = "The revision of the last compaction in store.";
    out.gauge("etcd_debugging_mvcc_compact_revision", help, &[], stats.compacted as f64);
}

/// The memory that the state takes, and how close it is to its limits.
fn memory_use(out: &mut Exposition, stats: &MemberStats, status: &Status) {
    let memory = &stats.memory;
    out.gauge("tenure_memory_used_bytes", "Bytes of state as accounted.", &[], memory.used as f64);
    out.gauge(
        "tenure_memory_history_bytes",
        "Bytes that compaction could free.",
        &[],
        memory.history as f64,
    );
    out.gauge(
        "tenure_memory_limit_bytes",
        "The value of --memory-hard-limit.",
        &[],
        memory.hard as f64,
    );
    for (kind, bytes) in stats.memory_by_kind {
        out.gauge(
            "tenure_memory_kind_bytes",
            "Bytes of state by the kind of data.",
            &[("kind", kind)],
            bytes as f64,
        );
    }

    let help = "0: normal. 1: filling up. 2: new data is refused. 3: new sessions and locks are \
        refused too.";
    out.gauge("tenure_memory_level", help, &[], f64::from(memory.level() as u8));
    if let Some(seconds) = status.memory_full_in_s {
        let help = "Estimated time until new data is refused or, after that, sessions and locks. \
            Absent without growth.";
        out.gauge("tenure_memory_full_in_seconds", help, &[], seconds as f64);
    }

    let is_full = status
        .alarms
        .iter()
        .any(|alarm| matches!(alarm, tenure_replica::Alarm::RequestIdsFull { .. }));
    out.gauge(
        "tenure_request_ids_full",
        "Whether the table of request ids is full.",
        &[],
        f64::from(u8::from(is_full)),
    );
}

/// The numbers of sessions, locks, waiters, deadlocks and remembered requests.
fn object_counts(out: &mut Exposition, stats: &MemberStats) {
    let counts = &stats.counts;
    out.gauge("tenure_sessions", "Live sessions and leases.", &[], counts.sessions as f64);
    out.gauge("tenure_locks_held", "Held locks.", &[], counts.locks_held as f64);
    out.gauge("tenure_lock_waiters", "Waiters of all locks.", &[], counts.lock_waiters as f64);
    let help =
        "Calls that are waiting for anything, such as a lock, a job or another caller's result.";
    out.gauge("tenure_waiters", help, &[], counts.waiters as f64);

    let locks = &stats.lock_counts;
    let help = "Waits for locks that were refused because of a deadlock.";
    out.counter("tenure_lock_deadlocks_total", help, &[], locks.deadlocks as f64);
    let help = "Searches for deadlocks that gave up because there was too much to check.";
    out.counter(
        "tenure_lock_deadlock_searches_given_up_total",
        help,
        &[],
        locks.searches_given_up as f64,
    );

    out.gauge(
        "tenure_remembered_requests",
        "Requests whose responses are remembered.",
        &[],
        counts.requests as f64,
    );
}

/// The files in the data directory, and their background verification.
fn disk_use(out: &mut Exposition, status: &Status) {
    let on_disk = (status.log_file_bytes + status.snapshot_bytes + status.record_file_bytes) as f64;
    out.gauge(
        "tenure_disk_used_bytes",
        "Bytes of the log, the newest snapshot and the record files.",
        &[],
        on_disk,
    );
    out.gauge(
        "tenure_idempotency_archived",
        "Finished idempotency records that are in record files.",
        &[],
        status.archived_records as f64,
    );
    let bytes = status.record_file_bytes as f64;
    out.gauge("tenure_idempotency_file_bytes", "Bytes of the record files.", &[], bytes);
    out.gauge(
        "tenure_disk_free_bytes",
        "Free space on the disk of the data directory.",
        &[],
        status.disk_free as f64,
    );

    let help = "Bytes of the data directory that were reread and verified in the background.";
    out.counter("tenure_scrubbed_bytes_total", help, &[], status.scrubbed_bytes as f64);
    let help = "Damaged or missing files that this member has repaired.";
    out.counter("tenure_repaired_files_total", help, &[], status.repaired_files as f64);

    out.gauge("tenure_log_segments", "Files of the log.", &[], status.log_segments as f64);
    out.gauge(
        "tenure_snapshot_index",
        "Log index of the newest snapshot.",
        &[],
        status.snapshot_index as f64,
    );
}
