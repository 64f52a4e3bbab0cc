//! TLS to the database, with the modes of libpq.
//!
//! - If there is a file of authorities, it is checked in every mode, and only its authorities
//!   count.
//! - `verify-ca` and `verify-full` need such a file, or `sslrootcert=system`.
//! - Only `verify-full` checks the host name.
//!
//! Three things are stricter. A file that is named must exist, a failed handshake is never followed
//! by a connection in plain text, and the host must be among the subject alternative names.
//!
//! rustls ignores key usages, and trusts a root whatever its certificate says. libpq does neither,
//! so this module checks those itself.
//!
//! Source: "SSL Support" in the chapter on libpq of PostgreSQL's manual.

use std::path::Path;
use std::sync::Arc;

use tenure_certs::ServerVerifier;
use tenure_certs::crypto_provider;
use tokio_postgres::config::SslMode;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ALL_VERSIONS, CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme, SupportedProtocolVersion,
};
use webpki::{EndEntityCert, VerifiedPath, anchor_from_trusted_cert};
use x509_cert::crl::CertificateList;
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage};
use x509_cert::{Certificate, TbsCertificate};

use crate::settings::{OptionalFile, Parameters};

static ONLY_TLS13: &[&SupportedProtocolVersion] = &[&TLS13];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Mode {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

const MODES: [(&str, Mode); 6] = [
    ("disable", Mode::Disable),
    ("allow", Mode::Prefer),
    ("prefer", Mode::Prefer),
    ("require", Mode::Require),
    ("verify-ca", Mode::VerifyCa),
    ("verify-full", Mode::VerifyFull),
];

pub(crate) struct TlsSettings {
    mode: Mode,
    versions: &'static [&'static SupportedProtocolVersion],
    trusts_system: bool,
    authorities: OptionalFile,
    revocations: OptionalFile,
    certificate: OptionalFile,
    key: OptionalFile,
}

impl TlsSettings {
    pub(crate) fn new(parameters: &Parameters) -> Result<Self, String> {
        let trusts_system = parameters.get("sslrootcert") == Some("system");
        let default_mode = if trusts_system { Mode::VerifyFull } else { Mode::Prefer };
        let mode = parameters.choice("sslmode", &MODES)?.unwrap_or(default_mode);
        if trusts_system && mode != Mode::VerifyFull {
            return Err(
                "sslrootcert=system needs sslmode=verify-full, because anyone can get a public \
                 certificate"
                    .into(),
            );
        }

        let minimums = [("TLSv1.2", ALL_VERSIONS), ("TLSv1.3", ONLY_TLS13)];
        Ok(Self {
            mode,
            versions: parameters
                .choice("ssl_min_protocol_version", &minimums)?
                .unwrap_or(ALL_VERSIONS),
            trusts_system,
            authorities: parameters.file("sslrootcert", ".postgresql/root.crt"),
            revocations: parameters.file("sslcrl", ".postgresql/root.crl"),
            certificate: parameters.file("sslcert", ".postgresql/postgresql.crt"),
            key: parameters.file("sslkey", ".postgresql/postgresql.key"),
        })
    }

    pub(crate) fn driver_mode(&self) -> SslMode {
        match self.mode {
            Mode::Disable => SslMode::Disable,
            Mode::Prefer => SslMode::Prefer,
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => SslMode::Require,
        }
    }

    /// Reads the files for one connection.
    pub(crate) fn client_config(&self) -> Result<ClientConfig, String> {
        let provider = Arc::new(crypto_provider());
        let verifier = Verifier {
            trust: self.load_trust()?,
            checks_name: self.mode == Mode::VerifyFull,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder =
            ClientConfig::builder_with_provider(provider).with_protocol_versions(self.versions);
        let builder = builder.map_err(|error| error.to_string())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));

        let Some(certificate) = self.certificate.find() else {
            return Ok(builder.with_no_client_auth());
        };
        let key = self.key.find().ok_or("sslcert needs sslkey")?;
        let chain = tenure_certs::own_chain(&certificate, &tenure_certs::read(&certificate)?)?;
        let key = tenure_certs::key(&key, &tenure_certs::read(&key)?)?;
        builder
            .with_client_auth_cert(chain, key)
            .map_err(|error| format!("sslcert and sslkey do not fit: {error}"))
    }

    /// Loads the authorities and revocation lists against which the server's certificate is
    /// checked. Returns `None` if any certificate is accepted.
    fn load_trust(&self) -> Result<Option<Trust>, String> {
        let certificates = if self.trusts_system {
            rustls_native_certs::load_native_certs().certs
        } else if let Some(file) = self.authorities.find() {
            tenure_certs::chain(&file, &tenure_certs::read(&file)?)?
        } else if self.mode >= Mode::VerifyCa || self.revocations.named.is_some() {
            return Err("no authority is set to check its certificate: add sslrootcert=FILE or \
                 sslrootcert=system"
                .into());
        } else {
            return Ok(None);
        };

        // rustls would trust each of these as it is, but libpq needs a chain that ends in a valid
        // root. The roots are also pinned: a server may present one as its own certificate.
        let (mut pinned, intermediates): (Vec<_>, Vec<_>) =
            certificates.into_iter().partition(is_valid_root);
        if pinned.is_empty() {
            return Err("sslrootcert has no root certificate that is valid now".to_owned());
        }

        let revocations =
            self.revocations.find().map(|file| revocation_lists(&file)).transpose()?;
        if let Some(lists) = &revocations {
            pinned.retain(|root| is_known_unrevoked(root, lists));
            if pinned.is_empty() {
                return Err(
                    "sslcrl has no current list of the root certificate, or has revoked it"
                        .to_owned(),
                );
            }
        }

        // rustls needs at least one root. If none may issue certificates, it gets them anyway, and
        // `verify_server_cert` then accepts only the pinned certificates themselves.
        let issuers: Vec<_> = pinned.iter().filter(|root| may_issue(root)).cloned().collect();
        let mut roots = RootCertStore::empty();
        let anchors = if issuers.is_empty() { &pinned } else { &issuers };
        roots.add_parsable_certificates(anchors.iter().cloned());

        let mut builder =
            WebPkiServerVerifier::builder_with_provider(roots.into(), crypto_provider().into());
        if let Some(lists) = revocations {
            builder = builder.with_crls(lists).enforce_revocation_expiration();
        }
        let inner = builder
            .build()
            .map_err(|error| format!("sslrootcert or sslcrl cannot be used: {error}"))?;
        Ok(Some(Trust { verifier: ServerVerifier { inner, pinned }, intermediates, issuers }))
    }
}

fn fields_of(certificate: &CertificateDer<'_>) -> Option<TbsCertificate> {
    Some(Certificate::from_der(certificate).ok()?.tbs_certificate().clone())
}

fn is_valid_root(certificate: &CertificateDer<'_>) -> bool {
    let Some(fields) = fields_of(certificate) else { return false };
    let from = fields.validity().not_before.to_unix_duration().as_secs();
    let until = fields.validity().not_after.to_unix_duration().as_secs();
    fields.issuer() == fields.subject() && (from..=until).contains(&UnixTime::now().as_secs())
}

/// Whether a certificate is meant for TLS servers, with a key usage that `allows` accepts. Without
/// these extensions, it may be used for anything.
fn has_usage(fields: &TbsCertificate, allows: fn(&KeyUsage) -> bool) -> bool {
    let Ok(usage) = fields.get_extension::<KeyUsage>() else { return false };
    let Ok(purposes) = fields.get_extension::<ExtendedKeyUsage>() else { return false };
    usage.is_none_or(|(_, usage)| allows(&usage))
        && purposes.is_none_or(|(_, purposes)| purposes.0.contains(&ID_KP_SERVER_AUTH))
}

fn may_serve(certificate: &CertificateDer<'_>) -> bool {
    let allows = |usage: &KeyUsage| {
        usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
    };
    fields_of(certificate).is_some_and(|fields| has_usage(&fields, allows))
}

fn may_issue(certificate: &CertificateDer<'_>) -> bool {
    let Some(fields) = fields_of(certificate) else { return false };
    let is_authority = match fields.get_extension::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca,
        // A root of X.509 version 1 has no way to say so.
        _ => fields.version() == x509_cert::Version::V1,
    };
    is_authority && has_usage(&fields, KeyUsage::key_cert_sign)
}

/// How many intermediate authorities may follow a root, if it sets a limit.
fn path_length_limit(root: &CertificateDer<'_>) -> Option<usize> {
    let (_, constraints) = fields_of(root)?.get_extension::<BasicConstraints>().ok()??;
    constraints.path_len_constraint.map(usize::from)
}

/// Whether a root's own list is current, and does not name it. `lists` has the newest first.
fn is_known_unrevoked(
    root: &CertificateDer<'_>,
    lists: &[CertificateRevocationListDer<'_>],
) -> bool {
    let Some(root) = fields_of(root) else { return false };
    let mut lists =
        lists.iter().filter_map(|list| Some(<CertificateList>::from_der(list).ok()?.tbs_cert_list));
    let Some(list) = lists.find(|list| &list.issuer == root.subject()) else { return false };

    let is_current = list
        .next_update
        .is_none_or(|next| next.to_unix_duration().as_secs() >= UnixTime::now().as_secs());
    let is_revoked = list
        .revoked_certificates
        .iter()
        .flatten()
        .any(|entry| &entry.serial_number == root.serial_number());
    is_current && !is_revoked
}

fn revocation_lists(file: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let pem = tenure_certs::read(file)?;
    let mut lists: Vec<CertificateRevocationListDer<'_>> = tenure_certs::blocks(file, &pem)?;
    if lists.is_empty() {
        return Err(format!("{} holds no certificate revocation list in PEM", file.display()));
    }

    // rustls uses an issuer's first list, and libpq its newest.
    let issued_at = |list: &[u8]| {
        Some(<CertificateList>::from_der(list).ok()?.tbs_cert_list.this_update.to_unix_duration())
    };
    lists.sort_by_cached_key(|list| issued_at(list));
    lists.reverse();
    Ok(lists)
}

#[derive(Debug)]
struct Trust {
    verifier: ServerVerifier,
    /// The file's other certificates, which the server need not send.
    intermediates: Vec<CertificateDer<'static>>,
    /// The roots that may vouch for others, unlike the self-signed certificate of a server.
    issuers: Vec<CertificateDer<'static>>,
}

#[derive(Debug)]
struct Verifier {
    trust: Option<Trust>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Whether `root` has issued a certificate, by a path that is as short as the root demands.
    fn is_issued_by(
        &self,
        root: &CertificateDer<'_>,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let Ok(anchor) = anchor_from_trusted_cert(root) else { return false };
        let Ok(certificate) = EndEntityCert::try_from(certificate) else { return false };
        let check_length = |path: &VerifiedPath<'_>| match path_length_limit(root) {
            Some(limit) if path.intermediate_certificates().count() > limit => {
                Err(webpki::Error::PathLenConstraintViolated)
            }
            _ => Ok(()),
        };

        let usage = webpki::KeyUsage::server_auth();
        certificate
            .verify_for_usage(
                self.algorithms.all,
                &[anchor],
                intermediates,
                now,
                usage,
                None,
                Some(&check_length),
            )
            .is_ok()
    }
}

impl ServerCertVerifier for Verifier {
    /// Checks the server's certificate as libpq would. Without authorities, any is accepted.
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };

        // Let rustls verify the chain, using only intermediates that may issue certificates.
        let mut intermediates = [intermediates, &trust.intermediates].concat();
        intermediates.retain(may_issue);
        match trust.verifier.verify_server_cert(certificate, &intermediates, name, ocsp, now) {
            // The name is checked last, so this error means that the chain is valid.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if !self.checks_name => {}
            Err(error) => return Err(error),
            Ok(_) => {}
        }

        // Add the checks that libpq makes and rustls omits: of the key usage, and of the root.
        if !may_serve(certificate) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        let is_trusted = trust.verifier.pinned.contains(certificate)
            || trust
                .issuers
                .iter()
                .any(|root| self.is_issued_by(root, certificate, &intermediates, now));
        if is_trusted {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    // Signatures are checked in every mode, because channel binding relies on them.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
