//! Members of the cluster: list, add, promote, replace, move and remove them.
//!
//! A change is a transaction on the membership table. The leader then applies it to the Raft
//! configuration, and the response reports whether that has happened yet. It may never happen: a
//! learner that does not start is never promoted. The state machine rejects conflicts, such as a
//! duplicate name or the removal of the last voter.
//!
//! `List` reads this member's local state, so it works without a quorum.

use std::time::Duration;

use tenure_certs::authority::{Authority, Secrets};
use tenure_machine::{MemberId, MemberRecord, MemberRole, Op, Rejection};
use tenure_replica::{AdmissionError, PeerStatus, Role, Status, is_loopback, join_digest};
use tenure_runtime::clock::unix_ms;
use tenure_runtime::driver::handle::{RequestError, View};
use tenure_runtime::membership::{
    CHANGE_TIMEOUT, change, check_quorum_without, host_port, is_removed, is_voter, wait_until,
};
use tenure_runtime::peers::join_token::{self, JoinToken};
use tenure_runtime::tasks::quorum_loss;
use tenure_runtime::{Consistency, Context, advertise, random_id};
use tenure_wire::tenure::v1;

use crate::errors::{self, CallKind};
use crate::sessions::{native_unary, query};
use crate::{ApiError, Routes};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a running member may take to connect at a new address before the change is undone.
const NEW_ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    native_unary(router, context, "/tenure.v1.Members/List", list);
    native_unary(router, context, "/tenure.v1.Members/Add", add);
    native_unary(router, context, "/tenure.v1.Members/Promote", promote);
    native_unary(router, context, "/tenure.v1.Members/Remove", remove);
    native_unary(router, context, "/tenure.v1.Members/Replace", replace);
    native_unary(router, context, "/tenure.v1.Members/Update", update);
    native_unary(router, context, "/tenure.v1.Members/MoveLeader", move_leader);
    native_unary(router, context, "/tenure.v1.Members/Token", token);
    native_unary(router, context, "/tenure.v1.Members/FinishUpgrade", crate::upgrade::finish);
}

// ---- This member's view of the cluster ----

pub(crate) fn role_of(status: &Status, member: MemberId) -> v1::MemberRole {
    if status.voters.contains(&member) {
        v1::MemberRole::Voter
    } else if status.learners.contains(&member) {
        v1::MemberRole::Learner
    } else {
        v1::MemberRole::Outside
    }
}

/// Converts all members to API messages. `encrypted` is whether peer TLS is on.
pub(crate) fn to_members(status: &Status, memory: u64, encrypted: bool) -> Vec<v1::Member> {
    let one = |peer| v1::Member { encrypted, ..to_member(status, memory, peer) };
    status.members.iter().map(one).collect()
}

pub(crate) fn is_encrypted(context: &Context) -> bool {
    context.settings.peer_tls.get().is_some()
}

/// Describes `peer` as this member sees it. `status` and `memory` are this member's own.
fn to_member(status: &Status, memory: u64, peer: &PeerStatus) -> v1::Member {
    let record = &peer.record;

    // This member knows its own figures. For the others, use what they last reported.
    let is_this = record.id == status.member;
    let stats = peer.stats.as_ref();
    let local_or = |local: u64, reported: Option<u64>| if is_this { Some(local) } else { reported };
    let alarms = match stats {
        _ if is_this => status.alarms.iter().map(ToString::to_string).collect(),
        Some(stats) => stats.alarms.iter().map(|(_, text)| text.clone()).collect(),
        None => Vec::new(),
    };

    v1::Member {
        id: record.id.0,
        name: record.name.to_string(),
        peer: record.peer.to_string(),
        client_urls: record.clients.iter().map(ToString::to_string).collect(),
        role: role_of(status, record.id).into(),
        wanted: wanted(record.role).into(),
        replaces: record.replaces.map_or(0, |id| id.0),
        leader: status.leader == Some(record.id),
        started: record.has_registered(),
        connected: peer.is_connected,
        last_contact_ms: local_or(0, peer.last_contact_ms),
        lag: lag(status, peer),
        disk_free_bytes: local_or(status.disk_free, stats.map(|stats| stats.disk_free)),
        log_bytes: local_or(status.log_file_bytes, stats.map(|stats| stats.log_bytes)),
        memory_used_bytes: local_or(memory, stats.map(|stats| stats.memory)),
        version: record.release.to_string(),
        cluster_version: record.cluster_version.into(),
        clock_skew_ms: peer.skew_ms,
        alarms,
        encrypted: false,
        synced: peer.is_synced,
        checksum: peer.checksum,
    }
}

/// How many log entries a member is behind the leader. On the leader, this is exact. Other members
/// compare the latest reports of the leader and that member, which may be a second old.
fn lag(status: &Status, peer: &PeerStatus) -> Option<u64> {
    let id = peer.record.id;
    if status.leader == Some(id) && (status.role == Role::Leader || peer.is_connected) {
        return Some(0);
    }
    if status.role == Role::Leader {
        return peer.matched.map(|matched| status.last_index.saturating_sub(matched));
    }
    let reported = |id: MemberId| {
        let peer = status.members.iter().find(|peer| peer.record.id == id)?;
        peer.stats.as_ref().map(|facts| facts.last_index)
    };
    let has = if id == status.member { Some(status.last_index) } else { reported(id) };
    Some(status.leader.and_then(reported)?.saturating_sub(has?))
}

fn wanted(role: MemberRole) -> v1::MemberRole {
    match role {
        MemberRole::Learner => v1::MemberRole::Learner,
        MemberRole::Voter => v1::MemberRole::Voter,
        MemberRole::Removed => v1::MemberRole::Outside,
    }
}

async fn list(context: Context, _: v1::MemberListRequest) -> Result<v1::MemberListReply, ApiError> {
    let encrypted = is_encrypted(&context);
    let read = move |view: &View<'_>| {
        let status = view.member.status();
        v1::MemberListReply {
            cluster_id: status.cluster,
            member_id: status.member.0,
            leader: status.leader.map_or(0, |leader| leader.0),
            raft_term: status.term,
            has_majority: quorum_loss::has_majority(&status),
            members: to_members(&status, view.machine.memory().used, encrypted),
        }
    };
    query(&context, Consistency::Stale, read).await
}

async fn get_member(context: &Context, id: MemberId) -> Result<Option<v1::Member>, ApiError> {
    let encrypted = is_encrypted(context);
    let read = move |view: &View<'_>| {
        to_members(&view.member.status(), view.machine.memory().used, encrypted)
    };
    Ok(query(context, Consistency::Stale, read).await?.into_iter().find(|member| member.id == id.0))
}

/// The record of a member that was not removed.
async fn record(context: &Context, id: u64) -> Result<MemberRecord, ApiError> {
    let id = MemberId(id);
    let found =
        query(context, Consistency::Stale, move |view| view.machine.member(id).cloned()).await?;
    let none = || errors::not_found("unknown member", &[("member", format!("{:016x}", id.0))]);
    match found {
        Some(record) if record.is_live() => Ok(record),
        Some(_) => Err(rejected(context, &Rejection::MemberRemoved { id })),
        None => Err(Box::new(none())),
    }
}

// ---- Changes ----

pub(crate) fn rejected(context: &Context, rejection: &Rejection) -> ApiError {
    Box::new(errors::from_rejection(rejection, CallKind::Change, context.identity.stamp()))
}

pub(crate) fn failed(failure: &RequestError) -> ApiError {
    Box::new(errors::from_request_error(failure, CallKind::Change))
}

/// Marks an error from a step that follows a committed change, so that the caller knows that the
/// change itself was made.
pub(crate) fn after_change<T>(result: Result<T, ApiError>) -> Result<T, ApiError> {
    result.map_err(|error| Box::new(errors::after_change(*error)))
}

async fn apply_change(context: &Context, op: Op) -> Result<MemberRecord, ApiError> {
    let record = change(context, op).await.map_err(|failure| failed(&failure))?;
    record.map_err(|rejection| rejected(context, &rejection))
}

/// Checks that a member name can be used unquoted on a command line and in `--cluster`.
fn name(text: &str) -> Result<Box<str>, ApiError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if text.is_empty() || text.len() > 128 || !text.chars().all(is_plain) {
        return Err(crate::invalid_field(
            "name",
            "a member's name has 1 to 128 letters, digits, `-`, `_` and `.`",
        ));
    }
    Ok(text.into())
}

fn peer_address(text: &str) -> Result<Box<str>, ApiError> {
    host_port(text).map(Into::into).ok_or_else(|| {
        crate::invalid_field(
            "peer",
            format!("`{text}` is not an address that the other members can reach: use host:port"),
        )
    })
}

/// True if an address is loopback or resolves to it, so that only its own machine can reach it.
async fn resolves_to_loopback(address: &str) -> bool {
    if is_loopback(address) {
        return true;
    }
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(address)).await;
    found.is_ok_and(|found| {
        found.is_ok_and(|mut all| all.all(|one| one.ip().to_canonical().is_loopback()))
    })
}

/// Refuses to mix loopback addresses with others: a member at a loopback address is reachable only
/// from its own machine.
async fn check_reachable(
    context: &Context,
    peer: &str,
    without: &[MemberId],
) -> Result<(), ApiError> {
    let others = query(context, Consistency::Stale, |view| {
        let live = view.machine.members().filter(|other| other.is_live());
        live.map(|other| (other.id, other.name.to_string(), other.peer.to_string()))
            .collect::<Vec<_>>()
    });
    let is_local = resolves_to_loopback(peer).await;
    for (_, name, address) in others.await?.into_iter().filter(|(id, ..)| !without.contains(id)) {
        let reason = match (is_local, resolves_to_loopback(&address).await) {
            (false, true) => format!(
                "member `{name}` is at {address}, which only its own machine can reach, so a \
                 member at {peer} could not connect to it: first restart `{name}` with \
                 --peer-listen HOST:PORT and an address that others can reach"
            ),
            (true, false) => format!(
                "only the same machine can reach `{peer}`, but `{name}` is at {address}: use an \
                 address that all members can reach"
            ),
            _ => continue,
        };
        return Err(crate::invalid_field("peer", reason));
    }
    Ok(())
}

/// Checks that the peer port is free, because a single-member cluster does not bind it until a
/// second member joins. If another process held the port, the join token would point the new member
/// at that process.
fn check_peer_port(context: &Context) -> Result<(), ApiError> {
    let settings = &context.settings;
    let Some(address) = settings.peer_listen.filter(|_| context.peers.get().is_none()) else {
        return Ok(());
    };
    advertise::listen(address, "--peer-listen").map(drop).map_err(|error| {
        let reason = format!(
            "member `{}` cannot listen for other members ({error}), so nothing was changed: \
             restart it with --peer-listen HOST:PORT and a free port",
            settings.name
        );
        crate::invalid_field("peer", reason)
    })
}

/// Generates the secret of a new join token. Its first four bytes are the expiry time.
fn secret() -> Result<[u8; 16], ApiError> {
    let mut secret = [0; 16];
    let none = |error| {
        crate::invalid_field(
            "token",
            format!("could not get random numbers from the system: {error}"),
        )
    };
    getrandom::fill(&mut secret).map_err(none)?;
    secret[..4].copy_from_slice(&join_token::expiry_from_now(unix_ms()));
    Ok(secret)
}

async fn add(
    context: Context,
    request: v1::MemberAddRequest,
) -> Result<v1::MemberAddReply, ApiError> {
    let role = if request.learner { MemberRole::Learner } else { MemberRole::Voter };
    add_member(&context, name(&request.name)?, peer_address(&request.peer)?, role, None).await
}

async fn replace(
    context: Context,
    request: v1::MemberReplaceRequest,
) -> Result<v1::MemberAddReply, ApiError> {
    let leaving = record(&context, request.id).await?;
    if leaving.role == MemberRole::Learner {
        let reason = "the replacement of a learner would be one more voter: remove it, and add a \
            new learner";
        return Err(crate::invalid_field("id", reason));
    }

    let name = name(&request.name)?;
    let peer = peer_address(&request.peer)?;
    add_member(&context, name, peer, MemberRole::Voter, Some(leaving.id)).await
}

async fn add_member(
    context: &Context,
    name: Box<str>,
    peer: Box<str>,
    role: MemberRole,
    replaces: Option<MemberId>,
) -> Result<v1::MemberAddReply, ApiError> {
    let replaced: Vec<MemberId> = replaces.into_iter().collect();
    check_reachable(context, &peer, &replaced).await?;
    check_peer_port(context)?;
    let id = random_id().map_err(|status| crate::invalid_field("id", status.message))?;
    let secret = secret()?;
    let join = join_digest(&secret);
    let record = apply_change(
        context,
        Op::MemberAdd { id: MemberId(id.0), name, peer, role, replaces, join },
    )
    .await?;
    let join_token = after_change(token_for(context, &record, secret).await)?;
    Ok(v1::MemberAddReply {
        member: after_change(get_member(context, record.id).await)?,
        join_token,
    })
}

/// The cluster secrets, if peer TLS uses the built-in certificate authority.
fn secrets(context: &Context) -> Option<Secrets> {
    context.settings.peer_tls.get()?.secrets()
}

/// The address at which this member is currently connected to the member `id`.
fn connected_address(context: &Context, id: MemberId) -> Option<String> {
    let links = context.peers.get()?.stats().links;
    links.into_iter().find(|link| link.member == id && link.is_connected).map(|link| link.address)
}

/// Builds the token with which the new member `record` joins. It lists each other member with its
/// address in the membership table and any addresses at which it is currently connected.
async fn token_for(
    context: &Context,
    record: &MemberRecord,
    secret: [u8; 16],
) -> Result<String, ApiError> {
    let record = record.clone();
    let links = context.peers.get().map_or_else(Vec::new, |peers| peers.stats().links);

    // The token also says how the peers secure their connections: with an `authority` derived from
    // the cluster secret, or with the operator's certificates (`tls`).
    let is_secure = context.settings.peer_urls.iter().any(|url| url.starts_with("https://"));
    let authority = match secrets(context) {
        Some(secrets) => Some(
            Authority::of(secrets.first())
                .map_err(|reason| crate::invalid_field("token", reason))?
                .key,
        ),
        None => None,
    };

    let read = move |view: &View<'_>| {
        // The peer greeting has the cluster token and our addresses. Its time (0) is not used here.
        let hello = view.member.hello(0);
        let mut others = Vec::new();
        for other in view.machine.members().filter(|other| other.is_live() && other.id != record.id)
        {
            others.push((other.id, other.name.to_string(), other.peer.to_string()));

            // This member has no link to itself, so it lists the addresses that it announces.
            let connected =
                links.iter().filter(|link| link.member == other.id && link.is_connected);
            let announced = hello.addresses.iter().filter(|_| other.id == hello.member);
            for address in connected.map(|link| &link.address).chain(announced) {
                if **address != *other.peer {
                    others.push((other.id, other.name.to_string(), address.clone()));
                }
            }
        }

        JoinToken {
            cluster_token: hello.cluster_token.clone(),
            member: record.id,
            name: record.name.to_string(),
            peer: record.peer.to_string(),
            cluster: view.machine.cluster(),
            secret,
            others,
            tls: is_secure && authority.is_none(),
            authority,
        }
    };
    Ok(query(context, Consistency::Stale, read).await?.encode())
}

async fn token(
    context: Context,
    request: v1::MemberTokenRequest,
) -> Result<v1::MemberTokenReply, ApiError> {
    let may_join = crate::sessions::query(&context, Consistency::Linearizable, |view| {
        view.machine
            .may_gain_all_znodes(matches!(view.principal, tenure_machine::PrincipalRef::Member))
    });
    may_join.await?.map_err(crate::to_error)?;

    let record = record(&context, request.id).await?;
    if record.has_registered() {
        return Err(crate::invalid_field(
            "id",
            format!("member `{}` has come already: it needs no token", record.name),
        ));
    }
    if record.join != [0; 32] {
        // Only a digest of the previous token is stored, so issue a new token.
        let secret = secret()?;
        let record =
            apply_change(&context, Op::MemberInvite { id: record.id, join: join_digest(&secret) })
                .await?;
        return Ok(v1::MemberTokenReply {
            join_token: after_change(token_for(&context, &record, secret).await)?,
        });
    }
    let invitation = |secrets: Secrets| {
        secrets.first().invitation(record.id, join_token::expiry_from_now(unix_ms()))
    };
    let secret = secrets(&context).map_or([0; 16], invitation);
    Ok(v1::MemberTokenReply { join_token: token_for(&context, &record, secret).await? })
}

async fn promote(
    context: Context,
    request: v1::MemberPromoteRequest,
) -> Result<v1::MemberPromoteReply, ApiError> {
    let before = record(&context, request.id).await?;
    let id = before.id;
    let votes =
        query(&context, Consistency::Stale, move |view| is_voter(&view.member.status(), id))
            .await?;
    // A member that is already becoming a voter needs no change: just wait for it.
    if votes || before.role != MemberRole::Voter {
        apply_change(&context, Op::MemberPromote { id }).await?;
    }
    let limit = if request.wait.unwrap_or(true) { CHANGE_TIMEOUT } else { Duration::ZERO };
    let done = wait_until(&context, limit, move |status| is_voter(status, id)).await;
    let done = after_change(done.map_err(|failure| failed(&failure)))?;
    Ok(v1::MemberPromoteReply { done, member: after_change(get_member(&context, id).await)? })
}

async fn remove(
    context: Context,
    request: v1::MemberRemoveRequest,
) -> Result<v1::MemberRemoveReply, ApiError> {
    let record = record(&context, request.id).await?;
    let id = record.id;
    let checked = query(&context, Consistency::Stale, move |view| {
        check_quorum_without(&view.member.status(), id)
    })
    .await?;
    checked.map_err(|reason| crate::invalid_field("id", reason))?;
    apply_change(&context, Op::remove_member(id)).await?;
    let limit = if request.wait.unwrap_or(true) { CHANGE_TIMEOUT } else { Duration::ZERO };
    // The removal is committed, so ignore errors here: this member may be the removed one.
    let done =
        wait_until(&context, limit, move |status| is_removed(status, id)).await.unwrap_or(false);
    Ok(v1::MemberRemoveReply { done })
}

/// Changes the peer address of a member.
async fn update(
    context: Context,
    request: v1::MemberUpdateRequest,
) -> Result<v1::MemberUpdateReply, ApiError> {
    let before = record(&context, request.id).await?;
    let peer = peer_address(&request.peer)?;
    let id = before.id;

    let has_others = query(&context, Consistency::Stale, move |view| {
        view.machine.members().any(|member| member.is_live() && member.id != id)
    })
    .await?;
    if !has_others {
        let reason = format!(
            "member `{}` is alone, and its address comes from its own flags: restart it with \
             --peer-advertise {peer} or another --peer-listen",
            before.name
        );
        return Err(crate::invalid_field("id", reason));
    }
    check_reachable(&context, &peer, &[id]).await?;

    let was_at = connected_address(&context, id);
    apply_change(&context, Op::MemberUpdate { id, peer: peer.clone() }).await?;

    if let Some(was_at) = was_at.filter(|was_at| **was_at != *peer) {
        // The member is running, so wait for it to connect at the new address, and undo the change
        // if it does not.
        let deadline = tokio::time::Instant::now() + NEW_ADDRESS_TIMEOUT;
        while connected_address(&context, id).is_none_or(|address| *address != *peer) {
            if tokio::time::Instant::now() >= deadline {
                let undo = Op::MemberUpdate { id, peer: before.peer };
                after_change(apply_change(&context, undo).await)?;
                let reason = format!(
                    "member `{}` does not respond at {peer} and is still connected at {was_at}, so \
                     nothing was changed. A member that moves is found automatically when it \
                     starts at its new address",
                    before.name
                );
                return Err(crate::invalid_field("peer", reason));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    Ok(v1::MemberUpdateReply { member: after_change(get_member(&context, id).await)? })
}

/// Transfers leadership to the given member, or to any other voter, and returns the new leader.
async fn move_leader(
    context: Context,
    request: v1::MoveLeaderRequest,
) -> Result<v1::MoveLeaderReply, ApiError> {
    let to = request.id.map(MemberId);

    // A linearizable read ensures that this member knows the leader.
    let before =
        query(&context, Consistency::Linearizable, |view| view.member.status().leader).await?;
    if let Some(leader) = before
        && to == before
    {
        return Ok(v1::MoveLeaderReply { leader: leader.0 });
    }

    // The lookup refuses an unknown member.
    if let Some(id) = to {
        record(&context, id.0).await?;
    }
    context.transfer_leadership(to).await.map_err(|failure| match failure {
        RequestError::Refused(AdmissionError::NoQuorum) => {
            crate::invalid_field("id", "that member is not a connected voter")
        }
        other => failed(&other),
    })?;

    // The transfer has begun, so its outcome is unknown unless a new leader appears in time.
    let has_moved = move |status: &Status| status.leader.is_some() && status.leader != before;
    let Ok(true) = wait_until(&context, CHANGE_TIMEOUT, has_moved).await else {
        return Err(failed(&RequestError::Unknown));
    };

    let leader = after_change(
        query(&context, Consistency::Stale, |view| view.member.status().leader).await,
    )?;
    Ok(v1::MoveLeaderReply { leader: leader.map_or(0, |leader| leader.0) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_members() {
        for right in ["n0", "db-1.eu_west"] {
            assert!(name(right).is_ok(), "{right}");
        }
        for wrong in ["", "a b", "a=b", "a,b", "ä", &"x".repeat(129)] {
            assert_eq!(name(wrong).unwrap_err().code, "INVALID", "{wrong}");
        }
    }
}
