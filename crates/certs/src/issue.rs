//! Issues client and server certificates from the cluster's built-in authority.
//!
//! The authority's key is derived from the cluster secret. So anyone who has the secret can issue
//! certificates, and every member trusts them without any settings.
//!
//! - Peer TLS uses a different key, so no certificate issued here is accepted on the peer port.
//! - A certificate has one role. Its key usage allows no other, and a URI names it:
//!   `tenure://CLUSTER/client/NAME` or `tenure://CLUSTER/door`.
//! - Keys use the curve P-256, because browsers and many libraries do not accept Ed25519.

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::authority::{Authority, ClusterSecret, Secrets};
use crate::{CertFields, RevocationList, chain, hex, read};

/// Certificates are backdated by this much, to tolerate clocks that are behind.
const CLOCK_SKEW: Duration = Duration::from_secs(24 * 3600);
/// The characters that are percent-encoded when a name is put into a URI.
const IN_URI: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'@');
/// The maximum number of host names in a certificate.
const NAMES_MAX: usize = 128;

/// The purpose of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Client,
    Server,
    Member,
}

impl Role {
    /// Parses the role from one of a certificate's subject alternative names.
    pub(crate) fn of_uri(name: &str) -> Option<Self> {
        let (_, role) = name.strip_prefix("tenure://")?.split_once('/')?;
        match role.split('/').next()? {
            "client" => Some(Self::Client),
            "door" => Some(Self::Server),
            "member" => Some(Self::Member),
            _ => None,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "a client",
            Self::Server => "the client port of members",
            Self::Member => "connections between members",
        })
    }
}

/// Why a certificate was not issued: a message for the user.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CertsError(String);

/// The authority that issues client certificates, and server certificates for the client port.
pub struct ClientPortAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// The root certificate. The same cluster secret always yields the same certificate, apart from
    /// its signature.
    root: CertificateDer<'static>,
    root_pem: String,
    fingerprint: u64,
}

impl ClientPortAuthority {
    pub fn of(secret: &ClusterSecret) -> Result<Self, String> {
        let unusable =
            |error: rcgen::Error| format!("cannot derive a key from the secret: {error}");
        let fingerprint = Authority::of(secret)?.fingerprint();
        let key = key_pair(secret).ok_or("cannot derive a key from the secret")?;

        let mut params = CertificateParams::default();
        params.distinguished_name =
            distinguished_name(&format!("Tenure cluster {fingerprint:016x}, clients"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(SerialNumber::from(1_u64));
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2120, 1, 1);

        let root = params.self_signed(&key).map_err(unusable)?;
        Ok(Self {
            issuer: Issuer::new(params, key),
            root: root.der().clone(),
            root_pem: root.pem(),
            fingerprint,
        })
    }

    /// Adds this authority to `roots`, which then trusts its certificates of every role.
    pub fn add_to(&self, roots: &mut RootCertStore) -> Result<(), String> {
        roots
            .add(self.root.clone())
            .map_err(|error| format!("the cluster's own authority cannot be used: {error}"))
    }

    /// Generates a key and a server certificate for these host names and addresses.
    pub fn server_certificate(
        &self,
        hosts: &[String],
        now: Duration,
        lifetime: Duration,
    ) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), String> {
        let (certificate, key) = self.issue(Role::Server, "Tenure", hosts, now, lifetime)?;
        Ok((certificate.der().clone(), PrivatePkcs8KeyDer::from(key.serialize_der()).into()))
    }

    /// Generates a key, and signs a certificate for it. `now` is the time since 1970.
    fn issue(
        &self,
        role: Role,
        name: &str,
        hosts: &[String],
        now: Duration,
        lifetime: Duration,
    ) -> Result<(rcgen::Certificate, KeyPair), String> {
        let failed = |error: rcgen::Error| format!("no certificate can be made: {error}");
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(name);

        // A certificate has one role, so that a client cannot pose as a server.
        let (uri_path, usage) = match role {
            Role::Client => (
                format!("client/{}", utf8_percent_encode(name, IN_URI)),
                ExtendedKeyUsagePurpose::ClientAuth,
            ),
            _ => ("door".to_owned(), ExtendedKeyUsagePurpose::ServerAuth),
        };
        let uri = format!("tenure://{:016x}/{uri_path}", self.fingerprint);

        for host in hosts {
            let wrong = |_| {
                format!("`{host}` is neither a name nor an address that a certificate can have")
            };
            params.subject_alt_names.push(match host.parse::<IpAddr>() {
                Ok(ip) => SanType::IpAddress(ip),
                Err(_) => SanType::DnsName(host.as_str().try_into().map_err(wrong)?),
            });
        }
        params.subject_alt_names.push(SanType::URI(uri.try_into().map_err(failed)?));

        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![usage];
        params.use_authority_key_identifier_extension = true;
        let epoch = date_time_ymd(1970, 1, 1);
        params.not_before = epoch + now.saturating_sub(CLOCK_SKEW);
        params.not_after = epoch + (now + lifetime);

        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok((certificate, key))
    }
}

/// Derives the authority's key from the secret, so that every member gets the same one.
fn key_pair(secret: &ClusterSecret) -> Option<KeyPair> {
    // The fixed PKCS #8 bytes that surround a P-256 private key and its public key.
    const HEAD: [u8; 36] = [
        0x30, 0x81, 0x87, 2, 1, 0, 0x30, 0x13, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8,
        0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7, 4, 0x6d, 0x30, 0x6b, 2, 1, 1, 4, 0x20,
    ];
    const BETWEEN: [u8; 5] = [0xa1, 0x44, 3, 0x42, 0];

    // About one number in four billion is not a valid P-256 key; then try the next one.
    let number = |n: u8| secret.derive(&[&b"tenure doors"[..], &[n]].concat());
    let scalar = (0..u8::MAX).find_map(|n| p256::SecretKey::from_slice(&number(n)).ok())?;

    let public =
        p256::elliptic_curve::sec1::ToSec1Point::to_sec1_point(&scalar.public_key(), false);
    let der = [&HEAD[..], scalar.to_bytes().as_slice(), &BETWEEN, public.as_bytes()].concat();
    // Loading fails if the private and public key do not match.
    KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der), &PKCS_ECDSA_P256_SHA256)
        .ok()
}

fn distinguished_name(name: &str) -> DistinguishedName {
    let mut all = DistinguishedName::new();
    all.push(DnType::CommonName, name);
    all
}

/// A certificate, its private key, and the CA certificate needed to verify it, all in PEM.
#[derive(Debug)]
pub struct CertFiles {
    pub cert: String,
    pub key: String,
    pub ca: String,
}

/// Issues and revokes certificates on behalf of an operator, using the cluster secrets.
pub struct Certs {
    /// The first authority issues certificates. Certificates from all of them are accepted.
    authorities: Vec<ClientPortAuthority>,
}

impl Certs {
    /// Creates the authorities from `secrets`, the contents of the `cluster-secret` file.
    pub fn new(secrets: &str) -> Result<Self, CertsError> {
        let secrets = Secrets::parse(secrets).map_err(CertsError)?;
        let authorities = secrets
            .all()
            .map(ClientPortAuthority::of)
            .collect::<Result<_, _>>()
            .map_err(CertsError)?;
        Ok(Self { authorities })
    }

    /// The CA certificates in PEM, with which clients and members verify each other.
    pub fn ca(&self) -> String {
        self.authorities.iter().map(|authority| authority.root_pem.as_str()).collect()
    }

    /// A certificate for the client with this name.
    pub fn client(&self, name: &str, lifetime: Duration) -> Result<CertFiles, CertsError> {
        if name.is_empty() || name.len() > 64 || name.chars().any(char::is_control) {
            return Err(CertsError("the name of a client must have 1 to 64 characters".to_owned()));
        }
        self.issue(Role::Client, name, &[], lifetime)
    }

    /// A certificate for a server that clients reach by these names and addresses.
    pub fn server(&self, hosts: &[String], lifetime: Duration) -> Result<CertFiles, CertsError> {
        match hosts {
            [] => Err(CertsError(
                "name at least one host by which clients reach the server".to_owned(),
            )),
            [first, ..] if hosts.len() <= NAMES_MAX => {
                self.issue(Role::Server, first, hosts, lifetime)
            }
            _ => Err(CertsError(format!("a certificate has at most {NAMES_MAX} names"))),
        }
    }

    fn issue(
        &self,
        role: Role,
        name: &str,
        hosts: &[String],
        lifetime: Duration,
    ) -> Result<CertFiles, CertsError> {
        let (cert, key) =
            self.authorities[0].issue(role, name, hosts, now(), lifetime).map_err(CertsError)?;
        Ok(CertFiles { cert: cert.pem(), key: key.serialize_pem(), ca: self.ca() })
    }

    /// Adds the certificates of a file to a revocation list, which may not exist yet. Returns the
    /// new list, and the owner and serial number of each certificate.
    pub fn revoke(
        &self,
        list: &Path,
        certificates: &Path,
    ) -> Result<(String, Vec<String>), CertsError> {
        let mut revoked = RevocationList::default();
        if list.exists() {
            revoked.add(list, &read(list).map_err(CertsError)?).map_err(CertsError)?;
        }

        let pem = read(certificates).map_err(CertsError)?;
        let file = certificates.display();
        let mut added = Vec::new();
        for certificate in chain(certificates, &pem).map_err(CertsError)? {
            let parts = CertFields::of(&certificate)
                .ok_or_else(|| CertsError(format!("{file} cannot be read")))?;
            if !self.authorities.iter().any(|authority| authority.subject() == Some(parts.issuer)) {
                return Err(CertsError(format!(
                    "{file} was not made by this cluster's own authority: get a revocation list \
                     from its issuer, and use that with --client-crl-file"
                )));
            }

            // The CA file is next to the other certificates, so a `*.crt` glob matches it too.
            if parts.subject == parts.issuer {
                let reason = "is the authority itself, and without it no client could connect: do \
                    not revoke it";
                return Err(CertsError(format!("{file} {reason}")));
            }

            let owner = crate::common_name(parts.subject).unwrap_or_default();
            added.push(format!("{owner} ({})", hex(parts.serial)));
            revoked.0.insert((parts.issuer.into(), parts.serial.into()));
        }

        // Each authority signs its own list, and the file has them all.
        let lists = self.authorities.iter().map(|authority| authority.revocation_list(&revoked));
        Ok((lists.collect::<Result<String, _>>().map_err(CertsError)?, added))
    }
}

impl ClientPortAuthority {
    /// The authority's name, as it appears in the issuer field of its certificates.
    fn subject(&self) -> Option<&[u8]> {
        Some(CertFields::of(&self.root)?.subject)
    }

    fn revocation_list(&self, revoked: &RevocationList) -> Result<String, String> {
        let failed = |error: rcgen::Error| format!("no revocation list can be made: {error}");
        let now = date_time_ymd(1970, 1, 1) + now();
        let one = |serial: &[u8]| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: now,
            // Members ignore `next_update`, but other programs check it.
            next_update: date_time_ymd(2120, 1, 1),
            crl_number: SerialNumber::from(now.unix_timestamp().unsigned_abs()),
            issuing_distribution_point: None,
            revoked_certs: revoked.serials(self.subject().unwrap_or_default()).map(one).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).and_then(|list| list.pem()).map_err(failed)
    }
}

/// The current Unix time.
fn now() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CertInfo;

    /// Clients keep the CA certificate for years, so the key derived from a given secret must never
    /// change.
    #[test]
    fn golden() {
        let secret = ClusterSecret::for_tests([7; 32]);
        let key = key_pair(&secret).unwrap();
        assert_eq!(hex(&key.public_key_raw()[1..9]), "0a4b38bb6363a179");
        assert_ne!(
            key_pair(&ClusterSecret::for_tests([8; 32])).unwrap().public_key_raw(),
            key.public_key_raw()
        );
    }

    #[test]
    fn a_certificate_states_its_owner_and_role() {
        let certs = Certs::new(&ClusterSecret::for_tests([7; 32]).to_text()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cert");
        let read = |files: CertFiles| {
            std::fs::write(&file, files.cert).unwrap();
            CertInfo::read(&file).unwrap().remove(0)
        };
        let hour = Duration::from_secs(3600);
        let facts = read(certs.client("j\u{f6}rg/ops", hour).unwrap());
        assert_eq!((&*facts.owner, facts.role), ("j\u{f6}rg/ops", Some(Role::Client)));
        assert!(facts.names[0].ends_with("/client/j%C3%B6rg%2Fops"), "{:?}", facts.names);
        assert_eq!(facts.not_after - facts.not_before, 25 * 3600);
        let facts = read(certs.server(&["a.example".to_owned(), "::1".to_owned()], hour).unwrap());
        assert_eq!(
            (&facts.names[..2], facts.role),
            (&["a.example".to_owned(), "::1".to_owned()][..], Some(Role::Server))
        );
        assert!(certs.client("", hour).is_err() && certs.server(&[], hour).is_err());
    }

    /// An external authority may sign any name, including the one reserved for members.
    #[test]
    fn no_certificate_has_the_name_of_members() {
        let certs = Certs::new(&ClusterSecret::for_tests([7; 32]).to_text()).unwrap();
        for (name, owner) in [("ann", Some("ann")), (tenure_machine::SYSTEM, None)] {
            let files = certs.issue(Role::Client, name, &[], Duration::from_secs(60)).unwrap();
            let all = chain(Path::new("cert"), files.cert.as_bytes()).unwrap();
            assert_eq!(crate::owner(&all[0]).as_deref(), owner);
        }
    }

    #[test]
    fn a_revocation_list_grows_and_checks_the_issuer() {
        let certs = Certs::new(&ClusterSecret::for_tests([7; 32]).to_text()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let (list, cert) = (directory.path().join("list"), directory.path().join("cert"));
        let mut all = Vec::new();
        for name in ["a", "b", "c"] {
            std::fs::write(&cert, certs.client(name, Duration::from_secs(60)).unwrap().cert)
                .unwrap();
            all.extend(chain(&cert, &std::fs::read(&cert).unwrap()).unwrap());
            if name != "c" {
                std::fs::write(&list, certs.revoke(&list, &cert).unwrap().0).unwrap();
            }
        }
        let mut revoked = RevocationList::default();
        revoked.add(&list, &std::fs::read(&list).unwrap()).unwrap();
        assert_eq!(all.iter().map(|one| revoked.has(one)).collect::<Vec<_>>(), [true, true, false]);
        let other = Certs::new(&ClusterSecret::for_tests([8; 32]).to_text()).unwrap();
        std::fs::write(&cert, other.client("a", Duration::from_secs(60)).unwrap().cert).unwrap();
        assert!(certs.revoke(&list, &cert).unwrap_err().to_string().contains("own authority"));
        assert!(revoked.add(&list, b"nothing").is_err());

        let der: Vec<crate::CertificateRevocationListDer<'_>> =
            tenure_text::pem(&std::fs::read(&list).unwrap()).unwrap();
        revoked.add(&list, &der[0]).unwrap();
        assert!(revoked.add(&list, &der[0].repeat(2)).unwrap_err().contains("one list in DER"));
    }
}
