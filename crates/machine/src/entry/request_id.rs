//! Request ids: how a request is recognised when it is sent again.

use tenure_wire::tenure::v1;

use crate::entry::coded::coded_enum;
use crate::entry::rule_error::{RuleError, ensure};
use crate::types::SessionId;

/// The first half of the request ids that the server generates for callers that sent none.
const GENERATED_PREFIX: [u8; 8] = *b"unheard.";

coded_enum! {
    /// The id of a write request. A retry with the same id gets the first reply and does not run
    /// again.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum RequestId as "a request id" {
        /// A request id within a session, remembered while the session lives. The client has
        /// received the replies below `acked_below`, so they are dropped.
        Session { session: SessionId, seq: u64, acked_below: u64 } = 1,
        /// A one-shot request id, remembered for ten minutes of log time.
        Uuid([u8; 16]) = 2,
        /// A sequence number within a series whose id the client chose at random. The request is
        /// remembered until its number falls below `acked_below`, or the series has been idle for
        /// ten minutes of log time.
        Series { series: u64, seq: u64, acked_below: u64 } = 3,
    }
}

impl RequestId {
    /// A server-generated id for a wait whose caller sent none. No client sends such an id.
    pub(crate) fn generated(number: u64) -> Self {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&GENERATED_PREFIX);
        id[8..].copy_from_slice(&number.to_be_bytes());
        Self::Uuid(id)
    }

    /// Whether the server generated this id. No client retries with such an id.
    pub fn is_generated(&self) -> bool {
        matches!(self, Self::Uuid(id) if id.starts_with(&GENERATED_PREFIX))
    }
}

/// Extracts the request id from a message's metadata.
pub fn request_id(meta: Option<&v1::RequestMeta>) -> Result<Option<RequestId>, RuleError> {
    use v1::request_meta::Id;
    Ok(Some(match meta.and_then(|meta| meta.id.as_ref()) {
        None => return Ok(None),
        Some(Id::Uuid(text)) => uuid(text)?,
        Some(Id::UuidBytes(bytes)) => {
            let uuid = <[u8; 16]>::try_from(&bytes[..]);
            RequestId::Uuid(uuid.map_err(|_| {
                RuleError::invalid("request.uuid_bytes", "a uuid must have 16 bytes")
            })?)
        }
        Some(Id::Session(at)) => {
            let session = session_id("request.session", at.session)?;
            RequestId::Session { session, seq: at.seq, acked_below: at.acked_below }
        }
        Some(Id::Series(at)) => {
            RequestId::Series { series: at.series, seq: at.seq, acked_below: at.acked_below }
        }
    }))
}

impl From<RequestId> for v1::RequestMeta {
    fn from(id: RequestId) -> Self {
        use v1::request_meta::Id;
        let id = match id {
            RequestId::Uuid(uuid) => Id::UuidBytes(uuid.to_vec().into()),
            RequestId::Session { session, seq, acked_below } => {
                Id::Session(v1::SessionSeq { session: session.0, seq, acked_below })
            }
            RequestId::Series { series, seq, acked_below } => {
                Id::Series(v1::SeriesSeq { series, seq, acked_below })
            }
        };
        Self { id: Some(id) }
    }
}

/// Parses a uuid: 32 hexadecimal digits, with hyphens anywhere.
pub fn uuid(text: &str) -> Result<RequestId, RuleError> {
    let wrong = || {
        RuleError::invalid(
            "request.uuid",
            format!("`{text}` is not a uuid: it needs 32 hexadecimal digits"),
        )
    };
    let mut uuid = [0u8; 16];
    let mut digits = 0;
    for byte in text.bytes().filter(|&byte| byte != b'-') {
        let value = char::from(byte).to_digit(16).ok_or_else(wrong)? as u8;
        let slot = uuid.get_mut(digits / 2).ok_or_else(wrong)?;
        *slot = *slot << 4 | value;
        digits += 1;
    }
    if digits == 32 { Ok(RequestId::Uuid(uuid)) } else { Err(wrong()) }
}

/// Validates the session id in a request field. Zero means no session.
pub fn session_id(field: &str, id: u64) -> Result<SessionId, RuleError> {
    ensure(id >> 63 == 0, field, "a session id must be below 2^63").map(|()| SessionId(id))
}

/// Derives an id for an object that a request creates from the request id, so that a retry gets the
/// same id.
pub fn derive_id(request: &RequestId) -> u64 {
    let parts: [u64; 2] = match request {
        RequestId::Uuid(uuid) => {
            let number =
                |bytes: &[u8]| bytes.iter().fold(0u64, |n, &byte| n << 8 | u64::from(byte));
            [number(&uuid[..8]), number(&uuid[8..])]
        }
        RequestId::Session { session, seq, .. } => [session.0, *seq],
        RequestId::Series { series, seq, .. } => [*series, *seq],
    };
    // Mixes both numbers with splitmix64, so that neighbouring ones give unrelated ids.
    let mut id = 0u64;
    for part in parts {
        id = (id ^ part).wrapping_add(0x9e37_79b9_7f4a_7c15);
        id = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        id ^= id >> 31;
    }
    (id >> 1).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_uuids() {
        let expected = RequestId::Uuid([
            0, 0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88, 0x99, 0xaa, 0xbb, 0xcc, 0xdd, 0xee,
            0xff,
        ]);
        assert_eq!(uuid("00112233-4455-6677-8899-AABBccddeeff"), Ok(expected));
        for wrong in
            ["", "0011", "00112233445566778899aabbccddeeff0", "0011223344556677889zaabbccddeeff"]
        {
            assert!(uuid(wrong).is_err(), "{wrong}");
        }
    }
}
