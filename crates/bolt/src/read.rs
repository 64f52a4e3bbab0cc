//! Reads files that may be damaged.

use crate::{BRANCH, ELEMENT, HEAD, IS_BUCKET, LEAF, MAGIC, META_BYTES, VERSION, checksum};
use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

/// The smallest page size. Page sizes are powers of two, so sixteen sizes are possible.
const PAGE_MIN: u64 = 1 << 10;
const PAGE_MAX: u64 = 1 << 25;
/// The maximum page size, including overflow pages. An etcd value is never larger than a request.
const BYTES_MAX: u64 = 1 << 30;
/// The maximum tree depth. Even a tree with two children per page would exceed any disk long before
/// this depth.
const DEPTH_MAX: usize = 48;
const BUCKETS_MAX: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is not a bbolt database, or uses another version of the format.
    #[error("{0}")]
    Foreign(&'static str),
    /// The file is damaged at this byte offset.
    #[error("damaged at byte {offset}: {reason}")]
    Damaged { offset: u64, reason: String },
}

/// An open database, at its newest intact transaction.
pub struct Reader<R> {
    file: R,
    /// The size of the database in bytes. The file may be longer.
    bytes: u64,
    page_bytes: u64,
    buckets: BTreeMap<Vec<u8>, Bucket>,
}

#[derive(Clone)]
enum Bucket {
    Tree(u64),
    /// A small bucket, whose only page is stored inline in the bucket's value.
    Inline {
        offset: u64,
        page: Vec<u8>,
    },
}

struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// The state of a tree traversal, with limits that guarantee termination.
struct Walk<'f> {
    last: Option<Vec<u8>>,
    pages_left: u64,
    item: &'f mut dyn FnMut(Item<'_>) -> Result<(), Error>,
}

struct Item<'p> {
    flags: u32,
    key: &'p [u8],
    value: &'p [u8],
    offset: u64,
}

impl<R: Read + Seek> Reader<R> {
    /// Opens a database in the first `bytes` bytes of a file. Other data may follow it.
    pub fn open(mut file: R, bytes: u64) -> Result<Self, Error> {
        let meta = find_meta(&mut file, bytes)?;
        let end = meta.pages.checked_mul(meta.page_bytes).filter(|end| *end <= bytes);
        let Some(end) = end else {
            let reason = format!(
                "the database has {} pages of {} bytes, but the file is shorter",
                meta.pages, meta.page_bytes
            );
            return Err(Error::Damaged { offset: bytes, reason });
        };
        let mut reader =
            Self { file, bytes: end, page_bytes: meta.page_bytes, buckets: BTreeMap::new() };
        let mut buckets = BTreeMap::new();
        reader.walk(meta.root, &mut |item| {
            if item.flags & IS_BUCKET != 0 {
                buckets.insert(item.key.to_vec(), bucket(&item)?);
            }
            if buckets.len() > BUCKETS_MAX {
                return Err(damaged(item.offset, "there are too many buckets"));
            }
            Ok(())
        })?;
        reader.buckets = buckets;
        Ok(reader)
    }

    /// Calls `item` for each item of a bucket, in key order. A missing bucket is treated as empty.
    ///
    /// If `item` returns an error message, it is reported together with the item's file offset.
    pub fn for_each(
        &mut self,
        bucket: &[u8],
        mut item: impl FnMut(&[u8], &[u8]) -> Result<(), String>,
    ) -> Result<(), Error> {
        let mut each = |it: Item<'_>| {
            item(it.key, it.value).map_err(|reason| Error::Damaged { offset: it.offset, reason })
        };
        match self.buckets.get(bucket).cloned() {
            None => Ok(()),
            Some(Bucket::Tree(root)) => self.walk(root, &mut each),
            Some(Bucket::Inline { offset, page }) => {
                let mut walk = Walk { last: None, pages_left: 0, item: &mut each };
                if kind(&page) != LEAF {
                    return Err(damaged(offset, "a small bucket is not a leaf"));
                }
                leaf(&page, offset, &mut walk)
            }
        }
    }

    fn walk(
        &mut self,
        root: u64,
        item: &mut dyn FnMut(Item<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let pages_left = self.bytes / self.page_bytes;
        self.descend(root, 0, &mut Walk { last: None, pages_left, item })
    }

    fn descend(&mut self, number: u64, depth: usize, walk: &mut Walk<'_>) -> Result<(), Error> {
        let (offset, page) = self.page(number)?;
        if depth == DEPTH_MAX || walk.pages_left == 0 {
            return Err(damaged(offset, "the pages lead in a circle"));
        }
        walk.pages_left -= 1;
        match kind(&page) {
            LEAF => leaf(&page, offset, walk),
            BRANCH => {
                for index in 0..count(&page) {
                    let element = element(&page, offset, index)?;
                    self.descend(u64_at(element, 8), depth + 1, walk)?;
                }
                Ok(())
            }
            kind => Err(Error::Damaged {
                offset,
                reason: format!("a page of a tree has the unknown kind {kind:#x}"),
            }),
        }
    }

    /// Reads a page including its overflow.
    fn page(&mut self, number: u64) -> Result<(u64, Vec<u8>), Error> {
        let pages = self.bytes / self.page_bytes;
        if !(2..pages).contains(&number) {
            return Err(damaged(
                self.bytes,
                &format!("page {number} does not exist, but another page refers to it"),
            ));
        }
        let offset = number * self.page_bytes;
        let head = read(&mut self.file, offset, HEAD)?;
        if u64_at(&head, 0) != number {
            return Err(damaged(
                offset,
                &format!("page {number} has the number {}", u64_at(&head, 0)),
            ));
        }
        let length = (u64::from(u32_at(&head, 12)) + 1) * self.page_bytes;
        if length > BYTES_MAX || length > self.bytes - offset {
            return Err(damaged(
                offset,
                &format!("page {number} has a wrong length, {length} bytes"),
            ));
        }
        Ok((offset, read(&mut self.file, offset, length as usize)?))
    }
}

fn damaged(offset: u64, reason: &str) -> Error {
    Error::Damaged { offset, reason: reason.to_owned() }
}

/// Passes each item of a leaf page to the walk. `offset` is the page's position in the file.
fn leaf(page: &[u8], offset: u64, walk: &mut Walk<'_>) -> Result<(), Error> {
    for index in 0..count(page) {
        let element = element(page, offset, index)?;
        let [flags, position, key_bytes, value_bytes] = [0, 4, 8, 12].map(|at| u32_at(element, at));

        // An element gives the position of its key relative to itself. The value follows the key.
        let element_start = HEAD + index * ELEMENT;
        let key_start = element_start + position as usize;
        let end = key_start + key_bytes as usize + value_bytes as usize;
        let at = offset + element_start as u64;
        let Some(item) = page.get(key_start..end) else {
            return Err(damaged(at, "an item reaches beyond its page"));
        };
        let (key, value) = item.split_at(key_bytes as usize);

        if key.is_empty() || walk.last.as_deref().is_some_and(|last| last >= key) {
            return Err(damaged(at, "the items are not in order"));
        }
        (walk.item)(Item { flags, key, value, offset: at })?;

        let last = walk.last.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
    }
    Ok(())
}

fn bucket(item: &Item<'_>) -> Result<Bucket, Error> {
    let Some((head, page)) = item.value.split_at_checked(16) else {
        return Err(damaged(item.offset, "a bucket has no beginning"));
    };
    match u64_at(head, 0) {
        0 if page.len() < HEAD => Err(damaged(item.offset, "a small bucket has no page")),
        0 => Ok(Bucket::Inline { offset: item.offset, page: page.to_vec() }),
        root => Ok(Bucket::Tree(root)),
    }
}

fn kind(page: &[u8]) -> u16 {
    u16::from_le_bytes([page[8], page[9]])
}

fn count(page: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([page[10], page[11]]))
}

fn element(page: &[u8], offset: u64, index: usize) -> Result<&[u8], Error> {
    let at = HEAD + index * ELEMENT;
    page.get(at..at + ELEMENT)
        .ok_or_else(|| damaged(offset, "a page lists more items than fit in it"))
}

/// Returns the newer intact meta page. The offset of the second meta page is the page size, which
/// is stored in the first. If the first is damaged, every possible page size is tried.
fn find_meta(file: &mut (impl Read + Seek), bytes: u64) -> Result<Meta, Error> {
    let first = meta(file, 0, bytes)?;
    let sizes = match &first {
        Some(first) => first.page_bytes..=first.page_bytes,
        None => PAGE_MIN..=PAGE_MAX,
    };
    let mut size = *sizes.start();
    let mut newest = first;
    while sizes.contains(&size) {
        if let Some(second) = meta(file, size, bytes)?.filter(|meta| meta.page_bytes == size)
            && newest.as_ref().is_none_or(|first| first.transaction < second.transaction)
        {
            newest = Some(second);
        }
        size *= 2;
    }
    newest.ok_or(Error::Foreign(
        "it is not a database of etcd: neither of its first two pages is one",
    ))
}

fn meta(file: &mut (impl Read + Seek), page_at: u64, bytes: u64) -> Result<Option<Meta>, Error> {
    let whole = HEAD + META_BYTES + 8;
    if page_at + whole as u64 > bytes {
        return Ok(None);
    }

    let page = read(file, page_at, whole)?;
    let meta = &page[HEAD..];
    let page_bytes = u64::from(u32_at(meta, 8));
    let is_valid = u32_at(meta, 0) == MAGIC
        && checksum(&meta[..META_BYTES]) == u64_at(meta, META_BYTES)
        && page_bytes.is_power_of_two()
        && (PAGE_MIN..=PAGE_MAX).contains(&page_bytes);
    if is_valid && u32_at(meta, 4) != VERSION {
        return Err(Error::Foreign(
            "the database has an unsupported version of bbolt: only version 2 can be read",
        ));
    }

    Ok(is_valid.then(|| Meta {
        page_bytes,
        root: u64_at(meta, 16),
        pages: u64_at(meta, 40),
        transaction: u64_at(meta, 48),
    }))
}

fn read(file: &mut (impl Read + Seek), offset: u64, length: usize) -> Result<Vec<u8>, Error> {
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = vec![0; length];
    match file.read_exact(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(damaged(offset, "the file ends before what begins here"))
        }
        Err(error) => Err(error.into()),
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}
