//! etcd's Auth service, for the users and roles of the cluster.
//!
//! Users and roles are shared with the native API. A role may also have permissions for native
//! objects, which this service neither lists nor changes.
//!
//! Unlike in etcd, changing one user does not invalidate the tokens of other users, and no request
//! fails because users changed while it ran.

use tenure_machine::{
    AccessMode, Kind, NamespaceId, Op, Query, QueryReply, ROOT, Rejection, Revision, RuleError,
    RuleErrorCode, Txn, Verb, v1,
};
use tenure_runtime::auth::AuthError;
use tenure_runtime::call::{Code, Router, Status};
use tenure_runtime::driver::handle::{View, with_query_context};
use tenure_runtime::{Consistency, Context, random_id};
use tenure_wire::etcd::authpb;
use tenure_wire::etcd::etcdserverpb as pb;

use crate::errors::{self, EtcdError, from_auth_error, from_rejection};
use crate::{encode, failed, unary};

pub(crate) fn mount(router: &mut Router, context: &Context) {
    unary(router, context, "/etcdserverpb.Auth/AuthStatus", auth_status);
    unary(router, context, "/etcdserverpb.Auth/AuthEnable", auth_enable);
    unary(router, context, "/etcdserverpb.Auth/AuthDisable", auth_disable);
    unary(router, context, "/etcdserverpb.Auth/Authenticate", authenticate);
    unary(router, context, "/etcdserverpb.Auth/UserAdd", user_add);
    unary(router, context, "/etcdserverpb.Auth/UserGet", user_get);
    unary(router, context, "/etcdserverpb.Auth/UserList", user_list);
    unary(router, context, "/etcdserverpb.Auth/UserDelete", user_delete);
    unary(router, context, "/etcdserverpb.Auth/UserChangePassword", user_change_password);
    unary(router, context, "/etcdserverpb.Auth/UserGrantRole", user_grant_role);
    unary(router, context, "/etcdserverpb.Auth/UserRevokeRole", user_revoke_role);
    unary(router, context, "/etcdserverpb.Auth/RoleAdd", role_add);
    unary(router, context, "/etcdserverpb.Auth/RoleGet", role_get);
    unary(router, context, "/etcdserverpb.Auth/RoleList", role_list);
    unary(router, context, "/etcdserverpb.Auth/RoleDelete", role_delete);
    unary(router, context, "/etcdserverpb.Auth/RoleGrantPermission", role_grant_permission);
    unary(router, context, "/etcdserverpb.Auth/RoleRevokePermission", role_revoke_permission);
}

type Header = Option<pb::ResponseHeader>;

/// The maximum password length in bytes. bcrypt ignores anything beyond it.
const PASSWORD_MAX: usize = 72;

/// Changes users or roles. `etcd_error` maps a refusal to the matching etcd error, if one exists.
async fn change(
    context: &Context,
    call: impl Into<Op>,
    etcd_error: impl Fn(&RuleError) -> Option<EtcdError>,
) -> Result<Header, Status> {
    let reply = context.write(Txn::of(call.into())).await.map_err(failed)?;
    match reply.result {
        Ok(_) => Ok(Some(encode::header(&context.identity, reply.revision))),
        Err(rejection) => {
            let known = if let Rejection::Refused(refusal) = &rejection {
                etcd_error(refusal)
            } else {
                None
            };
            Err(known.map_or_else(|| from_rejection(&rejection), Status::from))
        }
    }
}

/// The etcd error for a missing user or role.
fn not_found_error(refusal: &RuleError) -> Option<EtcdError> {
    let is_role = refusal.facts.iter().any(|(name, value)| (&**name, &**value) == ("kind", "role"));
    match refusal.code {
        RuleErrorCode::NotFound if is_role => Some(errors::ROLE_NOT_FOUND),
        RuleErrorCode::NotFound => Some(errors::USER_NOT_FOUND),
        // The change would remove a user or role that `root` needs while access control is on.
        RuleErrorCode::Conflict if refusal.facts.iter().any(|(_, value)| **value == *ROOT) => {
            Some(errors::INVALID_AUTH_MGMT)
        }
        _ => None,
    }
}

fn or_conflict(conflict: EtcdError) -> impl Fn(&RuleError) -> Option<EtcdError> {
    move |refusal| {
        not_found_error(refusal)
            .or_else(|| (refusal.code == RuleErrorCode::Conflict).then_some(conflict))
    }
}

async fn lookup(context: &Context, lookup: Query) -> Result<(QueryReply, Revision), Status> {
    let query = move |view: &View<'_>| {
        (
            with_query_context(view, NamespaceId::DEFAULT, |state| lookup.run(state)),
            view.machine.revision(),
        )
    };
    let (found, revision) =
        context.query(Consistency::Linearizable, query).await.map_err(failed)?;
    let refused = |refusal: RuleError| {
        not_found_error(&refusal).map_or_else(|| from_rejection(&refusal.into()), Status::from)
    };
    found.map(|found| (found, revision)).map_err(refused)
}

fn wrong_reply_kind() -> Status {
    Status::internal("the state machine returned a reply of the wrong kind")
}

async fn auth_status(
    context: Context,
    _: pb::AuthStatusRequest,
) -> Result<pb::AuthStatusResponse, Status> {
    let read = |view: &View<'_>| {
        (
            view.machine.access_mode() == AccessMode::On,
            view.machine.access_revision(),
            view.machine.revision(),
        )
    };
    let (enabled, auth_revision, revision) =
        context.query(Consistency::Linearizable, read).await.map_err(failed)?;
    Ok(pb::AuthStatusResponse {
        header: Some(encode::header(&context.identity, revision)),
        enabled,
        auth_revision,
    })
}

async fn auth_enable(
    context: Context,
    _: pb::AuthEnableRequest,
) -> Result<pb::AuthEnableResponse, Status> {
    let etcd_error = |refusal: &RuleError| match refusal.facts.first() {
        Some((_, value)) if **value == *"user" => Some(errors::ROOT_USER_NOT_EXIST),
        Some((_, value)) if **value == *"role" => Some(errors::ROOT_ROLE_NOT_EXIST),
        _ => None,
    };
    Ok(pb::AuthEnableResponse {
        header: change(&context, v1::AccessEnableRequest::default(), etcd_error).await?,
    })
}

async fn auth_disable(
    context: Context,
    _: pb::AuthDisableRequest,
) -> Result<pb::AuthDisableResponse, Status> {
    Ok(pb::AuthDisableResponse {
        header: change(&context, v1::AccessDisableRequest::default(), |_| None).await?,
    })
}

/// Checks a user's password and issues a token.
async fn authenticate(
    context: Context,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Status> {
    let name = request.name.clone();
    let read = move |view: &View<'_>| {
        (view.machine.access_mode(), view.machine.user(&name).is_some_and(|user| user.no_password))
    };
    let (mode, has_no_password) =
        context.query(Consistency::Linearizable, read).await.map_err(failed)?;
    if mode == AccessMode::Off {
        return Err(errors::AUTH_NOT_ENABLED.into());
    }
    if has_no_password {
        // etcd returns this error without a gRPC code, so clients see Unknown.
        let reason = "auth: authentication failed, password was given for no password user";
        return Err(Status::new(Code::Unknown, reason));
    }

    let since =
        context.check_password(&request.name, &request.password).await.map_err(from_auth_error)?;
    let ttl = context.settings.logins.tokens.ttl(None);
    let token =
        context.issue_token(&request.name, since, None, ttl).await.map_err(from_auth_error)?;

    let revision =
        context.query(Consistency::Stale, |view| view.machine.revision()).await.map_err(failed)?;
    Ok(pb::AuthenticateResponse {
        header: Some(encode::header(&context.identity, revision)),
        token,
    })
}

async fn hash(context: &Context, password: String) -> Result<String, Status> {
    // Reject longer passwords, because bcrypt would check only their first 72 bytes. The error text
    // is etcd's.
    if password.len() > PASSWORD_MAX {
        return Err(Status::new(Code::Unknown, "bcrypt: password length exceeds 72 bytes"));
    }
    let mut salt = [0; 16];
    getrandom::fill(&mut salt).map_err(|_| from_auth_error(AuthError::Busy))?;
    context.hash_password(password, salt).await.map_err(from_auth_error)
}

async fn user_add(
    context: Context,
    request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse, Status> {
    if request.name.is_empty() {
        return Err(errors::USER_EMPTY.into());
    }
    let no_password = request.options.is_some_and(|options| options.no_password);
    let password_hash =
        if no_password { String::new() } else { hash(&context, request.password).await? };
    let add =
        v1::UserAddRequest { name: request.name, password_hash, no_password, ..Default::default() };
    let exists = |refusal: &RuleError| {
        (refusal.code == RuleErrorCode::Conflict).then_some(errors::USER_ALREADY_EXIST)
    };
    let header = change(&context, add, exists).await?;
    Ok(pb::AuthUserAddResponse { header })
}

async fn user_get(
    context: Context,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse, Status> {
    let get = v1::UserGetRequest { name: request.name, ..Default::default() };
    let (QueryReply::UserGet(found), revision) = lookup(&context, Query::UserGet(get)).await?
    else {
        return Err(wrong_reply_kind());
    };
    let roles = found.user.unwrap_or_default().roles;
    Ok(pb::AuthUserGetResponse { header: Some(encode::header(&context.identity, revision)), roles })
}

/// Lists all user or role names at once, because etcd's API has no pagination.
async fn names(
    context: &Context,
    of: fn(&View<'_>) -> Vec<String>,
) -> Result<(Header, Vec<String>), Status> {
    let read = move |view: &View<'_>| {
        view.machine.require_root(view.principal).map(|()| (of(view), view.machine.revision()))
    };
    let found = context.query(Consistency::Linearizable, read).await.map_err(failed)?;
    let (names, revision) = found.map_err(|refusal| errors::from_denial(&refusal))?;
    Ok((Some(encode::header(&context.identity, revision)), names))
}

async fn user_list(
    context: Context,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse, Status> {
    let all = |view: &View<'_>| view.machine.users().map(|(name, _)| name.to_owned()).collect();
    let (header, users) = names(&context, all).await?;
    Ok(pb::AuthUserListResponse { header, users })
}

async fn user_delete(
    context: Context,
    request: pb::AuthUserDeleteRequest,
) -> Result<pb::AuthUserDeleteResponse, Status> {
    let delete = v1::UserDeleteRequest { name: request.name, ..Default::default() };
    Ok(pb::AuthUserDeleteResponse { header: change(&context, delete, not_found_error).await? })
}

async fn user_change_password(
    context: Context,
    request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Status> {
    // In etcd, a user that was created without a password never gets one.
    let name = request.name.clone();
    let read = move |view: &View<'_>| view.machine.user(&name).is_some_and(|user| user.no_password);
    let has_no_password = context.query(Consistency::Linearizable, read).await.map_err(failed)?;

    let password_hash = if has_no_password {
        String::new()
    } else if request.password.is_empty() {
        // In etcd, changing to an empty password makes every login fail. A random password has the
        // same effect.
        hash(&context, format!("{:x}{:x}", random_id()?.0, random_id()?.0)).await?
    } else {
        hash(&context, request.password).await?
    };

    let set =
        v1::UserSetPasswordRequest { name: request.name, password_hash, ..Default::default() };
    Ok(pb::AuthUserChangePasswordResponse { header: change(&context, set, not_found_error).await? })
}

async fn user_grant_role(
    context: Context,
    request: pb::AuthUserGrantRoleRequest,
) -> Result<pb::AuthUserGrantRoleResponse, Status> {
    let grant =
        v1::UserGrantRequest { name: request.user, role: request.role, ..Default::default() };
    Ok(pb::AuthUserGrantRoleResponse { header: change(&context, grant, not_found_error).await? })
}

async fn user_revoke_role(
    context: Context,
    request: pb::AuthUserRevokeRoleRequest,
) -> Result<pb::AuthUserRevokeRoleResponse, Status> {
    let is_of_root = request.name == ROOT && request.role == ROOT;
    let revoke =
        v1::UserRevokeRequest { name: request.name, role: request.role, ..Default::default() };
    let etcd_error = move |refusal: &RuleError| match refusal.code {
        RuleErrorCode::Conflict if !is_of_root => Some(errors::ROLE_NOT_GRANTED),
        _ => not_found_error(refusal),
    };
    Ok(pb::AuthUserRevokeRoleResponse { header: change(&context, revoke, etcd_error).await? })
}

async fn role_add(
    context: Context,
    request: pb::AuthRoleAddRequest,
) -> Result<pb::AuthRoleAddResponse, Status> {
    if request.name.is_empty() {
        return Err(errors::ROLE_EMPTY.into());
    }
    let add = v1::RoleAddRequest { name: request.name, ..Default::default() };
    let exists = |refusal: &RuleError| {
        (refusal.code == RuleErrorCode::Conflict).then_some(errors::ROLE_ALREADY_EXIST)
    };
    Ok(pb::AuthRoleAddResponse { header: change(&context, add, exists).await? })
}

/// Lists the permissions of a role that etcd can express: those for keys of the default namespace.
async fn role_get(
    context: Context,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse, Status> {
    // The native lookup checks that the role exists and that the caller may see it.
    let name = request.role.clone();
    let get = v1::RoleGetRequest { name: request.role, ..Default::default() };
    let (_, revision) = lookup(&context, Query::RoleGet(get)).await?;

    let perm = if name == ROOT {
        // Root may read and write all keys: a range end of one zero byte means no upper bound.
        let range_end = [0].as_slice().to_vec().into();
        vec![authpb::Permission {
            perm_type: authpb::permission::Type::Readwrite.into(),
            range_end,
            ..Default::default()
        }]
    } else {
        let rights =
            move |view: &View<'_>| view.machine.role(&name).map(|role| role.permissions.clone());
        let rights =
            context.query(Consistency::Stale, rights).await.map_err(failed)?.unwrap_or_default();
        let of_keys = rights
            .iter()
            .filter(|right| right.kind == Kind::Keys && right.namespace == NamespaceId::DEFAULT);
        of_keys.filter_map(permission).collect()
    };

    Ok(pb::AuthRoleGetResponse { header: Some(encode::header(&context.identity, revision)), perm })
}

/// Converts a permission for keys. Returns `None` if it allows neither reads nor writes.
pub(crate) fn permission(right: &tenure_machine::Permission) -> Option<authpb::Permission> {
    use authpb::permission::Type;
    let may = |verb: Verb| right.verbs & verb as u8 != 0;
    let perm_type = match (may(Verb::Read), may(Verb::Write)) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, true) => Type::Write,
        (false, false) => return None,
    };
    Some(authpb::Permission {
        perm_type: perm_type.into(),
        key: right.key.to_vec().into(),
        range_end: right.range_end.to_vec().into(),
    })
}

async fn role_list(
    context: Context,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse, Status> {
    let all = |view: &View<'_>| view.machine.roles().map(|(name, _)| name.to_owned()).collect();
    let (header, roles) = names(&context, all).await?;
    Ok(pb::AuthRoleListResponse { header, roles })
}

async fn role_delete(
    context: Context,
    request: pb::AuthRoleDeleteRequest,
) -> Result<pb::AuthRoleDeleteResponse, Status> {
    let delete = v1::RoleDeleteRequest { name: request.role, ..Default::default() };
    Ok(pb::AuthRoleDeleteResponse { header: change(&context, delete, not_found_error).await? })
}

async fn role_grant_permission(
    context: Context,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<pb::AuthRoleGrantPermissionResponse, Status> {
    use authpb::permission::Type;

    let Some(perm) = request.perm else { return Err(errors::PERMISSION_NOT_GIVEN.into()) };
    // An empty end means a single key, and one zero byte means no upper bound.
    let is_range =
        perm.range_end.is_empty() || perm.range_end[..] == [0] || perm.key < perm.range_end;
    if perm.key.is_empty() || !is_range {
        return Err(errors::INVALID_AUTH_MGMT.into());
    }

    let kind = Type::try_from(perm.perm_type).unwrap_or(Type::Read);
    let permission = v1::Permission {
        kind: Kind::Keys.name().to_owned(),
        key: perm.key,
        range_end: perm.range_end,
        read: kind != Type::Write,
        write: kind != Type::Read,
        ..Default::default()
    };

    let grant = v1::RoleGrantRequest {
        name: request.name,
        permission: Some(permission),
        ..Default::default()
    };
    let header = change(&context, grant, not_found_error).await?;
    Ok(pb::AuthRoleGrantPermissionResponse { header })
}

async fn role_revoke_permission(
    context: Context,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Result<pb::AuthRoleRevokePermissionResponse, Status> {
    let permission = v1::Permission {
        kind: Kind::Keys.name().to_owned(),
        key: request.key,
        range_end: request.range_end,
        // Revoke only read and write, so that permissions for native objects are kept.
        read: true,
        write: true,
        ..Default::default()
    };
    let revoke = v1::RoleRevokeRequest {
        name: request.role,
        permission: Some(permission),
        ..Default::default()
    };
    let header = change(&context, revoke, or_conflict(errors::PERMISSION_NOT_GRANTED)).await?;
    Ok(pb::AuthRoleRevokePermissionResponse { header })
}
