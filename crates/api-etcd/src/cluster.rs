//! etcd's Cluster service. `api-native/src/members.rs` makes the changes.
//!
//! Unlike in etcd, a new voter does not vote at once. It is a learner until it has caught up, so a
//! member that never starts cannot break the quorum. A new member does not use `--initial-cluster`:
//! it starts with the output of `tenure member token`.

use std::time::Duration;

use tenure_machine::{MemberId, MemberRecord, MemberRole, Op, Rejection};
use tenure_replica::{PeerStatus, Status as MemberStatus};
use tenure_runtime::call::{Code, Router, Status};
use tenure_runtime::driver::handle::RequestError;
use tenure_runtime::membership::{
    CHANGE_TIMEOUT, change, host_port, is_removed, is_voter, wait_until,
};
use tenure_runtime::{Consistency, Context, random_id};
use tenure_wire::etcd::etcdserverpb as pb;

use crate::errors::{self, EtcdError, from_rejection};
use crate::maintenance::UNHEALTHY;
use crate::{encode, failed, unary};

const PEER_URL_EXISTS: EtcdError =
    EtcdError(Code::FailedPrecondition, "etcdserver: Peer URLs already exists");
const LEARNER_NOT_READY: EtcdError = EtcdError(
    Code::FailedPrecondition,
    "etcdserver: can only promote a learner member which is in sync with leader",
);
/// etcd's error for a membership change with too few started members. Its code is Unknown, because
/// etcd returns an error from its client package that has no gRPC code.
const NOT_ENOUGH_STARTED: EtcdError = EtcdError(
    Code::Unknown,
    "etcdserver: re-configuration failed due to not enough started members",
);

pub(crate) fn mount(router: &mut Router, context: &Context) {
    unary(router, context, "/etcdserverpb.Cluster/MemberList", member_list);
    unary(router, context, "/etcdserverpb.Cluster/MemberAdd", member_add);
    unary(router, context, "/etcdserverpb.Cluster/MemberRemove", member_remove);
    unary(router, context, "/etcdserverpb.Cluster/MemberUpdate", member_update);
    unary(router, context, "/etcdserverpb.Cluster/MemberPromote", member_promote);
}

/// Builds a response header without a revision, as etcd's Cluster service does.
fn header(context: &Context) -> Option<pb::ResponseHeader> {
    Some(encode::header(&context.identity, tenure_machine::Revision(0)))
}

/// Converts a member to etcd's message. As in etcd, the name is empty until the member has started,
/// which is how clients detect unstarted members.
fn to_etcd_member(context: &Context, status: &MemberStatus, peer: &PeerStatus) -> pb::Member {
    let record = &peer.record;
    let is_this = record.id == status.member;
    let has_started = record.has_registered() || is_this;
    let client_ur_ls = match record.clients.iter().map(ToString::to_string).collect::<Vec<_>>() {
        urls if urls.is_empty() && is_this => context.settings.client_urls.clone(),
        urls => urls,
    };
    pb::Member {
        id: record.id.0,
        name: if has_started { record.name.to_string() } else { String::new() },
        peer_ur_ls: vec![peer_url(context, record)],
        client_ur_ls,
        is_learner: !is_voter(status, record.id),
    }
}

fn peer_url(context: &Context, record: &MemberRecord) -> String {
    let is_secure = context.settings.peer_urls.iter().any(|url| url.starts_with("https://"));
    format!("{}://{}", if is_secure { "https" } else { "http" }, record.peer)
}

fn etcd_members(context: &Context, status: &MemberStatus) -> Vec<pb::Member> {
    let live = status.members.iter().filter(|peer| peer.record.is_live());
    let members: Vec<pb::Member> = live.map(|peer| to_etcd_member(context, status, peer)).collect();
    if !members.is_empty() {
        return members;
    }
    // The membership table is briefly empty right after the cluster has started.
    vec![pb::Member {
        id: context.identity.member(),
        name: context.settings.name.clone(),
        peer_ur_ls: context.settings.peer_urls.clone(),
        client_ur_ls: context.settings.client_urls.clone(),
        is_learner: false,
    }]
}

async fn status_now(context: &Context, consistency: Consistency) -> Result<MemberStatus, Status> {
    context.query(consistency, |view| view.member.status()).await.map_err(failed)
}

async fn members(context: &Context) -> Result<Vec<pb::Member>, Status> {
    Ok(etcd_members(context, &status_now(context, Consistency::Stale).await?))
}

async fn member_list(
    context: Context,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Status> {
    let status = status_now(&context, Consistency::stale_if(!request.linearizable)).await?;
    Ok(pb::MemberListResponse {
        header: header(&context),
        members: etcd_members(&context, &status),
    })
}

/// Extracts a member's peer address from `urls`. Tenure allows exactly one peer URL.
fn peer_of(urls: &[String]) -> Result<Box<str>, Status> {
    let is_url = |url: &str| url.starts_with("http://") || url.starts_with("https://");
    let plain: Option<Vec<&str>> =
        urls.iter().map(|url| if is_url(url) { host_port(url) } else { None }).collect();
    match plain.as_deref() {
        Some([one]) => Ok((*one).into()),
        Some([_, _, ..]) => Err(Status::new(
            Code::InvalidArgument,
            "tenure: a member can only have one peer URL: choose one of them",
        )),
        _ => Err(errors::MEMBER_BAD_URLS.into()),
    }
}

/// Looks up a member that has not been removed.
async fn live_member(context: &Context, id: u64) -> Result<MemberRecord, Status> {
    let found = context
        .query(Consistency::Stale, move |view| view.machine.member(MemberId(id)).cloned())
        .await
        .map_err(failed)?;
    found.filter(MemberRecord::is_live).ok_or_else(|| errors::MEMBER_NOT_FOUND.into())
}

fn rejected(rejection: &Rejection) -> Status {
    match rejection {
        Rejection::MemberExists { .. } => PEER_URL_EXISTS.into(),
        other => from_rejection(other),
    }
}

async fn apply_change(context: &Context, op: Op) -> Result<MemberRecord, Status> {
    change(context, op).await.map_err(failed)?.map_err(|rejection| rejected(&rejection))
}

/// With `--strict-reconfig-check` (the default, as in etcd), a membership change requires that
/// enough voters have started and have been connected to this member for at least this long.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// The voter counts used by the strict reconfiguration check.
struct VoterCounts {
    all: usize,
    started: usize,
    healthy: usize,
}

impl VoterCounts {
    async fn count(context: &Context, without: Option<MemberId>) -> Result<Self, Status> {
        let links = context.peers.get().map_or_else(Vec::new, |peers| peers.stats().links);
        let is_healthy =
            |id| links.iter().any(|link| link.member == id && link.connected_for >= HEALTHY_AFTER);
        let status = status_now(context, Consistency::Stale).await?;
        let mut voters = Self { all: 0, started: 0, healthy: 0 };
        for peer in status.members.iter().filter(|peer| peer.record.role == MemberRole::Voter) {
            let record = &peer.record;
            if Some(record.id) != without {
                voters.all += 1;
                voters.started += usize::from(record.has_registered());
            }
            // A connection alone does not prove that a member is up: a frozen member keeps its TCP
            // connections open.
            let is_up = peer.is_connected && is_healthy(record.id);
            voters.healthy += usize::from(record.id == status.member || is_up);
        }
        Ok(voters)
    }
}

fn majority(members: usize) -> usize {
    members / 2 + 1
}

async fn check_add(context: &Context, is_learner: bool) -> Result<(), Status> {
    let VoterCounts { all, started, healthy } = VoterCounts::count(context, None).await?;
    // A single-member cluster may always add a second member.
    if all <= 1 {
        return Ok(());
    }
    if !is_learner && started < majority(all + 1) {
        return Err(NOT_ENOUGH_STARTED.into());
    }
    if healthy < majority(all + 1) { Err(UNHEALTHY.into()) } else { Ok(()) }
}

async fn check_remove(context: &Context, id: MemberId) -> Result<(), Status> {
    let VoterCounts { all, started, healthy } = VoterCounts::count(context, Some(id)).await?;
    if started < majority(all) {
        return Err(NOT_ENOUGH_STARTED.into());
    }
    let status = status_now(context, Consistency::Stale).await?;
    let is_connected = status.members.iter().any(|peer| peer.record.id == id && peer.is_connected);
    // Removing a member that is already down does not reduce availability.
    if is_connected && healthy <= majority(all) { Err(UNHEALTHY.into()) } else { Ok(()) }
}

/// Adds a voter or a learner to the membership table.
async fn member_add(
    context: Context,
    request: pb::MemberAddRequest,
) -> Result<pb::MemberAddResponse, Status> {
    let peer = peer_of(&request.peer_ur_ls)?;
    if context.settings.strict_reconfig {
        check_add(&context, request.is_learner).await?;
    }

    let id = MemberId(random_id()?.0);
    let role = if request.is_learner { MemberRole::Learner } else { MemberRole::Voter };
    // In etcd, a member gets its name when it starts. Tenure needs a name now, so generate one.
    let name = format!("m{:016x}", id.0).into();
    // etcd's response cannot carry a join secret. `tenure member token` issues one later.
    let no_secret = [0; 32];
    let add = Op::MemberAdd { id, name, peer, role, replaces: None, join: no_secret };
    let record = apply_change(&context, add).await?;

    // Describe the member as etcd does before its first start: without a name or client URLs.
    let member = pb::Member {
        id: id.0,
        name: String::new(),
        peer_ur_ls: vec![peer_url(&context, &record)],
        client_ur_ls: Vec::new(),
        is_learner: request.is_learner,
    };
    Ok(pb::MemberAddResponse {
        header: header(&context),
        member: Some(member),
        members: members(&context).await?,
    })
}

async fn member_remove(
    context: Context,
    request: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse, Status> {
    let record = live_member(&context, request.id).await?;
    let id = record.id;
    if context.settings.strict_reconfig && record.role == MemberRole::Voter {
        check_remove(&context, id).await?;
    }
    let removed = change(&context, Op::remove_member(id)).await.map_err(failed)?;
    match removed {
        Ok(_) => {}
        Err(Rejection::Invalid { .. }) => return Err(NOT_ENOUGH_STARTED.into()),
        Err(rejection) => return Err(rejected(&rejection)),
    }
    // The removal is committed, so ignore errors below: this member may be the removed one.
    let _ = wait_until(&context, CHANGE_TIMEOUT, move |status| is_removed(status, id)).await;
    let members = members(&context).await.unwrap_or_default();
    Ok(pb::MemberRemoveResponse { header: header(&context), members })
}

async fn member_update(
    context: Context,
    request: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse, Status> {
    let peer = peer_of(&request.peer_ur_ls)?;
    let id = live_member(&context, request.id).await?.id;
    apply_change(&context, Op::MemberUpdate { id, peer }).await?;
    Ok(pb::MemberUpdateResponse { header: header(&context), members: members(&context).await? })
}

/// Promotes a learner, and waits until it votes.
async fn member_promote(
    context: Context,
    request: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse, Status> {
    let record = live_member(&context, request.id).await?;
    let id = record.id;

    let votes = move |status: &MemberStatus| is_voter(status, id);
    let already_votes = context
        .query(Consistency::Stale, move |view| votes(&view.member.status()))
        .await
        .map_err(failed)?;
    if already_votes {
        return Err(errors::MEMBER_NOT_LEARNER.into());
    }

    // As in etcd, a member that has never started cannot be promoted.
    if !record.has_registered() {
        return Err(LEARNER_NOT_READY.into());
    }

    // A member that is recorded as a voter only has to catch up.
    if record.role == MemberRole::Learner {
        apply_change(&context, Op::MemberPromote { id }).await?;
    }
    match wait_until(&context, CHANGE_TIMEOUT, votes).await {
        Ok(true) => Ok(pb::MemberPromoteResponse {
            header: header(&context),
            members: members(&context).await?,
        }),
        // The promotion continues in the background. The client sees the result when it retries.
        Ok(false) => Err(LEARNER_NOT_READY.into()),
        Err(RequestError::Stopping) => Err(errors::STOPPED.into()),
        Err(failure) => Err(failed(failure)),
    }
}
