//! Login tokens: the identity of a user, with a signature that only members can make.
//!
//! A token is not stored anywhere. Its text contains the user, the revision that set the password,
//! the time when it was issued, its time to live and the id of its login, all unencrypted. An
//! HMAC-SHA256 follows, under a key that all members share.
//!
//! A login continues when one of its tokens replaces another. When its user logs out, the login
//! ends as a whole: the state stores its id, and all members refuse its tokens.
//!
//! As in etcd, a token expires when it is not used for its time to live. Each member only tracks
//! the uses that it sees itself. So a client that switches to another member after a long time must
//! log in again, which etcd clients do automatically.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use ring::hmac;
use tenure_machine::LoginProof;

use super::jwt::Jwt;
use crate::clock::unix_ms;
use crate::driver::principal::Login;
use crate::lock;
use crate::peers::PeerTls;

/// The maximum time to live of a login token.
const TTL_MAX: Duration = Duration::from_secs(86_400);
/// The maximum number of tokens whose last use is tracked. When it is exceeded, the records of
/// expired tokens and of recently issued tokens (which need none) are dropped first. If that is not
/// enough, all records are dropped, and their users must log in again.
const USES_MAX: usize = 100_000;

/// When a token was last used, with its issue time and time to live.
#[derive(Debug)]
struct TokenUse {
    at: Instant,
    issued_at: u64,
    ttl: Duration,
}

impl TokenUse {
    /// Whether this last-use record is needed to keep its token valid. A recently issued token
    /// needs none, so a caller that requests very many tokens cannot evict the records of other
    /// tokens.
    fn is_needed(&self) -> bool {
        self.at.elapsed() < self.ttl && !is_new(self.issued_at, self.ttl)
    }
}

/// True if a token is recent enough to be valid without a recorded use. A token from the far future
/// was issued with a wrong clock and would never expire, so it is not treated as new.
fn is_new(issued_at: u64, ttl: Duration) -> bool {
    u128::from(unix_ms().abs_diff(issued_at)) < ttl.as_millis()
}

/// Derives the token keys. The first key signs new tokens, and all keys verify tokens.
///
/// `state_key` is part of the state, and so of every backup. The cluster secrets are not in
/// backups, so the keys depend on them as well. If members share no secret, `state_key` is used
/// directly.
pub(super) fn keys(state_key: &[u8], tls: Option<&PeerTls>) -> Vec<hmac::Key> {
    if state_key.is_empty() {
        return Vec::new();
    }
    let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
    let Some((tls, secrets)) = tls.and_then(|tls| Some((tls, tls.secrets()?))) else {
        return vec![key(state_key)];
    };
    // While a cluster switches to TLS, some members have no secret yet.
    let shared = tls.accepts_plain_text().then(|| key(state_key));
    let own = secrets
        .all()
        .map(|secret| key(&secret.derive(&[&b"tenure logins\0"[..], state_key].concat())));
    shared.into_iter().chain(own).collect()
}

#[derive(Debug)]
pub struct Tokens {
    ttl: Duration,
    /// If set, new tokens are JWTs. Simple tokens from other members are still accepted, so that
    /// members can be switched to JWT one at a time.
    jwt: Option<Jwt>,
    /// The last use of each token, keyed by the token's signature.
    uses: Mutex<HashMap<Vec<u8>, TokenUse>>,
}

pub(crate) struct LoginToken {
    pub(crate) name: String,
    /// The access control revision when the token was issued.
    pub(crate) since: u64,
    pub(crate) login: Login,
}

impl LoginToken {
    pub(super) fn proof(&self) -> LoginProof {
        LoginProof { since: self.since, login: Some(self.login.id) }
    }
}

impl Tokens {
    pub(crate) fn new(ttl: Duration, jwt: Option<Jwt>) -> Self {
        Self { ttl: jwt.as_ref().map_or(ttl, |jwt| jwt.ttl), jwt, uses: Mutex::default() }
    }

    pub(crate) fn jwt(&self) -> Option<&Jwt> {
        self.jwt.as_ref()
    }

    /// The time to live of a token, for a caller that requests `requested_ms`.
    pub fn ttl(&self, requested_ms: Option<u64>) -> Duration {
        requested_ms.map_or(self.ttl, |ms| Duration::from_millis(ms).min(TTL_MAX))
    }

    /// How long a logout must be remembered: the longest lifetime of the login's tokens, plus a
    /// day, during which a partitioned member may still have accepted them.
    pub(crate) fn revocation_retention_ms(&self, login: Login) -> u64 {
        let longest = self.ttl.max(TTL_MAX).as_millis() as u64;
        login.remaining_ms.max(longest).saturating_add(TTL_MAX.as_millis() as u64)
    }

    pub(crate) fn issue(
        &self,
        name: &str,
        since: u64,
        login: u64,
        ttl: Duration,
        key: &hmac::Key,
    ) -> String {
        let payload = format!(
            "{}.{since:x}.{:x}.{:x}.{login:x}",
            BASE64.encode(name),
            unix_ms(),
            ttl.as_millis()
        );
        let signature = hmac::sign(key, payload.as_bytes());
        format!("{payload}.{}", BASE64.encode(signature))
    }

    /// Parses a token if it is valid, has not expired and passes `is_accepted`. A refused token
    /// does not count as used.
    pub(crate) fn read(
        &self,
        token: &str,
        keys: &[hmac::Key],
        is_accepted: impl FnOnce(&LoginToken) -> bool,
    ) -> Option<LoginToken> {
        if let Some(jwt) = &self.jwt
            && let Some(token) = jwt.read(token)
        {
            return is_accepted(&token).then_some(token);
        }

        let (payload, signature) = token.rsplit_once('.')?;
        let signature = BASE64.decode(signature).ok()?;
        if !keys.iter().any(|key| hmac::verify(key, payload.as_bytes(), &signature).is_ok()) {
            return None;
        }

        let mut parts = payload.split('.');
        let name = String::from_utf8(BASE64.decode(parts.next()?).ok()?).ok()?;
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let since = number()?;
        let issued_at = number()?;
        let ttl_ms = number()?;
        let login = number()?;

        // The time to live counts from the last use at this member, or else from the token's issue.
        let ttl = Duration::from_millis(ttl_ms);
        let last_use = lock(&self.uses).get(&signature).map(|last| last.at);
        let is_live = match last_use {
            Some(at) => at.elapsed() < ttl,
            None => is_new(issued_at, ttl),
        };
        let token = LoginToken { name, since, login: Login::new(login, ttl_ms) };
        if !is_live || !is_accepted(&token) {
            return None;
        }

        self.record_use(signature, TokenUse { at: Instant::now(), issued_at, ttl });
        Some(token)
    }

    fn record_use(&self, signature: Vec<u8>, last: TokenUse) {
        let mut uses = lock(&self.uses);
        if uses.len() >= USES_MAX {
            uses.retain(|_, last| last.is_needed());
            if uses.len() >= USES_MAX {
                uses.clear();
            }
        }
        uses.insert(signature, last);
    }
}

#[cfg(test)]
mod tests {
    use tenure_machine::MemberId;

    use super::*;
    use crate::peers::CERT_LIFETIME;
    use tenure_certs::authority::ClusterSecret;

    #[test]
    fn a_backup_is_not_enough_to_make_a_token() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cluster-secret");
        let [old, new] = [(); 2].map(|()| ClusterSecret::generate().unwrap().to_text());
        let tls_with = |secrets: &str| {
            std::fs::write(&file, secrets).unwrap();
            PeerTls::of_secret(file.clone(), MemberId(1), CERT_LIFETIME).unwrap()
        };
        let tokens = Tokens::new(Duration::from_secs(3600), None);
        let issue = |tls: Option<&PeerTls>| {
            tokens.issue("root", 7, 5, tokens.ttl(None), &keys(b"drawn", tls)[0])
        };
        let read = |token: &str, tls: &PeerTls| {
            tokens.read(token, &keys(b"drawn", Some(tls)), |_| true).is_some()
        };
        let tls = tls_with(&old);
        assert!(!read(&issue(None), &tls));
        let token = issue(Some(&tls));
        assert!(read(&token, &tls));
        // Tokens stay valid during a rotation of the cluster secret, while the old secret is still
        // listed.
        assert!(read(&token, &tls_with(&format!("{new}\n{old}"))));
        assert!(!read(&token, &tls_with(&new)));
    }

    #[test]
    fn issuing_many_tokens_logs_out_no_other_user() {
        let tokens = Tokens::new(Duration::from_secs(3600), None);
        let used = |issued_at| TokenUse { at: Instant::now(), issued_at, ttl: tokens.ttl };
        tokens.record_use(b"old".to_vec(), used(0));
        for number in 0..=USES_MAX {
            tokens.record_use(number.to_le_bytes().to_vec(), used(unix_ms()));
        }
        assert!(tokens.uses.lock().unwrap().contains_key(&b"old"[..]));
    }

    #[test]
    fn a_token_stays_valid_while_it_is_used() {
        let tokens = Tokens::new(Duration::from_secs(1000), None);
        let [key, other] = [b"key", b"not"].map(|key| hmac::Key::new(hmac::HMAC_SHA256, key));
        let token = tokens.issue("bob", 7, 5, tokens.ttl(None), &key);
        let read = |token: &str, keys: &[hmac::Key], is_accepted: bool| {
            let read = tokens.read(token, keys, |_| is_accepted);
            read.map(|token| (token.name, token.since, token.login.id))
        };
        let keys = [other, key];
        assert_eq!(read(&token, &keys, true), Some(("bob".to_owned(), 7, 5)));
        assert_eq!(read(&token, &keys[..1], true), None);
        assert_eq!(read(&token, &[], true), None);
        let (payload, signature) = token.rsplit_once('.').unwrap();
        for wrong in
            ["", ".", "x.y", &format!("{payload}0.{signature}"), payload, &token[..token.len() - 1]]
        {
            assert_eq!(read(wrong, &keys, true), None, "{wrong}");
        }
        // Build a token that was issued in 1970 and has been in use ever since.
        let payload = format!("{}.7.0.{:x}.5", BASE64.encode("bob"), tokens.ttl.as_millis());
        let signature = hmac::sign(&keys[1], payload.as_bytes());
        let token = format!("{payload}.{}", BASE64.encode(signature));
        assert_eq!(read(&token, &keys, true), None, "no use is known yet");
        tokens.record_use(
            signature.as_ref().to_vec(),
            TokenUse { at: Instant::now(), issued_at: 0, ttl: tokens.ttl },
        );
        let pass_time =
            || lock(&tokens.uses).values_mut().for_each(|last| last.at -= Duration::from_secs(400));
        for _ in 0..4 {
            pass_time();
            assert!(read(&token, &keys, true).is_some(), "it is used regularly");
        }
        for _ in 0..4 {
            pass_time();
            assert_eq!(read(&token, &keys, false), None);
        }
        assert_eq!(read(&token, &keys, true), None, "a refusal does not count as a use");
    }
}
