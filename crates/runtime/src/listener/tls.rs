//! TLS at the client port: the certificate of this member, and those of its callers.
//!
//! The certificate, key, CA and revocation list files are reread every [`CHECK_EVERY`], following
//! any symbolic links. New connections use the new contents, and open connections are closed if
//! their certificate is no longer accepted. If the new files are unusable, for example because the
//! key belongs to another certificate, the error is logged once, and the old files stay in use.
//!
//! TLS sessions are never resumed, so every connection presents its certificate and is checked. If
//! client certificates are required, a client without one can only query this member's health. An
//! open connection continues after its certificate has expired.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tenure_certs::authority::Secrets;
use tenure_certs::crypto_provider;
use tenure_certs::{ClientPortAuthority, ClientVerifier, RevocationList};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    AlertDescription as Alert, CertificateError, Error, InconsistentKeys, PeerIncompatible,
    RootCertStore, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion, version,
};
use tokio_rustls::server::TlsStream;

use crate::call::{Code, Status};
use crate::config::{TlsSettings, TlsVersion};
use crate::lock;
use crate::peers::CERT_LIFETIME;

/// How often the TLS files are checked for changes.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// The first byte of a TLS connection.
const TLS_FIRST: u8 = 0x16;
/// How long to wait for a refused client to close its end of the connection.
const LINGER: Duration = Duration::from_secs(1);
/// The same handshake error from the same client is logged once per interval, and at most
/// `LOGGED_MAX` errors in total.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const LOGGED_MAX: usize = 256;

impl TlsSettings {
    /// The cryptography provider, restricted to `--cipher-suites`. The suites of TLS 1.3 always
    /// stay enabled.
    fn provider(&self) -> Result<CryptoProvider, String> {
        let mut provider = crypto_provider();
        if self.cipher_suites.is_empty() {
            return Ok(provider);
        }

        let name = |suite: &SupportedCipherSuite| format!("{:?}", suite.suite());
        let is_1_3 = |suite: &SupportedCipherSuite| suite.tls13().is_some();
        let known: Vec<String> =
            provider.cipher_suites.iter().filter(|suite| !is_1_3(suite)).map(name).collect();

        // Go has two names for each suite with ChaCha20.
        let full_name = |suite: &String| {
            let suite = suite.trim();
            let suffix = if suite.ends_with("_POLY1305") { "_SHA256" } else { "" };
            format!("{suite}{suffix}")
        };
        let wanted: Vec<String> = self.cipher_suites.iter().map(full_name).collect();

        // Refuse unknown names. But published lists also have weak suites, which are ignored if a
        // usable one remains: leaving them out admits no more clients.
        let is_usable = |wanted: &String| {
            provider
                .cipher_suites
                .iter()
                .any(|suite| name(suite).replace("TLS13", "TLS") == *wanted)
        };
        let is_weak = |suite: &String| {
            suite.starts_with("TLS_RSA_WITH_")
                || ["_CBC_SHA", "_RC4_128_SHA"].iter().any(|part| suite.contains(part))
        };
        let has_usable = wanted.iter().any(is_usable);
        let is_allowed = |suite: &String| is_usable(suite) || (has_usable && is_weak(suite));
        if let Some(other) = wanted.iter().find(|suite| !is_allowed(suite)) {
            return Err(format!("--cipher-suites: `{other}` is not one of {}", known.join(", ")));
        }

        provider.cipher_suites.retain(|suite| is_1_3(suite) || wanted.contains(&name(suite)));
        Ok(provider)
    }

    fn versions(&self) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
        let all = [(TlsVersion::Tls12, &version::TLS12), (TlsVersion::Tls13, &version::TLS13)];
        let is_wanted = |version: TlsVersion| {
            self.min_version.is_none_or(|min| version >= min)
                && self.max_version.is_none_or(|max| version <= max)
        };
        let wanted: Vec<_> =
            all.into_iter().filter(|(version, _)| is_wanted(*version)).map(|(_, it)| it).collect();
        if wanted.is_empty() {
            Err("--tls-max-version is below --tls-min-version".to_owned())
        } else {
            Ok(wanted)
        }
    }
}

type SecretsFn = Box<dyn Fn() -> Option<Secrets> + Send + Sync>;

/// TLS of the client port. Certificates are reloaded when their files change.
pub struct ListenerTls {
    settings: TlsSettings,
    /// Returns the secrets of the cluster's built-in CA, if there is one.
    secrets: SecretsFn,
    /// The host names for the certificate that the cluster's built-in CA issues.
    hosts: Vec<String>,
    current: Mutex<TlsState>,
    /// Incremented for each configuration change that may require closing open connections.
    changes: watch::Sender<u64>,
    logged: Mutex<HashMap<(IpAddr, String), Instant>>,
    /// Whether this is a LAN port, whose certificates never change and name no user.
    pub(super) is_of_lan: bool,
}

impl fmt::Debug for ListenerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListenerTls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

struct TlsState {
    /// The contents of the TLS files at the last check, even if they were invalid.
    inputs: TlsInputs,
    /// The TLS configuration in use. `None` until a joining member has received the cluster secret.
    active: Option<ActiveTls>,
    accepts_plain_text: bool,
}

#[derive(Clone)]
struct ActiveTls {
    config: Arc<ServerConfig>,
    /// Verifies client certificates. `None` if clients are not asked for one.
    verifier: Option<Arc<ClientVerifier>>,
    /// When this configuration and its self-issued certificate were created, as the time since
    /// 1970.
    issued_at: Duration,
}

/// The contents of the TLS files, and the cluster secrets. They are small, so changes are detected
/// by comparing them whole.
#[derive(Default, PartialEq, Eq)]
struct TlsInputs {
    files: BTreeMap<PathBuf, Result<Vec<u8>, String>>,
    secrets: Option<Secrets>,
}

impl TlsInputs {
    fn file<'a>(&'a self, path: &Path) -> Result<&'a [u8], String> {
        match self.files.get(path) {
            Some(Ok(bytes)) => Ok(bytes),
            Some(Err(reason)) => Err(reason.clone()),
            None => Err(format!("{} was not read", path.display())),
        }
    }
}

/// How the client of a connection identified itself.
#[derive(Debug)]
pub(super) enum ClientIdentity {
    /// Plain text, to this local address.
    PlainText(SocketAddr),
    NoCertificate,
    Certificate {
        chain: Vec<CertificateDer<'static>>,
        when: UnixTime,
    },
}

/// Why the calls of a connection are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsRejection {
    /// The client uses plain text, but only TLS is accepted.
    PlainText,
    /// The client presented no certificate, but one is required.
    NoCertificate,
}

impl TlsRejection {
    pub fn status(self) -> Status {
        match self {
            Self::PlainText => Status::new(
                Code::FailedPrecondition,
                "this port takes only TLS: connect with https:// in front of the address",
            ),
            Self::NoCertificate => Status::new(
                Code::Unauthenticated,
                "this server requires a client certificate: connect with TLS and show one (--cert \
                 and --key)",
            ),
        }
    }
}

/// A client connection, after detecting whether it uses TLS.
pub enum MaybeTlsStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

impl ListenerTls {
    /// `hosts` are the names by which clients reach this member. If `is_joining`, the cluster
    /// secrets are not available yet.
    pub fn new(
        settings: TlsSettings,
        hosts: Vec<String>,
        secrets: SecretsFn,
        is_joining: bool,
    ) -> Result<Arc<Self>, String> {
        let current =
            TlsState { inputs: TlsInputs::default(), active: None, accepts_plain_text: false };
        let (changes, _) = watch::channel(0);
        let tls = Self {
            settings,
            secrets,
            hosts,
            current: Mutex::new(current),
            changes,
            logged: Mutex::default(),
            is_of_lan: false,
        };
        let inputs = tls.read_inputs();
        let active = match tls.build(&inputs) {
            Ok(active) => Some(active),
            Err(_) if is_joining && inputs.secrets.is_none() => None,
            Err(reason) => return Err(reason),
        };
        *lock(&tls.current) =
            TlsState { inputs, active, accepts_plain_text: tls.accepts_plain_text() };
        Ok(Arc::new(tls))
    }

    /// TLS for the LAN port of `consul agent`. Its API refuses plain text itself, with advice.
    pub fn of_lan(lan: &tenure_certs::lan::LanTls) -> Arc<Self> {
        let active = Some(ActiveTls {
            config: lan.server.clone(),
            verifier: None,
            issued_at: Duration::ZERO,
        });
        Arc::new(Self {
            settings: TlsSettings::default(),
            secrets: Box::new(|| None),
            hosts: Vec::new(),
            current: Mutex::new(TlsState {
                inputs: TlsInputs::default(),
                active,
                accepts_plain_text: true,
            }),
            changes: watch::Sender::new(0),
            logged: Mutex::default(),
            is_of_lan: true,
        })
    }

    /// Periodically reloads changed TLS files, until the task is aborted.
    pub(super) async fn reload_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let tls = self.clone();
            // Reload on a blocking thread, because a network file system may be slow.
            if tokio::task::spawn_blocking(move || tls.reload()).await.is_err() {
                return;
            }
        }
    }

    /// Rebuilds the TLS configuration if its files have changed, or if the certificate that this
    /// member issued to itself is due for renewal.
    pub fn reload(&self) {
        let inputs = self.read_inputs();
        let accepts_plain_text = self.accepts_plain_text();

        let current = lock(&self.current);
        let needs_renewal = current.active.as_ref().is_none_or(|active| {
            let is_self_issued = self.settings.pair.is_none();
            // Use the absolute difference, so that setting the clock far back also renews the
            // certificate.
            is_self_issued && since_1970().abs_diff(active.issued_at) >= CERT_LIFETIME / 3
        });
        let has_changed = inputs != current.inputs;
        let ends_plain_text = current.accepts_plain_text && !accepts_plain_text;
        drop(current);

        // Build without the lock, which each handshake needs.
        let new_tls = (has_changed || needs_renewal).then(|| self.build(&inputs));

        let mut current = lock(&self.current);
        current.accepts_plain_text = accepts_plain_text;
        if ends_plain_text {
            tracing::info!("plain text is no longer accepted at the client port");
        }
        current.inputs = inputs;
        match new_tls {
            Some(Ok(active)) => {
                current.active = Some(active);
                if has_changed {
                    tracing::info!(
                        "the certificates of the client port have changed and are in use"
                    );
                }
            }
            // Invalid TLS files are retried only after they change again.
            Some(Err(reason)) if has_changed => {
                tracing::error!(
                    reason,
                    "the changed files for TLS at the client port cannot be used, and the old ones \
                     stay in use"
                );
            }
            _ => {}
        }
        drop(current);

        // The listeners then close the connections that are no longer accepted.
        if has_changed || ends_plain_text {
            self.changes.send_modify(|count| *count += 1);
        }
    }

    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn accepts_plain_text(&self) -> bool {
        self.settings.plain_text && !self.settings.tls_only.exists()
    }

    fn is_tls_only(&self, local: SocketAddr) -> bool {
        let has_accepted = |listener: &SocketAddr| {
            listener.port() == local.port()
                && (listener.ip().is_unspecified() || listener.ip() == local.ip())
        };
        self.settings.tls_only_listeners.iter().any(has_accepted)
    }

    fn read_inputs(&self) -> TlsInputs {
        let settings = &self.settings;
        let pair = settings.pair.iter().flat_map(|(cert, key)| [cert, key]);
        let mut files: BTreeMap<_, _> = pair
            .chain(&settings.trusted_ca)
            .chain(&settings.crl)
            .map(|file| (file.clone(), tenure_certs::read(file)))
            .collect();
        if settings.own_crl.exists() {
            files.insert(settings.own_crl.clone(), tenure_certs::read(&settings.own_crl));
        }
        TlsInputs { files, secrets: (self.secrets)() }
    }

    /// Builds the TLS configuration from the contents of its files and the cluster secrets.
    fn build(&self, inputs: &TlsInputs) -> Result<ActiveTls, String> {
        let settings = &self.settings;
        let now = since_1970();
        let authorities = inputs.secrets.iter().flat_map(Secrets::all).map(ClientPortAuthority::of);
        let authorities: Vec<ClientPortAuthority> = authorities.collect::<Result<_, _>>()?;

        // Present the operator's certificate, or else one from the built-in authority.
        let (chain, key) = match (&settings.pair, authorities.first()) {
            (Some((cert, key)), _) => (
                tenure_certs::server_chain(cert, inputs.file(cert)?)?,
                tenure_certs::key(key, inputs.file(key)?)?,
            ),
            (None, Some(authority)) => {
                let (certificate, key) =
                    authority.server_certificate(&self.hosts, now, CERT_LIFETIME)?;
                (vec![certificate], key)
            }
            (None, None) => {
                return Err(
                    "--auto-tls needs the cluster's own authority, which members without a \
                    secret do not have: give all of them the same --cluster-secret-file, or use \
                    --cert-file and --key-file"
                        .to_owned(),
                );
            }
        };

        let mut roots = match &settings.trusted_ca {
            Some(file) => tenure_certs::roots(file, inputs.file(file)?)?,
            None => RootCertStore::empty(),
        };
        // If the operator gave both a CA file and a server certificate, the built-in authority is
        // not trusted.
        if settings.trusted_ca.is_none() || settings.pair.is_none() {
            for authority in &authorities {
                authority.add_to(&mut roots)?;
            }
        }

        // Revocations come from the operator's list, and from the data directory's if it exists.
        let mut revoked = RevocationList::default();
        let own_crl = inputs.files.contains_key(&settings.own_crl).then_some(&settings.own_crl);
        for file in settings.crl.iter().chain(own_crl) {
            revoked.add(file, inputs.file(file)?)?;
        }
        if let Some(file) = &settings.trusted_ca {
            revoked.add_from_bundle(file, inputs.file(file)?)?;
        }

        // As in Go, a client may also present a certificate from the CA file as its own.
        let pinned = match &settings.trusted_ca {
            Some(file) => tenure_certs::chain(file, inputs.file(file)?)?,
            None => Vec::new(),
        };
        let (config, verifier) = self.config(chain, key, roots, pinned, revoked)?;
        Ok(ActiveTls { config: Arc::new(config), verifier, issued_at: now })
    }

    /// Builds the rustls configuration, and the verifier of client certificates if any authority is
    /// trusted. `chain` and `key` are this member's. A client's certificate must be issued by one
    /// of the `roots`, or be one of the `pinned` certificates itself.
    fn config(
        &self,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        roots: RootCertStore,
        pinned: Vec<CertificateDer<'static>>,
        revoked: RevocationList,
    ) -> Result<(ServerConfig, Option<Arc<ClientVerifier>>), String> {
        let unusable = |error: &dyn fmt::Display| format!("TLS cannot be set up: {error}");
        let provider = Arc::new(self.settings.provider()?);

        if roots.is_empty() && self.settings.needs_certificate() {
            return Err("--client-cert-auth needs an authority whose certificates are accepted: \
                    use --trusted-ca-file FILE, or give the members a secret \
                    (--cluster-secret-file), which creates one"
                .to_owned());
        }
        let verifier = if roots.is_empty() {
            None
        } else {
            // The handshake accepts clients without a certificate, because health probes have
            // none. Their requests are checked individually.
            let inner = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
                .allow_unauthenticated()
                .build()
                .map_err(|error| unusable(&error))?;
            Some(Arc::new(ClientVerifier { inner, pinned, revoked }))
        };

        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.settings.versions()?)
            .map_err(|error| {
                format!("{error}: --cipher-suites has no suite for the allowed versions of TLS")
            })?;
        let builder = match &verifier {
            Some(verifier) => builder.with_client_cert_verifier(verifier.clone()),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_single_cert(chain, key).map_err(|error| {
            let (cert, key) = self.settings.pair.clone().unwrap_or_default();
            match error {
                Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                    format!(
                        "{} is not the key of the certificate in {}",
                        key.display(),
                        cert.display()
                    )
                }
                error => {
                    format!("{} and {} cannot be used: {error}", cert.display(), key.display())
                }
            }
        })?;

        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // Disable resumption: a resumed session would not present the certificate again.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok((config, verifier))
    }

    /// Detects whether a connection speaks TLS, and does the handshake if it does.
    pub(super) async fn open(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> io::Result<(MaybeTlsStream, ClientIdentity)> {
        let mut first = [0; 1];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first[0] != TLS_FIRST {
            let identity = ClientIdentity::PlainText(stream.local_addr()?);
            return Ok((MaybeTlsStream::Plain(stream), identity));
        }

        let active = lock(&self.current).active.clone();
        let Some(active) = active else {
            self.log(
                from,
                "this member has no certificate until it has joined the cluster".to_owned(),
            );
            return Err(io::ErrorKind::NotConnected.into());
        };

        let stream = match TlsAcceptor::from(active.config).accept(stream).into_fallible().await {
            Ok(stream) => stream,
            Err((error, stream)) => {
                if let Some(reason) = describe_error(&error) {
                    let reason = if self.is_of_lan {
                        "it has another `encrypt` key or `datacenter`".to_owned()
                    } else {
                        reason
                    };
                    self.log(from, reason);
                }
                close_gracefully(stream).await;
                return Err(error);
            }
        };

        let (_, session) = stream.get_ref();
        let identity = match session.peer_certificates() {
            Some(chain) => {
                ClientIdentity::Certificate { chain: chain.to_vec(), when: UnixTime::now() }
            }
            None => ClientIdentity::NoCertificate,
        };
        Ok((MaybeTlsStream::Tls(Box::new(stream)), identity))
    }

    /// Returns the reason for refusing this client's calls, or `None` if they are allowed.
    pub(super) fn check_client(&self, identity: &ClientIdentity) -> Option<TlsRejection> {
        match identity {
            ClientIdentity::PlainText(local)
                if !lock(&self.current).accepts_plain_text || self.is_tls_only(*local) =>
            {
                Some(TlsRejection::PlainText)
            }
            ClientIdentity::PlainText(_) | ClientIdentity::NoCertificate => {
                self.settings.needs_certificate().then_some(TlsRejection::NoCertificate)
            }
            ClientIdentity::Certificate { .. } => None,
        }
    }

    /// True if an open connection must be closed after a configuration change.
    pub(super) fn must_close(&self, identity: &ClientIdentity) -> bool {
        match identity {
            ClientIdentity::PlainText(_) => {
                self.check_client(identity) == Some(TlsRejection::PlainText)
            }
            ClientIdentity::NoCertificate => false,
            ClientIdentity::Certificate { chain, when } => {
                let Some((own, others)) = chain.split_first() else { return false };
                let verifier =
                    lock(&self.current).active.as_ref().and_then(|active| active.verifier.clone());
                let is_good = verifier.is_some_and(|verifier| {
                    verifier.verify_client_cert(own, others, *when).is_ok()
                });
                if !is_good {
                    let owner = tenure_certs::owner(own).unwrap_or_default();
                    tracing::warn!(
                        %owner,
                        "a connection is closed: its certificate is no longer accepted"
                    );
                }
                !is_good
            }
        }
    }

    fn log(&self, from: SocketAddr, reason: String) {
        let mut logged = lock(&self.logged);
        logged.retain(|_, when| when.elapsed() < LOG_INTERVAL);
        let key = (from.ip(), reason);
        if logged.len() < LOGGED_MAX && !logged.contains_key(&key) {
            tracing::warn!(%from, reason = key.1, "a client could not connect with TLS");
            logged.insert(key, Instant::now());
        }
    }
}

impl ClientIdentity {
    pub(super) fn subject(&self) -> Option<Arc<str>> {
        let Self::Certificate { chain, .. } = self else { return None };
        tenure_certs::distinguished_name(chain.first()?).map(Into::into)
    }

    /// The common name of the client's certificate.
    pub(super) fn owner(&self) -> Option<Arc<str>> {
        match self {
            Self::Certificate { chain, .. } => tenure_certs::owner(chain.first()?),
            _ => None,
        }
    }
}

/// Closes a connection without a reset, which could arrive before the alert that explains the
/// error. So this first reads what the client has sent meanwhile.
async fn close_gracefully(mut stream: TcpStream) {
    let _ = stream.shutdown().await;
    let mut unread = [0; 1024];
    let to_its_end = async { while stream.read(&mut unread).await.is_ok_and(|n| n > 0) {} };
    let _ = tokio::time::timeout(LINGER, to_its_end).await;
}

/// Explains a failed handshake in plain words. `None` if the client merely disconnected.
fn describe_error(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<Error>()?;
    Some(match error {
        // The client has refused this member's certificate.
        Error::AlertReceived(
            Alert::UnknownCA | Alert::BadCertificate | Alert::CertificateUnknown,
        ) => "the client does not trust this member's certificate: give it the authority's \
             (--cacert), and connect to a name that the certificate has"
            .to_owned(),
        Error::AlertReceived(Alert::CertificateExpired) => {
            "this member's certificate has expired by the client's clock".to_owned()
        }

        // This member has refused the client's certificate.
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "its certificate is of an authority that is not trusted here \
             (--trusted-ca-file)"
            .to_owned(),
        Error::InvalidCertificate(reason) if tenure_certs::is_unsupported_algorithm(reason) => {
            format!("its certificate {}", tenure_certs::UNSUPPORTED_ALGORITHM)
        }
        Error::InvalidCertificate(CertificateError::Revoked) => {
            "its certificate was revoked".to_owned()
        }
        Error::InvalidCertificate(reason) if tenure_certs::is_unsupported_version(reason) => {
            "its certificate is not of X.509 version 3, which TLS needs".to_owned()
        }
        Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => "its certificate has expired".to_owned(),
        Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => "its certificate is not for clients".to_owned(),

        Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon) => {
            "it has no cipher suite in common with this member".to_owned()
        }
        error => error.to_string(),
    })
}

fn since_1970() -> Duration {
    Duration::from_secs(UnixTime::now().as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_around_the_short_name_of_a_suite_are_ignored() {
        let suites_for = |name: &str| {
            let settings = TlsSettings { cipher_suites: vec![name.into()], ..Default::default() };
            settings.provider().unwrap().cipher_suites
        };
        assert_eq!(
            suites_for(" TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305 "),
            suites_for("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256")
        );
    }
}
