//! The join token: one line of text with everything that a new member needs to join.
//!
//! After `tenure1-`, a token is the base64 (URL-safe, no padding) of a protobuf message, preceded
//! by the message's CRC-32C (little endian). So a token is one word of letters, digits, `-` and
//! `_`, and a truncated or mistyped token is refused. Later releases must be able to read this
//! format.
//!
//! A token is valid for a day. Its secret begins with the minute at which it expires, so that no
//! member has to remember that. The cluster only keeps a digest of the secret. Anyone who has the
//! token can become its member, once.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use tenure_certs::authority::AuthorityKey;
use tenure_machine::{MemberId, MemberRecord};
use tenure_replica::Join;

/// The prefix of every join token, which identifies the format and its version.
const PREFIX: &str = "tenure1-";
/// The maximum length of a join token. Anything longer must have been pasted by mistake.
const TEXT_MAX: usize = 64 << 10;

#[derive(Clone, Debug, PartialEq)]
pub struct JoinToken {
    pub cluster_token: String,
    pub member: MemberId,
    pub name: String,
    /// The peer address at which the other members expect the new member.
    pub peer: String,
    /// The cluster id; zero if none has been assigned yet.
    pub cluster: u64,
    pub secret: [u8; 16],
    /// The existing members: id, name, address.
    pub others: Vec<(MemberId, String, String)>,
    /// True if the members use operator-supplied certificates, so the new member needs one too.
    pub tls: bool,
    /// The public key with which the new member verifies the existing members, which then send it
    /// the cluster secret.
    pub authority: Option<AuthorityKey>,
}

/// True if the members that a join token names use operator-supplied certificates. False for an
/// invalid token.
pub fn join_needs_tls(token: &str) -> bool {
    JoinToken::decode(token).is_ok_and(|token| token.tls)
}

const MINUTE_MS: u64 = 60_000;
/// How long a token can be used.
const LIFETIME_MINUTES: u64 = 24 * 60;

/// The expiry minute of a token that is issued now. It forms the first four bytes of the token's
/// secret.
pub fn expiry_from_now(now_ms: u64) -> [u8; 4] {
    u32::try_from(now_ms / MINUTE_MS + LIFETIME_MINUTES).unwrap_or(u32::MAX).to_be_bytes()
}

/// The expiry minute in the first four bytes of a token's secret.
pub(crate) fn expiry_of(secret: &[u8; 16]) -> [u8; 4] {
    let [a, b, c, d, ..] = *secret;
    [a, b, c, d]
}

/// The error message if the token of a member has expired.
pub(crate) fn expired(record: &MemberRecord, secret: &[u8; 16], now_ms: u64) -> Option<String> {
    let until = u64::from(u32::from_be_bytes(expiry_of(secret)));
    (!record.has_registered() && until < now_ms / MINUTE_MS).then(|| {
        let name = &record.name;
        format!(
            "the join token of member `{name}` has expired after a day: run `tenure member remove \
             {name}`, and add it again"
        )
    })
}

#[derive(Clone, PartialEq, prost::Message)]
struct TokenMessage {
    #[prost(string, tag = "1")]
    cluster_token: String,
    #[prost(uint64, tag = "2")]
    cluster: u64,
    #[prost(uint64, tag = "3")]
    member: u64,
    #[prost(string, tag = "4")]
    name: String,
    #[prost(string, tag = "5")]
    peer: String,
    #[prost(bytes = "vec", tag = "6")]
    secret: Vec<u8>,
    #[prost(message, repeated, tag = "7")]
    others: Vec<MemberMessage>,
    #[prost(bool, tag = "8")]
    tls: bool,
    #[prost(bytes = "vec", tag = "9")]
    authority: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MemberMessage {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    peer: String,
}

/// Whether the text begins like the token of any release: `tenure`, a number and a hyphen.
fn has_version_prefix(text: &str) -> bool {
    let Some(rest) = text.strip_prefix("tenure") else { return false };
    let Some((version, _)) = rest.split_once('-') else { return false };
    !version.is_empty() && version.bytes().all(|byte| byte.is_ascii_digit())
}

impl JoinToken {
    pub fn encode(&self) -> String {
        let other = |(id, name, peer): &(MemberId, String, String)| MemberMessage {
            id: id.0,
            name: name.clone(),
            peer: peer.clone(),
        };
        let wire = TokenMessage {
            cluster_token: self.cluster_token.clone(),
            cluster: self.cluster,
            member: self.member.0,
            name: self.name.clone(),
            peer: self.peer.clone(),
            secret: self.secret.to_vec(),
            others: self.others.iter().map(other).collect(),
            tls: self.tls,
            authority: self.authority.map_or_else(Vec::new, |key| key.to_vec()),
        };
        let message = wire.encode_to_vec();
        let mut bytes = crc32c::crc32c(&message).to_le_bytes().to_vec();
        bytes.extend_from_slice(&message);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Returns the token, or an error message for the user.
    pub fn decode(text: &str) -> Result<Self, String> {
        let damaged =
            || "the join token is damaged: copy the whole line again, and nothing else".to_owned();
        let text = text.trim();
        let Some(rest) = text.strip_prefix(PREFIX) else {
            return Err(if has_version_prefix(text) {
                "the join token was made by another release: run the same release as the other \
                 members"
                    .to_owned()
            } else {
                format!(
                    "this is not a join token: those of `tenure member add` begin with `{PREFIX}`"
                )
            });
        };
        if text.len() > TEXT_MAX {
            return Err(damaged());
        }

        // The checksum reveals a token that was cut off or mistyped.
        let bytes = URL_SAFE_NO_PAD.decode(rest).map_err(|_| damaged())?;
        let (sum, message) = bytes.split_first_chunk::<4>().ok_or_else(damaged)?;
        if crc32c::crc32c(message) != u32::from_le_bytes(*sum) {
            return Err(damaged());
        }

        // Protobuf fills in missing fields, so check that the required ones are there.
        let wire = TokenMessage::decode(message).map_err(|_| damaged())?;
        let secret = <[u8; 16]>::try_from(wire.secret.as_slice()).map_err(|_| damaged())?;
        if wire.member == 0
            || wire.name.is_empty()
            || wire.peer.is_empty()
            || wire.others.is_empty()
        {
            return Err(damaged());
        }
        let authority = match &*wire.authority {
            [] => None,
            key => Some(AuthorityKey::try_from(key).map_err(|_| damaged())?),
        };

        let others = wire
            .others
            .into_iter()
            .map(|other| (MemberId(other.id), other.name, other.peer))
            .collect();
        Ok(Self {
            cluster_token: wire.cluster_token,
            member: MemberId(wire.member),
            name: wire.name,
            peer: wire.peer,
            cluster: wire.cluster,
            secret,
            others,
            tls: wire.tls,
            authority,
        })
    }

    /// The join settings for the new member's replica.
    pub fn join(&self) -> Join {
        Join { cluster: self.cluster, secret: self.secret, peers: self.others.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken {
            cluster_token: "tenure-cluster".to_owned(),
            member: MemberId(u64::MAX >> 1),
            name: "n3".to_owned(),
            peer: "10.0.0.3:2380".to_owned(),
            cluster: 0xfeed,
            secret: [7; 16],
            others: vec![(MemberId(1), "n0".to_owned(), "10.0.0.1:2380".to_owned())],
            tls: false,
            authority: None,
        }
    }

    #[test]
    fn a_token_round_trips() {
        let text = token().encode();
        assert!(
            text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_'),
            "{text}"
        );
        let read = JoinToken::decode(&format!(" {text}\n")).unwrap();
        assert_eq!(read, token());
        assert_eq!(read.encode(), text);
        let known = JoinToken { authority: Some([9; 32]), ..token() };
        assert_eq!(JoinToken::decode(&known.encode()).unwrap(), known);
    }

    /// Tokens are pasted from terminals and kept in files, so the format must not change.
    #[test]
    fn golden() {
        assert_eq!(token().encode(), GOLDEN);
    }

    const GOLDEN: &str = "tenure1-z5hGZQoOdGVudXJlLWNsdXN0ZXIQ7f0DGP__________fyICbjMqDTEwLjAuMC4zOjIzODAyEAcHBwcHBwcHBwcHBwcHBwc6FQgBEgJuMBoNMTAuMC4wLjE6MjM4MA";

    #[test]
    fn every_flipped_cut_or_lengthened_token_is_refused() {
        let text = token().encode();
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] = if bytes[at] == b'A' { b'B' } else { b'A' };
            let wrong = String::from_utf8(bytes).unwrap();
            assert!(JoinToken::decode(&wrong).is_err(), "{wrong}");
            assert!(JoinToken::decode(&text[..at]).is_err(), "cut at {at}");
        }
        assert!(JoinToken::decode(&format!("{text}A")).is_err());
    }

    #[test]
    fn invalid_tokens_get_a_helpful_error() {
        let check = |text: &str, expected: &str| {
            let reason = JoinToken::decode(text).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        };
        check("", "not a join token");
        check("K10abc::server:x", "not a join token");
        check("tenure2-AAAA", "another release");
        check("tenure1-AAAA", "damaged");
        check(&format!("tenure1-{}", "A".repeat(TEXT_MAX)), "damaged");
    }
}
