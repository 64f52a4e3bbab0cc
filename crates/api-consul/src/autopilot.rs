//! Removes the servers of `consul agent` that have left or died, and serves `/v1/operator`.
//!
//! A reboot or a partition looks like a death. So the leader removes a server only while enough
//! healthy voters remain, and a server that returns rejoins by itself. A
//! cluster of the size that `bootstrap_expect` names therefore never changes.
//!
//! `consul leave` marks the server's node, and then checks that the unmarked voters are a majority.
//! Of several servers that leave at once, the last one sees the marks of all others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde_json::{Value, json};
use tenure_machine::consul::{CatalogVerb, CheckResult, ConsulOp, SERF_CHECK};
use tenure_machine::{ForkState, Health, Kind, MemberId, MemberRole, Op};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::View;
use tenure_runtime::membership::{CHANGE_TIMEOUT, change, check_quorum_without, is_removed, wait_until};
use tokio::time::{Instant, sleep};

use crate::api::{ConsulApi, ConsulError, LEFT_META, new_uuid, node_id};
use crate::call::{Call, HandlerResult, Payload};

const INTERVAL: Duration = Duration::from_millis(250);
/// For how many checks in a row a server must be absent to count as dead: ten seconds. They are
/// counted, so that a leader that was frozen does not blame the others.
const DEAD_CHECKS: u32 = 40;
/// Fewer voters tolerate no failure.
const VOTERS_MIN: usize = 3;
/// How long a leave waits for the removal of other servers.
const LEAVE_WAIT: Duration = Duration::from_secs(15);

/// A member, as this one sees it.
#[derive(Clone, Debug, Default)]
struct Server {
    id: u64,
    name: String,
    node_id: String,
    peer: String,
    is_leader: bool,
    votes: bool,
    is_connected: bool,
    /// Whether it keeps up with the leader, and is neither leaving nor being removed.
    is_healthy: bool,
    has_left: bool,
    /// Whether it has started, is meant to vote, and has no writes that the others lack.
    is_removable: bool,
    last_index: u64,
    /// How long ago it sent its last message.
    silence: Duration,
}

fn servers(view: &View<'_>) -> Vec<Server> {
    let status = view.member.status();
    let all = status.members.iter().map(|peer| {
        let (record, node) = (&peer.record, view.machine.catalog_node(&peer.record.name));
        let details: Option<Value> = node.and_then(|it| serde_json::from_str(&it.spec.details).ok());
        let (has_left, is_own) =
            (details.is_some_and(|it| it["Meta"][LEFT_META] == "true"), record.id == status.member);
        Server {
            id: record.id.0,
            name: record.name.to_string(),
            node_id: node.map_or_else(|| node_id(record.id.0), |it| it.spec.id.to_string()),
            peer: record.peer.to_string(),
            is_leader: status.leader == Some(record.id),
            votes: status.voters.contains(&record.id),
            is_connected: peer.is_connected || is_own,
            is_healthy: (peer.is_connected || is_own) && peer.is_synced && record.is_live() && !has_left,
            has_left,
            silence: if is_own {
                Duration::ZERO
            } else {
                peer.last_contact_ms.map_or(Duration::MAX, Duration::from_millis)
            },
            is_removable: record.role == MemberRole::Voter && record.has_registered() && record.fork == ForkState::None,
            last_index: if is_own { status.last_index } else { peer.stats.as_ref().map_or(0, |it| it.last_index) },
        }
    });
    all.collect()
}

/// What the leader must write so that the services of removed servers are no longer listed as
/// healthy. A node keeps passing if its session ended while it was a member.
fn failures_of_removed_nodes(View { machine, member, .. }: &View<'_>) -> Vec<ConsulOp> {
    let removed = machine.members().filter(|it| member.is_leader() && !it.is_live());
    let failures = removed.filter_map(|old| {
        let node = machine.catalog_node(&old.name).filter(|it| it.is_member() && !it.is_attached)?.spec.name.clone();
        let spec =
            machine.catalog_check(&node, SERF_CHECK).filter(|it| it.result.status == Health::Passing)?.spec.clone();
        let result = CheckResult { status: Health::Critical, output: "Server was removed".into() };
        let is_back = machine.members().any(|it| it.is_live() && it.name == old.name);
        (!is_back).then_some(ConsulOp::Check { verb: CatalogVerb::Set(None), node, spec, result })
    });
    failures.collect()
}

/// The numbers of healthy voters other than `without`, and of all voters.
fn count_voters(all: &[Server], without: u64) -> (usize, usize) {
    let voters = all.iter().filter(|it| it.votes);
    (voters.clone().filter(|it| it.is_healthy && it.id != without).count(), voters.count())
}

/// How many healthy voters must remain. `expects` has each `bootstrap_expect`, by the server's
/// name.
fn voters_needed(all: &[Server], expects: &BTreeMap<String, usize>) -> usize {
    all.iter().filter(|it| it.is_healthy).filter_map(|it| expects.get(&it.name).copied()).fold(VOTERS_MIN, usize::max)
}

/// For how many checks each server has been absent.
#[derive(Default)]
struct Absences(BTreeMap<u64, u32>);

impl Absences {
    /// Counts a check, and returns the server to remove. A member that is not in `expects` does not
    /// run as `consul agent`, and could not rejoin.
    fn check<'a>(&mut self, all: &'a [Server], expects: &BTreeMap<String, usize>) -> Option<&'a Server> {
        let absent = all.iter().filter(|it| !it.is_connected);
        self.0 = absent.clone().map(|it| (it.id, self.0.get(&it.id).map_or(1, |n| n.saturating_add(1)))).collect();
        // Removing the old id of a server would cancel its rejoin.
        let is_rejoining = |old: &Server| all.iter().any(|it| it.name == old.name && it.is_connected);
        let mut gone = absent.filter(|it| it.has_left || self.0[&it.id] >= DEAD_CHECKS);
        gone.find(|it| it.is_removable && expects.contains_key(&it.name) && !is_rejoining(it))
            .filter(|it| count_voters(all, it.id).0 >= voters_needed(all, expects))
    }
}

impl ConsulApi {
    fn expects(&self) -> BTreeMap<String, usize> {
        let known = self.lan.iter().flat_map(|lan| lan.servers.borrow().clone());
        known.filter_map(|(name, server)| Some((name, server.expect?))).collect()
    }

    /// Removes servers that are gone, whenever this member leads, until the server ends.
    pub async fn run_autopilot(self: Arc<Self>) {
        let (context, mut absences) = (self.context.clone().into_member(), Absences::default());
        loop {
            sleep(INTERVAL).await;
            let of_leader = |view: &View<'_>| if view.member.is_leader() { servers(view) } else { Vec::new() };
            let all = context.query(Consistency::Stale, of_leader).await.unwrap_or_default();
            for op in context.query(Consistency::Stale, failures_of_removed_nodes).await.unwrap_or_default() {
                let _ = Call::own(self.clone()).write(op).await;
            }
            let Some(gone) = absences.check(&all, &self.expects()) else { continue };
            let (id, how) = (MemberId(gone.id), if gone.has_left { "has left" } else { "does not respond" });
            if let Ok(Ok(_)) = change(&context, Op::MemberRemove { id }).await {
                tracing::info!("server {} {how}, and is removed. If it returns, it rejoins", gone.name);
                let _ = wait_until(&context, CHANGE_TIMEOUT, move |status| is_removed(status, id)).await;
            }
        }
    }

    /// Marks this server as having left, unless the others would have no majority.
    pub(crate) async fn leave(self: &Arc<Self>) -> Result<(), ConsulError> {
        let (call, until) = (Call::own(self.clone()), Instant::now() + LEAVE_WAIT);
        loop {
            self.set_left(true).await?;
            let marked = Instant::now();
            let mut all = call.query(Consistency::Linearizable, servers).await?;
            // A server that has just failed still counts as connected. Each speaks up or times out.
            let mut waited = Duration::ZERO;
            while all.iter().any(|it| it.is_healthy && it.silence > waited) && waited < LEAVE_WAIT {
                sleep(INTERVAL).await;
                waited = marked.elapsed();
                all = call.query(Consistency::Stale, servers).await?;
            }
            let (healthy, voters) = count_voters(&all, self.context.identity.member());
            if all.len() == 1 || healthy > voters / 2 {
                return Ok(());
            }
            self.set_left(false).await?;
            let may_improve =
                healthy >= voters_needed(&all, &self.expects()) || all.iter().any(|it| it.is_connected && !it.votes);
            if !may_improve || Instant::now() >= until {
                return Err(ConsulError::internal(format!(
                    "this server stays, because only {healthy} of {voters} voters would remain, which is not a majority. \
                     Start another server first, or shrink the cluster with `consul operator raft remove-peer`. SIGTERM stops this one in any case"
                )));
            }
            // Servers that leave at the same time must take turns.
            sleep(INTERVAL + Duration::from_millis(2 * u64::from(new_uuid()?.bytes[0]))).await;
        }
    }
}

pub(crate) async fn raft_configuration(call: &Call) -> HandlerResult {
    let all = call.query(call.consistency()?, servers).await?;
    let rendered = all.iter().map(|it| {
        json!({
            "ID": it.node_id, "Node": it.name, "Address": it.peer, "Leader": it.is_leader, "Voter": it.votes,
            "ProtocolVersion": "3", "LastIndex": it.last_index,
        })
    });
    call.reply(&json!({"Servers": Value::from_iter(rendered), "Index": 0}))
}

pub(crate) async fn remove_peer(call: &Call) -> HandlerResult {
    let [id, address] = ["id", "address"].map(|name| call.params.get(name));
    let name = id.xor(address).ok_or_else(|| ConsulError::bad_request("specify either ?id or ?address"))?;
    let read = |view: &View<'_>| view.machine.may_manage(view.principal, Kind::Members).map(|()| servers(view));
    let all = call.query(Consistency::Linearizable, read).await??;
    let found = all.iter().find(|it| Some(&*it.node_id) == id || Some(&*it.peer) == address);
    let missing = || ConsulError::internal(format!("{name:?} was not found in the Raft configuration"));
    let id = MemberId(found.ok_or_else(missing)?.id);
    let checked = call.query(Consistency::Stale, move |view| check_quorum_without(&view.member.status(), id)).await?;
    checked.map_err(ConsulError::internal)?;
    change(&call.context, Op::MemberRemove { id }).await??;
    // The removal is committed, and this member may be the removed one.
    let _ = wait_until(&call.context, CHANGE_TIMEOUT, move |status| is_removed(status, id)).await;
    Ok(call.respond(Payload::empty(StatusCode::OK)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter for each server: healthy, behind, new without a vote, absent, left, or absent and
    /// not a `consul agent`.
    fn removes(absences: &mut Absences, states: &str, expect: usize) -> bool {
        let server = |(id, state): (u64, char)| Server {
            id,
            name: format!("{state}{id}"),
            votes: state != 'n',
            is_connected: "hbn".contains(state),
            is_healthy: "hn".contains(state),
            has_left: state == 'l',
            is_removable: true,
            ..Server::default()
        };
        let all: Vec<_> = (1..).zip(states.chars()).map(server).collect();
        let expects = all.iter().filter(|it| !it.name.starts_with('x')).map(|it| (it.name.clone(), expect));
        absences.check(&all, &expects.collect()).is_some()
    }

    #[test]
    fn a_server_is_removed_only_while_enough_healthy_voters_remain() {
        let checks = |states, expect| {
            let mut absences = Absences::default();
            (1..100).find(|_| removes(&mut absences, states, expect))
        };
        assert_eq!([checks("hhhl", 3), checks("hhha", 0)], [Some(1), Some(DEAD_CHECKS)]);
        for (states, expect) in [("hhl", 1), ("hhba", 3), ("hhna", 3), ("hhhhl", 5), ("hhhb", 3), ("hhhx", 3)] {
            assert_eq!(checks(states, expect), None, "{states}");
        }
    }

    #[test]
    fn short_absences_do_not_add_up() {
        let mut absences = Absences::default();
        assert!((1..200).all(|n| !removes(&mut absences, if n % DEAD_CHECKS == 0 { "hhhh" } else { "hhha" }, 3)));
    }
}
