//! Mutual TLS between members, with certificates of the cluster's own authority or of the operator.
//!
//! Both sides of a connection present a certificate:
//!
//! - With the cluster's own authority, it must belong to the very member that the hello names.
//!   Members renew these certificates at each start and long before they expire.
//! - With the operator's CA, it must name the host that was dialled (a DNS name or an IP address).
//!   It does not identify the member. Anyone with a certificate from that CA can impersonate any
//!   member, so the CA must be used for this cluster only. A certificate must allow use as server
//!   and as client, or not restrict its use.
//!
//! When files change, new connections use them without a restart. If they cannot be used, an error
//! is logged once, and the old certificates stay in use. An open connection continues after its
//! certificate has expired.
//!
//! While a cluster migrates to TLS, a member with TLS uses plain text only with members that lack
//! it, and only until the operator ends the migration.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use tenure_certs::authority::{self, Authority, AuthorityKey, Secrets};
use tenure_certs::crypto_provider;
use tenure_certs::{ClientVerifier, RevocationList, ServerVerifier};
use tenure_machine::MemberId;
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier as _;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    AlertDescription as Alert, CertificateError, ClientConfig, Error, RootCertStore, ServerConfig,
};

use crate::advertise::host_of;
use crate::clock::unix_ms;
use crate::config::TlsFiles;
use crate::lock;

/// A self-issued certificate is valid for this long before and after it was issued, so clocks may
/// differ by as much.
pub(crate) const CERT_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The fatal TLS alert `insufficient_security`. A plain-text member responds to a TLS handshake
/// with it, so that both sides can report the reason.
pub(super) const PLAIN_TEXT_ALERT: &[u8] = &[0x15, 3, 3, 0, 2, 2, 71];

#[derive(Debug)]
enum CertSource {
    Files(TlsFiles),
    /// Certificates are issued from the cluster secrets in `file`.
    Secret {
        file: PathBuf,
        member: MemberId,
        lifetime: Duration,
    },
}

/// The certificates in use. They are reloaded when their files change.
#[derive(Debug)]
pub struct PeerTls {
    source: CertSource,
    /// The two marker files for a migration to TLS. Plain-text peers are accepted while the first
    /// exists and the second does not.
    migration: Option<(PathBuf, PathBuf)>,
    /// The data directory, whose TLS settings a rejoining member inherits.
    pub(super) data_dir: Option<PathBuf>,
    current: Mutex<LoadedCerts>,
}

#[derive(Debug)]
struct LoadedCerts {
    stamps: Vec<Option<SystemTime>>,
    /// The cluster secrets; `None` with operator-supplied certificates.
    secrets: Option<Secrets>,
    /// When the certificate was issued, as the time since 1970.
    issued_at: Duration,
    configs: TlsConfigs,
}

#[derive(Clone, Debug)]
pub(super) struct TlsConfigs {
    pub(super) accept: Arc<ServerConfig>,
    pub(super) dial: Arc<ClientConfig>,
}

/// The identity of a peer, according to its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerIdentity {
    /// The peer presented no certificate.
    NoCertificate,
    /// The certificate is from the operator's CA, or the connection does not use TLS: the hello is
    /// trusted.
    Unchecked,
    Member(MemberId),
    /// The certificate is not a member certificate; for example, it belongs to a client.
    NotAMember,
}

impl PeerIdentity {
    /// Fails if this certificate identity does not match the `member` that the peer claims to be.
    pub(super) fn check(self, member: MemberId) -> Result<(), &'static str> {
        match self {
            Self::Unchecked => Ok(()),
            Self::Member(certified) if certified == member => Ok(()),
            Self::Member(_) => Err("it shows the certificate of another member"),
            Self::NoCertificate => Err("it shows no certificate, so it can only join with a token"),
            Self::NotAMember => Err("its certificate does not belong to a member"),
        }
    }
}

impl PeerTls {
    /// Loads operator-supplied certificates. The error is a message for the operator.
    pub(crate) fn load(files: TlsFiles) -> Result<Self, String> {
        Self::new(CertSource::Files(files))
    }

    /// Uses the secrets in `file`.
    pub(crate) fn of_secret(
        file: PathBuf,
        member: MemberId,
        lifetime: Duration,
    ) -> Result<Self, String> {
        Self::new(CertSource::Secret { file, member, lifetime })
    }

    fn new(source: CertSource) -> Result<Self, String> {
        let stamps = source.stamps();
        let secrets = source.secrets()?;
        let issued_at = since_1970();
        let configs = source.configs(secrets.as_ref(), issued_at)?;
        Ok(Self {
            source,
            migration: None,
            data_dir: None,
            current: Mutex::new(LoadedCerts { stamps, secrets, issued_at, configs }),
        })
    }

    /// Accepts plain-text peers while `start_file` exists and `end_file` does not, for a cluster
    /// that is migrating to TLS.
    pub(crate) fn with_migration(self, start_file: PathBuf, end_file: PathBuf) -> Self {
        Self { migration: Some((start_file, end_file)), ..self }
    }

    pub(crate) fn with_data_dir(self, data_dir: PathBuf) -> Self {
        Self { data_dir: Some(data_dir), ..self }
    }

    /// True if members may also speak plain text.
    pub(crate) fn accepts_plain_text(&self) -> bool {
        self.migration
            .as_ref()
            .is_some_and(|(start_file, end_file)| start_file.exists() && !end_file.exists())
    }

    /// The settings for a new connection. Reloads changed files, and renews an old certificate.
    pub(super) fn configs(&self) -> TlsConfigs {
        let mut current = lock(&self.current);
        let stamps = self.source.stamps();
        let now = since_1970();
        let has_changed = stamps != current.stamps;
        // Setting the clock far back also triggers a renewal of the certificate.
        let is_old = match self.source {
            CertSource::Files(_) => false,
            CertSource::Secret { lifetime, .. } => now.abs_diff(current.issued_at) >= lifetime / 3,
        };
        if !has_changed && !is_old {
            return current.configs.clone();
        }

        // Record the file timestamps even if the new files are invalid, so that they are retried
        // only after they change again.
        current.stamps = stamps;

        // Whatever cannot be loaded keeps its old value.
        let mut failure = None;
        if has_changed {
            match self.source.secrets() {
                Ok(secrets) => current.secrets = secrets,
                Err(reason) => failure = Some(reason),
            }
        }
        match self.source.configs(current.secrets.as_ref(), now) {
            Ok(configs) => {
                current.configs = configs;
                current.issued_at = now;
            }
            Err(reason) => failure = Some(reason),
        }

        match failure {
            Some(reason) => {
                tracing::error!(reason, "the changed TLS files for members cannot be used")
            }
            None if has_changed => tracing::info!("the changed TLS files for members are in use"),
            None => tracing::debug!("this member has a new certificate"),
        }
        current.configs.clone()
    }

    /// The secrets in use, if the cluster has its own authority.
    pub fn secrets(&self) -> Option<Secrets> {
        // Reloads the secrets if their file has changed.
        self.configs();
        lock(&self.current).secrets.clone()
    }

    /// The name that the certificate of a member at this address must have.
    pub(super) fn name_at(&self, address: &str) -> Option<ServerName<'static>> {
        let host = match self.source {
            CertSource::Files(_) => server_name_of(address),
            CertSource::Secret { .. } => authority::MEMBER_NAME,
        };
        ServerName::try_from(host.to_owned()).ok()
    }

    pub(super) fn identity(
        &self,
        certificates: Option<&[CertificateDer<'static>]>,
    ) -> PeerIdentity {
        match (&self.source, certificates.and_then(<[_]>::first)) {
            (_, None) => PeerIdentity::NoCertificate,
            (CertSource::Files(_), _) => PeerIdentity::Unchecked,
            (CertSource::Secret { .. }, Some(certificate)) => authority::member_of(certificate)
                .map_or(PeerIdentity::NotAMember, PeerIdentity::Member),
        }
    }

    /// Explains in plain words why a connection failed, and what to do.
    pub(super) fn explain(&self, error: &io::Error) -> String {
        let is_own = matches!(self.source, CertSource::Secret { .. });
        let clocks =
            "the clocks of the two machines differ too much, or the certificate has expired";
        match error.get_ref().and_then(|error| error.downcast_ref::<Error>()) {
            Some(
                // `BadSignature` and `DecryptError` occur if two different CAs have the same name.
                Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                )
                | Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError),
            ) => if is_own {
                "it has another secret: give all members of a cluster the same one \
                 (--cluster-secret-file), or let them join with a token"
            } else {
                "its certificate and this member's are not from the same CA: --peer-ca must name \
                 the CA of all members"
            }
            .to_owned(),
            Some(Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            )) => format!("its certificate is not valid by this member's clock: {clocks}"),
            Some(Error::AlertReceived(Alert::CertificateExpired)) => {
                format!("this member's certificate is not valid by its clock: {clocks}")
            }
            Some(Error::AlertReceived(Alert::InsufficientSecurity)) => {
                "it speaks plain text, but this member speaks TLS: start both with the same secret \
                 (--cluster-secret-file)"
                    .to_owned()
            }
            _ if is_own => error.to_string(),
            _ => format!(
                "{error}; all members must have certificates from the same CA that name \
                their hosts"
            ),
        }
    }
}

/// True if the other side has refused TLS because it speaks plain text.
pub(super) fn is_refusal_of_tls(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
    matches!(error, Some(Error::AlertReceived(Alert::InsufficientSecurity)))
}

impl CertSource {
    fn stamps(&self) -> Vec<Option<SystemTime>> {
        let stamp = |file: &PathBuf| fs::metadata(file).and_then(|found| found.modified()).ok();
        match self {
            Self::Files(files) => [&files.cert, &files.key, &files.ca]
                .into_iter()
                .chain(&files.revoked)
                .map(stamp)
                .collect(),
            Self::Secret { file, .. } => vec![stamp(file)],
        }
    }

    fn secrets(&self) -> Result<Option<Secrets>, String> {
        let Self::Secret { file, .. } = self else { return Ok(None) };
        read_secrets(file).map(Some)
    }

    /// Builds the TLS configurations from the operator's files, or with a new certificate that the
    /// cluster secret signs.
    fn configs(&self, secrets: Option<&Secrets>, now: Duration) -> Result<TlsConfigs, String> {
        match (self, secrets) {
            (Self::Files(files), _) => {
                let chain =
                    tenure_certs::own_chain(&files.cert, &tenure_certs::read(&files.cert)?)?;
                let key = tenure_certs::key(&files.key, &tenure_certs::read(&files.key)?)?;
                let trusted = tenure_certs::read(&files.ca)?;
                let roots = tenure_certs::roots(&files.ca, &trusted)?;
                let pinned = tenure_certs::chain(&files.ca, &trusted)?;
                let mut revoked = RevocationList::default();
                revoked.add_from_bundle(&files.ca, &trusted)?;
                if let Some(file) = &files.revoked {
                    revoked.add(file, &tenure_certs::read(file)?)?;
                }

                configs(roots.into(), pinned, revoked, chain, key, ClientCertificate::Required)
                    .map_err(|error| format!("{} cannot be used: {error}", files.cert.display()))
            }
            (Self::Secret { member, lifetime, .. }, Some(secrets)) => {
                let unusable =
                    |error: &dyn std::fmt::Display| format!("no certificate can be made: {error}");
                let authority = Authority::of(secrets.first())?;
                let (certificate, key) = authority
                    .certificate(*member, now, *lifetime)
                    .map_err(|error| unusable(&error))?;

                // A joining member has no certificate yet, so a dialler need not present one.
                let roots = authority::roots(&secrets.keys()?);
                let pinned = Vec::new();
                let revoked = RevocationList::default();
                configs(roots, pinned, revoked, vec![certificate], key, ClientCertificate::Optional)
                    .map_err(|error| unusable(&error))
            }
            (Self::Secret { file, .. }, None) => Err(format!("{} was not read", file.display())),
        }
    }
}

/// Reads the cluster secrets from a file. The error is a message for the operator.
pub(super) fn read_secrets(file: &Path) -> Result<Secrets, String> {
    let text = tenure_text::read(file)
        .map_err(|error| format!("{} cannot be read: {error}", file.display()))?;
    Secrets::parse(&text).map_err(|reason| format!("{}: {reason}", file.display()))
}

fn since_1970() -> Duration {
    Duration::from_millis(unix_ms())
}

/// The TLS server name for `host:port`: the host, without the brackets of an IPv6 address.
pub(super) fn server_name_of(address: &str) -> &str {
    host_of(address).trim_matches(['[', ']'])
}

/// Whether the side that dials must present a certificate.
#[derive(Clone, Copy)]
enum ClientCertificate {
    Required,
    /// Connections without a certificate are accepted too, but can only request to join.
    Optional,
}

/// Builds the TLS configurations for accepted and for dialled connections. `chain` and `key` are
/// this member's. A peer's certificate must be issued by one of the `roots`, or be one of the
/// `pinned` certificates itself.
fn configs(
    roots: Arc<RootCertStore>,
    pinned: Vec<CertificateDer<'static>>,
    revoked: RevocationList,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    client_certificate: ClientCertificate,
) -> Result<TlsConfigs, Box<dyn std::error::Error>> {
    let provider = Arc::new(crypto_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    let verifier = match client_certificate {
        ClientCertificate::Required => verifier,
        ClientCertificate::Optional => verifier.allow_unauthenticated(),
    };
    let client_verifier =
        ClientVerifier { inner: verifier.build()?, pinned: pinned.clone(), revoked };
    let server_verifier = ServerVerifier {
        inner: WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?,
        pinned,
    };
    check_own_chain(&chain, &client_verifier)?;

    let mut accept = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(client_verifier))
        .with_single_cert(chain.clone(), key.clone_key())?;
    // A resumed session would not check the certificate again.
    accept.send_tls13_tickets = 0;

    let mut dial = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(server_verifier))
        .with_client_auth_cert(chain, key)?;
    dial.resumption = Resumption::disabled();
    Ok(TlsConfigs { accept: Arc::new(accept), dial: Arc::new(dial) })
}

/// Verifies this member's certificate as its peers will, so that two mistakes are reported when it
/// is loaded: an unsupported algorithm, and a certificate that is not for clients.
fn check_own_chain(
    chain: &[CertificateDer<'static>],
    verifier: &ClientVerifier,
) -> Result<(), Box<dyn std::error::Error>> {
    let Some((certificate, intermediates)) = chain.split_first() else { return Ok(()) };
    let result = verifier.verify_client_cert(certificate, intermediates, UnixTime::now());
    let Err(Error::InvalidCertificate(reason)) = result else { return Ok(()) };

    if tenure_certs::is_unsupported_algorithm(&reason) {
        return Err(format!("it {}", tenure_certs::UNSUPPORTED_ALGORITHM).into());
    }
    if matches!(
        reason,
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. }
    ) {
        return Err(
            "it is for servers only, as public authorities make them, but members also act \
            as clients: get one for both uses, server and client, or give the members a secret \
            instead (--cluster-secret-file)"
                .into(),
        );
    }
    Ok(())
}

/// The TLS configuration for a new member, which has no certificate yet. It verifies the cluster by
/// the authority's public key, or by several keys during a secret rotation.
pub(super) fn join_config(keys: &[AuthorityKey]) -> Result<Arc<ClientConfig>, Error> {
    let mut dial = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(authority::roots(keys))
        .with_no_client_auth();
    dial.resumption = Resumption::disabled();
    Ok(Arc::new(dial))
}
