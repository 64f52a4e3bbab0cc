//! Removes the servers of `consul agent` that have left or died, and serves `/v1/operator`.
//!
//! A reboot or a partition looks like a death. So the leader removes a server only while enough
//! healthy voters remain, and a server that returns rejoins by itself. A cluster of the size that
//! `bootstrap_expect` names therefore never shrinks by a guess.
//!
//! # Leaving
//!
//! A server that leaves is no guess. If three healthy voters remain, it removes itself, and runs
//! until its vote is gone. The removal names those voters, and is refused if one of them has been
//! removed meanwhile. So servers that leave together take turns, and the last three keep their
//! votes.
//!
//! `consul leave` also refuses to cost the majority. It marks the server's node, and then counts
//! the unmarked voters. Of several servers that leave at once, the last one sees all marks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde_json::{Value, json};
use tenure_machine::consul::{CatalogVerb, CheckResult, ConsulOp, SERF_CHECK};
use tenure_machine::{ForkState, Health, Kind, MemberId, MemberRole, Op, Remover};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::{RequestError, View};
use tenure_runtime::membership::{
    CHANGE_TIMEOUT, change, check_quorum_without, is_removed, wait_until,
};
use tokio::time::{Instant, sleep, timeout};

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
/// How long a server tries to give up its vote. Noticing a silent server takes five seconds.
const VOTE_WAIT: Duration = Duration::from_secs(9);
/// How long a server that has got a signal tries to mark its node.
const MARK_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What has become of the vote of a server that leaves.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Vote {
    Gone,
    /// The text gives the reason and the consequence.
    Stays(String),
}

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
    is_synced: bool,
    /// Whether its removal is committed, but has not taken effect yet.
    is_being_removed: bool,
    /// Whether it keeps up with the leader, and is neither leaving nor being removed.
    is_healthy: bool,
    has_left: bool,
    /// Whether it has started, is meant to vote, and has no writes that the others lack.
    is_removable: bool,
    last_index: u64,
    /// How long ago it sent its last message.
    silence: Duration,
}

/// Describes each member as a Consul server, from its Raft status and its catalog node.
fn servers(view: &View<'_>) -> Vec<Server> {
    let status = view.member.status();
    let all = status.members.iter().map(|peer| {
        let record = &peer.record;
        let is_own = record.id == status.member;
        let is_connected = peer.is_connected || is_own;

        // A server that leaves puts a mark in its node's metadata.
        let node = view.machine.catalog_node(&record.name);
        let details: Option<Value> =
            node.and_then(|node| serde_json::from_str(&node.spec.details).ok());
        let has_left = details.is_some_and(|details| details["Meta"][LEFT_META] == "true");

        Server {
            id: record.id.0,
            name: record.name.to_string(),
            node_id: node.map_or_else(|| node_id(record.id.0), |node| node.spec.id.to_string()),
            peer: record.peer.to_string(),
            is_leader: status.leader == Some(record.id),
            votes: status.voters.contains(&record.id),
            is_connected,
            is_healthy: is_connected && peer.is_synced && record.is_live() && !has_left,
            has_left,
            is_synced: peer.is_synced,
            is_being_removed: !record.is_live(),
            silence: if is_own {
                Duration::ZERO
            } else {
                peer.last_contact_ms.map_or(Duration::MAX, Duration::from_millis)
            },
            is_removable: record.role == MemberRole::Voter
                && record.has_registered()
                && record.fork == ForkState::None,
            last_index: if is_own {
                status.last_index
            } else {
                peer.stats.as_ref().map_or(0, |stats| stats.last_index)
            },
        }
    });
    all.collect()
}

/// Returns the writes with which the leader fails the liveness checks of removed servers, so that
/// their services are no longer listed as healthy. The end of a member's session does not fail that
/// check by itself.
fn failures_of_removed_nodes(View { machine, member, .. }: &View<'_>) -> Vec<ConsulOp> {
    if !member.is_leader() {
        return Vec::new();
    }

    let removed = machine.members().filter(|record| !record.is_live());
    let failures = removed.filter_map(|old| {
        let node =
            machine.catalog_node(&old.name).filter(|node| node.is_member() && !node.is_attached)?;
        let node = node.spec.name.clone();
        let check = machine
            .catalog_check(&node, SERF_CHECK)
            .filter(|check| check.result.status == Health::Passing)?;

        let spec = check.spec.clone();
        let result = CheckResult { status: Health::Critical, output: "Server was removed".into() };
        let is_back = machine.members().any(|record| record.is_live() && record.name == old.name);
        (!is_back).then_some(ConsulOp::Check { verb: CatalogVerb::Set(None), node, spec, result })
    });
    failures.collect()
}

/// Describes the servers once each healthy one has sent a new message, or after `LEAVE_WAIT`.
/// Without that wait, a server that has just failed would still count as connected.
async fn servers_after_contact(call: &Call) -> Result<Vec<Server>, ConsulError> {
    let started_at = Instant::now();
    let mut all = call.query(Consistency::Linearizable, servers).await?;

    // A silence longer than our wait means that the server has sent nothing since we started.
    let mut waited = Duration::ZERO;
    while all.iter().any(|server| server.is_healthy && server.silence > waited)
        && waited < LEAVE_WAIT
    {
        sleep(INTERVAL).await;
        waited = started_at.elapsed();
        all = call.query(Consistency::Stale, servers).await?;
    }
    Ok(all)
}

/// The numbers of healthy voters other than `without`, and of all voters.
fn count_voters(all: &[Server], without: u64) -> (usize, usize) {
    let voters = all.iter().filter(|server| server.votes);
    let healthy = voters.clone().filter(|server| server.is_healthy && server.id != without);
    (healthy.count(), voters.count())
}

/// How many healthy voters must remain. `expects` has each `bootstrap_expect`, by the server's
/// name.
fn voters_needed(all: &[Server], expects: &BTreeMap<String, usize>) -> usize {
    all.iter()
        .filter(|server| server.is_healthy)
        .filter_map(|server| expects.get(&server.name).copied())
        .fold(VOTERS_MIN, usize::max)
}

/// What a leaving server does next about its vote.
#[derive(Debug, PartialEq, Eq)]
enum LeaveStep {
    /// It removes itself, provided that these voters remain.
    Remove(Vec<MemberId>),
    Wait,
    KeepVote,
    Done,
}

/// Decides the next step for the server `own`, which wants to give up its vote. Only voters that
/// have sent a message `within` that time count, because one that has just failed still looks
/// connected.
fn plan_leave(all: &[Server], own: u64, within: Duration) -> LeaveStep {
    if all.len() == 1 || all.iter().all(|server| server.id != own) {
        return LeaveStep::Done;
    }
    // A removal needs the votes of the servers that are leaving too.
    if all.iter().any(|server| server.is_being_removed) {
        return LeaveStep::Wait;
    }

    let others = || all.iter().filter(|server| server.votes && server.id != own);
    let is_enough = |count: usize| count >= VOTERS_MIN && count > others().count() / 2;
    let connected = || others().filter(|server| server.is_connected);
    let healthy = connected().filter(|server| server.is_synced && server.silence <= within);
    let remaining: Vec<MemberId> = healthy.map(|server| MemberId(server.id)).collect();

    if is_enough(remaining.len()) {
        LeaveStep::Remove(remaining)
    } else if is_enough(connected().count()) {
        // Enough voters are connected, so they may yet prove healthy.
        LeaveStep::Wait
    } else {
        LeaveStep::KeepVote
    }
}

/// For how many checks each server has been absent.
#[derive(Default)]
struct Absences(BTreeMap<u64, u32>);

impl Absences {
    /// Records which servers are absent in this round. Returns a server that has left or seems
    /// dead, if enough healthy voters remain to remove it.
    ///
    /// `expects` has the `bootstrap_expect` of each server that runs as `consul agent`. Other
    /// members are never removed, because they could not rejoin.
    fn check<'a>(
        &mut self,
        all: &'a [Server],
        expects: &BTreeMap<String, usize>,
    ) -> Option<&'a Server> {
        // Count the consecutive checks that each server has missed.
        let absent = all.iter().filter(|server| !server.is_connected);
        let missed = |id| self.0.get(&id).map_or(1, |count| count.saturating_add(1));
        self.0 = absent.clone().map(|server| (server.id, missed(server.id))).collect();

        // Removing the old id of a server would cancel its rejoin.
        let is_rejoining =
            |old: &Server| all.iter().any(|server| server.name == old.name && server.is_connected);
        let mut gone = absent.filter(|server| server.has_left || self.0[&server.id] >= DEAD_CHECKS);
        let candidate = gone.find(|server| {
            server.is_removable && expects.contains_key(&server.name) && !is_rejoining(server)
        })?;

        let (healthy, _) = count_voters(all, candidate.id);
        (healthy >= voters_needed(all, expects)).then_some(candidate)
    }
}

impl ConsulApi {
    fn expects(&self) -> BTreeMap<String, usize> {
        let known = self.lan.iter().flat_map(|lan| lan.servers.borrow().clone());
        known.filter_map(|(name, server)| Some((name, server.expect?))).collect()
    }

    /// Removes servers that are gone, whenever this member leads, until the server ends.
    pub async fn run_autopilot(self: Arc<Self>) {
        let context = self.context.clone().into_member();
        let mut absences = Absences::default();
        let mut replaceable = BTreeSet::new();
        let mut logged_failure = None;

        loop {
            sleep(INTERVAL).await;

            // Tell the driver which members run as `consul agent`, and so can rejoin.
            let expects = self.expects();
            if !expects.keys().eq(&replaceable) {
                replaceable = expects.keys().cloned().collect();
                context.handle.set_replaceable_members(replaceable.clone()).await;
            }

            // Fail the liveness checks of servers that were removed earlier. A write that fails is
            // repeated in the next round.
            let failures = context.query(Consistency::Stale, failures_of_removed_nodes).await;
            for op in failures.unwrap_or_default() {
                let _ = Call::own(self.clone()).write(op).await;
            }

            // Only the leader removes servers, so a follower checks an empty list.
            let of_leader =
                |view: &View<'_>| if view.member.is_leader() { servers(view) } else { Vec::new() };
            let all = context.query(Consistency::Stale, of_leader).await.unwrap_or_default();
            let Some(gone) = absences.check(&all, &expects) else { continue };

            // A removal that fails is tried again in each round, so only log a new reason.
            let failure = self.remove_absent(gone, &all).await.err();
            if failure != logged_failure
                && let Some(failure) = &failure
            {
                tracing::warn!("{failure}");
            }
            logged_failure = failure;
        }
    }

    /// Removes a server, and waits until its vote is gone. The error is a line for the log.
    async fn remove_absent(&self, gone: &Server, all: &[Server]) -> Result<(), String> {
        let id = MemberId(gone.id);
        let state = format!(
            "server {} {}",
            gone.name,
            if gone.has_left { "has left" } else { "does not respond" }
        );
        let remaining = all.iter().filter(|server| server.votes && server.is_healthy);
        let remaining = remaining.map(|server| MemberId(server.id)).collect();

        let removal = self.propose_removal(id, Remover::Leader, remaining).await;
        removal.map_err(|reason| format!("{state}, but cannot be removed: {reason}"))?;
        tracing::info!("{state}, and is removed. If it returns, it rejoins");

        let context = self.context.clone().into_member();
        match wait_until(&context, CHANGE_TIMEOUT, move |status| is_removed(status, id)).await {
            Ok(true) => Ok(()),
            _ => Err(format!("{state}, but its removal has not taken effect yet")),
        }
    }

    async fn propose_removal(
        &self,
        id: MemberId,
        by: Remover,
        remaining: Vec<MemberId>,
    ) -> Result<(), String> {
        match change(&self.context.clone().into_member(), Op::MemberRemove { id, by, remaining })
            .await
        {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(rejection)) => Err(rejection.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Whether this server would get back into the cluster by itself after a removal.
    pub(crate) fn can_rejoin(&self) -> bool {
        self.returns_after_removal && self.context.settings.peer_tls.get().is_some()
    }

    /// Leaves as well as possible within a few seconds, because the server stops in any case.
    pub async fn leave_on_signal(&self) {
        let _ = timeout(MARK_WAIT, self.set_left(true)).await;
        if let Vote::Stays(remark) = self.give_up_vote().await {
            tracing::warn!("this server leaves, but {remark}");
        }
    }

    /// Removes this server from the cluster if enough voters remain, and waits until that is done.
    pub(crate) async fn give_up_vote(&self) -> Vote {
        let stays = |reason: &str| {
            Vote::Stays(format!(
                "its vote stays, because {reason}. It counts as a failed voter until it returns or \
                 is replaced"
            ))
        };

        let context = self.context.clone().into_member();
        let own = context.identity.member();
        let began = Instant::now();
        let mut obstacle = "the other servers have not responded in time".to_owned();

        // Plan again after each step, until the vote is gone or has to stay. A timeout reports the
        // last obstacle.
        let attempts = async {
            loop {
                let waited = began.elapsed();
                // The member stops as soon as it has applied its own removal.
                let all = match context.query(Consistency::Stale, servers).await {
                    Ok(all) => all,
                    Err(RequestError::Stopping) => return Vote::Gone,
                    Err(_) => {
                        sleep(POLL_INTERVAL).await;
                        continue;
                    }
                };

                // Only voters that have sent a message since we began count as healthy.
                match plan_leave(&all, own, waited) {
                    LeaveStep::Done => return Vote::Gone,
                    _ if !self.can_rejoin() => return stays("it could not rejoin by itself"),
                    LeaveStep::KeepVote => return stays("too few healthy voters would remain"),
                    LeaveStep::Wait => {}
                    LeaveStep::Remove(remaining) => {
                        let removal =
                            self.propose_removal(MemberId(own), Remover::Itself, remaining);
                        match removal.await {
                            Ok(()) => tracing::info!(
                                "this server gives up its vote. If it is started again, it rejoins"
                            ),
                            Err(reason) => obstacle = format!("its removal has failed ({reason})"),
                        }
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(VOTE_WAIT, attempts).await.unwrap_or_else(|_| stays(&obstacle))
    }

    /// Announces that this server leaves, with a mark in its catalog node. Fails and removes the
    /// mark if the other servers would be left without a majority.
    ///
    /// `may_give_up_vote` says that the server may also remove itself as a voter, so that the
    /// others only need a majority of the smaller cluster.
    pub(crate) async fn mark_as_leaving(
        self: &Arc<Self>,
        may_give_up_vote: bool,
    ) -> Result<(), ConsulError> {
        let call = Call::own(self.clone());
        let deadline = Instant::now() + LEAVE_WAIT;

        loop {
            // Mark first and count afterwards, so that servers that leave together see each other.
            self.set_left(true).await?;
            let all = servers_after_contact(&call).await?;

            // `voters` includes this server, if it votes. It only gives up that vote if at least
            // `VOTERS_MIN` healthy voters remain.
            let this_id = self.context.identity.member();
            let (healthy_others, voters) = count_voters(&all, this_id);
            let gives_up_vote = may_give_up_vote && healthy_others >= VOTERS_MIN;
            let voters_after = if gives_up_vote { voters - 1 } else { voters };
            let is_alone = all.len() == 1;
            if is_alone || healthy_others > voters_after / 2 {
                return Ok(());
            }

            // Leaving now would cost the majority. Take the mark back, and only try again if the
            // membership is about to change.
            self.set_left(false).await?;
            let is_joining = |server: &Server| server.is_connected && !server.votes;
            let is_leaving =
                |server: &Server| server.is_connected && server.has_left && server.id != this_id;
            let leader_can_remove_dead = healthy_others >= voters_needed(&all, &self.expects());
            let gains_voter = all.iter().any(is_joining);
            let other_may_give_up_vote = voters > VOTERS_MIN && all.iter().any(is_leaving);
            let may_improve = leader_can_remove_dead || gains_voter || other_may_give_up_vote;
            if !may_improve || Instant::now() >= deadline {
                return Err(ConsulError::internal(format!(
                    "this server stays, because only {healthy_others} of {voters} voters would \
                     remain, which is not a majority. Start another server first, or shrink the \
                     cluster with `consul operator raft remove-peer`. SIGTERM stops this one in \
                     any case"
                )));
            }

            // A random delay makes servers that leave at the same time take turns.
            sleep(INTERVAL + Duration::from_millis(2 * u64::from(new_uuid()?.bytes[0]))).await;
        }
    }
}

pub(crate) async fn raft_configuration(call: &Call) -> HandlerResult {
    let all = call.query(call.consistency()?, servers).await?;
    let rendered = all.iter().map(|server| {
        json!({
            "ID": server.node_id,
            "Node": server.name,
            "Address": server.peer,
            "Leader": server.is_leader,
            "Voter": server.votes,
            "ProtocolVersion": "3",
            "LastIndex": server.last_index,
        })
    });
    call.reply(&json!({"Servers": Value::from_iter(rendered), "Index": 0}))
}

/// Removes the server with the given node id or peer address, unless that would cost the quorum.
pub(crate) async fn remove_peer(call: &Call) -> HandlerResult {
    let id = call.params.get("id");
    let address = call.params.get("address");
    let name = id
        .xor(address)
        .ok_or_else(|| ConsulError::bad_request("specify either ?id or ?address"))?;

    let read = |view: &View<'_>| {
        view.machine.may_manage(view.principal, Kind::Members).map(|()| servers(view))
    };
    let all = call.query(Consistency::Linearizable, read).await??;
    let found =
        all.iter().find(|server| Some(&*server.node_id) == id || Some(&*server.peer) == address);
    let missing =
        || ConsulError::internal(format!("{name:?} was not found in the Raft configuration"));
    let id = MemberId(found.ok_or_else(missing)?.id);

    let checked = call
        .query(Consistency::Stale, move |view| check_quorum_without(&view.member.status(), id))
        .await?;
    checked.map_err(ConsulError::internal)?;
    change(&call.context, Op::remove_member(id)).await??;

    // Ignore a failed wait: the removal is committed, and this member may be the removed one.
    let _ = wait_until(&call.context, CHANGE_TIMEOUT, move |status| is_removed(status, id)).await;
    Ok(call.respond(Payload::empty(StatusCode::OK)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter for each server: healthy, behind, new without a vote, silent, being removed,
    /// absent, left, or absent and not a `consul agent`. Their ids begin with 1.
    fn cluster(states: &str) -> Vec<Server> {
        let server = |(id, state): (u64, char)| Server {
            id,
            name: format!("{state}{id}"),
            votes: state != 'n',
            is_connected: "hbnsr".contains(state),
            is_synced: "hnsr".contains(state),
            is_healthy: "hns".contains(state),
            is_being_removed: state == 'r',
            has_left: state == 'l',
            is_removable: true,
            silence: if state == 's' { Duration::MAX } else { Duration::ZERO },
            ..Server::default()
        };
        (1..).zip(states.chars()).map(server).collect()
    }

    #[test]
    fn a_server_gives_up_its_vote_only_if_three_voters_have_responded_since() {
        let plan = |states| plan_leave(&cluster(states), 1, INTERVAL);
        for states in ["hhhh", "hhhhaa", "hhhhsb"] {
            assert_eq!(plan(states), LeaveStep::Remove([2, 3, 4].map(MemberId).into()), "{states}");
        }
        for states in ["hhhs", "hhhb", "hhhr", "rhhh"] {
            assert_eq!(plan(states), LeaveStep::Wait, "{states}");
        }
        for states in ["hhh", "hhha", "hhhn", "hhhhaaa"] {
            assert_eq!(plan(states), LeaveStep::KeepVote, "{states}");
        }
    }

    fn removes(absences: &mut Absences, states: &str, expect: usize) -> bool {
        let all = cluster(states);
        let expects = all
            .iter()
            .filter(|server| !server.name.starts_with('x'))
            .map(|server| (server.name.clone(), expect));
        absences.check(&all, &expects.collect()).is_some()
    }

    #[test]
    fn a_server_is_removed_only_while_enough_healthy_voters_remain() {
        let checks = |states, expect| {
            let mut absences = Absences::default();
            (1..100).find(|_| removes(&mut absences, states, expect))
        };
        assert_eq!([checks("hhhl", 3), checks("hhha", 0)], [Some(1), Some(DEAD_CHECKS)]);
        for (states, expect) in
            [("hhl", 1), ("hhba", 3), ("hhna", 3), ("hhhhl", 5), ("hhhb", 3), ("hhhx", 3)]
        {
            assert_eq!(checks(states, expect), None, "{states}");
        }
    }

    #[test]
    fn short_absences_do_not_add_up() {
        let mut absences = Absences::default();
        assert!((1..200).all(|n| !removes(
            &mut absences,
            if n % DEAD_CHECKS == 0 { "hhhh" } else { "hhha" },
            3
        )));
    }
}
