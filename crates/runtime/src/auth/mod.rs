//! Authenticates callers, and checks their permissions before a call starts.
//!
//! A caller is identified by a token, by name and password, or by the common name of its
//! certificate. Credentials sent with the call take precedence over the certificate.
//!
//! - Only members of this cluster can issue valid tokens. A token becomes invalid when its user is
//!   deleted, gets a new password or logs out.
//! - A stream ends within one driver iteration after its caller's credentials become invalid.
//! - Passwords are checked sequentially on a dedicated thread, so that a thousand logins do not
//!   delay a session renewal. If too many checks are queued, further callers must retry later.
//!
//! The state machine authorizes requests (`machine/rules/access`) when it applies the log or serves
//! a read. This module only authorizes calls that do neither.
//!
//! A member learns of a new password or a logout at another member some milliseconds later, or much
//! later if it is partitioned. Until then it accepts the old login for stale reads, but for nothing
//! else: writes are checked again when the log is applied, and all other calls need the newest
//! state.

mod jwt;
mod passwords;
mod tokens;

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{AUTHORIZATION, HeaderValue};
use ring::hmac;
use tenure_machine::{
    AccessMode, Call, Kind, LoginProof, NamespaceId, Op, Query, QueueStats, RuleError, Txn,
};

use crate::call::RequestMetadata;
use crate::driver::handle::{Consistency, RequestError, View};
use crate::driver::principal::{AccessView, AuthenticatedUser, CERTIFICATE, Principal};
use crate::{Config, Context};

pub use jwt::Jwt;
use passwords::LoginAttempt;
pub(crate) use passwords::Passwords;
use tokens::LoginToken;
pub(crate) use tokens::Tokens;

/// The authentication state that all calls share: tokens, passwords and the admin token.
#[derive(Debug)]
pub struct Logins {
    pub tokens: Tokens,
    pub(crate) passwords: Passwords,
    /// The digest of the token in [`ADMIN_FILE`].
    admin: Vec<u8>,
}

/// The file in the data directory that holds the admin token. Anyone who can read it has full
/// access, so a lost password does not lock the operator out.
const ADMIN_FILE: &str = "admin.token";
/// How long a call waits for this member to catch up and confirm that access control is still off.
/// The call proceeds after this time, because stale reads must work without a majority.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl Logins {
    /// Creates the authentication state and the admin token file. `address` is this member's client
    /// address, for programs that read that file.
    pub fn new(config: &Config, address: SocketAddr) -> io::Result<Self> {
        let mut token = [0; 32];
        getrandom::fill(&mut token).map_err(io::Error::other)?;
        let token = hex::encode(token);

        let path = config.data_dir.join(ADMIN_FILE);
        // A file left by an earlier start may have different permissions, so remove it.
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file =
            std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;

        // The file has two lines: the token, and the address at which a local program can use it.
        let ip =
            if address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address.ip() };
        let scheme = if crate::config::is_tls_only(config, address) { "https://" } else { "" };
        let local_address = SocketAddr::new(ip, address.port());
        file.write_all(format!("{token}\n{scheme}{local_address}\n").as_bytes())?;

        let passwords = Passwords::new(config.bcrypt_cost);
        let admin = passwords.digest("", &token);
        // The startup checks have already rejected invalid keys.
        let jwt = Jwt::of(&config.auth_token).map_err(io::Error::other)?;
        Ok(Self { tokens: Tokens::new(config.auth_token_ttl, jwt), passwords, admin })
    }
}

/// Why authentication or authorization of a caller failed.
#[derive(Debug)]
pub enum AuthError {
    /// The caller is on another machine, and is not identified as a user.
    RemoteCaller,
    /// A token that is not from this cluster, has expired, or whose user has changed.
    Token,
    /// A wrong name or password.
    Password,
    /// Too many logins are queued, so the caller must retry later.
    Busy,
    /// Another system issues the tokens: this member can only verify them.
    NoSigner,
    /// The caller is authenticated, but lacks the permission.
    Refused(RuleError),
    Failed(RequestError),
}

impl AuthError {
    /// The error message for the caller.
    pub fn message(&self) -> &str {
        match self {
            Self::RemoteCaller => {
                "this member only serves other machines when access control is on and they log in: \
                 run `tenure access enable` on its own machine, or start it with \
                 --client-cert-auth or --insecure"
            }
            Self::Token => "this token is not valid, or it has expired: log in again",
            Self::Password => "wrong user name or password",
            Self::Busy => "too many logins at once: try again later",
            Self::NoSigner => {
                "this member can only check tokens, because --auth-token has no priv-key: get one \
                 from their issuer"
            }
            Self::Refused(refusal) => &refusal.reason,
            Self::Failed(_) => "this member cannot check the caller now",
        }
    }
}

/// The permission that a call requires in addition to the state machine's own checks.
#[derive(Clone, Copy)]
enum RequiredAccess {
    /// No check here: the state machine authorizes the request, or the call is open to everyone.
    Nothing,
    /// The caller must be authenticated.
    Login,
    Manage(Kind),
    Read(Kind),
}

/// Returns the access that the call at `path` requires. Unlisted calls need the role `root`.
fn required_access(path: &str) -> Option<RequiredAccess> {
    if Call::PATHS.iter().any(|(known, _)| *known == path) || Query::PATHS.contains(&path) {
        return Some(RequiredAccess::Nothing);
    }

    let (service, method) = path.strip_prefix('/')?.rsplit_once('/')?;
    Some(match (service, method) {
        ("etcdserverpb.KV" | "etcdserverpb.Watch", _)
        | ("tenure.v1.Kv" | "tenure.v1.Txns" | "tenure.v1.Watches", _)
        | ("tenure.v1.Configs" | "tenure.v1.Services", "Watch")
        | ("tenure.v1.Access", "Login") => RequiredAccess::Nothing,
        // The state machine authorizes calls on users and roles, as for the native API.
        ("etcdserverpb.Auth", _) => RequiredAccess::Nothing,

        // These calls only need a login here; any further permission is checked later.
        ("etcdserverpb.Lease" | "v3lockpb.Lock" | "v3electionpb.Election", _)
        | ("etcdserverpb.Maintenance", "Status" | "Alarm")
        | ("etcdserverpb.Cluster", "MemberList")
        | ("tenure.v1.Members", "List")
        | ("tenure.v1.Access", "Logout")
        | ("tenure.v1.Sessions" | "tenure.v1.Pipeline" | "tenure.v1.Status", _) => {
            RequiredAccess::Login
        }

        ("etcdserverpb.Maintenance", "Snapshot") | ("tenure.v1.Snapshots", _) => {
            RequiredAccess::Read(Kind::Backups)
        }
        ("etcdserverpb.Maintenance" | "etcdserverpb.Cluster" | "tenure.v1.Members", _) => {
            RequiredAccess::Manage(Kind::Members)
        }
        _ => return None,
    })
}

static TOKEN: http::HeaderName = http::HeaderName::from_static("token");
static FROM_PAGE: http::HeaderName = http::HeaderName::from_static("tenure-page");

/// The token, or the name and password, that a caller has sent.
fn credentials(call: &RequestMetadata) -> Option<&HeaderValue> {
    call.metadata.get(&TOKEN).or_else(|| call.metadata.get(AUTHORIZATION))
}

impl Context {
    /// Returns this context with the member itself as the principal, for internal requests.
    pub fn into_member(mut self) -> Self {
        self.handle.principal = Principal::Member;
        self
    }

    /// Authenticates and authorizes the caller of a call, and returns this context with the caller
    /// as the principal.
    pub async fn admit(
        mut self,
        call: &RequestMetadata,
        path: &'static str,
    ) -> Result<Self, AuthError> {
        // The dashboard marks its requests, so that its charts show only the load of real clients.
        if !call.metadata.contains_key(&FROM_PAGE) {
            self.metrics.client_requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        }
        self.handle.audit_entry.clone_from(&call.audit_entry);
        self.handle.write_hook = self.settings.write_hook.clone().zip(call.peer).map(Arc::new);
        self.peer = call.peer;
        self.budget = call.budget.clone();

        // The caller may have logged in at a member that has already enabled access control. If
        // this lagging member treated the caller as anonymous, the caller would be refused once the
        // member caught up.
        if self.access.borrow().mode == AccessMode::Off && credentials(call).is_some() {
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.catch_up()).await;
        }

        // A member without a state does not know yet whether access control is on. Calls on backups
        // and members are authorized only here, so they wait for the state.
        let lacks_state = self.identity.cluster() == 0;
        if lacks_state
            && matches!(
                required_access(path),
                Some(RequiredAccess::Read(_) | RequiredAccess::Manage(_))
            )
        {
            self.query(Consistency::Linearizable, |_| ()).await.map_err(AuthError::Failed)?;
        }

        // On an exposed port, a caller from another machine must be a user in every mode.
        let mode = self.access.borrow().mode;
        let is_remote = call.peer.is_some_and(|peer| !peer.ip().to_canonical().is_loopback());
        let needs_user = self.settings.needs_users && is_remote;
        if mode == AccessMode::Off {
            if needs_user {
                return Err(AuthError::RemoteCaller);
            }
            self.admit_without_access_control(call);
            // Even now, ACLs keep znodes from anyone but the member's own user.
            if self.has_admin_token(call) {
                self.handle.principal = Principal::Member;
            }
            return Ok(self);
        }

        // Identify the caller. Bad credentials are tolerated in a login request, which may still
        // carry an old token. Observe mode is a trial of access control, so it refuses a caller
        // only if that caller must be a user anyway.
        let is_login =
            ["/etcdserverpb.Auth/Authenticate", "/tenure.v1.Access/Login"].contains(&path);
        let is_lenient = is_login || (mode == AccessMode::Observe && !needs_user);
        self.handle.principal = match self.identify(call).await {
            Err(_) if is_lenient => Principal::Anonymous,
            result => result?,
        };
        if mode == AccessMode::Observe
            && !is_lenient
            && !self.access.borrow().users.contains_key(self.principal.name())
        {
            return Err(AuthError::RemoteCaller);
        }

        if let Some(entry) = &self.audit_entry {
            let identity = self.principal.identity();
            let is_admitted = mode == AccessMode::Observe || identity.is_some();
            entry.set_identity(identity, is_admitted);
        }
        self.check_required_access(path).await?;
        Ok(self)
    }

    /// Admits a caller while access control is off. Only its certificate can identify it.
    fn admit_without_access_control(&mut self, call: &RequestMetadata) {
        if let Some(entry) = &self.audit_entry {
            let identity = call.client_cn.as_deref().map(|name| (Some(name), CERTIFICATE));
            let is_admitted = true;
            entry.set_identity(identity, is_admitted);
        }

        // With a name, the caller keeps its streams, waits and sessions if access control is
        // enabled later.
        if let Some(name) = &call.client_cn
            && credentials(call).is_none()
        {
            self.handle.principal = Principal::certified(name);
        }
    }

    /// Checks that the caller has the access that the call at `path` requires.
    async fn check_required_access(&self, path: &'static str) -> Result<(), AuthError> {
        // The common cases need no query to the driver.
        let required = required_access(path);
        match (&required, &self.principal) {
            (Some(RequiredAccess::Nothing), _) | (_, Principal::Member) => return Ok(()),
            (Some(RequiredAccess::Login), Principal::User(user))
                if self.access.borrow().users.contains_key(&user.name) =>
            {
                return Ok(());
            }
            _ => {}
        }

        let authorize = move |view: &View<'_>| match required {
            Some(RequiredAccess::Nothing) => Ok(()),
            Some(RequiredAccess::Login) => view.machine.require_login(view.principal),
            Some(RequiredAccess::Manage(kind)) => view.machine.may_manage(view.principal, kind),
            Some(RequiredAccess::Read(kind)) => view.machine.may_read(
                view.principal,
                NamespaceId::DEFAULT,
                kind,
                tenure_machine::NameSet::Prefix(b""),
            ),
            None => view.machine.require_root(view.principal),
        };

        // Calls that bypass the log are authorized only here, so the check needs the newest state.
        // But calls for the status (`Login`) and for backups (`Read`) must work without a majority.
        let verdict = match required {
            Some(RequiredAccess::Login) => self.query(Consistency::Stale, authorize).await,
            Some(RequiredAccess::Read(_)) => match self
                .query(Consistency::Linearizable, authorize)
                .await
            {
                Err(RequestError::Refused(_)) => self.query(Consistency::Stale, authorize).await,
                verdict => verdict,
            },
            _ => self.query(Consistency::Linearizable, authorize).await,
        };
        verdict.map_err(AuthError::Failed)?.map_err(AuthError::Refused)
    }

    /// The namespaces whose metrics a caller may see; `None` if it may see the metrics of the whole
    /// cluster. Without namespaces, all metrics are public, as in etcd.
    pub async fn visible_namespaces(
        &self,
        call: &RequestMetadata,
    ) -> Result<Option<Vec<Box<str>>>, AuthError> {
        let access = self.access.borrow().clone();
        if access.namespaces.is_empty() {
            return Ok(None);
        }
        if access.mode != AccessMode::On {
            // The metrics name the namespaces, so they are for callers that could list them.
            return self.clone().admit(call, "/tenure.v1.Namespaces/List").await.map(|_| None);
        }

        // A caller that may read the members sees everything.
        let mut caller = Self { peer: call.peer, ..self.clone() };
        caller.handle.principal = caller.identify(call).await?;
        let may_see_all = |view: &View<'_>| {
            view.machine.may_read(
                view.principal,
                NamespaceId::DEFAULT,
                Kind::Members,
                tenure_machine::NameSet::Prefix(b""),
            )
        };
        let Err(refusal) =
            caller.query(Consistency::Stale, may_see_all).await.map_err(AuthError::Failed)?
        else {
            return Ok(None);
        };

        // Other callers see the namespaces that they can access, and are refused if there are none.
        let visible =
            access.namespaces.iter().filter(|(_, id)| access.can_access(&caller.principal, **id));
        let visible: Vec<_> = visible.map(|(name, _)| name.clone()).collect();
        if visible.is_empty() { Err(AuthError::Refused(refusal)) } else { Ok(Some(visible)) }
    }

    /// The metrics of the queues that a caller may read. Unlike the other metrics, they are not
    /// public while access control is on, because they contain names.
    pub async fn visible_queues(&self, call: &RequestMetadata) -> Arc<[QueueStats]> {
        let queues = self.stats().queues;
        if self.access.borrow().mode != AccessMode::On {
            return queues;
        }
        let mut caller = Self { peer: call.peer, ..self.clone() };
        let Ok(principal) = caller.identify(call).await else { return Arc::default() };
        caller.handle.principal = principal;
        let visible = move |view: &View<'_>| {
            let may_read = |queue: &&QueueStats| {
                view.machine.can_read_queue_metrics(view.principal, queue.namespace, &queue.name)
            };
            queues.iter().filter(may_read).cloned().collect()
        };
        caller.query(Consistency::Stale, visible).await.unwrap_or_default()
    }

    /// Whether the caller has sent the admin token from this member's data directory.
    fn has_admin_token(&self, call: &RequestMetadata) -> bool {
        let logins = &self.settings.logins;
        credentials(call).and_then(|header| header.to_str().ok()).is_some_and(|header| {
            let token = header.split_once(' ').map_or(header, |(_scheme, token)| token);
            logins.passwords.digest("", token) == logins.admin
        })
    }

    /// Identifies a caller by its password or token, or by its certificate if it sends neither.
    async fn identify(&self, call: &RequestMetadata) -> Result<Principal, AuthError> {
        let Some(header) = credentials(call) else {
            let common_name = call.client_cn.as_deref();
            return Ok(common_name.map_or(Principal::Anonymous, Principal::certified));
        };
        let header = header.to_str().map_err(|_| AuthError::Token)?;
        let (scheme, rest) = header.split_once(' ').unwrap_or(("", header));

        if scheme.eq_ignore_ascii_case("basic") {
            let (name, password) = passwords::read_basic(rest).ok_or(AuthError::Password)?;
            if let Some(entry) = &self.audit_entry {
                entry.set_claimed_name(&name);
            }

            // Skip the slow check if this password was verified before, and is still the user's.
            // `since` is the revision that set the password.
            let cached_since = self.settings.logins.passwords.verified(&name, &password);
            let is_current = |since: &u64| {
                self.access.borrow().users.get(&*name).is_some_and(|user| user.since == *since)
            };
            let since = match cached_since.filter(is_current) {
                Some(since) => since,
                None => self.check_password(&name, &password).await?,
            };
            return Ok(Principal::with_password(&name, since));
        }

        // Anything else is a token: the admin token from the data directory, or that of a login.
        if self.has_admin_token(call) {
            return Ok(Principal::Member);
        }

        if let Some(principal) = self.logged_in(rest) {
            return Ok(principal);
        }
        // The token may belong to a new user that has not been replicated to this member yet.
        self.catch_up().await?;
        self.logged_in(rest).ok_or(AuthError::Token)
    }

    /// The user that a token belongs to.
    fn logged_in(&self, token: &str) -> Option<Principal> {
        let access = self.access.borrow().clone();
        let is_accepted = |token: &LoginToken| {
            access
                .users
                .get(&*token.name)
                .is_some_and(|known| known.accepts(&token.proof(), &access.ended_logins))
        };
        let token =
            self.settings.logins.tokens.read(token, &self.token_keys(&access), is_accepted)?;

        let proof = Some(token.proof());
        let login = Some(token.login);
        let user =
            AuthenticatedUser { name: token.name.into(), proof, login, auth_method: "token" };
        Some(Principal::User(Arc::new(user)))
    }

    fn token_keys(&self, access: &AccessView) -> Vec<hmac::Key> {
        tokens::keys(&access.token_key, self.settings.peer_tls.get().map(|tls| &**tls))
    }

    /// Waits until this member has applied everything that was committed before this call.
    pub async fn catch_up(&self) -> Result<(), AuthError> {
        self.query(Consistency::Linearizable, |_| ()).await.map_err(AuthError::Failed)
    }

    /// Checks a password, and returns the revision that set it.
    pub async fn check_password(&self, name: &str, password: &str) -> Result<u64, AuthError> {
        let claim = LoginAttempt { peer: self.peer, name };
        let user_name = name.to_owned();
        let found = self.query(Consistency::Linearizable, move |view: &View<'_>| {
            view.machine.user(&user_name).cloned()
        });
        let user = found.await.map_err(AuthError::Failed)?;
        self.settings.logins.passwords.check(claim, user, password).await
    }

    /// Hashes a new password, if the caller may change users. Hashing takes as long as a login.
    pub async fn hash_password(
        &self,
        password: String,
        seed: [u8; 16],
    ) -> Result<String, AuthError> {
        let authorized = self.query(Consistency::Linearizable, |view: &View<'_>| {
            view.machine.require_root(view.principal)
        });
        authorized.await.map_err(AuthError::Failed)?.map_err(AuthError::Refused)?;
        self.settings.logins.passwords.hash(password, seed).await
    }

    /// Issues a token for a user whose password was verified. The token belongs to the existing
    /// `login` if one is given, and otherwise to a new login.
    pub async fn issue_token(
        &self,
        name: &str,
        since: u64,
        login: Option<u64>,
        ttl: Duration,
    ) -> Result<String, AuthError> {
        let login = login.map_or_else(getrandom::u64, Ok).map_err(|_| AuthError::Busy)?;

        if let Some(jwt) = self.settings.logins.tokens.jwt() {
            // Issue the token at the password's revision (`since`), not the newest revision: the
            // password may have changed after it was verified.
            return jwt.issue(name, since, login, ttl).ok_or(AuthError::NoSigner);
        }

        // The first login creates the signing key, which all members get through the log.
        if self.access.borrow().token_key.is_empty() {
            let mut key = vec![0; 32];
            getrandom::fill(&mut key).map_err(|_| AuthError::Busy)?;
            let member = self.clone().into_member();
            member
                .write(Txn::of(Op::SetTokenKey { key: key.into() }))
                .await
                .map_err(AuthError::Failed)?;
            // Wait for a linearizable read: by the time it completes, the new token signing key is
            // visible here.
            self.catch_up().await?;
        }

        let access = self.access.borrow().clone();
        let keys = self.token_keys(&access);
        let key = keys.first().ok_or(AuthError::Busy)?;
        Ok(self.settings.logins.tokens.issue(name, since, login, ttl, key))
    }

    /// The calling user and the proof of its identity. Callers with a certificate have no proof.
    pub fn caller(&self) -> Option<(Box<str>, Option<LoginProof>)> {
        let Principal::User(user) = &self.principal else { return None };
        Some((user.name.clone(), user.proof))
    }

    /// Ends the login that the caller's token belongs to.
    pub async fn end_login(&self) -> Result<(), AuthError> {
        let Principal::User(user) = &self.principal else { return Err(AuthError::Token) };
        let login = user.login.ok_or(AuthError::Token)?;
        let for_ms = self.settings.logins.tokens.revocation_retention_ms(login);
        let end = Op::EndLogin { user: user.name.clone(), login: login.id, for_ms };
        self.clone().into_member().write(Txn::of(end)).await.map(drop).map_err(AuthError::Failed)
    }

    /// Completes when the caller's credentials become invalid.
    pub async fn invalidated(&self) {
        let mut access = self.access.subscribe();
        let principal = self.principal.clone();
        if access.wait_for(|access| !access.is_valid(&principal)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Counts a request against a namespace's rate limit. If the limit is exceeded, returns the
    /// limit and how long to wait.
    pub fn check_rate(&self, namespace: NamespaceId) -> Result<(), (u64, Duration)> {
        if namespace == NamespaceId::DEFAULT {
            return Ok(());
        }
        let Some(rate) = self.access.borrow().rates.get(&namespace).copied() else { return Ok(()) };
        self.settings.rates.take(namespace, rate, Instant::now()).map_err(|early| (rate, early))
    }

    /// The id of a namespace. `None` if it does not exist, or if the caller has no permission in
    /// it.
    pub fn namespace_id(&self, name: &str) -> Option<NamespaceId> {
        if name.is_empty() || name == "default" {
            return Some(NamespaceId::DEFAULT);
        }
        let access = self.access.borrow();
        let id = access.namespaces.get(name)?;
        access.can_access(&self.principal, *id).then_some(*id)
    }
}
