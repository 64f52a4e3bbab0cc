//! Writes and reads database files of bbolt, with the contents that etcd stores in them.
//!
//! # What it is for
//!
//! etcd's snapshots are such files. With this crate a member exports its state in a format that
//! `etcdutl` and etcd accept, and imports the state of an etcd.
//!
//! # Guarantees
//!
//! [`Writer`] writes sequentially, keeps one page in memory for each level of a tree, and computes
//! the file length in advance. [`Reader`] checks every offset and length before using it. A damaged
//! file causes an [`Error`] that names the position, never a panic, an endless loop, or an
//! allocation larger than the file.
//!
//! # Limits
//!
//! Files are not changed in place, and there are no transactions. The format has no checksums for
//! pages, so a flipped bit inside a value is not noticed here. For that, etcd appends a SHA-256 to
//! its snapshots, and the caller compares it.
//!
//! # Layout
//!
//! A file is a sequence of pages. Each begins with its number (8 bytes), its kind (2), the number
//! of its elements (2), and the number of pages by which it overflows (4). All numbers are little
//! endian.
//!
//! Pages 0 and 1 are meta pages, and both point to the root of the bucket tree. The newer intact
//! one is used. A leaf has elements of 16 bytes: flags, position, key length, value length. A
//! branch element has position, key length, and page number. Positions are relative to the element
//! itself. A value with the bucket flag is the root page number of another tree, or 0 followed by a
//! small inline page.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod etcd;
mod read;
mod write;

pub use read::{Error, Reader};
pub use write::Writer;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

/// The size in bytes of a page header, and of one element in a page.
const HEAD: usize = 16;
const ELEMENT: usize = 16;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE: u16 = 0x10;

/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;

/// The length of a meta page (page 0 or 1) after its header, without the checksum.
const META_BYTES: usize = 56;

/// 64-bit FNV-1a, the checksum of the meta pages.
fn checksum(bytes: &[u8]) -> u64 {
    let step = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
