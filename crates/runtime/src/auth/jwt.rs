//! JSON Web Tokens, with the same claims and the same option `--auth-token jwt,...` as in etcd.
//!
//! A token is signed with a private key, and anyone who has the public key can check it. So another
//! system can issue tokens for the users of this cluster: then a member only needs the public key.
//!
//! A token contains `username`, `revision` and `exp`. It expires at `exp`. It becomes invalid
//! earlier when its user logs out with it, is deleted, or gets another password after `revision`.
//! Changes to other users have no effect. Tokens that are issued here also contain the id of their
//! login (`tokens.rs`).
//!
//! Key files are reloaded when they change. If the new files cannot be used, the old keys stay in
//! use.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use der::Decode;
use der::asn1::{AnyRef, BitStringRef, UintRef};
use ring::signature::UnparsedPublicKey;
use ring::{hmac, signature as sig};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio_rustls::rustls::SignatureScheme;
use tokio_rustls::rustls::crypto::ring::sign::any_supported_type;
use tokio_rustls::rustls::pki_types::pem::SectionKind;
use tokio_rustls::rustls::pki_types::{AlgorithmIdentifier, CertificateDer, alg_id};
use tokio_rustls::rustls::sign::Signer;

use super::tokens::LoginToken;
use crate::clock::unix_ms;
use crate::driver::principal::Login;
use crate::lock;

/// The default token lifetime, as in etcd.
const TTL: Duration = Duration::from_secs(300);
/// The claim with the id of the login.
const LOGIN: &str = "tenure_login";
/// The minimum time between two checks of the key files for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The tolerated clock skew of a token's issuer: it may be ahead by this many seconds.
const LEEWAY: f64 = 5.0;
/// The size limit of the cache of verified tokens, which avoids a signature check for each call.
const CHECKED_MAX: usize = 10_000;

/// How tokens are signed.
#[derive(Clone, Copy)]
enum SignMethod {
    KeyPair {
        scheme: SignatureScheme,
        verification: &'static dyn sig::VerificationAlgorithm,
        kind: KeyKind,
    },
    Hmac(hmac::Algorithm),
}

/// A public key's algorithm identifier, and a description of the key type for error messages.
type KeyKind = (AlgorithmIdentifier, &'static str);

const RSA: KeyKind = (alg_id::RSA_ENCRYPTION, "an RSA key of 2048 to 8192 bits");
const P256: KeyKind = (alg_id::ECDSA_P256, "an EC key of the curve P-256");
const P384: KeyKind = (alg_id::ECDSA_P384, "an EC key of the curve P-384");
const ED25519: KeyKind = (alg_id::ED25519, "an Ed25519 key");

impl SignMethod {
    /// Looks up the algorithm that the option `sign-method` names.
    fn of(name: &str) -> Result<Self, String> {
        use SignatureScheme as Scheme;
        let pair = |scheme, verification, kind| Self::KeyPair { scheme, verification, kind };
        Ok(match name {
            "RS256" => pair(Scheme::RSA_PKCS1_SHA256, &sig::RSA_PKCS1_2048_8192_SHA256, RSA),
            "RS384" => pair(Scheme::RSA_PKCS1_SHA384, &sig::RSA_PKCS1_2048_8192_SHA384, RSA),
            "RS512" => pair(Scheme::RSA_PKCS1_SHA512, &sig::RSA_PKCS1_2048_8192_SHA512, RSA),
            "PS256" => pair(Scheme::RSA_PSS_SHA256, &sig::RSA_PSS_2048_8192_SHA256, RSA),
            "PS384" => pair(Scheme::RSA_PSS_SHA384, &sig::RSA_PSS_2048_8192_SHA384, RSA),
            "PS512" => pair(Scheme::RSA_PSS_SHA512, &sig::RSA_PSS_2048_8192_SHA512, RSA),
            "ES256" => pair(Scheme::ECDSA_NISTP256_SHA256, &sig::ECDSA_P256_SHA256_FIXED, P256),
            "ES384" => pair(Scheme::ECDSA_NISTP384_SHA384, &sig::ECDSA_P384_SHA384_FIXED, P384),
            "EdDSA" => pair(Scheme::ED25519, &sig::ED25519, ED25519),
            "HS256" => Self::Hmac(hmac::HMAC_SHA256),
            "HS384" => Self::Hmac(hmac::HMAC_SHA384),
            "HS512" => Self::Hmac(hmac::HMAC_SHA512),
            "" => return Err("sign-method is missing, such as sign-method=RS256".to_owned()),
            _ => {
                return Err(format!(
                    "unknown sign-method `{name}`: use RS, PS or HS with 256, 384 or 512, ES256, \
                     ES384 or EdDSA"
                ));
            }
        })
    }
}

struct JwtKeys {
    key: JwtKey,
    checked: Mutex<HashMap<Box<str>, Claims>>,
}

enum JwtKey {
    Pair {
        verification: &'static dyn sig::VerificationAlgorithm,
        public: Vec<u8>,
        /// Signs new tokens with the private key. `None` if only the public key is configured.
        signer: Option<Box<dyn Signer>>,
    },
    Secret(hmac::Key),
}

impl JwtKey {
    fn sign(&self, payload: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Secret(key) => Some(hmac::sign(key, payload).as_ref().to_vec()),
            Self::Pair { signer, .. } => {
                let signer = signer.as_ref()?;
                let signature = signer.sign(payload).ok()?;
                match signer.scheme() {
                    SignatureScheme::ECDSA_NISTP256_SHA256 => der_to_fixed(&signature, 32),
                    SignatureScheme::ECDSA_NISTP384_SHA384 => der_to_fixed(&signature, 48),
                    _ => Some(signature),
                }
            }
        }
    }

    fn verifies(&self, payload: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Secret(key) => hmac::verify(key, payload, signature).is_ok(),
            Self::Pair { verification, public, .. } => {
                UnparsedPublicKey::new(*verification, public).verify(payload, signature).is_ok()
            }
        }
    }
}

/// Converts an ECDSA signature from the DER encoding of TLS to the fixed-length `r || s` of JWT.
fn der_to_fixed(signature: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut both = Vec::with_capacity(2 * len);
    for number in pair::<UintRef<'_>>(signature)? {
        // DER omits leading zeros.
        both.resize(both.len() + len.checked_sub(number.as_bytes().len())?, 0);
        both.extend_from_slice(number.as_bytes());
    }
    Some(both)
}

#[derive(Clone)]
struct Claims {
    user: String,
    revision: u64,
    /// The expiry time, in seconds since 1970.
    expires_at: f64,
    login: u64,
}

/// A file's modification time, inode and length, to detect changes.
type FileStamp = Option<(i64, i64, u64, u64)>;

struct LoadedKeys {
    keys: Arc<JwtKeys>,
    stamps: [FileStamp; 2],
    checked_at: Instant,
}

pub struct Jwt {
    name: String,
    method: SignMethod,
    pub(super) ttl: Duration,
    public: Option<PathBuf>,
    private: Option<PathBuf>,
    loaded: Mutex<LoadedKeys>,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jwt").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Jwt {
    /// Reads the value of `--auth-token`: `simple`, or `jwt` with options after commas.
    pub fn of(flag: &str) -> Result<Option<Self>, String> {
        let mut parts = flag.split(',');
        match parts.next() {
            Some("simple") if flag == "simple" => return Ok(None),
            Some("jwt") => {}
            _ => {
                return Err(format!(
                    "`{flag}` is neither `simple` nor `jwt,pub-key=FILE,sign-method=RS256`"
                ));
            }
        }

        let mut name = None;
        let mut ttl = None;
        let mut public = None;
        let mut private = None;
        for part in parts {
            let (option, value) = part
                .split_once('=')
                .ok_or_else(|| format!("`{part}` has no value: use {part}=..."))?;
            let slot = match option {
                "sign-method" => &mut name,
                "ttl" => &mut ttl,
                "pub-key" => &mut public,
                "priv-key" => &mut private,
                _ => {
                    return Err(format!(
                        "unknown option `{option}`: use pub-key, priv-key, sign-method or ttl"
                    ));
                }
            };
            if slot.is_some() {
                return Err(format!("{option} is given twice"));
            }
            *slot = Some(value.to_owned());
        }

        let name = name.unwrap_or_default();
        let method = SignMethod::of(&name)?;
        let ttl = ttl.as_deref().map_or(Ok(TTL), Self::parse_ttl)?;

        // The stamps show later whether the key files have changed.
        let public = public.map(PathBuf::from);
        let private = private.map(PathBuf::from);
        let stamps = [stamp(public.as_deref()), stamp(private.as_deref())];
        let keys = Arc::new(read_keys(method, public.as_deref(), private.as_deref())?);
        let loaded = Mutex::new(LoadedKeys { keys, stamps, checked_at: Instant::now() });
        Ok(Some(Self { name, method, ttl, public, private, loaded }))
    }

    fn parse_ttl(text: &str) -> Result<Duration, String> {
        match text.parse::<jiff::SignedDuration>().map(Duration::try_from) {
            Ok(Ok(ttl)) if ttl.as_secs() > 0 => Ok(ttl),
            _ => Err(format!("ttl={text} is not a duration of a second or more, such as 10m")),
        }
    }

    fn keys(&self) -> Arc<JwtKeys> {
        let mut loaded = lock(&self.loaded);
        if loaded.checked_at.elapsed() > RELOAD_INTERVAL {
            loaded.checked_at = Instant::now();
            let stamps = [stamp(self.public.as_deref()), stamp(self.private.as_deref())];
            if stamps != loaded.stamps {
                loaded.stamps = stamps;
                match read_keys(self.method, self.public.as_deref(), self.private.as_deref()) {
                    Ok(keys) => {
                        tracing::info!("--auth-token: the keys have changed");
                        loaded.keys = Arc::new(keys);
                    }
                    Err(reason) => {
                        tracing::warn!("--auth-token: {reason}; the old keys stay in use")
                    }
                }
            }
        }
        loaded.keys.clone()
    }

    /// Issues a token for a user. Returns `None` if only a public key is configured.
    pub(super) fn issue(
        &self,
        user: &str,
        revision: u64,
        login: u64,
        ttl: Duration,
    ) -> Option<String> {
        let keys = self.keys();
        let expires_at = unix_ms() / 1000 + ttl.as_secs().max(1);
        let header = json!({ "alg": self.name, "typ": "JWT" }).to_string();
        let claims =
            json!({ "username": user, "revision": revision, "exp": expires_at, LOGIN: login })
                .to_string();
        let payload = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
        let signature = keys.key.sign(payload.as_bytes())?;
        Some(format!("{payload}.{}", BASE64.encode(signature)))
    }

    pub(super) fn read(&self, token: &str) -> Option<LoginToken> {
        let keys = self.keys();
        let known = lock(&keys.checked).get(token).cloned();
        let claims = match known {
            Some(claims) => claims,
            None => {
                let claims = self.check(token, &keys)?;
                let mut checked = lock(&keys.checked);
                if checked.len() >= CHECKED_MAX {
                    checked.clear();
                }
                checked.insert(token.into(), claims.clone());
                claims
            }
        };
        let remaining_ms = ((claims.expires_at - now()) * 1000.0) as u64;
        let login = Login::new(claims.login, remaining_ms);
        (remaining_ms > 0).then_some(LoginToken {
            name: claims.user,
            since: claims.revision,
            login,
        })
    }

    /// The claims of a token, if its signature is valid.
    fn check(&self, token: &str, keys: &JwtKeys) -> Option<Claims> {
        let (payload, signature) = token.rsplit_once('.')?;
        let (header, claims) = payload.split_once('.')?;
        let object = |text: &str| serde_json::from_slice::<Value>(&BASE64.decode(text).ok()?).ok();

        let header = object(header)?;
        // The token's header must not choose the verification algorithm.
        if header.get("alg")?.as_str()? != self.name || header.get("crit").is_some() {
            return None;
        }
        if !keys.key.verifies(payload.as_bytes(), &BASE64.decode(signature).ok()?) {
            return None;
        }

        let claims = object(claims)?;
        if let Some(not_before) = claims.get("nbf") {
            let not_before = not_before.as_f64()?;
            if now() + LEEWAY < not_before {
                return None;
            }
        }

        // Each externally issued token counts as a separate login. The login id is derived from the
        // signed content, not the signature, because one signature may have several encodings.
        let login = claims.get(LOGIN).and_then(Value::as_u64).unwrap_or_else(|| {
            let digest = Sha256::digest(payload);
            digest.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
        });

        let revision = claims.get("revision")?.as_f64()? as u64;
        let expires_at = claims.get("exp")?.as_f64()?;
        Some(Claims {
            user: claims.get("username")?.as_str()?.to_owned(),
            revision,
            expires_at,
            login,
        })
    }
}

fn now() -> f64 {
    unix_ms() as f64 / 1000.0
}

fn stamp(path: Option<&Path>) -> FileStamp {
    let found = std::fs::metadata(path?).ok()?;
    Some((found.mtime(), found.mtime_nsec(), found.ino(), found.len()))
}

/// Reads the keys that a signing method needs. For a key pair, either file is enough: the public
/// key follows from the private one, and alone it can still check tokens.
fn read_keys(
    method: SignMethod,
    public: Option<&Path>,
    private: Option<&Path>,
) -> Result<JwtKeys, String> {
    let key = match method {
        SignMethod::Hmac(algorithm) => {
            let path = private.ok_or("HS methods need priv-key=FILE with the secret")?;
            tenure_certs::check_private(path)?;
            JwtKey::Secret(hmac::Key::new(algorithm, &read(path)?))
        }
        SignMethod::KeyPair { scheme, verification, kind } => {
            let signer = private.map(|path| read_private(scheme, kind, path)).transpose()?;
            let (from_private, signer) = signer.unzip();
            let from_file = public.map(|path| read_public(kind, path)).transpose()?;
            if let Some(from_file) = &from_file
                && let Some(from_private) = &from_private
                && from_file != from_private
            {
                return Err(
                    "pub-key and priv-key do not belong together: use the files of one pair"
                        .to_owned(),
                );
            }

            let reason = "a key is missing: use pub-key=FILE to check tokens, or priv-key=FILE to \
                issue them";
            let public = from_file.or(from_private).ok_or(reason)?;
            JwtKey::Pair { verification, public, signer }
        }
    };
    Ok(JwtKeys { key, checked: Mutex::default() })
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    if bytes.is_empty() { Err(format!("{} is empty", path.display())) } else { Ok(bytes) }
}

fn read_public(kind: KeyKind, path: &Path) -> Result<Vec<u8>, String> {
    let blocks = tenure_certs::blocks::<(SectionKind, Vec<u8>)>(path, &read(path)?)?;
    let found = blocks.into_iter().find_map(|(section, der)| {
        match section {
            SectionKind::PublicKey => Some(der),
            // Like etcd, also accept a certificate and use its public key.
            SectionKind::Certificate => {
                let der = CertificateDer::from(der);
                let certificate = webpki::EndEntityCert::try_from(&der).ok()?;
                Some(certificate.subject_public_key_info().to_vec())
            }
            _ => None,
        }
    });
    let file = path.display();
    let found = found.ok_or_else(|| {
        format!(
            "{file} has no public key in PEM: `openssl pkey -in PRIVATE -pubout -out {file}` \
            writes one"
        )
    })?;
    public_key(&found, kind).ok_or_else(|| wrong_key_type(path, kind))
}

/// Reads a private key file, and returns the public key and a signer.
fn read_private(
    scheme: SignatureScheme,
    kind: KeyKind,
    path: &Path,
) -> Result<(Vec<u8>, Box<dyn Signer>), String> {
    let key = any_supported_type(&tenure_certs::key(path, &read(path)?)?)
        .map_err(|_| wrong_key_type(path, kind))?;
    let public = key.public_key().and_then(|info| public_key(&info, kind));
    public.zip(key.choose_scheme(&[scheme])).ok_or_else(|| wrong_key_type(path, kind))
}

fn wrong_key_type(path: &Path, (_, kind): KeyKind) -> String {
    format!("{} is not for this sign-method, which needs {kind}", path.display())
}

/// The key in a `SubjectPublicKeyInfo`, if it is of this kind.
fn public_key(info: &[u8], (algorithm, _): KeyKind) -> Option<Vec<u8>> {
    let [found, key] = pair::<AnyRef<'_>>(info)?;
    let key = key.decode_as::<BitStringRef<'_>>().ok()?.as_bytes()?;
    (found.value() == algorithm.as_ref()).then(|| key.to_vec())
}

/// Decodes a DER sequence of exactly two elements.
fn pair<'a, T: Decode<'a>>(der: &'a [u8]) -> Option<[T; 2]> {
    Vec::<T>::from_der(der).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const KEYS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/keys");

    fn jwt(options: &str) -> Result<Jwt, String> {
        // The test keys in the repository are world-readable, so load copies with restricted
        // permissions.
        let copies = tempfile::tempdir().unwrap();
        for key in std::fs::read_dir(KEYS).unwrap().map(Result::unwrap) {
            let copy = copies.path().join(key.file_name());
            std::fs::copy(key.path(), &copy).unwrap();
            std::fs::set_permissions(copy, std::fs::Permissions::from_mode(0o600)).unwrap();
        }
        Jwt::of(&format!("jwt,{}", options.replace('@', &format!("{}/", copies.path().display()))))
            .map(Option::unwrap)
    }

    #[test]
    fn every_sign_method_works() {
        let rsa = "pub-key=@rsa-public.pem,priv-key=@rsa.pem";
        for (methods, keys) in [
            ("RS256 RS384 RS512 PS256 PS384 PS512", rsa),
            ("RS256", "priv-key=@rsa-pkcs1.pem"),
            ("ES256", "pub-key=@ec-public.pem,priv-key=@ec-sec1.pem"),
            ("EdDSA", "pub-key=@ed-public.pem,priv-key=@ed.pem"),
            ("HS256 HS384 HS512", "priv-key=@ed.pem"),
        ] {
            for method in methods.split(' ') {
                let jwt = jwt(&format!("{keys},sign-method={method}")).unwrap();
                let token = jwt.issue("bob", 7, 5, TTL).unwrap();
                let read = jwt.read(&token).unwrap();
                assert_eq!(
                    (read.name.as_str(), read.since, read.login.id),
                    ("bob", 7, 5),
                    "{method}"
                );
                let (payload, mark) = token.rsplit_once('.').unwrap();
                for wrong in [
                    payload,
                    "",
                    "..",
                    &format!("{payload}."),
                    &format!("{payload}A.{mark}"),
                    &format!("{payload}.A{mark}"),
                ] {
                    assert!(jwt.read(wrong).is_none(), "{method}: {wrong}");
                }
            }
        }
        let checks = jwt("pub-key=@rsa-public.pem,sign-method=RS256").unwrap();
        let signs = jwt("priv-key=@rsa.pem,sign-method=RS256,ttl=1m30s").unwrap();
        assert_eq!(signs.ttl, Duration::from_secs(90));
        assert!(checks.read(&signs.issue("bob", 1, 5, TTL).unwrap()).is_some());
        assert!(checks.issue("bob", 1, 5, TTL).is_none());
    }

    #[test]
    fn invalid_tokens_are_refused() {
        let jwt = jwt("priv-key=@ed.pem,sign-method=EdDSA").unwrap();
        let keys = jwt.keys();
        let token = |header: &str, claims: &str| {
            let payload = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
            let mark = keys.key.sign(payload.as_bytes()).unwrap();
            format!("{payload}.{}", BASE64.encode(mark))
        };
        let header = r#"{"alg":"EdDSA"}"#;
        let later = unix_ms() / 1000 + 100;
        let claims = |more: &str| format!(r#"{{"username":"bob","revision":3{more}}}"#);
        let expires_at = format!(r#","exp":{later}"#);
        assert!(jwt.read(&token(header, &claims(&expires_at))).is_some());
        let soon = unix_ms() / 1000 + 3;
        let of_a_fast_clock = format!(r#"{expires_at},"iat":{soon},"nbf":{soon}"#);
        assert!(jwt.read(&token(header, &claims(&of_a_fast_clock))).is_some());
        for (header, more) in [
            (r#"{"alg":"none"}"#, expires_at.clone()),
            (r#"{"alg":"HS256"}"#, expires_at.clone()),
            (r#"{"alg":"EdDSA","crit":["x"]}"#, expires_at.clone()),
            (header, String::new()),
            (header, r#","exp":1"#.to_owned()),
            (header, format!(r#"{expires_at},"nbf":{later}"#)),
        ] {
            assert!(jwt.read(&token(header, &claims(&more))).is_none(), "{header} {more}");
        }
        // The public key is not secret, so it must not be accepted as an HMAC secret.
        let payload = format!(
            "{}.{}",
            BASE64.encode(r#"{"alg":"HS256"}"#),
            BASE64.encode(claims(&expires_at))
        );
        let JwtKey::Pair { public, .. } = &keys.key else { panic!("a key pair") };
        let mark = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, public), payload.as_bytes());
        assert!(jwt.read(&format!("{payload}.{}", BASE64.encode(mark))).is_none());
    }

    #[test]
    fn invalid_options_get_a_helpful_error() {
        for (flag, expected) in [
            ("sign-method=RS256", "pub-key=FILE"),
            ("pub-key=@rsa-public.pem", "sign-method is missing"),
            ("pub-key=@rsa-public.pem,sign-method=ES512", "ES384"),
            ("pub-key=@ec-public.pem,sign-method=RS256", "an RSA key"),
            ("pub-key=@ec-public.pem,sign-method=ES384", "P-384"),
            ("priv-key=@ec-sec1.pem,sign-method=EdDSA", "an Ed25519 key"),
            ("pub-key=@none.pem,sign-method=RS256", "No such file"),
            ("pub-key=@rsa.pem,sign-method=RS256", "-pubout"),
            ("pub-key=@ed-public.pem,sign-method=HS256", "priv-key=FILE with the secret"),
            ("pub-key=@rsa-public.pem,sign-method=RS256,ttl=x", "such as 10m"),
            ("pub-key=@rsa-public.pem,sign-method=RS256,tll=5m", "unknown option `tll`"),
            ("pub-key=@rsa-public.pem,sign-method=RS256,sign-method=PS256", "given twice"),
        ] {
            let reason = jwt(flag).unwrap_err();
            assert!(reason.contains(expected), "{flag}: {reason}");
        }
        assert!(Jwt::of("simple").unwrap().is_none());
        assert!(Jwt::of("simpel").unwrap_err().contains("`simple`"));
    }

    #[test]
    fn changed_keys_are_reloaded_unless_invalid() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("key.pem");
        let put = |name: &str| {
            std::fs::write(&key, std::fs::read(format!("{KEYS}/{name}")).unwrap()).unwrap()
        };
        put("ed-public.pem");
        let checks = jwt(&format!("pub-key={},sign-method=EdDSA", key.display())).unwrap();
        let token =
            jwt("priv-key=@ed.pem,sign-method=EdDSA").unwrap().issue("bob", 1, 5, TTL).unwrap();
        let mut modified = std::time::UNIX_EPOCH;
        let mut accepts_token = || {
            // Set the modification time explicitly, because two quick writes may get the same time.
            modified += Duration::from_secs(1);
            std::fs::File::options()
                .write(true)
                .open(&key)
                .unwrap()
                .set_modified(modified)
                .unwrap();
            checks.loaded.lock().unwrap().checked_at =
                Instant::now().checked_sub(2 * RELOAD_INTERVAL).unwrap();
            checks.read(&token).is_some()
        };
        assert!(accepts_token());
        put("rsa-public.pem");
        assert!(accepts_token(), "the old key stays in use");
        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        std::fs::write(&key, other.public_key_pem()).unwrap();
        assert!(!accepts_token());
        put("ed-public.pem");
        assert!(accepts_token());
    }
}
