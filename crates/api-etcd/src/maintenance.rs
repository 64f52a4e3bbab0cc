//! etcd's Maintenance service: status, alarms and hashes. Calls that do not apply to Tenure either
//! succeed without effect or fail with etcd's error.

use std::sync::Arc;

use tenure_http::pages::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use tenure_machine::{Kind, MemberId, Memory};
use tenure_replica::{AdmissionError, Alarm, Role};
use tenure_runtime::call::{Code, Router, Status};
use tenure_runtime::driver::handle::{RequestError, View};
use tenure_runtime::membership::{CHANGE_TIMEOUT, is_voter, wait_until};
use tenure_runtime::{Consistency, Context};
use tenure_wire::etcd::etcdserverpb as pb;

use crate::errors::{self, EtcdError};
use crate::{encode, failed, hash, unary};

pub(crate) const UNHEALTHY: EtcdError =
    EtcdError(Code::Unavailable, "etcdserver: unhealthy cluster");
const INVALID_DOWNGRADE_TARGET_VERSION: EtcdError =
    EtcdError(Code::InvalidArgument, "etcdserver: invalid downgrade target version");
/// The error for a leadership transfer that timed out. etcd returns it without a gRPC code, so
/// clients see Unknown.
const TIMEOUT_LEADER_TRANSFER: EtcdError =
    EtcdError(Code::Unknown, "etcdserver: request timed out, leader transfer took too long");

pub(crate) fn mount(router: &mut Router, context: &Context) {
    unary(router, context, "/etcdserverpb.Maintenance/Status", member_status);
    unary(router, context, "/etcdserverpb.Maintenance/Alarm", alarm);
    unary(router, context, "/etcdserverpb.Maintenance/Defragment", defragment);
    unary(router, context, "/etcdserverpb.Maintenance/Hash", hash_state);
    let returned = Arc::new(hash::HashCache::default());
    unary(router, context, "/etcdserverpb.Maintenance/HashKV", move |context, request| {
        hash::hash_kv(context, request, returned.clone())
    });
    unary(router, context, "/etcdserverpb.Maintenance/MoveLeader", move_leader);
    unary(router, context, "/etcdserverpb.Maintenance/Downgrade", downgrade);
    crate::stream(router, context, "/etcdserverpb.Maintenance/Snapshot", crate::snapshot::send);
}

/// Reports this member's status in etcd's terms. Works without a quorum.
async fn member_status(
    context: Context,
    _: pb::StatusRequest,
) -> Result<pb::StatusResponse, Status> {
    let read =
        |view: &View<'_>| (view.member.status(), view.machine.revision(), view.machine.memory());
    let (status, revision, memory) =
        context.query(Consistency::Stale, read).await.map_err(failed)?;
    let leader = status.leader.map_or(0, |leader| leader.0);

    let mut errors: Vec<String> = Vec::new();
    if leader == 0 {
        errors.push("etcdserver: no leader".to_owned());
    }
    if is_out_of_space(&status.alarms, &memory) {
        errors.push(format!("memberID:{} alarm:NOSPACE ", context.identity.member()));
    }

    Ok(pb::StatusResponse {
        header: Some(encode::header(&context.identity, revision)),
        version: ETCD_VERSION.to_owned(),
        // Report the memory that counts towards the quota. The log on disk does not count.
        db_size: memory.used as i64,
        leader,
        raft_index: status.committed,
        raft_term: status.term,
        raft_applied_index: status.applied,
        errors,
        db_size_in_use: memory.used as i64,
        is_learner: !is_voter(&status, status.member),
        storage_version: ETCD_CLUSTER_VERSION.to_owned(),
        db_size_quota: context.settings.memory_hard_limit as i64,
        downgrade_info: Some(pb::DowngradeInfo { enabled: false, target_version: String::new() }),
    })
}

/// True if writes that need space may be refused: the disk is full, or the state is so close to the
/// quota that a large request does not fit.
pub fn is_out_of_space(alarms: &[Alarm], memory: &Memory) -> bool {
    memory.refuses_keys() || alarms.iter().any(|alarm| matches!(alarm, Alarm::DiskFull { .. }))
}

/// Lists this member's alarms.
///
/// Only the member itself raises and clears alarms. Disarming an alarm returns it if it is active,
/// but does not clear it.
async fn alarm(context: Context, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Status> {
    use pb::alarm_request::AlarmAction;

    let is_get = request.action == AlarmAction::Get as i32;
    if !is_get {
        let authorize = |view: &View<'_>| view.machine.may_manage(view.principal, Kind::Members);
        let allowed = context.query(Consistency::Stale, authorize).await.map_err(failed)?;
        allowed.map_err(|refusal| errors::from_denial(&refusal))?;
    }
    if request.action == AlarmAction::Activate as i32 && request.alarm != pb::AlarmType::None as i32
    {
        return Err(Status::unimplemented(
            "tenure: alarms cannot be raised by clients, only by the member with the problem",
        ));
    }

    // The only alarm that this API reports is NOSPACE, for this member.
    let read = |view: &View<'_>| {
        (
            is_out_of_space(&view.member.status().alarms, &view.machine.memory()),
            view.machine.revision(),
        )
    };
    let (is_full, revision) = context.query(Consistency::Stale, read).await.map_err(failed)?;
    let member_id = context.identity.member();

    // Only the GET action may omit the alarm type.
    let is_requested = request.alarm == pb::AlarmType::Nospace as i32
        || (is_get && request.alarm == pb::AlarmType::None as i32);
    let is_this_member = is_get || request.member_id == member_id;

    let mut alarms = Vec::new();
    if is_full && is_requested && is_this_member {
        alarms.push(pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() });
    }
    Ok(pb::AlarmResponse { header: Some(encode::header(&context.identity, revision)), alarms })
}

/// A no-op, because Tenure has nothing to defragment. As in etcd, the response has no header.
async fn defragment(
    _: Context,
    _: pb::DefragmentRequest,
) -> Result<pb::DefragmentResponse, Status> {
    Ok(pb::DefragmentResponse { header: None })
}

async fn hash_state(context: Context, _: pb::HashRequest) -> Result<pb::HashResponse, Status> {
    let read = |view: &View<'_>| (view.machine.checksum(), view.machine.revision());
    let (sum, revision) = context.query(Consistency::Stale, read).await.map_err(failed)?;
    Ok(pb::HashResponse {
        header: Some(encode::header(&context.identity, revision)),
        hash: fold(sum),
    })
}

fn fold(sum: u64) -> u32 {
    (sum ^ (sum >> 32)) as u32
}

/// Transfers leadership, and waits until the target leads. Only the leader accepts this call.
async fn move_leader(
    context: Context,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse, Status> {
    let status =
        context.query(Consistency::Stale, |view| view.member.status()).await.map_err(failed)?;
    if status.role != Role::Leader {
        return Err(errors::NOT_LEADER.into());
    }

    let to = MemberId(request.target_id);
    // As in etcd, transferring leadership to the current leader succeeds.
    if to == status.member {
        return Ok(pb::MoveLeaderResponse { header: None });
    }
    if !is_voter(&status, to) {
        return Err(errors::BAD_LEADER_TRANSFEREE.into());
    }

    match context.transfer_leadership(Some(to)).await {
        Ok(()) => {}
        // The intended new leader is a voter, but it is not connected.
        Err(RequestError::Refused(AdmissionError::NoQuorum)) => return Err(UNHEALTHY.into()),
        Err(failure) => return Err(failed(failure)),
    }

    let target_leads = move |status: &tenure_replica::Status| status.leader == Some(to);
    let has_moved = wait_until(&context, CHANGE_TIMEOUT, target_leads).await.map_err(failed)?;
    if !has_moved {
        return Err(TIMEOUT_LEADER_TRANSFER.into());
    }
    Ok(pb::MoveLeaderResponse { header: None })
}

/// Refuses every downgrade, with the responses that etcd's clients expect.
async fn downgrade(
    context: Context,
    request: pb::DowngradeRequest,
) -> Result<pb::DowngradeResponse, Status> {
    use pb::downgrade_request::DowngradeAction;
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
            let is_number =
                |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
            let parts = request.version.split('.').count();
            if !(2..=3).contains(&parts) || !request.version.split('.').all(is_number) {
                return Err(errors::WRONG_DOWNGRADE_VERSION_FORMAT.into());
            }

            // Tenure cannot downgrade to any etcd version, so return etcd's error for an invalid
            // target.
            Err(INVALID_DOWNGRADE_TARGET_VERSION.into())
        }
        // There is never a downgrade to cancel. The response has the version as `major.minor`.
        Ok(DowngradeAction::Cancel) => {
            let revision = context
                .query(Consistency::Stale, |view| view.machine.revision())
                .await
                .map_err(failed)?;
            let version =
                ETCD_CLUSTER_VERSION.rsplit_once('.').map_or("", |(short, _)| short).to_owned();
            Ok(pb::DowngradeResponse {
                header: Some(encode::header(&context.identity, revision)),
                version,
            })
        }
        Err(_) => Err(errors::UNKNOWN_METHOD.into()),
    }
}
