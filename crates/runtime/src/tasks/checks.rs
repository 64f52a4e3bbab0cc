//! Active health checks: one scheduler runs the probes (`probes.rs`) for two sources of checks.
//!
//! Each check has its own task, which probes once per interval and reports only changes.
//! Probes are spread over their intervals, and each ends with its timeout. At most `PROBES_MAX`
//! probes of a source run at once, and `probe_slots.rs` shares these slots among users. A passing
//! check whose probe cannot run becomes a warning. It does not become critical, which would end
//! sessions and remove services only because the prober is busy.
//!
//! - Instances in the native registry are probed by the leader. A result names the term and the
//!   registration, so it changes nothing if either has ended. A new leader begins within
//!   `CHECK_EVERY`, and counts failures and successes from zero.
//! - Consul's checks are probed by the leader if they were registered at a member, and otherwise by
//!   the agent of their node.
//!
//! `probe_targets.rs` decides which addresses may be probed. `--no-active-checks` disables all
//! probes of a member.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_machine::consul::{
    AgentOp, CatalogCheck, CheckResult, CheckRunner, ConsulOp, ConsulWrite, TableIndex,
};
use tenure_machine::{
    Health, Machine, NamespaceId, Op, ProbeResult, ProbedInstance, Revision, Txn,
};
use tenure_replica::is_loopback;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::probes::{Probe, ProbeOutcome, ProbeStep};
use crate::Context;
use crate::driver::handle::{Consistency, View};
use crate::limits::probe_slots::{ProbeSlot, ProbeSlots};
use crate::limits::probe_targets::{ClusterPorts, ProbePolicy, cluster_ports};

/// How often a member looks for new and removed checks.
const CHECK_EVERY: Duration = Duration::from_millis(200);
const PROBES_MAX: usize = 256;
/// A probe counts as not run if it waits for a slot for this long, and for its whole interval.
const SLOT_WAIT_MIN: Duration = Duration::from_secs(5);
/// A check that is not passing is first probed within this time, so that a new instance is listed
/// quickly.
const FIRST_PROBE_WITHIN: Duration = Duration::from_millis(500);
/// The limit of Go's HTTP client, and so of Consul.
const REDIRECTS_MAX: usize = 10;
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of instances that one query reads.
const PAGE: usize = 1_000;

/// Runs the health checks assigned to this member until the server stops. `own_ports` are the
/// member's TCP ports. Unless `is_active`, no probe runs, and so no probed check stays passing.
pub async fn run(context: Context, own_ports: Vec<u16>, is_active: bool) {
    let ports = ClusterPorts::new(own_ports);
    tokio::join!(
        run_instance_checks(&context, &ports, is_active),
        run_consul_checks(&context, &ports, is_active)
    );
}

/// True if the members run on several machines, so that a loopback address means a different
/// machine to each.
pub fn is_multi_host(machine: &Machine) -> bool {
    let members = || machine.members().filter(|member| member.is_live());
    members().count() > 1 && members().any(|member| !is_loopback(&member.peer))
}

// ---- The scheduler ----

/// A health check to schedule. Implemented for native registry instances and for Consul checks.
pub trait Check: Send + Sync + 'static {
    /// Identifies a check. If the key changes, the check is restarted.
    type Key: Eq + Hash;
    /// The maximum random reduction of the delay between probes, as a fraction of the interval.
    const JITTER: f64;

    fn key(&self) -> Self::Key;

    /// The check's current result in the replicated state.
    fn stored(&self) -> CheckResult;

    fn probe(&self) -> Option<Arc<Probe>>;

    /// The name of the check's service. Without logins, the slots are shared among services.
    fn service(&self) -> &str;

    /// The addresses to which the probe may connect. A host name is resolved again for each probe.
    fn resolve(
        &self,
        probe: &Probe,
        policy: &ProbePolicy,
        user: &Arc<str>,
    ) -> impl Future<Output = Result<Vec<IpAddr>, String>> + Send;

    /// Returns the result to report, if any. `streak` is the number of consecutive successes or
    /// failures, including this outcome.
    fn evaluate(
        probe: &Probe,
        outcome: ProbeOutcome,
        streak: u16,
        stored: &CheckResult,
    ) -> Option<CheckResult>;
}

/// A callback that reports a check's new result. A failed report is retried after the next probe.
pub type Reporter<C> = Box<dyn Fn(&C, CheckResult) -> BoxFuture<'static, ()> + Send + Sync>;

/// Runs the health checks from one source: the native registry or Consul.
pub struct Scheduler<C: Check> {
    prober: Arc<Prober<C>>,
    /// Sends the stored result to the task of each check. Dropping the sender cancels the task.
    tasks: HashMap<C::Key, watch::Sender<CheckResult>>,
}

/// The state that the tasks of a scheduler share.
struct Prober<C> {
    policy: ProbePolicy,
    ports: Arc<ClusterPorts>,
    /// `None` if probes are turned off.
    slots: Option<Arc<ProbeSlots>>,
    report: Reporter<C>,
    /// An agent trusts no result from before its start, because its machine may have rebooted.
    is_of_agent: bool,
}

impl<C: Check> Scheduler<C> {
    fn new(
        policy: ProbePolicy,
        ports: Arc<ClusterPorts>,
        is_active: bool,
        report: Reporter<C>,
    ) -> Self {
        let slots = is_active.then(|| ProbeSlots::new(PROBES_MAX));
        Self {
            prober: Arc::new(Prober { policy, ports, slots, report, is_of_agent: false }),
            tasks: HashMap::new(),
        }
    }

    /// Replaces the set of running health checks with the given one.
    pub fn update(&mut self, checks: Vec<C>) {
        let mut old_tasks = std::mem::take(&mut self.tasks);
        for check in checks {
            let key = check.key();
            let stored = check.stored();
            let task = old_tasks.remove(&key).unwrap_or_else(|| self.spawn(check));
            task.send_replace(stored);
            self.tasks.insert(key, task);
        }
    }

    fn spawn(&self, check: C) -> watch::Sender<CheckResult> {
        let (sender, stored) = watch::channel(check.stored());
        let prober = self.prober.clone();
        let mut changes = stored.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = async { while changes.changed().await.is_ok() {} } => {}
                () = prober.probe_regularly(check, stored) => {}
            }
        });
        sender
    }
}

impl<C: Check> Prober<C> {
    /// The task of one check: probes once per interval, and reports the results that differ from
    /// `stored`, its result in the state.
    async fn probe_regularly(&self, check: C, stored: watch::Receiver<CheckResult>) {
        let Some(probe) = check.probe() else { return };
        // Probe slots are shared fairly among users. Without a user, the service counts as one.
        let user: Arc<str> =
            if probe.user.is_empty() { check.service() } else { &probe.user }.into();

        // Spread the first probes over the interval. But probe soon if the check does not pass, or
        // if this is an agent, whose machine may have rebooted since the stored result.
        let can_wait = stored.borrow().status == Health::Passing && !self.is_of_agent;
        let delay_max =
            if can_wait { probe.interval } else { probe.interval.min(FIRST_PROBE_WITHIN) };
        sleep(random_part(delay_max)).await;

        let mut streak = Streak::default();
        let mut last_report = None;
        loop {
            let slot = self.wait_for_slot(&check, &probe, &user, &stored).await;
            let attempt = self.probe_once(&check, &probe, &user).await;
            drop(slot);

            // A status changes only after enough successes, or failures, in a row.
            let length = streak.count(&attempt.outcome);
            let stored_result = stored.borrow().clone();
            let result = self.result_to_report(
                &probe,
                attempt,
                length,
                &stored_result,
                last_report.as_ref(),
            );
            if result.is_some() {
                last_report = result.clone();
            }
            self.report(&check, result).await;

            // An agent probes again at once if the cluster has discarded its result.
            tokio::select! {
                () = sleep(probe.interval - random_part(probe.interval.mul_f64(C::JITTER))) => {}
                Some(()) = discarded(stored.clone()), if self.is_of_agent => {}
            }
        }
    }

    /// Runs one probe with its redirects, within the probe's timeout.
    async fn probe_once(&self, check: &C, probe: &Arc<Probe>, user: &Arc<str>) -> ProbeAttempt {
        let mut has_target = false;
        let probing = async {
            let ips = check.resolve(probe, &self.policy, user).await?;
            let mut next = probe.clone();
            for _ in 0..=REDIRECTS_MAX {
                // A redirect may change the port, which must not belong to a member or an agent.
                let targets = self.ports.check(&ips, next.port, user).await?;
                has_target = true;
                match next.run(&targets).await? {
                    ProbeStep::Done(health) => return Ok(health),
                    ProbeStep::Redirect(probe) => next = probe.into(),
                }
            }
            Err("HTTP: too many redirects".to_owned())
        };

        let timeout_error = |_| Err(format!("no response within {} ms", probe.timeout.as_millis()));
        let outcome = timeout(probe.timeout, probing).await.unwrap_or_else(timeout_error);
        ProbeAttempt { outcome, has_target }
    }

    /// The result to report after a probe, or `None` if there is nothing new.
    fn result_to_report(
        &self,
        probe: &Probe,
        attempt: ProbeAttempt,
        streak: u16,
        stored: &CheckResult,
        last_report: Option<&CheckResult>,
    ) -> Option<CheckResult> {
        let ProbeAttempt { outcome, has_target } = attempt;
        let not_run_reason = if has_target { None } else { outcome.as_ref().err().cloned() };

        // Compare with the newest result. That may be the last report, because the state may keep
        // an older output for a while if the status is the same.
        let newest = match last_report {
            Some(report) if report.status == stored.status && !stored.output.is_empty() => report,
            _ => stored,
        };
        if let Some(result) = C::evaluate(probe, outcome.clone(), streak, newest) {
            return Some(result);
        }

        // An agent also responds from reports that have not reached the state, so it must correct
        // those too.
        if self.is_of_agent
            && let Some(report) = last_report
            && report.status != stored.status
            && let Some(result) = C::evaluate(probe, outcome, streak, report)
        {
            return Some(result);
        }

        not_run_result(&not_run_reason?, stored)
    }

    /// Waits for a slot. If that takes too long, reports that the check is not being run.
    async fn wait_for_slot(
        &self,
        check: &C,
        probe: &Probe,
        user: &Arc<str>,
        stored: &watch::Receiver<CheckResult>,
    ) -> ProbeSlot {
        let Some(slots) = &self.slots else {
            loop {
                let result = not_run_result("the member has --no-active-checks", &stored.borrow());
                self.report(check, result).await;
                sleep(probe.interval).await;
            }
        };
        let mut slot = pin!(slots.acquire(user));
        loop {
            if let Ok(slot) = timeout(probe.interval.max(SLOT_WAIT_MIN), &mut slot).await {
                return slot;
            }
            let result = not_run_result("too many other probes are running", &stored.borrow());
            self.report(check, result).await;
        }
    }

    async fn report(&self, check: &C, result: Option<CheckResult>) {
        if let Some(result) = result {
            let _ = timeout(REPORT_TIMEOUT, (self.report)(check, result)).await;
        }
    }
}

/// Waits until the cluster discards the result of an agent's check, because the agent was away.
async fn discarded(mut stored: watch::Receiver<CheckResult>) -> Option<()> {
    stored.wait_for(|result| !result.output.is_empty()).await.map(drop).ok()?;
    stored.wait_for(|result| result.output.is_empty()).await.map(drop).ok()
}

/// The result to report, if any, for a check whose probe could not run.
fn not_run_result(reason: &str, stored: &CheckResult) -> Option<CheckResult> {
    let output = format!("the check could not run: {reason}").into();
    (stored.status == Health::Passing).then_some(CheckResult { status: Health::Warning, output })
}

struct ProbeAttempt {
    outcome: ProbeOutcome,
    /// False if the probe has failed before it had an address to which it may connect.
    has_target: bool,
}

/// Consecutive successes, or consecutive failures.
#[derive(Default)]
struct Streak {
    is_success: bool,
    length: u16,
}

impl Streak {
    fn count(&mut self, outcome: &ProbeOutcome) -> u16 {
        self.length =
            if self.is_success == outcome.is_ok() { self.length.saturating_add(1) } else { 1 };
        self.is_success = outcome.is_ok();
        self.length
    }
}

fn random_part(whole: Duration) -> Duration {
    whole / 65_536 * (getrandom::u32().unwrap_or(0) % 65_536)
}

/// Proposes a health check's result. A failed proposal is retried after the next probe.
fn propose(context: &Context, txn: Txn) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move { drop(context.write(txn).await) })
}

/// Reads the ports of members and agents. Returns false if the query was refused. New checks must
/// start after this, because they may name a port that is just as new.
async fn update_ports(context: &Context, ports: &ClusterPorts) -> bool {
    let listed = context.query(Consistency::Stale, |view| cluster_ports(view.machine, None)).await;
    listed.map(|listed| ports.update(listed)).is_ok()
}

// ---- Instances in the native registry ----

struct InstanceCheck {
    key: InstanceKey,
    probe: Option<Arc<Probe>>,
    stored: CheckResult,
}

/// One registration of an instance, as probed in one term.
#[derive(Clone, PartialEq, Eq, Hash)]
struct InstanceKey {
    namespace: NamespaceId,
    service: Box<str>,
    instance: Box<str>,
    token: Revision,
    term: u64,
    is_multi_host: bool,
}

impl Check for InstanceCheck {
    type Key = InstanceKey;
    const JITTER: f64 = 0.1;

    fn key(&self) -> InstanceKey {
        self.key.clone()
    }

    fn stored(&self) -> CheckResult {
        self.stored.clone()
    }

    fn probe(&self) -> Option<Arc<Probe>> {
        self.probe.clone()
    }

    fn service(&self) -> &str {
        &self.key.service
    }

    async fn resolve(
        &self,
        probe: &Probe,
        policy: &ProbePolicy,
        user: &Arc<str>,
    ) -> Result<Vec<IpAddr>, String> {
        Ok(vec![policy.find(&probe.host, self.key.is_multi_host, user).await?])
    }

    fn evaluate(
        probe: &Probe,
        outcome: ProbeOutcome,
        streak: u16,
        stored: &CheckResult,
    ) -> Option<CheckResult> {
        let is_critical = stored.status == Health::Critical;
        let (status, reason) = match outcome {
            Ok(_) if is_critical && streak < probe.successes => return None,
            Ok(Health::Warning) => (Health::Warning, "it reports too many requests".to_owned()),
            Ok(status) => (status, String::new()),
            Err(_) if streak < probe.failures.1 => return None,
            Err(reason) => (Health::Critical, reason),
        };
        // A critical instance keeps its original failure reason, unless it was critical only
        // because it had never been probed.
        let is_new = is_critical && &*stored.output == tenure_machine::NOT_CHECKED;
        (status != stored.status || is_new).then(|| CheckResult { status, output: reason.into() })
    }
}

/// What the checks of instances depend on. The leader reads them again when this changes.
#[derive(Clone, Copy, PartialEq)]
struct InstanceChecksVersion {
    term: u64,
    is_multi_host: bool,
    probes: u64,
}

/// Probes the registered instances while this member is the leader. If a query is refused, the
/// checks keep running: the state machine rejects results from an old term anyway.
async fn run_instance_checks(context: &Context, ports: &Arc<ClusterPorts>, is_active: bool) {
    let writer = context.clone();
    let report: Reporter<InstanceCheck> =
        Box::new(move |check, CheckResult { status: health, output: reason }| {
            let InstanceKey { namespace, service, instance, token, term, .. } = check.key();
            tracing::debug!(
                %service, %instance, ?health, %reason,
                "a probe changes the health of an instance"
            );
            let probed = ProbeResult { service, instance, token, term, health, reason };
            propose(&writer, Txn { namespace, ..Txn::of(Op::Probed(Box::new(probed))) })
        });
    let policy = context.settings.probe_targets.clone();
    let mut scheduler = Scheduler::new(policy, ports.clone(), is_active, report);

    // Reload the checks whenever their version changes. It is `None` on a follower, which runs
    // none.
    let mut running_version = None;
    while !context.is_stopping() {
        let query = |View { machine, member, .. }: &View<'_>| {
            if !member.is_leader() {
                return None;
            }
            let (_, term) = member.leader();
            Some(InstanceChecksVersion {
                term,
                is_multi_host: is_multi_host(machine),
                probes: machine.probes_version(),
            })
        };
        let version = context.query(Consistency::Stale, query).await.unwrap_or(running_version);

        if version != running_version {
            let checks = match version {
                Some(version) => read_instances(context, version.term, version.is_multi_host).await,
                None => Some(Vec::new()),
            };
            if let Some(checks) = checks {
                // No new check may start before the ports that it must avoid are known.
                let knows_ports = update_ports(context, ports).await;
                if knows_ports {
                    scheduler.update(checks);
                    running_version = version;
                }
            }
        }

        sleep(CHECK_EVERY).await;
    }
}

/// Reads all instances to be probed. Returns `None` if a query was refused.
async fn read_instances(
    context: &Context,
    term: u64,
    is_multi_host: bool,
) -> Option<Vec<InstanceCheck>> {
    let mut checks = Vec::new();
    let mut after = None;
    loop {
        let query = move |view: &View<'_>| view.machine.probed_instances(after.as_ref(), PAGE);
        let page = context.query(Consistency::Stale, query).await.ok()?;
        after = page.get(PAGE - 1).cloned();
        checks.extend(page.into_iter().map(
            |ProbedInstance { namespace, service, id, instance }| InstanceCheck {
                key: InstanceKey {
                    namespace,
                    service,
                    instance: id,
                    token: instance.token,
                    term,
                    is_multi_host,
                },
                probe: Probe::of_instance(&instance.spec, &instance.user).map(Arc::new),
                stored: CheckResult { status: instance.checked, output: instance.reason },
            },
        ));
        if after.is_none() {
            return Some(checks);
        }
    }
}

// ---- Consul's checks ----

/// A check in Consul's catalog that this process has to run.
pub struct ConsulCheck {
    pub node: Box<str>,
    pub id: Box<str>,
    /// The name of the check's service. Empty for a node's own check.
    pub service: Box<str>,
    pub token: u64,
    pub result: CheckResult,
    pub details: Box<str>,
}

impl Check for ConsulCheck {
    type Key = (Box<str>, Box<str>, u64);
    const JITTER: f64 = 0.0;

    fn key(&self) -> Self::Key {
        (self.node.clone(), self.id.clone(), self.token)
    }

    fn stored(&self) -> CheckResult {
        self.result.clone()
    }

    fn probe(&self) -> Option<Arc<Probe>> {
        Probe::of_details(&self.details).map(Arc::new)
    }

    fn service(&self) -> &str {
        &self.service
    }

    async fn resolve(
        &self,
        probe: &Probe,
        policy: &ProbePolicy,
        user: &Arc<str>,
    ) -> Result<Vec<IpAddr>, String> {
        // The checks in a member's own files come from its operator.
        let policy = if *probe.user == *tenure_machine::SYSTEM && probe.caller.is_none() {
            &everywhere()
        } else {
            policy
        };
        policy.find_for(&probe.host, probe.caller, user).await
    }

    fn evaluate(
        probe: &Probe,
        outcome: ProbeOutcome,
        streak: u16,
        stored: &CheckResult,
    ) -> Option<CheckResult> {
        let (status, detail) = match outcome {
            Ok(Health::Warning) if streak >= probe.successes => {
                (Health::Warning, "HTTP status 429".to_owned())
            }
            Ok(status) if streak >= probe.successes => (status, "success".to_owned()),
            Err(reason) if streak >= probe.failures.1 => (Health::Critical, reason),
            Err(reason) if streak >= probe.failures.0 => (Health::Warning, reason),
            _ => return None,
        };
        let output =
            format!("{} {}:{}: {detail}", probe.protocol.name(), probe.host, probe.port).into();
        Some(CheckResult { status, output }).filter(|result| result != stored)
    }
}

impl Scheduler<ConsulCheck> {
    /// Creates the scheduler for an agent. Only local programs can register checks there, so they
    /// may name any target except `ports`.
    pub fn of_agent(ports: Arc<ClusterPorts>, report: Reporter<ConsulCheck>) -> Self {
        let prober = Prober {
            policy: everywhere(),
            ports,
            slots: Some(ProbeSlots::new(PROBES_MAX)),
            report,
            is_of_agent: true,
        };
        Self { prober: Arc::new(prober), tasks: HashMap::new() }
    }
}

fn everywhere() -> ProbePolicy {
    ProbePolicy::new(&["0.0.0.0/0".to_owned(), "::/0".to_owned()]).expect("these are networks")
}

/// Runs the checks of this member's own node and, while it is the leader, the checks that are
/// assigned to the leader.
async fn run_consul_checks(context: &Context, ports: &Arc<ClusterPorts>, is_active: bool) {
    let writer = context.clone();
    let report: Reporter<ConsulCheck> = Box::new(move |check, result| {
        let request =
            AgentOp::Probed { check: check.id.clone(), token: Revision(check.token), result };
        let write = ConsulWrite::of(ConsulOp::Agent { node: check.node.clone(), request });
        propose(&writer, Txn::of(Op::Consul(write)))
    });
    let policy = context.settings.probe_targets.clone();
    let mut scheduler = Scheduler::new(policy, ports.clone(), is_active, report);

    // A version is whether this member leads, and the index of the catalog's last change.
    let mut running_version = (false, 0);
    while !context.is_stopping() {
        // Read the checks only if this member's role or the catalog has changed.
        let settings = context.settings.clone();
        let query = move |View { machine, member, .. }: &View<'_>| {
            let is_leader = member.is_leader();
            let version = (is_leader, machine.table_index(TableIndex::CATALOG));
            if version == running_version {
                return None;
            }

            let is_ours = |check: &&Arc<CatalogCheck>| match check.spec.runner {
                CheckRunner::Leader => is_leader,
                CheckRunner::Agent => check.node.eq_ignore_ascii_case(&settings.name),
                CheckRunner::External | CheckRunner::Ttl(_) => false,
            };
            let checks: Vec<_> = machine.consul_objects().filter(is_ours).cloned().collect();
            Some((version, checks))
        };
        let update = context.expensive_query(Consistency::Stale, query).await;

        // No new check may start before the ports that it must avoid are known.
        let knows_ports = update_ports(context, ports).await;
        if knows_ports && let Ok(Some((version, checks))) = update {
            running_version = version;
            let checks = checks.iter().map(|check| ConsulCheck {
                node: check.node.clone(),
                id: check.spec.id.clone(),
                service: check.service_name.clone(),
                token: check.token.0,
                result: check.result.clone(),
                details: check.spec.details.clone(),
            });
            scheduler.update(checks.collect());
        }

        sleep(CHECK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use tenure_wire::tenure::v1::{self, service_check::Kind};

    use super::*;

    /// Evaluates the outcomes of an instance that needs three failures or two successes in a row.
    fn evaluator() -> impl FnMut(ProbeOutcome, &(Health, &str)) -> Option<(Health, String)> {
        let check = v1::ServiceCheck {
            kind: Some(Kind::Tcp(v1::TcpProbe {})),
            failures_before_critical: Some(3),
            success_before_passing: Some(2),
            ..Default::default()
        };
        let probe = Probe::of_instance(
            &v1::ServiceInstance { check: Some(check), ..Default::default() },
            "",
        )
        .unwrap();
        let mut streak = Streak::default();
        move |outcome, &(status, reason)| {
            let length = streak.count(&outcome);
            let stored = CheckResult { status, output: reason.into() };
            InstanceCheck::evaluate(&probe, outcome, length, &stored)
                .map(|result| (result.status, result.output.into()))
        }
    }

    #[test]
    fn only_transitions_are_proposed() {
        let mut up = evaluator();
        let passing = (Health::Passing, "");
        let failed = || Err("refused".to_owned());
        assert_eq!(up(Ok(Health::Passing), &passing), None);
        assert_eq!(up(failed(), &passing), None);
        assert_eq!(up(failed(), &passing), None);
        // A success in between resets the failure count.
        assert_eq!(up(Ok(Health::Passing), &passing), None);
        assert_eq!((up(failed(), &passing), up(failed(), &passing)), (None, None));
        assert_eq!(up(failed(), &passing), Some((Health::Critical, "refused".to_owned())));
        let mut down = evaluator();
        let critical = (Health::Critical, "refused");
        assert_eq!(down(Ok(Health::Passing), &critical), None);
        assert_eq!(down(Ok(Health::Passing), &critical), Some((Health::Passing, String::new())));
        assert!(matches!(down(Ok(Health::Warning), &passing), Some((Health::Warning, _))));
    }

    #[test]
    fn an_instance_that_was_never_up_gets_its_reason_once() {
        let mut new = evaluator();
        let unchecked = (Health::Critical, tenure_machine::NOT_CHECKED);
        let failed = || Err("refused".to_owned());
        assert_eq!((new(failed(), &unchecked), new(failed(), &unchecked)), (None, None));
        assert_eq!(new(failed(), &unchecked), Some((Health::Critical, "refused".to_owned())));
        assert_eq!(new(Err("no route".to_owned()), &(Health::Critical, "refused")), None);
    }
}
