//! The frames on connections between members. `docs/internals/formats.md` describes their format.
//!
//! No input causes a panic. A frame is returned whole and unchanged, or there is an error and the
//! connection must end. A frame that is too long is refused as soon as its length is known, before
//! any memory is allocated for it.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use tenure_replica::Lane;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::DisconnectReason;

/// Bytes before the body: length of the body, checksum, kind.
pub(super) const HEADER_LEN: usize = 9;
/// The maximum size of a frame body: the largest request (64 MiB) plus the overhead of the
/// enclosing message.
pub(super) const BODY_MAX: usize = 66 << 20;
/// The size limit of frames from a peer whose hello has not been accepted yet.
pub(super) const HELLO_MAX: usize = 16 << 10;

/// The first byte of the preamble, and so of a plain-text peer connection. It differs from
/// `TLS_FIRST`, so one byte distinguishes plain text from TLS.
pub(super) const PLAIN_FIRST: u8 = b'T';
pub(super) const TLS_FIRST: u8 = 0x16;
pub(super) const PREAMBLE_LEN: usize = 8;
const MAGIC: [u8; 4] = *b"TNRP";
pub(super) const TRANSPORT_VERSION: u16 = 1;

/// The kinds of frames. These numbers are part of the wire format and never change.
pub(super) mod kind {
    /// The dialling member's handshake message.
    pub(crate) const HELLO: u8 = 1;
    /// The hello of the accepting side, which also confirms that the dialler is accepted.
    pub(crate) const WELCOME: u8 = 2;
    /// Why the connection ends. Its layout is the same in every version of the transport.
    pub(crate) const REFUSED: u8 = 3;
    /// A message from one replica to another.
    pub(crate) const MESSAGE: u8 = 4;
    /// A join request, with the member id and the secret from a join token. Sent instead of a
    /// hello, over TLS and without a client certificate.
    pub(crate) const JOIN: u8 = 5;
    /// The response to `JOIN`: the cluster secrets, as text.
    pub(crate) const JOINED: u8 = 6;
    /// Sent instead of a hello, to ask which member is expected at a peer address.
    pub(crate) const INVITE: u8 = 7;
    /// The response to `INVITE`: the join token of the expected member, as text.
    pub(crate) const INVITED: u8 = 8;
    /// Sent instead of a hello, by a process that has lost the data of a member.
    pub(crate) const REJOIN: u8 = 9;
    /// The response to `REJOIN`.
    pub(crate) const REJOINED: u8 = 10;
    /// Sent instead of a hello, by a new member: asks which clients to keep out. The response has
    /// the same kind.
    pub(crate) const RESTRICTIONS: u8 = 11;
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("the connection does not begin like one of a Tenure member")]
    Magic,
    #[error(
        "it speaks version {0} of the transport, but this member speaks version {TRANSPORT_VERSION}"
    )]
    Version(u16),
    #[error("unknown lane {0}")]
    Lane(u8),
    #[error("a frame of {len} bytes is longer than the limit of {max}")]
    TooLong { len: usize, max: usize },
    #[error("a frame is damaged: its checksum is wrong")]
    Checksum,
}

pub(super) fn preamble(lane: Lane) -> [u8; PREAMBLE_LEN] {
    let [a, b, c, d] = MAGIC;
    let [low, high] = TRANSPORT_VERSION.to_le_bytes();
    [a, b, c, d, low, high, lane_number(lane), 0]
}

pub(super) fn read_preamble(bytes: [u8; PREAMBLE_LEN]) -> Result<Lane, FrameError> {
    let [a, b, c, d, low, high, lane, _] = bytes;
    if [a, b, c, d] != MAGIC {
        return Err(FrameError::Magic);
    }
    let version = u16::from_le_bytes([low, high]);
    if version != TRANSPORT_VERSION {
        return Err(FrameError::Version(version));
    }
    [Lane::Messages, Lane::Bulk]
        .into_iter()
        .find(|known| lane_number(*known) == lane)
        .ok_or(FrameError::Lane(lane))
}

fn lane_number(lane: Lane) -> u8 {
    match lane {
        Lane::Messages => 0,
        Lane::Bulk => 1,
    }
}

pub(super) fn header(kind: u8, body: &[u8]) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    // The length fits, because the send queues reject bodies larger than `BODY_MAX`.
    header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
    header[4..8].copy_from_slice(&checksum(kind, body).to_le_bytes());
    header[8] = kind;
    header
}

pub(super) fn put(out: &mut Vec<u8>, kind: u8, body: &[u8]) {
    out.extend_from_slice(&header(kind, body));
    out.extend_from_slice(body);
}

/// Encodes a single frame.
pub(super) fn of(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put(&mut bytes, kind, body);
    bytes
}

/// Reads the first frame of a connection. `None` if the peer closes the connection first.
pub(super) async fn first(
    stream: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    max: usize,
    broken: impl Fn(io::Error) -> DisconnectReason,
) -> Result<Option<(u8, Bytes)>, DisconnectReason> {
    loop {
        if let Some(frame) = take(buffer, max)? {
            return Ok(Some(frame));
        }
        if stream.read_buf(buffer).await.map_err(&broken)? == 0 {
            return Ok(None);
        }
    }
}

fn checksum(kind: u8, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[kind]), body)
}

/// Takes the first frame of `buffer`, if all of it is there.
pub(super) fn take(buffer: &mut BytesMut, max: usize) -> Result<Option<(u8, Bytes)>, FrameError> {
    let Some((len, _)) = buffer.split_first_chunk::<4>() else { return Ok(None) };
    let len = u32::from_le_bytes(*len) as usize;
    if len > max {
        return Err(FrameError::TooLong { len, max });
    }
    let total = HEADER_LEN + len;
    if buffer.len() < total {
        // Grow the buffer only as data arrives, so that a peer cannot force an allocation just by
        // announcing a long frame.
        let missing = total - buffer.len();
        buffer.reserve(missing.min(buffer.len().max(READ_LEN)));
        return Ok(None);
    }
    let mut frame = buffer.split_to(total).freeze();
    frame.advance(4);
    let claimed = frame.get_u32_le();
    let kind = frame.get_u8();
    if checksum(kind, &frame) != claimed {
        return Err(FrameError::Checksum);
    }
    Ok(Some((kind, frame)))
}

/// The capacity of a new read buffer, and the minimum free capacity for a read.
pub(super) const READ_LEN: usize = 64 << 10;
pub(super) const READ_LEN_MIN: usize = 8 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_frame() {
        let mut bytes = preamble(Lane::Bulk).to_vec();
        put(&mut bytes, kind::MESSAGE, b"abc");
        let hex = hex::encode(&bytes);
        assert_eq!(hex, "544e52500100010003000000f9e66a6504616263");
    }

    #[test]
    fn a_preamble_is_read_or_refused() {
        assert_eq!(read_preamble(preamble(Lane::Messages)), Ok(Lane::Messages));
        assert_eq!(read_preamble(preamble(Lane::Bulk)), Ok(Lane::Bulk));
        assert_eq!(read_preamble(*b"GET / HT"), Err(FrameError::Magic));
        assert_eq!(read_preamble(*b"TNRP\x02\0\0\0"), Err(FrameError::Version(2)));
        assert_eq!(read_preamble(*b"TNRP\x01\0\x09\0"), Err(FrameError::Lane(9)));
    }

    #[test]
    fn frames_are_read_however_they_are_split() {
        let mut bytes = Vec::new();
        for body in [&b""[..], b"a", &[7; 300]] {
            put(&mut bytes, kind::MESSAGE, body);
        }
        for step in [1, 2, 9, 10, 100, 1000] {
            let mut buffer = BytesMut::new();
            let mut found = Vec::new();
            for piece in bytes.chunks(step) {
                buffer.extend_from_slice(piece);
                while let Some((kind, body)) = take(&mut buffer, BODY_MAX).unwrap() {
                    assert_eq!(kind, kind::MESSAGE);
                    found.push(body.len());
                }
            }
            assert_eq!((found, buffer.len()), (vec![0, 1, 300], 0), "in steps of {step}");
        }
    }

    #[test]
    fn a_flipped_bit_is_noticed_and_a_long_frame_refused() {
        let mut good = Vec::new();
        put(&mut good, kind::MESSAGE, b"abc");
        for bit in 32..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                take(&mut BytesMut::from(&bad[..]), BODY_MAX),
                Err(FrameError::Checksum),
                "bit {bit}"
            );
        }
        let long = FrameError::TooLong { len: 3, max: 2 };
        assert_eq!(take(&mut BytesMut::from(&good[..4]), 2), Err(long));
    }
}
