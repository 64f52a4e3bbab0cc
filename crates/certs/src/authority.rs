//! The cluster's built-in certificate authority, which signs the certificates for peer TLS.
//!
//! Its key is derived from the cluster secret, so every member has it. Issuing a certificate needs
//! the secret; join tokens contain only the public key. A member that was removed still knows the
//! secret: see `docs/design/security.md`.
//!
//! A certificate names its purpose in a URI: `tenure://CLUSTER/member/ID`. Certificates for clients
//! and servers are signed with another key (`issue.rs`), and are not accepted here.
//!
//! A secret contains a checksum, so that a truncated or mistyped one is refused.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    PKCS_ED25519, SanType,
};
use sha2::{Digest as _, Sha256};
use tenure_machine::MemberId;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, TrustAnchor,
};

/// The prefix of an encoded secret, which identifies its format and version.
const PREFIX: &str = "tenure-secret1-";
/// The maximum number of cluster secrets. Normally there is one; there are more during a rotation.
const SECRETS_MAX: usize = 4;
/// The placeholder host name in every member certificate. No real machine has this name.
pub const MEMBER_NAME: &str = "member.tenure.internal";
/// Certificates cannot contain a time after the year 9999.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(250_000_000_000);

/// The secret that only the members of a cluster know.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret(pub(crate) [u8; 32]);

/// Omits the secret, so that it never appears in a log.
impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterSecret")
    }
}

impl ClusterSecret {
    pub fn generate() -> Result<Self, getrandom::Error> {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret)?;
        Ok(Self(secret))
    }

    #[cfg(test)]
    pub(crate) fn for_tests(secret: [u8; 32]) -> Self {
        Self(secret)
    }

    /// Encodes the secret as a single word that includes a checksum.
    pub fn to_text(&self) -> String {
        let sum = crc32c::crc32c(&self.0).to_le_bytes();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode([&sum[..], &self.0].concat()))
    }

    fn parse(word: &str) -> Result<Self, String> {
        let Some(rest) = word.strip_prefix(PREFIX) else {
            return Err(format!(
                "this is not a cluster secret (`{PREFIX}...`): `tenure member secret` makes one"
            ));
        };
        let damaged = || "the secret is damaged: copy the whole line again".to_owned();
        let bytes = URL_SAFE_NO_PAD.decode(rest).map_err(|_| damaged())?;
        let (sum, secret) = bytes.split_first_chunk::<4>().ok_or_else(damaged)?;
        let secret = <[u8; 32]>::try_from(secret).map_err(|_| damaged())?;
        if crc32c::crc32c(&secret) == u32::from_le_bytes(*sum) {
            Ok(Self(secret))
        } else {
            Err(damaged())
        }
    }

    /// Derives a key for one purpose. It reveals nothing about the secret or other keys.
    pub fn derive(&self, purpose: &[u8]) -> [u8; 32] {
        Sha256::digest([purpose, b"\0", &self.0].concat()).into()
    }

    /// Derives the join secret for a member that was added through the etcd API, which returns no
    /// join token. The result starts with the bytes of `until`.
    pub fn invitation(&self, member: MemberId, until: [u8; 4]) -> [u8; 16] {
        let digest = Sha256::digest(
            [&b"tenure invitation\0"[..], &self.0, &member.0.to_le_bytes(), &until].concat(),
        );
        let mut invitation = [0; 16];
        invitation[..4].copy_from_slice(&until);
        invitation[4..].copy_from_slice(&digest[..12]);
        invitation
    }
}

/// The cluster secrets. The first one signs certificates, and certificates from all of them are
/// accepted, so the secret can be rotated while members run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets(Vec<ClusterSecret>);

impl Secrets {
    /// Reads one secret per line. Skips empty lines and lines that start with `#`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let lines =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let secrets = lines.map(ClusterSecret::parse).collect::<Result<Vec<_>, _>>()?;
        match secrets.len() {
            0 => Err("it contains no secret: `tenure member secret` makes one".to_owned()),
            1..=SECRETS_MAX => Ok(Self(secrets)),
            _ => Err(format!("it contains more than {SECRETS_MAX} secrets: remove the old ones")),
        }
    }

    pub fn generate() -> Result<Self, getrandom::Error> {
        Ok(Self(vec![ClusterSecret::generate()?]))
    }

    pub fn to_text(&self) -> String {
        self.0.iter().map(|secret| secret.to_text() + "\n").collect()
    }

    /// The secret that signs certificates. The list is never empty.
    pub fn first(&self) -> &ClusterSecret {
        &self.0[0]
    }

    pub fn all(&self) -> impl Iterator<Item = &ClusterSecret> {
        self.0.iter()
    }

    /// The public keys of the authorities that are derived from the secrets.
    pub fn keys(&self) -> Result<Vec<AuthorityKey>, String> {
        self.0.iter().map(|secret| Ok(Authority::of(secret)?.key)).collect()
    }
}

/// An authority's public key.
pub type AuthorityKey = [u8; 32];

pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub key: AuthorityKey,
}

impl Authority {
    pub fn of(secret: &ClusterSecret) -> Result<Self, String> {
        // The PKCS #8 header that precedes the 32 bytes of an Ed25519 key.
        const HEAD: [u8; 16] =
            [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
        let seed = secret.derive(b"tenure authority");
        let der = PrivatePkcs8KeyDer::from([&HEAD[..], &seed].concat());
        let unusable =
            |error: rcgen::Error| format!("cannot derive a key from the secret: {error}");
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519).map_err(unusable)?;
        let key = AuthorityKey::try_from(pair.public_key_raw())
            .map_err(|_| "the key has the wrong length".to_owned())?;
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(name(&key));
        Ok(Self { issuer: Issuer::new(params, pair), key })
    }

    /// The number that identifies the cluster in certificates.
    pub(crate) fn fingerprint(&self) -> u64 {
        fingerprint(&self.key)
    }

    /// Generates a key and a certificate for a member. Clocks differ, so the certificate is valid
    /// for `lifetime` both before and after `now`, the time since 1970.
    pub fn certificate(
        &self,
        member: MemberId,
        now: Duration,
        lifetime: Duration,
    ) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), rcgen::Error> {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(format!("Tenure member {:016x}", member.0));
        let uri = format!("tenure://{:016x}/member/{:016x}", fingerprint(&self.key), member.0);
        params.subject_alt_names =
            vec![SanType::DnsName(MEMBER_NAME.try_into()?), SanType::URI(uri.try_into()?)];

        // A member both accepts and opens connections.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        let now = now.min(TIME_MAX);
        params.not_before = epoch + now.saturating_sub(lifetime);
        params.not_after = epoch + (now + lifetime);

        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok((certificate.der().clone(), PrivatePkcs8KeyDer::from(key.serialize_der()).into()))
    }
}

/// The id and PEM of a root certificate that is derived from the cluster secret, but whose key
/// never signs another certificate.
pub fn unused_root(secret: &ClusterSecret) -> Result<(String, String), String> {
    let authority = Authority::of(&ClusterSecret(secret.derive(b"tenure idle root")))?;
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(name(&authority.key));
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    let certificate =
        params.self_signed(authority.issuer.key()).map_err(|error| error.to_string())?;
    Ok((format!("{:016x}", authority.fingerprint()), certificate.pem()))
}

/// The member that a certificate was issued for; `None` if it is not a member certificate.
pub fn member_of(certificate: &CertificateDer<'_>) -> Option<MemberId> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    certificate.valid_uri_names().find_map(|uri| {
        let (_, path) = uri.strip_prefix("tenure://")?.split_once('/')?;
        u64::from_str_radix(path.strip_prefix("member/")?, 16).ok().map(MemberId)
    })
}

pub fn roots(keys: &[AuthorityKey]) -> Arc<RootCertStore> {
    Arc::new(RootCertStore { roots: keys.iter().map(anchor).collect() })
}

/// The trust anchor of an authority: its name and its public key, both in DER.
fn anchor(key: &AuthorityKey) -> TrustAnchor<'static> {
    let name = name(key);
    let len = name.len() as u8;
    let mut subject = vec![0x31, len + 9, 0x30, len + 7, 6, 3, 0x55, 4, 3, 0x0c, len];
    subject.extend_from_slice(name.as_bytes());
    let public = [&[0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x21, 0][..], key].concat();
    TrustAnchor {
        subject: subject.into(),
        subject_public_key_info: public.into(),
        name_constraints: None,
    }
}

/// The authority's name. It is unique per authority, so that certificates from another cluster can
/// be recognized.
fn name(key: &AuthorityKey) -> String {
    format!("Tenure cluster {:016x}", fingerprint(key))
}

fn fingerprint(key: &AuthorityKey) -> u64 {
    key[..8].iter().fold(0, |fingerprint, byte| fingerprint << 8 | u64::from(*byte))
}

fn distinguished_name(name: String) -> DistinguishedName {
    let mut all = DistinguishedName::new();
    all.push(DnType::CommonName, name);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// People keep the secret in files for years, so neither its format nor the derived key may
    /// change.
    #[test]
    fn golden() {
        let secret = ClusterSecret([7; 32]);
        let text = secret.to_text();
        assert_eq!(ClusterSecret::parse(&text).unwrap(), secret);
        assert!(text.starts_with("tenure-secret1-") && text.len() == 63, "{text}");
        let again = Authority::of(&ClusterSecret::parse(&text).unwrap()).unwrap();
        assert_eq!(again.key, Authority::of(&secret).unwrap().key);
        assert_ne!(again.key, Authority::of(&ClusterSecret([8; 32])).unwrap().key);
    }

    #[test]
    fn every_flipped_or_cut_secret_is_refused() {
        let text = ClusterSecret([7; 32]).to_text();
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] = if bytes[at] == b'A' { b'B' } else { b'A' };
            assert!(Secrets::parse(std::str::from_utf8(&bytes).unwrap()).is_err(), "flip at {at}");
            assert!(Secrets::parse(&text[..at]).is_err(), "cut at {at}");
        }
        assert!(Secrets::parse("hunter2").unwrap_err().contains("tenure member secret"));
        let two = format!("# the new one\n{text}\n\n  {}\n", ClusterSecret([8; 32]).to_text());
        assert_eq!(Secrets::parse(&two).unwrap().0.len(), 2);
    }

    #[test]
    fn a_certificate_names_its_member() {
        let authority = Authority::of(&ClusterSecret([7; 32])).unwrap();
        let (certificate, _) = authority
            .certificate(MemberId(0xabc), Duration::from_secs(1 << 40), Duration::from_secs(60))
            .unwrap();
        assert_eq!(member_of(&certificate), Some(MemberId(0xabc)));
        let issuer = webpki::EndEntityCert::try_from(&certificate).unwrap().issuer().to_vec();
        assert_eq!(issuer, anchor(&authority.key).subject.as_ref());
        let mut client = CertificateParams::default();
        client.subject_alt_names =
            vec![SanType::URI("tenure://00/client/0000000000000abc".try_into().unwrap())];
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        assert_eq!(
            member_of(client.signed_by(&key, &authority.issuer).unwrap().der()),
            None,
            "it is of a client"
        );
    }
}
