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
//! rustls does not check an authority's key usage, nor a root's path length or its revocation.
//!
//! Source: "SSL Support" in the chapter on libpq of PostgreSQL's manual.

use std::path::Path;
use std::sync::Arc;

use tenure_certs::ServerVerifier;
use tokio_postgres::config::SslMode;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ALL_VERSIONS, CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
};
use x509_cert::Certificate;
use x509_cert::crl::CertificateList;
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::BasicConstraints;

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
                "sslrootcert=system needs sslmode=verify-full, because anyone can get a public certificate".into()
            );
        }

        let minimums = [("TLSv1.2", ALL_VERSIONS), ("TLSv1.3", ONLY_TLS13)];
        Ok(Self {
            mode,
            versions: parameters.choice("ssl_min_protocol_version", &minimums)?.unwrap_or(ALL_VERSIONS),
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
        let provider = Arc::new(default_provider());
        let verifier = Verifier {
            trust: self.load_trust()?,
            checks_name: self.mode == Mode::VerifyFull,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(self.versions);
        let builder = builder.map_err(|error| error.to_string())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));

        let Some(certificate) = self.certificate.find() else { return Ok(builder.with_no_client_auth()) };
        let key = self.key.find().ok_or("sslcert needs sslkey")?;
        let chain = tenure_certs::own_chain(&certificate, &tenure_certs::read(&certificate)?)?;
        let key = tenure_certs::key(&key, &tenure_certs::read(&key)?)?;
        builder.with_client_auth_cert(chain, key).map_err(|error| format!("sslcert and sslkey do not fit: {error}"))
    }

    /// Returns `None` if any certificate is accepted.
    fn load_trust(&self) -> Result<Option<Trust>, String> {
        let certificates = if self.trusts_system {
            rustls_native_certs::load_native_certs().certs
        } else if let Some(file) = self.authorities.find() {
            tenure_certs::chain(&file, &tenure_certs::read(&file)?)?
        } else if self.mode >= Mode::VerifyCa || self.revocations.named.is_some() {
            return Err(
                "no authority is set to check its certificate: add sslrootcert=FILE or sslrootcert=system".into()
            );
        } else {
            return Ok(None);
        };

        // rustls would trust each of these as it is. libpq needs a chain that ends in a valid root.
        let (pinned, intermediates): (Vec<_>, Vec<_>) = certificates.into_iter().partition(is_valid_root);
        let issuers: Vec<_> = pinned.iter().filter(|root| may_issue(root)).cloned().collect();
        let only_pinned = issuers.is_empty();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(if only_pinned { pinned.clone() } else { issuers });
        if roots.is_empty() {
            return Err("sslrootcert has no root certificate that is valid now".to_owned());
        }

        let mut builder = WebPkiServerVerifier::builder_with_provider(roots.into(), default_provider().into());
        if let Some(file) = self.revocations.find() {
            builder = builder.with_crls(revocation_lists(&file)?).enforce_revocation_expiration();
        }
        let inner = builder.build().map_err(|error| format!("sslcrl cannot be used: {error}"))?;
        Ok(Some(Trust { verifier: ServerVerifier { inner, pinned }, intermediates, only_pinned }))
    }
}

fn is_valid_root(certificate: &CertificateDer<'_>) -> bool {
    let Ok(Certificate { tbs_certificate: fields, .. }) = Certificate::from_der(certificate) else { return false };
    let from = fields.validity.not_before.to_unix_duration().as_secs();
    let until = fields.validity.not_after.to_unix_duration().as_secs();
    fields.issuer == fields.subject && (from..=until).contains(&UnixTime::now().as_secs())
}

fn may_issue(root: &CertificateDer<'_>) -> bool {
    let Ok(Certificate { tbs_certificate: fields, .. }) = Certificate::from_der(root) else { return false };
    match fields.get::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca,
        // A root of X.509 version 1 has no way to say so.
        _ => fields.version == x509_cert::Version::V1,
    }
}

fn revocation_lists(file: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let pem = tenure_certs::read(file)?;
    let mut lists: Vec<_> =
        CertificateRevocationListDer::pem_slice_iter(&pem).collect::<Result<_, _>>().unwrap_or_default();
    if lists.is_empty() {
        return Err(format!("{} holds no certificate revocation list in PEM", file.display()));
    }

    // rustls uses an issuer's first list, and libpq its newest.
    let issued_at =
        |list: &[u8]| Some(CertificateList::from_der(list).ok()?.tbs_cert_list.this_update.to_unix_duration());
    lists.sort_by_cached_key(|list| issued_at(list));
    lists.reverse();
    Ok(lists)
}

#[derive(Debug)]
struct Trust {
    verifier: ServerVerifier,
    /// The file's other certificates, which the server need not send.
    intermediates: Vec<CertificateDer<'static>>,
    /// The file has only self-signed certificates of servers, which cannot vouch for others.
    only_pinned: bool,
}

#[derive(Debug)]
struct Verifier {
    trust: Option<Trust>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        if trust.only_pinned && !trust.verifier.pinned.contains(certificate) {
            return Err(CertificateError::UnknownIssuer.into());
        }

        let intermediates = [intermediates, &trust.intermediates].concat();
        match trust.verifier.verify_server_cert(certificate, &intermediates, name, ocsp, now) {
            // The name is checked last, so this error means that the chain is valid.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if !self.checks_name => Ok(ServerCertVerified::assertion()),
            verdict => verdict,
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
