//! Login, logout, and the hashing of new passwords, so that only hashes enter the log. The state
//! machine handles all other access calls.

use prost::Message as _;
use tenure_machine::{AccessMode, Call, Op, RequestId, Txn, v1};
use tenure_runtime::auth::AuthError;
use tenure_runtime::driver::handle::{Request, View};
use tenure_runtime::{Consistency, Context};

use crate::sessions::{native_unary, query};
use crate::{ApiError, Plan, ResponseEncoder, Routes, errors, invalid_field};

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    native_unary(router, context, "/tenure.v1.Access/Login", login);
    native_unary(router, context, "/tenure.v1.Access/Logout", logout);
}

fn auth_error(error: AuthError) -> ApiError {
    Box::new(errors::from_auth_error(error))
}

/// Issues a token in exchange for a user's password. Without a user name, issues a new token for
/// the caller's current login.
async fn login(context: Context, request: v1::LoginRequest) -> Result<v1::LoginReply, ApiError> {
    // A member that joins may not have the users yet, and must not say that no login is needed.
    let is_joining = |view: &View<'_>| view.machine.cluster() == 0 || !view.member.has_vote();
    if query(&context, Consistency::Stale, is_joining).await? {
        query(&context, Consistency::Linearizable, |_| ()).await?;
    }
    if context.access.borrow().mode == AccessMode::Off {
        return Err(Box::new(errors::no_users()));
    }

    // A token ends when its user's password changes after the revision `since`, or when its `login`
    // is logged out. A password starts a new login.
    let (user, since, login) = match &*request.user {
        // Certificate users get no token, because it would outlive an expired or revoked
        // certificate.
        "" if context.principal.is_certified() => {
            return Err(invalid_field("user", "a certificate needs no token".to_owned()));
        }
        "" => match context.caller() {
            Some((user, Some(proof))) => (user, proof.since, proof.login),
            _ => return Err(auth_error(AuthError::Token)),
        },
        user => (
            user.into(),
            context.check_password(user, &request.password).await.map_err(auth_error)?,
            None,
        ),
    };

    if request.ttl_ms == Some(0) {
        return Err(invalid_field(
            "ttl_ms",
            "`ttl_ms` must be greater than zero: leave it out for the default",
        ));
    }
    let ttl = context.settings.logins.tokens.ttl(request.ttl_ms);
    let token = context.issue_token(&user, since, login, ttl).await.map_err(auth_error)?;
    Ok(v1::LoginReply { token, ttl_ms: ttl.as_millis() as u64 })
}

async fn logout(context: Context, _: v1::LogoutRequest) -> Result<v1::LogoutReply, ApiError> {
    if context.access.borrow().mode == AccessMode::Off {
        return Err(Box::new(errors::no_users()));
    }
    if context.caller().is_some_and(|(_, proof)| proof.is_none_or(|proof| proof.login.is_none())) {
        return Err(invalid_field(
            "authorization",
            "the call has no token: send a token of the login to end".to_owned(),
        ));
    }
    context.end_login().await.map_err(auth_error)?;
    Ok(v1::LogoutReply {})
}

/// Builds the execution [`Plan`] for a transaction, first hashing any password that it sets.
pub(crate) fn plan(
    context: &Context,
    mut txn: Txn,
    encoder: ResponseEncoder,
) -> Result<Plan, ApiError> {
    let Some(password) = take_password(&mut txn) else {
        return crate::configs::planned(context, txn, encoder);
    };
    if password.is_empty() {
        return Ok(Plan::Ready(Request::Write(txn), encoder));
    }
    let context = context.clone();
    Ok(Plan::Pending(Box::pin(async move {
        let salt = salt(txn.request.as_ref(), &password)?;
        let hash = context.hash_password(password, salt).await.map_err(auth_error)?;
        if let [Op::Call(logged)] = &mut txn.then[..] {
            match &mut logged.call {
                Call::UserAdd(add) => add.password_hash = hash,
                Call::UserSetPassword(set) => set.password_hash = hash,
                _ => {}
            }
        }
        Ok(Plan::Ready(Request::Write(txn), encoder))
    })))
}

fn take_password(txn: &mut Txn) -> Option<String> {
    let [Op::Call(logged)] = &mut txn.then[..] else { return None };
    match &mut logged.call {
        Call::UserAdd(add) => Some(std::mem::take(&mut add.password)),
        Call::UserSetPassword(set) => Some(std::mem::take(&mut set.password)),
        _ => None,
    }
}

/// Generates a password salt. It is derived from the request id if there is one, because a retry
/// must produce the same hash.
fn salt(request: Option<&RequestId>, password: &str) -> Result<[u8; 16], ApiError> {
    use sha2::Digest as _;
    let mut salt = [0; 16];
    match request {
        Some(request) => {
            let id = v1::RequestMeta::from(*request).encode_to_vec();
            let digest = sha2::Sha256::new().chain_update(id).chain_update(password).finalize();
            salt.copy_from_slice(&digest[..16]);
        }
        None => getrandom::fill(&mut salt)
            .map_err(|error| invalid_field("password", error.to_string()))?,
    }
    Ok(salt)
}
