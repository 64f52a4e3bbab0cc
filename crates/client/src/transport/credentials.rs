//! Logs the client in, and provides the token for each call.
//!
//! All callers share one login request, which continues even if a caller gives up. A token is
//! replaced after half of its lifetime. So when a member fails, the remaining members accept the
//! token at once, and a session renewal never waits for a login.
//!
//! If access control is off, calls work without a login, but the client checks again from time to
//! time. So it is logged in soon after access control is turned on.
//!
//! A client that has only a token, and no password, can replace the token while it is valid, but
//! cannot log in afterwards.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tenure_wire::tenure::v1;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use crate::transport::error::{Code, Error, read_error};
use crate::transport::grpc::{self, AuthToken};
use crate::transport::remote::Remote;

/// How long to wait for one member's response to a login. Checking a password is slow, and other
/// logins may be queued.
const TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to retry a login if members ask the client to wait.
const LOGIN_MAX: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(100);
/// How long to wait before checking again whether access control is on, or retrying to replace a
/// token that is still valid.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The source of a password.
#[derive(Clone)]
pub(crate) enum Password {
    Text(String),
    /// A password file. It is read at each login, so the password may change.
    File(PathBuf),
}

impl Password {
    fn read(&self) -> Result<String, Error> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => {
                let text = tenure_text::read(path);
                let text = text.map_err(|error| {
                    Error::Invalid(format!("password file {}: {error}", path.display()))
                })?;
                Ok(text.trim_end_matches(['\n', '\r']).to_owned())
            }
        }
    }
}

/// The settings for the login.
#[derive(Clone, Default)]
pub(crate) struct LoginOptions {
    pub(crate) user: Option<(String, Password)>,
    pub(crate) token: Option<String>,
}

impl fmt::Debug for LoginOptions {
    /// Settings may be logged, but secrets must not.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user.as_ref().map(|(name, _)| name);
        f.debug_struct("LoginOptions")
            .field("user", &user)
            .field("has_token", &self.token.is_some())
            .finish()
    }
}

/// The current login.
#[derive(Clone, Debug, Default)]
pub(crate) struct Login {
    pub(crate) auth_token: AuthToken,
    /// Identifies this login: the number of login attempts before it.
    number: u64,
}

/// A client's login state, shared by all of its connections.
#[derive(Clone)]
pub(crate) struct Credentials(Arc<CredentialsInner>);

struct CredentialsInner {
    user: Option<(String, Password)>,
    members: Vec<(Remote, Channel)>,
    state: watch::Sender<LoginState>,
}

struct LoginState {
    login: Login,
    /// Whether the client has a token or needs none.
    is_ready: bool,
    /// When to log in again in the background. `None`: never.
    due: Option<Instant>,
    is_busy: bool,
    /// Why the last login failed.
    failed: Option<Error>,
}

impl Credentials {
    pub(crate) fn new(
        login: &LoginOptions,
        members: Vec<(Remote, Channel)>,
    ) -> Result<Self, Error> {
        let LoginOptions { user, token } = login.clone();
        let auth_token = token.map(|token| bearer(&token)).transpose()?;
        let state = LoginState {
            is_ready: auth_token.is_some() || user.is_none(),
            // A token from the client options may be of any age.
            due: auth_token.is_some().then(|| Instant::now() + RECHECK_INTERVAL),
            login: Login { auth_token, number: 0 },
            is_busy: false,
            failed: None,
        };
        Ok(Self(Arc::new(CredentialsInner { user, members, state: watch::Sender::new(state) })))
    }

    /// The current login. Never waits.
    pub(crate) fn current(&self) -> Login {
        self.0.state.borrow().login.clone()
    }

    /// The token of the current login, as [`LoginOptions`] takes it.
    pub(crate) fn token(&self) -> Option<String> {
        let header = self.current().auth_token?;
        header.to_str().ok()?.strip_prefix("Bearer ").map(str::to_owned)
    }

    /// The current login. Logs in first if necessary.
    pub(crate) async fn ensure_login(&self) -> Result<Login, Error> {
        let (login, is_ready, is_due) = {
            let state = self.0.state.borrow();
            (
                state.login.clone(),
                state.is_ready,
                state.due.is_some_and(|due| due <= Instant::now()),
            )
        };
        if !is_ready {
            return self.0.wait_for_login_after(login.number).await;
        }
        if is_due {
            self.0.start_login();
        }
        Ok(login)
    }

    pub(crate) fn can_log_in(&self) -> bool {
        self.0.user.is_some()
    }

    /// Whether this is the newest login.
    pub(crate) fn is_newest(&self, login: &Login) -> bool {
        self.current().number == login.number
    }

    /// Logs in again after the login `refused` was rejected. Returns false if this client has no
    /// password, or needs none.
    pub(crate) async fn renew(&self, refused: &Login) -> Result<bool, Error> {
        Ok(self.can_log_in()
            && self.0.wait_for_login_after(refused.number).await?.auth_token.is_some())
    }
}

impl CredentialsInner {
    /// Waits for the first login whose number is greater than `number`, and starts it if necessary.
    async fn wait_for_login_after(self: &Arc<Self>, number: u64) -> Result<Login, Error> {
        let mut states = self.state.subscribe();
        if states.borrow().login.number <= number {
            self.start_login();
        }
        let state = states.wait_for(|state| state.login.number > number).await;
        let state = state.map_err(|_| Error::Unavailable {
            reason: "the client has been shut down".to_owned(),
        })?;
        match &state.failed {
            Some(error) => Err(error.clone()),
            None => Ok(state.login.clone()),
        }
    }

    /// Begins a login, unless one is in progress. It runs in its own task, because its callers may
    /// give up.
    fn start_login(self: &Arc<Self>) {
        let mut is_busy = false;
        self.state.send_if_modified(|state| {
            is_busy = std::mem::replace(&mut state.is_busy, true);
            false
        });
        if !is_busy {
            let shared = self.clone();
            tokio::spawn(async move {
                let outcome = shared.log_in().await;
                shared.state.send_modify(|state| state.record_result(outcome));
            });
        }
    }

    /// Logs in at the first member that responds. Returns a token with its TTL, or `None` if access
    /// control is off. If members are busy or have no quorum, it pauses and asks them all again.
    async fn log_in(&self) -> Result<Option<(AsciiMetadataValue, Duration)>, Error> {
        let (request, auth_token) = match &self.user {
            Some((name, password)) => (
                v1::LoginRequest {
                    user: name.clone(),
                    password: password.read()?,
                    ..Default::default()
                },
                None,
            ),
            // A valid token can be exchanged for a new one.
            None => (v1::LoginRequest::default(), self.state.borrow().login.auth_token.clone()),
        };

        let until = Instant::now() + LOGIN_MAX;
        loop {
            let mut last_error = Error::Unavailable { reason: "no endpoint".to_owned() };
            let mut pause = None;
            for (remote, channel) in &self.members {
                last_error = match timeout(
                    TRY_TIMEOUT,
                    grpc::call(channel.clone(), &auth_token, request.clone()),
                )
                .await
                {
                    Ok(Ok(reply)) => {
                        let ttl = Duration::from_millis(reply.ttl_ms);
                        return Ok(Some((bearer(&reply.token)?, ttl)));
                    }
                    Ok(Err(status)) => read_error(&status),
                    Err(_) => {
                        Error::Unavailable { reason: "no response to a login in time".to_owned() }
                    }
                };
                if let Error::Unavailable { reason } = last_error {
                    last_error = Error::Unavailable { reason: remote.failure(reason) };
                }

                match last_error.code() {
                    // Access control is off.
                    Some(Code::Conflict) => return Ok(None),
                    // An election usually ends much sooner than the error suggests.
                    Some(Code::NoQuorum) => pause = pause.or(Some(PAUSE)),
                    Some(Code::RateLimited) => {
                        let retry_after =
                            last_error.problem().and_then(|problem| problem.retry_after);
                        pause = Some(retry_after.unwrap_or(PAUSE));
                    }
                    Some(Code::Unauthenticated) if !enforces_permissions(channel).await => {
                        tracing::warn!(
                            reason = %last_error,
                            "login refused: calls will fail once access control is on"
                        );
                        return Ok(None);
                    }
                    Some(_) => return Err(last_error),
                    // This member has not responded, so try the next.
                    None => {}
                }
            }

            // If no member responded, return the error: the callers do their own retries.
            let Some(pause) = pause.filter(|pause| Instant::now() + *pause < until) else {
                return Err(last_error);
            };
            sleep(pause).await;
        }
    }
}

/// Whether the cluster enforces access control, so that a wrong password matters. The mode
/// `observe` rejects nothing.
async fn enforces_permissions(channel: &Channel) -> bool {
    let status = grpc::call(channel.clone(), &None, v1::AccessStatusRequest::default());
    !matches!(timeout(TRY_TIMEOUT, status).await, Ok(Ok(now)) if now.mode != "on")
}

impl LoginState {
    fn record_result(&mut self, outcome: Result<Option<(AsciiMetadataValue, Duration)>, Error>) {
        self.login.number += 1;
        self.is_busy = false;
        let now = Instant::now();
        match outcome {
            Ok(Some((auth_token, ttl))) => {
                self.login.auth_token = Some(auth_token);
                self.is_ready = true;
                self.failed = None;
                self.due = Some(now + ttl / 2);
            }
            Ok(None) => {
                self.login.auth_token = None;
                self.is_ready = true;
                self.failed = None;
                self.due = Some(now + RECHECK_INTERVAL);
            }
            Err(error) => {
                tracing::debug!(%error, "the login failed");
                // The old token may still be valid, so retry the login later, unless the server
                // refused it.
                self.due = error.problem().is_none().then(|| now + RECHECK_INTERVAL);
                self.failed = Some(error);
            }
        }
    }
}

fn bearer(token: &str) -> Result<AsciiMetadataValue, Error> {
    let value = format!("Bearer {}", token.trim()).parse::<AsciiMetadataValue>();
    let mut value =
        value.map_err(|_| Error::Invalid("the token contains invalid characters".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_printed() {
        let user = Some(("alice".to_owned(), Password::Text("hidden".to_owned())));
        let login = LoginOptions { user, token: Some("hidden".to_owned()) };
        assert_eq!(format!("{login:?}"), "LoginOptions { user: Some(\"alice\"), has_token: true }");
        assert!(!format!("{:?}", bearer("hidden").unwrap()).contains("hidden"));
    }

    #[test]
    fn a_failed_login_keeps_the_old_token() {
        let mut state = LoginState {
            login: Login::default(),
            is_ready: false,
            due: None,
            is_busy: true,
            failed: None,
        };
        state.record_result(Ok(Some((bearer("t").unwrap(), Duration::from_secs(60)))));
        state.record_result(Err(Error::Unavailable { reason: "gone".to_owned() }));
        assert!(
            state.is_ready
                && state.login.auth_token.is_some()
                && state.due.is_some()
                && state.login.number == 2
        );
    }
}
