//! The server's side of SASL with DIGEST-MD5 (RFC 2831), as ZooKeeper offers it.
//!
//! The client sends an empty token, gets a challenge, and responds with a digest of its password.
//! This only proves who opened the connection: later requests are neither signed nor encrypted.

use std::collections::BTreeMap;

use md5::{Digest as _, Md5};

const REALM: &str = "zk-sasl-md5";
/// The limit of RFC 2831 for a client's response.
const RESPONSE_MAX: usize = 4_096;
/// The first byte of a GSSAPI token.
const KERBEROS_FIRST: u8 = 0x60;

/// The login of one connection.
#[derive(Default)]
pub(crate) struct SaslLogin {
    /// The nonce of the open challenge. Each is valid for one response.
    nonce: Option<String>,
}

impl SaslLogin {
    /// Handles a client's token. Returns the token to send, and the user once the login is
    /// complete. The error is for the log.
    pub(crate) fn step(
        &mut self,
        token: &[u8],
        passwords: &BTreeMap<String, String>,
    ) -> Result<(String, Option<String>), &'static str> {
        if let Some(nonce) = self.nonce.take() {
            let (proof, user) =
                verify(token, &nonce, passwords).ok_or("its user or password is wrong")?;
            return Ok((format!("rspauth={proof}"), Some(user)));
        }
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|_| "the system gives no random numbers")?;
        let nonce = self.nonce.insert(format!("{:032x}", u128::from_be_bytes(random)));
        Ok((
            format!(
                r#"realm="{REALM}",nonce="{nonce}",qop="auth",charset=utf-8,algorithm=md5-sess"#
            ),
            None,
        ))
    }
}

pub(crate) fn is_kerberos(token: &[u8]) -> bool {
    token.first() == Some(&KERBEROS_FIRST)
}

/// Checks a response. Returns the server's own proof, and the user.
fn verify(
    token: &[u8],
    nonce: &str,
    passwords: &BTreeMap<String, String>,
) -> Option<(String, String)> {
    let text = std::str::from_utf8(token).ok().filter(|text| text.len() <= RESPONSE_MAX)?;
    let fields = parse(text)?;
    let user = fields.get("username")?;
    let cnonce = fields.get("cnonce")?;
    let uri = fields.get("digest-uri")?;
    let acts_as = fields.get("authzid");
    let realm = fields.get("realm").map_or("", String::as_str);

    // Both sides derive a secret from the password and the nonces: H(A1) in RFC 2831. Their proofs
    // differ only in the method, which is empty for the server.
    let login =
        Md5::digest([user, realm, passwords.get(user)?].map(latin1_if_possible).join(&b':'));
    let rest =
        format!(":{nonce}:{cnonce}{}", acts_as.map(|name| format!(":{name}")).unwrap_or_default());
    let secret = md5_hex([&login[..], rest.as_bytes()].concat());
    let proof = |method| {
        md5_hex(format!(
            "{secret}:{nonce}:00000001:{cnonce}:auth:{}",
            md5_hex(format!("{method}:{uri}"))
        ))
    };

    // The time of this comparison reveals nothing, because the nonce is never used again.
    let is_valid = *fields.get("response")? == proof("AUTHENTICATE")
        && acts_as.is_none_or(|name| name == user);
    is_valid.then(|| (proof(""), user.clone()))
}

fn md5_hex(bytes: impl AsRef<[u8]>) -> String {
    format!("{:032x}", u128::from_be_bytes(Md5::digest(bytes).into()))
}

fn latin1_if_possible(text: &str) -> Vec<u8> {
    text.chars().map(u8::try_from).collect::<Result<_, _>>().unwrap_or_else(|_| text.into())
}

/// Parses `name=value,name="value"`. Returns `None` if a name is repeated.
fn parse(text: &str) -> Option<BTreeMap<String, String>> {
    let mut fields = BTreeMap::new();
    let mut letters = text.chars();
    while !letters.as_str().is_empty() {
        let name: String = letters.by_ref().take_while(|letter| *letter != '=').collect();

        let mut value = String::new();
        let mut is_quoted = false;
        while let Some(letter) = letters.next().filter(|letter| is_quoted || *letter != ',') {
            match letter {
                '"' => is_quoted = !is_quoted,
                '\\' => value.push(letters.next()?),
                letter => value.push(letter),
            }
        }

        if fields.insert(name.trim().to_lowercase(), value).is_some() {
            return None;
        }
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_rfc_2831_logs_in_once() {
        let response = br#"charset=utf-8,username="chris",realm="elwood.innosoft.com",nonce="OA6MG9tEQGm2hh",nc=00000001,cnonce="OA6MHXh6VqTrRk",digest-uri="imap/elwood.innosoft.com",response=d388dad90d4bbd760a152321f2143af7,qop=auth"#;
        let with = |password: &str| BTreeMap::from([("chris".to_owned(), password.to_owned())]);
        let challenged = || SaslLogin { nonce: Some("OA6MG9tEQGm2hh".to_owned()) };
        assert!(challenged().step(response, &with("other")).is_err());
        let mut login = challenged();
        let passwords = with("secret");
        let expected =
            ("rspauth=ea40f60335c427b5527b84dbabcdfffd".to_owned(), Some("chris".to_owned()));
        assert_eq!(login.step(response, &passwords), Ok(expected));
        assert!(matches!(login.step(response, &passwords), Ok((_, None))));
        assert!(login.step(response, &passwords).is_err());
    }
}
