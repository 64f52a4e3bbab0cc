//! The options of a client.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tenure_wire::tenure::v1;
use tokio_util::sync::CancellationToken;

use super::{InheritedLock, RETRY_MAX};
use crate::transport::credentials::{LoginOptions, Password};
use crate::transport::declare::setters;
use crate::transport::pipeline::InProcess;
use crate::transport::remote::TlsOptions;

/// Settings of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    pub(super) timeout: Duration,
    pub(super) has_explicit_timeout: bool,
    pub(super) connect_timeout: Duration,
    pub(super) namespace: String,
    pub(super) fail_fast: bool,
    pub(super) tls: Option<TlsOptions>,
    pub(super) on_response: Option<fn(&'static str, Vec<u8>)>,
    pub(super) on_outage: Option<fn(Option<&str>)>,
    pub(super) login: LoginOptions,
    pub(super) in_process: Option<InProcess>,
    pub(super) uses_renewal_thread: bool,
    pub(super) inherited_locks: Vec<InheritedLock>,
    /// In a test, a leader's stuck work cancels this token instead of ending the process.
    pub(crate) stuck_work_in_test: Option<CancellationToken>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            has_explicit_timeout: false,
            connect_timeout: Duration::from_secs(1),
            namespace: String::new(),
            fail_fast: false,
            tls: None,
            on_response: None,
            on_outage: None,
            login: LoginOptions::default(),
            in_process: None,
            uses_renewal_thread: true,
            inherited_locks: Vec::new(),
            stuck_work_in_test: None,
        }
    }
}

setters! { impl ClientOptions;
    /// How long a call may take in total, including retries and pauses: 5 s by default, at most
    /// [`RETRY_MAX`]. Any requested wait, for example for a lock, is added.
    ///
    /// Inside a job's handler, the work of a `once` or a protected request, a call waits out an
    /// outage instead. To limit such a call, use a separate client with this option.
    fn timeout(it, timeout: Duration) {
        it.timeout = timeout.min(RETRY_MAX);
        it.has_explicit_timeout = true;
    }

    /// How long one endpoint may take to accept a connection before the next one is tried: 1 s by
    /// default. If all of them take longer, they get more time.
    fn connect_timeout(it, connect_timeout: Duration) { it.connect_timeout = connect_timeout }

    /// The namespace for all keys and object names. Empty means `default`.
    fn namespace(it, namespace: impl Into<String>) { it.namespace = namespace.into() }

    /// Fences the client's calls by locks that a parent process holds.
    #[doc(hidden)]
    fn inherited_locks(it, locks: Vec<InheritedLock>) { it.inherited_locks = locks }

    /// Uses TLS for endpoints that begin with `https://` or have no scheme. Without this setting,
    /// only `https://` endpoints use TLS, with the certificate authorities of the system.
    fn tls(it, tls: TlsOptions) { it.tls = Some(tls) }

    /// Until the first response arrives, makes calls fail quickly if all endpoints refuse
    /// connections or the cluster has no majority, instead of retrying until the timeout. Meant for
    /// interactive commands.
    fn fail_fast(it) { it.fail_fast = true }

    /// Sets a callback for every response and every watch message. It receives the message's name
    /// in `tenure.v1` and its encoded bytes. Meant for programs that print responses unchanged.
    fn on_response(it, listener: fn(&'static str, Vec<u8>)) { it.on_response = Some(listener) }

    /// Sets a callback that receives the reason when no server has responded for a second, and
    /// `None` when a server responds again. Meant for programs that keep retrying. If it is set,
    /// workers do not log outages themselves.
    fn on_outage(it, listener: fn(Option<&str>)) { it.on_outage = Some(listener) }

    /// The user to log in as, if access control is on. The client logs in before its first call,
    /// and again when the login expires, without interrupting calls, watches or sessions.
    fn user(it, name: impl Into<String>, password: impl Into<String>) {
        it.login.user = Some((name.into(), Password::Text(password.into())));
    }

    /// Like [`user`](Self::user), but with a file that contains the password. It is read at each
    /// login, so the password may change at any time.
    fn user_with_file(it, name: impl Into<String>, password_file: impl Into<PathBuf>) {
        it.login.user = Some((name.into(), Password::File(password_file.into())));
    }

    /// A token from an earlier login. If a user is also set, the client logs in when the token
    /// expires.
    fn token(it, token: impl Into<String>) { it.login.token = Some(token.into()) }
}

impl ClientOptions {
    /// Sends changes and reads of keys to a member in this process: see `Server::in_process`. Lists
    /// and watches still use the endpoint, which must be that member.
    #[doc(hidden)]
    #[must_use]
    pub fn in_process(
        self,
        member: impl Fn(&str, Bytes) -> BoxFuture<'static, Result<Bytes, v1::Error>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self { in_process: Some(InProcess(Arc::new(member))), ..self }
    }

    /// Lets the client stop with its runtime, so that one thread can play a frozen or dead process.
    #[doc(hidden)]
    #[must_use]
    pub fn without_renewal_thread(self) -> Self {
        Self { uses_renewal_thread: false, ..self }
    }
}
