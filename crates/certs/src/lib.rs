//! Reads certificates, keys and revocation lists from files.
//!
//! An unusable file is refused with a one-sentence error that names the file and the fix. Private
//! keys can be PKCS #1, SEC 1 (even after `EC PARAMETERS`) and PKCS #8.
//!
//! A revocation list's signature and age are not checked: anyone who can write that file can also
//! write the CA file.
//!
//! We only decode the fields that we need, and leave validation to webpki. `x509-cert` decodes
//! every field, and so refuses files that work with etcd, such as version 1 revocation lists.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod authority;
pub mod expiry;
mod issue;
pub mod lan;

use std::collections::HashSet;
use std::fs::Metadata;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use der::asn1::AnyRef;
use der::{Decode as _, Reader as _, SliceReader, Tag, TagNumber, Tagged as _};
use tokio_rustls::rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme, client,
};

pub use self::issue::ClientPortAuthority;
pub use self::issue::{CertFiles, Certs, CertsError, Role};

/// The DER object identifiers of the common name and the subject alternative names.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1d, 0x11];

/// The cryptography of all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but needs only a C compiler")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Parses the certificates in a PEM file, in file order.
pub fn chain(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = blocks(file, pem)?;
    if found.is_empty() {
        return Err(format!("{} holds no certificate in PEM: the file has none", file.display()));
    }
    Ok(found)
}

/// Parses the blocks of one kind in a PEM file, and refuses the file if any block is unreadable.
pub fn blocks<T: PemObject>(file: &Path, pem: &[u8]) -> Result<Vec<T>, String> {
    tenure_text::pem(pem).map_err(|reason| format!("{} is not valid PEM: {reason}", file.display()))
}

/// Like `chain`, for certificates that this process presents. They must be X.509 version 3.
pub fn own_chain(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain = chain(file, pem)?;
    match chain.iter().map(|one| version(one)).find(|version| *version != 3) {
        Some(version) => Err(format!(
            "{} has an X.509 version {version} certificate, and TLS needs version 3: sign it again \
             with extensions, such as `openssl x509 -req -extfile FILE` with \
             `subjectAltName=DNS:HOST` in that file",
            file.display()
        )),
        None => check_key(file, &chain[0]).map(|()| chain),
    }
}

/// Refuses a certificate whose key TLS cannot use here.
fn check_key(file: &Path, certificate: &[u8]) -> Result<(), String> {
    let Some(kind) = unsupported_key(certificate) else { return Ok(()) };
    Err(format!(
        "the certificate in {} has {kind}, which is not supported: use RSA with 2048 bits or more, \
         P-256, P-384 or Ed25519",
        file.display()
    ))
}

/// Describes a certificate's key if TLS cannot use it, for an error message.
fn unsupported_key(certificate: &[u8]) -> Option<&'static str> {
    // The DER object identifiers of RFC 3279, 5480 and 8410.
    const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
    const ED25519: &[u8] = &[0x2b, 0x65, 0x70];
    const P256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
    const P384: &[u8] = &[0x2b, 0x81, 4, 0, 0x22];
    const P521: &[u8] = &[0x2b, 0x81, 4, 0, 0x23];

    let [algorithm, key] = elements(CertFields::of(certificate)?.public_key)?[..] else {
        return None;
    };

    // The algorithm is followed by its parameter, which for an elliptic curve names the curve.
    let identifiers: Vec<_> = elements(algorithm.value())?.iter().map(|id| id.value()).collect();
    match identifiers[..] {
        [RSA, ..] => (key.value().len() < 2048 / 8).then_some("a short RSA key"),
        [ED25519] | [_, P256 | P384] => None,
        [_, P521] => Some("a key on the curve P-521"),
        _ => Some("an unusual kind of key"),
    }
}

/// The X.509 version of a certificate. Unreadable certificates are refused elsewhere.
fn version(certificate: &[u8]) -> u8 {
    match signed_fields(certificate).as_deref() {
        // Version 1 omits the version field. Otherwise the field holds the version minus one.
        Some([first, ..]) if first.tag() == Tag::Integer => 1,
        Some([first, ..]) => {
            u8::from_der(first.value()).map_or(3, |number| number.saturating_add(1))
        }
        _ => 3,
    }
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
        "every user of this machine can read the private key in {file}: `chmod o= {file}` (in \
         Kubernetes, give the secret `defaultMode: 0440`)"
    ))
}

/// Checks that a certificate file and its key file are usable by a client.
pub fn check_pair(cert: &Path, key: &Path) -> Result<(), String> {
    own_chain(cert, &read(cert)?)?;
    check_private(key)
}

pub fn key(file: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    check_private(file)?;
    let keys = blocks(file, pem);
    let file = file.display();
    // `ENCRYPTED` appears in the PEM label, or in a header inside a legacy PEM section.
    if tenure_text::decode_lossy(pem).contains("ENCRYPTED") {
        return Err(format!(
            "the private key in {file} is encrypted, and a server cannot ask for its password: \
             `openssl pkey -in {file} -out NEW.key` writes the key without one"
        ));
    }
    keys?.into_iter().next().ok_or_else(|| format!("{file} holds no private key in PEM"))
}

/// Parses trusted authorities. A bundle may have some with unsupported keys, but not only those.
pub fn roots(file: &Path, pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let all = chain(file, pem)?;
    all.iter().map(|root| check_key(file, root)).reduce(Result::or).unwrap_or(Ok(()))?;
    for root in all {
        roots
            .add(root)
            .map_err(|error| format!("{} holds no usable authority: {error}", file.display()))?;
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
        let lists: Vec<CertificateRevocationListDer<'_>> =
            if tenure_text::is_pem(bytes) { blocks(file, bytes)? } else { vec![bytes.into()] };
        if lists.iter().any(|list| elements(list).is_none_or(|found| found.len() != 1)) {
            return Err(format!(
                "{} holds no revocation list that can be read whole: give one list in DER, or \
                 any number in PEM",
                file.display()
            ));
        }
        if lists.is_empty() {
            return Err(format!("{} holds no revocation list: the file has none", file.display()));
        }
        self.add_all(file, &lists)
    }

    /// Joins files of revocation lists into one that revokes all their certificates. A file that
    /// adds nothing is left out, and so is one that cannot be read, whose reason goes to `warn`.
    pub fn merge(mut files: Vec<Vec<u8>>, warn: impl Fn(String)) -> Vec<u8> {
        // The longest list usually has all the others.
        files.retain(|file| !file.is_empty());
        files.sort_by_key(|file| std::cmp::Reverse(file.len()));

        let path = Path::new("a member's revoked.crl");
        let mut all = Self::default();
        let mut merged = String::new();
        for file in files {
            let mut revoked = Self::default();
            if let Err(reason) = revoked.add(path, &file) {
                warn(reason);
                continue;
            }
            if revoked.0.is_subset(&all.0) {
                continue;
            }

            all.0.extend(revoked.0);
            let lists: Vec<CertificateRevocationListDer<'_>> = if tenure_text::is_pem(&file) {
                blocks(path, &file).unwrap_or_default()
            } else {
                vec![file.into()]
            };
            merged.extend(lists.iter().map(|list| {
                let pem = pem::Pem::new("X509 CRL", list.as_ref());
                pem::encode_config(
                    &pem,
                    pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF),
                )
            }));
        }
        merged.into_bytes()
    }

    /// Adds any lists in a file of trusted authorities, where OpenSSL would find them too.
    pub fn add_from_bundle(&mut self, file: &Path, pem: &[u8]) -> Result<(), String> {
        self.add_all(file, &blocks(file, pem)?)
    }

    fn add_all(
        &mut self,
        file: &Path,
        lists: &[CertificateRevocationListDer<'_>],
    ) -> Result<(), String> {
        let all = lists.iter().try_for_each(|list| self.add_one(list));
        all.ok_or_else(|| format!("{} holds no revocation list: it cannot be read", file.display()))
    }

    fn add_one(&mut self, list: &[u8]) -> Option<()> {
        let fields = signed_fields(list)?;
        // Skip the version field, which is absent in version 1.
        let start = usize::from(fields.first()?.tag() == Tag::Integer);
        let [_algorithm, issuer, this_update, rest @ ..] = &fields[start..] else { return None };
        // A certificate starts with the same fields, but has no time here.
        seconds(*this_update)?;
        // The list of revoked certificates is absent if nothing was revoked.
        let Some(entries) = rest.iter().find(|field| field.tag() == Tag::Sequence) else {
            return Some(());
        };
        for entry in elements(entries.value())? {
            let serial =
                *elements(entry.value())?.first().filter(|serial| serial.tag() == Tag::Integer)?;
            self.0.insert((issuer.value().into(), serial.value().into()));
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
    /// The certificates of the trusted file. As in Go, each is also accepted as a client's own.
    pub pinned: Vec<CertificateDer<'static>>,
    pub revoked: RevocationList,
}

/// Whether an error only means that no other certificate has signed this one. webpki reports these
/// after it has checked the validity period.
fn lacks_only_issuer(error: &Error) -> bool {
    match error {
        Error::InvalidCertificate(CertificateError::Other(reason)) => {
            reason.to_string().contains("CaUsedAsEndEntity")
        }
        error => *error == CertificateError::UnknownIssuer.into(),
    }
}

/// Verifies servers. Like [`ClientVerifier`], it also accepts the trusted certificates themselves.
#[derive(Debug)]
pub struct ServerVerifier {
    pub inner: Arc<client::WebPkiServerVerifier>,
    pub pinned: Vec<CertificateDer<'static>>,
}

type SignatureResult = Result<client::danger::HandshakeSignatureValid, Error>;

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.inner.verify_server_cert(end_entity, intermediates, name, ocsp, now) {
            Err(error) if lacks_only_issuer(&error) && self.pinned.contains(end_entity) => {
                client::verify_server_name(&end_entity.try_into()?, name)
                    .map(|()| ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        by: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> SignatureResult {
        self.inner.verify_tls12_signature(message, by, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        by: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> SignatureResult {
        self.inner.verify_tls13_signature(message, by, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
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
        let verified = match self.inner.verify_client_cert(end_entity, intermediates, now) {
            Err(error) if lacks_only_issuer(&error) && self.pinned.contains(end_entity) => {
                ClientCertVerified::assertion()
            }
            result => result?,
        };
        match std::iter::once(end_entity)
            .chain(intermediates)
            .any(|certificate| self.revoked.has(certificate))
        {
            true => Err(CertificateError::Revoked.into()),
            false => Ok(verified),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> SignatureResult {
        self.inner.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> SignatureResult {
        self.inner.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Splits the contents of a sequence or set into its values.
fn elements(contents: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(contents).ok()?;
    std::iter::from_fn(|| (!reader.is_finished()).then(|| reader.decode().ok())).collect()
}

/// The fields in the signed part of a certificate or revocation list.
fn signed_fields(whole: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    let whole: AnyRef<'_> = SliceReader::new(whole).ok()?.decode().ok()?;
    elements(elements(whole.value())?.first()?.value())
}

/// The fields of a certificate, without their DER headers.
struct CertFields<'a> {
    serial: &'a [u8],
    issuer: &'a [u8],
    validity: &'a [u8],
    subject: &'a [u8],
    public_key: &'a [u8],
    extensions: Option<&'a [u8]>,
}

impl<'a> CertFields<'a> {
    fn of(certificate: &'a [u8]) -> Option<Self> {
        const EXTENSIONS: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };
        let fields = signed_fields(certificate)?;
        // Skip the version field, which is absent in version 1.
        let start = fields.iter().position(|field| field.tag() == Tag::Integer)?;
        let [serial, _algorithm, issuer, validity, subject, rest @ ..] = &fields[start..] else {
            return None;
        };
        let [serial, issuer, validity, subject] =
            [serial, issuer, validity, subject].map(|field| field.value());
        let extensions =
            rest.iter().find(|field| field.tag() == EXTENSIONS).map(|field| field.value());
        Some(Self {
            serial,
            issuer,
            validity,
            subject,
            public_key: rest.first()?.value(),
            extensions,
        })
    }

    /// The elements of an extension that is a sequence.
    fn extension(&self, wanted: &[u8]) -> Option<Vec<AnyRef<'a>>> {
        let sequence = |bytes: &'a [u8]| elements(AnyRef::from_der(bytes).ok()?.value());
        let mut extensions =
            sequence(self.extensions?)?.into_iter().filter_map(|one| elements(one.value()));
        sequence(
            extensions
                .find(|parts| parts.first().is_some_and(|id| id.value() == wanted))?
                .last()?
                .value(),
        )
    }

    /// The certificate's subject alternative names.
    fn names(&self) -> Option<Vec<String>> {
        Some(self.extension(ALTERNATIVE_NAMES)?.into_iter().filter_map(general_name).collect())
    }
}

/// Like [`own_chain`], but also refuses a certificate that may only be used by clients.
pub fn server_chain(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 0x25];
    const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];
    let chain = own_chain(file, pem)?;
    let usages = CertFields::of(&chain[0]).and_then(|fields| fields.extension(EXTENDED_KEY_USAGE));
    if usages.is_some_and(|all| all.iter().all(|usage| usage.value() == CLIENT_AUTH)) {
        return Err(format!(
            "the certificate in {} is only for clients: a server's needs the usage serverAuth",
            file.display()
        ));
    }
    Ok(chain)
}

fn general_name(name: AnyRef<'_>) -> Option<String> {
    const EMAIL: u32 = 1;
    const DNS: u32 = 2;
    const URI: u32 = 6;
    const IP: u32 = 7;
    let Tag::ContextSpecific { constructed: false, number } = name.tag() else { return None };
    match (number.value(), name.value()) {
        (EMAIL | DNS | URI, text) => Some(String::from_utf8_lossy(text).into_owned()),
        (IP, &[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        (IP, bytes) => <[u8; 16]>::try_from(bytes).ok().map(|ip| IpAddr::from(ip).to_string()),
        _ => None,
    }
}

/// The common name of a subject. If there are several, the last one.
fn common_name(subject: &[u8]) -> Option<String> {
    let mut last = None;
    for set in elements(subject)? {
        for attribute in elements(set.value())? {
            // Other attributes are not decoded: `der` does not know every string type.
            let mut attribute = SliceReader::new(attribute.value()).ok()?;
            if AnyRef::decode(&mut attribute).ok()?.value() == COMMON_NAME {
                last = AnyRef::decode(&mut attribute).ok();
            }
        }
    }
    decode_text(last?)
}

fn decode_text(value: AnyRef<'_>) -> Option<String> {
    let text = value.value();
    if value.tag() == Tag::BmpString {
        return String::from_utf16be(text).ok();
    }
    std::str::from_utf8(text).ok().map(str::to_owned)
}

/// The subject of a certificate as Java writes it (RFC 2253), such as `CN=kafka,O=Acme`.
pub fn distinguished_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let part = |set: &AnyRef<'_>| {
        let attributes =
            elements(set.value())?.into_iter().map(|element| name_attribute(element.value()));
        Some(attributes.collect::<Option<Vec<_>>>()?.join("+"))
    };
    let parts = elements(CertFields::of(certificate)?.subject)?
        .iter()
        .rev()
        .map(part)
        .collect::<Option<Vec<_>>>()?;
    Some(parts.join(",")).filter(|name| !name.is_empty())
}

/// Formats one attribute of a name as RFC 2253 does, such as `CN=kafka`.
fn name_attribute(encoded: &[u8]) -> Option<String> {
    const KEYWORDS: [(&str, &str); 9] = [
        ("2.5.4.3", "CN"),
        ("2.5.4.6", "C"),
        ("2.5.4.7", "L"),
        ("2.5.4.8", "ST"),
        ("2.5.4.9", "STREET"),
        ("2.5.4.10", "O"),
        ("2.5.4.11", "OU"),
        ("0.9.2342.19200300.100.1.1", "UID"),
        ("0.9.2342.19200300.100.1.25", "DC"),
    ];

    let mut reader = SliceReader::new(encoded).ok()?;
    let id = reader.decode::<der::asn1::ObjectIdentifier>().ok()?.to_string();
    let value = reader.read_slice(reader.remaining_len()).ok()?;

    // An attribute without a keyword, or without a text, is written in hexadecimal.
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == id).map(|(_, keyword)| *keyword);
    let text = AnyRef::from_der(value).ok().and_then(decode_text);
    let Some((keyword, text)) = keyword.zip(text) else {
        return Some(format!("{}=#{}", keyword.unwrap_or(&id), hex(value)));
    };

    // Special characters are escaped, and so are spaces at either end.
    let inner = text.len() - text.trim_start_matches(' ').len()..text.trim_end_matches(' ').len();
    let mut attribute = format!("{keyword}=");
    for (at, letter) in text.char_indices() {
        if ",=+<>#;\"\\".contains(letter) || !inner.contains(&at) {
            attribute.push('\\');
        }
        attribute.push(letter);
    }
    Some(attribute)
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
    matches!(
        error,
        CertificateError::Other(reason) if reason.to_string().contains("UnsupportedCertVersion")
    )
}

/// Completes a sentence about a certificate for which [`is_unsupported_algorithm`] holds.
pub const UNSUPPORTED_ALGORITHM: &str =
    "or its authority uses an unsupported algorithm, such as P-521, SHA-1 or ECDSA with SHA-512";

/// Whether TLS failed because a signature in the peer's chain cannot be checked.
pub fn is_unsupported_algorithm(error: &CertificateError) -> bool {
    matches!(
        error,
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
    )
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
        let parts = CertFields::of(certificate)?;
        let [not_before, not_after] = elements(parts.validity)?[..] else { return None };
        let names = parts.names().unwrap_or_default();
        Some(Self {
            owner: common_name(parts.subject).unwrap_or_default(),
            issuer: common_name(parts.issuer).unwrap_or_default(),
            serial: hex(parts.serial),
            role: names.iter().find_map(|name| Role::of_uri(name)),
            names,
            not_before: seconds(not_before)?,
            not_after: seconds(not_after)?,
        })
    }
}

fn hex(bytes: &[u8]) -> String {
    hex::encode(&bytes[bytes.iter().take_while(|byte| **byte == 0).count()..])
}

/// Parses `YYMMDDhhmmssZ`, or the same with a four-digit year, into seconds since 1970.
fn seconds(time: AnyRef<'_>) -> Option<i64> {
    let text = std::str::from_utf8(time.value()).ok()?.strip_suffix('Z')?;
    let text = match time.tag() {
        Tag::UtcTime => format!("{}{text}", if text < "50" { "20" } else { "19" }),
        Tag::GeneralizedTime => text.to_owned(),
        _ => return None,
    };
    let time = jiff::civil::DateTime::strptime("%Y%m%d%H%M%S", text).ok()?;
    Some(time.to_zoned_datetime(jiff::tz::TimeZone::UTC).ok()?.timestamp().as_second())
}

pub fn read(file: &Path) -> Result<Vec<u8>, String> {
    tenure_text::read_bytes(file)
        .map_err(|error| format!("{} cannot be read: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The script `make.sh` next to these files created them with openssl.
    fn fixture(name: &str) -> std::path::PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files").join(name)
    }

    #[test]
    fn unusual_certificates_are_read_and_revoked() {
        let mut revoked = RevocationList::default();
        revoked.add(Path::new("list"), &read(&fixture("v1.crl")).unwrap()).unwrap();
        for (file, name, serial, is_revoked) in [
            ("v1.crt", "old", "01", true),
            ("long-serial.crt", "last", &"7f".repeat(24)[..], true),
            ("negative-serial.crt", "teletex_name", "fb", false),
            ("bmp.crt", "j\u{f6}rg", "02", false),
            ("uuid-extension.crt", "ann", "03", true),
        ] {
            let certificate =
                chain(Path::new(file), &read(&fixture(file)).unwrap()).unwrap().remove(0);
            let info = CertInfo::of(&certificate).unwrap();
            assert_eq!((&*info.owner, &*info.issuer, &*info.serial), (name, "ca", serial));
            assert_eq!(revoked.has(&certificate), is_revoked, "{file}");
            assert_eq!(version(&certificate), if file == "v1.crt" { 1 } else { 3 });
            assert_eq!(
                info.names.join(" "),
                if file == "v1.crt" { "" } else { "a.example 10.0.0.1" }
            );
            assert!(
                revoked.add(Path::new(file), &certificate).is_err(),
                "a certificate is not a list"
            );
        }
    }

    #[test]
    fn an_authority_with_an_unsupported_key_is_refused_by_name() {
        let (file, [p521, other]) =
            (Path::new("ca"), ["p521.crt", "bmp.crt"].map(|it| read(&fixture(it)).unwrap()));
        assert!(
            roots(file, &p521).unwrap_err().contains("P-521") && own_chain(file, &p521).is_err()
        );
        assert!(roots(file, &[p521, other].concat()).is_ok());
    }

    #[test]
    fn a_trusted_certificate_is_accepted_itself_until_it_expires() {
        let self_signed = |until| {
            let mut params = rcgen::CertificateParams::default();
            (params.is_ca, params.not_after) = (
                rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained),
                rcgen::date_time_ymd(until, 1, 1),
            );
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
        };
        let all = [3000, 2000, 3000].map(self_signed);
        let (pinned, mut roots) = (all[..2].to_vec(), RootCertStore::empty());
        roots.add_parsable_certificates(pinned.clone());
        let inner = tokio_rustls::rustls::server::WebPkiClientVerifier::builder_with_provider(
            roots.into(),
            crypto_provider().into(),
        )
        .build()
        .unwrap();
        let verifier = ClientVerifier { inner, pinned, revoked: RevocationList::default() };
        assert_eq!(
            all.map(|it| verifier.verify_client_cert(&it, &[], UnixTime::now()).is_ok()),
            [true, false, false]
        );
    }

    #[test]
    fn a_subject_is_written_as_in_java() {
        let certificate =
            chain(Path::new("it"), &read(&fixture("p521.crt")).unwrap()).unwrap().remove(0);
        let expected =
            r"1.2.840.113549.1.9.1=#1603614062,CN=\#kafka\ ,OU=a+UID=7,O=Acme\, Inc.,C=DE";
        assert_eq!(distinguished_name(&certificate).unwrap(), expected);
    }

    #[test]
    fn a_server_cannot_use_a_certificate_for_clients() {
        let mut params = rcgen::CertificateParams::default();
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        let pem = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
        assert!(server_chain(Path::new("it"), pem.as_bytes()).unwrap_err().contains("serverAuth"));
    }

    #[test]
    fn versions_of_certificates() {
        let signed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        assert_eq!(version(signed.cert.der()), 3);
        // For versions 1 and 2, a stub is enough: a serial number, or `[0] INTEGER 1` before it.
        assert_eq!(version(&[0x30, 5, 0x30, 3, 2, 1, 7]), 1);
        assert_eq!(version(&[0x30, 10, 0x30, 8, 0xa0, 3, 2, 1, 1, 2, 1, 7]), 2);
    }
}
