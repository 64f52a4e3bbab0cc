//! Writes a whole bbolt file sequentially.

use crate::{
    BRANCH, ELEMENT, FREE, HEAD, IS_BUCKET, LEAF, MAGIC, META, META_BYTES, VERSION, checksum,
};
use std::io::{self, Write};

const PAGE: usize = 4096;
/// The number of the first data page, after the two meta pages and an empty freelist.
const FIRST_DATA_PAGE: u64 = 3;
/// bbolt's maximum key length.
const KEY_BYTES_MAX: usize = 32_768;
const VALUE_BYTES_MAX: usize = (1 << 31) - 2;
/// Bucket names are limited so that all buckets fit into a single page, the last of the file.
const NAME_BYTES_MAX: usize = 255;

/// Writes buckets and their items, both sorted by their key bytes.
///
/// The first page stores the total number of pages. So the same items are written twice: first to a
/// writer from [`Writer::measuring`], which only needs the value lengths, and then to the real
/// writer.
pub struct Writer<W> {
    /// The output. `None` in a writer that only measures the file length.
    out: Option<W>,
    next: u64,
    /// The total number of pages, from the measuring pass.
    pages: u64,
    bucket: Option<(Vec<u8>, Tree)>,
    buckets: Tree,
}

impl Writer<io::Sink> {
    /// A writer that only computes how long the file will be.
    pub fn measuring() -> Self {
        Self { out: None, next: FIRST_DATA_PAGE, pages: 0, bucket: None, buckets: Tree::default() }
    }

    /// Adds an item to the measurement by its value length alone, without the value.
    pub fn sized(&mut self, key: &[u8], value_bytes: usize) -> io::Result<()> {
        self.add(key, &[], value_bytes)
    }
}

impl<W: Write> Writer<W> {
    /// Starts a file of `bytes` bytes, the length that a measuring writer has computed.
    pub fn new(mut out: W, bytes: u64) -> io::Result<Self> {
        let pages = bytes / PAGE as u64;
        if !bytes.is_multiple_of(PAGE as u64) || pages <= FIRST_DATA_PAGE {
            return Err(invalid_input("no file of bbolt has this length"));
        }
        for number in 0..2 {
            out.write_all(&meta_page(number, pages))?;
        }
        out.write_all(&page(2, FREE, &Level::default()))?;
        Ok(Self {
            out: Some(out),
            next: FIRST_DATA_PAGE,
            pages,
            bucket: None,
            buckets: Tree::default(),
        })
    }

    /// Begins the next bucket.
    pub fn bucket(&mut self, name: &[u8]) -> io::Result<()> {
        self.end_bucket()?;
        if name.len() > NAME_BYTES_MAX {
            return Err(invalid_input("the name of a bucket has at most 255 bytes"));
        }
        self.bucket = Some((name.to_vec(), Tree::default()));
        Ok(())
    }

    /// Writes the next item of the current bucket.
    pub fn item(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.add(key, value, value.len())
    }

    /// The output, so that the caller can drain what was written so far. `None` in a measuring
    /// writer.
    pub fn out(&mut self) -> Option<&mut W> {
        self.out.as_mut()
    }

    /// Completes the file and returns its length. Nothing may be written afterwards.
    pub fn finish(&mut self) -> io::Result<u64> {
        self.end_bucket()?;
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.finish(self)?;
        if self.out.is_some() && self.next != self.pages {
            return Err(invalid_input("the items differ from the measured ones"));
        }
        Ok(self.next * PAGE as u64)
    }

    fn end_bucket(&mut self) -> io::Result<()> {
        let Some((name, mut tree)) = self.bucket.take() else { return Ok(()) };
        let mut value = tree.finish(self)?.to_le_bytes().to_vec();
        value.extend_from_slice(&[0; 8]);
        let mut buckets = std::mem::take(&mut self.buckets);
        let value_bytes = value.len();
        buckets.add(
            self,
            Element { key: name, flags_or_page: IS_BUCKET.into(), value, value_bytes },
        )?;
        self.buckets = buckets;
        Ok(())
    }

    fn add(&mut self, key: &[u8], value: &[u8], value_bytes: usize) -> io::Result<()> {
        let (name, mut tree) =
            self.bucket.take().ok_or_else(|| invalid_input("an item needs a bucket"))?;
        // The measuring pass needs only the value's length, so skip the copy.
        let value = if self.out.is_some() { value.to_vec() } else { Vec::new() };
        tree.add(self, Element { key: key.to_vec(), flags_or_page: 0, value, value_bytes })?;
        self.bucket = Some((name, tree));
        Ok(())
    }

    /// Writes a page and returns its number.
    fn put(&mut self, kind: u16, level: &Level) -> io::Result<u64> {
        let number = self.next;
        self.next += level.pages() as u64;
        if let Some(out) = &mut self.out {
            if self.next > self.pages {
                return Err(invalid_input("there are more items than were measured"));
            }
            out.write_all(&page(number, kind, level))?;
        }
        Ok(number)
    }
}

fn invalid_input(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}

/// A B+ tree whose pages are written as soon as they are full. Only the current page of each level
/// is in memory, leaf level first.
#[derive(Default)]
struct Tree {
    levels: Vec<Level>,
    last: Vec<u8>,
}

/// The contents of a page.
#[derive(Default)]
struct Level {
    elements: Vec<Element>,
    /// The size of the page's elements, without the page header.
    bytes: usize,
}

struct Element {
    key: Vec<u8>,
    /// The element's flags in a leaf page, or the child's page number in a branch page.
    flags_or_page: u64,
    value: Vec<u8>,
    value_bytes: usize,
}

impl Level {
    fn pages(&self) -> usize {
        (HEAD + self.bytes).div_ceil(PAGE)
    }
}

impl Tree {
    fn add<W: Write>(&mut self, out: &mut Writer<W>, element: Element) -> io::Result<()> {
        if element.key.is_empty() || element.key.len() > KEY_BYTES_MAX {
            return Err(invalid_input("a key has 1 to 32768 bytes"));
        }
        if element.value_bytes > VALUE_BYTES_MAX {
            return Err(invalid_input("a value has less than 2 GiB"));
        }
        if self.levels.is_empty() {
            self.levels.push(Level::default());
        } else if self.last >= element.key {
            return Err(invalid_input("keys must rise"));
        }
        self.last.clone_from(&element.key);
        self.push(out, 0, element)
    }

    fn push<W: Write>(
        &mut self,
        out: &mut Writer<W>,
        depth: usize,
        element: Element,
    ) -> io::Result<()> {
        let bytes = ELEMENT + element.key.len() + element.value_bytes;
        // A branch page needs at least two children, or the tree would grow upwards forever.
        let needed = if depth == 0 { 1 } else { 2 };
        let level = &self.levels[depth];
        if level.elements.len() >= needed && HEAD + level.bytes + bytes > PAGE {
            self.end_page(out, depth)?;
        }
        let level = &mut self.levels[depth];
        level.elements.push(element);
        level.bytes += bytes;
        Ok(())
    }

    /// Writes the current page of a level, and adds it to the level above.
    fn end_page<W: Write>(&mut self, out: &mut Writer<W>, depth: usize) -> io::Result<()> {
        let level = std::mem::take(&mut self.levels[depth]);
        let page = out.put(kind(depth), &level)?;
        if self.levels.len() == depth + 1 {
            self.levels.push(Level::default());
        }
        let key = level.elements.into_iter().next().map(|first| first.key).unwrap_or_default();
        self.push(
            out,
            depth + 1,
            Element { key, flags_or_page: page, value: Vec::new(), value_bytes: 0 },
        )
    }

    /// Writes the remaining pages, and returns the number of the root page.
    fn finish<W: Write>(&mut self, out: &mut Writer<W>) -> io::Result<u64> {
        let mut depth = 0;
        while depth + 1 < self.levels.len() {
            self.end_page(out, depth)?;
            depth += 1;
        }
        out.put(kind(depth), &self.levels.pop().unwrap_or_default())
    }
}

fn kind(depth: usize) -> u16 {
    if depth == 0 { LEAF } else { BRANCH }
}

/// Encodes a branch or leaf page: its header, a table of elements, then their keys and values.
fn page(number: u64, kind: u16, level: &Level) -> Vec<u8> {
    let mut page = Vec::with_capacity(level.pages() * PAGE);
    page.extend_from_slice(&number.to_le_bytes());
    page.extend_from_slice(&kind.to_le_bytes());
    // The cast is safe: a page of 4096 bytes holds at most 255 elements.
    page.extend_from_slice(&(level.elements.len() as u16).to_le_bytes());
    let overflow_pages = level.pages() as u32 - 1;
    page.extend_from_slice(&overflow_pages.to_le_bytes());

    // Each element has the position of its key, relative to the element itself.
    let mut position = level.elements.len() * ELEMENT;
    for element in &level.elements {
        let key_bytes = element.key.len();
        let value_bytes = element.value_bytes;
        if kind == BRANCH {
            page.extend_from_slice(&(position as u32).to_le_bytes());
            page.extend_from_slice(&(key_bytes as u32).to_le_bytes());
            page.extend_from_slice(&element.flags_or_page.to_le_bytes());
        } else {
            for number in [element.flags_or_page as usize, position, key_bytes, value_bytes] {
                page.extend_from_slice(&(number as u32).to_le_bytes());
            }
        }
        position = position - ELEMENT + key_bytes + value_bytes;
    }

    for element in &level.elements {
        page.extend_from_slice(&element.key);
        page.extend_from_slice(&element.value);
    }
    page.resize(level.pages() * PAGE, 0);
    page
}

fn meta_page(number: u64, pages: u64) -> Vec<u8> {
    let mut page = page(number, META, &Level::default());
    let mut meta = Vec::with_capacity(META_BYTES + 8);
    for field in [MAGIC, VERSION, PAGE as u32, 0] {
        meta.extend_from_slice(&field.to_le_bytes());
    }
    // The meta fields: the root page of the bucket tree, an unused counter, the freelist page, the
    // total number of pages, and the transaction id.
    for field in [pages - 1, 0, 2, pages, number] {
        meta.extend_from_slice(&field.to_le_bytes());
    }
    meta.extend_from_slice(&checksum(&meta).to_le_bytes());
    page[HEAD..HEAD + meta.len()].copy_from_slice(&meta);
    page
}
