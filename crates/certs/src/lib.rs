//! Reads certificates, keys and revocation lists from files.
//!
//! An unusable file is refused with a one-sentence error that names the file and the fix. Private
//! keys can be PKCS #1, SEC 1 (even after `EC PARAMETERS`) and PKCS #8.
//!
//! A revocation list's signature and age are not checked: anyone who can write that file can also
//! write the CA file.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod authority;
pub mod der;
pub mod expiry;
mod issue;

use std::collections::HashSet;
use std::fmt::{self, Write as _};
use std::fs::Metadata;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme, client,
};

use self::der::DerReader;
pub use self::issue::ClientPortAuthority;
pub use self::issue::{CertFiles, Certs, CertsError, Role};

/// The DER object identifiers of the common name and the subject alternative names.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1d, 0x11];

/// Parses the certificates in a PEM file, in file order.
pub fn chain(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let wrong = |reason: &dyn fmt::Display| format!("{} holds no certificate in PEM: {reason}", file.display());
    let found: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|error| wrong(&error))?;
    if found.is_empty() { Err(wrong(&"the file has none")) } else { Ok(found) }
}

/// Like `chain`, for certificates that this process presents. They must be X.509 version 3.
pub fn own_chain(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain = chain(file, pem)?;
    match chain.iter().map(|one| version(one)).find(|version| *version != 3) {
        Some(version) => Err(format!(
            "{} has an X.509 version {version} certificate, and TLS needs version 3: sign it again with extensions, such as `openssl x509 -req -extfile FILE` with `subjectAltName=DNS:HOST` in that file",
            file.display()
        )),
        None => Ok(chain),
    }
}

/// The X.509 version of a certificate. Unreadable certificates are refused elsewhere.
fn version(certificate: &[u8]) -> u8 {
    let body = DerReader(certificate).nested(der::SEQUENCE).and_then(|mut whole| whole.nested(der::SEQUENCE));
    let Some(mut body) = body else { return 3 };
    // Version 1 omits the version field. Otherwise the field holds the version minus one.
    let number = body.nested(0xa0).and_then(|mut version| version.value(der::INTEGER));
    number.and_then(<[u8]>::last).map_or(1, |number| number.saturating_add(1))
}

/// Rejects a private key file that is world-readable.
pub fn check_private(file: &Path) -> Result<(), String> {
    let is_world_readable = |found: Metadata| found.is_file() && found.mode() & 0o004 != 0;
    // A missing file is refused when it is read.
    if !std::fs::metadata(file).is_ok_and(is_world_readable) {
        return Ok(());
    }
    let file = file.display();
    Err(format!(
        "every user of this machine can read the private key in {file}: `chmod o= {file}` (in Kubernetes, give the secret `defaultMode: 0440`)"
    ))
}

/// Checks that a certificate file and its key file are usable by a client.
pub fn check_pair(cert: &Path, key: &Path) -> Result<(), String> {
    own_chain(cert, &read(cert)?)?;
    check_private(key)
}

pub fn key(file: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    check_private(file)?;
    let file = file.display();
    // `ENCRYPTED` appears in the PEM label, or in a header inside a legacy PEM section.
    if pem.windows(9).any(|word| word == b"ENCRYPTED") {
        return Err(format!(
            "the private key in {file} is encrypted, and a server cannot ask for its password: `openssl pkey -in {file} -out NEW.key` writes the key without one"
        ));
    }
    PrivateKeyDer::from_pem_slice(pem).map_err(|error| format!("{file} holds no private key in PEM: {error}"))
}

pub fn roots(file: &Path, pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for root in chain(file, pem)? {
        roots.add(root).map_err(|error| format!("{} holds no usable authority: {error}", file.display()))?;
    }
    Ok(roots)
}

/// Identifies a certificate by its issuer and serial number.
type CertId = (Box<[u8]>, Box<[u8]>);

/// Certificates that were revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RevocationList(HashSet<CertId>);

impl RevocationList {
    /// Adds the lists in a file: several in PEM, or one in DER.
    pub fn add(&mut self, file: &Path, bytes: &[u8]) -> Result<(), String> {
        let wrong = |reason: &dyn fmt::Display| format!("{} holds no revocation list: {reason}", file.display());
        let is_pem = bytes.windows(11).any(|word| word == b"-----BEGIN ");
        let lists: Vec<CertificateRevocationListDer<'_>> = match is_pem {
            true => CertificateRevocationListDer::pem_slice_iter(bytes)
                .collect::<Result<_, _>>()
                .map_err(|error| wrong(&error))?,
            false => vec![bytes.into()],
        };
        if lists.is_empty() {
            return Err(wrong(&"the file has none"));
        }
        for list in &lists {
            self.add_one(list).ok_or_else(|| wrong(&"it cannot be read"))?;
        }
        Ok(())
    }

    fn add_one(&mut self, list: &[u8]) -> Option<()> {
        let mut list = DerReader(list).nested(der::SEQUENCE)?.nested(der::SEQUENCE)?;
        // Skip the version field, which is absent in version 1.
        list.value(der::INTEGER);
        list.value(der::SEQUENCE)?;
        let issuer = list.value(der::SEQUENCE)?;
        // Skip `thisUpdate` and the optional `nextUpdate`.
        list.next()?;
        let _ = list.value(der::UTC_TIME).or_else(|| list.value(der::GENERALIZED_TIME));
        // The list of revoked certificates is absent if nothing was revoked.
        for (tag, entry) in list.nested(der::SEQUENCE).unwrap_or(DerReader(&[])) {
            let serial = (tag == der::SEQUENCE).then(|| DerReader(entry).value(der::INTEGER)).flatten()?;
            self.0.insert((issuer.into(), serial.into()));
        }
        Some(())
    }

    fn has(&self, certificate: &[u8]) -> bool {
        if self.0.is_empty() {
            return false;
        }
        // Unreadable certificates are refused elsewhere.
        let Some(parts) = CertFields::of(certificate) else { return false };
        self.0.contains(&(Box::from(parts.issuer), Box::from(parts.serial)))
    }

    /// The revoked serial numbers of an issuer.
    fn serials(&self, issuer: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.0.iter().filter(move |(other, _)| **other == *issuer).map(|(_, serial)| &**serial)
    }
}

/// Verifies client certificates against the trusted authorities and the revocation list.
#[derive(Debug)]
pub struct ClientVerifier {
    pub inner: Arc<dyn ClientCertVerifier>,
    pub revoked: RevocationList,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        match std::iter::once(end_entity).chain(intermediates).any(|certificate| self.revoked.has(certificate)) {
            true => Err(CertificateError::Revoked.into()),
            false => Ok(verified),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<client::danger::HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<client::danger::HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// The fields of a certificate, without their DER headers.
struct CertFields<'a> {
    serial: &'a [u8],
    issuer: &'a [u8],
    validity: DerReader<'a>,
    subject: &'a [u8],
    rest: DerReader<'a>,
}

impl<'a> CertFields<'a> {
    fn of(certificate: &'a [u8]) -> Option<Self> {
        let mut body = DerReader(certificate).nested(der::SEQUENCE)?.nested(der::SEQUENCE)?;
        // Skip the version field, which is absent in version 1.
        body.value(0xa0);
        let serial = body.value(der::INTEGER)?;
        body.value(der::SEQUENCE)?;
        let issuer = body.value(der::SEQUENCE)?;
        let validity = body.nested(der::SEQUENCE)?;
        let subject = body.value(der::SEQUENCE)?;
        Some(Self { serial, issuer, validity, subject, rest: body })
    }

    /// The certificate's subject alternative names.
    fn names(&self) -> Vec<String> {
        let mut extensions = DerReader(&[]);
        for (tag, content) in self.rest {
            if tag == 0xa3 {
                extensions = DerReader(content).nested(der::SEQUENCE).unwrap_or(extensions);
            }
        }
        let names = extensions.find_map(|(_, extension)| {
            let mut extension = DerReader(extension);
            let is_names = extension.value(der::OID)? == ALTERNATIVE_NAMES;
            let octets = extension.find(|(tag, _)| *tag == der::OCTETS).filter(|_| is_names)?.1;
            DerReader(octets).nested(der::SEQUENCE)
        });
        names.unwrap_or(DerReader(&[])).filter_map(|(tag, name)| general_name(tag, name)).collect()
    }
}

fn general_name(tag: u8, name: &[u8]) -> Option<String> {
    const EMAIL: u8 = 0x81;
    const DNS: u8 = 0x82;
    const URI: u8 = 0x86;
    const IP: u8 = 0x87;
    match tag {
        EMAIL | DNS | URI => Some(String::from_utf8_lossy(name).into_owned()),
        IP => match name.len() {
            4 => <[u8; 4]>::try_from(name).ok().map(|ip| IpAddr::from(ip).to_string()),
            _ => <[u8; 16]>::try_from(name).ok().map(|ip| IpAddr::from(ip).to_string()),
        },
        _ => None,
    }
}

/// The common name of a subject. If there are several, the last one.
fn common_name(subject: &[u8]) -> Option<String> {
    const WIDE: u8 = 0x1e;
    let names = DerReader(subject).filter(|(tag, _)| *tag == der::SET).flat_map(|(_, set)| DerReader(set));
    let common = names.filter_map(|(_, pair)| {
        let mut pair = DerReader(pair);
        (pair.value(der::OID)? == COMMON_NAME).then(|| pair.next()).flatten()
    });
    let (kind, text) = common.last()?;
    if kind == WIDE {
        let units: Vec<u16> = text.chunks_exact(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]])).collect();
        return String::from_utf16(&units).ok();
    }
    std::str::from_utf8(text).ok().map(str::to_owned)
}

/// The user that a certificate's common name identifies, as in etcd. The name reserved for members
/// is excluded, because members have all permissions.
pub fn owner(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    let name = common_name(CertFields::of(certificate)?.subject)?;
    (!name.is_empty() && name != tenure_machine::SYSTEM).then(|| name.into())
}

/// Whether TLS failed because the peer's certificate has an old X.509 version.
pub fn is_unsupported_version(error: &CertificateError) -> bool {
    // `rustls` has no name for this error of `webpki`.
    matches!(error, CertificateError::Other(reason) if reason.to_string().contains("UnsupportedCertVersion"))
}

/// The contents of a certificate, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertInfo {
    pub owner: String,
    pub issuer: String,
    /// The serial number in hexadecimal, as openssl prints it.
    pub serial: String,
    pub names: Vec<String>,
    /// The start of the validity period, in seconds since 1970.
    pub not_before: i64,
    pub not_after: i64,
    /// The purpose of a certificate from the cluster's own authority.
    pub role: Option<Role>,
}

impl CertInfo {
    /// The contents of each certificate in a file.
    pub fn read(file: &Path) -> Result<Vec<Self>, String> {
        let pem = read(file)?;
        let unreadable = || format!("{} has a certificate that cannot be read", file.display());
        chain(file, &pem)?.iter().map(|one| Self::of(one).ok_or_else(unreadable)).collect()
    }

    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let mut parts = CertFields::of(certificate)?;
        let [not_before, not_after] = [parts.validity.next(), parts.validity.next()].map(|time| seconds(time?));
        let names = parts.names();
        Some(Self {
            owner: common_name(parts.subject).unwrap_or_default(),
            issuer: common_name(parts.issuer).unwrap_or_default(),
            serial: hex(parts.serial),
            role: names.iter().find_map(|name| Role::of_uri(name)),
            names,
            not_before: not_before?,
            not_after: not_after?,
        })
    }
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes.iter().skip_while(|byte| **byte == 0) {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Parses `YYMMDDhhmmssZ`, or the same with a four-digit year, into seconds since 1970.
fn seconds((tag, text): (u8, &[u8])) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?.strip_suffix('Z')?;
    let text = match tag {
        der::UTC_TIME => format!("{}{text}", if text < "50" { "20" } else { "19" }),
        der::GENERALIZED_TIME => text.to_owned(),
        _ => return None,
    };
    let time = jiff::civil::DateTime::strptime("%Y%m%d%H%M%S", text).ok()?;
    Some(time.to_zoned(jiff::tz::TimeZone::UTC).ok()?.timestamp().as_second())
}

pub fn read(file: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(file).map_err(|error| format!("{} cannot be read: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_certificates() {
        let signed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        assert_eq!(version(signed.cert.der()), 3);
        // For versions 1 and 2, a stub is enough: a serial number, or `[0] INTEGER 1` before it.
        assert_eq!(version(&[0x30, 5, 0x30, 3, 2, 1, 7]), 1);
        assert_eq!(version(&[0x30, 10, 0x30, 8, 0xa0, 3, 2, 1, 1, 2, 1, 7]), 2);
    }
}
