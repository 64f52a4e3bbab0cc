//! Fingerprints and stored results.

use bytes::Bytes;
use sha2::{Digest, Sha256};
use tenure_wire::tenure::v1;

use super::BODY_BYTES_MAX;
use crate::transport::declare::{FromWire, either, mirror};

mirror! {
    /// Identifies a request, to detect a different one under the same key
    /// ([`Code::Mismatch`](crate::Code::Mismatch)).
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Fingerprint from print: v1::Fingerprint {
        /// Names the algorithm and its version. Fingerprints of different algorithms cannot be
        /// compared, and count as different requests.
        pub algorithm: String,
        /// The digest of the request, 1 to 64 bytes.
        pub digest: Vec<u8>,
    }
}

impl Fingerprint {
    /// The SHA-256 of the bytes that identify the request, with the algorithm `sha256-1`.
    #[must_use]
    pub fn of(request: impl AsRef<[u8]>) -> Self {
        Self { algorithm: "sha256-1".to_owned(), digest: Sha256::digest(request.as_ref()).to_vec() }
    }
}

impl From<Fingerprint> for v1::Fingerprint {
    fn from(print: Fingerprint) -> Self {
        Self { algorithm: print.algorithm, digest: print.digest.into() }
    }
}

mirror! {
    /// The result of the work: a number, headers and bytes. The service does not interpret it.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct StoredResult from wire: v1::IdempotencyResult {
        /// The caller's own number, such as an HTTP status or an exit code.
        pub status: u32,
        /// The headers: at most 1,000, and at most 64 KiB in total.
        pub headers: Vec<(String, String)>,
        /// The body. If it is larger than [`BODY_BYTES_MAX`], only its size and a digest are
        /// stored.
        pub body: Bytes = either(wire.body, wire.body_bytes),
        /// The size and the SHA-256 of a body that was not stored.
        pub not_retained: Option<v1::IdempotencyBodyLost>,
        /// Whether this result is a rejection of the request, so that a corrected request may reuse
        /// the idempotency key.
        pub replaceable: bool,
    }
}

impl FromWire<v1::IdempotencyHeader> for (String, String) {
    fn from_wire(header: v1::IdempotencyHeader) -> Self {
        (header.name, header.value)
    }
}

impl StoredResult {
    /// A result with a body and nothing else.
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..Self::default() }
    }

    /// Sets the status, such as an HTTP status or an exit code.
    #[must_use]
    pub fn status(self, status: u32) -> Self {
        Self { status, ..self }
    }

    /// False for a step that was decided as done, but without a value. Its empty body then does
    /// not mean that the work has returned nothing.
    #[must_use]
    pub fn has_value(&self) -> bool {
        self.header("Tenure-Value") != Some("none")
    }

    pub(crate) fn header(&self, wanted: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(wanted))
            .map(|(_, value)| value.as_str())
    }

    /// A copy without headers and with only the body's size and digest, for a result that cannot be
    /// stored in full.
    pub(crate) fn without_content(&self) -> Self {
        let not_retained = self.not_retained.clone().or_else(|| Some(size_and_digest(&self.body)));
        let Self { status, replaceable, .. } = *self;
        Self { status, not_retained, replaceable, ..Self::default() }
    }

    pub(crate) fn wire(&self) -> v1::IdempotencyResult {
        let header = |(name, value): &(String, String)| v1::IdempotencyHeader {
            name: name.clone(),
            value: value.clone(),
        };
        let is_too_large = self.body.len() > BODY_BYTES_MAX;
        let not_retained =
            self.not_retained.clone().or_else(|| is_too_large.then(|| size_and_digest(&self.body)));
        v1::IdempotencyResult {
            status: self.status,
            headers: self.headers.iter().map(header).collect(),
            body_bytes: if not_retained.is_some() { Bytes::new() } else { self.body.clone() },
            not_retained,
            replaceable: self.replaceable,
            ..Default::default()
        }
    }
}

fn size_and_digest(body: &[u8]) -> v1::IdempotencyBodyLost {
    v1::IdempotencyBodyLost {
        size: body.len() as u64,
        sha256: Sha256::digest(body).to_vec().into(),
    }
}

/// Collects a body chunk by chunk. If it becomes too large, only its size and digest are computed.
#[derive(Clone, Debug, Default)]
pub struct BodySink {
    pub(super) body: Vec<u8>,
    size: u64,
    hash: Sha256,
}

impl BodySink {
    /// Adds the next chunk.
    pub fn push(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.hash.update(bytes);
        if self.size > BODY_BYTES_MAX as u64 {
            self.body = Vec::new();
        } else {
            self.body.extend_from_slice(bytes);
        }
    }

    /// Returns the whole body, or its size and digest.
    #[must_use]
    pub fn finish(self) -> StoredResult {
        let sha256 = self.hash.finalize().to_vec().into();
        let too_large = self.size > BODY_BYTES_MAX as u64;
        let not_retained = too_large.then_some(v1::IdempotencyBodyLost { size: self.size, sha256 });
        StoredResult { not_retained, ..StoredResult::new(self.body) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_body_is_not_sent() {
        let large = StoredResult::new(vec![7; BODY_BYTES_MAX + 1]).status(200).wire();
        assert!(large.body_bytes.is_empty());
        assert_eq!(large.not_retained.map(|lost| lost.size), Some(BODY_BYTES_MAX as u64 + 1));
        let mut sink = BodySink::default();
        sink.push(&[7; 1]);
        sink.push(&[7; BODY_BYTES_MAX]);
        let taken = sink.finish();
        assert_eq!(
            taken.wire().not_retained,
            StoredResult::new(vec![7; BODY_BYTES_MAX + 1]).wire().not_retained
        );
        let kept = StoredResult::new(vec![7; BODY_BYTES_MAX]);
        assert_eq!(StoredResult::from(kept.wire()), kept);
    }
}
